//! The flags and subcommands of `kvd dev`.

use super::error::ConfigError;
use super::redis::DevRedisFlags;
use clap::{Args, Subcommand, ValueEnum};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;

/// The default of `--dir`.
pub(crate) const DEV_DEFAULT_DIR: &str = ".kvd-dev";

/// The maximum number of nodes in a local cluster.
pub(crate) const DEV_NODES_MAX: u16 = 64;

/// Flags of `kvd dev`.
#[derive(Clone, Debug, Args)]
pub struct DevFlags {
    /// The subcommand to run. If this is `None`, kvd starts the cluster.
    #[command(subcommand)]
    pub command: Option<DevCommand>,
    /// Directory that holds the nodes' data directories.
    #[arg(long, global = true, default_value = DEV_DEFAULT_DIR)]
    pub dir: PathBuf,
    /// The flags for starting the cluster.
    #[command(flatten)]
    pub cluster: DevClusterFlags,
}

impl DevFlags {
    /// Rejects the flags that a subcommand would ignore.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.command.is_some() && self.cluster != DevClusterFlags::default() {
            return Err(ConfigError::Combination(
                "only --dir can precede a subcommand; the other flags apply when the cluster starts",
            ));
        }
        Ok(())
    }
}

/// The subcommands that control a running local cluster.
#[derive(Clone, Debug, Subcommand, Serialize, Deserialize)]
pub enum DevCommand {
    /// List the nodes and their processes.
    #[command(aliases = ["ls", "list", "ps"])]
    Status,
    /// Print the shell commands that point kvctl and kvtop at the cluster.
    ///
    /// To apply them, run: eval "$(kvd dev env)"
    Env,
    /// Start a blank node, and print the command that adds it to the cluster.
    Add {
        /// Region of the node. Default: the first region.
        #[arg(long)]
        region: Option<String>,
        /// Output format.
        #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t)]
        output: DevOutput,
    },
    /// Crash a node with SIGKILL.
    Kill {
        /// Name of the node, such as n2.
        node: String,
    },
    /// Restart a node that was killed or has exited. To restart a running node, kill it first.
    #[command(
        arg_required_else_help = true,
        after_help = "To start the whole cluster, run: kvd dev --detach"
    )]
    Start {
        /// Name of the node, such as n2.
        node: String,
    },
    /// Stop the cluster, and wait until all of its processes have exited.
    #[command(
        alias = "down",
        override_usage = "kvd dev stop [OPTIONS]\n       To stop one node, run: kvd dev kill NODE"
    )]
    Stop,
}

/// The output format of `kvd dev add`.
#[derive(Clone, Copy, Debug, Default, ValueEnum, Serialize, Deserialize)]
pub enum DevOutput {
    /// The command that adds the node to the cluster.
    #[default]
    Text,
    /// An object with the node's name, address, endpoint, zone and region, and that command.
    Json,
}

/// The flags for starting a local cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct DevClusterFlags {
    /// Run in the background, and return once the cluster is ready. The log is written to DIR/dev.log.
    #[arg(short, long)]
    pub detach: bool,
    /// Marks the background process that --detach starts.
    #[arg(long = "detached", hide = true, requires = "detach")]
    pub is_detached: bool,
    /// Number of nodes in a new cluster. Default: 3.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(DEV_NODES_MAX)))]
    pub nodes: Option<u16>,
    /// Port of the first node in a new cluster, or 0 to pick free ports. The other nodes use
    /// consecutive ports. Default: 7400.
    #[arg(long)]
    pub base_port: Option<u16>,
    /// Number of zones to spread the nodes across. Default: 1.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub zones: Option<u16>,
    /// Names of the regions to divide the nodes among. To cut a region off, write its name to the
    /// file DIR/cut. Requires the loopback addresses 127.0.0.0/8, as on Linux.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub regions: Vec<String>,
    /// Round-trip time between regions, such as 150ms.
    #[arg(long, value_name = "TIME", requires = "regions", value_parser = parse_region_delay)]
    pub region_delay: Option<Duration>,
    /// Maximum random time that is added to each round trip between regions.
    #[arg(long, value_name = "TIME", requires = "regions", value_parser = parse_region_delay)]
    pub region_jitter: Option<Duration>,
    /// Enable TLS, with certificates generated in DIR/certs.
    #[arg(long)]
    pub tls: bool,
    /// The flags for the Redis protocol.
    #[command(flatten)]
    pub redis: DevRedisFlags,
}

fn parse_region_delay(text: &str) -> Result<Duration, String> {
    let delay = proto::duration::parse_ms(text).filter(|ms| *ms <= 1000).map(Duration::from_millis);
    delay.ok_or_else(|| "expected a duration of at most 1s, such as 150ms".into())
}
