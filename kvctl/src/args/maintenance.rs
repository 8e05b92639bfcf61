//! Arguments of the commands for background maintenance, hints and certificates.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum ScrubCommand {
    /// Start a background scrub on all nodes or on one node
    #[command(after_help = "Examples:\n  kvctl scrub start\n  kvctl scrub start --node n2")]
    Start {
        /// Scrub only this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Show scrub progress; exit 11 if a corrupt record could not be repaired
    #[command(after_help = "Examples:\n  kvctl scrub status\n  kvctl scrub status -o json")]
    Status {
        /// Show only this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
}

/// Filters that select hints.
#[derive(Debug, clap::Args)]
pub(crate) struct HintFilterArgs {
    /// Show only hints stored on this node
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Show only hints destined for this node
    #[arg(long = "for", value_name = "NODE")]
    pub target: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum HintsCommand {
    /// List pending hints by storing node and target node
    #[command(after_help = "Examples:\n  kvctl hints list\n  kvctl hints list --for n2 -o json")]
    List(HintFilterArgs),
    /// Pause hint delivery until `hints resume` is run or the node restarts
    Pause {
        /// Pause delivery only on this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Resume hint delivery
    Resume {
        /// Resume delivery only on this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Deliver hints now, without waiting for the next round
    Replay {
        /// Deliver only the hints stored on this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Discard the hints destined for a node; requires --yes
    #[command(after_help = "Examples:\n  kvctl hints drop --for n2 --yes")]
    Drop {
        /// Discard only hints stored on this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
        /// Target node whose hints are discarded
        #[arg(long = "for", value_name = "NODE")]
        target: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertsCommand {
    /// List each node's certificate and its expiry date
    #[command(
        after_help = "Examples:\n  kvctl certs list\n  kvctl certs list -o json | jq -r '.data[].not_after'"
    )]
    List {
        /// Show only this node
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
    },
    /// Reload certificates and access files on all nodes or on one node; exit 12 if some nodes fail
    #[command(after_help = "Examples:\n  kvctl certs reload\n  kvctl certs reload --node n2")]
    Reload {
        /// Reload only on this node
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum CompactCommand {
    /// Start a background compaction on all nodes or on one node
    #[command(after_help = "Examples:\n  kvctl compact start\n  kvctl compact start --node n2")]
    Start {
        /// Compact only this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Show compaction progress; exit 11 if a compaction failed
    #[command(after_help = "Examples:\n  kvctl compact status\n  kvctl compact status -o json")]
    Status {
        /// Show only this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum GcCommand {
    /// Run tombstone collection now on all nodes or on one node
    #[command(after_help = "Examples:\n  kvctl gc run\n  kvctl gc run --node n2")]
    Run {
        /// Collect tombstones only on this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Show tombstone counts and why they remain; exit 11 if collection is blocked
    #[command(after_help = "Examples:\n  kvctl gc status\n  kvctl gc status -o json")]
    Status {
        /// Show only this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum RepairCommand {
    /// Start a background anti-entropy round on all nodes or on one node
    #[command(after_help = "Examples:\n  kvctl repair start\n  kvctl repair start --node n2")]
    Start {
        /// Start the round only on this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Show when replicas were last in sync; exit 11 if two nodes could not be synchronized
    #[command(after_help = "Examples:\n  kvctl repair status\n  kvctl repair status -o json")]
    Status {
        /// Show only this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
}
