//! Detects the rows of a load that repeat the key of an earlier row, in bounded memory.

use super::item::{ItemValues, Items, LoadItem, LoadValue};
use super::report::LoadCounts;
use crate::commands::bulk::spool::Spool;
use crate::error::Failure;
use crate::exit::Exit;
use parking_lot::Mutex;
use proto::format::counted;
use std::collections::HashMap;
use std::hash::BuildHasher;
use std::io::Read;
use std::sync::Arc;

/// Maximum number of keys that are remembered in memory. Their hashes occupy 68 MiB.
const KEYS_MAX: usize = 3_500_000;

/// Number of temporary files for the remaining keys. One of them is loaded into memory at a time.
const BUCKETS: u64 = 64;

/// The rows that fail if they repeat a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RejectedRepeats {
    None,
    WithOtherValue,
    /// The source's keys are unique, so a repeat means that the key is built from too few columns.
    All,
}

/// The repeated keys of a load, shared between the reader thread and the command.
#[derive(Clone, Default)]
pub(super) struct Repeats(Arc<Mutex<RepeatCounter>>);

#[derive(Default)]
struct RepeatCounter {
    /// The hash of each key, and the fingerprint of its first row.
    first_rows: HashMap<u64, u64>,
    /// The hashes and fingerprints of the rows whose keys did not fit in `first_rows`.
    overflow: HashMap<u64, Spool>,
    rows: u64,
    count: u64,
}

impl Repeats {
    /// Counts the repeats among `items`, and invalidates the `rejected` ones.
    pub(super) fn track(&self, items: Items, rejected: RejectedRepeats) -> Items {
        let counter = Arc::clone(&self.0);
        Box::new(items.map(move |item| {
            let item = item?;
            // An incomplete item holds only some siblings of its key, and replaces no value.
            let (ItemValues::InMemory(values), true) = (&item.values, item.is_complete) else {
                return Ok(item);
            };
            let mut counter = counter.lock();
            let fingerprint = counter.compute_fingerprint(values, rejected);
            if counter.record(&item.key, fingerprint, KEYS_MAX)? {
                return Ok(LoadItem {
                    values: ItemValues::Invalid(repeat_error(rejected)),
                    ..item
                });
            }
            Ok(item)
        }))
    }

    /// Adds the number of repeats to `counts`. Fails if a row should have been rejected, but its key
    /// was not remembered in memory.
    pub(super) async fn finish(self, counts: &mut LoadCounts) -> Result<(), Failure> {
        let counter = std::mem::take(&mut *self.0.lock());
        let joined = tokio::task::spawn_blocking(move || counter.finish()).await;
        let (repeated, conflicting) =
            joined.map_err(|error| Failure::internal(error.to_string()))??;
        counts.repeated = repeated;
        if conflicting == 0 {
            return Ok(());
        }
        let message = format!("{} had several different rows", counted(conflicting, "key"));
        Err(Failure::new(Exit::Partial, "INCOMPLETE", message)
            .why(format!("after {KEYS_MAX} distinct keys, repeats are detected only at the end"))
            .state("only one row of each such key was stored")
            .advice("choose a unique key, or add --force=repeats to keep the last row of each key"))
    }
}

impl RepeatCounter {
    /// Returns a number that differs between two rows exactly if the later row must be rejected.
    fn compute_fingerprint(&self, values: &[LoadValue], rejected: RejectedRepeats) -> u64 {
        let hash = |value: &LoadValue| {
            self.first_rows.hasher().hash_one((&value.bytes, value.value_type as i32, value.expiry))
        };
        match rejected {
            RejectedRepeats::None => 0,
            RejectedRepeats::WithOtherValue => values.iter().map(hash).fold(0, u64::wrapping_add),
            RejectedRepeats::All => self.rows,
        }
    }

    /// Records a row, and returns whether its key is known to have had another fingerprint.
    fn record(&mut self, key: &[u8], fingerprint: u64, keys_max: usize) -> Result<bool, Failure> {
        let hash = self.first_rows.hasher().hash_one(key);
        self.rows += 1;
        if let Some(first) = self.first_rows.get(&hash) {
            self.count += 1;
            return Ok(*first != fingerprint);
        }

        if self.first_rows.len() < keys_max {
            self.first_rows.insert(hash, fingerprint);
        } else {
            let bucket = self.overflow.entry(hash % BUCKETS).or_insert_with(Spool::new);
            bucket.write([hash, fingerprint].map(u64::to_be_bytes).as_flattened())?;
        }
        Ok(false)
    }

    /// Returns the number of repeated rows, and the number of keys in the overflow that have
    /// several fingerprints.
    fn finish(self) -> Result<(u64, u64), Failure> {
        let (mut repeated, mut conflicting) = (self.count, 0);
        for bucket in self.overflow.into_values() {
            let rows = bucket.read_records(|reader| {
                let mut row = [[0; 8]; 2];
                reader.read_exact(row.as_flattened_mut()).map(|()| row)
            });
            let mut rows: Vec<[[u8; 8]; 2]> = rows?.collect::<Result<_, _>>()?;
            rows.sort_unstable();
            for same_key in rows.chunk_by(|[a, _], [b, _]| a == b) {
                repeated += same_key.len() as u64 - 1;
                conflicting += u64::from(same_key.first() != same_key.last());
            }
        }
        Ok((repeated, conflicting))
    }
}

fn repeat_error(rejected: RejectedRepeats) -> Failure {
    if rejected == RejectedRepeats::All {
        return Failure::usage("an earlier item has the same key")
            .why("--key and --sort-key must name the table's whole primary key")
            .state("this item was not loaded")
            .advice("delete the loaded keys, and repeat the load with the table's --sort-key");
    }
    Failure::usage("an earlier row has the same key with another value or expiry")
        .state("this row was not loaded")
        .advice("choose a unique key, or add --force=repeats to keep the last row of each key")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_that_do_not_fit_in_memory_are_found_at_the_end() {
        let mut counter = RepeatCounter::default();
        let rows = [("a", 1), ("b", 1), ("c", 1), ("a", 1), ("a", 2), ("b", 1), ("c", 2), ("d", 3)];
        let rejected = rows.map(|(key, value)| counter.record(key.as_bytes(), value, 1).unwrap());
        assert_eq!(rejected, [false, false, false, false, true, false, false, false]);
        assert_eq!(counter.first_rows.len(), 1);
        assert_eq!(counter.finish().unwrap(), (4, 1));
    }
}
