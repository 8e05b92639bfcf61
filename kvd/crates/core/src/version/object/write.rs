//! A client's write, and how its coordinator applies it to its own copy.

use super::encoding::SIBLING_BYTES;
use super::{Mine, OBJECT_BYTES_MAX, Object, Rank, Record, SIBLINGS_MAX, Scope, Seen};
use crate::id::Incarnation;
use crate::version::hlc::{Counter, HybridClock};
use crate::version::vector::{Actor, Clock, Dot};
use std::collections::BTreeSet;

/// The number of expired values that a key keeps while a replica is unreachable, if enough others
/// responded to include one that has every acknowledged touch.
pub const EXPIRED_KEPT: usize = 16;

/// The number of expired values that a key keeps if too few replicas responded.
pub const EXPIRED_MAX: usize = 1024;

/// A client's write.
#[derive(Clone, Debug)]
pub struct Intent {
    /// The kind of write.
    pub action: Action,
    /// What the writer has seen. `None` on a delete: whatever the coordinating replica holds.
    pub context: Option<Seen>,
    /// The value or tombstone. An add and a touch use only its request ID and expiry.
    pub record: Record,
    /// Whether every member of the cluster understands object metadata.
    pub uses_metadata: bool,
    /// What the coordinator read from the replicas for this write.
    pub read: Option<Box<ReplicaRead>>,
}

/// The kind of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// A put or a delete.
    Write,
    /// An increment by this amount.
    Add(i64),
    /// A change of the expiry.
    Touch,
}

/// The result of reading a key's replicas before a write.
#[derive(Clone, Debug)]
pub struct ReplicaRead {
    /// The merged copies.
    pub merged: Object,
    /// How many replicas contributed.
    pub coverage: ReadCoverage,
}

/// Which touches a read is certain to have seen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadCoverage {
    /// Every replica responded. That includes all touches, because a replica coordinates each one.
    All,
    /// More than N - W replicas responded. That includes the touches that W replicas acknowledged.
    Quorum,
    /// Too few replicas responded to be certain.
    Partial,
}

impl ReadCoverage {
    /// The coverage of a read to which `responded` of `replicas` responded, given the write quorum.
    pub fn of(responded: usize, replicas: usize, w: u8) -> Self {
        match responded {
            _ if responded >= replicas => Self::All,
            _ if responded + usize::from(w) > replicas => Self::Quorum,
            _ => Self::Partial,
        }
    }
}

impl Intent {
    /// A put or delete in a cluster that does not use object metadata.
    pub fn new(context: Option<Clock>, record: Record) -> Self {
        let context = context.map(Seen::from);
        Self { action: Action::Write, context, record, uses_metadata: false, read: None }
    }

    /// Whether the coordinator must read the replicas first, whatever its own copy holds.
    pub fn needs_read(&self) -> bool {
        let is_abridged = self.context.as_ref().is_some_and(Seen::is_abridged);
        self.action != Action::Write || (is_abridged && self.record.rank.is_none())
    }

    /// The memory that it occupies, approximately.
    pub fn size(&self) -> usize {
        let value = self.record.value.as_ref().map_or(0, |value| value.stored().len());
        value + self.read.as_ref().map_or(0, |read| read.merged.encoded_len())
    }

    /// The coordinator's copy, merged with what it read from the replicas.
    pub(super) fn base(&self, local: Option<Object>) -> Object {
        let mut object = local.unwrap_or_default();
        if let Some(read) = &self.read {
            object.merge(&read.merged);
        }
        object
    }
}

/// What minting a dot needs from outside.
#[derive(Debug)]
pub struct Minter<'a> {
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// The node's counters.
    pub clock: &'a mut HybridClock,
    /// The wall clock, in Unix milliseconds.
    pub now_ms: u64,
    /// 64 random bits, used if the key needs a new actor.
    pub fresh_actor: Actor,
}

/// A client write, applied at its coordinator.
#[derive(Debug)]
pub struct Coordinated {
    /// The object to store here and send to the other replicas.
    pub object: Object,
    /// The write's dot. For a retry it is that of the first attempt, and for a touch that of the value.
    pub dot: Dot,
    /// To be persisted with the object.
    pub ceiling: Option<Counter>,
}

