//! A seeded simulation of acceptors and proposers on a network that drops and reorders messages.
//! Each client either appends its own number to the value or reads it, so every result shows
//! exactly which writes preceded it.

use super::round::{Round, Stand};
use super::*;
use crate::id::Uid;
use crate::placement::preference::WriteSet;
use crate::value::Value;
use bytes::Bytes;
use std::collections::BTreeMap;

const REPLICAS: usize = 3;
const CLIENTS: usize = 12;
const ROUNDS_MAX: usize = 8;

/// A deliberately injected protocol bug that the checks must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    None,
    /// A promise is acknowledged before it is durable.
    PromiseNotOnDisk,
    /// An accepted state is acknowledged before it is durable.
    TakenNotOnDisk,
    /// A read returns the newest state even if it is not decided.
    ReadWithoutWriting,
    /// An acceptor accepts a proposal despite having promised a higher ballot.
    TakesBelowItsPromise,
    /// Anti-entropy copies accepted states without regard to promises.
    LearnsBelowItsPromise,
    /// A replica that lost its data takes part in quorums immediately.
    ForgetfulVote,
    /// A promise made before a replica lost its data still counts.
    PromiseOfAnotherLife,
    /// The proposer uses the first promised state instead of the one with the highest ballot.
    FirstAnswerCounts,
    /// A single replica counts as a quorum.
    NoMajority,
}

/// A SplitMix64 random number generator. The simulation needs only reproducibility from it.
struct Chance(u64);

impl Chance {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % end as u64) as usize
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }
}

#[derive(Default)]
struct Replica {
    held: Register,
    on_disk: Register,
    /// The number of times the replica has restarted with no data.
    life: u32,
    /// The incarnation that this replica knows for each other replica.
    lives: [u32; REPLICAS],
    has_no_vote: bool,
    top: u64,
    floor: u64,
}

struct Client {
    reads: bool,
    ahead: u64,
    began: usize,
    round: Round,
    number: usize,
    ballot: Ballot,
    /// The incarnations of the replicas that promised.
    lives: BTreeMap<usize, u32>,
    proposed: Option<Register>,
    ended: Option<(usize, Vec<u8>)>,
    /// The ballot that the acceptors promised along with accepting, and the decided state, for a
    /// client that continues from this round.
    next: Option<(Ballot, Register)>,
}

enum Message {
    Asked { client: usize, number: usize, to: usize, ask: Ask, lives: BTreeMap<usize, u32> },
    Said { asked: (usize, usize, bool), from: usize, life: u32, said: Result<Register, Refused> },
}

struct World {
    bug: Bug,
    chance: Chance,
    step: usize,
    replicas: [Replica; REPLICAS],
    clients: Vec<Client>,
    under_way: Vec<Message>,
    /// The leases in the decided states that clients saw.
    leases: Vec<Lease>,
}

fn uid(at: usize) -> Uid {
    Uid(at as u128 + 1)
}

fn list(register: &Register) -> Vec<u8> {
    match register.value().and_then(|record| record.value.as_ref()) {
        Some(value) => value.stored().to_vec(),
        None => Vec::new(),
    }
}

/// Returns the state after `client` appends its number to `current`.
fn appended(there: &Register, client: usize, ballot: Ballot) -> Register {
    let value = [&list(there)[..], &[client as u8]].concat();
    let record = Record {
        value: Some(Value::Plain(Bytes::from(value))),
        request: RequestId(client as u128 + 1),
        checksum: 0,
        rank: None,
        ends_ms: Some(change::end_after(1)),
    };
    // Like an increment, the append keeps the lease that the first write started.
    let mut history = History::default();
    history.ttl_origin = there.lease().map(|lease| lease.origin);
    there.written(record, Some(&history), ballot, 0)
}

impl World {
    fn new(seed: u64, bug: Bug) -> Self {
        Self {
            bug,
            chance: Chance(seed),
            step: 0,
            replicas: Default::default(),
            clients: Vec::new(),
            under_way: Vec::new(),
            leases: Vec::new(),
        }
    }

