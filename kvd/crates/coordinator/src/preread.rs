//! Read-before-write: the read that a coordinator performs when the result of a write depends on
//! the state of the other replicas.

use super::get;
use super::write::ValidatedWrite;
use bytes::Bytes;
use futures_util::FutureExt;
use kvd_cluster::node::Node;
use kvd_core::id::Uid;
use kvd_core::placement::layout::Mode;
use kvd_core::placement::preference::{ReplicaSets, compute_replica_sets};
use kvd_core::placement::region::Consistency;
use kvd_core::version::object::{EXPIRED_KEPT, Object, ReadCoverage, ReplicaRead, WriteAction};
use kvd_net::errors::{self, Failure};
use kvd_net::listener::read_memory::{self, ReadLease, UNRESERVED_BYTES_MAX};
use kvd_runtime::clock;
use proto::v1::{self, GetRequest};
use std::sync::Arc;
use std::time::Duration;

/// Maximum time that a put or delete waits for a best-effort read-before-write, so that a frozen
/// replica delays it only briefly.
const OPTIONAL_READ_TIMEOUT: Duration = Duration::from_millis(500);

/// The options of a read-before-write. The default is a best-effort read of one region's quorum.
#[derive(Default)]
struct ReadOptions {
    r: Option<u8>,
    /// The number of replicas on which the result is persisted before it is used. If set, fallback
    /// nodes do not count toward the quorum.
    durable_on: Option<u8>,
    /// Whether the read extends to every region.
    is_each: bool,
    /// Whether the write fails if the read does.
    is_required: bool,
    /// Overrides the default timeout.
    timeout: Option<Duration>,
}

impl ValidatedWrite {
    /// Returns the size of the key's stored values, if they are large and the write may keep them as
    /// siblings. Even a small write then loads and replicates all of them.
    pub(super) fn large_sibling_bytes(&self, node: &Node) -> Option<usize> {
        let bytes = self.intent.record.rank.is_none().then(|| node.store.record_size(&self.key));
        bytes.filter(|bytes| *bytes > UNRESERVED_BYTES_MAX)
    }

    /// Waits until `lease` covers the siblings that the write may load.
    pub(super) async fn reserve_siblings(
        &self,
        node: &Node,
        lease: &ReadLease,
    ) -> Result<(), Failure> {
        let Some(bytes) = self.large_sibling_bytes(node) else { return Ok(()) };
        Box::pin(lease.run(self.deadline, || read_memory::cover_object(bytes).map(Ok))).await
    }

    /// Reads the causal context of the key's current values. The read may use at most half of the
    /// time left until the request's deadline.
    pub(super) async fn read_current_context(
        &self,
        node: &Arc<Node>,
    ) -> Result<Option<Bytes>, Failure> {
        let time = self.deadline.saturating_duration_since(clock::now()) / 2;
        let is_each_delete = !self.is_put() && self.needs_each_region();
        let get = GetRequest {
            keyspace: self.keyspace.clone(),
            key: self.key.bytes().clone(),
            timeout_ms: time.as_millis().max(1) as u32,
            // A local read sees every earlier write at `each`, and saves a put a round trip. A
            // delete must not succeed at `each` while another region still has a value.
            consistency: if is_each_delete { v1::Consistency::Each.into() } else { 0 },
            region: self.region.clone(),
            ..Default::default()
        };
        let started = clock::now();
        let read = || get::read_context(node, &get, self.mode, started);
        let context = node.admission.reads.lease().run(started + time, read).await;
        context.map_err(errors::read_before_write_failed)
    }

    /// Reads the key from a read quorum before the write. If the quorum is not met, touch requests
    /// and strict-mode increments fail. All other writes proceed.
    pub(super) async fn read_from_quorum(
        &mut self,
        node: &Arc<Node>,
        lease: &ReadLease,
    ) -> Result<(), Failure> {
        let is_required = match self.intent.action {
            WriteAction::Write => false,
            WriteAction::Add(_) => self.mode == Mode::Strict,
            WriteAction::Touch => true,
        };
        let keyspace = self.cluster.keyspace(&self.keyspace)?;
        let majority = self.w.filter(|_| self.intent.action == WriteAction::Touch);
        let r = majority.map(|majority| majority.max(keyspace.r).min(self.quorum.n));
        // An increment needs no other region, because it sees every earlier increment at `each`.
        let is_each =
            self.consistency == Consistency::Each && self.intent.action == WriteAction::Touch;
        let options =
            ReadOptions { r, durable_on: majority, is_each, is_required, ..ReadOptions::default() };
        self.read_into_intent(node, lease, options).await
    }

