//! What the benchmarks share: keys, a fill, measuring in turns, quantiles, and a line about the machine.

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
use tests::process::{Cluster, binary, ok};
use tests::random_bytes;

pub use tests::process::memory_kib;

/// Puts of a fill that are under way at once.
const FILL_AT_ONCE: usize = 64;

/// A fill goes as fast as the disks do: a put may have to wait for them.
const FILL_TIMEOUT_MS: u32 = 60_000;

/// The key of this number.
pub fn key(i: u64) -> Bytes {
    format!("user:{i:019}").into()
}

/// Puts keys anew, each with so many bytes that no compression makes fewer.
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
                    kv.put(put).await.expect("a put of the fill");
                }
            })
        };
        for worker in (0..FILL_AT_ONCE).map(worker).collect::<Vec<_>>() {
            worker.await.expect("a worker of the fill ends by itself");
        }
    });
}

/// What the processes of all nodes have used so far.
#[derive(Clone, Copy, Default)]
pub struct Used {
    /// Processor time, microseconds.
    pub cpu_us: u64,
    /// Bytes they had written to a disk, or will have.
    pub written_bytes: u64,
    /// Bytes they had read from a disk, and not from the system's cache.
    pub read_bytes: u64,
}

impl Used {
    /// By the nodes of a cluster.
    ///
    /// # Panics
    /// If the operating system does not tell.
    pub fn by(cluster: &Cluster) -> Self {
        let mut sum = Self::default();
        for pid in cluster.nodes.iter().map(tests::process::Node::pid) {
            let io = std::fs::read_to_string(format!("/proc/{pid}/io")).expect("it runs");
            let bytes = |name: &str| {
                let bytes =
                    io.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
                bytes.expect("a number of bytes")
            };
            sum.written_bytes += bytes("write_bytes: ");
            sum.read_bytes += bytes("read_bytes: ");
            sum.cpu_us += cpu_us(pid);
        }
        sum
    }
}

/// A line of a benchmark's table, while it is measured. Two that are compared take turns: the speed of a shared
/// machine changes by a third within seconds. What nodes do between their turns counts too, less what idle ones use.
pub struct Line<'a> {
    cluster: &'a Cluster,
    before: Used,
    began: Instant,
    idle_us_a_second: f64,
    took: Duration,
    keys: u64,
    latencies_us: Vec<u64>,
}

impl<'a> Line<'a> {
    /// The head of the table.
    pub const HEAD: &'static str = "                              a second    p99 ms    max ms    CPU us written B    read B  most MiB";

    /// Begins to count what these nodes use.
    pub fn begin(cluster: &'a Cluster) -> Self {
        Self {
            cluster,
            before: Used::by(cluster),
            began: Instant::now(),
            idle_us_a_second: 0.0,
            took: Duration::ZERO,
            keys: 0,
            latencies_us: Vec::new(),
        }
    }

