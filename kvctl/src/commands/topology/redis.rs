//! `redis create`, `redis list`, `redis map` and `redis unmap`.

use super::propose::{
    CHANGE_SCHEMAS, apply_unattended, create_plan, propose, retry_while_unsettled,
};
use crate::advice::format_rerun_command;
use crate::args::ProposeOptions;
use crate::command::{CHANGE, Properties, READ, Run};
use crate::commands::cluster::ring::fetch_layout;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope, Schema, print_note};
use clap::{Args, ValueEnum};
use proto::shell::quoted;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{Change, Keyspace, Mode, RedisDatabase};
use schemars::JsonSchema;
use serde::Serialize;

const SCHEMA: Schema = Schema::enveloped::<Vec<Database>>("kvctl.redis.list/v1");

const ONE_REGION: &str = "note: all replicas will be in one region. To choose the regions, first create the \
    keyspace with --mode linearizable and --regions.";

/// The mapping of a Redis database.
#[derive(Debug, JsonSchema, Serialize)]
struct Database {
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

/// Remove the mapping of a Redis database, keeping its data
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl redis unmap 0 --dry-run")]
pub(crate) struct RedisUnmapArgs {
    /// Database number, from 0 to 255
    #[arg(value_name = "DATABASE")]
    database: u8,
    /// Succeed if the database is not mapped, which is the default
    #[arg(id = "if_exists", long = "if-exists")]
    _if_exists: bool,
    #[command(flatten)]
    propose: ProposeOptions,
}

impl Run for RedisUnmapArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let mapping = RedisDatabase { number: self.database.into(), ..Default::default() };
        propose(settings, connection, vec![ChangeKind::MapRedisDatabase(mapping)], self.propose)
            .await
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

/// Map a Redis database to a last-write-wins or linearizable keyspace
///
/// If the database is already mapped, repeat each of its flags, or remove it with --without.
#[derive(Debug, Args)]
#[command(mut_arg("multi_key_scripts", |flag| flag.requires("scripts")))]
#[command(
    after_help = "Examples:\n  kvctl redis map 0 counters --scripts --yes\n  kvctl redis map 0 counters --scripts --non-atomic-multi --dry-run\n  kvctl redis map 0 counters --without scripts --dry-run"
)]
pub(crate) struct RedisMapArgs {
    /// Database number, from 0 to 255
    #[arg(value_name = "DATABASE")]
    pub database: u8,
    /// Keyspace that stores the database
    #[arg(value_name = "KEYSPACE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub name: String,
    /// Allow conditions such as SET NX in a last-write-wins keyspace. Concurrent writes can all
    /// succeed, so this suits session IDs but is unsafe for locks
    #[arg(long)]
    pub weak_conditions: bool,
    /// Allow Lua scripts with one key in a linearizable keyspace
    #[arg(long)]
    pub scripts: bool,
    #[command(flatten)]
    pub several_keys: SeveralKeysFlags,
    /// Remove these flags from the database's current mapping
    #[arg(long, value_enum, value_name = "FLAG", value_delimiter = ',')]
    pub without: Vec<RedisFlag>,
    #[command(flatten)]
    pub propose: ProposeOptions,
}

/// A flag of a Redis database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RedisFlag {
    NonAtomicMulti,
    WeakConditions,
    Scripts,
    MultiKeyScripts,
    ConcurrentKeys,
}

impl std::fmt::Display for RedisFlag {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let value = self.to_possible_value().expect("no flag is hidden from clap");
        formatter.write_str(value.get_name())
    }
}

impl Run for RedisMapArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let mapping = RedisDatabase {
            weak_conditions: self.weak_conditions,
            scripts: self.scripts,
            ..build_mapping(self.database, &self.name, &self.several_keys)
        };
        let named = list_flags(&mapping);
        if let Some(flag) = self.without.iter().find(|flag| named.contains(flag)) {
            return Err(Failure::usage(format!("--{flag} conflicts with --without {flag}")));
        }

        // Keeping an unnamed flag could keep a risk that the user meant to remove, and dropping it could
        // disable a library that ignores errors.
        let databases = fetch_layout(connection).await?.redis_databases;
        let current = databases.iter().find(|current| current.number == mapping.number);
        let mut unnamed = current.map(list_flags).unwrap_or_default();
        unnamed.retain(|flag| !named.contains(flag) && !self.without.contains(flag));
        if !unnamed.is_empty() {
            return Err(unnamed_flags_error(mapping.number, &unnamed));
        }
        propose(settings, connection, vec![ChangeKind::MapRedisDatabase(mapping)], self.propose)
            .await
    }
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

