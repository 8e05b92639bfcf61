//! The preference list of a key: its primary replicas, followed by its fallbacks.

use crate::id::{KeyspaceId, LayoutId, Uid};
use crate::placement::history::{Config, History};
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

/// The maximum number of fallbacks for a key. A write needs at most one fallback for each of its N
/// replicas, so 16 tolerate the loss of all 7 primaries and 9 fallbacks. Beyond that, the write
/// fails instead of trying every node of a mostly unavailable cluster. The limit also bounds the
/// memory that a request allocates.
pub const FALLBACKS_MAX: usize = 16;

/// The nodes responsible for a key, in order of preference.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Preference {
    /// The primary replicas. The first one coordinates writes while it is up.
    pub homes: Vec<Uid>,
    /// The nodes that accept writes for primaries that are down; at most [`FALLBACKS_MAX`].
    pub fallbacks: Vec<Uid>,
}

/// Returns the preference list of `token` for replication factor `n`, which a keyspace of `layout`
/// must use.
///
/// Fallbacks are the non-primary members in the order in which they appear in the following rows,
/// as when Dynamo walks the ring (SOSP '07, section 4.6). Adjacent partitions get different orders,
/// so the hints for a failed node are spread over many nodes. Members that store no partitions come
/// last, ordered by UID.
pub fn preference(layout: &Layout, n: u8, token: Token) -> Preference {
    let homes = home_slots(layout, n, token);
    let fallbacks = fallbacks(layout, n, layout.partition_of(token), &homes);
    Preference { homes: uids(layout, &homes), fallbacks: uids(layout, &fallbacks) }
}

/// Returns only the primaries from [`preference_list`]. A request needs nothing else while they are
/// up.
///
/// The primaries are the row of the token's partition, rotated by token bits that do not select the
/// partition. All replicas of a partition therefore coordinate an equal share of its keys, without
/// a role that the table would have to store and the planner would have to balance.
pub fn homes(layout: &Layout, n: u8, token: Token) -> Vec<Uid> {
    uids(layout, &home_slots(layout, n, token))
}

/// The replica sets that serve a key's requests, both during rebalancing and outside it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Parties {
    /// The origin layout of the config that reads use.
    pub under: LayoutId,
    /// The replicas to read from, in preference order, excluding those that are lost or have closed
    /// the config.
    pub read: Vec<Uid>,
    /// The replicas in `read` that have not yet received the writes made under earlier configs.
    pub lacking: Vec<Uid>,
    /// The number of responses that a read waits for.
    pub r: u8,
    /// The number of acknowledgements that a write needs in the set that is read.
    pub w: u8,
    /// Every replica set that a write must reach, starting with the set that is read.
    pub write: Vec<WriteSet>,
    /// The origin layouts of the sets in `write`; empty if no transition is in progress.
    pub sets: Vec<LayoutId>,
    /// The replicas of all sets, starting with those of the set that is read.
    pub homes: Vec<Uid>,
}

impl Parties {
    /// Returns the replicas that a strict read may query if it waits for `needed` responses. An
    /// unsynced replica may respond as long as every quorum also includes a synced one. If a
    /// request's own R is too small to guarantee that, only synced replicas are queried.
    pub fn readers(&self, needed: u8) -> Vec<Uid> {
        let (needed, lacking) = (usize::from(needed), self.lacking.len());
        let all_may = needed > lacking || needed + lacking > self.read.len();
        let may = |uid: &Uid| all_may || !self.lacking.contains(uid);
        self.read.iter().copied().filter(may).collect()
    }
}

/// Returns the replica sets for a key, or `None` if no active layout has the keyspace. `w`
/// overrides the keyspace's write quorum.
///
/// Reads use the newest readable config that has enough replicas still serving it, because older
/// configs are about to be closed.
pub fn parties(
    history: &History,
    keyspace: KeyspaceId,
    token: Token,
    w: Option<u8>,
) -> Option<Parties> {
    let configs = history.configs(keyspace, token);
    let readable = || configs.iter().rev().filter(|config| config.flipped && !config.certified);
    let has_enough = |config: &&Config| config.readable().count() >= config.r.into();
    let read = readable().find(has_enough).or_else(|| readable().next()).or(configs.last())?;
    let mut order = read.members.clone();
    let turn = (token.0 as u64 % order.len() as u64) as usize;
    order.rotate_left(turn);
    let open = configs.iter().filter(|config| !config.certified && config.origin != read.origin);
    let mut homes = order.clone();
    let (mut write, mut sets) = (Vec::with_capacity(1), Vec::new());
    for config in std::iter::once(read).chain(open) {
        let members = config.members.iter().copied().filter(|uid| !config.lost.contains(uid));
        let members: Vec<Uid> = members.collect();
        homes.extend(members.iter().filter(|uid| !homes.contains(uid)).collect::<Vec<_>>());
        write.push(WriteSet { members, needed: config.write_quorum(w.unwrap_or(config.w)) });
        if !history.is_settled() {
            sets.push(config.origin);
        }
    }
    homes.retain(|uid| !read.lost.contains(uid));
    order.retain(|uid| !read.closed.contains(uid) && !read.lost.contains(uid));
    let there = (read.members.len() - read.lost.len()) as u8;
    let (r, w) = (read.r.min(there), write[0].needed);
    let lacking = order.iter().copied().filter(|uid| !read.has_all(*uid)).collect();
    Some(Parties { under: read.origin, read: order, lacking, r, w, write, sets, homes })
}

