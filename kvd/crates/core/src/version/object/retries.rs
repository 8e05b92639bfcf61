//! Retry records, which prevent an abandoned attempt of a write from outliving its retry.
//!
//! A write that is retried on another coordinator can be stored twice, under different dots. The
//! client receives a context that covers only the retry, so its next write would leave the abandoned
//! attempt in place. The coordinator of a retry therefore records the retry in the object's
//! metadata. Once the retry has been superseded, every replica drops the other attempts.

use super::{Object, Record};
use crate::id::RequestId;
use crate::version::vector::Dot;
use std::collections::BTreeSet;

/// The maximum number of retry records in an object. The records that expire last are kept.
const RETRIES_MAX: usize = 8;

/// A record of one write that had an earlier attempt with an unknown outcome.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Retry {
    /// The latest time at which an earlier attempt can have received its dot, in Unix milliseconds.
    /// Without this bound, a later write that reuses the request ID would also be dropped, and
    /// `kvctl load` does reuse request IDs.
    pub(super) until_ms: u64,
    pub(super) dot: Dot,
    pub(super) request: RequestId,
    pub(super) checksum: u32,
}

/// Adds `more` to `retries`, and evicts the oldest records beyond [`RETRIES_MAX`].
pub(super) fn add_retries(retries: &mut BTreeSet<Retry>, more: impl IntoIterator<Item = Retry>) {
    retries.extend(more);
    while retries.len() > RETRIES_MAX {
        retries.pop_first();
    }
}

impl Object {
    /// Records that the sibling `dot` was stored by a retry whose earlier attempts cannot have been
    /// applied after `until_ms`.
    pub(super) fn record_retry(&mut self, dot: Dot, until_ms: Option<u64>) {
        let (Some(until_ms), Some(record)) = (until_ms, self.siblings.get(&dot)) else { return };
        // A duplicate tombstone is harmless, and a last-write-wins object has only one sibling.
        if record.value.is_some()
            && record.rank.is_none()
            && self.retries().all(|retry| retry.dot != dot || retry.until_ms < until_ms)
        {
            let retry = Retry { until_ms, dot, request: record.request, checksum: record.checksum };
            add_retries(&mut self.metadata.fields_mut().retries, [retry]);
        }
    }

    /// Removes the values that are earlier attempts of a superseded retry. The clock still covers
    /// them, so merging this object also removes them from the other replicas.
    pub(super) fn drop_abandoned_attempts(&mut self) {
        if self.retries().next().is_none() {
            return;
        }
        let abandoned = self.siblings.iter().filter(|(dot, record)| {
            record.value.is_some() && self.is_abandoned(record, dot.counter.ms())
        });
        let abandoned: Vec<Dot> = abandoned.map(|(dot, _)| *dot).collect();
        // An attempt cannot have superseded the write that superseded its retry. If no other
        // sibling remains, the value is therefore a new write that reuses the request ID.
        if abandoned.len() < self.siblings.len() {
            self.siblings.retain(|dot, _| !abandoned.contains(dot));
        }
    }

    /// Returns the record to store for a write at `now_ms`. If the write reuses the request ID of a
    /// superseded retry, the ID is changed so that the write is not dropped as an abandoned attempt.
    pub(super) fn distinguish_from_abandoned(&self, record: &Record, now_ms: u64) -> Record {
        // The sequence does not repeat, and all coordinators derive the same ID.
        const MULTIPLIER: u128 = 0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645;
        let mut record = record.clone();
        while self.is_abandoned(&record, now_ms) {
            record.request = RequestId(record.request.0.wrapping_mul(MULTIPLIER).wrapping_add(1));
        }
        record
    }

    /// Returns whether `dot` is a recorded retry that has another attempt among `candidates`.
    pub(super) fn is_retry_of_any(&self, dot: Dot, candidates: &[Dot]) -> bool {
        self.retries().filter(|retry| retry.dot == dot).any(|retry| {
            let mut records = candidates.iter().filter_map(|other| self.siblings.get(other));
            records.any(|record| record.request == retry.request)
        })
    }

    fn is_abandoned(&self, record: &Record, written_at_ms: u64) -> bool {
        self.retries().any(|retry| {
            (retry.request, retry.checksum) == (record.request, record.checksum)
                && written_at_ms <= retry.until_ms
                && !self.siblings.contains_key(&retry.dot)
        })
    }

