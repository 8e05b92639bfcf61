//! Objects in last-write-wins keyspaces. Each object holds only the write with the highest rank
//! (timestamp).
//!
//! A merge keeps the write with the higher rank, regardless of arrival order. An acknowledged write
//! must never lose to a write that was acknowledged before it began, even if the clocks are skewed.
//! A write's initial rank is the current time on the node that received the request. If any of the
//! W acknowledging replicas holds a higher rank, the write is retried once with a rank above the
//! highest one reported. One retry is enough because write quorums overlap: every previously
//! acknowledged write is stored on at least one of those W replicas.

use super::{AppliedWrite, Object, Record};
use crate::version::hlc::Counter;
use crate::version::vector::{Clock, Dot};

/// The timestamp that orders writes in a last-write-wins keyspace.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Rank(pub u64);

impl Rank {
    /// Returns the last-write-wins timestamp for a write made at `now_ms`. If `above` is set, the
    /// result is guaranteed to be greater than `above`.
    pub fn now(now_ms: u64, above: Option<Self>) -> Self {
        let next = above.map_or(0, |above| above.0.saturating_add(1));
        Self(Counter::at_ms(now_ms).0.max(next))
    }
}

/// The ranks that a client allows for one attempt of a write. The client raises the minimum above
/// the range of each lost attempt, so the acknowledged attempt outranks all the others.
#[derive(Clone, Copy, Debug, Default)]
pub struct RankRange {
    /// The lowest rank.
    pub min: u64,
    /// The highest rank, or 0 if there is no limit.
    pub max: u64,
}

impl RankRange {
    /// Returns the lowest allowed rank that is at least `proposed`.
    pub fn fit(self, proposed: Rank) -> Option<Rank> {
        Some(proposed.max(Rank(self.min))).filter(|rank| self.max == 0 || rank.0 <= self.max)
    }
}

impl Object {
    /// Returns the last-write-wins timestamp and dot of the object's only write, or `None` if this
    /// is not a last-write-wins object.
    pub fn ranked_write(&self) -> Option<(Rank, Dot)> {
        let (dot, record) = self.siblings.first_key_value()?;
        Some((record.rank?, *dot))
    }

    /// Merges two last-write-wins objects by keeping the one with the higher timestamp. Returns
    /// `Some(true)` if `other` won, `Some(false)` if `self` won, and `None` if neither object has a
    /// timestamp.
    pub(super) fn merge_ranked(&mut self, other: &Self) -> Option<bool> {
        let (ours, theirs) = (self.ranked_write(), other.ranked_write());
        ours.or(theirs)?;
        let is_newer = theirs > ours;
        if is_newer {
            (self.clock, self.siblings) = (other.clock.clone(), other.siblings.clone());
            self.history = other.history.clone();
        }
        Some(is_newer)
    }

    /// Applies a last-write-wins write with timestamp `rank`, unless the object already holds a
    /// newer write.
    pub(super) fn apply_ranked(mut self, record: &Record, rank: Rank, dot: Dot) -> Self {
        if self.ranked_write() < Some((rank, dot)) {
            self.clock = Clock::from_dots([dot]);
            self.siblings = [(dot, Record { rank: Some(rank), ..record.clone() })].into();
        }
        self
    }
}

impl AppliedWrite {
    /// Returns the last-write-wins timestamp of the coordinator's stored version, if that version
    /// is newer than this write.
    pub fn outranked_by(&self) -> Option<Rank> {
        self.object.ranked_write().filter(|(_, dot)| *dot != self.dot).map(|(rank, _)| rank)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, RequestId};
    use crate::value::Value;
    use crate::version::hlc::HybridClock;
    use crate::version::object::{DotSource, WriteIntent};
    use crate::version::vector::Actor;
    use proptest::prelude::*;
    use std::collections::BTreeSet;
    use test_support::tier::by_tier;

