//! What requests of a partition do, as nodes are: the rules by which `read` and `write` succeed, and
//! by which the coordinator's `get` and `put` choose who takes part, as counts. All that operators
//! are told of it goes by these: the verdict, what is safe to stop, what a quorum means.
//!
//! The requests are those of a client that goes to another node where one refuses for its own sake:
//! because it is drained, or its disk is full.

use crate::id::{KeyspaceId, Uid};
use crate::placement::history::History;
use crate::placement::layout::{Keyspace, Mode};
use crate::placement::preference::WriteSet;
use crate::placement::preference::{self, FALLBACKS_MAX, Parties};
use proto_base::token::Token;
use std::collections::BTreeSet;

/// How nodes are.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Present {
    /// Those that are up.
    pub up: BTreeSet<Uid>,
    /// Of them, those that have not lost data, or are level again.
    pub voting: BTreeSet<Uid>,
    /// Those whose disk is full: they take no puts.
    pub full: BTreeSet<Uid>,
    /// Those that take no client requests, and stay replicas.
    pub drained: BTreeSet<Uid>,
}

/// The same at a glance, perhaps with one of them gone.
#[derive(Clone, Copy, Debug)]
pub struct Nodes<'a> {
    present: &'a Present,
    gone: Option<Uid>,
    /// How many take client requests.
    serving: i32,
}

impl<'a> Nodes<'a> {
    /// As they are.
    pub fn new(present: &'a Present) -> Self {
        let serving = present.up.iter().filter(|uid| !present.drained.contains(uid)).count();
        Self { present, gone: None, serving: serving as i32 }
    }

    /// Without this one.
    pub fn without(self, uid: Uid) -> Self {
        Self { gone: Some(uid), serving: self.serving - i32::from(self.serves(uid)), ..self }
    }

    fn is_up(&self, uid: Uid) -> bool {
        self.gone != Some(uid) && self.present.up.contains(&uid)
    }

    fn votes(&self, uid: Uid) -> bool {
        self.is_up(uid) && self.present.voting.contains(&uid)
    }

    /// Whether it is sent puts.
    fn has_room(&self, uid: Uid) -> bool {
        self.is_up(uid) && !self.present.full.contains(&uid)
    }

    fn serves(&self, uid: Uid) -> bool {
        self.is_up(uid) && !self.present.drained.contains(&uid)
    }

    /// Whether it takes a put from a client, or from a node that is no replica.
    fn coordinates(&self, uid: Uid) -> bool {
        self.serves(uid) && self.has_room(uid)
    }
}

/// What becomes of gets, or of puts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Answers {
    /// Whether some fail.
    pub fail: bool,
    /// Replicas that are there beyond those needed. Below 0 they are too few: then fallbacks make up
    /// for them, or requests fail.
    pub spare: i32,
}

/// What requests of one partition of a keyspace do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Service {
    /// Gets of keys that are there. Where W of strict replicas are not up, those of a key whose copies
    /// differ may fail besides: then puts fail too.
    pub gets: Answers,
    /// Puts. Deletes are also taken where disks are full.
    pub puts: Answers,
}

impl Service {
    /// Whether some request fails.
    pub fn fails(&self) -> bool {
        self.gets.fail || self.puts.fail
    }

    /// Whether replicas alone are too few for R or W.
    pub fn is_short(&self) -> bool {
        self.spare() < 0
    }

    /// Replicas beyond those that R and W need.
    pub fn spare(&self) -> i32 {
        self.gets.spare.min(self.puts.spare)
    }
}

/// A partition of a keyspace, and who has a part in its requests.
#[derive(Debug)]
pub struct Partition<'a> {
    history: &'a History,
    keyspace: KeyspaceId,
    token: Token,
    mode: Mode,
    /// How many answers a get waits for.
    r: u8,
    parties: Parties,
}

/// The partitions of a keyspace, in ring order. `keyspace`: as the newest layout has it, or with
/// another R, W and mode.
pub fn partitions<'a>(
    history: &'a History,
    keyspace: &'a Keyspace,
) -> impl Iterator<Item = Partition<'a>> + 'a {
    (0..1_u32 << history.bits()).map(move |partition| Partition::new(history, keyspace, partition))
}

impl<'a> Partition<'a> {
    /// One of 2^[`History::bits`].
    fn new(history: &'a History, keyspace: &Keyspace, partition: u32) -> Self {
        let (id, head) = (keyspace.id(), history.head());
        let token = Token::range(partition, history.bits()).0;
        let asked = |it: &Keyspace| (it.r, it.w);
        let as_it_is = head.keyspace_by_id(id).is_some_and(|it| asked(it) == asked(keyspace));
        // By far the most have one set of replicas.
        let is_open = history.open_parts().binary_search(&(id, partition)).is_ok();
        let parties = match is_open {
            false => settled(history, keyspace, token),
            true => {
                let parties =
                    preference::parties(history, id, token, (!as_it_is).then_some(keyspace.w));
                parties.expect("the newest layout has the keyspace")
            }
        };
        let there = parties.write[0].members.len() as u8;
        let r = if as_it_is { parties.r } else { keyspace.r.min(there) };
        Self { history, keyspace: id, token, mode: keyspace.mode, r, parties }
    }

