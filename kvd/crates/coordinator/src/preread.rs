//! Read-before-write: the read that a coordinator performs when the result of a write depends on
//! the state of the other replicas.

use super::get::{self, ReadRequirement};
use super::write::{Origin, ValidatedWrite};
use bytes::Bytes;
use futures_util::FutureExt;
use kvd_cluster::node::Node;
use kvd_core::id::Uid;
use kvd_core::placement::layout::Mode;
use kvd_core::placement::preference::{ReplicaSets, compute_replica_sets};
use kvd_core::placement::region::Consistency;
use kvd_core::version::object::{Object, ReadCoverage, ReplicaRead, WriteAction};
use kvd_net::errors::{self, Failure};
use kvd_net::listener::read_memory::{self, ReadLease, UNRESERVED_BYTES_MAX};
use kvd_runtime::clock;
use proto::v1::{self, ErrorCode, GetRequest};
use std::sync::Arc;
use std::time::Duration;

/// Default timeout of a best-effort read-before-write, excluding the round-trip time. It is short,
/// so that a frozen replica delays a put or delete only briefly.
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
    requirement: ReadRequirement,
    /// Overrides the default timeout.
    timeout: Option<Duration>,
}

/// The largest read quorums that the reachable replicas of a key can meet.
struct ReachableReplicas {
    /// The quorum at the write's own consistency level.
    local: u8,
    /// The quorum at `each`, if the keyspace is regional.
    in_each_region: Option<u8>,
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
        let time = self.half_of_remaining_time();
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
        let requirement = match self.mode {
            Mode::Strict => ReadRequirement::Quorum,
            // A value that a put misses remains as a sibling, which the next get reports.
            _ if self.is_put() => ReadRequirement::Optional,
            _ => ReadRequirement::QuorumOrVersion,
        };

