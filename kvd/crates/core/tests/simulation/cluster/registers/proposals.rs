//! The simulated Paxos proposer, modelled on `kvd/crates/cluster/src/proposer.rs`.

use super::*;
use kvd_core::paxos::change::{self, Applied, Effect, Proposer, Sent};
use kvd_core::paxos::round::{Round, Stand};

/// The maximum number of attempts per request.
const TRIES_MAX: u8 = 6;

/// The last decided state of a key, and the promises for the next ballot. See
/// `kvd/crates/cluster/src/node/key_locks.rs`.
pub(super) struct Last {
    known: Known,
    decided: Register,
    next: Ballot,
    promises: Promises,
}

/// A proposal in progress, either for a client request or to synchronize the replicas of a key.
pub(in super::super) struct Proposal {
    pub(in super::super) at: usize,
    key: usize,
    change: Change,
    pub(super) task: Task,
    tries: u8,
    sent: Option<Sent>,
    above: Ballot,
    work: Work,
}

/// The purpose of a proposal.
#[derive(Clone)]
pub(super) enum Task {
    Request(usize),
    /// Synchronizes the replicas, and then continues the given synchronization, if any.
    Level(Option<Box<(usize, Compare)>>),
}

enum Work {
    /// A fast read that checks whether a majority holds the same state. Tracks the states received
    /// and the replicas that have not responded.
    Look {
        needed: usize,
        found: Vec<Register>,
        awaited: BTreeSet<Uid>,
    },
    Decide(Box<Attempt>),
}

struct Attempt {
    known: Known,
    homes: Vec<Uid>,
    ballot: Ballot,
    next: Ballot,
    round: Round,
    promises: Promises,
    is_after_another: bool,
    /// The proposed state, and the result once it is decided.
    proposed: Option<(Register, Done)>,
    /// The replicas to ask if one of the first fails.
    later: Vec<Uid>,
    /// The replicas to wait for even after a quorum has responded.
    awaited: BTreeSet<Uid>,
}

impl Sim {
    /// Starts a proposal that brings all replicas of a key to the same state.
    pub(in super::super) fn level(
        &mut self,
        at: usize,
        key: usize,
        then: Option<(usize, Compare)>,
    ) {
        self.set_out((at, key), Change::read(), Task::Level(then.map(Box::new)));
    }

    pub(super) fn set_out(&mut self, (at, key): (usize, usize), change: Change, task: Task) {
        let history = Arc::clone(&self.nodes[at].history);
        let looks = change.is_read() && matches!(task, Task::Request(_)) && history.is_settled();
        let parties = self.parties(&history, key, None).filter(|_| looks);
        let work = Work::Look { needed: 0, found: Vec::new(), awaited: BTreeSet::new() };
        let (above, sent) = (Ballot::default(), None);
        let mut proposal = Proposal { at, key, change, task, tries: 0, sent, above, work };
        let Some(parties) = parties else { return self.decide(proposal) };
        let (id, needed) = (self.id(), parties.write[0].needed.into());
        let awaited = parties.read.iter().copied().collect();
        proposal.work = Work::Look { needed, found: Vec::new(), awaited };
        self.proposals.insert(id, proposal);
        for on in parties.read {
            self.send(at, node_of(on), Body::Look { op: id, key, under: parties.under });
        }
    }

    /// Handles the response to a fast read. `copy` is `None` if the replica cannot serve it.
    pub(in super::super) fn looked(&mut self, id: u64, from: Uid, copy: Option<Register>) {
        let Some(proposal) = self.proposals.get_mut(&id) else { return };
        let Work::Look { needed, found, awaited } = &mut proposal.work else { return };
        if !awaited.remove(&from) {
            return;
        }
        found.extend(copy);
        let same = |it: &&Register| {
            found.iter().filter(|other| other.taken() == it.taken()).count() >= *needed
        };
        let agreed = found.iter().find(same).cloned();
        let is_over = awaited.is_empty();
        match agreed {
            Some(register) => self.finish(id, &register, &Done::Read),
            None if is_over => {
                let proposal = self.proposals.remove(&id).expect("the proposal should exist");
                self.decide(proposal);
            }
            None => {}
        }
    }

