//! The Paxos proposer: drives [`kvd_core::paxos`] over the local store and the peers. Client requests,
//! lease expiry and anti-entropy all use it.

use crate::membership::exchange::catch_up_layouts;
use crate::node::key_locks::{KeyGuard, LastDecision};
use crate::node::lane::{CallError, Lane};
use crate::node::peer::Peer;
use crate::node::{Cluster, KnownLayouts, Node};
use crate::replica::acceptor::{AcceptorResponse, Promises, call_acceptor, encode_register};
use crate::replica::selection::{compute_hedge_delay, rank_node};
use crate::replica::{is_layout_error, merge_local, merge_remote};
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_core::id::{RequestId, Uid};
use kvd_core::key::Key;
use kvd_core::membership::feature::Feature;
use kvd_core::paxos::change::{
    self, ApplyResult, Change, Condition, Effect, Operation, Outcome, PriorProposal, Proposer,
};
use kvd_core::paxos::round::{Round, RoundStatus};
use kvd_core::paxos::{AcceptorRequest, Ballot, BallotRejected, Register};
use kvd_core::placement::preference::{self, ReplicaSets};
use kvd_core::version::object::Record;
use kvd_core::version::vector::Dot;
use kvd_net::errors::{self, Failure, UnmetQuorum};
use kvd_runtime::clock;
use kvd_storage::record::compute_value_checksum;
use proto::v1::{
    DecideAnswer, DecideCall, Outcome as WriteOutcome, ReplicaAnswer, answer, replica_answer,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum backoff before retrying a Paxos round that was preempted by another proposer.
const BACKOFF_MAX: Duration = Duration::from_millis(200);

/// Maximum encoded size of a cached Paxos decision. Caching a decision lets the next proposal for
/// the same key skip the prepare phase.
const CACHED_BYTES_MAX: usize = 4 * 1024;

/// The result of a successful Paxos round.
pub struct Decision {
    pub register: Register,
    pub done: Outcome,
    /// The replicas that are known to store the decided state.
    pub holders: Vec<Uid>,
    /// The replicas that may lack the decided state because they were not asked to accept it.
    behind: Vec<Uid>,
}

/// The number of replicas that must take part in a round.
#[derive(Clone, Copy)]
pub enum QuorumRequirement {
    /// A majority of the key's replicas.
    Majority,
    /// At least the given number of replicas. The number must be greater than a majority.
    AtLeast(u8),
    /// Every replica that responds. The round then also repairs any stale replicas.
    All,
}

impl QuorumRequirement {
    /// Returns the required number of replicas for [`Self::AtLeast`], or `None` for the other
    /// variants.
    pub fn quorum(self) -> Option<u8> {
        match self {
            Self::AtLeast(replicas) => Some(replicas),
            Self::Majority | Self::All => None,
        }
    }
}

/// Applies `change` to a key by consensus, running Paxos rounds until one succeeds or the deadline
/// expires.
pub async fn decide(
    node: &Arc<Node>,
    guard: &mut KeyGuard<'_>,
    key: &Key,
    change: Change,
    required: QuorumRequirement,
    (started, until): (Instant, Instant),
) -> Result<Decision, Failure> {
    let (mut above, mut backoff) = (Ballot::default(), Duration::from_millis(1));
    let mut sent = None;
    loop {
        // An acceptor may already hold the proposal of an earlier round.
        let is_in_doubt = sent.is_some() && !change.is_read();
        let qualify =
            |failure| if is_in_doubt { errors::mark_outcome_unknown(failure) } else { failure };
        let cluster = node.cluster().map_err(qualify)?;
        let (keyspace, token) = (key.keyspace(), key.token());
        let replica_sets =
            preference::compute_replica_sets(&cluster.history, keyspace, token, required.quorum());
        let replica_sets = replica_sets.ok_or_else(|| qualify(errors::keyspace_dropped()))?;
        let known =
            KnownLayouts { newest: cluster.layout.id(), sets: replica_sets.origins.clone().into() };
        let last = guard.take().filter(|last| last.key == *key && last.known == known);
        // A client's retry needs fresh promises, because they report collected tombstones.
        let is_retry = change.attempt == change::Attempt::Retry;
        let last = last.filter(|_| matches!(required, QuorumRequirement::Majority) && !is_retry);
        let is_fast_path = last.is_some();
        let (ballot, round, promises) = match last {
            Some(last) => {
                let acceptors: Vec<Uid> = last.promises.keys().copied().collect();
                let round =
                    Round::continue_from(replica_sets.write.clone(), &acceptors, &last.decided);
                (last.next, round, last.promises.clone())
            }
            None => {
                let ballot = Ballot::new_above(above, clock::now_ms(), clock::random_u64());
                (ballot, Round::new(replica_sets.write.clone()), Promises::new())
            }
        };
        let mut attempt = RoundAttempt {
            node,
            key,
            cluster: &cluster,
            known: &known,
            replica_sets: &replica_sets,
            ballot,
            next: ballot,
            collected: 0,
            round,
            promises,
            failed: BTreeMap::new(),
            stale: None,
            is_prior_expiry: false,
            until,
        };
        if let Some(decided) = attempt.run(&change, required, &mut sent).await {
            **guard = attempt.cacheable_decision(&decided).map(Box::new);
            attempt.propagate_decision(&decided);
            match attempt.is_prior_expiry {
                false => return Ok(decided),
                true if change.is_read() => return Ok(Decision { done: Outcome::Read, ..decided }),
                true => {
                    above = attempt.next;
                    continue;
                }
            }
        }
        above = attempt.round.highest_ballot().max(ballot);
        if is_fast_path && attempt.stale.is_none() && clock::now() < until {
            continue; // the fast path failed; retry immediately with a prepare phase
        }
        let is_late = clock::now() + backoff >= until;
        match attempt.stale {
            Some(with) if !is_late => catch_up_layouts(node, &cluster, Some(with)).await,
            _ if is_late || attempt.is_quorum_unreachable() => {
                return Err(attempt.quorum_error(&change, required, sent.is_some(), started));
            }
            _ => {}
        }
        // Proposers that back off for less than a round keep preempting each other.
        let round_trip = cluster.longest_round_trip(&replica_sets.primaries);
        backoff = backoff.max(round_trip).min(until.saturating_duration_since(clock::now()));
        let jitter = clock::random_u64() % (backoff.as_micros() as u64).max(1);
        tokio::time::sleep(backoff / 2 + Duration::from_micros(jitter)).await;
        backoff = (2 * backoff).min(BACKOFF_MAX.max(4 * round_trip));
    }
}

/// Waits for the key's lock, which serializes this node's proposals for the key.
pub async fn lock_key<'a>(
    node: &'a Node,
    key: &Key,
    until: Instant,
) -> Result<KeyGuard<'a>, Failure> {
    let guard = tokio::time::timeout_at(until, node.key_locks.lock(key.token())).await;
    guard.map_err(|_| errors::node_overloaded("too many requests are queued for this key"))
}

