//! Measures nodes whose data is much larger than their caches. Keys have 16 bytes and values 100.
//!
//! The `crash` scenario runs only if it is named, and takes its value size from
//! `KVD_BENCH_VALUE_BYTES`.

pub(crate) mod churn;
pub(crate) mod uncached;
pub(crate) mod workload;

use crate::measure::{
    Build, CONCURRENCY, KEYSPACE_KINDS, ResourceUsage, disk_bytes, print_header, settle,
};
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tests::faults::{Delays, Shim};
use tests::host::number_from_env;
use tests::process::{Cluster, Node, read_memory_usage_kib, run_ok, spawn_kvctl};
use workload::{DATA_FILES, DATABASE_FILES, DataSet, evict, measure_rate, restart, scale_down};

const MIB: u64 = 1 << 20;

/// The timeout for reclaiming disk space. The benchmark reports the elapsed time.
const RECLAIM_TIME: Duration = Duration::from_secs(600);

/// The number of overwrites between two merges into the database, as a percentage of the keys. A
/// merge starts at 50%, but some keys are overwritten twice. A shorter measurement would either
/// omit the merge or divide its cost among too few puts.
const MERGE_CYCLE_PERCENT: u64 = 55;

/// The rate of the overwrites that do not run at full speed, per second.
const MODERATE_RATE: u64 = 2000;

/// Creates an empty linearizable keyspace, whose lease scans must not force merges.
const CREATE_LOCKS: [&str; 7] =
    ["keyspaces", "create", "locks", "--mode", "linearizable", "--n", "1"];

type Scenario = fn(&Bench);

const SCENARIOS: [(&str, Scenario); 6] = [
    ("cold", Bench::cold_requests),
    ("anti-entropy", Bench::anti_entropy),
    ("overwrites", Bench::overwrites),
    ("transfers", Bench::transfers),
    ("replicas", Bench::replicas),
    ("crash", Bench::crash),
];

pub(crate) fn run() {
    let filter = std::env::var("KVD_BENCH_SCENARIO").unwrap_or_default();
    let keys = number_from_env("KVD_BENCH_KEYS", 250_000);
    print_header("Workload | Build | Result");
    for (name, scenario) in SCENARIOS {
        if name.contains(&filter) && (name != "crash" || filter == name) {
            Build::list().into_iter().for_each(|build| scenario(&Bench { build, keys }));
        }
    }
}

struct Bench {
    build: Build,
    keys: u64,
}

fn kvctl(cluster: &Cluster, args: &[&str]) {
    run_ok(cluster.kvctl(args));
}

/// Runs `work`, and returns its duration and the resources that the nodes used.
fn measure(cluster: &Cluster, work: impl FnOnce()) -> (Duration, ResourceUsage) {
    let (before, began) = (ResourceUsage::from_cluster(cluster), Instant::now());
    work();
    let after = ResourceUsage::from_cluster(cluster);
    let usage = ResourceUsage {
        cpu_us: after.cpu_us - before.cpu_us,
        written_bytes: after.written_bytes - before.written_bytes,
        read_bytes: after.read_bytes - before.read_bytes,
    };
    (began.elapsed(), usage)
}

/// Runs `work` on this thread, while another thread calls `background` in a loop.
fn run_beside<T>(background: impl Fn() + Sync, work: impl FnOnce() -> T) -> T {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                background();
            }
        });
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        is_done.store(true, Ordering::Relaxed);
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn peak_memory_mib(node: &Node) -> u64 {
    read_memory_usage_kib(node.pid()).1 / 1024
}

impl Bench {
    fn print(&self, workload: impl Display, result: impl Display) {
        println!("| {workload} | {} | {result} |", self.build.name);
    }

    fn configure(&self, node: &mut Node) {
        node.program = Some(self.build.program.clone());
        node.cache_mib = 256; // the default
    }

    /// Starts a cluster with a last-write-wins keyspace that every node replicates.
    fn start(&self, nodes: usize, data: DataSet<'_>, flags: &[&str]) -> Cluster {
        let cluster = Cluster::start_with(nodes, |node| self.configure(node));
        let n = nodes.to_string();
        let create = ["keyspaces", "create", data.keyspace, "--conflicts", "newest", "--n", &n];
        kvctl(&cluster, &[&create, flags].concat());
        cluster
    }

    fn start_loaded(&self, nodes: usize) -> (Cluster, DataSet<'static>) {
        let data = DataSet::new("data", self.keys);
        let cluster = self.start(nodes, data, &[]);
        data.load(&cluster);
        settle(&cluster);
        (cluster, data)
    }

