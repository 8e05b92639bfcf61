//! One Paxos round: the prepare and accept phases over the local store and the peers.

use crate::node::decisions::LastDecision;
use crate::node::lane::{CallError, Lane};
use crate::node::peer::Peer;
use crate::node::proposals::{Proposal, QueuedProposal, QuorumRequirement};
use crate::node::{Cluster, KnownLayouts, Node, clock_monitor};
use crate::observed::Acknowledgement;
use crate::replica::acceptor::{AcceptorCall, AcceptorResponse, Promises, call_acceptor};
use crate::replica::selection::{compute_hedge_delay, mark_late, rank_node};
use crate::replica::{ReplicaTarget, is_layout_error, merge_local, merge_remote};
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::membership::feature::Feature;
use kvd_core::paxos::batch::{Batch, BatchResult, Effect, Proposer};
use kvd_core::paxos::round::{Round, RoundStatus};
use kvd_core::paxos::{AcceptorRequest, Ballot, BallotRejected, LostRegister, Register};
use kvd_core::placement::preference::{self, ReplicaSets};
use kvd_net::errors::{self, Failure, UnmetQuorum};
use kvd_runtime::clock;
use kvd_runtime::simulation;
use proto::v1::{Outcome as WriteOutcome, ReplicaAnswer, replica_answer};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The minimum time for which a phase waits for a replica that is slower than another one.
const STRAGGLER_WAIT_MIN: Duration = Duration::from_millis(250);

/// The additional wait for such a replica per byte of the proposal.
const STRAGGLER_WAIT_PER_BYTE: Duration = Duration::from_micros(1);

/// The part of a round that its calls share. The calls can outlive the round.
struct RoundScope {
    node: Arc<Node>,
    key: Key,
    cluster: Arc<Cluster>,
    known: KnownLayouts,
    if_lost: LostRegister,
    until: Instant,
}

/// The state of one Paxos round.
pub(super) struct RoundAttempt {
    scope: Arc<RoundScope>,
    replica_sets: ReplicaSets,
    required: QuorumRequirement,
    ballot: Ballot,
    /// The number of preceding rounds that failed.
    failures: u32,
    /// See [`Proposer::collected`].
    collected: u64,
    round: Round,
    /// The newest state that the promises reported, and whether it is known to be decided.
    current: Register,
    is_decided: bool,
    promises: Promises,
    failed: BTreeMap<Uid, String>,
    /// A replica that reported a newer layout than this node's, if any.
    pub(super) stale: Option<Uid>,
    pub(super) has_skipped_prepare: bool,
    /// Whether a replica reported that the key is lost on every replica.
    pub(super) is_key_lost: bool,
}

/// The result of a successful round.
pub(super) struct DecidedRound {
    /// The replicas that are known to store the decided state.
    pub(super) holders: Arc<[Uid]>,
    /// The promises for the next round. A register without a state cannot use them.
    pub(super) last: Option<LastDecision>,
}

type AcceptorResult = Result<Result<AcceptorResponse, BallotRejected>, CallError>;

impl RoundAttempt {
    /// Creates a round with the quorum and the deadline of `proposal`, and a ballot above `above`.
    pub(super) fn new(
        node: &Arc<Node>,
        key: &Key,
        proposal: &Proposal,
        above: Ballot,
        failures: u32,
        if_lost: LostRegister,
    ) -> Result<Self, Failure> {
        let (cluster, &Proposal { required, until, .. }) = (node.cluster()?, proposal);
        let replica_sets = preference::compute_replica_sets(
            &cluster.history,
            key.keyspace(),
            key.token(),
            required.quorum(),
        );
        let replica_sets = replica_sets.ok_or_else(errors::keyspace_dropped)?;
        let known =
            KnownLayouts { newest: cluster.layout.id(), sets: replica_sets.origins.clone().into() };
        Ok(Self {
            scope: Arc::new(RoundScope {
                node: Arc::clone(node),
                key: key.clone(),
                cluster,
                known,
                if_lost,
                until,
            }),
            round: Round::new(replica_sets.write.clone()),
            replica_sets,
            required,
            ballot: Ballot::new_above(above, clock::now_ms(), clock::random_u64()),
            failures,
            collected: 0,
            current: Register::default(),
            is_decided: false,
            promises: Promises::new(),
            failed: BTreeMap::new(),
            stale: None,
            has_skipped_prepare: false,
            is_key_lost: false,
        })
    }

