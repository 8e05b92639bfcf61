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

/// The minimum protocol level that supports a TTL on increments.
const TTL_LEVEL: u32 = 4;

/// The JSON output of `incr`.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct IncrOutput {
    schema: &'static str,
    key: String,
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
    if args.ttl.is_some() {
        require_ttl_support(connection).await?;
    }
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
        key: key::to_display_string(&key),
        key_b64: crate::encoding::to_base64(&key),
        keyspace: settings.keyspace.clone(),
        number: reply.number.to_string(),
        context: context::to_text(&reply.context),
        revision: (reply.revision > 0).then(|| reply.revision.to_string()),
    };
    output::print_json(settings, &answer)?;
    Ok(Exit::Ok)
}

/// Returns an error if the cluster does not support a TTL on counter increments. Older nodes would
/// silently ignore the TTL and create a counter that never expires.
async fn require_ttl_support(connection: &Connection) -> Result<(), Failure> {
    let view = connection.fetch_metadata().await.map_err(|it| it.state("nothing was changed"))?;
    if view.protocol_level >= TTL_LEVEL {
        return Ok(());
    }
    let message = format!("an increment with a TTL requires protocol level {TTL_LEVEL}");
    Err(Failure::new(Exit::Refused, "UPGRADE_REQUIRED", message)
        .why("the cluster has not activated the required protocol level yet")
        .state("nothing was changed")
        .advice("kvctl nodes list -o wide"))
}
