//! Finds the partitions whose replica configuration is changing.

use super::{History, KeyspacePartition, ReplicaConfig};
use crate::id::{KeyspaceId, Uid};
use crate::placement::layout::{Keyspace, Layout};
use proto_base::token::Token;
use std::collections::BTreeMap;
use std::sync::OnceLock;

/// Lists the partitions in transition, their sync tasks and their progress.
#[derive(Clone, Copy, Debug)]
pub struct Transitions<'a> {
    pub(super) history: &'a History,
}

impl<'a> Transitions<'a> {
    /// Returns the partitions that are in transition, meaning that they have more than one replica
    /// configuration.
    pub fn partitions_in_transition(self) -> &'a [KeyspacePartition] {
        let all = |_| (0..1_u32 << self.history.partition_bits()).collect();
        self.history.index.in_transition.get_or_init(|| self.select_in_transition(all))
    }

    /// Returns the partitions in transition among the `candidates` of each keyspace.
    fn select_in_transition(
        self,
        candidates: impl Fn(KeyspaceId) -> Vec<u32>,
    ) -> Vec<KeyspacePartition> {
        let bits = self.history.partition_bits();
        let is_open = |&(keyspace, partition): &KeyspacePartition| {
            let token = Token::range(partition, bits).0;
            !self.history.has_single_config(keyspace, token)
                && self.history.compute_config_lineage(keyspace, token).0.len() > 1
        };
        let keyspaces = self.history.head().keyspaces().keys().copied();
        let changed = keyspaces.filter(|keyspace| self.history.stable_origin(*keyspace).is_none());
        let partitions = changed.flat_map(|id| candidates(id).into_iter().map(move |at| (id, at)));
        partitions.filter(is_open).collect()
    }

    /// Returns the partitions that are in transition and have `uid` as a replica in any active layout.
    /// A node's own transition steps concern only these partitions.
    pub fn partitions_in_transition_of(self, uid: Uid) -> &'a [KeyspacePartition] {
        if self.history.is_settled() {
            return &[];
        }
        let by_node = self.history.index.in_transition_by_node.get_or_init(|| {
            let members = self.history.layouts.iter().flat_map(|layout| layout.members());
            members.map(|member| (member.uid, OnceLock::new())).collect()
        });
        let select =
            || self.select_in_transition(|keyspace| self.history.partitions_of(uid, keyspace));
        by_node.get(&uid).map_or(&[], |partitions| partitions.get_or_init(select))
    }

    /// Returns the number of partitions in transition that node `me` used to store and may now drop.
    pub fn released_partition_count(self, me: Uid) -> usize {
        let own = self.partitions_in_transition_of(me).iter();
        own.filter(|(keyspace, partition)| !self.history.is_replica_of(me, *keyspace, *partition))
            .count()
    }

    /// Calls `visit` with the keyspace ID, partition number and replica configurations of each
    /// partition that is in transition. Only keyspaces in the newest layout are visited.
    pub fn for_each_in_transition(self, visit: impl FnMut(KeyspaceId, u32, &[ReplicaConfig])) {
        self.for_each_in_transition_among(self.partitions_in_transition().iter().copied(), visit);
    }

    pub(super) fn for_each_in_transition_among(
        self,
        parts: impl IntoIterator<Item = KeyspacePartition>,
        mut visit: impl FnMut(KeyspaceId, u32, &[ReplicaConfig]),
    ) {
        if self.history.is_settled() {
            return;
        }
        for (keyspace, partition) in parts {
            let configs = self.history.partition_configs(keyspace, partition);
            if configs.len() > 1 {
                visit(keyspace, partition, &configs);
            }
        }
    }

    /// Counts, for each keyspace and node, the partitions that `child` would return to a former replica
    /// that still serves them. These copies need no transfer.
    pub fn count_retained_copies(self, child: &Layout) -> BTreeMap<(KeyspaceId, Uid), u32> {
        let mut retained = BTreeMap::new();
        if child.partition_bits() != self.history.partition_bits() {
            return retained;
        }
        self.for_each_in_transition(|keyspace, partition, configs| {
            let Some(table) = child.keyspace_by_id(keyspace).map(Keyspace::table) else { return };
            let Some((newest, earlier)) = configs.split_last() else { return };
            for uid in child.replicas(&table, partition).map(|member| member.uid) {
                let serves = |config: &ReplicaConfig| {
                    !config.is_retired
                        && config.has_complete_copy(uid)
                        && config.members.contains(&uid)
                };
                if !newest.members.contains(&uid) && earlier.iter().any(serves) {
                    *retained.entry((keyspace, uid)).or_default() += 1;
                }
            }
        });
        retained
    }

    /// Returns whether any partition of `keyspace` has more than one active replica configuration.
    pub fn is_rebalancing(self, keyspace: KeyspaceId) -> bool {
        let mut partitions = self.partitions_in_transition().iter();
        partitions.any(|&(id, partition)| {
            let is_active = |config: &&ReplicaConfig| !config.is_retired;
            id == keyspace
                && self.history.partition_configs(id, partition).iter().filter(is_active).count()
                    > 1
        })
    }

    /// Returns whether node `me` still accepts writes for a partition that the newest layout assigns
    /// to other nodes.
    pub fn has_outgoing_partitions(self, me: Uid) -> bool {
        self.partitions_in_transition_of(me).iter().any(|&(keyspace, partition)| {
            let newest = self.history.partition_configs(keyspace, partition).pop();
            self.history.is_replica_of(me, keyspace, partition)
                && newest.is_some_and(|config| !config.members.contains(&me))
        })
    }
}
