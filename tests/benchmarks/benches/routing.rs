//! Measures how the cost of routed requests depends on the size of the cluster. kvctl generates the
//! load, so requests are routed by the client library.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench routing [-- SECTION]`
//!
//! | Section | Measurement |
//! |---|---|
//! | `requests` | CPU time and packets per put and get on 3 and 12 nodes, at equal load per node |
//! | `bulk` | CPU time per row of `kvctl load` and `kvctl dump` on 6 and 24 nodes |
//! | `large` | Latency of 1 MiB puts from 8 clients, compared with synced writes to a file |
//! | `weights` | Each node's share of the requests, with weights 1, 2 and 4 |
//!
//! `KVD_BENCH_ROWS` sets the number of rows in `bulk` (default 500,000).
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use measure::{ResourceUsage, describe_machine, machine_cpu_us, number_from_env, quantile_ms};
use proto::v1::GetClusterRequest;
use serde_json::Value;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};
use tests::process::{Cluster, run_ok};
use tests::topology::{parse_json_output, wait_until_all_up};

/// The number of alternating rounds per cluster.
const ROUNDS: usize = 3;

/// The number of keys that `kvctl bench` writes before it starts to measure.
const KEYS: &str = "500";

fn main() {
    let sections: [(&str, fn()); 4] = [
        ("requests", measure_requests),
        ("bulk", measure_bulk),
        ("large", measure_large_puts),
        ("weights", measure_weights),
    ];
    let selected: Vec<String> = std::env::args().skip(1).filter(|it| it != "--bench").collect();
    println!("{}", describe_machine());
    for (name, run) in sections {
        if selected.is_empty() || selected.iter().any(|it| it == name) {
            println!("\n{name}");
            run();
        }
    }
}

fn start_cluster(nodes: usize) -> Cluster {
    let cluster = Cluster::start(nodes);
    wait_until_all_up(&cluster);
    cluster
}

/// Runs `kvctl bench` and returns its report.
fn run_bench(cluster: &Cluster, args: &[&str]) -> Value {
    let args = [&["bench", "--keep", "-o", "json"], args].concat();
    parse_json_output(&run_ok(cluster.kvctl(&args)))["data"].take()
}

/// The resource usage of a cluster and of the machine, in total or per second.
#[derive(Clone, Copy)]
struct Counters {
    cpu_us: f64,
    machine_cpu_us: f64,
    packets: f64,
    data_packets: f64,
    requests: f64,
}

impl Counters {
    /// Subtracts the idle cost of the cluster.
    fn without(self, idle: Self) -> Self {
        Self {
            cpu_us: self.cpu_us - idle.cpu_us,
            packets: self.packets - idle.packets,
            data_packets: self.data_packets - idle.data_packets,
            ..self
        }
    }

    /// Returns the rates over `period`.
    fn sample_rates(cluster: &Cluster, period: Duration) -> Self {
        let read = || Self {
            cpu_us: ResourceUsage::from_cluster(cluster).cpu_us as f64,
            machine_cpu_us: machine_cpu_us() as f64,
            packets: count_loopback_packets() as f64,
            data_packets: count_data_packets() as f64,
            requests: 0.0,
        };
        let (began, before) = (Instant::now(), read());
        std::thread::sleep(period);
        let (seconds, after) = (began.elapsed().as_secs_f64(), read());
        Self {
            cpu_us: (after.cpu_us - before.cpu_us) / seconds,
            machine_cpu_us: (after.machine_cpu_us - before.machine_cpu_us) / seconds,
            packets: (after.packets - before.packets) / seconds,
            data_packets: (after.data_packets - before.data_packets) / seconds,
            requests: 0.0,
        }
    }
}

fn count_loopback_packets() -> u64 {
    let count = std::fs::read_to_string("/sys/class/net/lo/statistics/tx_packets").unwrap();
    count.trim().parse().unwrap()
}

