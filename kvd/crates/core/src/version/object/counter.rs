//! A PN-counter with observed-reset semantics and an optional TTL.
//!
//! As in Cassandra 2.1, each actor owns one shard and is the only writer of that shard's running
//! total. A reset does not remove a shard, because a concurrent increment would then restore the
//! whole total (a known anomaly of Riak's embedded counters). Instead, a reset records the shard
//! position that the client observed, and only later increments count. Every field is merged by
//! taking the maximum, so the merge is a lattice join and never depends on the current time.
//!
//! Expiry is evaluated when the counter is read. Each shard belongs to an expiry window, which runs
//! from the increment that created the counter until its expiry time. `opened_ms` is the start time
//! of the newest window. A shard whose window ended by `opened_ms` no longer counts. The remaining
//! shards are summed as a single counter, which expires when the last of their windows ends.

use crate::id::RequestId;
use crate::version::hlc::Counter;
use crate::version::vector::{Actor, Dot};
use std::collections::{BTreeMap, BTreeSet};

/// The replicated state of a PN-counter. It consists of one counter shard per actor, plus any
/// numeric siblings that count toward the sum.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct PnCounter {
    /// The start time of the newest expiry window, in Unix milliseconds.
    pub(super) opened_ms: u64,
    /// The latest window start that was found to be in the future, or 0. Raising it is the only way to
    /// lower `opened_ms`, because a merge compares this field first. See [`super::skew`].
    pub(super) rewound_from_ms: u64,
    pub(super) shards: BTreeMap<Actor, Shard>,
    /// The dots of the numeric siblings that count toward the counter's sum (adopted siblings).
    /// They are still stored as siblings, so a client that read one as an ordinary value can
    /// overwrite it.
    pub(super) adopted: BTreeSet<Dot>,
    /// The adopted siblings that were the counter's only initial value when they were adopted. If such
    /// a sibling meets another adopted one, they come from concurrent puts and must not be summed. The
    /// other adopted siblings were stored below protocol level 13, and keep their sum.
    pub(super) initial_values: BTreeSet<Dot>,
    /// The actor retirement stage at which old counter shards were last compacted into a single
    /// shard.
    pub(super) folded_stage: u32,
    /// The version of the newest numeric sibling that has been compacted into a counter shard.
    pub(super) folded_siblings: Counter,
}

/// A position in a counter shard's history: the version of an increment and the running total after
/// it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct ShardPosition {
    /// The version of the increment: the timestamp component of its dot.
    pub version: Counter,
    /// The counter shard's running total, up to and including the increment at `version`.
    pub total: i128,
}

/// The lifetime of a counter with a TTL, from the increment that creates it until it expires.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(super) struct ExpiryWindow {
    pub(super) expires_at_ms: u64,
    /// The start time of the expiry window, in Unix milliseconds. The start time also identifies
    /// the window, so a TTL update applies even to counter shards that were added to the window
    /// concurrently.
    pub(super) opened_ms: u64,
}

/// The increments of a counter shard after position `from`, together with the expiry window that
/// they belong to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(super) struct ShardSpan {
    pub(super) from: ShardPosition,
    pub(super) window: ExpiryWindow,
}

/// The latest state of a counter shard, as written by the actor that owns it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(super) struct ShardHead {
    pub(super) latest: ShardPosition,
    pub(super) span: ShardSpan,
    pub(super) request: RequestId,
}

/// The most recent touch (TTL update) of a counter shard, including the range of increments that it
/// extends.
///
/// The range is stored because the shard's owner may miss the touch. The owner then considers those
/// increments expired at their original expiry time and starts a new range. The stored range lets
/// the earlier increments still count once the touch is merged.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ShardTouch {
    pub(super) stamp: u64,
    pub(super) span: ShardSpan,
    /// The counter shard's version at the time of the touch (TTL update). Once the shard has been
    /// reset up to this version, the increments that the touch extended no longer count.
    pub(super) version: Counter,
}

/// A counter shard, which holds the increments made by one actor.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Shard {
    pub(super) head: ShardHead,
    /// The position of the counter shard's last reset. Increments up to this position have been
    /// deleted or overwritten.
    pub(super) reset: ShardPosition,
    pub(super) touch: Option<ShardTouch>,
}

/// One counter shard's contribution to the sum in the current expiry window.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ShardPart {
    pub(super) actor: Actor,
    pub(super) latest: ShardPosition,
    pub(super) span: ShardSpan,
}

impl ShardPart {
    pub(super) fn dot(&self) -> Dot {
        Dot { actor: self.actor, counter: self.latest.version }
    }

    pub(super) fn amount(&self) -> i128 {
        self.latest.total.wrapping_sub(self.span.from.total)
    }
}

impl Shard {
    /// Returns the version of the counter shard's latest increment or of its reset position,
    /// whichever is newer.
    pub(super) fn version(&self) -> Counter {
        self.head.latest.version.max(self.reset.version)
    }
}

