//! Client write operations, and the logic that applies them to the coordinator's stored object.

use super::encoding::SIBLING_BYTES;
use super::receipts::{OtherAttempts, RETRIED_MAX};
use super::{
    CausalContext, ContextScope, LocalActor, OBJECT_BYTES_MAX, Object, Rank, Record, SIBLINGS_MAX,
    SkewRepair,
};
use crate::id::Incarnation;
use crate::version::hlc::{Counter, HybridClock};
use crate::version::vector::{Actor, Clock, Dot};
use std::collections::BTreeSet;

/// The maximum number of expired values that a write keeps if its preceding read did not reach all
/// replicas. A replica that did not respond may hold a touch that extends their TTL. Beyond the
/// limit, the newest expired values are replaced with holes.
pub const EXPIRED_KEPT: usize = 16;

/// A client write (put, delete, increment or touch) for the coordinator to apply.
#[derive(Clone, Debug)]
pub struct WriteIntent {
    /// The kind of write.
    pub action: WriteAction,
    /// The client's causal context. For a delete, `None` supersedes every version that the
    /// coordinator stores or has read.
    pub context: Option<CausalContext>,
    /// The value or tombstone to write. Increments and touches use only the record's request ID and
    /// expiry time.
    pub record: Record,
    /// Set if the write may correct the effects of a clock that was ahead.
    pub skew_repair: Option<SkewRepair>,
    /// The result of reading the key's replicas before this write, if the coordinator performed
    /// such a read.
    pub read: Option<Box<ReplicaRead>>,
    /// Whether the coordinator can still attempt a quorum read. If it cannot, a repeated put with a
    /// partial read is stored again.
    pub can_read_quorum: bool,
    /// Whether an earlier attempt of the put that the record's tag identifies may have been applied.
    pub is_retry: bool,
    /// Whether the same attempt was already forwarded to a coordinator that may have applied it.
    pub is_duplicate: bool,
    /// Whether every member of the cluster supports the marking of a counter's initial value.
    pub marks_initial_value: bool,
}

/// The kind of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteAction {
    /// A put or a delete.
    Write,
    /// A counter increment by the given amount.
    Add(i64),
    /// An update of the value's expiry time.
    Touch,
}

/// The result of reading a key's replicas before a write.
#[derive(Clone, Debug)]
pub struct ReplicaRead {
    /// The object obtained by merging the replicas' responses.
    pub merged: Object,
    /// The completeness of the read, which determines whether it includes every touch (TTL update).
    pub coverage: ReadCoverage,
}

/// The completeness of the replica read that precedes a write. It determines which touches (TTL
/// updates) the read is guaranteed to include, and whether a repeated put can be deduplicated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadCoverage {
    /// Every replica responded. The read includes all touches (TTL updates), because every touch is
    /// coordinated by a replica.
    All,
    /// More than N - W replicas responded. The read includes every touch (TTL update) that was
    /// acknowledged by W replicas.
    Quorum,
    /// Too few replicas responded to guarantee that the read includes every acknowledged touch (TTL
    /// update).
    Partial,
}

impl WriteIntent {
    /// Creates a put or delete.
    pub fn new(context: Option<Clock>, record: Record) -> Self {
        let context = context.map(CausalContext::from);
        let action = WriteAction::Write;
        Self {
            action,
            context,
            record,
            skew_repair: None,
            read: None,
            can_read_quorum: false,
            is_retry: false,
            is_duplicate: false,
            marks_initial_value: false,
        }
    }

    /// Returns whether this write always requires the coordinator to read the replicas first,
    /// regardless of the contents of its local copy.
    pub fn needs_replica_read(&self) -> bool {
        let is_abridged = self.context.as_ref().is_some_and(CausalContext::is_abridged);
        self.action != WriteAction::Write
            || self.record.is_later_attempt()
            || (is_abridged && self.record.rank.is_none())
    }

    /// Returns whether more replicas must be read to remove expired values, or to deduplicate a put by
    /// its request ID. A wider read can be slow, so a few expired values do not trigger one.
    pub fn needs_wider_read(&self, now_ms: u64) -> bool {
        let Some(ReplicaRead { merged, .. }) = self.read.as_deref() else { return false };
        // An attempt that is marked as a retry is deduplicated by its write ID instead.
        let is_repeated =
            !self.is_retry && merged.siblings.values().any(|it| it.request == self.record.request);
        self.action == WriteAction::Write
            && self.has_partial_read()
            && (is_repeated
                || merged.metadata.has_holes()
                || merged.expired_siblings(now_ms).len() > EXPIRED_KEPT)
    }

