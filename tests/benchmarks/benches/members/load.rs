//! Sends client requests to the daemon, and measures their CPU time and latency.

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use kvd_core::id::Uid;
use kvd_core::key::compute_token;
use kvd_core::placement::layout::{DEFAULT_KEYSPACE, Layout};
use proto::client::Client;
use proto::v1::{GetRequest, PutRequest};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tests::host;
use tests::process::Cluster;

const LOCAL_KEYS: usize = 2048;
const REMOTE_KEYS: usize = 4096;
const CONCURRENCY: usize = 32;
const VALUE: &[u8] = &[b'v'; 100];

/// Request timeout. It is long so that a stall is measured instead of failing.
const TIMEOUT_MS: u32 = 30_000;

/// Pause between latency probes, which leaves CPU time for the work that they observe.
const PROBE_PAUSE: Duration = Duration::from_millis(1);

/// A set of keys in the default keyspace.
pub(crate) struct Workload<'a> {
    cluster: &'a Cluster,
    entries: Vec<Entry>,
}

impl<'a> Workload<'a> {
    /// Selects keys that `daemon` replicates, and that have the same replicas in all `layouts`.
    pub(crate) fn with_local_keys(cluster: &'a Cluster, daemon: Uid, layouts: &[&Layout]) -> Self {
        Self { cluster, entries: find_keys(daemon, layouts, true, LOCAL_KEYS) }
    }

    /// Selects keys that `daemon` does not replicate in any of `layouts`.
    pub(crate) fn with_remote_keys(cluster: &'a Cluster, daemon: Uid, layouts: &[&Layout]) -> Self {
        Self { cluster, entries: find_keys(daemon, layouts, false, REMOTE_KEYS) }
    }

    pub(crate) fn first_key(&self) -> Bytes {
        self.entries[0].key.clone()
    }

    /// Writes each key `passes` times. Returns the daemon's CPU time per put, in microseconds.
    pub(crate) fn measure_puts(&mut self, passes: usize) -> f64 {
        self.measure_cpu_us(Operation::Put, passes)
    }

    /// Reads each key `passes` times. Returns the daemon's CPU time per get, in microseconds.
    pub(crate) fn measure_gets(&mut self, passes: usize) -> f64 {
        self.measure_cpu_us(Operation::Get, passes)
    }

    fn measure_cpu_us(&mut self, operation: Operation, passes: usize) -> f64 {
        let (client, pid) = (&self.cluster.client(0), self.cluster.nodes[0].pid());
        let before = host::cpu_us(pid);
        for _ in 0..passes {
            let requests = self.entries.iter_mut().map(|entry| entry.request(client, operation));
            self.cluster.block_on(stream::iter(requests).for_each_concurrent(CONCURRENCY, |it| it));
        }
        (host::cpu_us(pid) - before) as f64 / (passes * self.entries.len()) as f64
    }

    /// Sends one request at a time while `work` runs. Returns the longest latency in milliseconds.
    pub(crate) fn max_latency_ms(&mut self, work: impl FnOnce() + Send) -> f64 {
        let (client, mut longest) = (self.cluster.client(0), Duration::ZERO);
        std::thread::scope(|scope| {
            let worker = scope.spawn(work);
            for at in (0..self.entries.len()).cycle().take_while(|_| !worker.is_finished()) {
                for operation in [Operation::Put, Operation::Get] {
                    let started = Instant::now();
                    self.cluster.block_on(self.entries[at].request(&client, operation));
                    longest = longest.max(started.elapsed());
                }
                std::thread::sleep(PROBE_PAUSE);
            }
        });
        longest.as_secs_f64() * 1e3
    }
}

#[derive(Clone, Copy)]
enum Operation {
    Put,
    Get,
}

/// A key and the causal context of its last put.
struct Entry {
    key: Bytes,
    context: Bytes,
}

impl Entry {
    async fn request(&mut self, client: &Client, operation: Operation) {
        let (key, timeout_ms) = (self.key.clone(), TIMEOUT_MS);
        match operation {
            Operation::Put => {
                let (value, context) = (Bytes::from_static(VALUE), self.context.clone());
                let put = PutRequest { key, value, context, timeout_ms, ..Default::default() };
                let reply = client.kv().put(put).await.expect("a put failed");
                self.context = reply.into_inner().context;
            }
            Operation::Get => {
                let get = GetRequest { key, timeout_ms, ..Default::default() };
                let reply = client.kv().get(get).await.expect("a get failed").into_inner();
                assert!(!reply.siblings.is_empty(), "key {:?} was not found", self.key);
            }
        }
    }
}

fn find_keys(daemon: Uid, layouts: &[&Layout], is_local: bool, count: usize) -> Vec<Entry> {
    let first = layouts[0];
    let keyspace = first.keyspace(DEFAULT_KEYSPACE).unwrap();
    let (id, table, slot) = (keyspace.id(), keyspace.table(), first.slot(daemon).unwrap());
    let is_owned: Vec<bool> =
        (0..first.partitions()).map(|at| first.row(&table, at).contains(&slot)).collect();
    let is_suitable = |key: &[u8; 8]| {
        let token = compute_token(id, key);
        let replicas = |layout: &Layout| -> BTreeSet<Uid> {
            layout.replicas(&table, layout.partition_of(token)).map(|it| it.uid).collect()
        };
        is_owned[first.partition_of(token) as usize] == is_local
            && layouts[1..].iter().all(|&layout| replicas(layout) == replicas(first))
    };
    // About three in every n keys are local, so this limit is 30 times the expected search length.
    let candidates = (0..(10 * count * first.members().len()) as u64).map(u64::to_be_bytes);
    let entry = |key: [u8; 8]| Entry { key: Bytes::copy_from_slice(&key), context: Bytes::new() };
    let entries: Vec<Entry> = candidates.filter(is_suitable).take(count).map(entry).collect();
    assert_eq!(entries.len(), count, "too few keys keep their replicas across the layout changes");
    entries
}
