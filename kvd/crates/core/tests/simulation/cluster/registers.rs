//! Simulates a linearizable keyspace, including nodes that lose their data. Requests are modelled
//! on `kvd/crates/coordinator/src/register`, and acceptors on
//! `kvd/crates/cluster/src/replica/acceptor.rs`.

mod proposals;

pub(super) use proposals::Proposal;

use super::linearizability::{Observation, State, Step, check_linearizable};
use super::moves::{SyncMessage, SyncStage};
use super::*;
use kvd_core::id::RequestId;
use kvd_core::membership::read_eligibility::Recovery;
use kvd_core::paxos::change::{Attempt, Change, Condition, Operation, Outcome};
use kvd_core::paxos::{AcceptorRequest, Ballot, BallotRejected, Register};
use kvd_core::placement::history::ConfigCoverage;
use kvd_core::value::Value;
use kvd_core::version::object::Record;
use kvd_core::version::vector::Clock;
use proposals::{LastDecision, ProposalPurpose};

/// The maximum number of client requests in a simulation run. It must be below 64, because a
/// register's request history tracks at most 64 clients.
const REQUESTS_MAX: usize = 60;

/// The replicas that have promised a Paxos ballot, each mapped to its restart count at the time of
/// the promise.
type Promises = BTreeMap<Uid, u64>;

/// A node's registers and its other Paxos state.
#[derive(Default)]
pub(super) struct Registers {
    pub(super) keys: Vec<Register>,
    /// The Paxos ballot floor. The node rejects any ballot whose timestamp is at or below this
    /// value.
    floor: u64,
    /// An upper bound on the timestamp of every Paxos ballot that the node has promised.
    promised_through: u64,
    /// The highest restart count that this node has observed for each node.
    pub(super) starts: [u64; NODES],
    /// The progress of recovery from data loss, or `None` if the node is not recovering. Each peer
    /// maps to the layout used to synchronize with it and a bitmask of the keys synchronized so
    /// far.
    lost: Option<BTreeMap<Uid, (LayoutId, u32)>>,
    /// The last Paxos decision for each key. The decisions are kept only in memory.
    last: Vec<Option<LastDecision>>,
}

/// A client request and its result.
pub(super) struct ClientRequest {
    key: usize,
    change: Change,
    step: Step,
    /// Whether the client received a response saying that the request was not applied.
    is_not_applied: bool,
}

/// A Paxos request to an acceptor.
#[derive(Clone)]
pub(super) struct AcceptorMessage {
    proposer: usize,
    key: usize,
    request: AcceptorRequest,
    known: KnownLayouts,
    promises: Promises,
    /// Whether the acceptor has validated the request and is about to store it.
    is_validated: bool,
}

/// An acceptor's response.
#[derive(Clone, Debug)]
pub(super) enum AcceptorResponse {
    /// The request succeeded. Contains the previously accepted register state and the acceptor's
    /// restart count.
    Done(Register, u64),
    Refused(BallotRejected),
    /// The acceptor cannot serve the request.
    Failed,
    /// The proposer's layout history is outdated, so it does not know about all replica sets.
    Stale,
}

fn decode_register_state(register: &Register) -> State {
    let value = register.value().and_then(|record| record.value.as_ref());
    value.map(|value| u64::from_be_bytes(value.stored_bytes()[..].try_into().unwrap()))
}

impl Registers {
    pub(super) fn new() -> Self {
        let last = (0..KEYS).map(|_| None).collect();
        Self { keys: vec![Register::default(); KEYS], last, ..Self::default() }
    }

    pub(super) fn counts_toward_quorums(&self) -> bool {
        self.lost.is_none()
    }

    pub(super) fn promised_through(&self) -> u64 {
        self.promised_through
    }

    /// Discards the state that is kept only in memory.
    pub(super) fn clear_volatile_state(&mut self) {
        self.last.fill_with(|| None);
    }

    pub(super) fn drop_copy(&mut self, key: usize) {
        let copy = std::mem::take(&mut self.keys[key]);
        self.floor = self.floor.max(copy.accepted_ballot().max(copy.promised_ballot()).time);
    }
}