/// Determines a key's decided value on behalf of a peer. Peers request this when a read finds that
/// the replicas disagree.
pub async fn resolve_for_peer(
    node: &Arc<Node>,
    request: DecideCall,
    timeout: Duration,
) -> Result<answer::Body, Failure> {
    let key = crate::node::wire::key_from_peer(request.keyspace, request.key)?;
    let started = clock::now();
    let until = started + timeout;
    let mut guard = lock_key(node, &key, until).await?;
    let decided = decide(
        node,
        &mut guard,
        &key,
        Change::read(),
        QuorumRequirement::Majority,
        (started, until),
    )
    .await?;
    let object = encode_register(&decided.register);
    Ok(answer::Body::Decide(DecideAnswer { object, ..DecideAnswer::default() }))
}

/// Brings all responsive replicas of a key to the same decided state.
///
/// Returns an error if the per-key lock cannot be acquired or a quorum cannot be reached by
/// `until`.
pub async fn synchronize_key(node: &Arc<Node>, key: &Key, until: Instant) -> Result<(), Failure> {
    let started = clock::now();
    let mut guard = lock_key(node, key, until).await?;
    decide(node, &mut guard, key, Change::read(), QuorumRequirement::All, (started, until))
        .await
        .map(drop)
}

/// Deletes a value whose lease has expired. `origin` identifies the write that started the lease.
/// The key is left unchanged if it no longer holds that lease.
///
/// Returns an error if the Paxos round did not complete. In that case, the value may or may not
/// have been deleted.
pub async fn expire_lease(
    node: &Arc<Node>,
    key: &Key,
    origin: Dot,
    until: Instant,
) -> Result<(), Failure> {
    let (started, change) = (clock::now(), build_expiry(key, origin));
    let mut guard = lock_key(node, key, until).await?;
    decide(node, &mut guard, key, change, QuorumRequirement::Majority, (started, until))
        .await
        .map(drop)
}

