//! Corrects the expiry of a counter that was written by a node whose clock was ahead.
//!
//! A put or a touch replaces the expiry time of an ordinary value. A counter needs more, because an
//! increment keeps its expiry time, and no expiry time may precede the start of its newest window.

use super::Object;
use super::counter::{ExpiryWindow, ShardPart};
use super::metadata::NO_EXPIRY;
use crate::membership::clock_vote::is_in_future;

/// Permission for a write to correct times that are in the future. The coordinator must have verified
/// its time, because correct times also appear to be in the future if its clock is behind.
#[derive(Clone, Copy, Debug)]
pub struct SkewRepair {
    /// The keyspace's maximum TTL, or 0 if it has none.
    pub ttl_max_ms: u64,
}

impl Object {
    /// Moves the windows that start in the future to `now_ms`, and keeps their length. Increments that
    /// such a window ended prematurely count again.
    pub(super) fn rewind_counter(&mut self, now_ms: u64) {
        let Some(counter) = self.metadata.counter() else { return };
        // A window keeps its start time as an ID, and must be moved only once.
        let (opened_ms, rewound_from_ms) = (counter.opened_ms, counter.rewound_from_ms);
        let is_skewed = |start_ms: u64| {
            is_in_future(start_ms, now_ms) && (start_ms > rewound_from_ms || start_ms == opened_ms)
        };
        let starts = counter.shards.values().map(|shard| shard.head.span.window.opened_ms);
        let Some(latest_ms) = starts.chain([opened_ms]).filter(|it| is_skewed(*it)).max() else {
            return;
        };
        let mut parts = self.counter_parts();
        let has_ended = |shard: &ShardPart| {
            is_in_future(shard.span.window.opened_ms, now_ms)
                && parts.shards.iter().all(|it| it.actor != shard.actor)
        };
        let ended = Vec::from_iter(counter.unreset_shards().filter(has_ended));
        parts.shards.extend(self.pending_fold());
        parts.shards.retain(|it| is_skewed(it.span.window.opened_ms));
        parts
            .siblings
            .retain(|it| is_skewed(opened_ms) && is_in_future(it.dot.counter.ms(), now_ms));

        let counter = self.metadata.counter_mut();
        counter.rewound_from_ms = latest_ms.max(rewound_from_ms.saturating_add(1));
        counter.opened_ms = opened_ms.min(now_ms);
        ended.iter().for_each(|shard| counter.reset(shard.actor, shard.latest));
        if let Some(ExpiryWindow { expires_at_ms, opened_ms }) = parts.window()
            && expires_at_ms != NO_EXPIRY
        {
            self.touch_counter(&parts, now_ms + expires_at_ms.saturating_sub(opened_ms), now_ms);
        }
    }

    /// Shortens the counter's remaining TTL to the keyspace's maximum.
    pub(super) fn limit_counter_ttl(&mut self, repair: SkewRepair, now_ms: u64) {
        if repair.ttl_max_ms == 0 {
            return;
        }
        let limit_ms = now_ms + repair.ttl_max_ms;
        let mut parts = self.counter_parts();
        if parts.window().is_some_and(|it| is_in_future(it.expires_at_ms, limit_ms)) {
            parts.shards.extend(self.pending_fold());
            self.touch_counter(&parts, limit_ms, now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, RequestId};
    use crate::version::hlc::{Counter, HybridClock};
    use crate::version::object::{DotSource, RecentIncrements, Record, WriteAction, WriteIntent};
    use crate::version::vector::Actor;

    const NOW: u64 = 1_000_000;
    const AHEAD: u64 = NOW + 86_400_000;

    /// Adds 1 under a new actor, with a TTL of 100 ms.
    fn add(object: &Object, now_ms: u64) -> Object {
        let record = Record {
            value: None,
            request: RequestId(now_ms.into()),
            checksum: 0,
            rank: None,
            expires_at_ms: Some(now_ms + 100),
            attempt_tag: None,
            value_type: Default::default(),
        };
        let intent = WriteIntent {
            action: WriteAction::Add(1),
            skew_repair: Some(SkewRepair { ttl_max_ms: 0 }),
            ..WriteIntent::new(None, record)
        };
        let clock = &mut HybridClock::resume(Counter(0));
        let source =
            DotSource { incarnation: Incarnation(1), clock, now_ms, fresh_actor: Actor(now_ms) };
        let done = RecentIncrements::default().coordinate(Some(object.clone()), &intent, 1, source);
        Object::decode(done.unwrap().object.encode().into()).unwrap()
    }

    #[test]
    fn rewound_window_expires_despite_stale_copies() {
        let ended = add(&add(&Object::default(), NOW), AHEAD);
        let skewed = add(&ended, AHEAD + 200);
        let mut object = add(&add(&skewed, NOW + 10), NOW + 20);
        assert!(!object.merge(&skewed) && !object.merge(&ended));
        assert_eq!([109, 110].map(|ms| object.sum(NOW + ms)), [Ok(4), Ok(0)]);
        object = add(&object, NOW + 200);
        assert_eq!([299, 300].map(|ms| object.sum(NOW + ms)), [Ok(1), Ok(0)]);
        object.merge(&add(&skewed, AHEAD + 400));
        object = add(&object, NOW + 210);
        assert_eq!([309, 310].map(|ms| object.sum(NOW + ms)), [Ok(3), Ok(0)]);
    }
}
