//! Drives a three-node cluster at four times its peak throughput, and measures goodput, rejection
//! latency, memory usage and recovery time. Half of the requests use HTTP, and the nodes are
//! limited to 512 MiB of memory in total.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench overload`
//!
//! The benchmark process runs on its own core and generates an open-loop load: it sends requests
//! without waiting for responses. Before and after the overload, measurements alternate between the
//! overloaded cluster and a control cluster that is never overloaded. Comparing the two clusters
//! separates lasting effects of the overload from changes in machine speed.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use bytes::Bytes;
use measure::{cpu_us, number_from_env, pin_to_separate_cores, read_memory_usage_kib};
use proto::client::Client;
use proto::v1::{ErrorCode, GetRequest, PutRequest};
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tests::http::Connection;
use tests::load::transport::{Reply, Request, Transport};
use tests::process::{Cluster, assign_own_address};
use tests::random_bytes;
use tokio::sync::Semaphore;
use tonic::Status;

const MEMORY_BYTES: u64 = 512 * 1024 * 1024;
/// The number of keys in the workload. Each in-flight request locks one key, so this number must
/// exceed [`IN_FLIGHT_MAX`] for an unlocked key to always be available.
const KEYS: u64 = 10_000;
const CONCURRENCY: usize = 64;
/// The default ratio of offered load to peak throughput. `KVD_BENCH_TIMES` overrides it.
const OVERLOAD_FACTOR: u64 = 4;
/// The warm-up period, which lets the data files reach their final size and checkpointing reach a
/// steady state.
const WARM_UP: Duration = Duration::from_secs(40);
const OVERLOAD: Duration = Duration::from_secs(60);
/// The duration of one measurement round. Rounds alternate between the overloaded cluster and the
/// control cluster.
const ROUND_DURATION: Duration = Duration::from_secs(10);
const ROUNDS_BEFORE: u64 = 2;
const ROUNDS_AFTER: u64 = 3;
const DEADLINE_MS: u32 = 1000;
/// The maximum number of in-flight requests. At the limit, additional requests are skipped and
/// counted as not sent.
const IN_FLIGHT_MAX: u64 = 6_000;
const CONNECTIONS_PER_NODE: usize = 8;
/// The HTTP connection pool size per node. Each in-flight HTTP/1.1 request needs its own
/// connection, and a node accepts at most 1,024 connections from one client address.
const HTTP_CONNECTIONS_PER_NODE: usize = 900;

/// A memory cgroup created for the benchmark. Dropping this value removes the cgroup.
struct Cgroup(PathBuf);

impl Cgroup {
    fn new(pids: &[u32]) -> Option<Self> {
        let dir = PathBuf::from(format!("/sys/fs/cgroup/memory/kvd-bench-{}", pids[0]));
        fs::create_dir(&dir).ok()?;
        let group = Self(dir);
        fs::write(group.0.join("memory.limit_in_bytes"), MEMORY_BYTES.to_string()).ok()?;
        for pid in pids {
            fs::write(group.0.join("cgroup.procs"), pid.to_string()).ok()?;
        }
        Some(group)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let parent = self.0.parent().unwrap().join("cgroup.procs");
        for pid in fs::read_to_string(self.0.join("cgroup.procs")).unwrap_or_default().lines() {
            let _ = fs::write(&parent, pid); // the process may already have exited
        }
        let _ = fs::remove_dir(&self.0);
    }
}

#[derive(Default)]
struct RequestStats {
    ok: AtomicU64,
    overloaded: AtomicU64,
    failed: AtomicU64,
    not_sent: AtomicU64,
    in_flight: AtomicU64,
    refused_us: AtomicU64,
    latencies_us: Mutex<Vec<u64>>,
    /// The CPU time that the nodes used during the run.
    cpu_us: AtomicU64,
    errors: Mutex<BTreeMap<String, u64>>,
}

