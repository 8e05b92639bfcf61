//! Who does what for a request: which node coordinates a write, to whom it is forwarded, who stands in
//! for replicas that are down, and whom a read asks, in which order.

use crate::id::{KeyspaceId, Uid};
use crate::placement::layout::{Layout, Mode};
use crate::placement::preference::{self, Parties};
use crate::quorum::read::ReadSpec;
use crate::quorum::sizes::Quorum;
use crate::quorum::write::WriteSpec;
use proto_base::token::Token;
use std::collections::BTreeSet;

/// Nodes that answer within this are as quick as each other: they share the load.
const QUICK_US: u64 = 1000;

/// How good it is to ask a node, the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Rank {
    /// The node that asks: it costs no trip.
    Here,
    /// It answers, in a time of this class.
    Up(u32),
    /// It lost data, is drained, or owes an answer: its copies are as good as any, but others come first.
    Spared,
    /// It does not answer.
    Away,
}

impl Rank {
    /// Of a node that lately took so long; 0: not known.
    pub fn up(took_us: u64) -> Self {
        // Coarsely, so that equals keep the key's own rotation and share the load.
        Self::Up(took_us.max(QUICK_US).ilog2() / 2)
    }
}

/// Sorts nodes by how good it is to ask them. Equals stay in their order.
pub fn quickest_first(nodes: &[Uid], rank: impl Fn(Uid) -> Rank) -> Vec<Uid> {
    let mut order = nodes.to_vec();
    order.sort_by_cached_key(|uid| rank(*uid));
    order
}

// === writes ===

/// What decides who coordinates a write.
#[derive(Clone, Copy, Debug)]
pub struct Writer<'a> {
    /// The node that was asked to.
    pub me: Uid,
    /// Who has a part in it.
    pub parties: &'a Parties,
    /// Whether fallbacks count.
    pub mode: Mode,
    /// It covers whatever its coordinator holds: a delete without a context.
    pub is_blind: bool,
    /// Another node sent it here.
    pub is_forwarded: bool,
    /// This node's copies count in gets.
    pub has_vote: bool,
    /// This node leaves the cluster, and keeps nothing new for others.
    pub is_leaving: bool,
}

/// Who coordinates a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Coordinator {
    /// This node.
    Here,
    /// A replica: see [`Writer::order`].
    Replica,
    /// Whoever sent it here is to turn to another: were two nodes to disagree about who is a replica,
    /// it would go round for ever.
    Elsewhere,
}

impl Writer<'_> {
    /// Who coordinates it. Only a replica has an actor to name it with, so it is one of them as long as
    /// any is up; and best one that holds all it should.
    pub fn coordinator(&self, is_up: impl Fn(Uid) -> bool) -> Coordinator {
        let reachable = self.reaches_any(&is_up);
        let holds_all = self.parties.read.contains(&self.me) && self.has_vote;
        // Of another it would cover more.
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

    /// Whether this node coordinates it after all, when no replica took it and none was sent anything:
    /// they have just gone, are drained, or full.
    pub fn makes_do(&self, is_up: impl Fn(Uid) -> bool) -> bool {
        let is_home = self.parties.homes.contains(&self.me);
        (is_home && !self.is_blind) || self.stands_in(self.reaches_any(&is_up))
    }

    /// To which replicas it is forwarded, one after the other.
    pub fn order(&self, rank: impl Fn(Uid) -> Rank) -> Vec<Uid> {
        let Parties { homes, read, .. } = self.parties;
        // It covers what its coordinator holds: those that only now get their copies come last.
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

/// What a write sets out with at its coordinator, `me`. `takes`: whether a node is up and takes it.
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

/// The replica that proposes the changes to a register, so that proposals do not compete. It is the first
/// that is ready, except that replicas with a full disk come last because they reject puts.
pub fn proposer(
    parties: &Parties,
    is_ready: impl Fn(Uid) -> bool,
    is_full: impl Fn(Uid) -> bool,
) -> Option<Uid> {
    let ready = || parties.homes.iter().copied().filter(|uid| is_ready(*uid));
    ready().find(|uid| !is_full(*uid)).or_else(|| ready().next())
}

/// Whether full disks leave a replica set with too few replicas for a put to a register.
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

// === reads ===

/// While the replicas of a key change hands, too few are left that may be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TooFewReadable {
    /// So many may be.
    pub there: u8,
    /// R.
    pub needed: u8,
}

/// Whom a read asks, in order. Replicas that still have to get what was written before they were chosen
/// come last among those that answer: alone they would say that there is nothing. A strict read may
/// leave them out: see [`Parties::readers`].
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

/// Whom to ask for a key among many.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Readers {
    /// Replicas that answer and hold all they should, the best first.
    pub order: Vec<Uid>,
    /// What so many of them agree on needs no other proof.
    pub needed: usize,
}

/// The same by what is known of the replicas. `None`: too few answer, or not all hold what they should.
pub fn readers_of_many(
    parties: &Parties,
    mode: Mode,
    needed: u8,
    rank: impl Fn(Uid) -> Rank,
) -> Option<Readers> {
    let needed = match mode {
        // What it answers is to be on a write quorum.
        Mode::Strict => needed.max(parties.w),
        Mode::Sloppy => needed,
    };
    let needed = usize::from(needed);
    let mut order = quickest_first(&parties.read, &rank);
    order.retain(|uid| rank(*uid) != Rank::Away);
    let is_enough = order.len() >= needed && parties.lacking.is_empty();
    is_enough.then_some(Readers { order, needed })
}

/// What a get sets out with. `quorum`: the keyspace's N, and the R that was asked for, if any was.
pub fn read_spec(
    (layout, keyspace, token): (&Layout, KeyspaceId, Token),
    (n, r): (u8, Option<u8>),
    (parties, mode): (&Parties, Mode),
    rank: impl Fn(Uid) -> Rank,
    is_up: impl Fn(Uid) -> bool,
) -> Result<ReadSpec, TooFewReadable> {
    // As many as the replicas that are read have to be, whatever the newest layout says.
    let needed = r.unwrap_or(parties.r).min(parties.write[0].members.len() as u8);
    let there = parties.read.len() as u8;
    if needed > there {
        return Err(TooFewReadable { there, needed });
    }
    // Only then may a fallback know of a write that no home has.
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

    /// Nodes 1 to 3 hold the key, and 3 has yet to get what was written before.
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
        assert!(of(NODES[0], false).makes_do(all_up), "better than none");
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
        assert_eq!(blind.coordinator(|_| true), Coordinator::Elsewhere, "another covers more");
        assert_eq!(blind.coordinator(|_| false), Coordinator::Here, "there is no other");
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
        assert_eq!(readers_of_many(&parties(), Mode::Sloppy, 1, up), None, "one has not got all");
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
