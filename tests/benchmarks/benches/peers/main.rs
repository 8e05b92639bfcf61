//! Compares kvd with etcd and Redis Cluster, if they are installed. Each store runs three servers
//! on this machine and receives the same closed-loop load with 1 KiB values. gRPC clients share one
//! connection per server.
//!
//! `cargo build --profile dist --workspace --features kvd/jemalloc && cargo bench --profile dist -p
//! benchmarks --bench peers`
//!
//! The stores give different guarantees. kvd acknowledges a put once two of three nodes have synced
//! it, and reads from two nodes. etcd does the same, and also totally orders operations across all
//! keys. Redis acknowledges a put once a master has synced it and its replica has received it, and
//! reads from the master alone.
//!
//! The last output column is the total server CPU time per operation, relative to etcd in the same
//! run. It is the most reliable figure on a shared machine.
//!
//! Each store is measured for `KVD_BENCH_SECONDS` in total. The stores alternate in one-second
//! rounds, because the speed of a shared machine varies within seconds. The kvd clients and nodes
//! use different IP addresses, as they would on separate machines. `KVD_BENCH_BESIDE` is a
//! colon-separated list of additional kvd binaries to measure.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

mod connection;
#[path = "../measure/mod.rs"]
pub mod measure;
mod servers;

use bytes::Bytes;
use connection::Connection;
use measure::{cpu_us, describe_machine, number_from_env, programs, quantile_ms, settle};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tests::load::transport::Transport;
use tests::process::{Cluster, Node, assign_own_address};
use tests::{eventually, random_bytes};

const CONCURRENCY: usize = 64;
const VALUE_BYTES: usize = 1024;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

const ROUND_DURATION: Duration = Duration::from_secs(1);

/// The number of keys per client.
const KEYS: usize = 100;

/// A store under test, with its server processes and its clients.
struct Store {
    name: String,
    pids: Vec<u32>,
    clients: Vec<Client>,
}

/// A client that cycles through its own keys sequentially.
struct Client {
    connection: Connection,
    number: usize,
    contexts: Vec<Bytes>,
    next: usize,
}

impl Client {
    fn new(number: usize, connection: Connection) -> Self {
        Self { connection, number, contexts: vec![Bytes::new(); KEYS], next: 0 }
    }

    async fn send_next(&mut self, is_put: bool, value: &Bytes) {
        let at = self.next % KEYS;
        self.next += 1;
        let key = format!("user:{:08}:{at:08}", self.number);
        match is_put {
            true => self.connection.put(&key, value, &mut self.contexts[at]).await,
            false => self.connection.get(&key, VALUE_BYTES).await,
        }
    }

    /// Writes all of the client's keys, so that they exist and their contexts are known before
    /// measurement starts.
    async fn fill(mut self) -> Self {
        let value = Bytes::from(random_bytes(VALUE_BYTES));
        for _ in 0..KEYS {
            self.send_next(true, &value).await;
        }
        self
    }

    /// Sends requests until `until`, and returns their latencies in microseconds.
    async fn run_until(mut self, is_put: bool, until: Instant, value: Bytes) -> (Self, Vec<u64>) {
        let mut latencies = Vec::new();
        while Instant::now() < until {
            let started = Instant::now();
            self.send_next(is_put, &value).await;
            latencies.push(started.elapsed().as_micros() as u64);
        }
        (self, latencies)
    }
}

/// The measurements for one table row.
#[derive(Default)]
struct RowStats {
    took: Duration,
    latencies: Vec<u64>,
    cpu_us: u64,
}

impl RowStats {
    fn cpu_us_per_op(&self) -> f64 {
        self.cpu_us as f64 / self.latencies.len() as f64
    }
}

impl Store {
    async fn fill(&mut self) {
        let workers: Vec<_> = self.clients.drain(..).map(|it| tokio::spawn(it.fill())).collect();
        for worker in workers {
            self.clients.push(worker.await.unwrap());
        }
    }

    async fn measure(&mut self, is_put: bool, concurrency: usize, sum: &mut RowStats) {
        let value = Bytes::from(random_bytes(VALUE_BYTES));
        let used = || self.pids.iter().map(|pid| cpu_us(*pid)).sum::<u64>();
        let (before, started) = (used(), Instant::now());
        let rest = self.clients.split_off(concurrency);
        let work = |client: Client| {
            tokio::spawn(client.run_until(is_put, started + ROUND_DURATION, value.clone()))
        };
        let workers: Vec<_> = self.clients.drain(..).map(work).collect();
        for worker in workers {
            let (client, its) = worker.await.unwrap();
            self.clients.push(client);
            sum.latencies.extend(its);
        }
        self.clients.extend(rest);
        sum.cpu_us += used() - before;
        sum.took += started.elapsed();
    }
}

