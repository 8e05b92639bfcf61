//! Looks up the settings of the keyspace that a data command operates on.

use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use proto::v1::Keyspace;

pub(super) async fn fetch_keyspace(
    settings: &Settings,
    connection: &Connection,
) -> Result<Keyspace, Failure> {
    let (name, view) = (&settings.keyspace, connection.fetch_metadata().await?);
    let mut keyspaces = view.keyspaces.into_iter().filter_map(|view| view.keyspace);
    keyspaces.find(|keyspace| keyspace.name == *name).ok_or_else(|| {
        Failure::new(Exit::NotFound, "KEYSPACE_UNKNOWN", format!("keyspace {name} does not exist"))
            .advice("kvctl keyspaces list")
    })
}
