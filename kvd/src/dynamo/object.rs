//! One key's stored object: its siblings, and the clock of every write they sum up.
//!
//! A put removes the siblings its context covers, adds one dot, and joins the clocks. Replicas
//! never append values: they merge whole objects, and a merge keeps a sibling if the other side
//! has it too or has not seen its dot (the causal-context rule of optimised OR-sets; Almeida et
//! al., "Scalable and Accurate Causality Tracking for Eventually Consistent Stores", 2014). So a
//! value is live exactly as long as no put's context covers its dot, on every replica alike.

pub(super) mod encoding;
mod newest;
mod outline;
mod sum;
#[cfg(test)]
mod tests;

pub use encoding::DecodeError;
pub use newest::Rank;
pub use outline::Outline;
pub use sum::Additions;
pub(in crate::dynamo) use sum::number;

use crate::dynamo::clock::{Counter, HybridClock};
use crate::dynamo::node::{Incarnation, RequestId};
use crate::dynamo::small::SmallMap;
use crate::dynamo::value::Value;
use crate::dynamo::version::{Actor, Clock, Dot};
use bytes::Bytes;
use encoding::SIBLING_BYTES;
use std::collections::BTreeSet;

/// Live values a client write may leave on one key. A put that would leave more is refused; it
/// can only be a client that never sends contexts. Merges and repair are never refused.
pub const SIBLINGS_MAX: usize = 128;

/// Bytes of one object that a client put may leave, all siblings together, each as long as its
/// client sent it. A put that would leave more is refused; merges and repair never are, and
/// [`proto::MESSAGE_BYTES_MAX`] has room for the join of every replica's full object.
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
    /// From when on it counts as deleted, Unix milliseconds.
    pub ends_ms: Option<u64>,
}

impl Record {
    /// Whether there is a value, and its time is not over.
    pub fn is_live(&self, now_ms: u64) -> bool {
        self.value.is_some() && self.ends_ms.is_none_or(|ends_ms| now_ms < ends_ms)
    }
}

/// A client's put or delete.
#[derive(Clone, Debug)]
pub struct Intent {
    /// What the writer has seen. `None` on a delete: whatever the coordinating replica holds.
    pub context: Option<Clock>,
    /// What it leaves.
    pub record: Record,
    /// Instead of that: the number there is to be so much greater. The context is not heeded.
    pub adds: Option<i64>,
}

/// What minting a dot needs from outside.
#[derive(Debug)]
pub struct Minter<'a> {
    /// This life of this node.
    pub incarnation: Incarnation,
    /// The node's counters.
    pub clock: &'a mut HybridClock,
    /// The wall clock, Unix milliseconds.
    pub now_ms: u64,
    /// 64 random bits, used if the key needs a new actor.
    pub fresh_actor: Actor,
}

/// A client write, applied at its coordinator.
#[derive(Debug)]
pub struct Coordinated {
    /// The object to store here and send to the other replicas.
    pub object: Object,
    /// The write's name; of the first try, if this was a retry.
    pub dot: Dot,
    /// To be persisted with the object.
    pub ceiling: Option<Counter>,
}

/// Why a client write was refused. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteRefused {
    /// The key already has as many siblings as a client may leave.
    #[error("the key would have {0} concurrent values, at most {SIBLINGS_MAX} are allowed")]
    TooManySiblings(usize),
    /// All siblings together would be too large.
    #[error(
        "the key's values would take {0} bytes together, at most {OBJECT_BYTES_MAX} are allowed"
    )]
    TooLarge(usize),
    /// There is nothing to add to.
    #[error("its value is no whole number of 64 bits, or would be none afterwards")]
    NoNumber,
}

impl Object {
    /// An object of these siblings, all of which `clock` must cover.
    pub fn from_parts(clock: Clock, siblings: impl IntoIterator<Item = (Dot, Record)>) -> Self {
        let siblings: SmallMap<Dot, Record> = siblings.into_iter().collect();
        assert!(siblings.keys().all(|dot| clock.covers(*dot)), "an object has seen its siblings");
        Self { clock, siblings, ..Self::default() }
    }

    /// The encoded request history. Its format belongs to [`crate::dynamo::register`].
    pub fn history(&self) -> &Bytes {
        &self.history
    }

    /// The same object with this request history.
    pub fn with_history(mut self, history: Bytes) -> Self {
        self.history = history;
        self
    }

    /// What is left of a copy that was damaged: nothing, and a vote in no quorum.
    pub fn damaged() -> Self {
        Self { is_partial: true, ..Self::default() }
    }

    /// Whether this replica's copy was damaged, and has been written to since: it may lack what it
    /// held before, and has no vote. Local as [`Object::mine`], and neither given nor taken by a
    /// merge; see [`crate::dynamo::heal`].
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

