//! The events that the store reports to a [simulation's observer](kvd_runtime::simulation::observe).

use crate::wal::Entry;

/// A commit group is about to become visible, and its writes are about to be acknowledged.
pub struct Commit {
    /// The entries of the group, in order.
    pub entries: Vec<Entry>,
    /// The ballot floor that the store enforces.
    pub ballot_floor: u64,
}