impl RequestStats {
    fn print_row(&self, label: &str, took: Duration, peak: f64) -> f64 {
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let goodput = load(&self.ok) as f64 / took.as_secs_f64();
        let mut latencies = self.latencies_us.lock().unwrap().clone();
        latencies.sort_unstable();
        let quantile = |q: f64| {
            latencies
                .get((latencies.len().saturating_sub(1) as f64 * q) as usize)
                .copied()
                .unwrap_or(0)
        };
        let refused = load(&self.overloaded);
        println!(
            "{label:<22} {goodput:>8.0} {:>5.0}% {:>8.0} {:>9.0} {:>7} {:>8} {:>8.1} {:>8.1} {:>10.1}",
            if peak > 0.0 { goodput / peak * 100.0 } else { 100.0 },
            load(&self.cpu_us) as f64 / load(&self.ok).max(1) as f64,
            refused as f64 / took.as_secs_f64(),
            load(&self.failed),
            load(&self.not_sent),
            quantile(0.5) as f64 / 1000.0,
            quantile(0.99) as f64 / 1000.0,
            load(&self.refused_us) as f64 / refused.max(1) as f64 / 1000.0,
        );
        for (reason, count) in &*self.errors.lock().unwrap() {
            println!("{:<22} {count} {reason}", "");
        }
        goodput
    }
}

/// The latest causal context of each key. Each key has at most one request in flight, so a put can
/// replace the current value without reading it first.
type Contexts = Arc<Vec<tokio::sync::Mutex<Bytes>>>;

/// An HTTP connection pool for one node, modelled on the pool of a typical application.
struct HttpPool {
    address: String,
    idle: Mutex<Vec<Transport>>,
    free: Semaphore,
}

impl HttpPool {
    fn new(address: &str) -> Self {
        let free = Semaphore::new(HTTP_CONNECTIONS_PER_NODE);
        Self { address: address.to_owned(), idle: Mutex::default(), free }
    }

    async fn send(&self, request: &Request) -> Result<Reply, Status> {
        let _place = self.free.acquire().await.unwrap();
        let idle = self.idle.lock().unwrap().pop();
        let mut transport = match idle {
            Some(transport) => transport,
            None => Transport::Http(Connection::open(&self.address).await?),
        };
        let outcome = transport.send(request).await;
        self.idle.lock().unwrap().push(transport); // it reconnects if necessary
        outcome
    }
}

/// The shared state for generating requests.
#[derive(Clone)]
struct RequestGenerator {
    clients: Arc<Vec<Client>>,
    /// One HTTP pool per node.
    pools: Arc<Vec<HttpPool>>,
    value: Bytes,
    contexts: Contexts,
    made: Arc<AtomicU64>,
    nodes: Arc<Vec<u32>>,
}

impl RequestGenerator {
    fn cpu_us(&self) -> u64 {
        self.nodes.iter().map(|pid| cpu_us(*pid)).sum()
    }
}

async fn send_next_request(requests: &RequestGenerator, counts: &RequestStats) {
    let number = requests.made.fetch_add(1, Ordering::Relaxed);
    // Each key gets a put and then a get.
    let keys = (0..).map(|next| ((number / 2).wrapping_mul(7919) + next) % KEYS);
    let (at, mut context) = keys
        .filter_map(|at| Some((at, requests.contexts[at as usize].try_lock().ok()?)))
        .next()
        .unwrap();
    let (keyspace, key) = ("default".to_owned(), format!("user:{at:019}").into());
    let timeout_ms = DEADLINE_MS;
    let request = if number.is_multiple_of(2) {
        let (value, context) = (requests.value.clone(), context.clone());
        let rest = PutRequest::default();
        Request::Put(PutRequest { keyspace, key, value, context, timeout_ms, ..rest })
    } else {
        Request::Get(GetRequest { keyspace, key, timeout_ms, ..Default::default() })
    };
    let started = Instant::now();
    let outcome = if (number / 2).is_multiple_of(2) {
        requests.pools[number as usize % requests.pools.len()].send(&request).await
    } else {
        let client = &requests.clients[number as usize % requests.clients.len()];
        Transport::Grpc(client.clone()).send(&request).await
    };
    let outcome = outcome.map(|reply| *context = reply.into_context());
    drop(context);
    let took = started.elapsed().as_micros() as u64;
    match outcome {
        Ok(()) => {
            counts.ok.fetch_add(1, Ordering::Relaxed);
            counts.latencies_us.lock().unwrap().push(took);
        }
        Err(status) => {
            let code = proto::error::detail(&status).map(|detail| detail.code());
            if code == Some(ErrorCode::Overloaded) {
                counts.overloaded.fetch_add(1, Ordering::Relaxed);
                counts.refused_us.fetch_add(took, Ordering::Relaxed);
            } else {
                counts.failed.fetch_add(1, Ordering::Relaxed);
                let no_answer = || format!("no response: {}", status.message());
                let reason = code.map_or_else(no_answer, |code| code.as_str_name().to_owned());
                *counts.errors.lock().unwrap().entry(reason).or_default() += 1;
            }
        }
    }
}

