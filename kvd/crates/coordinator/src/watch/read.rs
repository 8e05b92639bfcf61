//! Reads the current state of watched keys. These reads are ordinary quorum or linearizable reads,
//! but they bypass admission control and request statistics.

use crate::scan::{GroupPageRequest, ScanExecutor, read_group_page};
use crate::{get, register, response, value};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use kvd_cluster::node::{Cluster, Locality, Node, compute_deadline};
use kvd_cluster::proposer::synchronize_key;
use kvd_cluster::replica::corrupt::read_with_repair;
use kvd_cluster::replica::{ReplicaTarget, write_to_replicas};
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::paxos::Register;
use kvd_core::placement::preference::{self, ReplicaSets};
use kvd_core::quorum::scan::MergedPage;
use kvd_core::version::object::{ContextScope, Object};
use kvd_core::watch::{KeyState, StateHash, Target};
use kvd_net::errors::{self, Failure};
use kvd_net::listener::read_memory::{self, ReplySpace};
use kvd_runtime::clock;
use prost::Message;
use proto::v1::{GetRequest, ScanItem};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The maximum number of keys in one page of a listing.
const LISTED_KEYS_MAX: usize = 256;

/// The maximum size of a reply with more than one key. gRPC clients accept up to 4 MiB by default.
pub(super) const REPLY_BYTES_MAX: usize = 3 * 1024 * 1024;

/// The maximum number of concurrent key reads for one reply.
pub(super) const CONCURRENT_KEYS_MAX: usize = 16;

/// The time for which a read waits for a write in flight to reach a quorum, in addition to four
/// network round trips. After that, the read completes the write itself.
const IN_FLIGHT_WAIT: Duration = Duration::from_millis(100);

/// The interval between reads during [`IN_FLIGHT_WAIT`], unless a notification arrives.
const IN_FLIGHT_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The result of reading one key.
#[derive(Debug)]
pub(super) struct Reading {
    pub(super) state: KeyState,
    pub(super) item: ScanItem,
    /// The encoded size of `item`.
    pub(super) bytes: usize,
}

/// One page of a group listing, including its deleted and expired keys.
#[derive(Debug)]
pub(super) struct Listing {
    pub(super) readings: Vec<Arc<Reading>>,
    /// The last key that the page covers, or `None` at the end of the group.
    pub(super) through: Option<Bytes>,
    /// The replicas whose copies the page covers.
    pub(super) covered: Vec<Uid>,
}

/// A target and the options for reading it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Source {
    pub(super) target: Target,
    pub(super) keyspace: String,
    pub(super) consistency: i32,
    pub(super) region: String,
}

impl Source {
    /// Fails if the keyspace was truncated or deleted, so that its name no longer refers to the target.
    pub(super) fn check_keyspace(&self, cluster: &Cluster) -> Result<(), Failure> {
        match cluster.keyspace(&self.keyspace)?.id() == self.target.key.keyspace() {
            true => Ok(()),
            false => Err(errors::keyspace_dropped()),
        }
    }

    pub(super) fn replica_sets(&self, cluster: &Cluster) -> Result<ReplicaSets, Failure> {
        self.check_keyspace(cluster)?;
        let keyspace = cluster.keyspace(&self.keyspace)?;
        let consistency =
            cluster.resolve_consistency(keyspace, Locality::new(self.consistency, &self.region))?;
        let token = self.target.key.token();
        preference::compute_replica_sets_at(
            &cluster.history,
            keyspace.id(),
            token,
            None,
            &consistency,
        )
        .ok_or_else(errors::keyspace_dropped)
    }

    fn timeout_ms(&self, cluster: &Cluster) -> u32 {
        cluster.resolve_timeout_ms(&self.keyspace, Locality::new(self.consistency, &self.region), 0)
    }
}

/// A reader for the keys of one target.
pub(super) struct Reader<'a, S> {
    pub(super) node: &'a Arc<Node>,
    pub(super) source: &'a Source,
    /// A channel that changes whenever a replica notifies this node about the target.
    pub(super) notifications: &'a watch::Sender<S>,
}