    /// Uses the promises of the previous round instead of a prepare phase, unless the layout has changed.
    pub(super) fn continue_from(&mut self, last: LastDecision) {
        // Without a majority, a failed accept would leave the outcome unknown, unlike a failed prepare.
        if last.known == self.scope.known && last.promises.keys().all(|uid| self.is_up(*uid)) {
            let acceptors = Vec::from_iter(last.promises.keys().copied());
            self.round =
                Round::continue_from(self.replica_sets.write.clone(), &acceptors, &last.decided);
            (self.ballot, self.promises, self.current) = (last.next, last.promises, last.decided);
            self.has_skipped_prepare = true;
        }
    }

    /// Runs the prepare phase. Returns the batch to apply the requests to, or `None` if the phase failed.
    pub(super) async fn prepare(&mut self) -> Option<Batch> {
        let RoundScope { node, cluster, .. } = &*Arc::clone(&self.scope);
        if !self.has_skipped_prepare {
            let mut primaries = self.replica_sets.primaries.clone();
            primaries
                .sort_by_cached_key(|uid| rank_node(node, cluster, *uid, Peer::write_latency_us));
            if !self.run_phase(primaries, AcceptorRequest::Promise(self.ballot)).await {
                return None;
            }
            (self.current, self.is_decided) = self.round.newest_accepted();
        }
        // A read that another node forwarded may be this node's first request after a suspend.
        clock_monitor::wait_until_checked(node).await;
        let confirmed_ms = node.clock.confirmed_now_ms();
        let proposer = Proposer {
            ballot: self.ballot,
            now_ms: confirmed_ms.unwrap_or_else(clock::now_ms),
            lease_age_ms: node.paxos.leases.age_ms(&self.current),
            expired: node.paxos.leases.find_expired(&self.current, &node.clock),
            collected: self.collected,
            is_clock_verified: node.clock.is_verified(),
            confirms_lease_start: confirmed_ms.is_some()
                && node.has_feature(Feature::ConfirmedLeases),
        };
        let mut batch = Batch::new(proposer, &self.current);
        if self.replaces_lost() {
            batch.mark_lost();
        }
        Some(batch)
    }

    /// Decides the result of the batch. If that fails, another proposer may still commit it.
    pub(super) async fn commit(&mut self, result: BatchResult) -> Option<DecidedRound> {
        let current = std::mem::take(&mut self.current);
        // Without a prepare phase, only the accept phase shows whether the state is still current.
        let is_confirmed = self.is_decided && self.required != QuorumRequirement::All;
        if result.effect == Effect::None && (is_confirmed || current.is_blank()) {
            let has = |uid: &Uid| self.round.has_accepted(*uid, current.accepted_ballot());
            let holders: Arc<[Uid]> = self.promises.keys().copied().filter(has).collect();
            self.propagate_decision(&current, self.primaries_except(&holders));
            return Some(DecidedRound { holders, last: self.take_promises(current, self.ballot) });
        }
        let register = self
            .scope
            .node
            .paxos
            .leases
            .with_age(result.register.with_deadline(current.deadline()), 0);
        let promisers = self.round.propose();
        let behind = self.primaries_except(&promisers);
        // The next ballot must also exceed the new version, so that revisions increase whichever
        // release writes next.
        let newest = Ballot { time: register.newest_time(), ..self.ballot };
        let next = Ballot::new_above(newest, clock::now_ms(), clock::random_u64());
        let accept =
            AcceptorRequest::Accept { ballot: self.ballot, register: register.clone(), next };
        let is_decided = self.run_phase(promisers, accept).await;
        let holders: Arc<[Uid]> = self.round.acceptors().iter().copied().collect();
        self.promises.retain(|uid, _| holders.contains(uid));
        if !is_decided {
            return None;
        }
        debug_assert!(
            self.replica_sets.write.iter().all(|set| {
                let accepted = set.members.iter().filter(|uid| holders.contains(uid));
                accepted.count() >= set.needed.into()
            }),
            "a decision needs a quorum of every replica set"
        );
        simulation::observe(|| Acknowledgement {
            key: self.scope.key.clone(),
            object: register.object().encode().into(),
            needed: self.replica_sets.w,
        });
        self.propagate_decision(&register, behind);
        Some(DecidedRound { holders, last: self.take_promises(register, next) })
    }