/// Returns up to [`FALLBACKS_MAX`] fallbacks for these primaries, in order. The list is empty if
/// the layout does not have the keyspace. The table is chosen by the keyspace's N in `layout`,
/// which may differ from its N when the request started.
pub fn stand_ins(layout: &Layout, keyspace: KeyspaceId, token: Token, homes: &[Uid]) -> Vec<Uid> {
    let Some(n) = layout.keyspace_by_id(keyspace).map(|keyspace| keyspace.n) else {
        return Vec::new();
    };
    let homes: Vec<u16> = homes.iter().filter_map(|uid| layout.slot(*uid)).collect();
    uids(layout, &fallbacks(layout, n, layout.partition_of(token), &homes))
}

fn home_slots(layout: &Layout, n: u8, token: Token) -> Vec<u16> {
    let mut homes = layout.row(n, layout.partition_of(token)).to_vec();
    homes.rotate_left((token.0 as u64 % u64::from(n)) as usize);
    homes
}

fn uids(layout: &Layout, slots: &[u16]) -> Vec<Uid> {
    slots.iter().map(|&slot| layout.members()[usize::from(slot)].uid).collect()
}

fn fallbacks(layout: &Layout, n: u8, partition: u32, homes: &[u16]) -> Vec<u16> {
    let others = layout.members().len().saturating_sub(homes.len());
    let wanted = others.min(FALLBACKS_MAX);
    let q = layout.partitions();
    let walked = (1..q).flat_map(|step| layout.row(n, (partition + step) % q).iter().copied());
    let rest = 0..layout.members().len() as u16;
    let mut found = Vec::with_capacity(wanted);
    for slot in walked.chain(rest) {
        // Check this first, so that no rows are scanned if every member is a primary.
        if found.len() == wanted {
            break;
        }
        if !homes.contains(&slot) && !found.contains(&slot) {
            found.push(slot);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::layout::Keyspace;
    use crate::placement::layout::samples::layout;
    use proptest::prelude::*;
    use std::collections::{BTreeMap, BTreeSet};

    #[test]
    fn three_nodes_are_all_homes_and_nobody_is_left_to_fall_back_to() {
        let layout = layout(&[1, 1, 1], 1);
        let list = preference(&layout, 3, Token::of(b"user:42"));
        let all: Vec<Uid> = layout.members().iter().map(|member| member.uid).collect();
        let homes: BTreeSet<Uid> = list.homes.iter().copied().collect();
        assert!(homes.iter().eq(&all));
        assert_eq!(list.fallbacks, []);
    }

    #[test]
    fn the_first_place_follows_the_load_of_replicas() {
        let layout = layout(&[1, 2, 3, 4, 5, 6, 7, 8], 3);
        let keys: u64 = 100_000;
        let mut first: BTreeMap<Uid, u64> = BTreeMap::new();
        for key in 0..keys {
            let list = preference(&layout, 3, Token::of(&key.to_be_bytes()));
            *first.entry(list.homes[0]).or_default() += 1;
        }
        let replicas = 3 << layout.partition_bits();
        for (member, copies) in layout.members().iter().zip(layout.copies(3)) {
            let expected = keys * u64::from(copies) / replicas;
            let off = first[&member.uid].abs_diff(expected);
            // Random variation in the keys alone shifts the lightest node's count by one or two
            // percent.
            assert!(off * 100 <= expected * 5, "{}: {off} of {expected}", member.name);
        }
    }

    #[test]
    fn a_member_that_holds_nothing_still_falls_back_last() {
        let layout = layout(&[1_000_000, 1_000_000, 1_000_000, 1_000_000, 1], 1);
        let idle = layout.member_named("n4").unwrap().uid;
        assert_eq!(layout.copies(3)[usize::from(layout.slot(idle).unwrap())], 0);
        let list = preference(&layout, 3, Token::of(b"k"));
        assert_eq!((list.fallbacks.len(), list.fallbacks[1]), (2, idle));
    }

    #[test]
    fn who_stands_in_is_for_the_newest_layout_to_say() {
        use crate::placement::layout::{Change, DEFAULT_KEYSPACE};
        let before = layout(&[1; 8], 1);
        let default = before.keyspace(DEFAULT_KEYSPACE).unwrap().clone();
        let (id, token) = (default.id(), Token::of(b"k"));
        // A write started when N was 3, and its coordinator has since learned that N is 5.
        let change = Change::SetKeyspace(Keyspace { n: 5, r: 3, w: 3, ..default });
        let after = before.changed(&[change], Vec::new(), None).unwrap();
        assert!(!after.tables().contains_key(&3));
        let history = History::new(before).with_child(after).unwrap();
        let homes = parties(&history, id, token, None).unwrap().homes;
        let others = stand_ins(history.head(), id, token, &homes);
        assert_eq!(others.len(), 8 - homes.len());
        assert!(others.iter().all(|uid| !homes.contains(uid)));
        let gone = history.head().changed(&[Change::DropKeyspace(id)], Vec::new(), None);
        assert!(gone.is_err(), "the default keyspace should not be droppable");
        assert_eq!(stand_ins(history.head(), KeyspaceId(7), token, &homes), []);
    }

    #[test]
    fn a_read_of_so_few_that_none_need_have_it_asks_those_that_do() {
        let uids = |all: &[u128]| all.iter().copied().map(Uid).collect::<Vec<Uid>>();
        let parties = |lacking: &[u128]| Parties {
            under: LayoutId(1),
            read: uids(&[1, 2, 3]),
            lacking: uids(lacking),
            r: 2,
            w: 2,
            write: Vec::new(),
            sets: Vec::new(),
            homes: uids(&[1, 2, 3]),
        };
        assert_eq!(parties(&[]).readers(1), uids(&[1, 2, 3]));
        // Two replicas are synced and made the set readable, so any two of the three include one of
        // them.
        assert_eq!(parties(&[2]).readers(2), uids(&[1, 2, 3]));
        assert_eq!(parties(&[2]).readers(1), uids(&[1, 3]));
        assert_eq!(parties(&[1, 2]).readers(2), uids(&[1, 2, 3]), "too few replicas are synced to exclude the others");
    }

    #[test]
    fn fallbacks_follow_the_next_rows_and_stop_at_the_bound() {
        let layout = layout(&[1; 40], 5);
        let list = preference(&layout, 3, Token(0));
        assert_eq!(list.fallbacks.len(), FALLBACKS_MAX);
        let mut met = layout.replicas(3, 1).map(|member| member.uid);
        let next = met.find(|uid| !list.homes.contains(uid));
        assert!(next.is_none_or(|next| next == list.fallbacks[0]));
    }

    #[test]
    fn the_fallbacks_of_a_node_are_many() {
        let layout = layout(&[1; 12], 3);
        let down = layout.members()[0].uid;
        let mut stand_ins = BTreeSet::new();
        for partition in 0..layout.partitions() {
            let (token, _) = Token::range(partition, layout.partition_bits());
            let list = preference(&layout, 3, token);
            if list.homes.contains(&down) {
                stand_ins.insert(list.fallbacks[0]);
            }
        }
        assert_eq!(stand_ins.len(), 11);
    }

    proptest! {
        #[test]
        fn homes_are_the_row_and_fallbacks_are_others(
            weights in prop::collection::vec(1u32..=8, 3..=30),
            zones in 1usize..=5,
            token: u128,
        ) {
            let layout = layout(&weights, zones);
            let list = preference(&layout, 3, Token(token));
            let partition = layout.partition_of(Token(token));
            let row: BTreeSet<Uid> = layout.replicas(3, partition).map(|m| m.uid).collect();
            let homes: BTreeSet<Uid> = list.homes.iter().copied().collect();
            prop_assert_eq!(list.homes.len(), 3);
            prop_assert_eq!(&homes, &row);
            let fallbacks: BTreeSet<Uid> = list.fallbacks.iter().copied().collect();
            prop_assert_eq!(fallbacks.len(), list.fallbacks.len());
            prop_assert_eq!(fallbacks.len(), FALLBACKS_MAX.min(weights.len() - 3));
            prop_assert!(fallbacks.is_disjoint(&homes));
            prop_assert_eq!(list, preference(&layout.clone(), 3, Token(token)));
        }
    }
}
