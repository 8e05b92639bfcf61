//! Numbers that are added to on both sides of a broken network, and come out right: each replica that takes
//! additions keeps what it took as a value of its own, beside those of the others, and the number is their sum.
//! So no addition ever replaces another, and merging is as of any siblings.

use super::{Coordinated, Intent, Mine, Minter, Object, Record, WriteRefused};
use crate::dynamo::clock::Counter;
use crate::dynamo::node::{Incarnation, RequestId};
use crate::dynamo::value::Value;
use crate::dynamo::version::{Actor, Clock, Dot};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};

/// Additions that a node remembers, of all keys together. A retry of an older one may count twice.
const REMEMBERED_MAX: usize = 65_536;

/// No number of 64 bits is longer, with its sign.
const DIGITS_MAX: usize = 20;

/// The additions that a node has made or been sent lately. A part names only the last of those it sums up: of a
/// busy counter that is another one by the time a client tries again.
#[derive(Default, Debug)]
pub struct Additions {
    /// By the request that the part named. An actor is of one key.
    made: BTreeMap<(Actor, RequestId), Counter>,
    /// The same, the oldest first.
    order: VecDeque<(Actor, RequestId)>,
}

impl Additions {
    /// Applies a client's addition at its coordinator, whose own copy is `local`, unless that has it already.
    /// `checksum`: of the number that is put there.
    ///
    /// # Errors
    /// Some value is no number, or the sum would be none; or as of any put.
    pub fn coordinate(
        &mut self,
        local: Option<Object>,
        (asked, by): (&Record, i64),
        checksum: impl FnOnce(&[u8]) -> u32,
        minter: Minter<'_>,
    ) -> Result<Coordinated, WriteRefused> {
        let object = local.unwrap_or_default();
        self.note(&object); // the node may have been started since
        if let Some(dot) = self.earlier_try(asked.request, object.clock()) {
            return Ok(Coordinated { object, dot, ceiling: None });
        }
        let more = |number: i64| number.checked_add(by).ok_or(WriteRefused::NoNumber);
        more(object.sum(minter.now_ms)?)?;
        let (context, number, request) = match object.part(minter.incarnation, minter.now_ms) {
            Some((dot, number)) => {
                (Clock::of_dots([dot]), more(number)?, in_part_of(dot.actor, asked.request))
            }
            None => (Clock::new(), by, asked.request),
        };
        let text = Bytes::from(number.to_string());
        let (checksum, value) = (checksum(&text), Some(Value::Plain(text)));
        let record = Record { value, request, checksum, ..asked.clone() };
        let intent = Intent { context: Some(context), record, adds: None };
        let done = Object::coordinate(Some(object), &intent, minter)?;
        self.note(&done.object);
        Ok(done)
    }

    /// Remembers those that a copy names, if it may be a counter.
    pub fn note(&mut self, copy: &Object) {
        for (dot, record) in copy.siblings() {
            let is_short = record.value.as_ref().is_some_and(|it| it.length() <= DIGITS_MAX);
            let may_be_part = is_short && record.rank.is_none() && number(record).is_some();
            let name = (dot.actor, record.request);
            if may_be_part && self.made.insert(name, dot.counter).is_none() {
                self.order.push_back(name);
            }
        }
        for oldest in self.order.drain(..self.order.len().saturating_sub(REMEMBERED_MAX)) {
            self.made.remove(&oldest);
        }
    }

    /// The dot of this request, if a copy that has `seen` so much has it in its sum.
    fn earlier_try(&self, request: RequestId, seen: &Clock) -> Option<Dot> {
        let names = |actor: &Actor| [(*actor, request), (*actor, in_part_of(*actor, request))];
        let made = |name: (Actor, _)| Some(Dot { actor: name.0, counter: *self.made.get(&name)? });
        seen.upto().keys().flat_map(names).filter_map(made).find(|dot| seen.covers(*dot))
    }
}

/// How a part names a request if it sums up others too. Equal values of one request are shown as one: were two
/// replicas to name it alike, a retry that leaves their parts equal would hide all that one of them has taken.
fn in_part_of(actor: Actor, request: RequestId) -> RequestId {
    RequestId(request.0 ^ (u128::from(actor.0) << 64))
}

impl Object {
    /// What this replica has taken of the number, and under which dot. It names writes under this incarnation.
    fn part(&self, incarnation: Incarnation, now_ms: u64) -> Option<(Dot, i64)> {
        let is_ours = |dot: &Dot| {
            self.mine().is_some_and(|Mine { incarnation: of, actor }| {
                of == incarnation && dot.actor == actor
            })
        };
        // It has several if something was put beside them blindly: the newest is added to.
        let mut parts = self.siblings().iter().rev();
        let (dot, record) = parts.find(|(dot, record)| is_ours(dot) && record.is_live(now_ms))?;
        Some((*dot, number(record)?))
    }

