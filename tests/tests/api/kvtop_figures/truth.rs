//! The facts that kvtop's figures are compared with. They come from the requests that the test sent, from
//! the times at which it acted, from the operating system and from the raw replicas.

use super::screen::Expected;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tests::host::cpu_us;
use tests::process::{Cluster, read_memory_usage_kib};

/// The keyspaces and their replication factors. Reads and writes use majorities.
pub(super) const KEYSPACES: [(&str, usize); 2] = [("default", 3), ("wide", 5)];

/// The weights of n1 to n6.
pub(super) const WEIGHTS: [f64; 6] = [4.0, 4.0, 4.0, 6.0, 3.0, 4.0];

/// The time that the test adds to every fsync, in seconds.
pub(super) const FSYNC_DELAY: f64 = 0.012;

const MIB: f64 = 1_048_576.0;

pub(super) const VALUE_BYTES: usize = 2000;

/// A request that the test sent.
#[derive(Clone, Copy)]
pub(super) struct Request {
    pub(super) node: usize,
    pub(super) is_put: bool,
    pub(super) sent: Instant,
    pub(super) took: Duration,
}

pub(super) struct Truth {
    /// One key for each partition, in token order.
    pub(super) keys: Vec<String>,
    /// The nodes that store each of those keys, by keyspace.
    pub(super) holders: BTreeMap<&'static str, Vec<BTreeSet<usize>>>,
    /// The times just before and just after each node was started.
    pub(super) starts: Vec<[Instant; 2]>,
    pub(super) down: Option<usize>,
    /// The keys that n1 wrote while a node was down, and the times around the first of those writes.
    pub(super) missed: Option<(usize, [Instant; 2])>,
    pub(super) requests: Mutex<Vec<Request>>,
}

/// The period in which kvtop sampled, and the CPU time that each node used in it.
pub(super) struct Window {
    pub(super) start: Instant,
    pub(super) end: Instant,
    cpu_seconds: Vec<f64>,
}

impl Window {
    pub(super) fn around<T>(
        cluster: &Cluster,
        down: Option<usize>,
        capture: impl FnOnce() -> T,
    ) -> (T, Self) {
        let read = || {
            let used = |index: usize| {
                if down == Some(index) { 0 } else { cpu_us(cluster.nodes[index].pid()) }
            };
            Vec::from_iter((0..cluster.nodes.len()).map(used))
        };
        let (start, before) = (Instant::now(), read());
        let captured = capture();
        let cpu_seconds = read()
            .iter()
            .zip(before)
            .map(|(after, before)| (after - before) as f64 / 1e6)
            .collect();
        (captured, Self { start, end: Instant::now(), cpu_seconds })
    }

    /// Expects the time since an event that happened between two instants, rounded down to seconds.
    pub(super) fn age_of(&self, [earliest, latest]: [Instant; 2]) -> Expected {
        Expected::Between(
            (self.start - latest).as_secs_f64().floor(),
            (self.end - earliest).as_secs_f64(),
        )
    }
}

impl Truth {
    pub(super) fn count_replicas(&self, node: usize) -> usize {
        self.holders.values().flatten().filter(|holders| holders.contains(&node)).count()
    }

    /// Returns a node's part of all replicas, in percent.
    pub(super) fn share(&self, node: usize) -> f64 {
        let all: usize = self.holders.values().flatten().map(BTreeSet::len).sum();
        100.0 * self.count_replicas(node) as f64 / all as f64
    }

    /// Returns the number of replicas that a node's weight entitles it to. It can have only one per partition.
    fn count_fair_replicas(&self, node: usize) -> f64 {
        let weights = &WEIGHTS[..self.starts.len()];
        let per_partition = |(_, n): (&str, usize)| {
            let mut capped = BTreeSet::new();
            loop {
                let uncapped = (0..weights.len()).filter(|index| !capped.contains(index));
                let unit = (n - capped.len()) as f64
                    / uncapped.clone().map(|index| weights[index]).sum::<f64>();
                match uncapped.clone().find(|index| weights[*index] * unit > 1.0 + 1e-9) {
                    Some(full) => _ = capped.insert(full),
                    None => return if capped.contains(&node) { 1.0 } else { weights[node] * unit },
                }
            }
        };
        KEYSPACES.map(per_partition).iter().sum::<f64>() * self.keys.len() as f64
    }

    pub(super) fn count_live(&self, holders: &BTreeSet<usize>) -> usize {
        holders.iter().filter(|node| self.down != Some(**node)).count()
    }

    /// Counts the partitions of a keyspace that would lose their majority if `node` stopped too.
    pub(super) fn count_lost_without(&self, keyspace: &str, node: usize) -> usize {
        let is_lost = |holders: &&BTreeSet<usize>| {
            self.down != Some(node)
                && holders.contains(&node)
                && 2 * (self.count_live(holders) - 1) <= holders.len()
        };
        self.holders[keyspace].iter().filter(is_lost).count()
    }

    fn select(&self, window: &Window, matches: impl Fn(&Request) -> bool) -> Vec<Request> {
        let requests = self.requests.lock().unwrap();
        requests
            .iter()
            .filter(|request| request.sent >= window.start && matches(request))
            .copied()
            .collect()
    }

    /// Expects the rate of the matching requests. kvtop measures a shorter period than the window.
    pub(super) fn rate(&self, window: &Window, matches: impl Fn(&Request) -> bool) -> Expected {
        let rate = self.select(window, matches).len() as f64 / window.start.elapsed().as_secs_f64();
        Expected::near(rate, rate / 4.0)
    }

