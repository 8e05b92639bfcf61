//! Compares `GET` and `SET` from `redis-benchmark` with the equivalent HTTP requests, and measures
//! `HGET` in small and large hashes.

use crate::measure::{
    Build, ROUND_DURATION, ResourceUsage, VALUE_BYTES, print_header, round_count, settle,
};
use futures_util::future::join_all;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tests::http::Connection as HttpConnection;
use tests::process::{Cluster, assign_own_address};
use tests::redis::{RedisClient, Reply, create_database, enable_redis, redis_address};

const CLIENTS_PER_NODE: usize = 21;
const CLIENTS: usize = 3 * CLIENTS_PER_NODE;
const KEYS: usize = 10_000;

pub(crate) fn run() {
    print_header("Keyspace | Command | Protocol | Per second | CPU time | Ratio to HTTP");
    compare_with_http("Last-write-wins", "--conflicts newest");
    compare_with_http("Linearizable", "--mode linearizable");
}

pub(crate) fn run_hashes() {
    print_header("Build | Fields | Stored size | CPU time per `HGET` | If the field is missing");
    for build in Build::list() {
        let cluster = start_cluster(Some(&build), "--mode linearizable");
        let mut client = RedisClient::select(&cluster.nodes[0], 0);
        let cpu_us = || ResourceUsage::from_cluster(&cluster).cpu_us;
        for (fields, value_bytes) in [(10, 10), (16_000, 10), (16_000, 40)] {
            let (key, value) = (format!("hash{fields}.{value_bytes}"), "x".repeat(value_bytes));
            let pairs = (0..fields).map(|number| format!(" {} {value}", format_key(number)));
            client.check(&format!("HSET {key}{}", String::from_iter(pairs)), &fields.to_string());
            let [found, missing] =
                [(0, &value[..]), (fields, "(nil)")].map(|(offset, expected)| {
                    let mut row = Row::default();
                    while row.elapsed < ROUND_DURATION * round_count() as u32 {
                        row.measure(cpu_us, || {
                            for field in
                                (0..100).map(|step| format_key(offset + step * fields / 100))
                            {
                                client.check(&format!("HGET {key} {field}"), expected);
                            }
                            100
                        });
                    }
                    row.cpu_us_per_request()
                });
            let kib = fields * (format_key(0).len() + value_bytes + r#"["",""],"#.len()) / 1024;
            println!("| {} | {fields} | {kib} KiB | {found:.0} µs | {missing:.0} µs |", build.name);
        }
    }
}

fn start_cluster(build: Option<&Build>, keyspace_flags: &str) -> Cluster {
    let cluster = Cluster::start_with(3, |node| {
        assign_own_address(node);
        enable_redis(node);
        node.program = build.map(|build| build.program.clone());
    });
    create_database(&cluster, 0, keyspace_flags, "");
    settle(&cluster);
    cluster
}

/// Returns the key that `redis-benchmark` uses for a random number.
fn format_key(number: usize) -> String {
    format!("key:{number:012}")
}

/// Sets every key. Rejected writes are repeated.
fn fill(cluster: &Cluster, value: &str) {
    std::thread::scope(|scope| {
        for number in 0..CLIENTS {
            let mut client = RedisClient::select(&cluster.nodes[number % 3], 0);
            scope.spawn(move || {
                let keys = Vec::from_iter((number..KEYS).step_by(CLIENTS).map(format_key));
                for keys in keys.chunks(64) {
                    let mut sets = Vec::from_iter(keys.iter().map(|key| vec!["SET", key, value]));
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
}

fn compare_with_http(kind: &str, keyspace_flags: &str) {
    let cluster = start_cluster(None, keyspace_flags);
    fill(&cluster, &"x".repeat(VALUE_BYTES));
    let cpu_us = || ResourceUsage::from_cluster(&cluster).cpu_us;
    for (command, method) in [("set", "PUT"), ("get", "GET")] {
        let mut rows = [Row::default(); 3];
        for _ in 0..round_count() {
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
            println!(
                "| {kind} | `{}` | {transport} | {:.0} | {:.0} µs | {ratio:.2} |",
                command.to_uppercase(),
                row.per_second(),
                row.cpu_us_per_request()
            );
        }
    }
}

/// Sends HTTP requests for one round, and returns their number.
fn run_http(cluster: &Cluster, method: &str) -> u64 {
    let until = Instant::now() + ROUND_DURATION;
    let body = if method == "PUT" { vec![b'x'; VALUE_BYTES] } else { Vec::new() };
    let run_client = async |number: usize| {
        let mut connection =
            HttpConnection::open(&cluster.nodes[number % 3].address).await.unwrap();
        let (mut rng, mut requests) = (tests::rng::Rng::new(number as u64), 0);
        while Instant::now() < until {
            let path = format!("/v1/kv/db0/{}", format_key(rng.below(KEYS)));
            let response = connection.send(method, &path, &[], &body).await.unwrap();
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
