//! `incr`: increments a counter and prints the result.

use super::write::generate_request_id;
use crate::args::{KeyArg, parse_ttl};
use crate::command::{CHANGE_KEYS, Properties, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::{self, Schema};
use crate::{context, key};
use clap::Args;
use proto::v1::AddRequest;
use schemars::JsonSchema;
use serde::Serialize;

const SCHEMA: Schema = Schema::bare::<IncrOutput>("kvctl.incr/v1");

/// The JSON output of `incr`.
#[derive(Debug, JsonSchema, Serialize)]
struct IncrOutput {
    schema: &'static str,
    /// The key as text, or null if it is not UTF-8.
    key: Option<String>,
    key_b64: String,
    keyspace: String,
    /// The counter's new value, as a string because it can exceed the precision of JSON numbers.
    number: String,
    context: String,
    /// The key's revision, which increases with each write (linearizable keyspaces only).
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<String>,
}

/// Increment or decrement a counter
#[derive(Debug, Args)]
#[command(after_help = "\
Prints the new counter value. In a linearizable keyspace the value is exact. In a siblings keyspace
it may omit increments from unreachable replicas, and a retry after an unknown outcome may count
twice.

Examples:
  kvctl -k counters incr visits
  kvctl -k counters incr stock:7 --by -2
  kvctl -k counters incr requests:ann --ttl 1m")]
pub(crate) struct IncrArgs {
    #[command(flatten)]
    pub key: KeyArg,
    /// Amount to add to the counter. Use a negative number to decrement
    #[arg(long, value_name = "N", default_value_t = 1, allow_negative_numbers = true)]
    pub by: i64,
    /// Time to live of the counter, such as 1m. Applies only if the counter does not exist yet. Use
    /// 0 for no expiry [default: the keyspace's TTL]
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<u64>,
}

impl Run for IncrArgs {
    const PROPERTIES: Properties = CHANGE_KEYS;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let key = key::parse_one(self.key)?;
        let action = format!("incr {}", key::to_display_string(&key));
        let request = AddRequest {
            keyspace: settings.keyspace.clone(),
            key: key.clone(),
            by: self.by,
            request_id: generate_request_id()?,
            ttl_ms: self.ttl,
            ..Default::default()
        };
        let reply = connection.increment(&action, request).await?;
        let answer = IncrOutput {
            schema: SCHEMA.name,
            key: key::to_json_text(&key),
            key_b64: crate::encoding::to_base64(&key),
            keyspace: settings.keyspace.clone(),
            number: reply.number.to_string(),
            context: context::to_text(&reply.context),
            revision: (reply.revision > 0).then(|| reply.revision.to_string()),
        };
        output::print_reply(settings, &answer, &format!("{}\n", reply.number))?;
        Ok(Exit::Ok)
    }
}
