//! The stored object for one key: its siblings, and a clock that covers every write that the object
//! has seen.
//!
//! A put removes the siblings that its causal context covers, adds one dot, and merges the context
//! into the clock. Replicas never append values; they merge whole objects. A merge keeps a sibling
//! if the other object also has it or has not seen its dot. This is the causal context rule of
//! optimized OR-sets (Almeida et al., "Scalable and Accurate Causality Tracking for Eventually
//! Consistent Stores", 2014). As a result, a value stays live on every replica until the context of
//! some put covers its dot.

mod add;
mod causal_context;
mod counter;
pub(crate) mod encoding;
mod holes;
mod legacy;
mod lww;
pub(crate) mod metadata;
mod outline;
mod receipts;
mod retire;
mod skew;
mod stale;
#[cfg(test)]
mod tests;
mod touch;
mod view;
mod write;

pub use add::RecentIncrements;
pub use causal_context::{
    CONTEXT_ENTRIES_MAX, CONTEXT_PARTS_MAX, CausalContext, ContextScope, CounterContext,
    OlderPartsFingerprint,
};
pub use counter::ShardPosition;
pub use encoding::DecodeError;
pub use lww::{Rank, RankRange};
pub use metadata::Metadata;
pub use outline::Outline;
pub use receipts::{AttemptTag, ForwardingId, KnownWrite, RETRIED_MAX};
pub use retire::RETIREMENT_THRESHOLD;
pub use skew::SkewRepair;
pub use stale::VersionTime;
pub use view::VisibleValue;
pub(crate) use view::parse_integer;
pub use write::{
    AppliedWrite, DotSource, EXPIRED_KEPT, ReadCoverage, ReplicaRead, WriteAction, WriteIntent,
    WriteRejection,
};

use crate::id::{Incarnation, RequestId};
use crate::small_map::SmallMap;
use crate::value::Value;
use crate::version::vector::{Actor, Clock, Dot};
use bytes::Bytes;
use proto_base::value_type::ValueType;

/// The maximum number of live siblings that a key may have after a client write. A put that would
/// exceed the limit is rejected. In practice, the limit is reached only if clients never send
/// causal contexts. Merges and repairs are never rejected.
pub const SIBLINGS_MAX: usize = 128;

/// The maximum size of an object after a client put, in bytes, counting all siblings at their
/// uncompressed length. A put that would exceed the limit is rejected. Merges and repairs are never
/// rejected, and [`proto_base::PEER_MESSAGE_BYTES_MAX`] is large enough for the merge of a
/// maximum-size object from every replica.
///
/// The limit applies to the uncompressed length because a get returns all values decompressed in
/// one message. If the values did not fit in a message, the key could not be read and its conflict
/// could never be resolved.
pub const OBJECT_BYTES_MAX: usize = 32 * 1024 * 1024;

/// One replica's copy of a key: its siblings, clock and metadata.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Object {
    clock: Clock,
    siblings: SmallMap<Dot, Record>,
    /// The encoded request history, used only in linearizable keyspaces. Empty in all other
    /// keyspaces.
    history: Bytes,
    metadata: Metadata,
    local_actor: Option<LocalActor>,
    is_partial: bool,
}

/// The actor ID that this replica uses when it coordinates writes to a key. The ID is never copied
/// from a peer, and is valid only during the node incarnation that created it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LocalActor {
    /// The node incarnation in which the actor was created.
    pub incarnation: Incarnation,
    /// The actor's ID.
    pub actor: Actor,
}

/// The result of one write: a value, or the tombstone of a delete.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The value; `None` for a tombstone.
    pub value: Option<Value>,
    /// The type of the value. Only a linearizable keyspace stores types other than strings.
    pub value_type: ValueType,
    /// The request ID of the write. All retries of the write use the same ID.
    pub request: RequestId,
    /// The CRC-32 of the concatenated key and value. The coordinator computes the checksum before
    /// compressing the value.
    pub checksum: u32,
    /// The write's timestamp in a last-write-wins keyspace; otherwise `None`.
    pub rank: Option<Rank>,
    /// The value's original expiry time, in Unix milliseconds. A later touch (TTL update) overrides
    /// it.
    pub expires_at_ms: Option<u64>,
    /// Links a put to its other attempts, if its sender may retry it.
    pub attempt_tag: Option<AttemptTag>,
}

impl Object {
    /// Creates an object from a version vector and siblings. `clock` must cover the dot of every
    /// sibling.
    pub fn from_parts(clock: Clock, siblings: impl IntoIterator<Item = (Dot, Record)>) -> Self {
        let siblings: SmallMap<Dot, Record> = siblings.into_iter().collect();
        assert!(
            siblings.keys().all(|dot| clock.covers(*dot)),
            "an object's clock must cover its siblings"
        );
        Self { clock, siblings, ..Self::default() }
    }

