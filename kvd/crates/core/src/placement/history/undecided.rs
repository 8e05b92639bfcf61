//! The state that spreads with the layout history but needs no majority: new addresses,
//! provisional changes and backup times. Each record is dropped once a decided layout supersedes it.

use super::History;
use crate::id::{KeyspaceId, Uid};
use crate::placement::layout::{Keyspace, Layout, Member, ProvisionalChange};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The number of pending provisional changes at which a node refuses to make another.
pub const PROVISIONAL_CHANGES_MAX: usize = 64;

/// How far in the future the tolerated clock skew can put a backup's timestamp, in milliseconds.
const BACKUP_SKEW_MS_MAX: u64 = 6000;

/// A member's new address. The greatest record wins.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct AddressRecord {
    /// The epoch at which the record was made. A later layout that changes the member supersedes it.
    pub epoch: u64,
    /// Orders the records that were made at the same epoch.
    pub version: u64,
    /// The address, as HOST:PORT.
    pub address: String,
}

/// The last complete backup of a keyspace. The greatest record wins.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BackupRecord {
    /// Increases when a time in the future is replaced, so that a wrong clock cannot hide later backups.
    pub version: u64,
    /// The start of the backup, in Unix milliseconds.
    pub at_ms: u64,
    /// The client that reported the backup. Empty if the record came through an older release.
    pub by: String,
    /// The keyspace that the record applies to. A truncation passes the record on, but a drop does not.
    pub keyspace: KeyspaceId,
}

/// A complete backup, as a client reported it.
pub struct ReportedBackup {
    /// The keyspaces that it covers, by name.
    pub keyspaces: BTreeMap<String, KeyspaceId>,
    /// The start of the backup, in Unix milliseconds.
    pub at_ms: u64,
    /// The name of the client.
    pub by: String,
}

/// The records that no decided layout covers yet.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Undecided {
    /// The members that have moved.
    pub addresses: BTreeMap<Uid, AddressRecord>,
    /// The provisional changes, in the order in which they are proposed.
    pub changes: Vec<ProvisionalChange>,
    /// The backups by keyspace name.
    pub backups: BTreeMap<String, BackupRecord>,
}

impl BackupRecord {
    fn is_in_future(&self, now_ms: u64) -> bool {
        self.at_ms > now_ms.saturating_add(BACKUP_SKEW_MS_MAX)
    }
}

impl History {
    /// Returns the records that no decided layout covers yet.
    pub fn undecided(&self) -> &Undecided {
        &self.undecided
    }

    /// Adds the records in `other`, and drops those that the newest layout covers.
    pub fn with_undecided(mut self, other: &Undecided) -> Self {
        let Undecided { mut addresses, mut changes, backups: own_backups } =
            Undecided::clone(&self.undecided);
        for (uid, record) in &other.addresses {
            if addresses.get(uid) < Some(record) {
                addresses.insert(*uid, record.clone());
            }
        }
        addresses.retain(|uid, record| {
            let layout = self.layouts.iter().rfind(|it| it.member(*uid).is_some());
            layout.is_some_and(|it| it.stamp_of(*uid) <= record.epoch)
        });
        changes.extend(other.changes.iter().cloned());
        changes.retain(|change| !self.head().has_resolved(change));
        changes.sort_by_key(|change| (change.sequence, change.id));
        changes.dedup_by_key(|change| change.id);
        let mut backups = BTreeMap::new();
        for (name, mut record) in own_backups.into_iter().chain(other.backups.clone()) {
            let Some(keyspace) = self.follow_truncations(&name, record.keyspace) else { continue };
            record.keyspace = keyspace;
            if backups.get(&name) < Some(&record) {
                backups.insert(name, record);
            }
        }
        self.undecided = Arc::new(Undecided { addresses, changes, backups });
        self
    }

    /// Returns the current ID of the keyspace `name`, if it is `id` or results from truncating `id`.
    fn follow_truncations(&self, name: &str, mut id: KeyspaceId) -> Option<KeyspaceId> {
        let current = self.head().keyspace(name)?.id();
        for layout in &self.layouts {
            if id != current && layout.truncated().any(|truncated| truncated == id) {
                id = layout.keyspace(name)?.id();
            }
        }
        (id == current).then_some(id)
    }

    /// Returns the last complete backup of a keyspace, unless a wrong clock has put it in the future.
    pub fn last_backup(&self, name: &str, now_ms: u64) -> Option<&BackupRecord> {
        self.undecided.backups.get(name).filter(|record| !record.is_in_future(now_ms))
    }

    /// Records a complete backup of each of its keyspaces, unless a later one is already recorded.
    pub fn with_backup(self, backup: &ReportedBackup, now_ms: u64) -> Self {
        let backups = BTreeMap::from_iter(backup.keyspaces.iter().map(|(name, &keyspace)| {
            let last = self.undecided.backups.get(name);
            let version = last.map_or(0, |it| it.version + u64::from(it.is_in_future(now_ms)));
            let (at_ms, by) = (backup.at_ms.min(now_ms), backup.by.clone());
            (name.clone(), BackupRecord { version, at_ms, by, keyspace })
        }));
        self.with_undecided(&Undecided { backups, ..Undecided::default() })
    }

    /// Returns the current address of a member.
    pub fn address_of<'a>(&'a self, member: &'a Member) -> &'a str {
        self.undecided.addresses.get(&member.uid).map_or(&member.address, |it| &it.address)
    }