    fn retries(&self) -> impl Iterator<Item = &Retry> {
        self.metadata.fields().into_iter().flat_map(|fields| &fields.retries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::Incarnation;
    use crate::value::Value;
    use crate::version::hlc::{Counter, HybridClock};
    use crate::version::object::{DotSource, Outline, WriteIntent};
    use crate::version::vector::{Actor, Clock};

    const UNTIL_MS: u64 = 5000;

    fn intent(context: &Clock, value: Option<&'static str>, request: u128) -> WriteIntent {
        let (value, request) = (value.map(|text| Value::Plain(text.into())), RequestId(request));
        let record = Record { value, request, checksum: 7, rank: None, expires_at_ms: None };
        WriteIntent::new(Some(context.clone()), record)
    }

    fn retry_of(first: &WriteIntent) -> WriteIntent {
        WriteIntent { retry_until_ms: Some(UNTIL_MS), ..first.clone() }
    }

    /// Applies a write to `base` under a new actor.
    fn apply(base: &Object, intent: &WriteIntent, actor: u64, now_ms: u64) -> Object {
        let clock = &mut HybridClock::resume(Counter::default());
        let source =
            DotSource { incarnation: Incarnation(0), clock, now_ms, fresh_actor: Actor(actor) };
        let applied = Object::coordinate(Some(base.clone()), intent, source).unwrap();
        applied.object.with_local_actor(None)
    }

    fn merged(objects: &[&Object]) -> Object {
        let mut all = Object::default();
        objects.iter().for_each(|object| _ = all.merge(object));
        all
    }

    fn values(object: &Object) -> Vec<&[u8]> {
        let live = object.live_values(0).into_iter();
        live.map(|(_, record)| &record.value.as_ref().unwrap().stored_bytes()[..]).collect()
    }

    #[test]
    fn superseding_a_retry_drops_its_other_attempts_in_any_merge_order() {
        let (empty, put) = (Object::default(), intent(&Clock::new(), Some("old"), 1));
        let first = apply(&empty, &put, 1, 1000);
        let second = apply(&empty, &retry_of(&put), 2, 1100);
        let third = apply(&empty, &retry_of(&put), 3, 1050);
        assert_eq!(values(&merged(&[&first, &second, &third])), [b"old"]);
        for value in [Some("new"), None] {
            let next = intent(third.clock(), value, 2);
            // The coordinator of the next write may hold any of the attempts.
            for base in [&empty, &first, &third, &merged(&[&first, &third])] {
                let last = apply(base, &next, 4, 1200);
                let mut order = [&first, &second, &third, &last];
                let expected = merged(&order);
                assert_eq!(values(&expected), Vec::from_iter(value.map(str::as_bytes)));
                for step in 0..12 {
                    order.swap(step % 3, step % 3 + 1);
                    assert_eq!(merged(&order), expected);
                }
            }
        }
    }

    #[test]
    fn new_write_that_reuses_the_request_id_is_kept() {
        let (empty, put) = (Object::default(), intent(&Clock::new(), Some("v"), 1));
        let retried = apply(&empty, &retry_of(&put), 1, 1000);
        let deleted = apply(&retried, &intent(retried.clock(), None, 2), 2, 1100);
        let stale_put = intent(deleted.clock(), Some("v"), 1);
        for (base, put, now_ms) in
            [(&deleted, &put, 1200), (&empty, &put, UNTIL_MS + 1), (&empty, &stale_put, 1200)]
        {
            let again = apply(base, put, 3, now_ms);
            assert_eq!(values(&merged(&[&deleted, &again])), [b"v"]);
        }
    }

    #[test]
    fn expired_retry_does_not_remove_an_attempt_that_is_still_live() {
        let (empty, put) = (Object::default(), intent(&Clock::new(), Some("v"), 1));
        let mut expiring = retry_of(&put);
        expiring.record.expires_at_ms = Some(1500);
        let both = merged(&[&apply(&empty, &put, 1, 1000), &apply(&empty, &expiring, 2, 1100)]);
        let after = apply(&both, &intent(&Clock::new(), Some("w"), 2), 3, 2000);
        assert_eq!(after.value_count(2000), 2);
    }

    #[test]
    fn retry_records_are_bounded_and_survive_encoding() {
        let mut object = Object::default();
        for request in 1..=20 {
            let retry = retry_of(&intent(object.clock(), Some("v"), request.into()));
            object = apply(&object, &retry, request, request);
        }
        assert_eq!(object.retries().count(), RETRIES_MAX);
        assert_eq!(Object::decode(object.encode().into()), Ok(object.clone()));
        let mut encoded = Vec::new();
        Outline::from_object(&object).encode_into(&mut encoded);
        assert_eq!(Outline::decode(encoded.into()), Ok(Outline::from_object(&object)));
    }
}
