//! Measures the cost of puts and gets as the data set grows: three nodes, N=3 R=2 W=2, 1 KiB
//! values, 64 concurrent requests.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench growth`
//!
//! `KVD_BENCH_KEYS` sets the approximate number of keys (default 1,000,000).
//! `KVD_BENCH_REST_MINUTES` sets how long disk usage is monitored after the last put (default 0).
//!
//! Absolute figures are unreliable on a shared machine. The benchmark therefore alternates between
//! the main cluster and a second cluster with a tenth as many keys, and reports the ratio of their
//! costs.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use bytes::Bytes;
use measure::{Measurement, describe_machine, key, number_from_env, warm};
use proto::client::Client;
use proto::v1::{GetRequest, PutRequest};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tests::process::{Cluster, assign_own_address};
use tests::random_bytes;
use tests::rng::Rng;

const CONCURRENCY: u64 = 64;
const VALUE_BYTES: usize = 1024;

/// The request timeout, in milliseconds. It is long enough that a slow put is recorded as high
/// latency instead of failing.
const TIMEOUT_MS: u32 = 60_000;

/// The number of gets performed for each row of the results table.
const GETS: u64 = 200_000;

const ROUNDS: u64 = 20;

#[derive(Clone, Copy)]
enum Op {
    /// A put of a new key.
    Put,
    /// A put of an existing key, with the context of its previous value.
    Overwrite,
    /// A get of a random key whose index is below the given bound.
    Get(u64),
}

/// The keys written by the benchmark: their count and each key's latest causal context.
struct KeySet {
    count: AtomicU64,
    /// The next RNG seed. Each client gets a new seed in every round. Otherwise, a round would read
    /// the same keys as the previous round and find them cached.
    seeds: AtomicU64,
    contexts: Vec<std::sync::Mutex<Bytes>>,
}

struct Bench {
    cluster: Cluster,
    keys: Arc<KeySet>,
}

impl Bench {
    /// Starts a cluster and allocates client state for up to `keys` keys.
    fn start(keys: u64) -> Self {
        let cluster = Cluster::start_with(3, |node| {
            assign_own_address(node);
            node.cache_mib = 256; // the default
        });
        let contexts = (0..keys).map(|_| std::sync::Mutex::default()).collect();
        let keys = Arc::new(KeySet { count: 0.into(), seeds: 1.into(), contexts });
        Self { cluster, keys }
    }

    /// Runs one round of `count` requests.
    fn run_round(&self, line: &mut Measurement<'_>, (op, count): (Op, u64)) {
        let left = Arc::new(AtomicU64::new(count));
        // Reconnect for every round, because idle clients do not respond to pings.
        let clients = [0, 1, 2].map(|at| self.cluster.client(at));
        let worker = |at: u64| {
            let client = clients[at as usize % clients.len()].clone();
            let rng = Rng::new(self.keys.seeds.fetch_add(1, Ordering::Relaxed));
            tokio::spawn(run_worker(client, op, Arc::clone(&self.keys), Arc::clone(&left), rng))
        };
        let all = async { futures_util::future::try_join_all((0..CONCURRENCY).map(worker)).await };
        line.run_round(count, || self.cluster.block_on(all).unwrap().concat());
    }

    /// Runs all requests in a single round, and prints one table row.
    fn run(&self, label: &str, workload: (Op, u64)) {
        let mut line = Measurement::start(&self.cluster);
        self.run_round(&mut line, workload);
        line.print(label);
    }

    /// Returns the ratio of disk usage to the logical size of the stored values. Only files whose
    /// names start with `file_prefix` are counted.
    fn space_amplification(&self, file_prefix: &str) -> f64 {
        let stores = self.cluster.nodes.iter().map(|node| node.data_dir.join("store"));
        let files = stores.flat_map(|store| std::fs::read_dir(store).unwrap().flatten());
        let files =
            files.filter(|file| file.file_name().to_string_lossy().starts_with(file_prefix));
        let bytes: u64 = files.filter_map(|file| Some(file.metadata().ok()?.blocks() * 512)).sum();
        bytes as f64 / (self.keys.count.load(Ordering::Relaxed) * 3 * VALUE_BYTES as u64) as f64
    }