    /// The number that all values are together; 0 of none.
    ///
    /// # Errors
    /// Some value is no number, or the sum is none that is kept.
    pub fn sum(&self, now_ms: u64) -> Result<i64, WriteRefused> {
        let mut numbers = self.live(now_ms).into_iter().map(|(_, record)| number(record));
        let sum = numbers.try_fold(0_i64, |sum, number| sum.checked_add(number?));
        sum.ok_or(WriteRefused::NoNumber)
    }
}

/// The number that a value is.
pub(in crate::dynamo) fn number(record: &Record) -> Option<i64> {
    match &record.value {
        Some(Value::Plain(text)) => str::from_utf8(text).ok()?.trim().parse().ok(),
        _ => None, // nothing, or longer than any number
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dynamo::clock::HybridClock;
    use proptest::prelude::*;

    struct Replica {
        copy: Object,
        clock: HybridClock,
        incarnation: Incarnation,
        additions: Additions,
    }

    impl Replica {
        fn new(number: u128) -> Self {
            Self {
                copy: Object::default(),
                clock: HybridClock::resume(Counter::at_ms(number as u64)),
                incarnation: Incarnation(number),
                additions: Additions::default(),
            }
        }

        /// The sum as far as it knows.
        fn add(&mut self, by: i64, request: u128) -> Result<i64, WriteRefused> {
            let request = RequestId(request);
            let asked = Record { value: None, request, checksum: 0, rank: None, ends_ms: None };
            let fresh_actor = Actor(self.incarnation.0 as u64);
            let incarnation = self.incarnation;
            let minter = Minter { incarnation, clock: &mut self.clock, now_ms: 1, fresh_actor };
            let copy = Some(self.copy.clone());
            self.copy =
                self.additions.coordinate(copy, (&asked, by), crc32fast::hash, minter)?.object;
            self.copy.sum(1)
        }

        fn hear(&mut self, theirs: &Object) {
            self.additions.note(theirs);
            self.copy.merge(theirs);
        }
    }

    #[test]
    fn a_retry_that_leaves_two_parts_equal_hides_neither() {
        let [mut one, mut other] = [1, 2].map(Replica::new);
        assert_eq!((one.add(100, 1), other.add(100, 2)), (Ok(100), Ok(100)));
        assert_eq!((one.add(1, 3), other.add(1, 3)), (Ok(101), Ok(101)));
        one.hear(&other.copy);
        assert_eq!(one.copy.sum(1), Ok(202), "neither knew of the other try");
    }

    #[test]
    fn a_retry_counts_once_where_the_first_try_was_heard_of() {
        let [mut one, mut other] = [1, 2].map(Replica::new);
        for request in 1..=5 {
            one.add(1, request).unwrap();
            other.hear(&one.copy);
        }
        for request in 1..=5 {
            assert_eq!((one.add(1, request), other.add(1, request)), (Ok(5), Ok(5)));
        }
        other.additions = Additions::default();
        assert_eq!(other.add(1, 5), Ok(5), "the last one is known after a restart too");
        other.copy = Object::default();
        assert_eq!(other.add(1, 5), Ok(1), "a copy that was lost has nothing of it");
    }

    #[test]
    fn the_oldest_additions_are_forgotten() {
        let (mut one, all) = (Replica::new(1), REMEMBERED_MAX as i64 + 1);
        (1..=all).for_each(|request| _ = one.add(1, request as u128));
        assert_eq!(one.additions.made.len(), REMEMBERED_MAX);
        assert_eq!((one.add(1, 2), one.add(1, 1)), (Ok(all), Ok(all + 1)));
    }

    #[test]
    fn a_sum_that_would_be_too_large_is_refused_though_the_part_is_not() {
        let [mut one, mut other] = [1, 2].map(Replica::new);
        one.add(i64::MAX, 1).unwrap();
        other.hear(&one.copy);
        assert_eq!(other.add(1, 2), Err(WriteRefused::NoNumber));
        assert_eq!(other.add(-1, 3), Ok(i64::MAX - 1));
    }

    proptest! {
        #[test]
        fn whatever_is_added_wherever_counts_once(
            steps in prop::collection::vec((0..3_usize, 0..3_usize, -9..9_i64, 0..12_u8), 1..60)
        ) {
            let mut replicas: Vec<Replica> = (1..=3).map(Replica::new).collect();
            let mut sum = 0;
            for (number, (at, from, by, what)) in steps.into_iter().enumerate() {
                match what {
                    // It was killed: from now on it has another name.
                    0 => replicas[at].incarnation.0 += 3,
                    1..6 => {
                        let theirs = replicas[from].copy.clone();
                        replicas[at].hear(&theirs);
                    }
                    _ => {
                        replicas[at].add(by, number as u128 + 1).unwrap();
                        sum += by;
                    }
                }
            }
            let mut all = Object::default();
            replicas.iter().for_each(|replica| _ = all.merge(&replica.copy));
            prop_assert_eq!(all.sum(1), Ok(sum));
        }
    }
}
