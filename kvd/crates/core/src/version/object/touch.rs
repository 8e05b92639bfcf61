//! The touch operation, which sets a new expiry time on an existing version. A touch does not
//! create a dot, so any write that supersedes the version also supersedes the touch.

use super::metadata::{NO_EXPIRY, Touch};
use super::view::CounterParts;
use super::{AppliedWrite, Object, WriteIntent, WriteRejection};
use crate::version::hlc::Counter;
use crate::version::vector::Dot;

impl Object {
    /// Sets the expiry time of the key's value. Fails unless exactly one value is visible at
    /// `now_ms`.
    pub(super) fn touch(
        mut self,
        intent: &WriteIntent,
        now_ms: u64,
    ) -> Result<AppliedWrite, WriteRejection> {
        if intent.skew_repair.is_some() {
            self.rewind_counter(now_ms);
        }
        let visible = self.visible_values(now_ms, |_| 0);
        let [only] = &visible[..] else { return Err(WriteRejection::NotOneValue(visible.len())) };
        let expires_at_ms = intent.record.expires_at_ms.unwrap_or(NO_EXPIRY);
        if let Some(mut parts) = self.live_counter_parts(now_ms) {
            parts.shards.extend(self.pending_fold());
            self.touch_counter(&parts, expires_at_ms, now_ms);
        } else {
            let dots = self.live_siblings(now_ms).map(|(dot, _)| dot).collect();
            self.touch_siblings(dots, Touch { stamp: self.next_stamp(now_ms), expires_at_ms });
        }
        Ok(AppliedWrite { object: self, dot: only.dot, ceiling: None })
    }

    pub(super) fn touch_counter(&mut self, parts: &CounterParts, expires_at_ms: u64, now_ms: u64) {
        let stamp = self.next_stamp(now_ms);
        let counter = self.metadata.counter_mut();
        let expires_at_ms = counter.clamp_expiry(expires_at_ms);
        counter.touch(&parts.shards, stamp, expires_at_ms);
        let dots = parts.siblings.iter().map(|part| part.dot).collect();
        self.touch_siblings(dots, Touch { stamp, expires_at_ms });
    }

    pub(super) fn touch_siblings(&mut self, dots: Vec<Dot>, touch: Touch) {
        let fields = self.metadata.fields_mut();
        fields.touches.extend(dots.into_iter().map(|dot| (dot, touch)));
        fields.touched_until_ms = fields.touched_until_ms.max(touch.expires_at_ms);
    }

    /// Generates a timestamp for a touch (TTL update) that is greater than the timestamp of every
    /// earlier touch in this object. A later touch therefore wins even if its coordinator's clock
    /// is behind.
    pub(super) fn next_stamp(&self, now_ms: u64) -> u64 {
        let siblings = self.metadata.fields().into_iter().flat_map(|it| it.touches.values());
        let shards = self.metadata.counter().and_then(|counter| counter.last_stamp());
        let last = siblings.map(|touch| touch.stamp).chain(shards).max();
        Counter::at_ms(now_ms).0.max(last.map_or(0, |last| last.saturating_add(1)))
    }
}