    /// Reads the key from every reachable replica. Another replica may have extended the TTL of a
    /// value that has expired locally, or deleted the value that a put repeats.
    pub(super) async fn read_from_reachable_replicas(
        &mut self,
        node: &Arc<Node>,
        lease: &ReadLease,
        replica_sets: &ReplicaSets,
    ) -> Result<(), Failure> {
        let reachable = |replicas: &[Uid]| {
            replicas.iter().filter(|uid| **uid == node.uid || self.is_reachable(**uid)).count()
                as u8
        };
        let (history, keyspace) = (&self.cluster.history, self.cluster.keyspace(&self.keyspace)?);
        let everywhere = compute_replica_sets(history, keyspace.id(), self.key.token(), None);
        let regions = everywhere.map(|it| it.read_by_region).unwrap_or_default();
        // A region with fewer replicas than R reads all of them, so only incomplete regions lower
        // R.
        let incomplete =
            regions.iter().filter(|it| usize::from(reachable(&it.members)) < it.members.len());
        let each_r =
            incomplete.map(|it| reachable(&it.members)).min().unwrap_or(keyspace.quorum_n());
        let can_read_each = keyspace.is_regional() && each_r > 0;
        let r = reachable(&replica_sets.read).clamp(1, self.quorum.n);
        let overlapping_r = keyspace.quorum_n().saturating_sub(keyspace.w) + 1;
        let can_overlap_writes = overlapping_r <= if keyspace.is_regional() { each_r } else { r };
        let options = ReadOptions { r: Some(r), ..ReadOptions::default() };
        self.read_into_intent(node, lease, options).await?;
        if can_read_each && self.needs_wider_read() {
            let options = ReadOptions { r: Some(each_r), is_each: true, ..ReadOptions::default() };
            self.read_into_intent(node, lease, options).await?;
        }
        // Unless the read overlaps every write quorum, a repeated put stores its value again, which
        // changes its version and expiry. Replicas that are merely slow must not cause that.
        let is_unverified = self.is_put() && self.is_repeated() && self.needs_wider_read();
        let halfway = self.started + (self.deadline - self.started) / 2;
        if is_unverified && can_overlap_writes && clock::now() < halfway {
            let options = ReadOptions {
                r: Some(overlapping_r),
                is_each: true,
                timeout: Some(halfway - clock::now()),
                ..ReadOptions::default()
            };
            self.read_into_intent(node, lease, options).await?;
        }
        Ok(())
    }

    /// Returns whether more replicas must be read to remove expired values, or to deduplicate a put by
    /// its request ID. That can be slow, so it waits until several expired values have accumulated.
    pub(super) fn needs_wider_read(&self) -> bool {
        let Some(ReplicaRead { merged, coverage }) = self.intent.read.as_deref() else {
            return false;
        };
        self.intent.action == WriteAction::Write
            && *coverage == ReadCoverage::Partial
            && (self.is_repeated()
                || merged.metadata().has_holes()
                || merged.expired_siblings(clock::now_ms()).len() > EXPIRED_KEPT)
    }

    /// Returns whether the read found the write's request ID. An attempt that is marked as a retry is
    /// deduplicated by its write ID instead.
    fn is_repeated(&self) -> bool {
        let Some(ReplicaRead { merged, .. }) = self.intent.read.as_deref() else { return false };
        !self.intent.is_retry
            && merged.siblings().values().any(|it| it.request == self.intent.record.request)
    }

    /// Returns the timeout of a read-before-write, which leaves half of the remaining time for the write.
    fn default_read_timeout(&self) -> Duration {
        let half = self.deadline.saturating_duration_since(clock::now()) / 2;
        if self.intent.action == WriteAction::Write {
            half.min(OPTIONAL_READ_TIMEOUT + self.cluster.links.longest_round_trip())
        } else {
            half
        }
    }

    /// Reads the key and attaches the result to the pending write.
    async fn read_into_intent(
        &mut self,
        node: &Arc<Node>,
        lease: &ReadLease,
        ReadOptions { r, durable_on, is_each, is_required, timeout }: ReadOptions,
    ) -> Result<(), Failure> {
        let timeout = timeout.unwrap_or_else(|| self.default_read_timeout());
        let is_each = is_each && self.cluster.keyspace(&self.keyspace)?.is_regional();
        let request = GetRequest {
            keyspace: self.keyspace.clone(),
            key: self.key.bytes().clone(),
            r: r.map(u32::from),
            consistency: if is_each { v1::Consistency::Each.into() } else { 0 },
            region: self.region.clone(),
            timeout_ms: timeout.as_millis().max(1) as u32,
            ..GetRequest::default()
        };
        let started = clock::now();
        let read = || get::read_before_write(node, &request, durable_on, is_required, started);
        let mut read = match lease.run(started + timeout, read).await {
            Ok(read) => read,
            Err(failure) if is_required => return Err(errors::read_before_write_failed(failure)),
            Err(_) => ReplicaRead { merged: Object::default(), coverage: ReadCoverage::Partial },
        };
        // The coordinator's own copy may be missing from the read, and must not keep a value alive alone.
        if durable_on.is_some() && !read.merged.has_value(clock::now_ms()) {
            return Err(errors::touch_requires_one_value(self.key.bytes(), 0));
        }
        // An earlier read may have received a response that this one missed.
        if let Some(earlier) = &self.intent.read {
            read.merged.merge(&earlier.merged);
        }
        self.intent.read = Some(Box::new(read));
        Ok(())
    }
}
