//! Produces the tables and the chart in docs/reference/performance.md. All keyspaces have N=3, R=2
//! and W=2.
//!
//! `cargo build --release --workspace && cargo bench --workspace --bench performance [-- SECTION...]`
//!
//! Without arguments, all [`SECTIONS`] run. `redis` needs `redis-benchmark`, and `hot-key` needs
//! `redis-server`. The comparisons include etcd and Redis Cluster if they are installed. `sick-node`
//! needs root, `nft` and Python.
//!
//! Workloads that are compared with each other alternate in short rounds, because the speed of a
//! shared machine varies within seconds. CPU times are totals for all servers.
//!
//! | Variable | Meaning | Default |
//! |---|---|---|
//! | `KVD_BENCH_SECONDS` | Number of one-second rounds per row in the sections that alternate workloads | 5 |
//! | `KVD_BENCH_BESIDE` | Other kvd binaries for `comparison`, `keyspaces`, `multicore`, `density` and `uncached`, separated by colons | None |
//! | `KVD_BENCH_FAULT` | Limits `sick-node` to the faults whose name contains this text | All |
//! | `KVD_BENCH_ROWS` | Number of rows in `bulk` | 50000 |
//! | `KVD_BENCH_KEYS` | Approximate number of keys in `data-size`, `density` and `uncached` | 250000 |
//! | `KVD_BENCH_SCENARIO` | Limits `multicore` and `density` to the scenarios whose name contains this text | All |
//! | `KVD_BENCH_MINUTES` | Duration of `churn`, and of the `tombstones` scenario of `multicore` | 3 |
//! | `KVD_BENCH_GRACE_SECONDS` | Tombstone grace period in that scenario | 8 |
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

mod bulk;
mod chart;
mod comparison;
mod connection;
mod data_size;
mod density;
mod hot_key;
mod load;
mod many_clients;
mod measure;
mod multicore;
mod open_loop;
mod redis;
mod regions;
mod servers;
mod sick_node;

use std::process::ExitCode;
use std::time::Instant;
use tests::host::describe_machine;
use tests::requirements::{NETWORK, PRELOAD, declare_requirements};

const SECTIONS: [(&str, fn()); 15] = [
    ("comparison", comparison::compare_stores),
    ("keyspaces", comparison::compare_keyspace_kinds),
    ("redis", redis::run),
    ("redis-hashes", redis::run_hashes),
    ("hot-key", hot_key::run),
    ("bulk", bulk::run),
    ("multicore", multicore::run),
    ("sick-node", sick_node::run),
    ("many-clients", many_clients::run),
    ("noisy-neighbors", many_clients::run_noisy_neighbors),
    ("regions", regions::run),
    ("data-size", data_size::run),
    ("density", density::run),
    ("uncached", density::uncached::run),
    ("churn", density::churn::run),
];

fn main() -> ExitCode {
    // Cargo passes `--bench` to every benchmark.
    let requested = Vec::from_iter(std::env::args().skip(1).filter(|arg| arg != "--bench"));
    let names = SECTIONS.map(|(name, _)| name);
    if let Some(unknown) = requested.iter().find(|arg| !names.contains(&arg.as_str())) {
        eprintln!("unknown section {unknown:?}: expected one of {}", names.join(", "));
        return ExitCode::from(2);
    }
    declare_requirements(&[NETWORK, PRELOAD]);
    println!("{}", describe_machine());
    for (name, run) in SECTIONS {
        if requested.is_empty() || requested.iter().any(|arg| arg == name) {
            println!("\n## {name}");
            let started = Instant::now();
            run();
            eprintln!("\n{name} took {:.0?}", started.elapsed());
        }
    }
    ExitCode::SUCCESS
}