    fn run(mut self) -> Result<(), String> {
        while self.step < 1500 {
            self.step += 1;
            match self.chance.below(40) {
                0 if self.clients.len() < CLIENTS => {
                    let ended = self.clients.iter().rposition(|client| client.next.is_some());
                    match ended.filter(|_| self.chance.one_in(2)) {
                        Some(from) => self.go_on(from),
                        None => self.begin(),
                    }
                }
                1 => self.spread(),
                2 if self.chance.one_in(3) => self.crash(),
                3 if self.chance.one_in(4) => self.lose_data(),
                4 => self.come_back(),
                5 => self.try_again(),
                _ if self.under_way.is_empty() => {}
                _ => {
                    let at = self.chance.below(self.under_way.len());
                    let message = self.under_way.swap_remove(at);
                    if !self.chance.one_in(12) {
                        self.deliver(message);
                    }
                }
            }
        }
        self.check()
    }

    fn begin(&mut self) {
        let client = Client {
            reads: self.chance.one_in(3),
            // Some clocks are far behind the others.
            ahead: [0, 5, 1000][self.chance.below(3)],
            began: self.step,
            round: Round::new(Vec::new()),
            number: 0,
            ballot: Ballot::default(),
            lives: BTreeMap::new(),
            proposed: None,
            ended: None,
            next: None,
        };
        self.clients.push(client);
        self.ask_for_promises(self.clients.len() - 1);
    }

    /// Starts a new round for a random client that has not finished.
    fn try_again(&mut self) {
        if self.clients.is_empty() {
            return;
        }
        let at = self.chance.below(self.clients.len());
        if self.clients[at].ended.is_none() && self.clients[at].number < ROUNDS_MAX {
            self.ask_for_promises(at);
        }
    }

    fn ask_for_promises(&mut self, at: usize) {
        let needed = if self.bug == Bug::NoMajority { 1 } else { 2 };
        let tag = self.chance.below(usize::MAX) as u64;
        let client = &mut self.clients[at];
        let now_ms = self.step as u64 / 8 + client.ahead;
        client.ballot = Ballot::above(client.ballot.max(client.round.above()), now_ms, tag);
        client.round =
            Round::new(vec![WriteSet { members: (0..REPLICAS).map(uid).collect(), needed }]);
        client.number += 1;
        client.proposed = None;
        client.lives.clear();
        let (number, ask) = (client.number, Ask::Promise(client.ballot));
        for to in 0..REPLICAS {
            let (ask, lives) = (ask.clone(), BTreeMap::new());
            self.under_way.push(Message::Asked { client: at, number, to, ask, lives });
        }
    }

    fn deliver(&mut self, message: Message) {
        match message {
            Message::Asked { client, number, to, ask, lives } => {
                let bug = self.bug;
                let replica = &mut self.replicas[to];
                let is_of_another_life = lives.iter().any(|(of, life)| replica.lives[*of] > *life);
                if replica.has_no_vote || (is_of_another_life && bug != Bug::PromiseOfAnotherLife) {
                    return;
                }
                let promised = replica.held.clone();
                let (takes, ballot) = match &ask {
                    Ask::Promise(ballot) => (false, *ballot),
                    Ask::Take { next, .. } => (true, *next),
                };
                let mut said = match (&ask, bug) {
                    (Ask::Take { ballot, register, .. }, Bug::TakesBelowItsPromise) => {
                        Ok(register.clone().with_promise(*ballot))
                    }
                    _ => replica.held.clone().answer(ask, replica.floor),
                };
                if let Ok(next) = &said {
                    replica.held = next.clone();
                    replica.top = replica.top.max(ballot.time);
                    if bug != (if takes { Bug::TakenNotOnDisk } else { Bug::PromiseNotOnDisk }) {
                        replica.on_disk = next.clone();
                    }
                }
                if !takes && said.is_ok() {
                    said = Ok(promised); // a promise returns the previous state
                }
                let life = replica.life;
                let asked = (client, number, takes);
                self.under_way.push(Message::Said { asked, from: to, life, said });
            }
            Message::Said { asked: (at, number, takes), from, life, said } => {
                let client = &self.clients[at];
                let is_late = client.number != number || client.proposed.is_some() != takes;
                if !is_late && client.ended.is_none() {
                    self.hear(at, from, life, said);
                }
            }
        }
    }