impl PnCounter {
    pub(super) fn merge(&mut self, other: &Self) {
        (self.rewound_from_ms, self.opened_ms) =
            (self.rewound_from_ms, self.opened_ms).max((other.rewound_from_ms, other.opened_ms));
        self.folded_stage = self.folded_stage.max(other.folded_stage);
        self.folded_siblings = self.folded_siblings.max(other.folded_siblings);
        self.adopted.extend(&other.adopted);
        self.initial_values.extend(&other.initial_values);
        for (actor, theirs) in &other.shards {
            let ours = self.shards.entry(*actor).or_default();
            ours.head = ours.head.max(theirs.head);
            ours.reset = ours.reset.max(theirs.reset);
            ours.touch = ours.touch.max(theirs.touch);
        }
    }

    /// Returns each counter shard's contribution to the sum in the current expiry window, even if
    /// that window has expired.
    pub(super) fn parts(&self) -> Vec<ShardPart> {
        let touches = self.touches_by_window();
        let part = |(&actor, shard): (&Actor, &Shard)| {
            let touched = shard.touch.filter(|touch| touch.version > shard.reset.version);
            let spans = [Some(shard.head.span), touched.map(|touch| touch.span)];
            let spans = spans.into_iter().flatten().map(|span| {
                let touch = touches.get(&span.window.opened_ms);
                ShardSpan { window: touch.map_or(span.window, |(_, window)| *window), ..span }
            });
            let span = spans.filter(|span| span.window.expires_at_ms > self.opened_ms).reduce(
                |a, b| ShardSpan { from: a.from.min(b.from), window: a.window.max(b.window) },
            )?;
            let (latest, from) = (shard.head.latest, span.from.max(shard.reset));
            let span = ShardSpan { from, ..span };
            (latest.version > from.version).then_some(ShardPart { actor, latest, span })
        };
        self.shards.iter().filter_map(part).collect()
    }

    /// Returns the counter shards that have increments newer than their last reset, across all
    /// expiry windows.
    pub(super) fn unreset_shards(&self) -> impl Iterator<Item = ShardPart> {
        let shards = self.shards.iter().filter(|(_, it)| it.head.latest.version > it.reset.version);
        shards.map(|(&actor, it)| ShardPart { actor, latest: it.head.latest, span: it.head.span })
    }

    /// Returns the latest TTL update for each expiry window, as a map from the window's start time
    /// to the update's timestamp and the updated window.
    fn touches_by_window(&self) -> BTreeMap<u64, (u64, ExpiryWindow)> {
        let mut touches = BTreeMap::new();
        for ShardTouch { stamp, span, .. } in self.shards.values().filter_map(|shard| shard.touch) {
            let touch = (stamp, span.window);
            let last = touches.entry(span.window.opened_ms).or_insert(touch);
            *last = touch.max(*last);
        }
        touches
    }

    /// Starts a new expiry window. Counter shards that have expired by `now_ms` no longer count
    /// toward the sum.
    pub(super) fn open_window(&mut self, now_ms: u64) {
        self.opened_ms = now_ms.max(self.opened_ms.saturating_add(1));
    }

    /// Clamps an expiry time so that it falls after the start of the newest window. The window may
    /// start in the future if a node with a faster clock opened it.
    pub(super) fn clamp_expiry(&self, expires_at_ms: u64) -> u64 {
        expires_at_ms.max(self.opened_ms.saturating_add(1))
    }

    /// Adds `delta` to the counter shard owned by `dot.actor`, which must be the caller's own
    /// actor.
    pub(super) fn add(&mut self, dot: Dot, delta: i64, request: RequestId, window: ExpiryWindow) {
        let part = self.parts().into_iter().find(|part| part.actor == dot.actor);
        let head = &mut self.shards.entry(dot.actor).or_default().head;
        let from = part.map_or(head.latest, |part| part.span.from);
        let total = head.latest.total.wrapping_add(delta.into());
        let latest = ShardPosition { version: dot.counter, total };
        *head = ShardHead { latest, span: ShardSpan { from, window }, request };
    }

    /// Discards the increments up to `position` in the counter shard owned by `actor`.
    pub(super) fn reset(&mut self, actor: Actor, position: ShardPosition) {
        let shard = self.shards.entry(actor).or_default();
        shard.reset = shard.reset.max(position);
    }

    /// Returns the timestamp of the counter's latest touch (TTL update), if any.
    pub(super) fn last_stamp(&self) -> Option<u64> {
        self.shards.values().filter_map(|shard| Some(shard.touch?.stamp)).max()
    }

    /// Sets a new expiry time on the counter shards listed in `parts`.
    pub(super) fn touch(&mut self, parts: &[ShardPart], stamp: u64, expires_at_ms: u64) {
        // The records overwritten below may be the only evidence that an earlier window was shortened.
        let earlier = self.touches_by_window();
        for Shard { head, touch, .. } in self.shards.values_mut() {
            if let Some(&(stamp, window)) = earlier.get(&head.span.window.opened_ms)
                && touch.is_none_or(|own| own.stamp < stamp)
            {
                let span = ShardSpan { window, ..head.span };
                *touch = Some(ShardTouch { stamp, span, version: head.latest.version });
            }
        }
        for part in parts {
            let span = ShardSpan {
                window: ExpiryWindow { expires_at_ms, ..part.span.window },
                ..part.span
            };
            let touch = ShardTouch { stamp, span, version: part.latest.version };
            self.shards.entry(part.actor).or_default().touch = Some(touch);
        }
    }
}
