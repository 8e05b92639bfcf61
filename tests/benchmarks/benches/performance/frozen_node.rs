//! Measures client latency at a fixed request rate while one node is stopped with SIGSTOP. The
//! clients connect to the other two nodes.

use crate::measure::{CONCURRENCY, LONG_TIMEOUT_MS, VALUE_BYTES, key, print_header, quantile_ms};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use proto::client::Client;
use proto::v1::{GetRequest, PutRequest};
use rustix::process::Signal;
use std::time::{Duration, Instant};
use tests::process::Cluster;
use tests::random_bytes;

const KEYS: u64 = 10_000;
const WINDOW: Duration = Duration::from_secs(10);

/// The number of workers that measure client latency. Each sends one request per
/// `REQUEST_INTERVAL`, for a total of 2,000 requests per second.
const WORKERS: usize = 16;
const REQUEST_INTERVAL: Duration = Duration::from_millis(8);

pub(crate) fn run() {
    // An anti-entropy round would distort the window in which it ran.
    let cluster = Cluster::start_with(3, |node| node.env.push(("KVD_REPAIR_EVERY", "off".into())));
    let clients = [cluster.client(0), cluster.client(2)];
    cluster.block_on(fill(&clients));
    print_header("State | Requests | Failed | p50 | p99 | Maximum");
    measure_latency("All nodes up", &clients);
    cluster.nodes[1].signal(Signal::STOP);
    measure_latency("One node frozen", &clients);
    cluster.nodes[1].signal(Signal::CONT);
    measure_latency("After it resumes", &clients);
}

async fn fill(clients: &[Client]) {
    let value = &Bytes::from(random_bytes(VALUE_BYTES));
    let put = |i| async move {
        let put = PutRequest {
            key: key(i),
            value: value.clone(),
            timeout_ms: LONG_TIMEOUT_MS,
            ..Default::default()
        };
        clients[i as usize % clients.len()].kv().put(put).await.unwrap();
    };
    stream::iter(0..KEYS).for_each_concurrent(CONCURRENCY, put).await;
}

/// Measures one [`WINDOW`] and prints its table row. Half of the requests read an existing key, and
/// the other half write new keys.
fn measure_latency(label: &str, clients: &[Client]) {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build().unwrap();
    let run = std::time::UNIX_EPOCH.elapsed().unwrap();
    let started = Instant::now();
    let worker = |number: usize| {
        let address = clients[number % clients.len()].endpoint().to_owned();
        runtime.spawn(async move {
            let client = Client::connect(&[address], Duration::from_secs(5)).await.unwrap();
            let (mut kv, value) = (client.kv(), Bytes::from(random_bytes(VALUE_BYTES)));
            let (mut latencies, mut failed) = (Vec::new(), 0);
            let mut tick = tokio::time::interval(REQUEST_INTERVAL);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            for step in 0.. {
                tick.tick().await;
                if started.elapsed() >= WINDOW {
                    break;
                }
                let key = match step % 2 {
                    0 => key((step * 7919 + number as u64 * 104_729) % KEYS),
                    _ => format!("{}:{number}:{step}", run.as_nanos()).into(),
                };
                let began = Instant::now();
                let ok = match step % 2 {
                    0 => kv.get(GetRequest { key, ..Default::default() }).await.is_ok(),
                    _ => {
                        let value = value.clone();
                        kv.put(PutRequest { key, value, ..Default::default() }).await.is_ok()
                    }
                };
                latencies.push(began.elapsed().as_micros() as u64);
                failed += usize::from(!ok);
            }
            (latencies, failed)
        })
    };
    let workers: Vec<_> = (0..WORKERS).map(worker).collect();
    let (mut latencies_us, mut failed) = (Vec::new(), 0);
    for worker in workers {
        let (latencies, failures) = runtime.block_on(worker).unwrap();
        latencies_us.extend(latencies);
        failed += failures;
    }
    latencies_us.sort_unstable();
    let [p50, p99, max] = [0.5, 0.99, 1.0].map(|q| quantile_ms(&latencies_us, q));
    let requests = latencies_us.len();
    println!("| {label} | {requests} | {failed} | {p50:.1} ms | {p99:.1} ms | {max:.0} ms |");
}
