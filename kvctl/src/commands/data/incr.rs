//! `incr`: increments a counter and prints the result.

use super::write::generate_request_id;
use crate::args::IncrArgs;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::{context, key, output};
use proto::v1::AddRequest;
use schemars::JsonSchema;
use serde::Serialize;

/// The JSON output of `incr`.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct IncrOutput {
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

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: IncrArgs,
) -> Result<Exit, Failure> {
    let key = key::parse_one(args.key)?;
    let action = format!("incr {}", key::to_display_string(&key));
    let request = AddRequest {
        keyspace: settings.keyspace.clone(),
        key: key.clone(),
        by: args.by,
        request_id: generate_request_id()?,
        ttl_ms: args.ttl,
        ..Default::default()
    };
    let reply = connection.increment(&action, request).await?;
    if !settings.format.is_json() {
        output::write(format!("{}\n", reply.number).as_bytes())?;
        return Ok(Exit::Ok);
    }
    let answer = IncrOutput {
        schema: "kvctl.incr/v1",
        key: key::to_json_text(&key),
        key_b64: crate::encoding::to_base64(&key),
        keyspace: settings.keyspace.clone(),
        number: reply.number.to_string(),
        context: context::to_text(&reply.context),
        revision: (reply.revision > 0).then(|| reply.revision.to_string()),
    };
    output::print_json(settings, &answer)?;
    Ok(Exit::Ok)
}
