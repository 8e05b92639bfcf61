//! Reads the node metadata of a store from below protocol level 12. [`crate::Store::open`] would convert
//! such a store, after which its own release may be unable to open it.

use crate::damage::DamageLog;
use crate::disk::Disk;
use crate::shards::rebuild;
use crate::wal::{self, Entry};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

/// Returns the node metadata entries by name, without converting or recovering any file. Returns `None`
/// if they are unreadable.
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
