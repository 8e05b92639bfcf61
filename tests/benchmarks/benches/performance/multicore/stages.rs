//! Measures the CPU time per record of each storage stage, for batched puts of new keys.
//!
//! A stage is a group of threads with the same name. Its serial time is its CPU time divided by the
//! number of its threads that did a share of the work, up to [`PARALLEL_THREADS_MAX`].

use crate::density::workload::DataSet;
use crate::measure::{Build, ResourceUsage, print_header, round_count, settle};
use std::collections::BTreeMap;
use std::fs;
use tests::process::Cluster;

/// The thread names of the stages, as Linux truncates them.
const STAGES: [&str; 4] = ["kvd-writer", LOG_STAGE, "kvd-checkpoint", "kvd-collector"];

/// Version 0.10 has no such thread, because its writer appends to the log.
const LOG_STAGE: &str = "kvd-log";

const PARALLEL_THREADS_MAX: usize = 4;

/// A thread counts toward its stage's parallelism if it used this fraction of the stage's CPU time.
const SHARE_MIN: f64 = 0.1;

const DEFAULT_CACHE_MIB: u32 = 256;
const KEYS_PER_ROUND: u64 = 100_000;

/// The CPU time of each thread of a process in microseconds, by thread name and ID.
type ThreadTimes = BTreeMap<(String, String), f64>;

pub(super) fn run(builds: &[Build]) {
    print_header(&format!("Value | Build | {} | Busiest | Whole node", STAGES.join(" | ")));
    for value_bytes in [100, 1024] {
        let data = DataSet { value_bytes, ..DataSet::new("default", 0) };
        let start =
            |build: &Build| build.start_cluster_with(|node| node.cache_mib = DEFAULT_CACHE_MIB);
        let clusters = Vec::from_iter(builds.iter().map(start));
        clusters.iter().for_each(settle);
        let before = Vec::from_iter(clusters.iter().map(Sample::read));
        for round in 0..round_count() {
            for cluster in &clusters {
                data.load_range(cluster, round * KEYS_PER_ROUND..(round + 1) * KEYS_PER_ROUND);
            }
        }
        clusters.iter().for_each(settle);

        for ((build, cluster), before) in builds.iter().zip(&clusters).zip(before) {
            let after = Sample::read(cluster);
            let records = (round_count() * KEYS_PER_ROUND) as f64 * cluster.nodes.len() as f64;
            let stages = STAGES.map(|stage| after.serial_us_since(&before, stage) / records);
            let busiest = stages.into_iter().fold(0.0, f64::max);
            let total = (after.total_us - before.total_us) as f64 / records;
            let times = stages.into_iter().chain([busiest, total]).map(|us| format!("{us:.2} µs"));
            println!(
                "| {value_bytes} B | {} | {} |",
                build.name,
                Vec::from_iter(times).join(" | ")
            );
        }
    }
}

/// The CPU time that a cluster has used so far.
struct Sample {
    nodes: Vec<ThreadTimes>,
    total_us: u64,
}

impl Sample {
    fn read(cluster: &Cluster) -> Self {
        Self {
            nodes: cluster.nodes.iter().map(|node| read_thread_times(node.pid())).collect(),
            total_us: ResourceUsage::from_cluster(cluster).cpu_us,
        }
    }

    /// Returns the serial time of a stage, summed over the nodes.
    fn serial_us_since(&self, before: &Self, stage: &str) -> f64 {
        let serial_us = |(after, before): (&ThreadTimes, &ThreadTimes)| {
            let threads = after.iter().filter(|((name, _), _)| name == stage);
            let used = threads.map(|(thread, us)| us - before.get(thread).unwrap_or(&0.0));
            let used = Vec::from_iter(used);
            assert!(!used.is_empty() || stage == LOG_STAGE, "the node has no thread named {stage}");

            let total_us: f64 = used.iter().sum();
            let busy = used.iter().filter(|us| **us >= SHARE_MIN * total_us).count();
            total_us / busy.clamp(1, PARALLEL_THREADS_MAX) as f64
        };
        self.nodes.iter().zip(&before.nodes).map(serial_us).sum()
    }
}

fn read_thread_times(pid: u32) -> ThreadTimes {
    // A thread can exit while the directory is being read.
    let read = |task: fs::DirEntry| {
        let name = fs::read_to_string(task.path().join("comm")).ok()?;
        let schedstat = fs::read_to_string(task.path().join("schedstat")).ok()?;
        let running_ns: f64 = schedstat.split(' ').next()?.parse().ok()?;
        Some(((name.trim().to_owned(), task.file_name().into_string().ok()?), running_ns / 1000.0))
    };
    fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten().filter_map(read).collect()
}
