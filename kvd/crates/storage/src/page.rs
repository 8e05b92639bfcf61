//! Parses the header and the B-tree pages of a redb file. This module performs no I/O.
//!
//! redb stores the checksum of every page in the page's parent, but verifies it only during crash
//! recovery. kvd parses the format, which redb specifies in its `docs/design.md`, to verify pages as
//! they are read and to salvage a damaged file. Integers are little-endian.
//!
//! ```text
//! leaf:   type u8 = 1 · padding u8 · entry count u16 · [key ends u32] · [value ends u32] · keys · values
//! branch: type u8 = 2 · padding u8 · key count u16 · padding u32 · child checksums u128 ·
//!         child page numbers u64 · [key ends u32] · keys
//! ```
//!
//! The ends are omitted for keys and values of a fixed width. The leaves of a *catalog* map table
//! names to the roots of the tables.

use std::ops::Range;
use xxhash_rust::xxh3::xxh3_128;

/// The size of the smallest page. Every page starts at a multiple of this size.
pub(crate) const PAGE_BYTES: u64 = 4096;
/// The size of the header at the start of the file.
pub(crate) const HEADER_BYTES: usize = SLOTS_OFFSET + 2 * SLOT_BYTES;
/// The part of the header that follows the flags, which no checksum covers.
pub(crate) const HEADER_AFTER_FLAGS: Range<usize> = FLAGS_OFFSET + 1..HEADER_BYTES;

const MAGIC: &[u8; 9] = b"redb\x1a\x0a\xa9\x0d\x0a";
const FLAGS_OFFSET: usize = MAGIC.len();
/// The offset of two bytes that redb writes as zeros and never reads.
const PADDING_OFFSET: usize = FLAGS_OFFSET + 1;
const PRIMARY_SLOT_FLAG: u8 = 1;
const TWO_PHASE_FLAG: u8 = 4;
const GEOMETRY_OFFSET: usize = 12;
const REGION_PAGES: u64 = 1 << 20;
const SLOTS_OFFSET: usize = 64;
const SLOT_BYTES: usize = 128;
const CHECKSUM_BYTES: usize = 16;
const LEAF: u8 = 1;
const BRANCH: u8 = 2;

/// The properties of a B-tree that determine how its pages are parsed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TreeKind {
    key_width: Option<usize>,
    value_width: Option<usize>,
    is_catalog: bool,
}

const CATALOG: TreeKind = TreeKind { key_width: None, value_width: None, is_catalog: true };

/// The location and the expected checksum of a page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PageRef {
    pub(crate) offset: u64,
    pub(crate) length: u64,
    pub(crate) checksum: u128,
    pub(crate) kind: TreeKind,
}

impl PageRef {
    fn new(number: u64, checksum: u128, kind: TreeKind) -> Self {
        let (order, region) = (number >> 59, (number >> 20) & (REGION_PAGES - 1));
        let index = number & ((REGION_PAGES - 1) >> order);
        let offset = (1 + region * REGION_PAGES + (index << order)) * PAGE_BYTES;
        Self { offset, length: PAGE_BYTES << order, checksum, kind }
    }

    /// Parses the root of a tree, which consists of a page number and a checksum.
    fn parse_root(bytes: &[u8], at: usize, kind: TreeKind) -> Option<Self> {
        let number = u64::from_le_bytes(read(bytes, at)?);
        Some(Self::new(number, u128::from_le_bytes(read(bytes, at + 8)?), kind))
    }

    /// Returns whether `bytes` is the page that this reference expects.
    pub(crate) fn matches(&self, bytes: &[u8]) -> bool {
        Page::parse(bytes, self.kind).is_some_and(|page| page.checksum() == self.checksum)
    }
}

/// The latest commit of a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Commit {
    /// The catalog of kvd's tables.
    pub(crate) tables: Option<PageRef>,
    /// The catalog of redb's own tables, which track the free pages.
    pub(crate) system: Option<PageRef>,
}

impl Commit {
    /// Parses a file's header. Returns `None` if it is corrupt.
    pub(crate) fn parse(header: &[u8]) -> Option<Self> {
        let geometry = [PAGE_BYTES as u32, 0, REGION_PAGES as u32].map(u32::to_le_bytes);
        if !header.get(GEOMETRY_OFFSET..)?.starts_with(geometry.as_flattened()) {
            return None;
        }
        let primary = usize::from(header[FLAGS_OFFSET] & PRIMARY_SLOT_FLAG);
        let slot = header.get(SLOTS_OFFSET + primary * SLOT_BYTES..)?.get(..SLOT_BYTES)?;
        let (fields, checksum) = slot.split_last_chunk::<CHECKSUM_BYTES>()?;
        if xxh3_128(fields) != u128::from_le_bytes(*checksum) {
            return None;
        }
        let root =
            |flag: usize, at| PageRef::parse_root(slot, at, CATALOG).filter(|_| slot[flag] != 0);
        Some(Self { tables: root(1, 8), system: root(2, 40) })
    }

