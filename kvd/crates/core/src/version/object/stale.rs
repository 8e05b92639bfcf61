//! Finds and removes the versions in a restored copy that may have been deleted since the copy was
//! taken. See [`crate::repair::screening`].

use super::metadata::Retirement;
use super::{Object, Outline};
use crate::version::hlc::Counter;
use crate::version::vector::{Actor, Clock, Dot};
use std::collections::BTreeSet;

/// The times of a version, in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct VersionTime {
    /// The time by which a tombstone supersedes the version: its rank, or otherwise its counter.
    pub order_ms: u64,
    /// The time of the version's counter.
    pub written_ms: u64,
}

impl Outline {
    /// Returns an upper bound on the times of the versions that this object supersedes.
    pub fn superseded_until_ms(&self) -> u64 {
        self.ranked_write().map_or(self.clock().max_counter(), |(rank, _)| Counter(rank.0)).ms()
    }
}

impl Object {
    /// Returns the actors whose versions in this copy all have a time for which `is_suspect` holds, and
    /// whose values or counter shards would be added to `reference` by a merge. The reference has either
    /// missed those versions, or deleted them and then discarded the record of the deletion.
    pub fn find_stale_actors(
        &self,
        reference: &Self,
        is_suspect: impl Fn(VersionTime) -> bool,
    ) -> BTreeSet<Actor> {
        let mut merged = reference.clone();
        merged.merge(self);
        let mut stale = BTreeSet::from_iter(merged.value_dots().map(|dot| dot.actor));
        let rank = self.ranked_write().map(|(rank, _)| Counter(rank.0));
        let time_of = |dot: &Dot| VersionTime {
            order_ms: rank.unwrap_or(dot.counter).ms(),
            written_ms: dot.counter.ms(),
        };
        // An actor is never reused after its key was collected or its entries were retired.
        let written = self.value_dots().chain(self.siblings.keys().copied()); // includes deletes
        let recent = written.filter(|dot| !is_suspect(time_of(dot)));
        for dot in reference.value_dots().chain(recent) {
            stale.remove(&dot.actor);
        }
        stale
    }

    /// Returns the actors whose versions in this copy all have a time for which `is_suspect` holds.
    pub fn find_suspect_actors(&self, is_suspect: impl Fn(VersionTime) -> bool) -> BTreeSet<Actor> {
        self.find_stale_actors(&Self::default(), is_suspect)
    }

    /// Returns this copy without the versions from `actors`, or `None` if no version remains. The
    /// result does not cover the removed versions, so other replicas keep and can restore them.
    pub fn without_actors(mut self, actors: &BTreeSet<Actor>) -> Option<Self> {
        let (mut upto, mut dots) = (self.clock.upto().clone(), self.clock.dots().clone());
        upto.retain(|actor, _| !actors.contains(actor));
        dots.retain(|dot| !actors.contains(&dot.actor));
        self.clock = Clock::from_parts(upto, dots);
        self.siblings.retain(|dot, _| !actors.contains(&dot.actor));
        if self.metadata.has_counter() {
            let shards_before = self.metadata.shard_count();
            self.metadata.counter_mut().shards.retain(|actor, _| !actors.contains(actor));
            // A completed retirement without its folded shard would erase increments elsewhere.
            if self.metadata.shard_count() < shards_before {
                self.metadata.fields_mut().retirement = Retirement::default();
            }
        }
        let holes = self.metadata.holes().iter().filter(|hole| !actors.contains(&hole.actor()));
        self.set_holes(holes.copied().collect());
        self.prune_metadata();
        self.local_actor = None;
        (self.siblings.len() + self.metadata.shard_count() > 0).then_some(self)
    }

    /// Returns the dots of the values, and of the latest increment in each counter shard.
    fn value_dots(&self) -> impl Iterator<Item = Dot> {
        let values = self.siblings.iter().filter(|(_, record)| record.value.is_some());
        let shards = self.metadata.counter().into_iter().flat_map(|it| it.unreset_shards());
        values.map(|(dot, _)| *dot).chain(shards.map(|shard| shard.dot()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::Record;
    use super::*;
    use crate::id::RequestId;
    use crate::value::Value;

    /// Returns an object with one value for each time. The time also serves as the actor.
    fn written_at(times_ms: &[u64]) -> Object {
        let dots =
            times_ms.iter().map(|ms| Dot { actor: Actor(*ms), counter: Counter::at_ms(*ms) });
        let record = Record {
            value: Some(Value::Plain("v".into())),
            request: RequestId(0),
            checksum: 0,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        Object::from_parts(Clock::from_dots(dots.clone()), dots.map(|dot| (dot, record.clone())))
    }

    #[test]
    fn only_old_values_that_the_reference_has_not_seen_are_stale() {
        let ours = written_at(&[1, 2, 3, 20]);
        let mut reference = written_at(&[2, 3, 4]);
        reference.siblings.retain(|dot, _| dot.actor != Actor(3));
        let stale = ours.find_stale_actors(&reference, |time| time.order_ms <= 10);
        assert_eq!(stale, [Actor(1)].into());
        assert_eq!(ours.without_actors(&stale), Some(written_at(&[2, 3, 20])));
        assert_eq!(written_at(&[1]).without_actors(&stale), None);
    }

    #[test]
    fn actor_with_a_recent_delete_is_not_stale() {
        let old = written_at(&[1]);
        let (dot, record) = old.siblings.iter().next().unwrap();
        let recent = Dot { counter: Counter::at_ms(20), ..*dot };
        let siblings = [(*dot, record.clone()), (recent, Record { value: None, ..record.clone() })];
        let ours = Object::from_parts(Clock::from_dots([*dot, recent]), siblings);
        assert_eq!(ours.find_suspect_actors(|time| time.order_ms <= 10), [].into());
    }

    #[test]
    fn shards_that_the_reference_has_folded_are_stale() {
        let with_shards = |times_ms: &[u64]| {
            let mut object = Object::default();
            for ms in times_ms {
                let shard = object.metadata.counter_mut().shards.entry(Actor(*ms)).or_default();
                shard.head.latest.version = Counter::at_ms(*ms);
            }
            object
        };
        let ours = with_shards(&[1, 2, 20]);
        let stale = ours.find_stale_actors(&with_shards(&[2, 3]), |time| time.order_ms <= 10);
        assert_eq!(ours.without_actors(&stale), Some(with_shards(&[2, 20])));
    }
}
