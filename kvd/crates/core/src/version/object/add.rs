//! Applies counter increments at the coordinator and deduplicates their retries.
//!
//! An increment adopts the integer that a put has stored as the counter's initial value. It fails if
//! there are several, because concurrent puts are alternatives and their sum has no meaning.
//!
//! A counter from below protocol level 4 consists of one numeric sibling per actor. Such siblings
//! cannot be distinguished from concurrent puts, so a client must replace them with their sum.

use super::counter::ExpiryWindow;
use super::metadata::{NO_EXPIRY, Touch};
use super::retire::FOLD_VERSION;
use super::{AppliedWrite, DotSource, Object, WriteIntent, WriteRejection, parse_integer};
use crate::id::RequestId;
use crate::version::hlc::Counter;
use crate::version::vector::{Actor, Dot};
use std::collections::{BTreeMap, VecDeque};

/// The maximum number of counter increments that a node tracks for deduplication, across all keys.
/// If an increment is retried after its entry has been evicted, it may be applied twice. Puts of
/// numeric values count toward the limit, and a restart clears all entries.
const TRACKED_MAX: usize = 65_536;

/// The maximum length of a 64-bit integer formatted in decimal, including the sign.
const DIGITS_MAX: usize = 20;

/// The counter shard or numeric sibling in which an increment was recorded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum IncrementSlot {
    Shard(Actor),
    Sibling(Actor),
}

/// A cache of the counter increments that a node has recently coordinated or received, used to
/// deduplicate retries. The counter's own state is not sufficient, because each counter shard
/// stores only its last request ID. On a busy counter, that ID is overwritten before the client
/// retries.
#[derive(Default, Debug)]
pub struct RecentIncrements {
    /// The version that each increment created, keyed by the increment's slot and request ID. The
    /// object's key does not need to be stored, because the slot contains an actor ID and each
    /// actor writes to only one object.
    versions: BTreeMap<(IncrementSlot, RequestId), Counter>,
    /// The map keys of `versions` in insertion order, used to evict the oldest entries.
    order: VecDeque<(IncrementSlot, RequestId)>,
}

impl RecentIncrements {
    /// Applies an increment to the coordinator's stored object, `local`, unless the object already
    /// includes the increment.
    pub fn coordinate(
        &mut self,
        local: Option<Object>,
        intent: &WriteIntent,
        delta: i64,
        dot_source: DotSource<'_>,
    ) -> Result<AppliedWrite, WriteRejection> {
        let mut object = intent.base_object(local);
        self.record_increments_from(&object); // the node may have restarted since the first attempt
        if let Some(dot) = self.find_earlier_attempt(intent.record.request, delta, &object) {
            return Ok(AppliedWrite { object, dot, ceiling: None });
        }
        if intent.skew_repair.is_some() {
            object.rewind_counter(dot_source.now_ms);
        }
        let sum = object.sum_as_i128(dot_source.now_ms)?.saturating_add(delta.into());
        let initial_values = object.count_initial_values(dot_source.now_ms);
        if initial_values > 1 {
            return Err(WriteRejection::ConflictingIntegers(initial_values));
        }
        i64::try_from(sum).map_err(|_| WriteRejection::NotANumber)?;
        let done = object.add_to_shard(intent, delta, dot_source)?;
        self.record_increments_from(&done.object);
        Ok(done)
    }

    /// Adds the increments whose request IDs appear in `copy` to the deduplication cache.
    pub fn record_increments_from(&mut self, copy: &Object) {
        let siblings = copy.siblings().iter().filter(|(_, record)| {
            let is_short = record.value.as_ref().is_some_and(|it| it.length() <= DIGITS_MAX);
            is_short && record.rank.is_none() && parse_integer(record).is_some()
        });
        let siblings = siblings
            .map(|(dot, it)| ((IncrementSlot::Sibling(dot.actor), it.request), dot.counter));
        let shards = copy.metadata.counter().into_iter().flat_map(|counter| &counter.shards);
        // A shard that was folded, or is known only from a reset, has no request ID.
        let shards = shards.filter(|(_, shard)| shard.head.latest.version > FOLD_VERSION);
        let shards = shards.map(|(actor, shard)| {
            ((IncrementSlot::Shard(*actor), shard.head.request), shard.head.latest.version)
        });
        for (name, version) in siblings.chain(shards) {
            if self.versions.insert(name, version).is_none() {
                self.order.push_back(name);
            }
        }
        for oldest in self.order.drain(..self.order.len().saturating_sub(TRACKED_MAX)) {
            self.versions.remove(&oldest);
        }
    }

