//! Command-line arguments for `kvctl nodes`.

use super::topology::ProposeOptions;
use super::{AddNodesArgs, DrainArgs, RemoveNodesArgs, ReplaceNodeArgs, SetNodeArgs, WaitNodeArgs};
use clap::{Args, Subcommand, ValueEnum};

#[derive(Debug, Subcommand)]
pub(crate) enum NodesCommand {
    /// List the nodes
    #[command(
        after_help = "Examples:\n  kvctl nodes list\n  kvctl nodes list --state down -o name\n  kvctl nodes list --sort dev\n  kvctl nodes list --unhealthy\n  kvctl nodes list --limit 50 --after n50"
    )]
    List(ListNodesArgs),
    /// Show detailed information about a node
    #[command(
        after_help = "Examples:\n  kvctl nodes show n2\n  kvctl nodes show n2 -o json | jq .data.latency"
    )]
    Show {
        /// Name of the node
        #[arg(value_name = "NODE")]
        node: String,
    },
    /// Add nodes to the cluster
    Add(AddNodesArgs),
    /// Remove nodes from the cluster
    Remove(RemoveNodesArgs),
    /// Replace a node with a new one
    Replace(ReplaceNodeArgs),
    /// Change a node's weight, zone or address
    Set(SetNodeArgs),
    /// Keep a node's partitions in place during planned maintenance
    Hold(HoldNodeArgs),
    /// Stop a node from accepting client requests, for example before a restart
    Drain(DrainArgs),
    /// Allow a drained node to accept client requests again
    #[command(after_help = "Examples:\n  kvctl nodes undrain n4")]
    Undrain {
        /// Name of the node
        #[arg(value_name = "NODE")]
        node: String,
    },
    /// Clear the warning that keys may be missing, and delete the nodes' damaged files
    #[command(
        after_help = "Restore the missing keys from a backup first. After this command, new backups are marked as\ncomplete even if keys are still missing.\n\nExamples:\n  kvctl nodes acknowledge-loss n2 n3 --dry-run\n  kvctl nodes acknowledge-loss n2 n3"
    )]
    AcknowledgeLoss {
        /// Names of the nodes
        #[arg(value_name = "NODE", required = true)]
        nodes: Vec<String>,
        /// Show each node's loss and damaged files without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Wait until a node is up, is in sync, or has left the cluster
    Wait(WaitNodeArgs),
    /// Perform a rolling restart or upgrade
    Restart(RestartNodesArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "\
For each node, waits until it is safe to stop, holds and drains it, runs the command, and
waits until a new process has caught up. --timeout limits each step (default: 10m).
The command receives KVD_NODE_NAME, KVD_NODE_HOST, KVD_NODE_ADDRESS, KVD_NODE_REGION and
KVD_NODE_ZONE in its environment.

Examples:
  kvctl nodes restart --all --exec 'ssh \"$KVD_NODE_HOST\" sudo systemctl restart kvd'
  kvctl nodes restart --all --by-zone --dry-run
  kvctl nodes restart --resume --exec ./upgrade-node")]
pub(crate) struct RestartNodesArgs {
    /// Names of the nodes to restart
    #[arg(value_name = "NODE", required_unless_present_any = ["all", "resume"], conflicts_with = "all")]
    pub nodes: Vec<String>,
    /// Restart every node that is up
    #[arg(long)]
    pub all: bool,
    /// Shell command that restarts one node
    #[arg(long, value_name = "COMMAND", required_unless_present = "dry_run")]
    pub exec: Option<String>,
    /// Restart the nodes of each zone at the same time
    #[arg(long)]
    pub by_zone: bool,
    /// Show the order of the restarts and whether each is safe, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Continue a rolling restart that failed or was interrupted
    #[arg(long)]
    pub resume: bool,
    /// File that records the progress [default: a file in $XDG_STATE_HOME/kvctl]
    #[arg(long, value_name = "FILE")]
    pub state_file: Option<std::path::PathBuf>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
A hold suspends automatic re-replication for the node.

Examples:
  kvctl nodes hold n3 --for 4h --yes
  kvctl nodes hold n3 --release --yes")]
pub(crate) struct HoldNodeArgs {
    /// Name of the node
    #[arg(value_name = "NODE")]
    pub node: String,
    /// Duration of the hold, up to 30d
    #[arg(long = "for", value_name = "DURATION", value_parser = super::units::parse_duration, required_unless_present = "release")]
    pub duration: Option<std::time::Duration>,
    /// End the hold now
    #[arg(long, conflicts_with = "duration")]
    pub release: bool,
    #[command(flatten)]
    pub propose: ProposeOptions,
}

#[derive(Debug, Args)]
pub(crate) struct ListNodesArgs {
    /// List only nodes in this state
    #[arg(long, value_enum, value_name = "STATE")]
    pub state: Option<NodeStateFilter>,
    /// List only nodes in this region
    #[arg(long, value_name = "REGION")]
    pub region: Option<String>,
    /// List only nodes in this zone
    #[arg(long, value_name = "ZONE")]
    pub zone: Option<String>,
    /// List only nodes that have a condition other than a notice; see `kvctl help conditions`
    #[arg(long)]
    pub unhealthy: bool,
    /// Maximum number of nodes [default: all, or 100 in a table of a sparse cluster]
    #[arg(long, value_name = "N", conflicts_with = "sort", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: Option<u32>,
    /// Start after this node, in name order
    #[arg(long, value_name = "NODE", conflicts_with = "sort")]
    pub after: Option<String>,
    /// Column to sort by
    #[arg(long, value_enum, value_name = "COLUMN", default_value_t = NodeOrder::Name)]
    pub sort: NodeOrder,
}

/// A node state accepted by `nodes list --state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum NodeStateFilter {
    Up,
    Down,
    Unknown,
}

/// The sort order of `nodes list`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum NodeOrder {
    Name,
    Zone,
    State,
    /// Sort by share of the data, largest first
    Share,
    /// Sort by deviation from the node's fair share of the data, largest first
    Dev,
    /// Sort by replication lag, highest first
    Lag,
    /// Sort by number of keys, highest first
    Keys,
    /// Sort by disk usage, highest first
    Disk,
}
