//! Command-line arguments for `kvctl cluster`.

use super::{KeyspaceOptions, ProposeOptions};
use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create a cluster from blank (uninitialized) nodes
    Init(InitArgs),
    /// Show the cluster-wide settings
    #[command(after_help = "Examples:\n  kvctl cluster settings\n  kvctl cluster settings -o json")]
    Settings,
    /// Change the cluster-wide settings
    #[command(after_help = "\
With a fallback limit, tombstone collection continues while unrelated nodes are down. In exchange,
a sloppy write fails if too few of its key's replicas and fallbacks are reachable.

Examples:
  kvctl cluster set --fallbacks-max 4 --dry-run
  kvctl cluster set --fallbacks-max any --full-mesh-max 256 --yes")]
    Set {
        #[command(flatten)]
        values: ClusterSettingFlags,
        #[command(flatten)]
        propose: ProposeOptions,
    },
}

/// The settings that `cluster set` can change.
#[derive(Clone, Copy, Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct ClusterSettingFlags {
    /// Number of fallbacks per region that may store hints for a partition, from 1 to 16. `any`
    /// removes the limit
    #[arg(long, value_name = "N|any", value_parser = parse_fallbacks_max)]
    pub fallbacks_max: Option<u32>,
    /// Largest number of nodes for which every node stays connected to every other node, from 9 to
    /// 1024
    #[arg(long, value_name = "N")]
    pub full_mesh_max: Option<u32>,
    /// Downtime after which a node's partitions are copied to other nodes, from 10s to 30d. `off`
    /// disables automatic re-replication
    #[arg(long, value_name = "DURATION|off", value_parser = parse_out_after)]
    pub out_after: Option<u64>,
}

/// Parses the `out_after` setting into milliseconds, where 0 means off. A zero duration is rejected,
/// because it reads as "immediately". The cluster checks the range.
pub(crate) fn parse_out_after(text: &str) -> Result<u64, String> {
    match proto::duration::parse(text).filter(|it| it.as_millis() > 0) {
        Some(duration) => Ok(duration.as_millis().try_into().unwrap_or(u64::MAX)),
        None if text == "off" => Ok(0),
        None => Err("expected a positive duration such as 30m, or `off`".to_owned()),
    }
}

/// Parses a fallback limit into its protobuf value, in which 0 means no limit. The text `0` is
/// rejected, because it reads as "no fallbacks". The cluster checks the upper bound.
pub(crate) fn parse_fallbacks_max(text: &str) -> Result<u32, String> {
    match text.parse::<u32>() {
        Ok(max @ 1..) => Ok(max),
        Ok(0) => Err("the limit must be at least 1; use `any` to remove the limit, or a strict \
                      keyspace to keep fallbacks from counting toward quorums"
            .to_owned()),
        _ if text == "any" => Ok(0),
        _ => Err("expected a positive number, or `any` for no limit".to_owned()),
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Debug {
    /// Print all available cluster diagnostics as one JSON document
    #[command(after_help = "\
The bundle contains names, addresses, settings, and each node's events and metrics. It contains no
user keys or values. Unreachable nodes are listed with the reason.

Examples:
  kvctl debug bundle > bundle.json")]
    Bundle,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Every node must be running, blank (not yet in a cluster), and reachable at its address from every
other node. Prompts for confirmation unless --yes is given.

Examples:
  kvctl cluster init --name prod n1=10.0.1.1:7400 n2=10.0.1.2:7400 n3=10.0.1.3:7400 --zone a,b,c
  kvctl cluster init --name try n1=127.0.0.1:7400 --yes")]
pub(crate) struct InitArgs {
    /// Name of the cluster
    #[arg(long, value_name = "NAME")]
    pub name: String,
    /// Names and addresses of the initial members
    #[arg(value_name = "NODE=HOST:PORT", required = true, value_parser = parse_member)]
    pub members: Vec<(String, String)>,
    /// Comma-separated regions, one per member in the order listed. A single region applies to all
    /// members
    #[arg(long, value_name = "REGION,…", value_delimiter = ',')]
    pub region: Vec<String>,
    /// Comma-separated zones, one per member in the order listed. A single zone applies to all
    /// members
    #[arg(long, value_name = "ZONE,…", value_delimiter = ',')]
    pub zone: Vec<String>,
    /// Comma-separated weights, one per member in the order listed. A single weight applies to all
    /// members
    #[arg(long, value_name = "WEIGHT,…", value_delimiter = ',')]
    pub weight: Vec<u32>,
    /// Succeed if the cluster already exists with these members and settings
    #[arg(long)]
    pub if_not_exists: bool,
    #[command(flatten)]
    pub policy: KeyspaceOptions,
}

/// Parses `NODE=HOST:PORT` into a node name and an address.
pub(super) fn parse_member(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, address)) if !name.is_empty() && !address.is_empty() => {
            Ok((name.to_owned(), address.to_owned()))
        }
        _ => Err("expected NODE=HOST:PORT".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_parsed_into_name_and_address() {
        let member = parse_member("n1=127.0.0.1:7400").unwrap();
        assert_eq!(member, ("n1".to_owned(), "127.0.0.1:7400".to_owned()));
        assert!(parse_member("n1").is_err() && parse_member("=x").is_err());
    }

    #[test]
    fn zero_fallback_limit_is_rejected_with_alternatives() {
        let error = parse_fallbacks_max("0").unwrap_err();
        assert!(error.contains("`any`") && error.contains("strict keyspace"), "{error}");
    }
}
