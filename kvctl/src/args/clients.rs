//! Command-line arguments for `kvctl clients`.

use clap::Args;

#[derive(Debug, Args)]
#[command(after_help = "\
Rates cover the last 5 to 10 seconds. The output also lists rejected Redis commands,
hot keys, slow requests and the largest values that were recently read or written.

Examples:
  kvctl clients
  kvctl clients --node n2 -k default
  kvctl clients -o json | jq '.data.clients[0]'")]
pub(crate) struct ClientsArgs {
    /// Show only the requests that this node received
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Maximum number of rows in each list, up to 100 [default: all, or 10 in a table on a terminal]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub limit: Option<u32>,
}
