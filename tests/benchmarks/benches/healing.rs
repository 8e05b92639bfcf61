//! Measures the cost of recovery and its effect on clients, on three real nodes at N=3 R=2 W=2.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench healing [-- SECTION]`
//!
//! `SECTION` is `pause`, `overload`, `hints`, `converge` or `compare`. Throughput and latency are
//! specific to the run and the machine. Compare figures only within one run.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use measure::{cpu_us, fill, key};
use proto::client::Client;
use proto::v1::{
    GetRequest, HintAction, HintsRequest, NodeState, PairView, PutRequest, RepairRequest,
};
use rustix::process::Signal;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tests::process::Cluster;
use tests::random_bytes;

const WINDOW: Duration = Duration::from_secs(10);

/// The number of workers that measure client latency. Each sends one request per
/// `REQUEST_INTERVAL`, for a total of 2,000 requests per second.
const WORKERS: usize = 16;
const REQUEST_INTERVAL: Duration = Duration::from_millis(8);

/// Starts a cluster with periodic anti-entropy disabled, so that the benchmark can trigger each
/// round explicitly.
fn start_cluster() -> Cluster {
    Cluster::start_with(3, |node| node.env = vec![("KVD_REPAIR_EVERY", "off".into())])
}

fn main() {
    let selected = std::env::args().nth(1).filter(|arg| !arg.starts_with('-'));
    let sections: [(&str, fn()); 5] = [
        ("pause", bench_paused_replica),
        ("overload", bench_overload),
        ("hints", bench_hint_delivery),
        ("converge", bench_convergence),
        ("compare", bench_anti_entropy_round),
    ];
    for (name, run) in sections {
        if selected.as_deref().is_none_or(|selected| selected == name) {
            println!("== {name}");
            run();
        }
    }
}

// === a paused replica ===

fn bench_paused_replica() {
    let cluster = start_cluster();
    let clients = [cluster.client(0), cluster.client(2)];
    fill(&cluster, &clients, 0..10_000, 1024);
    let healthy = measure_latency(&clients, 10_000, Instant::now);
    healthy.print("all up");
    cluster.nodes[1].signal(Signal::STOP);
    let paused = measure_latency(&clients, 10_000, Instant::now);
    cluster.nodes[1].signal(Signal::CONT);
    paused.print("one paused");
    println!("p99 is {:.1} times that with all nodes up", paused.p99() / healthy.p99());
    measure_latency(&clients, 10_000, Instant::now).print("after resuming");
}

// === overload ===

/// The concurrency at which throughput peaks.
const PEAK_CONCURRENCY: usize = 64;
const OVERLOAD_CONCURRENCY: usize = 12_000;

fn bench_overload() {
    const STEADY: Duration = Duration::from_secs(30);
    let cluster = start_cluster();
    // Use only the second half of the run, because a new cluster has no checkpoints to write yet.
    let before = run_closed_loop(&cluster, PEAK_CONCURRENCY, STEADY * 2, 0);
    let usual = mean(&before.by_second[30..60]);
    println!("concurrency {PEAK_CONCURRENCY}: {usual:.0} successful requests per second");
    let during = run_closed_loop(&cluster, OVERLOAD_CONCURRENCY, Duration::from_secs(60), 1);
    println!(
        "concurrency {OVERLOAD_CONCURRENCY} for 60 s: {:.0} % of that, {:.0} per second rejected as \
         overloaded, {:.0} per second failed otherwise",
        mean(&during.by_second[..60]) / usual * 100.0,
        during.refused as f64 / 60.0,
        during.failed as f64 / 60.0,
    );
    let after = run_closed_loop(&cluster, PEAK_CONCURRENCY, STEADY * 2, 2);
    for (from, to) in [(0, 1), (1, 5), (5, 10), (10, 20), (20, 30), (30, 60)] {
        let part = mean(&after.by_second[from..to]) / usual * 100.0;
        println!("{from:>3} to {to} s later: {part:.0} %");
    }
}

fn mean(counts: &[u64]) -> f64 {
    counts.iter().sum::<u64>() as f64 / counts.len() as f64
}

#[derive(Default)]
struct ClosedLoopStats {
    /// The number of successful requests in each second.
    by_second: Vec<u64>,
    refused: u64,
    failed: u64,
}

