//! `lost-keys`: lists the keys whose values are lost on every replica, or all damaged keys.

use crate::command::{Properties, READ, Run};
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy};
use crate::default_limit::default_limit;
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use crate::output::table::{Cell, Table};
use crate::output::{CommandResult, Envelope, Schema, print_note, warn_incomplete};
use clap::Args;
use proto::token::KeyHash;
use proto::v1::lost_key::State;
use proto::v1::{ListLostKeysReply, ListLostKeysRequest, LostKey};
use schemars::JsonSchema;
use serde::Serialize;

const SCHEMA: Schema = Schema::enveloped::<LostKeysJson>("kvctl.lost-keys/v1");

/// The default number of keys in a table on a terminal.
const TABLE_ROWS: u32 = 1000;

/// The JSON output for the lost keys of a cluster.
#[derive(Debug, JsonSchema, Serialize)]
struct LostKeysJson {
    keys: Vec<LostKeyJson>,
    /// Whether more keys are lost than are listed.
    truncated: bool,
    /// The nodes that did not respond, or that may have lost other keys.
    incomplete_nodes: Vec<String>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct LostKeyJson {
    keyspace: String,
    /// The key as text, or null if it is not UTF-8.
    key: Option<String>,
    key_b64: String,
    /// The hash that identifies the key in the logs.
    key_hash: String,
    /// `lost`, or with `--damaged` also `outdated`, `corrupt` or `repaired`.
    state: String,
}

/// List the keys whose values are lost on every replica. Exits with code 11 if there are any
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl lost-keys\n  kvctl lost-keys --limit 10000 -o json")]
pub(crate) struct LostKeysArgs {
    /// Also list the other keys that had a corrupt copy, with the hashes that the logs show
    #[arg(long)]
    damaged: bool,
    /// List at most this many keys [default: all, or 1000 in a table on a terminal]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
}

impl Run for LostKeysArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let Self { damaged: include_damaged, limit } = self;
        if settings.has_keyspace_flag {
            return Err(Failure::usage("lost-keys does not support --keyspace")
                .why("it lists the lost keys of every keyspace"));
        }
        let limit = limit.or(default_limit(settings, TABLE_ROWS)).unwrap_or(u32::MAX);
        let request = |_| ListLostKeysRequest { limit, include_damaged };
        let reply = connection.call("listing lost keys", RetryPolicy::Read, request).await?;
        if include_damaged && !reply.includes_damaged {
            return Err(Failure::usage("the node does not support --damaged")
                .why("it runs a version before 0.12.0, whose log names the damaged keys"));
        }
        print_keys(settings, &reply)?;

        if reply.truncated {
            warn_incomplete("more keys are lost; raise --limit, or replace these keys first");
        }
        if !reply.incomplete_nodes.is_empty() {
            let nodes = reply.incomplete_nodes.join(", ");
            let note = format!(
                "the list may be incomplete; these nodes are down, recovering or unable to identify their missing keys: {nodes}; see `kvctl status`"
            );
            warn_incomplete(&note);
        }
        if reply.keys.iter().any(|listed| listed.state() == State::Lost) {
            print_note(
                settings,
                "overwrite or delete the lost keys, or restore them: kvctl backup restore DIR --on-conflict skip",
            );
            return Ok(Exit::NegativeResult);
        }
        Ok(if reply.incomplete_nodes.is_empty() { Exit::Ok } else { Exit::Partial })
    }
}

fn print_keys(settings: &Settings, reply: &ListLostKeysReply) -> Result<(), Failure> {
    let to_json = |lost: &LostKey| LostKeyJson {
        keyspace: lost.keyspace.clone(),
        key: key::to_json_text(&lost.key),
        key_b64: crate::encoding::to_base64(&lost.key),
        key_hash: KeyHash::of(&lost.key).to_string(),
        state: lost.state().as_str_name().to_lowercase(),
    };
    let keys = Vec::from_iter(reply.keys.iter().map(to_json));
    let mut table = Table::new(&["KEYSPACE", "KEY", "HASH", "STATE"]);
    for (lost, json) in reply.keys.iter().zip(&keys) {
        let (keyspace, key) = (lost.keyspace.as_str().into(), Cell::from_key(&lost.key));
        table.add_row(vec![
            keyspace,
            key,
            json.key_hash.as_str().into(),
            json.state.as_str().into(),
        ]);
    }
    let names = reply.keys.iter().map(|lost| [lost.keyspace.as_bytes(), b"/", &lost.key].concat());
    let names = names.collect();
    let incomplete_nodes = reply.incomplete_nodes.clone();
    let data = LostKeysJson { keys, truncated: reply.truncated, incomplete_nodes };
    let envelope = &Envelope::without_cluster(SCHEMA.name, data).with_truncation(reply.truncated);
    CommandResult { names, envelope, heading: String::new(), table }.print(settings)
}
