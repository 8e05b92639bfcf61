//! Command-line arguments for the commands that plan, apply and wait for cluster changes.

use super::units::parse_duration;
use super::{ModeArg, parse_member};
use crate::args::rule::{Rule, parse_rule};
use crate::args::units::{parse_rate, parse_ratio};
use clap::{Args, Subcommand, ValueEnum};
use kvd_conditions::Kind;
use std::path::PathBuf;
use std::time::Duration;

/// Flags that control how a plan is applied.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Plan")]
#[group(id = "apply_flags")]
pub(crate) struct ApplyOptions {
    /// Show the plan without applying it
    #[arg(long)]
    pub dry_run: bool,
    /// Apply the plan even if it fails the named safety check. The checks are data-loss,
    /// second-majority, minority, low-replication and zone-spread
    #[arg(long, value_name = "CHECK", value_delimiter = ',')]
    pub force: Vec<String>,
    /// Name for the operation, used as an idempotency key. If you repeat the command with the same
    /// name, kvctl waits for the existing operation instead of starting another
    #[arg(long, value_name = "NAME", value_parser = parse_op_id)]
    pub op_id: Option<String>,
    /// Print the operation ID and return without waiting for completion
    #[arg(long)]
    pub no_wait: bool,
    /// Stop waiting if the operation makes no progress for this long. The operation itself keeps
    /// running
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_duration)]
    pub stall_timeout: Duration,
}

