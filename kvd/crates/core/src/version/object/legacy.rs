//! Retry records, which objects from below protocol level 10 have instead of [receipts](super::receipts).
//!
//! A forwarded put that is retried on another coordinator can be stored twice, under different dots.
//! The client receives a context that covers only the retry, so its next write would leave the
//! abandoned attempt in place. The coordinator of a retry therefore recorded the retry in the object's
//! metadata. Once the retry has been superseded, every replica drops the other attempts.

use super::{AttemptTag, ForwardingId, Metadata, Object, Record};
use crate::id::RequestId;
use crate::version::vector::Dot;
use std::collections::BTreeSet;

/// The maximum number of retry records in an object. The newest records are kept.
const RETRIES_MAX: usize = 8;

/// A record of one write that had an earlier attempt with an unknown outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Retry {
    pub(super) dot: Dot,
    pub(super) request: RequestId,
    pub(super) forwarding_id: ForwardingId,
}

impl Retry {
    fn has_attempt(&self, record: &Record) -> bool {
        self.request == record.request
            && record.attempt_tag == Some(AttemptTag::Legacy(self.forwarding_id))
    }
}

/// Orders the records by age, whereas dots are ordered by actor.
impl Ord for Retry {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        let key = |it: &Self| (it.dot.counter, it.dot.actor, it.request, it.forwarding_id);
        key(self).cmp(&key(other))
    }
}

impl PartialOrd for Retry {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// Adds `more` to `retries`, and evicts the oldest records beyond [`RETRIES_MAX`].
pub(super) fn add_retries(retries: &mut BTreeSet<Retry>, more: impl IntoIterator<Item = Retry>) {
    retries.extend(more);
    while retries.len() > RETRIES_MAX {
        retries.pop_first();
    }
}

impl Object {
    /// Removes the other attempts of every superseded retry. The clock still covers them, so merging
    /// this object also removes them from the other replicas.
    pub(super) fn drop_abandoned_attempts(&mut self) {
        // A dropped attempt may itself be a recorded retry, so the search is repeated.
        while let Some(abandoned) = self.find_abandoned_attempt() {
            self.siblings.retain(|dot, _| *dot != abandoned);
        }
    }

    fn find_abandoned_attempt(&self) -> Option<Dot> {
        let mut superseded = self.retries().filter(|retry| {
            !self.siblings.contains_key(&retry.dot) && self.metadata.find_hole(retry.dot).is_none()
        });
        superseded.find_map(|retry| {
            let attempts = self.siblings.iter().filter(|(_, record)| retry.has_attempt(record));
            let attempts: Vec<Dot> = attempts.map(|(dot, _)| *dot).collect();
            // An increment keeps one attempt as part of the counter and removes the others, which
            // does not supersede the value. A concurrent increment may have kept a different one.
            let is_adopted = attempts.iter().any(|dot| self.metadata.is_adopted(*dot));
            attempts.first().copied().filter(|_| !is_adopted)
        })
    }

    /// Returns whether `dot` is a recorded retry that has an attempt outside `excluded`.
    pub(super) fn has_other_attempt(&self, dot: Dot, excluded: &[Dot]) -> bool {
        self.retries().filter(|retry| retry.dot == dot).any(|retry| {
            self.siblings
                .iter()
                .any(|(other, it)| retry.has_attempt(it) && !excluded.contains(other))
        })
    }

