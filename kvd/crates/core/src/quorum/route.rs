//! Request routing: which node coordinates a write, where it is forwarded, which fallbacks replace
//! replicas that are down, and in which order a read queries the replicas.

use crate::id::{KeyspaceId, Uid};
use crate::placement::layout::{Layout, Mode};
use crate::placement::preference::{self, Parties};
use crate::quorum::read::ReadSpec;
use crate::quorum::sizes::Quorum;
use crate::quorum::write::WriteSpec;
use proto_base::token::Token;
use std::collections::BTreeSet;

/// The latency below which all nodes are ranked equally, so that they share the load.
const QUICK_US: u64 = 1000;

/// A node's priority as a request target. Lower values are preferred.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Rank {
    /// The local node, which needs no network round trip.
    Here,
    /// A responsive node, with its latency class.
    Up(u32),
    /// A node that lost data, is drained, or has an overdue response. It is usable, but other nodes
    /// are preferred.
    Spared,
    /// A node that does not respond.
    Away,
}

impl Rank {
    /// Returns the rank of a responsive node with the given recent latency, or 0 if the latency is
    /// unknown.
    pub fn up(took_us: u64) -> Self {
        // Use coarse classes, so that similar nodes keep the key's rotation and share the load.
        Self::Up(took_us.max(QUICK_US).ilog2() / 2)
    }
}

/// Sorts nodes by rank, preserving the order of nodes with equal rank.
pub fn quickest_first(nodes: &[Uid], rank: impl Fn(Uid) -> Rank) -> Vec<Uid> {
    let mut order = nodes.to_vec();
    order.sort_by_cached_key(|uid| rank(*uid));
    order
}

// === Writes ===

/// The inputs for choosing the coordinator of a write.
#[derive(Clone, Copy, Debug)]
pub struct Writer<'a> {
    /// The node that received the write.
    pub me: Uid,
    /// The replica sets of the key.
    pub parties: &'a Parties,
    /// The keyspace's quorum mode.
    pub mode: Mode,
    /// Whether the write is a delete without a context, which supersedes whatever its coordinator
    /// stores.
    pub is_blind: bool,
    /// Whether another node forwarded the write.
    pub is_forwarded: bool,
    /// Whether this node counts toward read quorums.
    pub has_vote: bool,
    /// Whether this node is leaving the cluster and therefore stores no new hints.
    pub is_leaving: bool,
}

/// The choice of coordinator for a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Coordinator {
    /// This node coordinates the write.
    Here,
    /// The write is forwarded to a replica. See [`WriteRouting::forward_order`].
    Replica,
    /// The forwarding node must try another replica. Forwarding again could loop forever if two
    /// nodes disagree about who is a replica.
    Elsewhere,
}

impl Writer<'_> {
    /// Chooses the coordinator. Only a replica has an actor with which to version the write, so a
    /// replica coordinates whenever one is up. A replica with a complete copy is preferred.
    pub fn coordinator(&self, is_up: impl Fn(Uid) -> bool) -> Coordinator {
        let reachable = self.reaches_any(&is_up);
        let holds_all = self.parties.read.contains(&self.me) && self.has_vote;
        // A blind delete would supersede more on a replica with a complete copy.
        if self.is_forwarded && self.is_blind && !holds_all {
            let others = self.parties.read.iter().filter(|uid| **uid != self.me);
            if others.copied().any(&is_up) {
                return Coordinator::Elsewhere;
            }
        }
        match self.parties.homes.contains(&self.me) {
            true if holds_all || self.is_forwarded || !reachable => Coordinator::Here,
            false if self.stands_in(reachable) && !self.is_forwarded => Coordinator::Here,
            _ if self.is_forwarded => Coordinator::Elsewhere,
            _ => Coordinator::Replica,
        }
    }

    /// Returns whether this node may coordinate as a last resort, when no replica accepted the
    /// write and none may have applied it, because they just went down, are drained or are full.
    pub fn makes_do(&self, is_up: impl Fn(Uid) -> bool) -> bool {
        let is_home = self.parties.homes.contains(&self.me);
        (is_home && !self.is_blind) || self.stands_in(self.reaches_any(&is_up))
    }

    /// Returns the replicas to forward the write to, in the order in which to try them.
    pub fn order(&self, rank: impl Fn(Uid) -> Rank) -> Vec<Uid> {
        let Parties { homes, read, .. } = self.parties;
        // A blind delete supersedes only what its coordinator stores, so replicas that are still
        // receiving their copies come last.
        let lacks = |uid: Uid| self.is_blind && !read.contains(&uid);
        let mut order = quickest_first(homes, rank);
        order.sort_by_key(|uid| lacks(*uid));
        order.retain(|uid| *uid != self.me);
        order
    }

    fn reaches_any(&self, is_up: impl Fn(Uid) -> bool) -> bool {
        self.parties.homes.iter().any(|uid| *uid != self.me && is_up(*uid))
    }

    fn stands_in(&self, reachable: bool) -> bool {
        self.mode == Mode::Sloppy && !reachable && !self.is_leaving
    }
}

