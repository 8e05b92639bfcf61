//! Measures the cost of linearizability by comparing a linearizable keyspace with a strict-quorum
//! keyspace. Uses three nodes and 1 KiB values, and runs with 64 concurrent requests and with a
//! single client.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench registers`
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use measure::{ResourceUsage, describe_machine, number_from_env, quantile_ms};
use proto::client::Client;
use proto::v1::{AddRequest, GetRequest, OnlyIf, PutRequest};
use std::sync::Mutex;
use std::time::Instant;
use tests::process::{Cluster, run_ok};
use tests::random_bytes;

const CONCURRENCY: usize = 64;

/// The number of requests in the single-client measurement.
const SERIAL_REQUESTS: usize = 1000;

#[derive(Clone, Copy, PartialEq)]
enum Operation {
    /// A put with the context of the previous value.
    Put,
    /// A put that is conditional on the value being unchanged.
    PutIfUnchanged,
    Get,
    Add,
}

struct Bench {
    cluster: Cluster,
    client: Client,
    value: Bytes,
    /// The latest context of each key.
    contexts: Vec<Mutex<Bytes>>,
}

impl Bench {
    async fn send_one(&self, keyspace: &str, operation: Operation, at: usize) {
        let (mut kv, keyspace) = (self.client.kv(), keyspace.to_owned());
        let key: Bytes = format!("user:{at:07}").into();
        match operation {
            Operation::Get => {
                let get = GetRequest { keyspace, key, ..GetRequest::default() };
                assert_eq!(kv.get(get).await.unwrap().get_ref().siblings.len(), 1);
            }
            Operation::Add => {
                let key = format!("sum:{at:07}").into();
                let add = AddRequest { keyspace, key, by: 1, ..AddRequest::default() };
                kv.add(add).await.unwrap();
            }
            Operation::Put | Operation::PutIfUnchanged => {
                let context = self.contexts[at].lock().unwrap().clone();
                let is_new = context.is_empty();
                let only_if = match operation {
                    Operation::PutIfUnchanged if !is_new => OnlyIf::Unchanged.into(),
                    _ => OnlyIf::Unspecified.into(),
                };
                let value = self.value.clone();
                let put =
                    PutRequest { keyspace, key, value, context, only_if, ..Default::default() };
                let context = kv.put(put).await.unwrap().into_inner().context;
                *self.contexts[at].lock().unwrap() = context;
            }
        }
    }

    /// Measures one operation and prints its table row. Returns the throughput in requests per
    /// second, and the CPU time per request in microseconds.
    fn measure(
        &self,
        keyspace: &str,
        operation: Operation,
        baseline: Option<(f64, f64)>,
    ) -> (f64, f64) {
        let keys = self.contexts.len();
        let (before, started) = (ResourceUsage::from_cluster(&self.cluster), Instant::now());
        let all = stream::iter(0..keys).map(|at| self.send_one(keyspace, operation, at));
        self.cluster.block_on(all.buffer_unordered(CONCURRENCY).collect::<()>());
        let rate = keys as f64 / started.elapsed().as_secs_f64();
        let cpu_us = (ResourceUsage::from_cluster(&self.cluster).cpu_us - before.cpu_us) as f64
            / keys as f64;
        let mut alone_us: Vec<u64> = Vec::new();
        for at in 0..SERIAL_REQUESTS.min(keys) {
            let started = Instant::now();
            self.cluster.block_on(self.send_one(keyspace, operation, at));
            alone_us.push(started.elapsed().as_micros() as u64);
        }
        alone_us.sort_unstable();
        let name = match operation {
            Operation::Put => "put",
            Operation::PutIfUnchanged => "put if unchanged",
            Operation::Get => "get",
            Operation::Add => "add",
        };
        let ratio =
            baseline.map_or(String::new(), |(_, baseline)| format!("{:.2} x", cpu_us / baseline));
        let alone_ms = quantile_ms(&alone_us, 0.5);
        println!("{keyspace:<13} {name:<17} {rate:>8.0} {cpu_us:>10.0} {ratio:>8} {alone_ms:>9.2}");
        (rate, cpu_us)
    }

    fn clear_contexts(&self) {
        self.contexts.iter().for_each(|context| context.lock().unwrap().clear());
    }
}

fn main() {
    let keys = number_from_env("KVD_BENCH_KEYS", 20_000) as usize;
    println!("{}\n", describe_machine());
    println!(
        "{:<13} {:<17} {:>8} {:>10} {:>8} {:>9}",
        "", "", "ops/s", "server us", "ratio", "serial ms"
    );
    let cluster = Cluster::start(3);
    for mode in ["strict", "linearizable"] {
        run_ok(cluster.kvctl(&["keyspaces", "create", mode, "--mode", mode]));
    }
    let (client, value) = (cluster.client(0), random_bytes(1024).into());
    let contexts = (0..keys).map(|_| Mutex::default()).collect();
    let bench = Bench { cluster, client, value, contexts };
    // The first puts create the keys and are not measured.
    let mut baseline = [None, None];
    for keyspace in ["strict", "linearizable"] {
        bench.clear_contexts();
        let fill = stream::iter(0..keys).map(|at| bench.send_one(keyspace, Operation::Put, at));
        bench.cluster.block_on(fill.buffer_unordered(CONCURRENCY).collect::<()>());
        let put = bench.measure(keyspace, Operation::Put, baseline[0]);
        if keyspace == "linearizable" {
            bench.measure(keyspace, Operation::PutIfUnchanged, baseline[0]);
            bench.measure(keyspace, Operation::Add, baseline[0]);
        }
        let get = bench.measure(keyspace, Operation::Get, baseline[1]);
        baseline = [Some(put), Some(get)];
    }
}
