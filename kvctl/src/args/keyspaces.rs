//! Command-line arguments for `kvctl keyspaces`.

use super::tunables::Tunables;
use super::{ProposeOptions, parse_ttl};
use clap::{ArgGroup, Args, Subcommand, ValueEnum};

#[derive(Debug, Subcommand)]
pub(crate) enum KeyspacesCommand {
    /// List the keyspaces
    #[command(
        after_help = "With -o wide, the list includes live keys, bytes and request rates. Estimates start with ~.\n\nExamples:\n  kvctl keyspaces list\n  kvctl keyspaces list -o wide\n  kvctl keyspaces list -o name"
    )]
    List,
    /// Show a keyspace's settings
    #[command(after_help = "Examples:\n  kvctl keyspaces show default")]
    Show {
        /// Name of the keyspace
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Create a keyspace
    #[command(
        after_help = "Examples:\n  kvctl keyspaces create billing --n 3 --r 2 --w 3 --mode strict\n  kvctl keyspaces create logs --compression zstd\n  kvctl keyspaces create sessions --conflicts newest\n  kvctl keyspaces create events --group-by /\n  kvctl keyspaces create locks --mode linearizable"
    )]
    Create {
        /// Name of the keyspace
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        policy: KeyspaceOptions,
        /// Maximum value size in bytes [default: 8 MiB]
        #[arg(long, value_name = "BYTES")]
        value_bytes_max: Option<u32>,
        #[command(flatten)]
        tunables: Tunables,
        /// Succeed if the keyspace already exists with the same settings
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Change a keyspace's default TTL, compression or limits
    #[command(
        after_help = "Existing values are not affected.\n\nExamples:\n  kvctl keyspaces set default --ttl 7d --dry-run\n  kvctl keyspaces set default --compression zstd --yes\n  kvctl keyspaces set default --rate-max 50000 --size-max 10GiB --dry-run"
    )]
    Set {
        /// Name of the keyspace
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        values: ValueOptions,
        #[command(flatten)]
        propose: ProposeOptions,
    },
    /// Delete all data in a keyspace but keep its settings
    #[command(
        after_help = "Examples:\n  kvctl keyspaces truncate logs --dry-run\n  kvctl keyspaces truncate logs --yes --force=data-loss"
    )]
    Truncate {
        /// Name of the keyspace
        #[arg(value_name = "NAME")]
        name: String,
        /// Succeed if the keyspace does not exist
        #[arg(long)]
        if_exists: bool,
        #[command(flatten)]
        apply: super::ApplyOptions,
    },
    /// Delete a keyspace and all its data
    #[command(
        after_help = "Examples:\n  kvctl keyspaces delete logs --dry-run\n  kvctl keyspaces delete logs --yes --force=data-loss"
    )]
    Delete {
        /// Name of the keyspace
        #[arg(value_name = "NAME")]
        name: String,
        /// Succeed if the keyspace does not exist
        #[arg(long)]
        if_exists: bool,
        #[command(flatten)]
        propose: ProposeOptions,
    },
}

/// The settings that `keyspaces set` changes.
#[derive(Clone, Debug, Args)]
#[command(group = require_one_setting())]
pub(crate) struct ValueOptions {
    /// Default time to live for new values, such as 30m or 7d. With 0, values get the maximum TTL if
    /// there is one, and otherwise do not expire
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<u64>,
    /// Compression algorithm for new values
    #[arg(long, value_enum, value_name = "CODEC")]
    pub compression: Option<CompressionArg>,
    /// Maximum size of new values, in bytes
    #[arg(long, value_name = "BYTES")]
    pub value_bytes_max: Option<u32>,
    #[command(flatten)]
    pub tunables: Tunables,
}

/// Requires at least one of the [`ValueOptions`]. clap cannot derive a group with flattened members.
fn require_one_setting() -> ArgGroup {
    let group = ArgGroup::new("settings").required(true).multiple(true);
    group.args(["ttl", "compression", "value_bytes_max"]).args(Tunables::arg_ids())
}

/// Settings for a new keyspace.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct KeyspaceOptions {
    /// Number of replicas of each key
    #[arg(long, value_name = "N")]
    pub n: Option<u32>,
    #[command(flatten)]
    pub placement: super::RegionOptions,
    /// Number of replicas that must respond to a get [default: a majority of N]
    #[arg(long, value_name = "N")]
    pub r: Option<u32>,
    /// Number of replicas that must persist a put [default: a majority of N]
    #[arg(long, value_name = "N")]
    pub w: Option<u32>,
    /// Consistency mode of the keyspace. Only sloppy mode counts fallback nodes toward the write
    /// quorum [default: sloppy]
    #[arg(long, value_enum, value_name = "MODE")]
    pub mode: Option<ModeArg>,
    /// Compression algorithm for values, used both on disk and in transfers between nodes [default:
    /// off]
    #[arg(long, value_enum, value_name = "CODEC")]
    pub compression: Option<CompressionArg>,
    /// How to resolve concurrent writes to a key. This setting cannot be changed later [default:
    /// siblings]
    #[arg(long, value_enum, value_name = "RULE")]
    pub conflicts: Option<ConflictsArg>,
    /// Default time to live for values, such as 30m or 7d [default: no expiry]
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<u64>,
    /// Maximum time to live of a value. Setting a maximum guarantees that expired values are
    /// eventually removed from disk. This setting cannot be changed later
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl_max: Option<u64>,
    /// Group keys by their prefix up to the first occurrence of this delimiter. The keys in a group
    /// are stored together in sorted order. This setting cannot be changed later
    #[arg(long, value_name = "MARK")]
    pub group_by: Option<char>,
}

/// The conflict resolution policy for concurrent writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ConflictsArg {
    /// Keep all concurrent values as siblings until a client replaces them
    Siblings,
    /// Keep only the most recent write (last-write-wins). Causal contexts are ignored
    Newest,
}

/// The consistency mode of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ModeArg {
    /// Count fallback nodes toward the write quorum when primary replicas are unavailable
    Sloppy,
    /// Count only primary replicas toward the write quorum
    Strict,
    /// Run every request through majority consensus. A keyspace cannot be switched to or from this
    /// mode after it is created
    Linearizable,
}

/// The compression codec for a keyspace's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CompressionArg {
    /// No compression
    Off,
    /// Faster than zstd, with a lower compression ratio
    Lz4,
    /// Slower than lz4, with a higher compression ratio
    Zstd,
}
