//! The state machine for a batch of gets. It consumes replica responses, decides which keys to
//! request from which replicas, and reports the result for each key. It has no clock and performs
//! no I/O.
//!
//! Each key is requested from a quorum of replicas, plus one more replica for each hedged request.
//! If the replicas return the same object, that object is the result. If they disagree or too few
//! respond, the key is read again by an individual get, which performs read repair. Only the first
//! replica and hedged requests have to return values. The other replicas may return an outline.

use crate::id::Uid;
use crate::quorum::route::BatchReaders;
use crate::version::object::{CausalContext, Object, Outline};
use std::collections::BTreeMap;

/// The keys to request from each replica, as indexes into the batch.
pub type KeyRequests = BTreeMap<Uid, Vec<usize>>;

/// The part of each object that the caller needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Needed {
    /// The values and their metadata.
    Values,
    /// Only a causal context that covers every version.
    Context,
}

/// One replica's copy of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BatchCopy {
    /// The object with its values.
    Full(Object),
    /// The object without its values.
    Outline(Outline),
}

/// The result for one key of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeyResult {
    /// The object that the replicas agree on, and the number of replicas that returned it.
    Agreed(Object, usize),
    /// The context of the outline that the replicas agree on. Returned only for
    /// [`Needed::Context`].
    Context(CausalContext),
    /// The result is not known yet, because a replica's response was truncated before this key.
    Deferred,
    /// The key must be read by an individual get.
    NeedsSingleGet,
}

/// The state of an in-flight batch of gets.
#[derive(Debug)]
pub struct ReadMany {
    needed: Needed,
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
    copies: Vec<BatchCopy>,
    is_deferred: bool,
}

impl ReadMany {
    /// Starts a batch, given the replicas to query for each key.
    pub fn start(
        needed: Needed,
        readers: impl IntoIterator<Item = BatchReaders>,
    ) -> (Self, KeyRequests) {
        let key = |readers| KeyState {
            readers,
            queried: 0,
            waiting: 0,
            copies: Vec::new(),
            is_deferred: false,
        };
        let keys = readers.into_iter().map(key).collect();
        let mut many = Self { needed, keys, waiting: BTreeMap::new() };
        let mut requests = KeyRequests::new();
        for (index, key) in many.keys.iter_mut().enumerate() {
            (0..key.readers.needed).for_each(|_| key.query_next(index, &mut requests));
        }
        many.add_outstanding(&requests);
        (many, requests)
    }

    /// Returns whether `replica` may omit the values of the key at batch position `index`.
    pub fn accepts_outline(&self, replica: Uid, index: usize) -> bool {
        let BatchReaders { order, needed } = &self.keys[index].readers;
        // A hedged request may be replacing the replica that was asked for the values.
        self.needed == Needed::Context
            || order.iter().take(*needed).skip(1).any(|it| *it == replica)
    }

