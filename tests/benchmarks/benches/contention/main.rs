//! Measures hot keys, a noisy neighbor and the CPU time per request, on three nodes. It needs
//! `redis-server` and `etcd`.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench contention`
//!
//! `KVD_BENCH_SECONDS` is the duration of each measurement. The arguments `hot`, `neighbor` and `cpu`
//! select parts. The last two also measure the kvd binaries in `KVD_BENCH_BESIDE`.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

#[path = "../measure/mod.rs"]
pub mod measure;
#[allow(dead_code, reason = "only the `peers` benchmark uses Redis Cluster")]
#[path = "../peers"]
mod peers {
    pub(crate) mod connection;
    pub(crate) mod load;
    pub(crate) mod servers;
}
mod cpu;
mod neighbor;

use futures_util::future::join_all;
use measure::{describe_machine, number_from_env, settle};
use proto::client::Client;
use proto::v1::{AddRequest, LocateRequest};
use rustix::process::Signal;
use std::cell::Cell;
use std::time::{Duration, Instant};
use tests::dev::DevCluster;
use tests::process::{Cluster, Kvctl, reserve_ports, run_ok};
use tests::redis::{RedisServer, create_database, enable_redis, encode_command, redis_address};
use tests::rng::Rng;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const KEYSPACE: &str = "db0";
const TRANSPORTS: [Transport; 3] = [Transport::Redis, Transport::Http, Transport::Grpc];

#[derive(Clone, Copy, Debug)]
enum Transport {
    Redis,
    Http,
    Grpc,
}

#[derive(Default)]
struct Endpoint {
    main: String,
    redis: String,
}

/// A connection that never retries.
enum Connection {
    Redis(BufReader<TcpStream>),
    Http(tests::http::Connection),
    Grpc(Client),
}

impl Connection {
    async fn open(transport: Transport, endpoint: &Endpoint) -> Self {
        match transport {
            Transport::Redis => {
                Self::Redis(BufReader::new(TcpStream::connect(&endpoint.redis).await.unwrap()))
            }
            Transport::Http => {
                Self::Http(tests::http::Connection::open(&endpoint.main).await.unwrap())
            }
            Transport::Grpc => Self::Grpc(
                Client::connect(std::slice::from_ref(&endpoint.main), Duration::from_secs(5))
                    .await
                    .unwrap(),
            ),
        }
    }

    async fn open_many(transport: Transport, endpoints: &[Endpoint], count: usize) -> Vec<Self> {
        join_all(endpoints.iter().cycle().take(count).map(|it| Self::open(transport, it))).await
    }

    /// Returns the sum, or `None` after an error.
    async fn increment(&mut self, key: &str) -> Option<i64> {
        match self {
            Self::Redis(_) => self.call_redis(&["INCR", key]).await,
            Self::Http(http) => {
                let response = http
                    .send(("POST", &format!("/v1/kv/{KEYSPACE}/{key}?add=1")), &[], &[])
                    .await
                    .unwrap();
                String::from_utf8_lossy(&response.body).trim().parse().ok()
            }
            Self::Grpc(client) => {
                let add = AddRequest {
                    keyspace: KEYSPACE.into(),
                    key: key.to_owned().into(),
                    by: 1,
                    ..Default::default()
                };
                Some(client.kv().add(add).await.ok()?.get_ref().number)
            }
        }
    }

    async fn call_redis(&mut self, command: &[&str]) -> Option<i64> {
        let Self::Redis(stream) = self else { panic!("not a Redis connection") };
        stream.write_all(&encode_command(command)).await.unwrap();
        let mut line = String::new();
        stream.read_line(&mut line).await.unwrap();
        line.strip_prefix(':')?.trim().parse().ok()
    }
}

#[derive(Default)]
struct Tally {
    succeeded: Cell<u64>,
    failed: Cell<u64>,
    elapsed: Cell<Duration>,
}

impl Tally {
    fn count(&self, is_success: bool) {
        if is_success { &self.succeeded } else { &self.failed }.update(|it| it + 1);
    }

    fn rate(&self) -> f64 {
        self.succeeded.get() as f64 / self.elapsed.get().as_secs_f64()
    }

    /// Increments random keys for one second.
    async fn measure(&self, connections: &mut [Connection], keys: usize) {
        let started = Instant::now();
        join_all((self.succeeded.get()..).zip(connections).map(async |(seed, connection)| {
            let mut rng = Rng::new(seed);
            while started.elapsed() < Duration::from_secs(1) {
                self.count(connection.increment(&format!("k{}", rng.below(keys))).await.is_some());
            }
        }))
        .await;
        self.elapsed.update(|it| it + started.elapsed());
    }
}

fn main() {
    println!("{}", describe_machine());
    let seconds = number_from_env("KVD_BENCH_SECONDS", 5);
    let parts = Vec::from_iter(std::env::args().skip(1).filter(|it| !it.starts_with('-')));
    let is_selected = |name| parts.is_empty() || parts.iter().any(|it| it == name);
    if is_selected("hot") {
        measure_hot_key(seconds);
    }
    if is_selected("neighbor") {
        measure::programs().iter().for_each(|it| neighbor::run(it, seconds));
    }
    if is_selected("cpu") {
        cpu::run(seconds);
    }
}

