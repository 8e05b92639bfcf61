//! The simulated Paxos proposer, modelled on `kvd/crates/cluster/src/proposer.rs`.

use super::*;
use kvd_core::paxos::batch::{Batch, BatchResult, Effect, PriorProposal, Proposer};
use kvd_core::paxos::change;
use kvd_core::paxos::round::{Round, RoundStatus};

/// The maximum number of attempts per request.
const TRIES_MAX: u8 = 6;

/// The last decided state of a key, and the promises for the next ballot. See
/// `kvd/crates/cluster/src/node/decisions.rs`.
pub(super) struct LastDecision {
    known: KnownLayouts,
    decided: Register,
    next: Ballot,
    promises: Promises,
}

/// A proposal in progress, either for a client request or to synchronize the replicas of a key.
pub(in super::super) struct Proposal {
    pub(in super::super) at: usize,
    key: usize,
    change: Change,
    pub(super) task: ProposalPurpose,
    attempts: u8,
    sent: Option<PriorProposal>,
    above: Ballot,
    work: ProposalPhase,
}

/// The purpose of a Paxos proposal.
#[derive(Clone)]
pub(super) enum ProposalPurpose {
    Request(usize),
    /// A proposal that brings the key's replicas to the same state. Optionally contains a
    /// rebalancing synchronization request to resume afterwards.
    Sync(Option<Box<(usize, SyncMessage)>>),
}

enum ProposalPhase {
    /// A fast read that checks whether a majority holds the same state. Tracks the states received
    /// and the replicas that have not responded.
    FastRead {
        needed: usize,
        found: Vec<Register>,
        awaited: BTreeSet<Uid>,
    },
    Decide(Box<RoundState>),
}

struct RoundState {
    known: KnownLayouts,
    primaries: Vec<Uid>,
    ballot: Ballot,
    next: Ballot,
    round: Round,
    promises: Promises,
    reuses_promises: bool,
    /// The proposed register state, and the outcome to return once that state is decided.
    proposed: Option<(Register, Outcome)>,
    /// The standby replicas, which are contacted only if one of the initially selected replicas
    /// fails.
    standby: Vec<Uid>,
    /// The replicas whose responses the proposer waits for even after reaching a quorum.
    awaited: BTreeSet<Uid>,
}

impl Sim {
    /// Starts a proposal that brings all replicas of a key to the same state.
    pub(in super::super) fn sync_register(
        &mut self,
        at: usize,
        key: usize,
        then: Option<(usize, SyncMessage)>,
    ) {
        self.start_proposal(at, key, Change::read(), ProposalPurpose::Sync(then.map(Box::new)));
    }

    pub(super) fn start_proposal(
        &mut self,
        at: usize,
        key: usize,
        change: Change,
        task: ProposalPurpose,
    ) {
        let history = Arc::clone(&self.nodes[at].history);
        let uses_fast_read =
            change.is_read() && matches!(task, ProposalPurpose::Request(_)) && history.is_settled();
        let replica_sets = self.replica_sets(&history, key, None).filter(|_| uses_fast_read);
        let work =
            ProposalPhase::FastRead { needed: 0, found: Vec::new(), awaited: BTreeSet::new() };
        let (above, sent) = (Ballot::default(), None);
        let mut proposal = Proposal { at, key, change, task, attempts: 0, sent, above, work };
        let Some(replica_sets) = replica_sets else { return self.start_round(proposal) };
        let (id, needed) = (self.allocate_id(), replica_sets.write[0].needed.into());
        let awaited = replica_sets.read.iter().copied().collect();
        proposal.work = ProposalPhase::FastRead { needed, found: Vec::new(), awaited };
        self.proposals.insert(id, proposal);
        for on in replica_sets.read {
            self.send(
                at,
                node_index(on),
                Message::RegisterRead { op: id, key, under: replica_sets.read_layout },
            );
        }
    }

