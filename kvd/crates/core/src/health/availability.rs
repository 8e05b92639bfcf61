//! Predicts which requests a partition can serve, given the state of the nodes.
//!
//! This module restates as counts the rules by which `read` and `write` succeed, and by which the
//! coordinator's `get` and `put` choose replicas. Everything reported to operators about
//! availability is derived from it: the health summary, which nodes are safe to stop, and the fault
//! tolerance of a quorum setting.
//!
//! The model assumes that a client retries on another node if a node rejects the request for a
//! local reason: it is drained, or its disk is full.

use crate::id::{KeyspaceId, Uid};
use crate::placement::history::History;
use crate::placement::layout::{Keyspace, Mode};
use crate::placement::preference::WriteSet;
use crate::placement::preference::{self, FALLBACKS_MAX, Parties};
use proto_base::token::Token;
use std::collections::BTreeSet;

/// The current state of the cluster's nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Present {
    /// The nodes that are up.
    pub up: BTreeSet<Uid>,
    /// The nodes that are up and count toward read quorums, because they have not lost data or are
    /// in sync again.
    pub voting: BTreeSet<Uid>,
    /// The nodes whose disks are full. They reject puts.
    pub full: BTreeSet<Uid>,
    /// The drained nodes. They reject client requests but remain replicas.
    pub drained: BTreeSet<Uid>,
}

/// A view of [`NodeStates`] that can treat one additional node as down.
#[derive(Clone, Copy, Debug)]
pub struct Nodes<'a> {
    present: &'a Present,
    gone: Option<Uid>,
    /// The number of nodes that accept client requests.
    serving: i32,
}

impl<'a> Nodes<'a> {
    /// Creates a view of the actual node states.
    pub fn new(present: &'a Present) -> Self {
        let serving = present.up.iter().filter(|uid| !present.drained.contains(uid)).count();
        Self { present, gone: None, serving: serving as i32 }
    }

    /// Returns a view in which the given node is down.
    pub fn without(self, uid: Uid) -> Self {
        Self { gone: Some(uid), serving: self.serving - i32::from(self.serves(uid)), ..self }
    }

    fn is_up(&self, uid: Uid) -> bool {
        self.gone != Some(uid) && self.present.up.contains(&uid)
    }

    fn votes(&self, uid: Uid) -> bool {
        self.is_up(uid) && self.present.voting.contains(&uid)
    }

    /// Returns whether the node is up and has disk space for puts.
    fn has_room(&self, uid: Uid) -> bool {
        self.is_up(uid) && !self.present.full.contains(&uid)
    }

    fn serves(&self, uid: Uid) -> bool {
        self.is_up(uid) && !self.present.drained.contains(&uid)
    }

    /// Returns whether the node can coordinate a put sent by a client or forwarded by a
    /// non-replica.
    fn coordinates(&self, uid: Uid) -> bool {
        self.serves(uid) && self.has_room(uid)
    }
}

/// The availability of one request type (gets or puts) in a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Answers {
    /// Whether some requests fail.
    pub fail: bool,
    /// The number of available replicas beyond the quorum. If it is negative, fallbacks must make
    /// up the difference or requests fail.
    pub spare: i32,
}

/// The availability of one partition of a keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Service {
    /// The availability of gets for existing keys. In a strict keyspace with fewer than W replicas
    /// up, a get can also fail if the key's copies diverge; puts fail in that case too.
    pub gets: Answers,
    /// The availability of puts. Unlike puts, deletes are also accepted by nodes with full disks.
    pub puts: Answers,
}

impl Service {
    /// Returns whether some gets or puts fail.
    pub fn fails(&self) -> bool {
        self.gets.fail || self.puts.fail
    }

    /// Returns whether the available replicas, without fallbacks, are fewer than R or W.
    pub fn is_short(&self) -> bool {
        self.spare() < 0
    }

    /// Returns the number of available replicas beyond those that R and W require.
    pub fn spare(&self) -> i32 {
        self.gets.spare.min(self.puts.spare)
    }
}

/// A partition of a keyspace and the replica sets that serve its requests.
#[derive(Debug)]
pub struct Partition<'a> {
    history: &'a History,
    keyspace: KeyspaceId,
    token: Token,
    mode: Mode,
    /// The number of responses that a get waits for.
    r: u8,
    parties: Parties,
}

