//! `exists`: reports through the exit code whether a key has a value.

use super::get::fetch_metadata;
use crate::args::ExistsArgs;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::{key, output};
use schemars::JsonSchema;
use serde::Serialize;

/// The JSON output of `exists`.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct ExistsOutput {
    schema: &'static str,
    /// The key as text, or null if it is not UTF-8.
    key: Option<String>,
    key_b64: String,
    keyspace: String,
    coordinator: String,
    exists: bool,
    siblings: usize,
}

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: ExistsArgs,
) -> Result<Exit, Failure> {
    let key = key::parse_one(args.key)?;
    let reply = fetch_metadata(settings, connection, &key, args.r).await?;
    let exists = !reply.siblings.is_empty();
    if settings.format.is_json() {
        let answer = ExistsOutput {
            schema: "kvctl.exists/v1",
            key: key::to_json_text(&key),
            key_b64: crate::encoding::to_base64(&key),
            keyspace: settings.keyspace.clone(),
            siblings: reply.siblings.len(),
            coordinator: reply.coordinator,
            exists,
        };
        output::print_json(settings, &answer)?;
    }
    Ok(if exists { Exit::Ok } else { Exit::NotFound })
}
