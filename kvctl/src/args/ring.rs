//! Command-line arguments for `kvctl ring`.

use clap::{Subcommand, ValueEnum};

#[derive(Debug, Subcommand)]
pub(crate) enum RingCommand {
    /// Show the layout version that each node reports, and which peers it considers up
    #[command(
        after_help = "Examples:\n  kvctl ring views\n  kvctl ring views -o json | jq '.data[] | select(.down != [])'"
    )]
    Views,
    /// List past layout versions with their activation times and the operations that created them
    #[command(
        after_help = "The cluster retains its last 64 operations. Older layout versions are not \
             listed.\n\nExamples:\n  kvctl ring history\n  kvctl ring history -o json | jq -r \
             '.data[0].lines[]'"
    )]
    History,
    /// Export the layout (members, keyspaces and partition assignments) as JSON or SVG
    #[command(
        after_help = "Examples:\n  kvctl ring export > ring.json\n  kvctl ring export | jq -c \
             '.data.tables[0].partitions[65]'    # replicas of partition 65\n  kvctl ring export \
             -o svg -k default > ring.svg"
    )]
    Export,
    /// Show each partition's replicas, availability and replication lag
    #[command(
        after_help = "Examples:\n  kvctl ring show --lagging         # only partitions that may be \
             missing writes\n  kvctl ring show --node n2\n  kvctl ring show --by node         # \
             ownership per node (or --by zone)\n  kvctl ring show -o json | jq \
             '.data.partitions[65]'"
    )]
    Show {
        /// Show only partitions that have a replica on this node
        #[arg(long)]
        node: Option<String>,
        /// Show only partitions in which a replica is lagging or has unknown lag
        #[arg(long)]
        lagging: bool,
        /// Show one row per partition, node or zone
        #[arg(long, value_name = "UNIT", default_value = "partition")]
        by: RingRowUnit,
    },
}

/// The values of `ring show --by`, which selects whether a row describes a partition, a node or a
/// zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RingRowUnit {
    Partition,
    Node,
    Zone,
}