fn build_expiry(key: &Key, origin: Dot) -> Change {
    let request = RequestId(clock::random_u128());
    let checksum = compute_value_checksum(key.bytes(), None);
    let tombstone = Record {
        value: None,
        request,
        checksum,
        rank: None,
        expires_at_ms: None,
        attempt_tag: None,
    };
    Change {
        request,
        attempt: change::Attempt::First,
        condition: Condition::Leased(origin),
        operation: Operation::Expire(tombstone),
    }
}

/// The state of one Paxos round.
struct RoundAttempt<'a> {
    node: &'a Arc<Node>,
    key: &'a Key,
    cluster: &'a Arc<Cluster>,
    known: &'a KnownLayouts,
    replica_sets: &'a ReplicaSets,
    ballot: Ballot,
    /// The ballot for the next Paxos round. A replica that accepts the current proposal also
    /// promises this ballot.
    next: Ballot,
    /// An upper bound on the ballot time of any tombstone that has been garbage-collected for this
    /// key. See [`Proposer::collected`].
    collected: u64,
    round: Round,
    promises: Promises,
    failed: BTreeMap<Uid, String>,
    /// A replica that reported a newer layout than this node's, if any.
    stale: Option<Uid>,
    /// Whether this round deletes an expired value instead of applying the request.
    is_prior_expiry: bool,
    until: Instant,
}

type AcceptorResult = (Uid, Result<Result<AcceptorResponse, BallotRejected>, CallError>);

