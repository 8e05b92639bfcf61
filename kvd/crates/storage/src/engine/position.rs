//! Keeps restarts from hiding a rollback before a neighbor has checked the node.
//!
//! Every start begins a new WAL segment, so a restored node that starts repeatedly would overtake the
//! WAL position that its neighbors have recorded. The store therefore reports the same recovered
//! position at every start until a neighbor has checked it.
//!
//! The position is committed together with the boot ID, before the start changes the WAL. It is valid
//! only with that boot ID, so a start by a release that ignores the position invalidates it.

use super::job::Completion;
use super::store::Store;
use crate::identity::DataDirectory;
use crate::legacy;
use crate::memtable::Memtable;
use crate::shards::{DatabaseError, ShardHeaders, Shards};

/// Name of the node metadata entry that holds the latest boot ID whose position has been checked.
const CHECKED_BOOT_ENTRY: &str = "checked boot";

/// Returns the position to report for a start that has recovered the WAL up to `recovered`.
pub(super) fn choose(
    directory: &DataDirectory,
    headers: &ShardHeaders,
    (shards, memtable): (&Shards, &Memtable),
    recovered: u64,
) -> Result<u64, DatabaseError> {
    let read = |name| match memtable.node_metadata(name) {
        Some(value) => Ok(value),
        None => shards.node_metadata(name).map(Option::unwrap_or_default),
    };
    let checked_boot = read(CHECKED_BOOT_ENTRY)?;
    let unchecked = match headers.reported_position {
        Some((boot_id, position)) => {
            (checked_boot[..] != boot_id.to_be_bytes()).then_some(position)
        }
        None => legacy::parse_unchecked_position(
            &read(legacy::UNCHECKED_POSITION_ENTRY)?,
            directory.start().count,
        ),
    };
    Ok(recovered.min(unchecked.unwrap_or(recovered)))
}

impl Store {
    /// Records that a neighbor has checked the position of this start.
    pub fn mark_position_checked(&self) -> Completion<()> {
        self.put_node_metadata(CHECKED_BOOT_ENTRY, self.inner.boot_id.to_be_bytes().to_vec())
    }
}
