//! Compares kvd with etcd and Redis Cluster, and the keyspace kinds with each other, under the same
//! closed-loop load. Each put overwrites a value. gRPC clients share one connection per server.
//!
//! The stores give different guarantees. kvd acknowledges a put once two of three nodes have synced
//! it, and reads from two nodes. etcd does the same, and also totally orders operations across all
//! keys. Redis acknowledges a put once a master has synced it and its replica has received it, and
//! reads from the master alone.

use crate::chart::{self, Bar};
use crate::load::{Protocol, RowStats, Store, connect_etcd, connect_kvd, connect_redis};
use crate::measure::{
    Build, CONCURRENCY, KEYSPACE_KINDS, Op, print_header, quantile_ms, round_count, settle,
};
use crate::servers::{start_etcd, start_redis};
use std::path::Path;
use tests::process::run_ok;

pub(crate) fn compare_stores() {
    let builds = Build::list();
    let clusters = Vec::from_iter(builds.iter().map(Build::start_cluster));
    // New nodes run anti-entropy immediately, and then every ten minutes.
    clusters.iter().for_each(settle);
    let etcd = start_etcd();
    let redis = start_redis();
    clusters[0].block_on(async {
        let mut stores = Vec::new();
        for (cluster, build) in clusters.iter().zip(&builds) {
            for protocol in [Protocol::Grpc, Protocol::Http] {
                stores.push(connect_kvd(cluster, &build.name, "default", protocol).await);
            }
        }
        if let Some(etcd) = &etcd {
            stores.push(connect_etcd(etcd).await);
        }
        if let Some(redis) = &redis {
            stores.push(connect_redis(redis).await);
        }
        warm_up(&mut stores).await;
        let bars = measure_table(&mut stores, CONCURRENCY).await;
        measure_table(&mut stores, 1).await;
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join("cpu-per-request.svg");
        std::fs::write(&path, chart::render(&bars)).expect("failed to write the chart");
        eprintln!("\nwrote {}", path.display());
    });
}

pub(crate) fn compare_keyspace_kinds() {
    // Each keyspace has its own cluster, so that no row is charged for the checkpoints of another.
    let mut clusters = Vec::new();
    for build in Build::list() {
        for (keyspace, [flag, value]) in KEYSPACE_KINDS {
            let cluster = build.start_cluster();
            run_ok(cluster.kvctl(&["keyspaces", "create", keyspace, flag, value]));
            settle(&cluster);
            clusters.push((cluster, format!("{}, {keyspace}", build.name), keyspace));
        }
    }
    let etcd = start_etcd();
    clusters[0].0.block_on(async {
        let mut stores = Vec::new();
        for (cluster, name, keyspace) in &clusters {
            stores.push(connect_kvd(cluster, name, keyspace, Protocol::Http).await);
        }
        if let Some(etcd) = &etcd {
            stores.push(connect_etcd(etcd).await);
        }
        warm_up(&mut stores).await;
        measure_table(&mut stores, CONCURRENCY).await;
    });
}

async fn warm_up(stores: &mut [Store]) {
    for store in stores.iter_mut() {
        store.fill().await;
    }
    for store in stores {
        store.measure(Op::Put, CONCURRENCY, &mut RowStats::default()).await;
    }
}

/// Measures puts and then gets, prints the table, and returns the CPU time of each row.
async fn measure_table(stores: &mut [Store], clients: usize) -> Vec<Bar> {
    print_header("Request | Clients | Store | Per second | p50 | p99 | CPU time | Ratio to etcd");
    let etcd = stores.iter().position(|store| store.name == "etcd");
    let mut bars = Vec::new();
    for op in [Op::Put, Op::Get] {
        let mut rows = Vec::from_iter(stores.iter().map(|_| RowStats::default()));
        for _ in 0..round_count() {
            for (store, row) in stores.iter_mut().zip(&mut rows) {
                store.measure(op, clients, row).await;
            }
        }
        let etcd_us = etcd.map(|index| rows[index].cpu_us_per_op());
        for (store, mut row) in stores.iter().zip(rows) {
            row.latencies.sort_unstable();
            let cpu_us = row.cpu_us_per_op();
            println!(
                "| {op:?} | {clients} | {} | {:.0} | {:.2} ms | {:.2} ms | {cpu_us:.0} µs | {} |",
                store.name,
                row.latencies.len() as f64 / row.took.as_secs_f64(),
                quantile_ms(&row.latencies, 0.5),
                quantile_ms(&row.latencies, 0.99),
                etcd_us.map_or("n/a".into(), |etcd_us| format!("{:.2}", cpu_us / etcd_us)),
            );
            bars.push(Bar { op, store: store.name.clone(), cpu_us });
        }
    }
    bars
}
