//! Simulates a linearizable keyspace, including nodes that lose their data. Requests are modelled
//! on `kvd/crates/coordinator/src/register`, and acceptors on
//! `kvd/crates/cluster/src/replica/acceptor.rs`.

mod proposals;

pub(super) use proposals::Proposal;

use super::moves::{Compare, Stage};
use super::one_order::{Found, State, Step, one_order};
use super::*;
use kvd_core::id::RequestId;
use kvd_core::membership::read_eligibility;
use kvd_core::paxos::change::{Attempt, Change, Condition, Done, What};
use kvd_core::paxos::{Ask, Ballot, Refused, Register};
use kvd_core::placement::history::Coverage;
use kvd_core::value::Value;
use kvd_core::version::object::Record;
use kvd_core::version::vector::Clock;
use proposals::{Last, Task};

/// The maximum number of client requests in a run. It is below the 64 clients whose last request a
/// register records.
const REQUESTS_MAX: usize = 60;

/// The replicas that promised, each with its start count at the time.
type Promises = BTreeMap<Uid, u64>;

/// A node's registers and its other Paxos state.
#[derive(Default)]
pub(super) struct Registers {
    pub(super) keys: Vec<Register>,
    /// The node promises no ballot at or before this time.
    floor: u64,
    /// An upper bound on the time of every ballot that the node has promised.
    through: u64,
    /// The start count of each node, as far as this node knows.
    pub(super) starts: [u64; NODES],
    /// Set after the node lost its data: for each peer, the layout under which it has synchronized
    /// and a bit set of the keys.
    lost: Option<BTreeMap<Uid, (LayoutId, u32)>>,
    /// The last decision for each key, which is kept only in memory.
    last: Vec<Option<Last>>,
}

/// A client request and its result.
pub(super) struct Request {
    key: usize,
    change: Change,
    step: Step,
    /// Whether the client was told that the request was not applied.
    is_void: bool,
}

/// A Paxos request to an acceptor.
#[derive(Clone)]
pub(super) struct Question {
    asker: usize,
    key: usize,
    ask: Ask,
    known: Known,
    promises: Promises,
    /// Whether the acceptor has validated the request and is about to store it.
    is_checked: bool,
}

/// An acceptor's response.
#[derive(Clone, Debug)]
pub(super) enum Said {
    /// The request succeeded. Contains the previously accepted state and the acceptor's start
    /// count.
    Done(Register, u64),
    Refused(Refused),
    /// The acceptor cannot serve the request.
    Failed,
    /// The proposer does not know all replica sets.
    Stale,
}

fn state(register: &Register) -> State {
    let value = register.value().and_then(|record| record.value.as_ref());
    value.map(|value| u64::from_be_bytes(value.stored()[..].try_into().unwrap()))
}

impl Registers {
    pub(super) fn new() -> Self {
        let last = (0..KEYS).map(|_| None).collect();
        Self { keys: vec![Register::default(); KEYS], last, ..Self::default() }
    }

    pub(super) fn has_vote(&self) -> bool {
        self.lost.is_none()
    }

    pub(super) fn through(&self) -> u64 {
        self.through
    }

    /// Discards the state that is kept only in memory.
    pub(super) fn forget(&mut self) {
        self.last.fill_with(|| None);
    }

    pub(super) fn give_up(&mut self, key: usize) {
        let copy = std::mem::take(&mut self.keys[key]);
        self.floor = self.floor.max(copy.taken().max(copy.promised()).time);
    }
}

impl Sim {
    pub(super) fn is_linearizable(&self) -> bool {
        self.keyspace.is_linearizable()
    }

    /// Returns whether a message is from the latest start of its sender that the receiver knows.
    pub(super) fn is_of_this_life(&mut self, (from, to): (usize, usize), starts: u64) -> bool {
        let known = &mut self.nodes[to].registers.starts[from];
        *known = starts.max(*known);
        *known == starts
    }

    fn now(&mut self) -> u64 {
        self.now += 1;
        self.now
    }

    /// Returns a ballot above `above`. Some nodes' clocks are ahead of others.
    fn ballot_above(&mut self, at: usize, above: Ballot) -> Ballot {
        let ahead_ms = [0, 5, 1000][at % 3];
        Ballot::above(above, self.now / 8 + ahead_ms, self.rng.bits())
    }

    // === Clients ===

