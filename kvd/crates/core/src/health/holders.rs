//! Finds the nodes whose reports determine the lag of a replica, so that a sparse cluster does not
//! have to poll every member.

use crate::id::Uid;
use crate::placement::history::History;
use crate::placement::layout::Layout;
use crate::placement::preference::find_fallbacks;
use proto_base::token::Token;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the nodes on which writes store hints for `target` under the active layouts. These are
/// its co-replicas, and the fallbacks of its partitions in its own region.
///
/// Without a fallback limit, any member can hold a hint, so all of them are returned.
pub fn find_hint_holders(history: &History, target: Uid) -> BTreeSet<Uid> {
    if !history.holders().has_bounded_holders() {
        return history.iter_members().map(|it| it.uid).filter(|uid| *uid != target).collect();
    }
    let mut layouts = Vec::from_iter(history.layouts());
    layouts.dedup_by(|a, b| {
        (a.fallbacks_max(), a.tables(), a.members()) == (b.fallbacks_max(), b.tables(), b.members())
    });
    let holders = layouts.into_iter().flat_map(|layout| list_holders_in(layout, target));
    holders.filter(|uid| *uid != target && !history.is_lost(*uid)).collect()
}

fn list_holders_in(layout: &Layout, target: Uid) -> Vec<Uid> {
    let Some(slot) = layout.slot(target) else { return Vec::new() };
    let region = &layout.members()[usize::from(slot)].region;
    let by_table = BTreeMap::from_iter(layout.keyspaces().iter().map(|(id, it)| (it.table(), *id)));
    let mut holders = Vec::new();
    for (key, keyspace) in by_table {
        let table = &layout.tables()[&key];
        for partition in table.partitions_of(slot) {
            let local = layout.replicas(&key, partition).filter(|it| it.region == *region);
            let local: Vec<Uid> = local.map(|it| it.uid).collect();
            let token = Token::range(partition, layout.partition_bits()).0;
            holders.extend(layout.replicas(&key, partition).map(|it| it.uid));
            holders.extend(find_fallbacks(layout, keyspace, token, &local));
        }
    }
    holders
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::layout::samples::{sample_keyspace, sample_members};
    use crate::placement::layout::{Change, RegionId};

    #[test]
    fn holders_include_fallbacks_but_not_unrelated_regions() {
        let mut members = sample_members(&[1; 4], 1, 0);
        members[3].region = RegionId::new("us");
        let uids: Vec<Uid> = members.iter().map(|it| it.uid).collect();
        let layout = Layout::genesis("test", members, sample_keyspace("default", 1)).unwrap();
        assert_eq!(find_hint_holders(&History::new(layout.clone()), uids[0]).len(), 3);
        let layout =
            layout.with_changes(&[Change::FallbacksMax(Some(2))], Vec::new(), None).unwrap();
        assert_eq!(
            find_hint_holders(&History::new(layout), uids[0]),
            BTreeSet::from([uids[1], uids[2]])
        );
    }
}
