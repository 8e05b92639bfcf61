//! Command-line arguments for `kvctl redis`.

use super::ProposeOptions;
use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum RedisCommand {
    /// Create a Redis database for session, cache, lock and rate-limit libraries
    ///
    /// Creates a linearizable keyspace, unless it exists, and maps it with --scripts,
    /// --multi-key-scripts and --non-atomic-multi. A command then needs a majority of its key's
    /// replicas, and commands and scripts with several keys are atomic only per key.
    #[command(
        after_help = "Examples:\n  kvctl redis create 5 app --dry-run\n  kvctl redis create 5 app --concurrent-keys --dry-run"
    )]
    Create(RedisCreateArgs),
    /// List the Redis databases and their keyspaces
    #[command(after_help = "Examples:\n  kvctl redis list\n  kvctl redis list -o json")]
    List,
    /// Map a Redis database to a last-write-wins or linearizable keyspace, replacing any earlier
    /// mapping and its options
    #[command(
        after_help = "Examples:\n  kvctl redis map 0 counters --scripts --yes\n  kvctl redis map 0 counters --scripts --non-atomic-multi --dry-run"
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
pub(crate) struct RedisMapArgs {
    /// Database number, from 0 to 255
    #[arg(value_name = "DATABASE")]
    pub database: u8,
    /// Keyspace that stores the database
    #[arg(value_name = "KEYSPACE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub name: String,
    /// Allow MSET, DEL, UNLINK and transactions with several keys. These commands and WATCH are
    /// atomic per key, not across keys
    #[arg(long)]
    pub non_atomic_multi: bool,
    /// Allow conditions such as SET NX in a last-write-wins keyspace. Concurrent writes can all
    /// succeed, so this suits session IDs but is unsafe for locks
    #[arg(long)]
    pub weak_conditions: bool,
    /// Allow Lua scripts with one key in a linearizable keyspace
    #[arg(long)]
    pub scripts: bool,
    /// Allow scripts with several keys. Such a script is retried or fails if another client changes
    /// one of its keys, but it is not atomic and can be partially applied
    #[arg(long, requires = "scripts")]
    pub multi_key_scripts: bool,
    /// Run commands for different keys concurrently within a pipeline or transaction. Each key's
    /// commands and all replies stay in order, but writes to different keys can take effect out of order
    #[arg(long)]
    pub concurrent_keys: bool,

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
    /// Run commands for different keys concurrently within a pipeline or transaction. Each key's
    /// commands and all replies stay in order, but writes to different keys can take effect out of order
    #[arg(long)]
    pub concurrent_keys: bool,
    #[command(flatten)]
    pub propose: ProposeOptions,
}
