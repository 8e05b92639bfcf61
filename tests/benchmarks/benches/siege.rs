//! Measures the effect of abusive traffic on normal clients. Three nodes serve a steady load, half
//! of it over HTTP. Each kind of attack is applied separately, and then all kinds are applied
//! together.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench siege`
//!
//! Attacker threads run at the lowest scheduling priority so that, like remote attackers, they do
//! not compete with the nodes for CPU time. `KVD_BENCH_APART=1` pins the nodes to one core and all
//! other threads to the remaining cores. In that mode, the nodes compete with each other once their
//! core is saturated. Compare figures only within one run.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use measure::{cpu_us, machine_cpu_us, number_from_env, pin_to_separate_cores};
use rustix::process::setpriority_process;
use std::time::Duration;
use tests::load::{Load, LoadOptions, Summary};
use tests::process::{Cluster, assign_own_address};
use tests::siege::{ATTACKS, Attack, Siege, record_traffic};

/// The highest nice value, which gives the lowest scheduling priority.
const LOWEST_PRIORITY: i32 = 19;

fn main() {
    let seconds = |name, or| Duration::from_secs(number_from_env(name, or));
    let (each, all) = (seconds("KVD_BENCH_EACH_SECONDS", 10), seconds("KVD_BENCH_ALL_SECONDS", 60));
    let cluster = Cluster::start_with(3, assign_own_address);
    for via in 0..3 {
        cluster.wait_until_up(via, &["n1", "n2", "n3"]);
    }
    if number_from_env("KVD_BENCH_APART", 0) == 1 {
        pin_to_separate_cores(&cluster.nodes.iter().map(|node| node.pid()).collect::<Vec<_>>());
    }
    let (recorded, large) = record_traffic(&cluster);
    let addresses: Vec<String> = cluster.nodes.iter().map(|node| node.address.clone()).collect();
    println!(
        "{:<14} {:>7} {:>9} {:>9} {:>9} {:>9} {:>12} {:>9} {:>9}",
        "attack",
        "failed",
        "get p50",
        "get p99",
        "put p50",
        "put p99",
        "connections",
        "nodes",
        "machine"
    );
    let measure = |what: &str, attacks: &[Attack], time: Duration| {
        let all = LoadOptions::default();
        let options = LoadOptions { per_second: Some(200), http_sessions: all.sessions / 2, ..all };
        let load = Load::start(&cluster.nodes, options);
        let siege = (!attacks.is_empty()).then(|| {
            let begin = || {
                // On Linux this applies to the calling thread, and to the threads that it starts.
                setpriority_process(None, LOWEST_PRIORITY).unwrap();
                Siege::start(attacks, addresses.clone(), recorded.clone(), large.clone(), 7)
            };
            std::thread::scope(|scope| scope.spawn(begin).join().unwrap())
        });
        let cpu = || cluster.nodes.iter().map(|node| cpu_us(node.pid())).sum::<u64>();
        let (of_nodes, of_all) = (cpu(), machine_cpu_us());
        std::thread::sleep(time); // the measurement period
        let (of_nodes, of_all) = (cpu() - of_nodes, machine_cpu_us() - of_all);
        let connections = siege.as_ref().map_or(0, Siege::connections);
        let history = load.stop();
        drop(siege);
        let summary = Summary::from_history(&history);
        let failed = ["get", "put", "delete"].map(|kind| {
            let counts = summary.stats_for(kind);
            counts.failed + counts.indeterminate
        });
        let ms = |kind, part| summary.stats_for(kind).quantile_us(part) as f64 / 1000.0;
        let cores = |us: u64| us as f64 / time.as_micros() as f64;
        println!(
            "{what:<14} {:>7} {:>9.1} {:>9.1} {:>9.1} {:>9.1} {connections:>12} {:>9.2} {:>9.2}",
            failed.iter().sum::<usize>(),
            ms("get", 0.5),
            ms("get", 0.99),
            ms("put", 0.5),
            ms("put", 0.99),
            cores(of_nodes),
            cores(of_all),
        );
    };
    measure("warming up", &[], each);
    measure("none", &[], each);
    for attack in ATTACKS {
        measure(&format!("{attack:?}"), &[attack], each);
    }
    measure("none", &[], each);
    measure("all combined", &ATTACKS, all);
    measure("none", &[], each);
    let downs: usize = cluster.nodes.iter().map(|node| node.log().matches(" down: ").count()).sum();
    println!(
        "latencies in ms; cores used by the nodes and by the machine; nodes were reported down \
         {downs} times"
    );
}
