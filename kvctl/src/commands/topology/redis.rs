//! `redis list`, `redis map` and `redis unmap`.

use super::propose::{
    apply_unattended, create_plan, propose, require_protocol_level, retry_while_unsettled,
};
use crate::args::{RedisCommand, RedisMapArgs};
use crate::commands::cluster::ring::fetch_layout;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope};
use proto::shell::quoted;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{Change, RedisDatabase};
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
    require_protocol_level(connection, REDIS_LEVEL, "Redis databases").await?;
    propose(settings, connection, vec![ChangeKind::MapRedisDatabase(mapping)], options).await
}

/// Maps a database without confirmation. Fails if the database is mapped to another keyspace.
pub(crate) async fn map_if_free(
    connection: &Connection,
    mapping: &RedisDatabase,
) -> Result<(), Failure> {
    retry_while_unsettled(connection, || try_map_if_free(connection, mapping)).await
}

async fn try_map_if_free(connection: &Connection, mapping: &RedisDatabase) -> Result<(), Failure> {
    let change = Change { change: Some(ChangeKind::MapRedisDatabase(mapping.clone())) };
    // The plan is created before the check, so that a mapping added after the check makes it stale.
    let plan = create_plan(connection, vec![change]).await?;
    let databases = fetch_layout(connection).await?.redis_databases;
    match databases.into_iter().find(|it| it.number == mapping.number) {
        Some(current) if current.keyspace == mapping.keyspace => Ok(()),
        Some(current) => {
            let what = format!("the database is mapped to keyspace {}", current.keyspace);
            Err(Failure::usage(what))
        }
        None => apply_unattended(connection, &plan).await,
    }
}

/// Returns the command that creates `mapping`.
pub(crate) fn format_map_command(mapping: &RedisDatabase) -> String {
    let command = format!("kvctl redis map {} {}", mapping.number, quoted(&mapping.keyspace));
    list_flags(mapping).into_iter().fold(command, |command, flag| format!("{command} --{flag}"))
}

fn list_flags(mapping: &RedisDatabase) -> Vec<&'static str> {
    let flags = [
        mapping.non_atomic_multi.then_some("non-atomic-multi"),
        mapping.weak_conditions.then_some("weak-conditions"),
        mapping.scripts.then_some("scripts"),
    ];
    flags.into_iter().flatten().collect()
}

async fn list(settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
    let view = connection.fetch_overview().await?;
    let (mut table, mut databases) = (Table::new(&["DATABASE", "KEYSPACE", "OPTIONS"]), Vec::new());
    for mapping in fetch_layout(connection).await?.redis_databases {
        let flags = list_flags(&mapping).join(", ");
        let RedisDatabase { number, keyspace, non_atomic_multi, weak_conditions, scripts } =
            mapping;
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
