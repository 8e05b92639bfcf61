//! Reads the B-trees of a shard file directly from the disk. Unlike redb, this bypasses the page cache
//! of the database and continues after a damaged page.

use super::backend::is_damage_error;
use super::entries::{Entry, KeyRange};
use crate::bit_flip;
use crate::damage::{DamageReporter, FilePlace};
use crate::disk::DiskFile;
use crate::page::{self, Commit, Page, PageRef};
use bytes::Bytes;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;

/// The number of failed attempts to correct a bit after which a reader stops trying. The damage is
/// then extensive, and each attempt takes milliseconds.
const FAILED_CORRECTIONS_MAX: u32 = 64;

/// The range of all keys. It is the only valid range for a tree that is not ordered by its bytes.
pub(super) const ALL_KEYS: KeyRange<'static> = (Bound::Unbounded, Bound::Unbounded);

/// A reader of the pages in one file.
pub(super) struct PageReader<'a> {
    file: &'a dyn DiskFile,
    name: &'a str,
    damage: &'a DamageReporter,
    failed_corrections: Cell<u32>,
}

/// The entries of one leaf page.
pub(super) struct LeafPage {
    /// The offset of the page in the file.
    pub(super) offset: u64,
    /// Whether the page and its ancestors match their checksums. If not, the entries are whatever
    /// could be parsed: they may be corrupt or outdated, and others may be missing.
    pub(super) is_intact: bool,
    /// Whether the keys are in byte order and within the bounds that the ancestors define.
    pub(super) is_ordered: bool,
    pub(super) entries: Vec<Entry>,
}

/// A subtree that has yet to be read.
struct Subtree {
    root: PageRef,
    /// The exclusive lower bound and the inclusive upper bound of its keys.
    after: Option<Bytes>,
    through: Option<Bytes>,
    has_damaged_ancestor: bool,
}

impl Subtree {
    fn contains(&self, key: &Bytes) -> bool {
        self.after.as_ref().is_none_or(|after| key > after)
            && self.through.as_ref().is_none_or(|through| key <= through)
    }

    fn overlaps(&self, (start, end): KeyRange<'_>) -> bool {
        use Bound::{Excluded, Included};
        let is_before = matches!((&self.through, start), (Some(through), Included(key) | Excluded(key)) if through < key);
        let is_after = matches!((&self.after, end), (Some(after), Included(key) | Excluded(key)) if after >= key);
        !is_before && !is_after
    }
}

impl<'a> PageReader<'a> {
    pub(super) fn new(file: &'a dyn DiskFile, name: &'a str, damage: &'a DamageReporter) -> Self {
        Self { file, name, damage, failed_corrections: Cell::new(0) }
    }

