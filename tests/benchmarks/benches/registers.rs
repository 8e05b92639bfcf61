//! Measures the cost of linearizability by comparing a linearizable keyspace with a strict one:
//! three nodes and 1 KiB values, with 64 concurrent requests and with a single client.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench registers`
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use measure::{Used, machine, number_from_env, quantile_ms};
use proto::client::Client;
use proto::v1::{AddRequest, GetRequest, OnlyIf, PutRequest};
use std::sync::Mutex;
use std::time::Instant;
use tests::process::{Cluster, ok};
use tests::random_bytes;

const AT_ONCE: usize = 64;

/// The number of requests in the single-client measurement.
const ALONE: usize = 1000;

#[derive(Clone, Copy, PartialEq)]
enum What {
    /// A put with the context of the previous value.
    Put,
    /// A put that is conditional on the value being unchanged.
    PutIfUnchanged,
    Get,
    Add,
}

struct Bench {
    cluster: Cluster,
    client: Client,
    value: Bytes,
    /// The latest context of each key.
    contexts: Vec<Mutex<Bytes>>,
}

impl Bench {
    async fn one(&self, keyspace: &str, what: What, at: usize) {
        let (mut kv, keyspace) = (self.client.kv(), keyspace.to_owned());
        let key: Bytes = format!("user:{at:07}").into();
        match what {
            What::Get => {
                let get = GetRequest { keyspace, key, ..GetRequest::default() };
                assert_eq!(kv.get(get).await.unwrap().get_ref().siblings.len(), 1);
            }
            What::Add => {
                let key = format!("sum:{at:07}").into();
                let add = AddRequest { keyspace, key, by: 1, ..AddRequest::default() };
                kv.add(add).await.unwrap();
            }
            What::Put | What::PutIfUnchanged => {
                let context = self.contexts[at].lock().unwrap().clone();
                let is_new = context.is_empty();
                let only_if = match what {
                    What::PutIfUnchanged if !is_new => OnlyIf::Unchanged.into(),
                    _ => OnlyIf::Unspecified.into(),
                };
                let value = self.value.clone();
                let put =
                    PutRequest { keyspace, key, value, context, only_if, ..Default::default() };
                let context = kv.put(put).await.unwrap().into_inner().context;
                *self.contexts[at].lock().unwrap() = context;
            }
        }
    }

    /// Prints one table row, and returns the requests per second and the CPU time per request.
    fn measure(&self, keyspace: &str, what: What, beside: Option<(f64, f64)>) -> (f64, f64) {
        let keys = self.contexts.len();
        let (before, started) = (Used::by(&self.cluster), Instant::now());
        let all = stream::iter(0..keys).map(|at| self.one(keyspace, what, at));
        self.cluster.block_on(all.buffer_unordered(AT_ONCE).collect::<()>());
        let rate = keys as f64 / started.elapsed().as_secs_f64();
        let cpu_us = (Used::by(&self.cluster).cpu_us - before.cpu_us) as f64 / keys as f64;
        let mut alone_us: Vec<u64> = Vec::new();
        for at in 0..ALONE.min(keys) {
            let started = Instant::now();
            self.cluster.block_on(self.one(keyspace, what, at));
            alone_us.push(started.elapsed().as_micros() as u64);
        }
        alone_us.sort_unstable();
        let name = match what {
            What::Put => "put",
            What::PutIfUnchanged => "put if unchanged",
            What::Get => "get",
            What::Add => "add",
        };
        let ratio = beside.map_or(String::new(), |(_, beside)| format!("{:.2} x", cpu_us / beside));
        let alone_ms = quantile_ms(&alone_us, 0.5);
        println!("{keyspace:<13} {name:<17} {rate:>8.0} {cpu_us:>10.0} {ratio:>8} {alone_ms:>9.2}");
        (rate, cpu_us)
    }

    fn forget(&self) {
        self.contexts.iter().for_each(|context| context.lock().unwrap().clear());
    }
}

fn main() {
    let keys = number_from_env("KVD_BENCH_KEYS", 20_000) as usize;
    println!("{}\n", machine());
    println!(
        "{:<13} {:<17} {:>8} {:>10} {:>8} {:>9}",
        "", "", "ops/s", "server us", "ratio", "serial ms"
    );
    let cluster = Cluster::start(3);
    for mode in ["strict", "linearizable"] {
        ok(cluster.kvctl(&["keyspaces", "create", mode, "--mode", mode]));
    }
    let (client, value) = (cluster.client(0), random_bytes(1024).into());
    let contexts = (0..keys).map(|_| Mutex::default()).collect();
    let bench = Bench { cluster, client, value, contexts };
    // The first puts create the keys and are not measured.
    let mut beside = [None, None];
    for keyspace in ["strict", "linearizable"] {
        bench.forget();
        let fill = stream::iter(0..keys).map(|at| bench.one(keyspace, What::Put, at));
        bench.cluster.block_on(fill.buffer_unordered(AT_ONCE).collect::<()>());
        let put = bench.measure(keyspace, What::Put, beside[0]);
        if keyspace == "linearizable" {
            bench.measure(keyspace, What::PutIfUnchanged, beside[0]);
            bench.measure(keyspace, What::Add, beside[0]);
        }
        let get = bench.measure(keyspace, What::Get, beside[1]);
        beside = [Some(put), Some(get)];
    }
}
