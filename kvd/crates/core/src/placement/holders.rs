//! The nodes that may store a key under one layout that limits the number of fallbacks.

use crate::id::{KeyspaceId, Uid};
use crate::placement::layout::{Layout, TableKey};
use proto_base::token::Token;

/// The number of subsequent partitions that are searched for the fallbacks of a partition if the
/// cluster limits its fallbacks. All nodes must use the same value.
const FALLBACK_ROWS_MAX: u32 = 255;

/// Returns the replicas and fallbacks of a key in all regions. Returns `None` if `layout` does not
/// limit the number of fallbacks or does not contain the keyspace.
pub fn find_holders(layout: &Layout, keyspace: KeyspaceId, token: Token) -> Option<Vec<Uid>> {
    let (limit, table) = (layout.fallbacks_max()?, layout.keyspace_by_id(keyspace)?.table());
    Some(slots_to_uids(
        layout,
        &find_holder_slots(layout, &table, layout.partition_of(token), limit),
    ))
}

/// Returns a partition's replicas, followed by up to `limit` fallbacks for each region.
pub(super) fn find_holder_slots(
    layout: &Layout,
    key: &TableKey,
    partition: u32,
    limit: u8,
) -> Vec<u16> {
    let table = &layout.tables()[key];
    let mut holders = table.row(partition).to_vec();
    for (_, columns) in key.columns() {
        let rows =
            (1..=FALLBACK_ROWS_MAX).map(|step| table.row((partition + step) % layout.partitions()));
        let end = layout.members().len().min(holders.len() + usize::from(limit));
        for slot in rows.flat_map(|row| &row[columns.clone()]) {
            if holders.len() == end {
                break;
            }
            if !holders.contains(slot) {
                holders.push(*slot);
            }
        }
    }
    holders
}

pub(super) fn slots_to_uids(layout: &Layout, slots: &[u16]) -> Vec<Uid> {
    slots.iter().map(|&slot| layout.members()[usize::from(slot)].uid).collect()
}