impl Coordinated {
    /// The context to return to the client.
    pub fn context(&self, intent: &Intent, now_ms: u64) -> Seen {
        let nothing = Clock::new();
        let before = intent.context.as_ref().map_or(&nothing, |seen| &seen.clock);
        let is_legacy_add = intent.action != Action::Touch && !self.object.metadata.has_counter();
        match intent.action == Action::Write || is_legacy_add {
            true => self.object.context_after(self.dot, before),
            false => self.object.context(Scope::VisibleAt(now_ms)),
        }
    }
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
    #[error("its value is not a 64-bit integer, or the sum would overflow")]
    NoNumber,
    /// A touch found this many values.
    #[error("a touch needs exactly one value, and the key has {0}")]
    NotOneValue(usize),
    /// The context does not identify the increments that its holder saw any more.
    #[error("the counter was compacted or changed too much since the context was issued")]
    StaleContext,
    /// The key has as many expired values as it may keep.
    #[error(
        "the key has {EXPIRED_MAX} expired values, which cannot be removed while its other replicas \
         are unreachable"
    )]
    TooManyExpired,
    /// The coordinator must read all replicas and apply the write again.
    #[error("the key has expired values that another replica may have extended")]
    NeedsRead,
}

impl Object {
    /// Applies a put, delete or touch at its coordinator, whose own copy is `local`.
    pub fn coordinate(
        local: Option<Self>,
        intent: &Intent,
        minter: Minter<'_>,
    ) -> Result<Coordinated, WriteRefused> {
        let (mut object, now_ms) = (intent.base(local), minter.now_ms);
        if intent.action == Action::Touch {
            return object.touch(intent.record.ends_ms, now_ms);
        }
        if let Some(dot) = object.already_holds(intent) {
            return Ok(Coordinated { object, dot, ceiling: None });
        }
        // A node that recreated this keyspace may not know yet that it is last-write-wins.
        let above = || object.newest().map(|(held, _)| Rank::now(now_ms, Some(held)));
        if let Some(rank) = intent.record.rank.or_else(above) {
            let (dot, ceiling) = object.mint(minter, Counter::default());
            let mut object = object.outrank(&intent.record, rank, dot);
            object.prune_metadata();
            return Ok(Coordinated { object, dot, ceiling });
        }
        let before = object.live(now_ms).len();
        let seen = intent.context.as_ref().map_or(&object.clock, |seen| &seen.clock).newest();
        object.supersede(intent.context.as_ref(), now_ms)?;
        object.remove_dead(intent, now_ms)?;
        object.check_limits(&intent.record, before, now_ms)?;

        // Only what is stored mints: a ceiling that went with a refusal would be lost.
        let (dot, ceiling) = object.mint(minter, seen);
        object.siblings.insert(dot, intent.record.clone());
        object.clock.advance(dot);
        Ok(Coordinated { object, dot, ceiling })
    }

    /// A new dot of this replica's actor, above `seen`, and the clock ceiling to persist with it.
    pub(super) fn mint(&mut self, minter: Minter<'_>, seen: Counter) -> (Dot, Option<Counter>) {
        let Minter { incarnation, clock, now_ms, fresh_actor } = minter;
        let mine = self.mine.filter(|mine| mine.incarnation == incarnation);
        let mine = *self.mine.insert(mine.unwrap_or(Mine { incarnation, actor: fresh_actor }));
        let (counter, ceiling) = clock.mint(now_ms, seen);
        (Dot { actor: mine.actor, counter }, ceiling)
    }

    /// The dot of an earlier attempt of the same write that is still a sibling here.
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

    /// Removes tombstones and expired values, which would otherwise accumulate under blind writes. The
    /// clock still covers them, so every replica will drop them. An expired value must therefore stay for
    /// as long as another replica may have extended it.
    pub(super) fn remove_dead(&mut self, intent: &Intent, now_ms: u64) -> Result<(), WriteRefused> {
        let mut expired = self.expired_siblings(now_ms);
        let kept = match intent.read.as_ref().map(|read| read.coverage) {
            _ if !intent.uses_metadata || expired.is_empty() => 0,
            None => return Err(WriteRefused::NeedsRead),
            Some(ReadCoverage::All) => 0,
            Some(ReadCoverage::Quorum) => EXPIRED_KEPT,
            Some(ReadCoverage::Partial) => expired.len(),
        };
        if kept >= EXPIRED_MAX && intent.action == Action::Write && intent.record.value.is_some() {
            return Err(WriteRefused::TooManyExpired);
        }
        // The oldest stay: a replica that has been unreachable since then can have touched only those.
        expired.sort_by_key(|dot| dot.counter);
        let removed: BTreeSet<Dot> = expired.into_iter().skip(kept).collect();
        self.siblings.retain(|dot, record| record.value.is_some() && !removed.contains(dot));
        self.prune_metadata();
        Ok(())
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