    /// Two sets of per-node clock offsets, in milliseconds. The offsets in the first set are small
    /// enough to cause timestamp collisions, and those in the second set are large.
    const CLOCK_OFFSETS_MS: [[u64; 3]; 2] = [[0, 1, 2], [0, 30, 1_000_000]];
    const W: usize = 2;

    fn make_ranked_record(request: u128, rank: u64) -> Record {
        let (value, rank) = (Some(Value::Plain("v".into())), Some(Rank(rank)));
        Record {
            value,
            request: RequestId(request),
            checksum: 0,
            rank,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        }
    }

    /// A simulated put, including the simulation steps at which it started and was acknowledged.
    struct Put {
        coordinator: usize,
        rank: Rank,
        round: usize,
        acked: BTreeSet<usize>,
        outranked_by: Option<Rank>,
        began: usize,
        acknowledged: Option<usize>,
    }

    /// A write in flight to a replica.
    struct Message {
        object: Object,
        to: usize,
        put: usize,
        round: usize,
    }

    struct Cluster {
        copies: [Object; 3],
        clocks: [HybridClock; 3],
        puts: Vec<Put>,
        in_flight: Vec<Message>,
        step: usize,
        ahead_ms: [u64; 3],
    }

    impl Cluster {
        fn new(ahead_ms: [u64; 3]) -> Self {
            let clocks = [(); 3].map(|()| HybridClock::resume(Counter::default()));
            let (copies, puts, in_flight) = (Default::default(), Vec::new(), Vec::new());
            Self { copies, clocks, puts, in_flight, step: 0, ahead_ms }
        }

        fn next_rank(&self, entry_node: usize, above: Option<Rank>) -> Rank {
            Rank::now(self.step as u64 + self.ahead_ms[entry_node], above)
        }

        fn start_put(&mut self, entry_node: usize, coordinator: usize) {
            let (rank, acked) = (self.next_rank(entry_node, None), BTreeSet::new());
            let (outranked_by, acknowledged, began) = (None, None, self.step);
            let put = Put { coordinator, rank, round: 1, acked, outranked_by, began, acknowledged };
            self.puts.push(put);
            self.coordinate(self.puts.len() - 1);
        }

        fn coordinate(&mut self, put: usize) {
            let Put { coordinator: at, rank, round, .. } = self.puts[put];
            let intent = WriteIntent::new(None, make_ranked_record(put as u128, rank.0));
            let minter = DotSource {
                incarnation: Incarnation(1),
                clock: &mut self.clocks[at],
                now_ms: self.step as u64 + self.ahead_ms[at],
                fresh_actor: Actor(at as u64),
            };
            let done = Object::coordinate(Some(self.copies[at].clone()), &intent, minter).unwrap();
            let outranked_by = done.outranked_by();
            self.copies[at] = done.object.clone();
            let others = (0..3).filter(|to| *to != at);
            let sent = |to| Message { object: done.object.clone(), to, put, round };
            self.in_flight.extend(others.map(sent));
            self.ack(put, round, at, outranked_by);
        }

        fn deliver(&mut self, which: usize) {
            let Message { object, to, put, round } = self.in_flight.remove(which);
            self.copies[to].merge(&object);
            let (stored, sent) =
                (self.copies[to].ranked_write().unwrap(), object.ranked_write().unwrap());
            let newer = Some(stored).filter(|stored| *stored > sent);
            self.ack(put, round, to, newer.map(|(rank, _)| rank));
        }

        fn ack(&mut self, at: usize, round: usize, from: usize, outranked_by: Option<Rank>) {
            let put = &mut self.puts[at];
            if put.acknowledged.is_some() || put.round != round {
                return;
            }
            put.acked.insert(from);
            put.outranked_by = put.outranked_by.max(outranked_by);
            if put.acked.len() < W {
                return;
            }
            match put.outranked_by {
                Some(by) if round == 1 => {
                    let entry_node = put.coordinator;
                    let rank = self.next_rank(entry_node, Some(by));
                    let put = &mut self.puts[at];
                    (put.rank, put.round, put.acked) = (rank, 2, BTreeSet::new());
                    self.coordinate(at);
                }
                _ => put.acknowledged = Some(self.step),
            }
        }