impl<S> Reader<'_, S> {
    /// Runs the read of the key at `index` in a reply within the node's memory budget. Returns `None`
    /// if the key must be left for the next reply.
    pub(super) async fn run_within<F: Future<Output = Result<Reading, Failure>>>(
        &self,
        space: &ReplySpace,
        index: usize,
        read: impl Fn() -> F,
    ) -> Result<Option<Reading>, Failure> {
        let lease = self.node.admission.reads.lease_in_reply(space, index);
        match lease.run(self.deadline(&*self.node.cluster()?), read).await {
            Err(_) if lease.is_deferred() => Ok(None),
            result => result.map(Some),
        }
    }

    /// Reads a key. The result is at least as new as the copies on `reporters`.
    pub(super) async fn read_key(
        &self,
        key: Bytes,
        reporters: Vec<Uid>,
    ) -> Result<Reading, Failure> {
        let (cluster, key) = (self.node.cluster()?, self.parse_key(&key)?);
        let (until, notified) = (self.deadline(&cluster), self.notifications.subscribe());
        let mut copies = Vec::new();
        for replica in &reporters {
            let from = ReplicaTarget::request(*replica);
            copies.push(read_with_repair(self.node, &cluster, from, &key, None, until));
        }
        let (object, copies) = tokio::join!(self.read_quorum(&cluster, &key), join_all(copies));
        let (object, mut reported) = (object?, Object::default());
        for (replica, copy) in reporters.iter().zip(copies) {
            match copy {
                Ok(copy) => _ = reported.merge(&copy.object),
                Err(error) if error.is_corrupt_copy() => {} // its repair is reported as a change
                Err(error) => {
                    return Err(errors::node_unreachable(
                        &cluster.name_of(*replica),
                        &error.describe(),
                    ));
                }
            }
        }
        let object = self.wait_until_covered(&cluster, &key, object, notified, &reported).await?;
        self.build_reading(&cluster, key, object).await
    }

    /// Reads the page of the group that follows the key `after`.
    pub(super) async fn list(
        &self,
        scans: &Arc<ScanExecutor>,
        after: &Bytes,
    ) -> Result<Listing, Failure> {
        let cluster = self.node.cluster()?;
        let sets = self.source.replica_sets(&cluster)?;
        let mode = cluster.keyspace(&self.source.keyspace)?.mode;
        let request =
            GroupPageRequest { prefix: &self.source.target.key, after, limit: LISTED_KEYS_MAX };
        let (mut merged, covered) =
            read_group_page(scans, &cluster, &sets, mode, request, self.deadline(&cluster)).await?;
        let keyspace = self.source.target.key.keyspace();
        if keyspace.is_linearizable() {
            merged.mark_expired_leases(keyspace, clock::now_ms());
        }
        let MergedPage { page, divergent } = merged;
        let mut through = page.through.map(|(_, key)| key);
        let (cluster, space) = (&cluster, ReplySpace::new(REPLY_BYTES_MAX));
        let mut reads = Vec::with_capacity(page.entries.len());
        for (index, entry) in page.entries.into_iter().enumerate() {
            let is_divergent = divergent.contains(&entry.0);
            let read = move || Box::pin(self.resolve_entry(cluster, entry.clone(), is_divergent));
            reads.push(self.run_within(&space, index, read));
        }
        let mut resolved = stream::iter(reads).buffered(CONCURRENT_KEYS_MAX);
        let (mut readings, mut bytes) = (Vec::<Arc<Reading>>::new(), 0);
        while let Some(reading) = resolved.next().await.transpose()? {
            let fits = |it: &Reading| bytes + it.bytes <= REPLY_BYTES_MAX || readings.is_empty();
            let Some(reading) = reading.filter(fits) else {
                through = readings.last().map(|last| last.state.key.clone());
                break;
            };
            bytes += reading.bytes;
            readings.push(Arc::new(reading));
        }
        Ok(Listing { readings, through, covered })
    }

    async fn resolve_entry(
        &self,
        cluster: &Arc<Cluster>,
        (key, mut object): (Bytes, Object),
        is_divergent: bool,
    ) -> Result<Reading, Failure> {
        let key = self.parse_key(&key)?;
        if is_divergent {
            let notified = self.notifications.subscribe();
            let first = self.read_quorum(cluster, &key).await?;
            object =
                Box::pin(self.wait_until_covered(cluster, &key, first, notified, &object)).await?;
        }
        self.build_reading(cluster, key, object).await
    }

    fn parse_key(&self, key: &[u8]) -> Result<Key, Failure> {
        let key = Key::new(self.source.target.key.keyspace(), Bytes::copy_from_slice(key));
        key.map_err(|error| errors::invalid_key(&error))
    }

    fn deadline(&self, cluster: &Cluster) -> Instant {
        compute_deadline(clock::now(), self.source.timeout_ms(cluster))
    }

    async fn read_quorum(&self, cluster: &Cluster, key: &Key) -> Result<Object, Failure> {
        let request = GetRequest {
            keyspace: self.source.keyspace.clone(),
            key: key.bytes().clone(),
            timeout_ms: self.source.timeout_ms(cluster),
            consistency: self.source.consistency,
            region: self.source.region.clone(),
            ..GetRequest::default()
        };
        let object = Box::pin(get::read_merged(self.node, &request, clock::now())).await?;
        self.source.check_keyspace(&*self.node.cluster()?)?;
        Ok(object)
    }

    /// Repeats a read until its result covers the copy `reported`. That copy is never returned on its
    /// own, because it may be a write that reaches no other replica or a proposal that is not decided.
    async fn wait_until_covered(
        &self,
        cluster: &Cluster,
        key: &Key,
        mut object: Object,
        mut notified: watch::Receiver<S>,
        reported: &Object,
    ) -> Result<Object, Failure> {
        let mut repair_at = None;
        while !covers(key, &object, reported) {
            let round_trip =
                cluster.longest_round_trip(&self.source.replica_sets(cluster)?.primaries);
            if clock::now()
                >= *repair_at.get_or_insert(clock::now() + IN_FLIGHT_WAIT + 4 * round_trip)
            {
                return Box::pin(self.complete_write(cluster, key, reported)).await;
            }
            let _ = tokio::time::timeout(IN_FLIGHT_POLL_INTERVAL, notified.changed()).await;
            object = self.read_quorum(cluster, key).await?;
        }
        Ok(object)
    }

    /// Repairs the replicas that lack the copy `reported`, and returns the resulting state.
    async fn complete_write(
        &self,
        cluster: &Cluster,
        key: &Key,
        reported: &Object,
    ) -> Result<Object, Failure> {
        let until = self.deadline(cluster);
        if key.keyspace().is_linearizable() {
            synchronize_key(self.node, key, until).await?;
            return self.read_quorum(cluster, key).await;
        }
        // As with read repair, anti-entropy covers the replicas for which this fails.
        let _ = write_to_replicas(self.node, cluster, key, reported, until).await;
        let mut object = self.read_quorum(cluster, key).await?;
        object.merge(reported);
        Ok(object)
    }

    async fn build_reading(
        &self,
        cluster: &Arc<Cluster>,
        key: Key,
        object: Object,
    ) -> Result<Reading, Failure> {
        let (node, deadline, cluster) =
            (Arc::clone(self.node), self.deadline(cluster), Arc::clone(cluster));
        let bytes = object.uncompressed_len();
        read_memory::cover_object(bytes).await;
        let build = move || match key.keyspace().is_linearizable() {
            true => describe_register(&cluster, &key, &Register::from_object(object)),
            false => describe_object(&node, &cluster, &key, &object),
        };
        value::run_or_offload(deadline, bytes, build).await?
    }
}

