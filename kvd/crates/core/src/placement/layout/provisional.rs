//! Provisional changes, which an operator forced while no majority was reachable.
//!
//! Until such a change is decided, only its reversible parts take effect: new keyspaces that are not
//! linearizable, and the keyspace settings that do not affect replica sets. A new R and W apply to
//! requests as if each request had specified them, so transitions still use the decided quorums.

use super::{Change, Keyspace, Layout};
use crate::id::LayoutId;

/// A change that is waiting for a majority.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProvisionalChange {
    /// A random ID, from which the operation ID is derived.
    pub id: LayoutId,
    /// The epoch of the newest decided layout when the change was made.
    pub epoch: u64,
    /// Orders the change after the provisional changes that its coordinator knew.
    pub sequence: u64,
    /// The provisional change that this one cancels.
    pub cancels: Option<LayoutId>,
    /// The keyspaces that exist immediately.
    pub created: Vec<Keyspace>,
    /// The keyspaces whose quorums, mode and value settings apply immediately.
    pub updated: Vec<Keyspace>,
    /// The encoded request, which this crate does not interpret.
    pub request: Vec<u8>,
}

impl ProvisionalChange {
    /// Extracts the parts of `changes` that take effect immediately.
    pub fn new(id: LayoutId, base: &Layout, changes: &[Change], request: Vec<u8>) -> Self {
        let (mut created, mut updated) = (Vec::new(), Vec::new());
        for change in changes {
            match change {
                Change::CreateKeyspace(it)
                    if !it.is_linearizable() && base.keyspace(&it.name).is_none() =>
                {
                    // The ID is derived from this name. It keeps the data apart from that of a
                    // keyspace that the majority creates with the same name and other settings.
                    let unique = format!("{:.40}-{:08x}{:x}", it.name, id.0 >> 96, created.len());
                    created.push(Keyspace {
                        original_name: Some(unique),
                        generation: 0,
                        ..it.clone()
                    });
                }
                Change::SetKeyspace(keyspace) => updated.push(keyspace.clone()),
                _ => {}
            }
        }
        Self { id, epoch: base.depth, sequence: 0, cancels: None, created, updated, request }
    }

    /// Returns the keyspaces to create on top of `base`. One whose name is taken is renamed, and one
    /// whose replicas no longer fit gets fewer replicas, so that its data stays accessible.
    pub fn keyspaces_for(&self, base: &Layout) -> Vec<Keyspace> {
        let adapt = |created: &Keyspace| {
            let mut keyspace = created.clone();
            if base.keyspace(&keyspace.name).is_some() {
                keyspace.name = created.name_at_creation().to_owned();
            }
            keyspace.fit_to_regions(&base.region_capacities());
            keyspace
        };
        let is_new = |created: &&Keyspace| {
            let existing = base.keyspaces.values().map(Keyspace::name_at_creation);
            let dropped = base.dropped.values().map(|it| it.name.as_str());
            existing.chain(dropped).all(|name| name != created.name_at_creation())
        };
        self.created.iter().filter(is_new).map(adapt).collect()
    }
}

impl Layout {
    /// Returns whether this layout or an ancestor has applied or cancelled `change`.
    pub fn has_resolved(&self, change: &ProvisionalChange) -> bool {
        self.chain.has_resolved(change.id)
    }

    /// Returns whether `change` is older than all resolution records. It may have been applied
    /// already, so it must be cancelled.
    pub fn may_have_forgotten(&self, change: &ProvisionalChange) -> bool {
        self.chain.has_evicted_since(change.epoch)
    }

    /// Returns the layout that requests use while `changes` are pending. It keeps this layout's ID,
    /// because the replicas of all decided keyspaces are the same. It must never be stored or sent.
    pub(crate) fn with_provisional(&self, changes: &[ProvisionalChange]) -> Self {
        let mut layout = self.clone();
        for change in changes {
            for keyspace in change.keyspaces_for(&layout) {
                if let Ok(child) =
                    layout.with_changes(&[Change::CreateKeyspace(keyspace)], Vec::new(), None)
                {
                    (layout.keyspaces, layout.tables) = (child.keyspaces, child.tables);
                }
            }
        }
        for updated in self.list_provisional_updates(changes) {
            if let Some(keyspace) = layout.keyspaces.get_mut(&updated.id()) {
                let Keyspace { mode, compression, ttl_ms, value_bytes_max, quota, .. } = *updated;
                *keyspace = Keyspace {
                    mode,
                    compression,
                    ttl_ms,
                    value_bytes_max,
                    quota,
                    ..keyspace.clone()
                };
            }
        }
        layout
    }

    /// Returns this layout with the R and W that `changes` specify, or `None` if they are the same.
    pub(crate) fn with_provisional_quorums(&self, changes: &[ProvisionalChange]) -> Option<Self> {
        let mut keyspaces = self.keyspaces.clone();
        for updated in self.list_provisional_updates(changes) {
            if let Some(keyspace) = keyspaces.get_mut(&updated.id())
                && !keyspace.is_linearizable()
            {
                let n = keyspace.quorum_n();
                (keyspace.r, keyspace.w) = (updated.r.min(n), updated.w.min(n));
            }
        }
        (keyspaces != self.keyspaces).then(|| Self { keyspaces, ..self.clone() })
    }

    /// Returns the keyspace settings of the changes that are neither cancelled nor outdated. Settings
    /// are outdated if the majority has changed the keyspace since they were made.
    fn list_provisional_updates<'a>(&self, changes: &'a [ProvisionalChange]) -> Vec<&'a Keyspace> {
        let mut updates = Vec::new();
        for change in changes {
            let is_cancelled = changes.iter().any(|later| later.cancels == Some(change.id));
            let is_current = |updated: &&Keyspace| {
                self.keyspaces.get(&updated.id()).is_none_or(|decided| {
                    decided.stamp <= change.epoch
                        || decided.stamp > self.depth // the keyspace is provisional itself
                        || self.chain.resolutions.iter().any(|it| it.epoch == decided.stamp)
                })
            };
            if !is_cancelled && !self.may_have_forgotten(change) {
                updates.extend(change.updated.iter().filter(is_current));
            }
        }
        updates
    }
}
