//! `touch`: changes the TTL of a value.

use super::keyspace::fetch_keyspace;
use super::write::{WriteOutput, print_write_result};
use crate::args::{KeyArg, parse_ttl};
use crate::command::{CHANGE_KEYS, Properties, Run};
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy, server_timeout_ms};
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use crate::output::Schema;
use clap::Args;
use proto::v1::{Mode, TouchRequest};

const SCHEMA: Schema = Schema::bare::<WriteOutput>("kvctl.touch/v1");

/// Change the time to live (TTL) of a key
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl touch session:42 --ttl 30m\n  kvctl touch session:42 --ttl 0  # \
         never expire"
)]
pub(crate) struct TouchArgs {
    #[command(flatten)]
    pub key: KeyArg,
    /// New time to live, such as 30m or 7d. Use 0 for no expiry. Required unless the keyspace has a
    /// default TTL
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<u64>,
}

impl Run for TouchArgs {
    const PROPERTIES: Properties = CHANGE_KEYS;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let key = key::parse_one(self.key)?;
        if self.ttl.is_none() {
            check_default_ttl(settings, connection, &key::to_shell_argument(&key)).await?;
        }
        let action = format!("touch {}", key::to_display_string(&key));
        let reply = connection
            // An abandoned attempt must not change the expiry of a later value.
            .call(&action, RetryPolicy::OrderedWrite, |budget| TouchRequest {
                keyspace: settings.keyspace.clone(),
                key: key.clone(),
                ttl_ms: self.ttl,
                timeout_ms: server_timeout_ms(budget),
                ..Default::default()
            })
            .await?;
        print_write_result(settings, SCHEMA.name, &key, reply)?;
        Ok(Exit::Ok)
    }
}

/// Fails unless the keyspace has a default TTL. Nodes before version 0.12.0 would make the value
/// permanent instead of rejecting the touch.
async fn check_default_ttl(
    settings: &Settings,
    connection: &Connection,
    key_arg: &str,
) -> Result<(), Failure> {
    let keyspace = fetch_keyspace(settings, connection).await?;
    // The node rejects every touch in a linearizable keyspace, and explains the alternative.
    if keyspace.ttl_ms > 0 || keyspace.ttl_max_ms > 0 || keyspace.mode() == Mode::Linearizable {
        return Ok(());
    }
    Err(Failure::usage("touch requires --ttl")
        .why(format!("keyspace {} has no default TTL", keyspace.name))
        .state("nothing was sent")
        .advice(format!(
            "to set a TTL: kvctl touch {key_arg} --ttl 30m\n\
             to keep the value permanently: kvctl touch {key_arg} --ttl 0"
        )))
}
