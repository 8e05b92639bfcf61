//! The preference list of a key: its primary replicas, followed by its fallbacks.

use crate::id::{KeyspaceId, LayoutId, Uid};
use crate::placement::history::{History, QuorumGroup, ReplicaConfig};
use crate::placement::holders::{find_holder_slots, slots_to_uids};
use crate::placement::layout::Layout;
use crate::placement::region::{Consistency, RegionId, TableKey};
use proto_base::token::Token;

pub use crate::placement::layout::FALLBACKS_MAX;

/// A replica set, and the number of its members that must acknowledge a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WriteSet {
    /// The replicas in the set.
    pub members: Vec<Uid>,
    /// The number of acknowledgements required, W.
    pub needed: u8,
}

/// The nodes responsible for a key, in order of preference.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PreferenceList {
    /// The primary replicas, in preference order. The first primary coordinates writes as long as
    /// it is up.
    pub primaries: Vec<Uid>,
    /// The nodes that accept writes on behalf of unavailable primaries. The list has at most
    /// [`FALLBACKS_MAX`] entries per region.
    pub fallbacks: Vec<Uid>,
}

/// Builds the preference list of `token` in `table`, which some keyspace in `layout` must use.
///
/// Fallbacks are the other members in the primaries' regions, ordered by their first appearance in
/// the subsequent partitions, as in Dynamo's ring walk (SOSP '07, section 4.6). Adjacent partitions
/// get different orders, so the hints for a failed node are spread over many nodes. Members that
/// store no partitions come last, ordered by UID.
pub fn build_preference_list(layout: &Layout, table: &TableKey, token: Token) -> PreferenceList {
    let primaries = find_primary_slots(layout, table, token);
    let fallbacks = find_fallback_slots(layout, table, layout.partition_of(token), &primaries);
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
pub fn find_primaries(layout: &Layout, table: &TableKey, token: Token) -> Vec<Uid> {
    slots_to_uids(layout, &find_primary_slots(layout, table, token))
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
    /// The sets in `write` that span all regions, repeated for each member that was removed as dead.
    pub vacancies: Vec<WriteSet>,
    /// The number of active replica configurations.
    pub configs: usize,
    /// The read quorum of each region, if a read needs several. `r` is then their sum.
    pub read_by_region: Vec<WriteSet>,
    /// The replicas in regions that the request does not wait for. They are not in `primaries`.
    pub remote: Vec<Uid>,
    /// The region of each replica. Empty if all replicas are in the default region.
    pub regions: Vec<(Uid, RegionId)>,
}

impl ReplicaSets {
    /// Returns sets without any replicas.
    pub fn empty(read_layout: LayoutId) -> Self {
        let (read, unsynced, write, origins, primaries, read_by_region, remote, regions) =
            Default::default();
        Self {
            read_layout,
            read,
            unsynced,
            r: 0,
            w: 0,
            write,
            origins,
            primaries,
            vacancies: Vec::new(),
            configs: 0,
            read_by_region,
            remote,
            regions,
        }
    }

    /// Returns the region of a replica.
    pub fn region_of(&self, uid: Uid) -> &RegionId {
        static DEFAULT: RegionId = RegionId::DEFAULT;
        self.regions.iter().find(|(it, _)| *it == uid).map_or(&DEFAULT, |(_, region)| region)
    }

    /// Returns whether any primary replica is in `region`.
    pub fn has_primary_in(&self, region: &RegionId) -> bool {
        self.primaries.iter().any(|uid| self.region_of(*uid) == region)
    }

    /// Returns the read quorum of each region, with `r` overriding the default. The result is empty
    /// unless a read needs several regions.
    pub fn regional_read_quorums(&self, r: Option<u8>) -> Vec<WriteSet> {
        let sets = self.read_by_region.iter().zip(&self.write);
        let with_r = |(read, write): (&WriteSet, &WriteSet)| WriteSet {
            members: read.members.clone(),
            needed: r.unwrap_or(read.needed).min(write.members.len() as u8),
        };
        sets.map(with_r).collect()
    }

    /// Returns the replicas that a strict read with quorum `needed` may query.
    ///
    /// Unsynced replicas are included in two cases: if `needed` exceeds the number of unsynced
    /// replicas, so that every quorum also contains a synced replica, or if there are too few
    /// synced replicas to form a quorum. Otherwise, only synced replicas are returned.
    pub fn strict_read_candidates(&self, needed: u8) -> Vec<Uid> {
        let replicas = &self.read;
        let unsynced = replicas.iter().filter(|uid| self.unsynced.contains(uid)).count();
        let needed = usize::from(needed);
        let all_may = needed > unsynced || needed + unsynced > replicas.len();
        let may = |uid: &Uid| all_may || !self.unsynced.contains(uid);
        replicas.iter().copied().filter(may).collect()
    }
}

/// Computes the replica sets for a key in all regions. See [`compute_replica_sets_at`].
pub fn compute_replica_sets(
    history: &History,
    keyspace: KeyspaceId,
    token: Token,
    w: Option<u8>,
) -> Option<ReplicaSets> {
    compute_replica_sets_at(history, keyspace, token, w, &Consistency::Each)
}

/// Computes the replica sets for a request, or returns `None` if the keyspace is unknown or was
/// dropped. `w` overrides the keyspace's write quorum.
///
/// Reads use the newest readable replica set that can still form a read quorum, because older sets
/// are about to stop serving reads.
///
/// A local request uses only its own region's replicas in each config. If a config has none there,
/// because the region is being added or removed, the request uses all of that config's regions. A
/// read then sees the region's earlier writes, whichever config serves it. A request from a region
/// without replicas uses the keyspace's first region, or all regions while the first one changes.
pub fn compute_replica_sets_at(
    history: &History,
    keyspace: KeyspaceId,
    token: Token,
    w: Option<u8>,
    consistency: &Consistency,
) -> Option<ReplicaSets> {
    if history.is_dropped(keyspace) {
        return None;
    }
    let provisional = history.provisional_quorums(keyspace);
    let w = w.or(provisional.map(|keyspace| keyspace.w));
    let configs = history.configs(keyspace, token);
    let active = || configs.iter().filter(|config| !config.is_retired);
    let home = match consistency {
        Consistency::Each => None,
        Consistency::Local(home) if active().any(|config| config.has_group(home)) => Some(home),
        Consistency::Local(_) => {
            let mut firsts = active().map(ReplicaConfig::first_region);
            let first = firsts.next().flatten();
            first.filter(|_| firsts.all(|other| other == first))
        }
    };
    let readable = || active().rev().filter(|config| config.is_readable);
    let has_enough = |config: &&ReplicaConfig| {
        select_groups(config, home).all(|it| it.readable_members().count() >= it.r().into())
    };
    let read = readable().find(has_enough).or_else(|| readable().next()).or(configs.last())?;
    let mut sets = ReplicaSets::empty(read.origin);
    let is_multi_region = select_groups(read, home).nth(1).is_some();
    for group in select_groups(read, home) {
        let (first, rotation) = (sets.read.len(), token.0 as u64 % group.members.len() as u64);
        let (before, after) = group.members.split_at(rotation as usize);
        for &uid in after.iter().chain(before).filter(|uid| !read.lost.contains(uid)) {
            sets.primaries.push(uid);
            sets.read.extend((!read.closed.contains(&uid)).then_some(uid));
        }
        let needed = group.cap_quorum(provisional.map_or(read.r, |keyspace| keyspace.r));
        sets.r += needed;
        if is_multi_region {
            sets.read_by_region.push(WriteSet { members: sets.read[first..].to_vec(), needed });
        }
    }
    sets.unsynced = sets.read.iter().copied().filter(|uid| !read.has_complete_copy(*uid)).collect();
    for config in std::iter::once(read).chain(active().filter(|it| it.origin != read.origin)) {
        sets.add_config(config, w, home);
        sets.origins.extend((!history.is_settled()).then_some(config.origin));
    }
    sets.w = sets.write[0].needed;
    sets.remote.retain(|uid| !sets.primaries.contains(uid));
    Some(sets)
}

/// Returns the group of region `home`, or all groups if `config` has no intact group there.
fn select_groups<'a>(
    config: &'a ReplicaConfig,
    home: Option<&'a RegionId>,
) -> impl Iterator<Item = QuorumGroup<'a>> {
    let home = home.filter(|_| config.groups().any(|it| it.region == home && it.is_intact()));
    config.groups().filter(move |group| home.is_none() || group.region == home)
}