/// Flags for a change that can be combined with a saved plan.
#[derive(Clone, Debug, Args)]
pub(crate) struct ProposeOptions {
    /// Combine this change with a saved plan and apply both as one operation
    #[arg(long, value_name = "PLAN", help_heading = "Plan")]
    pub from: Option<PathBuf>,
    #[command(flatten)]
    pub apply: ApplyOptions,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Shows the plan, prompts for confirmation, and waits until the new nodes have received their data.
Every new node must be running, blank (not yet in a cluster), and reachable at its address from
every other node.

When a region reaches three nodes, the plan also raises N to 3 and R and W to a majority in each
keyspace whose N was lower only for lack of nodes.

Examples:
  kvctl nodes add n4=10.0.1.4:7400 --zone a
  kvctl nodes add n4=10.0.1.4 n5=10.0.1.5 n6=10.0.1.6 --zone a,b,c --dry-run
  kvctl nodes add n4=10.0.1.4 --yes --op-id deploy-812 -o json | jq -r .data.op")]
pub(crate) struct AddNodesArgs {
    /// Names and addresses of the new nodes
    #[arg(value_name = "NODE=HOST:PORT", required = true, value_parser = parse_member)]
    pub members: Vec<(String, String)>,
    /// Comma-separated regions, one per new node in the order listed. A single region applies to
    /// all new nodes
    #[arg(long, value_name = "REGION,…", value_delimiter = ',')]
    pub region: Vec<String>,
    /// Comma-separated zones, one per new node in the order listed. A single zone applies to all
    /// new nodes. Required if their region has several zones [default: the only zone]
    #[arg(long, value_name = "ZONE,…", value_delimiter = ',')]
    pub zone: Vec<String>,
    /// Comma-separated weights, one per new node in the order listed. A single weight applies to
    /// all new nodes
    #[arg(long, value_name = "WEIGHT,…", value_delimiter = ',')]
    pub weight: Vec<u32>,
    /// Skip the nodes that are already members with the same settings
    #[arg(long)]
    pub if_not_exists: bool,
    #[command(flatten)]
    pub propose: ProposeOptions,
}

#[derive(Debug, Args)]
#[command(after_help = "\
A node transfers its data to the remaining nodes and then leaves. With --dead, its replicas are
rebuilt from the other nodes instead. Data stored only on a dead node is lost, which requires
--force=data-loss.

Examples:
  kvctl nodes remove n4
  kvctl nodes remove n4 n5 --dry-run
  kvctl nodes remove n7 --dead --yes --force=data-loss")]
pub(crate) struct RemoveNodesArgs {
    /// Nodes to remove
    #[arg(value_name = "NODE", required = true)]
    pub nodes: Vec<String>,
    /// Treat the nodes as permanently lost and rebuild their data from other replicas
    #[arg(long)]
    pub dead: bool,
    /// Skip the nodes that are not members
    #[arg(long)]
    pub if_exists: bool,
    #[command(flatten)]
    pub propose: ProposeOptions,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The new node takes over the old node's partitions, and no other data moves. It inherits the old
node's zone and weight unless --zone or --weight is given.

Examples:
  kvctl nodes replace n4 --with n16=10.0.1.16:7400
  kvctl nodes replace n7 --with n16=10.0.1.16:7400 --dead --yes")]
pub(crate) struct ReplaceNodeArgs {
    /// Node to replace
    #[arg(value_name = "NODE")]
    pub node: String,
    /// Name and address of the new node
    #[arg(long, value_name = "NODE=HOST:PORT", value_parser = parse_member)]
    pub with: (String, String),
    /// Treat the old node as permanently lost and rebuild its data from other replicas
    #[arg(long)]
    pub dead: bool,
    /// Zone of the new node
    #[arg(long, value_name = "ZONE")]
    pub zone: Option<String>,
    /// Weight of the new node
    #[arg(long, value_name = "WEIGHT", value_parser = clap::value_parser!(u32).range(1..))]
    pub weight: Option<u32>,
    #[command(flatten)]
    pub propose: ProposeOptions,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl nodes set n4 --weight 2\n  kvctl nodes set n4 --zone b --dry-run\n  kvctl nodes set n4 --address 10.0.2.4:7400"
)]
pub(crate) struct SetNodeArgs {
    /// Name of the node
    #[arg(value_name = "NODE")]
    pub node: String,
    #[command(flatten)]
    pub what: NodeAttributes,
    #[command(flatten)]
    pub propose: ProposeOptions,
}

/// The node attributes that `nodes set` can change.
#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct NodeAttributes {
    /// New weight of the node. A node's share of the data is proportional to its weight
    #[arg(long, value_name = "WEIGHT", value_parser = clap::value_parser!(u32).range(1..))]
    pub weight: Option<u32>,
    /// New zone (failure domain) of the node. The replicas of each key are spread across zones
    #[arg(long, value_name = "ZONE")]
    pub zone: Option<String>,
    /// Address at which other nodes reach this node
    #[arg(long, value_name = "HOST:PORT")]
    pub address: Option<String>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
A drained node continues to serve as a replica, but tells clients to use another node. Prompts for
confirmation.

Examples:
  kvctl nodes drain n4 --wait && ssh n4 systemctl restart kvd")]
pub(crate) struct DrainArgs {
    /// Name of the node
    #[arg(value_name = "NODE")]
    pub node: String,
    /// Wait until the node has finished its in-flight requests or --timeout expires
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Exits 7 if --timeout expires first.

Examples:
  kvctl nodes wait n4 --for up --timeout 2m
  kvctl nodes wait n4 --for in-sync
  kvctl nodes wait n4 --for left")]
pub(crate) struct WaitNodeArgs {
    /// Name of the node
    #[arg(value_name = "NODE")]
    pub node: String,
    /// Condition to wait for
    #[arg(long = "for", value_enum, value_name = "CONDITION")]
    pub target: WaitCondition,
}

/// The condition that `nodes wait` waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum WaitCondition {
    /// The node is up
    Up,
    /// The node is up, has received all its data, and is not missing any writes
    InSync,
    /// The node is no longer a cluster member
    Left,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kvctl rebalance --dry-run
  kvctl rebalance --threshold 5% --throttle 60MiB/s --yes")]
pub(crate) struct RebalanceArgs {
    /// Skip rebalancing if no node deviates from its fair share of the data by more than this
    /// percentage, such as 5%
    #[arg(long, value_name = "SHARE", value_parser = parse_ratio)]
    pub threshold: Option<f64>,
    /// Maximum inbound transfer rate per node, such as 60MiB/s
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    pub throttle: Option<u64>,
    #[command(flatten)]
    pub apply: ApplyOptions,
}

#[derive(Debug, Subcommand)]
pub(crate) enum QuorumCommand {
    /// Show the availability and consistency that a keyspace's quorum settings currently provide
    #[command(
        after_help = "Examples:\n  kvctl quorum show\n  kvctl quorum show -k billing -o json"
    )]
    Show,
    /// Explain a keyspace's current or proposed quorum settings in plain language
    #[command(
        after_help = "Examples:\n  kvctl quorum explain -k billing\n  kvctl quorum explain --r 1 --w 1"
    )]
    Explain {
        #[command(flatten)]
        what: QuorumOverrides,
    },
    /// Change a keyspace's N, R, W, consistency mode or regions. If N changes, an omitted R or W
    /// is adjusted to keep R + W > N where that held
    #[command(
        group = clap::ArgGroup::new("settings").required(true).multiple(true).args(["n", "r", "w", "mode", "regions"]),
        after_help = "Examples:\n  kvctl quorum set -k billing --w 2\n  kvctl quorum set -k billing --n 5 --r 3 --w 3 --dry-run"
    )]
    Set {
        #[command(flatten)]
        what: QuorumOverrides,
        #[command(flatten)]
        placement: super::RegionOptions,
        #[command(flatten)]
        propose: ProposeOptions,
    },
    /// Preview the effect of different quorum settings without changing anything
    #[command(
        name = "what-if",
        after_help = "Examples:\n  kvctl quorum what-if -k billing --w 2\n  kvctl quorum what-if --r 1 --w 3 -o json"
    )]
    WhatIf {
        #[command(flatten)]
        what: QuorumFlags,
    },
}

