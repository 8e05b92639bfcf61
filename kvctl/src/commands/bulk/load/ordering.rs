//! Preserves the order of the items that have the same key.

use bytes::Bytes;
use std::collections::{HashMap, VecDeque};

/// Per-key queues that allow different keys to load concurrently while items with the same key are
/// loaded in source order.
pub(super) struct KeyQueues<T> {
    /// For each key with a write in flight, the later items for that key that are waiting to be
    /// written.
    queues: HashMap<Bytes, VecDeque<T>>,
    pub waiting: usize,
}

impl<T> Default for KeyQueues<T> {
    fn default() -> Self {
        Self { queues: HashMap::new(), waiting: 0 }
    }
}

impl<T> KeyQueues<T> {
    /// Returns the item if no other item with the same key is in flight. Otherwise queues the item
    /// and returns `None`.
    pub(super) fn start_or_enqueue(&mut self, key: Bytes, item: T) -> Option<T> {
        if let Some(after) = self.queues.get_mut(&key) {
            after.push_back(item);
            self.waiting += 1;
            return None;
        }
        self.queues.insert(key, VecDeque::new());
        Some(item)
    }

    /// Marks the in-flight item for `key` as finished and returns the next queued item for that
    /// key, if any.
    pub(super) fn finish_and_dequeue(&mut self, key: &Bytes) -> Option<T> {
        let next = self.queues.get_mut(key)?.pop_front();
        match next {
            Some(_) => self.waiting -= 1,
            None => drop(self.queues.remove(key)),
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_of_one_key_run_in_order_without_blocking_other_keys() {
        let [a, b] = ["a", "b"].map(Bytes::from);
        let mut queues = KeyQueues::default();
        assert_eq!(queues.start_or_enqueue(a.clone(), 1), Some(1));
        assert_eq!(
            (queues.start_or_enqueue(a.clone(), 2), queues.start_or_enqueue(a.clone(), 3)),
            (None, None)
        );
        assert_eq!((queues.start_or_enqueue(b.clone(), 4), queues.waiting), (Some(4), 2));
        assert_eq!((queues.finish_and_dequeue(&a), queues.finish_and_dequeue(&b)), (Some(2), None));
        assert_eq!(
            (queues.finish_and_dequeue(&a), queues.finish_and_dequeue(&a), queues.waiting),
            (Some(3), None, 0)
        );
        assert_eq!(queues.start_or_enqueue(a, 5), Some(5));
        assert_eq!(queues.queues.len(), 1, "finished keys must be removed");
    }
}
