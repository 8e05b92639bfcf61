//! Counts the rows of a load that repeat the key of an earlier row, in bounded memory.

use super::item::{ItemValues, Items, LoadItem};
use super::report::LoadCounts;
use crate::error::Failure;
use crate::{key, output};
use bytes::Bytes;
use parking_lot::Mutex;
use proto::format::counted;
use std::collections::HashSet;
use std::hash::BuildHasher;
use std::sync::Arc;

/// Maximum number of remembered keys. Their hashes occupy 36 MiB.
const KEYS_MAX: usize = 3_500_000;

/// The repeated keys of a load, shared between the reader thread and the command.
#[derive(Clone, Default)]
pub(super) struct Repeats(Arc<Mutex<RepeatCounter>>);

#[derive(Default)]
struct RepeatCounter {
    hashes: HashSet<u64>,
    previous_hash: Option<u64>,
    count: u64,
    first_repeated: Option<Bytes>,
    /// Whether some keys were not remembered, so that their repeats may have been missed.
    is_lower_bound: bool,
}

impl Repeats {
    /// Counts the repeats among `items`. If `keys_are_unique`, each repeat also fails.
    pub(super) fn track(&self, items: Items, keys_are_unique: bool) -> Items {
        let counter = Arc::clone(&self.0);
        Box::new(items.map(move |item| {
            let item = item?;
            let is_valid = !matches!(item.values, ItemValues::Invalid(_));
            if is_valid && counter.lock().record(&item.key, KEYS_MAX) && keys_are_unique {
                return Ok(LoadItem { values: ItemValues::Invalid(collision_error()), ..item });
            }
            Ok(item)
        }))
    }

    /// Adds the result to `counts`, and prints a warning if any key was repeated, even with `--quiet`.
    pub(super) fn report(&self, counts: &mut LoadCounts) {
        let counter = self.0.lock();
        counts.repeated = counter.count;
        counts.repeated_is_lower_bound = counter.is_lower_bound;

        let Some(first) = &counter.first_repeated else { return };
        let bound = if counter.is_lower_bound { "at least " } else { "" };
        let warning = format!(
            "warning: {bound}{} repeated the key of an earlier row, such as {}",
            counted(counter.count, "row"),
            key::to_display_string(first)
        );
        output::warn_incomplete(&warning);
    }
}

impl RepeatCounter {
    /// Records a row's key, and returns whether an earlier row is known to have the same key.
    fn record(&mut self, key: &Bytes, keys_max: usize) -> bool {
        let hash = self.hashes.hasher().hash_one(key);
        // Adjacent repeats, such as the items of a DynamoDB partition, are found at any size.
        let is_adjacent = self.previous_hash.replace(hash) == Some(hash);
        if is_adjacent || self.hashes.contains(&hash) {
            self.count += 1;
            self.first_repeated.get_or_insert_with(|| key.clone());
            return true;
        }

        if self.hashes.len() < keys_max {
            self.hashes.insert(hash);
        } else {
            self.is_lower_bound = true;
        }
        false
    }
}

fn collision_error() -> Failure {
    Failure::usage("an earlier item has the same key")
        .why("--key and --sort-key must name the table's whole primary key")
        .state("this item was not loaded")
        .advice("delete the loaded keys, and repeat the load with the table's --sort-key")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_becomes_a_lower_bound_when_memory_is_full() {
        let mut counter = RepeatCounter::default();
        let repeats = ["a", "b", "c", "c", "a", "c"].map(|key| counter.record(&key.into(), 2));
        assert_eq!(repeats, [false, false, false, true, true, false]);
        assert_eq!((counter.count, counter.hashes.len(), counter.is_lower_bound), (2, 2, true));
    }
}
