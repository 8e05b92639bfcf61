//! Decides when a truncation has taken effect.
//!
//! A truncation drops a keyspace and creates its next generation, which has a new ID. A replica that
//! knows of the drop rejects all requests for the old generation. The old generation is *fenced* once
//! the remaining replicas are too few for a read or write quorum in any partition.
//!
//! Both generations have the same replicas, so a majority that decides a value in the new generation
//! also fences that key in the old one. This does not hold while a partition has several replica
//! sets, so a linearizable keyspace cannot be truncated during its rebalancing.

use super::Fencing;
use super::QuorumGroup;
use crate::id::{KeyspaceId, LayoutId, Uid};
use std::collections::BTreeSet;

impl Fencing<'_> {
    /// Returns whether all keyspaces that the layout `id` truncated are fenced, or `None` if that
    /// layout is not active or truncated nothing.
    pub fn is_truncation_complete(self, id: LayoutId) -> Option<bool> {
        let at = self.history.position(id)?;
        let mut truncated = self.history.layouts[at].truncated().peekable();
        truncated.peek()?;
        let has_acknowledged = |uid: Uid| {
            let acknowledged =
                self.history.acknowledged.get(&uid).and_then(|id| self.history.position(*id));
            acknowledged.is_some_and(|newest| self.history.has_ancestor(newest, at))
        };
        let informed = self.history.members().into_iter().map(|member| member.uid);
        let informed = informed.filter(|uid| has_acknowledged(*uid)).collect();
        Some(truncated.all(|keyspace| self.is_fenced_by(keyspace, &informed)))
    }

    /// Returns whether `keyspace` is fenced once the nodes in `informed` know that it was dropped.
    ///
    /// A majority of the members must also be informed. The next truncation consults a majority
    /// first, so it cannot create the same generation again and keep the writes made in between.
    pub fn is_fenced_by(self, keyspace: KeyspaceId, informed: &BTreeSet<Uid>) -> bool {
        let members = self.history.topology().majority_sample();
        let informed_members = members.iter().filter(|it| informed.contains(&it.uid)).count();
        let lacks_quorum = |group: QuorumGroup<'_>| group.is_fenced(|uid| informed.contains(&uid));
        let is_partition_fenced = |partition: u32| {
            let configs = self.history.partition_configs(keyspace, partition);
            configs.iter().all(|config| config.is_retired || config.groups().all(lacks_quorum))
        };
        2 * informed_members > members.len()
            && (0..1 << self.history.partition_bits()).all(is_partition_fenced)
    }
}

#[cfg(test)]
mod tests {

    use crate::placement::history::ConfigCoverage;
    use crate::placement::history::History;
    use crate::placement::layout::samples::sample_layout;
    use crate::placement::layout::{Change, Keyspace};
    use crate::placement::preference::compute_replica_sets;
    use proto_base::token::Token;

    fn default_keyspace(history: &History) -> Keyspace {
        history.head().keyspace("default").unwrap().clone()
    }

    fn apply(history: &History, change: Change) -> History {
        let child = history.head().with_changes(&[change], Vec::new(), None).unwrap();
        history.with_child(child).unwrap()
    }

    fn truncate(history: &History) -> History {
        apply(history, Change::TruncateKeyspace(default_keyspace(history)))
    }

    #[test]
    fn old_generation_is_rejected_and_the_new_one_keeps_its_settings_and_replicas() {
        let before = History::new(sample_layout(&[1; 5], 1));
        let after = truncate(&before);
        let (old, new) = (default_keyspace(&before), default_keyspace(&after));
        assert_eq!(new, Keyspace { generation: 1, stamp: new.stamp, ..old.clone() });
        assert_eq!(after.head().tables(), before.head().tables());
        let (stale, token) = (before.head().id(), Token(7));
        let replica = before.configs(old.id(), token)[0].members[0];
        assert_eq!(after.fencing().check_write(stale, &[], old.id(), token), ConfigCoverage::Stale);
        assert_eq!(
            after.fencing().check_read(replica, stale, old.id(), token),
            ConfigCoverage::Stale
        );
        assert!(compute_replica_sets(&after, old.id(), token, None).is_none());
        assert_eq!(default_keyspace(&truncate(&after)).generation, 2);
    }

    #[test]
    fn truncation_is_complete_once_no_old_quorum_remains() {
        for (r, w, needed) in [(2, 2, 2), (1, 3, 3), (3, 1, 3), (3, 3, 2)] {
            let first = History::new(sample_layout(&[1; 3], 1));
            let keyspace = Keyspace { r, w, ..default_keyspace(&first) };
            let first = apply(&first, Change::SetKeyspace(keyspace));
            let mut history = truncate(&History::new((**first.head()).clone()));
            let id = history.head().id();
            for (count, member) in (1..).zip(history.members()) {
                history = history.with_closed(member.uid).unwrap();
                let is_complete = history.fencing().is_truncation_complete(id);
                assert_eq!(is_complete, Some(count >= needed), "R={r} W={w}, {count} nodes");
            }
        }
    }

    #[test]
    fn concurrent_change_of_settings_does_not_revive_the_old_generation() {
        let first = History::new(sample_layout(&[1; 3], 1));
        let mut other = first.clone();
        for w in [3, 1] {
            other = apply(&other, Change::SetKeyspace(Keyspace { w, ..default_keyspace(&other) }));
        }
        let merged = truncate(&first).merge(&other).unwrap();
        assert_eq!(default_keyspace(&merged).generation, 1);
        assert!(merged.is_dropped(default_keyspace(&first).id()));
    }
}