/// Create a Redis database for session, cache, lock and rate-limit libraries
///
/// Creates a linearizable keyspace, unless it exists, and maps it with --scripts. A command then
/// needs a majority of its key's replicas. Commands, transactions and scripts with several keys
/// cannot be atomic, so you must either reject them with --atomic-only, or allow them with
/// --non-atomic-multi, --multi-key-scripts or both.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl redis create 5 app --atomic-only --dry-run\n  kvctl redis create 5 app --non-atomic-multi --multi-key-scripts --concurrent-keys --dry-run"
)]
pub(crate) struct RedisCreateArgs {
    /// Database number, from 0 to 255
    #[arg(value_name = "DATABASE")]
    pub database: u8,
    /// Keyspace to create
    #[arg(value_name = "KEYSPACE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub name: String,
    /// Reject commands, transactions and scripts with several keys. Many libraries ignore such
    /// errors, so check `kvctl clients` for rejections
    #[arg(long, conflicts_with_all = ["non_atomic_multi", "multi_key_scripts"])]
    pub atomic_only: bool,
    #[command(flatten)]
    pub several_keys: SeveralKeysFlags,
    #[command(flatten)]
    pub propose: ProposeOptions,
}

// The flags of `redis create` and `redis map` that weaken the guarantees across keys.
#[derive(Debug, Args)]
pub(crate) struct SeveralKeysFlags {
    /// Allow MSET, DEL, UNLINK, RENAME and transactions with several keys. Other clients can see
    /// such a command partially applied, and a failure can leave it so
    #[arg(long)]
    pub non_atomic_multi: bool,
    /// Allow scripts with several keys. Such a script is retried or fails if another client changes
    /// one of its keys, but it is not atomic and can be partially applied
    #[arg(long)]
    pub multi_key_scripts: bool,
    /// Run commands for different keys concurrently within a pipeline or transaction. Each key's
    /// commands and all replies stay in order, but writes to different keys can take effect out of order
    #[arg(long)]
    pub concurrent_keys: bool,
}

impl Run for RedisCreateArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    /// Creates a linearizable keyspace, unless it exists, and maps it with scripts enabled.
    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let mapping = RedisDatabase {
            scripts: true,
            ..build_mapping(self.database, &self.name, &self.several_keys)
        };
        if !(self.atomic_only || mapping.non_atomic_multi || mapping.multi_key_scripts) {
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
        let existing = layout.keyspaces.iter().find(|it| it.name == self.name);
        if existing.is_some_and(|it| it.mode() != Mode::Linearizable) {
            return Err(Failure::usage(format!(
                "keyspace {} exists and is not linearizable",
                self.name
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
                    name: self.name,
                    n,
                    n_origin: proto::v1::NOrigin::Automatic.into(),
                    mode: Mode::Linearizable.into(),
                    ..Keyspace::default()
                }),
            );
        }
        propose(settings, connection, changes, self.propose).await
    }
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

/// List the Redis databases and their keyspaces
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl redis list\n  kvctl redis list -o json")]
pub(crate) struct RedisListArgs;

impl Run for RedisListArgs {
    const PROPERTIES: Properties = READ.waiting();
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let view = connection.fetch_overview().await?;
        let (mut table, mut databases) =
            (Table::new(&["DATABASE", "KEYSPACE", "OPTIONS"]), Vec::new());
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
            envelope: &Envelope::from_view(SCHEMA.name, &view, databases),
            heading: String::new(),
            table,
        };
        answer.print(settings)?;
        Ok(Exit::Ok)
    }
}
