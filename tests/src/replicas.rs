//! Measures the placement of data by reading each node's own replicas.

use crate::process::Cluster;
use proto::token::Token;
use proto::v1::ReadCopyRequest;
use std::collections::{BTreeMap, BTreeSet};

/// Returns one key for each of the `1 << bits` partitions.
pub fn choose_keys(bits: u32) -> Vec<String> {
    let mut keys = BTreeMap::new();
    for key in (0..).map(|number| format!("key-{number}")) {
        keys.entry(Token::of(key.as_bytes()).partition(bits)).or_insert(key);
        if keys.len() == 1 << bits {
            break;
        }
    }
    keys.into_values().collect()
}

/// Returns the nodes whose own replica contains each key.
pub fn read_holders(cluster: &Cluster, keyspace: &str, keys: &[String]) -> Vec<BTreeSet<usize>> {
    let client = cluster.client(0);
    let holds = |index: usize, key: &String| {
        let node = cluster.nodes[index].name.clone();
        let request = ReadCopyRequest { node, keyspace: keyspace.into(), key: key.clone().into() };
        cluster
            .block_on(async { client.admin().read_copy(request).await })
            .expect("failed to read a replica")
            .into_inner()
            .present
    };
    keys.iter()
        .map(|key| (0..cluster.nodes.len()).filter(|index| holds(*index, key)).collect())
        .collect()
}
