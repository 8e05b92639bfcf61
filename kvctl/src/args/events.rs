//! Command-line arguments for `kvctl events`.

use super::units::parse_duration;
use clap::Args;
use std::time::Duration;

#[derive(Debug, Args)]
#[command(after_help = "\
Each node keeps its last 1024 events in memory until it restarts. An event that several nodes
observed at about the same time is shown once, with the nodes that observed it.

Examples:
  kvctl events
  kvctl events --since 10m --node n2
  kvctl events --follow -o jsonl | jq 'select(.level != \"ok\")'")]
pub(crate) struct EventsArgs {
    /// Keep running and print new events as they occur
    #[arg(long)]
    pub follow: bool,
    /// Show only events newer than this duration, such as 10m
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub since: Option<Duration>,
    /// Show only events observed by this node
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
}
