//! A seeded simulation of Paxos acceptors and proposers on a network that drops and reorders
//! messages. Each client either reads the value or appends its client ID to it, so every result
//! shows exactly which writes preceded it.

use super::round::{Round, RoundStatus};
use super::*;
use crate::id::Uid;
use crate::placement::preference::WriteSet;
use crate::value::Value;
use bytes::Bytes;
use std::collections::BTreeMap;
use test_support::rng::Rng;
use test_support::tier::by_tier;

const REPLICAS: usize = 3;
const CLIENTS: usize = 12;
const ROUNDS_MAX: usize = 8;

/// A deliberately injected protocol bug that the checks must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum InjectedBug {
    None,
    /// A promise is acknowledged before it is durable.
    PromiseNotOnDisk,
    /// An accepted state is acknowledged before it is durable.
    AcceptNotOnDisk,
    /// A read returns the newest state even if it is not decided.
    ReadWithoutWriting,
    /// An acceptor accepts a proposal despite having promised a higher ballot.
    AcceptsBelowPromise,
    /// Anti-entropy copies accepted states without regard to promises.
    LearnsBelowPromise,
    /// A replica that lost its data takes part in quorums immediately.
    VotesAfterDataLoss,
    /// A promise is still counted after the replica that made it has lost its data.
    PromiseFromOldIncarnation,
    /// The proposer builds on the state from the first promise, instead of the state with the
    /// highest ballot.
    UsesFirstResponse,
    /// A single replica counts as a quorum.
    NoMajority,
}

#[derive(Default)]
struct Replica {
    in_memory: Register,
    on_disk: Register,
    /// The number of times the replica has restarted with no data.
    incarnation: u32,
    /// The latest incarnation of each other replica, as seen by this replica.
    incarnations: [u32; REPLICAS],
    is_recovering: bool,
    max_ballot_time: u64,
    floor: u64,
}

struct Client {
    reads: bool,
    clock_offset_ms: u64,
    began: usize,
    round: Round,
    number: usize,
    ballot: Ballot,
    /// The incarnation of each replica at the time of its promise.
    incarnations: BTreeMap<usize, u32>,
    proposed: Option<Register>,
    ended: Option<(usize, Vec<u8>)>,
    /// The ballot that the acceptors promised for the next round, and the decided state. Another
    /// client can use them to skip the prepare phase.
    next: Option<(Ballot, Register)>,
}

enum Message {
    Request {
        client: usize,
        number: usize,
        to: usize,
        request: AcceptorRequest,
        incarnations: BTreeMap<usize, u32>,
    },
    Response {
        request_key: (usize, usize, bool),
        from: usize,
        incarnation: u32,
        result: Result<Register, BallotRejected>,
    },
}

struct Simulation {
    bug: InjectedBug,
    rng: Rng,
    step: usize,
    replicas: [Replica; REPLICAS],
    clients: Vec<Client>,
    in_flight: Vec<Message>,
    /// The leases of all decided states that clients have observed.
    leases: Vec<Lease>,
}

fn make_uid(at: usize) -> Uid {
    Uid(at as u128 + 1)
}

fn decode_list(register: &Register) -> Vec<u8> {
    match register.value().and_then(|record| record.value.as_ref()) {
        Some(value) => value.stored_bytes().to_vec(),
        None => Vec::new(),
    }
}

/// Returns the register state that results from appending the client ID `client` to the value in
/// `current`.
fn append_client_number(current: &Register, client: usize, ballot: Ballot) -> Register {
    let value = [&decode_list(current)[..], &[client as u8]].concat();
    let record = Record {
        value: Some(Value::Plain(Bytes::from(value))),
        request: RequestId(client as u128 + 1),
        checksum: 0,
        rank: None,
        expires_at_ms: Some(change::encode_ttl(1)),
        attempt_tag: None,
        value_type: Default::default(),
    };
    // Like an increment, the append keeps the lease that the first write started.
    let mut history = History::default();
    history.ttl_origin = current.lease().map(|lease| lease.origin);
    current.after_write(record, &history, ballot, 0)
}

impl Simulation {
    fn new(seed: u64, bug: InjectedBug) -> Self {
        Self {
            bug,
            rng: Rng::new(seed),
            step: 0,
            replicas: Default::default(),
            clients: Vec::new(),
            in_flight: Vec::new(),
            leases: Vec::new(),
        }
    }

