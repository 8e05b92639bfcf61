//! The mutable, mergeable state of an object. Siblings are immutable, so any state that changes
//! without creating a version is stored here.

mod encoding;

pub(crate) use encoding::{decode_position, encode_position};

use super::counter::PnCounter;
use super::holes::Hole;
use super::legacy::{Retry, add_retries};
use super::receipts::Receipts;
use crate::version::vector::{Clock, Dot};
use siphasher::sip::SipHasher13;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;
use std::sync::Arc;

/// The sentinel expiry time for a value that has no TTL.
pub(super) const NO_EXPIRY: u64 = u64::MAX;

/// An object's mergeable metadata: TTL updates, counter state, actor retirement state, receipts
/// and holes. Clones share it until one of them is modified.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Metadata(Option<Arc<MetadataFields>>);

#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct MetadataFields {
    /// The most recent touch (TTL update) of each touched sibling, and of each retried put whose
    /// touched value has expired.
    pub(super) touches: BTreeMap<Dot, Touch>,
    pub(super) touched_until_ms: u64,
    pub(super) counter: Option<PnCounter>,
    pub(super) retirement: Retirement,
    pub(super) retries: BTreeSet<Retry>,
    pub(super) receipts: Receipts,
    /// Sorted and disjoint. Holes are merged together with the siblings.
    pub(super) holes: Vec<Hole>,
}

/// A touch (TTL update), which overrides a sibling's original expiry time. If a sibling is touched
/// more than once, the touch with the highest `stamp` wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Touch {
    pub(super) stamp: u64,
    pub(super) expires_at_ms: u64,
}

/// The progress of actor retirement; see [`super::retire`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Retirement {
    /// The number of actor retirements completed for this key.
    pub(super) generation: u32,
    /// The ID of the most recently completed actor retirement, as returned by
    /// [`Retirement::mark_id`].
    pub(super) completed: u64,
    /// The version vector entries that the pending actor retirement will remove. Empty if no
    /// retirement is in progress.
    pub(super) marked: Clock,
}

impl MetadataFields {
    /// Returns whether there are receipts and nothing else. This is true of most overwritten keys, so
    /// it has fast paths.
    fn has_only_receipts(&self) -> bool {
        let Self { touches, touched_until_ms, counter, retirement, retries, receipts, holes } =
            self;
        !receipts.is_empty()
            && touches.is_empty()
            && *touched_until_ms == 0
            && counter.is_none()
            && *retirement == Retirement::default()
            && retries.is_empty()
            && holes.is_empty()
    }
}

impl Retirement {
    /// Returns the actor retirement stage, a number that increases each time a retirement starts or
    /// completes.
    pub(super) fn stage(&self) -> u32 {
        self.generation.saturating_mul(2).saturating_add(u32::from(!self.marked.is_empty()))
    }

    /// Returns a hash that identifies the set of entries marked for retirement, or `None` if no
    /// retirement is in progress.
    pub(super) fn mark_id(&self) -> Option<u64> {
        if self.marked.is_empty() {
            return None;
        }
        let mut bytes = self.generation.to_be_bytes().to_vec();
        super::encoding::encode_clock(&mut bytes, &self.marked);
        let mut hasher = SipHasher13::new();
        hasher.write(&bytes);
        Some(hasher.finish())
    }

    fn precedence(&self) -> impl Ord {
        (self.stage(), self.completed, self.mark_id())
    }
}

impl Metadata {
    /// Returns whether the metadata is empty, in which case the object can use an encoding without
    /// metadata.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the latest expiry time that any touch has set on the key, in Unix milliseconds, or 0
    /// if the key was never touched. The time is retained after the touched version is replaced,
    /// because a stale replica may still hold that version.
    pub fn touched_until_ms(&self) -> u64 {
        self.fields().map_or(0, |fields| fields.touched_until_ms)
    }

    /// Returns whether the key has a counter, even one that was deleted or has expired.
    pub fn has_counter(&self) -> bool {
        self.counter().is_some()
    }

    /// Returns the number of stored counter shards.
    pub fn shard_count(&self) -> usize {
        self.counter().map_or(0, |counter| counter.shards.len())
    }

    pub(super) fn fields(&self) -> Option<&MetadataFields> {
        self.0.as_deref()
    }

    /// Returns a mutable reference to the metadata fields, allocating them if necessary. The caller
    /// must set at least one field, so that empty metadata has only one representation.
    pub(super) fn fields_mut(&mut self) -> &mut MetadataFields {
        Arc::make_mut(self.0.get_or_insert_default())
    }

    pub(super) fn counter(&self) -> Option<&PnCounter> {
        self.fields()?.counter.as_ref()
    }

    pub(super) fn counter_mut(&mut self) -> &mut PnCounter {
        self.fields_mut().counter.get_or_insert_default()
    }

    pub(super) fn retirement(&self) -> Option<&Retirement> {
        self.fields().map(|fields| &fields.retirement)
    }

    pub(super) fn is_adopted(&self, dot: Dot) -> bool {
        self.counter().is_some_and(|counter| counter.adopted.contains(&dot))
    }

    pub(super) fn is_initial_value(&self, dot: Dot) -> bool {
        self.counter().is_some_and(|counter| counter.initial_values.contains(&dot))
    }

    pub(super) fn touch_of(&self, dot: Dot) -> Option<&Touch> {
        self.fields()?.touches.get(&dot)
    }

    /// Returns a sibling's effective expiry time. This is the time set by the sibling's last touch
    /// (TTL update), or the original expiry time `written` if it was never touched.
    pub(super) fn expires_at_ms(&self, dot: Dot, written: Option<u64>) -> u64 {
        self.touch_of(dot).map_or(written.unwrap_or(NO_EXPIRY), |touch| touch.expires_at_ms)
    }

    /// Returns the latest expiry time among the counter shards in the current expiry window.
    pub(super) fn shards_expire_at_ms(&self) -> Option<u64> {
        self.counter()?.parts().iter().map(|part| part.span.window.expires_at_ms).max()
    }

    /// Merges `other` into this metadata as a lattice join. The caller must [prune](Self::prune)
    /// the result.
    pub(super) fn merge(&mut self, other: &Self) {
        let Some(theirs) = other.fields() else { return };
        let ours = self.fields_mut();
        for (dot, touch) in &theirs.touches {
            let last = ours.touches.entry(*dot).or_insert(*touch);
            *last = (*last).max(*touch);
        }
        ours.touched_until_ms = ours.touched_until_ms.max(theirs.touched_until_ms);
        if let Some(counter) = &theirs.counter {
            ours.counter.get_or_insert_default().merge(counter);
        }
        if theirs.retirement.precedence() > ours.retirement.precedence() {
            ours.retirement = theirs.retirement.clone();
        }
        add_retries(&mut ours.retries, theirs.retries.iter().copied());
        ours.receipts.merge(&theirs.receipts);
    }

    /// Drops the metadata entries that refer to siblings that no longer exist.
    pub(super) fn prune(&mut self, is_sibling: impl Fn(&Dot) -> bool) {
        let Some(fields) = self.0.as_mut().filter(|it| !it.has_only_receipts()) else { return };
        let fields = Arc::make_mut(fields);
        fields.touches.retain(|dot, _| is_sibling(dot) || fields.receipts.is_retried(*dot));
        if let Some(counter) = &mut fields.counter {
            counter.adopted.retain(&is_sibling);
            counter.initial_values.retain(is_sibling);
        }
        if *fields == MetadataFields::default() {
            self.0 = None;
        }
    }
}
