//! Measures the delay from a put's acknowledgement to its watch event, compared with a get, and the
//! memory and slowdown that 10,000 idle watchers cause on a node. Uses three nodes and 100-byte values.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench watch`
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use measure::{
    ResourceUsage, describe_machine, number_from_env, quantile_ms, read_memory_usage_kib,
};
use proto::client::Client;
use proto::v1::{GetRequest, PutRequest, WatchReply, WatchRequest};
use std::time::{Duration, Instant};
use tests::mirror::connect;
use tests::process::{Cluster, run_ok};
use tests::{eventually, random_bytes};
use tonic::Streaming;

/// The number of watch streams on one connection. A connection allows 128.
const STREAMS_PER_CONNECTION: usize = 125;

/// The number of rounds in which the two clusters are measured alternately, because the speed of a
/// shared machine varies. Together they span a renewal of all subscriptions.
const ROUNDS: usize = 60;
const ROUND_DURATION: Duration = Duration::from_millis(200);
const CONCURRENCY: usize = 32;

fn make_put(keyspace: &str, key: Bytes) -> PutRequest {
    let (keyspace, value) = (keyspace.into(), random_bytes(100).into());
    PutRequest { keyspace, key, value, replace: true, ..Default::default() }
}

/// Prints the latencies of gets and of watch events on the node `via`, while n1 receives the puts.
fn measure_latency(cluster: &Cluster, keyspace: &str, is_group: bool, via: usize) {
    let (writer, reader, key) = (cluster.client(0), cluster.client(via), Bytes::from("g/key"));
    let mut request = WatchRequest { keyspace: keyspace.into(), ..Default::default() };
    match is_group {
        true => request.prefix = "g/".into(),
        false => request.key = key.clone(),
    }
    let get = GetRequest { keyspace: keyspace.into(), key: key.clone(), ..Default::default() };
    eventually("the keyspace", || cluster.block_on(reader.call(get.clone(), None)).ok());
    let (mut gets_us, mut events_us) = (Vec::new(), Vec::new());
    cluster.block_on(async {
        let mut watches = connect(&cluster.dial(), &cluster.nodes[via].address).await.unwrap();
        let mut replies = watches.watch(request).await.unwrap().into_inner();
        replies.message().await.unwrap();
        for _ in 0..number_from_env("KVD_BENCH_SAMPLES", 1000) {
            let put = make_put(keyspace, key.clone());
            let value = put.value.clone();
            let acknowledged = async {
                writer.call(put, None).await.unwrap();
                Instant::now()
            };
            let received = async {
                let has_value = |reply: WatchReply| {
                    reply.items.iter().flat_map(|it| &it.siblings).any(|it| it.value == value)
                };
                while !has_value(replies.message().await.unwrap().unwrap()) {}
                Instant::now()
            };
            let (acknowledged, received) = tokio::join!(acknowledged, received);
            // An event that precedes the acknowledgement counts as no delay.
            events_us.push(received.saturating_duration_since(acknowledged).as_micros() as u64);
            // The pause keeps the remaining replication from inflating the latency of the get.
            tokio::time::sleep(Duration::from_millis(1)).await;
            let started = Instant::now();
            reader.call(get.clone(), None).await.unwrap();
            gets_us.push(started.elapsed().as_micros() as u64);
        }
    });
    let [gets, events] = [gets_us, events_us].map(|mut samples| {
        samples.sort_unstable();
        [0.5, 0.99].map(|q| quantile_ms(&samples, q))
    });
    let label = format!("{keyspace}, {}", if is_group { "group" } else { "key" });
    let ([get_p50, get_p99], [p50, p99]) = (gets, events);
    println!(
        "{label:<20} {get_p50:>8.3} {get_p99:>8.3} {p50:>10.3} {p99:>10.3} {:>10.2}",
        p99 / get_p99
    );
}

/// Opens `count` watches on n1 and reads their snapshots.
fn open_idle_watchers(
    cluster: &Cluster,
    count: usize,
    make_request: impl Fn(usize) -> WatchRequest,
) -> Vec<Streaming<WatchReply>> {
    cluster.block_on(async {
        let mut streams = Vec::new();
        while streams.len() < count {
            let client = connect(&cluster.dial(), &cluster.nodes[0].address).await.unwrap();
            let numbers = streams.len()..count.min(streams.len() + STREAMS_PER_CONNECTION);
            let opens = numbers.map(|number| {
                let (mut client, request) = (client.clone(), make_request(number));
                async move {
                    let mut replies = client.watch(request).await.unwrap().into_inner();
                    let mut reply = replies.message().await.unwrap().unwrap();
                    assert!(reply.reset);
                    while reply.more {
                        reply = replies.message().await.unwrap().unwrap();
                    }
                    replies
                }
            });
            streams.extend(futures_util::future::join_all(opens).await);
        }
        streams
    })
}

