//! Measures `kvctl dump` and adding a fourth node when the data is on disk and not cached, at N=3
//! with 1 KiB values.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench cold`
//!
//! | Variable | Meaning | Default |
//! |---|---|---|
//! | `KVD_BENCH_KEYS` | Number of values | 600000 |
//! | `KVD_BENCH_CGROUP` | Directory of a cgroup that limits the total memory of all nodes | None, so data stays cached once read |
//! | `KVD_BENCH_BESIDE` | Other kvd builds to measure, separated by colons | None |
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use measure::{ResourceUsage, describe_machine, evict, fill, number_from_env, programs, settle};
use std::path::Path;
use std::time::Instant;
use tests::process::{Cluster, Node, run_ok};
use tests::topology::set_transfer_rate_limit;

const VALUE_BYTES: usize = 1024;

/// Starts a node and moves it into the cgroup, if one is configured.
fn start_in_cgroup(node: &mut Node) {
    node.start();
    if let Some(group) = std::env::var_os("KVD_BENCH_CGROUP") {
        std::fs::write(Path::new(&group).join("cgroup.procs"), node.pid().to_string()).unwrap();
    }
}

/// Times a kvctl command with a cold cache, prints one table row, and returns the command's output.
fn measure_kvctl_command(cluster: &Cluster, label: &str, args: &[&str]) -> Vec<u8> {
    evict(cluster);
    let (before, started) = (ResourceUsage::from_cluster(cluster), Instant::now());
    let output = run_ok(cluster.kvctl(args));
    let (took, after) = (started.elapsed(), ResourceUsage::from_cluster(cluster));
    println!(
        "  {label:<6} {:>6.1} s {:>6.1} s of CPU {:>6} MiB read",
        took.as_secs_f64(),
        (after.cpu_us - before.cpu_us) as f64 / 1e6,
        (after.read_bytes - before.read_bytes) >> 20,
    );
    output
}

fn main() {
    let keys = number_from_env("KVD_BENCH_KEYS", 600_000);
    println!("{}\n", describe_machine());
    for program in programs() {
        println!("{}", program.display());
        let prepare = |node: &mut Node| {
            (node.program, node.cache_mib) = (Some(program.clone()), 16);
            node.env.push(("KVD_WRITE_BUFFER_MIB", "8".into()));
        };
        let mut cluster = Cluster::start_with(3, prepare);
        fill(&cluster, &[0, 1, 2].map(|at| cluster.client(at)), 0..keys, VALUE_BYTES);
        for node in &mut cluster.nodes {
            node.stop(); // memory allocated earlier would not be charged to the cgroup
            start_in_cgroup(node);
        }
        (0..3).for_each(|at| cluster.wait_until_up(at, &["n1", "n2", "n3"]));
        settle(&cluster);
        let rows = measure_kvctl_command(&cluster, "dump", &["dump", "--timeout", "60s"]);
        assert_eq!(rows.split_inclusive(|byte| *byte == b'\n').count() as u64, keys);

        set_transfer_rate_limit(&cluster, &cluster.client(0), 0); // no rate limit
        let mut node = Node::new(cluster.dir(), "n4");
        prepare(&mut node);
        start_in_cgroup(&mut node);
        let member = format!("n4={}", node.address);
        cluster.nodes.push(node);
        measure_kvctl_command(&cluster, "join", &["nodes", "add", &member, "--yes"]);
    }
}
