//! Stores the first confirmations of tombstones from one collection pass to the next.
//!
//! Every pass reads the indexes in the same order, one page at a time. The log has one block of
//! confirmations for each page, so a pass reads the old blocks and writes the new ones sequentially.
//! Blocks that exceed the memory limit go to a temporary file. Losing a block is safe, because it only
//! restarts the grace period of its tombstones.

use bytes::{Buf, BufMut, Bytes};
use kvd_cluster::observed::vary_limit;
use kvd_core::id::KeyspaceId;
use kvd_core::key::Key;
use kvd_core::repair::reap::{Confirmation, GracePeriodTracker, hash_key};
use kvd_runtime::blocking;
use kvd_storage::spool_file::{SpoolFile, SpooledChunk};
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;

const FILE_NAME: &str = "tombstones.tmp";
const CONFIRMATION_BYTES: usize = size_of::<Confirmation>();

/// The resources that a grace log may use.
#[derive(Clone, Debug)]
pub struct GraceLogOptions {
    /// The directory for the temporary file.
    pub directory: PathBuf,
    /// The memory limit for confirmations, in bytes.
    pub memory_bytes: usize,
}

/// The position of a key in the order of a pass: the tombstone index, and then the expiry index.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ScanPosition {
    expiry_ms: Option<u64>,
    token: u128,
    keyspace: KeyspaceId,
    key: Bytes,
}

impl ScanPosition {
    pub(super) fn new(expiry_ms: Option<u64>, key: &Key) -> Self {
        Self { expiry_ms, token: key.token().0, keyspace: key.keyspace(), key: key.bytes().clone() }
    }
}

pub(super) struct GraceLog {
    options: GraceLogOptions,
    /// The blocks that the current pass has not reached, in order.
    unvisited: VecDeque<Block>,
    /// The blocks that the current pass has written, in order.
    visited: VecDeque<Block>,
    /// The file for the blocks of the current pass.
    file: Option<SpoolFile>,
    memory_bytes: usize,
}

/// The confirmations for the keys after the previous block, up to and including `last`.
struct Block {
    last: ScanPosition,
    count: usize,
    contents: Contents,
}

enum Contents {
    Memory(Vec<Confirmation>),
    File(SpooledChunk),
}

impl GraceLog {
    pub(super) fn new(options: GraceLogOptions) -> Self {
        let (unvisited, visited) = Default::default();
        Self { options, unvisited, visited, file: None, memory_bytes: 0 }
    }

    /// Returns the number of tombstones in their grace period.
    pub(super) fn count(&self) -> usize {
        self.visited.iter().chain(&self.unvisited).map(|block| block.count).sum()
    }

    /// Starts a pass. If the previous one ended early, the blocks that it did not reach remain valid.
    pub(super) fn begin_pass(&mut self) {
        self.visited.append(&mut self.unvisited);
        std::mem::swap(&mut self.visited, &mut self.unvisited);
        self.file = None;
    }

    /// Ends a complete pass. The keys that it did not visit no longer have tombstones.
    pub(super) fn end_pass(&mut self) {
        while self.pop_unvisited().is_some() {}
    }

    /// Removes and returns the confirmations of `keys`, which are on the page that ends at `last`. Discards
    /// the other confirmations in the blocks that end at or before `last`.
    pub(super) async fn take_page<'a>(
        &mut self,
        keys: impl Iterator<Item = &'a Key>,
        last: &ScanPosition,
    ) -> GracePeriodTracker {
        let hashes = BTreeSet::from_iter(keys.map(hash_key));
        let mut found = Vec::new();
        while let Some(block) = self.pop_unvisited() {
            let is_on_page = |first: &Confirmation| hashes.contains(&first.key_hash);
            let (on_page, others): (Vec<_>, _) =
                block.contents.load().await.into_iter().partition(is_on_page);
            found.extend(on_page);

            if block.last > *last {
                let rest = self.keep_in_memory(block.last, others);
                self.unvisited.push_front(rest);
                break;
            }
        }
        found.into_iter().collect()
    }

    /// Stores the confirmations of the page that ends at `last`. Without disk space, those that do not
    /// fit in memory are dropped.
    pub(super) async fn put_page(
        &mut self,
        tracker: GracePeriodTracker,
        last: ScanPosition,
        has_disk_space: bool,
    ) {
        let mut confirmations = tracker.into_confirmations();
        let count = confirmations.len();
        let limit = vary_limit("grace log memory", self.options.memory_bytes, CONFIRMATION_BYTES);
        let free = limit.saturating_sub(self.memory_bytes) / CONFIRMATION_BYTES;
        if count > free && has_disk_space {
            match self.spool(&confirmations).await {
                Ok(chunk) => {
                    return self.visited.push_back(Block {
                        last,
                        count,
                        contents: Contents::File(chunk),
                    });
                }
                Err(error) => log_file_error(&error),
            }
        }

        // Keeping the oldest confirmations ensures that some grace periods end.
        if count > free {
            confirmations.sort_by_key(|first| first.since_ms);
            confirmations.truncate(free);
        }
        if !confirmations.is_empty() {
            let block = self.keep_in_memory(last, confirmations);
            self.visited.push_back(block);
        }
    }

    fn keep_in_memory(
        &mut self,
        last: ScanPosition,
        mut confirmations: Vec<Confirmation>,
    ) -> Block {
        confirmations.shrink_to_fit();
        self.memory_bytes += confirmations.len() * CONFIRMATION_BYTES;
        Block { last, count: confirmations.len(), contents: Contents::Memory(confirmations) }
    }

    fn pop_unvisited(&mut self) -> Option<Block> {
        let block = self.unvisited.pop_front()?;
        if let Contents::Memory(_) = block.contents {
            self.memory_bytes -= block.count * CONFIRMATION_BYTES;
        }
        Some(block)
    }

    async fn spool(&mut self, confirmations: &[Confirmation]) -> io::Result<SpooledChunk> {
        let mut bytes = Vec::with_capacity(size_of_val(confirmations));
        for Confirmation { key_hash, digest, since_ms } in confirmations {
            [key_hash, digest, since_ms].into_iter().for_each(|field| bytes.put_u64(*field));
        }

        let (file, path) = (self.file.clone(), self.options.directory.join(FILE_NAME));
        let append = move || {
            let file = file.map_or_else(|| SpoolFile::create(&path), Ok)?;
            file.append(&bytes).map(|chunk| (file, chunk))
        };
        let (file, chunk) = blocking::spawn(append).await??;
        self.file = Some(file);
        Ok(chunk)
    }
}