    fn print_space_amplification(&self) {
        let [log, spare, database] =
            ["log", "spare", "shard"].map(|file_prefix| self.space_amplification(file_prefix));
        let all = log + spare + database;
        println!(
            "    space amplification {all:.2}: log {log:.2}, spare {spare:.2}, database \
             {database:.2}"
        );
    }
}

/// Measures the cluster with the small data set and the cluster with the large data set in
/// alternating rounds. Prints both results and their ratio.
fn compare_cluster_sizes(label: &str, both: [(&Bench, Op, u64); 2]) {
    let mut lines = Measurement::start_both(both.map(|(bench, ..)| &bench.cluster));
    for _ in 0..ROUNDS {
        for ((bench, op, count), line) in both.into_iter().zip(&mut lines) {
            // Warm the page cache for every round, because some systems evict pages continuously. A
            // put reads no values.
            warm(&bench.cluster, if let Op::Get(_) = op { "" } else { "shard" });
            bench.run_round(line, (op, count / ROUNDS));
        }
    }
    Measurement::print_both(lines, label);
}

async fn run_worker(
    client: Client,
    op: Op,
    keys: Arc<KeySet>,
    left: Arc<AtomicU64>,
    mut rng: Rng,
) -> Vec<u64> {
    let (mut kv, mut latencies) = (client.kv(), Vec::new());
    let value = Bytes::from(random_bytes(VALUE_BYTES));
    let take = |left: u64| left.checked_sub(1);
    while left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok() {
        let i = match op {
            Op::Put => keys.count.fetch_add(1, Ordering::Relaxed),
            Op::Get(among) => rng.below(among as usize) as u64,
            Op::Overwrite => rng.below(keys.count.load(Ordering::Relaxed) as usize) as u64,
        };
        let seen = || keys.contexts[i as usize].lock().unwrap();
        let started = Instant::now();
        if let Op::Get(_) = op {
            let got = kv.get(GetRequest { key: key(i), ..Default::default() }).await.unwrap();
            assert!(!got.get_ref().siblings.is_empty());
        } else {
            let (context, value) = (seen().clone(), value.clone());
            let put = PutRequest {
                key: key(i),
                value,
                context,
                timeout_ms: TIMEOUT_MS,
                ..Default::default()
            };
            let reply = kv.put(put).await.unwrap().into_inner();
            *seen() = reply.context;
        }
        latencies.push(started.elapsed().as_micros() as u64);
    }
    latencies
}

fn main() {
    let all = number_from_env("KVD_BENCH_KEYS", 1_000_000);
    let (tenth, third) = (all / 10, all / 3 / ROUNDS * ROUNDS);
    println!("{}\n\n{}", describe_machine(), Measurement::HEADER);
    let before = all - third / 2;
    let mut many = Bench::start(before + third);
    many.run(&format!("new keys up to {before}"), (Op::Put, before));
    let few = Bench::start(2 * tenth);
    few.run(&format!("new keys up to {}", tenth / 2), (Op::Put, tenth / 2));
    compare_cluster_sizes("new keys", [(&few, Op::Put, tenth), (&many, Op::Put, third)]);
    many.print_space_amplification();
    compare_cluster_sizes("get", [(&few, Op::Get(tenth), GETS), (&many, Op::Get(all), GETS)]);
    drop(few);
    for count in [all, all / 4, all / 4] {
        many.run(&format!("overwrite {count}"), (Op::Overwrite, count));
        many.print_space_amplification();
    }
    let node = &mut many.cluster.nodes[0];
    node.kill();
    let started = Instant::now();
    node.start();
    println!(
        "a node killed under load serves requests again after {} ms",
        started.elapsed().as_millis()
    );
    let minutes = number_from_env("KVD_BENCH_REST_MINUTES", 0);
    for minute in 1..=minutes {
        std::thread::sleep(Duration::from_secs(60));
        print!("after {minute} min idle:");
        many.print_space_amplification();
    }
    println!("\n{}", describe_machine());
}
