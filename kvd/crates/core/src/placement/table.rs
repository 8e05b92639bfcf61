//! The partition table, which assigns each partition to its replicas.

use crate::id::Uid;
use crate::placement::member::Member;
use std::collections::BTreeMap;
use std::ops::Range;

/// The sentinel value for a table entry with no node assigned. The sentinel appears only during
/// planning, including in the planner's starting table (the output of [`Table::relabelled`]).
pub const EMPTY: u16 = u16::MAX;

/// A table that lists the replicas of each partition for one replication factor. A node is
/// identified by its slot: its index in the member list sorted by UID.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Table {
    n: u8,
    /// The table in row-major order, with one row of `n` member indexes per partition.
    slots: Vec<u16>,
}

impl Table {
    pub fn new(n: u8, slots: Vec<u16>) -> Self {
        assert!(
            n > 0 && slots.len().is_multiple_of(usize::from(n)),
            "the number of entries must be a multiple of a nonzero N"
        );
        Self { n, slots }
    }

    /// Returns the replication factor.
    pub fn n(&self) -> u8 {
        self.n
    }

    /// Returns the number of partitions.
    pub fn partitions(&self) -> usize {
        self.slots.len() / usize::from(self.n)
    }

    /// Returns all rows, concatenated.
    pub(crate) fn slots(&self) -> &[u16] {
        &self.slots
    }

    /// Returns the member indexes (slots) of the nodes that store `partition`.
    pub fn row(&self, partition: u32) -> &[u16] {
        let n = usize::from(self.n);
        &self.slots[partition as usize * n..][..n]
    }

    /// Returns the partitions that the member at `slot` stores, in ascending order.
    pub fn partitions_of(&self, slot: u16) -> impl Iterator<Item = u32> {
        // Searching blocks is much faster than searching rows, and most blocks have no match.
        const BLOCK: usize = 128;
        let blocks = self.slots.chunks(BLOCK).enumerate().filter(move |it| it.1.contains(&slot));
        let entries = blocks.flat_map(|(index, block)| (index * BLOCK..).zip(block));
        entries.filter(move |it| *it.1 == slot).map(|(at, _)| (at / usize::from(self.n)) as u32)
    }

    /// Returns the table that consists of the given columns.
    pub(crate) fn select_columns(&self, columns: Range<usize>) -> Self {
        let rows = self.slots.chunks_exact(self.n.into());
        let slots = rows.flat_map(|row| &row[columns.clone()]).copied().collect();
        Self::new(columns.len() as u8, slots)
    }

    /// Joins tables with the same number of partitions side by side.
    pub(crate) fn concatenate(parts: &[&Self]) -> Self {
        let row = |partition| parts.iter().flat_map(move |part| part.row(partition));
        let slots = (0..parts[0].partitions() as u32).flat_map(row).copied().collect();
        Self::new(parts.iter().map(|part| part.n).sum(), slots)
    }

    /// Returns a copy of the table with indexes into `from` translated to indexes into `to`, for
    /// replanning after a membership change. Entries for removed nodes become [`EMPTY`]. Both
    /// member lists must be sorted by UID.
    pub fn relabelled(&self, from: &[Member], to: &[Member]) -> Self {
        self.relabelled_with_replacements(from, to, &BTreeMap::new())
    }

    /// Translates member indexes like [`Table::relabelled`], and also reassigns each replaced
    /// node's replicas to the new node given in `replacements`.
    pub(crate) fn relabelled_with_replacements(
        &self,
        from: &[Member],
        to: &[Member],
        replacements: &BTreeMap<Uid, Uid>,
    ) -> Self {
        let moved: Vec<u16> = from
            .iter()
            .map(|member| replacements.get(&member.uid).unwrap_or(&member.uid))
            .map(|uid| to.binary_search_by_key(uid, |other| other.uid))
            .map(|found| found.map_or(EMPTY, |slot| slot as u16))
            .collect();
        // An entry may already be empty because its node was lost.
        let place = |slot: &u16| moved.get(usize::from(*slot)).copied().unwrap_or(EMPTY);
        let slots = self.slots.iter().map(place).collect();
        Self { n: self.n, slots }
    }

    /// Returns a copy of the table with at least 2^`bits` partitions. When a partition is split,
    /// both halves inherit its replicas, so no data moves.
    pub fn split_to(&self, bits: u32) -> Self {
        let (n, mut slots) = (usize::from(self.n), self.slots.clone());
        while slots.len() < n << bits {
            slots = slots.chunks_exact(n).flat_map(|row| [row, row].concat()).collect();
        }
        Self { n: self.n, slots }
    }
}
