//! Actor retirement, which removes old entries from a key's clock and folds (compacts) the old
//! shards of its counter into one shard.
//!
//! A clock entry may be removed only when no stale copy with a value that the entry supersedes can
//! still arrive. Retirement takes two steps. One replica performs both, and ordinary merges
//! propagate the results:
//!
//! 1. **Mark.** The replica lists the entries to remove, but removes nothing yet. Any copy that has
//!    the mark has been merged with the marking replica's copy, so it no longer holds any value
//!    that the marked entries supersede.
//! 2. **Complete.** As in tombstone collection, all members confirm twice that every replica has
//!    the mark and the same marked counter parts, and that no hint remains. The replica then
//!    removes the entries and writes the sum of the marked parts to a new shard.
//!
//! When a marked copy is merged with a completed copy, it first removes its own marked entries. The
//! entries therefore do not reappear, and the key stays writable throughout.
//!
//! The marked counter parts must not change between the confirmation and the fold. A replica whose
//! actor is marked therefore switches to a new actor. A reset of a marked copy must cover either
//! all of the marked parts, including the future shard, or none of them.

use super::counter::{ShardHead, ShardPart, ShardPosition, ShardSpan};
use super::metadata::Retirement;
use super::view::CounterParts;
use super::{Object, WriteRejection};
use crate::id::RequestId;
use crate::version::hlc::Counter;
use crate::version::vector::{Actor, Clock, Dot};
use siphasher::sip128::{Hasher128, SipHasher13};
use std::collections::BTreeSet;
use std::hash::Hasher;

/// The threshold for actor retirement. Retirement starts when a key has more than this number of
/// version vector entries, counter parts or receipts of retried puts.
pub const RETIREMENT_THRESHOLD: usize = 12;

/// The number of most recent version vector entries that are exempt from retirement, because their
/// actors are probably still in use.
const ENTRIES_KEPT: usize = 4;

/// The fixed version assigned to a counter shard that is created by compacting older shards.
pub(super) const FOLD_VERSION: Counter = Counter(1);

impl Object {
    /// Returns whether actor retirement is in progress or the key has exceeded
    /// [`RETIREMENT_THRESHOLD`]. Always returns `false` for last-write-wins objects and partial
    /// copies.
    pub fn needs_retirement(&self) -> bool {
        let parts = self.metadata.counter().map_or(0, |it| it.shards.len() + it.adopted.len());
        let receipts = self.find_retirable_receipts().len();
        let is_large = self.clock.len().max(parts).max(receipts) > RETIREMENT_THRESHOLD;
        (is_large || self.marked_entries().is_some())
            && self.ranked_write().is_none()
            && !self.is_partial
    }

    /// Marks the object's old clock entries and counter parts for retirement. Returns `false` if
    /// there is nothing to mark or a retirement is already in progress.
    pub fn mark_for_retirement(&mut self) -> bool {
        if !self.needs_retirement() || self.marked_entries().is_some() {
            return false;
        }
        let marked = self.find_retirable_entries();
        if marked.is_empty() {
            return false;
        }
        self.metadata.fields_mut().retirement.marked = marked;
        self.release_marked_actor();
        true
    }

    /// Returns a digest of the pending actor retirement, or `None` if none is pending. All replicas
    /// must report the same digest before the retirement can be completed.
    pub fn retirement_digest(&self) -> Option<u128> {
        let id = self.metadata.retirement()?.mark_id().filter(|_| !self.is_partial)?;
        let mut hasher = SipHasher13::new();
        hasher.write(&id.to_be_bytes());
        let parts = self.marked_parts();
        for dot in parts.dots() {
            hasher.write(&dot.actor.0.to_be_bytes());
            hasher.write(&dot.counter.0.to_be_bytes());
        }
        hasher.write(&parts.sum().to_be_bytes());
        Some(hasher.finish128().as_u128())
    }