    pub(super) fn read_register(&mut self, at: usize, key: usize) {
        self.ask_for(at, key, Change::read(), (Found::Whatever, None));
    }

    /// Checks that a read and a write succeed when they run one at a time without contention.
    pub(super) fn serves_registers(&mut self) {
        let acting = self.acting();
        for reads in [true, false] {
            let (Some(at), key) = (self.rng.pick(&acting), self.rng.below(KEYS)) else { return };
            match reads {
                true => self.read_register(at, key),
                false => self.write_register(at, key),
            }
            self.is_answered();
        }
    }

    fn is_answered(&mut self) {
        self.drain();
        let is_answered = self.requests.last().is_none_or(|it| it.step.answered.is_some());
        if self.failure.is_none() && !is_answered {
            let number = self.requests.len() - 1;
            self.fails(Failure::Refused(format!("request {number} received no response")));
        }
    }

    /// Reads every key on every node after healing, and checks that the results are linearizable.
    pub(super) fn read_registers(&mut self) {
        for key in 0..KEYS {
            for at in self.acting() {
                self.read_register(at, key);
                self.is_answered();
            }
        }
        if self.failure.is_none() {
            self.check_order();
        }
    }

    /// Starts a random write, or retries one that received no response.
    pub(super) fn write_register(&mut self, at: usize, key: usize) {
        if self.rng.one_in(3) && self.try_again(at) {
            return;
        }
        let number = self.requests.len() as u64;
        let is_put = !self.rng.one_in(4);
        let value = is_put.then(|| Value::Plain(number.to_be_bytes().to_vec().into()));
        let seen = self.rng.pick(&self.contexts[key]);
        let (condition, found) = match (self.rng.below(3), seen) {
            (0, _) => (Condition::Absent, Found::This(None)),
            (1, Some((name, state))) => {
                (Condition::Unchanged(Clock::of_dots([name])), Found::This(state))
            }
            _ => (Condition::None, Found::Whatever),
        };
        let request = RequestId(u128::from(number + 1) << 64 | 1);
        let record = Record { value, request, checksum: 0, rank: None, ends_ms: None };
        let change =
            Change { request, attempt: Attempt::First, condition, what: What::This(record) };
        self.ask_for(at, key, change, (found, Some(is_put.then_some(number))));
    }

    fn ask_for(
        &mut self,
        at: usize,
        key: usize,
        change: Change,
        (found, left): (Found, Option<State>),
    ) {
        if self.requests.len() >= REQUESTS_MAX && !self.healed {
            return;
        }
        let number = self.requests.len();
        let step = Step { asked: self.now(), answered: None, found, left };
        self.note(|_| format!("n{at} receives request {number}: k{key} {step:?}"));
        self.requests.push(Request { key, change: change.clone(), step, is_void: false });
        self.set_out((at, key), change, Task::Request(number));
    }

    fn try_again(&mut self, at: usize) -> bool {
        let is_open = |number: &usize| {
            let it = &self.requests[*number];
            let is_it = |one: &Proposal| matches!(one.task, Task::Request(of) if of == *number);
            let is_over = it.step.answered.is_some() || it.is_void || it.change.is_read();
            !is_over && !self.proposals.values().any(is_it)
        };
        let open: Vec<usize> = (0..self.requests.len()).filter(is_open).collect();
        let Some(number) = self.rng.pick(&open) else { return false };
        self.note(|_| format!("n{at} receives a retry of request {number}"));
        let request = &mut self.requests[number];
        request.change.attempt = Attempt::Retry;
        let (key, change) = (request.key, request.change.clone());
        self.set_out((at, key), change, Task::Request(number));
        true
    }

    fn answer(&mut self, number: usize, register: &Register, done: &Done) {
        let (now, there) = (self.now(), state(register));
        let request = &mut self.requests[number];
        let (key, step) = (request.key, &mut request.step);
        step.answered = Some(now);
        let seen = match done {
            Done::Written(name) => Some((*name, step.left.unwrap_or(there))),
            Done::Read if request.change.is_read() => {
                step.found = Found::This(there);
                register.name().map(|name| (name, there))
            }
            Done::Read => register.name().map(|name| (name, None)), // there was nothing to delete
            Done::Otherwise => {
                // A retry repeats a recorded rejection, which need not match the current value.
                step.found = match (step.found, &request.change.condition) {
                    (Found::This(None), Condition::Unchanged(_)) => Found::This(there),
                    (Found::This(expected), _) if expected == there => Found::Not(expected),
                    _ => Found::This(there),
                };
                step.left = None;
                None
            }
            Done::Added(..) | Done::NoNumber => unreachable!("the simulation sends no increments"),
            Done::Forgotten | Done::Fenced => {
                step.answered = None;
                return;
            }
        };
        match request.change.is_read() {
            true => self.counts.read += 1,
            false => self.counts.acked += 1,
        }
        self.contexts[key].extend(seen);
        self.note(|_| format!("request {number}: {done:?}, {there:?}"));
    }

