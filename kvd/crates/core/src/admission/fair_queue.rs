//! A queue that gives each flow an equal share of the bytes (self-clocked fair queueing).

use super::SMALL_BYTES_MAX;
use std::collections::VecDeque;

/// The cost of an item in addition to its size, in bytes.
const ITEM_COST: u64 = 1024;

/// A sequence of items that stay in order and share one part of the bandwidth.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FlowId(pub u64);

impl FlowId {
    /// Returns a separate flow if an item of `bytes` bytes is large.
    pub fn for_size(self, bytes: usize) -> Self {
        if bytes > SMALL_BYTES_MAX { Self(!self.0) } else { self }
    }
}

/// A queue whose items are sorted by their virtual finish times. The caller bounds its length.
#[derive(Debug)]
pub struct FairQueue<T> {
    items: VecDeque<(u64, T)>,
    /// The virtual time of the last item of each flow that may have queued items.
    flows: Vec<(FlowId, u64)>,
    now: u64,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { items: VecDeque::new(), flows: Vec::new(), now: 0 }
    }
}

impl<T> FairQueue<T> {
    /// Adds an item, which may overtake the items of other flows.
    pub fn push(&mut self, flow: FlowId, bytes: usize, item: T) {
        self.push_ordered(flow, bytes, item, |_, _| false);
    }

    /// Adds an item behind every queued item that `conflicts` with it.
    pub fn push_ordered(
        &mut self,
        flow: FlowId,
        bytes: usize,
        item: T,
        conflicts: impl Fn(&T, &T) -> bool,
    ) {
        let mut start = self.now;
        self.flows.retain(|&(other, due)| {
            if other == flow {
                start = start.max(due);
            }
            other != flow && due > self.now
        });
        let due = start + ITEM_COST + bytes as u64;
        let previous = self.items.iter().rposition(|(at, it)| *at <= due || conflicts(it, &item));
        let due = previous.map_or(due, |index| due.max(self.items[index].0));
        self.items.insert(previous.map_or(0, |index| index + 1), (due, item));
        self.flows.push((flow, due));
    }

    /// Removes the next item.
    pub fn pop(&mut self) -> Option<T> {
        let (due, item) = self.items.pop_front()?;
        self.now = due;
        Some(item)
    }

    /// Returns the next item.
    pub fn peek(&self) -> Option<&T> {
        self.items.front().map(|(_, item)| item)
    }

    /// Removes the items for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        self.items.retain(|(_, item)| keep(item));
    }

    pub fn len(&self) -> usize {
        self.items.len()
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn backlogged_flows_get_equal_bytes() {
        let mut queue = FairQueue::default();
        (0..3).for_each(|_| queue.push(FlowId(1), 3 * 1024, 'L'));
        (0..9).for_each(|_| queue.push(FlowId(2), 0, 's'));
        assert_eq!(String::from_iter(std::iter::from_fn(|| queue.pop())), "sssLssssLssL");
    }

    proptest! {
        #[test]
        fn items_of_one_flow_or_key_stay_in_order(
            steps in prop::collection::vec((0..4_u64, 0..6_u8, 0..9999_usize, any::<bool>()), 0..60)
        ) {
            let (mut queue, mut popped) = (FairQueue::default(), Vec::new());
            for (index, &(flow, key, bytes, pops)) in steps.iter().enumerate() {
                queue.push_ordered(FlowId(flow), bytes, (index, flow, key), |a, b| a.2 == b.2);
                popped.extend(pops.then(|| queue.pop()).flatten());
            }
            popped.extend(std::iter::from_fn(|| queue.pop()));
            prop_assert_eq!(popped.len(), steps.len());
            for (at, a) in popped.iter().enumerate() {
                prop_assert!(popped[at..].iter().all(|b| a.0 <= b.0 || (a.1 != b.1 && a.2 != b.2)));
            }
        }
    }
}
