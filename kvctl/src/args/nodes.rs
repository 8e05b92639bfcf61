//! Arguments of `nodes`.

use super::{Add, Drain, Remove, Replace, Set, WaitNode};
use clap::{Subcommand, ValueEnum};

#[derive(Debug, Subcommand)]
pub(crate) enum Nodes {
    /// List the nodes
    #[command(
        after_help = "Examples:\n  kvctl nodes list\n  kvctl nodes list --state down -o name\n  kvctl nodes list --sort dev"
    )]
    List {
        /// Only nodes in this state
        #[arg(long, value_enum, value_name = "STATE")]
        state: Option<NodeStateFilter>,
        /// Only nodes of this zone
        #[arg(long, value_name = "ZONE")]
        zone: Option<String>,
        /// Order: by a column
        #[arg(long, value_enum, value_name = "COLUMN", default_value_t = NodeOrder::Name)]
        sort: NodeOrder,
    },
    /// Show all that is known of one node
    #[command(
        after_help = "Examples:\n  kvctl nodes show n2\n  kvctl nodes show n2 -o json | jq .data.latency"
    )]
    Show {
        #[arg(value_name = "NODE")]
        node: String,
    },
    /// Add nodes to the cluster
    Add(Add),
    /// Take nodes out of the cluster
    Remove(Remove),
    /// Put a new node in the place of another
    Replace(Replace),
    /// Change a node's weight, zone or address
    Set(Set),
    /// Stop a node from taking client requests, before it is restarted
    Drain(Drain),
    /// Let a node take client requests again
    #[command(after_help = "Examples:\n  kvctl nodes undrain n4")]
    Undrain {
        #[arg(value_name = "NODE")]
        node: String,
    },
    /// Wait until a node is up, in sync, or gone
    Wait(WaitNode),
}

/// A state as `nodes list --state` takes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum NodeStateFilter {
    Up,
    Down,
    Unknown,
}

/// An order of `nodes list`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum NodeOrder {
    Name,
    Zone,
    State,
    /// Largest first
    Share,
    /// Furthest from its fair share first
    Dev,
    /// Furthest behind first
    Lag,
    /// Most first
    Keys,
    /// Fullest first
    Disk,
}