impl Contents {
    async fn load(self) -> Vec<Confirmation> {
        let chunk = match self {
            Self::Memory(confirmations) => return confirmations,
            Self::File(chunk) => chunk,
        };
        let read =
            blocking::spawn(move || chunk.read()).await.unwrap_or_else(|error| Err(error.into()));
        let bytes = read.inspect_err(log_file_error).unwrap_or_default();

        let decode = |mut fields: &[u8]| Confirmation {
            key_hash: fields.get_u64(),
            digest: fields.get_u64(),
            since_ms: fields.get_u64(),
        };
        let (entries, _) = bytes.as_chunks::<CONFIRMATION_BYTES>();
        entries.iter().map(|entry| decode(entry)).collect()
    }
}

fn log_file_error(error: &io::Error) {
    tracing::warn!(
        %error,
        "failed to access the temporary file for tombstone collection; some tombstones will be \
         collected later; check that the disk is healthy and not full"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvd_core::repair::merkle::Digest;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    const MEMORY_BYTES: usize = 20 * CONFIRMATION_BYTES;

    /// The tombstones that a pass finds, its page size, and the number of pages after which it fails.
    type Pass = (BTreeSet<u8>, usize, usize);

    fn make_keys() -> Vec<Key> {
        let make_key = |byte: u8| Key::new(KeyspaceId(1), vec![byte].into()).unwrap();
        let mut keys = Vec::from_iter((0..=u8::MAX).map(make_key));
        keys.sort_by_key(Key::token);
        keys
    }

    /// Compares the log with a map. Every fifth confirmation fails, which restarts a grace period.
    async fn check_passes(passes: Vec<Pass>) {
        let (directory, keys) = (tempfile::tempdir().unwrap(), make_keys());
        let options =
            GraceLogOptions { directory: directory.path().into(), memory_bytes: MEMORY_BYTES };
        let (mut log, mut since_ms) = (GraceLog::new(options), BTreeMap::new());

        for (now_ms, (tombstones, page_keys, pages_max)) in (0..).zip(passes) {
            log.begin_pass();
            let indexes = Vec::from_iter(tombstones.iter().map(|index| usize::from(*index)));
            for page in indexes.chunks(page_keys).take(pages_max) {
                let last = ScanPosition::new(None, &keys[page[page.len() - 1]]);
                let mut tracker =
                    log.take_page(page.iter().map(|index| &keys[*index]), &last).await;
                for &index in page {
                    if (index as u64 + now_ms).is_multiple_of(5) {
                        tracker.remove(&keys[index]);
                        since_ms.remove(&index);
                        continue;
                    }
                    let age_ms = now_ms - *since_ms.entry(index).or_insert(now_ms);
                    let has_elapsed =
                        tracker.record_confirmation(&keys[index], Digest(7), now_ms, 2);
                    assert_eq!(has_elapsed, age_ms >= 2, "key {index} in pass {now_ms}");
                }
                log.put_page(tracker, last, true).await;
                assert!(log.memory_bytes <= MEMORY_BYTES + 2 * 30 * CONFIRMATION_BYTES);
            }
            if indexes.chunks(page_keys).len() <= pages_max {
                log.end_pass();
            }
        }
    }

    proptest! {
        #[test]
        fn confirmations_survive_growing_indexes_and_failed_passes(
            steps in prop::collection::vec((prop::collection::btree_set(any::<u8>(), 0..60), 1..30_usize, 0..40_usize), 1..10),
        ) {
            let mut all = BTreeSet::new();
            let grow = |(new, page_keys, pages_max): Pass| {
                all.extend(new);
                (all.clone(), page_keys, pages_max)
            };
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            runtime.block_on(check_passes(steps.into_iter().map(grow).collect()));
        }
    }

    #[tokio::test]
    async fn full_disk_limits_the_log_to_its_memory_and_a_pass_drops_absent_keys() {
        let options = GraceLogOptions { directory: "/missing".into(), memory_bytes: MEMORY_BYTES };
        let (mut log, keys) = (GraceLog::new(options), make_keys());
        for (present, expected) in [(100..200, 20), (0..200, 20), (105..110, 5), (0..0, 0)] {
            log.begin_pass();
            for page in keys[present].chunks(10) {
                let last = ScanPosition::new(None, page.last().unwrap());
                let mut tracker = log.take_page(page.iter(), &last).await;
                page.iter().for_each(|key| _ = tracker.record_confirmation(key, Digest(7), 0, 1));
                log.put_page(tracker, last, false).await;
            }
            log.end_pass();
            assert_eq!(log.count(), expected);
        }
    }
}
