//! Records which partitions a member may still store when a layout settles without its handoff
//! report. Tombstone collection keeps querying the member about them, and removing the member as
//! dead can lose writes to them.

use super::{FormerPartitions, Holders, PartitionSet};
use crate::id::Uid;
use crate::placement::holders::{find_holder_slots, slots_to_uids};
use crate::placement::layout::{Keyspace, Layout, TableKey};
use std::collections::{BTreeMap, BTreeSet};

impl<'a> Holders<'a> {
    /// Returns the former holders. See [`super::SettledLayout::former_holders`].
    pub fn former_holders(self) -> impl Iterator<Item = (&'a Uid, &'a PartitionSet)> {
        self.history.settled.values().flat_map(|settled| &settled.former_holders)
    }

    /// Returns whether `uid` has yet to report a handoff. Without a fallback limit, only former
    /// holders and former replicas report, and settlement does not wait for them.
    pub fn needs_handoff_report(self, uid: Uid) -> bool {
        let is_former_replica = self.former_replicas().is_some_and(|it| it.contains_key(&uid));
        (is_former_replica && self.history.is_settled())
            || match self.history.head().fallbacks_max() {
                Some(_) => !self.has_handed_off(uid),
                None => self.former_holders().any(|(former, _)| *former == uid),
            }
    }

    /// Returns the former holders that remain if the newest layout settles now.
    pub(super) fn collect_former_holders(self) -> FormerPartitions {
        let is_limited = self.history.head().fallbacks_max().is_some();
        let pending = self.history.head().members().iter().filter(|it| {
            self.needs_handoff_report(it.uid)
                || (!is_limited && !self.history.has_acknowledged_head(it.uid))
        });
        if is_limited && !self.has_bounded_holders() {
            return pending.map(|it| (it.uid, PartitionSet::full())).collect();
        }
        let mut found = BTreeMap::from_iter(pending.map(|it| (it.uid, PartitionSet::default())));
        for (uid, inherited) in self.former_holders() {
            found.entry(*uid).and_modify(|partitions| partitions.merge(inherited));
        }
        let fallbacks =
            |layout: &Layout| layout.fallbacks_max().filter(|_| is_limited).unwrap_or(0);
        self.add_lost_partitions(found, |_| true, fallbacks)
    }

    /// Adds the partitions of the selected keyspaces that each member of `found` holds in an active
    /// layout but not in the newest one. Omits the members that end up without any partition.
    pub(super) fn add_lost_partitions(
        self,
        mut found: FormerPartitions,
        is_selected: fn(&Keyspace) -> bool,
        fallbacks: impl Fn(&Layout) -> u8,
    ) -> FormerPartitions {
        if found.is_empty() {
            return found;
        }
        let (head, bits) = (self.history.head(), self.history.partition_bits());
        let holders = |layout: &Layout, table: &TableKey, partition: u32| {
            let partition = partition >> (bits - layout.partition_bits());
            slots_to_uids(layout, &find_holder_slots(layout, table, partition, fallbacks(layout)))
        };
        let changes = self
            .history
            .layouts
            .windows(2)
            .filter(|it| !it[1].differs_only_by_keyspace_list(&it[0]));
        for layout in changes.map(|pair| &pair[0]) {
            let tables =
                |old: &Keyspace| Some((old.table(), head.keyspace_by_id(old.id())?.table()));
            let keyspaces = layout.keyspaces().values().filter(|keyspace| is_selected(keyspace));
            for (old, new) in BTreeSet::from_iter(keyspaces.filter_map(tables)) {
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