/// Builds the parameters of a write for its coordinator, `me`. `accepts` returns whether a node is
/// up and accepts the write.
pub fn write_spec(
    (layout, keyspace, token): (&Layout, KeyspaceId, Token),
    (me, parties, mode): (Uid, &Parties, Mode),
    takes: impl Fn(Uid) -> bool,
) -> WriteSpec {
    let homes = &parties.homes;
    let is_home = homes.contains(&me);
    let is_down = |uid: &Uid| !is_home || (*uid != me && !takes(*uid));
    let down: BTreeSet<Uid> = homes.iter().copied().filter(is_down).collect();
    let fallbacks = match mode {
        Mode::Sloppy if !down.is_empty() || !is_home => {
            let others = preference::stand_ins(layout, keyspace, token, homes).into_iter();
            others.filter(|uid| *uid != me && takes(*uid)).collect()
        }
        _ => Vec::new(),
    };
    let (sets, homes) = (parties.write.clone(), homes.clone());
    WriteSpec { sets, mode, coordinator: me, homes, down, fallbacks }
}

/// Returns the replica that proposes the changes to a register, so that proposals do not compete.
/// It is the first that is ready, except that replicas with a full disk come last because they
/// reject puts.
pub fn proposer(
    parties: &Parties,
    is_ready: impl Fn(Uid) -> bool,
    is_full: impl Fn(Uid) -> bool,
) -> Option<Uid> {
    let ready = || parties.homes.iter().copied().filter(|uid| is_ready(*uid));
    ready().find(|uid| !is_full(*uid)).or_else(|| ready().next())
}

/// Returns whether full disks leave a replica set with too few replicas for a put to a register.
pub fn lacks_disk_space(
    parties: &Parties,
    is_up: impl Fn(Uid) -> bool,
    is_full: impl Fn(Uid) -> bool,
) -> bool {
    parties.write.iter().any(|set| {
        let members = || set.members.iter().copied();
        members().any(&is_full)
            && members().filter(|uid| is_up(*uid) && !is_full(*uid)).count() < set.needed.into()
    })
}

// === Reads ===

/// The error returned when too few replicas of a key serve reads during a layout transition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TooFewReadable {
    /// The number of replicas that serve reads.
    pub there: u8,
    /// The read quorum, R.
    pub needed: u8,
}

/// Returns the replicas that a read queries, in order. Unsynced replicas come last among the
/// responsive ones, because on their own they could report an existing key as absent. A strict read
/// may exclude them; see [`ReplicaSets::readers`].
pub fn readers(parties: &Parties, mode: Mode, needed: u8, rank: impl Fn(Uid) -> Rank) -> Vec<Uid> {
    match mode {
        Mode::Strict => quickest_first(&parties.readers(needed), rank),
        Mode::Sloppy => {
            let mut order = parties.read.clone();
            order.sort_by_cached_key(|uid| {
                let rank = rank(*uid);
                (rank == Rank::Away, parties.lacking.contains(uid), rank)
            });
            order
        }
    }
}

/// The replicas to query for one key of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Readers {
    /// The responsive replicas with complete copies, best first.
    pub order: Vec<Uid>,
    /// The number of replicas whose agreement is conclusive.
    pub needed: usize,
}