    /// Handles a replica's response to a fast-path read. `copy` is `None` if the replica could not
    /// serve the read.
    pub(in super::super) fn on_fast_read_response(
        &mut self,
        id: u64,
        from: Uid,
        copy: Option<Register>,
    ) {
        let Some(proposal) = self.proposals.get_mut(&id) else { return };
        let ProposalPhase::FastRead { needed, found, awaited } = &mut proposal.work else { return };
        if !awaited.remove(&from) {
            return;
        }
        found.extend(copy);
        let same = |it: &&Register| {
            found.iter().filter(|other| other.accepted_ballot() == it.accepted_ballot()).count()
                >= *needed
        };
        let agreed = found.iter().find(same).cloned();
        let is_over = awaited.is_empty();
        match agreed {
            Some(register) => self.finish_proposal(id, &register, &Outcome::Read),
            None if is_over => {
                let proposal = self.proposals.remove(&id).expect("the proposal should exist");
                self.start_round(proposal);
            }
            None => {}
        }
    }

    fn start_round(&mut self, mut it: Proposal) {
        let (at, key) = (it.at, it.key);
        let history = Arc::clone(&self.nodes[at].history);
        it.attempts += 1;
        let replica_sets =
            self.replica_sets(&history, key, None).filter(|_| it.attempts <= TRIES_MAX);
        let Some(replica_sets) = replica_sets else { return self.fail_request(&it) };
        let known: KnownLayouts = (history.head().id(), replica_sets.origins.clone().into());
        let last = self.nodes[at].registers.last[key].take();
        let needs_all = matches!(it.task, ProposalPurpose::Sync(_));
        let is_retry = it.change.attempt == change::Attempt::Retry;
        let last = last.filter(|last| last.known == known && !needs_all && !is_retry);
        let reuses_promises = last.is_some();
        let (ballot, round, promises) = match last {
            Some(last) => {
                let acceptors: Vec<Uid> = last.promises.keys().copied().collect();
                let round =
                    Round::continue_from(replica_sets.write.clone(), &acceptors, &last.decided);
                (last.next, round, last.promises)
            }
            None => {
                let round = Round::new(replica_sets.write.clone());
                (self.next_ballot_above(at, it.above), round, Promises::new())
            }
        };
        let mut first = replica_sets.primaries.clone();
        self.rng.shuffle(&mut first);
        let later = match &replica_sets.write[..] {
            [set] if !needs_all => first.split_off(first.len().min(set.needed.into())),
            _ => Vec::new(),
        };
        let next = self.next_ballot_above(at, ballot);
        let awaited = if needs_all { first.iter().copied().collect() } else { BTreeSet::new() };
        let (primaries, proposed) = (replica_sets.primaries, None);
        it.work = ProposalPhase::Decide(Box::new(RoundState {
            known,
            primaries,
            ballot,
            next,
            round,
            promises,
            reuses_promises,
            proposed,
            standby: later,
            awaited,
        }));
        let id = self.allocate_id();
        self.trace_event(|_| {
            format!("n{at} decides k{key}, op {id}, {ballot:?}: {:?}", replica_sets.write)
        });
        self.proposals.insert(id, it);
        match reuses_promises {
            true => self.propose(id),
            false => self.send_paxos_request(id, &first, &AcceptorRequest::Promise(ballot)),
        }
    }

    fn send_paxos_request(&mut self, id: u64, targets: &[Uid], ask: &AcceptorRequest) {
        for on in targets {
            let Some(proposal) = self.proposals.get(&id) else { return };
            let ProposalPhase::Decide(attempt) = &proposal.work else { return };
            let (proposer, key, known) = (proposal.at, proposal.key, attempt.known.clone());
            let promises = match ask {
                AcceptorRequest::Promise(_) => Promises::new(),
                AcceptorRequest::Accept { .. } => attempt.promises.clone(),
            };
            // A call without a connection fails immediately.
            if !self.can_reach(proposer, node_index(*on)) && (self.healed || self.rng.one_in(2)) {
                self.on_paxos_response(
                    id,
                    *on,
                    matches!(ask, AcceptorRequest::Accept { .. }),
                    AcceptorResponse::Failed,
                );
                continue;
            }
            let ask = ask.clone();
            let it = AcceptorMessage {
                proposer,
                key,
                request: ask,
                known,
                promises,
                is_validated: false,
            };
            self.send(proposer, node_index(*on), Message::PaxosRequest { op: id, request: it });
        }
    }

