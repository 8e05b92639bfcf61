//! Arguments of the commands for background maintenance, hints and certificates.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum Scrub {
    /// Start a scrub on every node, or on one; it goes on without kvctl
    #[command(after_help = "Examples:\n  kvctl scrub start\n  kvctl scrub start --node n2")]
    Start {
        /// Only on this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Show how scrubs are going; exit 11 if a record is bad and could not be healed
    #[command(after_help = "Examples:\n  kvctl scrub status\n  kvctl scrub status -o json")]
    Status {
        /// Only on this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
}

/// Which hints.
#[derive(Debug, clap::Args)]
pub(crate) struct HintsOf {
    /// Only hints that this node keeps
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Only hints for this node
    #[arg(long = "for", value_name = "NODE")]
    pub target: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Hints {
    /// List the hints that each node keeps, and for which node
    #[command(after_help = "Examples:\n  kvctl hints list\n  kvctl hints list --for n2 -o json")]
    List(HintsOf),
    /// Deliver no hints until `resume`, or until the node restarts
    Pause {
        /// Only this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Deliver hints again
    Resume {
        /// Only this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Deliver hints now, without waiting for the next round
    Replay {
        /// Only this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Drop the hints for a node; needs --yes
    #[command(after_help = "Examples:\n  kvctl hints drop --for n2 --yes")]
    Drop {
        /// Only hints that this node keeps
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
        /// The node they are for
        #[arg(long = "for", value_name = "NODE")]
        target: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Certs {
    /// List each node's certificate and when it ends
    #[command(
        after_help = "Examples:\n  kvctl certs list\n  kvctl certs list -o json | jq -r '.data[].not_after'"
    )]
    List {
        /// This node alone
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
    },
    /// Reload certificates and access files, on every node or on one; exit 12 if some could not
    #[command(after_help = "Examples:\n  kvctl certs reload\n  kvctl certs reload --node n2")]
    Reload {
        /// This node alone
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Compact {
    /// Start a compaction on every node, or on one; it goes on without kvctl
    #[command(after_help = "Examples:\n  kvctl compact start\n  kvctl compact start --node n2")]
    Start {
        /// Only on this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Show how compactions are going; exit 11 if one failed
    #[command(after_help = "Examples:\n  kvctl compact status\n  kvctl compact status -o json")]
    Status {
        /// Only on this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Gc {
    /// Collect tombstones now, on every node or on one
    #[command(after_help = "Examples:\n  kvctl gc run\n  kvctl gc run --node n2")]
    Run {
        /// Only this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Show how many tombstones there are, and why; exit 11 if none can be collected now
    #[command(after_help = "Examples:\n  kvctl gc status\n  kvctl gc status -o json")]
    Status {
        /// Only this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Repair {
    /// Start comparing copies now, on every node or on one; it goes on without kvctl
    #[command(after_help = "Examples:\n  kvctl repair start\n  kvctl repair start --node n2")]
    Start {
        /// Only this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Show when nodes last matched; exit 11 if two could not be made equal
    #[command(after_help = "Examples:\n  kvctl repair status\n  kvctl repair status -o json")]
    Status {
        /// Only of this node
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
}