    pub(super) fn replaces_lost(&self) -> bool {
        self.scope.if_lost == LostRegister::Replace
    }

    pub(super) fn cluster(&self) -> &Arc<Cluster> {
        &self.scope.cluster
    }

    pub(super) fn highest_ballot(&self) -> Ballot {
        self.round.highest_ballot().max(self.ballot)
    }

    pub(super) fn longest_round_trip(&self) -> Duration {
        self.cluster().longest_round_trip(&self.replica_sets.primaries)
    }

    fn take_promises(&mut self, decided: Register, next: Ballot) -> Option<LastDecision> {
        let (promises, known) = (std::mem::take(&mut self.promises), self.scope.known.clone());
        (!decided.is_blank()).then_some(LastDecision { decided, next, promises, known })
    }

    fn is_up(&self, uid: Uid) -> bool {
        uid == self.scope.node.uid || self.cluster().is_usable(uid)
    }

    fn is_disk_full(&self, uid: Uid) -> bool {
        let peer = self.cluster().peers.get(&uid);
        peer.map_or_else(|| self.scope.node.admission.is_disk_full(), |peer| peer.is_disk_full())
    }

    fn primaries_except(&self, excluded: &[Uid]) -> Vec<Uid> {
        self.replica_sets.primaries.iter().copied().filter(|uid| !excluded.contains(uid)).collect()
    }

