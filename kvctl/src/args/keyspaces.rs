//! The arguments that define a keyspace.

use super::parse_ttl;
use clap::{Args, ValueEnum};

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
