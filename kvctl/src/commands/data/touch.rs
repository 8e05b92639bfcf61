//! `touch`: changes the TTL of a value.

use super::put::report;
use crate::args::Touch;
use crate::config::Settings;
use crate::connection::{Connection, Kind, server_ms};
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use proto::v1::TouchRequest;

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: Touch,
) -> Result<Exit, Failure> {
    let key = key::one(args.key)?;
    let doing = format!("touch {}", key::show(&key));
    let reply = connection
        // Retried like a read, because a repeated touch only extends the expiry slightly.
        .call(&doing, Kind::Read, |budget| TouchRequest {
            keyspace: settings.keyspace.clone(),
            key: key.clone(),
            ttl_ms: args.ttl,
            timeout_ms: server_ms(budget),
        })
        .await?;
    report(settings, "kvctl.touch/v1", &key, reply)?;
    Ok(Exit::Ok)
}