/// Returns the partitions of a keyspace in ring order. `keyspace` is the definition from the newest
/// layout, optionally with a different R, W or mode.
pub fn partitions<'a>(
    history: &'a History,
    keyspace: &'a Keyspace,
) -> impl Iterator<Item = Partition<'a>> + 'a {
    (0..1_u32 << history.bits()).map(move |partition| Partition::new(history, keyspace, partition))
}

impl<'a> Partition<'a> {
    /// Creates the model of `partition`, which is one of 2^[`History::bits`] partitions.
    fn new(history: &'a History, keyspace: &Keyspace, partition: u32) -> Self {
        let (id, head) = (keyspace.id(), history.head());
        let token = Token::range(partition, history.bits()).0;
        let asked = |it: &Keyspace| (it.r, it.w);
        let as_it_is = head.keyspace_by_id(id).is_some_and(|it| asked(it) == asked(keyspace));
        // Fast path: most partitions have a single replica set.
        let is_open = history.open_parts().binary_search(&(id, partition)).is_ok();
        let parties = match is_open {
            false => settled(history, keyspace, token),
            true => {
                let parties =
                    preference::parties(history, id, token, (!as_it_is).then_some(keyspace.w));
                parties.expect("keyspace should exist in the newest layout")
            }
        };
        let there = parties.write[0].members.len() as u8;
        let r = if as_it_is { parties.r } else { keyspace.r.min(there) };
        Self { history, keyspace: id, token, mode: keyspace.mode, r, parties }
    }

    /// Returns the primary replicas of all active replica sets.
    pub fn homes(&self) -> &[Uid] {
        &self.parties.homes
    }

    /// Returns the number of complete copies of the partition on the nodes in `up`.
    pub fn copies(&self, up: &BTreeSet<Uid>) -> u8 {
        self.parties.read.iter().filter(|uid| up.contains(uid)).count() as u8
    }

    /// Returns the availability of gets and puts in this partition.
    pub fn service(&self, nodes: &Nodes<'_>) -> Service {
        Service { gets: self.gets(nodes), puts: self.puts(nodes) }
    }

    fn gets(&self, nodes: &Nodes<'_>) -> Answers {
        let (read, r) = (&self.parties.read, i32::from(self.r));
        if self.mode == Mode::Strict {
            let voters = count(&self.parties.readers(self.r), |uid| nodes.votes(uid));
            // A result must be stored on W replicas of every other set before it is returned.
            let others = self.parties.write[1..].iter();
            let held = others.map(|set| beyond(set, |uid| nodes.is_up(uid)));
            let spare = held.chain([voters - r, nodes.serving - 1]).min().unwrap_or(0);
            return Answers { fail: spare < 0, spare };
        }
        // Only a replica that counts toward read quorums can confirm that a key is absent.
        let voters = count(read, |uid| nodes.votes(uid));
        let readers = count(read, |uid| nodes.is_up(uid));
        let spare = (readers - r).min(voters - 1).min(nodes.serving - 1);
        let refused = voters < 1 || nodes.serving < 1 || (read.len() as i32) < r;
        let is_short = || readers + count(&self.stand_ins(), |uid| nodes.is_up(uid)) < r;
        Answers { fail: spare < 0 && (refused || is_short()), spare }
    }

    fn puts(&self, nodes: &Nodes<'_>) -> Answers {
        let homes = &self.parties.homes;
        let coordinators = count(homes, |uid| nodes.coordinates(uid));
        let stored = self.parties.write.iter().map(|set| beyond(set, |uid| nodes.has_room(uid)));
        let spare = stored.chain([coordinators - 1]).min().unwrap_or(0);
        let fail = match self.mode {
            _ if spare >= 0 => false,
            Mode::Strict => true,
            Mode::Sloppy if coordinators > 0 => {
                !self.is_stored_with(nodes, count(&self.stand_ins(), |uid| nodes.has_room(uid)))
            }
            // If any replica is up, the put is forwarded to it, even though it rejects the put.
            Mode::Sloppy if homes.iter().any(|uid| nodes.is_up(*uid)) => true,
            Mode::Sloppy => !self.is_stored_with(nodes, self.alone(nodes)),
        };
        Answers { fail, spare }
    }