impl ReplicaSets {
    /// Adds the write quorums and the replicas of one active config.
    fn add_config(&mut self, config: &ReplicaConfig, w: Option<u8>, home: Option<&RegionId>) {
        self.configs += 1;
        for group in select_groups(config, home) {
            let members: Vec<Uid> = group.surviving_members().collect();
            members.iter().for_each(|uid| push_new(&mut self.primaries, *uid));
            let set = WriteSet { members, needed: group.cap_quorum(w.unwrap_or(config.w)) };
            if group.region.is_none() {
                self.vacancies.extend(config.lost.iter().map(|_| set.clone()));
            }
            self.write.push(set);
        }
        if config.regions.is_empty() {
            return;
        }
        for (region, columns) in config.regions.columns(config.n()) {
            for &uid in config.members[columns].iter().filter(|uid| !config.lost.contains(uid)) {
                push_new(&mut self.remote, uid);
                push_new(&mut self.regions, (uid, region.clone()));
            }
        }
    }
}

fn push_new<T: PartialEq>(list: &mut Vec<T>, item: T) {
    if !list.contains(&item) {
        list.push(item);
    }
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
    let Some(table) = &layout.keyspace_by_id(keyspace).map(|keyspace| keyspace.table()) else {
        return Vec::new();
    };
    let primaries: Vec<u16> = primaries.iter().filter_map(|uid| layout.slot(*uid)).collect();
    slots_to_uids(
        layout,
        &find_fallback_slots(layout, table, layout.partition_of(token), &primaries),
    )
}

