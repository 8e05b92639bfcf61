//! `redis list`, `redis map` and `redis unmap`.

use super::propose::propose;
use crate::args::{RedisCommand, RedisMapArgs};
use crate::commands::cluster::ring::fetch_layout;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope};
use proto::v1::RedisDatabase;
use proto::v1::change::Change as ChangeKind;
use schemars::JsonSchema;
use serde::Serialize;

/// The lowest protocol level that supports Redis databases.
const REDIS_LEVEL: u32 = 8;

/// The mapping of a Redis database.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Database {
    /// Number that clients select.
    database: u32,
    /// Keyspace that stores the database.
    keyspace: String,
    /// Whether MSET, DEL, UNLINK and transactions may have several keys.
    non_atomic_multi: bool,
    /// Whether a last-write-wins keyspace accepts conditional writes.
    weak_conditions: bool,
    /// Whether Lua scripts are allowed.
    scripts: bool,
}

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    command: RedisCommand,
) -> Result<Exit, Failure> {
    let (mapping, options) = match command {
        RedisCommand::List => return list(settings, connection).await,
        RedisCommand::Map(args) => {
            let RedisMapArgs {
                database,
                name,
                non_atomic_multi,
                weak_conditions,
                scripts,
                propose,
            } = args;
            let (number, keyspace) = (database.into(), name);
            (
                RedisDatabase { number, keyspace, non_atomic_multi, weak_conditions, scripts },
                propose,
            )
        }
        RedisCommand::Unmap { database, propose } => {
            (RedisDatabase { number: database.into(), ..Default::default() }, propose)
        }
    };
    // An older node would report only that it does not know the type of the change.
    if connection.fetch_view().await?.protocol_level < REDIS_LEVEL {
        let what = "the cluster does not support Redis databases yet";
        return Err(Failure::new(Exit::Refused, "UPGRADE_REQUIRED", what)
            .why(format!("they require protocol level {REDIS_LEVEL} on every node"))
            .state("nothing was changed")
            .advice("kvctl nodes list -o wide"));
    }
    propose(settings, connection, vec![ChangeKind::MapRedisDatabase(mapping)], options).await
}

async fn list(settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
    let view = connection.fetch_view().await?;
    let (mut table, mut databases) = (Table::new(&["DATABASE", "KEYSPACE", "OPTIONS"]), Vec::new());
    for mapping in fetch_layout(connection).await?.redis_databases {
        let RedisDatabase { number, keyspace, non_atomic_multi, weak_conditions, scripts } =
            mapping;
        let flags = [
            non_atomic_multi.then_some("non-atomic-multi"),
            weak_conditions.then_some("weak-conditions"),
            scripts.then_some("scripts"),
        ];
        let flags = Vec::from_iter(flags.into_iter().flatten()).join(", ");
        let flags = if flags.is_empty() { "-".to_owned() } else { flags };
        table.add_row(vec![number.to_string().into(), keyspace.as_str().into(), flags.into()]);
        databases.push(Database {
            database: number,
            keyspace,
            non_atomic_multi,
            weak_conditions,
            scripts,
        });
    }
    let answer = CommandResult {
        names: databases.iter().map(|it| it.database.to_string()).collect(),
        envelope: &Envelope::from_view("kvctl.redis.list/v1", &view, databases),
        heading: String::new(),
        table,
    };
    answer.print(settings)?;
    Ok(Exit::Ok)
}
