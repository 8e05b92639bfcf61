//! Records which partitions a member may still store when a layout settles without its handoff
//! report. Tombstone collection keeps querying the member about them, and removing the member as
//! dead can lose writes to them.

use super::Holders;
use super::PartitionSet;
use crate::id::Uid;
use crate::placement::holders::{find_holder_slots, slots_to_uids};
use crate::placement::layout::{Keyspace, Layout, TableKey};
use std::collections::{BTreeMap, BTreeSet};

impl<'a> Holders<'a> {
    /// Returns the former holders. See [`super::SettledLayout::former_holders`].
    pub fn former_holders(self) -> impl Iterator<Item = (&'a Uid, &'a PartitionSet)> {
        self.history.settled.values().flat_map(|settled| &settled.former_holders)
    }

    /// Returns whether `uid` has yet to report a handoff. Without a fallback limit, only a former holder
    /// reports, and settlement does not wait for it.
    pub fn needs_handoff_report(self, uid: Uid) -> bool {
        match self.history.head().fallbacks_max() {
            Some(_) => !self.has_handed_off(uid),
            None => self.former_holders().any(|(former, _)| *former == uid),
        }
    }

    /// Returns the former holders that remain if the newest layout settles now.
    pub(super) fn collect_former_holders(self) -> BTreeMap<Uid, PartitionSet> {
        let is_limited = self.history.head().fallbacks_max().is_some();
        let pending = self.history.head().members().iter().filter(|it| {
            self.needs_handoff_report(it.uid)
                || (!is_limited && !self.history.has_acknowledged_head(it.uid))
        });
        if is_limited && !self.has_bounded_holders() {
            return pending.map(|it| (it.uid, PartitionSet::full())).collect();
        }
        let mut found = BTreeMap::from_iter(pending.map(|it| (it.uid, PartitionSet::default())));
        if found.is_empty() {
            return found;
        }
        for (uid, inherited) in self.former_holders() {
            found.entry(*uid).and_modify(|partitions| partitions.merge(inherited));
        }
        let (head, bits) = (self.history.head(), self.history.partition_bits());
        let holders = |layout: &Layout, table: &TableKey, partition: u32| {
            let (partition, limit) = (
                partition >> (bits - layout.partition_bits()),
                layout.fallbacks_max().filter(|_| is_limited),
            );
            slots_to_uids(
                layout,
                &find_holder_slots(layout, table, partition, limit.unwrap_or_default()),
            )
        };
        let changes = self
            .history
            .layouts
            .windows(2)
            .filter(|it| !it[1].differs_only_by_keyspace_list(&it[0]));
        for layout in changes.map(|pair| &pair[0]) {
            let tables =
                |old: &Keyspace| Some((old.table(), head.keyspace_by_id(old.id())?.table()));
            for (old, new) in BTreeSet::from_iter(layout.keyspaces().values().filter_map(tables)) {
                for partition in 0..1 << bits {
                    for uid in holders(layout, &old, partition) {
                        if let Some(partitions) = found.get_mut(&uid)
                            && !holders(head, &new, partition).contains(&uid)
                        {
                            partitions.insert(bits, partition);
                        }
                    }
                }
            }
        }
        found.retain(|_, partitions| !partitions.is_empty());
        found
    }
}
