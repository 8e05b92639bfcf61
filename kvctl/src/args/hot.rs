//! Command-line arguments for `kvctl hot`.

use clap::Args;

#[derive(Debug, Args)]
#[command(after_help = "\
Each node samples the requests of about the last 30 seconds, including requests from other nodes. A
key or key group is stored only on its replicas, so adding nodes does not help if it accounts for
most of their requests.

Examples:
  kvctl hot
  kvctl hot --node n2 -o json | jq '.data[] | select(.share_ratio > 0.5)'")]
pub(crate) struct HotArgs {
    /// Show only the hot keys and key groups on this node
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
}