    /// Returns how many non-replicas store a put when no replica is up, whichever of them
    /// coordinates it.
    fn alone(&self, nodes: &Nodes<'_>) -> i32 {
        let stand_ins = self.stand_ins();
        let stored = count(&stand_ins, |uid| nodes.has_room(uid));
        match stand_ins.iter().any(|uid| nodes.coordinates(*uid)) {
            true => stored,
            false if self.others().any(|uid| nodes.coordinates(uid)) => stored + 1,
            false => 0,
        }
    }

    /// Returns whether every replica set reaches W with the given number of fallbacks. Fallbacks
    /// replace the first replicas in the preference list that do not accept the put. That order
    /// depends on the key, so every rotation is checked.
    fn is_stored_with(&self, nodes: &Nodes<'_>, fallbacks: i32) -> bool {
        let Parties { write, homes, .. } = &self.parties;
        let turning = write[0].members.len();
        (0..turning).all(|turn| {
            let mut order = homes.clone();
            order[..turning].rotate_left(turn);
            order.retain(|uid| !nodes.has_room(*uid));
            order.truncate(fallbacks as usize);
            let stored = |uid| nodes.has_room(uid) || order.contains(&uid);
            write.iter().all(|set| beyond(set, stored) >= 0)
        })
    }

    /// Returns the members that are not replicas of this partition.
    fn others(&self) -> impl Iterator<Item = Uid> {
        let members = self.history.head().members().iter().map(|member| member.uid);
        members.filter(|uid| !self.parties.homes.contains(uid))
    }

    /// Returns the nodes that may act as fallbacks for this partition, in no particular order.
    fn stand_ins(&self) -> Vec<Uid> {
        let others: Vec<Uid> = self.others().collect();
        if others.len() <= FALLBACKS_MAX {
            return others; // faster than computing the preference order
        }
        let head = self.history.head();
        preference::stand_ins(head, self.keyspace, self.token, &self.parties.homes)
    }

    /// Returns how many more arbitrary nodes can go down without any get failing, and the same
    /// number for puts. During rebalancing, the numbers are lower bounds.
    pub fn survives(&self, nodes: &Nodes<'_>) -> (u8, u8) {
        let Service { gets, puts } = self.service(nodes);
        let most = |answers: Answers, with_fallbacks: &dyn Fn() -> i32| match self.mode {
            _ if answers.fail => 0,
            Mode::Strict => answers.spare,
            Mode::Sloppy => with_fallbacks(),
        };
        let gets = most(gets, &|| self.gets_survive(nodes));
        let puts = most(puts, &|| match self.parties.write.as_slice() {
            [only] => self.puts_survive(only, nodes),
            _ => puts.spare,
        });
        [gets, puts].map(|nodes| nodes.clamp(0, u8::MAX.into()) as u8).into()
    }

    fn gets_survive(&self, nodes: &Nodes<'_>) -> i32 {
        let read = &self.parties.read;
        let answer =
            count(read, |uid| nodes.is_up(uid)) + count(&self.stand_ins(), |uid| nodes.is_up(uid));
        let voters = count(read, |uid| nodes.votes(uid));
        (answer - i32::from(self.r)).min(voters - 1).min(nodes.serving - 1)
    }

    fn puts_survive(&self, set: &WriteSet, nodes: &Nodes<'_>) -> i32 {
        let homes = &self.parties.homes;
        let store = beyond(set, |uid| nodes.has_room(uid))
            + count(&self.stand_ins(), |uid| nodes.has_room(uid));
        let coordinators = count(homes, |uid| nodes.coordinates(uid));
        // Non-replicas coordinate only if no replica is up.
        let all_do = coordinators == count(homes, |uid| nodes.is_up(uid));
        let others =
            if all_do { self.others().filter(|uid| nodes.coordinates(*uid)).count() } else { 0 };
        store.min(coordinators + others as i32 - 1)
    }
}