    /// Expects a latency that the clients of `node` can have seen. Histograms round up by at most 25%.
    fn latency(&self, window: &Window, node: usize, is_put: bool) -> Expected {
        let requests =
            self.select(window, |request| request.node == node && request.is_put == is_put);
        let Some(slowest) = requests.iter().map(|request| request.took).max() else {
            return Expected::text("-");
        };
        Expected::Between(
            if is_put { FSYNC_DELAY * 0.75 } else { 1e-6 },
            slowest.as_secs_f64() * 1.25,
        )
    }

    /// Returns what a column of any node table must show. An unknown column fails the test, so that no new
    /// figure goes unchecked.
    pub(super) fn expect_cell(
        &self,
        cluster: &Cluster,
        window: &Window,
        node: usize,
        column: &str,
    ) -> Expected {
        let process = &cluster.nodes[node];
        let is_safe =
            KEYSPACES.iter().all(|(keyspace, _)| self.count_lost_without(keyspace, node) == 0);
        let missed_keys = self.missed.map_or(0, |(keys, _)| keys);
        match column {
            "node" => Expected::text(&process.name),
            "zone" => Expected::text("default"),
            "address" => Expected::text(&process.address),
            "weight" => Expected::text(WEIGHTS[node]),
            "kvd" => Expected::text(env!("CARGO_PKG_VERSION")),
            "share" => Expected::near(self.share(node), 0.051),
            "replicas" => Expected::text(self.count_replicas(node)),
            "vs fair" => Expected::near(
                100.0 * (self.count_replicas(node) as f64 / self.count_fair_replicas(node) - 1.0),
                0.51,
            ),
            // Anti-entropy ran once, after the first nodes had started.
            "checked" => Expected::Between(0.0, self.starts[0][0].elapsed().as_secs_f64()),
            _ if self.down == Some(node) => self.expect_cell_of_down_node(window, column),
            "state" => Expected::text("● up"),
            "safe to stop" => Expected::text(if is_safe { "yes" } else { "no" }),
            "uptime" => window.age_of(self.starts[node]),
            "lag" => Expected::text(if self.down.is_some() { "none known" } else { "none" }),
            "hints" | "size" if self.down.is_some() => Expected::text("?"),
            "hints" | "size" | "fail/s" | "siblings/s" | "repairs/s" => Expected::near(0.0, 0.0),
            "trend" | "done in" => Expected::text(""),
            "hints held" => Expected::text(if node == 0 { missed_keys } else { 0 }),
            "records" => Expected::text(self.count_replicas(node)),
            "get/s" => self.rate(window, |request| request.node == node && !request.is_put),
            "put/s" => self.rate(window, |request| request.node == node && request.is_put),
            "p50get" | "p99get" => self.latency(window, node, false),
            "p50put" | "p99put" => self.latency(window, node, true),
            "rtt" if node == 0 => Expected::text("self"),
            "rtt" => Expected::Between(1e-6, 1.0),
            "fsync" if self.select(window, |request| request.is_put).is_empty() => {
                Expected::BetweenOrIdle(FSYNC_DELAY, 1.0)
            }
            "fsync" => Expected::Between(FSYNC_DELAY, FSYNC_DELAY * 10.0),
            _ => expect_resource(cluster, window, node, column),
        }
    }

    fn expect_cell_of_down_node(&self, window: &Window, column: &str) -> Expected {
        let (keys, first_write) = self.missed.unwrap();
        match column {
            "state" => Expected::StartsWith("✖ down"),
            "safe to stop" => Expected::text("-"),
            "lag" => window.age_of(first_write),
            "hints" => Expected::text(keys),
            "size" => Expected::Between(
                (keys * VALUE_BYTES) as f64 * 0.99,
                (keys * (VALUE_BYTES + 200)) as f64,
            ),
            "trend" => Expected::text("not changing"),
            "done in" => Expected::text("after it is up"),
            _ => Expected::text("?"),
        }
    }
}

fn expect_resource(cluster: &Cluster, window: &Window, node: usize, column: &str) -> Expected {
    let process = &cluster.nodes[node];
    match column {
        "cpu" => {
            let cores = std::thread::available_parallelism().unwrap().get() as f64;
            let percent = 100.0 * window.cpu_seconds[node]
                / (window.end - window.start).as_secs_f64()
                / cores;
            Expected::near(percent, 0.6 + percent * 0.4)
        }
        "memory" => {
            let bytes = read_memory_usage_kib(process.pid()).0 as f64 * 1024.0;
            Expected::near(bytes, bytes / 10.0)
        }
        "disk" => {
            let disk = rustix::fs::statvfs(&process.data_dir).unwrap();
            let used = (disk.f_blocks - disk.f_bfree) as f64;
            Expected::near(100.0 * used / (used + disk.f_bavail as f64), 1.5)
        }
        "data" => {
            let files = std::fs::read_dir(process.data_dir.join("store")).unwrap().flatten();
            let files =
                files.filter(|file| !file.file_name().to_string_lossy().starts_with("reserve"));
            let bytes: u64 =
                files.filter_map(|file| Some(file.metadata().ok()?.blocks() * 512)).sum();
            // The figure excludes the part of the current log segment that has not been written yet.
            Expected::Between(bytes as f64 - 17.0 * MIB, bytes as f64 + MIB)
        }
        _ => panic!("the test has no independent value for the column {column:?}"),
    }
}
