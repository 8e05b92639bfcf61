//! The state that spreads with the layout history but needs no majority: new addresses,
//! provisional changes and backup times. Each record is dropped once a decided layout supersedes it.

use super::History;
use crate::id::{KeyspaceId, Uid};
use crate::placement::layout::{Keyspace, Layout, Member, ProvisionalChange};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The number of pending provisional changes at which a node refuses to make another.
pub const PROVISIONAL_CHANGES_MAX: usize = 64;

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
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BackupRecord {
    /// Orders the records, so that a time from a wrong clock does not hide later backups.
    pub version: u64,
    /// The start of the backup, in Unix milliseconds.
    pub at_ms: u64,
}

/// The records that no decided layout covers yet.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Undecided {
    /// The members that have moved.
    pub addresses: BTreeMap<Uid, AddressRecord>,
    /// The provisional changes, in the order in which they are proposed.
    pub changes: Vec<ProvisionalChange>,
    /// The backups by keyspace name, which a truncation does not change.
    pub backups: BTreeMap<String, BackupRecord>,
}

impl History {
    /// Returns the records that no decided layout covers yet.
    pub fn undecided(&self) -> &Undecided {
        &self.undecided
    }

    /// Adds the records in `other`, and drops those that the newest layout covers.
    pub fn with_undecided(mut self, other: &Undecided) -> Self {
        let Undecided { mut addresses, mut changes, mut backups } =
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
        for (keyspace, record) in &other.backups {
            if backups.get(keyspace) < Some(record) {
                backups.insert(keyspace.clone(), *record);
            }
        }
        backups.retain(|keyspace, _| self.head().keyspace(keyspace).is_some());
        self.undecided = Arc::new(Undecided { addresses, changes, backups });
        self
    }

    /// Records a complete backup of `keyspaces` that started at `at_ms`.
    pub fn with_backup(self, keyspaces: &[String], at_ms: u64) -> Self {
        let backups = BTreeMap::from_iter(keyspaces.iter().map(|keyspace| {
            let version = self.undecided.backups.get(keyspace).map_or(0, |it| it.version + 1);
            (keyspace.clone(), BackupRecord { version, at_ms })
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
