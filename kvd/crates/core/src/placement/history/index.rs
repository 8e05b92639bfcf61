//! Lookup tables derived from the active layouts. They keep the cost of a request independent of the
//! number of active layouts, which grows while a node is down.

use super::{BitSet, History, KeyspacePartition};
use crate::id::{KeyspaceId, LayoutId, Uid};
use crate::placement::layout::{Keyspace, Layout, TableKey};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

/// Lazily computed data that depends only on the active layouts, and not on transition progress.
#[derive(Debug, Default)]
pub(super) struct LayoutIndex {
    /// The partitions that have more than one replica configuration.
    pub(super) in_transition: OnceLock<Vec<KeyspacePartition>>,
    /// The partitions in transition of which each node is a replica in any configuration.
    pub(super) in_transition_by_node: OnceLock<BTreeMap<Uid, OnceLock<Vec<KeyspacePartition>>>>,
    /// Whether every partition has the same holders in all layouts.
    pub(super) keeps_holders: OnceLock<bool>,
    pub(super) has_linearizable_keyspace: OnceLock<bool>,
    /// The delta encoding of each layout.
    pub(super) deltas: OnceLock<Vec<OnceLock<Vec<u8>>>>,
    keyspaces: OnceLock<BTreeMap<KeyspaceId, KeyspaceIndex>>,
    lost: OnceLock<BTreeSet<Uid>>,
}

#[derive(Debug)]
struct KeyspaceIndex {
    /// The indexes of the layouts in which the keyspace's replica configurations may change,
    /// starting with the first layout that contains the keyspace. Every other layout inherits its
    /// configurations from the layout before it.
    change_points: Vec<usize>,
    /// Whether every partition of the keyspace has a single replica configuration.
    is_stable: bool,
}

impl History {
    /// Returns the layout that introduced the replica configurations of `keyspace`, if no active
    /// layout changes any of them. Such a keyspace behaves as if the newest layout were settled.
    pub fn stable_origin(&self, keyspace: KeyspaceId) -> Option<LayoutId> {
        let index = self.keyspace_index(keyspace).filter(|index| index.is_stable)?;
        Some(self.layouts[index.change_points[0]].id())
    }

    /// Returns whether node `uid` was removed from the cluster as dead. Layout transitions do not
    /// wait for such nodes.
    pub fn is_lost(&self, uid: Uid) -> bool {
        let lost_in = |layout: &Arc<Layout>| -> Vec<Uid> {
            layout.removed().keys().copied().filter(|uid| layout.is_lost(*uid)).collect()
        };
        self.index
            .lost
            .get_or_init(|| self.layouts.iter().flat_map(lost_in).collect())
            .contains(&uid)
    }

    /// Returns the indexes of the layouts in which the configurations of `keyspace` may change. The
    /// list is empty if no active layout contains the keyspace.
    pub(super) fn change_points(&self, keyspace: KeyspaceId) -> &[usize] {
        self.keyspace_index(keyspace).map_or(&[], |index| &index.change_points)
    }

    fn keyspace_index(&self, keyspace: KeyspaceId) -> Option<&KeyspaceIndex> {
        let build = || index_keyspaces(&self.layouts, &self.predecessors, self.keyspaces());
        self.index.keyspaces.get_or_init(build).get(&keyspace)
    }

    /// Returns whether an active layout contains `keyspace`, but the newest layout does not.
    pub fn is_dropped(&self, keyspace: KeyspaceId) -> bool {
        !self.is_settled()
            && self.head().keyspace_by_id(keyspace).is_none()
            && !self.change_points(keyspace).is_empty()
    }
}

fn index_keyspaces(
    layouts: &[Arc<Layout>],
    predecessors: &[BitSet],
    keyspaces: BTreeSet<KeyspaceId>,
) -> BTreeMap<KeyspaceId, KeyspaceIndex> {
    // The topological order puts all predecessors first, so a full count means no concurrent layout.
    let is_linear =
        |at: usize| predecessors[at].len() == at && predecessors[at - 1].len() == at - 1;
    let kept_tables: Vec<BTreeSet<TableKey>> =
        layouts.windows(2).map(|pair| find_kept_tables(&pair[0], &pair[1])).collect();
    let index = |id: KeyspaceId| {
        let quorum = |at: usize| layouts[at].keyspace_by_id(id).map(Keyspace::replication);
        let is_kept = |at: usize| {
            quorum(at) == quorum(at - 1)
                && quorum(at).is_none_or(|(table, ..)| kept_tables[at - 1].contains(&table))
        };
        let first = (0..layouts.len()).find(|at| quorum(*at).is_some())?;
        let mut later = first + 1..layouts.len();
        let changes = later.clone().filter(|at| !is_linear(*at) || !is_kept(*at));
        let change_points = std::iter::once(first).chain(changes).collect();
        let is_stable = later.all(|at| is_kept(at) && predecessors[at].contains(first));
        Some((id, KeyspaceIndex { change_points, is_stable }))
    };
    keyspaces.into_iter().filter_map(index).collect()
}

/// Returns the tables in which both layouts assign the same nodes to every partition.
fn find_kept_tables(before: &Layout, after: &Layout) -> BTreeSet<TableKey> {
    let has_same_slots =
        before.members().iter().map(|it| it.uid).eq(after.members().iter().map(|it| it.uid));
    let kept = after.tables().iter().filter(|(key, table)| before.tables().get(key) == Some(table));
    kept.map(|(key, _)| key.clone()).filter(|_| has_same_slots).collect()
}
