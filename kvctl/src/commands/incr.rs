//! `incr`: adds to the number that a key holds, and prints the sum.

use crate::cli::Incr;
use crate::commands::put::request_id;
use crate::config::Settings;
use crate::connection::{Connection, Kind, server_ms, timed};
use crate::error::Failure;
use crate::exit::Exit;
use crate::{context, key, output, value};
use proto::v1::AddRequest;
use schemars::JsonSchema;
use serde::Serialize;
use std::sync::atomic::{AtomicBool, Ordering};

/// The sum, as scripts read it.
#[derive(Debug, JsonSchema, Serialize)]
pub(super) struct Answer {
    schema: &'static str,
    key: String,
    key_b64: String,
    keyspace: String,
    /// As text: it may not fit a script's numbers.
    number: String,
    context: String,
    /// In a linearizable keyspace: increases with each write of the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<String>,
}

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: Incr,
) -> Result<Exit, Failure> {
    let key = key::one(args.key)?;
    let request_id = request_id()?;
    let (doing, was_sent) = (format!("incr {}", key::show(&key)), AtomicBool::new(false));
    let reply = connection
        .call(&doing, Kind::Write, |client, budget| {
            let request = AddRequest {
                keyspace: settings.keyspace.clone(),
                key: key.clone(),
                by: args.by,
                timeout_ms: server_ms(budget),
                request_id: request_id.clone(),
                retry: was_sent.swap(true, Ordering::Relaxed),
                ttl_ms: None,
            };
            async move { client.kv().add(timed(request, budget)).await }
        })
        .await?;
    if !settings.format.is_json() {
        output::write(format!("{}\n", reply.number).as_bytes())?;
        return Ok(Exit::Ok);
    }
    let answer = Answer {
        schema: "kvctl.incr/v1",
        key: key::show(&key),
        key_b64: value::base64(&key),
        keyspace: settings.keyspace.clone(),
        number: reply.number.to_string(),
        context: context::to_text(&reply.context),
        revision: (reply.revision > 0).then(|| reply.revision.to_string()),
    };
    output::print_json(settings, &answer)?;
    Ok(Exit::Ok)
}