    /// Attaches the result of a read. It is merged with the previous read, which may have received a
    /// response that this one missed.
    pub fn add_read(&mut self, mut read: ReplicaRead) {
        if let Some(previous) = &self.read {
            read.merged.merge(&previous.merged);
        }
        self.read = Some(Box::new(read));
    }

    fn has_partial_read(&self) -> bool {
        self.read.as_ref().is_some_and(|it| it.coverage == ReadCoverage::Partial)
    }

    /// Returns the approximate memory use of the write, in bytes.
    pub fn size(&self) -> usize {
        let value = self.record.value.as_ref().map_or(0, |value| value.stored_bytes().len());
        value + self.read.as_ref().map_or(0, |read| read.merged.encoded_len())
    }

    /// Returns the object to which the write is applied. This is the coordinator's stored object,
    /// `local`, merged with any objects read from the replicas.
    pub(super) fn base_object(&self, local: Option<Object>) -> Object {
        let mut object = local.unwrap_or_default();
        if let Some(read) = &self.read {
            object.merge(&read.merged);
        }
        object
    }
}

/// The node state, time and randomness needed to generate a dot.
#[derive(Debug)]
pub struct DotSource<'a> {
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// The node's hybrid logical clock.
    pub clock: &'a mut HybridClock,
    /// The current wall-clock time, in Unix milliseconds.
    pub now_ms: u64,
    /// A random actor ID, which is used if the key needs a new actor.
    pub fresh_actor: Actor,
}

/// The result of applying a client write at its coordinator.
#[derive(Debug)]
pub struct AppliedWrite {
    /// The updated object, to be stored locally and sent to the other replicas.
    pub object: Object,
    /// The write's dot. A retry reuses the dot of the first attempt, and a touch uses the dot of
    /// the value whose TTL it updated.
    pub dot: Dot,
    /// The new upper bound of the hybrid logical clock, if the bound was raised. It must be
    /// persisted together with the object.
    pub ceiling: Option<Counter>,
}

impl AppliedWrite {
    /// Returns the causal context for the response to the client.
    pub fn context(&self, intent: &WriteIntent, now_ms: u64) -> CausalContext {
        let empty = Clock::new();
        // A deduplicated put replaces nothing. If the node read the put's context on behalf of the
        // client, that context covers live values that the client has not seen.
        let is_applied =
            |seen: &&CausalContext| !self.object.siblings.keys().any(|dot| seen.clock.covers(*dot));
        let before = intent.context.as_ref().filter(is_applied).map_or(&empty, |seen| &seen.clock);
        let is_legacy_add =
            intent.action != WriteAction::Touch && !self.object.metadata.has_counter();
        match intent.action == WriteAction::Write || is_legacy_add {
            true => self.object.context_after(self.dot, before),
            false => self.object.context(ContextScope::VisibleAt(now_ms)),
        }
    }
}

/// The reason why a client write was rejected. A rejected write leaves the object unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteRejection {
    /// The write would exceed the maximum number of siblings.
    #[error(
        "too many siblings: the key would have {0} concurrent values, exceeding the limit of \
         {SIBLINGS_MAX}"
    )]
    TooManySiblings(usize),
    /// The total size of the key's siblings would exceed [`OBJECT_BYTES_MAX`].
    #[error(
        "object too large: the key's values would total {0} bytes, exceeding the limit of \
         {OBJECT_BYTES_MAX} bytes"
    )]
    TooLarge(usize),
    /// The value cannot be incremented, because it is not an integer or the sum would overflow.
    #[error("cannot increment: the value is not a 64-bit integer, or the sum would overflow")]
    NotANumber,
    /// The key cannot be incremented, because it has the given number of integers from concurrent puts.
    #[error("cannot increment: the key has {0} conflicting integers")]
    ConflictingIntegers(usize),
    /// A touch (TTL update) failed because the key does not have exactly one value. Contains the
    /// actual number of values.
    #[error("a touch requires exactly one value, but the key has {0}")]
    NotOneValue(usize),
    /// The causal context is too old to identify the counter increments that the client saw.
    #[error(
        "stale causal context: the context is too old to identify which counter increments the \
         client has seen"
    )]
    StaleContext,
    /// The key cannot store the receipt of another retried put.
    #[error(
        "too many retried puts: the key has reached the limit of {RETRIED_MAX}, and their \
         receipts are kept until every node has confirmed that it holds no other attempt"
    )]
    TooManyRetries,
    /// The write cannot be applied until the coordinator has read the other replicas.
    #[error(
        "this write requires a read from the other replicas first, because they may hold a later \
         expiry time or a delete that the coordinator has missed"
    )]
    NeedsRead,
    /// The put repeats a request ID, and too few replicas responded to deduplicate it.
    #[error(
        "this put repeats a request ID, and too few replicas have responded to rule out a delete \
         of the earlier attempt"
    )]
    NeedsQuorumRead,
}