/// Sends equal numbers of puts and gets to n1 for one round, and returns the number of requests.
fn run_round(cluster: &Cluster, client: &Client) -> usize {
    let deadline = Instant::now() + ROUND_DURATION;
    let pairs = (0..).take_while(|_| Instant::now() < deadline).map(|number| async move {
        let key = measure::key(number % 1000);
        client.call(make_put("", key.clone()), None).await.unwrap();
        client.call(GetRequest { key, ..Default::default() }, None).await.unwrap();
    });
    2 * cluster.block_on(stream::iter(pairs).buffer_unordered(CONCURRENCY).count())
}

fn measure_idle_watchers(count: usize) {
    let clusters = [Cluster::start(3), Cluster::start(3)];
    let clients = clusters.each_ref().map(|cluster| cluster.client(0));
    (0..2).for_each(|side| _ = run_round(&clusters[side], &clients[side]));
    let resident_mib = || read_memory_usage_kib(clusters[1].nodes[0].pid()).0 as f64 / 1024.0;
    let before_mib = resident_mib();
    let _streams = open_idle_watchers(&clusters[1], count, |number| WatchRequest {
        key: format!("idle:{number}").into(),
        ..Default::default()
    });
    println!(
        "\n{count} idle watchers use {:.1} MiB (target: at most 100)",
        resident_mib() - before_mib
    );

    let cpu_us = |side: usize| ResourceUsage::from_cluster(&clusters[side]).cpu_us;
    let (cpu_before_us, mut requests, mut seconds) = ([0, 1].map(cpu_us), [0, 0], [0.0, 0.0]);
    for side in (0..ROUNDS).flat_map(|round| [round % 2, 1 - round % 2]) {
        let started = Instant::now();
        requests[side] += run_round(&clusters[side], &clients[side]);
        seconds[side] += started.elapsed().as_secs_f64();
    }
    let rates = [0, 1].map(|side| requests[side] as f64 / seconds[side]);
    let costs =
        [0, 1].map(|side| (cpu_us(side) - cpu_before_us[side]) as f64 / requests[side] as f64);
    println!("{:<20} {:>10} {:>10}", "", "requests/s", "CPU us");
    for (side, label) in ["without watchers", "with watchers"].into_iter().enumerate() {
        println!("{label:<20} {:>10.0} {:>10.1}", rates[side], costs[side]);
    }
    let (rate, cost) = (rates[1] / rates[0], costs[1] / costs[0]);
    println!("{:<20} {rate:>10.3} {cost:>10.3}  (target: within 5%)", "ratio");
}

/// Prints the memory that `count` watchers of one group of keys with a TTL use.
fn measure_idle_group_watchers(count: usize) {
    const KEYS: usize = 400;
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "members", "--group-by", "/"]));
    let client = cluster.client(0);
    for number in 0..KEYS {
        let put = PutRequest {
            ttl_ms: Some(3_600_000),
            ..make_put("members", format!("g/{number}").into())
        };
        eventually("a put", || cluster.block_on(client.call(put.clone(), None)).ok());
    }
    let resident_mib = || read_memory_usage_kib(cluster.nodes[0].pid()).0 as f64 / 1024.0;
    let before_mib = resident_mib();
    let _streams = open_idle_watchers(&cluster, count, |_| WatchRequest {
        keyspace: "members".into(),
        prefix: "g/".into(),
        without_values: true,
        ..Default::default()
    });
    println!(
        "\n{count} idle watchers of {KEYS} keys with a TTL use {:.1} MiB (target: at most 100)",
        resident_mib() - before_mib
    );
}

fn main() {
    println!("{}\n", describe_machine());
    let cluster = Cluster::start(3);
    println!("Latency in ms (target: a p99 ratio of at most 2)");
    println!(
        "{:<20} {:>8} {:>8} {:>10} {:>10} {:>10}",
        "", "get p50", "get p99", "event p50", "event p99", "p99 ratio"
    );
    for mode in ["sloppy", "strict", "linearizable"] {
        run_ok(cluster.kvctl(&["keyspaces", "create", mode, "--mode", mode, "--group-by", "/"]));
        [false, true].into_iter().for_each(|is_group| measure_latency(&cluster, mode, is_group, 1));
    }
    drop(cluster);
    let watchers = number_from_env("KVD_BENCH_WATCHERS", 10_000) as usize;
    measure_idle_watchers(watchers);
    measure_idle_group_watchers(watchers);
}