    /// Handles an acceptor's response.
    pub(in super::super) fn on_paxos_response(
        &mut self,
        id: u64,
        from: Uid,
        is_accept: bool,
        response: AcceptorResponse,
    ) {
        let Some(proposal) = self.proposals.get_mut(&id) else { return };
        let ProposalPhase::Decide(attempt) = &mut proposal.work else { return };
        if attempt.proposed.is_some() != is_accept {
            return; // a late response from the other phase
        }
        let mut stale = None;
        let is_done = matches!(response, AcceptorResponse::Done(..));
        let status = match response {
            AcceptorResponse::Done(..) if is_accept => attempt.round.record_accept(from),
            AcceptorResponse::Done(register, starts) => {
                attempt.promises.insert(from, starts);
                attempt.round.record_promise(from, register)
            }
            AcceptorResponse::Refused(refused) => attempt.round.record_failure(from, Some(refused)),
            AcceptorResponse::Failed => attempt.round.record_failure(from, None),
            AcceptorResponse::Stale => {
                stale = Some(node_index(from));
                attempt.round.record_failure(from, None)
            }
        };
        attempt.awaited.remove(&from);
        let is_awaited = !attempt.awaited.is_empty();
        match status {
            RoundStatus::QuorumReached if is_awaited => {}
            RoundStatus::QuorumReached if is_accept => self.on_decided(id),
            RoundStatus::QuorumReached => self.propose(id),
            RoundStatus::Failed => self.retry_round(id, stale),
            RoundStatus::Pending if !is_done && !is_accept => self.prepare_standby_replicas(id),
            RoundStatus::Pending => {}
        }
    }

    fn prepare_standby_replicas(&mut self, id: u64) {
        let Some(Proposal { work: ProposalPhase::Decide(attempt), .. }) =
            self.proposals.get_mut(&id)
        else {
            return;
        };
        let (later, ballot) = (std::mem::take(&mut attempt.standby), attempt.ballot);
        self.send_paxos_request(id, &later, &AcceptorRequest::Promise(ballot));
    }

    /// Starts the accept phase once a quorum has promised.
    fn propose(&mut self, id: u64) {
        let Some(proposal) = self.proposals.get_mut(&id) else { return };
        let ProposalPhase::Decide(attempt) = &mut proposal.work else { return };
        let needs_all = matches!(proposal.task, ProposalPurpose::Sync(_));
        let (current, is_decided) = attempt.round.newest_accepted();
        // No tombstone is collected.
        let proposer = Proposer { ballot: attempt.ballot, ..Proposer::default() };
        let mut batch = Batch::new(proposer, &current);
        let done = batch.apply(&proposal.change, &mut proposal.sent, |_| 0);
        let BatchResult { register: next, effect } = batch.finish();
        match effect {
            Effect::None if attempt.reuses_promises => return self.retry_round(id, None),
            Effect::None if is_decided && !needs_all || current.is_blank() => {
                return self.finish_proposal(id, &current, &done);
            }
            _ => {}
        }
        let promisers = attempt.round.propose();
        attempt.standby.clear();
        attempt.proposed = Some((next.clone(), done));
        attempt.awaited =
            if needs_all { promisers.iter().copied().collect() } else { BTreeSet::new() };
        let ask =
            AcceptorRequest::Accept { ballot: attempt.ballot, register: next, next: attempt.next };
        self.send_paxos_request(id, &promisers, &ask);
    }