    fn hear(&mut self, at: usize, from: usize, life: u32, said: Result<Register, Refused>) {
        let (step, bug) = (self.step, self.bug);
        let client = &mut self.clients[at];
        let is_proposed = client.proposed.is_some();
        let stand = match said {
            Err(refused) => client.round.fail(uid(from), Some(refused)),
            Ok(_) if is_proposed => client.round.take(uid(from)),
            Ok(register) => {
                client.lives.insert(from, life);
                client.round.promise(uid(from), register)
            }
        };
        match (stand, client.proposed.clone()) {
            (Stand::Open, _) => {}
            (Stand::Lost, _) => {
                if client.number < ROUNDS_MAX {
                    self.ask_for_promises(at);
                }
            }
            (Stand::Met, Some(proposed)) => {
                client.ended = Some((step, list(&proposed)));
                self.leases.extend(proposed.lease());
                client.next = Some((Ballot { time: client.ballot.time, tag: u64::MAX }, proposed));
            }
            (Stand::Met, None) => {
                let (mut there, is_decided) = client.round.there();
                if bug == Bug::FirstAnswerCounts {
                    there = client.round.first().clone();
                }
                if client.reads && (is_decided || bug == Bug::ReadWithoutWriting) {
                    client.ended = Some((step, list(&there)));
                    self.leases.extend(there.lease());
                    return;
                }
                let mine = at as u8;
                let next = if client.reads || list(&there).contains(&mine) {
                    there.proposed(client.ballot)
                } else {
                    appended(&there, at, client.ballot)
                };
                self.propose(at, next);
            }
        }
    }

    fn propose(&mut self, at: usize, register: Register) {
        let client = &mut self.clients[at];
        client.proposed = Some(register.clone());
        let (number, ballot) = (client.number, client.ballot);
        let next = Ballot { time: ballot.time, tag: u64::MAX };
        for to in client.round.propose() {
            let (to, lives) = (to.0 as usize - 1, client.lives.clone());
            let ask = Ask::Take { ballot, register: register.clone(), next };
            self.under_way.push(Message::Asked { client: at, number, to, ask, lives });
        }
    }

    /// Starts a client that continues from the finished round of another client on the same node,
    /// using the ballot that the acceptors already promised.
    fn go_on(&mut self, from: usize) {
        let before = &mut self.clients[from];
        let Some((ballot, there)) = before.next.take() else { return };
        let takers: Vec<Uid> = before.round.takers().iter().copied().collect();
        let lives = before.lives.clone();
        let at = self.clients.len();
        self.begin();
        self.under_way.truncate(self.under_way.len() - REPLICAS); // discard the prepare messages, which this client skips
        let client = &mut self.clients[at];
        let sets = vec![WriteSet { members: (0..REPLICAS).map(uid).collect(), needed: 2 }];
        client.round = Round::after(sets, &takers, &there);
        (client.ballot, client.lives, client.reads) = (ballot, lives, false);
        let next = appended(&there, at, ballot);
        self.propose(at, next);
    }

    /// Copies one replica's accepted state to another, as anti-entropy does.
    fn spread(&mut self) {
        let (from, to) = (self.chance.below(REPLICAS), self.chance.below(REPLICAS));
        let theirs = self.replicas[from].held.clone();
        let replica = &mut self.replicas[to];
        match self.bug {
            Bug::LearnsBelowItsPromise if theirs.taken() > replica.held.taken() => {
                let promised = replica.held.promised();
                replica.held = theirs.with_promise(promised);
            }
            _ => _ = replica.held.learn(&theirs),
        }
        replica.on_disk = replica.held.clone();
    }

    fn crash(&mut self) {
        let at = self.chance.below(REPLICAS);
        self.replicas[at].held = self.replicas[at].on_disk.clone();
        let is_there = |message: &Message| match message {
            Message::Asked { to, .. } => *to != at,
            Message::Said { from, .. } => *from != at,
        };
        self.under_way.retain(is_there);
    }

    /// Wipes one replica, unless another is still recovering. Losing two at once can lose data.
    fn lose_data(&mut self) {
        if self.replicas.iter().any(|replica| replica.has_no_vote) {
            return;
        }
        let at = self.chance.below(REPLICAS);
        let (life, lives) = (self.replicas[at].life + 1, self.replicas[at].lives);
        let has_no_vote = self.bug != Bug::ForgetfulVote;
        self.replicas[at] = Replica { life, lives, has_no_vote, ..Replica::default() };
    }

