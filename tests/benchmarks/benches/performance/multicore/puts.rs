//! Compares the CPU time of everyday puts with that of the cheapest put of the same kind. All puts
//! have 1 KiB values and use gRPC.

use crate::density::workload::{DataSet, measure_rate};
use crate::measure::{
    Build, CONCURRENCY, ROUND_DURATION, ResourceUsage, VALUE_BYTES, print_header, round_count,
    settle,
};
use bytes::Bytes;
use proto::v1::{LocateRequest, PutRequest};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use tests::process::{Cluster, run_ok};

const KEYSPACE: &str = "data";

/// The number of keys that are overwritten in turn.
const REUSED_KEYS: u64 = 6400;

#[derive(Clone, Copy, PartialEq)]
enum Put {
    WithContext,
    WithoutContext,
    /// A linearizable put of a cached key, sent to its proposer.
    AtProposer,
    /// A linearizable put of a new key, sent to any node.
    NewLinearizable,
    /// A put of a new key on nodes with little memory, which already store this many keys.
    NewAfter(u64),
}

pub(super) fn compare_contexts(builds: &[Build]) {
    compare(builds, "Without a context | With one", [Put::WithoutContext, Put::WithContext]);
}

pub(super) fn compare_linearizable(builds: &[Build]) {
    compare(builds, "Linearizable, new key | Cached key", [Put::NewLinearizable, Put::AtProposer]);
}

pub(super) fn compare_data_sizes(builds: &[Build]) {
    let puts = [1_000_000, 100_000].map(Put::NewAfter);
    compare(builds, "New key at 1,000,000 keys | At 100,000 keys", puts);
}

/// Prints the CPU time of two kinds of put, and the ratio of the first to the second.
fn compare(builds: &[Build], columns: &str, puts: [Put; 2]) {
    print_header(&format!("Build | {columns} | Ratio"));
    let loads = Vec::from_iter(builds.iter().map(|build| puts.map(|put| Load::start(build, put))));
    for _ in 0..round_count() {
        loads.iter().flatten().for_each(Load::run_round);
    }
    for (build, both) in builds.iter().zip(loads) {
        let [measured, baseline] = both.map(Load::finish);
        let (name, ratio) = (&build.name, measured / baseline);
        println!("| {name} | {measured:.0} µs | {baseline:.0} µs | {ratio:.2} |");
    }
}

/// A cluster that receives one kind of put.
struct Load {
    cluster: Cluster,
    put: Put,
    /// The keys to overwrite that no put is using.
    idle_keys: RefCell<VecDeque<ReusedKey>>,
    /// The number of the next new key.
    next_key: Cell<u64>,
    puts: Cell<u64>,
    cpu_us: Cell<u64>,
}

struct ReusedKey {
    number: u64,
    /// The position of the key's first replica, which is its proposer.
    proposer: usize,
    context: Bytes,
}

impl Load {
    fn start(build: &Build, put: Put) -> Self {
        let cluster = build.start_cluster_with(|node| {
            if let Put::NewAfter(_) = put {
                node.cache_mib = 32;
                node.env.push(("KVD_WRITE_BUFFER_MIB", "8".into()));
            }
        });
        let is_linearizable = matches!(put, Put::AtProposer | Put::NewLinearizable);
        let mode = if is_linearizable { "linearizable" } else { "sloppy" };
        run_ok(cluster.kvctl(&["keyspaces", "create", KEYSPACE, "--mode", mode]));

        let (mut idle_keys, mut stored) = (VecDeque::new(), 0);
        match put {
            Put::NewAfter(keys) => stored = keys,
            Put::NewLinearizable => {}
            _ => idle_keys = write_reused_keys(&cluster),
        }
        data().load_range(&cluster, 0..stored);
        settle(&cluster);
        let (puts, cpu_us) = Default::default();
        Self { cluster, put, idle_keys: idle_keys.into(), next_key: stored.into(), puts, cpu_us }
    }

    fn run_round(&self) {
        let clients = [0, 1, 2].map(|position| self.cluster.client(position));
        let send = async |random: u64| {
            let any_node = random as usize % clients.len();
            let reused = self.idle_keys.borrow_mut().pop_front();
            let Some(mut key) = reused else {
                let number = self.next_key.replace(self.next_key.get() + 1);
                return clients[any_node].kv().put(data().put(number)).await.is_ok();
            };

            let (mut request, mut node) = (data().put(key.number), any_node);
            match self.put {
                Put::WithContext => request.context = key.context,
                Put::AtProposer => node = key.proposer,
                _ => request.replace = true,
            }
            key.context = clients[node].kv().put(request).await.unwrap().into_inner().context;
            self.idle_keys.borrow_mut().push_back(key);
            true
        };
        let counted = async |random: u64| {
            assert!(send(random).await, "a put failed");
            self.puts.update(|puts| puts + 1);
            true
        };
        self.record_cpu_time(|| {
            measure_rate(&self.cluster, CONCURRENCY as u64, ROUND_DURATION, counted);
        });
    }

    /// Returns the CPU time per put in microseconds, including the final checkpoint.
    fn finish(self) -> f64 {
        self.record_cpu_time(|| settle(&self.cluster));
        self.cpu_us.get() as f64 / self.puts.get() as f64
    }

    fn record_cpu_time(&self, work: impl FnOnce()) {
        let before = ResourceUsage::from_cluster(&self.cluster).cpu_us;
        work();
        let used = ResourceUsage::from_cluster(&self.cluster).cpu_us - before;
        self.cpu_us.update(|total| total + used);
    }
}

fn data() -> DataSet<'static> {
    DataSet { value_bytes: VALUE_BYTES, ..DataSet::new(KEYSPACE, 0) }
}

fn write_reused_keys(cluster: &Cluster) -> VecDeque<ReusedKey> {
    let client = cluster.client(0);
    let write = |number: u64| {
        let put: PutRequest = data().put(number);
        let locate = LocateRequest { keyspace: KEYSPACE.into(), key: put.key.clone() };
        let replicas = cluster.block_on(client.admin().locate(locate)).unwrap().into_inner();
        let first = &replicas.preference[0].node;
        let proposer = cluster.nodes.iter().position(|node| node.name == *first).unwrap();
        let context = cluster.block_on(client.kv().put(put)).unwrap().into_inner().context;
        ReusedKey { number, proposer, context }
    };
    (0..REUSED_KEYS).map(write).collect()
}
