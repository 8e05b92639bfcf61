//! `touch`: changes the TTL of a value.

use super::put::report;
use crate::args::Touch;
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy, server_ms};
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use proto::v1::TouchRequest;

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: Touch,
) -> Result<Exit, Failure> {
    let key = key::parse_one(args.key)?;
    let action = format!("touch {}", key::show(&key));
    let reply = connection
        // Retried like a read, because a repeated touch only extends the expiry slightly.
        .call(&action, RetryPolicy::Read, |budget| TouchRequest {
            keyspace: settings.keyspace.clone(),
            key: key.clone(),
            ttl_ms: args.ttl,
            timeout_ms: server_ms(budget),
        })
        .await?;
    report(settings, "kvctl.touch/v1", &key, reply)?;
    Ok(Exit::Ok)
}