    /// Completes the recovery of a wiped replica: it synchronizes with all other replicas, which
    /// learn of its new incarnation.
    fn come_back(&mut self) {
        let Some(at) = (0..REPLICAS).find(|at| self.replicas[*at].has_no_vote) else { return };
        for other in (0..REPLICAS).filter(|other| *other != at) {
            self.replicas[other].lives[at] = self.replicas[at].life;
            let (theirs, top) = (self.replicas[other].held.clone(), self.replicas[other].top);
            let replica = &mut self.replicas[at];
            replica.held.learn(&theirs);
            replica.floor = replica.floor.max(top);
        }
        self.replicas[at].on_disk = self.replicas[at].held.clone();
        self.replicas[at].has_no_vote = false;
    }

    /// Checks linearizability: all results must be prefixes of one growing list, consistent with
    /// the real-time order of the clients.
    fn check(&self) -> Result<(), String> {
        if self.leases.windows(2).any(|pair| pair[0] != pair[1]) {
            return Err(format!("the lease changed: {:?}", self.leases));
        }
        let ended = self.clients.iter().enumerate();
        let mut ended: Vec<_> = ended
            .filter_map(|(at, it)| Some((at, it.began, it.reads, it.ended.clone()?)))
            .collect();
        ended.sort_by_key(|(.., (_, list))| list.len());
        for (at, _, reads, (_, list)) in &ended {
            if !reads && list.iter().filter(|it| **it == *at as u8).count() != 1 {
                return Err(format!("client {at} does not appear exactly once in {list:?}"));
            }
        }
        for pair in ended.windows(2) {
            let (shorter, longer) = (&pair[0].3.1, &pair[1].3.1);
            if !longer.starts_with(shorter) {
                return Err(format!("{shorter:?} is not a prefix of {longer:?}"));
            }
        }
        for (before, .., (at, earlier)) in &ended {
            for (after, began, reads, (_, later)) in &ended {
                let is_behind = later.len() < earlier.len()
                    || (later.len() == earlier.len() && !reads && before != after);
                if at < began && is_behind {
                    return Err(format!("client {after} started after client {before} saw {earlier:?}, but saw \
                         {later:?}"));
                }
            }
        }
        Ok(())
    }
}

#[test]
fn whatever_the_network_and_the_replicas_do_there_is_one_order() {
    let mut ended = 0;
    for seed in 0..6000 {
        let world = World::new(seed, Bug::None);
        ended += 1;
        if let Err(error) = world.run() {
            panic!("seed {seed}: {error}");
        }
    }
    assert_eq!(ended, 6000);
}

#[test]
fn every_mistake_is_found() {
    for bug in [
        Bug::PromiseNotOnDisk,
        Bug::TakenNotOnDisk,
        Bug::ReadWithoutWriting,
        Bug::TakesBelowItsPromise,
        Bug::LearnsBelowItsPromise,
        Bug::ForgetfulVote,
        Bug::PromiseOfAnotherLife,
        Bug::FirstAnswerCounts,
        Bug::NoMajority,
    ] {
        let found = (0..200_000).find(|seed| World::new(*seed, bug).run().is_err());
        assert!(found.is_some(), "{bug:?}");
        eprintln!("{bug:?}: seed {}", found.unwrap_or_default());
    }
}

#[test]
fn what_was_learned_since_is_not_replaced_by_what_is_older() {
    let ballot = |time| Ballot { time, tag: 1 };
    let record = Record {
        value: Some(Value::Plain("v".into())),
        request: RequestId(1),
        checksum: 0,
        rank: None,
        ends_ms: None,
    };
    let made = |time| Register::default().written(record.clone(), None, ballot(time), 0);
    let mut register = Register::default().answer(Ask::Promise(ballot(3)), 0).unwrap();
    assert!(!register.learn(&made(2)), "a state below the promised ballot should be ignored");
    assert!(register.learn(&made(5)));
    assert_eq!(
        register.answer(Ask::Take { ballot: ballot(3), register: made(3), next: ballot(4) }, 0),
        Err(Refused(ballot(5)))
    );
}
