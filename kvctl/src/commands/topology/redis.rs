//! `redis create`, `redis list`, `redis map` and `redis unmap`.

use super::propose::{apply_unattended, create_plan, propose, retry_while_unsettled};
use crate::advice::format_rerun_command;
use crate::args::{RedisCommand, RedisCreateArgs, RedisFlag, RedisMapArgs, SeveralKeysFlags};
use crate::commands::cluster::ring::fetch_layout;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope, print_note};
use proto::shell::quoted;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{Change, Keyspace, Mode, RedisDatabase};
use schemars::JsonSchema;
use serde::Serialize;

const ONE_REGION: &str = "note: all replicas will be in one region. To choose the regions, first create the \
    keyspace with --mode linearizable and --regions.";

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
    /// Whether one connection's commands for different keys run concurrently.
    concurrent_keys: bool,
    /// Whether scripts may access several keys.
    multi_key_scripts: bool,
}

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    command: RedisCommand,
) -> Result<Exit, Failure> {
    match command {
        RedisCommand::List => list(settings, connection).await,
        RedisCommand::Create(args) => create(settings, connection, args).await,
        RedisCommand::Map(args) => map(settings, connection, args).await,
        RedisCommand::Unmap { database, propose: options, .. } => {
            let mapping = RedisDatabase { number: database.into(), ..Default::default() };
            propose(settings, connection, vec![ChangeKind::MapRedisDatabase(mapping)], options)
                .await
        }
    }
}

fn build_mapping(database: u8, keyspace: &str, flags: &SeveralKeysFlags) -> RedisDatabase {
    RedisDatabase {
        number: database.into(),
        keyspace: keyspace.to_owned(),
        non_atomic_multi: flags.non_atomic_multi,
        multi_key_scripts: flags.multi_key_scripts,
        concurrent_keys: flags.concurrent_keys,
        ..Default::default()
    }
}

async fn map(
    settings: &Settings,
    connection: &Connection,
    args: RedisMapArgs,
) -> Result<Exit, Failure> {
    let mapping = RedisDatabase {
        weak_conditions: args.weak_conditions,
        scripts: args.scripts,
        ..build_mapping(args.database, &args.name, &args.several_keys)
    };
    let named = list_flags(&mapping);
    if let Some(flag) = args.without.iter().find(|flag| named.contains(flag)) {
        return Err(Failure::usage(format!("--{flag} conflicts with --without {flag}")));
    }

    // Keeping an unnamed flag could keep a risk that the user meant to remove, and dropping it could
    // disable a library that ignores errors.
    let databases = fetch_layout(connection).await?.redis_databases;
    let current = databases.iter().find(|current| current.number == mapping.number);
    let mut unnamed = current.map(list_flags).unwrap_or_default();
    unnamed.retain(|flag| !named.contains(flag) && !args.without.contains(flag));
    if !unnamed.is_empty() {
        return Err(unnamed_flags_error(mapping.number, &unnamed));
    }
    propose(settings, connection, vec![ChangeKind::MapRedisDatabase(mapping)], args.propose).await
}

fn unnamed_flags_error(database: u32, unnamed: &[RedisFlag]) -> Failure {
    let flags = format!("--{}", join_flags(unnamed, " --"));
    let without = format!("--without {}", join_flags(unnamed, ","));
    Failure::usage(format!("database {database} has flags that the command does not name: {flags}"))
        .why("each flag of the current mapping must be either repeated or removed explicitly")
        .state("nothing was changed")
        .advice(format!(
            "to keep them: {}\nto remove them: {}",
            format_rerun_command(&flags),
            format_rerun_command(&without)
        ))
}