    /// Returns the dot of an earlier attempt of the same increment, if that attempt has already
    /// been applied to `copy`.
    fn find_earlier_attempt(&self, request: RequestId, delta: i64, copy: &Object) -> Option<Dot> {
        let made = |holder, request| self.versions.get(&(holder, request)).copied();
        let mut shards = copy.metadata.counter().into_iter().flat_map(|counter| &counter.shards);
        let in_shard = shards.find_map(|(&actor, shard)| {
            let counter =
                made(IncrementSlot::Shard(actor), derive_shard_request_id(request, delta))?;
            (counter <= shard.version()).then_some(Dot { actor, counter })
        });
        let in_sibling = |&actor: &Actor| {
            let made = |request| made(IncrementSlot::Sibling(actor), request);
            let counter =
                made(request).or_else(|| made(derive_sibling_request_id(actor, request)))?;
            Some(Dot { actor, counter }).filter(|dot| copy.clock().covers(*dot))
        };
        in_shard.or_else(|| copy.clock().upto().keys().find_map(in_sibling))
    }
}

/// Derives the request ID that a counter shard stores for an increment. The derived ID depends on
/// `delta`, so reusing a request ID with a different amount creates a new increment.
fn derive_shard_request_id(request: RequestId, delta: i64) -> RequestId {
    // An odd multiplier spreads small increments over all bits, so they cannot cancel a sequence number.
    const SPREAD: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    RequestId(request.0 ^ (delta as u128).wrapping_mul(SPREAD))
}

/// Derives an actor-specific request ID for a sibling that accumulates several increments.
///
/// Reads treat siblings with the same value and request ID as duplicates and return only one of
/// them. If an increment is retried through a second coordinator, the two coordinators' siblings
/// could have the same total and the same client request ID. Mixing in the actor ID prevents one of
/// those totals from being omitted from the sum.
fn derive_sibling_request_id(actor: Actor, request: RequestId) -> RequestId {
    RequestId(request.0 ^ (u128::from(actor.0) << 64))
}

impl Object {
    fn add_to_shard(
        mut self,
        intent: &WriteIntent,
        delta: i64,
        dot_source: DotSource<'_>,
    ) -> Result<AppliedWrite, WriteRejection> {
        let now_ms = dot_source.now_ms;
        self.remove_tombstones_and_expired(intent, now_ms)?;
        if self.live_counter_parts(now_ms).is_none() {
            self.metadata.counter_mut().open_window(now_ms);
        }
        self.adopt_siblings(intent, now_ms);
        if let Some(repair) = intent.skew_repair {
            self.limit_counter_ttl(repair, now_ms);
        }
        let window = self.counter_parts().window();
        let seen = self.clock.max_counter();
        let (dot, ceiling) = self.next_dot(dot_source, seen);
        let counter = self.metadata.counter_mut();
        let expires_at_ms = counter.clamp_expiry(intent.record.expires_at_ms.unwrap_or(NO_EXPIRY));
        let window = window.unwrap_or(ExpiryWindow { expires_at_ms, opened_ms: counter.opened_ms });
        counter.add(dot, delta, derive_shard_request_id(intent.record.request, delta), window);
        self.clock.advance(dot);
        Ok(AppliedWrite { object: self, dot, ceiling })
    }

    /// Returns the number of alternative values that an increment could start from. Adopted siblings
    /// that are summed count as one.
    fn count_initial_values(&self, now_ms: u64) -> usize {
        let (conflicting, counter) = self.split_live_counter(now_ms);
        let has_adopted = counter.is_some_and(|parts| !parts.siblings.is_empty());
        self.live_values(now_ms).len() + conflicting.len() + usize::from(has_adopted)
    }

    /// Makes the live sibling, if there is one, the initial value of the key's typed counter. The
    /// sibling must be numeric.
    fn adopt_siblings(&mut self, intent: &WriteIntent, now_ms: u64) {
        let adopted = self
            .live_values(now_ms)
            .into_iter()
            .map(|(dot, it)| (dot, self.expires_at_ms(dot, it)));
        let adopted: BTreeMap<Dot, u64> = adopted.collect();
        // Other attempts of the same put are not in `live`. They must be neither counted nor
        // returned in addition to the sum.
        let live = self.live_siblings(now_ms).map(|(dot, _)| dot);
        let duplicates: Vec<Dot> = live.filter(|dot| !adopted.contains_key(dot)).collect();
        self.siblings.retain(|dot, _| !duplicates.contains(dot));
        self.prune_metadata();
        for (dot, written_ms) in adopted {
            let counter = self.metadata.counter_mut();
            counter.adopted.insert(dot);
            if intent.marks_initial_value {
                counter.initial_values.insert(dot);
            }
            let expires_at_ms = counter.clamp_expiry(written_ms);
            if expires_at_ms != written_ms {
                self.touch_siblings(
                    vec![dot],
                    Touch { stamp: self.next_stamp(now_ms), expires_at_ms },
                );
            }
        }
    }