/// Returns the number of TCP segments with a payload. At a low load, each carries one message.
fn count_data_packets() -> u64 {
    let table = std::fs::read_to_string("/proc/net/netstat").unwrap();
    let mut rows = table.lines().filter(|it| it.starts_with("TcpExt:")).map(str::split_whitespace);
    let mut counters = rows.next().unwrap().zip(rows.next().unwrap());
    counters.find(|(name, _)| *name == "TCPOrigDataSent").unwrap().1.parse().unwrap()
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn measure_requests() {
    let clusters = [3, 12].map(start_cluster);
    // New connections cause extra traffic, which must not count as idle cost.
    clusters.iter().for_each(|cluster| _ = sample_under_load(cluster, "put", 100));
    let cores = std::thread::available_parallelism().unwrap().get() as f64;
    println!("      nodes  requests/s  CPU us  packets  with data  machine CPU");
    // These rates keep two cores below 60% utilization with 12 nodes.
    for (mix, per_node) in [("put", 25), ("get", 70)] {
        let mut rounds = [Vec::new(), Vec::new()];
        for _ in 0..ROUNDS {
            for (cluster, rounds) in clusters.iter().zip(&mut rounds) {
                let idle = Counters::sample_rates(cluster, Duration::from_secs(3));
                rounds.push(
                    sample_under_load(cluster, mix, per_node * cluster.nodes.len()).without(idle),
                );
            }
        }
        let cpu_us = [0, 1].map(|at| {
            let median_of =
                |value: &dyn Fn(&Counters) -> f64| median(rounds[at].iter().map(value).collect());
            let cpu_us = median_of(&|it| it.cpu_us / it.requests);
            println!(
                "{mix}  {:>6}  {:>10.0}  {cpu_us:>6.0}  {:>7.1}  {:>9.1}  {:>10.0}%",
                clusters[at].nodes.len(),
                median_of(&|it| it.requests),
                median_of(&|it| it.packets / it.requests),
                median_of(&|it| it.data_packets / it.requests),
                median_of(&|it| it.machine_cpu_us) / cores / 1e4,
            );
            cpu_us
        });
        println!("{mix}: {:.2} times the CPU time", cpu_us[1] / cpu_us[0]);
    }
}

/// Returns the rates in the middle of a run, after kvctl has written the initial keys.
fn sample_under_load(cluster: &Cluster, mix: &str, rate: usize) -> Counters {
    let rate = rate.to_string();
    let args = [mix, "--keys", KEYS, "--rate", &rate, "--warm-up", "none", "--for", "6s"];
    std::thread::scope(|scope| {
        let report = scope.spawn(|| run_bench(cluster, &args));
        std::thread::sleep(Duration::from_millis(2500));
        let rates = Counters::sample_rates(cluster, Duration::from_secs(3));
        let requests = report.join().unwrap()["operations"][0]["per_second"].as_f64().unwrap();
        Counters { requests, ..rates }
    })
}

fn measure_bulk() {
    let rows = number_from_env("KVD_BENCH_ROWS", 500_000);
    let clusters = [6, 24].map(start_cluster);
    let idle = clusters.each_ref().map(|it| Counters::sample_rates(it, Duration::from_secs(4)));
    let file = clusters[0].dir().join("rows.jsonl").display().to_string();
    let row = |i: u64| format!("{{\"key\":\"user:{i:07}\",\"value\":\"{i:0100}\"}}\n");
    std::fs::write(&file, (0..rows).map(row).collect::<String>()).unwrap();
    println!("       nodes  rows/s  CPU us");
    for command in [&["load", &file, "--timeout", "60s"][..], &["dump", "--timeout", "60s"]] {
        let cpu_us = [0, 1].map(|at| {
            let cluster = &clusters[at];
            let (began, before) = (Instant::now(), ResourceUsage::from_cluster(cluster).cpu_us);
            run_ok(cluster.kvctl(command));
            let seconds = began.elapsed().as_secs_f64();
            let used = (ResourceUsage::from_cluster(cluster).cpu_us - before) as f64;
            let cpu_us = (used - idle[at].cpu_us * seconds) / rows as f64;
            let (name, nodes) = (command[0], cluster.nodes.len());
            println!("{name}  {nodes:>6}  {:>6.0}  {cpu_us:>6.1}", rows as f64 / seconds);
            measure::settle(cluster);
            cpu_us
        });
        println!("{}: {:.2} times the CPU time", command[0], cpu_us[1] / cpu_us[0]);
    }
}

fn measure_large_puts() {
    let cluster = start_cluster(3);
    let args = ["put", "--size", "1MiB", "--clients", "8", "--keys", "200", "--for", "10s"];
    println!("              per second  p50 ms  p99 ms  ratio");
    let print = |name: &str, rate: f64, p50: f64, p99: f64| {
        println!("{name:<12}  {rate:>10.0}  {p50:>6.1}  {p99:>6.1}  {:>5.1}", p99 / p50);
    };
    for _ in 0..ROUNDS {
        let puts = &run_bench(&cluster, &args)["operations"][0];
        let number = |name: &str| puts[name].as_f64().unwrap();
        print("kvd", number("per_second"), number("p50_us") / 1e3, number("p99_us") / 1e3);
    }
    let (period, dir) = (Duration::from_secs(5), cluster.dir());
    let mut latencies: Vec<u64> = std::thread::scope(|scope| {
        let writers = [0, 1, 2].map(|node| {
            scope.spawn(move || time_synced_writes(&dir.join(format!("probe-{node}")), period))
        });
        writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect()
    });
    latencies.sort_unstable();
    let rate = latencies.len() as f64 / 3.0 / period.as_secs_f64();
    print("disk alone", rate, quantile_ms(&latencies, 0.5), quantile_ms(&latencies, 0.99));
}

/// Writes and syncs 1 MiB at a time, as one node's WAL does. Returns the latencies in microseconds.
fn time_synced_writes(path: &std::path::Path, period: Duration) -> Vec<u64> {
    let (file, value) = (std::fs::File::create(path).unwrap(), tests::random_bytes(1 << 20));
    let until = Instant::now() + period;
    let write = |number: u64| {
        let began = Instant::now();
        file.write_all_at(&value, (number % 256) << 20).unwrap();
        file.sync_data().unwrap();
        (began < until).then(|| began.elapsed().as_micros() as u64)
    };
    (0..).map_while(write).collect()
}

fn measure_weights() {
    let weights = [1, 2, 4].repeat(3);
    let flag = weights.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let cluster = Cluster::start_blank(weights.len()).init_with(&["--weight", &flag]);
    wait_until_all_up(&cluster);
    run_bench(&cluster, &["a", "--distribution", "uniform", "--keys", "20000", "--for", "10s"]);
    let count_requests = |at: usize| {
        let view = cluster.block_on(cluster.client(at).call(GetClusterRequest::default(), None));
        let view = view.unwrap();
        let own = view.nodes.into_iter().find(|node| node.name == view.viewpoint).unwrap();
        own.stats.map(|stats| stats.gets + stats.puts).unwrap() as f64
    };
    let requests: Vec<f64> = (0..weights.len()).map(count_requests).collect();
    let per_weight = requests.iter().sum::<f64>() / f64::from(weights.iter().sum::<u32>());
    println!("weight  requests  deviation from the weight's share");
    for (weight, requests) in weights.into_iter().zip(requests) {
        let deviation = requests / (per_weight * f64::from(weight)) - 1.0;
        println!("{weight:>6}  {requests:>8}  {:>+.1}%", deviation * 100.0);
    }
}
