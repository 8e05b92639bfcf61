//! Compares kvd with etcd and Redis Cluster, if they are installed. Each store runs three servers
//! on this machine and receives the same closed-loop load with 1 KiB values. gRPC clients share one
//! connection per server.
//!
//! `cargo build --profile dist --workspace --features kvd/jemalloc && cargo bench --profile dist -p
//! benchmarks --bench peers`
//!
//! The stores give different guarantees. kvd acknowledges a put once two of three nodes have synced
//! it, and reads from two nodes. etcd does the same, and also totally orders operations across all
//! keys. Redis acknowledges a put once a master has synced it and its replica has received it, and
//! reads from the master alone.
//!
//! The last output column is the total server CPU time per operation, relative to etcd in the same
//! run. It is the most reliable figure on a shared machine.
//!
//! Each store is measured for `KVD_BENCH_SECONDS` in total. The stores alternate in one-second
//! rounds, because the speed of a shared machine varies within seconds. The kvd clients and nodes
//! use different IP addresses, as they would on separate machines. `KVD_BENCH_BESIDE` is a
//! colon-separated list of additional kvd binaries to measure.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

mod connection;
mod load;
#[path = "../measure/mod.rs"]
pub mod measure;
mod servers;

use connection::Connection;
use load::{CONCURRENCY, Client, RowStats, Store, connect_etcd, connect_kvd};
use measure::{describe_machine, number_from_env, programs, quantile_ms, settle};
use std::path::PathBuf;
use tests::process::{Cluster, assign_own_address};

fn main() {
    let turns = number_from_env("KVD_BENCH_SECONDS", 5);
    println!("{}\n", describe_machine());
    let start = |program: PathBuf| {
        let cluster = Cluster::start_with(3, |node| {
            assign_own_address(node);
            node.program = Some(program.clone());
        });
        settle(&cluster); // new nodes run anti-entropy immediately, and then every ten minutes
        (cluster, program.file_name().unwrap().display().to_string())
    };
    let builds: Vec<_> = programs().into_iter().map(start).collect();
    let (etcd, redis) = (servers::start_etcd(), servers::start_redis());
    for (name, servers) in [("etcd", &etcd), ("Redis", &redis)] {
        match servers {
            Some(_) => {}
            None => println!("skipping {name}, which is not installed"),
        }
    }
    builds[0].0.block_on(async {
        let mut stores = Vec::new();
        for (cluster, name) in &builds {
            for use_http in [false, true] {
                stores.push(connect_kvd(cluster, name, "default", use_http).await);
            }
        }
        if let Some(etcd) = &etcd {
            stores.push(connect_etcd(etcd).await);
        }
        if let Some(redis) = &redis {
            let mut clients = Vec::new();
            for number in 0..CONCURRENCY {
                clients.push(Client::new(number, Connection::connect_redis(&redis.addresses).await));
            }
            stores.push(Store { name: "Redis".into(), pids: redis.pids(), clients });
        }
        for store in &mut stores {
            store.fill().await;
        }
        for store in &mut stores {
            store.measure(true, CONCURRENCY, &mut RowStats::default()).await; // warm-up, not reported
        }
        println!("                        per second    p50 ms    p99 ms   CPU us/op    vs. etcd");
        for (is_put, concurrency) in [(true, CONCURRENCY), (false, CONCURRENCY), (true, 1), (false, 1)] {
            let mut lines: Vec<_> = stores.iter().map(|it| (it.name.clone(), RowStats::default())).collect();
            for _ in 0..turns {
                for (store, (_, sum)) in stores.iter_mut().zip(&mut lines) {
                    store.measure(is_put, concurrency, sum).await;
                }
            }
            let of_etcd = lines.iter().find(|(name, _)| *name == "etcd");
            let of_etcd = of_etcd.map_or(f64::NAN, |(_, measured)| measured.cpu_us_per_op());
            for (name, measured) in &mut lines {
                measured.latencies.sort_unstable();
                let (latencies, cpu_us) = (&measured.latencies, measured.cpu_us_per_op());
                let per_second = latencies.len() as f64 / measured.took.as_secs_f64();
                println!(
                    "{} {concurrency:>2} {name:<12} {per_second:>14.0} {:>9.2} {:>9.2} {cpu_us:>11.1} {:>11.2}",
                    if is_put { "put" } else { "get" },
                    quantile_ms(latencies, 0.5),
                    quantile_ms(latencies, 0.99),
                    cpu_us / of_etcd,
                );
            }
        }
    });
    println!("\n{}", describe_machine());
}