    fn decide(&mut self, mut it: Proposal) {
        let (at, key) = (it.at, it.key);
        let history = Arc::clone(&self.nodes[at].history);
        it.tries += 1;
        let parties = self.parties(&history, key, None).filter(|_| it.tries <= TRIES_MAX);
        let Some(parties) = parties else { return self.give_up_request(&it) };
        let known: Known = (history.head().id(), parties.sets.clone().into());
        let last = self.nodes[at].registers.last[key].take();
        let wants_all = matches!(it.task, Task::Level(_));
        let is_retry = it.change.attempt == change::Attempt::Retry;
        let last = last.filter(|last| last.known == known && !wants_all && !is_retry);
        let is_after_another = last.is_some();
        let (ballot, round, promises) = match last {
            Some(last) => {
                let takers: Vec<Uid> = last.promises.keys().copied().collect();
                let round = Round::after(parties.write.clone(), &takers, &last.decided);
                (last.next, round, last.promises)
            }
            None => {
                let round = Round::new(parties.write.clone());
                (self.ballot_above(at, it.above), round, Promises::new())
            }
        };
        let mut first = parties.homes.clone();
        self.rng.shuffle(&mut first);
        let later = match &parties.write[..] {
            [set] if !wants_all => first.split_off(first.len().min(set.needed.into())),
            _ => Vec::new(),
        };
        let next = self.ballot_above(at, ballot);
        let awaited = if wants_all { first.iter().copied().collect() } else { BTreeSet::new() };
        let (homes, proposed) = (parties.homes, None);
        it.work = Work::Decide(Box::new(Attempt {
            known,
            homes,
            ballot,
            next,
            round,
            promises,
            is_after_another,
            proposed,
            later,
            awaited,
        }));
        let id = self.id();
        self.note(|_| format!("n{at} decides k{key}, op {id}, {ballot:?}: {:?}", parties.write));
        self.proposals.insert(id, it);
        match is_after_another {
            true => self.propose(id),
            false => self.put_to(id, &first, &Ask::Promise(ballot)),
        }
    }

    fn put_to(&mut self, id: u64, whom: &[Uid], ask: &Ask) {
        for on in whom {
            let Some(proposal) = self.proposals.get(&id) else { return };
            let Work::Decide(attempt) = &proposal.work else { return };
            let (asker, key, known) = (proposal.at, proposal.key, attempt.known.clone());
            let promises = match ask {
                Ask::Promise(_) => Promises::new(),
                Ask::Take { .. } => attempt.promises.clone(),
            };
            // A call without a connection fails immediately.
            if !self.reaches(asker, node_of(*on)) && (self.healed || self.rng.one_in(2)) {
                self.told(id, *on, matches!(ask, Ask::Take { .. }), Said::Failed);
                continue;
            }
            let ask = ask.clone();
            let it = Question { asker, key, ask, known, promises, is_checked: false };
            self.send(asker, node_of(*on), Body::Ask { op: id, it });
        }
    }

    /// Handles an acceptor's response.
    pub(in super::super) fn told(&mut self, id: u64, from: Uid, is_take: bool, said: Said) {
        let Some(proposal) = self.proposals.get_mut(&id) else { return };
        let Work::Decide(attempt) = &mut proposal.work else { return };
        if attempt.proposed.is_some() != is_take {
            return; // a late response from the other phase
        }
        let mut stale = None;
        let is_done = matches!(said, Said::Done(..));
        let stand = match said {
            Said::Done(..) if is_take => attempt.round.take(from),
            Said::Done(register, starts) => {
                attempt.promises.insert(from, starts);
                attempt.round.promise(from, register)
            }
            Said::Refused(refused) => attempt.round.fail(from, Some(refused)),
            Said::Failed => attempt.round.fail(from, None),
            Said::Stale => {
                stale = Some(node_of(from));
                attempt.round.fail(from, None)
            }
        };
        attempt.awaited.remove(&from);
        let is_awaited = !attempt.awaited.is_empty();
        match stand {
            Stand::Met if is_awaited => {}
            Stand::Met if is_take => self.decided(id),
            Stand::Met => self.propose(id),
            Stand::Lost => self.again(id, stale),
            Stand::Open if !is_done && !is_take => self.ask_the_others(id),
            Stand::Open => {}
        }
    }

    fn ask_the_others(&mut self, id: u64) {
        let Some(Proposal { work: Work::Decide(attempt), .. }) = self.proposals.get_mut(&id) else {
            return;
        };
        let (later, ballot) = (std::mem::take(&mut attempt.later), attempt.ballot);
        self.put_to(id, &later, &Ask::Promise(ballot));
    }

