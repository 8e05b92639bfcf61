//! Arguments of `ring`.

use clap::{Subcommand, ValueEnum};

#[derive(Debug, Subcommand)]
pub(crate) enum Ring {
    /// Show what every node says: which ring there is, and who is up
    #[command(
        after_help = "Examples:\n  kvctl ring views\n  kvctl ring views -o json | jq '.data[] | select(.down != [])'"
    )]
    Views,
    /// Show how the ring came to be as it is: each ring, since when, and which operation made it
    #[command(
        after_help = "The cluster remembers its last 64 operations; rings from before them are not listed.\n\nExamples:\n  kvctl ring history\n  kvctl ring history -o json | jq -r '.data[0].lines[]'"
    )]
    History,
    /// Print the whole layout as JSON: members, keyspaces, and who holds each partition; or draw it
    #[command(
        after_help = "Examples:\n  kvctl ring export > ring.json\n  kvctl ring export | jq -c '.data.tables[0].partitions[65]'    # who holds #65\n  kvctl ring export -o svg -k default > ring.svg"
    )]
    Export,
    /// Show every partition: who holds it, how much of it is live, and how far behind
    #[command(
        after_help = "Examples:\n  kvctl ring show --lagging         # only where something is missing, or may be\n  kvctl ring show --node n2\n  kvctl ring show --by node         # who owns how much, or --by zone\n  kvctl ring show -o json | jq '.data.partitions[65]'"
    )]
    Show {
        /// Only the partitions this node holds a copy of
        #[arg(long)]
        node: Option<String>,
        /// Only those with a copy that lacks something, or may
        #[arg(long)]
        lagging: bool,
        /// A row for each
        #[arg(long, value_name = "WHAT", default_value = "partition")]
        by: RingRows,
    },
}

/// What `ring show` has a row for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RingRows {
    Partition,
    Node,
    Zone,
}