impl Object {
    /// Applies a put, delete or touch to `local`, the object stored on the coordinator.
    pub fn coordinate(
        local: Option<Self>,
        intent: &WriteIntent,
        dot_source: DotSource<'_>,
    ) -> Result<AppliedWrite, WriteRejection> {
        let (mut object, now_ms) = (intent.base_object(local), dot_source.now_ms);
        if intent.action == WriteAction::Touch {
            return object.touch(intent, now_ms);
        }
        match object.register_attempt(intent, now_ms)? {
            OtherAttempts::Unseen => {}
            OtherAttempts::Live(dot) => return Ok(AppliedWrite { object, dot, ceiling: None }),
            OtherAttempts::Superseded => {
                let (dot, ceiling) = object.next_dot(dot_source, Counter::default());
                object.clock.advance(dot);
                return Ok(AppliedWrite { object, dot, ceiling });
            }
        }
        if let Some(dot) = object.find_earlier_attempt(intent, now_ms) {
            // This replica may have missed a delete of the earlier attempt. Acknowledging that
            // attempt would then lose a new write that reuses its request ID.
            let is_ranked = intent.record.rank.is_some();
            if !is_ranked && intent.read.is_none() {
                return Err(WriteRejection::NeedsRead);
            }
            let is_partial = intent.has_partial_read();
            let tag = object.siblings.get(&dot).and_then(|it| it.attempt_tag);
            let is_same_write = tag.is_some() && tag == intent.record.attempt_tag;
            if is_ranked || is_same_write || !(is_partial || object.lacks_versions_in(intent)) {
                return Ok(AppliedWrite { object, dot, ceiling: None });
            }
            // A delete that the read missed would not cover a new dot. However, a new dot restarts
            // the TTL and undoes any touch, so try a quorum read first.
            if is_partial && intent.can_read_quorum && intent.record.value.is_some() {
                return Err(WriteRejection::NeedsQuorumRead);
            }
            if !object.metadata.is_adopted(dot) {
                object.siblings.remove(&dot);
            }
        }
        // The coordinating node may not know yet that a concurrent creation made this keyspace
        // last-write-wins.
        let above = || object.ranked_write().map(|(held, _)| Rank::now(now_ms, Some(held)));
        if let Some(rank) = intent.record.rank.or_else(above) {
            let (dot, ceiling) = object.next_dot(dot_source, Counter::default());
            let mut object = object.apply_ranked(&intent.record, rank, dot);
            object.prune_metadata();
            return Ok(AppliedWrite { object, dot, ceiling });
        }
        let before = object.live_values(now_ms).len();
        let seen = intent.context.as_ref().map_or(&object.clock, |seen| &seen.clock).max_counter();
        object.supersede(intent, now_ms)?;
        object.remove_tombstones_and_expired(intent, now_ms)?;
        object.check_limits(intent, before, now_ms)?;

        // Generate the dot only after all checks pass, because a new clock ceiling would be lost if
        // the write were then rejected.
        let (dot, ceiling) = object.next_dot(dot_source, seen);
        object.siblings.insert(dot, intent.record.clone());
        if intent.record.expires_at_ms.is_some() {
            object.bridge_to(dot, now_ms);
        }
        object.clock.advance(dot);
        object.drop_abandoned_attempts();
        object.prune_metadata();
        Ok(AppliedWrite { object, dot, ceiling })
    }

