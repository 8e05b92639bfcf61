//! Dotted version vectors (Preguiça et al., "Dotted Version Vectors", 2010), which record the
//! writes that a replica or a client has seen.

use crate::small_map::{SmallMap, SmallSet};
use crate::version::hlc::Counter;
use std::fmt;

/// The ID under which a node versions its writes to one key. An actor is a random 64-bit ID that
/// belongs to one incarnation of one node. A node that loses its copy of the key must switch to a
/// new actor.
///
/// Each write advances the actor's version vector entry, which asserts that the object has seen all
/// of the actor's earlier writes. If a node reused an actor after losing the key, that assertion
/// would be false, and its next write would destroy earlier writes that other replicas still hold
/// (basho/riak_kv#679).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Actor(pub u64);

impl fmt::Debug for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The unique identifier of one write. A dot is never generated twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// The actor that coordinated the write.
    pub actor: Actor,
    /// The write's hybrid logical clock timestamp, which is greater than that of every earlier
    /// write by the same actor.
    pub counter: Counter,
}

impl fmt::Debug for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}:{:?}", self.actor, self.counter)
    }
}

/// A dotted version vector. For each actor, it covers all writes up to some timestamp, plus
/// individual dots above that timestamp.
///
/// Individual dots let a causal context cover one write without covering the same actor's earlier
/// writes. For example, clients A and B put concurrently through the same coordinator, and A's
/// write is applied first. If B's context covered all of the actor's writes up to its own, B's next
/// put would supersede A's value, which B never saw.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Clock {
    upto: SmallMap<Actor, Counter>,
    dots: SmallSet<Dot>,
}

impl Clock {
    /// Creates a clock that covers no writes.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a clock that covers exactly these writes.
    pub fn from_dots(dots: impl IntoIterator<Item = Dot>) -> Self {
        Self { upto: SmallMap::new(), dots: dots.into_iter().collect() }
    }

    /// Creates a clock from a version vector (`upto`) and individual dots. Dots that the version
    /// vector already covers are dropped.
    pub fn from_parts(upto: SmallMap<Actor, Counter>, dots: SmallSet<Dot>) -> Self {
        let mut clock = Self { upto, dots };
        clock.drop_covered_dots();
        clock
    }

    /// Returns the version vector, which maps each actor to the timestamp up to which all of its
    /// writes are covered.
    pub fn upto(&self) -> &SmallMap<Actor, Counter> {
        &self.upto
    }

    /// Returns the individual dots that the version vector does not cover.
    pub fn dots(&self) -> &SmallSet<Dot> {
        &self.dots
    }

    /// Returns whether the clock covers no writes.
    pub fn is_empty(&self) -> bool {
        self.upto.is_empty() && self.dots.is_empty()
    }

    /// Returns the number of entries, counting both actors and individual dots.
    pub fn len(&self) -> usize {
        self.upto.len() + self.dots.len()
    }

    /// Returns whether the clock consists of exactly one individual dot.
    pub fn is_single_dot(&self) -> bool {
        self.upto.is_empty() && self.dots.len() == 1
    }

    /// Returns whether the clock covers the write identified by `dot`.
    pub fn covers(&self, dot: Dot) -> bool {
        self.upto.get(&dot.actor).is_some_and(|upto| dot.counter <= *upto)
            || self.dots.contains(&dot)
    }

    /// Returns whether this clock covers every dot that `other` covers.
    pub fn includes(&self, other: &Self) -> bool {
        let mut merged = self.clone();
        merged.merge(other);
        merged == *self
    }

    /// Returns the greatest timestamp in the clock, or zero if the clock is empty.
    pub fn max_counter(&self) -> Counter {
        let upto = self.upto.values().copied();
        upto.chain(self.dots.iter().map(|dot| dot.counter)).max().unwrap_or_default()
    }

    /// Extends the clock to cover all writes by `dot.actor` up to and including `dot`. Only the
    /// node that owns the actor may call this, because only that node can know that it has seen
    /// every earlier write.
    pub fn advance(&mut self, dot: Dot) {
        let upto = self.upto.or_default(dot.actor);
        *upto = dot.counter.max(*upto);
        self.drop_covered_dots();
    }

    /// Extends the clock to cover the single write identified by `dot`.
    pub fn add_dot(&mut self, dot: Dot) {
        if !self.covers(dot) {
            self.dots.insert(dot);
        }
    }

    /// Extends the clock to cover every write that `other` covers.
    pub fn merge(&mut self, other: &Self) {
        for (&actor, &counter) in &other.upto {
            let upto = self.upto.or_default(actor);
            *upto = counter.max(*upto);
        }
        self.dots.extend(&other.dots);
        self.drop_covered_dots();
    }

    fn drop_covered_dots(&mut self) {
        let upto = &self.upto;
        self.dots.retain(|dot| upto.get(&dot.actor).is_none_or(|upto| dot.counter > *upto));
    }
}

/// Formats each actor's entry as `a1b2…:1700000000000.3`, with a `+` before individual dots.
impl fmt::Display for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut sep = "";
        for (actor, counter) in &self.upto {
            write!(f, "{sep}{actor:?}:{counter:?}")?;
            sep = " ";
        }
        for dot in &self.dots {
            write!(f, "{sep}+{dot:?}")?;
            sep = " ";
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn arbitrary_clock() -> impl Strategy<Value = Clock> {
        let pair = || (0u64..4, 1u64..8);
        (prop::collection::vec(pair(), 0..4), prop::collection::vec(pair(), 0..4)).prop_map(
            |(upto, dots)| {
                let upto = upto.into_iter().map(|(a, c)| (Actor(a), Counter(c))).collect();
                let dots = dots.into_iter().map(|(a, c)| make_dot(a, c)).collect();
                Clock::from_parts(upto, dots)
            },
        )
    }

    fn make_dot(actor: u64, counter: u64) -> Dot {
        Dot { actor: Actor(actor), counter: Counter(counter) }
    }

    fn merge_clocks(a: &Clock, b: &Clock) -> Clock {
        let mut a = a.clone();
        a.merge(b);
        a
    }

    proptest! {
        #[test]
        fn merge_covers_exactly_the_union_of_both_clocks(a in arbitrary_clock(), b in arbitrary_clock()) {
            let both = merge_clocks(&a, &b);
            for dot in (0..4).flat_map(|actor| (1..9).map(move |counter| make_dot(actor, counter))) {
                prop_assert_eq!(both.covers(dot), a.covers(dot) || b.covers(dot), "{:?}", dot);
            }
        }

        #[test]
        fn merge_is_commutative_associative_and_idempotent(a in arbitrary_clock(), b in arbitrary_clock(), c in arbitrary_clock()) {
            prop_assert_eq!(merge_clocks(&a, &b), merge_clocks(&b, &a));
            prop_assert_eq!(merge_clocks(&merge_clocks(&a, &b), &c), merge_clocks(&a, &merge_clocks(&b, &c)));
            prop_assert_eq!(merge_clocks(&a, &a), a);
        }
    }

    #[test]
    fn single_dot_does_not_cover_earlier_writes() {
        let clock = Clock::from_dots([make_dot(1, 5)]);
        assert!(clock.covers(make_dot(1, 5)) && !clock.covers(make_dot(1, 4)));
        assert_eq!(clock.max_counter(), Counter(5));
    }
}