    /// The values a client is shown at this time. Two that one request left (it was retried through another
    /// coordinator: same request id, same checksum) are one value; the context covers both. They are told apart in storage, where
    /// dropping one would break the merge laws: a replica that had seen only the other would
    /// bring it back.
    pub fn live(&self, now_ms: u64) -> Vec<(Dot, &Record)> {
        let mut requests = BTreeSet::new();
        let values = self.siblings.iter().filter(|(_, record)| record.is_live(now_ms));
        values
            .filter(|(_, record)| requests.insert((record.request, record.checksum)))
            .map(|(dot, record)| (*dot, record))
            .collect()
    }

    /// What covers the value shown under `dot` and nothing else.
    pub fn context_of(&self, dot: Dot) -> Clock {
        let Some(shown) = self.siblings.get(&dot) else {
            return Clock::new();
        };
        let twins = self.siblings.iter().filter(|(_, record)| record.request == shown.request);
        Clock::of_dots(twins.map(|(dot, _)| *dot))
    }

    /// Whether both hold the same siblings and have seen the same writes.
    pub fn agrees_with(&self, other: &Self) -> bool {
        self.clock == other.clock && self.siblings.keys().eq(other.siblings.keys())
    }

    /// Takes in what another replica holds. Commutative, associative, idempotent. `mine` stays.
    /// Returns whether anything was new.
    pub fn merge(&mut self, other: &Self) -> bool {
        if self.agrees_with(other) {
            return false;
        }
        if let Some(is_news) = self.take_newer(other) {
            return is_news;
        }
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

    /// Applies a client's write at its coordinator, whose own copy is `local`.
    pub fn coordinate(
        local: Option<Self>,
        intent: &Intent,
        minter: Minter<'_>,
    ) -> Result<Coordinated, WriteRefused> {
        let mut object = local.unwrap_or_default();
        if let Some(dot) = object.already_holds(intent) {
            return Ok(Coordinated { object, dot, ceiling: None });
        }
        let mine = object.mine.filter(|mine| mine.incarnation == minter.incarnation);
        let mine =
            mine.unwrap_or(Mine { incarnation: minter.incarnation, actor: minter.fresh_actor });
        // Who made this keyspace a second time may not know yet that the newest wins in it.
        let above = || object.newest().map(|(held, _)| Rank::now(minter.now_ms, Some(held)));
        if let Some(rank) = intent.record.rank.or_else(above) {
            let (counter, ceiling) = minter.clock.mint(minter.now_ms, Counter::default());
            let dot = Dot { actor: mine.actor, counter };
            let object = object.outrank(&intent.record, rank, dot).with_mine(Some(mine));
            return Ok(Coordinated { object, dot, ceiling });
        }
        let mut context = intent.context.clone().unwrap_or_else(|| object.clock.clone());
        // Whatever is written now, the clock remembers what the tombstones here deleted; kept, they
        // would pile up under a client that deletes without looking. So would values that have expired.
        object.dead(minter.now_ms).for_each(|dot| context.add_dot(dot));
        let before = object.live(minter.now_ms).len();
        object.siblings.retain(|dot, _| !context.covers(*dot));
        object.check_limits(&intent.record, before, minter.now_ms)?;

        // Only what is stored mints: a ceiling that went with a refusal would be lost.
        let (counter, ceiling) = minter.clock.mint(minter.now_ms, context.newest());
        let dot = Dot { actor: mine.actor, counter };
        object.siblings.insert(dot, intent.record.clone());
        object.clock.join(&context);
        object.clock.advance(dot);
        object.mine = Some(mine);
        Ok(Coordinated { object, dot, ceiling })
    }

    /// The dot of an earlier try of the same put that is still live here.
    fn already_holds(&self, intent: &Intent) -> Option<Dot> {
        let request = intent.record.request;
        self.siblings
            .iter()
            .find(|(_, record)| {
                record.request == request
                    && record.checksum == intent.record.checksum
                    && record.rank >= intent.record.rank
            })
            .map(|(dot, _)| *dot)
    }

    fn dead(&self, now_ms: u64) -> impl Iterator<Item = Dot> {
        let dead = self.siblings.iter().filter(move |(_, record)| !record.is_live(now_ms));
        dead.map(|(dot, _)| *dot)
    }

    /// Whether `new` may join these siblings. A tombstone always may.
    fn check_limits(
        &self,
        new: &Record,
        siblings_before: usize,
        now_ms: u64,
    ) -> Result<(), WriteRefused> {
        let Some(value) = &new.value else { return Ok(()) };
        let siblings = self.live(now_ms).len() + 1;
        if siblings > SIBLINGS_MAX && siblings > siblings_before {
            return Err(WriteRefused::TooManySiblings(siblings));
        }
        match self.shown_len() + SIBLING_BYTES + value.length() {
            bytes if bytes > OBJECT_BYTES_MAX => Err(WriteRefused::TooLarge(bytes)),
            _ => Ok(()),
        }
    }
}
