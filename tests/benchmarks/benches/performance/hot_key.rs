//! Compares `INCR` of one linearizable key with `INCR` of many keys, and with a single
//! `redis-server` that syncs every write. The clients use all three nodes and never retry.

use crate::measure::{ROUND_DURATION, print_header, round_count, settle};
use futures_util::future::join_all;
use std::cell::Cell;
use std::time::{Duration, Instant};
use tests::process::Cluster;
use tests::redis::{RedisServer, create_database, enable_redis, encode_command, redis_address};
use tests::rng::Rng;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const CONNECTIONS: usize = 50;

pub(crate) fn run() {
    let cluster = Cluster::start_with(3, enable_redis);
    create_database(&cluster, 0, "--mode linearizable", "");
    settle(&cluster);
    let server = RedisServer::start_undeclared(&["--appendonly", "yes", "--appendfsync", "always"]);
    let [one, many, redis]: [Tally; 3] = Default::default();
    cluster.block_on(async {
        let nodes = Vec::from_iter(cluster.nodes.iter().map(redis_address));
        let mut to_kvd = Connection::open_many(&nodes).await;
        let mut to_redis = Connection::open_many(&[&server.address]).await;
        for _ in 0..round_count() {
            one.measure(&mut to_kvd, 1).await;
            many.measure(&mut to_kvd, 10_000).await;
            redis.measure(&mut to_redis, 1).await;
        }
    });
    print_header("Workload | Increments per second | Failed");
    for (label, tally) in
        [("kvd, one key", one), ("kvd, 10,000 keys", many), ("Redis, one key", redis)]
    {
        println!("| {label} | {:.0} | {} |", tally.rate(), tally.failed.get());
    }
}

struct Connection(BufReader<TcpStream>);

impl Connection {
    async fn open_many(addresses: &[&str]) -> Vec<Self> {
        let streams = addresses.iter().cycle().take(CONNECTIONS).map(TcpStream::connect);
        join_all(streams).await.into_iter().map(|it| Self(BufReader::new(it.unwrap()))).collect()
    }

    /// Returns the sum, or `None` after an error.
    async fn increment(&mut self, key: &str) -> Option<i64> {
        self.0.write_all(&encode_command(&["INCR", key])).await.unwrap();
        let mut line = String::new();
        self.0.read_line(&mut line).await.unwrap();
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

    /// Increments random keys for one round.
    async fn measure(&self, connections: &mut [Connection], keys: usize) {
        let started = Instant::now();
        join_all((self.succeeded.get()..).zip(connections).map(async |(seed, connection)| {
            let mut rng = Rng::new(seed);
            while started.elapsed() < ROUND_DURATION {
                self.count(connection.increment(&format!("k{}", rng.below(keys))).await.is_some());
            }
        }))
        .await;
        self.elapsed.update(|it| it + started.elapsed());
    }
}
