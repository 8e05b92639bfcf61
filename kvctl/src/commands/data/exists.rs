//! `exists`: reports through the exit code whether a key has a value.

use super::get::fetch_metadata;
use crate::args::KeyArg;
use crate::command::{Properties, READ_KEYS, Run, TEXT_OR_JSON};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use crate::output::{self, Schema};
use clap::Args;
use schemars::JsonSchema;
use serde::Serialize;

const SCHEMA: Schema = Schema::bare::<ExistsOutput>("kvctl.exists/v1");

/// The JSON output of `exists`.
#[derive(Debug, JsonSchema, Serialize)]
struct ExistsOutput {
    schema: &'static str,
    /// The key as text, or null if it is not UTF-8.
    key: Option<String>,
    key_b64: String,
    keyspace: String,
    coordinator: String,
    exists: bool,
    siblings: usize,
}

/// Check whether a key exists (exit code 3 if it does not)
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl exists user:42 && echo found\n  kvctl exists user:42 -o json"
)]
pub(crate) struct ExistsArgs {
    #[command(flatten)]
    pub key: KeyArg,
    /// Number of replicas that must respond to the read. Overrides the keyspace's read quorum (R)
    #[arg(long, value_name = "N")]
    pub r: Option<u32>,
}

impl Run for ExistsArgs {
    const PROPERTIES: Properties = READ_KEYS.printing(TEXT_OR_JSON);
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let key = key::parse_one(self.key)?;
        let reply = fetch_metadata(settings, connection, &key, self.r).await?;
        let exists = !reply.siblings.is_empty();
        let answer = ExistsOutput {
            schema: SCHEMA.name,
            key: key::to_json_text(&key),
            key_b64: crate::encoding::to_base64(&key),
            keyspace: settings.keyspace.clone(),
            siblings: reply.siblings.len(),
            coordinator: reply.coordinator,
            exists,
        };
        output::print_reply(settings, &answer, "")?;
        Ok(if exists { Exit::Ok } else { Exit::NotFound })
    }
}