    /// Returns an upper bound on the times of the versions that the pending retirement forgets.
    pub fn marked_until_ms(&self) -> u64 {
        let Some(marked) = self.marked_entries() else { return 0 };
        let upto = marked.upto().iter().map(|(&actor, &counter)| Dot { actor, counter });
        // The entries that stand for receipts contain no time.
        let has_shard =
            |actor| self.metadata.counter().is_some_and(|it| it.shards.contains_key(actor));
        let versions =
            marked.dots().iter().filter(|dot| self.clock.covers(**dot) || has_shard(&dot.actor));
        upto.chain(versions.copied()).map(|dot| dot.counter.ms()).max().unwrap_or(0)
    }

    /// Completes the pending actor retirement. `digest` is the retirement digest that all members
    /// confirmed. Returns `false` if the object has changed since the confirmation.
    pub fn complete_retirement(&mut self, digest: u128) -> bool {
        if self.retirement_digest() != Some(digest) {
            return false;
        }
        if let Some(ShardPart { actor, latest, span }) = self.pending_fold() {
            let stage = self.retirement_stage();
            let siblings = self.marked_parts().siblings.iter().map(|it| it.dot.counter).max();
            let counter = self.metadata.counter_mut();
            let head = ShardHead { latest, span, request: RequestId::default() };
            counter.shards.entry(actor).or_default().head = head;
            counter.folded_stage = stage;
            counter.folded_siblings = counter.folded_siblings.max(siblings.unwrap_or_default());
        }
        self.remove_marked();
        true
    }

    /// Returns the clock entries and counter parts that can be retired. Clock entries that cover a
    /// stored sibling are excluded, unless the sibling is part of a counter. When the retirement
    /// completes, such a sibling could be superseded on one replica and still live on another, and
    /// a merge needs the clock entry to tell that it was superseded. A counter's initial value is never
    /// folded, because it could then no longer conflict with a concurrent put.
    fn find_retirable_entries(&self) -> Clock {
        let is_foldable =
            |dot: &Dot| self.metadata.is_adopted(*dot) && !self.metadata.is_initial_value(*dot);
        let ordinary = self.siblings.keys().filter(|dot| !is_foldable(dot));
        let pinned: BTreeSet<Actor> =
            ordinary.map(|dot| dot.actor).chain(self.hole_actors()).collect();
        let upto = self.clock.upto().iter().map(|(&actor, &counter)| Dot { actor, counter });
        let upto: Vec<Dot> = upto.collect();
        let mut versions: Vec<Counter> =
            upto.iter().chain(self.clock.dots()).map(|dot| dot.counter).collect();
        versions.sort_unstable();
        let oldest_kept = versions.get(versions.len().saturating_sub(ENTRIES_KEPT)).copied();
        let is_old = |dot: &Dot| oldest_kept.is_some_and(|kept| dot.counter < kept);
        let upto = upto.into_iter().filter(|dot| is_old(dot) && !pinned.contains(&dot.actor));
        let dots = self.clock.dots().iter().copied();
        let mut dots: Vec<Dot> =
            dots.filter(|dot| is_old(dot) && !self.siblings.contains_key(dot)).collect();
        if let Some(counter) = self.metadata.counter() {
            let shards = counter.shards.iter();
            let shards = shards.map(|(&actor, shard)| Dot { actor, counter: shard.version() });
            let mut parts: Vec<Dot> =
                shards.chain(counter.adopted.iter().copied().filter(is_foldable)).collect();
            parts.sort_by_key(|dot| dot.counter);
            dots.extend(&parts[..parts.len().saturating_sub(ENTRIES_KEPT)]);
        }
        dots.extend(self.find_retirable_receipts());
        Clock::from_parts(
            upto.map(|dot| (dot.actor, dot.counter)).collect(),
            dots.into_iter().collect(),
        )
    }

    fn hole_actors(&self) -> impl Iterator<Item = Actor> {
        self.metadata.holes().iter().map(|hole| hole.actor())
    }

    fn marked_entries(&self) -> Option<&Clock> {
        self.metadata.retirement().map(|it| &it.marked).filter(|marked| !marked.is_empty())
    }

