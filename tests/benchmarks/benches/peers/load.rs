//! The closed-loop load that every compared store receives.

use super::connection::{Connection, open_grpc_channel};
use super::servers::Servers;
use crate::measure::cpu_us;
use bytes::Bytes;
use std::time::{Duration, Instant};
use tests::load::transport::Transport;
use tests::process::{Cluster, Node};
use tests::{eventually, random_bytes};

pub(crate) const CONCURRENCY: usize = 64;
const VALUE_BYTES: usize = 1024;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

const ROUND_DURATION: Duration = Duration::from_secs(1);

/// The number of keys per client.
const KEYS: usize = 100;

/// A store under test, with its server processes and its clients.
pub(crate) struct Store {
    pub(crate) name: String,
    pub(crate) pids: Vec<u32>,
    pub(crate) clients: Vec<Client>,
}

/// A client that cycles through its own keys sequentially.
pub(crate) struct Client {
    connection: Connection,
    number: usize,
    contexts: Vec<Bytes>,
    next: usize,
}

impl Client {
    pub(crate) fn new(number: usize, connection: Connection) -> Self {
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
pub(crate) struct RowStats {
    pub(crate) took: Duration,
    pub(crate) latencies: Vec<u64>,
    cpu_us: u64,
}

impl RowStats {
    pub(crate) fn cpu_us_per_op(&self) -> f64 {
        self.cpu_us as f64 / self.latencies.len() as f64
    }
}

impl Store {
    pub(crate) async fn fill(&mut self) {
        let workers: Vec<_> = self.clients.drain(..).map(|it| tokio::spawn(it.fill())).collect();
        for worker in workers {
            self.clients.push(worker.await.unwrap());
        }
    }

    pub(crate) async fn measure(&mut self, is_put: bool, concurrency: usize, sum: &mut RowStats) {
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

pub(crate) async fn connect_kvd(
    cluster: &Cluster,
    name: &str,
    keyspace: &'static str,
    use_http: bool,
) -> Store {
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
        clients.push(Client::new(number, Connection::Kvd(Box::new(transport), keyspace)));
    }
    let name = format!("{name}, {}", if use_http { "HTTP" } else { "gRPC" });
    Store { name, pids: cluster.nodes.iter().map(Node::pid).collect(), clients }
}

pub(crate) async fn connect_etcd(etcd: &Servers) -> Store {
    let mut shared = Vec::new();
    for address in &etcd.addresses {
        eventually("etcd to accept connections", || std::net::TcpStream::connect(address).ok());
        shared.push(open_grpc_channel(address).await);
    }
    let connection = |number: usize| Connection::from_etcd_channel(&shared[number % 3]);
    let clients = (0..CONCURRENCY).map(|it| Client::new(it, connection(it))).collect();
    Store { name: "etcd".into(), pids: etcd.pids(), clients }
}
