//! The task that runs a key's Paxos rounds for as long as requests are queued for the key.

use super::evaluate::{Evaluated, evaluate};
use super::round::RoundAttempt;
use crate::membership::exchange::catch_up_layouts;
use crate::node::Node;
use crate::node::decisions::LastDecision;
use crate::node::proposals::{Decision, QueuedProposal, QuorumRequirement};
use kvd_core::key::Key;
use kvd_core::paxos::change::Attempt;
use kvd_core::paxos::{Ballot, LostRegister};
use kvd_net::errors;
use kvd_net::listener::trace::Trace;
use kvd_runtime::backoff::{self, Backoff};
use kvd_runtime::clock;
use std::sync::Arc;
use std::time::Duration;

struct Driver {
    node: Arc<Node>,
    key: Key,
    /// The requests of the current round that have no result yet.
    requests: Vec<QueuedProposal>,
    last: Option<LastDecision>,
    /// The highest ballot that has been seen.
    above: Ballot,
    /// The number of rounds that have failed since the last decision.
    failures: u32,
    /// The time that this task's last decided round took to commit, if there was one.
    commit_time: Option<Duration>,
    /// Whether the previous round failed while the key was lost on every replica.
    is_key_lost: bool,
    is_closed: bool,
}

/// Starts the rounds of a key that was idle.
pub(super) fn start(node: &Arc<Node>, key: &Key) {
    let driver = Driver {
        node: Arc::clone(node),
        key: key.clone(),
        requests: Vec::new(),
        last: None,
        above: Ballot::default(),
        failures: 0,
        commit_time: None,
        is_key_lost: false,
        is_closed: false,
    };
    node.spawn_untraced(driver.run());
}

impl Drop for Driver {
    fn drop(&mut self) {
        // After a panic, the key's next request must start a new task.
        if !self.is_closed {
            self.node.paxos.proposals.abandon(&self.key);
        }
    }
}

impl Driver {
    async fn run(mut self) {
        while !self.is_closed {
            self.last = self.node.paxos.decisions.take(&self.key);
            while self.take_requests() {
                let trace = self.requests.iter().find_map(|it| it.trace);
                Trace::resume(trace, Box::pin(self.run_round())).await;
            }
            if let Some(last) = self.last.take() {
                self.node.paxos.decisions.insert(&self.key, last);
            }
            self.is_closed = self.node.paxos.proposals.try_close(&self.key);
        }
    }

    /// Takes the requests for the next round, and returns whether there are any. No request joins later,
    /// because a read must not rely on promises that were given before it arrived.
    fn take_requests(&mut self) -> bool {
        let unfinished = std::mem::take(&mut self.requests);
        self.requests = self.node.paxos.proposals.take_batch(&self.key, unfinished);
        !self.requests.is_empty()
    }

    async fn run_round(&mut self) {
        let proposals = || self.requests.iter().map(|it| &it.proposal);
        let Some(latest) = proposals().max_by_key(|it| it.until) else { return };
        // Reads are cheaper with a prepare phase than with an accept phase. A client's retry needs fresh
        // promises, because they report collected tombstones.
        let may_skip_prepare = latest.required == QuorumRequirement::Majority
            && proposals().any(|it| !it.change.is_read())
            && proposals().all(|it| it.change.attempt != Attempt::Retry);
        let replaces_lost = std::mem::take(&mut self.is_key_lost)
            && proposals().any(|proposal| proposal.change.replaces_any_value());
        let if_lost = if replaces_lost { LostRegister::Replace } else { LostRegister::Reject };
        let last = self.last.take();
        self.above = self.above.max(last.as_ref().map_or(self.above, |last| last.next));
        let mut attempt = match RoundAttempt::new(
            &self.node,
            &self.key,
            latest,
            self.above,
            self.failures,
            if_lost,
        ) {
            Ok(attempt) => attempt,
            Err(failure) => {
                return self.requests.drain(..).for_each(|it| it.fail(failure.clone()));
            }
        };
        if let Some(last) = last.filter(|_| may_skip_prepare) {
            attempt.continue_from(last);
        }
        if let Some(mut batch) = attempt.prepare().await {
            let evaluated = evaluate(&self.node, &self.key, &mut batch, &mut self.requests).await;
            if evaluated.is_empty() {
                return;
            }
            let commit_started = clock::now();
            if let Some(decided) = attempt.commit(batch.finish()).await {
                self.node.paxos.proposals.rounds.increment();
                self.node.paxos.proposals.requests.increment_by(evaluated.len() as u64);
                self.node.paxos.proposals.record_progress(&self.key, clock::now());
                for Evaluated { request, outcome: done, register } in evaluated {
                    let decision = Decision {
                        register,
                        done,
                        replies: request.replies,
                        holders: Arc::clone(&decided.holders),
                    };
                    let _ = request.responder.send(Ok(decision)); // the caller may have stopped waiting
                }
                (self.last, self.failures) = (decided.last, 0);
                self.commit_time = Some(commit_started.elapsed());
                return;
            }
            self.requests.extend(evaluated.into_iter().map(|it| it.request));
        }
        self.is_key_lost = replaces_lost || attempt.is_key_lost;
        Box::pin(self.handle_failure(attempt)).await;
    }

    /// Fails the requests that depend on the value of a lost key.
    fn fail_dependent_requests(&mut self) {
        let is_dependent =
            |request: &mut QueuedProposal| !request.proposal.change.replaces_any_value();
        for request in self.requests.extract_if(.., is_dependent) {
            let mut failure = errors::key_lost(self.key.bytes());
            if request.sent.is_some() {
                failure = errors::mark_outcome_unknown(failure);
            }
            request.fail(failure);
        }
    }

    /// Fails the requests that another round cannot help, and waits until that round may start.
    async fn handle_failure(&mut self, attempt: RoundAttempt) {
        self.above = self.above.max(attempt.highest_ballot());
        if attempt.is_key_lost && !attempt.replaces_lost() {
            // The next round replaces the key, unless every request has failed here.
            return self.fail_dependent_requests();
        }
        self.failures += 1;
        // Proposers that back off for less than a round keep preempting each other.
        let round_trip = attempt.longest_round_trip();
        let Backoff { first, max } = backoff::PREEMPTED_ROUND;
        let backoff = round_trip.max(first) * (1 << (self.failures - 1).min(8));
        // A busy proposer lets its competitor finish a round, because it would otherwise starve it.
        let yield_time = self.commit_time.filter(|_| self.failures == 1).unwrap_or_default();
        let backoff = backoff.max(4 * yield_time).min(max.max(4 * round_trip));
        // A cached promise was probably broken long ago, so there is no competitor to wait for.
        let is_immediate = attempt.has_skipped_prepare && self.commit_time.is_none();
        let resumes_at = clock::now() + if is_immediate { Duration::ZERO } else { backoff / 2 };
        let is_unreachable = !attempt.has_skipped_prepare && attempt.is_quorum_unreachable();
        for request in
            self.requests.extract_if(.., |it| is_unreachable || resumes_at >= it.proposal.until)
        {
            let failure = attempt.quorum_error(&request);
            request.fail(failure);
        }
        let Some(until) = self.requests.iter().map(|it| it.proposal.until).min() else { return };
        if attempt.stale.is_some() {
            catch_up_layouts(&self.node, attempt.cluster(), attempt.stale).await;
        }
        if !is_immediate {
            let jitter = Duration::from_micros(clock::random_u64() % backoff.as_micros() as u64);
            tokio::time::sleep_until(resumes_at + jitter.min((until - resumes_at) / 2)).await;
        }
    }
}
