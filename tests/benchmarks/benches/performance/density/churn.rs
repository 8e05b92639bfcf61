//! Writes sessions that expire, at half of the peak write rate of five nodes, and shows whether the
//! number of records, the memory and the disk usage level off. `KVD_BENCH_RATE` sets another rate,
//! and `KVD_BENCH_MINUTES` the duration.

use super::workload::{DATA_FILES, DataSet, measure_rate};
use super::{MIB, kvctl};
use crate::measure::{CONCURRENCY, disk_bytes, print_header};
use proto::v1::{GetClusterRequest, PutRequest};
use std::cell::Cell;
use std::time::{Duration, Instant};
use tests::host::number_from_env;
use tests::process::{Cluster, read_memory_usage_kib};

const TTL_MS: u64 = 20_000;
const GRACE_PERIOD: &str = "20s";
const ROWS: u32 = 12;

pub(crate) fn run() {
    let cluster =
        Cluster::start_with(5, |node| node.env.push(("KVD_GC_AFTER", GRACE_PERIOD.into())));
    kvctl(&cluster, &["redis", "create", "0", "sessions", "--non-atomic-multi", "--yes"]);
    let (data, sent) = (DataSet::new("sessions", 0), Cell::new(0));
    let put_for = |duration: Duration, per_second: f64| {
        let clients =
            Vec::from_iter((0..cluster.nodes.len()).map(|position| cluster.client(position)));
        let (began, first) = (Instant::now(), sent.get());
        measure_rate(&cluster, CONCURRENCY as u64, duration, async |_| {
            let number = sent.replace(sent.get() + 1);
            let due = began + Duration::from_secs_f64((number - first) as f64 / per_second);
            if due > Instant::now() {
                tokio::time::sleep_until(due.into()).await;
            }
            let request = PutRequest { ttl_ms: Some(TTL_MS), ..data.put(number) };
            clients[number as usize % clients.len()].kv().put(request).await.is_ok()
        })
    };
    let peak = put_for(Duration::from_secs(10), f64::INFINITY);
    println!("\nThe peak rate is {peak:.0} puts/s.");
    print_header("Time | Puts per second | Records per node | Memory per node | Disk use per node");
    let (began, nodes) = (Instant::now(), cluster.nodes.len() as u64);
    let duration = Duration::from_secs(60 * number_from_env("KVD_BENCH_MINUTES", 3));
    for _ in 0..ROWS {
        let rate =
            put_for(duration / ROWS, number_from_env("KVD_BENCH_RATE", peak as u64 / 2) as f64);
        let view = cluster
            .block_on(cluster.client(0).admin().get_cluster(GetClusterRequest::default()))
            .unwrap()
            .into_inner();
        let records: u64 = view.nodes.iter().flat_map(|node| &node.stats).map(|it| it.keys).sum();
        let kib: u64 = cluster.nodes.iter().map(|node| read_memory_usage_kib(node.pid()).0).sum();
        println!(
            "| {:.0?} | {rate:.0} | {} | {} MiB | {} MiB |",
            began.elapsed(),
            records / nodes,
            kib / nodes / 1024,
            disk_bytes(&cluster.nodes, &DATA_FILES) / nodes / MIB,
        );
    }
}
