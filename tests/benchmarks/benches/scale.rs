//! Measures how background traffic and CPU time grow with the number of nodes. For each cluster
//! size, it stores 1 MB of data, measures the idle cluster, and then adds one node.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench scale`
//!
//! `KVD_BENCH_NODES` is a comma-separated list of cluster sizes, and defaults to `6,12,24,48,100`.
//! `KVD_BENCH_BESIDE` names other builds of kvd to measure at the smallest size.
//!
//! Traffic is read from the loopback interface and includes TCP/IP headers, so nothing else should
//! use that interface during the run.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use proto::v1::{GetClusterRequest, NodeState};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};
use tests::process::{Cluster, Node};
use tests::topology::{apply_changes, make_add_change};

/// Duration of the idle measurement.
const IDLE_PERIOD: Duration = Duration::from_secs(20);

/// Interval between status requests while waiting for the cluster. The requests add traffic, so they
/// are infrequent.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum wait for the cluster to become quiet, or for a node to join.
const TIMEOUT: Duration = Duration::from_secs(600);

fn main() {
    let sizes = std::env::var("KVD_BENCH_NODES").unwrap_or_else(|_| "6,12,24,48,100".into());
    let sizes: Vec<usize> = sizes.split(',').map(|size| size.parse().unwrap()).collect();
    println!("{}", measure::describe_machine());
    println!("nodes  idle kB/s  idle CPU  join MB  join CPU s  join s  reported down  program");
    let programs = measure::programs();
    programs[1..].iter().for_each(|program| measure_cluster(program, sizes[0]));
    sizes.iter().for_each(|size| measure_cluster(&programs[0], *size));
}

fn measure_cluster(program: &Path, size: usize) {
    let configure = |node: &mut Node| node.program = Some(program.to_owned());
    let mut cluster = Cluster::start_with(size, configure);
    let clients: Vec<_> = (0..3).map(|index| cluster.client(index)).collect();
    measure::fill(&cluster, &clients, 0..1000, 1000);
    wait_until_initial_repair_ends(&cluster);

    let start = Usage::read(&cluster);
    sleep(IDLE_PERIOD);
    let (bytes, cpu_seconds, seconds) = start.elapsed(&cluster);
    let node_seconds = seconds * size as f64;
    let (idle_kb, idle_percent) = (bytes / 1e3 / node_seconds, 100.0 * cpu_seconds / node_seconds);

    let mut spare = Node::new(cluster.dir(), "spare");
    configure(&mut spare);
    spare.start();
    let change = make_add_change(&spare, "", 0);
    cluster.nodes.push(spare);
    let (reports_before, start) = (count_down_reports(&cluster), Usage::read(&cluster));
    apply_changes(&cluster, &cluster.client(0), vec![change]);
    // The logs show when every node has settled, without adding traffic.
    let is_settled = |node: &Node| node.log().contains("is settled");
    wait_until("every node to settle", || cluster.nodes.iter().all(is_settled));
    let (bytes, cpu_seconds, seconds) = start.elapsed(&cluster);
    println!(
        "{size:>5}  {idle_kb:>9.1}  {idle_percent:>7.2}%  {:>7.1}  {cpu_seconds:>10.1}  \
         {seconds:>6.0}  {:>13}  {}",
        bytes / 1e6,
        count_down_reports(&cluster) - reports_before,
        program.display(),
    );
}

/// Waits for the anti-entropy rounds that every pair of nodes runs after connecting.
fn wait_until_initial_repair_ends(cluster: &Cluster) {
    let client = cluster.client(0);
    wait_until("the first anti-entropy rounds", || {
        let request = GetClusterRequest { events_since: u64::MAX, ask: true };
        let view = cluster.block_on(async { client.admin().get_cluster(request).await });
        view.unwrap().into_inner().nodes.iter().all(|node| {
            let checks = node.stats.as_ref().map(|stats| &stats.checks);
            node.state() == NodeState::Up && checks.is_some_and(|it| it.iter().all(|it| it.ever))
        })
    });
}

fn wait_until(description: &str, is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !is_done() {
        assert!(Instant::now() < deadline, "timed out waiting for {description}");
        sleep(POLL_INTERVAL);
    }
}

/// Returns the number of times that any node has logged a peer as down.
fn count_down_reports(cluster: &Cluster) -> usize {
    cluster.nodes.iter().map(|node| node.log().matches(" down: ").count()).sum()
}

/// The cumulative loopback traffic and node CPU time at one instant.
struct Usage {
    bytes: u64,
    cpu_us: u64,
    at: Instant,
}

impl Usage {
    fn read(cluster: &Cluster) -> Self {
        let bytes = std::fs::read_to_string("/sys/class/net/lo/statistics/tx_bytes").unwrap();
        let cpu_us = cluster.nodes.iter().map(|node| measure::cpu_us(node.pid())).sum();
        Self { bytes: bytes.trim().parse().unwrap(), cpu_us, at: Instant::now() }
    }

    /// Returns the bytes, CPU seconds and wall-clock seconds since this reading.
    fn elapsed(&self, cluster: &Cluster) -> (f64, f64, f64) {
        let now = Self::read(cluster);
        let cpu_seconds = (now.cpu_us - self.cpu_us) as f64 / 1e6;
        ((now.bytes - self.bytes) as f64, cpu_seconds, self.at.elapsed().as_secs_f64())
    }
}
