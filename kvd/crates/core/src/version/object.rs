//! One key's stored object: its siblings, and the clock of every write they sum up.
//!
//! A put removes the siblings its context covers, adds one dot, and joins the clocks. Replicas
//! never append values: they merge whole objects, and a merge keeps a sibling if the other side
//! has it too or has not seen its dot (the causal-context rule of optimised OR-sets; Almeida et
//! al., "Scalable and Accurate Causality Tracking for Eventually Consistent Stores", 2014). So a
//! value is live exactly as long as no put's context covers its dot, on every replica alike.

mod add;
mod counter;
pub(crate) mod encoding;
mod lww;
pub(crate) mod metadata;
mod outline;
mod retire;
mod seen;
#[cfg(test)]
mod tests;
mod touch;
mod view;
mod write;

pub use add::Additions;
pub use counter::Position;
pub use encoding::DecodeError;
pub use lww::Rank;
pub use metadata::Metadata;
pub use outline::Outline;
pub use retire::RETIRE_ABOVE;
pub use seen::{CONTEXT_ENTRIES_MAX, CONTEXT_PARTS_MAX, OlderParts, Scope, Seen, SeenCounter};
pub use view::Visible;
pub(crate) use view::number;
pub use write::{
    Action, Coordinated, EXPIRED_KEPT, EXPIRED_MAX, Intent, Minter, ReadCoverage, ReplicaRead,
    WriteRefused,
};

use crate::id::{Incarnation, RequestId};
use crate::small_map::SmallMap;
use crate::value::Value;
use crate::version::vector::{Actor, Clock, Dot};
use bytes::Bytes;

/// Live values a client write may leave on one key. A put that would leave more is refused; it
/// can only be a client that never sends contexts. Merges and repair are never refused.
pub const SIBLINGS_MAX: usize = 128;

/// Bytes of one object that a client put may leave, all siblings together, each as long as its
/// client sent it. A put that would leave more is refused; merges and repair never are, and
/// [`proto_base::MESSAGE_BYTES_MAX`] has room for the join of every replica's full object.
///
/// Compressed values count as what they were: stored they take less, but a get shows all of them
/// restored in one message, and a key whose values did not fit could not be read to be mended.
pub const OBJECT_BYTES_MAX: usize = 32 * 1024 * 1024;

/// One key's siblings and clock, as one replica holds them.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Object {
    clock: Clock,
    siblings: SmallMap<Dot, Record>,
    /// The encoded request history of a linearizable register; otherwise empty.
    history: Bytes,
    metadata: Metadata,
    mine: Option<Mine>,
    is_partial: bool,
}

/// The actor under which this replica coordinates writes of this key. Never learned from a peer,
/// and void in another incarnation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mine {
    /// The life of the node it was minted in.
    pub incarnation: Incarnation,
    /// The actor.
    pub actor: Actor,
}

/// What one write left: a value, or the tombstone of a delete.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The value; `None` for a tombstone.
    pub value: Option<Value>,
    /// The client's name for the write. Retries share it.
    pub request: RequestId,
    /// CRC-32 of key, then value, taken by the coordinator from what the client sent: before it
    /// was compressed.
    pub checksum: u32,
    /// In a keyspace where the newest wins, how new it is.
    pub rank: Option<Rank>,
    /// The expiry that it was written with, in Unix milliseconds. A touch overrides it.
    pub ends_ms: Option<u64>,
}

impl Object {
    /// An object of these siblings, all of which `clock` must cover.
    pub fn from_parts(clock: Clock, siblings: impl IntoIterator<Item = (Dot, Record)>) -> Self {
        let siblings: SmallMap<Dot, Record> = siblings.into_iter().collect();
        assert!(siblings.keys().all(|dot| clock.covers(*dot)), "an object has seen its siblings");
        Self { clock, siblings, ..Self::default() }
    }

    /// The encoded request history. Its format belongs to [`crate::paxos`].
    pub fn history(&self) -> &Bytes {
        &self.history
    }

    /// The same object with this request history.
    pub fn with_history(mut self, history: Bytes) -> Self {
        self.history = history;
        self
    }

    /// The touches, the counter and the state of actor retirement.
    pub fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    /// The same object with this metadata, which must come from a copy with the same siblings.
    pub fn with_metadata(mut self, metadata: Metadata) -> Self {
        self.metadata = metadata;
        self
    }

    /// What is left of a copy that was damaged: nothing, and a vote in no quorum.
    pub fn damaged() -> Self {
        Self { is_partial: true, ..Self::default() }
    }

    /// Whether this replica's copy was damaged, and has been written to since: it may lack what it
    /// held before, and has no vote. Local as [`Object::mine`], and neither given nor taken by a
    /// merge; see [`crate::repair::heal`].
    pub fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// The same object, partial or not.
    pub fn with_partial(mut self, is_partial: bool) -> Self {
        self.is_partial = is_partial;
        self
    }

    /// The clock: which writes this object sums up.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Every sibling, tombstones included, in dot order.
    pub fn siblings(&self) -> &SmallMap<Dot, Record> {
        &self.siblings
    }

    /// The actor this replica last coordinated under.
    pub fn mine(&self) -> Option<Mine> {
        self.mine
    }

    /// The same object as this replica's own: `mine` is local and does not travel.
    pub fn with_mine(mut self, mine: Option<Mine>) -> Self {
        self.mine = mine;
        self
    }

    /// Whether both hold the same siblings and metadata and have seen the same writes.
    pub fn agrees_with(&self, other: &Self) -> bool {
        self.clock == other.clock
            && self.siblings.keys().eq(other.siblings.keys())
            && self.metadata == other.metadata
    }

    /// Merges another replica's copy into this one, and returns whether anything changed. The merge is
    /// commutative, associative and idempotent.
    pub fn merge(&mut self, other: &Self) -> bool {
        if self.agrees_with(other) {
            return false;
        }
        if other.is_retired_by(self) {
            let mut other = other.clone();
            other.remove_marked();
            return self.merge(&other);
        }
        let metadata_before = self.metadata.clone();
        if self.is_retired_by(other) {
            self.remove_marked();
        }
        let has_new_versions = self.take_newer(other).unwrap_or_else(|| self.merge_siblings(other));
        self.metadata.merge(&other.metadata);
        self.prune_metadata();
        self.release_marked_actor();
        has_new_versions || self.metadata != metadata_before
    }

    fn merge_siblings(&mut self, other: &Self) -> bool {
        let before = (self.clock.clone(), self.siblings.len());
        self.siblings
            .retain(|dot, _| other.siblings.contains_key(dot) || !other.clock.covers(*dot));
        for (dot, record) in &other.siblings {
            if !self.clock.covers(*dot) {
                self.siblings.insert(*dot, record.clone());
            }
        }
        self.clock.join(&other.clock);
        // With an equal clock no sibling can have come, only gone.
        before != (self.clock.clone(), self.siblings.len())
    }

    fn prune_metadata(&mut self) {
        self.metadata.prune(|dot| self.siblings.contains_key(dot));
    }
}