    fn run(mut self) -> Result<(), String> {
        while self.step < 1500 {
            self.step += 1;
            match self.rng.below(40) {
                0 if self.clients.len() < CLIENTS => {
                    let ended = self.clients.iter().rposition(|client| client.next.is_some());
                    match ended.filter(|_| self.rng.one_in(2)) {
                        Some(from) => self.continue_from(from),
                        None => self.start_client(),
                    }
                }
                1 => self.run_anti_entropy(),
                2 if self.rng.one_in(3) => self.crash(),
                3 if self.rng.one_in(4) => self.lose_data(),
                4 => self.recover_replica(),
                5 => self.retry_client(),
                _ if self.in_flight.is_empty() => {}
                _ => {
                    let at = self.rng.below(self.in_flight.len());
                    let message = self.in_flight.swap_remove(at);
                    if !self.rng.one_in(12) {
                        self.deliver(message);
                    }
                }
            }
        }
        self.check()
    }

    fn start_client(&mut self) {
        let client = Client {
            reads: self.rng.one_in(3),
            // Some clocks are far behind the others.
            clock_offset_ms: [0, 5, 1000][self.rng.below(3)],
            began: self.step,
            round: Round::new(Vec::new()),
            number: 0,
            ballot: Ballot::default(),
            incarnations: BTreeMap::new(),
            proposed: None,
            ended: None,
            next: None,
        };
        self.clients.push(client);
        self.send_prepare(self.clients.len() - 1);
    }

    /// Starts a new round for a random client that has not finished.
    fn retry_client(&mut self) {
        if self.clients.is_empty() {
            return;
        }
        let at = self.rng.below(self.clients.len());
        if self.clients[at].ended.is_none() && self.clients[at].number < ROUNDS_MAX {
            self.send_prepare(at);
        }
    }

    fn send_prepare(&mut self, at: usize) {
        let needed = if self.bug == InjectedBug::NoMajority { 1 } else { 2 };
        let tag = self.rng.below(usize::MAX) as u64;
        let client = &mut self.clients[at];
        let now_ms = self.step as u64 / 8 + client.clock_offset_ms;
        client.ballot =
            Ballot::new_above(client.ballot.max(client.round.highest_ballot()), now_ms, tag);
        client.round =
            Round::new(vec![WriteSet { members: (0..REPLICAS).map(make_uid).collect(), needed }]);
        client.number += 1;
        client.proposed = None;
        client.incarnations.clear();
        let (number, request) = (client.number, AcceptorRequest::Promise(client.ballot));
        for to in 0..REPLICAS {
            let (request, incarnations) = (request.clone(), BTreeMap::new());
            self.in_flight.push(Message::Request { client: at, number, to, request, incarnations });
        }
    }

    fn deliver(&mut self, message: Message) {
        match message {
            Message::Request { client, number, to, request: ask, incarnations: lives } => {
                let bug = self.bug;
                let replica = &mut self.replicas[to];
                let is_from_old_incarnation =
                    lives.iter().any(|(of, incarnation)| replica.incarnations[*of] > *incarnation);
                if replica.is_recovering
                    || (is_from_old_incarnation && bug != InjectedBug::PromiseFromOldIncarnation)
                {
                    return;
                }
                let promised = replica.in_memory.clone();
                let (is_accept, ballot) = match &ask {
                    AcceptorRequest::Promise(ballot) => (false, *ballot),
                    AcceptorRequest::Accept { next, .. } => (true, *next),
                };
                let mut result = match (&ask, bug) {
                    (
                        AcceptorRequest::Accept { ballot, register, .. },
                        InjectedBug::AcceptsBelowPromise,
                    ) => Ok(register.clone().with_promise(*ballot)),
                    _ => replica.in_memory.clone().handle_request(ask, replica.floor),
                };
                if let Ok(next) = &result {
                    replica.in_memory = next.clone();
                    replica.max_ballot_time = replica.max_ballot_time.max(ballot.time);
                    if bug
                        != (if is_accept {
                            InjectedBug::AcceptNotOnDisk
                        } else {
                            InjectedBug::PromiseNotOnDisk
                        })
                    {
                        replica.on_disk = next.clone();
                    }
                }
                if !is_accept && result.is_ok() {
                    result = Ok(promised); // a promise returns the previous state
                }
                let incarnation = replica.incarnation;
                let request_key = (client, number, is_accept);
                self.in_flight.push(Message::Response {
                    request_key,
                    from: to,
                    incarnation,
                    result,
                });
            }
            Message::Response {
                request_key: (at, number, is_accept),
                from,
                incarnation,
                result,
            } => {
                let client = &self.clients[at];
                let is_late = client.number != number || client.proposed.is_some() != is_accept;
                if !is_late && client.ended.is_none() {
                    self.handle_response(at, from, incarnation, result);
                }
            }
        }
    }

