//! Measures the CPU time per request for which a node holds its busiest locks, in single puts and gets.
//!
//! The nodes report these times themselves, which version 0.10 cannot do. Locks of the same type are
//! summed, even if they are independent. The locks inside tokio and redb are not included.

use crate::density::workload::{DataSet, measure_rate, restart};
use crate::measure::{
    Build, CONCURRENCY, Op, ROUND_DURATION, VALUE_BYTES, print_header, round_count, settle,
};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use tests::process::{Cluster, Node};

const KEYS: u64 = 50_000;
const LOCKS_LISTED: usize = 4;

/// The locks that protect no data. Each is held during the disk writes of one storage stage.
const STAGE_LOCKS: [&str; 2] = ["()", "Log"];

pub(super) fn run(builds: &[Build]) {
    print_header("Request | Lock | CPU time per request on each node");
    let data = DataSet { value_bytes: VALUE_BYTES, ..DataSet::new("default", KEYS) };
    let mut cluster = builds[0].start_cluster();
    data.load(&cluster);
    settle(&cluster);

    for op in [Op::Get, Op::Put] {
        restart(&mut cluster, |node| {
            node.env = vec![("KVD_LOCK_TIMES", report_path(node).display().to_string())]
        });
        let requests = send_requests(&cluster, data, op) * cluster.nodes.len() as u64;
        cluster.nodes.iter_mut().for_each(|node| _ = node.stop());

        let mut totals = Vec::from_iter(read_totals(&cluster));
        totals.retain(|(lock, _)| !STAGE_LOCKS.contains(&lock.as_str()));
        totals.sort_by_key(|(_, ns)| -ns);
        for (lock, ns) in &totals[..LOCKS_LISTED] {
            println!("| {op:?} | `{lock}` | {:.2} µs |", *ns as f64 / 1000.0 / requests as f64);
        }
        tests::process::start_all(&mut cluster.nodes);
    }
}

fn report_path(node: &Node) -> PathBuf {
    node.data_dir.with_extension("locks")
}

/// Returns the number of requests that were sent.
fn send_requests(cluster: &Cluster, data: DataSet<'_>, op: Op) -> u64 {
    let (clients, sent) = ([0, 1, 2].map(|position| cluster.client(position)), Cell::new(0));
    let send = async |random: u64| {
        let number = sent.replace(sent.get() + 1);
        let mut kv = clients[number as usize % clients.len()].kv();
        match op {
            Op::Get => drop(kv.get(data.get(random % KEYS)).await.unwrap()),
            Op::Put => drop(kv.put(data.put(KEYS + number)).await.unwrap()),
        }
        true
    };
    measure_rate(cluster, CONCURRENCY as u64, ROUND_DURATION * round_count() as u32, send);
    sent.get()
}

/// Returns the nanoseconds for each type of protected data, summed over the nodes.
fn read_totals(cluster: &Cluster) -> BTreeMap<String, i64> {
    let mut totals = BTreeMap::new();
    for node in &cluster.nodes {
        for line in std::fs::read_to_string(report_path(node)).unwrap().lines() {
            let (ns, guard) = line.split_once(' ').unwrap();
            *totals.entry(name_protected_type(guard)).or_default() += ns.parse::<i64>().unwrap();
        }
    }
    totals
}

/// Returns the last type argument of a guard such as `MutexGuard<'_, RawMutex, a::B<c::D>>`, without
/// module paths.
fn name_protected_type(guard: &str) -> String {
    let (_, arguments) = guard.split_once("::Raw").unwrap();
    let protected = arguments.split_once(", ").unwrap().1.strip_suffix('>').unwrap();
    let parts = protected.split_inclusive(['<', ' ', '(']);
    parts.filter_map(|part| part.rsplit("::").next()).collect()
}
