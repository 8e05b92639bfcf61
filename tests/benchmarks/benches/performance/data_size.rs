//! Measures CPU time, memory and space amplification as the data set grows. The load alternates
//! between two clusters, one of which has ten times as many keys as the other.

use crate::measure::{
    CONCURRENCY, LONG_TIMEOUT_MS, ResourceUsage, VALUE_BYTES, disk_bytes, key, open_store_files,
    print_header, quantile_ms, settle,
};
use bytes::Bytes;
use parking_lot::Mutex;
use proto::client::Client;
use proto::v1::{GetRequest, PutRequest};
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tests::host::number_from_env;
use tests::process::{Cluster, assign_own_address, read_memory_usage_kib};
use tests::random_bytes;
use tests::rng::Rng;

/// The number of gets performed for each row of the results table.
const GETS: u64 = 100_000;

const ROUNDS: u64 = 20;

pub(crate) fn run() {
    let keys = number_from_env("KVD_BENCH_KEYS", 250_000);
    let tenth = keys / 10;
    let third = keys / 3 / ROUNDS * ROUNDS;
    print_header(
        "Request | Keys | Per second | p99 | Maximum | CPU time | Written | Peak node memory",
    );
    // Each cluster reaches its nominal size halfway through the measured puts.
    let large = Bench::start(keys);
    large.send(Op::Put, keys - third / 2);
    let small = Bench::start(tenth);
    small.send(Op::Put, tenth / 2);
    compare_sizes("Put of a new key", Op::Put, [(&small, tenth), (&large, third)]);
    let after_load = large.format_space_amplification();
    compare_sizes("Get", Op::Get, [(&small, GETS), (&large, GETS)]);
    drop(small);
    large.send(Op::Overwrite, keys).print("Overwrite", keys);

    print_header("Space amplification | Log | Spare segments | Database | Total");
    println!("| After the initial load | {after_load} |");
    println!("| After {keys} random overwrites | {} |", large.format_space_amplification());
}

#[derive(Clone, Copy)]
enum Op {
    /// A put of a new key.
    Put,
    /// A put of an existing key, with the context of its previous value.
    Overwrite,
    /// A get of a random key whose index is below the nominal size.
    Get,
}

/// The keys written by the benchmark: their count and each key's latest causal context.
struct KeySet {
    nominal_size: u64,
    count: AtomicU64,
    /// The next RNG seed. Each client gets a new seed in every round. Otherwise, a round would read
    /// the same keys as the previous round and find them cached.
    seeds: AtomicU64,
    contexts: Vec<Mutex<Bytes>>,
}

struct Bench {
    cluster: Cluster,
    keys: Arc<KeySet>,
}

impl Bench {
    /// Starts a cluster and allocates client state for up to twice `nominal_size` keys.
    fn start(nominal_size: u64) -> Self {
        let cluster = Cluster::start_with(3, |node| {
            assign_own_address(node);
            node.cache_mib = 256; // the default
        });
        let contexts = (0..2 * nominal_size).map(|_| Mutex::default()).collect();
        let keys = Arc::new(KeySet { nominal_size, count: 0.into(), seeds: 1.into(), contexts });
        Self { cluster, keys }
    }

    /// Runs one round of `count` requests.
    fn run_round(&self, line: &mut Measurement<'_>, op: Op, count: u64) {
        let left = Arc::new(AtomicU64::new(count));
        // Reconnect for every round, because idle clients do not respond to pings.
        let clients = [0, 1, 2].map(|at| self.cluster.client(at));
        let worker = |at: usize| {
            let client = clients[at % clients.len()].clone();
            let rng = Rng::new(self.keys.seeds.fetch_add(1, Ordering::Relaxed));
            tokio::spawn(run_worker(client, op, Arc::clone(&self.keys), Arc::clone(&left), rng))
        };
        let all = async { futures_util::future::try_join_all((0..CONCURRENCY).map(worker)).await };
        line.run_round(count, || self.cluster.block_on(all).unwrap().concat());
    }

    /// Sends `count` requests in a single round.
    fn send(&self, op: Op, count: u64) -> Measurement<'_> {
        let mut line = Measurement::start(&self.cluster);
        self.run_round(&mut line, op, count);
        line
    }

    /// Returns the ratio of disk usage to the logical size of the stored values. Only files whose
    /// names start with one of `prefixes` are counted.
    fn space_amplification(&self, prefixes: &[&str]) -> f64 {
        let bytes = disk_bytes(&self.cluster.nodes, prefixes);
        bytes as f64 / (self.keys.count.load(Ordering::Relaxed) * 3 * VALUE_BYTES as u64) as f64
    }

    fn format_space_amplification(&self) -> String {
        let [log, spare, database] = [&["log"][..], &["spare"], &["shard", "run"]]
            .map(|prefixes| self.space_amplification(prefixes));
        format!("{log:.2} | {spare:.2} | {database:.2} | {:.2}", log + spare + database)
    }
}

