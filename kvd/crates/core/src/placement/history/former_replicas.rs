//! Tracks the members that may still store linearizable keys that they no longer replicate.
//!
//! Linearizable keyspaces use no fallbacks, so only replicas and former replicas store their keys.
//! A member that is neither cannot delay tombstone collection, even without a fallback limit.

use super::{History, Holders, PartitionSet};
use crate::id::Uid;
use crate::placement::layout::{Keyspace, Layout};
use std::collections::BTreeMap;

/// For each member, the partitions that it may store although they are assigned to other nodes.
pub type FormerPartitions = BTreeMap<Uid, PartitionSet>;

impl<'a> Holders<'a> {
    /// Returns the former replicas as of the oldest active layout, or `None` if they are unknown.
    pub(super) fn former_replicas(self) -> Option<&'a FormerPartitions> {
        let (oldest, head) = (&self.history.layouts[0], self.history.head());
        // A member may have received partitions on the branch that a forced recovery abandoned.
        let settled = self.history.settled.get(&oldest.id());
        settled.filter(|_| oldest.recovered_at() == head.recovered_at())?.former_replicas.as_ref()
    }

    /// Returns whether any active layout has a linearizable keyspace.
    pub fn has_linearizable_keyspace(self) -> bool {
        let find = || self.history.layouts.iter().any(|layout| has_linearizable_keyspace(layout));
        *self.history.index.has_linearizable_keyspace.get_or_init(find)
    }

    /// Returns the former replicas that remain if the newest layout settles now.
    pub(super) fn collect_former_replicas(self) -> Option<FormerPartitions> {
        let (inherited, head) = (self.former_replicas()?, self.history.head());
        let pending = head.members().iter().map(|member| member.uid);
        let pending = pending.filter(|uid| self.history.handed_off.get(uid) != Some(&head.id()));
        let found = pending.map(|uid| (uid, inherited.get(&uid).cloned().unwrap_or_default()));
        Some(self.add_lost_partitions(found.collect(), Keyspace::is_linearizable, |_| 0))
    }
}

impl History {
    /// Starts tracking former replicas, or returns `None` if that is unnecessary. Older releases
    /// kept no record, so every member must first report that it stores only its own partitions.
    pub fn with_former_replicas_tracked(&self) -> Option<Self> {
        let oldest = &self.layouts[0];
        let is_tracked = self.settled.get(&oldest.id())?.former_replicas.is_some();
        if is_tracked || !self.is_ordered() || !self.holders().has_linearizable_keyspace() {
            return None;
        }
        let members = if has_linearizable_keyspace(oldest) { oldest.members() } else { &[] };
        let everything = members.iter().map(|member| (member.uid, PartitionSet::full()));
        let mut next = self.clone();
        next.settled.get_mut(&oldest.id())?.former_replicas = Some(everything.collect());
        Some(next)
    }
}

fn has_linearizable_keyspace(layout: &Layout) -> bool {
    layout.keyspaces().values().any(Keyspace::is_linearizable)
}
