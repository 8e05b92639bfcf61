//! The preference list of a key: its primary replicas, followed by its fallbacks.

use crate::id::{KeyspaceId, LayoutId, Uid};
use crate::placement::history::{History, ReplicaConfig};
use crate::placement::layout::Layout;
use proto_base::token::Token;

/// A replica set, and the number of its members that must acknowledge a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WriteSet {
    /// The replicas in the set.
    pub members: Vec<Uid>,
    /// The number of acknowledgements required, W.
    pub needed: u8,
}

/// The maximum number of fallback nodes for a key. A write needs at most one fallback per replica,
/// and the maximum replication factor is 7. A limit of 16 is therefore enough even if all primaries
/// and 9 fallbacks are down. If more nodes are down, the write fails instead of trying every node
/// in a mostly unavailable cluster. The limit also bounds the memory that a request allocates.
pub const FALLBACKS_MAX: usize = 16;

/// The nodes responsible for a key, in order of preference.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PreferenceList {
    /// The primary replicas, in preference order. The first primary coordinates writes as long as
    /// it is up.
    pub primaries: Vec<Uid>,
    /// The nodes that accept writes on behalf of unavailable primaries. The list has at most
    /// [`FALLBACKS_MAX`] entries.
    pub fallbacks: Vec<Uid>,
}

/// Builds the preference list of `token` for replication factor `n`. Some keyspace in `layout` must
/// use that replication factor.
///
/// Fallbacks are the non-primary members, ordered by their first appearance in the subsequent
/// partitions, as in Dynamo's ring walk (SOSP '07, section 4.6). Adjacent partitions get different
/// orders, so the hints for a failed node are spread over many nodes. Members that store no
/// partitions come last, ordered by UID.
pub fn build_preference_list(layout: &Layout, n: u8, token: Token) -> PreferenceList {
    let primaries = find_primary_slots(layout, n, token);
    let fallbacks = find_fallback_slots(layout, n, layout.partition_of(token), &primaries);
    PreferenceList {
        primaries: slots_to_uids(layout, &primaries),
        fallbacks: slots_to_uids(layout, &fallbacks),
    }
}

/// Returns the primary replicas of `token` in preference order, without computing the fallbacks.
/// See [`build_preference_list`].
///
/// The preference order is the partition's row in the partition table, rotated by the low bits of
/// the token. Each replica therefore coordinates an equal share of the partition's keys, and the
/// planner does not need to assign or balance a coordinator role.
pub fn find_primaries(layout: &Layout, n: u8, token: Token) -> Vec<Uid> {
    slots_to_uids(layout, &find_primary_slots(layout, n, token))
}

/// The replica sets that serve requests for a key. A key normally has one replica set, but may have
/// several during rebalancing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaSets {
    /// The ID of the layout that introduced the replica set used for reads.
    pub read_layout: LayoutId,
    /// The replicas to read from, in preference order. The list excludes replicas that are marked
    /// as lost or have stopped serving reads for this replica set.
    pub read: Vec<Uid>,
    /// The replicas in `read` that have not yet received the data written to the key's previous
    /// replica sets.
    pub unsynced: Vec<Uid>,
    /// The number of responses that a read waits for.
    pub r: u8,
    /// The write quorum of the replica set used for reads.
    pub w: u8,
    /// All replica sets that a write must reach. The set used for reads comes first.
    pub write: Vec<WriteSet>,
    /// The ID of the layout that introduced each replica set in `write`. Empty if no layout
    /// transition is in progress.
    pub origins: Vec<LayoutId>,
    /// The members of all of the key's replica sets. The members of the set used for reads come
    /// first.
    pub primaries: Vec<Uid>,
}

impl ReplicaSets {
    /// Returns the replicas that a strict read with quorum `needed` may query.
    ///
    /// Unsynced replicas are included in two cases: if `needed` exceeds the number of unsynced
    /// replicas, so that every quorum also contains a synced replica, or if there are too few
    /// synced replicas to form a quorum. Otherwise, only synced replicas are returned.
    pub fn strict_read_candidates(&self, needed: u8) -> Vec<Uid> {
        let (needed, unsynced) = (usize::from(needed), self.unsynced.len());
        let all_may = needed > unsynced || needed + unsynced > self.read.len();
        let may = |uid: &Uid| all_may || !self.unsynced.contains(uid);
        self.read.iter().copied().filter(may).collect()
    }
}

