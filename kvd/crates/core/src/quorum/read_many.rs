//! The state machine of a batch of gets. It consumes replica responses, decides which keys to
//! request from which replicas, and reports the result for each key. It has no clock and performs
//! no I/O.
//!
//! Each key is requested from enough replicas that their agreement is conclusive, plus one more for
//! each hedge. If a key's copies differ or too few replicas respond, the key is read again by an
//! individual get, which performs read repair.

use crate::id::Uid;
use crate::quorum::route::Readers;
use crate::version::object::Object;
use std::collections::BTreeMap;

/// The keys to request from each replica, as indexes into the batch.
pub type Asks = BTreeMap<Uid, Vec<usize>>;

/// The result for one key of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Found {
    /// The object that the replicas agree on, and the number of replicas that returned it.
    Same(Object, usize),
    /// The result is not known yet, because a replica's response was truncated before this key.
    Later,
    /// The key must be read by an individual get.
    Alone,
}

/// The state of an in-flight batch of gets.
#[derive(Debug)]
pub struct ReadMany {
    keys: Vec<OneKey>,
    /// The number of keys outstanding at each node.
    waiting: BTreeMap<Uid, usize>,
}

#[derive(Debug)]
struct OneKey {
    readers: Readers,
    /// The number of replicas in `readers` that have been queried.
    asked: usize,
    /// The number of queried replicas that have neither responded nor failed.
    waiting: usize,
    copies: Vec<Object>,
    is_for_later: bool,
}

impl ReadMany {
    /// Starts a batch, given the replicas to query for each key.
    pub fn start(readers: impl IntoIterator<Item = Readers>) -> (Self, Asks) {
        let key = |readers| OneKey {
            readers,
            asked: 0,
            waiting: 0,
            copies: Vec::new(),
            is_for_later: false,
        };
        let keys = readers.into_iter().map(key).collect();
        let mut many = Self { keys, waiting: BTreeMap::new() };
        let mut asks = Asks::new();
        for (place, key) in many.keys.iter_mut().enumerate() {
            (0..key.readers.needed).for_each(|_| key.ask_next(place, &mut asks));
        }
        many.waits_for(&asks);
        (many, asks)
    }

    /// Processes a replica's response for the keys at `indexes`. `copies` may cover only a prefix
    /// of them.
    pub fn reply(&mut self, from: Uid, places: &[usize], copies: Vec<Object>) {
        self.waits_no_more(from, places.len());
        let mut copies = copies.into_iter();
        for place in places {
            let (key, copy) = (&mut self.keys[*place], copies.next());
            if !key.is_over() {
                key.is_for_later = copy.is_none();
                key.copies.extend(copy);
            }
            key.waiting -= 1;
        }
    }

    /// Records that a replica failed to respond for the keys at `indexes`.
    pub fn fail(&mut self, from: Uid, places: &[usize]) {
        self.waits_no_more(from, places.len());
        places.iter().for_each(|place| self.keys[*place].waiting -= 1);
    }

    /// Queries one more replica for each unresolved key, because the outstanding requests are slow.
    pub fn hedge(&mut self) -> Asks {
        let mut asks = Asks::new();
        for (place, key) in self.keys.iter_mut().enumerate() {
            if !key.is_over() {
                key.ask_next(place, &mut asks);
            }
        }
        self.waits_for(&asks);
        asks
    }

    /// Returns the replicas that have outstanding requests.
    pub fn waiting(&self) -> impl Iterator<Item = &Uid> {
        self.waiting.keys()
    }

    /// Returns whether every key has a result.
    pub fn is_over(&self) -> bool {
        self.keys.iter().all(OneKey::is_over)
    }

    /// Returns the result for each key, in batch order. Call this once the batch [is
    /// finished](Self::is_finished).
    pub fn found(self) -> impl Iterator<Item = Found> {
        self.keys.into_iter().map(OneKey::found)
    }

    fn waits_for(&mut self, asks: &Asks) {
        for (uid, places) in asks {
            *self.waiting.entry(*uid).or_default() += places.len();
        }
    }

    fn waits_no_more(&mut self, from: Uid, keys: usize) {
        self.waiting.entry(from).and_modify(|waiting| *waiting -= keys);
        self.waiting.retain(|_, waiting| *waiting > 0);
    }
}

