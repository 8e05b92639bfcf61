//! Helpers shared by the benchmarks: keys, data loading, interleaved measurement, quantiles and a
//! description of the machine.

use bytes::Bytes;
use proto::client::Client;
use proto::v1::PutRequest;
use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tests::process::{Cluster, binary_path, run_ok};
use tests::random_bytes;

pub use tests::process::read_memory_usage_kib;

/// The number of concurrent puts while loading the initial data.
const FILL_CONCURRENCY: usize = 64;

/// The put timeout while loading the initial data. Loading is disk-bound, so puts may be queued for
/// a long time.
const FILL_TIMEOUT_MS: u32 = 60_000;

/// Returns the benchmark key with index `i`.
pub fn key(i: u64) -> Bytes {
    format!("user:{i:019}").into()
}

/// Writes new keys, each with an incompressible value of `bytes` bytes.
///
/// # Panics
/// If a put fails.
pub fn fill(cluster: &Cluster, clients: &[Client], keys: Range<u64>, bytes: usize) {
    let next = Arc::new(AtomicU64::new(keys.start));
    cluster.block_on(async {
        let worker = |at: usize| {
            let (mut kv, next) = (clients[at % clients.len()].kv(), Arc::clone(&next));
            let (end, value) = (keys.end, Bytes::from(random_bytes(bytes)));
            tokio::spawn(async move {
                loop {
                    let i = next.fetch_add(1, Ordering::Relaxed);
                    if i >= end {
                        return;
                    }
                    let (key, value, timeout_ms) = (key(i), value.clone(), FILL_TIMEOUT_MS);
                    let put = PutRequest { key, value, timeout_ms, ..Default::default() };
                    kv.put(put).await.expect("a put failed while loading the initial data");
                }
            })
        };
        for worker in (0..FILL_CONCURRENCY).map(worker).collect::<Vec<_>>() {
            worker.await.expect("a data loading worker panicked");
        }
    });
}

/// Cumulative CPU and disk usage, summed over all node processes.
#[derive(Clone, Copy, Default)]
pub struct ResourceUsage {
    /// CPU time, in microseconds.
    pub cpu_us: u64,
    /// Bytes written to disk, including those still in the page cache.
    pub written_bytes: u64,
    /// Bytes read from disk, excluding page cache hits.
    pub read_bytes: u64,
}

impl ResourceUsage {
    /// Reads the current usage of a cluster's nodes.
    ///
    /// # Panics
    /// If the statistics in `/proc` are unavailable.
    pub fn from_cluster(cluster: &Cluster) -> Self {
        let mut sum = Self::default();
        for pid in cluster.nodes.iter().map(tests::process::Node::pid) {
            let io = std::fs::read_to_string(format!("/proc/{pid}/io"))
                .expect("failed to read the process I/O statistics from /proc");
            let bytes = |name: &str| {
                let bytes =
                    io.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
                bytes.expect("failed to parse the byte count")
            };
            sum.written_bytes += bytes("write_bytes: ");
            sum.read_bytes += bytes("read_bytes: ");
            sum.cpu_us += cpu_us(pid);
        }
        sum
    }
}

/// An in-progress measurement that produces one row of a benchmark's results table.
///
/// Measurements that are compared with each other run in short alternating rounds, because the
/// speed of a shared machine can vary by a third within seconds. The reported cost includes
/// background work that the nodes perform between rounds, minus the baseline usage of idle nodes.
pub struct Measurement<'a> {
    cluster: &'a Cluster,
    before: ResourceUsage,
    began: Instant,
    idle_us_per_second: f64,
    took: Duration,
    keys: u64,
    latencies_us: Vec<u64>,
}

impl<'a> Measurement<'a> {
    /// The table header.
    pub const HEADER: &'static str = "                              keys/sec    p99 ms    max ms    CPU us written B    read \
         B  peak MiB";