    /// The same of two clusters that are to take turns, once they have done what they put off.
    pub fn begin_both(both: [&'a Cluster; 2]) -> [Self; 2] {
        const WATCHED: Duration = Duration::from_secs(5);
        both.into_iter().for_each(settle);
        let before = both.map(|cluster| (cluster, Used::by(cluster).cpu_us));
        std::thread::sleep(WATCHED);
        let [one, other] = before.map(|(cluster, before)| Used::by(cluster).cpu_us - before);
        // The less: one may have made a checkpoint.
        let idle_us_a_second = one.min(other) as f64 / WATCHED.as_secs_f64();
        both.map(|cluster| Self { idle_us_a_second, ..Self::begin(cluster) })
    }

    /// Prints that of a tenth of the keys, that of all, and the ratio of their processor time. What they put off is
    /// done first, and counts.
    pub fn print_both([few, many]: [Self; 2], what: &str) {
        [few.cluster, many.cluster].into_iter().for_each(settle);
        let few = few.print(&format!("{what}, among a tenth"));
        println!("    {:.2} times", many.print(&format!("{what}, among all")) / few);
    }

    /// Has so many `keys` put or read by `work`, which returns how long each request took, microseconds.
    pub fn turn(&mut self, keys: u64, work: impl FnOnce() -> Vec<u64>) {
        let started = Instant::now();
        self.latencies_us.extend(work());
        self.took += started.elapsed();
        self.keys += keys;
    }

    /// Prints it; returns the processor time for a key, microseconds.
    pub fn print(mut self, what: &str) -> f64 {
        let (before, after, keys) = (self.before, Used::by(self.cluster), self.keys);
        let idle_us = self.idle_us_a_second * (self.began.elapsed() - self.took).as_secs_f64();
        let cpu_us = ((after.cpu_us - before.cpu_us) as f64 - idle_us) / keys as f64;
        let kib = self.cluster.nodes.iter().map(|node| memory_kib(node.pid()).1).max();
        self.latencies_us.sort_unstable();
        println!(
            "{what:<28} {:>9.0} {:>9.1} {:>9.1} {cpu_us:>9.1} {:>9} {:>9} {:>9}",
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

/// Has the nodes do what they put off, and waits for a second in which they hardly work, two minutes at most.
pub fn settle(cluster: &Cluster) {
    const QUIET_US: u64 = 50_000;
    ok(cluster.kvctl(&["gc", "run"])); // it begins with a checkpoint, and has all runs merged
    for _ in 0..120 {
        let before = Used::by(cluster).cpu_us;
        std::thread::sleep(Duration::from_secs(1));
        if Used::by(cluster).cpu_us - before <= QUIET_US {
            return;
        }
    }
    println!("the nodes are still busy after two minutes");
}

/// Reads the nodes' files whose names have this prefix, so that the system has them in memory as far as there is room: they
/// may have been evicted since they were written, and then a request would be a measure of the disk.
///
/// # Panics
/// If it cannot be read.
pub fn warm(cluster: &Cluster, prefix: &str) {
    let mut piece = vec![0; 2 << 20];
    for mut file in files(cluster, prefix) {
        // As nodes do, or what is written there later costs more.
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random).expect("it is a file");
        while file.read(&mut piece).expect("a file of the store is read") > 0 {}
    }
}

/// Takes the nodes' files out of the system's memory.
///
/// # Panics
/// If the system refuses.
pub fn evict(cluster: &Cluster) {
    for file in files(cluster, "") {
        file.sync_data().expect("a file of the store is synced"); // dirty pages would stay
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("it is a file");
    }
}

fn files(cluster: &Cluster, prefix: &str) -> impl Iterator<Item = File> {
    let stores = cluster.nodes.iter().map(|node| std::fs::read_dir(node.data_dir.join("store")));
    let files = stores.flat_map(|store| store.expect("a node has a store").flatten());
    let files = files.filter(move |file| file.file_name().to_string_lossy().starts_with(prefix));
    files.filter_map(|file| File::open(file.path()).ok())
}

/// This build of kvd, and those that `KVD_BENCH_BESIDE` names.
pub fn programs() -> Vec<PathBuf> {
    let beside = std::env::var_os("KVD_BENCH_BESIDE");
    [binary("kvd")].into_iter().chain(beside.iter().flat_map(std::env::split_paths)).collect()
}

/// In milliseconds, what a share `q` (0 to 1) of these did not exceed: microseconds, sorted. Not a
/// number if there are none.
pub fn quantile_ms(sorted_us: &[u64], q: f64) -> f64 {
    let at = (sorted_us.len().saturating_sub(1) as f64 * q) as usize;
    sorted_us.get(at).map_or(f64::NAN, |us| *us as f64 / 1000.0)
}

/// A number that the environment gives, or else this one.
///
/// # Panics
/// If it is none.
pub fn number_from_env(name: &str, or: u64) -> u64 {
    let given = std::env::var(name).ok();
    given.map_or(or, |given| given.parse().unwrap_or_else(|_| panic!("{name} is not a number")))
}

/// Nodes on the first core, this process on the others: else what it does would be taken from what
/// they can do, and it would see its own delays. Where that cannot be it says so.
pub fn keep_apart(nodes: &[u32]) {
    let pin = |cores: &str, pid: u32| {
        let pinned = Command::new("taskset").args(["-acp", cores, &pid.to_string()]).output();
        pinned.is_ok_and(|output| output.status.success())
    };
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let others = format!("1-{}", cores - 1);
    let apart =
        cores > 1 && nodes.iter().all(|pid| pin("0", *pid)) && pin(&others, std::process::id());
    match apart {
        true => println!("nodes have one core, this process the other {}", cores - 1),
        false => println!("nodes and this process share the cores"),
    }
}

/// Microseconds of processor time that a process has used so far.
///
/// # Panics
/// If it has ended.
pub fn cpu_us(pid: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("it runs");
    // After the command's name: field 14 and 15 are user and system time.
    let after_name = stat.rsplit_once(')').expect("a name in brackets").1;
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    ticks(fields[11]) + ticks(fields[12])
}

/// The same of all processes of the machine together.
///
/// # Panics
/// Where there is no `/proc`.
pub fn cpu_us_of_all() -> u64 {
    let stat = std::fs::read_to_string("/proc/stat").expect("Linux");
    let fields: Vec<&str> = stat.lines().next().unwrap_or_default().split_whitespace().collect();
    // user, nice, system; after idle and waiting: interrupts.
    [1, 2, 3, 6, 7].into_iter().map(|at| ticks(fields[at])).sum()
}

/// Ticks of 10 ms, in microseconds.
fn ticks(text: &str) -> u64 {
    text.parse::<u64>().expect("a number of ticks") * 10_000
}

/// What figures were measured on, and what else that had to do.
pub fn machine() -> String {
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
