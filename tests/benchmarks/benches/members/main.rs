//! Measures how the cost of one node grows with the number of cluster members. One kvd process runs
//! among scripted peers, which live in this process and use the native link protocol over loopback.
//!
//! `cargo build --release --workspace && cargo bench --workspace --bench members`
//!
//! `KVD_BENCH_NODES` is a comma-separated list of cluster sizes, each at least 20, and defaults to
//! `100,1000,5000,20000`. Ratios are relative to the first size.
//!
//! The layout has three zones and N=3, and 1% of the members are down. Each size runs these phases,
//! and any failed request fails the benchmark:
//!
//! | Phase | Method |
//! |---|---|
//! | Idle | 20 s with an empty store, during the first anti-entropy rounds. Traffic counts link messages in both directions, without framing or TCP/IP headers. |
//! | Local keys | 32 clients overwrite and read keys that the daemon replicates, as token-routed clients do. |
//! | Quiet | One client alternates puts and gets of local keys, and records the longest latency. |
//! | Pushed change | The same client runs while a peer pushes a precomputed layout that adds a node, then the progress of the transition, and then its settlement. |
//! | Unknown layout | A peer sends a replica write that names another such layout, which the daemon must fetch before it responds. |
//! | Own change | The same client runs during `kvctl keyspaces create` and its settlement. |
//! | Monitoring | One `kvctl status` and one metrics scrape. |
//! | Remote keys | 32 clients write and read keys that the daemon does not replicate, so it dials their replicas on demand. |
//!
//! The peers share one layout history and one store, so the results say nothing about convergence.
//! They report progress on behalf of the members that are down, which would otherwise block
//! settlement. They start no probes or repairs, and no data is stored in the partitions that move.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

mod addresses;
mod layouts;
mod links;
mod load;
mod peers;
mod script;

use kvd_core::placement::history::History;
use layouts::Transition;
use load::Workload;
use peers::Peers;
use std::thread::sleep;
use std::time::{Duration, Instant};
use tests::host;
use tests::http::send_request;
use tests::process::{Cluster, read_memory_usage_kib, reserve_address, run_ok};

/// Time for the daemon to open its links and to learn the state of every member.
const WARM_UP: Duration = Duration::from_secs(10);
const IDLE_PERIOD: Duration = Duration::from_secs(20);
const QUIET_PERIOD: Duration = Duration::from_secs(2);

/// Time for the daemon to react to one step of a layout transition.
const STEP_INTERVAL: Duration = Duration::from_millis(400);

/// Number of requests per local key. Keys are reused because finding one takes thousands of hashes.
const LOCAL_PASSES: usize = 20;

const LOCAL_PUT: &str = "local put, CPU us";
const LOCAL_GET: &str = "local get, CPU us";