    /// Records a member's new address.
    pub fn with_address(self, uid: Uid, address: String) -> Self {
        let version = self.undecided.addresses.get(&uid).map_or(0, |it| it.version + 1);
        let addresses =
            [(uid, AddressRecord { epoch: self.head().depth(), version, address })].into();
        self.with_undecided(&Undecided { addresses, ..Undecided::default() })
    }

    /// Returns the members whose new addresses can be copied into the layout. An address is omitted
    /// while another member is still listed at it.
    pub fn moved_members(&self) -> Vec<Member> {
        let head = self.head();
        let mut moved = BTreeMap::new();
        for (uid, AddressRecord { address, .. }) in &self.undecided.addresses {
            let member = head.member(*uid).filter(|it| it.address != *address);
            moved
                .extend(member.map(|it| (*uid, Member { address: address.clone(), ..it.clone() })));
        }
        while !moved.is_empty() {
            let unmoved = head.members().iter().filter(|it| !moved.contains_key(&it.uid));
            let mut taken = BTreeSet::from_iter(unmoved.map(|it| it.address.clone()));
            if moved.extract_if(.., |_, it| !taken.insert(it.address.clone())).count() == 0 {
                break;
            }
        }
        moved.into_values().collect()
    }

    /// Queues a provisional change after the pending ones.
    pub fn with_provisional(self, change: ProvisionalChange) -> Self {
        let sequence = self.undecided.changes.last().map_or(0, |it| it.sequence + 1);
        let changes = vec![ProvisionalChange { sequence, ..change }];
        self.with_undecided(&Undecided { changes, ..Undecided::default() })
    }

    /// Returns the history that requests use, in which the provisional changes are in effect. It must
    /// never be stored, sent or merged. `previous` is the last result, whose layouts may be reused.
    pub fn effective(self: &Arc<Self>, previous: Option<&Self>) -> Arc<Self> {
        if self.undecided.changes.is_empty() {
            return Arc::clone(self);
        }
        let mut history = Self::clone(self);
        if let Some(previous) = previous.filter(|it| it.has_same_layouts(self)) {
            history.layouts[self.head] = Arc::clone(previous.head());
            history.provisional_quorums.clone_from(&previous.provisional_quorums);
            history.index = Arc::clone(&previous.index);
        } else {
            let head = self.head().with_provisional(&self.undecided.changes);
            history.provisional_quorums =
                head.with_provisional_quorums(&self.undecided.changes).map(Arc::new);
            (history.layouts[self.head], history.index) = (Arc::new(head), Arc::default());
        }
        Arc::new(history)
    }

    /// Returns the newest layout with the R and W that requests use by default.
    pub fn serving(&self) -> &Arc<Layout> {
        self.provisional_quorums.as_ref().unwrap_or(self.head())
    }

    /// Returns the settings of `keyspace` if a provisional change overrides its R or W.
    pub fn provisional_quorums(&self, keyspace: KeyspaceId) -> Option<&Keyspace> {
        let serving = self.provisional_quorums.as_ref()?.keyspace_by_id(keyspace);
        serving.filter(|_| serving != self.head().keyspace_by_id(keyspace))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::layout::samples::sample_layout;
    use crate::placement::layout::{Change, Keyspace};

    const NOW_MS: u64 = 1_000_000;

    fn keyspace(history: &History) -> Keyspace {
        history.head().keyspace("logs").unwrap().clone()
    }

    fn record(history: &History, at_ms: u64, now_ms: u64) -> History {
        let keyspaces = [("logs".to_owned(), keyspace(history).id())].into();
        history.clone().with_backup(&ReportedBackup { keyspaces, at_ms, by: "job".into() }, now_ms)
    }

    fn apply(history: &History, change: Change) -> History {
        history
            .with_child(history.head().with_changes(&[change], Vec::new(), None).unwrap())
            .unwrap()
    }

    fn create_history() -> History {
        let history = History::new(sample_layout(&[100; 3], 1));
        let default = history.head().keyspace("default").unwrap().clone();
        apply(&history, Change::CreateKeyspace(Keyspace { name: "logs".into(), ..default }))
    }

    fn backup_time(history: &History) -> Option<u64> {
        history.last_backup("logs", NOW_MS).map(|record| record.at_ms)
    }

    #[test]
    fn record_moves_neither_backward_nor_into_the_future() {
        let empty = create_history();
        let newest = record(&empty, 900, NOW_MS);
        assert_eq!(backup_time(&record(&newest, 100, NOW_MS)), Some(900));
        // The other side of a network partition has recorded more backups, but older ones.
        let other = record(&record(&empty, 100, NOW_MS), 200, NOW_MS);
        assert_eq!(backup_time(&other.merge(&newest).unwrap()), Some(900));

        let wrong = record(&newest, 2 * NOW_MS, 2 * NOW_MS);
        assert_eq!(backup_time(&wrong), None);
        assert_eq!(backup_time(&wrong.merge(&record(&wrong, 950, NOW_MS)).unwrap()), Some(950));
    }

    #[test]
    fn record_survives_a_truncation_but_not_a_drop() {
        let empty = create_history();
        let stale = record(&empty, 900, NOW_MS);
        let truncated = apply(&empty, Change::TruncateKeyspace(keyspace(&empty)));
        let dropped = apply(&empty, Change::DropKeyspace(keyspace(&empty).id()));
        let recreated = apply(&dropped, Change::CreateKeyspace(keyspace(&empty)));
        for (history, expected) in [(truncated, Some(900)), (recreated, None)] {
            assert_eq!(backup_time(&history.merge(&stale).unwrap()), expected);
            assert_eq!(backup_time(&stale.merge(&history).unwrap()), expected);
        }
    }
}
