//! The data set of the density benchmarks, and the loads that write and read it.

use crate::measure::{LONG_TIMEOUT_MS, open_store_files};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use proto::v1::{GetManyRequest, GetRequest, PutManyRequest, PutRequest, get_outcome, put_outcome};
use std::cell::RefCell;
use std::ops::Range;
use std::time::{Duration, Instant};
use tests::process::{Cluster, Node, start_all};
use tests::rng::Rng;

/// The number of keys in a batch. The log pads every commit to 4 KiB, so unbatched puts at a low
/// rate would measure mostly that padding.
const BATCH_KEYS: u64 = 100;
const BATCH_CONCURRENCY: usize = 8;

/// The files that hold the index and the small values.
pub(crate) const DATABASE_FILES: [&str; 2] = ["shard", "run"];
pub(crate) const DATA_FILES: [&str; 4] = ["shard", "run", "log", "spare"];

/// A keyspace with numbered keys.
#[derive(Clone, Copy)]
pub(crate) struct DataSet<'a> {
    pub(crate) keyspace: &'a str,
    pub(crate) keys: u64,
    pub(crate) value_bytes: usize,
    /// The number of key groups, or 0 for none.
    pub(crate) groups: u64,
}

/// The outcome of a series of batches.
#[derive(Default)]
pub(crate) struct BatchReport {
    pub(crate) failed_puts: u64,
    last_failure: String,
    pub(crate) slowest: Duration,
}

impl<'a> DataSet<'a> {
    pub(crate) fn new(keyspace: &'a str, keys: u64) -> Self {
        Self { keyspace, keys, value_bytes: 100, groups: 0 }
    }

    /// Returns a key of 16 bytes.
    fn key(self, number: u64) -> Bytes {
        format!("{:03}/{number:012}", number.checked_rem(self.groups).unwrap_or(0)).into()
    }

    /// Returns an incompressible value that depends only on `number`.
    fn value(self, number: u64) -> Bytes {
        let mut rng = Rng::new(number);
        std::iter::repeat_with(|| rng.next_u64().to_le_bytes())
            .flatten()
            .take(self.value_bytes)
            .collect()
    }

    pub(crate) fn put(self, number: u64) -> PutRequest {
        let (key, value) = (self.key(number), self.value(number));
        PutRequest { keyspace: self.keyspace.into(), key, value, ..PutRequest::default() }
    }

    pub(crate) fn get(self, number: u64) -> GetRequest {
        GetRequest {
            keyspace: self.keyspace.into(),
            key: self.key(number),
            ..GetRequest::default()
        }
    }

    /// Writes every key once.
    pub(crate) fn load(self, cluster: &Cluster) {
        self.load_range(cluster, 0..self.keys);
    }

    /// Writes the keys with the given numbers once.
    pub(crate) fn load_range(self, cluster: &Cluster, numbers: Range<u64>) {
        let puts = numbers.map(|number| self.put(number));
        let report = send_batches(cluster, puts, None, LONG_TIMEOUT_MS);
        assert_eq!(report.failed_puts, 0, "the last failure was: {}", report.last_failure);
    }

    /// Overwrites `count` random keys with the default timeout, at up to `per_second` puts per
    /// second.
    pub(crate) fn overwrite(
        self,
        cluster: &Cluster,
        count: u64,
        per_second: Option<u64>,
    ) -> BatchReport {
        let mut rng = Rng::new(count + per_second.unwrap_or(0));
        let puts = (0..count).map(|_| self.put(rng.below(self.keys as usize) as u64));
        send_batches(cluster, puts, per_second, 0)
    }