    /// Completes a Paxos round after a quorum of acceptors has accepted the proposal.
    fn on_decided(&mut self, id: u64) {
        let Some(Proposal { at, key, work: ProposalPhase::Decide(attempt), .. }) =
            self.proposals.get(&id)
        else {
            return;
        };
        let (at, key) = (*at, *key);
        let (register, outcome) =
            attempt.proposed.clone().expect("the round should have a proposal");
        let acceptors = attempt.round.acceptors();
        let promises = attempt.promises.iter().filter(|(uid, _)| acceptors.contains(uid));
        let last = LastDecision {
            known: attempt.known.clone(),
            decided: register.clone(),
            next: attempt.next,
            promises: promises.map(|(uid, starts)| (*uid, *starts)).collect(),
        };
        let behind: Vec<Uid> =
            attempt.primaries.iter().filter(|uid| !acceptors.contains(uid)).copied().collect();
        self.nodes[at].registers.last[key] = Some(last);
        for on in behind {
            self.send(at, node_index(on), Message::Learn { key, register: register.clone() });
        }
        self.finish_proposal(id, &register, &outcome);
    }

    fn finish_proposal(&mut self, id: u64, register: &Register, outcome: &Outcome) {
        let proposal = self.proposals.remove(&id).expect("the proposal should exist");
        match proposal.task {
            ProposalPurpose::Request(number) => {
                if self.nodes[proposal.at].history.layouts().len() > 1 {
                    self.stats.read_in_transition += 1;
                }
                self.record_result(number, register, outcome);
            }
            ProposalPurpose::Sync(Some(then)) => self.advance_sync(proposal.at, then.0, &then.1),
            ProposalPurpose::Sync(None) => {}
        }
    }

    /// Retries a proposal with the latest known ballot and layouts.
    fn retry_round(&mut self, id: u64, stale: Option<usize>) {
        let Some(mut proposal) = self.proposals.remove(&id) else { return };
        let at = proposal.at;
        if let ProposalPhase::Decide(attempt) = &proposal.work {
            proposal.above = attempt.round.highest_ballot().max(attempt.ballot);
            proposal.attempts -= u8::from(attempt.reuses_promises);
        }
        if let Some(with) = stale {
            self.exchange_layouts(at, with);
        }
        self.start_round(proposal);
    }

    fn fail_request(&mut self, it: &Proposal) {
        let ProposalPurpose::Request(number) = it.task else { return };
        let was_sent = it.sent.is_some();
        self.trace_event(|_| format!("request {number} fails; sent={was_sent}"));
        let request = &mut self.requests[number];
        // The outcome of a retried request is unknown, because an earlier attempt may have been
        // applied.
        request.is_not_applied = !was_sent && request.change.attempt == change::Attempt::First;
    }

    /// Simulates a timeout in a randomly chosen proposal. Either the request to one replica or the
    /// whole proposal times out.
    pub(in super::super) fn time_out_proposal(&mut self) {
        let ids: Vec<u64> = self.proposals.keys().copied().collect();
        let Some(id) = self.rng.try_pick(&ids) else { return };
        if self.rng.one_in(6) {
            let proposal = self.proposals.remove(&id).expect("the proposal should exist");
            return self.fail_request(&proposal);
        }
        let silent = uid_for_node(self.rng.below(NODES));
        match &self.proposals[&id].work {
            ProposalPhase::FastRead { .. } => self.on_fast_read_response(id, silent, None),
            ProposalPhase::Decide(attempt) => {
                let is_known = attempt.primaries.contains(&silent);
                let has_promised = attempt.promises.contains_key(&silent);
                let is_accept = attempt.proposed.is_some();
                match is_known && (is_accept || !has_promised) {
                    true => self.on_paxos_response(id, silent, is_accept, AcceptorResponse::Failed),
                    false => self.prepare_standby_replicas(id),
                }
            }
        }
    }

    /// Fails all proposals that are still waiting for responses.
    pub(in super::super) fn fail_pending_proposals(&mut self) {
        while let Some((id, proposal)) = self.proposals.pop_first() {
            self.trace_event(|_| format!("op {id} times out"));
            self.fail_request(&proposal);
        }
    }
}
