//! Arguments of `cluster`.

use super::Policy;
use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum Cluster {
    /// Make a cluster of blank nodes
    Init(Init),
}

#[derive(Debug, Subcommand)]
pub(crate) enum Debug {
    /// Print all that can be asked about a cluster, as one JSON document
    #[command(after_help = "\
It has names, addresses and settings, what nodes logged as events, and their metrics: no values, and no keys
of yours. Nodes that cannot be reached are named with the reason.

Examples:
  kvctl debug bundle > bundle.json")]
    Bundle,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Every node must be running, blank and reachable at its address from every other node. Asks before
it acts; --yes answers.

Examples:
  kvctl cluster init --name prod n1=10.0.1.1:7400 n2=10.0.1.2:7400 n3=10.0.1.3:7400 --zone a,b,c
  kvctl cluster init --name try n1=127.0.0.1:7400 --yes")]
pub(crate) struct Init {
    /// Name of the cluster
    #[arg(long, value_name = "NAME")]
    pub name: String,
    /// The members
    #[arg(value_name = "NODE=HOST:PORT", required = true, value_parser = parse_member)]
    pub members: Vec<(String, String)>,
    /// Zone of each member in order, or one for all
    #[arg(long, value_name = "ZONE,…", value_delimiter = ',')]
    pub zone: Vec<String>,
    /// Weight of each member in order, or one for all
    #[arg(long, value_name = "WEIGHT,…", value_delimiter = ',')]
    pub weight: Vec<u32>,
    #[command(flatten)]
    pub policy: Policy,
}

/// A node to be and where it listens.
pub(super) fn parse_member(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, address)) if !name.is_empty() && !address.is_empty() => {
            Ok((name.to_owned(), address.to_owned()))
        }
        _ => Err("is not NODE=HOST:PORT".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_a_name_and_an_address() {
        let member = parse_member("n1=127.0.0.1:7400").unwrap();
        assert_eq!(member, ("n1".to_owned(), "127.0.0.1:7400".to_owned()));
        assert!(parse_member("n1").is_err() && parse_member("=x").is_err());
    }
}