    fn cold_requests(&self) {
        for (keyspace, flags) in KEYSPACE_KINDS {
            let mut cluster = self.build.start_cluster();
            kvctl(&cluster, &[&["keyspaces", "create", keyspace][..], &flags].concat());
            let data = DataSet::new(keyspace, self.keys.min(150_000));
            data.load(&cluster);
            let shim = Shim::build(cluster.dir());
            let env = shim.adjustable_delays_env();
            restart(&mut cluster, |node| (node.cache_mib, node.env) = (1, env.clone()));
            settle(&cluster);
            shim.set_delays(Delays { read_ms: 2, ..Delays::default() });
            let clients = [0, 1, 2].map(|position| cluster.client(position));
            let kv = |random: u64| clients[(random >> 32) as usize % clients.len()].kv();
            let get = async |random| kv(random).get(data.get(random % data.keys)).await.is_ok();
            let put = async |random| kv(random).put(data.put(random % data.keys)).await.is_ok();
            let evict = || {
                evict(&cluster.nodes);
                std::thread::sleep(Duration::from_millis(100));
            };
            let (both, time) = ([1, CONCURRENCY as u64], Duration::from_secs(4));
            let rates = run_beside(evict, || {
                [
                    ("gets", both.map(|clients| measure_rate(&cluster, clients, time, get))),
                    ("puts", both.map(|clients| measure_rate(&cluster, clients, time, put))),
                ]
            });
            for (requests, [one, many]) in rates {
                self.print(
                    format_args!("Uncached {requests}, {keyspace}, 2 ms per disk read"),
                    format_args!("{many:.0}/s, {:.1} times one client", many / one),
                );
            }
        }
    }

    fn anti_entropy(&self) {
        const ROUNDS: u64 = 5;
        let data = DataSet { groups: 50, ..DataSet::new("data", 50_000) };
        let mut cluster = self.start(2, data, &["--group-by", "/"]);
        data.load(&cluster);
        restart(&mut cluster, |node| node.cache_mib = 1);
        settle(&cluster);
        let index = disk_bytes(&cluster.nodes, &DATABASE_FILES);
        // One key in each leaf keeps changing. Those keys stay in the memtable, so the puts read
        // nothing.
        let client = cluster.client(0);
        let put = async |random| client.kv().put(data.put(random % data.groups)).await.is_ok();
        let write = || _ = measure_rate(&cluster, 16, Duration::from_millis(100), put);
        let (_, usage) = run_beside(write, || {
            measure(&cluster, || {
                for _ in 0..ROUNDS {
                    kvctl(&cluster, &["repair", "start", "--node", "n1"]);
                    std::thread::sleep(Duration::from_secs(4));
                }
            })
        });
        let percent = 100.0 * usage.read_bytes as f64 / (ROUNDS * index) as f64;
        self.print(
            "Anti-entropy round under writes",
            format_args!("reads {percent:.1}% of the index"),
        );
    }

    /// Prints the cost of overwrites over one merge cycle.
    fn measure_overwrites(
        &self,
        cluster: &Cluster,
        data: DataSet<'_>,
        per_second: Option<u64>,
        conditions: &str,
    ) {
        let count = data.keys * MERGE_CYCLE_PERCENT / 100;
        let (mut report, mut took) = Default::default();
        let (_, usage) = measure(cluster, || {
            (took, _) = measure(cluster, || report = data.overwrite(cluster, count, per_second));
            settle(cluster);
        });
        self.print(
            format_args!("{:.0} overwrites/s, {conditions}", count as f64 / took.as_secs_f64()),
            format_args!(
                "{} B written per put, {} failed, slowest {} ms, peak memory {} MiB",
                usage.written_bytes / count / cluster.nodes.len() as u64,
                report.failed_puts,
                report.slowest.as_millis(),
                peak_memory_mib(&cluster.nodes[0]),
            ),
        );
    }

    fn overwrites(&self) {
        let (mut cluster, data) = self.start_loaded(1);
        kvctl(&cluster, &CREATE_LOCKS);
        let default_env = cluster.nodes[0].env.clone();
        restart(&mut cluster, scale_down);
        self.measure_overwrites(&cluster, data, None, "scaled, at full speed");
        restart(&mut cluster, |node| {
            self.configure(node);
            node.env.clone_from(&default_env);
        });
        self.measure_overwrites(&cluster, data, Some(MODERATE_RATE), "default memory");
    }