/// Computes the replica sets for a key, or returns `None` if no active layout contains the
/// keyspace. `w` overrides the keyspace's write quorum.
///
/// Reads use the newest readable replica set that can still form a read quorum, because older sets
/// are about to stop serving reads.
pub fn compute_replica_sets(
    history: &History,
    keyspace: KeyspaceId,
    token: Token,
    w: Option<u8>,
) -> Option<ReplicaSets> {
    let configs = history.configs(keyspace, token);
    let readable =
        || configs.iter().rev().filter(|config| config.is_readable && !config.is_retired);
    let has_enough = |config: &&ReplicaConfig| config.readable_members().count() >= config.r.into();
    let read = readable().find(has_enough).or_else(|| readable().next()).or(configs.last())?;
    let mut order = read.members.clone();
    let rotation = (token.0 as u64 % order.len() as u64) as usize;
    order.rotate_left(rotation);
    let open = configs.iter().filter(|config| !config.is_retired && config.origin != read.origin);
    let mut primaries = order.clone();
    let (mut write, mut sets) = (Vec::with_capacity(1), Vec::new());
    for config in std::iter::once(read).chain(open) {
        let members = config.members.iter().copied().filter(|uid| !config.lost.contains(uid));
        let members: Vec<Uid> = members.collect();
        primaries.extend(members.iter().filter(|uid| !primaries.contains(uid)).collect::<Vec<_>>());
        write.push(WriteSet { members, needed: config.write_quorum(w.unwrap_or(config.w)) });
        if !history.is_settled() {
            sets.push(config.origin);
        }
    }
    primaries.retain(|uid| !read.lost.contains(uid));
    order.retain(|uid| !read.closed.contains(uid) && !read.lost.contains(uid));
    let live_count = (read.members.len() - read.lost.len()) as u8;
    let (r, w) = (read.r.min(live_count), write[0].needed);
    let unsynced = order.iter().copied().filter(|uid| !read.has_complete_copy(*uid)).collect();
    Some(ReplicaSets {
        read_layout: read.origin,
        read: order,
        unsynced,
        r,
        w,
        write,
        origins: sets,
        primaries,
    })
}

/// Returns up to [`FALLBACKS_MAX`] fallbacks for a key with the given primaries, in preference
/// order. The list is empty if `layout` does not contain the keyspace. The keyspace's replication
/// factor is taken from `layout`, and may have changed since the request started.
pub fn find_fallbacks(
    layout: &Layout,
    keyspace: KeyspaceId,
    token: Token,
    primaries: &[Uid],
) -> Vec<Uid> {
    let Some(n) = layout.keyspace_by_id(keyspace).map(|keyspace| keyspace.n) else {
        return Vec::new();
    };
    let primaries: Vec<u16> = primaries.iter().filter_map(|uid| layout.slot(*uid)).collect();
    slots_to_uids(layout, &find_fallback_slots(layout, n, layout.partition_of(token), &primaries))
}

fn find_primary_slots(layout: &Layout, n: u8, token: Token) -> Vec<u16> {
    let mut primaries = layout.row(n, layout.partition_of(token)).to_vec();
    primaries.rotate_left((token.0 as u64 % u64::from(n)) as usize);
    primaries
}

fn slots_to_uids(layout: &Layout, slots: &[u16]) -> Vec<Uid> {
    slots.iter().map(|&slot| layout.members()[usize::from(slot)].uid).collect()
}