    /// Returns whether a header describes a two-phase commit. Any other commit may be incomplete, in
    /// which case redb verifies the whole file and falls back to the previous commit.
    pub(crate) fn is_two_phase(header: &[u8]) -> bool {
        header.get(FLAGS_OFFSET).is_some_and(|flags| flags & TWO_PHASE_FLAG != 0)
    }

    /// Returns the pages from which all others are reachable.
    pub(crate) fn roots(self) -> impl Iterator<Item = PageRef> {
        self.tables.into_iter().chain(self.system)
    }
}

/// Stores the flags of a header, and their complement, in its padding. No checksum covers the flags,
/// although one of their bits selects between the latest commit and the previous one.
pub(crate) fn copy_flags(header: &mut [u8]) {
    if let Some([flags, copy, complement]) = header.get_mut(FLAGS_OFFSET..PADDING_OFFSET + 2) {
        (*copy, *complement) = (*flags, !*flags);
    }
}

/// Restores the flags of a header from [their copy](copy_flags), and returns their offset if they
/// differed. A header that an earlier release wrote has no copy.
pub(crate) fn correct_flags(header: &mut [u8]) -> Option<usize> {
    let (flags, [copy, complement]) = (*header.get(FLAGS_OFFSET)?, read(header, PADDING_OFFSET)?);
    (copy == !complement && copy != flags).then(|| {
        header[FLAGS_OFFSET] = copy;
        FLAGS_OFFSET
    })
}

/// Returns the root of the table that a catalog entry describes, or `None` if the table is empty.
pub(crate) fn parse_table_root(definition: &[u8]) -> Option<PageRef> {
    let width = |flag: usize| {
        let width = u32::from_le_bytes(read(definition, flag + 1)?) as usize;
        Some((definition[flag] != 0).then_some(width))
    };
    let kind = TreeKind { key_width: width(42)?, value_width: width(47)?, is_catalog: false };
    PageRef::parse_root(definition, 10, kind).filter(|_| definition[9] != 0)
}

/// A page whose checksum has not been verified. No accessor panics, whatever the bytes are.
pub(crate) struct Page<'a> {
    bytes: &'a [u8],
    kind: TreeKind,
    /// The number of keys.
    count: usize,
    /// The offset of the key ends.
    ends: usize,
    /// The offset of the first key.
    keys: usize,
}

impl<'a> Page<'a> {
    pub(crate) fn parse(bytes: &'a [u8], kind: TreeKind) -> Option<Self> {
        let count = usize::from(u16::from_le_bytes(read(bytes, 2)?));
        let ends_bytes = |width: Option<usize>| if width.is_some() { 0 } else { 4 * count };
        let (ends, value_ends_bytes) = match bytes[0] {
            LEAF => (4, ends_bytes(kind.value_width)),
            BRANCH => (8 + (CHECKSUM_BYTES + 8) * (count + 1), 0),
            _ => return None,
        };
        let keys = ends + ends_bytes(kind.key_width) + value_ends_bytes;
        (count > 0 && keys <= bytes.len()).then_some(Self { bytes, kind, count, ends, keys })
    }

    pub(crate) fn is_leaf(&self) -> bool {
        self.bytes[0] == LEAF
    }

    /// Computes the checksum, which does not cover the unused end of the page.
    pub(crate) fn checksum(&self) -> u128 {
        let end =
            if self.is_leaf() { self.value_start(self.count) } else { self.key_start(self.count) };
        xxh3_128(&self.bytes[..end.min(self.bytes.len())])
    }

    fn read_end(&self, index: usize) -> usize {
        read(self.bytes, self.ends + 4 * index).map_or(0, |end| u32::from_le_bytes(end) as usize)
    }

    fn key_start(&self, index: usize) -> usize {
        match self.kind.key_width {
            Some(width) => self.keys + width * index,
            None if index == 0 => self.keys,
            None => self.read_end(index - 1),
        }
    }

    fn value_start(&self, index: usize) -> usize {
        let values = self.key_start(self.count);
        let key_ends = if self.kind.key_width.is_some() { 0 } else { self.count };
        match self.kind.value_width {
            Some(width) => values + width * index,
            None if index == 0 => values,
            None => self.read_end(key_ends + index - 1),
        }
    }