    /// Returns the key's numeric value: the sum of its counter and all live siblings, or 0 if there
    /// are none. Fails if a sibling or the sum is not a 64-bit integer.
    ///
    /// A retry of an applied increment can find conflicting initial values. Only one of them is counted.
    pub fn sum(&self, now_ms: u64) -> Result<i64, WriteRejection> {
        let sum = if self.metadata.has_counter() && self.count_initial_values(now_ms) > 1 {
            let (conflicting, counter) = self.split_live_counter(now_ms);
            let initial = conflicting.first().map_or(0, |part| part.amount);
            counter.map_or(0, |parts| parts.sum()).saturating_add(initial.into())
        } else {
            self.sum_as_i128(now_ms)?
        };
        i64::try_from(sum).map_err(|_| WriteRejection::NotANumber)
    }

    fn sum_as_i128(&self, now_ms: u64) -> Result<i128, WriteRejection> {
        let counted = self.live_counter_parts(now_ms).map_or(0, |parts| parts.sum());
        let mut numbers =
            self.live_values(now_ms).into_iter().map(|(_, record)| parse_integer(record));
        let sum = numbers.try_fold(counted, |sum, number| sum.checked_add(number?.into()));
        sum.ok_or(WriteRejection::NotANumber)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::Incarnation;
    use crate::value::Value;
    use crate::version::hlc::HybridClock;
    use crate::version::object::Record;
    use crate::version::vector::Clock;
    use proptest::prelude::*;

    fn make_put(value: Option<&'static str>, request: u128) -> WriteIntent {
        let record = Record {
            value: value.map(|text| Value::Plain(text.into())),
            request: RequestId(request),
            checksum: 0,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        WriteIntent::new(Some(Clock::new()), record)
    }

    struct Replica {
        copy: Object,
        clock: HybridClock,
        incarnation: Incarnation,
        increments: RecentIncrements,
        marks_initial_value: bool,
    }

    impl Replica {
        fn new(number: u128) -> Self {
            Self {
                copy: Object::default(),
                clock: HybridClock::resume(Counter::at_ms(number as u64)),
                incarnation: Incarnation(number),
                increments: RecentIncrements::default(),
                marks_initial_value: false,
            }
        }

        /// Applies an increment and returns the counter's new value on this replica.
        fn add(&mut self, delta: i64, request: u128) -> Result<i64, WriteRejection> {
            let marks_initial_value = self.marks_initial_value;
            let intent = WriteIntent { marks_initial_value, ..make_put(None, request) };
            let (incarnation, fresh_actor) = (self.incarnation, Actor(self.incarnation.0 as u64));
            let source = DotSource { incarnation, clock: &mut self.clock, now_ms: 1, fresh_actor };
            let copy = Some(self.copy.clone());
            self.copy = self.increments.coordinate(copy, &intent, delta, source)?.object;
            self.copy.sum(1)
        }

        fn put(&mut self, value: &'static str, request: u128) {
            let (incarnation, fresh_actor) = (self.incarnation, Actor(self.incarnation.0 as u64));
            let source = DotSource { incarnation, clock: &mut self.clock, now_ms: 1, fresh_actor };
            let intent = make_put(Some(value), request);
            self.copy =
                Object::coordinate(Some(self.copy.clone()), &intent, source).unwrap().object;
        }

        fn merge_from(&mut self, theirs: &Object) {
            self.increments.record_increments_from(theirs);
            self.copy.merge(theirs);
        }
    }

    #[test]
    fn equal_shards_from_different_replicas_are_both_counted() {
        let [mut one, mut other] = [1, 2].map(Replica::new);
        assert_eq!((one.add(100, 1), other.add(100, 2)), (Ok(100), Ok(100)));
        assert_eq!((one.add(1, 3), other.add(1, 3)), (Ok(101), Ok(101)));
        one.merge_from(&other.copy);
        assert_eq!(
            one.copy.sum(1),
            Ok(202),
            "both attempts should count because neither replica saw the other"
        );
    }

    /// Stores two concurrent puts of 100, which different replicas decrement before they merge.
    fn merge_decremented_puts(marks_initial_value: bool) -> Object {
        let mut merged = Object::default();
        for number in [1, 2] {
            let mut replica = Replica::new(number);
            replica.put("100", number);
            replica.marks_initial_value = marks_initial_value;
            assert_eq!(replica.add(-1, 10 + number), Ok(99));
            merged.merge(&replica.copy);
        }
        Object::decode(merged.encode().into()).unwrap()
    }

    #[test]
    fn adopted_values_conflict_unless_an_earlier_release_summed_them() {
        for (is_marked, values, next) in
            [(true, 3, Err(WriteRejection::ConflictingIntegers(2))), (false, 1, Ok(199))]
        {
            let mut replica = Replica::new(3);
            replica.merge_from(&merge_decremented_puts(is_marked));
            assert_eq!(replica.copy.visible_values(1, |_| 0).len(), values);
            assert_eq!(replica.add(1, 20), next);
        }
    }

    #[test]
    fn retirement_does_not_hide_a_conflict() {
        let mut first = Replica::new(1);
        first.put("100", 1);
        first.marks_initial_value = true;
        for request in 10..30 {
            first.incarnation.0 += 10;
            first.add(1, request).unwrap();
        }
        assert!(first.copy.mark_for_retirement());
        assert!(first.copy.complete_retirement(first.copy.retirement_digest().unwrap()));
        assert_eq!(first.copy.sum(1), Ok(120));

        let mut second = Replica::new(2);
        second.put("100", 2);
        first.merge_from(&second.copy);
        assert_eq!(first.add(1, 30), Err(WriteRejection::ConflictingIntegers(2)));
    }

    #[test]
    fn retry_counts_once_on_replicas_that_saw_the_first_attempt() {
        let [mut one, mut other] = [1, 2].map(Replica::new);
        for request in 1..=5 {
            one.add(1, request).unwrap();
            other.merge_from(&one.copy);
        }
        for request in 1..=5 {
            assert_eq!((one.add(1, request), other.add(1, request)), (Ok(5), Ok(5)));
        }
        other.increments = RecentIncrements::default();
        assert_eq!(
            other.add(1, 5),
            Ok(5),
            "the last increment should be deduplicated after a restart"
        );
        other.copy = Object::default();
        assert_eq!(
            other.add(1, 5),
            Ok(1),
            "the increment should be applied again after the copy is lost"
        );
    }

    #[test]
    fn oldest_increments_are_evicted() {
        let (mut one, all) = (Replica::new(1), TRACKED_MAX as i64 + 1);
        (1..=all).for_each(|request| _ = one.add(1, request as u128));
        assert_eq!(one.increments.versions.len(), TRACKED_MAX);
        assert_eq!((one.add(1, 2), one.add(1, 1)), (Ok(all), Ok(all + 1)));
    }

    #[test]
    fn overflow_of_the_total_is_rejected_even_if_the_local_part_fits() {
        let [mut one, mut other] = [1, 2].map(Replica::new);
        one.add(i64::MAX, 1).unwrap();
        other.merge_from(&one.copy);
        assert_eq!(other.add(1, 2), Err(WriteRejection::NotANumber));
        assert_eq!(other.add(-1, 3), Ok(i64::MAX - 1));
    }

    proptest! {
        #[test]
        fn every_increment_counts_once_on_any_replica(
            steps in prop::collection::vec((0..3_usize, 0..3_usize, -9..9_i64, 0..12_u8), 1..60)
        ) {
            let mut replicas: Vec<Replica> = (1..=3).map(Replica::new).collect();
            let mut sum = 0;
            for (number, (at, from, delta, what)) in steps.into_iter().enumerate() {
                match what {
                    // The node crashed, so it uses a new actor from now on.
                    0 => replicas[at].incarnation.0 += 3,
                    1..6 => {
                        let theirs = replicas[from].copy.clone();
                        replicas[at].merge_from(&theirs);
                    }
                    _ => {
                        replicas[at].add(delta, number as u128 + 1).unwrap();
                        sum += delta;
                    }
                }
            }
            let mut all = Object::default();
            replicas.iter().for_each(|replica| _ = all.merge(&replica.copy));
            prop_assert_eq!(all.sum(1), Ok(sum));
        }
    }
}