    pub(super) fn retirement_stage(&self) -> u32 {
        self.metadata.retirement().map_or(0, Retirement::stage)
    }

    /// Returns the counter parts that are marked for retirement and belong to the current expiry
    /// window.
    pub(super) fn marked_parts(&self) -> CounterParts {
        let Some(marked) = self.marked_entries() else { return CounterParts::default() };
        let mut parts = self.counter_parts();
        parts.shards.retain(|part| marked.covers(part.dot()));
        parts.siblings.retain(|part| marked.covers(part.dot));
        parts
    }

    /// Returns the counter shard that will replace the marked counter parts when the pending actor
    /// retirement completes.
    pub(super) fn pending_fold(&self) -> Option<ShardPart> {
        let actor = Actor(self.metadata.retirement()?.mark_id()?);
        let parts = self.marked_parts();
        let span = ShardSpan { from: ShardPosition::default(), window: parts.window()? };
        Some(ShardPart {
            actor,
            latest: ShardPosition { version: FOLD_VERSION, total: parts.sum() },
            span,
        })
    }

    /// Resets the counter shard that a pending actor retirement will create, if a write has just
    /// reset all of the counter parts that the shard will replace. `before` holds those parts as
    /// they were before the write. Fails if the write reset only some of them.
    pub(super) fn reset_fold(&mut self, before: &CounterParts) -> Result<(), WriteRejection> {
        let after = self.marked_parts();
        match self.metadata.retirement().and_then(Retirement::mark_id) {
            Some(id) if after.is_empty() && !before.is_empty() => {
                let position = ShardPosition { version: FOLD_VERSION, total: 0 };
                self.metadata.counter_mut().reset(Actor(id), position);
                Ok(())
            }
            _ if after == *before => Ok(()),
            _ => Err(WriteRejection::StaleContext),
        }
    }

    /// Returns whether `other` has already completed the actor retirement that is pending in
    /// `self`.
    pub(super) fn is_retirement_completed_in(&self, other: &Self) -> bool {
        let theirs = other.metadata.retirement().map(|retirement| retirement.completed);
        theirs.is_some() && theirs == self.metadata.retirement().and_then(Retirement::mark_id)
    }

    /// Removes the version vector entries and counter parts that are marked for retirement, and
    /// clears the pending retirement.
    pub(super) fn remove_marked(&mut self) {
        let fields = self.metadata.fields_mut();
        let retirement = &mut fields.retirement;
        retirement.completed = retirement.mark_id().unwrap_or_default();
        retirement.generation = retirement.generation.saturating_add(1);
        let marked = std::mem::take(&mut retirement.marked);
        fields.receipts.remove_marked(|entry| marked.covers(entry));
        if let Some(counter) = &mut fields.counter {
            counter
                .shards
                .retain(|&actor, it| !marked.covers(Dot { actor, counter: it.version() }));
            self.siblings.retain(|dot, _| !(counter.adopted.contains(dot) && marked.covers(*dot)));
        }
        self.prune_metadata();
        let pinned: BTreeSet<Actor> =
            self.siblings.keys().map(|dot| dot.actor).chain(self.hole_actors()).collect();
        let upto = self.clock.upto().iter().filter(|(actor, counter)| {
            pinned.contains(actor) || marked.upto().get(actor).is_none_or(|last| last < counter)
        });
        let dots = self.clock.dots().iter();
        let dots = dots.filter(|dot| !marked.covers(**dot) || self.siblings.contains_key(dot));
        let upto = upto.map(|(actor, counter)| (*actor, *counter)).collect();
        self.clock = Clock::from_parts(upto, dots.copied().collect());
    }

    /// Discards this replica's local actor if it is marked for retirement.
    pub(super) fn release_marked_actor(&mut self) {
        let (Some(marked), Some(local_actor)) = (self.marked_entries(), self.local_actor) else {
            return;
        };
        let has_dot = marked.dots().iter().any(|dot| dot.actor == local_actor.actor);
        if has_dot || marked.upto().contains_key(&local_actor.actor) {
            self.local_actor = None;
        }
    }
}