    pub(super) fn place(&self, offset: u64) -> FilePlace<'a> {
        FilePlace { file: self.file, name: self.name, offset }
    }

    /// Returns the file's header, or nothing if it is unreadable. No commit may be in progress.
    pub(super) fn read_header(&self) -> io::Result<Vec<u8>> {
        let mut header = self.read_or_skip(0, page::HEADER_BYTES as u64)?;
        if let Some(at) = page::correct_flags(&mut header) {
            self.place(0).write_corrected_byte(at, header[at])?;
            self.damage.log.count_corrected_bits(1);
        }
        Ok(header)
    }

    /// Returns the latest commit, or `None` if the header is damaged. No commit may be in progress.
    pub(super) fn read_commit(&self) -> io::Result<Option<Commit>> {
        let mut header = self.read_header()?;
        // Inverting one of the flags would select the previous commit instead of correcting this one.
        let is_valid = |header: &[u8]| Commit::parse(header).is_some();
        if !header.is_empty()
            && !is_valid(&header)
            && let Some(at) = bit_flip::correct(&mut header, page::HEADER_AFTER_FLAGS, is_valid)
        {
            self.place(0).write_corrected_byte(at, header[at])?;
            self.damage.log.count_corrected_bits(1);
        }
        Ok(Commit::parse(&header))
    }

    /// Returns the root of each table in a catalog, or `None` if the catalog is damaged. An empty table
    /// has no root.
    pub(super) fn read_catalog(
        &self,
        root: Option<PageRef>,
    ) -> io::Result<Option<BTreeMap<Bytes, Option<PageRef>>>> {
        let entries = self.read_table(root)?;
        let parse = |(name, definition): Entry| (name, page::parse_table_root(&definition));
        Ok(entries.map(|entries| entries.into_iter().map(parse).collect()))
    }

    /// Returns all entries of a small table, or `None` if it is damaged.
    pub(super) fn read_table(&self, root: Option<PageRef>) -> io::Result<Option<Vec<Entry>>> {
        let leaves = self.leaves(root, ALL_KEYS).collect::<io::Result<Vec<_>>>()?;
        let is_intact = leaves.iter().all(|leaf| leaf.is_intact);
        Ok(is_intact.then(|| leaves.into_iter().flat_map(|leaf| leaf.entries).collect()))
    }

    /// Iterates over the leaves that may contain keys in `range`. A damaged branch is also returned as
    /// a damaged leaf without entries.
    pub(super) fn leaves<'b>(
        &'b self,
        root: Option<PageRef>,
        range: KeyRange<'b>,
    ) -> impl Iterator<Item = io::Result<LeafPage>> + 'b {
        let whole =
            |root| Subtree { root, after: None, through: None, has_damaged_ancestor: false };
        let mut stack = Vec::from_iter(root.map(whole));
        std::iter::from_fn(move || {
            loop {
                let subtree = stack.pop()?;
                if subtree.overlaps(range)
                    && let Some(leaf) = self.visit(&subtree, &mut stack).transpose()
                {
                    return Some(leaf);
                }
            }
        })
    }

    /// Reads the root of a subtree, and pushes its children onto `stack`.
    fn visit(&self, subtree: &Subtree, stack: &mut Vec<Subtree>) -> io::Result<Option<LeafPage>> {
        let (bytes, is_valid) = self.read_page(subtree)?;
        let is_intact = is_valid && !subtree.has_damaged_ancestor;
        let mut leaf = LeafPage {
            offset: subtree.root.offset,
            is_intact,
            is_ordered: true,
            entries: Vec::new(),
        };

        // A damaged reference to a damaged page could lead anywhere, including into a cycle.
        let page = Page::parse(&bytes, subtree.root.kind);
        let Some(page) = page.filter(|_| is_valid || !subtree.has_damaged_ancestor) else {
            return Ok(Some(leaf));
        };
        if page.is_leaf() {
            let share = |(key, value)| (bytes.slice_ref(key), bytes.slice_ref(value));
            leaf.entries.extend(page.entries().map(share));
            leaf.is_ordered = leaf.entries.is_sorted_by(|a, b| a.0 < b.0)
                && leaf.entries.iter().all(|(key, _)| subtree.contains(key));
            leaf.entries.retain(|(key, _)| is_intact || subtree.contains(key));
            return Ok(Some(leaf));
        }

        let (first_child, mut after) = (stack.len(), subtree.after.clone());
        for (root, last_key) in page.children() {
            let last_key = last_key.filter(|_| is_intact).map(|key| bytes.slice_ref(key));
            let through = last_key.clone().or_else(|| subtree.through.clone());
            stack.push(Subtree {
                root,
                after: after.clone(),
                through,
                has_damaged_ancestor: !is_intact,
            });
            after = last_key.or(after);
        }
        stack[first_child..].reverse();
        Ok((!is_intact).then_some(leaf))
    }

    /// Returns the root page of a subtree, and whether it matches its checksum.
    fn read_page(&self, subtree: &Subtree) -> io::Result<(Bytes, bool)> {
        let page = subtree.root;
        let mut bytes = self.read_or_skip(page.offset, page.length)?;
        let is_valid = page.matches(&bytes)
            || (!subtree.has_damaged_ancestor
                && self
                    .correct_bit(self.place(page.offset), &mut bytes, |bytes| page.matches(bytes)));
        Ok((bytes.into(), is_valid))
    }

    /// Corrects a flipped bit, unless too many attempts have failed.
    pub(super) fn correct_bit(
        &self,
        place: FilePlace<'_>,
        bytes: &mut [u8],
        is_valid: impl Fn(&[u8]) -> bool,
    ) -> bool {
        let failures = self.failed_corrections.get();
        let is_corrected =
            failures < FAILED_CORRECTIONS_MAX && self.damage.correct_bit(place, bytes, is_valid);
        self.failed_corrections.set(failures.saturating_add((!is_corrected).into()));
        is_corrected
    }

    fn read_or_skip(&self, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        read_or_skip(self.file, offset, length)
    }
}

/// Reads part of a file. Returns nothing if that part is missing or in a bad block.
pub(super) fn read_or_skip(file: &dyn DiskFile, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    // A damaged reference can have any length, so check it before allocating.
    if length > page::PAGE_BYTES && offset.saturating_add(length) > file.len()? {
        return Ok(Vec::new());
    }
    let mut bytes = vec![0; length as usize];
    match file.read_at(offset, &mut bytes) {
        Err(error) if is_damage_error(&error) => Ok(Vec::new()),
        outcome => outcome.map(|()| bytes),
    }
}
