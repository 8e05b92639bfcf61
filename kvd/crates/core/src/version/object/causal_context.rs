//! The contents of a causal context, and the rules by which a write applies a context to an object
//! and its counter.
//!
//! It is always safe for a context to cover fewer writes than the client saw, because the worst
//! result is an extra sibling. A context must never cover a live value that the client did not see.
//! To keep contexts small, old entries that cover only superseded writes are omitted. The
//! coordinator of the next write recovers the omitted entries by reading the replicas.

use super::counter::{ExpiryWindow, ShardPosition};
use super::view::{CounterParts, SiblingPart};
use super::{KnownWrite, Object, WriteIntent, WriteRejection};
use crate::small_map::{SmallMap, SmallSet};
use crate::version::hlc::Counter;
use crate::version::vector::{Actor, Clock, Dot};
use siphasher::sip::SipHasher13;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::hash::Hasher;

/// The maximum number of version vector entries in a causal context. A context exceeds this limit
/// only if it needs more entries to cover the values returned to the client. The oldest entries are
/// omitted, so that the context of one value stays under 512 characters.
pub const CONTEXT_ENTRIES_MAX: usize = 16;

/// The maximum number of counter parts that a causal context lists individually. A part is a
/// counter shard, or a numeric sibling that counts toward the counter's sum. Older parts are
/// represented by a hash.
pub const CONTEXT_PARTS_MAX: usize = 10;

/// The decoded contents of a causal context: the writes that a client has seen.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct CausalContext {
    /// A version vector that covers the writes the client has seen.
    pub clock: Clock,
    /// The counter increments that the client has seen. `None` if the key is not a counter.
    pub counter: Option<CounterContext>,
    /// The puts whose values the context covers. Their other attempts are superseded with them.
    pub writes: Vec<KnownWrite>,
}

/// The part of a causal context that records which counter increments the client has seen.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct CounterContext {
    /// The object's actor retirement stage at the time of the client's read.
    pub stage: u32,
    /// The low 64 bits of the counter's value. The causal context also serves as an ETag, so it
    /// must change whenever the value does. `positions` alone would not guarantee that, because a
    /// reset of only some increments changes the value without changing any counter shard's latest
    /// position.
    pub sum: u64,
    /// The latest position (version and running total) of each of the most recently updated counter
    /// shards.
    pub positions: Vec<(Actor, ShardPosition)>,
    /// A fingerprint of the older counter shards and numeric siblings. Present only if there are
    /// too many to list individually.
    pub older: Option<OlderPartsFingerprint>,
}

/// A fingerprint of the counter parts that are too old to be listed individually in a causal
/// context.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OlderPartsFingerprint {
    /// The newest version among the counter parts that the fingerprint covers.
    pub through: Counter,
    /// A hash of the dots of the counter parts that the fingerprint covers.
    pub hash: u64,
}

/// The set of values that a read's causal context covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ContextScope {
    /// The context covers only the values that are visible at the given time. It excludes values
    /// that have expired on this replica, because another replica may have extended their TTL, and
    /// a write must not supersede a live value that the client never saw.
    VisibleAt(u64),
    /// Covers all values, including expired ones. Used by writes that replace the entire contents
    /// of the key.
    Everything,
}

impl From<Clock> for CausalContext {
    fn from(clock: Clock) -> Self {
        Self { clock, ..Self::default() }
    }
}

impl CausalContext {
    /// Returns whether the causal context covers no writes.
    pub fn is_empty(&self) -> bool {
        self.clock.is_empty() && self.counter.is_none()
    }

    /// Returns whether entries for superseded writes may have been omitted from the context to
    /// limit its size. If so, the coordinator reads the replicas before writing to recover those
    /// entries. Otherwise, an omitted write could survive as a sibling on a stale replica.
    pub fn is_abridged(&self) -> bool {
        self.counter.is_some() || self.clock.len() >= CONTEXT_ENTRIES_MAX
    }
}

impl Object {
    /// Returns the causal context for a read.
    pub fn context(&self, scope: ContextScope) -> CausalContext {
        let (hidden, parts) = match scope {
            ContextScope::VisibleAt(now_ms) => {
                let mut expired = self.expired_siblings(now_ms);
                expired.extend(self.metadata.discarded_dots());
                (expired, self.live_counter_parts(now_ms).unwrap_or_default())
            }
            ContextScope::Everything => (Vec::new(), self.all_parts()),
        };
        let hidden: BTreeSet<Dot> = hidden.into_iter().collect();
        if parts.is_empty() {
            return self.context_from(self.clock_without(&hidden, None, &Clock::new()));
        }
        let mut seen = self.counter_context(&parts);
        let plain = self.siblings.iter().filter(|(dot, record)| {
            record.value.is_some() && !hidden.contains(dot) && !self.metadata.is_adopted(**dot)
        });
        seen.clock.merge(&Clock::from_dots(plain.map(|(dot, _)| *dot)));
        seen.writes = self.name_writes(|dot| !hidden.contains(&dot));
        seen
    }

