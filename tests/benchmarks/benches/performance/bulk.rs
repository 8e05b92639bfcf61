//! Measures load, dump and backup throughput, and compares batches with single requests. The values
//! are small.

use crate::measure::{CONCURRENCY, Op, ResourceUsage, print_header};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use proto::client::Client;
use proto::v1::{GetManyRequest, GetRequest, PutManyRequest, PutRequest, get_outcome, put_outcome};
use std::time::Instant;
use tests::host::number_from_env;
use tests::process::{Cluster, run_ok};

const BATCH_SIZE: usize = 256;
const BATCH_CONCURRENCY: usize = 4;

pub(crate) fn run() {
    let rows = number_from_env("KVD_BENCH_ROWS", 50_000) as usize;
    let bench = Bench { cluster: Cluster::start(3), rows };
    print_header("Operation | Rows per second | CPU time per row");
    bench.measure_commands();
    let client = bench.cluster.client(0);
    for (name, op) in [("puts", Op::Put), ("gets", Op::Get)] {
        bench.measure(&format!("Single {name}"), || bench.run_single_requests(&client, op));
        bench.measure(&format!("Batched {name}"), || bench.run_batches(&client, op));
    }
}

struct Bench {
    cluster: Cluster,
    rows: usize,
}

impl Bench {
    /// Times `work` and prints one table row.
    fn measure(&self, label: &str, work: impl FnOnce()) {
        let (before, started) = (ResourceUsage::from_cluster(&self.cluster), Instant::now());
        work();
        let (took, after) = (started.elapsed(), ResourceUsage::from_cluster(&self.cluster));
        println!(
            "| {label} | {:.0} | {:.0} µs |",
            self.rows as f64 / took.as_secs_f64(),
            (after.cpu_us - before.cpu_us) as f64 / self.rows as f64,
        );
    }

    fn make_keys(&self, label: &str) -> Vec<Bytes> {
        (0..self.rows).map(|i| format!("{label}:{i:07}").into()).collect()
    }

    fn run_single_requests(&self, client: &Client, op: Op) {
        let requests = stream::iter(self.make_keys("one")).map(|key| async move {
            let mut kv = client.kv();
            match op {
                Op::Put => {
                    let value = key.clone();
                    let put = PutRequest { key, value, ..PutRequest::default() };
                    kv.put(put).await.unwrap();
                }
                Op::Get => {
                    let get = GetRequest { key, ..GetRequest::default() };
                    assert_eq!(kv.get(get).await.unwrap().get_ref().siblings.len(), 1);
                }
            }
        });
        self.cluster.block_on(requests.buffer_unordered(CONCURRENCY).collect::<()>());
    }

    fn run_batches(&self, client: &Client, op: Op) {
        let keys = self.make_keys("many");
        let requests = stream::iter(keys.chunks(BATCH_SIZE)).map(|keys| async move {
            let mut kv = client.kv();
            if op == Op::Get {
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

    fn measure_commands(&self) {
        let row =
            |i| format!("{{\"key\":\"user:{i:07}\",\"value\":\"name {i}, city {}\"}}\n", i % 977);
        let lines: String = (0..self.rows).map(row).collect();
        let file = self.cluster.dir().join("rows.jsonl");
        std::fs::write(&file, lines).unwrap();
        let file = file.display().to_string();
        let backups = self.cluster.dir().join("backups").display().to_string();
        let kvctl = |args: &[&str]| drop(run_ok(self.cluster.kvctl(args)));
        self.measure("`kvctl load`", || kvctl(&["load", &file, "--timeout", "60s"]));
        self.measure("`kvctl dump`", || kvctl(&["dump"]));
        let backup = ["backup", "create", &backups, "--timeout", "60s"];
        self.measure("`kvctl backup create`", || kvctl(&backup));
    }
}