    /// Checks that the client history of every key is linearizable.
    pub(super) fn check_order(&mut self) {
        for key in 0..KEYS {
            let counts = |it: &&Request| {
                let is_seen = it.step.answered.is_some() || !it.change.is_read();
                it.key == key && !it.is_void && is_seen
            };
            let steps: Vec<Step> =
                self.requests.iter().filter(counts).map(|it| it.step.clone()).collect();
            if let Err(stuck) = one_order(&steps) {
                return self.fails(Failure::Stale(format!("k{key} is not linearizable: none of {stuck:?} can be ordered next")));
            }
        }
    }

    // === Acceptors ===

    /// Handles a Paxos request. Like `kvd/crates/cluster/src/replica/acceptor.rs`, it validates the
    /// request both before and after storing it.
    pub(super) fn asked(&mut self, to: usize, op: u64, mut it: Question) {
        let asker = it.asker;
        let mut covers = self.covers(to, it.key, &it.known);
        if covers == Coverage::Ahead && to != asker && self.exchange(to, asker) {
            covers = self.covers(to, it.key, &it.known);
        }
        let (keyspace, token) = (self.keyspace, self.keys[it.key]);
        let is_foreign = self.nodes[to].history.is_foreign(uid(to), keyspace, token);
        let is_stale = covers != Coverage::Known || is_foreign;
        let ours = &self.nodes[to].registers;
        let is_of_another_life =
            it.promises.iter().any(|(uid, then)| ours.starts[node_of(*uid)] > *then);
        let is_take = matches!(it.ask, Ask::Take { .. });
        let no = match () {
            () if it.is_checked => None,
            () if is_stale => Some(Said::Stale),
            () if !ours.has_vote() && self.bug != Some(Bug::ForgetfulVote) => Some(Said::Failed),
            () if is_of_another_life => Some(Said::Refused(Refused(Ballot::default()))),
            () => None,
        };
        if let Some(said) = no {
            self.note(|_| format!("n{to} rejects op {op}: {said:?}"));
            return self.send(to, asker, Body::Told { op, is_take, said });
        }
        if !it.is_checked && self.rng.one_in(4) {
            it.is_checked = true;
            return self.send(to, to, Body::Ask { op, it });
        }
        let ours = &mut self.nodes[to].registers;
        let (before, starts) = (ours.keys[it.key].clone(), ours.starts[to]);
        let said = match before.clone().answer(it.ask, ours.floor) {
            Ok(next) => {
                ours.through = ours.through.max(next.promised().time);
                ours.keys[it.key] = next;
                Said::Done(before, starts)
            }
            Err(refused) => Said::Refused(refused),
        };
        let said = if is_stale { Said::Stale } else { said };
        self.note(|_| format!("n{to} responds to op {op}, accept={is_take}: {said:?}"));
        self.send(to, asker, Body::Told { op, is_take, said });
    }

    /// Returns a replica's accepted state, if it may serve reads under that layout.
    pub(super) fn look(
        &mut self,
        (from, to): (usize, usize),
        key: usize,
        under: LayoutId,
    ) -> Option<Register> {
        let may = self.copy_under((from, to), key, under).is_some();
        let ours = &self.nodes[to].registers;
        let votes = ours.has_vote() || self.bug == Some(Bug::ForgetfulVote);
        (may && votes).then(|| ours.keys[key].clone())
    }

    /// Applies a state that was decided without this replica.
    pub(super) fn learn_register(&mut self, to: usize, key: usize, register: &Register) {
        let (keyspace, token) = (self.keyspace, self.keys[key]);
        if !self.nodes[to].history.is_foreign(uid(to), keyspace, token) {
            self.nodes[to].registers.keys[key].learn(register);
        }
    }

    // === Synchronization ===