/// Returns whether `object` reflects every write in `copy`.
fn covers(key: &Key, object: &Object, copy: &Object) -> bool {
    match key.keyspace().is_linearizable() {
        true => {
            let [object, copy] = [object, copy].map(|it| Register::from_object(it.clone()));
            object.is_up_to_date_with(&copy) || object.version() == copy.version()
        }
        false => copy.clock().is_empty() || !object.clone().merge(copy),
    }
}

fn describe_register(
    cluster: &Cluster,
    key: &Key,
    register: &Register,
) -> Result<Reading, Failure> {
    let context = cluster.sealer.seal(key, &register.context()).into();
    let mut item = ScanItem { key: key.bytes().clone(), siblings: Vec::new(), context };
    let mut hash = StateHash::ABSENT;
    if let (Some(mut sibling), Some(record), Some(version)) =
        (register::build_sibling(cluster, key, register), register.value(), register.version())
    {
        sibling.value = value::decode_verified(key, record)?;
        hash = hash.with_value(version, record.checksum, 0);
        item.siblings.push(sibling);
    }
    // A lease ends with a write, so it needs no timer.
    let state = KeyState { key: item.key.clone(), hash, expires_at_ms: None, expired_at_ms: None };
    Ok(Reading { state, bytes: item.encoded_len(), item })
}

fn describe_object(
    node: &Node,
    cluster: &Cluster,
    key: &Key,
    object: &Object,
) -> Result<Reading, Failure> {
    let now_ms = clock::now_ms();
    let context =
        cluster.sealer.seal_context(key, &object.context(ContextScope::VisibleAt(now_ms)));
    let mut item = ScanItem { key: key.bytes().clone(), siblings: Vec::new(), context };
    let mut hash = StateHash::ABSENT;
    let visible = response::collect_visible_values(key, object, now_ms);
    for it in &visible {
        let (dot, record) = (it.dot, &it.record);
        hash = hash.with_value(dot, record.checksum, record.expires_at_ms.unwrap_or(0));
        let value = value::decode_verified(key, record)?;
        item.siblings.push(response::build_sibling(node, &cluster.sealer, key, it, value));
    }
    let expires_at_ms = visible.iter().filter_map(|it| it.record.expires_at_ms).min();
    let stored =
        object.visible_values(0, |_| 0).into_iter().filter_map(|it| it.record.expires_at_ms);
    let expired_at_ms = stored.filter(|at_ms| *at_ms <= now_ms).max();
    let state = KeyState { key: item.key.clone(), hash, expires_at_ms, expired_at_ms };
    Ok(Reading { state, bytes: item.encoded_len(), item })
}