/// Optional overrides for a keyspace's quorum settings.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct QuorumOverrides {
    /// Number of replicas of each key
    #[arg(long, value_name = "N")]
    pub n: Option<u32>,
    /// Number of replicas that must respond to a get
    #[arg(long, value_name = "N")]
    pub r: Option<u32>,
    /// Number of replicas that must persist a put
    #[arg(long, value_name = "N")]
    pub w: Option<u32>,
    /// Consistency mode of the keyspace. Only sloppy mode counts fallback nodes toward the write
    /// quorum
    #[arg(long, value_enum, value_name = "MODE")]
    pub mode: Option<ModeArg>,
}

/// The flags of `quorum set`. At least one flag must be specified.
#[derive(Clone, Copy, Debug, Default, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct QuorumFlags {
    /// Number of replicas of each key
    #[arg(long, value_name = "N")]
    pub n: Option<u32>,
    /// Number of replicas that must respond to a get
    #[arg(long, value_name = "N")]
    pub r: Option<u32>,
    /// Number of replicas that must persist a put
    #[arg(long, value_name = "N")]
    pub w: Option<u32>,
    /// Consistency mode of the keyspace. Only sloppy mode counts fallback nodes toward the write
    /// quorum
    #[arg(long, value_enum, value_name = "MODE")]
    pub mode: Option<ModeArg>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Shows the plan, prompts for confirmation, applies the plan and waits until the data has moved. If
the cluster already matches the file, waits for any running operations and exits 0.

If the file lists nodes or keyspaces, those that it does not list are removed. To start from the
current topology, use `kvctl plan export`.

Examples:
  kvctl plan export > topology.toml
  kvctl apply -f topology.toml --dry-run
  kvctl apply -f topology.toml --yes")]
pub(crate) struct ApplyArgs {
    /// Topology file (TOML)
    #[arg(short, long, value_name = "FILE")]
    pub file: PathBuf,
    #[command(flatten)]
    pub apply: ApplyOptions,
}

