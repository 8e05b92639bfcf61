//! `lost-keys`: lists the keys whose values are lost on every replica.

use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy};
use crate::default_limit::default_limit;
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope, print_note, warn_incomplete};
use proto::v1::{ListLostKeysReply, ListLostKeysRequest, LostKey};
use schemars::JsonSchema;
use serde::Serialize;

/// The default number of keys in a table on a terminal.
const TABLE_ROWS: u32 = 1000;

/// The JSON output for the lost keys of a cluster.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct LostKeysJson {
    keys: Vec<LostKeyJson>,
    /// Whether more keys are lost than are listed.
    truncated: bool,
    /// The nodes that did not respond, or that may have lost other keys.
    incomplete_nodes: Vec<String>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct LostKeyJson {
    keyspace: String,
    key: String,
    key_b64: String,
}

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    limit: Option<u32>,
) -> Result<Exit, Failure> {
    if settings.has_keyspace_flag {
        return Err(Failure::usage("lost-keys does not support --keyspace")
            .why("it lists the lost keys of every keyspace"));
    }
    let limit = limit.or(default_limit(settings, TABLE_ROWS)).unwrap_or(u32::MAX);
    let request = |_| ListLostKeysRequest { limit };
    let reply = connection.call("listing lost keys", RetryPolicy::Read, request).await?;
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
    if !reply.keys.is_empty() {
        print_note(
            settings,
            "overwrite or delete these keys, or restore them: kvctl backup restore DIR --on-conflict skip",
        );
        return Ok(Exit::NegativeResult);
    }
    Ok(if reply.incomplete_nodes.is_empty() { Exit::Ok } else { Exit::Partial })
}

fn print_keys(settings: &Settings, reply: &ListLostKeysReply) -> Result<(), Failure> {
    let to_json = |lost: &LostKey| LostKeyJson {
        keyspace: lost.keyspace.clone(),
        key: key::to_display_string(&lost.key),
        key_b64: crate::encoding::to_base64(&lost.key),
    };
    let keys = Vec::from_iter(reply.keys.iter().map(to_json));
    let mut table = Table::new(&["KEYSPACE", "KEY"]);
    for lost in &keys {
        table.add_row(vec![lost.keyspace.as_str().into(), lost.key.as_str().into()]);
    }
    let names = keys.iter().map(|lost| format!("{}/{}", lost.keyspace, lost.key)).collect();
    let incomplete_nodes = reply.incomplete_nodes.clone();
    let data = LostKeysJson { keys, truncated: reply.truncated, incomplete_nodes };
    let envelope =
        &Envelope::without_cluster("kvctl.lost-keys/v1", data).with_truncation(reply.truncated);
    CommandResult { names, envelope, heading: String::new(), table }.print(settings)
}