/// Runs a closed-loop workload of 50% gets and 50% puts with `workers` concurrent workers.
fn run_closed_loop(cluster: &Cluster, workers: usize, time: Duration, run: u64) -> ClosedLoopStats {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build().unwrap();
    let started = Instant::now();
    let addresses: Vec<String> = cluster.nodes.iter().map(|node| node.address.clone()).collect();
    let mut sum = ClosedLoopStats {
        by_second: vec![0; time.as_secs() as usize + 1],
        ..ClosedLoopStats::default()
    };
    let seconds = sum.by_second.len();
    runtime.block_on(async {
        let mut clients = Vec::new();
        // One connection can carry only about a thousand concurrent requests.
        for at in 0..workers.div_ceil(1000).max(3) {
            let address = [addresses[at % addresses.len()].clone()];
            clients.push(Client::connect(&address, Duration::from_secs(10)).await.unwrap());
        }
        let worker = |number: usize| {
            let mut kv = clients[number % clients.len()].kv();
            let value = bytes::Bytes::from(vec![7; 1024]);
            tokio::spawn(async move {
                let mut worker_stats =
                    ClosedLoopStats { by_second: vec![0; seconds], ..ClosedLoopStats::default() };
                for step in 0_u64.. {
                    if started.elapsed() > time {
                        break;
                    }
                    let key = key((step * 7919 + number as u64 * 104_729 + run) % 100_000);
                    let outcome = match step % 2 {
                        0 => kv.get(GetRequest { key, ..Default::default() }).await.map(drop),
                        _ => {
                            let key = format!("{run}:{number}:{step}").into();
                            let put =
                                PutRequest { key, value: value.clone(), ..Default::default() };
                            kv.put(put).await.map(drop)
                        }
                    };
                    match outcome {
                        Ok(()) => {
                            let second = started.elapsed().as_secs() as usize;
                            worker_stats.by_second[second.min(seconds - 1)] += 1;
                        }
                        Err(status) if status.code() == tonic::Code::ResourceExhausted => {
                            worker_stats.refused += 1;
                        }
                        Err(_) => worker_stats.failed += 1,
                    }
                }
                worker_stats
            })
        };
        for worker in (0..workers).map(worker).collect::<Vec<_>>() {
            let worker_stats = worker.await.unwrap();
            sum.by_second
                .iter_mut()
                .zip(worker_stats.by_second)
                .for_each(|(sum, count)| *sum += count);
            sum.refused += worker_stats.refused;
            sum.failed += worker_stats.failed;
        }
    });
    sum
}

// === hints ===

fn bench_hint_delivery() {
    const KEYS: u64 = 20_000;
    let mut cluster = start_cluster();
    let clients = [cluster.client(0), cluster.client(1)];
    cluster.nodes[2].kill();
    wait_for_n3_state(&cluster, &clients[0], NodeState::Down);
    fill(&cluster, &clients, 0..KEYS, 1024);
    cluster.nodes[2].start();
    wait_for_n3_state(&cluster, &clients[0], NodeState::Up);
    let started = Instant::now();
    wait_until(|| count_pending_hints(&cluster, &clients[0]) == 0);
    let took = started.elapsed().as_secs_f64();
    println!(
        "{KEYS} hints of 1 KiB delivered in {took:.1} s: {:.0} per second",
        KEYS as f64 / took
    );
}

// === repairing writes that have no hints ===

fn bench_convergence() {
    const KEYS: u64 = 100_000;
    let mut cluster = start_cluster();
    let clients = [cluster.client(0), cluster.client(1)];
    fill(&cluster, &clients, 0..KEYS, 1024);
    let healthy = measure_latency(&clients, KEYS, Instant::now);
    for (from, missing) in [(KEYS, 5_000), (2 * KEYS, 50_000)] {
        write_while_n3_is_down(&mut cluster, &clients, from..from + missing, 1024);
        let started = Instant::now();
        start_repair(&cluster, &clients[0], "");
        let busy = measure_latency(&clients, KEYS, || {
            wait_until(|| are_all_pairs_in_sync(&cluster, &clients[0], started));
            Instant::now()
        });
        let took = (busy.ended - started).as_secs_f64();
        println!(
            "{missing} of {KEYS} keys missing on one node: all pairs in sync after {took:.1} s"
        );
        healthy.print("before repair");
        busy.print("during repair");
        println!("p99 is {:.1} times that before the repair", busy.p99() / healthy.p99());
    }
}

