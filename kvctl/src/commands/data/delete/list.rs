//! The list of keys that a bulk delete removes.
//!
//! The list is complete before the first delete is sent, so that the user confirms exactly what is
//! deleted. It is stored in an unnamed temporary file, so memory use does not depend on its length.

use super::send::Deletion;
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use bytes::Bytes;
use proto::v1::ScanItem;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};

/// Maximum number of keys that are kept in memory as examples.
pub(crate) const EXAMPLES_MAX: usize = 10;

/// The keys to delete, each with the causal context that its listing returned.
pub(crate) struct DeleteList {
    file: BufWriter<File>,
    keys: u64,
    bytes: u64,
    examples: Vec<Bytes>,
}

/// Reads a [`DeleteList`] in the order in which it was written.
pub(super) struct DeleteListReader {
    file: BufReader<File>,
    remaining: u64,
}

/// Consecutive entries of a [`DeleteList`].
#[derive(Debug, Default)]
pub(super) struct DeleteBatch {
    pub deletions: Vec<Deletion>,
    /// The total size of the keys and their values.
    pub bytes: u64,
}

impl DeleteList {
    pub(crate) fn new() -> Result<Self, Failure> {
        let file = BufWriter::new(tempfile::tempfile().map_err(write_error)?);
        Ok(Self { file, keys: 0, bytes: 0, examples: Vec::new() })
    }

    /// Adds a key from a listing. A key without a value is ignored.
    pub(crate) fn push(&mut self, item: &ScanItem) -> Result<(), Failure> {
        if item.siblings.is_empty() {
            return Ok(());
        }
        if item.context.is_empty() {
            // A delete without a context would also remove values that the listing has not seen.
            let key = key::to_display_string(&item.key);
            return Err(Failure::internal(format!("the listing has no causal context for {key}"))
                .state("nothing was deleted"));
        }
        let bytes = item.key.len() as u64 + item.siblings.iter().map(|it| it.size).sum::<u64>();
        let header =
            [bytes, item.key.len() as u64, item.context.len() as u64].map(u64::to_le_bytes);
        for part in [header.as_flattened(), &item.key, &item.context] {
            self.file.write_all(part).map_err(write_error)?;
        }
        (self.keys, self.bytes) = (self.keys + 1, self.bytes + bytes);
        if self.examples.len() < EXAMPLES_MAX {
            // A copy does not keep the buffer of the whole page alive.
            self.examples.push(Bytes::copy_from_slice(&item.key));
        }
        Ok(())
    }

    pub(crate) fn key_count(&self) -> u64 {
        self.keys
    }

    /// Returns the total size of the keys and their values.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the first keys of the list.
    pub(crate) fn examples(&self) -> &[Bytes] {
        &self.examples
    }

    pub(super) fn into_reader(self) -> Result<DeleteListReader, Failure> {
        let mut file = self.file.into_inner().map_err(|error| write_error(error.into_error()))?;
        file.rewind().map_err(write_error)?;
        Ok(DeleteListReader { file: BufReader::new(file), remaining: self.keys })
    }
}

impl DeleteListReader {
    /// Returns up to `keys_max` entries, or `None` at the end of the list.
    pub(super) fn next_batch(&mut self, keys_max: usize) -> Result<Option<DeleteBatch>, Failure> {
        let mut batch = DeleteBatch::default();
        while self.remaining > 0 && batch.deletions.len() < keys_max {
            self.read_entry(&mut batch).map_err(|error| {
                file_error("read", &error).state("the remaining keys were not deleted")
            })?;
            self.remaining -= 1;
        }
        Ok((!batch.deletions.is_empty()).then_some(batch))
    }

    fn read_entry(&mut self, batch: &mut DeleteBatch) -> io::Result<()> {
        let mut header = [[0; 8]; 3];
        self.file.read_exact(header.as_flattened_mut())?;
        let [bytes, key_bytes, context_bytes] = header.map(u64::from_le_bytes);
        let mut entry = vec![0; (key_bytes + context_bytes) as usize];
        self.file.read_exact(&mut entry)?;
        let mut key = Bytes::from(entry);
        let context = key.split_off(key_bytes as usize);
        batch.deletions.push(Deletion { key, context });
        batch.bytes += bytes;
        Ok(())
    }
}

fn write_error(error: io::Error) -> Failure {
    file_error("write", &error).state("nothing was deleted")
}

fn file_error(verb: &str, error: &io::Error) -> Failure {
    let directory = std::env::temp_dir();
    let what = format!("failed to {verb} the temporary list of keys in {}", directory.display());
    Failure::new(Exit::Internal, "FILE", what)
        .why(error.to_string())
        .advice("set TMPDIR to a writable directory with enough free space")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proto::v1::Sibling;

    fn make_item(key: Bytes, context: Bytes) -> ScanItem {
        ScanItem { key, context, siblings: vec![Sibling { size: 5, ..Sibling::default() }] }
    }

    #[test]
    fn key_without_a_value_is_ignored_and_key_without_a_context_is_rejected() {
        let mut list = DeleteList::new().unwrap();
        list.push(&ScanItem { siblings: Vec::new(), ..make_item("k".into(), "c".into()) }).unwrap();
        assert!(list.push(&make_item("k".into(), Bytes::new())).is_err());
        assert_eq!(list.key_count(), 0);
        assert!(list.into_reader().unwrap().next_batch(1).unwrap().is_none());
    }

    proptest! {
        #[test]
        fn entries_are_read_back_in_order(
            entries in vec((vec(any::<u8>(), 1..600), vec(any::<u8>(), 1..80)), 0..40),
            keys_max in 1_usize..8,
        ) {
            let written = entries.into_iter().map(|(key, context)| Deletion { key: key.into(), context: context.into() });
            let written: Vec<Deletion> = written.collect();
            let mut list = DeleteList::new().unwrap();
            written.iter().for_each(|it| list.push(&make_item(it.key.clone(), it.context.clone())).unwrap());
            prop_assert_eq!(list.examples().len(), written.len().min(EXAMPLES_MAX));
            let (total_bytes, mut reader) = (list.bytes(), list.into_reader().unwrap());
            let (mut read, mut bytes) = (Vec::new(), 0);
            while let Some(batch) = reader.next_batch(keys_max).unwrap() {
                prop_assert!(batch.deletions.len() <= keys_max);
                read.extend(batch.deletions);
                bytes += batch.bytes;
            }
            prop_assert_eq!((read, bytes), (written, total_bytes));
        }
    }
}