        /// Asserts that merging the objects of any two replicas yields a version at least as new as
        /// every acknowledged put.
        fn assert_no_acknowledged_put_is_hidden(&self) {
            for (a, b) in [(0, 1), (0, 2), (1, 2)] {
                let mut visible = self.copies[a].clone();
                visible.merge(&self.copies[b]);
                let visible = visible.siblings().values().next().map(|record| record.request.0);
                let ended = visible.map(|put| self.puts[put as usize].acknowledged);
                for (number, put) in self.puts.iter().enumerate() {
                    let is_missed = match ended {
                        None => true,
                        Some(ended) => ended.is_some_and(|ended| ended < put.began),
                    };
                    let is_answered = put.acknowledged.is_some();
                    assert!(
                        !(is_answered && is_missed),
                        "acknowledged put {number} is hidden by older put {visible:?}"
                    );
                }
            }
        }
    }

    /// Generates arbitrary objects that each hold one write. Most of the writes have a
    /// last-write-wins timestamp.
    fn arbitrary_object() -> impl Strategy<Value = Object> {
        (0..4_u64, 0..3_u64).prop_map(|(actor, counter)| {
            let dot = Dot { actor: Actor(actor), counter: Counter(counter) };
            // A dot identifies one write, which has one rank.
            let rank = (actor > 0).then_some(Rank(actor / 2 + counter));
            let record = Record { rank, ..make_ranked_record(actor.into(), 0) };
            Object::from_parts(Clock::from_dots([dot]), [(dot, record)])
        })
    }

    fn merge_objects(a: &Object, b: &Object) -> Object {
        let mut merged = a.clone();
        merged.merge(b);
        merged
    }

    #[test]
    fn lww_object_always_holds_one_write() {
        let mut cluster = Cluster::new(CLOCK_OFFSETS_MS[1]);
        for step in 0..1000 {
            cluster.step = step;
            cluster.start_put(step % 3, step % 2);
            while !cluster.in_flight.is_empty() {
                cluster.deliver(0);
            }
        }
        let copy = &cluster.copies[0];
        assert_eq!((copy.siblings().len(), copy.clock().dots().len()), (1, 1));
        assert!(copy.clock().upto().is_empty());
        assert!(cluster.copies.iter().all(|other| other.agrees_with(copy)));
        assert_eq!(copy.siblings().values().next().unwrap().request, RequestId(999));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(by_tier(200, 4000)))]

        #[test]
        fn acknowledged_put_outranks_all_puts_acknowledged_before_it_began(
            ahead in 0..CLOCK_OFFSETS_MS.len(),
            steps in prop::collection::vec((0..9_usize, 0..3_usize, 0..3_usize), 1..60)
        ) {
            let mut cluster = Cluster::new(CLOCK_OFFSETS_MS[ahead]);
            for (number, (which, entry_node, coordinator)) in steps.into_iter().enumerate() {
                cluster.step = number + 1;
                match cluster.in_flight.len() {
                    waiting if waiting > which => cluster.deliver(which),
                    _ => cluster.start_put(entry_node, coordinator),
                }
                cluster.assert_no_acknowledged_put_is_hidden();
            }
        }

        #[test]
        fn the_merge_is_commutative_associative_and_idempotent(
            a in arbitrary_object(), b in arbitrary_object(), c in arbitrary_object()
        ) {
            prop_assert_eq!(merge_objects(&a, &b), merge_objects(&b, &a));
            prop_assert_eq!(merge_objects(&merge_objects(&a, &b), &c), merge_objects(&a, &merge_objects(&b, &c)));
            prop_assert_eq!(merge_objects(&a, &a), a);
        }
    }
}
