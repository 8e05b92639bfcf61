//! Compares the CPU time of builds on data that is much larger than a node's cache. Nearly every
//! request then reads a database page and verifies its checksum. The operating system caches the files.

use super::workload::{DATABASE_FILES, DataSet, measure_rate, restart, scale_down};
use super::{Bench, MIB, measure};
use crate::measure::{
    Build, CONCURRENCY, ROUND_DURATION, ResourceUsage, disk_bytes, print_header, round_count,
    settle,
};
use tests::host::number_from_env;
use tests::process::Cluster;

#[derive(Clone, Copy)]
enum Request {
    Get,
    GetAbsent,
    Put,
}

const REQUESTS: [(&str, Request); 3] =
    [("Get", Request::Get), ("Get of an absent key", Request::GetAbsent), ("Put", Request::Put)];

/// The totals of all rounds of one table row.
#[derive(Clone, Copy, Default)]
struct Totals {
    cpu_us: f64,
    requests: f64,
}

impl Totals {
    fn cpu_us_per_request(self) -> f64 {
        self.cpu_us / self.requests
    }
}

pub(crate) fn run() {
    let keys = number_from_env("KVD_BENCH_KEYS", 250_000);
    let data = DataSet::new("data", keys);
    let benches = Vec::from_iter(Build::list().into_iter().map(|build| Bench { build, keys }));

    print_header("Workload | Build | Result");
    let clusters = Vec::from_iter(benches.iter().map(|bench| start_scaled(bench, data)));

    for (label, request) in REQUESTS {
        let mut rows = vec![Totals::default(); clusters.len()];
        for _ in 0..round_count() {
            for (cluster, row) in clusters.iter().zip(&mut rows) {
                run_round(cluster, data, request, row);
            }
        }
        let last_us = rows.last().unwrap().cpu_us_per_request();
        for (bench, row) in benches.iter().zip(rows) {
            let cpu_us = row.cpu_us_per_request();
            let ratio = cpu_us / last_us;
            bench.print(label, format_args!("{cpu_us:.1} µs, {ratio:.3} times the last build"));
        }
    }
}

/// Loads three nodes and restarts them with a small cache. Prints how much the restart read.
fn start_scaled(bench: &Bench, data: DataSet<'_>) -> Cluster {
    let mut cluster = bench.start(3, data, &[]);
    data.load(&cluster);
    settle(&cluster);
    restart(&mut cluster, scale_down);

    let read_mib = ResourceUsage::from_cluster(&cluster).read_bytes as f64 / MIB as f64;
    let database_mib = disk_bytes(&cluster.nodes, &DATABASE_FILES) / MIB;
    bench.print("Restart", format_args!("reads {read_mib:.1} MiB; {database_mib} MiB of tables"));

    settle(&cluster);
    cluster
}

fn run_round(cluster: &Cluster, data: DataSet<'_>, request: Request, totals: &mut Totals) {
    let clients = [0, 1, 2].map(|position| cluster.client(position));
    let send = async |random: u64| {
        let mut kv = clients[(random >> 32) as usize % clients.len()].kv();
        let number = random % data.keys;
        match request {
            Request::Get => kv.get(data.get(number)).await.is_ok(),
            Request::GetAbsent => kv.get(data.get(data.keys + number)).await.is_ok(),
            Request::Put => kv.put(data.put(number)).await.is_ok(),
        }
    };

    let mut rate = 0.0;
    let (took, usage) =
        measure(cluster, || rate = measure_rate(cluster, CONCURRENCY as u64, ROUND_DURATION, send));
    totals.cpu_us += usage.cpu_us as f64;
    totals.requests += rate * took.as_secs_f64();
}