/// The labelled results for one cluster size.
type Column = Vec<(&'static str, f64)>;

fn main() {
    let sizes = std::env::var("KVD_BENCH_NODES").unwrap_or_else(|_| "100,1000,5000,20000".into());
    let sizes: Vec<usize> = sizes.split(',').map(|size| size.parse().unwrap()).collect();
    assert!(sizes.iter().all(|size| *size >= 20), "KVD_BENCH_NODES: each size must be at least 20");
    println!("{}", host::describe_machine());
    let columns: Vec<Column> = sizes.iter().map(|size| measure_size(*size)).collect();
    print_row("members", sizes.iter().map(|size| *size as f64), 0);
    for (row, &(label, first)) in columns[0].iter().enumerate() {
        let values = || columns.iter().map(|column| column[row].1);
        print_row(label, values(), if values().all(|it| it.fract() == 0.0) { 0 } else { 2 });
        if [LOCAL_PUT, LOCAL_GET].contains(&label) {
            print_row("  ratio", values().map(|value| value / first), 2);
        }
    }
}

fn print_row(label: &str, values: impl Iterator<Item = f64>, decimals: usize) {
    print!("{label:<36}");
    values.for_each(|value| print!("{value:>11.decimals$}"));
    println!();
}

fn measure_size(size: usize) -> Column {
    let mut column = Column::new();
    let mut record = |label: &'static str, value: f64| {
        eprintln!("{size} members: {label}: {value:.2}");
        column.push((label, value));
    };
    let metrics = reserve_address();
    let mut cluster =
        Cluster::start_blank_with(1, |node| node.env.push(("KVD_METRICS_LISTEN", metrics.clone())));
    let pid = cluster.nodes[0].pid();
    let (peers, [first_spare, second_spare]) = Peers::start(&cluster.nodes[0].address, size);
    let script = &peers.script;
    let genesis = script.history.snapshot().history.clone();
    let pushed = script.history.prepare_join(&genesis, first_spare);
    let fetched = script.history.prepare_join(pushed.settled(), second_spare);
    let layouts = [&genesis, &pushed.start, &fetched.start].map(|history| &**history.head());
    let mut local = Workload::with_local_keys(&cluster, script.daemon, &layouts);
    let mut remote = Workload::with_remote_keys(&cluster, script.daemon, &layouts);

    peers.adopt_daemon();
    sleep(WARM_UP);
    let (cpu_us, bytes) = (host::cpu_us(pid), script.traffic_bytes());
    let idle_ms = time_ms(|| sleep(IDLE_PERIOD));
    record("idle CPU, % of a core", (host::cpu_us(pid) - cpu_us) as f64 / 10.0 / idle_ms);
    record("idle traffic, kB/s", (script.traffic_bytes() - bytes) as f64 / idle_ms);
    record("idle memory, MiB", read_memory_usage_kib(pid).0 as f64 / 1024.0);
    record("idle links, inbound and outbound", script.open_links() as f64);

    local.measure_puts(1); // creates the keys, so that every measured put is an overwrite
    record(LOCAL_PUT, local.measure_puts(LOCAL_PASSES));
    record(LOCAL_GET, local.measure_gets(LOCAL_PASSES));

    record("max latency, quiet, ms", local.max_latency_ms(|| sleep(QUIET_PERIOD)));
    let latency = local.max_latency_ms(|| {
        peers.push_history(&pushed.start);
        push_steps(&peers, &pushed.steps);
    });
    record("max latency, pushed change, ms", latency);

    script.history.merge(&fetched.start);
    let latency = time_ms(|| peers.replicate(local.first_key(), fetched.start.head()));
    record("merge with an unknown layout, ms", latency);
    push_steps(&peers, std::slice::from_ref(fetched.settled()));

    let (create, mut create_ms) = (cluster.kvctl(&["keyspaces", "create", "second"]), 0.0);
    let latency = local.max_latency_ms(|| {
        create_ms = time_ms(|| drop(run_ok(create)));
        peers.push_history(fetched.settled()); // the response contains the daemon's new layout
        push_steps(&peers, &Transition::plan(script.history.snapshot().history.clone()).steps);
    });
    record("max latency, own change, ms", latency);
    record("kvctl keyspaces create, ms", create_ms);

    record("kvctl status, ms", time_ms(|| drop(run_ok(cluster.kvctl(&["status"])))));
    let scrape = || assert_eq!(send_request(&metrics, "GET", "/metrics", &[], &[]).status, 200);
    record("metrics scrape, ms", time_ms(scrape));

    // This phase is last because the links that it opens would affect the other phases.
    record("remote put, CPU us", remote.measure_puts(1));
    record("remote get, CPU us", remote.measure_gets(1));
    record("links after remote requests", script.open_links() as f64);
    record("peak memory, MiB", read_memory_usage_kib(pid).1 as f64 / 1024.0);

    script.assert_no_failure();
    drop((local, remote));
    cluster.nodes[0].kill(); // before the peers release their addresses
    column
}

/// Completes a transition to a layout that the daemon already knows.
fn push_steps(peers: &Peers, steps: &[History]) {
    peers.link_neighbors();
    for step in steps {
        sleep(STEP_INTERVAL);
        peers.push_history(step);
    }
    sleep(STEP_INTERVAL);
    peers.wait_until_digests_match();
}

fn time_ms(work: impl FnOnce()) -> f64 {
    let started = Instant::now();
    work();
    started.elapsed().as_secs_f64() * 1e3
}