    /// Handles a synchronization response for a register. Continues to the next stage once the
    /// local copy is up to date, running a Paxos round first if necessary.
    pub(super) fn registers_compared(
        &mut self,
        at: usize,
        from: usize,
        compare: &Compare,
        (theirs, through): (&Register, u64),
    ) {
        let ours = &mut self.nodes[at].registers;
        match compare.stage {
            Stage::Copies => {
                ours.keys[compare.key].learn(theirs);
                match ours.keys[compare.key].has_all_of(theirs) {
                    true => self.compare_next(at, from, compare),
                    false => self.level(at, compare.key, Some((from, compare.clone()))),
                }
            }
            Stage::Promises => {
                ours.floor = ours.floor.max(through);
                self.compare_next(at, from, compare);
            }
            Stage::Still => self.is_level_with(at, from, compare),
        }
    }

    fn compare_next(&mut self, at: usize, with: usize, compare: &Compare) {
        let stage = match compare.stage {
            Stage::Copies => Stage::Promises,
            Stage::Promises | Stage::Still => Stage::Still,
        };
        self.send(at, with, Body::Compare(Compare { stage, ..compare.clone() }));
    }

    // === Data loss ===

    /// Wipes a node and gives it another node's layouts. Only one node is wiped at a time, because
    /// wiping more could lose data permanently.
    pub(super) fn lose_data(&mut self) {
        let is_whole = |node: &Node| !node.is_dead && node.registers.has_vote();
        let acting = self.acting();
        let (Some(at), Some(from)) = (self.rng.pick(&acting), self.rng.pick(&acting)) else {
            return;
        };
        let history = Arc::clone(&self.nodes[from].history);
        let is_told =
            at != from && self.reaches(from, at) && history.head().member(uid(at)).is_some();
        if !is_told || !self.nodes.iter().all(is_whole) {
            return;
        }
        self.forget(at);
        let node = &mut self.nodes[at];
        let mut registers = Registers { lost: Some(BTreeMap::new()), ..Registers::new() };
        registers.starts[at] = node.registers.starts[at] + 1;
        (node.registers, node.history) = (registers, history);
        self.note(|_| format!("n{at} loses its data and receives the layouts from n{from}"));
    }

    /// Synchronizes a wiped node with all other nodes, so that it can take part in quorums again.
    pub(super) fn regain_vote(&mut self, at: usize) {
        let history = Arc::clone(&self.nodes[at].history);
        let Some(compared) = &self.nodes[at].registers.lost else { return };
        let (all, under) = ((1 << KEYS) - 1, history.head().id());
        let is_level = |it: &(&Uid, &(LayoutId, u32))| *it.1 == (under, all);
        let matched = compared.iter().filter(is_level).map(|(uid, _)| *uid).collect();
        if read_eligibility::is_level(&history, uid(at), &matched) {
            self.note(|_| format!("n{at} counts toward quorums again"));
            self.nodes[at].registers.lost = None;
            return;
        }
        for other in history.members().into_iter().map(|it| it.uid).filter(|it| *it != uid(at)) {
            for key in 0..KEYS {
                let register = self.nodes[at].registers.keys[key].clone();
                self.send(at, node_of(other), Body::Repair { key, register, under });
            }
        }
    }

    /// Handles an anti-entropy request from a node that lost its data.
    pub(super) fn repair(
        &mut self,
        (from, to): (usize, usize),
        key: usize,
        (register, under): (&Register, LayoutId),
    ) {
        // The nodes reconnect and exchange layouts.
        if !self.exchange(to, from) {
            return;
        }
        let ours = &mut self.nodes[to].registers;
        ours.keys[key].learn(register);
        let (register, through) = (ours.keys[key].clone(), ours.through);
        self.send(to, from, Body::Repaired { key, register, under, through });
    }

    pub(super) fn repaired(
        &mut self,
        (from, to): (usize, usize),
        key: usize,
        (theirs, through): (&Register, u64),
        under: LayoutId,
    ) {
        let ours = &mut self.nodes[to].registers;
        let Some(compared) = &mut ours.lost else { return };
        ours.keys[key].learn(theirs);
        if !ours.keys[key].has_all_of(theirs) {
            return self.level(to, key, None);
        }
        ours.floor = ours.floor.max(through);
        let compared = compared.entry(uid(from)).or_insert((under, 0));
        if compared.0 != under {
            *compared = (under, 0);
        }
        compared.1 |= 1 << key;
    }
}