#[derive(Debug, Subcommand)]
pub(crate) enum PlanCommand {
    /// Create and show a plan without applying it
    #[command(
        after_help = "Examples:\n  kvctl plan create -f topology.toml --out p.json\n  kvctl plan create \
             --undo op-7f3a1b2c --out p.json\n  kvctl nodes add n4=10.0.1.4 --dry-run -o json > \
             p.json    # any dry run prints a plan"
    )]
    Create {
        #[command(flatten)]
        source: PlanSource,
        /// Save the plan to this file
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Show a saved plan
    #[command(after_help = "Examples:\n  kvctl plan show p.json")]
    Show {
        /// Saved plan file
        #[arg(value_name = "PLAN")]
        file: PathBuf,
    },
    /// Show the differences between a topology file and the cluster
    #[command(
        after_help = "Examples:\n  kvctl plan diff -f topology.toml --exit-code    # exit 0 if identical, \
             11 if different"
    )]
    Diff {
        /// Topology file (TOML)
        #[arg(short, long, value_name = "FILE")]
        file: PathBuf,
        /// Exit with code 11 if the topology file differs from the cluster
        #[arg(long)]
        exit_code: bool,
    },
    /// Print the cluster's nodes, keyspaces and settings as a topology file
    #[command(after_help = "Examples:\n  kvctl plan export > current.toml")]
    Export,
    /// Apply a saved plan. Exits with code 4 if the cluster has changed since the plan was created
    #[command(
        after_help = "Examples:\n  kvctl plan apply p.json\n  kvctl plan apply p.json --yes --op-id deploy-812"
    )]
    Apply {
        /// Saved plan file
        #[arg(value_name = "PLAN")]
        file: PathBuf,
        #[command(flatten)]
        apply: ApplyOptions,
    },
    /// Delete a saved plan file
    #[command(after_help = "Examples:\n  kvctl plan discard p.json")]
    Discard {
        /// Saved plan file
        #[arg(value_name = "PLAN")]
        file: PathBuf,
        /// Succeed if the file does not exist
        #[arg(long)]
        if_exists: bool,
    },
}