impl RoundAttempt<'_> {
    /// Runs the Paxos round and returns the decision, or `None` if the round failed.
    ///
    /// Before proposing a new value, records the proposal in `sent`. Even if this round fails,
    /// another proposer may still commit the value, so a retry must know that the change may
    /// already have been applied.
    async fn run(
        &mut self,
        change: &Change,
        required: QuorumRequirement,
        sent: &mut Option<PriorProposal>,
    ) -> Option<Decision> {
        let all = matches!(required, QuorumRequirement::All);
        let was_promised = !self.promises.is_empty();
        if !was_promised {
            let mut primaries = self.replica_sets.primaries.clone();
            primaries.sort_by_cached_key(|uid| {
                rank_node(self.node, self.cluster, *uid, Peer::write_latency_us)
            });
            if !self.run_phase(primaries, AcceptorRequest::Promise(self.ballot), all).await {
                return None;
            }
        }
        let (current, is_decided) = self.round.newest_accepted();
        let expired = self.node.leases.find_expired(&current);
        // Background expiry falls behind when many values expire together.
        let expiry = expired.filter(|_| change.needs_prior_expiry());
        let expiry = expiry.map(|origin| build_expiry(self.key, origin));
        self.is_prior_expiry = expiry.is_some();
        let change = expiry.as_ref().unwrap_or(change);
        let proposer = Proposer {
            ballot: self.ballot,
            now_ms: clock::now_ms(),
            keeps_history: self.node.has_feature(Feature::RequestHistory),
            keeps_ttl_origin: self.node.has_feature(Feature::CounterTtl),
            keeps_times: self.node.has_feature(Feature::SkewRepair),
            lease_age_ms: self.node.leases.age_ms(&current),
            expired,
            collected: self.collected,
            sent: *sent,
        };
        let checksum = |value: &[u8]| compute_value_checksum(self.key.bytes(), Some(value));
        let ApplyResult { register, outcome: done, effect } =
            change.apply(&proposer, &current, checksum);
        match effect {
            // Only fresh promises show whether another proposer has changed the register.
            Effect::None if was_promised => return None,
            Effect::None if is_decided && !all || current.is_blank() => {
                let has = |uid: &Uid| self.round.has_accepted(*uid, current.accepted_ballot());
                let holders: Vec<Uid> = self.promises.keys().copied().filter(has).collect();
                let behind = self.primaries_except(&holders);
                return Some(Decision { register: current, done, holders, behind });
            }
            Effect::None | Effect::History => {}
            Effect::Value if self.is_prior_expiry => {}
            Effect::Value => *sent = Some(PriorProposal { after: current.last_request() }),
        }
        let register = self.node.leases.with_age(register.with_deadline(current.deadline()), 0);
        let promisers = self.round.propose();
        let behind = self.primaries_except(&promisers);
        // The next ballot must also exceed the new version, so that revisions increase whichever
        // release writes next.
        let newest = Ballot { time: register.newest_time(), ..self.ballot };
        self.next = Ballot::new_above(newest, proposer.now_ms, clock::random_u64());
        let take = AcceptorRequest::Accept {
            ballot: self.ballot,
            register: register.clone(),
            next: self.next,
        };
        if !self.run_phase(promisers, take, all).await {
            return None;
        }
        let holders = self.round.acceptors().iter().copied().collect();
        Some(Decision { register, done, holders, behind })
    }

    fn primaries_except(&self, excluded: &[Uid]) -> Vec<Uid> {
        self.replica_sets.primaries.iter().copied().filter(|uid| !excluded.contains(uid)).collect()
    }

    /// Sends the decision in the background to the replicas that did not take part in the round, so
    /// that later gets find all replicas in agreement. Unreachable replicas are repaired later by
    /// anti-entropy.
    fn propagate_decision(&self, decided: &Decision) {
        let is_up = |uid: &Uid| {
            *uid == self.node.uid || self.cluster.peers.get(uid).is_some_and(|it| it.is_usable())
        };
        let behind: Vec<Uid> = decided.behind.iter().copied().filter(is_up).collect();
        if behind.is_empty() || decided.register.is_blank() {
            return;
        }
        let (node, cluster) = (Arc::clone(self.node), Arc::clone(self.cluster));
        let (key, object, until) =
            (self.key.clone(), decided.register.object().clone(), self.until);
        self.node.spawn_on_current(async move {
            for on in behind {
                // Anti-entropy also repairs a replica for which this fails.
                let _ = match on == node.uid {
                    true => merge_local(&node, &key, object.clone()).await.is_ok(),
                    false => {
                        let lane = (Lane::Requests, on);
                        merge_remote(&node, &cluster, lane, &key, &object, until).await.is_ok()
                    }
                };
            }
        });
    }

    /// Returns the number of replicas to send the initial prepare request to. Normally only a
    /// quorum is contacted, because each promise costs a disk write. During a layout transition,
    /// all replicas are contacted.
    fn initial_prepare_count(&self, targets: &[Uid]) -> usize {
        match &self.replica_sets.write[..] {
            [set] => usize::from(set.needed).min(targets.len()),
            _ => targets.len(),
        }
    }

    /// Sends a Paxos prepare or accept request to `targets` and returns whether a quorum was
    /// reached. If `all` is set, waits for every response instead of stopping at a quorum.
    async fn run_phase(
        &mut self,
        mut targets: Vec<Uid>,
        request: AcceptorRequest,
        all: bool,
    ) -> bool {
        let (is_accept, promises) = match &request {
            AcceptorRequest::Accept { .. } => (true, self.promises.clone()),
            AcceptorRequest::Promise(_) => (false, Promises::new()),
        };
        let (node, cluster, known) = (self.node, self.cluster, self.known);
        let (key, until) = (self.key, self.until);
        let send_call = |on: Uid| {
            let (of, cluster, known) = (Arc::clone(node), Arc::clone(cluster), known.clone());
            let (key, request, promises) = (key.clone(), request.clone(), promises.clone());
            // Run the call to completion even if the proposer stops waiting, so that a slow replica
            // still receives it.
            let call = async move {
                let known = (&*cluster, &known);
                call_acceptor(&of, known, on, &key, (request, &promises), until).await
            };
            let call = node.run(kvd_runtime::panics::contain(Box::pin(call)));
            async move {
                let lost = || {
                    Err(CallError::Lost(
                        "did not respond: the Paxos request task was aborted".into(),
                    ))
                };
                (on, call.await.ok().and_then(Result::ok).unwrap_or_else(lost))
            }
        };
        let first =
            if all || is_accept { targets.len() } else { self.initial_prepare_count(&targets) };
        let mut later = targets.split_off(first);
        let mut responses: FuturesUnordered<_> = targets.into_iter().map(send_call).collect();
        let hedge =
            compute_hedge_delay(cluster, &self.replica_sets.primaries, Peer::write_latency_us);
        let hedge = tokio::time::sleep(hedge);
        tokio::pin!(hedge);
        let mut progress = RoundStatus::Pending;
        while progress == RoundStatus::Pending || (all && progress == RoundStatus::QuorumReached) {
            tokio::select! {
                biased;
                response = responses.next() => {
                    let Some(response) = response else { break };
                    if !matches!(response, (_, Ok(Ok(_)))) {
                        responses.extend(later.drain(..).map(send_call));
                    }
                    progress = self.on_response(response, is_accept);
                }
                () = &mut hedge, if !later.is_empty() => {
                    responses.extend(later.drain(..).map(send_call));
                }
                () = tokio::time::sleep_until(until) => break,
            }
        }
        progress == RoundStatus::QuorumReached
    }

    /// Returns the state to cache so that the key's next proposal can skip the prepare phase, or
    /// `None` if the decision cannot be cached.
    fn cacheable_decision(&self, decided: &Decision) -> Option<LastDecision> {
        let acceptors = self.round.acceptors();
        let is_short = decided.register.object().encoded_len() <= CACHED_BYTES_MAX;
        let promises = self.promises.iter().filter(|(uid, _)| acceptors.contains(uid));
        (is_short && !acceptors.is_empty()).then(|| LastDecision {
            key: self.key.clone(),
            decided: decided.register.clone(),
            next: self.next,
            promises: promises.map(|(uid, starts)| (*uid, *starts)).collect(),
            known: self.known.clone(),
        })
    }

    fn on_response(&mut self, (from, answer): AcceptorResult, is_accept: bool) -> RoundStatus {
        match answer {
            Ok(Ok(_)) if is_accept => self.round.record_accept(from),
            Ok(Ok(AcceptorResponse { register, starts, collected })) => {
                self.collected = self.collected.max(collected);
                self.promises.insert(from, starts);
                self.round.record_promise(from, register)
            }
            Ok(Err(refused)) => self.round.record_failure(from, Some(refused)),
            Err(error) => {
                if is_layout_error(&error) {
                    self.stale = Some(from);
                }
                self.failed.insert(from, error.describe());
                self.round.record_failure(from, None)
            }
        }
    }

    /// Returns whether so many replicas have failed that another round cannot reach a quorum.
    fn is_quorum_unreachable(&self) -> bool {
        let current = |uid: &&Uid| !self.failed.contains_key(uid);
        let few = |set: &kvd_core::placement::preference::WriteSet| {
            set.members.iter().filter(current).count() < usize::from(set.needed)
        };
        self.stale.is_none() && self.replica_sets.write.iter().any(few)
    }

    fn quorum_error(
        &self,
        change: &Change,
        required: QuorumRequirement,
        was_sent: bool,
        started: Instant,
    ) -> Failure {
        use replica_answer::Verdict;
        let replica = |uid: &Uid| {
            let error = self.failed.get(uid).cloned().unwrap_or_default();
            let verdict = match () {
                () if !error.is_empty() => Verdict::Failed,
                () if self.promises.contains_key(uid) => Verdict::Match,
                () => Verdict::Pending,
            };
            let node = self.cluster.name_of(*uid);
            ReplicaAnswer { node, verdict: verdict.into(), error, ..ReplicaAnswer::default() }
        };
        let (verb, outcome) = match (change.is_read(), was_sent) {
            (true, _) => ("get", None),
            (false, true) => ("write", Some(WriteOutcome::Unknown)),
            (false, false) => ("write", Some(WriteOutcome::NotApplied)),
        };
        let quorum = match required {
            QuorumRequirement::AtLeast(_) if change.is_read() => "R",
            QuorumRequirement::AtLeast(_) => "W",
            QuorumRequirement::Majority | QuorumRequirement::All => "a majority",
        };
        errors::quorum_unmet(UnmetQuorum {
            verb,
            key: self.key.bytes(),
            quorum: (quorum, self.replica_sets.write[0].needed),
            acks: self.cluster.names_of(self.promises.keys()),
            replicas: self.replica_sets.primaries.iter().map(replica).collect(),
            waited_ms: started.elapsed().as_millis(),
            outcome,
        })
    }
}
