//! Which nodes hold which partitions.

use crate::id::Uid;
use crate::placement::member::Member;
use std::collections::BTreeMap;

/// A place in a row that no node fills. Only while planning, and in what [`Table::relabelled`]
/// gives the planner as the previous table.
pub const EMPTY: u16 = u16::MAX;

/// Which nodes hold each partition, for one N. Nodes are named by slot: their position among the
/// members in order of uid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Table {
    n: u8,
    /// Row by row, `n` to a row.
    slots: Vec<u16>,
}

impl Table {
    pub fn new(n: u8, slots: Vec<u16>) -> Self {
        assert!(n > 0 && slots.len().is_multiple_of(usize::from(n)), "a table is whole rows");
        Self { n, slots }
    }

    /// Copies of each partition.
    pub fn n(&self) -> u8 {
        self.n
    }

    /// Number of rows.
    pub fn partitions(&self) -> usize {
        self.slots.len() / usize::from(self.n)
    }

    /// Every row after the other.
    pub(crate) fn slots(&self) -> &[u16] {
        &self.slots
    }

    /// The slots that hold `partition`.
    pub fn row(&self, partition: u32) -> &[u16] {
        let n = usize::from(self.n);
        &self.slots[partition as usize * n..][..n]
    }

    /// This table in the slots of `to`, for planning after a change of members; replicas of nodes
    /// that left become [`EMPTY`]. Both slices are in order of uid.
    pub fn relabelled(&self, from: &[Member], to: &[Member]) -> Self {
        self.with_places(from, to, &BTreeMap::new())
    }

    /// The same, where nodes that left have others take their `places`.
    pub(crate) fn with_places(
        &self,
        from: &[Member],
        to: &[Member],
        places: &BTreeMap<Uid, Uid>,
    ) -> Self {
        let moved: Vec<u16> = from
            .iter()
            .map(|member| places.get(&member.uid).unwrap_or(&member.uid))
            .map(|uid| to.binary_search_by_key(uid, |other| other.uid))
            .map(|found| found.map_or(EMPTY, |slot| slot as u16))
            .collect();
        // A place may be empty already: its node was lost.
        let place = |slot: &u16| moved.get(usize::from(*slot)).copied().unwrap_or(EMPTY);
        let slots = self.slots.iter().map(place).collect();
        Self { n: self.n, slots }
    }

    /// The same copies on a ring of 2^`bits` partitions, or more if it has more: a partition is cut
    /// into halves that have its row.
    pub fn doubled_to(&self, bits: u32) -> Self {
        let (n, mut slots) = (usize::from(self.n), self.slots.clone());
        while slots.len() < n << bits {
            slots = slots.chunks_exact(n).flat_map(|row| [row, row].concat()).collect();
        }
        Self { n: self.n, slots }
    }
}
