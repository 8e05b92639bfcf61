//! Arguments of the commands for background maintenance, hints and certificates.

use clap::{Subcommand, ValueEnum};

#[derive(Debug, Subcommand)]
pub(crate) enum ScrubCommand {
    /// Start a background scrub, which verifies every stored record, database page and index
    #[command(after_help = "Examples:\n  kvctl scrub start\n  kvctl scrub start --node n2")]
    Start {
        /// Scrub only this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Show scrub progress. Exits with code 11 if damage remains or a scrub has failed
    #[command(after_help = "Examples:\n  kvctl scrub status\n  kvctl scrub status -o json")]
    Status {
        /// Show scrub progress only for this node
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
    /// List pending hints, grouped by the node that stores them and their target node
    #[command(after_help = "Examples:\n  kvctl hints list\n  kvctl hints list --for n2 -o json")]
    List(HintFilterArgs),
    /// Pause hint delivery. Delivery resumes when you run `kvctl hints resume` or the node restarts
    Pause {
        /// Pause delivery of only the hints stored on this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Resume hint delivery
    Resume {
        /// Resume delivery of only the hints stored on this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Deliver pending hints now instead of waiting for the next automatic delivery
    Replay {
        /// Deliver only the hints stored on this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Discard the hints destined for a node. Requires --yes
    #[command(after_help = "\
A hint can be the only copy of an acknowledged write, so each hint is first written to the replicas
of its key. If fewer than W of them store it, the hint is kept and the command exits with code 12.

Examples:
  kvctl hints drop --for n2 --yes")]
    Drop {
        /// Discard only hints stored on this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
        /// Discard the hints destined for this node
        #[arg(long = "for", value_name = "NODE")]
        target: String,
        /// Succeed if the node is not a member
        #[arg(long)]
        if_exists: bool,
        /// Discard the hints even if the named safety check fails
        #[arg(long, value_enum, value_name = "CHECK")]
        force: Option<HintCheck>,
    },
}

/// A safety check of `hints drop` that `--force` can override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum HintCheck {
    /// Discard hints without writing them to the replicas, which can lose acknowledged writes
    DataLoss,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertsCommand {
    /// List each node's certificate and expiry, and differences in CAs or access rules
    #[command(
        after_help = "Examples:\n  kvctl certs list\n  kvctl certs list -o json | jq -r '.data[].not_after'"
    )]
    List {
        /// Show only this node's certificate
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
    },
    /// Make the nodes reload their certificates and access files. Exits with code 12 if only some
    /// nodes succeed, or if their CAs or access rules differ afterwards
    #[command(after_help = "Examples:\n  kvctl certs reload\n  kvctl certs reload --node n2")]
    Reload {
        /// Reload the files only on this node
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum CompactCommand {
    /// Start compacting the database files in the background
    #[command(after_help = "Examples:\n  kvctl compact start\n  kvctl compact start --node n2")]
    Start {
        /// Compact only this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Show compaction progress. Exits with code 11 if a compaction failed
    #[command(after_help = "Examples:\n  kvctl compact status\n  kvctl compact status -o json")]
    Status {
        /// Show compaction progress only for this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum GcCommand {
    /// Start tombstone garbage collection now. The grace period still applies
    #[command(after_help = "Examples:\n  kvctl gc run\n  kvctl gc run --node n2")]
    Run {
        /// Collect tombstones only on this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Show tombstone counts and the reasons why tombstones are retained. Exits with code 11 if
    /// garbage collection is blocked
    #[command(after_help = "Examples:\n  kvctl gc status\n  kvctl gc status -o json")]
    Status {
        /// Show tombstone counts only for this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum RepairCommand {
    /// Start an anti-entropy repair round in the background
    #[command(after_help = "Examples:\n  kvctl repair start\n  kvctl repair start --node n2")]
    Start {
        /// Start the repair round only on this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Show when each pair of nodes was last in sync. Exits with code 11 if a repair round failed
    #[command(after_help = "Examples:\n  kvctl repair status\n  kvctl repair status -o json")]
    Status {
        /// Show repair status only for this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
}