    fn handle_response(
        &mut self,
        at: usize,
        from: usize,
        incarnation: u32,
        result: Result<Register, BallotRejected>,
    ) {
        let (step, bug) = (self.step, self.bug);
        let client = &mut self.clients[at];
        let is_proposed = client.proposed.is_some();
        let status = match result {
            Err(refused) => client.round.record_failure(make_uid(from), Some(refused)),
            Ok(_) if is_proposed => client.round.record_accept(make_uid(from)),
            Ok(register) => {
                client.incarnations.insert(from, incarnation);
                client.round.record_promise(make_uid(from), register)
            }
        };
        match (status, client.proposed.clone()) {
            (RoundStatus::Pending, _) => {}
            (RoundStatus::Failed, _) => {
                if client.number < ROUNDS_MAX {
                    self.send_prepare(at);
                }
            }
            (RoundStatus::QuorumReached, Some(proposed)) => {
                client.ended = Some((step, decode_list(&proposed)));
                self.leases.extend(proposed.lease());
                client.next = Some((Ballot { time: client.ballot.time, tag: u64::MAX }, proposed));
            }
            (RoundStatus::QuorumReached, None) => {
                let (mut current, is_decided) = client.round.newest_accepted();
                if bug == InjectedBug::UsesFirstResponse {
                    current = client.round.first_promise().clone();
                }
                if client.reads && (is_decided || bug == InjectedBug::ReadWithoutWriting) {
                    client.ended = Some((step, decode_list(&current)));
                    self.leases.extend(current.lease());
                    return;
                }
                let mine = at as u8;
                let next = if client.reads || decode_list(&current).contains(&mine) {
                    current.with_ballot(client.ballot)
                } else {
                    append_client_number(&current, at, client.ballot)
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
            let (to, incarnations) = (to.0 as usize - 1, client.incarnations.clone());
            let request = AcceptorRequest::Accept { ballot, register: register.clone(), next };
            self.in_flight.push(Message::Request { client: at, number, to, request, incarnations });
        }
    }

    /// Starts a client that skips the prepare phase by reusing a promised ballot. The ballot comes
    /// from the completed round of client `from`, which is modeled as running on the same node.
    fn continue_from(&mut self, from: usize) {
        let before = &mut self.clients[from];
        let Some((ballot, current)) = before.next.take() else { return };
        let acceptors: Vec<Uid> = before.round.acceptors().iter().copied().collect();
        let incarnations = before.incarnations.clone();
        let at = self.clients.len();
        self.start_client();
        self.in_flight.truncate(self.in_flight.len() - REPLICAS); // discard the prepare messages, which this client skips
        let client = &mut self.clients[at];
        let sets = vec![WriteSet { members: (0..REPLICAS).map(make_uid).collect(), needed: 2 }];
        client.round = Round::continue_from(sets, &acceptors, &current);
        (client.ballot, client.incarnations, client.reads) = (ballot, incarnations, false);
        let next = append_client_number(&current, at, ballot);
        self.propose(at, next);
    }

    /// Copies one replica's accepted state to another, as anti-entropy does.
    fn run_anti_entropy(&mut self) {
        let (from, to) = (self.rng.below(REPLICAS), self.rng.below(REPLICAS));
        let theirs = self.replicas[from].in_memory.clone();
        let replica = &mut self.replicas[to];
        match self.bug {
            InjectedBug::LearnsBelowPromise
                if theirs.accepted_ballot() > replica.in_memory.accepted_ballot() =>
            {
                let promised = replica.in_memory.promised_ballot();
                replica.in_memory = theirs.with_promise(promised);
            }
            _ => _ = replica.in_memory.adopt_if_newer(&theirs),
        }
        replica.on_disk = replica.in_memory.clone();
    }

    fn crash(&mut self) {
        let at = self.rng.below(REPLICAS);
        self.replicas[at].in_memory = self.replicas[at].on_disk.clone();
        let is_there = |message: &Message| match message {
            Message::Request { to, .. } => *to != at,
            Message::Response { from, .. } => *from != at,
        };
        self.in_flight.retain(is_there);
    }

    /// Wipes a random replica, unless another replica is still recovering. Wiping two replicas at
    /// the same time could legitimately lose data.
    fn lose_data(&mut self) {
        if self.replicas.iter().any(|replica| replica.is_recovering) {
            return;
        }
        let at = self.rng.below(REPLICAS);
        let (incarnation, incarnations) =
            (self.replicas[at].incarnation + 1, self.replicas[at].incarnations);
        let is_recovering = self.bug != InjectedBug::VotesAfterDataLoss;
        self.replicas[at] =
            Replica { incarnation, incarnations, is_recovering, ..Replica::default() };
    }

    /// Completes the recovery of a wiped replica. The replica synchronizes with all other replicas,
    /// and they learn its new incarnation.
    fn recover_replica(&mut self) {
        let Some(at) = (0..REPLICAS).find(|at| self.replicas[*at].is_recovering) else { return };
        for other in (0..REPLICAS).filter(|other| *other != at) {
            self.replicas[other].incarnations[at] = self.replicas[at].incarnation;
            let (theirs, top) =
                (self.replicas[other].in_memory.clone(), self.replicas[other].max_ballot_time);
            let replica = &mut self.replicas[at];
            replica.in_memory.adopt_if_newer(&theirs);
            replica.floor = replica.floor.max(top);
        }
        self.replicas[at].on_disk = self.replicas[at].in_memory.clone();
        self.replicas[at].is_recovering = false;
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
                    return Err(format!(
                        "client {after} started after client {before} saw {earlier:?}, but saw \
                         {later:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}

#[test]
fn history_is_linearizable_under_network_and_replica_faults() {
    let mut ended = 0;
    for seed in 0..by_tier(200, 6000) {
        let world = Simulation::new(seed, InjectedBug::None);
        ended += 1;
        if let Err(error) = world.run() {
            panic!("seed {seed}: {error}");
        }
    }
    assert_eq!(ended, by_tier(200, 6000));
}

#[test]
fn every_injected_bug_is_detected() {
    // Each search starts at a seed that is known to expose the bug.
    for (bug, first) in [
        (InjectedBug::PromiseNotOnDisk, 2937),
        (InjectedBug::AcceptNotOnDisk, 1),
        (InjectedBug::ReadWithoutWriting, 2),
        (InjectedBug::AcceptsBelowPromise, 0),
        (InjectedBug::LearnsBelowPromise, 821),
        (InjectedBug::VotesAfterDataLoss, 0),
        (InjectedBug::PromiseFromOldIncarnation, 3807),
        (InjectedBug::UsesFirstResponse, 0),
        (InjectedBug::NoMajority, 0),
    ] {
        let found = (first..200_000).find(|seed| Simulation::new(*seed, bug).run().is_err());
        assert!(found.is_some(), "{bug:?}");
        eprintln!("{bug:?}: seed {}", found.unwrap_or_default());
    }
}

#[test]
fn learned_state_is_not_replaced_by_an_older_proposal() {
    let ballot = |time| Ballot { time, tag: 1 };
    let record = Record {
        value: Some(Value::Plain("v".into())),
        request: RequestId(1),
        checksum: 0,
        rank: None,
        expires_at_ms: None,
        attempt_tag: None,
        value_type: Default::default(),
    };
    let made = |time| {
        Register::default().after_write(record.clone(), &History::default(), ballot(time), 0)
    };
    let mut register =
        Register::default().handle_request(AcceptorRequest::Promise(ballot(3)), 0).unwrap();
    assert!(
        !register.adopt_if_newer(&made(2)),
        "a state below the promised ballot should be ignored"
    );
    assert!(register.adopt_if_newer(&made(5)));
    assert_eq!(
        register.handle_request(
            AcceptorRequest::Accept { ballot: ballot(3), register: made(3), next: ballot(4) },
            0
        ),
        Err(BallotRejected(ballot(5)))
    );
}