    /// Returns a causal context that covers `clock` and the other attempts of the values in it.
    pub(super) fn context_from(&self, clock: Clock) -> CausalContext {
        CausalContext { writes: self.name_writes(|dot| clock.covers(dot)), clock, counter: None }
    }

    /// Returns the causal context to send to the client after the put or delete identified by
    /// `dot`. `before` is the context that the client sent with the write. The returned context
    /// covers the write and all superseded versions, but does not cover concurrent values.
    pub fn context_after(&self, dot: Dot, before: &Clock) -> CausalContext {
        if self.ranked_write().is_some() {
            return Clock::from_dots([dot]).into();
        }
        let concurrent = self.siblings.iter().filter(|(other, record)| {
            record.value.is_some() && **other != dot && !before.covers(**other)
        });
        let concurrent =
            concurrent.map(|(dot, _)| *dot).chain(self.metadata.discarded_dots()).collect();
        self.context_from(self.clock_without(&concurrent, Some(dot), before))
    }

    /// Builds the clock for a causal context that must not cover the dots in `hidden`. The result
    /// covers the object's other values, the write identified by `own`, and as many superseded
    /// writes as the size limit allows. It also takes over the individual dots of `earlier`, except
    /// for those in `hidden`.
    fn clock_without(&self, hidden: &BTreeSet<Dot>, own: Option<Dot>, earlier: &Clock) -> Clock {
        if hidden.is_empty() && self.clock.len() <= CONTEXT_ENTRIES_MAX {
            return self.clock.clone();
        }
        let upto = self.clock.upto().iter().map(|(&actor, &counter)| {
            let lowest = hidden.range(Dot { actor, counter: Counter(0) }..=Dot { actor, counter });
            let below = lowest.map(|dot| Counter(dot.counter.0.saturating_sub(1))).next();
            (actor, below.unwrap_or(counter))
        });
        let values = self.siblings.iter().filter(|(_, record)| record.value.is_some());
        let values = values.map(|(dot, _)| *dot).filter(|dot| !hidden.contains(dot));
        let needed: BTreeSet<Dot> = values.chain(own).collect();
        let dots = self.clock.dots().iter().chain(earlier.dots()).chain(&needed);
        let dots = dots.copied().filter(|dot| !hidden.contains(dot));
        truncate_clock(Clock::from_parts(upto.collect(), dots.collect()), &needed)
    }

    /// Returns a causal context that covers exactly the given counter parts.
    pub(super) fn counter_context(&self, parts: &CounterParts) -> CausalContext {
        let mut dots: Vec<Dot> = parts.dots().collect();
        dots.sort_by_key(|dot| Reverse(dot.counter));
        let through = dots.get(CONTEXT_PARTS_MAX).map(|dot| dot.counter);
        let is_listed = |version: Counter| through.is_none_or(|through| version > through);
        let shards = parts.shards.iter().filter(|part| is_listed(part.latest.version));
        let mut positions: Vec<_> = shards.map(|part| (part.actor, part.latest)).collect();
        // The marked parts may have been folded by the time the context is used.
        positions.extend(self.pending_fold().map(|fold| (fold.actor, fold.latest)));
        let counter = CounterContext {
            stage: self.retirement_stage(),
            sum: parts.sum() as u64,
            positions,
            older: through.map(|through| self.fingerprint_older_parts(through)),
        };
        let siblings = parts.siblings.iter().map(|part| part.dot);
        let clock = Clock::from_dots(siblings.filter(|dot| is_listed(dot.counter)));
        let writes = self.name_writes(|dot| parts.siblings.iter().any(|part| part.dot == dot));
        CausalContext { clock, counter: Some(counter), writes }
    }

    /// Returns the counter's shards and numeric siblings from all expiry windows, including windows
    /// that have been replaced by a newer one.
    fn all_parts(&self) -> CounterParts {
        let Some(counter) = self.metadata.counter() else { return CounterParts::default() };
        let siblings = counter.adopted.iter().map(|&dot| SiblingPart {
            dot,
            amount: 0,
            window: ExpiryWindow::default(),
        });
        CounterParts { shards: counter.unreset_shards().collect(), siblings: siblings.collect() }
    }

