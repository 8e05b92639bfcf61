//! The state machine for a batch of gets. It consumes replica responses, decides which keys to
//! request from which replicas, and reports the result for each key. It has no clock and performs
//! no I/O.
//!
//! Each key is requested from a quorum of replicas, plus one more replica for each hedged request.
//! If the replicas return the same object, that object is the result. If they disagree or too few
//! respond, the key is read again by an individual get, which performs read repair.

use crate::id::Uid;
use crate::quorum::route::BatchReaders;
use crate::version::object::Object;
use std::collections::BTreeMap;

/// The keys to request from each replica, as indexes into the batch.
pub type KeyRequests = BTreeMap<Uid, Vec<usize>>;

/// The result for one key of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeyResult {
    /// The object that the replicas agree on, and the number of replicas that returned it.
    Agreed(Object, usize),
    /// The result is not known yet, because a replica's response was truncated before this key.
    Deferred,
    /// The key must be read by an individual get.
    NeedsSingleGet,
}

/// The state of an in-flight batch of gets.
#[derive(Debug)]
pub struct ReadMany {
    keys: Vec<KeyState>,
    /// The number of outstanding key requests for each node.
    waiting: BTreeMap<Uid, usize>,
}

#[derive(Debug)]
struct KeyState {
    readers: BatchReaders,
    /// The number of replicas in `readers` that have been queried.
    queried: usize,
    /// The number of queried replicas that have neither responded nor failed.
    waiting: usize,
    copies: Vec<Object>,
    is_deferred: bool,
}

impl ReadMany {
    /// Starts a batch, given the replicas to query for each key.
    pub fn start(readers: impl IntoIterator<Item = BatchReaders>) -> (Self, KeyRequests) {
        let key = |readers| KeyState {
            readers,
            queried: 0,
            waiting: 0,
            copies: Vec::new(),
            is_deferred: false,
        };
        let keys = readers.into_iter().map(key).collect();
        let mut many = Self { keys, waiting: BTreeMap::new() };
        let mut requests = KeyRequests::new();
        for (index, key) in many.keys.iter_mut().enumerate() {
            (0..key.readers.needed).for_each(|_| key.query_next(index, &mut requests));
        }
        many.add_outstanding(&requests);
        (many, requests)
    }

    /// Records a replica's response for the keys at batch positions `indexes`. `copies` holds one
    /// object per key, and is shorter than `indexes` if the response was truncated.
    pub fn record_reply(&mut self, from: Uid, indexes: &[usize], copies: Vec<Object>) {
        self.remove_outstanding(from, indexes.len());
        let mut copies = copies.into_iter();
        for index in indexes {
            let (key, copy) = (&mut self.keys[*index], copies.next());
            if !key.is_finished() {
                key.is_deferred = copy.is_none();
                key.copies.extend(copy);
            }
            key.waiting -= 1;
        }
    }

    /// Records that a replica failed to return the keys at batch positions `indexes`.
    pub fn record_failure(&mut self, from: Uid, indexes: &[usize]) {
        self.remove_outstanding(from, indexes.len());
        indexes.iter().for_each(|index| self.keys[*index].waiting -= 1);
    }

    /// Returns hedged requests that query one more replica for each unresolved key. Call this when
    /// the outstanding requests are slow.
    pub fn hedge(&mut self) -> KeyRequests {
        let mut requests = KeyRequests::new();
        for (index, key) in self.keys.iter_mut().enumerate() {
            if !key.is_finished() {
                key.query_next(index, &mut requests);
            }
        }
        self.add_outstanding(&requests);
        requests
    }

    /// Returns the replicas that have outstanding requests.
    pub fn waiting(&self) -> impl Iterator<Item = &Uid> {
        self.waiting.keys()
    }

    /// Returns whether every key has a result.
    pub fn is_finished(&self) -> bool {
        self.keys.iter().all(KeyState::is_finished)
    }

    /// Returns the result for each key, in batch order. Call this once the batch [is
    /// finished](Self::is_finished).
    pub fn into_results(self) -> impl Iterator<Item = KeyResult> {
        self.keys.into_iter().map(KeyState::into_result)
    }

    fn add_outstanding(&mut self, requests: &KeyRequests) {
        for (uid, indexes) in requests {
            *self.waiting.entry(*uid).or_default() += indexes.len();
        }
    }

    fn remove_outstanding(&mut self, from: Uid, keys: usize) {
        self.waiting.entry(from).and_modify(|waiting| *waiting -= keys);
        self.waiting.retain(|_, waiting| *waiting > 0);
    }
}

