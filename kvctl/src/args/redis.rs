//! Command-line arguments for `kvctl redis`.

use super::ProposeOptions;
use clap::{Args, Subcommand, ValueEnum};

#[derive(Debug, Subcommand)]
pub(crate) enum RedisCommand {
    /// Create a Redis database for session, cache, lock and rate-limit libraries
    ///
    /// Creates a linearizable keyspace, unless it exists, and maps it with --scripts. A command then
    /// needs a majority of its key's replicas. Commands, transactions and scripts with several keys
    /// cannot be atomic, so you must either reject them with --atomic-only, or allow them with
    /// --non-atomic-multi, --multi-key-scripts or both.
    #[command(
        after_help = "Examples:\n  kvctl redis create 5 app --atomic-only --dry-run\n  kvctl redis create 5 app --non-atomic-multi --multi-key-scripts --concurrent-keys --dry-run"
    )]
    Create(RedisCreateArgs),
    /// List the Redis databases and their keyspaces
    #[command(after_help = "Examples:\n  kvctl redis list\n  kvctl redis list -o json")]
    List,
    /// Map a Redis database to a last-write-wins or linearizable keyspace
    ///
    /// If the database is already mapped, repeat each of its flags, or remove it with --without.
    #[command(
        after_help = "Examples:\n  kvctl redis map 0 counters --scripts --yes\n  kvctl redis map 0 counters --scripts --non-atomic-multi --dry-run\n  kvctl redis map 0 counters --without scripts --dry-run"
    )]
    Map(RedisMapArgs),
    /// Remove the mapping of a Redis database, keeping its data
    #[command(after_help = "Examples:\n  kvctl redis unmap 0 --dry-run")]
    Unmap {
        /// Database number, from 0 to 255
        #[arg(value_name = "DATABASE")]
        database: u8,
        /// Succeed if the database is not mapped, which is the default
        #[arg(id = "if_exists", long = "if-exists")]
        _if_exists: bool,
        #[command(flatten)]
        propose: ProposeOptions,
    },
}

#[derive(Debug, Args)]
#[command(mut_arg("multi_key_scripts", |flag| flag.requires("scripts")))]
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

#[derive(Debug, Args)]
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