    fn transfers(&self) {
        let (mut cluster, data) = self.start_loaded(1);
        let size = |cluster: &Cluster| disk_bytes(&cluster.nodes[..1], &DATA_FILES);
        let database = disk_bytes(&cluster.nodes, &DATABASE_FILES) / data.keys;
        self.print(
            "Disk use per key",
            format_args!("{database} B, or {} B with the log", size(&cluster) / data.keys),
        );

        kvctl(&cluster, &["keyspaces", "create", "tiny", "--n", "1"]);
        DataSet::new("tiny", 1).load(&cluster);
        settle(&cluster);
        let (took, usage) = measure(&cluster, || kvctl(&cluster, &["dump", "-k", "tiny"]));
        let result = format!("{} ms, {} kB read", took.as_millis(), usage.read_bytes / 1000);
        self.print("Dump of a one-key keyspace", result);

        let backups = cluster.dir().join("backups").display().to_string();
        for kind in ["Full", "Incremental"] {
            let (began, mut peak_kib) = (Instant::now(), 0);
            let mut backup =
                spawn_kvctl(cluster.kvctl(&["backup", "create", &backups, "--timeout", "60s"]));
            while backup.try_wait().unwrap().is_none() {
                let status = std::fs::read_to_string(format!("/proc/{}/status", backup.id()));
                let peak = |line: &str| {
                    line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse().ok()
                };
                peak_kib = status.unwrap_or_default().lines().find_map(peak).unwrap_or(peak_kib);
                std::thread::sleep(Duration::from_millis(10));
            }
            assert!(backup.wait().unwrap().success());
            let rate = data.keys as f64 / began.elapsed().as_secs_f64();
            self.print(
                format_args!("{kind} backup"),
                format_args!("{rate:.0} keys/s, {} MiB in kvctl", peak_kib / 1024),
            );
        }

        let mut new = Node::new(cluster.dir(), "n2");
        self.configure(&mut new);
        new.start();
        let (member, before) = (format!("n2={}", new.address), size(&cluster));
        cluster.nodes.push(new);
        let (took, usage) =
            measure(&cluster, || kvctl(&cluster, &["nodes", "add", &member, "--yes"]));
        self.print_transfer("Join", data.keys / 2, took, usage);
        let print_size = |workload: &str, before: u64, goal: u64| {
            let began = Instant::now();
            while size(&cluster) > goal && began.elapsed() < RECLAIM_TIME {
                std::thread::sleep(Duration::from_secs(1));
            }
            let (before, after) = (before / MIB, size(&cluster) / MIB);
            self.print(
                workload,
                format_args!("from {before} to {after} MiB in {:.0?}", began.elapsed()),
            );
        };
        // An empty node has up to three log segments.
        print_size("Disk use after giving away half of the keys", before, before / 2 + 48 * MIB);
        let before = size(&cluster);
        kvctl(&cluster, &["keyspaces", "truncate", data.keyspace, "--yes", "--force=data-loss"]);
        print_size("Disk use after a truncation", before, 64 * MIB);
    }

    fn print_transfer(&self, workload: &str, keys: u64, took: Duration, usage: ResourceUsage) {
        let (cpu_us, rate) = (usage.cpu_us as f64 / keys as f64, keys as f64 / took.as_secs_f64());
        self.print(workload, format_args!("{cpu_us:.1} µs of CPU time per key, {rate:.0} keys/s"));
    }

    fn replicas(&self) {
        let (mut cluster, data) = self.start_loaded(2);
        cluster.nodes[1].kill();
        std::fs::remove_dir_all(cluster.nodes[1].data_dir.join("store")).unwrap();
        cluster.nodes[1].start();
        let wait = ["check", "--wait", "--timeout", "2h"];
        let (took, usage) = measure(&cluster, || _ = run_ok(cluster.kvctl_via(1, &wait)));
        self.print_transfer("Refill of a wiped node", data.keys, took, usage);
        restart(&mut cluster, |node| {
            scale_down(node);
            node.env.push(("KVD_REPAIR_EVERY", "1m".into()));
        });
        kvctl(&cluster, &CREATE_LOCKS);
        let conditions = "scaled, anti-entropy every minute";
        self.measure_overwrites(&cluster, data, Some(MODERATE_RATE), conditions);
    }

    /// Loads a scaled node, kills it, and verifies every key.
    fn crash(&self) {
        let value_bytes = number_from_env("KVD_BENCH_VALUE_BYTES", 100) as usize;
        let data = DataSet { value_bytes, ..DataSet::new("data", self.keys) };
        let mut cluster = self.start(1, data, &[]);
        restart(&mut cluster, scale_down);
        let (took, usage) = measure(&cluster, || data.load(&cluster));
        let result = format!(
            "{took:.0?}, {} B written per put, {} MiB on disk, peak memory {} MiB",
            usage.written_bytes / data.keys,
            disk_bytes(&cluster.nodes, &DATA_FILES) / MIB,
            peak_memory_mib(&cluster.nodes[0]),
        );
        self.print(format_args!("Load of {} values of {value_bytes} B, scaled", data.keys), result);
        cluster.nodes[0].kill();
        evict(&cluster.nodes);
        let began = Instant::now();
        cluster.nodes[0].start();
        self.print("Restart after a kill", format_args!("{:.1?}", began.elapsed()));
        cluster.wait_until_up(0, &["n1"]);
        let (took, _) = measure(&cluster, || data.verify(&cluster));
        let memory = peak_memory_mib(&cluster.nodes[0]);
        self.print(
            "Verification of every key",
            format_args!("{took:.0?}, peak memory {memory} MiB"),
        );
    }
}