async fn connect_kvd(cluster: &Cluster, name: &str, use_http: bool) -> Store {
    let (mut clients, mut shared) = (Vec::new(), Vec::new());
    for node in &cluster.nodes {
        let address = [node.address.clone()];
        let client =
            proto::client::Client::connect_by(&cluster.dial(), &address, CONNECT_TIMEOUT).await;
        shared.push(client.unwrap());
    }
    for number in 0..CONCURRENCY {
        let address = &cluster.nodes[number % 3].address;
        let transport = match use_http {
            true => Transport::open(address, true, &cluster.dial(), CONNECT_TIMEOUT).await.unwrap(),
            false => Transport::Grpc(shared[number % 3].clone()),
        };
        // Use separate keys for each transport.
        let number = number + if use_http { CONCURRENCY } else { 0 };
        clients.push(Client::new(number, Connection::Kvd(Box::new(transport))));
    }
    let name = format!("{name}, {}", if use_http { "HTTP" } else { "gRPC" });
    Store { name, pids: cluster.nodes.iter().map(Node::pid).collect(), clients }
}

fn main() {
    let turns = number_from_env("KVD_BENCH_SECONDS", 5);
    println!("{}\n", describe_machine());
    let start = |program: PathBuf| {
        let cluster = Cluster::start_with(3, |node| {
            assign_own_address(node);
            node.program = Some(program.clone());
        });
        settle(&cluster); // new nodes run anti-entropy immediately, and then every ten minutes
        (cluster, program.file_name().unwrap().display().to_string())
    };
    let builds: Vec<_> = programs().into_iter().map(start).collect();
    let (etcd, redis) = (servers::start_etcd(), servers::start_redis());
    for (name, servers) in [("etcd", &etcd), ("Redis", &redis)] {
        match servers {
            Some(_) => {}
            None => println!("skipping {name}, which is not installed"),
        }
    }
    for address in etcd.iter().flat_map(|etcd| &etcd.addresses) {
        eventually("etcd to accept connections", || std::net::TcpStream::connect(address).ok());
    }
    builds[0].0.block_on(async {
        let mut stores = Vec::new();
        for (cluster, name) in &builds {
            stores.extend([connect_kvd(cluster, name, false).await, connect_kvd(cluster, name, true).await]);
        }
        if let Some(etcd) = &etcd {
            let mut shared = Vec::new();
            for address in &etcd.addresses {
                shared.push(connection::open_grpc_channel(address).await);
            }
            let connection = |number: usize| Connection::from_etcd_channel(&shared[number % 3]);
            let clients = (0..CONCURRENCY).map(|it| Client::new(it, connection(it))).collect();
            stores.push(Store { name: "etcd".into(), pids: etcd.pids(), clients });
        }
        if let Some(redis) = &redis {
            let mut clients = Vec::new();
            for number in 0..CONCURRENCY {
                clients.push(Client::new(number, Connection::connect_redis(&redis.addresses).await));
            }
            stores.push(Store { name: "Redis".into(), pids: redis.pids(), clients });
        }
        for store in &mut stores {
            store.fill().await;
        }
        for store in &mut stores {
            store.measure(true, CONCURRENCY, &mut RowStats::default()).await; // warm-up, not reported
        }
        println!("                        per second    p50 ms    p99 ms   CPU us/op    vs. etcd");
        for (is_put, concurrency) in [(true, CONCURRENCY), (false, CONCURRENCY), (true, 1), (false, 1)] {
            let mut lines: Vec<_> = stores.iter().map(|it| (it.name.clone(), RowStats::default())).collect();
            for _ in 0..turns {
                for (store, (_, sum)) in stores.iter_mut().zip(&mut lines) {
                    store.measure(is_put, concurrency, sum).await;
                }
            }
            let of_etcd = lines.iter().find(|(name, _)| *name == "etcd");
            let of_etcd = of_etcd.map_or(f64::NAN, |(_, measured)| measured.cpu_us_per_op());
            for (name, measured) in &mut lines {
                measured.latencies.sort_unstable();
                let (latencies, cpu_us) = (&measured.latencies, measured.cpu_us_per_op());
                let per_second = latencies.len() as f64 / measured.took.as_secs_f64();
                println!(
                    "{} {concurrency:>2} {name:<12} {per_second:>14.0} {:>9.2} {:>9.2} {cpu_us:>11.1} {:>11.2}",
                    if is_put { "put" } else { "get" },
                    quantile_ms(latencies, 0.5),
                    quantile_ms(latencies, 0.99),
                    cpu_us / of_etcd,
                );
            }
        }
    });
    println!("\n{}", describe_machine());
}
