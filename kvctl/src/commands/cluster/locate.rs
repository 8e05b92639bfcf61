//! `locate`: shows the token, partition and preference list of a key, and its hash in the logs.

use super::node_json::state_name;
use super::nodes::format_state_cell;
use crate::args::KeyArg;
use crate::command::{Properties, READ_KEYSPACE, Run};
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy};
use crate::encoding::to_base64;
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope, Schema};
use clap::Args;
use proto::format::hex;
use proto::token::KeyHash;
use proto::v1::{LocateReply, LocateRequest};
use schemars::JsonSchema;
use serde::Serialize;

const SCHEMA: Schema = Schema::enveloped::<KeyLocation>("kvctl.locate/v1");

#[derive(Debug, JsonSchema, Serialize)]
struct KeyLocation {
    /// The key as text, or null if it is not UTF-8.
    key: Option<String>,
    key_b64: String,
    /// The hash that identifies the key in the logs.
    key_hash: String,
    keyspace: String,
    token: String,
    partition: u32,
    range_start: String,
    range_end: String,
    preference: Vec<PreferenceEntry>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct PreferenceEntry {
    node: String,
    zone: String,
    /// Region of the node. Omitted if the cluster has never named a region.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    region: String,
    address: String,
    state: &'static str,
    fallback: bool,
}

/// Show a key's token, partition and preference list
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl locate user:42\n  kvctl locate user:42 -o json | jq -r .data.token"
)]
pub(crate) struct LocateArgs {
    #[command(flatten)]
    pub key: KeyArg,
}

impl Run for LocateArgs {
    const PROPERTIES: Properties = READ_KEYSPACE;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let key = key::parse_one(self.key)?;
        let action = format!("locate {}", key::to_display_string(&key));
        let reply = connection
            .call(&action, RetryPolicy::Read, |_| LocateRequest {
                keyspace: settings.keyspace.clone(),
                key: key.clone(),
            })
            .await?;
        let heading = format!(
            "key        {}  keyspace {}\nkey hash   {}\ntoken      {}\npartition  #{}  tokens {} to {}\n",
            key::to_display_string(&key),
            settings.keyspace,
            KeyHash::of(&key),
            hex(&reply.token),
            reply.partition,
            abbreviate_token(&reply.range_start),
            abbreviate_token(&reply.range_end),
        );
        let mut envelope =
            Envelope::without_cluster(SCHEMA.name, build_key_location(settings, &key, &reply));
        envelope.viewpoint = Some(reply.viewpoint.clone());
        envelope.ring = reply.layout.as_ref().map(|layout| layout.depth.to_string());
        let answer = CommandResult {
            envelope: &envelope,
            heading,
            table: build_preference_table(settings, &reply),
            names: reply.preference.into_iter().map(|node| node.node).collect(),
        };
        answer.print(settings)?;
        Ok(Exit::Ok)
    }
}

/// Shortens a ring token to its first eight hex digits for display.
fn abbreviate_token(token: &[u8]) -> String {
    let digits = hex(token);
    digits.get(..8).map_or(digits.clone(), |first| format!("{first}…"))
}

fn build_preference_table(settings: &Settings, reply: &LocateReply) -> Table {
    let mut table = Table::new(&["RANK", "ROLE", "NODE", "ZONE", "STATE", "ADDRESS"])
        .with_optional_columns(&["ADDRESS", "ZONE"]);
    for (position, node) in reply.preference.iter().enumerate() {
        table.add_row(vec![
            (position + 1).to_string().into(),
            if node.fallback { "fallback" } else { "replica" }.into(),
            node.node.clone().into(),
            node.zone.clone().into(),
            format_state_cell(settings, node.state()),
            node.address.clone().into(),
        ]);
    }
    table.append_column_unless_empty(
        "REGION",
        reply.preference.iter().map(|it| it.region.clone()).collect(),
    );
    table
}

fn build_key_location(settings: &Settings, key: &[u8], reply: &LocateReply) -> KeyLocation {
    let preference = reply.preference.iter().map(|node| PreferenceEntry {
        node: node.node.clone(),
        zone: node.zone.clone(),
        region: node.region.clone(),
        address: node.address.clone(),
        state: state_name(node.state()),
        fallback: node.fallback,
    });
    KeyLocation {
        key: key::to_json_text(key),
        key_b64: to_base64(key),
        key_hash: KeyHash::of(key).to_string(),
        keyspace: settings.keyspace.clone(),
        token: hex(&reply.token),
        partition: reply.partition,
        range_start: hex(&reply.range_start),
        range_end: hex(&reply.range_end),
        preference: preference.collect(),
    }
}