/// Returns the replica sets of a partition that is not in a layout transition.
fn settled(history: &History, keyspace: &Keyspace, token: Token) -> Parties {
    let head = history.head();
    let row = head.replicas(keyspace.n, head.partition_of(token));
    let row: Vec<Uid> = row.map(|member| member.uid).collect();
    Parties {
        under: head.id(),
        r: keyspace.r,
        w: keyspace.w,
        write: vec![WriteSet { members: row.clone(), needed: keyspace.w }],
        sets: Vec::new(),
        homes: row.clone(),
        lacking: Vec::new(),
        read: row,
    }
}

fn count(uids: &[Uid], is: impl Fn(Uid) -> bool) -> i32 {
    uids.iter().filter(|uid| is(**uid)).count() as i32
}

/// Returns how many members of `set` satisfy `predicate`, minus the set's write quorum.
fn beyond(set: &WriteSet, is: impl Fn(Uid) -> bool) -> i32 {
    count(&set.members, is) - i32::from(set.needed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::RequestId;
    use crate::placement::layout::samples::{keyspace, members};
    use crate::placement::layout::{Change, Layout};
    use crate::quorum::read::{Read, ReadStep};
    use crate::quorum::route::{self, Coordinator, Rank, Writer};
    use crate::quorum::write::{Write, WriteStep};
    use crate::version::hlc::Counter;
    use crate::version::object::{Object, Record};
    use crate::version::vector::{Actor, Clock, Dot};
    use proptest::prelude::*;
    use std::sync::LazyLock;

    /// A simulated cluster that drives the real read and write state machines as the coordinator
    /// does. Nodes respond immediately, according to their state.
    struct World<'a> {
        history: &'a History,
        keyspace: &'a Keyspace,
        present: &'a Present,
        token: Token,
    }

    impl World<'_> {
        fn is_up(&self, uid: Uid) -> bool {
            self.present.up.contains(&uid)
        }

        fn is_full(&self, uid: Uid) -> bool {
            self.present.full.contains(&uid)
        }

        /// Returns the nodes that accept client requests.
        fn entries(&self) -> impl Iterator<Item = Uid> {
            self.present.up.iter().copied().filter(|uid| !self.present.drained.contains(uid))
        }

        fn parties(&self) -> Parties {
            let w = Some(self.keyspace.w);
            preference::parties(self.history, self.keyspace.id(), self.token, w).unwrap()
        }

        /// Returns the layout, keyspace and token that locate the key.
        fn place(&self) -> (&Layout, KeyspaceId, Token) {
            (self.history.head(), self.keyspace.id(), self.token)
        }

        /// Sends a put to node `at` and returns whether it is stored. Returns `None` if the node
        /// rejects the put and another node may accept it.
        fn put(&self, at: Uid, is_forwarded: bool) -> Option<bool> {
            let parties = self.parties();
            let writer = Writer {
                me: at,
                parties: &parties,
                mode: self.keyspace.mode,
                is_blind: false,
                is_forwarded,
                has_vote: self.present.voting.contains(&at),
                is_leaving: self.history.head().member(at).is_none(),
            };
            let is_up = |uid| self.is_up(uid);
            match writer.coordinator(is_up) {
                Coordinator::Here => self.coordinate(at),
                Coordinator::Elsewhere => panic!("puts should be forwarded only to replicas"),
                Coordinator::Replica => {
                    let takes = |home: &Uid| self.entries().any(|uid| uid == *home);
                    let mut order = writer.order(|_| Rank::up(0)).into_iter().filter(takes);
                    let given = order.find_map(|home| self.put(home, true));
                    let makes_do = writer.makes_do(is_up);
                    given.or_else(|| if makes_do { self.coordinate(at) } else { Some(false) })
                }
            }
        }

        fn coordinate(&self, at: Uid) -> Option<bool> {
            if self.is_full(at) {
                return None;
            }
            let takes = |uid: Uid| self.is_up(uid) && !self.is_full(uid);
            let parties = self.parties();
            let spec = route::write_spec(self.place(), (at, &parties, self.keyspace.mode), takes);
            let Ok((mut write, steps)) = Write::start(spec) else { return Some(false) };
            let stored = steps.iter().filter_map(|step| match step {
                WriteStep::Send(to) | WriteStep::SendHinted { to, .. } => Some(*to),
                _ => None,
            });
            let mut ends = stored.chain([at]).flat_map(|uid| write.ack(uid));
            Some(ends.any(|step| step == WriteStep::Answer))
        }

        /// Sends a get to node `at` and returns whether it succeeds when the key is stored on
        /// `holders`.
        fn get(&self, at: Uid, holders: &BTreeSet<Uid>) -> bool {
            let parties = self.parties();
            let own = (self.keyspace.r, self.keyspace.w);
            let default = self.history.head().keyspace_by_id(self.keyspace.id()).unwrap();
            let asked = (own != (default.r, default.w)).then_some(self.keyspace.r);
            let spec = route::read_spec(
                self.place(),
                (7, asked),
                (&parties, self.keyspace.mode),
                |_| Rank::up(0),
                |uid| uid == at || self.is_up(uid),
            );
            let Ok(spec) = spec else { return false };
            let homes = parties.homes;
            let (mut read, mut steps) = Read::start(spec);
            while let Some(step) = steps.pop() {
                steps.extend(match step {
                    ReadStep::Answer => return true,
                    ReadStep::Fail => return false,
                    ReadStep::Ask(uid) if !self.is_up(uid) => read.fail(uid),
                    ReadStep::Ask(uid) => {
                        let copy = if holders.contains(&uid) { value() } else { Object::default() };
                        match homes.contains(&uid) && !self.present.voting.contains(&uid) {
                            true => read.reply_without_vote(uid, copy),
                            false => read.reply(uid, copy),
                        }
                    }
                    ReadStep::Repair(uid) => read.repair_ended(uid, self.is_up(uid)),
                });
            }
            panic!("the read ended without a result or a failure");
        }
    }

    fn value() -> Object {
        let dot = Dot { actor: Actor(1), counter: Counter(1) };
        let mut clock = Clock::new();
        clock.advance(dot);
        let record =
            Record { value: None, request: RequestId(1), checksum: 0, rank: None, ends_ms: None };
        Object::from_parts(clock, [(dot, record)])
    }

    /// Clusters with various sizes and values of N. The last ones are in the middle of adding a
    /// node.
    static HISTORIES: LazyLock<Vec<History>> = LazyLock::new(|| {
        let settled = [(1, 1), (2, 2), (3, 3), (4, 2), (5, 3), (6, 1), (7, 5), (24, 3)];
        let first = |(nodes, n): (usize, u8)| {
            let members = members(&vec![1; nodes], 1, 0);
            History::new(Layout::genesis("test", members, keyspace("default", n)).unwrap())
        };
        let mut histories: Vec<History> = settled.map(first).into();
        for (nodes, n) in [(3, 3), (5, 3), (4, 2)] {
            let before = first((nodes, n));
            let mut more = members(&vec![1; nodes + 1], 1, 0);
            more.retain(|member| before.head().member(member.uid).is_none());
            let child = before.head().changed(&[Change::Add(more.remove(0))], Vec::new(), None);
            let mut moving = before.with_child(child.unwrap()).unwrap();
            for member in moving.members() {
                histories.push(moving.clone());
                moving = moving.with_synced(member.uid, &moving.to_sync(member.uid));
                moving = moving.with_closed(member.uid).unwrap_or(moving);
            }
        }
        histories
    });

    /// Random node states, together with the keyspace and partition under test.
    #[derive(Clone, Debug)]
    struct State {
        history: usize,
        keyspace: Keyspace,
        present: Present,
        partition: u32,
    }

    impl State {
        fn history(&self) -> &'static History {
            &HISTORIES[self.history]
        }

        fn partition(&self) -> Partition<'_> {
            Partition::new(self.history(), &self.keyspace, self.partition)
        }

        /// Runs requests through every node and every rotation of the replicas. Returns whether any
        /// get failed and whether any put failed.
        fn tried(&self) -> (bool, bool) {
            let Self { keyspace, present, .. } = self;
            let (mut gets_fail, mut puts_fail) = (false, false);
            for turn in 0..u128::from(keyspace.n) {
                let token = Token::range(self.partition, self.history().bits()).0;
                let token = Token(token.0 + turn);
                let world = World { history: self.history(), keyspace, present, token };
                let homes: BTreeSet<Uid> = world.parties().homes.into_iter().collect();
                // In a strict keyspace, the replicas that are up agree. In a sloppy one, the
                // replicas that are down may have newer data.
                let down = homes.difference(&present.up).copied().collect();
                let holders = [homes, down];
                let holders = &holders[..if keyspace.mode == Mode::Strict { 1 } else { 2 }];
                let get_fails = |at: Uid| holders.iter().any(|holders| !world.get(at, holders));
                gets_fail |= world.entries().next().is_none() || world.entries().any(get_fails);
                let with_room: Vec<Uid> =
                    world.entries().filter(|uid| !world.is_full(*uid)).collect();
                let put_fails = |at: &Uid| world.put(*at, false) != Some(true);
                puts_fail |= with_room.is_empty() || with_room.iter().any(put_fails);
            }
            (gets_fail, puts_fail)
        }
    }

    /// Generates states that range from a healthy cluster to one with almost all nodes down.
    fn states() -> impl Strategy<Value = State> {
        let odds = prop::collection::vec(prop::array::uniform4(0u8..10), 25);
        let quorum = (1u8..=5, 1u8..=5, any::<bool>());
        let all = (0..HISTORIES.len(), 0u32..256, 0u8..10, quorum, odds);
        all.prop_map(|(history, partition, bad, (r, w, strict), odds)| {
            let default = HISTORIES[history].head().keyspace("default").unwrap().clone();
            let mode = if strict { Mode::Strict } else { Mode::Sloppy };
            let keyspace = Keyspace { r: r.min(default.n), w: w.min(default.n), mode, ..default };
            let members = HISTORIES[history].members();
            let those = |is: &dyn Fn(&[u8; 4]) -> bool| -> BTreeSet<Uid> {
                let chosen = members.iter().zip(&odds).filter(|(_, odds)| is(odds));
                chosen.map(|(member, _)| member.uid).collect()
            };
            let present = Present {
                up: those(&|odds| odds[0] >= bad),
                voting: those(&|odds| odds[0] >= bad && odds[1] >= bad / 3),
                full: those(&|odds| odds[2] < bad / 3),
                drained: those(&|odds| odds[3] < bad / 2),
            };
            State { history, keyspace, present, partition }
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4_000))]

        #[test]
        fn what_is_said_of_requests_is_what_they_do(state in states()) {
            let said = state.partition().service(&Nodes::new(&state.present));
            prop_assert_eq!((said.gets.fail, said.puts.fail), state.tried(), "{:?}", said);
            // Fallbacks make up for missing replicas only in sloppy keyspaces.
            let is_strict = state.keyspace.mode == Mode::Strict;
            prop_assert!(said.is_short() == said.fails() || (said.is_short() && !is_strict));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(500))]

        #[test]
        fn so_many_more_nodes_may_go_down_and_no_more(state in states()) {
            let State { present, .. } = &state;
            let (partition, up) = (state.partition(), present.up.iter().copied());
            let up: Vec<Uid> = up.collect();
            if up.len() > 6 {
                return Ok(());
            }
            let (mut gets, mut puts) = (usize::MAX, usize::MAX);
            for way in 0_u32..1 << up.len() {
                let is_gone = |uid: &Uid| (0..up.len()).any(|at| way >> at & 1 == 1 && up[at] == *uid);
                let mut left = present.clone();
                left.up.retain(|uid| !is_gone(uid));
                left.voting.retain(|uid| !is_gone(uid));
                let (then, lost) = (partition.service(&Nodes::new(&left)), way.count_ones() as usize);
                gets = if then.gets.fail { gets.min(lost) } else { gets };
                puts = if then.puts.fail { puts.min(lost) } else { puts };
            }
            let is_exact = partition.parties.write.len() == 1 && partition.others().count() <= FALLBACKS_MAX;
            let said = partition.survives(&Nodes::new(present));
            for (said, fewest) in [(said.0, gets), (said.1, puts)] {
                let most = fewest.saturating_sub(1);
                prop_assert!(usize::from(said) <= most, "{} of {}", said, most);
                prop_assert!(!is_exact || usize::from(said) == most, "{} of {}", said, most);
            }
        }
    }
}