    /// All its replicas, whichever set they are of.
    pub fn homes(&self) -> &[Uid] {
        &self.parties.homes
    }

    /// How many copies there are that hold what they should, on these nodes.
    pub fn copies(&self, up: &BTreeSet<Uid>) -> u8 {
        self.parties.read.iter().filter(|uid| up.contains(uid)).count() as u8
    }

    /// What its requests do.
    pub fn service(&self, nodes: &Nodes<'_>) -> Service {
        Service { gets: self.gets(nodes), puts: self.puts(nodes) }
    }

    fn gets(&self, nodes: &Nodes<'_>) -> Answers {
        let (read, r) = (&self.parties.read, i32::from(self.r));
        if self.mode == Mode::Strict {
            let voters = count(&self.parties.readers(self.r), |uid| nodes.votes(uid));
            // What is returned has to be on W of every other set first.
            let others = self.parties.write[1..].iter();
            let held = others.map(|set| beyond(set, |uid| nodes.is_up(uid)));
            let spare = held.chain([voters - r, nodes.serving - 1]).min().unwrap_or(0);
            return Answers { fail: spare < 0, spare };
        }
        // One that votes has to say that a key is absent.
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
            // A replica that is up is left to coordinate, though it refuses.
            Mode::Sloppy if homes.iter().any(|uid| nodes.is_up(*uid)) => true,
            Mode::Sloppy => !self.is_stored_with(nodes, self.alone(nodes)),
        };
        Answers { fail, spare }
    }

    /// With no replica up: how many others store a put, whichever of them coordinates it.
    fn alone(&self, nodes: &Nodes<'_>) -> i32 {
        let stand_ins = self.stand_ins();
        let stored = count(&stand_ins, |uid| nodes.has_room(uid));
        match stand_ins.iter().any(|uid| nodes.coordinates(*uid)) {
            true => stored,
            false if self.others().any(|uid| nodes.coordinates(uid)) => stored + 1,
            false => 0,
        }
    }

    /// Whether every set has its W with so many fallbacks: they stand in for the first replicas that
    /// do not take the put, and which these are is another matter for each key.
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

    /// Members that are no replicas.
    fn others(&self) -> impl Iterator<Item = Uid> {
        let members = self.history.head().members().iter().map(|member| member.uid);
        members.filter(|uid| !self.parties.homes.contains(uid))
    }

    /// Who may stand in for its replicas, in no order.
    fn stand_ins(&self) -> Vec<Uid> {
        let others: Vec<Uid> = self.others().collect();
        if others.len() <= FALLBACKS_MAX {
            return others; // quicker than to look who comes first
        }
        let head = self.history.head();
        preference::stand_ins(head, self.keyspace, self.token, &self.parties.homes)
    }

    /// How many more nodes may go down, whichever they are, before a get fails, and before a put does.
    /// While copies move it may be more.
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
        // Others coordinate only with no replica up.
        let all_do = coordinators == count(homes, |uid| nodes.is_up(uid));
        let others =
            if all_do { self.others().filter(|uid| nodes.coordinates(*uid)).count() } else { 0 };
        store.min(coordinators + others as i32 - 1)
    }
}

/// The parties of a partition that has one set of replicas.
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

/// How many of a set there are beyond what it needs.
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

    /// Nodes that answer at once, each as it is, around the real machines: what the coordinator does
    /// with them.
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

        /// Who takes client requests.
        fn entries(&self) -> impl Iterator<Item = Uid> {
            self.present.up.iter().copied().filter(|uid| !self.present.drained.contains(uid))
        }

        fn parties(&self) -> Parties {
            let w = Some(self.keyspace.w);
            preference::parties(self.history, self.keyspace.id(), self.token, w).unwrap()
        }

        /// Where the key is.
        fn place(&self) -> (&Layout, KeyspaceId, Token) {
            (self.history.head(), self.keyspace.id(), self.token)
        }

        /// Whether a put that a client gives this node is stored; `None`: it refuses, and another may
        /// take it.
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
                Coordinator::Elsewhere => panic!("only replicas are given what others were"),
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

        /// Whether a get that a client gives this node is answered, with the key on these nodes.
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
            panic!("neither answered nor failed");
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

    /// Clusters of several sizes and N; the last of them in the middle of getting a node more.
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

    /// Nodes as chance has them, and who asks for what.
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

        /// Whether some get, and some put, fails, whichever node is asked and whichever replica's turn
        /// it is.
        fn tried(&self) -> (bool, bool) {
            let Self { keyspace, present, .. } = self;
            let (mut gets_fail, mut puts_fail) = (false, false);
            for turn in 0..u128::from(keyspace.n) {
                let token = Token::range(self.partition, self.history().bits()).0;
                let token = Token(token.0 + turn);
                let world = World { history: self.history(), keyspace, present, token };
                let homes: BTreeSet<Uid> = world.parties().homes.into_iter().collect();
                // Strict replicas that are up agree; of sloppy ones those that are down may know more.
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

    /// From all well to nearly all gone.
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
            // Fallbacks make up for replicas in sloppy keyspaces alone.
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