fn measure_hot_key(seconds: u64) {
    let cluster = Cluster::start_with(3, enable_redis);
    create_database(&cluster, 0, "--mode linearizable", "");
    settle(&cluster);
    let endpoints = Vec::from_iter(
        cluster
            .nodes
            .iter()
            .map(|it| Endpoint { main: it.address.clone(), redis: redis_address(it).into() }),
    );
    cluster.block_on(compare_throughput(&endpoints, seconds));
    cluster.block_on(run_rate_limiter(&endpoints, seconds));
    freeze_proposer(&cluster, &endpoints);
    cluster.block_on(measure_with_delay(seconds));
}

async fn compare_throughput(endpoints: &[Endpoint], seconds: u64) {
    let server = RedisServer::start_undeclared(&["--appendonly", "yes", "--appendfsync", "always"]);
    let server_endpoint = Endpoint { redis: server.address.clone(), ..Endpoint::default() };
    let mut to_redis = Connection::open_many(Transport::Redis, &[server_endpoint], 50).await;
    let mut to_kvd = Connection::open_many(Transport::Redis, endpoints, 50).await;
    let [one, many, redis]: [Tally; 3] = Default::default();
    // The workloads alternate, because the speed of a shared machine varies within seconds.
    for _ in 0..seconds {
        one.measure(&mut to_kvd, 1).await;
        many.measure(&mut to_kvd, 10_000).await;
        redis.measure(&mut to_redis, 1).await;
    }
    println!(
        "INCR on one key, 50 connections: {:.0}/s, {:.2} of many keys, {:.2} of Redis, {} failed",
        one.rate(),
        one.rate() / many.rate(),
        one.rate() / redis.rate(),
        one.failed.get()
    );
}

async fn run_rate_limiter(endpoints: &[Endpoint], seconds: u64) {
    let (expiries, started) = (Tally::default(), Instant::now());
    let connections = Connection::open_many(Transport::Redis, endpoints, 12).await;
    join_all(connections.into_iter().map(async |mut connection| {
        while started.elapsed().as_secs() < seconds {
            if connection.increment("limit").await == Some(1) {
                expiries.count(connection.call_redis(&["EXPIRE", "limit", "1"]).await == Some(1));
            }
        }
    }))
    .await;
    println!(
        "rate limiter, 12 connections: {} windows in {seconds} s, {} failed EXPIRE commands",
        expiries.succeeded.get(),
        expiries.failed.get()
    );
}

/// Lets 100 clients write each key, freezes the keys' first replica, and increments each key again.
fn freeze_proposer(cluster: &Cluster, endpoints: &[Endpoint]) {
    let (client, frozen) = (cluster.client(0), &cluster.nodes[0]);
    let is_first_replica = |key: &String| {
        let locate = LocateRequest { keyspace: KEYSPACE.into(), key: key.clone().into() };
        cluster.block_on(client.admin().locate(locate)).unwrap().get_ref().preference[0].node
            == frozen.name
    };
    let keys = Vec::from_iter(
        (0..).map(|it| format!("frozen{it}")).filter(is_first_replica).take(18 * TRANSPORTS.len()),
    );
    cluster.block_on(async {
        let mut writers = Connection::open_many(Transport::Http, endpoints, 100).await;
        for key in &keys {
            join_all(writers.iter_mut().map(|it| it.increment(key))).await;
        }
        frozen.signal(Signal::STOP);
        let increment = async |(key, transport): (&String, &Transport)| {
            Connection::open(*transport, &endpoints[1]).await.increment(key).await
        };
        let sums = join_all(keys.iter().zip(TRANSPORTS.iter().cycle()).map(increment)).await;
        frozen.signal(Signal::CONT);
        // The first writer uses the frozen node, which has the abandoned attempts in its socket buffer.
        let mut exact = [0; TRANSPORTS.len()];
        for (index, key) in keys.iter().enumerate() {
            exact[index % TRANSPORTS.len()] +=
                u32::from(sums[index] == Some(101) && writers[0].increment(key).await == Some(102));
        }
        for (transport, exact) in TRANSPORTS.iter().zip(exact) {
            println!("frozen first replica, {transport:?}: {exact} of 18 applied exactly once");
        }
    });
}

async fn measure_with_delay(seconds: u64) {
    let (dir, port) = (tempfile::tempdir().unwrap(), reserve_ports(9));
    let flags = format!(
        "--regions a,b,c --region-delay 20ms --base-port {port} --redis --redis-port {}",
        port + 6
    );
    let _cluster = DevCluster::start(dir.path(), &Vec::from_iter(flags.split(' ')));
    let endpoints = [0, 1, 2].map(|node| Endpoint {
        main: format!("127.0.{node}.1:{}", port + node),
        redis: format!("127.0.{node}.1:{}", port + 6 + node),
    });
    for command in [
        "keyspaces create db0 --mode linearizable --regions a=1,b=1,c=1",
        "redis unmap 0 --yes",
        "redis map 0 db0 --yes",
    ] {
        run_ok(Kvctl::new(dir.path(), &endpoints[0].main, &Vec::from_iter(command.split(' '))));
    }
    for transport in TRANSPORTS {
        let mut connections = Connection::open_many(transport, &endpoints, 60).await;
        let [warm_up, few, many]: [Tally; 3] = Default::default();
        warm_up.measure(&mut connections[..6], 1).await;
        for _ in 0..seconds {
            few.measure(&mut connections[..6], 1).await;
            many.measure(&mut connections, 1).await;
        }
        println!(
            "20 ms apart, {transport:?}: {:.0}/s with 6 connections, {:.1} times that with 60, {} failed",
            few.rate(),
            many.rate() / few.rate(),
            few.failed.get() + many.failed.get()
        );
    }
}