    /// Returns the encoded request history. [`crate::paxos`] defines its format.
    pub fn history(&self) -> &Bytes {
        &self.history
    }

    /// Returns the object with its request history replaced by `history`.
    pub fn with_history(mut self, history: Bytes) -> Self {
        self.history = history;
        self
    }

    /// Returns the object's metadata, which holds its TTL updates, counter state and actor
    /// retirement state.
    pub fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    /// Returns the object with its metadata replaced by `metadata`. The new metadata must come from
    /// an object with the same siblings.
    pub fn with_metadata(mut self, metadata: Metadata) -> Self {
        self.metadata = metadata;
        self
    }

    /// Returns the placeholder for a corrupt copy: an empty partial object, which does not count
    /// toward read quorums.
    pub fn corrupt() -> Self {
        Self { is_partial: true, ..Self::default() }
    }

    /// Returns whether this is a partial copy, meaning that it replaced a corrupt copy and has not
    /// been rebuilt. A partial copy may lack writes that the corrupt copy held, so it does not
    /// count toward read quorums. The partial flag is local to the replica, and a merge neither
    /// propagates nor clears it. See [`crate::repair::heal`].
    pub fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// Returns whether this is a partial copy of which no version is left.
    pub fn is_lost(&self) -> bool {
        self.is_partial && self.clock.is_empty()
    }

    /// Returns the object with the partial flag set or cleared.
    pub fn with_partial(mut self, is_partial: bool) -> Self {
        self.is_partial = is_partial;
        self
    }

    /// Returns the version vector that covers every write this object has seen.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Returns all siblings, including tombstones, in dot order.
    pub fn siblings(&self) -> &SmallMap<Dot, Record> {
        &self.siblings
    }

    /// Returns the actor ID that this replica last used to coordinate a write to the key.
    pub fn local_actor(&self) -> Option<LocalActor> {
        self.local_actor
    }

    /// Returns the object with its local actor replaced by `local_actor`. The local actor is never
    /// sent to other nodes.
    pub fn with_local_actor(mut self, local_actor: Option<LocalActor>) -> Self {
        self.local_actor = local_actor;
        self
    }

    /// Returns whether `self` and `other` have the same siblings, metadata and version vector.
    pub fn agrees_with(&self, other: &Self) -> bool {
        self.clock == other.clock
            && self.siblings.keys().eq(other.siblings.keys())
            && self.metadata == other.metadata
    }

    /// Returns whether merging this object into `other` could add a value to it. A register's value
    /// gets a new dot whenever it is proposed again, which does not make it a new value.
    pub fn adds_values_to(&self, other: &Self) -> bool {
        let is_stored = |record: &Record| {
            other
                .siblings
                .values()
                .any(|it| it.request == record.request && it.value == record.value)
        };
        self.siblings.iter().any(|(dot, record)| {
            record.value.is_some() && !other.clock.covers(*dot) && !is_stored(record)
        })
    }

    /// Merges another replica's copy into this one, and returns whether anything changed. The merge is
    /// commutative and idempotent. It is also associative, except that the order of merges can decide
    /// whether an abandoned attempt of a retried write is dropped. The replicas still converge.
    pub fn merge(&mut self, other: &Self) -> bool {
        if self.agrees_with(other) {
            return false;
        }
        if other.is_retirement_completed_in(self) {
            let mut other = other.clone();
            other.remove_marked();
            return self.merge(&other);
        }
        let metadata_before = self.metadata.clone();
        if self.is_retirement_completed_in(other) {
            self.remove_marked();
        }
        let has_new_versions =
            self.merge_ranked(other).unwrap_or_else(|| self.merge_siblings(other));
        self.metadata.merge(&other.metadata);
        self.drop_abandoned_attempts();
        self.reconcile_attempts();
        self.prune_metadata();
        self.release_marked_actor();
        has_new_versions || self.metadata != metadata_before
    }

    fn merge_siblings(&mut self, other: &Self) -> bool {
        let before = (self.clock.clone(), self.siblings.len());
        let holes = self.intersect_holes(other);
        let mut siblings = std::mem::take(&mut self.siblings);
        siblings.retain(|dot, record| {
            other.siblings.contains_key(dot)
                || !other.clock.covers(*dot)
                || self.outlives_hole_in(other, *dot, record)
        });
        self.siblings = siblings;
        for (dot, record) in &other.siblings {
            if !self.clock.covers(*dot) || other.outlives_hole_in(self, *dot, record) {
                self.siblings.insert(*dot, record.clone());
            }
        }
        self.clock.merge(&other.clock);
        self.set_holes(holes);
        // If the clock and the holes are unchanged, siblings can only have been removed, so comparing
        // their number is sufficient.
        before != (self.clock.clone(), self.siblings.len())
    }

    fn prune_metadata(&mut self) {
        self.metadata.prune(|dot| self.siblings.contains_key(dot));
    }
}
