//! Measures the cost of adding a node, the effect of the join on client latency, and how node
//! weights affect load distribution. Runs real nodes at N=3 R=2 W=2.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench elastic [-- SECTION]`
//!
//! `SECTION` is `grow` or `weight`. These environment variables configure the benchmark:
//!
//! | Variable | Meaning | Default |
//! |---|---|---|
//! | `KVD_BENCH_MIB` | Total size, in MiB, of the values written before the fourth node joins | 1024 |
//! | `KVD_BENCH_RATE`, `KVD_BENCH_CLIENTS` | Requests per second during the join, and the number of clients | 500, 8 |
//! | `KVD_BENCH_THROTTLE_MIB` | If set, repeats `grow` with this per-node transfer limit in MiB/s | Unset |
//! | `KVD_BENCH_OPS` | Number of requests per routing strategy | 50000 |
//!
//! Throughput and latency are specific to the run and the machine. Compare figures only within one
//! run.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use bytes::Bytes;
use measure::{cpu_us, describe_machine, fill, key, machine_cpu_us, number_from_env, quantile_ms};
use proto::client::Client;
use proto::token::Token;
use proto::v1::replica_answer::Verdict;
use proto::v1::{
    Change, GetClusterRequest, GetLayoutRequest, GetRequest, LayoutView, NodeStats, NodeView, Op,
    PutRequest, ReplicaAnswer,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tests::process::Cluster;
use tests::random_bytes;
use tests::rng::Rng;
use tests::topology::wait_until_op_done;
use tests::topology::{
    apply_changes, fetch_op_status, make_add_change, make_weight_change,
    make_zone_and_weight_change, make_zone_spread_change, request_plan, set_transfer_rate_limit,
    try_apply_plan,
};
use tokio::task::JoinHandle;

const MIB: f64 = 1024.0 * 1024.0;

fn main() {
    let selected = std::env::args().nth(1).filter(|arg| !arg.starts_with('-'));
    let sections: [(&str, fn()); 2] =
        [("grow", bench_adding_node), ("weight", bench_weighted_load)];
    println!("{}", describe_machine());
    for (name, run) in sections {
        if selected.as_deref().is_none_or(|selected| selected == name) {
            println!("\n== {name}");
            run();
        }
    }
    println!("\n{}", describe_machine());
}

// === adding a node ===

/// The size, in bytes, of the values that are transferred to the new node.
const MOVED_BYTES: usize = 16 * 1024;

/// The size, in bytes, of the values that clients write during the transfer.
const PUT_BYTES: usize = 1024;
const KEYS_PER_CLIENT: usize = 500;

/// The warm-up period before the first measurement.
const WARM_UP: Duration = Duration::from_secs(5);
const WINDOW: Duration = Duration::from_secs(20);

/// The interval between checks of the transfer progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const OPERATION_TIMEOUT: Duration = Duration::from_secs(1800);

fn bench_adding_node() {
    measure_adding_node(None);
    let mib = number_from_env("KVD_BENCH_THROTTLE_MIB", 0);
    if mib > 0 {
        println!();
        measure_adding_node(Some(mib));
    }
}

fn measure_adding_node(throttle_mib: Option<u64>) {
    let mib = number_from_env("KVD_BENCH_MIB", 1024);
    let mut cluster = Cluster::start(3);
    let clients: Vec<Client> = (0..3).map(|at| cluster.client(at)).collect();
    let keys = mib * 1024 * 1024 / MOVED_BYTES as u64;
    let began = Instant::now();
    fill(&cluster, &clients, 0..keys, MOVED_BYTES);
    let took = began.elapsed().as_secs_f64();
    println!("filled with {mib} MiB in {took:.1} s: {:.1} MiB/s", mib as f64 / took);
    let n4 = cluster.start_spare_node();
    if let Some(mib) = throttle_mib {
        set_transfer_rate_limit(&cluster, &clients[0], mib << 20);
    }
    let addresses = cluster.nodes[..3].iter().map(|node| node.address.clone()).collect();
    let load = Load::start(addresses);
    std::thread::sleep(WARM_UP);
    let before = CpuSample::now(&cluster);
    std::thread::sleep(WINDOW);
    // Use a new client, because the idle ones were not polled and their connections were dropped.
    let client = cluster.client(0);
    let plan = request_plan(&cluster, &client, vec![make_add_change(&cluster.nodes[n4], "", 0)]);
    let applied = CpuSample::now(&cluster);
    let started = try_apply_plan(&cluster, &client, &plan, &[]).expect("failed to apply the plan");
    let moved = wait_for_transfer(&cluster, &client, started, applied.at);
    std::thread::sleep(WINDOW);
    let after = CpuSample::now(&cluster);
    let (requests, late) = load.stop();
    let held = fetch_node_self_view(&cluster, n4).1.data_bytes;

    let copying = (moved.copied.at - applied.at).as_secs_f64();
    let all = (moved.settled.at - applied.at).as_secs_f64();
    let rate = match moved.throttle {
        0 => "no limit".to_owned(),
        rate => format!("{:.0} MiB/s at most", rate as f64 / MIB),
    };
    println!(
        "n4 fetched {:.0} MiB in {copying:.1} s: {:.1} MiB/s ({rate}); planned {:.0} MiB in {} s; settled after {all:.1} s",
        moved.bytes as f64 / MIB,
        moved.bytes as f64 / MIB / copying,
        plan.bytes_moved as f64 / MIB,
        plan.seconds,
    );
    println!(
        "{} of {} copies moved; n4's files take {:.0} MiB",
        moved.copies,
        plan.copies_total,
        held as f64 / MIB,
    );
    let (rate, workers) = Load::read_rate_and_clients();
    println!("clients: {workers}, {rate} requests per second in total, half gets and half puts");
    println!(
        "{:<22} {:>6} {:>6} {:>6} {:>7}   {:>5} {:>6} {:>6} {:>8} {:>8} {:>8}   {:>6} {:>6}",
        "",
        "s",
        "nodes",
        "others",
        "late ms",
        "",
        "sent",
        "failed",
        "p50 ms",
        "p99 ms",
        "worst",
        "p50 x",
        "p99 x"
    );
    let phases = [
        ("before", &before, &applied),
        ("during", &applied, &moved.settled),
        ("  during transfers", &applied, &moved.copied),
        ("  while settling", &moved.copied, &moved.settled),
        ("after", &moved.settled, &after),
    ];
    for (name, from, to) in phases {
        for kind in [RequestKind::Get, RequestKind::Put] {
            let usual = PhaseStats::from_samples(&requests, kind, &before, &applied);
            let seen = PhaseStats::from_samples(&requests, kind, from, to);
            let (name, about) = match kind {
                RequestKind::Get => (
                    name,
                    format!("{} {:>7.1}", from.format_interval(to), max_delay_ms(&late, from, to)),
                ),
                RequestKind::Put => ("", String::new()),
            };
            println!("{name:<22} {about:>28}   {}", seen.format_row(kind, &usual));
        }
    }
    println!("nodes, others: CPU cores used by the nodes and by unrelated processes");
    println!("late: worst wake-up delay of an idle benchmark thread; x: ratio to the before phase");
    let during = |it: &&RequestSample| it.due >= applied.at && it.due < moved.settled.at;
    if let Some(longest) = requests.iter().filter(during).max_by_key(|it| it.took) {
        println!(
            "the slowest request during the change took {:.0} ms, {:.1} s after the plan was \
             applied",
            longest.took.as_secs_f64() * 1000.0,
            (longest.due - applied.at).as_secs_f64(),
        );
    }
    print_failures(&requests);
}

/// A timestamped sample of the cumulative CPU time used by the nodes and by unrelated processes.
struct CpuSample {
    at: Instant,
    nodes_us: u64,
    others_us: u64,
}

impl CpuSample {
    fn now(cluster: &Cluster) -> Self {
        let nodes_us = cluster.nodes.iter().map(|node| cpu_us(node.pid())).sum();
        let ours_us = nodes_us + cpu_us(std::process::id());
        Self { at: Instant::now(), nodes_us, others_us: machine_cpu_us().saturating_sub(ours_us) }
    }

    /// Formats the interval from this sample to `to` as three columns: elapsed seconds, average CPU
    /// cores used by the nodes, and average CPU cores used by unrelated processes.
    fn format_interval(&self, to: &Self) -> String {
        let seconds = (to.at - self.at).as_secs_f64();
        let cores = |from: u64, to: u64| to.saturating_sub(from) as f64 / 1e6 / seconds;
        let (nodes, others) =
            (cores(self.nodes_us, to.nodes_us), cores(self.others_us, to.others_us));
        format!("{seconds:>6.1} {nodes:>6.2} {others:>6.2}")
    }
}

/// The timeline and size of a completed transfer.
struct TransferResult {
    /// The CPU sample taken when all partition replicas had been transferred. This precedes the
    /// `settled` sample, which is taken when the old layout becomes inactive.
    copied: CpuSample,
    settled: CpuSample,
    copies: u64,
    /// The number of bytes transferred, as last reported by the nodes.
    bytes: u64,
    throttle: u64,
}

fn wait_for_transfer(
    cluster: &Cluster,
    client: &Client,
    started: Op,
    applied: Instant,
) -> TransferResult {
    let (mut copied, mut copies, mut bytes) = (None, 0, 0);
    loop {
        let now = fetch_op_status(cluster, client, &started.id).expect("the operation exists");
        copies = copies.max(now.copies_total);
        bytes = bytes.max(now.bytes_done);
        let ended = now.ended_at_ms > 0;
        if copied.is_none() && (ended || copies > 0 && now.copies_done >= copies) {
            copied = Some(CpuSample::now(cluster));
        }
        if ended && let Some(copied) = copied {
            let settled = CpuSample::now(cluster);
            return TransferResult { copied, settled, copies, bytes, throttle: now.throttle };
        }
        assert!(applied.elapsed() < OPERATION_TIMEOUT, "the operation did not finish: {now:#?}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Fetches a node's status and statistics from the node itself, because its peers' information may
/// be stale.
fn fetch_node_self_view(cluster: &Cluster, position: usize) -> (NodeView, NodeStats) {
    let client = cluster.client(position);
    let ask = GetClusterRequest::default();
    let view = cluster.block_on(async { client.admin().get_cluster(ask).await }).unwrap();
    let view = view.into_inner();
    let own = view.nodes.into_iter().find(|node| node.name == view.viewpoint).unwrap();
    let stats = own.stats.clone().unwrap();
    (own, stats)
}

// === a steady load ===

#[derive(Clone, Copy, PartialEq)]
enum RequestKind {
    Get,
    Put,
}

struct RequestSample {
    kind: RequestKind,
    /// The scheduled start time of the request. Latency is measured from this time, so it includes
    /// any time spent waiting for the previous request to finish.
    due: Instant,
    took: Duration,
    failed: Option<String>,
}

/// A load generator that sends requests at a fixed rate from dedicated threads, and keeps running
/// if requests fail.
struct Load {
    runtime: tokio::runtime::Runtime,
    stop: Arc<AtomicBool>,
    workers: Vec<JoinHandle<Vec<RequestSample>>>,
    sleeper: std::thread::JoinHandle<Vec<WakeupDelay>>,
}

/// An idle thread's scheduled wake-up time and its wake-up delay. The delay indicates the OS
/// scheduling latency.
type WakeupDelay = (Instant, Duration);

fn measure_wakeup_delays(stop: &AtomicBool) -> Vec<WakeupDelay> {
    const SLEEP_INTERVAL: Duration = Duration::from_millis(5);
    let mut late = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let due = Instant::now() + SLEEP_INTERVAL;
        std::thread::sleep(SLEEP_INTERVAL);
        late.push((due, due.elapsed()));
    }
    late
}

fn max_delay_ms(late: &[WakeupDelay], from: &CpuSample, to: &CpuSample) -> f64 {
    let within = late.iter().filter(|(due, _)| *due >= from.at && *due < to.at);
    within.map(|(_, late)| late.as_secs_f64() * 1000.0).fold(0.0, f64::max)
}

impl Load {
    /// Reads the request rate, per second, and the number of clients from the environment.
    fn read_rate_and_clients() -> (u32, u32) {
        let number = |name, or| number_from_env(name, or).max(1) as u32;
        (number("KVD_BENCH_RATE", 500), number("KVD_BENCH_CLIENTS", 8))
    }

    /// Starts the load generator and waits until every client has written its initial keys.
    fn start(addresses: Vec<String>) -> Self {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build().unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let (rate, clients) = Self::read_rate_and_clients();
        let every = Duration::from_secs(1) * clients / rate;
        let ready = Arc::new(tokio::sync::Barrier::new(clients as usize + 1));
        let start = |number: u32| {
            let address = addresses[number as usize % addresses.len()].clone();
            let (stop, ready) = (Arc::clone(&stop), Arc::clone(&ready));
            runtime.spawn(async move {
                let mut asker = LoadClient::new(number, address).await;
                asker.put_all().await;
                ready.wait().await;
                asker.run(every * number / clients, every, &stop).await
            })
        };
        let workers = (0..clients).map(start).collect();
        runtime.block_on(ready.wait());
        let sleeper = {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || measure_wakeup_delays(&stop))
        };
        Self { runtime, stop, workers, sleeper }
    }

    /// Stops the load generator and waits for in-flight requests. Returns the recorded request
    /// latencies and thread wake-up delays.
    fn stop(self) -> (Vec<RequestSample>, Vec<WakeupDelay>) {
        self.stop.store(true, Ordering::Relaxed);
        let workers = self.workers.into_iter();
        let requests = workers.flat_map(|worker| self.runtime.block_on(worker).unwrap()).collect();
        (requests, self.sleeper.join().unwrap())
    }
}

/// A load-generating client whose keys are not shared with other clients.
struct LoadClient {
    number: u32,
    client: Client,
    rng: Rng,
    rest_of_value: Vec<u8>,
    puts: u64,
    keys: Vec<KeyState>,
}

/// A client's state for one of its keys.
#[derive(Clone, Default)]
struct KeyState {
    context: Bytes,
    /// The sequence number of the last acknowledged put.
    put: u64,
}

impl LoadClient {
    async fn new(number: u32, address: String) -> Self {
        let client = Client::connect(&[address], Duration::from_secs(5)).await.unwrap();
        let rng = Rng::new(Rng::new(number.into()).next_u64());
        let (rest_of_value, keys) =
            (random_bytes(PUT_BYTES - 8), vec![KeyState::default(); KEYS_PER_CLIENT]);
        Self { number, client, rng, rest_of_value, puts: 0, keys }
    }

    async fn put_all(&mut self) {
        for key in 0..KEYS_PER_CLIENT {
            assert_eq!(self.put(key).await, None);
        }
    }

    async fn run(
        mut self,
        first: Duration,
        every: Duration,
        stop: &AtomicBool,
    ) -> Vec<RequestSample> {
        let (mut due, mut requests) = (Instant::now() + first, Vec::new());
        let mut free = Instant::now();
        while !stop.load(Ordering::Relaxed) {
            tokio::time::sleep_until(due.into()).await;
            // Exclude timer lateness from the latency, but include the delay caused by a slow
            // previous request.
            let began = if free > due { due } else { Instant::now() };
            let (key, get) = (self.rng.below(KEYS_PER_CLIENT), self.rng.percent_chance(50));
            let (kind, failed) = match get {
                true => (RequestKind::Get, self.get(key).await),
                false => (RequestKind::Put, self.put(key).await),
            };
            free = Instant::now();
            requests.push(RequestSample { kind, due, took: free - began, failed });
            due += every;
        }
        requests
    }

    fn key_name(&self, key: usize) -> Bytes {
        format!("client:{}:{key}", self.number).into()
    }

    /// Reads a key, and returns an error message if the get failed or was stale.
    async fn get(&mut self, at: usize) -> Option<String> {
        let ask = GetRequest { key: self.key_name(at), ..Default::default() };
        match self.client.kv().get(ask).await {
            Ok(reply) => {
                let reply = reply.into_inner();
                let known = &mut self.keys[at];
                known.context = reply.context;
                let put = |value: &Bytes| u64::from_be_bytes(value[..8].try_into().unwrap());
                let newest = reply.siblings.iter().map(|it| put(&it.value)).max();
                let stale = newest.is_none_or(|newest| newest < known.put);
                stale.then(|| "a get returned a stale value".to_owned())
            }
            Err(status) => Some(format!("get: {:?}: {}", status.code(), status.message())),
        }
    }

    async fn put(&mut self, at: usize) -> Option<String> {
        self.puts += 1;
        let value = [&self.puts.to_be_bytes()[..], &self.rest_of_value].concat().into();
        let (key, context) = (self.key_name(at), self.keys[at].context.clone());
        let ask = PutRequest { key, value, context, ..Default::default() };
        match self.client.kv().put(ask).await {
            Ok(reply) => {
                self.keys[at] = KeyState { context: reply.into_inner().context, put: self.puts };
                None
            }
            Err(status) => Some(format!("put: {:?}: {}", status.code(), status.message())),
        }
    }
}

/// Latency and failure statistics for one request type during one phase of the benchmark.
struct PhaseStats {
    sorted_us: Vec<u64>,
    failed: usize,
}

impl PhaseStats {
    fn from_samples(
        requests: &[RequestSample],
        kind: RequestKind,
        from: &CpuSample,
        to: &CpuSample,
    ) -> Self {
        let within = |it: &&RequestSample| it.kind == kind && it.due >= from.at && it.due < to.at;
        let within: Vec<&RequestSample> = requests.iter().filter(within).collect();
        let mut sorted_us: Vec<u64> = within.iter().map(|it| it.took.as_micros() as u64).collect();
        sorted_us.sort_unstable();
        Self { sorted_us, failed: within.iter().filter(|it| it.failed.is_some()).count() }
    }

    fn format_row(&self, kind: RequestKind, usual: &Self) -> String {
        let [now, then] =
            [self, usual].map(|seen| [0.5, 0.99, 1.0].map(|q| quantile_ms(&seen.sorted_us, q)));
        format!(
            "{:>5} {:>6} {:>6} {:>8.2} {:>8.2} {:>8.1}   {:>6.2} {:>6.2}",
            if kind == RequestKind::Get { "gets" } else { "puts" },
            self.sorted_us.len(),
            self.failed,
            now[0],
            now[1],
            now[2],
            now[0] / then[0],
            now[1] / then[1],
        )
    }
}

/// Prints each distinct error with its count.
fn print_failures(requests: &[RequestSample]) {
    let mut counts_by_error: BTreeMap<&str, usize> = BTreeMap::new();
    for reason in requests.iter().filter_map(|it| it.failed.as_deref()) {
        *counts_by_error.entry(reason).or_default() += 1;
    }
    println!("{} requests failed in total", counts_by_error.values().sum::<usize>());
    counts_by_error.iter().take(10).for_each(|(reason, count)| println!("  {count} x {reason}"));
}

// === load follows weight ===

/// The number of concurrent workers.
const CONCURRENCY: usize = 32;
const SMALL_BYTES: usize = 128;

/// The strategy by which a client chooses a node for each request.
#[derive(Clone, Copy)]
enum Routing {
    /// Uses the first reachable node in a shared endpoint list, as `proto::client` and kvctl do.
    First,
    /// Uses round robin, like a load balancer that ignores weights.
    RoundRobin,
    /// Sends each request to the first replica in the key's preference list.
    Replica,
}

const ROUTINGS: [(&str, Routing); 3] = [
    ("first endpoint", Routing::First),
    ("round robin", Routing::RoundRobin),
    ("key's first replica", Routing::Replica),
];

fn bench_weighted_load() {
    println!("5 nodes in one zone:");
    let changes = |weights: &[u32]| {
        let one =
            |(at, weight): (usize, &u32)| make_weight_change(&format!("n{}", at + 1), *weight);
        weights.iter().enumerate().map(one).collect()
    };
    measure_weights(&[1, 2, 4, 1, 2], changes);
    println!("\n12 nodes in three zones, one replica per zone:");
    let changes = |weights: &[u32]| {
        let zone = |at: usize| ["a", "b", "c"][at / 4];
        let one = |(at, weight): (usize, &u32)| {
            make_zone_and_weight_change(&format!("n{}", at + 1), zone(at), *weight)
        };
        weights.iter().enumerate().map(one).chain([make_zone_spread_change(3)]).collect()
    };
    measure_weights(&[1, 2, 4].repeat(4), changes);
    println!(
        "\nA get is coordinated by the node that receives it. A put is coordinated by that node if it is a\n\
         replica of the key, and otherwise by the fastest replica (ties go by the key's preference order).\n\
         A get reads from the replicas with the lowest recent latency to its coordinator. Weights therefore\n\
         determine what nodes store and write, while coordination and reads also depend on client routing.\n\
         A client with an endpoint list uses the first node that responds."
    );
}

fn measure_weights(weights: &[u32], changes: impl Fn(&[u32]) -> Vec<Change>) {
    let cluster = Cluster::start(weights.len());
    let names: Vec<&str> = cluster.nodes.iter().map(|node| node.name.as_str()).collect();
    let clients: Vec<Client> = (0..names.len()).map(|at| cluster.client(at)).collect();
    let all_at_once = apply_changes(&cluster, &clients[0], changes(weights));
    wait_until_op_done(&cluster, &clients[0], &all_at_once.id);
    let layout =
        cluster.block_on(async { clients[0].admin().get_layout(GetLayoutRequest {}).await });
    let layout = Arc::new(layout.unwrap().into_inner());
    let ops = number_from_env("KVD_BENCH_OPS", 50_000);
    let mut tallies = Vec::new();
    for (run, (_, routing)) in ROUTINGS.into_iter().enumerate() {
        tallies.push(run_requests(&cluster, &clients, &layout, routing, run as u64 * ops, ops / 2));
    }
    let of_each: Vec<(NodeView, NodeStats)> =
        (0..names.len()).map(|at| fetch_node_self_view(&cluster, at)).collect();

    // Each column holds every node's share of one quantity.
    let shares = |counts: &[u64]| {
        let sum = counts.iter().sum::<u64>() as f64;
        counts.iter().map(|count| *count as f64 / sum).collect::<Vec<f64>>()
    };
    let fair: Vec<f64> = of_each.iter().map(|(view, _)| view.fair_ratio).collect();
    let copies: Vec<f64> = of_each.iter().map(|(view, _)| view.share_ratio).collect();
    let records: Vec<u64> = of_each.iter().map(|(_, stats)| stats.keys).collect();
    let by_weight: Vec<u64> = weights.iter().map(|weight| u64::from(*weight)).collect();
    let mut columns = vec![shares(&by_weight), fair.clone(), copies, shares(&records)];
    for tally in &tallies {
        columns.extend(tally.columns().map(shares));
    }
    let head = |of: [&str; 3]| format!("  | {:^31}", of.concat());
    print!("{:<24}{:>31}", "share of each node, %", "");
    ROUTINGS.iter().for_each(|(name, _)| print!("{}", head(["routing: ", name, ""])));
    print!(
        "\n{:<6}{:>6}{:>11}{:>8}{:>8}{:>9}       ",
        "", "weight", "of weights", "fair", "copies", "records"
    );
    ROUTINGS.iter().for_each(|_| {
        print!("  | {:>7}{:>8}{:>8}{:>8}", "recv.", "coord.", "reads", "writes");
    });
    println!();
    let line = |name: &str, weight: &str, cells: &[String]| {
        print!(
            "{name:<6}{weight:>6}{:>11}{:>8}{:>8}{:>9}       ",
            cells[0], cells[1], cells[2], cells[3]
        );
        for four in cells[4..].chunks(4) {
            print!("  | {:>7}{:>8}{:>8}{:>8}", four[0], four[1], four[2], four[3]);
        }
        println!();
    };
    for (at, name) in names.iter().enumerate() {
        let cells: Vec<String> =
            columns.iter().map(|column| format!("{:.2}", column[at] * 100.0)).collect();
        line(name, &weights[at].to_string(), &cells);
    }
    let off = |column: &Vec<f64>| {
        let off = column.iter().zip(&fair).map(|(share, fair)| (share / fair - 1.0).abs());
        format!("{:.1}", off.fold(0.0, f64::max) * 100.0)
    };
    line("off", "", &columns.iter().map(off).collect::<Vec<_>>());
    let least = fair.iter().copied().fold(f64::MAX, f64::min);
    println!(
        "off: largest deviation from the fair share, in % of that share. Random variation alone \
         puts the lightest node {:.1} % off in {} coordinated puts, and {:.1} % off in the \
         writes of as many keys (two standard deviations)",
        200.0 * ((1.0 - least) / least / (ops / 2) as f64).sqrt(),
        ops / 2,
        200.0 * ((1.0 - least * 3.0) / (least * 3.0) / (ops / 2) as f64).sqrt(),
    );
}

/// Request counts for each node, indexed by node position.
struct NodeCounts {
    /// The number of client requests that each node received, taken from the node's own counters.
    /// kvtop displays the same counters.
    received: Vec<u64>,
    /// The number of puts that each node coordinated. Gets need no separate count, because a get is
    /// always coordinated by the node that receives it.
    coordinated: Vec<u64>,
    /// The number of replica reads that each node served for gets.
    reads: Vec<u64>,
    writes: Vec<u64>,
}

impl NodeCounts {
    fn columns(&self) -> [&[u64]; 4] {
        [&self.received, &self.coordinated, &self.reads, &self.writes]
    }
}

/// Writes `count` new keys, reads each of them, and returns the per-node counts.
fn run_requests(
    cluster: &Cluster,
    clients: &[Client],
    layout: &Arc<LayoutView>,
    routing: Routing,
    first: u64,
    count: u64,
) -> NodeCounts {
    let asked = || {
        (0..clients.len()).map(|at| fetch_node_self_view(cluster, at).1).map(|it| it.gets + it.puts)
    };
    let before: Vec<u64> = asked().collect();
    let mut tally = NodeCounts {
        received: Vec::new(),
        coordinated: vec![0; clients.len()],
        reads: vec![0; clients.len()],
        writes: vec![0; clients.len()],
    };
    let positions: BTreeMap<String, usize> =
        cluster.nodes.iter().enumerate().map(|(at, node)| (node.name.clone(), at)).collect();
    for kind in [RequestKind::Put, RequestKind::Get] {
        let next = Arc::new(AtomicU64::new(first));
        cluster.block_on(async {
            let worker = |_| {
                let (clients, next) = (clients.to_vec(), Arc::clone(&next));
                let (layout, positions) = (Arc::clone(layout), positions.clone());
                tokio::spawn(async move {
                    let (mut coordinators, mut parts) = (Vec::new(), Vec::new());
                    loop {
                        let i = next.fetch_add(1, Ordering::Relaxed);
                        if i >= first + count {
                            return (coordinators, parts);
                        }
                        let at = match routing {
                            Routing::First => 0,
                            Routing::RoundRobin => i as usize % clients.len(),
                            Routing::Replica => positions[find_first_replica(&layout, &key(i))],
                        };
                        let (coordinator, replicas) =
                            send_explained_request(&clients[at], kind, key(i)).await;
                        coordinators.push(positions[&coordinator]);
                        let had_a_part = |it: &&ReplicaAnswer| {
                            !matches!(it.verdict(), Verdict::NotAsked | Verdict::Unspecified)
                        };
                        let names = replicas.iter().filter(had_a_part).map(|it| &it.node);
                        parts.extend(names.map(|name| positions[name]));
                    }
                })
            };
            for worker in (0..CONCURRENCY).map(worker).collect::<Vec<_>>() {
                let (coordinators, parts) = worker.await.unwrap();
                if kind == RequestKind::Put {
                    coordinators.into_iter().for_each(|at| tally.coordinated[at] += 1);
                }
                let counts =
                    if kind == RequestKind::Get { &mut tally.reads } else { &mut tally.writes };
                parts.into_iter().for_each(|at| counts[at] += 1);
            }
        });
    }
    tally.received = asked().zip(before).map(|(now, before)| now - before).collect();
    assert_eq!(
        tally.received.iter().sum::<u64>(),
        2 * count,
        "the benchmark must be the only client"
    );
    tally
}

/// Sends one request with explain enabled. Returns the coordinator of the request and the
/// per-replica results.
async fn send_explained_request(
    client: &Client,
    kind: RequestKind,
    key: Bytes,
) -> (String, Vec<ReplicaAnswer>) {
    let (mut kv, explain, timeout_ms) = (client.kv(), true, 30_000);
    match kind {
        RequestKind::Get => {
            let get = GetRequest { key, explain, timeout_ms, ..Default::default() };
            let reply = kv.get(get).await.unwrap().into_inner();
            assert_eq!(reply.siblings.len(), 1);
            (reply.coordinator, reply.replicas)
        }
        RequestKind::Put => {
            let value = vec![7; SMALL_BYTES].into();
            let put = PutRequest { key, value, explain, timeout_ms, ..Default::default() };
            let reply = kv.put(put).await.unwrap().into_inner();
            (reply.coordinator, reply.replicas)
        }
    }
}

/// Returns a key's first replica. The replica order is the partition's replica list, rotated by an
/// offset derived from the key's token.
fn find_first_replica<'a>(layout: &'a LayoutView, key: &[u8]) -> &'a str {
    let token = Token::of(key);
    let table = layout.tables.iter().find(|table| table.n == 3).unwrap();
    let partition = token.partition(layout.partition_bits) as usize;
    let turn = (token.0 as u64 % 3) as usize;
    let slot = table.slots[partition * 3 + turn];
    &layout.members[slot as usize].name
}