fn find_fallback_slots(layout: &Layout, n: u8, partition: u32, primaries: &[u16]) -> Vec<u16> {
    let others = layout.members().len().saturating_sub(primaries.len());
    let limit = others.min(FALLBACKS_MAX);
    let q = layout.partitions();
    let walked = (1..q).flat_map(|step| layout.row(n, (partition + step) % q).iter().copied());
    let rest = 0..layout.members().len() as u16;
    let mut found = Vec::with_capacity(limit);
    for slot in walked.chain(rest) {
        // Check this first, so that no rows are scanned if every member is a primary.
        if found.len() == limit {
            break;
        }
        if !primaries.contains(&slot) && !found.contains(&slot) {
            found.push(slot);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::layout::Keyspace;
    use crate::placement::layout::samples::sample_layout;
    use proptest::prelude::*;
    use std::collections::{BTreeMap, BTreeSet};

    #[test]
    fn three_node_cluster_has_three_primaries_and_no_fallbacks() {
        let layout = sample_layout(&[1, 1, 1], 1);
        let list = build_preference_list(&layout, 3, Token::of(b"user:42"));
        let all: Vec<Uid> = layout.members().iter().map(|member| member.uid).collect();
        let primaries: BTreeSet<Uid> = list.primaries.iter().copied().collect();
        assert!(primaries.iter().eq(&all));
        assert_eq!(list.fallbacks, []);
    }

    #[test]
    fn coordinator_load_is_proportional_to_replica_load() {
        let layout = sample_layout(&[1, 2, 3, 4, 5, 6, 7, 8], 3);
        let keys: u64 = 100_000;
        let mut first: BTreeMap<Uid, u64> = BTreeMap::new();
        for key in 0..keys {
            let list = build_preference_list(&layout, 3, Token::of(&key.to_be_bytes()));
            *first.entry(list.primaries[0]).or_default() += 1;
        }
        let replicas = 3 << layout.partition_bits();
        for (member, copies) in layout.members().iter().zip(layout.copies_by_slot(3)) {
            let expected = keys * u64::from(copies) / replicas;
            let off = first[&member.uid].abs_diff(expected);
            // Random variation in the keys alone shifts the lightest node's count by one or two
            // percent.
            assert!(off * 100 <= expected * 5, "{}: {off} of {expected}", member.name);
        }
    }

    #[test]
    fn member_without_partitions_is_the_last_fallback() {
        let layout = sample_layout(&[1_000_000, 1_000_000, 1_000_000, 1_000_000, 1], 1);
        let idle = layout.member_named("n4").unwrap().uid;
        assert_eq!(layout.copies_by_slot(3)[usize::from(layout.slot(idle).unwrap())], 0);
        let list = build_preference_list(&layout, 3, Token::of(b"k"));
        assert_eq!((list.fallbacks.len(), list.fallbacks[1]), (2, idle));
    }

    #[test]
    fn fallbacks_come_from_the_newest_layout() {
        use crate::placement::layout::{Change, DEFAULT_KEYSPACE};
        let before = sample_layout(&[1; 8], 1);
        let default = before.keyspace(DEFAULT_KEYSPACE).unwrap().clone();
        let (id, token) = (default.id(), Token::of(b"k"));
        // A write started when N was 3, and its coordinator has since learned that N is 5.
        let change = Change::SetKeyspace(Keyspace { n: 5, r: 3, w: 3, ..default });
        let after = before.with_changes(&[change], Vec::new(), None).unwrap();
        assert!(!after.tables().contains_key(&3));
        let history = History::new(before).with_child(after).unwrap();
        let primaries = compute_replica_sets(&history, id, token, None).unwrap().primaries;
        let others = find_fallbacks(history.head(), id, token, &primaries);
        assert_eq!(others.len(), 8 - primaries.len());
        assert!(others.iter().all(|uid| !primaries.contains(uid)));
        let gone = history.head().with_changes(&[Change::DropKeyspace(id)], Vec::new(), None);
        assert!(gone.is_err(), "the default keyspace should not be droppable");
        assert_eq!(find_fallbacks(history.head(), KeyspaceId(7), token, &primaries), []);
    }

    #[test]
    fn read_with_small_r_queries_only_synced_replicas() {
        let uids = |all: &[u128]| all.iter().copied().map(Uid).collect::<Vec<Uid>>();
        let make_sets = |unsynced: &[u128]| ReplicaSets {
            read_layout: LayoutId(1),
            read: uids(&[1, 2, 3]),
            unsynced: uids(unsynced),
            r: 2,
            w: 2,
            write: Vec::new(),
            origins: Vec::new(),
            primaries: uids(&[1, 2, 3]),
        };
        assert_eq!(make_sets(&[]).strict_read_candidates(1), uids(&[1, 2, 3]));
        // Two replicas are synced and made the set readable, so any two of the three include one of
        // them.
        assert_eq!(make_sets(&[2]).strict_read_candidates(2), uids(&[1, 2, 3]));
        assert_eq!(make_sets(&[2]).strict_read_candidates(1), uids(&[1, 3]));
        assert_eq!(
            make_sets(&[1, 2]).strict_read_candidates(2),
            uids(&[1, 2, 3]),
            "too few replicas are synced to exclude the others"
        );
    }

    #[test]
    fn fallbacks_come_from_subsequent_partitions_and_are_capped() {
        let layout = sample_layout(&[1; 40], 5);
        let list = build_preference_list(&layout, 3, Token(0));
        assert_eq!(list.fallbacks.len(), FALLBACKS_MAX);
        let mut met = layout.replicas(3, 1).map(|member| member.uid);
        let next = met.find(|uid| !list.primaries.contains(uid));
        assert!(next.is_none_or(|next| next == list.fallbacks[0]));
    }

    #[test]
    fn hints_for_one_node_are_spread_over_all_others() {
        let layout = sample_layout(&[1; 12], 3);
        let down = layout.members()[0].uid;
        let mut first_fallbacks = BTreeSet::new();
        for partition in 0..layout.partitions() {
            let (token, _) = Token::range(partition, layout.partition_bits());
            let list = build_preference_list(&layout, 3, token);
            if list.primaries.contains(&down) {
                first_fallbacks.insert(list.fallbacks[0]);
            }
        }
        assert_eq!(first_fallbacks.len(), 11);
    }

    proptest! {
        #[test]
        fn primaries_match_the_row_and_fallbacks_are_disjoint(
            weights in prop::collection::vec(1u32..=8, 3..=30),
            zones in 1usize..=5,
            token: u128,
        ) {
            let layout = sample_layout(&weights, zones);
            let list = build_preference_list(&layout, 3, Token(token));
            let partition = layout.partition_of(Token(token));
            let row: BTreeSet<Uid> = layout.replicas(3, partition).map(|m| m.uid).collect();
            let primaries: BTreeSet<Uid> = list.primaries.iter().copied().collect();
            prop_assert_eq!(list.primaries.len(), 3);
            prop_assert_eq!(&primaries, &row);
            let fallbacks: BTreeSet<Uid> = list.fallbacks.iter().copied().collect();
            prop_assert_eq!(fallbacks.len(), list.fallbacks.len());
            prop_assert_eq!(fallbacks.len(), FALLBACKS_MAX.min(weights.len() - 3));
            prop_assert!(fallbacks.is_disjoint(&primaries));
            prop_assert_eq!(list, build_preference_list(&layout.clone(), 3, Token(token)));
        }
    }
}
