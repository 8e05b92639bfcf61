//! Measurement and reporting code that the sections share.

use bytes::Bytes;
use std::time::Duration;
use tests::host::{cpu_us, number_from_env};
use tests::process::{Cluster, run_ok};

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
}

impl ResourceUsage {
    /// Reads the current usage of a cluster's nodes.
    ///
    /// # Panics
    /// If the statistics in `/proc` are unavailable.
    pub(crate) fn from_cluster(cluster: &Cluster) -> Self {
        let mut sum = Self::default();
        for pid in cluster.nodes.iter().map(tests::process::Node::pid) {
            let io = std::fs::read_to_string(format!("/proc/{pid}/io"))
                .expect("failed to read the process I/O statistics from /proc");
            let written = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
            sum.written_bytes += written.unwrap().parse::<u64>().unwrap();
            sum.cpu_us += cpu_us(pid);
        }
        sum
    }
}

/// Triggers a checkpoint and compaction on the nodes, and then waits until the nodes are nearly
/// idle for one second. Gives up after two minutes.
pub(crate) fn settle(cluster: &Cluster) {
    const QUIET_US: u64 = 50_000;
    run_ok(cluster.kvctl(&["gc", "run"])); // triggers a checkpoint and merges all sorted runs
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
