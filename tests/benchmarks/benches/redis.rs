//! Measures the Redis protocol on three nodes. It needs `redis-benchmark` and `redis-server`.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench redis -- [SECTION...]`
//!
//! | Section | Measurement |
//! |---|---|
//! | `newest`, `linearizable` | CPU time per GET and SET from `redis-benchmark`, compared with HTTP |
//! | `cluster` | SET throughput, compared with Redis Cluster as configured in the `peers` benchmark |
//! | `ttl-newest`, `ttl-linearizable` | Delay until expired keys are invisible, memory, and reclamation rate |
//!
//! Without arguments, all sections run. `KVD_BENCH_SECONDS` is the number of rounds per row, each of
//! about one second. `KVD_BENCH_KEYS` is the number of expiring keys. It defaults to 1,000,000, or to
//! 200,000 in a linearizable keyspace, where a million keys take about ten minutes.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

#[path = "peers/connection.rs"]
#[expect(dead_code, reason = "only the Redis Cluster client is used here")]
mod connection;
pub mod measure;
#[path = "peers/servers.rs"]
#[expect(dead_code, reason = "only Redis Cluster is started here")]
mod servers;

use bytes::Bytes;
use futures_util::future::join_all;
use measure::{ResourceUsage, describe_machine, number_from_env, read_memory_usage_kib, settle};
use proto::v1::GcRequest;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tests::http::Connection as HttpConnection;
use tests::process::{Cluster, assign_own_address, start_all};
use tests::random_bytes;
use tests::redis::{
    RedisClient, Reply, create_database, enable_redis, encode_command, redis_address,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const NEWEST: &str = "--conflicts newest";
const LINEARIZABLE: &str = "--mode linearizable";

const CLIENTS_PER_NODE: usize = 21;
const CLIENTS: usize = 3 * CLIENTS_PER_NODE;
const VALUE_BYTES: usize = 1024;
const KEYS: usize = 10_000;
const ROUND: Duration = Duration::from_secs(1);

const TTL: Duration = Duration::from_secs(5);

/// The maximum time to wait for expiry, unless `KVD_BENCH_KEYS` is set.
const EXPIRY_WAIT_MAX: Duration = Duration::from_secs(45);

/// The maximum time for which the reclamation rate is measured. A node reports its count only at the
/// end of a pass, and needs two passes.
const RECLAIM_WAIT_MAX: Duration = Duration::from_secs(300);

fn main() {
    let requested = Vec::from_iter(std::env::args().skip(1).filter(|it| !it.starts_with('-')));
    let sections: [(&str, fn()); 5] = [
        ("newest", || compare_with_http(NEWEST)),
        ("linearizable", || compare_with_http(LINEARIZABLE)),
        ("cluster", compare_with_redis_cluster),
        ("ttl-newest", || measure_expiry(NEWEST, 1_000_000)),
        ("ttl-linearizable", || measure_expiry(LINEARIZABLE, 200_000)),
    ];
    for name in &requested {
        assert!(sections.iter().any(|(it, _)| it == name), "unknown section {name}");
    }
    println!("{}", describe_machine());
    for (name, run) in sections {
        if requested.is_empty() || requested.iter().any(|it| it == name) {
            println!("\n{name}");
            run();
        }
    }
}

fn start_cluster(keyspace_flags: &str) -> Cluster {
    let cluster = Cluster::start_with(3, |node| {
        assign_own_address(node);
        enable_redis(node);
    });
    create_database(&cluster, 0, keyspace_flags, "");
    settle(&cluster);
    cluster
}

/// Returns the key that `redis-benchmark` uses for a random number.
fn format_key(number: usize) -> String {
    format!("key:{number:012}")
}

/// Sets `count` keys through all nodes, with additional `options`. Rejected writes are repeated.
fn fill(cluster: &Cluster, count: usize, value: &str, options: &[&str]) {
    std::thread::scope(|scope| {
        for number in 0..CLIENTS {
            let mut client = RedisClient::select(&cluster.nodes[number % 3], 0);
            scope.spawn(move || {
                let keys = Vec::from_iter((number..count).step_by(CLIENTS).map(format_key));
                for keys in keys.chunks(64) {
                    let mut sets = Vec::from_iter(
                        keys.iter().map(|key| [&["SET", key, value], options].concat()),
                    );
                    while !sets.is_empty() {
                        let mut replies = client.pipeline(&sets).into_iter();
                        sets.retain(|_| match replies.next().unwrap() {
                            Reply::Error(text) if text.starts_with("ERR") => panic!("{text}"),
                            reply => matches!(reply, Reply::Error(_)),
                        });
                    }
                }
            });
        }
    });
}

/// The totals of one table row.
#[derive(Clone, Copy, Default)]
struct Row {
    requests: u64,
    cpu_us: u64,
    elapsed: Duration,
}

impl Row {
    /// Runs one round. `work` returns the number of requests that it sent.
    fn measure(&mut self, cpu_us: impl Fn() -> u64, work: impl FnOnce() -> u64) {
        let (before, started) = (cpu_us(), Instant::now());
        self.requests += work();
        self.elapsed += started.elapsed();
        self.cpu_us += cpu_us() - before;
    }

    fn per_second(&self) -> f64 {
        self.requests as f64 / self.elapsed.as_secs_f64()
    }

    fn cpu_us_per_request(&self) -> f64 {
        self.cpu_us as f64 / self.requests as f64
    }

    fn print(&self, label: &str, ratio: f64) {
        let (rate, cpu_us) = (self.per_second(), self.cpu_us_per_request());
        println!("{label:<24} {rate:>12.0} {cpu_us:>11.1} {ratio:>12.2}");
    }
}

fn compare_with_http(keyspace_flags: &str) {
    let cluster = start_cluster(keyspace_flags);
    fill(&cluster, KEYS, &"x".repeat(VALUE_BYTES), &[]);
    let cpu_us = || ResourceUsage::from_cluster(&cluster).cpu_us;
    println!("{:<24} {:>12} {:>11} {:>12}", "", "per second", "CPU us/op", "CPU vs. HTTP");
    for (command, method) in [("set", "PUT"), ("get", "GET")] {
        let mut rows = [Row::default(); 3];
        // The transports alternate, because the speed of a shared machine varies within seconds.
        for _ in 0..number_from_env("KVD_BENCH_SECONDS", 5) {
            rows[0].measure(cpu_us, || run_http(&cluster, method));
            let rate = rows[0].per_second();
            for (row, depth) in rows[1..].iter_mut().zip([1, 16]) {
                let requests = if row.requests == 0 { rate } else { row.per_second() };
                row.measure(cpu_us, || {
                    run_redis_benchmark(&cluster, command, depth, requests as usize)
                });
            }
        }
        for (row, transport) in rows.iter().zip(["HTTP", "Redis", "Redis -P 16"]) {
            let ratio = row.cpu_us_per_request() / rows[0].cpu_us_per_request();
            row.print(&format!("{command} {transport}"), ratio);
        }
    }
}

/// Sends HTTP requests for one round, and returns their number.
fn run_http(cluster: &Cluster, method: &str) -> u64 {
    let until = Instant::now() + ROUND;
    let body = if method == "PUT" { vec![b'x'; VALUE_BYTES] } else { Vec::new() };
    let run_client = async |number: usize| {
        let mut connection =
            HttpConnection::open(&cluster.nodes[number % 3].address).await.unwrap();
        let (mut rng, mut requests) = (tests::rng::Rng::new(number as u64), 0);
        while Instant::now() < until {
            let path = format!("/v1/kv/db0/{}", format_key(rng.below(KEYS)));
            let response = connection.send((method, &path), &[], &body).await.unwrap();
            assert_eq!(response.status / 100, 2, "{}", response.body.escape_ascii());
            requests += 1;
        }
        requests
    };
    cluster.block_on(join_all((0..CLIENTS).map(run_client))).into_iter().sum()
}

/// Runs one `redis-benchmark` for each node, with about `requests` requests in total. Returns the
/// exact number.
fn run_redis_benchmark(cluster: &Cluster, command: &str, depth: usize, requests: usize) -> u64 {
    let per_node = (requests / 3).max(1).next_multiple_of(CLIENTS_PER_NODE * depth);
    let start = |node| {
        let (host, port) = redis_address(node).split_once(':').unwrap();
        let flags = format!(
            "-q -h {host} -p {port} -t {command} -n {per_node} -c {CLIENTS_PER_NODE} -P {depth} -r {KEYS} -d {VALUE_BYTES}"
        );
        let mut benchmark = Command::new("redis-benchmark");
        benchmark.args(flags.split(' ')).stdout(Stdio::null()).stderr(Stdio::piped());
        benchmark.spawn().expect("failed to start redis-benchmark")
    };
    for child in Vec::from_iter(cluster.nodes.iter().map(start)) {
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{}", output.stderr.escape_ascii());
    }
    3 * per_node as u64
}

/// `redis-benchmark` cannot send `WAIT`, so both stores receive the load of the `peers` benchmark.
fn compare_with_redis_cluster() {
    let redis = servers::start_redis().expect("redis-server is not installed");
    let (cluster, value) = (start_cluster(NEWEST), Bytes::from(random_bytes(VALUE_BYTES)));
    let format_key = |client: usize, request: u64| format!("user:{client:08}:{:08}", request % 100);
    let run_kvd = async |(number, until): (usize, Instant)| {
        let mut stream =
            TcpStream::connect(redis_address(&cluster.nodes[number % 3])).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let (mut requests, mut reply) = (0, [0; 5]);
        while Instant::now() < until {
            let key = format_key(number, requests);
            stream.write_all(&encode_command(&[b"SET", key.as_bytes(), &value])).await.unwrap();
            stream.read_exact(&mut reply).await.unwrap();
            assert_eq!(&reply, b"+OK\r\n");
            requests += 1;
        }
        requests
    };
    let run_redis = async |(number, until): (usize, Instant)| {
        let (mut client, mut requests) =
            (connection::Connection::connect_redis(&redis.addresses).await, 0);
        while Instant::now() < until {
            client.put(&format_key(number, requests), &value, &mut Bytes::new()).await;
            requests += 1;
        }
        requests
    };
    let clients = || (0..CLIENTS).zip(std::iter::repeat(Instant::now() + ROUND));
    let [mut of_kvd, mut of_redis] = [Row::default(); 2];
    for _ in 0..number_from_env("KVD_BENCH_SECONDS", 5) {
        of_kvd.measure(
            || ResourceUsage::from_cluster(&cluster).cpu_us,
            || cluster.block_on(join_all(clients().map(&run_kvd))).into_iter().sum(),
        );
        of_redis.measure(
            || redis.pids().into_iter().map(measure::cpu_us).sum(),
            || cluster.block_on(join_all(clients().map(&run_redis))).into_iter().sum(),
        );
    }
    println!("{:<24} {:>12} {:>11} {:>12}", "", "per second", "CPU us/op", "vs. Redis");
    of_kvd.print("set kvd", of_kvd.per_second() / of_redis.per_second());
    of_redis.print("set Redis Cluster", 1.0);
}

fn measure_expiry(keyspace_flags: &str, default_keys: u64) {
    let keys = number_from_env("KVD_BENCH_KEYS", default_keys);
    let (mut cluster, started) = (start_cluster(keyspace_flags), Instant::now());
    fill(&cluster, keys as usize, "value", &["PX", &TTL.as_millis().to_string()]);
    let last_expiry = Instant::now() + TTL;
    println!("wrote {keys} keys with a TTL of {TTL:?} in {:.1?}", started.elapsed());
    std::thread::sleep(TTL);

    // A full scan takes seconds, so the delay is measured on a sample, which includes the last keys.
    let (mut client, count) = (RedisClient::select(&cluster.nodes[0], 0), keys as usize);
    let sample = (0..count).step_by(count.div_ceil(500)).chain(count.saturating_sub(500)..count);
    let exists = Vec::from_iter(["EXISTS".to_owned()].into_iter().chain(sample.map(format_key)));
    let wait_max = EXPIRY_WAIT_MAX * keys.div_ceil(default_keys).pow(2) as u32;
    let visible = loop {
        let visible = client.pipeline(std::slice::from_ref(&exists)).remove(0);
        if visible == Reply::Integer(0) || last_expiry.elapsed() > wait_max {
            break visible.text();
        }
        std::thread::sleep(Duration::from_millis(200));
    };
    println!(
        "{:.1?} after the last expiry, {visible} of 1000 sampled keys were visible",
        last_expiry.elapsed()
    );
    println!("a full scan then found {} keys", client.run("DBSIZE"));
    let peak_kib = cluster.nodes.iter().map(|node| read_memory_usage_kib(node.pid()).1).max();
    println!("peak memory of a node: {} MiB", peak_kib.unwrap() / 1024);

    // The default grace period has kept the expired records so far.
    for node in &mut cluster.nodes {
        node.stop();
        node.env.push(("KVD_GC_AFTER", "1s".into()));
    }
    start_all(&mut cluster.nodes);
    let (client, started, mut collected) = (cluster.client(0), Instant::now(), 0);
    while collected < keys && started.elapsed() < RECLAIM_WAIT_MAX {
        std::thread::sleep(Duration::from_millis(500));
        let reply = cluster.block_on(async { client.admin().gc(GcRequest::default()).await });
        collected =
            reply.map_or(collected, |it| it.into_inner().nodes.iter().map(|it| it.reaped).sum());
    }
    let rate = collected as f64 / started.elapsed().as_secs_f64();
    println!("reclaimed {collected} keys in {:.1?}: {rate:.0} per second", started.elapsed());
}
