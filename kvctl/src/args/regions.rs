//! Command-line arguments for `kvctl regions`, and for the regions of a keyspace.

use super::ProposeOptions;
use clap::{Args, Subcommand};
use proto::region::{parse_count, parse_scope};
use proto::v1::{RegionReplicas, Scope};

#[derive(Debug, Subcommand)]
pub(crate) enum RegionsCommand {
    /// List the regions and their health
    #[command(after_help = "Examples:\n  kvctl regions list\n  kvctl regions list -o json")]
    List,
    /// Show the round-trip time and replication backlog between each pair of regions
    #[command(after_help = "Examples:\n  kvctl regions links")]
    Links,
    /// Name the region of the nodes that were added without one
    #[command(after_help = "Examples:\n  kvctl regions rename default eu --dry-run")]
    Rename {
        /// Current name of the region
        #[arg(value_name = "REGION")]
        region: String,
        /// New name of the region
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        propose: ProposeOptions,
    },
    /// Remove a region from every keyspace, and remove its nodes
    #[command(after_help = "Examples:\n  kvctl regions remove ap --dry-run")]
    Remove(RemoveRegionArgs),
}

#[derive(Debug, Args)]
pub(crate) struct RemoveRegionArgs {
    /// Name of the region
    #[arg(value_name = "REGION")]
    pub region: String,
    /// The region is permanently lost, so its nodes cannot hand off their data
    #[arg(long)]
    pub dead: bool,
    /// Succeed if the region does not exist
    #[arg(long)]
    pub if_exists: bool,
    #[command(flatten)]
    pub propose: ProposeOptions,
}

/// The regions of a keyspace.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct RegionOptions {
    /// Number of replicas in each region, such as eu=3,us=3. The first region serves the regions
    /// that are not listed
    #[arg(long, value_name = "REGION=N,…", value_delimiter = ',', value_parser = parse_count, conflicts_with = "n")]
    pub regions: Vec<RegionReplicas>,
    /// Whether each region has its own quorums (regional), or one quorum spans all regions (global)
    /// [default: regional, unless the keyspace is linearizable]
    #[arg(long, value_name = "SCOPE", value_parser = parse_scope, requires = "regions")]
    pub scope: Option<Scope>,
}