fn find_primary_slots(layout: &Layout, table: &TableKey, token: Token) -> Vec<u16> {
    let mut primaries = layout.row(table, layout.partition_of(token)).to_vec();
    for (_, columns) in table.columns() {
        let rotation = token.0 as u64 % columns.len() as u64;
        primaries[columns].rotate_left(rotation as usize);
    }
    primaries
}

fn find_fallback_slots(
    layout: &Layout,
    table: &TableKey,
    partition: u32,
    primaries: &[u16],
) -> Vec<u16> {
    let region = |slot: u16| &layout.members()[usize::from(slot)].region;
    let has_primary = |it: &RegionId| primaries.iter().any(|slot| region(*slot) == it);
    // A hint must stay in the region of its replica.
    let mut regions: Vec<&RegionId> = table.columns().map(|(region, _)| region).collect();
    if regions.len() > 1 {
        regions.retain(|it| has_primary(it));
    }
    let is_eligible = |slot: &u16| !primaries.contains(slot) && regions.contains(&region(*slot));
    if let Some(limit) = layout.fallbacks_max() {
        let holders = find_holder_slots(layout, table, partition, limit);
        return holders.into_iter().filter(is_eligible).collect();
    }
    let rest = 0..layout.members().len() as u16;
    let (limit, q) =
        (rest.clone().filter(is_eligible).take(FALLBACKS_MAX).count(), layout.partitions());
    let walked = (1..q).flat_map(|step| layout.row(table, (partition + step) % q).iter().copied());
    let mut found = Vec::with_capacity(limit);
    for slot in walked.chain(rest) {
        // Check this first, so that no rows are scanned if every member is a primary.
        if found.len() == limit {
            break;
        }
        if is_eligible(&slot) && !found.contains(&slot) {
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
        let list = build_preference_list(&layout, &TableKey::with_n(3), Token::of(b"user:42"));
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
            let list =
                build_preference_list(&layout, &TableKey::with_n(3), Token::of(&key.to_be_bytes()));
            *first.entry(list.primaries[0]).or_default() += 1;
        }
        let replicas = 3 << layout.partition_bits();
        for (member, copies) in
            layout.members().iter().zip(layout.copies_by_slot(&TableKey::with_n(3)))
        {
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
        assert_eq!(
            layout.copies_by_slot(&TableKey::with_n(3))[usize::from(layout.slot(idle).unwrap())],
            0
        );
        let list = build_preference_list(&layout, &TableKey::with_n(3), Token::of(b"k"));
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
        assert!(!after.tables().contains_key(&TableKey::with_n(3)));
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
            read: uids(&[1, 2, 3]),
            unsynced: uids(unsynced),
            r: 2,
            w: 2,
            write: Vec::new(),
            origins: Vec::new(),
            primaries: uids(&[1, 2, 3]),
            configs: 1,
            ..ReplicaSets::empty(LayoutId(1))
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
        let list = build_preference_list(&layout, &TableKey::with_n(3), Token(0));
        assert_eq!(list.fallbacks.len(), FALLBACKS_MAX);
        let mut met = layout.replicas(&TableKey::with_n(3), 1).map(|member| member.uid);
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
            let list = build_preference_list(&layout, &TableKey::with_n(3), token);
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
            let list = build_preference_list(&layout, &TableKey::with_n(3), Token(token));
            let partition = layout.partition_of(Token(token));
            let row: BTreeSet<Uid> = layout.replicas(&TableKey::with_n(3), partition).map(|m| m.uid).collect();
            let primaries: BTreeSet<Uid> = list.primaries.iter().copied().collect();
            prop_assert_eq!(list.primaries.len(), 3);
            prop_assert_eq!(&primaries, &row);
            let fallbacks: BTreeSet<Uid> = list.fallbacks.iter().copied().collect();
            prop_assert_eq!(fallbacks.len(), list.fallbacks.len());
            prop_assert_eq!(fallbacks.len(), FALLBACKS_MAX.min(weights.len() - 3));
            prop_assert!(fallbacks.is_disjoint(&primaries));
            prop_assert_eq!(list, build_preference_list(&layout.clone(), &TableKey::with_n(3), Token(token)));
        }
    }
}
