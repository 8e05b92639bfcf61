//! Arguments of `hot`.

use clap::Args;

#[derive(Debug, Args)]
#[command(after_help = "\
Each node counts some of its requests, those of other nodes included, within about the last half
minute. A group of keys lies on as many nodes as it has copies, and so does a single key: what takes
most of their requests is not helped by more nodes.

Examples:
  kvctl hot
  kvctl hot --node n2 -o json | jq '.data[] | select(.share_ratio > 0.5)'")]
pub(crate) struct Hot {
    /// Only what this node is asked for
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
}