impl OneKey {
    fn ask_next(&mut self, place: usize, asks: &mut Asks) {
        if let Some(next) = self.readers.order.get(self.asked) {
            asks.entry(*next).or_default().push(place);
            (self.asked, self.waiting) = (self.asked + 1, self.waiting + 1);
        }
    }

    fn is_over(&self) -> bool {
        let (there, needed) = (self.copies.len(), self.readers.needed);
        self.is_for_later || there == needed || there + self.waiting < needed
    }

    fn found(mut self) -> Found {
        let is_enough = self.copies.len() == self.readers.needed;
        let held_by = self.copies.len();
        match self.copies.pop() {
            Some(one) if is_enough && self.copies.iter().all(|it| it.agrees_with(&one)) => {
                Found::Same(one, held_by)
            }
            _ if self.is_for_later => Found::Later,
            _ => Found::Alone,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::version::hlc::Counter;
    use crate::version::vector::{Actor, Clock, Dot};

    const A: Uid = Uid(1);
    const B: Uid = Uid(2);
    const C: Uid = Uid(3);

    fn of(order: [Uid; 3]) -> Readers {
        Readers { order: order.to_vec(), needed: 2 }
    }

    fn asks<const N: usize>(asks: [(Uid, &[usize]); N]) -> Asks {
        asks.into_iter().map(|(uid, places)| (uid, places.to_vec())).collect()
    }

    fn copy(write: u64) -> Object {
        let dot = Dot { actor: Actor(write), counter: Counter(1) };
        Object::from_parts(Clock::of_dots([dot]), [])
    }

    #[test]
    fn another_replica_is_asked_for_what_a_silent_one_was_to_tell_and_for_nothing_else() {
        let (mut many, first) = ReadMany::start([of([A, B, C]), of([A, C, B]), of([A, B, C])]);
        assert_eq!(first, asks([(A, &[0, 1, 2]), (B, &[0, 2]), (C, &[1])]));
        many.reply(A, &[0, 1, 2], vec![copy(1), copy(2), copy(3)]);
        many.reply(C, &[1], vec![copy(2)]);
        assert!(!many.is_over() && many.waiting().eq([&B]));
        assert_eq!(many.hedge(), asks([(C, &[0, 2])]));
        assert_eq!(many.hedge(), Asks::new(), "no replicas should be left to query");
        many.reply(C, &[0, 2], vec![copy(1), copy(3)]);
        assert!(many.is_over());
        let same = [1, 2, 3].map(|write| Found::Same(copy(write), 2));
        assert_eq!(many.found().collect::<Vec<_>>(), same);
    }

    #[test]
    fn where_copies_differ_or_too_few_tell_a_key_is_read_by_itself() {
        let (mut many, _) = ReadMany::start([of([A, B, C]), of([A, C, B])]);
        many.reply(A, &[0, 1], vec![copy(1), copy(1)]);
        many.reply(B, &[0], vec![copy(2)]);
        many.fail(C, &[1]);
        assert!(many.is_over());
        assert_eq!(many.found().collect::<Vec<_>>(), [Found::Alone, Found::Alone]);
    }

    #[test]
    fn what_a_replica_could_not_tell_at_once_is_for_later() {
        let (mut many, _) = ReadMany::start([of([A, B, C]), of([A, B, C])]);
        many.reply(A, &[0, 1], vec![copy(1)]);
        many.reply(B, &[0, 1], vec![copy(1), copy(2)]);
        assert!(many.is_over());
        assert_eq!(many.found().collect::<Vec<_>>(), [Found::Same(copy(1), 2), Found::Later]);
    }

    #[test]
    fn a_replica_that_fails_is_not_missed_once_another_was_asked() {
        let (mut many, _) = ReadMany::start([of([A, B, C])]);
        many.reply(A, &[0], vec![copy(1)]);
        many.hedge();
        many.fail(B, &[0]);
        assert!(!many.is_over());
        many.reply(C, &[0], vec![copy(1)]);
        assert_eq!(many.found().collect::<Vec<_>>(), [Found::Same(copy(1), 2)]);
    }
}
