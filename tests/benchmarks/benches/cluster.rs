//! Measures a real cluster under load: three nodes, N=3 R=2 W=2, 1 KiB values.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench cluster`
//!
//! CPU time per operation, summed over the server processes, is the most reliable figure on a
//! shared machine. Throughput and latency are specific to the run and the machine.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use bytes::Bytes;
use measure::ResourceUsage;
use proto::client::Client;
use proto::v1::{GetRequest, PutRequest};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tests::http::Connection;
use tests::load::transport::{Reply, Request, Transport};
use tests::process::Cluster;
use tests::random_bytes;

const RUN_DURATION: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq)]
enum Op {
    Put,
    Get,
}

/// A benchmark workload: the operation to measure, and whether it is sent over HTTP/1.1 keep-alive
/// connections or gRPC.
#[derive(Clone, Copy)]
struct Workload {
    op: Op,
    uses_http: bool,
}

impl Workload {
    fn name(self) -> String {
        let name = if self.op == Op::Put { "put" } else { "get" };
        name.to_owned() + if self.uses_http { ", HTTP" } else { "" }
    }
}

/// Load generator state shared by all workers. Puts write new keys, and gets cycle through the keys
/// written so far.
struct Load {
    workload: Workload,
    until: Instant,
    put_count: AtomicU64,
    get_count: AtomicU64,
}

impl Load {
    async fn run_worker(
        self: Arc<Self>,
        client: Client,
        address: String,
        value: Bytes,
    ) -> Vec<u64> {
        let mut latencies = Vec::new();
        let mut transport = match self.workload.uses_http {
            true => Transport::Http(Connection::open(&address).await.unwrap()),
            false => Transport::Grpc(client),
        };
        let key = |i: u64| format!("user:{i:019}").into();
        while Instant::now() < self.until {
            let (started, keyspace) = (Instant::now(), "default".to_owned());
            let request = match self.workload.op {
                Op::Put => {
                    let key = key(self.put_count.fetch_add(1, Ordering::Relaxed));
                    let value = value.clone();
                    Request::Put(PutRequest { keyspace, key, value, ..Default::default() })
                }
                Op::Get => {
                    let i = self.get_count.fetch_add(7919, Ordering::Relaxed);
                    let key = key(i % self.put_count.load(Ordering::Relaxed));
                    Request::Get(GetRequest { keyspace, key, ..Default::default() })
                }
            };
            if let Reply::Get(got) = transport.send(&request).await.unwrap() {
                assert_eq!(got.siblings.len(), 1);
            }
            latencies.push(started.elapsed().as_micros() as u64);
        }
        latencies
    }
}

fn main() {
    // Run with plaintext and then with TLS. The difference is the cost of TLS.
    for (workload, cluster) in
        [("plaintext", Cluster::start(3)), ("TLS", Cluster::start_tls_with(3, |_| {}))]
    {
        let clients: Vec<Client> = (0..3).map(|at| cluster.client(at)).collect();
        println!("{workload}");
        println!(
            "op         conc     ops/s   p50 us   p99 us   server CPU us/op   bytes written/op"
        );
        let mut put = 0;
        let mut all = |use_http, concurrencies: &[usize]| {
            for op in [Op::Put, Op::Get] {
                for concurrency in concurrencies {
                    put = measure_workload(
                        &cluster,
                        &clients,
                        Workload { op, uses_http: use_http },
                        *concurrency,
                        put,
                    );
                }
            }
        };
        all(false, &[1, 16, 64]);
        if cluster.files.ca.is_none() {
            all(true, &[1, 64]);
        }
    }
}

/// Runs one workload at the given concurrency and prints its table row. Returns the number of keys
/// written so far.
fn measure_workload(
    cluster: &Cluster,
    clients: &[Client],
    how: Workload,
    concurrency: usize,
    put: u64,
) -> u64 {
    let before = ResourceUsage::from_cluster(cluster);
    let started = Instant::now();
    let load = Arc::new(Load {
        workload: how,
        until: started + RUN_DURATION,
        put_count: AtomicU64::new(put),
        get_count: AtomicU64::new(0),
    });
    let mut latencies = cluster.block_on(async {
        let start = |at: usize| {
            let client = clients[at % clients.len()].clone();
            let address = cluster.nodes[at % clients.len()].address.clone();
            tokio::spawn(Arc::clone(&load).run_worker(client, address, random_bytes(1024).into()))
        };
        let workers: Vec<_> = (0..concurrency).map(start).collect();
        let mut all = Vec::new();
        for worker in workers {
            all.extend(worker.await.unwrap());
        }
        all
    });
    let (took, after) = (started.elapsed(), ResourceUsage::from_cluster(cluster));
    latencies.sort_unstable();
    let ops = latencies.len();
    let quantile = |q: f64| latencies[((ops - 1) as f64 * q) as usize];
    println!(
        "{:<10} {concurrency:>4} {:>9.0} {:>8} {:>8} {:>18.1} {:>18}",
        how.name(),
        ops as f64 / took.as_secs_f64(),
        quantile(0.5),
        quantile(0.99),
        (after.cpu_us - before.cpu_us) as f64 / ops as f64,
        (after.written_bytes - before.written_bytes) / ops as u64,
    );
    load.put_count.load(Ordering::Relaxed)
}