/// Neither choice is a safe default: a rejected command silently disables a rate limiter that ignores
/// errors, and an accepted one is not atomic.
fn atomicity_choice_error() -> Failure {
    Failure::usage("choose whether the database accepts commands with several keys")
        .why(
            "kvd cannot make commands, transactions or scripts with several keys atomic, but many \
             libraries need them and ignore the error if they are rejected",
        )
        .state("nothing was changed")
        .advice(format!(
            "to reject them: {}\nto allow them: {}",
            format_rerun_command("--atomic-only"),
            format_rerun_command("--non-atomic-multi --multi-key-scripts")
        ))
}

/// Creates a linearizable keyspace, unless it exists, and maps it with scripts enabled.
async fn create(
    settings: &Settings,
    connection: &Connection,
    args: RedisCreateArgs,
) -> Result<Exit, Failure> {
    let mapping = RedisDatabase {
        scripts: true,
        ..build_mapping(args.database, &args.name, &args.several_keys)
    };
    if !(args.atomic_only || mapping.non_atomic_multi || mapping.multi_key_scripts) {
        return Err(atomicity_choice_error());
    }
    let layout = fetch_layout(connection).await?;
    let current = layout.redis_databases.iter().find(|it| it.number == mapping.number);
    if let Some(current) = current.filter(|it| **it != mapping) {
        return Err(Failure::usage(format!("database {} is already mapped", mapping.number))
            .why(format!("its mapping is: {}", format_map_command(current)))
            .state("nothing was changed")
            .advice(format!(
                "choose another number, or remove the mapping first\nkvctl redis unmap {}",
                mapping.number
            )));
    }
    let mut changes = vec![ChangeKind::MapRedisDatabase(mapping)];
    let existing = layout.keyspaces.iter().find(|it| it.name == args.name);
    if existing.is_some_and(|it| it.mode() != Mode::Linearizable) {
        return Err(Failure::usage(format!(
            "keyspace {} exists and is not linearizable",
            args.name
        ))
        .state("nothing was changed")
        .advice("choose a new keyspace name"));
    } else if existing.is_none() {
        if layout.members.iter().any(|it| it.region != layout.members[0].region) {
            print_note(settings, ONE_REGION);
        }

        let n = layout.members.len().min(3) as u32;
        changes.insert(
            0,
            ChangeKind::CreateKeyspace(Keyspace {
                name: args.name,
                n,
                n_origin: proto::v1::NOrigin::Automatic.into(),
                mode: Mode::Linearizable.into(),
                ..Keyspace::default()
            }),
        );
    }
    propose(settings, connection, changes, args.propose).await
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

fn list_flags(mapping: &RedisDatabase) -> Vec<RedisFlag> {
    let flags = [
        mapping.non_atomic_multi.then_some(RedisFlag::NonAtomicMulti),
        mapping.weak_conditions.then_some(RedisFlag::WeakConditions),
        mapping.scripts.then_some(RedisFlag::Scripts),
        mapping.multi_key_scripts.then_some(RedisFlag::MultiKeyScripts),
        mapping.concurrent_keys.then_some(RedisFlag::ConcurrentKeys),
    ];
    flags.into_iter().flatten().collect()
}

fn join_flags(flags: &[RedisFlag], separator: &str) -> String {
    Vec::from_iter(flags.iter().map(RedisFlag::to_string)).join(separator)
}

async fn list(settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
    let view = connection.fetch_overview().await?;
    let (mut table, mut databases) = (Table::new(&["DATABASE", "KEYSPACE", "OPTIONS"]), Vec::new());
    for mapping in fetch_layout(connection).await?.redis_databases {
        let flags = join_flags(&list_flags(&mapping), ", ");
        let RedisDatabase {
            number,
            keyspace,
            non_atomic_multi,
            weak_conditions,
            scripts,
            concurrent_keys,
            multi_key_scripts,
        } = mapping;
        let flags = if flags.is_empty() { "-".to_owned() } else { flags };
        table.add_row(vec![number.to_string().into(), keyspace.as_str().into(), flags.into()]);
        databases.push(Database {
            database: number,
            keyspace,
            non_atomic_multi,
            weak_conditions,
            scripts,
            concurrent_keys,
            multi_key_scripts,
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
