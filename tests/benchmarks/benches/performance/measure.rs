//! Measurement and reporting code that the sections share.

use bytes::Bytes;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;
use tests::host::{cpu_us, number_from_env};
use tests::process::{Cluster, Node, assign_own_address, binary_path, run_ok};

pub(crate) const CONCURRENCY: usize = 64;
pub(crate) const VALUE_BYTES: usize = 1024;
pub(crate) const ROUND_DURATION: Duration = Duration::from_secs(1);

/// A put timeout that is long enough to turn a disk stall into high latency instead of a failure.
pub(crate) const LONG_TIMEOUT_MS: u32 = 60_000;

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Op {
    Put,
    Get,
}

/// The name of each keyspace kind, and the flags that create it.
pub(crate) const KEYSPACE_KINDS: [(&str, [&str; 2]); 4] = [
    ("sloppy", ["--mode", "sloppy"]),
    ("strict", ["--mode", "strict"]),
    ("last-write-wins", ["--conflicts", "newest"]),
    ("linearizable", ["--mode", "linearizable"]),
];

/// A kvd binary to measure.
pub(crate) struct Build {
    pub(crate) name: String,
    pub(crate) program: PathBuf,
}

impl Build {
    /// Returns the current build, followed by those in `KVD_BENCH_BESIDE`.
    pub(crate) fn list() -> Vec<Self> {
        let mut builds = vec![Self { name: "kvd".into(), program: binary_path("kvd") }];
        for program in std::env::var_os("KVD_BENCH_BESIDE").iter().flat_map(std::env::split_paths) {
            builds.push(Self { name: program.display().to_string(), program });
        }
        builds
    }

    /// Starts nodes whose IP addresses differ from the clients', as on separate machines.
    pub(crate) fn start_cluster(&self) -> Cluster {
        self.start_cluster_with(|_| ())
    }

    /// Like [`Self::start_cluster`], but also applies `configure` to each node.
    pub(crate) fn start_cluster_with(&self, configure: impl Fn(&mut Node)) -> Cluster {
        Cluster::start_with(3, |node| {
            assign_own_address(node);
            node.program = Some(self.program.clone());
            configure(node);
        })
    }
}

/// Returns the number of rounds per table row.
pub(crate) fn round_count() -> u64 {
    number_from_env("KVD_BENCH_SECONDS", 5)
}

/// Starts a Markdown table. `columns` contains the column titles, separated by ` | `.
pub(crate) fn print_header(columns: &str) {
    println!("\n| {columns} |\n|{}", "---|".repeat(columns.split('|').count()));
}

/// Returns the benchmark key with index `i`.
pub(crate) fn key(i: u64) -> Bytes {
    format!("user:{i:019}").into()
}

/// Cumulative CPU and disk usage, summed over all node processes.
#[derive(Clone, Copy, Default)]
pub(crate) struct ResourceUsage {
    /// CPU time, in microseconds.
    pub(crate) cpu_us: u64,
    /// Bytes written to disk, including those still in the page cache.
    pub(crate) written_bytes: u64,
    /// Bytes read from files, including those in the operating system's cache.
    pub(crate) read_bytes: u64,
}

impl ResourceUsage {
    /// Reads the current usage of a cluster's nodes.
    ///
    /// # Panics
    /// If the statistics in `/proc` are unavailable.
    pub(crate) fn from_cluster(cluster: &Cluster) -> Self {
        let mut sum = Self::default();
        for pid in cluster.nodes.iter().map(Node::pid) {
            let io = std::fs::read_to_string(format!("/proc/{pid}/io"))
                .expect("failed to read the process I/O statistics from /proc");
            let field =
                |name| io.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
            sum.written_bytes += field("write_bytes: ").unwrap();
            sum.read_bytes += field("rchar: ").unwrap();
            sum.cpu_us += cpu_us(pid);
        }
        sum
    }
}

/// Opens the store files of `nodes` whose names start with `prefix`.
pub(crate) fn open_store_files(nodes: &[Node], prefix: &str) -> impl Iterator<Item = File> {
    let stores = nodes.iter().map(|node| std::fs::read_dir(node.data_dir.join("store")));
    let files =
        stores.flat_map(|store| store.expect("failed to list the store directory").flatten());
    let files = files.filter(move |file| file.file_name().to_string_lossy().starts_with(prefix));
    files.filter_map(|file| File::open(file.path()).ok())
}

/// Returns the disk space of the store files of `nodes` whose names start with one of `prefixes`.
pub(crate) fn disk_bytes(nodes: &[Node], prefixes: &[&str]) -> u64 {
    let files = prefixes.iter().flat_map(|prefix| open_store_files(nodes, prefix));
    files.filter_map(|file| Some(file.metadata().ok()?.blocks() * 512)).sum()
}

/// Triggers a checkpoint on the nodes, and then waits until the nodes are nearly
/// idle for one second. Gives up after two minutes.
pub(crate) fn settle(cluster: &Cluster) {
    const QUIET_US: u64 = 50_000;
    run_ok(cluster.kvctl(&["gc", "run"])); // triggers a checkpoint
    for _ in 0..120 {
        let before = ResourceUsage::from_cluster(cluster).cpu_us;
        std::thread::sleep(Duration::from_secs(1));
        if ResourceUsage::from_cluster(cluster).cpu_us - before <= QUIET_US {
            return;
        }
    }
    eprintln!("the nodes are still busy after two minutes");
}

/// Returns quantile `q` (0 to 1) of the latencies in `sorted_us`, converted from microseconds to
/// milliseconds. Returns NaN if the slice is empty.
pub(crate) fn quantile_ms(sorted_us: &[u64], q: f64) -> f64 {
    let at = (sorted_us.len().saturating_sub(1) as f64 * q) as usize;
    sorted_us.get(at).map_or(f64::NAN, |us| *us as f64 / 1000.0)
}