        let started = clock::now();
        let read = || get::read_context(node, &get, requirement, started);
        let context = node.admission.reads.lease().run(started + time, read).await;
        context.map_err(errors::read_before_write_failed)
    }

    /// Reads the values that a blind delete must remove. This replica may have missed an acknowledged
    /// put, and a tombstone that covered only its own copy would leave that value readable.
    pub(super) async fn read_values_to_delete(
        &mut self,
        node: &Arc<Node>,
        lease: &ReadLease,
        origin: Origin,
    ) -> Result<(), Failure> {
        // A delete cannot set R, so a lower W relaxes its read quorum as well.
        let default_w = self.cluster.keyspace(&self.keyspace)?.w;
        let lowers_w = self.w.is_some_and(|w| w < default_w);
        let requirement = if self.mode == Mode::Strict && !lowers_w {
            ReadRequirement::Quorum
        } else {
            ReadRequirement::QuorumOrVersion
        };

        // A forwarded blind delete expires quickly, so its read has the shorter default timeout.
        let timeout = (origin == Origin::Client).then(|| self.half_of_remaining_time());
        let is_each = self.needs_each_region();
        let options = ReadOptions { is_each, requirement, timeout, ..ReadOptions::default() };

        match self.read_into_intent(node, lease, options).await {
            // No version is left to supersede, and the tombstone replaces the corrupt copies.
            Err(failure) if failure.code() == ErrorCode::KeyLost => Ok(()),
            result => result,
        }
    }

    /// Reads the key from a read quorum before the write. If the quorum is not met, touch requests
    /// and strict-mode increments fail. Other writes proceed. Blind deletes use
    /// [`Self::read_values_to_delete`] instead.
    pub(super) async fn read_from_quorum(
        &mut self,
        node: &Arc<Node>,
        lease: &ReadLease,
    ) -> Result<(), Failure> {
        let requirement = match (self.intent.action, self.mode) {
            (WriteAction::Touch, _) | (WriteAction::Add(_), Mode::Strict) => {
                ReadRequirement::Quorum
            }
            (WriteAction::Write | WriteAction::Add(_), _) => ReadRequirement::Optional,
        };
        let keyspace = self.cluster.keyspace(&self.keyspace)?;
        let majority = self.w.filter(|_| self.intent.action == WriteAction::Touch);
        let r = majority.map(|majority| majority.max(keyspace.r).min(self.quorum.n));
        // An increment needs no other region, because it sees every earlier increment at `each`.
        let is_each =
            self.consistency == Consistency::Each && self.intent.action == WriteAction::Touch;
        let options =
            ReadOptions { r, durable_on: majority, is_each, requirement, ..ReadOptions::default() };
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
        let reachable = self.count_reachable(node, replica_sets)?;
        let options = ReadOptions { r: Some(reachable.local), ..ReadOptions::default() };
        self.read_into_intent(node, lease, options).await?;
        if let Some(r) = reachable.in_each_region.filter(|r| *r > 0)
            && self.intent.needs_wider_read(clock::now_ms())
        {
            let options = ReadOptions { r: Some(r), is_each: true, ..ReadOptions::default() };
            self.read_into_intent(node, lease, options).await?;
        }
        Ok(())
    }

    /// Waits for a read that overlaps every write quorum, so that a repeated put can be deduplicated.
    /// If the read fails, so does a put that relies on strict, overlapping quorums. In all other
    /// cases, the value is stored again.
    pub(super) async fn read_overlapping_quorum(
        &mut self,
        node: &Arc<Node>,
        lease: &ReadLease,
        replica_sets: &ReplicaSets,
    ) -> Result<(), Failure> {
        self.intent.can_read_quorum = false;
        let keyspace = self.cluster.keyspace(&self.keyspace)?;
        let options = ReadOptions { is_each: true, ..ReadOptions::default() };
        if keyspace.guarantees_overlap(self.mode, &self.consistency) {
            let timeout = Some(self.half_of_remaining_time());
            let options = ReadOptions { requirement: ReadRequirement::Quorum, timeout, ..options };
            let read = self.read_into_intent(node, lease, options).await;
            return read.map_err(errors::repeated_put_unconfirmed);
        }
        let (r, reachable) = (keyspace.overlapping_r(), self.count_reachable(node, replica_sets)?);
        // The write needs the other half of the timeout to replace frozen replicas with fallbacks.
        let halfway = self.started + (self.deadline - self.started) / 2;
        let timeout = halfway.saturating_duration_since(clock::now());
        if r > reachable.in_each_region.unwrap_or(reachable.local) || timeout.is_zero() {
            return Ok(());
        }
        let options = ReadOptions { r: Some(r), timeout: Some(timeout), ..options };
        self.read_into_intent(node, lease, options).await
    }

    fn count_reachable(
        &self,
        node: &Node,
        replica_sets: &ReplicaSets,
    ) -> Result<ReachableReplicas, Failure> {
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
        Ok(ReachableReplicas {
            local: reachable(&replica_sets.read).clamp(1, self.quorum.n),
            in_each_region: keyspace.is_regional().then_some(each_r),
        })
    }

    fn half_of_remaining_time(&self) -> Duration {
        self.deadline.saturating_duration_since(clock::now()) / 2
    }

    /// Returns the timeout of a read-before-write, which leaves half of the remaining time for the write.
    fn default_read_timeout(&self) -> Duration {
        let half = self.half_of_remaining_time();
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
        ReadOptions { r, durable_on, is_each, requirement, timeout }: ReadOptions,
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
        let read = || get::read_before_write(node, &request, durable_on, requirement, started);
        let read = match lease.run(started + timeout, read).await {
            Ok(read) => read,
            // An increment must not restart a counter whose value is unreadable.
            Err(failure)
                if self.intent.action != WriteAction::Write
                    && matches!(failure.code(), ErrorCode::KeyLost | ErrorCode::RecordBad) =>
            {
                return Err(errors::read_before_write_failed(failure));
            }
            Err(failure) if requirement != ReadRequirement::Optional => {
                return Err(errors::read_before_write_failed(failure));
            }
            Err(_) => ReplicaRead { merged: Object::default(), coverage: ReadCoverage::Partial },
        };
        // The coordinator's own copy may be missing from the read, and must not keep a value alive alone.
        if durable_on.is_some() && !read.merged.has_value(clock::now_ms()) {
            return Err(errors::touch_requires_one_value(self.key.bytes(), 0));
        }
        self.intent.add_read(read);
        Ok(())
    }
}