    fn fingerprint_older_parts(&self, through: Counter) -> OlderPartsFingerprint {
        let mut hasher = SipHasher13::new();
        if let Some(counter) = self.metadata.counter() {
            let shards = counter.shards.iter();
            let shards = shards.map(|(&actor, it)| Dot { actor, counter: it.head.latest.version });
            let is_older = |dot: &Dot| (Counter(1)..=through).contains(&dot.counter);
            for dot in shards.chain(counter.adopted.iter().copied()).filter(is_older) {
                hasher.write(&dot.actor.0.to_be_bytes());
                hasher.write(&dot.counter.0.to_be_bytes());
            }
        }
        OlderPartsFingerprint { through, hash: hasher.finish() }
    }

    /// Removes the siblings and counter increments covered by the causal context of a put or
    /// delete. If there is no context, removes all of the object's siblings and increments.
    pub(super) fn supersede(
        &mut self,
        intent: &WriteIntent,
        now_ms: u64,
    ) -> Result<(), WriteRejection> {
        let marked_before = self.marked_parts();
        match &intent.context {
            None => {
                self.supersede_writes(&self.name_writes(|_| true), &intent.record, now_ms);
                self.siblings = SmallMap::new();
                self.set_holes(Vec::new());
                self.reset_through(Counter(u64::MAX));
            }
            Some(seen) => {
                self.reset_covered_parts(seen, now_ms)?;
                self.supersede_writes(&seen.writes, &intent.record, now_ms);
                self.siblings.retain(|dot, _| !seen.clock.covers(*dot));
                if self.metadata.has_holes() {
                    self.set_holes(self.intersect_holes(&Self::from_parts(seen.clock.clone(), [])));
                }
                self.clock.merge(&seen.clock);
            }
        }
        self.prune_metadata();
        self.reset_fold(&marked_before)
    }

    fn reset_covered_parts(
        &mut self,
        seen: &CausalContext,
        now_ms: u64,
    ) -> Result<(), WriteRejection> {
        let predates_fold = self.metadata.counter().is_some_and(|counter| match &seen.counter {
            Some(theirs) => theirs.stage < counter.folded_stage,
            None => !seen.clock.is_empty() && seen.clock.max_counter() <= counter.folded_siblings,
        });
        if predates_fold && self.live_counter_parts(now_ms).is_some() {
            return Err(WriteRejection::StaleContext);
        }
        let Some(CounterContext { positions, older, .. }) = &seen.counter else { return Ok(()) };
        if let Some(older) = older {
            if self.fingerprint_older_parts(older.through) != *older {
                return Err(WriteRejection::StaleContext);
            }
            self.reset_through(older.through);
        }
        for (actor, position) in positions {
            self.metadata.counter_mut().reset(*actor, *position);
        }
        Ok(())
    }

    /// Resets the counter shards and removes the counter's numeric siblings whose versions are at
    /// most `through`.
    fn reset_through(&mut self, through: Counter) {
        if !self.metadata.has_counter() {
            return;
        }
        let counter = self.metadata.counter_mut();
        let shards: Vec<_> = counter.unreset_shards().collect();
        for shard in shards.into_iter().filter(|shard| shard.latest.version <= through) {
            counter.reset(shard.actor, shard.latest);
        }
        self.siblings.retain(|dot, _| dot.counter > through || !counter.adopted.contains(dot));
    }
}

/// Truncates a clock to [`CONTEXT_ENTRIES_MAX`] entries, dropping the oldest first. Entries that
/// cover a dot in `needed` are always kept.
fn truncate_clock(clock: Clock, needed: &BTreeSet<Dot>) -> Clock {
    if clock.len() <= CONTEXT_ENTRIES_MAX {
        return clock;
    }
    let ranges = clock.upto().iter().map(|(&actor, &counter)| {
        let last = Dot { actor, counter };
        (needed.range(Dot { actor, counter: Counter(0) }..=last).next().is_some(), last, true)
    });
    let dots = clock.dots().iter().map(|dot| (needed.contains(dot), *dot, false));
    let mut entries: Vec<(bool, Dot, bool)> = ranges.chain(dots).collect();
    entries.sort_by_key(|(is_needed, dot, _)| Reverse((*is_needed, dot.counter)));
    let needed_count = entries.iter().filter(|(is_needed, ..)| *is_needed).count();
    let (mut upto, mut dots) = (SmallMap::new(), SmallSet::new());
    for (_, dot, is_range) in entries.into_iter().take(needed_count.max(CONTEXT_ENTRIES_MAX)) {
        if is_range {
            upto.insert(dot.actor, dot.counter);
        } else {
            dots.insert(dot);
        }
    }
    Clock::from_parts(upto, dots)
}