/// The input from which a plan is created.
#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct PlanSource {
    /// TOML file that describes the desired topology. It can contain `[[nodes]]` entries (name,
    /// address, zone, weight), `[[keyspaces]]` entries (name, n, r, w, mode) and the settings
    /// `spread`, `fallbacks_max`, `full_mesh_max` and `out_after`. If a section is omitted,
    /// that part of the cluster is left unchanged
    #[arg(short, long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Create a plan that reverts the given operation
    #[arg(long, value_name = "OP")]
    pub undo: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum OpsCommand {
    /// List running and recent operations
    #[command(after_help = "Examples:\n  kvctl ops list\n  kvctl ops list -o json")]
    List,
    /// Show an operation's progress and data transfers, including the reason for any stall
    #[command(after_help = "Examples:\n  kvctl ops show op-7f3a1b2c\n  kvctl ops show deploy-812")]
    Show {
        /// Operation ID, or the name given with --op-id
        #[arg(value_name = "OP")]
        op: String,
    },
    /// Wait for an operation to finish. Exits with code 7 if --timeout expires first
    #[command(
        after_help = "Examples:\n  kvctl ops wait op-7f3a1b2c\n  kvctl ops wait deploy-812 --timeout 30m"
    )]
    Wait {
        /// Operation ID, or the name given with --op-id
        #[arg(value_name = "OP")]
        op: String,
        /// Stop waiting if the operation makes no progress for this long. The operation itself
        /// keeps running
        #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_duration)]
        stall_timeout: Duration,
    },
    /// Pause an operation's data transfers. Client writes are not affected
    #[command(after_help = "Examples:\n  kvctl ops pause op-7f3a1b2c")]
    Pause {
        /// Operation ID, or the name given with --op-id
        #[arg(value_name = "OP")]
        op: String,
    },
    /// Resume a paused operation's data transfers
    #[command(after_help = "Examples:\n  kvctl ops resume op-7f3a1b2c")]
    Resume {
        /// Operation ID, or the name given with --op-id
        #[arg(value_name = "OP")]
        op: String,
    },
    /// Limit the rate at which each node receives data during an operation
    #[command(
        after_help = "Examples:\n  kvctl ops throttle op-7f3a1b2c 30MiB/s\n  kvctl ops throttle op-7f3a1b2c none"
    )]
    Throttle {
        /// Operation ID, or the name given with --op-id
        #[arg(value_name = "OP")]
        op: String,
        /// Maximum transfer rate per node, such as 60MiB/s. Use `none` to remove the limit
        #[arg(value_name = "RATE", value_parser = parse_rate)]
        rate: u64,
    },
    /// Cancel a running operation and revert its changes. Data that has not been transferred yet
    /// stays on its current nodes. A joining node that is down is removed as dead
    #[command(after_help = "Examples:\n  kvctl ops cancel op-7f3a1b2c")]
    Cancel {
        /// Operation ID, or the name given with --op-id
        #[arg(value_name = "OP")]
        op: String,
        #[command(flatten)]
        apply: ApplyOptions,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "\
Exits 0 if every rule holds, and 11 otherwise. Rules:
  healthy              every condition is a notice or is ignored
  ring-agreed          all live nodes report the same layout version
  margin>=N            every key can lose N more replicas and still meet R and W
  lag<TIME             no node is missing a write older than TIME
  checked<TIME         every node was verified in sync with its peers within TIME
  no-ops               no operation is moving data
  safe-to-lose:REGION  the other regions keep their quorums without REGION
  safe-to-stop:NODE    stopping NODE would not cause requests to fail
  fault-tolerant       every keyspace's R and W tolerate the loss of a replica
  zone-spread          every such keyspace also tolerates the loss of a zone
  n-confirmed          no keyspace has an unconfirmed N below 3 in a region with 3 nodes
  disk-headroom        no disk would exceed --disk-warn-percent after the loss of a node
  clocks-agreed        no node's clock differs from those of its peers
  certs>TIME           no node certificate or CA expires within TIME
  trust-agreed         all nodes have the same CAs and access rules
  same-version         all nodes run the same build, and its features are active
  gc-unblocked         nothing blocks tombstone collection
  resources            no recent connection limit, overload or DNS failure, and enough page cache
  backup<TIME          every keyspace has a complete backup newer than TIME

Examples:
  kvctl check
  kvctl check --require 'healthy,no-ops,lag<10s'
  kvctl check --ignore HOT_KEY,NODE_DRAINED
  kvctl check --require safe-to-stop:n4 --wait --timeout 10m && ssh n4 systemctl restart kvd")]
pub(crate) struct CheckArgs {
    /// Comma-separated health rules that the cluster must satisfy
    #[arg(long, value_name = "RULE,…", value_delimiter = ',', default_value = "healthy", value_parser = parse_rule)]
    pub require: Vec<Rule>,
    /// Comma-separated condition codes that the `healthy` rule ignores; see `kvctl help conditions`
    #[arg(long, value_name = "CODE,…", value_delimiter = ',', value_parser = parse_ignored_condition)]
    pub ignore: Vec<Kind>,
    /// Repeat the check until the cluster satisfies all rules or --timeout expires
    #[arg(long)]
    pub wait: bool,
}

fn parse_ignored_condition(code: &str) -> Result<Kind, String> {
    match Kind::from_code(code) {
        None => {
            Err("no condition has this code; to list the codes, run: kvctl help conditions".into())
        }
        Some(Kind::NodeStateUnknown | Kind::NodeSuspect | Kind::NodeBlank | Kind::Unclassified) => {
            Err("this condition means that the cluster's health is not known yet, so it cannot be \
                 ignored; use --wait to wait for it to clear"
                .into())
        }
        Some(kind) => Ok(kind),
    }
}

fn parse_op_id(text: &str) -> Result<String, String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    match text {
        text if (1..=64).contains(&text.len()) && text.chars().all(allowed) => Ok(text.to_owned()),
        _ => Err("expected 1 to 64 characters from A-Z a-z 0-9 . _ -".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Command, NodesCommand};
    use clap::Parser;
    use clap::error::ErrorKind;

    #[test]
    fn op_id_length_and_characters_are_validated() {
        assert_eq!(parse_op_id("deploy-8.12_b"), Ok("deploy-8.12_b".to_owned()));
        for bad in ["", "a b", "ä", &"x".repeat(65)] {
            assert!(parse_op_id(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn stall_timeout_defaults_to_5_minutes() {
        let cli = Cli::try_parse_from(["kvctl", "nodes", "remove", "n1"]).unwrap();
        let Command::Nodes(NodesCommand::Remove(remove)) = cli.command else {
            panic!("expected a remove command")
        };
        assert_eq!(remove.propose.apply.stall_timeout, Duration::from_secs(300));
    }

    #[test]
    fn change_commands_require_at_least_one_option() {
        for line in
            ["kvctl nodes set n1", "kvctl quorum set", "kvctl plan create", "kvctl cluster set"]
        {
            let refused = Cli::try_parse_from(line.split(' ')).unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::MissingRequiredArgument, "{line}");
        }
    }
}
