//! The closed-loop load that every compared store receives.

use super::connection::{Connection, open_grpc_channel};
use super::measure::{CONCURRENCY, Op, ROUND_DURATION, VALUE_BYTES};
use super::servers::Servers;
use bytes::Bytes;
use std::time::{Duration, Instant};
use tests::host::cpu_us;
use tests::load::transport::Transport;
use tests::process::{Cluster, Node};
use tests::{eventually, random_bytes};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of keys per client.
const KEYS: usize = 100;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Protocol {
    Http,
    Grpc,
}

/// A store under test, with its server processes and its clients.
pub(crate) struct Store {
    pub(crate) name: String,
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

    async fn send_next(&mut self, op: Op, value: &Bytes) {
        let at = self.next % KEYS;
        self.next += 1;
        let key = format!("user:{:08}:{at:08}", self.number);
        match op {
            Op::Put => self.connection.put(&key, value, &mut self.contexts[at]).await,
            Op::Get => self.connection.get(&key, VALUE_BYTES).await,
        }
    }

    /// Writes all of the client's keys, so that they exist and their contexts are known before
    /// measurement starts.
    async fn fill(mut self) -> Self {
        let value = Bytes::from(random_bytes(VALUE_BYTES));
        for _ in 0..KEYS {
            self.send_next(Op::Put, &value).await;
        }
        self
    }

    /// Sends requests until `until`, and returns their latencies in microseconds.
    async fn run_until(mut self, op: Op, until: Instant, value: Bytes) -> (Self, Vec<u64>) {
        let mut latencies = Vec::new();
        while Instant::now() < until {
            let started = Instant::now();
            self.send_next(op, &value).await;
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

    pub(crate) async fn measure(&mut self, op: Op, concurrency: usize, sum: &mut RowStats) {
        let value = Bytes::from(random_bytes(VALUE_BYTES));
        let used = || self.pids.iter().map(|pid| cpu_us(*pid)).sum::<u64>();
        let (before, started) = (used(), Instant::now());
        let rest = self.clients.split_off(concurrency);
        let work = |client: Client| {
            tokio::spawn(client.run_until(op, started + ROUND_DURATION, value.clone()))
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
    protocol: Protocol,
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
        let transport = match protocol {
            Protocol::Http => {
                Transport::open(address, true, &cluster.dial(), CONNECT_TIMEOUT).await.unwrap()
            }
            Protocol::Grpc => Transport::Grpc(shared[number % 3].clone()),
        };
        // Use separate keys for each transport.
        let number = number + if protocol == Protocol::Http { CONCURRENCY } else { 0 };
        clients.push(Client::new(number, Connection::Kvd(Box::new(transport), keyspace)));
    }
    let name = format!("{name}, {}", if protocol == Protocol::Http { "HTTP" } else { "gRPC" });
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

pub(crate) async fn connect_redis(redis: &Servers) -> Store {
    let mut clients = Vec::new();
    for number in 0..CONCURRENCY {
        clients.push(Client::new(number, Connection::connect_redis(&redis.addresses).await));
    }
    Store { name: "Redis Cluster".into(), pids: redis.pids(), clients }
}