    fn key(&self, index: usize) -> Option<&'a [u8]> {
        self.bytes.get(self.key_start(index)..self.key_start(index + 1))
    }

    /// Iterates over the keys and values of a leaf, skipping those with invalid offsets.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let value = |index| self.bytes.get(self.value_start(index)..self.value_start(index + 1));
        (0..self.count).filter_map(move |index| self.key(index).zip(value(index)))
    }

    /// Iterates over the children of a branch, each with the greatest key that it may contain. The
    /// last child has no such key.
    pub(crate) fn children(&self) -> impl Iterator<Item = (PageRef, Option<&'a [u8]>)> {
        let numbers = 8 + CHECKSUM_BYTES * (self.count + 1);
        (0..=self.count).filter_map(move |index| {
            let checksum = u128::from_le_bytes(read(self.bytes, 8 + CHECKSUM_BYTES * index)?);
            let number = u64::from_le_bytes(read(self.bytes, numbers + 8 * index)?);
            let last_key = if index < self.count { self.key(index) } else { None };
            Some((PageRef::new(number, checksum, self.kind), last_key))
        })
    }

    /// Returns the pages whose checksums this page stores.
    pub(crate) fn references(&self) -> Vec<PageRef> {
        if !self.is_leaf() {
            self.children().map(|(child, _)| child).collect()
        } else if self.kind.is_catalog {
            self.entries().filter_map(|(_, definition)| parse_table_root(definition)).collect()
        } else {
            Vec::new()
        }
    }
}

fn read<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutation::fuzz_decoder;
    use redb::{Database, TableDefinition};
    use std::collections::BTreeMap;

    type Entries = BTreeMap<Vec<u8>, Vec<u8>>;

    /// Returns a file that redb has written, and the entries of its only table.
    fn write_file() -> (Vec<u8>, Entries) {
        let value =
            |number: usize| vec![number as u8; if number == 7 { 9000 } else { number % 90 }];
        let entries = (0..2000).map(|number| (format!("key-{number}").into_bytes(), value(number)));
        let entries = Entries::from_iter(entries);
        let file = tempfile::NamedTempFile::new().unwrap();
        let database = Database::create(file.path()).unwrap();
        let transaction = database.begin_write().unwrap();
        let mut table = transaction.open_table(TableDefinition::<&[u8], &[u8]>::new("t")).unwrap();
        entries.iter().for_each(|(key, value)| drop(table.insert(&key[..], &value[..]).unwrap()));
        drop(table);
        transaction.commit().unwrap();
        database.close().unwrap();
        (std::fs::read(file.path()).unwrap(), entries)
    }

    fn list_pages(file: &[u8], root: PageRef) -> Vec<(PageRef, &[u8])> {
        let bytes = &file[root.offset as usize..][..root.length as usize];
        assert!(root.matches(bytes), "{root:?}");
        let below = Page::parse(bytes, root.kind).unwrap().references();
        [(root, bytes)]
            .into_iter()
            .chain(below.into_iter().flat_map(|page| list_pages(file, page)))
            .collect()
    }

    #[test]
    fn pages_match_the_checksums_and_entries_that_redb_wrote() {
        let (file, expected) = write_file();
        let commit = Commit::parse(&file).unwrap();
        assert!(Commit::is_two_phase(&file));
        assert!(list_pages(&file, commit.system.unwrap()).len() > 1);
        let mut found = Entries::new();
        for (reference, bytes) in list_pages(&file, commit.tables.unwrap()) {
            let page = Page::parse(bytes, reference.kind).unwrap();
            if page.is_leaf() && !reference.kind.is_catalog {
                found.extend(page.entries().map(|(key, value)| (key.to_vec(), value.to_vec())));
            }
        }
        assert!(found == expected);
    }

    #[test]
    fn mutated_pages_never_cause_a_panic() {
        let (file, _) = write_file();
        let pages = list_pages(&file, Commit::parse(&file).unwrap().tables.unwrap());
        // The catalog, a branch and a leaf. Only the offsets at the start of a page are of interest.
        for (reference, bytes) in &pages[..3] {
            let (start, rest) = bytes.split_at(160);
            fuzz_decoder(start, |start| {
                let bytes = [&start[..], rest].concat();
                let Some(page) = Page::parse(&bytes, reference.kind) else { return false };
                std::hint::black_box((page.checksum(), page.entries().count(), page.references()));
                true
            });
        }
    }
}
