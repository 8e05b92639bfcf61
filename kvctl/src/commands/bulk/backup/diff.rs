//! Compares a partition with its earlier backup, in bounded memory.
//!
//! The partition's first data file is in scan order, so it is streamed alongside the scan. Only the
//! later files and the differences are held in memory.

use super::manifest::PartitionBackup;
use super::records::{Fingerprint, FingerprintedKey, compute_fingerprint};
use crate::error::Failure;
use bytes::Bytes;
use proto::token::Token;
use proto::v1::ScanItem;
use std::collections::HashMap;
use std::iter::Peekable;

/// The memory limit for the changed keys of one partition, including those in its earlier
/// incremental files. A partition with more changes is backed up in full.
const CHANGED_BYTES_MAX: usize = 16 << 20;

/// The approximate memory use of a changed key, in addition to its length.
const KEY_OVERHEAD_BYTES: usize = 80;

/// The keys of one data file.
pub(super) type FileKeys = Box<dyn Iterator<Item = Result<FingerprintedKey, Failure>> + Send>;

/// The position of a key in scan order.
type Position = (Token, Bytes);

/// The differences between a partition's current contents and its contents in an earlier backup.
pub(super) struct PartitionDiff {
    group_separator: Option<u8>,
    /// The keys of the first file that the scan has not reached yet.
    first_file: Peekable<FileKeys>,
    /// The keys of the later files that have not been compared yet.
    later_files: HashMap<Bytes, Option<Fingerprint>>,
    last_backed_up: Option<Position>,
    last_scanned: Option<Position>,
    is_ordered: bool,
    bytes: usize,
    /// The keys in the earlier backup that the scan did not return.
    pub(super) gone: Vec<Bytes>,
    pub(super) changed: Vec<Bytes>,
    /// Backup statistics for the keys that have not changed since the earlier backup.
    pub(super) unchanged: PartitionBackup,
}

impl PartitionDiff {
    /// Starts a comparison with the partition's data files, oldest first. All methods block.
    pub(super) fn new(
        mut files: impl Iterator<Item = Result<FileKeys, Failure>>,
        group_separator: Option<u8>,
    ) -> Result<Self, Failure> {
        let first_file = files.next().unwrap_or_else(|| Ok(Box::new(std::iter::empty())))?;
        let mut diff = Self {
            group_separator,
            first_file: first_file.peekable(),
            later_files: HashMap::new(),
            last_backed_up: None,
            last_scanned: None,
            is_ordered: true,
            bytes: 0,
            gone: Vec::new(),
            changed: Vec::new(),
            unchanged: PartitionBackup::default(),
        };
        for file in files {
            for key in file? {
                let (key, mark) = key?;
                diff.count(&key);
                diff.later_files.insert(key, mark);
                if !diff.is_usable() {
                    return Ok(diff);
                }
            }
        }
        Ok(diff)
    }

    /// Returns false if the partition needs a full backup, because it has too many changes or
    /// because its keyspace was recreated with a different group separator.
    pub(super) fn is_usable(&self) -> bool {
        self.is_ordered && self.bytes <= CHANGED_BYTES_MAX
    }

    fn count(&mut self, key: &[u8]) {
        self.bytes += key.len() + KEY_OVERHEAD_BYTES;
    }

    /// Compares the next page of the scan.
    pub(super) fn compare(&mut self, items: Vec<ScanItem>) -> Result<(), Failure> {
        for ScanItem { key, siblings, context } in items {
            // Do not keep the page's buffer alive.
            let position = locate(Bytes::copy_from_slice(&key), self.group_separator);
            self.is_ordered &=
                self.last_scanned.replace(position.clone()).as_ref() < Some(&position);
            let first = self.advance_to(Some(&position))?;
            let earlier = self.later_files.remove(&key).unwrap_or(first);
            let values = siblings.iter().map(|it| (it.expires_at_ms, it.checksum));
            if earlier == Some(compute_fingerprint(&context, values)) {
                self.unchanged.keys += 1;
                self.unchanged.value_bytes += siblings.iter().map(|it| it.size).sum::<u64>();
            } else {
                self.count(&key);
                self.changed.push(position.1);
            }
        }
        Ok(())
    }

    /// Ends the comparison. Reading the rest of the first file also verifies its checksum.
    pub(super) fn finish(&mut self) -> Result<(), Failure> {
        self.advance_to(None)?;
        self.gone.extend(self.later_files.drain().filter_map(|(key, mark)| mark.map(|_| key)));
        Ok(())
    }

