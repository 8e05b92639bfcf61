//! The arguments that the commands for cluster changes share.

use super::units::{parse_duration, parse_rate};
use super::{ModeArg, RegionOptions};
use clap::Args;
use std::path::PathBuf;
use std::time::Duration;

/// Flags that control how a plan is applied.
#[derive(Clone, Debug, PartialEq, Args)]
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
    /// Maximum rate at which each node receives data, such as 60MiB/s. `none` and 0 mean no limit. The
    /// limit applies to all operations until they have finished
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    pub throttle: Option<u64>,
    /// Print the operation ID and return without waiting for completion
    #[arg(long)]
    pub no_wait: bool,
    /// Stop waiting if the operation makes no progress for this long. The operation itself keeps
    /// running
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_duration)]
    pub stall_timeout: Duration,
}

impl Default for ApplyOptions {
    fn default() -> Self {
        Self {
            dry_run: false,
            force: Vec::new(),
            op_id: None,
            throttle: None,
            no_wait: false,
            stall_timeout: Duration::from_mins(5),
        }
    }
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

impl QuorumOverrides {
    pub(crate) const ARG_IDS: [&str; 4] = ["n", "r", "w", "mode"];
}

/// The flags that change how a keyspace is replicated.
#[derive(Clone, Debug, Args)]
pub(crate) struct ReplicationOptions {
    #[command(flatten)]
    pub quorum: QuorumOverrides,
    #[command(flatten)]
    pub placement: RegionOptions,
}

impl ReplicationOptions {
    pub(crate) const ARG_IDS: [&str; 5] = ["n", "r", "w", "mode", "regions"];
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
    use crate::commands::{Cli, Command, NodesCommand};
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
