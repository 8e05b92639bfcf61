//! Measures load, dump and backup throughput, and compares batch requests with single requests, at
//! N=3 R=2 W=2 with small values. The first part uses three nodes, each a replica of every key. The
//! second uses seven, where the coordinator is a replica of fewer than half of the keys.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench bulk`
//!
//! `KVD_BENCH_ROWS` sets the number of rows (default 50,000). To measure an earlier release, copy
//! this benchmark into the `deps` directory next to its binaries. `bulk load` skips the features
//! that such a release may lack, and `bulk many-nodes` runs only the second part.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use measure::{Used, machine, number_from_env};
use proto::client::Client;
use proto::v1::{GetManyRequest, GetRequest, PutManyRequest, PutRequest, get_outcome, put_outcome};
use std::time::{Duration, Instant};
use tests::process::{Cluster, ok};

/// The number of concurrent single requests.
const AT_ONCE: usize = 64;
const TOGETHER: usize = 256;
const BATCHES_AT_ONCE: usize = 4;

/// The size of the second cluster, which is larger than the replication factor.
const MANY_NODES: usize = 7;

struct Bench {
    cluster: Cluster,
    rows: usize,
}

impl Bench {
    /// Times `work`, prints one table row, and returns the elapsed time.
    fn measure(&self, what: &str, beside: Option<Duration>, work: impl FnOnce()) -> Duration {
        let (before, started) = (Used::by(&self.cluster), Instant::now());
        work();
        let (took, after) = (started.elapsed(), Used::by(&self.cluster));
        let ratio = beside.map_or(String::new(), |beside| {
            format!("{:.1} x", beside.as_secs_f64() / took.as_secs_f64())
        });
        println!(
            "{what:<24} {:>9.0} {:>12.1} {ratio:>8}",
            self.rows as f64 / took.as_secs_f64(),
            (after.cpu_us - before.cpu_us) as f64 / self.rows as f64,
        );
        took
    }

    fn keys(&self, what: &str) -> Vec<Bytes> {
        (0..self.rows).map(|i| format!("{what}:{i:07}").into()).collect()
    }

    fn one_by_one(&self, client: &Client, puts: bool) {
        let asked = stream::iter(self.keys("one")).map(|key| async move {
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
        self.cluster.block_on(asked.buffer_unordered(AT_ONCE).collect::<()>());
    }

    fn in_batches(&self, client: &Client, puts: bool) {
        let keys = self.keys("many");
        let asked = stream::iter(keys.chunks(TOGETHER)).map(|keys| async move {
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
        self.cluster.block_on(asked.buffer_unordered(BATCHES_AT_ONCE).collect::<()>());
    }

    fn by_kvctl(&self) {
        let row =
            |i| format!("{{\"key\":\"user:{i:07}\",\"value\":\"name {i}, city {}\"}}\n", i % 977);
        let lines: String = (0..self.rows).map(row).collect();
        let file = self.cluster.dir().join("rows.jsonl");
        std::fs::write(&file, lines).unwrap();
        let file = file.display().to_string();
        let load = ["load", &file, "--timeout", "60s"];
        self.measure("kvctl load", None, || drop(ok(self.cluster.kvctl(&load))));
        self.measure("kvctl dump", None, || drop(ok(self.cluster.kvctl(&["dump"]))));
    }

    fn back_up(&self) {
        let folder = self.cluster.dir().join("backups").display().to_string();
        let backup = ["backup", "create", &folder, "--timeout", "60s"];
        for what in ["kvctl backup create", "incremental backup"] {
            self.measure(what, None, || drop(ok(self.cluster.kvctl(&backup))));
        }
    }

    fn beside_each_other(&self) {
        let client = self.cluster.client(0);
        for (name, puts) in [("put", true), ("get", false)] {
            let one = |what: &str| format!("{name}, {what}");
            let alone = self.measure(&one("one by one"), None, || self.one_by_one(&client, puts));
            self.measure(&one("in batches"), Some(alone), || self.in_batches(&client, puts));
        }
    }
}

fn main() {
    let rows = number_from_env("KVD_BENCH_ROWS", 50_000) as usize;
    let only = |part: &str| std::env::args().any(|arg| arg == part);
    println!("{}", machine());
    if !only("many-nodes") {
        let bench = begin(3, rows);
        bench.by_kvctl();
        if only("load") {
            return;
        }
        bench.back_up();
        bench.beside_each_other();
    }
    begin(MANY_NODES, rows).beside_each_other();
}

fn begin(nodes: usize, rows: usize) -> Bench {
    println!(
        "\n{:<24} {:>9} {:>12} {:>8}",
        format!("{nodes} nodes"),
        "rows/s",
        "server us",
        "speedup"
    );
    Bench { cluster: Cluster::start(nodes), rows }
}