    /// Checks the value of every key.
    pub(crate) fn verify(self, cluster: &Cluster) {
        let client = &cluster.client(0);
        let verify = |first: u64| async move {
            let mut numbers = first..self.keys.min(first + BATCH_KEYS);
            while !numbers.is_empty() {
                let keys = numbers.clone().map(|number| self.key(number)).collect();
                let (keyspace, timeout_ms) = (self.keyspace.into(), LONG_TIMEOUT_MS);
                let request = GetManyRequest { keyspace, keys, timeout_ms, ..Default::default() };
                let outcomes = client.kv().get_many(request).await.unwrap().into_inner().outcomes;
                for (outcome, number) in outcomes.into_iter().zip(&mut numbers) {
                    let Some(get_outcome::Outcome::Found(found)) = outcome.outcome else {
                        panic!("failed to get key {number}: {outcome:?}");
                    };
                    assert!(found.siblings.iter().map(|it| &it.value).eq([&self.value(number)]));
                }
            }
        };
        let batches = stream::iter((0..self.keys).step_by(BATCH_KEYS as usize));
        cluster.block_on(batches.for_each_concurrent(BATCH_CONCURRENCY, verify));
    }
}

fn send_batches(
    cluster: &Cluster,
    puts: impl Iterator<Item = PutRequest>,
    per_second: Option<u64>,
    timeout_ms: u32,
) -> BatchReport {
    let (client, report, began) =
        (&cluster.client(0), &RefCell::<BatchReport>::default(), Instant::now());
    let send = |(index, puts): (usize, Vec<PutRequest>)| async move {
        if let Some(per_second) = per_second {
            let due = Duration::from_secs(index as u64 * BATCH_KEYS) / per_second as u32;
            tokio::time::sleep_until((began + due).into()).await;
        }
        let (count, sent) = (puts.len(), Instant::now());
        let reply = client.kv().put_many(PutManyRequest { puts, timeout_ms }).await;

        let mut report = report.borrow_mut();
        let outcomes = reply.map(|reply| reply.into_inner().outcomes).unwrap_or_else(|status| {
            report.last_failure = status.to_string();
            Vec::new()
        });
        let mut stored = 0;
        for item in outcomes {
            match item.outcome {
                Some(put_outcome::Outcome::Stored(_)) => stored += 1,
                failure => report.last_failure = format!("{failure:?}"),
            }
        }
        report.failed_puts += count as u64 - stored;
        report.slowest = report.slowest.max(sent.elapsed());
    };
    let batches = stream::iter(puts).chunks(BATCH_KEYS as usize).enumerate();
    cluster.block_on(batches.for_each_concurrent(BATCH_CONCURRENCY, send));
    report.take()
}

/// Runs `clients` closed loops of `request` for `duration`, and returns the number of successful
/// requests per second. `request` receives a random number.
pub(crate) fn measure_rate(
    cluster: &Cluster,
    clients: u64,
    duration: Duration,
    request: impl AsyncFn(u64) -> bool,
) -> f64 {
    let (began, request) = (Instant::now(), &request);
    let client = |_| async move {
        let (mut rng, mut succeeded) = (Rng::new(began.elapsed().as_nanos() as u64), 0);
        while began.elapsed() < duration {
            succeeded += u64::from(request(rng.next_u64()).await);
        }
        succeeded
    };
    let succeeded: u64 = cluster.block_on(join_all((0..clients).map(client))).into_iter().sum();
    succeeded as f64 / began.elapsed().as_secs_f64()
}

/// Drops the files of `nodes` from the operating system's cache.
pub(crate) fn evict(nodes: &[Node]) {
    for _file in open_store_files(nodes, "") {
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(_file, 0, None, rustix::fs::Advice::DontNeed).expect("fadvise failed");
    }
}

/// Restarts all nodes after applying `configure` to each.
pub(crate) fn restart(cluster: &mut Cluster, configure: impl Fn(&mut Node)) {
    for node in &mut cluster.nodes {
        assert!(node.stop().success());
        configure(node);
    }
    start_all(&mut cluster.nodes);
    let names = Vec::from_iter(cluster.nodes.iter().map(|node| &*node.name));
    (0..names.len()).for_each(|position| cluster.wait_until_up(position, &names));
}

/// Gives a node 1/32 of the default memory, so that its data behaves as if it were 32 times as
/// large.
pub(crate) fn scale_down(node: &mut Node) {
    node.cache_mib = 8;
    node.env.push(("KVD_WRITE_BUFFER_MIB", "1".into()));
}