    /// Starts the accept phase once a quorum has promised.
    fn propose(&mut self, id: u64) {
        let Some(proposal) = self.proposals.get_mut(&id) else { return };
        let Work::Decide(attempt) = &mut proposal.work else { return };
        let wants_all = matches!(proposal.task, Task::Level(_));
        let (there, is_decided) = attempt.round.there();
        // Odd keys stay at the protocol level without request histories. No tombstone is collected.
        let keeps_history = proposal.key % 2 == 0;
        let (ballot, sent) = (attempt.ballot, proposal.sent);
        let proposer = Proposer { ballot, keeps_history, sent, ..Proposer::default() };
        let Applied { register: next, done, effect } =
            proposal.change.apply_after(&proposer, &there, |_| 0);
        match effect {
            Effect::None if attempt.is_after_another => return self.again(id, None),
            Effect::None if is_decided && !wants_all || there.is_blank() => {
                return self.finish(id, &there, &done);
            }
            Effect::None | Effect::History => {}
            Effect::Value => proposal.sent = Some(Sent { after: there.last_request() }),
        }
        let promisers = attempt.round.propose();
        attempt.later.clear();
        attempt.proposed = Some((next.clone(), done));
        attempt.awaited =
            if wants_all { promisers.iter().copied().collect() } else { BTreeSet::new() };
        let ask = Ask::Take { ballot: attempt.ballot, register: next, next: attempt.next };
        self.put_to(id, &promisers, &ask);
    }

    /// Completes a round once a quorum has accepted.
    fn decided(&mut self, id: u64) {
        let Some(Proposal { at, key, work: Work::Decide(attempt), .. }) = self.proposals.get(&id)
        else {
            return;
        };
        let (at, key) = (*at, *key);
        let (register, done) = attempt.proposed.clone().expect("the round should have a proposal");
        let takers = attempt.round.takers();
        let promises = attempt.promises.iter().filter(|(uid, _)| takers.contains(uid));
        let last = Last {
            known: attempt.known.clone(),
            decided: register.clone(),
            next: attempt.next,
            promises: promises.map(|(uid, starts)| (*uid, *starts)).collect(),
        };
        let behind: Vec<Uid> =
            attempt.homes.iter().filter(|uid| !takers.contains(uid)).copied().collect();
        self.nodes[at].registers.last[key] = Some(last);
        for on in behind {
            self.send(at, node_of(on), Body::Learn { key, register: register.clone() });
        }
        self.finish(id, &register, &done);
    }

    fn finish(&mut self, id: u64, register: &Register, done: &Done) {
        let proposal = self.proposals.remove(&id).expect("the proposal should exist");
        match proposal.task {
            Task::Request(number) => {
                if self.nodes[proposal.at].history.layouts().len() > 1 {
                    self.counts.read_moving += 1;
                }
                self.answer(number, register, done);
            }
            Task::Level(Some(then)) => self.compare_next(proposal.at, then.0, &then.1),
            Task::Level(None) => {}
        }
    }

    /// Retries a proposal with the latest known ballot and layouts.
    fn again(&mut self, id: u64, stale: Option<usize>) {
        let Some(mut proposal) = self.proposals.remove(&id) else { return };
        let at = proposal.at;
        if let Work::Decide(attempt) = &proposal.work {
            proposal.above = attempt.round.above().max(attempt.ballot);
            proposal.tries -= u8::from(attempt.is_after_another);
        }
        if let Some(with) = stale {
            self.exchange(at, with);
        }
        self.decide(proposal);
    }

    fn give_up_request(&mut self, it: &Proposal) {
        let Task::Request(number) = it.task else { return };
        let was_sent = it.sent.is_some();
        self.note(|_| format!("request {number} fails; sent={was_sent}"));
        let request = &mut self.requests[number];
        // The outcome of a retried request is unknown, because an earlier attempt may have been
        // applied.
        request.is_void = !was_sent && request.change.attempt == change::Attempt::First;
    }

    /// Times out a random replica of a proposal, or the whole proposal.
    pub(in super::super) fn lose_patience_with_a_replica(&mut self) {
        let ids: Vec<u64> = self.proposals.keys().copied().collect();
        let Some(id) = self.rng.pick(&ids) else { return };
        if self.rng.one_in(6) {
            let proposal = self.proposals.remove(&id).expect("the proposal should exist");
            return self.give_up_request(&proposal);
        }
        let silent = uid(self.rng.below(NODES));
        match &self.proposals[&id].work {
            Work::Look { .. } => self.looked(id, silent, None),
            Work::Decide(attempt) => {
                let is_known = attempt.homes.contains(&silent);
                let has_promised = attempt.promises.contains_key(&silent);
                let is_take = attempt.proposed.is_some();
                match is_known && (is_take || !has_promised) {
                    true => self.told(id, silent, is_take, Said::Failed),
                    false => self.ask_the_others(id),
                }
            }
        }
    }

    /// Fails all proposals that are still waiting for responses.
    pub(in super::super) fn end_what_waits(&mut self) {
        while let Some((id, proposal)) = self.proposals.pop_first() {
            self.note(|_| format!("op {id} times out"));
            self.give_up_request(&proposal);
        }
    }
}
