//! Arguments of `keyspaces`.

use super::{Propose, parse_ttl};
use clap::{Args, Subcommand, ValueEnum};

#[derive(Debug, Subcommand)]
pub(crate) enum Keyspaces {
    /// List the keyspaces
    #[command(after_help = "Examples:\n  kvctl keyspaces list\n  kvctl keyspaces list -o name")]
    List,
    /// Show one keyspace
    #[command(after_help = "Examples:\n  kvctl keyspaces show default")]
    Show {
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Make a keyspace
    #[command(
        after_help = "Examples:\n  kvctl keyspaces create billing --n 3 --r 2 --w 3 --mode strict\n  kvctl keyspaces create logs --compression zstd\n  kvctl keyspaces create sessions --conflicts newest\n  kvctl keyspaces create events --group-by /\n  kvctl keyspaces create locks --mode linearizable"
    )]
    Create {
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        policy: Policy,
        /// Longest value, bytes [default: 8 MiB]
        #[arg(long, value_name = "BYTES")]
        value_bytes_max: Option<u32>,
    },
    /// Delete a keyspace with all that is in it
    #[command(
        after_help = "Examples:\n  kvctl keyspaces delete logs --dry-run\n  kvctl keyspaces delete logs --yes --force=data-loss"
    )]
    Delete {
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        propose: Propose,
    },
}

/// What can be said of a keyspace when it is made.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct Policy {
    /// Copies of each key
    #[arg(long, value_name = "N")]
    pub n: Option<u32>,
    /// Replicas that must answer a get [default: a majority of N]
    #[arg(long, value_name = "N")]
    pub r: Option<u32>,
    /// Replicas that must have a put on disk [default: a majority of N]
    #[arg(long, value_name = "N")]
    pub w: Option<u32>,
    /// Whether fallbacks count toward W [default: sloppy]
    #[arg(long, value_enum, value_name = "MODE")]
    pub mode: Option<ModeArg>,
    /// How values are stored and sent between nodes [default: off]
    #[arg(long, value_enum, value_name = "CODEC")]
    pub compression: Option<CompressionArg>,
    /// What comes of writes that do not know of each other; fixed for good [default: siblings]
    #[arg(long, value_enum, value_name = "RULE")]
    pub conflicts: Option<ConflictsArg>,
    /// How long a value is there whose put does not say, such as 30m or 7d [default: for good]
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<u64>,
    /// Let no value be there for longer: what has expired is then removed at any rate; fixed for good
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl_max: Option<u64>,
    /// Keep keys together, and in order, that are alike up to the first such mark; fixed for good
    #[arg(long, value_name = "MARK")]
    pub group_by: Option<char>,
}

/// What comes of writes that do not know of each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ConflictsArg {
    /// Both stay, until a put replaces what it has seen
    Siblings,
    /// The newest wins: one value, and no contexts
    Newest,
}

/// A keyspace's mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ModeArg {
    Sloppy,
    Strict,
    /// A majority agrees on one value: a keyspace is made so, and stays so
    Linearizable,
}

/// What compresses a keyspace's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CompressionArg {
    /// As they are
    Off,
    /// Quick
    Lz4,
    /// Smaller
    Zstd,
}