// === the cost of an anti-entropy round ===

fn bench_anti_entropy_round() {
    const KEYS: u64 = 1_000_000;
    let mut cluster = start_cluster();
    let clients = [cluster.client(0), cluster.client(1)];
    fill(&cluster, &clients, 0..KEYS, 64);
    println!("differing of {KEYS}   round n1~n3 s   CPU of all nodes s   repaired");
    for (from, differing) in [(KEYS, 0), (KEYS, 10), (2 * KEYS, 10_000)] {
        write_while_n3_is_down(&mut cluster, &clients, from..from + differing, 64);
        // Run one round first, so that no checkpoint from the load is still pending.
        if differing == 0 {
            run_repair_round(&cluster, &clients[0]);
        }
        let cpu = cluster_cpu_us(&cluster);
        let round = run_repair_round(&cluster, &clients[0]);
        println!(
            "{differing:>12}           {:>8.2}   {:>16.2}   {:>12}",
            (round.ended_at_ms - round.started_at_ms) as f64 / 1000.0,
            (cluster_cpu_us(&cluster) - cpu) as f64 / 1e6,
            round.repaired_last,
        );
    }
}

/// Starts anti-entropy on node n1, and returns the result of the round between n1 and n3.
fn run_repair_round(cluster: &Cluster, client: &Client) -> PairView {
    let pair = || {
        fetch_repair_pairs(cluster, client).into_iter().find(|(n, p)| n == "n1" && p.peer == "n3")
    };
    let before = pair().unwrap().1.rounds;
    start_repair(cluster, client, "n1");
    wait_until(|| pair().is_some_and(|(_, pair)| pair.rounds > before && !pair.running));
    let (_, round) = pair().unwrap();
    assert!(round.error.is_empty(), "{}", round.error);
    round
}

// === shared helpers ===

/// Writes keys while node n3 is down, and then drops the hints stored for n3.
fn write_while_n3_is_down(
    cluster: &mut Cluster,
    clients: &[Client],
    keys: std::ops::Range<u64>,
    bytes: usize,
) {
    cluster.nodes[2].kill();
    wait_for_n3_state(cluster, &clients[0], NodeState::Down);
    fill(cluster, clients, keys, bytes);
    for node in ["n1", "n2"] {
        let action = HintAction::Drop.into();
        let ask = HintsRequest { action, node: node.into(), target: "n3".into() };
        cluster.block_on(async { clients[0].admin().hints(ask).await }).unwrap();
    }
    wait_until(|| count_pending_hints(cluster, &clients[0]) == 0);
    cluster.nodes[2].start();
    wait_for_n3_state(cluster, &clients[0], NodeState::Up);
    wait_for_n3_state(cluster, &clients[1], NodeState::Up);
}

/// Returns the number of hints that n1 and n2 store for n3.
fn count_pending_hints(cluster: &Cluster, client: &Client) -> u64 {
    let ask = HintsRequest { action: HintAction::List.into(), ..Default::default() };
    let reply = cluster.block_on(async { client.admin().hints(ask).await }).unwrap().into_inner();
    reply.nodes.iter().flat_map(|node| &node.hints).map(|hint| hint.keys).sum()
}

fn wait_for_n3_state(cluster: &Cluster, client: &Client, state: NodeState) {
    wait_until(|| {
        let ask = proto::v1::GetClusterRequest::default();
        let view = cluster.block_on(async { client.admin().get_cluster(ask).await }).unwrap();
        view.get_ref().nodes.iter().any(|node| node.name == "n3" && node.state() == state)
    });
}

fn start_repair(cluster: &Cluster, client: &Client, node: &str) {
    let ask = RepairRequest { start: true, node: node.into() };
    cluster.block_on(async { client.admin().repair(ask).await }).unwrap();
}

fn fetch_repair_pairs(cluster: &Cluster, client: &Client) -> Vec<(String, PairView)> {
    let ask = RepairRequest::default();
    let reply = cluster.block_on(async { client.admin().repair(ask).await }).unwrap().into_inner();
    let of = |node: proto::v1::RepairView| {
        let name = node.node;
        node.pairs.into_iter().map(move |pair| (name.clone(), pair)).collect::<Vec<_>>()
    };
    reply.nodes.into_iter().flat_map(of).collect()
}