impl Sim {
    pub(super) fn is_linearizable(&self) -> bool {
        self.keyspace.is_linearizable()
    }

    /// Records the restart count in an incoming message. Returns `false` if the sender is known to
    /// have restarted since it sent the message.
    pub(super) fn is_from_latest_start(&mut self, from: usize, to: usize, starts: u64) -> bool {
        let known = &mut self.nodes[to].registers.starts[from];
        *known = starts.max(*known);
        *known == starts
    }

    fn now(&mut self) -> u64 {
        self.now += 1;
        self.now
    }

    /// Generates a ballot that is greater than `above`. The ballot time includes a simulated clock
    /// skew that depends on the node.
    fn next_ballot_above(&mut self, at: usize, above: Ballot) -> Ballot {
        let ahead_ms = [0, 5, 1000][at % 3];
        Ballot::new_above(above, self.now / 8 + ahead_ms, self.rng.next_u64())
    }

    // === Clients ===

    pub(super) fn read_register(&mut self, at: usize, key: usize) {
        self.submit_request(at, key, Change::read(), Observation::Any, None);
    }

    /// Checks that a read and a write both succeed when they run sequentially, without contention.
    pub(super) fn check_register_availability(&mut self) {
        let active = self.active_nodes();
        for reads in [true, false] {
            let (Some(at), key) = (self.rng.try_pick(&active), self.rng.below(KEYS)) else {
                return;
            };
            match reads {
                true => self.read_register(at, key),
                false => self.write_register(at, key),
            }
            self.assert_last_request_succeeds();
        }
    }

    fn assert_last_request_succeeds(&mut self) {
        self.deliver_all_messages();
        let is_answered = self.requests.last().is_none_or(|it| it.step.completed_at.is_some());
        if self.failure.is_none() && !is_answered {
            let number = self.requests.len() - 1;
            self.record_failure(Failure::Refused(format!("request {number} received no response")));
        }
    }

    /// Reads every key on every node after all faults have been healed, and checks that the results
    /// are linearizable.
    pub(super) fn read_and_check_all_registers(&mut self) {
        for key in 0..KEYS {
            for at in self.active_nodes() {
                self.read_register(at, key);
                self.assert_last_request_succeeds();
            }
        }
        if self.failure.is_none() {
            self.check_linearizability();
        }
    }