/// Runs a closed-loop workload, in which each worker sends its next request as soon as it receives
/// a response.
async fn run_closed_loop(requests: &RequestGenerator, time: Duration) -> (RequestStats, Duration) {
    let counts = Arc::new(RequestStats::default());
    let (started, cpu_before) = (Instant::now(), requests.cpu_us());
    let workers = (0..CONCURRENCY).map(|_| {
        let (requests, counts) = (requests.clone(), Arc::clone(&counts));
        tokio::spawn(async move {
            while started.elapsed() < time {
                send_next_request(&requests, &counts).await;
            }
        })
    });
    for worker in workers.collect::<Vec<_>>() {
        worker.await.unwrap();
    }
    let took = started.elapsed();
    counts.cpu_us.store(requests.cpu_us() - cpu_before, Ordering::Relaxed);
    (Arc::into_inner(counts).unwrap(), took)
}

/// Runs an open-loop workload that sends `rate` requests per second without waiting for responses.
async fn run_open_loop(
    requests: &RequestGenerator,
    rate: f64,
    time: Duration,
) -> (RequestStats, Duration) {
    let counts = Arc::new(RequestStats::default());
    let (started, cpu_before) = (Instant::now(), requests.cpu_us());
    let mut made = 0_u64;
    let mut tick = tokio::time::interval(Duration::from_millis(2));
    while started.elapsed() < time {
        tick.tick().await;
        let due = (started.elapsed().as_secs_f64() * rate) as u64;
        while made < due {
            made += 1;
            if counts.in_flight.load(Ordering::Relaxed) >= IN_FLIGHT_MAX {
                counts.not_sent.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            counts.in_flight.fetch_add(1, Ordering::Relaxed);
            let (requests, counts) = (requests.clone(), Arc::clone(&counts));
            tokio::spawn(async move {
                send_next_request(&requests, &counts).await;
                counts.in_flight.fetch_sub(1, Ordering::Relaxed);
            });
        }
    }
    while counts.in_flight.load(Ordering::Relaxed) > 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let took = started.elapsed();
    counts.cpu_us.store(requests.cpu_us() - cpu_before, Ordering::Relaxed);
    (Arc::into_inner(counts).unwrap(), took)
}

fn total_memory_mib(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| read_memory_usage_kib(node.pid()).0).sum::<u64>() / 1024
}

/// A cluster in its own memory cgroup, together with its load generator.
struct Testbed {
    cluster: Cluster,
    requests: RequestGenerator,
    _group: Option<Cgroup>,
}