    /// Starts measuring the resource usage of a cluster.
    pub fn start(cluster: &'a Cluster) -> Self {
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
    pub fn start_both(both: [&'a Cluster; 2]) -> [Self; 2] {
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

    /// Prints one result row each for the small and large data sets, followed by the ratio of their
    /// CPU times. Waits for pending background work first, so that its cost is included.
    pub fn print_both([few, many]: [Self; 2], label: &str) {
        [few.cluster, many.cluster].into_iter().for_each(settle);
        let few = few.print(&format!("{label}, 10% of the keys"));
        println!("    {:.2} times the CPU time", many.print(&format!("{label}, all keys")) / few);
    }

    /// Runs one measurement round. `work` must write or read `keys` keys, and return the latency of
    /// each request in microseconds.
    pub fn run_round(&mut self, keys: u64, work: impl FnOnce() -> Vec<u64>) {
        let started = Instant::now();
        self.latencies_us.extend(work());
        self.took += started.elapsed();
        self.keys += keys;
    }

    /// Prints this measurement as a row of the results table. Returns the CPU time per key, in
    /// microseconds.
    pub fn print(mut self, label: &str) -> f64 {
        let (before, after, keys) =
            (self.before, ResourceUsage::from_cluster(self.cluster), self.keys);
        let idle_us = self.idle_us_per_second * (self.began.elapsed() - self.took).as_secs_f64();
        let cpu_us = ((after.cpu_us - before.cpu_us) as f64 - idle_us) / keys as f64;
        let kib = self.cluster.nodes.iter().map(|node| read_memory_usage_kib(node.pid()).1).max();
        self.latencies_us.sort_unstable();
        println!(
            "{label:<28} {:>9.0} {:>9.1} {:>9.1} {cpu_us:>9.1} {:>9} {:>9} {:>9}",
            keys as f64 / self.took.as_secs_f64(),
            quantile_ms(&self.latencies_us, 0.99),
            quantile_ms(&self.latencies_us, 1.0),
            (after.written_bytes - before.written_bytes) / keys,
            (after.read_bytes - before.read_bytes) / keys,
            kib.unwrap_or(0) / 1024,
        );
        cpu_us
    }
}

/// Triggers a checkpoint and compaction on the nodes, and then waits until the nodes are nearly
/// idle for one second. Gives up after two minutes.
pub fn settle(cluster: &Cluster) {
    const QUIET_US: u64 = 50_000;
    run_ok(cluster.kvctl(&["gc", "run"])); // triggers a checkpoint and merges all sorted runs
    for _ in 0..120 {
        let before = ResourceUsage::from_cluster(cluster).cpu_us;
        std::thread::sleep(Duration::from_secs(1));
        if ResourceUsage::from_cluster(cluster).cpu_us - before <= QUIET_US {
            return;
        }
    }
    println!("the nodes are still busy after two minutes");
}

/// Loads the store files whose names start with `prefix` into the page cache, as far as memory
/// allows. Otherwise, files that were evicted after being written would make the benchmark measure
/// disk speed.
///
/// # Panics
/// Panics if a file cannot be read.
pub fn warm(cluster: &Cluster, prefix: &str) {
    let mut piece = vec![0; 2 << 20];
    for mut file in open_store_files(cluster, prefix) {
        // Use the same advice as the nodes, or later writes to these pages cost more.
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random).expect("fadvise failed");
        while file.read(&mut piece).expect("failed to read a store file") > 0 {}
    }
}

/// Evicts the nodes' files from the page cache.
///
/// # Panics
/// If a system call fails.
pub fn evict(cluster: &Cluster) {
    for file in open_store_files(cluster, "") {
        file.sync_data().expect("failed to sync a store file"); // dirty pages cannot be evicted
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("fadvise failed");
    }
}

fn open_store_files(cluster: &Cluster, prefix: &str) -> impl Iterator<Item = File> {
    let stores = cluster.nodes.iter().map(|node| std::fs::read_dir(node.data_dir.join("store")));
    let files =
        stores.flat_map(|store| store.expect("failed to list the store directory").flatten());
    let files = files.filter(move |file| file.file_name().to_string_lossy().starts_with(prefix));
    files.filter_map(|file| File::open(file.path()).ok())
}

/// Returns the paths of the kvd binaries to benchmark: the current build, followed by any listed in
/// `KVD_BENCH_BESIDE`.
pub fn programs() -> Vec<PathBuf> {
    let beside = std::env::var_os("KVD_BENCH_BESIDE");
    [binary_path("kvd")].into_iter().chain(beside.iter().flat_map(std::env::split_paths)).collect()
}

/// Returns quantile `q` (0 to 1) of the latencies in `sorted_us`, converted from microseconds to
/// milliseconds. Returns NaN if the slice is empty.
pub fn quantile_ms(sorted_us: &[u64], q: f64) -> f64 {
    let at = (sorted_us.len().saturating_sub(1) as f64 * q) as usize;
    sorted_us.get(at).map_or(f64::NAN, |us| *us as f64 / 1000.0)
}

/// Reads a number from an environment variable, or returns the default if it is unset.
///
/// # Panics
/// If the value is not a number.
pub fn number_from_env(name: &str, default: u64) -> u64 {
    let given = std::env::var(name).ok();
    given.map_or(default, |given| {
        given
            .parse()
            .unwrap_or_else(|_| panic!("invalid value for {name}: expected an unsigned integer"))
    })
}

/// Pins the node processes to the first CPU core and the benchmark process to the remaining cores.
/// Prints whether pinning succeeded. Without pinning, the load generator would compete with the
/// nodes for CPU time, which would distort the results.
pub fn pin_to_separate_cores(nodes: &[u32]) {
    let pin = |cores: &str, pid: u32| {
        let pinned = Command::new("taskset").args(["-acp", cores, &pid.to_string()]).output();
        pinned.is_ok_and(|output| output.status.success())
    };
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let others = format!("1-{}", cores - 1);
    let apart =
        cores > 1 && nodes.iter().all(|pid| pin("0", *pid)) && pin(&others, std::process::id());
    match apart {
        true => println!("the nodes use one core, and this process uses the other {}", cores - 1),
        false => println!("nodes and this process share the cores"),
    }
}

/// Returns the CPU time that a process has used so far, in microseconds.
///
/// # Panics
/// If the process has exited.
pub fn cpu_us(pid: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .expect("failed to read the process statistics from /proc");
    // Fields 14 and 15, which follow the command name, are user and system time.
    let after_name = stat
        .rsplit_once(')')
        .expect("invalid /proc stat line: expected the command name in parentheses")
        .1;
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    ticks_to_us(fields[11]) + ticks_to_us(fields[12])
}

/// Returns the CPU time that all processes on the machine have used, in microseconds.
///
/// # Panics
/// If `/proc` is unavailable.
pub fn machine_cpu_us() -> u64 {
    let stat = std::fs::read_to_string("/proc/stat").expect("failed to read /proc/stat");
    let fields: Vec<&str> = stat.lines().next().unwrap_or_default().split_whitespace().collect();
    // Sum user, nice, system, irq and softirq time, skipping idle and iowait.
    [1, 2, 3, 6, 7].into_iter().map(|at| ticks_to_us(fields[at])).sum()
}

/// Converts a count of 10 ms ticks to microseconds.
fn ticks_to_us(text: &str) -> u64 {
    text.parse::<u64>().expect("failed to parse the tick count") * 10_000
}

/// Describes the machine's hardware and current load average.
pub fn describe_machine() -> String {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let (cpu, memory) = (read("/proc/cpuinfo"), read("/proc/meminfo"));
    let after = |text: &str, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name));
        line.and_then(|line| Some(line.split_once(':')?.1.trim().to_owned())).unwrap_or_default()
    };
    let kib = after(&memory, "MemTotal");
    let kib: u64 = kib.split(' ').next().and_then(|kib| kib.parse().ok()).unwrap_or(0);
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let load = read("/proc/loadavg");
    let load: Vec<&str> = load.split(' ').take(3).collect();
    format!(
        "{cores} cores ({}), {} GiB of memory, load average {}",
        after(&cpu, "model name"),
        kib >> 20,
        load.join(" "),
    )
}
