//! Measures tombstone collection. For each cluster size, it deletes keys, restarts the nodes with a
//! grace period of one second, and measures the time and the CPU time until all tombstones are
//! collected. The time includes the grace period and the intervals between passes.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench tombstones`
//!
//! `KVD_BENCH_KEYS` is the number of deleted keys, and defaults to 100,000.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use futures_util::{StreamExt, stream};
use proto::v1::{DeleteRequest, GcRequest};
use std::time::Instant;
use tests::eventually;
use tests::process::{Cluster, Node, start_all};
use tests::topology::wait_until_healed;

const CONCURRENCY: usize = 64;

fn main() {
    let keys = measure::number_from_env("KVD_BENCH_KEYS", 100_000);
    println!("{}", measure::describe_machine());
    println!("nodes  tombstones per second  CPU per tombstone");
    [3, 6, 12].into_iter().for_each(|size| measure_cluster(size, keys));
}

fn measure_cluster(size: usize, keys: u64) {
    let mut cluster = Cluster::start(size);
    let clients: Vec<_> = (0..size).map(|index| cluster.client(index)).collect();
    let delete = |number: u64| {
        let (mut kv, key) = (clients[number as usize % size].kv(), measure::key(number));
        let request = DeleteRequest { key, w: Some(3), timeout_ms: 30_000, ..Default::default() };
        async move { drop(kv.delete(request).await.unwrap()) }
    };
    cluster.block_on(stream::iter(0..keys).for_each_concurrent(CONCURRENCY, delete));
    drop(clients);
    // The default grace period has kept the tombstones so far.
    let shorten_grace_period = |node: &mut Node| {
        node.stop();
        node.env.push(("KVD_GC_AFTER", "1s".into()));
    };
    cluster.nodes.iter_mut().for_each(shorten_grace_period);
    start_all(&mut cluster.nodes);
    let cpu_us = || cluster.nodes.iter().map(|node| measure::cpu_us(node.pid())).sum::<u64>();
    let (began, cpu_before) = (Instant::now(), cpu_us());
    wait_until_healed(&cluster);
    let client = cluster.client(0);
    eventually("all tombstones to be collected", || {
        let reply = cluster.block_on(async { client.admin().gc(GcRequest::default()).await });
        let collected: u64 = reply.ok()?.into_inner().nodes.iter().map(|node| node.reaped).sum();
        (collected >= keys).then_some(())
    });
    let rate = keys as f64 / began.elapsed().as_secs_f64();
    println!("{size:>5}  {rate:>21.0}  {:>14.0} µs", (cpu_us() - cpu_before) as f64 / keys as f64);
}
