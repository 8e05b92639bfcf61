//! The events that the store reports to a [simulation's observer](kvd_runtime::simulation::observe).

use crate::wal::Entry;

/// A commit group has become durable. It is not visible or acknowledged yet.
#[derive(Clone)]
pub struct Commit {
    /// The records and hints of the group in order, followed by its node metadata entries.
    pub entries: Vec<Entry>,
    /// The ballot floor that the store enforces.
    pub ballot_floor: u64,
}

/// The oldest durable commit group that is not visible yet is about to become visible.
pub struct Publication;