/// Sends each cluster its number of requests in alternating rounds, and prints a row for each.
fn compare_sizes(label: &str, op: Op, both: [(&Bench, u64); 2]) {
    let mut lines = Measurement::start_both(both.map(|(bench, ..)| &bench.cluster));
    for _ in 0..ROUNDS {
        for ((bench, count), line) in both.into_iter().zip(&mut lines) {
            // Warm the page cache for every round, because some systems evict pages continuously. A
            // put reads no values.
            let prefixes = if let Op::Get = op { &[""][..] } else { &["shard", "run"] };
            prefixes.iter().for_each(|prefix| warm(&bench.cluster, prefix));
            bench.run_round(line, op, count / ROUNDS);
        }
    }
    // Include the cost of pending background work.
    lines.iter().for_each(|line| settle(line.cluster));
    for ((bench, _), line) in both.into_iter().zip(lines) {
        line.print(label, bench.keys.nominal_size);
    }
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
    while left.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok() {
        let i = match op {
            Op::Put => keys.count.fetch_add(1, Ordering::Relaxed),
            Op::Get => rng.below(keys.nominal_size as usize) as u64,
            Op::Overwrite => rng.below(keys.count.load(Ordering::Relaxed) as usize) as u64,
        };
        let seen = || keys.contexts[i as usize].lock();
        let started = Instant::now();
        if let Op::Get = op {
            let got = kv.get(GetRequest { key: key(i), ..Default::default() }).await.unwrap();
            assert!(!got.get_ref().siblings.is_empty());
        } else {
            let (context, value) = (seen().clone(), value.clone());
            let put = PutRequest {
                key: key(i),
                value,
                context,
                timeout_ms: LONG_TIMEOUT_MS,
                ..Default::default()
            };
            let reply = kv.put(put).await.unwrap().into_inner();
            *seen() = reply.context;
        }
        latencies.push(started.elapsed().as_micros() as u64);
    }
    latencies
}

/// The measurement for one table row. The reported cost includes background work that the nodes
/// perform between rounds, minus the baseline usage of idle nodes.
struct Measurement<'a> {
    cluster: &'a Cluster,
    before: ResourceUsage,
    began: Instant,
    idle_us_per_second: f64,
    took: Duration,
    keys: u64,
    latencies_us: Vec<u64>,
}

impl<'a> Measurement<'a> {
    /// Starts measuring the resource usage of a cluster.
    fn start(cluster: &'a Cluster) -> Self {
        Self {
            cluster,
            before: ResourceUsage::from_cluster(cluster),
            began: Instant::now(),
            idle_us_per_second: 0.0,
            took: Duration::ZERO,
            keys: 0,
            latencies_us: Vec::new(),
        }
    }

    /// Waits for two clusters to finish their background work, and then starts a measurement for
    /// each. The two measurements are meant to run in alternating rounds.
    fn start_both(both: [&'a Cluster; 2]) -> [Self; 2] {
        const IDLE_SAMPLE_PERIOD: Duration = Duration::from_secs(5);
        both.into_iter().for_each(settle);
        let before = both.map(|cluster| (cluster, ResourceUsage::from_cluster(cluster).cpu_us));
        std::thread::sleep(IDLE_SAMPLE_PERIOD);
        let [one, other] =
            before.map(|(cluster, before)| ResourceUsage::from_cluster(cluster).cpu_us - before);
        // Use the lower figure, because one cluster may have written a checkpoint.
        let idle_us_a_second = one.min(other) as f64 / IDLE_SAMPLE_PERIOD.as_secs_f64();
        both.map(|cluster| Self { idle_us_per_second: idle_us_a_second, ..Self::start(cluster) })
    }

    /// Runs one measurement round. `work` must write or read `keys` keys, and return the latency of
    /// each request in microseconds.
    fn run_round(&mut self, keys: u64, work: impl FnOnce() -> Vec<u64>) {
        let started = Instant::now();
        self.latencies_us.extend(work());
        self.took += started.elapsed();
        self.keys += keys;
    }

    fn print(mut self, label: &str, size: u64) {
        let (before, after, keys) =
            (self.before, ResourceUsage::from_cluster(self.cluster), self.keys);
        let idle_us = self.idle_us_per_second * (self.began.elapsed() - self.took).as_secs_f64();
        let cpu_us = ((after.cpu_us - before.cpu_us) as f64 - idle_us) / keys as f64;
        let kib = self.cluster.nodes.iter().map(|node| read_memory_usage_kib(node.pid()).1).max();
        self.latencies_us.sort_unstable();
        println!(
            "| {label} | {size} | {:.0} | {:.0} ms | {:.0} ms | {cpu_us:.0} µs | {} B | {} MiB |",
            keys as f64 / self.took.as_secs_f64(),
            quantile_ms(&self.latencies_us, 0.99),
            quantile_ms(&self.latencies_us, 1.0),
            (after.written_bytes - before.written_bytes) / keys,
            kib.unwrap_or(0) / 1024,
        );
    }
}

/// Loads the store files whose names start with `prefix` into the page cache, as far as memory
/// allows. Otherwise, files that were evicted after being written would make the benchmark measure
/// disk speed.
fn warm(cluster: &Cluster, prefix: &str) {
    let mut piece = vec![0; 2 << 20];
    for mut file in open_store_files(&cluster.nodes, prefix) {
        // Use the same advice as the nodes, or later writes to these pages cost more.
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random).expect("fadvise failed");
        while file.read(&mut piece).expect("failed to read a store file") > 0 {}
    }
}
