//! Measures what pending layout changes cost while a node is down. Two five-node clusters each lose
//! one node. One of them then creates 100 keyspaces and changes a quorum, none of which can settle
//! because an earlier deletion is waiting for that node.
//! Rounds of requests alternate between the two clusters.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench degraded`
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use futures_util::{StreamExt, stream};
use proto::v1::{GetManyRequest, GetRequest, PutManyRequest, PutRequest};
use tests::process::{Cluster, run_ok};
use tests::topology::{apply_changes, make_quorum_change};

const ROUNDS: u64 = 5;
const CONCURRENCY: usize = 32;

/// The name of each workload, the number of keys per request, and the number of requests per round.
const WORKLOADS: [(&str, u64, u64); 2] = [("single", 1, 3000), ("batch", 200, 50)];

fn main() {
    println!("{}", measure::describe_machine());
    let [settled, pending] = [0, 100].map(start_degraded_cluster);
    println!("keyspace  requests  CPU per key, no change  with changes  ratio");
    for keyspace in ["unchanged", "changed"] {
        for (name, batch, requests) in WORKLOADS {
            let mut cpu_us = [0, 0];
            for round in 0..ROUNDS {
                for (cluster, total) in [&settled, &pending].into_iter().zip(&mut cpu_us) {
                    let first = (batch * ROUNDS + round) * batch * requests;
                    *total += run_round(cluster, keyspace, first, (batch, requests));
                }
            }
            let [before, after] = cpu_us.map(|us| us as f64 / (ROUNDS * batch * requests) as f64);
            let ratio = after / before;
            println!("{keyspace:<9} {name:<9} {before:>19.0} µs  {after:>9.0} µs  {ratio:>5.2}");
        }
    }
}

/// Starts a cluster, kills one node, and then creates `keyspaces` keyspaces. If there are any, the
/// last quorum change is also made while the node is down.
fn start_degraded_cluster(keyspaces: usize) -> Cluster {
    let mut cluster = Cluster::start(5);
    let create = |cluster: &Cluster, name: &str| {
        run_ok(cluster.kvctl(&["keyspaces", "create", name, "--mode", "strict"]))
    };
    let change_quorum = |cluster: &Cluster| {
        apply_changes(cluster, &cluster.client(0), vec![make_quorum_change("changed", 3, 2, 1)])
    };
    ["unchanged", "changed"].iter().for_each(|name| drop(create(&cluster, name)));
    run_ok(cluster.kvctl(&["keyspaces", "create", "blocker", "--r", "1"]));
    if keyspaces == 0 {
        change_quorum(&cluster);
    }
    run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
    cluster.nodes.pop().unwrap().kill();
    cluster.wait_until_up(0, &["n1", "n2", "n3", "n4"]);
    if keyspaces > 0 {
        run_ok(cluster.kvctl(&[
            "keyspaces",
            "delete",
            "blocker",
            "--force=data-loss",
            "--yes",
            "--no-wait",
        ]));
    }
    (0..keyspaces).for_each(|number| drop(create(&cluster, &format!("k{number}"))));
    if keyspaces > 0 {
        change_quorum(&cluster);
    }
    cluster
}

/// Puts and then gets new keys, and returns the CPU time that the nodes used, in microseconds.
fn run_round(cluster: &Cluster, keyspace: &str, first: u64, (batch, requests): (u64, u64)) -> u64 {
    let clients: Vec<_> = (0..cluster.nodes.len()).map(|index| cluster.client(index)).collect();
    let cpu_us = || cluster.nodes.iter().map(|node| measure::cpu_us(node.pid())).sum::<u64>();
    let send = |number: u64| {
        let (mut kv, keyspace) =
            (clients[number as usize % clients.len()].kv(), keyspace.to_owned());
        let keys: Vec<_> = (0..batch).map(|it| measure::key(first + number * batch + it)).collect();
        async move {
            let value = bytes::Bytes::from_static(&[7; 100]);
            let put = |key| PutRequest {
                keyspace: keyspace.clone(),
                key,
                value: value.clone(),
                ..Default::default()
            };
            if let [key] = &keys[..] {
                kv.put(put(key.clone())).await.unwrap();
                kv.get(GetRequest { keyspace, key: key.clone(), ..Default::default() })
                    .await
                    .unwrap();
            } else {
                let puts = keys.iter().cloned().map(put).collect();
                kv.put_many(PutManyRequest { puts, ..Default::default() }).await.unwrap();
                kv.get_many(GetManyRequest { keyspace, keys, ..Default::default() }).await.unwrap();
            }
        }
    };
    let (before, concurrency) = (cpu_us(), if batch == 1 { CONCURRENCY } else { 2 });
    cluster.block_on(stream::iter(0..requests).for_each_concurrent(concurrency, send));
    cpu_us() - before
}