    fn retries(&self) -> impl Iterator<Item = &Retry> {
        self.metadata.retries()
    }
}

impl Metadata {
    pub(super) fn retries(&self) -> impl Iterator<Item = &Retry> {
        self.fields().into_iter().flat_map(|fields| &fields.retries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::Incarnation;
    use crate::value::Value;
    use crate::version::hlc::{Counter, HybridClock};
    use crate::version::object::{
        DotSource, Outline, ReadCoverage, RecentIncrements, ReplicaRead, WriteIntent,
        WriteRejection,
    };
    use crate::version::vector::{Actor, Clock};

    fn intent(context: &Clock, value: Option<&'static str>, request: u128) -> WriteIntent {
        let (value, request) = (value.map(|text| Value::Plain(text.into())), RequestId(request));
        let attempt_tag = ForwardingId::new(1).map(AttemptTag::Legacy).filter(|_| value.is_some());
        let record = Record {
            value,
            request,
            checksum: 7,
            rank: None,
            expires_at_ms: None,
            attempt_tag,
            value_type: Default::default(),
        };
        WriteIntent::new(Some(context.clone()), record)
    }

    fn retry_of(first: &WriteIntent) -> WriteIntent {
        WriteIntent { is_retry: true, ..first.clone() }
    }

    /// Applies a write to `base` under a new actor, and records a retry as older releases did. No other
    /// replica has any data.
    fn apply(base: &Object, intent: &WriteIntent, actor: u64, now_ms: u64) -> Object {
        let clock = &mut HybridClock::resume(Counter::default());
        let source =
            DotSource { incarnation: Incarnation(0), clock, now_ms, fresh_actor: Actor(actor) };
        let mut intent = intent.clone();
        let read = ReplicaRead { merged: Object::default(), coverage: ReadCoverage::All };
        intent.read.get_or_insert(Box::new(read));
        let mut applied = Object::coordinate(Some(base.clone()), &intent, source).unwrap();
        if let (true, Some(AttemptTag::Legacy(forwarding_id))) =
            (intent.is_retry, intent.record.attempt_tag)
        {
            let retry = Retry { dot: applied.dot, request: intent.record.request, forwarding_id };
            add_retries(&mut applied.object.metadata.fields_mut().retries, [retry]);
            applied.object.drop_abandoned_attempts();
        }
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
        let concurrent = apply(&empty, &intent(&Clock::new(), Some("w"), 3), 4, 1150);
        for base in [&deleted, &empty] {
            for context in [deleted.clock(), &Clock::new()] {
                for attempt_tag in [None, ForwardingId::new(2).map(AttemptTag::Legacy)] {
                    let mut put = intent(context, Some("v"), 1);
                    put.record.attempt_tag = attempt_tag;
                    let all = merged(&[&deleted, &apply(base, &put, 3, 1200), &concurrent]);
                    assert_eq!(values(&all), [b"v", b"w"]);
                }
            }
        }
    }

    #[test]
    fn write_is_not_deduplicated_against_a_stale_or_expired_attempt() {
        let (empty, put) = (Object::default(), intent(&Clock::new(), Some("v"), 1));
        let stale = apply(&empty, &put, 1, 1000);
        let deleted = apply(&stale, &intent(stale.clock(), None, 2), 2, 1100);
        let mut retry = retry_of(&put);
        retry.record.attempt_tag = ForwardingId::new(2).map(AttemptTag::Legacy);
        assert_eq!(values(&merged(&[&deleted, &apply(&stale, &retry, 3, 1200)])), [b"v"]);

        for context in [deleted.clock(), &Clock::new()] {
            let again = intent(context, Some("v"), 1);
            let clock = &mut HybridClock::resume(Counter::default());
            let source = DotSource {
                incarnation: Incarnation(0),
                clock,
                now_ms: 1200,
                fresh_actor: Actor(3),
            };
            let rejection = Object::coordinate(Some(stale.clone()), &again, source).unwrap_err();
            assert_eq!(rejection, WriteRejection::NeedsRead);
        }

        let mut expiring = put.clone();
        expiring.record.expires_at_ms = Some(1100);
        let expired = apply(&empty, &expiring, 1, 1000);
        assert_eq!(apply(&expired, &put, 2, 1200).value_count(1200), 1);
    }

    #[test]
    fn repeated_put_asks_for_a_quorum_read_before_it_replaces_its_value() {
        let put = intent(&Clock::new(), Some("v"), 1);
        let first = apply(&Object::default(), &put, 1, 1000);
        let repeat = |reads: &[(&Object, ReadCoverage)], can_read_quorum| {
            let mut again = WriteIntent { can_read_quorum, ..put.clone() };
            again.record.attempt_tag = None;
            for (merged, coverage) in reads {
                again.add_read(ReplicaRead { merged: (*merged).clone(), coverage: *coverage });
            }
            let clock = &mut HybridClock::resume(Counter::default());
            let (incarnation, fresh_actor) = (Incarnation(0), Actor(3));
            let source = DotSource { incarnation, clock, now_ms: 1200, fresh_actor };
            let applied = Object::coordinate(Some(first.clone()), &again, source)?;
            Ok(first.siblings().contains_key(&applied.dot))
        };
        // The read can even lack the coordinator's own copy.
        let failed = (&Object::default(), ReadCoverage::Partial);
        let quorum = (&first, ReadCoverage::Quorum);
        assert_eq!(repeat(&[failed], true), Err(WriteRejection::NeedsQuorumRead));
        assert_eq!(repeat(&[failed, quorum], false), Ok(true));
        assert_eq!(repeat(&[failed, failed], false), Ok(false));

        let deleted = apply(&first, &intent(first.clock(), None, 2), 2, 1100);
        assert_eq!(repeat(&[(&deleted, ReadCoverage::Partial), quorum], false), Ok(false));
    }

    #[test]
    fn repeated_put_survives_if_the_coordinator_cannot_learn_of_the_delete() {
        let (empty, put) = (Object::default(), intent(&Clock::new(), Some("v"), 1));
        let first = apply(&empty, &put, 1, 1000);
        let retried = apply(&empty, &retry_of(&put), 2, 1050);
        let failed_read = ReplicaRead { merged: empty.clone(), coverage: ReadCoverage::Partial };
        for seen in [&first, &retried] {
            let deleted = apply(seen, &intent(seen.clock(), None, 2), 3, 1100);
            for read in [None, Some(Box::new(failed_read.clone()))] {
                let mut again = intent(deleted.clock(), Some("v"), 1);
                again.record.attempt_tag = ForwardingId::new(2).map(AttemptTag::Legacy);
                let again = WriteIntent { read, ..again };
                assert_eq!(values(&merged(&[&deleted, &apply(&first, &again, 4, 1200)])), [b"v"]);
            }
        }
    }

    /// Increments the counter in `base` by 1 under a new actor.
    fn increment(base: &Object, actor: u64) -> Object {
        let add = intent(&Clock::new(), None, actor.into());
        let clock = &mut HybridClock::resume(Counter::default());
        let source = DotSource {
            incarnation: Incarnation(0),
            clock,
            now_ms: 1200,
            fresh_actor: Actor(actor),
        };
        let mut increments = RecentIncrements::default();
        increments.coordinate(Some(base.clone()), &add, 1, source).unwrap().object
    }

    #[test]
    fn concurrent_increments_that_keep_different_attempts_do_not_lose_the_value() {
        let (empty, put) = (Object::default(), intent(&Clock::new(), Some("100"), 1));
        let first = apply(&empty, &put, 1, 1000);
        let [second, third] = [2, 3].map(|it| apply(&empty, &retry_of(&put), it, 1000 + it));
        let one = increment(&merged(&[&second, &third]), 4);
        let other = increment(&merged(&[&first, &second]), 5);
        for order in [[&first, &one, &other], [&first, &other, &one], [&one, &other, &first]] {
            assert_eq!(merged(&order).sum(1300), Ok(102));
        }
    }

    #[test]
    fn increment_keeps_the_value_of_a_retried_put() {
        let (empty, put) = (Object::default(), intent(&Clock::new(), Some("100"), 1));
        for (first, second) in [(1, 2), (2, 1)] {
            let first = apply(&empty, &put, first, 1000);
            let both = merged(&[&first, &apply(&empty, &retry_of(&put), second, 1100)]);
            let added = increment(&both, 3);
            for replica in [&empty, &first, &both] {
                assert_eq!(merged(&[replica, &added]).sum(1300), Ok(101));
            }
        }
    }

    #[test]
    fn late_attempt_is_dropped_by_its_own_coordinator() {
        let (empty, put) = (Object::default(), intent(&Clock::new(), Some("v"), 1));
        let retried = apply(&empty, &retry_of(&put), 1, 1000);
        let deleted = apply(&retried, &intent(retried.clock(), None, 2), 2, 1100);
        let late = apply(&deleted, &put, 3, 1200);
        assert!(values(&late).is_empty());
        assert!(values(&merged(&[&retried, &deleted, &late])).is_empty());
        assert_eq!(Object::decode(late.encode().into()), Ok(late.clone()));
        let mut expiring = intent(&Clock::new(), Some("w"), 3);
        expiring.record.expires_at_ms = Some(900);
        let without_tombstone = merged(&[&late, &apply(&empty, &expiring, 4, 800)]);
        assert_eq!(Outline::from_object(&without_tombstone).horizon_ms(), u64::MAX);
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