/// Returns whether every pair of nodes was found to be in sync by an anti-entropy round that began
/// after `since`.
fn are_all_pairs_in_sync(cluster: &Cluster, client: &Client, since: Instant) -> bool {
    let since = std::time::SystemTime::now() - since.elapsed();
    let since = since.duration_since(std::time::UNIX_EPOCH).unwrap().as_millis() as u64;
    let pairs = fetch_repair_pairs(cluster, client);
    pairs.len() == 6 && pairs.iter().all(|(_, pair)| pair.matched_at_ms >= since)
}

fn wait_until(mut condition: impl FnMut() -> bool) {
    let give_up = Instant::now() + Duration::from_secs(300);
    while !condition() {
        assert!(Instant::now() < give_up, "timed out waiting for the condition");
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn cluster_cpu_us(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| cpu_us(node.pid())).sum()
}

/// Client latency and failure statistics for one measurement window.
struct LatencyStats {
    ended: Instant,
    latencies_us: Vec<u64>,
    failed: usize,
}

impl LatencyStats {
    fn quantile(&self, q: f64) -> f64 {
        let at = ((self.latencies_us.len() - 1) as f64 * q) as usize;
        self.latencies_us[at] as f64 / 1000.0
    }

    fn p99(&self) -> f64 {
        self.quantile(0.99)
    }

    fn print(&self, label: &str) {
        println!(
            "{label:<18} {:>6} operations, {} failed, p50 {:.1} ms, p99 {:.1} ms, worst {:.1} ms",
            self.latencies_us.len(),
            self.failed,
            self.quantile(0.5),
            self.p99(),
            self.quantile(1.0),
        );
    }
}

/// Measures client latency at 2,000 requests per second while `background_work` runs. The
/// measurement lasts at least [`WINDOW`]. Half of the requests read an existing key with an index
/// below `keys`, and the other half write new keys.
fn measure_latency(
    clients: &[Client],
    keys: u64,
    background_work: impl FnOnce() -> Instant,
) -> LatencyStats {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build().unwrap();
    let run = std::time::UNIX_EPOCH.elapsed().unwrap();
    let (started, stop) = (Instant::now(), Arc::new(std::sync::atomic::AtomicBool::new(false)));
    let addresses: Vec<String> = clients.iter().map(|it| it.endpoint().to_owned()).collect();
    let worker = |number: usize| {
        let (address, stop) = (addresses[number % addresses.len()].clone(), Arc::clone(&stop));
        runtime.spawn(async move {
            let client = Client::connect(&[address], Duration::from_secs(5)).await.unwrap();
            let (mut kv, value) = (client.kv(), bytes::Bytes::from(random_bytes(1024)));
            let (mut latencies, mut failed) = (Vec::new(), 0);
            let mut tick = tokio::time::interval(REQUEST_INTERVAL);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            for step in 0.. {
                tick.tick().await;
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                let key = match step % 2 {
                    0 => key((step * 7919 + number as u64 * 104_729) % keys),
                    _ => format!("{}:{number}:{step}", run.as_nanos()).into(),
                };
                let began = Instant::now();
                let ok = match step % 2 {
                    0 => kv.get(GetRequest { key, ..Default::default() }).await.is_ok(),
                    _ => {
                        let value = value.clone();
                        kv.put(PutRequest { key, value, ..Default::default() }).await.is_ok()
                    }
                };
                latencies.push(began.elapsed().as_micros() as u64);
                failed += usize::from(!ok);
            }
            (latencies, failed)
        })
    };
    let workers: Vec<_> = (0..WORKERS).map(worker).collect();
    let ended = background_work();
    std::thread::sleep(WINDOW.saturating_sub(started.elapsed()));
    stop.store(true, Ordering::Relaxed);
    let (mut latencies_us, mut failed) = (Vec::new(), 0);
    for worker in workers {
        let (latencies, failures) = runtime.block_on(worker).unwrap();
        latencies_us.extend(latencies);
        failed += failures;
    }
    latencies_us.sort_unstable();
    LatencyStats { ended, latencies_us, failed }
}