/// Returns the replicas to query for one key of a batch. Returns `None` if too few are responsive
/// or any replica is unsynced.
pub fn readers_of_many(
    parties: &Parties,
    mode: Mode,
    needed: u8,
    rank: impl Fn(Uid) -> Rank,
) -> Option<Readers> {
    let needed = match mode {
        // The result of a strict get must be stored on a write quorum.
        Mode::Strict => needed.max(parties.w),
        Mode::Sloppy => needed,
    };
    let needed = usize::from(needed);
    let mut order = quickest_first(&parties.read, &rank);
    order.retain(|uid| rank(*uid) != Rank::Away);
    let is_enough = order.len() >= needed && parties.lacking.is_empty();
    is_enough.then_some(Readers { order, needed })
}

/// Builds the parameters of a get. `n` is the keyspace's N, and `r` is the R that the request
/// specified, if any.
pub fn read_spec(
    (layout, keyspace, token): (&Layout, KeyspaceId, Token),
    (n, r): (u8, Option<u8>),
    (parties, mode): (&Parties, Mode),
    rank: impl Fn(Uid) -> Rank,
    is_up: impl Fn(Uid) -> bool,
) -> Result<ReadSpec, TooFewReadable> {
    // Use the R of the config that is read, regardless of the newest layout.
    let needed = r.unwrap_or(parties.r).min(parties.write[0].members.len() as u8);
    let there = parties.read.len() as u8;
    if needed > there {
        return Err(TooFewReadable { there, needed });
    }
    // A fallback can hold a write that no primary has only if a primary is down.
    let fallbacks = match mode {
        Mode::Sloppy if !parties.homes.iter().copied().all(&is_up) => {
            let others = preference::stand_ins(layout, keyspace, token, &parties.homes);
            others.into_iter().filter(|uid| is_up(*uid)).collect()
        }
        _ => Vec::new(),
    };
    let (repair_first, also) = match mode {
        Mode::Strict => (Some(parties.w), parties.write[1..].to_vec()),
        Mode::Sloppy => (None, Vec::new()),
    };
    let order = readers(parties, mode, needed, rank);
    Ok(ReadSpec { quorum: Quorum { n, needed }, order, fallbacks, repair_first, also })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::LayoutId;
    use crate::placement::preference::WriteSet;

    const NODES: [Uid; 5] = [Uid(1), Uid(2), Uid(3), Uid(4), Uid(5)];

    /// Returns replica sets in which nodes 1 to 3 store the key and node 3 is not synced yet.
    fn parties() -> Parties {
        let homes = NODES[..3].to_vec();
        Parties {
            under: LayoutId(1),
            read: homes.clone(),
            lacking: vec![NODES[2]],
            r: 1,
            w: 2,
            write: vec![WriteSet { members: homes.clone(), needed: 2 }],
            sets: Vec::new(),
            homes,
        }
    }

    fn writer(me: Uid, parties: &Parties) -> Writer<'_> {
        Writer {
            me,
            parties,
            mode: Mode::Sloppy,
            is_blind: false,
            is_forwarded: false,
            has_vote: true,
            is_leaving: false,
        }
    }

    #[test]
    fn a_replica_that_holds_all_coordinates_and_any_other_node_forwards() {
        let parties = parties();
        let of = |me, has_vote| Writer { has_vote, ..writer(me, &parties) };
        let all_up = |_| true;
        assert_eq!(of(NODES[0], true).coordinator(all_up), Coordinator::Here);
        assert_eq!(of(NODES[0], false).coordinator(all_up), Coordinator::Replica);
        assert_eq!(of(NODES[4], true).coordinator(all_up), Coordinator::Replica);
        assert!(of(NODES[0], false).makes_do(all_up), "an ineligible replica should coordinate as a last resort");
        assert!(!of(NODES[4], true).makes_do(all_up));
    }

    #[test]
    fn without_a_replica_a_sloppy_write_is_coordinated_by_who_stands_in_unless_it_leaves() {
        let parties = parties();
        let none_up = |uid: Uid| uid.0 > 3;
        let stands_in = writer(NODES[4], &parties);
        assert_eq!(stands_in.coordinator(none_up), Coordinator::Here);
        for other in
            [Writer { mode: Mode::Strict, ..stands_in }, Writer { is_leaving: true, ..stands_in }]
        {
            assert_eq!(other.coordinator(none_up), Coordinator::Replica);
            assert!(!other.makes_do(none_up));
        }
    }

    #[test]
    fn what_was_forwarded_is_not_forwarded_again() {
        let parties = parties();
        let forwarded = Writer { is_forwarded: true, ..writer(NODES[4], &parties) };
        assert_eq!(forwarded.coordinator(|_| true), Coordinator::Elsewhere);
        let home = Writer { me: NODES[0], has_vote: false, ..forwarded };
        assert_eq!(home.coordinator(|_| true), Coordinator::Here);
        let blind = Writer { is_blind: true, ..home };
        assert_eq!(blind.coordinator(|_| true), Coordinator::Elsewhere, "a replica with a complete copy should coordinate");
        assert_eq!(blind.coordinator(|_| false), Coordinator::Here, "no other replica is up");
    }

    #[test]
    fn the_proposer_is_the_first_ready_replica_with_disk_space() {
        let parties = parties();
        assert_eq!(proposer(&parties, |_| true, |_| false), Some(NODES[0]));
        assert_eq!(proposer(&parties, |uid| uid.0 != 2, |uid| uid.0 == 1), Some(NODES[2]));
        assert_eq!(proposer(&parties, |uid| uid.0 != 1, |_| true), Some(NODES[1]));
        assert_eq!(proposer(&parties, |_| false, |_| false), None);
    }

    #[test]
    fn a_put_to_a_register_needs_a_quorum_with_disk_space() {
        let parties = parties();
        assert!(!lacks_disk_space(&parties, |_| true, |uid| uid.0 == 1));
        assert!(lacks_disk_space(&parties, |_| true, |uid| uid.0 <= 2));
        assert!(lacks_disk_space(&parties, |uid| uid.0 != 2, |uid| uid.0 == 1));
        assert!(!lacks_disk_space(&parties, |_| false, |_| false), "no disk is full");
    }

    #[test]
    fn the_quickest_is_asked_first_and_equals_share_the_load() {
        let rank = |uid: Uid| match uid.0 {
            1 => Rank::Away,
            2 => Rank::Spared,
            3 => Rank::up(90_000),
            4 => Rank::up(500),
            _ => Rank::up(900),
        };
        assert_eq!(quickest_first(&NODES, rank), [4, 5, 3, 2, 1].map(Uid));
        let swapped = [NODES[4], NODES[3]];
        assert_eq!(quickest_first(&swapped, rank), swapped);
    }

    #[test]
    fn many_keys_are_asked_of_as_many_as_prove_what_they_agree_on() {
        let all = Parties { lacking: Vec::new(), ..parties() };
        let up = |_| Rank::up(500);
        let readers = |order: &[Uid], needed| Some(Readers { order: order.to_vec(), needed });
        assert_eq!(readers_of_many(&all, Mode::Sloppy, 1, up), readers(&NODES[..3], 1));
        assert_eq!(readers_of_many(&all, Mode::Strict, 1, up), readers(&NODES[..3], 2));
        let one_up = |uid: Uid| if uid.0 == 3 { Rank::up(500) } else { Rank::Away };
        assert_eq!(readers_of_many(&all, Mode::Sloppy, 1, one_up), readers(&[Uid(3)], 1));
        assert_eq!(readers_of_many(&all, Mode::Sloppy, 2, one_up), None);
        assert_eq!(readers_of_many(&parties(), Mode::Sloppy, 1, up), None, "one replica is not synced");
    }

    #[test]
    fn a_replica_that_has_yet_to_get_its_copy_does_not_answer_alone() {
        let parties = parties();
        let here = |uid: Uid| if uid == NODES[2] { Rank::Here } else { Rank::up(50_000) };
        assert_eq!(readers(&parties, Mode::Sloppy, 1, here), [1, 2, 3].map(Uid));
        assert_eq!(readers(&parties, Mode::Strict, 1, here), [1, 2].map(Uid));
        let away = |uid: Uid| if uid == NODES[0] { Rank::Away } else { here(uid) };
        assert_eq!(readers(&parties, Mode::Sloppy, 1, away), [2, 3, 1].map(Uid));
    }
}