impl Testbed {
    async fn start() -> Self {
        let cluster = Cluster::start_with(3, |node| {
            assign_own_address(node);
            node.env.push(("KVD_WRITE_BUFFER_MIB", "4".into()));
            node.env.push(("KVD_CLIENT_MIB", "64".into()));
        });
        let nodes: Vec<u32> = cluster.nodes.iter().map(|node| node.pid()).collect();
        let group = Cgroup::new(&nodes);
        match &group {
            Some(_) => println!("the nodes are limited to {} MiB in total", MEMORY_BYTES >> 20),
            None => {
                println!("failed to create a memory cgroup; memory is measured but not limited")
            }
        }
        let mut clients = Vec::new();
        for number in 0..CONNECTIONS_PER_NODE * cluster.nodes.len() {
            let address = [cluster.nodes[number % cluster.nodes.len()].address.clone()];
            clients.push(Client::connect(&address, Duration::from_secs(5)).await.unwrap());
        }
        let requests = RequestGenerator {
            clients: Arc::new(clients),
            pools: Arc::new(
                cluster.nodes.iter().map(|node| HttpPool::new(&node.address)).collect(),
            ),
            value: random_bytes(1024).into(),
            contexts: Arc::new((0..KEYS).map(|_| tokio::sync::Mutex::default()).collect()),
            made: Arc::default(),
            nodes: Arc::new(nodes),
        };
        Self { cluster, requests, _group: group }
    }
}

/// Measures both clusters alternately, and returns the goodput of each round.
async fn measure_alternately(
    testbeds: [&Testbed; 2],
    rounds: u64,
    phase: &str,
    peaks: [f64; 2],
) -> [Vec<f64>; 2] {
    let mut goodputs = [Vec::new(), Vec::new()];
    let began = Instant::now();
    for _ in 0..rounds {
        for (at, name) in ["subject", "control"].into_iter().enumerate() {
            let from = began.elapsed().as_secs();
            let (counts, took) = run_closed_loop(&testbeds[at].requests, ROUND_DURATION).await;
            goodputs[at].push(counts.print_row(
                &format!("{name}, {from} s {phase}"),
                took,
                peaks[at],
            ));
        }
    }
    goodputs
}

fn mean(all: &[f64]) -> f64 {
    all.iter().sum::<f64>() / all.len() as f64
}

fn main() {
    let overload_factor = number_from_env("KVD_BENCH_TIMES", OVERLOAD_FACTOR);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let side = || runtime.block_on(Testbed::start());
    let (it, other) = (side(), side());
    pin_to_separate_cores(&[&it.requests.nodes[..], &other.requests.nodes[..]].concat());
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let most = scope.spawn(|| {
            let mut most = 0;
            while !stop.load(Ordering::Relaxed) {
                most = total_memory_mib(&it.cluster).max(most);
                std::thread::sleep(Duration::from_millis(100));
            }
            most
        });
        runtime.block_on(run_benchmark([&it, &other], overload_factor));
        stop.store(true, Ordering::Relaxed);
        println!("peak memory of all nodes: {} MiB", most.join().unwrap());
    });
    let lives = |pid: &&u32| fs::exists(format!("/proc/{pid}")).unwrap();
    assert_eq!(it.requests.nodes.iter().filter(lives).count(), 3);
}

async fn run_benchmark(testbeds: [&Testbed; 2], overload_factor: u64) {
    println!(
        "                       goodput          cpu us  reject/s  failed not sent   p50 ms   \
         p99 ms   reject ms"
    );
    for side in testbeds {
        run_closed_loop(&side.requests, WARM_UP).await; // lets files grow and checkpoints begin
    }
    let before = measure_alternately(testbeds, ROUNDS_BEFORE, "before", [0.0; 2]).await;
    let peaks = [mean(&before[0]), mean(&before[1])];
    let (counts, took) =
        run_open_loop(&testbeds[0].requests, peaks[0] * overload_factor as f64, OVERLOAD).await;
    counts.print_row(
        &format!("{overload_factor}x overload, {} s", OVERLOAD.as_secs()),
        took,
        peaks[0],
    );
    let after = measure_alternately(testbeds, ROUNDS_AFTER, "after", peaks).await;
    for (turn, goodput) in after[0].iter().enumerate() {
        // Compare with the mean of the control rounds just before and just after.
        let beside = mean(&after[1][turn.saturating_sub(1)..=turn]);
        let from = 2 * ROUND_DURATION.as_secs() * turn as u64;
        println!(
            "{from} to {} s after, relative to the control: {:.0}%",
            from + ROUND_DURATION.as_secs(),
            goodput / beside * peaks[1] / peaks[0] * 100.0
        );
    }
}
