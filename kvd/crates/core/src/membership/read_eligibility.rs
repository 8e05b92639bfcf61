//! Decides when a node that lost data may count toward read quorums again.
//!
//! A replica can lose acknowledged writes if it is wiped, is restored from an older copy, or has a
//! corrupt WAL. It then reports the affected keys as absent, so a read could miss the lost writes
//! if the replica counted toward the quorum. The replica is therefore excluded from read quorums
//! until it has synchronized with enough other replicas to have recovered every lost write. Each
//! partition recovers separately, so a node that is down delays only the partitions that it stores.

use crate::id::{KeyspaceId, Uid};
use crate::placement::history::{History, PartitionSet, ReplicaConfig};
use proto_base::token::Token;
use std::collections::{BTreeMap, BTreeSet};

/// The progress of a node that lost data.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Recovery {
    /// The partitions in which the node counts toward read quorums again.
    pub recovered: BTreeMap<KeyspaceId, PartitionSet>,
    /// The replicas that the other partitions have yet to be synchronized with.
    pub awaited: BTreeSet<Uid>,
    /// Whether a partition was recovered from too few intact replicas to restore every write. It is
    /// set as each partition recovers, because a settled layout no longer lists the dead replicas.
    pub may_lack_writes: bool,
}

/// Returns whether `node` is the only replica of any partition, which it then cannot recover.
pub fn is_sole_replica(history: &History, node: Uid) -> bool {
    history.head().keyspaces().keys().any(|&keyspace| {
        history.partitions_of(node, keyspace).into_iter().any(|partition| {
            let configs = history.partition_configs(keyspace, partition);
            configs.iter().any(|config| config.is_readable && config.members == [node])
        })
    })
}

/// Returns whether the other replicas in `config` can restore all the writes that `node` has lost.
/// `also_lost` contains the other nodes that have lost data.
fn has_intact_sources(config: &ReplicaConfig, node: Uid, also_lost: &BTreeSet<Uid>) -> bool {
    let others = config.members.iter().filter(|uid| **uid != node);
    let is_intact = |uid: &&Uid| !also_lost.contains(uid) && !config.lost.contains(uid);
    let intact = others.clone().filter(is_intact).count();

    // Any N - W + 1 other replicas include one that has each write.
    intact > 0
        && (intact == others.count() || intact + usize::from(config.w) > config.members.len())
}

impl Recovery {
    /// Returns whether the partition that contains `token` has been recovered.
    pub fn contains(&self, keyspace: KeyspaceId, token: Token) -> bool {
        self.contains_range(keyspace, token, token)
    }

    /// Returns whether all tokens from `first` to `last` have been recovered.
    pub fn contains_range(&self, keyspace: KeyspaceId, first: Token, last: Token) -> bool {
        self.recovered.get(&keyspace).filter(|set| !set.is_empty()).is_some_and(|set| {
            let bits = set.bits();
            first <= last
                && (first.partition(bits)..=last.partition(bits)).all(|at| set.contains(bits, at))
        })
    }

