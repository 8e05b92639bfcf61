//! Reads the node metadata of earlier releases.

use crate::damage::DamageLog;
use crate::disk::Disk;
use crate::shards::rebuild;
use crate::wal::{self, Entry};
use bytes::{Buf, Bytes};
use kvd_core::membership::start::remove_offset;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

/// Name of the entry in which 0.11.0 stores a start count and the position reported at that start.
pub(crate) const UNCHECKED_POSITION_ENTRY: &str = "unchecked position";

/// Returns the WAL position in that entry, if it belongs to the start `latest_count`.
pub(crate) fn parse_unchecked_position(mut entry: &[u8], latest_count: u64) -> Option<u64> {
    let (count, position) = (entry.try_get_u64().ok()?, entry.try_get_u64().ok()?);
    (count == latest_count).then(|| remove_offset(position))
}

/// Returns the node metadata entries of a store from below protocol level 12, or `None` if they are
/// unreadable. [`crate::Store::open`] would convert the store, after which its own release may be unable
/// to open it.
pub fn read_node_metadata(disk: Arc<dyn Disk>) -> io::Result<Option<BTreeMap<String, Bytes>>> {
    let damage = DamageLog::open(Arc::clone(&disk))?;
    let Some((mut entries, applied)) = rebuild::read_node_metadata(&*disk, &damage)? else {
        return Ok(None);
    };
    for number in wal::list_segments(&disk.list()?).into_iter().filter(|number| *number > applied) {
        wal::read_entries(&*disk, number, |_, entry| {
            if let Entry::NodeMetadata { name, value } = entry {
                entries.insert(name, Bytes::copy_from_slice(&value));
            }
        })?;
    }
    entries.retain(|_, value| !value.is_empty());
    Ok(Some(entries))
}
