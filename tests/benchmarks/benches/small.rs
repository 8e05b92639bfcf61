//! Measures how the cost of puts and gets changes when the number of small records on a single node
//! grows tenfold. Values are 100 bytes, and are written in batches and read individually.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench small`
//!
//! `KVD_BENCH_KEYS` sets the number of keys (default 10,000,000).
//!
//! Absolute figures are unreliable on a shared machine. The benchmark therefore alternates between
//! the main node and a second node with a tenth as many keys, and reports the ratio of their costs.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use measure::{Measurement, describe_machine, key, number_from_env, warm};
use proto::client::Client;
use proto::v1::{GetRequest, PutManyRequest, PutRequest, put_outcome};
use std::ops::Range;
use std::time::Instant;
use tests::process::Cluster;
use tests::random_bytes;
use tests::rng::Rng;

const VALUE_BYTES: usize = 100;
const BATCH_SIZE: u64 = 256;
const BATCH_CONCURRENCY: usize = 8;
const ROUNDS: u64 = 10;
const GETS_PER_ROUND: u64 = 10_000;
const GET_CONCURRENCY: usize = 64;

async fn put_batch(client: &Client, keys: Range<u64>, value: &Bytes) {
    let put = |i| PutRequest { key: key(i), value: value.clone(), ..PutRequest::default() };
    let batch = PutManyRequest { puts: keys.map(put).collect(), timeout_ms: 60_000 };
    let outcomes = client.kv().put_many(batch).await.unwrap().into_inner().outcomes;
    let is_stored =
        |one: &proto::v1::PutOutcome| matches!(one.outcome, Some(put_outcome::Outcome::Stored(_)));
    assert!(outcomes.iter().all(is_stored));
}

/// A single node and its target number of keys.
struct Bench {
    cluster: Cluster,
    keys: u64,
}

impl Bench {
    /// Starts the node and writes two thirds of its keys. The remaining third is written during the
    /// measured rounds.
    fn start(keys: u64) -> Self {
        let cluster = Cluster::start_with(1, |node| node.cache_mib = 256); // the default
        let bench = Self { cluster, keys };
        let mut line = Measurement::start(&bench.cluster);
        bench.measure_puts(&mut line, 0..bench.key_count_before_round(0));
        line.print(&format!("put, up to {}", bench.key_count_before_round(0)));
        bench
    }

    fn key_count_before_round(&self, round: u64) -> u64 {
        self.keys * (2 * ROUNDS + round) / (3 * ROUNDS)
    }

    fn measure_puts(&self, line: &mut Measurement<'_>, Range { start, end }: Range<u64>) {
        let client = &self.cluster.client(0); // reconnect, because an idle client does not respond to pings
        let value = &Bytes::from(random_bytes(VALUE_BYTES));
        let batches =
            stream::iter((start..end).step_by(BATCH_SIZE as usize)).map(|at| async move {
                let started = Instant::now();
                put_batch(client, at..end.min(at + BATCH_SIZE), value).await;
                started.elapsed().as_micros() as u64
            });
        let batches = batches.buffer_unordered(BATCH_CONCURRENCY);
        line.run_round(end - start, || self.cluster.block_on(batches.collect()));
    }

    fn measure_gets(&self, line: &mut Measurement<'_>, round: u64) {
        let (client, mut rng) = (self.cluster.client(0), Rng::new(round + 1));
        let keys = (0..GETS_PER_ROUND).map(|_| key(rng.below(self.keys as usize) as u64));
        let gets = stream::iter(keys).map(|key| async {
            let (mut kv, started) = (client.kv(), Instant::now());
            let got = kv.get(GetRequest { key, ..GetRequest::default() }).await.unwrap();
            assert_eq!(got.get_ref().siblings.len(), 1);
            started.elapsed().as_micros() as u64
        });
        let gets = gets.buffer_unordered(GET_CONCURRENCY);
        line.run_round(GETS_PER_ROUND, || self.cluster.block_on(gets.collect()));
    }
}

/// Measures the node with the small data set and the node with the large data set in alternating
/// rounds. Prints both results and their ratio.
fn compare_data_set_sizes(
    label: &str,
    both: [&Bench; 2],
    run_round: impl Fn(&Bench, &mut Measurement<'_>, u64),
) {
    let mut lines = Measurement::start_both(both.map(|bench| &bench.cluster));
    for round in 0..ROUNDS {
        for (bench, line) in both.iter().zip(&mut lines) {
            warm(&bench.cluster, ""); // every round, because some systems evict pages continuously
            run_round(bench, line, round);
        }
    }
    Measurement::print_both(lines, label);
}

fn main() {
    let all = number_from_env("KVD_BENCH_KEYS", 10_000_000);
    println!("{}\n\n{}", describe_machine(), Measurement::HEADER);
    let (many, few) = (Bench::start(all), Bench::start(all / 10));
    compare_data_set_sizes("put", [&few, &many], |bench, line, round| {
        bench.measure_puts(
            line,
            bench.key_count_before_round(round)..bench.key_count_before_round(round + 1),
        );
    });
    compare_data_set_sizes("get", [&few, &many], Bench::measure_gets);
    // A node catches up between rounds, so only this uninterrupted run shows its sustained rate and
    // worst put latency.
    let mut line = Measurement::start(&many.cluster);
    many.measure_puts(&mut line, all..all + all / 2);
    line.print("put, 50% more keys");
    println!("\n{}", describe_machine());
}
