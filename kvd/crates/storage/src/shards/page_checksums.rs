//! The expected checksum of each page in a shard file, against which every read is verified.
//!
//! redb reaches a page only through its parent, so the checksum of a page from before this process is
//! known by the time that the page is read: it was in the parent, which was verified in the same way.
//! Opening a file therefore requires only its header. A page that this process has written gets a
//! checksum of all its bytes instead, because redb may write a page before it has computed the
//! checksums in it.

use crate::page::{Commit, PAGE_BYTES, Page, PageRef, TreeKind};
use kvd_runtime::sync::Mutex;
use xxhash_rust::xxh3::xxh3_64;

/// A table entry holds a tag in its low byte and part of a checksum in the other bytes.
const TAG_MASK: u64 = 0xff;
const UNKNOWN: u64 = 0;
const WHOLE_PAGE: u64 = 1;
/// The tag of the first element of [`Table::kinds`].
const FIRST_KIND: u64 = 2;

/// The checksums of one file. They use 8 bytes of memory for each 4 KiB of the file.
#[derive(Default, Debug)]
pub(super) struct PageChecksums(Mutex<Table>);

#[derive(Default, Debug)]
struct Table {
    /// The entries, indexed by the page's offset divided by [`PAGE_BYTES`].
    entries: Vec<u64>,
    kinds: Vec<TreeKind>,
}

impl Table {
    fn entry(&mut self, offset: u64) -> &mut u64 {
        let index = (offset / PAGE_BYTES) as usize;
        if index >= self.entries.len() {
            self.entries.resize(index + 1, UNKNOWN);
        }
        &mut self.entries[index]
    }

    fn learn(&mut self, page: PageRef) {
        let kind = self.kinds.iter().position(|kind| *kind == page.kind).unwrap_or_else(|| {
            self.kinds.push(page.kind);
            self.kinds.len() - 1
        });
        let entry = self.entry(page.offset);
        if *entry == UNKNOWN {
            *entry = pack(page.checksum as u64, FIRST_KIND + kind as u64);
        }
    }
}

fn pack(checksum: u64, tag: u64) -> u64 {
    checksum & !TAG_MASK | tag
}

/// The expected contents of a page.
#[derive(Clone, Copy)]
pub(super) struct Expected {
    entry: u64,
    /// The page's tree, if the checksum is redb's.
    kind: Option<TreeKind>,
}

impl Expected {
    pub(super) fn matches(self, bytes: &[u8]) -> bool {
        let checksum = match self.kind {
            Some(kind) => Page::parse(bytes, kind).map(|page| page.checksum() as u64),
            None => Some(xxh3_64(bytes)),
        };
        checksum.is_some_and(|checksum| pack(checksum, self.entry & TAG_MASK) == self.entry)
    }
}

impl PageChecksums {
    /// Returns the checksums of an existing file.
    pub(super) fn from_commit(commit: Commit) -> Self {
        let mut table = Table::default();
        commit.roots().for_each(|root| table.learn(root));
        Self(Mutex::new(table))
    }

    /// Returns the expected contents of the page at `offset`, or `None` if no known page refers to it.
    pub(super) fn expected(&self, offset: u64) -> Option<Expected> {
        let table = self.0.lock();
        let entry = *table.entries.get((offset / PAGE_BYTES) as usize)?;
        let kind =
            (entry & TAG_MASK).checked_sub(FIRST_KIND).map(|kind| table.kinds[kind as usize]);
        (entry != UNKNOWN).then_some(Expected { entry, kind })
    }

    /// Records the checksums that a page contains, after it has matched `expected`.
    pub(super) fn record_read(&self, offset: u64, bytes: &[u8], expected: Expected) {
        let Some(page) = expected.kind.and_then(|kind| Page::parse(bytes, kind)) else { return };
        let references = page.references();
        if references.is_empty() {
            return;
        }
        let mut table = self.0.lock();
        references.into_iter().for_each(|page| table.learn(page));
        // Later reads need not parse the page again.
        *table.entry(offset) = pack(xxh3_64(bytes), WHOLE_PAGE);
    }

    /// Records the new contents of a page.
    pub(super) fn record_write(&self, offset: u64, bytes: &[u8]) {
        let entry = pack(xxh3_64(bytes), WHOLE_PAGE);
        *self.0.lock().entry(offset) = entry;
    }
}