    /// Generates the next dot for this replica's actor, with a timestamp greater than `seen`. If
    /// the hybrid logical clock's upper bound was raised, also returns the new bound, which must be
    /// persisted with the write.
    pub(super) fn next_dot(
        &mut self,
        dot_source: DotSource<'_>,
        seen: Counter,
    ) -> (Dot, Option<Counter>) {
        let DotSource { incarnation, clock, now_ms, fresh_actor } = dot_source;
        let local_actor =
            self.local_actor.filter(|local_actor| local_actor.incarnation == incarnation);
        let local_actor = *self
            .local_actor
            .insert(local_actor.unwrap_or(LocalActor { incarnation, actor: fresh_actor }));
        let (counter, ceiling) = clock.next_counter(now_ms, seen);
        (Dot { actor: local_actor.actor, counter }, ceiling)
    }

    /// Returns whether the write's context covers a version that this copy has not seen.
    pub(super) fn lacks_versions_in(&self, intent: &WriteIntent) -> bool {
        intent.context.as_ref().is_some_and(|seen| !self.clock.includes(&seen.clock))
    }

    /// Returns the dot of an unexpired sibling with the write's request ID and value. For a client
    /// that does not tag its attempts, this is the only sign of a retry.
    fn find_earlier_attempt(&self, intent: &WriteIntent, now_ms: u64) -> Option<Dot> {
        let write = &intent.record;
        let has_expired =
            |dot: &Dot| write.rank.is_none() && self.expired_siblings(now_ms).contains(dot);
        self.siblings
            .iter()
            .find(|(dot, record)| {
                record.request == write.request
                    && record.checksum == write.checksum
                    && record.rank >= write.rank
                    && !has_expired(dot)
                    // A retry record must not refer to the sibling of another request.
                    && (!intent.is_retry || record.attempt_tag == write.attempt_tag)
            })
            .map(|(dot, _)| *dot)
    }

    /// Removes tombstones and expired values, which would otherwise accumulate when clients write
    /// without a causal context.
    ///
    /// The clock still covers the removed siblings, so merging this object also removes them from
    /// every other replica. To avoid deleting a value whose TTL another replica has extended,
    /// expired values are kept or replaced with holes unless the coordinator has read every replica.
    pub(super) fn remove_tombstones_and_expired(
        &mut self,
        intent: &WriteIntent,
        now_ms: u64,
    ) -> Result<(), WriteRejection> {
        let mut expired = self.expired_siblings(now_ms);
        expired.iter().for_each(|dot| self.preserve_touch(*dot));
        // Keep the oldest values, because a replica that has long been unreachable can have touched
        // only those.
        expired.sort_by_key(|dot| dot.counter);
        match intent.read.as_ref().map(|read| read.coverage) {
            None if !expired.is_empty() => return Err(WriteRejection::NeedsRead),
            None => {}
            Some(ReadCoverage::All) => self.set_holes(Vec::new()),
            Some(_) => self.discard_expired(&std::mem::take(&mut expired), now_ms),
        }
        // Removing a retry would also drop its other attempts, which a touch may have extended.
        let removed = expired.iter().copied();
        let removed: BTreeSet<Dot> =
            removed.filter(|dot| !self.has_other_attempt(*dot, &expired)).collect();
        self.siblings.retain(|dot, record| record.value.is_some() && !removed.contains(dot));
        self.prune_metadata();
        Ok(())
    }

    /// Checks that the object would stay within the sibling count and size limits after adding
    /// the new value. A tombstone is always allowed.
    fn check_limits(
        &self,
        intent: &WriteIntent,
        siblings_before: usize,
        now_ms: u64,
    ) -> Result<(), WriteRejection> {
        let Some(value) = &intent.record.value else { return Ok(()) };
        let siblings = self.live_values(now_ms).len() + 1;
        if siblings > SIBLINGS_MAX && siblings > siblings_before {
            return Err(WriteRejection::TooManySiblings(siblings));
        }
        // The expired values that remain have their own limit.
        let expired = self.expired_siblings(now_ms);
        let expired = expired.iter().filter_map(|dot| self.siblings.get(dot)?.value.as_ref());
        let expired_bytes: usize = expired.map(|value| SIBLING_BYTES + value.length()).sum();
        match self.uncompressed_len() - expired_bytes + SIBLING_BYTES + value.length() {
            bytes if bytes > OBJECT_BYTES_MAX => Err(WriteRejection::TooLarge(bytes)),
            _ => Ok(()),
        }
    }
}
