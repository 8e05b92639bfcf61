//! Arguments of `events`.

use super::units::parse_duration;
use clap::Args;
use std::time::Duration;

#[derive(Debug, Args)]
#[command(after_help = "\
Each node remembers its last 1024 events since it was started. What several nodes saw at about the
same time is told once, with who saw it.

Examples:
  kvctl events
  kvctl events --since 10m --node n2
  kvctl events --follow -o jsonl | jq 'select(.level != \"ok\")'")]
pub(crate) struct Events {
    /// Go on, and print what happens
    #[arg(long)]
    pub follow: bool,
    /// Only what happened so long ago, or later
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub since: Option<Duration>,
    /// Only as this node saw it
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
}