    /// Records a replica's response for the keys at batch positions `indexes`. `copies` holds one
    /// object per key, and is shorter than `indexes` if the response was truncated.
    pub fn record_reply(&mut self, from: Uid, indexes: &[usize], copies: Vec<BatchCopy>) {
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
        self.keys.into_iter().map(move |key| key.into_result(self.needed))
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

    fn into_result(self, needed: Needed) -> KeyResult {
        match self.copies.len() == self.readers.needed {
            true => reconcile(self.copies, needed).unwrap_or(KeyResult::NeedsSingleGet),
            false if self.is_deferred => KeyResult::Deferred,
            false => KeyResult::NeedsSingleGet,
        }
    }
}

/// Returns the result for a key if its copies agree and contain what the caller needs.
fn reconcile(mut copies: Vec<BatchCopy>, needed: Needed) -> Option<KeyResult> {
    let held_by = copies.len();
    let full = copies.iter().position(|copy| matches!(copy, BatchCopy::Full(_)));
    match copies.swap_remove(full.or((held_by > 0).then_some(0))?) {
        BatchCopy::Full(object) => {
            let agrees = |copy: &BatchCopy| match copy {
                BatchCopy::Full(other) => other.agrees_with(&object),
                BatchCopy::Outline(outline) => outline.agrees_with(&object),
            };
            copies.iter().all(agrees).then_some(KeyResult::Agreed(object, held_by))
        }
        BatchCopy::Outline(outline) => {
            let agrees =
                |copy: &BatchCopy| matches!(copy, BatchCopy::Outline(it) if *it == outline);
            let is_usable = needed == Needed::Context && copies.iter().all(agrees);
            outline.context_for_overwrite().filter(|_| is_usable).map(KeyResult::Context)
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

    fn full(write: u64) -> BatchCopy {
        BatchCopy::Full(make_object(write))
    }

    fn outline(write: u64) -> BatchCopy {
        BatchCopy::Outline(Outline::from_object(&make_object(write)))
    }

    #[test]
    fn only_the_first_replica_and_hedges_must_send_values() {
        let (values, _) = ReadMany::start(Needed::Values, [make_batch_readers([A, B, C])]);
        assert_eq!([A, B, C].map(|it| values.accepts_outline(it, 0)), [false, true, false]);
        let (context, _) = ReadMany::start(Needed::Context, [make_batch_readers([A, B, C])]);
        assert_eq!([A, B, C].map(|it| context.accepts_outline(it, 0)), [true; 3]);
    }

    #[test]
    fn outlines_count_only_if_they_agree() {
        let agreed = KeyResult::Agreed(make_object(1), 2);
        let context = KeyResult::Context(make_object(1).clock().clone().into());
        for (needed, first, second, expected) in [
            (Needed::Values, outline(1), full(1), agreed.clone()),
            (Needed::Values, full(1), outline(2), KeyResult::NeedsSingleGet),
            (Needed::Values, outline(1), outline(1), KeyResult::NeedsSingleGet),
            (Needed::Context, full(1), outline(1), agreed),
            (Needed::Context, outline(1), outline(1), context),
            (Needed::Context, outline(1), outline(2), KeyResult::NeedsSingleGet),
        ] {
            let (mut many, _) = ReadMany::start(needed, [make_batch_readers([A, B, C])]);
            many.record_reply(A, &[0], vec![first]);
            many.record_reply(B, &[0], vec![second]);
            assert_eq!(many.into_results().collect::<Vec<_>>(), [expected]);
        }
    }

    #[test]
    fn hedge_requests_only_the_keys_of_the_slow_replica() {
        let (mut many, first) = ReadMany::start(
            Needed::Values,
            [
                make_batch_readers([A, B, C]),
                make_batch_readers([A, C, B]),
                make_batch_readers([A, B, C]),
            ],
        );
        assert_eq!(first, make_key_requests([(A, &[0, 1, 2]), (B, &[0, 2]), (C, &[1])]));
        many.record_reply(A, &[0, 1, 2], vec![full(1), full(2), full(3)]);
        many.record_reply(C, &[1], vec![full(2)]);
        assert!(!many.is_finished() && many.waiting().eq([&B]));
        assert_eq!(many.hedge(), make_key_requests([(C, &[0, 2])]));
        assert_eq!(many.hedge(), KeyRequests::new(), "no replicas should be left to query");
        many.record_reply(C, &[0, 2], vec![full(1), full(3)]);
        assert!(many.is_finished());
        let same = [1, 2, 3].map(|write| KeyResult::Agreed(make_object(write), 2));
        assert_eq!(many.into_results().collect::<Vec<_>>(), same);
    }

    #[test]
    fn divergence_or_missing_responses_require_a_single_get() {
        let (mut many, _) = ReadMany::start(
            Needed::Values,
            [make_batch_readers([A, B, C]), make_batch_readers([A, C, B])],
        );
        many.record_reply(A, &[0, 1], vec![full(1), full(1)]);
        many.record_reply(B, &[0], vec![full(2)]);
        many.record_failure(C, &[1]);
        assert!(many.is_finished());
        assert_eq!(
            many.into_results().collect::<Vec<_>>(),
            [KeyResult::NeedsSingleGet, KeyResult::NeedsSingleGet]
        );
    }

    #[test]
    fn keys_after_a_truncated_response_are_deferred() {
        let (mut many, _) = ReadMany::start(
            Needed::Values,
            [make_batch_readers([A, B, C]), make_batch_readers([A, B, C])],
        );
        many.record_reply(A, &[0, 1], vec![full(1)]);
        many.record_reply(B, &[0, 1], vec![full(1), full(2)]);
        assert!(many.is_finished());
        assert_eq!(
            many.into_results().collect::<Vec<_>>(),
            [KeyResult::Agreed(make_object(1), 2), KeyResult::Deferred]
        );
    }

    #[test]
    fn hedged_request_compensates_for_a_failed_replica() {
        let (mut many, _) = ReadMany::start(Needed::Values, [make_batch_readers([A, B, C])]);
        many.record_reply(A, &[0], vec![full(1)]);
        many.hedge();
        many.record_failure(B, &[0]);
        assert!(!many.is_finished());
        many.record_reply(C, &[0], vec![full(1)]);
        assert_eq!(many.into_results().collect::<Vec<_>>(), [KeyResult::Agreed(make_object(1), 2)]);
    }
}