    /// Starts a random write, or retries one that received no response.
    pub(super) fn write_register(&mut self, at: usize, key: usize) {
        if self.rng.one_in(3) && self.retry_request(at) {
            return;
        }
        let number = self.requests.len() as u64;
        let is_put = !self.rng.one_in(4);
        let value = is_put.then(|| Value::Plain(number.to_be_bytes().to_vec().into()));
        let seen = self.rng.try_pick(&self.contexts[key]);
        let (condition, observed) = match (self.rng.below(3), seen) {
            (0, _) => (Condition::Absent, Observation::Exactly(None)),
            (1, Some((name, state))) => {
                (Condition::Unchanged(Clock::from_dots([name])), Observation::Exactly(state))
            }
            _ => (Condition::None, Observation::Any),
        };
        let request = RequestId(u128::from(number + 1) << 64 | 1);
        let record = Record {
            value,
            request,
            checksum: 0,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        let change = Change {
            request,
            session: None,
            attempt: Attempt::First,
            condition,
            operation: Operation::Write(record),
        };
        self.submit_request(at, key, change, observed, Some(is_put.then_some(number)));
    }

    fn submit_request(
        &mut self,
        at: usize,
        key: usize,
        change: Change,
        observed: Observation,
        written: Option<State>,
    ) {
        if self.requests.len() >= REQUESTS_MAX && !self.healed {
            return;
        }
        let number = self.requests.len();
        let step = Step { invoked_at: self.now(), completed_at: None, observed, written };
        self.trace_event(|_| format!("n{at} receives request {number}: k{key} {step:?}"));
        self.requests.push(ClientRequest {
            key,
            change: change.clone(),
            step,
            is_not_applied: false,
        });
        self.start_proposal(at, key, change, ProposalPurpose::Request(number));
    }

    fn retry_request(&mut self, at: usize) -> bool {
        let is_open = |number: &usize| {
            let it = &self.requests[*number];
            let is_it =
                |one: &Proposal| matches!(one.task, ProposalPurpose::Request(of) if of == *number);
            let is_over =
                it.step.completed_at.is_some() || it.is_not_applied || it.change.is_read();
            !is_over && !self.proposals.values().any(is_it)
        };
        let open: Vec<usize> = (0..self.requests.len()).filter(is_open).collect();
        let Some(number) = self.rng.try_pick(&open) else { return false };
        self.trace_event(|_| format!("n{at} receives a retry of request {number}"));
        let request = &mut self.requests[number];
        request.change.attempt = Attempt::Retry;
        let (key, change) = (request.key, request.change.clone());
        self.start_proposal(at, key, change, ProposalPurpose::Request(number));
        true
    }

    fn record_result(&mut self, number: usize, register: &Register, outcome: &Outcome) {
        let (now, current) = (self.now(), decode_register_state(register));
        let request = &mut self.requests[number];
        let (key, step) = (request.key, &mut request.step);
        step.completed_at = Some(now);
        let seen = match outcome {
            Outcome::Written(name) => Some((*name, step.written.unwrap_or(current))),
            Outcome::Read if request.change.is_read() => {
                step.observed = Observation::Exactly(current);
                register.version().map(|name| (name, current))
            }
            Outcome::Read => register.version().map(|name| (name, None)), // there was nothing to delete
            Outcome::ConditionFailed => {
                // A retry repeats a recorded rejection, which need not match the current value.
                step.observed = match (step.observed, &request.change.condition) {
                    (Observation::Exactly(None), Condition::Unchanged(_)) => {
                        Observation::Exactly(current)
                    }
                    (Observation::Exactly(expected), _) if expected == current => {
                        Observation::Not(expected)
                    }
                    _ => Observation::Exactly(current),
                };
                step.written = None;
                None
            }
            Outcome::Added(..)
            | Outcome::Computed(_)
            | Outcome::TimestampAhead
            | Outcome::NotANumber => {
                unreachable!("the simulation sends no increments")
            }
            Outcome::Evicted | Outcome::Fenced => {
                step.completed_at = None;
                return;
            }
        };
        match request.change.is_read() {
            true => self.stats.read += 1,
            false => self.stats.acked += 1,
        }
        self.contexts[key].extend(seen);
        self.trace_event(|_| format!("request {number}: {outcome:?}, {current:?}"));
    }

    /// Checks that the client history of every key is linearizable.
    pub(super) fn check_linearizability(&mut self) {
        for key in 0..KEYS {
            let counts = |it: &&ClientRequest| {
                let is_seen = it.step.completed_at.is_some() || !it.change.is_read();
                it.key == key && !it.is_not_applied && is_seen
            };
            let steps: Vec<Step> =
                self.requests.iter().filter(counts).map(|it| it.step.clone()).collect();
            if let Err(stuck) = check_linearizable(&steps) {
                return self.record_failure(Failure::Stale(format!(
                    "k{key} is not linearizable: none of {stuck:?} can be ordered next"
                )));
            }
        }
    }

    // === Acceptors ===

    /// Handles a Paxos request. Like `kvd/crates/cluster/src/replica/acceptor.rs`, it validates the
    /// request both before and after storing it.
    pub(super) fn on_paxos_request(&mut self, to: usize, op: u64, mut it: AcceptorMessage) {
        let proposer = it.proposer;
        let mut covers = self.check_write(to, it.key, &it.known);
        if covers == ConfigCoverage::Ahead && to != proposer && self.exchange_layouts(to, proposer)
        {
            covers = self.check_write(to, it.key, &it.known);
        }
        let (keyspace, token) = (self.keyspace, self.keys[it.key]);
        let is_foreign = self.nodes[to].history.is_foreign_key(uid_for_node(to), keyspace, token);
        let is_stale = covers != ConfigCoverage::Known || is_foreign;
        let ours = &self.nodes[to].registers;
        let is_from_old_start =
            it.promises.iter().any(|(uid, then)| ours.starts[node_index(*uid)] > *then);
        let is_accept = matches!(it.request, AcceptorRequest::Accept { .. });
        let rejection = match () {
            () if it.is_validated => None,
            () if is_stale => Some(AcceptorResponse::Stale),
            () if !ours.counts_toward_quorums() && self.bug != Some(Bug::VotesAfterDataLoss) => {
                Some(AcceptorResponse::Failed)
            }
            () if is_from_old_start => {
                Some(AcceptorResponse::Refused(BallotRejected(Ballot::default())))
            }
            () => None,
        };
        if let Some(response) = rejection {
            self.trace_event(|_| format!("n{to} rejects op {op}: {response:?}"));
            return self.send(to, proposer, Message::PaxosResponse { op, is_accept, response });
        }
        if !it.is_validated && self.rng.one_in(4) {
            it.is_validated = true;
            return self.send(to, to, Message::PaxosRequest { op, request: it });
        }
        let ours = &mut self.nodes[to].registers;
        let (before, starts) = (ours.keys[it.key].clone(), ours.starts[to]);
        let response = match before.clone().handle_request(it.request, ours.floor) {
            Ok(next) => {
                ours.promised_through = ours.promised_through.max(next.promised_ballot().time);
                ours.keys[it.key] = next;
                AcceptorResponse::Done(before, starts)
            }
            Err(refused) => AcceptorResponse::Refused(refused),
        };
        let response = if is_stale { AcceptorResponse::Stale } else { response };
        self.trace_event(|_| {
            format!("n{to} responds to op {op}, accept={is_accept}: {response:?}")
        });
        self.send(to, proposer, Message::PaxosResponse { op, is_accept, response });
    }

    /// Returns a replica's accepted register state, or `None` if the replica is not allowed to
    /// serve reads for the layout given in `under`.
    pub(super) fn read_accepted(
        &mut self,
        from: usize,
        to: usize,
        key: usize,
        under: LayoutId,
    ) -> Option<Register> {
        let may = self.read_copy_if_allowed(from, to, key, under).is_some();
        let ours = &self.nodes[to].registers;
        let votes = ours.counts_toward_quorums() || self.bug == Some(Bug::VotesAfterDataLoss);
        (may && votes).then(|| ours.keys[key].clone())
    }

    /// Applies a register state that was decided by a Paxos round in which replica `to` did not
    /// take part.
    pub(super) fn learn_register(&mut self, to: usize, key: usize, register: &Register) {
        let (keyspace, token) = (self.keyspace, self.keys[key]);
        if !self.nodes[to].history.is_foreign_key(uid_for_node(to), keyspace, token) {
            self.nodes[to].registers.keys[key].adopt_if_newer(register);
        }
    }

    // === Synchronization ===

    /// Handles a synchronization response for a register. Runs a Paxos round if one is needed to
    /// update the local state, and then continues to the next synchronization stage.
    pub(super) fn on_register_sync_response(
        &mut self,
        at: usize,
        from: usize,
        sync_request: &SyncMessage,
        theirs: &Register,
        through: u64,
    ) {
        let ours = &mut self.nodes[at].registers;
        match sync_request.stage {
            SyncStage::Copies => {
                ours.keys[sync_request.key].adopt_if_newer(theirs);
                match ours.keys[sync_request.key].is_up_to_date_with(theirs) {
                    true => self.advance_sync(at, from, sync_request),
                    false => {
                        self.sync_register(at, sync_request.key, Some((from, sync_request.clone())))
                    }
                }
            }
            SyncStage::Promises => {
                ours.floor = ours.floor.max(through);
                self.advance_sync(at, from, sync_request);
            }
            SyncStage::Confirm => self.finish_sync_with(at, from, sync_request),
        }
    }

    fn advance_sync(&mut self, at: usize, with: usize, sync_request: &SyncMessage) {
        let stage = match sync_request.stage {
            SyncStage::Copies => SyncStage::Promises,
            SyncStage::Promises | SyncStage::Confirm => SyncStage::Confirm,
        };
        self.send(at, with, Message::SyncRequest(SyncMessage { stage, ..sync_request.clone() }));
    }

    // === Data loss ===

    /// Wipes a random node's data and gives it the layout history of another node. At most one node
    /// is recovering at any time, because wiping several could lose data permanently.
    pub(super) fn wipe_random_node(&mut self) {
        let is_whole = |node: &Node| !node.is_dead && node.registers.counts_toward_quorums();
        let active = self.active_nodes();
        let (Some(at), Some(from)) = (self.rng.try_pick(&active), self.rng.try_pick(&active))
        else {
            return;
        };
        let history = Arc::clone(&self.nodes[from].history);
        let can_inform = at != from
            && self.can_reach(from, at)
            && history.head().member(uid_for_node(at)).is_some();
        if !can_inform || !self.nodes.iter().all(is_whole) {
            return;
        }
        self.clear_volatile_state(at);
        let node = &mut self.nodes[at];
        let mut registers = Registers { lost: Some(BTreeMap::new()), ..Registers::new() };
        registers.starts[at] = node.registers.starts[at] + 1;
        (node.registers, node.history) = (registers, history);
        self.trace_event(|_| format!("n{at} loses its data and receives the layouts from n{from}"));
    }

    /// Synchronizes a wiped node with all other nodes, so that it can take part in quorums again.
    pub(super) fn recover_from_data_loss(&mut self, at: usize) {
        let history = Arc::clone(&self.nodes[at].history);
        let Some(compared) = &self.nodes[at].registers.lost else { return };
        let (all, under) = ((1 << KEYS) - 1, history.head().id());
        let is_in_sync = |it: &(&Uid, &(LayoutId, u32))| *it.1 == (under, all);
        let matched = compared.iter().filter(is_in_sync).map(|(uid, _)| *uid).collect();
        let recovery =
            Recovery::default().advance(&history, uid_for_node(at), &matched, &BTreeSet::new());
        if recovery.awaited.is_empty() {
            self.trace_event(|_| format!("n{at} counts toward quorums again"));
            self.nodes[at].registers.lost = None;
            return;
        }
        for other in
            history.members().into_iter().map(|it| it.uid).filter(|it| *it != uid_for_node(at))
        {
            for key in 0..KEYS {
                let register = self.nodes[at].registers.keys[key].clone();
                self.send(at, node_index(other), Message::Repair { key, register, under });
            }
        }
    }

    /// Handles an anti-entropy request from a node that lost its data.
    pub(super) fn on_repair_request(
        &mut self,
        from: usize,
        to: usize,
        key: usize,
        register: &Register,
        under: LayoutId,
    ) {
        // The nodes reconnect and exchange layouts.
        if !self.exchange_layouts(to, from) {
            return;
        }
        let ours = &mut self.nodes[to].registers;
        ours.keys[key].adopt_if_newer(register);
        let (register, through) = (ours.keys[key].clone(), ours.promised_through);
        self.send(to, from, Message::RepairResponse { key, register, under, through });
    }

    pub(super) fn on_repair_response(
        &mut self,
        from: usize,
        to: usize,
        key: usize,
        theirs: &Register,
        through: u64,
        under: LayoutId,
    ) {
        let ours = &mut self.nodes[to].registers;
        let Some(compared) = &mut ours.lost else { return };
        ours.keys[key].adopt_if_newer(theirs);
        if !ours.keys[key].is_up_to_date_with(theirs) {
            return self.sync_register(to, key, None);
        }
        ours.floor = ours.floor.max(through);
        let compared = compared.entry(uid_for_node(from)).or_insert((under, 0));
        if compared.0 != under {
            *compared = (under, 0);
        }
        compared.1 |= 1 << key;
    }
}
