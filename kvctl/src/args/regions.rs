//! The arguments that select the regions of a keyspace.

use clap::Args;
use proto::region::{parse_count, parse_scope};
use proto::v1::{RegionReplicas, Scope};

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
