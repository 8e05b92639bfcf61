//! Temporary files that hold the keys of an exact restore, so that millions of keys do not have to
//! fit in memory.

use crate::commands::bulk::spool::Spool;
use crate::error::Failure;
use bytes::Bytes;
use sha2::{Digest, Sha256};
use std::io::{self, Read};

/// The intended number of backed-up keys per bucket. The digests of one bucket are loaded into
/// memory at a time.
const BUCKET_KEYS: u64 = 1 << 20;

/// Maximum number of buckets. Each bucket needs two file descriptors.
const BUCKETS_MAX: u64 = 64;

/// A key that an exact restore deletes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Deletion {
    pub key: Bytes,
    /// The causal context of the values that the comparison saw.
    pub context: Bytes,
    /// The time at which the key's last backed-up value expires, or 0 if the backup has no live
    /// value. The key must not be deleted before this time.
    pub not_before_ms: u64,
}

/// An append-only list of deletions.
pub(super) struct DeletionList(Spool);

impl DeletionList {
    pub(super) fn new() -> Self {
        Self(Spool::new())
    }

    pub(super) fn push(&mut self, deletion: &Deletion) -> Result<(), Failure> {
        let Deletion { key, context, not_before_ms } = deletion;
        self.0.write(&not_before_ms.to_be_bytes())?;
        for field in [key, context] {
            self.0.write(&(field.len() as u64).to_be_bytes())?;
            self.0.write(field)?;
        }
        Ok(())
    }

    pub(super) fn read_all(
        self,
    ) -> Result<impl Iterator<Item = Result<Deletion, Failure>>, Failure> {
        fn read_number(reader: &mut impl Read) -> io::Result<u64> {
            let mut bytes = [0; 8];
            reader.read_exact(&mut bytes).map(|()| u64::from_be_bytes(bytes))
        }
        fn read_field(reader: &mut impl Read) -> io::Result<Bytes> {
            let mut bytes = vec![0; read_number(reader)? as usize];
            reader.read_exact(&mut bytes).map(|()| bytes.into())
        }
        self.0.read_records(|reader| {
            let not_before_ms = read_number(reader)?;
            Ok(Deletion { key: read_field(reader)?, context: read_field(reader)?, not_before_ms })
        })
    }
}

/// Finds the stored keys that are not in a backup, with a partitioned hash join.
///
/// The backup's own partitions cannot serve as buckets, because the destination may have a
/// different number of partitions or different key groups.
pub(super) struct SurplusFinder {
    /// For each bucket, the digests of the backed-up keys and the stored keys.
    buckets: Vec<(Spool, DeletionList)>,
}

impl SurplusFinder {
    pub(super) fn new(backed_up_keys: u64) -> Self {
        let count = backed_up_keys.div_ceil(BUCKET_KEYS).clamp(1, BUCKETS_MAX);
        Self { buckets: (0..count).map(|_| (Spool::new(), DeletionList::new())).collect() }
    }

    pub(super) fn add_backed_up(&mut self, key: &[u8]) -> Result<(), Failure> {
        let digest = compute_digest(key);
        self.bucket_of(digest).0.write(&digest.to_be_bytes())
    }

    pub(super) fn add_stored(&mut self, key: Bytes, context: Bytes) -> Result<(), Failure> {
        let bucket = self.bucket_of(compute_digest(&key));
        bucket.1.push(&Deletion { key, context, not_before_ms: 0 })
    }

    /// Calls `on_surplus` for each stored key that is not in the backup.
    pub(super) fn finish(
        self,
        mut on_surplus: impl FnMut(Deletion) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        for (backed_up, stored) in self.buckets {
            let digests = backed_up.read_records(|reader| {
                let mut bytes = [0; 16];
                reader.read_exact(&mut bytes).map(|()| u128::from_be_bytes(bytes))
            });
            let mut digests: Vec<u128> = digests?.collect::<Result<_, _>>()?;
            digests.sort_unstable();
            for candidate in stored.read_all()? {
                let candidate = candidate?;
                if digests.binary_search(&compute_digest(&candidate.key)).is_err() {
                    on_surplus(candidate)?;
                }
            }
        }
        Ok(())
    }

    fn bucket_of(&mut self, digest: u128) -> &mut (Spool, DeletionList) {
        let index = digest % self.buckets.len() as u128;
        &mut self.buckets[index as usize]
    }
}

/// Hashes a key. A collision could only keep a surplus key, and never deletes a backed-up one.
fn compute_digest(key: &[u8]) -> u128 {
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&Sha256::digest(key)[..16]);
    u128::from_be_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surplus_keys_are_found_across_buckets_that_spill_to_disk() {
        let mut finder = SurplusFinder::new(3 * BUCKET_KEYS);
        let key = |number: u32| Bytes::from(format!("key {number}"));
        for number in (0..20_000).filter(|number| number % 1_000 != 7) {
            finder.add_backed_up(&key(number)).unwrap();
        }
        for number in 5_000..20_000 {
            finder.add_stored(key(number), key(number + 1)).unwrap();
        }
        assert!(finder.buckets.iter().all(|(backed_up, _)| backed_up.is_on_disk()));
        let mut found = Vec::new();
        let collect = |deletion: Deletion| {
            found.push((deletion.key, deletion.context));
            Ok(())
        };
        finder.finish(collect).unwrap();
        let mut expected =
            Vec::from_iter((5..20).map(|n| (key(n * 1_000 + 7), key(n * 1_000 + 8))));
        found.sort();
        expected.sort();
        assert_eq!(found, expected);
    }
}