    /// Reads the first file up to and including `scanned`, or to its end. Returns the fingerprint
    /// that the file has for that key. The scan did not return the earlier keys, so they were
    /// deleted.
    fn advance_to(&mut self, scanned: Option<&Position>) -> Result<Option<Fingerprint>, Failure> {
        let separator = self.group_separator;
        let is_due = |next: &Result<FingerprintedKey, Failure>| match (next, scanned) {
            (Ok((key, _)), Some(scanned)) => {
                *key == scanned.1 || locate(key.clone(), separator) < *scanned
            }
            _ => true,
        };
        while self.is_usable()
            && let Some((key, mark)) = self.first_file.next_if(is_due).transpose()?
        {
            let position = locate(key.clone(), separator);
            self.is_ordered &= self.last_backed_up.replace(position.clone()) < Some(position);
            if scanned.is_some_and(|scanned| scanned.1 == key) {
                return Ok(mark);
            }
            if self.later_files.remove(&key).unwrap_or(mark).is_some() {
                self.count(&key);
                self.gone.push(key);
            }
        }
        Ok(None)
    }
}

fn locate(key: Bytes, group_separator: Option<u8>) -> Position {
    let group_end = key.iter().position(|byte| Some(*byte) == group_separator);
    (Token::of(group_end.map_or(&key[..], |end| &key[..=end])), key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::{BTreeMap, BTreeSet};

    fn make_key(number: u32) -> Bytes {
        format!("{}/{number}", number % 3).into()
    }

    /// Compares `now` with the files. Each is a list of key numbers with their versions.
    fn diff(files: &[Vec<(u32, Option<u8>)>], now: &[(u32, u8)]) -> PartitionDiff {
        let open = |file: &Vec<(u32, Option<u8>)>| -> Result<FileKeys, Failure> {
            let mark = |version: u8| compute_fingerprint(&[version], []);
            let keys = file.clone().into_iter();
            Ok(Box::new(keys.map(move |(key, version)| Ok((make_key(key), version.map(mark))))))
        };
        let mut diff = PartitionDiff::new(files.iter().map(open), Some(b'/')).unwrap();
        let item = |&(key, version): &(u32, u8)| ScanItem {
            key: make_key(key),
            context: vec![version].into(),
            siblings: Vec::new(),
        };
        now.chunks(3).for_each(|page| diff.compare(page.iter().map(item).collect()).unwrap());
        diff.finish().unwrap();
        diff
    }

    fn in_scan_order<T>(keys: impl Iterator<Item = (u32, T)>) -> Vec<(u32, T)> {
        let mut keys = Vec::from_iter(keys);
        keys.sort_by_cached_key(|(key, _)| locate(make_key(*key), Some(b'/')));
        keys
    }

    proptest! {
        #[test]
        fn differences_match_a_comparison_in_memory(
            first in prop::collection::btree_map(0..20_u32, 0..2_u8, 0..20),
            later in prop::collection::vec((0..20_u32, prop::option::of(0..2_u8)), 0..9),
            now in prop::collection::btree_map(0..20_u32, 0..2_u8, 0..20),
        ) {
            let first = in_scan_order(first.into_iter().map(|(key, version)| (key, Some(version))));
            let before = BTreeMap::from_iter(first.iter().chain(&later).copied());
            let found = diff(&[first, later], &in_scan_order(now.clone().into_iter()));
            let changed = now.iter().filter(|(key, version)| before.get(key) != Some(&Some(**version)));
            let gone = before.iter().filter(|(key, version)| version.is_some() && !now.contains_key(key));
            prop_assert!(found.is_usable());
            prop_assert_eq!(found.unchanged.keys as usize + found.changed.len(), now.len());
            prop_assert_eq!(BTreeSet::from_iter(found.changed), changed.map(|it| make_key(*it.0)).collect());
            prop_assert_eq!(BTreeSet::from_iter(found.gone), gone.map(|it| make_key(*it.0)).collect());
        }
    }

    #[test]
    fn different_key_order_or_too_many_changes_require_a_full_backup() {
        let now = in_scan_order((0..9).map(|key| (key, 0)));
        let reversed = now.iter().rev().map(|(key, version)| (*key, Some(*version))).collect();
        assert!(!diff(&[reversed], &now).is_usable());
        let many = (0..(CHANGED_BYTES_MAX / KEY_OVERHEAD_BYTES) as u32).map(|key| (key, None));
        assert!(!diff(&[Vec::new(), many.collect()], &now).is_usable());
    }
}