impl KeyState {
    fn query_next(&mut self, index: usize, requests: &mut KeyRequests) {
        if let Some(next) = self.readers.order.get(self.queried) {
            requests.entry(*next).or_default().push(index);
            (self.queried, self.waiting) = (self.queried + 1, self.waiting + 1);
        }
    }

    fn is_finished(&self) -> bool {
        let (received, needed) = (self.copies.len(), self.readers.needed);
        self.is_deferred || received == needed || received + self.waiting < needed
    }

    fn into_result(mut self) -> KeyResult {
        let is_enough = self.copies.len() == self.readers.needed;
        let held_by = self.copies.len();
        match self.copies.pop() {
            Some(one) if is_enough && self.copies.iter().all(|it| it.agrees_with(&one)) => {
                KeyResult::Agreed(one, held_by)
            }
            _ if self.is_deferred => KeyResult::Deferred,
            _ => KeyResult::NeedsSingleGet,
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

    fn make_batch_readers(order: [Uid; 3]) -> BatchReaders {
        BatchReaders { order: order.to_vec(), needed: 2 }
    }

    fn make_key_requests<const N: usize>(requests: [(Uid, &[usize]); N]) -> KeyRequests {
        requests.into_iter().map(|(uid, indexes)| (uid, indexes.to_vec())).collect()
    }

    fn make_object(write: u64) -> Object {
        let dot = Dot { actor: Actor(write), counter: Counter(1) };
        Object::from_parts(Clock::from_dots([dot]), [])
    }

    #[test]
    fn hedge_requests_only_the_keys_of_the_slow_replica() {
        let (mut many, first) = ReadMany::start([
            make_batch_readers([A, B, C]),
            make_batch_readers([A, C, B]),
            make_batch_readers([A, B, C]),
        ]);
        assert_eq!(first, make_key_requests([(A, &[0, 1, 2]), (B, &[0, 2]), (C, &[1])]));
        many.record_reply(A, &[0, 1, 2], vec![make_object(1), make_object(2), make_object(3)]);
        many.record_reply(C, &[1], vec![make_object(2)]);
        assert!(!many.is_finished() && many.waiting().eq([&B]));
        assert_eq!(many.hedge(), make_key_requests([(C, &[0, 2])]));
        assert_eq!(many.hedge(), KeyRequests::new(), "no replicas should be left to query");
        many.record_reply(C, &[0, 2], vec![make_object(1), make_object(3)]);
        assert!(many.is_finished());
        let same = [1, 2, 3].map(|write| KeyResult::Agreed(make_object(write), 2));
        assert_eq!(many.into_results().collect::<Vec<_>>(), same);
    }

    #[test]
    fn divergence_or_missing_responses_require_a_single_get() {
        let (mut many, _) =
            ReadMany::start([make_batch_readers([A, B, C]), make_batch_readers([A, C, B])]);
        many.record_reply(A, &[0, 1], vec![make_object(1), make_object(1)]);
        many.record_reply(B, &[0], vec![make_object(2)]);
        many.record_failure(C, &[1]);
        assert!(many.is_finished());
        assert_eq!(
            many.into_results().collect::<Vec<_>>(),
            [KeyResult::NeedsSingleGet, KeyResult::NeedsSingleGet]
        );
    }

    #[test]
    fn keys_after_a_truncated_response_are_deferred() {
        let (mut many, _) =
            ReadMany::start([make_batch_readers([A, B, C]), make_batch_readers([A, B, C])]);
        many.record_reply(A, &[0, 1], vec![make_object(1)]);
        many.record_reply(B, &[0, 1], vec![make_object(1), make_object(2)]);
        assert!(many.is_finished());
        assert_eq!(
            many.into_results().collect::<Vec<_>>(),
            [KeyResult::Agreed(make_object(1), 2), KeyResult::Deferred]
        );
    }

    #[test]
    fn hedged_request_compensates_for_a_failed_replica() {
        let (mut many, _) = ReadMany::start([make_batch_readers([A, B, C])]);
        many.record_reply(A, &[0], vec![make_object(1)]);
        many.hedge();
        many.record_failure(B, &[0]);
        assert!(!many.is_finished());
        many.record_reply(C, &[0], vec![make_object(1)]);
        assert_eq!(many.into_results().collect::<Vec<_>>(), [KeyResult::Agreed(make_object(1), 2)]);
    }
}
