//! Deletes new keys on one node at full speed for `KVD_BENCH_MINUTES`, and compares that rate with the
//! rate of collection. Both rates cover the second half of the run. The tombstones are counted in the
//! node's index, independently of the collector's own total.

use crate::density::workload::{DataSet, measure_rate};
use crate::measure::{Build, LONG_TIMEOUT_MS, print_header};
use proto::v1::{BatchWrite, DeleteRequest, GcRequest, WriteManyRequest, batch_write, put_outcome};
use std::cell::Cell;
use std::time::{Duration, Instant};
use tests::host::number_from_env;
use tests::process::{Cluster, read_memory_usage_kib, run_ok};

const KEYSPACE: &str = "data";
const BATCH_KEYS: u64 = 100;
const BATCH_CONCURRENCY: u64 = 8;

pub(super) fn run(builds: &[Build]) {
    let grace_seconds = number_from_env("KVD_BENCH_GRACE_SECONDS", 8);
    let half = Duration::from_secs(30 * number_from_env("KVD_BENCH_MINUTES", 3));
    print_header(
        "Build | Deletes per second | Collected per second | Tombstones left | Peak memory",
    );
    for build in builds {
        let cluster = Cluster::start_with(1, |node| {
            node.program = Some(build.program.clone());
            node.cache_mib = 256; // the default
            node.env.push(("KVD_GC_AFTER", format!("{grace_seconds}s")));
        });
        run_ok(cluster.kvctl(&[
            "keyspaces",
            "create",
            KEYSPACE,
            "--conflicts",
            "newest",
            "--n",
            "1",
        ]));

        let next_key = Cell::new(0);
        let (deleted_before, left_before) = delete_keys(&cluster, &next_key, half);
        let began = Instant::now();
        let (deleted, left) = delete_keys(&cluster, &next_key, half);

        let per_second = |count: u64| count as f64 / began.elapsed().as_secs_f64();
        println!(
            "| {} | {:.0} | {:.0} | {left_before}, then {left} | {} MiB |",
            build.name,
            per_second(deleted - deleted_before),
            per_second((deleted - deleted_before + left_before).saturating_sub(left)),
            read_memory_usage_kib(cluster.nodes[0].pid()).1 / 1024,
        );
    }
}

/// Deletes further keys. Returns the number of deletes so far, and the number of stored tombstones.
fn delete_keys(cluster: &Cluster, next_key: &Cell<u64>, duration: Duration) -> (u64, u64) {
    let client = cluster.client(0);
    let delete_batch = async |_| {
        let first = next_key.replace(next_key.get() + BATCH_KEYS);
        let writes = (first..first + BATCH_KEYS).map(build_delete).collect();
        let request = WriteManyRequest { writes, timeout_ms: LONG_TIMEOUT_MS };
        for outcome in client.kv().write_many(request).await.unwrap().into_inner().outcomes {
            assert!(
                matches!(outcome.outcome, Some(put_outcome::Outcome::Stored(_))),
                "{outcome:?}"
            );
        }
        true
    };
    measure_rate(cluster, BATCH_CONCURRENCY, duration, delete_batch);

    let reply = cluster.block_on(client.admin().gc(GcRequest::default())).unwrap().into_inner();
    (next_key.get(), reply.nodes[0].tombstones)
}

fn build_delete(number: u64) -> BatchWrite {
    let key = DataSet::new(KEYSPACE, 0).get(number).key;
    let delete =
        DeleteRequest { keyspace: KEYSPACE.into(), key, replace: true, ..Default::default() };
    BatchWrite { write: Some(batch_write::Write::Delete(delete)) }
}
