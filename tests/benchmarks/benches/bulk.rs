//! Measures load, dump and backup throughput, and compares batch requests with single requests, at
//! N=3 R=2 W=2 with small values. The first part uses three nodes, so every node is a replica of
//! every key. The second part uses seven nodes, so the coordinator stores fewer than half of the
//! keys locally.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench bulk`
//!
//! `KVD_BENCH_ROWS` sets the number of rows (default 50,000). To measure an earlier release, copy
//! this benchmark's executable into the `deps` directory next to that release's binaries. The
//! argument `load` measures only load and dump, which skips the features that an earlier release
//! may lack. The argument `many-nodes` runs only the second part.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use measure::{ResourceUsage, describe_machine, number_from_env};
use proto::client::Client;
use proto::v1::{GetManyRequest, GetRequest, PutManyRequest, PutRequest, get_outcome, put_outcome};
use std::time::{Duration, Instant};
use tests::process::{Cluster, run_ok};

/// The number of concurrent single-key requests.
const SINGLE_CONCURRENCY: usize = 64;
const BATCH_SIZE: usize = 256;
const BATCH_CONCURRENCY: usize = 4;

/// The number of nodes in the second part of the benchmark. It exceeds the replication factor.
const MANY_NODES: usize = 7;

struct Bench {
    cluster: Cluster,
    rows: usize,
}

impl Bench {
    /// Times `work`, prints one table row, and returns the elapsed time.
    fn measure(&self, label: &str, baseline: Option<Duration>, work: impl FnOnce()) -> Duration {
        let (before, started) = (ResourceUsage::from_cluster(&self.cluster), Instant::now());
        work();
        let (took, after) = (started.elapsed(), ResourceUsage::from_cluster(&self.cluster));
        let ratio = baseline.map_or(String::new(), |baseline| {
            format!("{:.1} x", baseline.as_secs_f64() / took.as_secs_f64())
        });
        println!(
            "{label:<24} {:>9.0} {:>12.1} {ratio:>8}",
            self.rows as f64 / took.as_secs_f64(),
            (after.cpu_us - before.cpu_us) as f64 / self.rows as f64,
        );
        took
    }

    fn make_keys(&self, label: &str) -> Vec<Bytes> {
        (0..self.rows).map(|i| format!("{label}:{i:07}").into()).collect()
    }

    fn run_single_requests(&self, client: &Client, puts: bool) {
        let requests = stream::iter(self.make_keys("one")).map(|key| async move {
            let mut kv = client.kv();
            match puts {
                true => {
                    let value = key.clone();
                    let put = PutRequest { key, value, ..PutRequest::default() };
                    kv.put(put).await.unwrap();
                }
                false => {
                    let get = GetRequest { key, ..GetRequest::default() };
                    assert_eq!(kv.get(get).await.unwrap().get_ref().siblings.len(), 1);
                }
            }
        });
        self.cluster.block_on(requests.buffer_unordered(SINGLE_CONCURRENCY).collect::<()>());
    }

    fn run_batches(&self, client: &Client, puts: bool) {
        let keys = self.make_keys("many");
        let requests = stream::iter(keys.chunks(BATCH_SIZE)).map(|keys| async move {
            let mut kv = client.kv();
            if !puts {
                let batch = GetManyRequest { keys: keys.to_vec(), ..GetManyRequest::default() };
                let outcomes = kv.get_many(batch).await.unwrap().into_inner().outcomes;
                let is_there = |one: &proto::v1::GetOutcome| match &one.outcome {
                    Some(get_outcome::Outcome::Found(found)) => found.siblings.len() == 1,
                    _ => false,
                };
                assert!(outcomes.len() == keys.len() && outcomes.iter().all(is_there));
                return;
            }
            let put = |key: &Bytes| {
                let (key, value) = (key.clone(), key.clone());
                PutRequest { key, value, ..PutRequest::default() }
            };
            let batch = PutManyRequest { puts: keys.iter().map(put).collect(), timeout_ms: 0 };
            let outcomes = kv.put_many(batch).await.unwrap().into_inner().outcomes;
            let is_stored = |one: &proto::v1::PutOutcome| {
                matches!(one.outcome, Some(put_outcome::Outcome::Stored(_)))
            };
            assert!(outcomes.len() == keys.len() && outcomes.iter().all(is_stored));
        });
        self.cluster.block_on(requests.buffer_unordered(BATCH_CONCURRENCY).collect::<()>());
    }

    fn measure_load_and_dump(&self) {
        let row =
            |i| format!("{{\"key\":\"user:{i:07}\",\"value\":\"name {i}, city {}\"}}\n", i % 977);
        let lines: String = (0..self.rows).map(row).collect();
        let file = self.cluster.dir().join("rows.jsonl");
        std::fs::write(&file, lines).unwrap();
        let file = file.display().to_string();
        let load = ["load", &file, "--timeout", "60s"];
        self.measure("kvctl load", None, || drop(run_ok(self.cluster.kvctl(&load))));
        self.measure("kvctl dump", None, || drop(run_ok(self.cluster.kvctl(&["dump"]))));
    }

    fn measure_backups(&self) {
        let folder = self.cluster.dir().join("backups").display().to_string();
        let backup = ["backup", "create", &folder, "--timeout", "60s"];
        for label in ["kvctl backup create", "incremental backup"] {
            self.measure(label, None, || drop(run_ok(self.cluster.kvctl(&backup))));
        }
    }

    fn compare_single_and_batch(&self) {
        let client = self.cluster.client(0);
        for (name, puts) in [("put", true), ("get", false)] {
            let one = |label: &str| format!("{name}, {label}");
            let alone =
                self.measure(&one("one by one"), None, || self.run_single_requests(&client, puts));
            self.measure(&one("in batches"), Some(alone), || self.run_batches(&client, puts));
        }
    }
}

fn main() {
    let rows = number_from_env("KVD_BENCH_ROWS", 50_000) as usize;
    let only = |part: &str| std::env::args().any(|arg| arg == part);
    println!("{}", describe_machine());
    if !only("many-nodes") {
        let bench = start_bench(3, rows);
        bench.measure_load_and_dump();
        if only("load") {
            return;
        }
        bench.measure_backups();
        bench.compare_single_and_batch();
    }
    start_bench(MANY_NODES, rows).compare_single_and_batch();
}

fn start_bench(nodes: usize, rows: usize) -> Bench {
    println!(
        "\n{:<24} {:>9} {:>12} {:>8}",
        format!("{nodes} nodes"),
        "rows/s",
        "server us",
        "speedup"
    );
    Bench { cluster: Cluster::start(nodes), rows }
}
