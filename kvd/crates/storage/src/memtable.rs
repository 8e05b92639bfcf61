//! What is in the log and not yet in the database: the newest state of each key written lately, as the
//! database will have it.
//! An empty record says that a key is gone, though the database may still have it.

use super::scan_chunk::{Stretch, Wanted};
use super::sorted_map::Sorted;
use super::wal::{Entry, Space};
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// What an entry takes of memory beside its bytes, about.
const ENTRY_BYTES: usize = 160;

/// The newest state of some keys and facts.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Layer {
    /// Stored key → record.
    pub records: Sorted,
    /// Uid and stored key → record.
    pub hints: Sorted,
    /// Name → value; an empty value: the fact is gone.
    pub facts: BTreeMap<String, Bytes>,
    bytes: usize,
}

impl Layer {
    /// Takes in one more entry, over an older one of the same key.
    pub fn insert(&mut self, entry: Entry) {
        match entry {
            Entry::Record { space, key, value } => {
                self.bytes += ENTRY_BYTES + key.len() + value.len();
                let key_len = key.len();
                let records = match space {
                    Space::Records => &mut self.records,
                    Space::Hints => &mut self.hints,
                };
                if let Some(older) = records.insert(key, value) {
                    self.bytes -= ENTRY_BYTES + key_len + older.len();
                }
            }
            Entry::Fact { name, value } => {
                self.facts.insert(name, value);
            }
        }
    }

    /// The records of one space, by their keys in it.
    pub fn of(&self, space: Space) -> &Sorted {
        match space {
            Space::Records => &self.records,
            Space::Hints => &self.hints,
        }
    }

    /// What it takes of memory, bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether there is nothing in it.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty() && self.hints.is_empty() && self.facts.is_empty()
    }
}

/// The layer that grows, and the one that is being brought into the database.
#[derive(Debug, Default)]
pub struct Recent {
    /// What was written since the last freeze.
    pub active: Layer,
    /// What is being checkpointed.
    pub frozen: Option<Arc<Layer>>,
}

impl Recent {
    /// A key's newest record.
    pub fn record(&self, space: Space, key: &[u8]) -> Option<&Bytes> {
        let frozen = || self.frozen.as_ref()?.of(space).get(key);
        self.active.of(space).get(key).or_else(frozen)
    }

    /// A fact's newest value.
    pub fn fact(&self, name: &str) -> Option<&Bytes> {
        let frozen = || self.frozen.as_ref()?.facts.get(name);
        self.active.facts.get(name).or_else(frozen)
    }

    /// What a space has in a range of what is wanted, up to `limit` records. The range is not of those
    /// that end before they start.
    pub fn stretch(
        &self,
        space: Space,
        range: (&[u8], Bound<&[u8]>),
        wanted: Wanted<'_>,
        limit: usize,
    ) -> Stretch {
        let (start, end) = range;
        let of = |layer: &Layer| {
            let records = layer.of(space).range(start, end);
            Stretch::of(records, wanted, limit)
        };
        match &self.frozen {
            Some(frozen) => of(&self.active).over(of(frozen), Order::Ascending),
            None => of(&self.active),
        }
    }

    /// The records from stored key `low` on to `high`, which is above it, in this order: up to `limit`.
    pub fn walk(&self, (low, high): (&[u8], &[u8]), order: Order, limit: usize) -> Stretch {
        let of = |layer: &Layer| {
            let records = layer.records.range(low, Bound::Excluded(high));
            match order {
                Order::Ascending => Stretch::of(records, Wanted::All, limit),
                Order::Descending => Stretch::of(records.rev(), Wanted::All, limit),
            }
        };
        match &self.frozen {
            Some(frozen) => of(&self.active).over(of(frozen), order),
            None => of(&self.active),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn insert(layer: &mut Layer, key: &str, value: &str) {
        let (key, value) = (Bytes::from(key.to_owned()), Bytes::from(value.to_owned()));
        layer.insert(Entry::Record { space: Space::Records, key, value });
    }

    #[test]
    fn the_growing_layer_lies_over_the_frozen_one() {
        let (mut active, mut frozen) = (Layer::default(), Layer::default());
        insert(&mut frozen, "a", "old");
        insert(&mut frozen, "c", "3");
        insert(&mut active, "a", "new");
        insert(&mut active, "b", "2");
        let recent = Recent { active, frozen: Some(Arc::new(frozen)) };
        assert_eq!(recent.record(Space::Records, b"a").unwrap(), "new");
        assert_eq!(recent.record(Space::Records, b"c").unwrap(), "3");
        let values = |start: &[u8]| -> Vec<Bytes> {
            let range = (start, Bound::Unbounded);
            let found = recent.stretch(Space::Records, range, Wanted::All, 9);
            found.records.into_iter().map(|(_, value)| value).collect()
        };
        assert_eq!(values(b""), ["new", "2", "3"]);
        assert_eq!(values(b"b"), ["2", "3"]);
    }

    #[test]
    fn bytes_count_each_key_once() {
        let mut layer = Layer::default();
        insert(&mut layer, "key", "12345");
        insert(&mut layer, "key", "1");
        assert_eq!(layer.bytes(), ENTRY_BYTES + 4);
    }
}