    /// Adds the partitions that `node` has recovered. `matched` contains the peers with which `node`
    /// has synchronized all shared partitions since the loss. The node has caught up if no replica
    /// is awaited afterward.
    ///
    /// The node must have synchronized with every other replica of the partition, except
    /// replicas that were removed as dead. A subset is not enough, because a request may have used a
    /// smaller W than the keyspace's default, and another replica may have lost data too. A lost write
    /// may therefore survive on only one replica.
    ///
    /// In a regional keyspace, only the node's own region is needed, provided that fewer than W of its
    /// replicas have lost data or are dead. `also_lost` contains the other nodes that have lost data.
    ///
    /// During rebalancing, the check covers every active replica set that contains `node`, because the
    /// replicas in the newest layout may not have received the lost data yet. The check does not wait
    /// for their transfers to finish, because those transfers may in turn be waiting to synchronize
    /// with `node`.
    pub fn advance(
        mut self,
        history: &History,
        node: Uid,
        matched: &BTreeSet<Uid>,
        also_lost: &BTreeSet<Uid>,
    ) -> Self {
        self.awaited.clear();
        self.recovered.retain(|keyspace, _| history.head().keyspace_by_id(*keyspace).is_some());
        let bits = history.partition_bits();
        for &keyspace in history.head().keyspaces().keys() {
            let recovered = self.recovered.entry(keyspace).or_default();
            for partition in history.partitions_of(node, keyspace) {
                let configs = history.partition_configs(keyspace, partition);
                let ours = configs.iter().filter(|it| !it.is_retired && it.members.contains(&node));
                let sources = ours.clone().flat_map(|config| {
                    let own = config.group_of(node).filter(|group| {
                        let complete = group
                            .surviving_members()
                            .filter(|it| *it != node && !also_lost.contains(it));
                        complete.count() >= group.full_sync_quorum()
                    });
                    let groups = config
                        .groups()
                        .filter(move |it| own.is_none_or(|own| own.region == it.region));
                    groups.flat_map(|group| group.surviving_members())
                });
                let awaited =
                    Vec::from_iter(sources.filter(|uid| *uid != node && !matched.contains(uid)));
                if awaited.is_empty() {
                    recovered.insert(bits, partition);
                    self.may_lack_writes |= ours
                        .filter(|config| config.is_readable)
                        .any(|config| !has_intact_sources(config, node, also_lost));
                } else if !recovered.contains(bits, partition) {
                    self.awaited.extend(awaited);
                }
            }
        }
        self.recovered.retain(|_, partitions| !partitions.is_empty());
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::layout::{Change, ConflictPolicy, Keyspace, Layout, Member, Mode};

    fn is_caught_up(
        history: &History,
        node: Uid,
        matched: &BTreeSet<Uid>,
        also_lost: &BTreeSet<Uid>,
    ) -> bool {
        Recovery::default().advance(history, node, matched, also_lost).awaited.is_empty()
    }

    fn make_member(i: u128) -> Member {
        Member {
            uid: Uid(i),
            name: format!("n{i}"),
            address: format!("127.0.0.1:{i}"),
            zone: "z".into(),
            weight: 1,
            region: Default::default(),
        }
    }

    fn make_history(members: u128, n: u8, w: u8) -> History {
        let keyspace = Keyspace {
            name: "default".into(),
            n,
            r: n,
            w,
            mode: Mode::Strict,
            compression: None,
            conflicts: ConflictPolicy::Siblings,
            group_by: None,
            ttl_ms: 0,
            ttl_max_ms: 0,
            quota: Default::default(),
            value_bytes_max: 1024,
            stamp: 1,
            generation: 0,
            original_name: None,
            n_origin: Default::default(),
            is_global: Default::default(),
            regions: Default::default(),
        };
        let members = (1..=members).map(make_member).collect();
        History::new(Layout::genesis("test", members, keyspace).unwrap())
    }

    fn is_node_1_caught_up(layout: &History, matched: &[u128]) -> bool {
        is_caught_up(
            layout,
            Uid(1),
            &matched.iter().map(|uid| Uid(*uid)).collect(),
            &BTreeSet::new(),
        )
    }

    #[test]
    fn other_regions_are_needed_if_a_write_quorum_of_the_own_region_lost_data() {
        let (single, us) = (make_history(3, 3, 2), crate::placement::region::RegionId::new("us"));
        let mut keyspace = single.head().keyspace("default").unwrap().clone();
        keyspace.set_regions(vec![(Default::default(), 3), (us.clone(), 1)], false);
        let members = (1..=3).map(make_member).chain([Member { region: us, ..make_member(4) }]);
        let history = History::new(Layout::genesis("test", members.collect(), keyspace).unwrap());
        let set = |uids: &[u128]| BTreeSet::from_iter(uids.iter().copied().map(Uid));
        assert!(is_caught_up(&history, Uid(1), &set(&[2, 3]), &set(&[4])));
        assert!(!is_caught_up(&history, Uid(1), &set(&[2, 3]), &set(&[2])));
        assert!(is_caught_up(&history, Uid(1), &set(&[2, 3, 4]), &set(&[2])));
        assert!(!is_caught_up(&history, Uid(4), &set(&[]), &set(&[])));
    }

    #[test]
    fn node_is_caught_up_after_syncing_with_all_other_replicas() {
        for w in 1..=3 {
            let layout = make_history(3, 3, w);
            assert!(
                !is_node_1_caught_up(&layout, &[])
                    && !is_node_1_caught_up(&layout, &[2])
                    && !is_node_1_caught_up(&layout, &[3])
            );
            assert!(is_node_1_caught_up(&layout, &[2, 3]));
        }
        assert!(
            !is_node_1_caught_up(&make_history(5, 5, 3), &[2, 3, 5])
                && is_node_1_caught_up(&make_history(5, 5, 3), &[2, 3, 4, 5])
        );
        assert!(is_node_1_caught_up(&make_history(3, 1, 1), &[]), "no other node has a copy");
    }

    #[test]
    fn every_partition_of_the_node_must_be_in_sync() {
        let layout = make_history(6, 3, 2);
        assert!(
            !is_node_1_caught_up(&layout, &[2, 3, 4, 5]),
            "some partition should be shared with node 6"
        );
        assert!(is_node_1_caught_up(&layout, &[2, 3, 4, 5, 6]));
    }

    #[test]
    fn only_the_partitions_of_an_absent_replica_wait_for_it() {
        let (history, none) = (make_history(6, 3, 2), BTreeSet::new());
        let keyspace = history.head().keyspace("default").unwrap().id();
        let recovery =
            Recovery::default().advance(&history, Uid(1), &(2..=5).map(Uid).collect(), &none);
        assert_eq!(recovery.awaited, [Uid(6)].into());
        for partition in 0..256 {
            let [own, absent] =
                [1, 6].map(|uid| history.is_replica_of(Uid(uid), keyspace, partition));
            assert_eq!(recovery.contains(keyspace, Token::range(partition, 8).1), own && !absent);
        }
        // A new layout invalidates the rounds, but not the partitions that they have recovered.
        assert_eq!(
            recovery.clone().advance(&history, Uid(1), &none, &none).recovered,
            recovery.recovered
        );
    }

    #[test]
    fn writes_may_be_missing_if_a_write_quorum_has_lost_data_or_is_dead() {
        let matched = BTreeSet::from_iter((2..=5).map(Uid));
        let recover = |n: u8, w: u8, dead: &[u128], also_lost: &[u128]| {
            let mut history = make_history(n.into(), n, w);
            for &uid in dead {
                let changes = [
                    Change::Add(make_member(10 + uid)),
                    Change::Remove { uid: Uid(uid), lost: true },
                ];
                let next = history.head().with_changes(&changes, Vec::new(), None).unwrap();
                history = history.with_child(next).unwrap();
            }
            let matched = matched.iter().copied().chain(dead.iter().map(|uid| Uid(10 + uid)));
            let also_lost = also_lost.iter().copied().map(Uid).collect();
            Recovery::default().advance(&history, Uid(1), &matched.collect(), &also_lost)
        };

        assert!(!recover(3, 2, &[], &[]).may_lack_writes);
        assert!(recover(1, 1, &[], &[]).may_lack_writes);
        assert!(recover(3, 2, &[], &[2]).may_lack_writes);
        assert!(recover(3, 2, &[2], &[]).may_lack_writes);
        assert!(!recover(3, 3, &[2], &[]).may_lack_writes);
        assert!(!recover(5, 3, &[2], &[]).may_lack_writes);
        assert!(recover(5, 3, &[2], &[3]).may_lack_writes);

        let (settled, none) = (make_history(3, 3, 2), BTreeSet::new());
        assert!(
            recover(3, 2, &[2], &[]).advance(&settled, Uid(1), &matched, &none).may_lack_writes
        );
    }

    #[test]
    fn catch_up_during_rebalancing_requires_old_replicas_unless_they_are_lost() {
        let first = make_history(3, 3, 1);
        let add = |history: &History, change| {
            history
                .with_child(history.head().with_changes(&[change], Vec::new(), None).unwrap())
                .unwrap()
        };
        let next = add(&first, Change::Add(make_member(4)));
        assert!(
            !is_node_1_caught_up(&next, &[2, 4])
                && !is_node_1_caught_up(&next, &[2, 3])
                && is_node_1_caught_up(&next, &[2, 3, 4])
        );
        let dead = add(&next, Change::Remove { uid: Uid(3), lost: true });
        assert!(is_node_1_caught_up(&dead, &[2, 4]));
        let ours =
            next.shared_partitions(next.head().keyspace("default").unwrap().id(), Uid(1), Uid(3));
        assert_eq!(ours.len(), 256, "a partition should stay shared until its transfer completes");
    }
}