    /// Sends the decision in the background to the replicas that did not take part in the round, so
    /// that later gets find all replicas in agreement. Unreachable replicas are repaired later by
    /// anti-entropy.
    fn propagate_decision(&self, decided: &Register, mut behind: Vec<Uid>) {
        behind.retain(|uid| self.is_up(*uid));
        if behind.is_empty() || decided.is_blank() {
            return;
        }
        let (scope, object) = (Arc::clone(&self.scope), decided.object().clone());
        self.scope.node.spawn_on_current(async move {
            let RoundScope { node, cluster, key, until, .. } = &*scope;
            for on in behind {
                // Anti-entropy also repairs a replica for which this fails.
                let _ = match on == node.uid {
                    true => merge_local(node, key, object.clone(), Lane::Requests).await.is_ok(),
                    false => {
                        let target = ReplicaTarget::request(on);
                        merge_remote(node, cluster, target, key, &object, *until).await.is_ok()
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

    /// Returns how long a phase waits for a slow replica before retrying with other replicas.
    fn compute_straggler_wait(&self, request: &AcceptorRequest) -> Duration {
        let bytes = match request {
            AcceptorRequest::Promise(_) => 0,
            AcceptorRequest::Accept { register, .. } => register.object().encoded_len() as u32,
        };
        let wait =
            STRAGGLER_WAIT_MIN + STRAGGLER_WAIT_PER_BYTE * bytes + 2 * self.longest_round_trip();
        wait * (1 << self.failures.min(8))
    }

    /// Sends a Paxos prepare or accept request to `targets` and returns whether a quorum was reached.
    ///
    /// A live replica that is not a target, or that rejects the ballot or the layout, can participate only
    /// in a new round. If there is one, the phase fails early instead of waiting for a hung replica.
    async fn run_phase(&mut self, mut targets: Vec<Uid>, request: AcceptorRequest) -> bool {
        let is_accept = matches!(request, AcceptorRequest::Accept { .. });
        let (all, scope) = (self.required == QuorumRequirement::All, Arc::clone(&self.scope));
        let shared =
            Arc::new((request, if is_accept { self.promises.clone() } else { Promises::new() }));
        let send_call = |on: Uid| {
            let (scope, shared) = (Arc::clone(&scope), Arc::clone(&shared));
            async move {
                let RoundScope { node, key, cluster, known, if_lost, until } = &*scope;
                let (request, promises) = &*shared;
                let call = AcceptorCall { key, request, promises, known, if_lost: *if_lost };
                (on, call_acceptor(node, cluster, on, call, *until).await)
            }
        };

        // A prepare goes to a quorum at first. The other targets are called after a failure or a delay.
        let first =
            if all || is_accept { targets.len() } else { self.initial_prepare_count(&targets) };
        let has_spare = self
            .replica_sets
            .primaries
            .iter()
            .any(|uid| !targets.contains(uid) && self.is_up(*uid));
        let mut later = targets[first..].to_vec();
        let mut responses: FuturesUnordered<_> =
            targets[..first].iter().copied().map(send_call).collect();

        let started = clock::now();
        let hedge_at = started
            + compute_hedge_delay(
                &scope.cluster,
                &self.replica_sets.primaries,
                Peer::write_latency_us,
            );
        let (mut progress, mut until) = (RoundStatus::Pending, scope.until);
        let mut wants_more = all;
        while progress == RoundStatus::Pending
            || (wants_more && progress == RoundStatus::QuorumReached)
        {
            let wakes_at = if later.is_empty() { until } else { hedge_at.min(until) };
            let (from, response) = match tokio::time::timeout_at(wakes_at, responses.next()).await {
                Ok(Some(received)) => received,
                Err(_) if !all && progress == RoundStatus::QuorumReached => break,
                Err(_) if !later.is_empty() => {
                    responses.extend(later.drain(..).map(send_call));
                    continue;
                }
                Err(_) if until < scope.until => {
                    mark_late(&scope.cluster, &targets);
                    break;
                }
                Ok(None) | Err(_) => break,
            };

            if !matches!(response, Ok(Ok(_))) || self.is_disk_full(from) {
                responses.extend(later.drain(..).map(send_call));
            }
            targets.retain(|uid| *uid != from);
            let is_rejected = response.as_ref().map_or_else(is_layout_error, Result::is_err);
            progress = self.on_response(from, &shared.0, response);

            // If a new round could use another replica, do not wait long for a straggler.
            if has_spare || is_rejected {
                let wait = self.compute_straggler_wait(&shared.0);
                until = until.min(started + 2 * started.elapsed() + wait);
            }

            // A full replica may reject the value, and only the replicas that have promised can accept
            // it. Spend up to half of the time left on the others.
            if !all && !is_accept && progress == RoundStatus::QuorumReached {
                wants_more = !self.round.is_promised_without(|uid| self.is_disk_full(uid));
                until -= until.saturating_duration_since(clock::now()) / 2;
            }
        }

        // A slow replica must still receive its call.
        if !responses.is_empty() {
            scope.node.spawn_on_current(responses.for_each(|_| async {}));
        }
        progress == RoundStatus::QuorumReached
    }

    fn on_response(
        &mut self,
        from: Uid,
        request: &AcceptorRequest,
        answer: AcceptorResult,
    ) -> RoundStatus {
        let is_accept = matches!(request, AcceptorRequest::Accept { .. });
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
                self.is_key_lost |= error.is_key_lost();
                self.failed.insert(from, error.describe());
                self.round.record_failure(from, None)
            }
        }
    }

    /// Returns whether so many replicas have failed that another round cannot reach a quorum.
    pub(super) fn is_quorum_unreachable(&self) -> bool {
        let current = |uid: &&Uid| !self.failed.contains_key(uid);
        let few = |set: &kvd_core::placement::preference::WriteSet| {
            set.members.iter().filter(current).count() < usize::from(set.needed)
        };
        self.stale.is_none() && self.replica_sets.write.iter().any(few)
    }

    pub(super) fn quorum_error(&self, request: &QueuedProposal) -> Failure {
        use replica_answer::Verdict;
        let Proposal { change, required, started, .. } = &request.proposal;
        let replica = |uid: &Uid| {
            let error = self.failed.get(uid).cloned().unwrap_or_default();
            let verdict = match () {
                () if !error.is_empty() => Verdict::Failed,
                () if self.promises.contains_key(uid) => Verdict::Match,
                () => Verdict::Pending,
            };
            let node = self.cluster().name_of(*uid);
            ReplicaAnswer { node, verdict: verdict.into(), error, ..ReplicaAnswer::default() }
        };
        let (verb, outcome) = match (change.is_read(), request.sent.is_some()) {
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
            key: self.scope.key.bytes(),
            quorum: (quorum, self.replica_sets.write[0].needed),
            acks: self.cluster().names_of(self.promises.keys()),
            replicas: self.replica_sets.primaries.iter().map(replica).collect(),
            waited_ms: started.elapsed().as_millis(),
            outcome,
        })
    }
}
