//! Collects requests into batches by destination, and selects the next batch to send. This module
//! performs no I/O.

use kvd_client::bulk::BATCH_BYTES_MAX;
use kvd_client::cluster::Node;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// The age at which a partial batch is preferred to larger ones, so that it cannot wait forever.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Requests with the same destination.
pub(super) struct Batch<T> {
    /// The replica, or `None` for the seed.
    pub node: Option<Node>,
    pub items: Vec<T>,
}

/// The requests that have not been sent.
pub(super) struct Queues<T> {
    partial: BTreeMap<Option<Node>, PartialBatch<T>>,
    full: VecDeque<Batch<T>>,
    keys_max: usize,
    size: fn(&T) -> usize,
}

struct PartialBatch<T> {
    items: Vec<T>,
    bytes: usize,
    started: Instant,
}

impl<T> Queues<T> {
    pub(super) fn new(keys_max: usize, size: fn(&T) -> usize) -> Self {
        Self { partial: BTreeMap::new(), full: VecDeque::new(), keys_max, size }
    }

    pub(super) fn push(&mut self, node: Option<Node>, item: T, now: Instant) {
        let new = || PartialBatch { items: Vec::new(), bytes: 0, started: now };
        let batch = self.partial.entry(node.clone()).or_insert_with(new);
        batch.bytes += (self.size)(&item);
        batch.items.push(item);
        if batch.items.len() >= self.keys_max || batch.bytes >= BATCH_BYTES_MAX {
            let batch = self.remove(node);
            self.full.extend(batch);
        }
    }

    /// Removes an overdue batch, a full batch or, if `accepts_partial` is set, the largest batch.
    pub(super) fn pop(&mut self, accepts_partial: bool, now: Instant) -> Option<Batch<T>> {
        let overdue = self.partial.iter().find(|(_, it)| now >= it.started + WAIT_MAX);
        let (node, _) = match overdue {
            Some(overdue) => overdue,
            None if !self.full.is_empty() || !accepts_partial => return self.full.pop_front(),
            None => self.partial.iter().max_by_key(|(_, it)| it.items.len())?,
        };
        self.remove(node.clone())
    }

    fn remove(&mut self, node: Option<Node>) -> Option<Batch<T>> {
        self.partial.remove(&node).map(|batch| Batch { node, items: batch.items })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_batches_go_first_and_a_small_batch_does_not_wait_forever() {
        let (mut queues, now) = (Queues::new(3, |size: &usize| *size), Instant::now());
        let node = |name: &str| Some(Node { address: name.into(), region: "".into() });
        let sizes = [1, 2, 2, 3, 3, 3, BATCH_BYTES_MAX, 5, 5];
        for (name, size) in ["a", "b", "b", "c", "c", "c", "d", "e", "e"].into_iter().zip(sizes) {
            queues.push(node(name), size, now);
        }
        let mut pop = |partial, now| queues.pop(partial, now).map(|batch| batch.items);
        assert_eq!(pop(true, now), Some(vec![3, 3, 3]));
        assert_eq!(pop(false, now), Some(vec![BATCH_BYTES_MAX]));
        assert_eq!(pop(false, now), None);
        assert_eq!(pop(true, now), Some(vec![5, 5]));
        assert_eq!(pop(false, now + WAIT_MAX), Some(vec![1]));
    }
}
