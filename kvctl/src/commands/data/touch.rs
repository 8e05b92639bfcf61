//! `touch`: changes the TTL of a value.

use super::write::print_write_result;
use crate::args::TouchArgs;
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy, server_timeout_ms};
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use proto::v1::TouchRequest;

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: TouchArgs,
) -> Result<Exit, Failure> {
    let key = key::parse_one(args.key)?;
    let action = format!("touch {}", key::to_display_string(&key));
    let reply = connection
        // An abandoned attempt must not change the expiry of a later value.
        .call(&action, RetryPolicy::OrderedWrite, |budget| TouchRequest {
            keyspace: settings.keyspace.clone(),
            key: key.clone(),
            ttl_ms: args.ttl,
            timeout_ms: server_timeout_ms(budget),
            ..Default::default()
        })
        .await?;
    print_write_result(settings, "kvctl.touch/v1", &key, reply)?;
    Ok(Exit::Ok)
}
