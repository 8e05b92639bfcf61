//! Coordinates a client get by driving `kvd_core::quorum::read` over the local store and the peers.
//! Any node can coordinate a get.

use super::response::{self, ReadPurpose};
use super::{mark_timed_out, register, value};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_cluster::membership::exchange::catch_up_layouts;
use kvd_cluster::node::lane::{CallError, Lane};
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, KnownLayouts, Locality, Node, compute_deadline};
use kvd_cluster::replica::corrupt::{confirm_loss, read_with_repair};
use kvd_cluster::replica::selection::{compute_hedge_delay, mark_late, rank_node};
use kvd_cluster::replica::{
    OutlineOrCopy, ReplicaCopy, ReplicaTarget, WritePayload, is_layout_error, merge_local,
    read_hints, read_outline, write_remote,
};
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::placement::history::ConfigCoverage;
use kvd_core::placement::layout::Mode;
use kvd_core::placement::preference::{self, ReplicaSets};
use kvd_core::quorum::coverage::classify_read;
use kvd_core::quorum::read::{IneligibleReason, Read, ReadStep};
use kvd_core::quorum::route;
use kvd_core::quorum::sizes::Quorum;
use kvd_core::quorum::value_source::{OutlineResponse, ValueSources};
use kvd_core::small_map::SmallMap;
use kvd_core::version::object::{ContextScope, Object, ReplicaRead};
use kvd_net::errors::{self, Failure, UnmetQuorum};
use kvd_net::listener::read_memory::{self, ReadLease};
use kvd_runtime::{backoff, clock};
use kvd_storage::record;
use proto::v1::{self, GetReply, GetRequest, ReplicaAnswer, Sibling, replica_answer};
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Returns all live values of a key. `started` is the time at which the request arrived.
pub async fn get(
    node: &Arc<Node>,
    request: GetRequest,
    started: Instant,
) -> Result<GetReply, Failure> {
    let lease = node.admission.reads.lease();
    get_with_purpose(ReadPurpose::ReturnValues, node, &lease, request, started).await
}

/// Performs a get. `purpose` determines how the returned causal context is computed.
pub(super) async fn get_with_purpose(
    purpose: ReadPurpose,
    node: &Arc<Node>,
    lease: &ReadLease,
    mut request: GetRequest,
    started: Instant,
) -> Result<GetReply, Failure> {
    if let Ok(cluster) = node.cluster() {
        let locality = Locality::new(request.consistency, &request.region);
        request.timeout_ms =
            cluster.resolve_timeout_ms(&request.keyspace, locality, request.timeout_ms);
    }

    let until = compute_deadline(started, request.timeout_ms);
    let outcome = lease.run(until, || execute_get(purpose, node, &request, started)).await;
    let outcome = outcome.map_err(errors::into_read_failure);
    if lease.is_deferred() {
        return outcome;
    }

    node.stats.gets.increment();
    match &outcome {
        Ok(reply) => {
            node.stats.get_latency.record(started.elapsed());
            if reply.siblings.len() > 1 {
                node.stats.siblings_seen.increment();
            }
        }
        Err(failure) => node.stats.record_overload(failure),
    }
    outcome
}

async fn execute_get(
    purpose: ReadPurpose,
    node: &Arc<Node>,
    request: &GetRequest,
    started: Instant,
) -> Result<GetReply, Failure> {
    if node.cluster()?.keyspace(&request.keyspace)?.is_linearizable() {
        return Box::pin(register::get(node, request, started)).await;
    }

    let (mut get, is_met) = read_replicas(node, request, started).await?;
    if !is_met {
        return Err(get.quorum_error());
    }

    // Read repair continues even if a value cannot be decoded.
    let reply = build_response(purpose, &mut get, request).await;
    get.finish_in_background();
    reply
}

/// Converts the merged object of a successful read into the client's response.
async fn build_response(
    purpose: ReadPurpose,
    get: &mut GetAttempt,
    request: &GetRequest,
) -> Result<GetReply, Failure> {
    let now_ms = clock::now_ms();
    let visible = response::collect_visible_values(&get.key, get.read.merged(), now_ms);
    let values = if request.without_values {
        vec![Bytes::new(); visible.len()]
    } else {
        let records = visible.iter().map(|value| value.record.clone()).collect();
        value::decode_all(&get.key, records, get.deadline).await?
    };

    let build_sibling = |(visible, bytes)| {
        response::build_sibling(&get.node, &get.cluster.sealer, &get.key, visible, bytes)
    };
    let siblings = visible.iter().zip(values).map(build_sibling).collect();
    let explain = request.explain || get.node.admission.slow.is_slow(get.started);
    Ok(get.build_reply(siblings, purpose.context_scope(now_ms), explain))
}

/// Reads the causal context for a write that overwrites a key's current values. In sloppy mode, the
/// context covers the versions on the replicas that responded.
///
/// Returns `None` if no version was found and the read quorum was not met. In that case, it is
/// unknown whether the key exists.
pub(super) async fn read_context(
    node: &Arc<Node>,
    request: &GetRequest,
    requirement: ReadRequirement,
    started: Instant,
) -> Result<Option<Bytes>, Failure> {
    let (mut get, is_met) = read_replicas(node, request, started).await?;
    match requirement {
        ReadRequirement::Quorum if !is_met => return Err(get.quorum_error()),
        ReadRequirement::QuorumOrVersion if !is_met => get.wait_for_remaining_responses().await,
        _ => {}
    }

    let context = get.build_context(ContextScope::Everything);
    get.finish_in_background();
    Ok((is_met || !context.is_empty()).then_some(context))
}

/// Whether a write fails if its read-before-write misses the read quorum.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ReadRequirement {
    /// Without a read quorum, the write proceeds with the responses received so far.
    #[default]
    Optional,
    /// Without a read quorum, the write proceeds only if a reachable node has a version of the key.
    QuorumOrVersion,
    /// Without a read quorum, the write fails.
    Quorum,
}

/// Performs the read-before-write for a write coordinator.
///
/// If `requirement` allows a missed quorum, the responses received so far are merged, unless they are
/// all corrupt. If `durable_on` is `Some(n)`, the read uses a strict quorum and persists its result
/// on `n` replicas before returning.
pub(super) async fn read_before_write(
    node: &Arc<Node>,
    request: &GetRequest,
    durable_on: Option<u8>,
    requirement: ReadRequirement,
    started: Instant,
) -> Result<ReplicaRead, Failure> {
    let (mut get, is_met) =
        read_replicas_with_durability(node, request, durable_on, started).await?;
    if !is_met && requirement == ReadRequirement::QuorumOrVersion {
        get.wait_for_remaining_responses().await;
    }

    let is_required = match requirement {
        ReadRequirement::Optional => false,
        ReadRequirement::QuorumOrVersion => get.read.merged().clock().is_empty(),
        ReadRequirement::Quorum => true,
    };
    if !is_met && is_required {
        return Err(get.quorum_error());
    }
    if !is_met && get.read.find_sign_of_loss().is_some() {
        return Err(errors::corrupt_copy("no replica that responded has an intact copy"));
    }
    let coverage = classify_read(&get.read, &get.replica_sets);
    let read = ReplicaRead { merged: get.read.merged().clone(), coverage };
    get.finish_in_background();
    Ok(read)
}

/// Reads a key from its replicas and returns the merged object in its stored form, including
/// tombstones.
pub(super) async fn read_merged(
    node: &Arc<Node>,
    request: &GetRequest,
    started: Instant,
) -> Result<Object, Failure> {
    let cluster = node.cluster()?;
    let keyspace = cluster.keyspace(&request.keyspace)?;
    if keyspace.is_linearizable() {
        let key = Key::new(keyspace.id(), request.key.clone());
        let key = key.map_err(|error| errors::invalid_key(&error))?;
        let until = compute_deadline(started, request.timeout_ms);
        let register = register::read_decided(node, &cluster, &key, started, until).await?;
        return Ok(register.into_object());
    }
    let (get, is_met) = read_replicas(node, request, started).await?;
    if !is_met {
        return Err(get.quorum_error());
    }
    let merged = get.read.merged().clone();
    get.finish_in_background();
    Ok(merged)
}

/// Reads a key from its replicas, with retries. Returns the state of the last attempt and whether
/// that attempt reached the read quorum.
async fn read_replicas(
    node: &Arc<Node>,
    request: &GetRequest,
    started: Instant,
) -> Result<(Box<GetAttempt>, bool), Failure> {
    read_replicas_with_durability(node, request, None, started).await
}

async fn read_replicas_with_durability(
    node: &Arc<Node>,
    request: &GetRequest,
    durable_on: Option<u8>,
    started: Instant,
) -> Result<(Box<GetAttempt>, bool), Failure> {
    let until = compute_deadline(started, request.timeout_ms);
    loop {
        let mut get = Box::new(GetAttempt::new(node, request, durable_on, started, until)?);
        let outcome = get.run().await;
        if let Some(replica) = get.read.find_sign_of_loss()
            && confirm_loss(node, &get.cluster, replica, &get.key, until).await
        {
            return Err(errors::key_lost(get.key.bytes()));
        }
        match outcome {
            AttemptOutcome::Met => return Ok((get, true)),
            // A newly added member will be connected shortly.
            AttemptOutcome::Unmet if get.should_wait_for_new_member() => {
                tokio::time::sleep(backoff::STALE_LAYOUT).await
            }
            AttemptOutcome::Unmet => return Ok((get, false)),
            AttemptOutcome::Stale(_) if clock::now() >= until => return Ok((get, false)),
            // The replica set has changed, so fetch the newer layout and restart the get.
            AttemptOutcome::Stale(with) => {
                Box::pin(catch_up_layouts(node, &get.cluster, Some(with))).await;
                if node.cluster()?.digest == get.cluster.digest {
                    tokio::time::sleep(backoff::STALE_LAYOUT).await; // another request is exchanging layouts with that replica
                }
            }
        }
    }
}

/// The outcome of one attempt to execute a get.
enum AttemptOutcome {
    Met,
    Unmet,
    /// The given replica reported a layout change.
    Stale(Uid),
}

enum ReplicaEvent {
    Copy(Uid, Result<ReplicaCopy, CallError>, Duration),
    Outlined(OutlineResponse),
    Repaired(Uid, Result<(), CallError>),
}

struct GetAttempt {
    node: Arc<Node>,
    cluster: Arc<Cluster>,
    key: Key,
    replica_sets: ReplicaSets,
    /// The layouts that this attempt is based on.
    known: KnownLayouts,
    quorum: Quorum,
    /// The number of replicas that must store the merged object before a strict get returns.
    repair_first: Option<u8>,
    read: Read,
    /// The first steps produced by the read state machine. They are consumed when the attempt
    /// starts.
    initial_steps: Vec<ReadStep>,
    /// A replica that reported a newer layout than this node's, if any.
    stale: Option<Uid>,
    in_flight: FuturesUnordered<BoxFuture<'static, ReplicaEvent>>,
    sources: ValueSources,
    /// The response latency of each replica, with an error message if the request failed.
    responses: SmallMap<Uid, (Duration, Option<String>)>,
    started: Instant,
    deadline: Instant,
}

impl GetAttempt {
    /// Prepares a get under the current layouts.
    fn new(
        node: &Arc<Node>,
        request: &GetRequest,
        durable_on: Option<u8>,
        started: Instant,
        deadline: Instant,
    ) -> Result<Self, Failure> {
        let cluster = node.cluster()?;
        let keyspace = cluster.keyspace(&request.keyspace)?;
        let key = Key::new(keyspace.id(), request.key.clone());
        let key = key.map_err(|error| errors::invalid_key(&error))?;
        let consistency = cluster
            .resolve_consistency(keyspace, Locality::new(request.consistency, &request.region))?;
        let n = keyspace.quorum_n_at(&consistency);
        let quorum = Quorum::new(n, "R", request.r, keyspace.r.min(n));
        let quorum = quorum.map_err(|error| errors::invalid_quorum(&error))?;

        let replica_sets = preference::compute_replica_sets_at(
            &cluster.history,
            key.keyspace(),
            key.token(),
            None,
            &consistency,
        );
        let mut replica_sets = replica_sets.ok_or_else(errors::keyspace_dropped)?;
        if let Some(durable_on) = durable_on {
            replica_sets.w = replica_sets.w.max(durable_on);
            for set in &mut replica_sets.write[..replica_sets.read_by_region.len()] {
                set.needed = set.needed.max(durable_on.min(set.members.len() as u8));
            }
        }

        let mode = if durable_on.is_some() { Mode::Strict } else { keyspace.mode };
        let placement = route::KeyPlacement {
            layout: &cluster.layout,
            keyspace: key.keyspace(),
            token: key.token(),
            replica_sets: &replica_sets,
            mode,
        };
        let spec = route::build_read_spec(
            placement,
            n,
            request.r.map(|_| quorum.needed),
            |uid| rank_node(node, &cluster, uid, Peer::read_latency_us),
            |uid| cluster.is_usable(uid),
        );
        let spec = spec.map_err(|few| {
            errors::too_few_readable_replicas(key.bytes(), few.readable, few.needed)
        })?;

        let (quorum, repair_first) = (spec.quorum, spec.blocking_repair);
        let (read, first) = Read::start(spec);
        let sets = std::mem::take(&mut replica_sets.origins).into();
        let known = KnownLayouts { newest: cluster.layout.id(), sets };
        Ok(Self {
            node: Arc::clone(node),
            known,
            cluster,
            key,
            replica_sets,
            quorum,
            repair_first,
            read,
            initial_steps: first,
            stale: None,
            in_flight: FuturesUnordered::new(),
            sources: ValueSources::default(),
            responses: SmallMap::new(),
            started,
            deadline,
        })
    }

    /// Runs the attempt until the read quorum is reached or becomes unreachable.
    async fn run(&mut self) -> AttemptOutcome {
        let steps = std::mem::take(&mut self.initial_steps);
        let mut outcome = self.advance(steps);

        // The time that the request has spent waiting for memory does not make a replica overdue.
        let queried_at = clock::now();
        let deadline = self.deadline;
        let hedge_delay =
            compute_hedge_delay(&self.cluster, &self.replica_sets.primaries, Peer::read_latency_us);
        // One timer serves both the hedge and the deadline.
        let mut timer = pin!(tokio::time::sleep_until((queried_at + hedge_delay).min(deadline)));

        loop {
            if let Some(outcome) = outcome {
                return outcome;
            }
            let steps = tokio::select! {
                biased;
                Some(event) = self.in_flight.next() => self.process_event(event),
                () = &mut timer => {
                    if clock::now() >= deadline {
                        self.read.expire()
                    } else {
                        timer.as_mut().reset((clock::now() + hedge_delay).min(deadline));
                        self.hedge(queried_at)
                    }
                }
            };
            outcome = self.advance(steps);
        }
    }

    /// Executes `steps`, and returns the outcome of the attempt if it has ended.
    fn advance(&mut self, steps: Vec<ReadStep>) -> Option<AttemptOutcome> {
        match self.execute_steps(steps) {
            Some(ReadStep::Respond) if self.covers_current_layout() => Some(AttemptOutcome::Met),
            Some(ReadStep::Respond) => Some(AttemptOutcome::Stale(self.node.uid)),
            Some(_) => Some(AttemptOutcome::Unmet),
            None => self.stale.take().map(AttemptOutcome::Stale),
        }
    }

    /// Queries further nodes, because the replicas that were queried at `queried_at` are late.
    fn hedge(&mut self, queried_at: Instant) -> Vec<ReadStep> {
        mark_late(&self.cluster, self.read.waiting());
        self.request_values(true);
        self.read.record_elapsed(queried_at.elapsed(), self.deadline - queried_at);
        self.read.hedge()
    }

    /// Returns whether the get should be retried after a delay because a newly added member is
    /// still connecting. A retry requires that more than half of the timeout remains.
    fn should_wait_for_new_member(&self) -> bool {
        let left = self.deadline.saturating_duration_since(clock::now());
        left > self.started.elapsed() && self.cluster.is_connecting_to_new_member()
    }

    /// Returns whether this read attempt covered every replica set in the node's current layouts.
    /// Always returns `true` for a non-strict get.
    fn covers_current_layout(&self) -> bool {
        let now = self.node.cluster();
        self.repair_first.is_none()
            || now.is_ok_and(|now| {
                now.check_write_coverage(&self.key, &self.known) == ConfigCoverage::Known
            })
    }

    /// Merges the responses that were outstanding when the read quorum became unreachable. They can
    /// contain newer values than the ones that arrived first.
    async fn wait_for_remaining_responses(&mut self) {
        while !self.read.waiting().is_empty()
            && let Ok(Some(event)) =
                tokio::time::timeout_at(self.deadline, self.in_flight.next()).await
        {
            let steps = self.process_event(event);
            self.execute_steps(steps);
        }
    }

    /// Finishes the read in the background after the client has received its response. This
    /// completes in-flight read repairs, and repairs any replica whose late response shows that it
    /// is stale.
    fn finish_in_background(mut self: Box<Self>) {
        if self.read.is_finished() {
            return;
        }
        let node = Arc::clone(&self.node);
        node.spawn_on_current(read_memory::continue_in_background(async move {
            let deadline = self.deadline;
            while let Ok(Some(event)) =
                tokio::time::timeout_at(deadline, self.in_flight.next()).await
            {
                let steps = self.process_event(event);
                self.execute_steps(steps);
                if self.read.is_finished() {
                    return;
                }
            }
        }));
    }

    /// Passes a replica's response to the read state machine and returns the resulting steps. If
    /// the response supplies the values that earlier metadata-only responses omitted, those
    /// responses are processed as well.
    fn process_event(&mut self, event: ReplicaEvent) -> Vec<ReadStep> {
        let mut steps = self.apply_event(event);
        for (OutlineResponse { from, is_eligible: votes, latency_us: took_us, .. }, object) in
            self.sources.take_completed(self.read.merged())
        {
            let copy = Ok(ReplicaCopy { object, counts_for_quorum: votes });
            steps.extend(self.apply_event(ReplicaEvent::Copy(
                from,
                copy,
                Duration::from_micros(took_us),
            )));
        }
        self.request_values(false);
        steps
    }

    fn request_values(&mut self, is_late: bool) {
        for from in self.sources.take_retries(is_late) {
            self.in_flight.push(self.read_replica(from, true));
        }
    }

    fn apply_event(&mut self, event: ReplicaEvent) -> Vec<ReadStep> {
        if let ReplicaEvent::Copy(from, ..) = &event {
            self.sources.record_response(*from);
        }
        match event {
            ReplicaEvent::Outlined(by) => {
                self.sources.add_outline(by);
                Vec::new()
            }
            ReplicaEvent::Copy(
                from,
                Ok(ReplicaCopy { object, counts_for_quorum: votes }),
                took,
            ) => {
                let (steps, exclusion) = self.read.handle_response(from, object, votes);
                self.responses.insert(
                    from,
                    (took, exclusion.map(|reason| describe_exclusion(reason).into())),
                );
                steps
            }
            ReplicaEvent::Copy(from, Err(error), _) if is_layout_error(&error) => {
                self.stale = Some(from);
                Vec::new()
            }
            ReplicaEvent::Repaired(target, Err(error))
                if is_layout_error(&error) && self.repair_first.is_some() =>
            {
                self.stale = Some(target);
                Vec::new()
            }
            ReplicaEvent::Copy(from, Err(error), took) => {
                self.responses.insert(from, (took, Some(error.describe())));
                if error.is_corrupt_copy() {
                    self.read.record_corrupt_reply(from)
                } else {
                    self.read.record_failure(from)
                }
            }
            ReplicaEvent::Repaired(target, outcome) => {
                self.read.record_repair(target, outcome.is_ok())
            }
        }
    }

    /// Executes the state machine's steps, and returns the terminal step (respond or fail), if
    /// there is one.
    fn execute_steps(&mut self, steps: Vec<ReadStep>) -> Option<ReadStep> {
        let mut encoded = None;
        let mut end = None;
        for step in steps {
            match step {
                ReadStep::Query(target) => {
                    let for_values =
                        self.sources.should_request_values(target, !self.read.copies().is_empty());
                    self.in_flight.push(self.read_replica(target, for_values));
                }
                ReadStep::Repair(target) => {
                    let bytes: &Bytes =
                        encoded.get_or_insert_with(|| self.read.merged().encode().into());
                    self.node.stats.read_repairs.increment();
                    self.in_flight.push(self.repair(target, bytes.clone()));
                }
                ReadStep::Respond | ReadStep::Fail => end = Some(step),
            }
        }
        end
    }

    fn read_replica(&self, target: Uid, for_values: bool) -> BoxFuture<'static, ReplicaEvent> {
        let (node, cluster, key) =
            (Arc::clone(&self.node), Arc::clone(&self.cluster), self.key.clone());
        let (deadline, is_primary) = (self.deadline, self.replica_sets.primaries.contains(&target));
        let read_layout = Some(self.replica_sets.read_layout);
        if !is_primary {
            return Box::pin(async move {
                let sent_at = clock::now();
                let copy = read_hints(&node, &cluster, target, &key, deadline).await;
                ReplicaEvent::Copy(target, copy, sent_at.elapsed())
            });
        }
        if for_values || target == node.uid {
            return Box::pin(async move {
                let sent_at = clock::now();
                let to = ReplicaTarget::request(target);
                let copy = read_with_repair(&node, &cluster, to, &key, read_layout, deadline).await;
                ReplicaEvent::Copy(target, copy, sent_at.elapsed())
            });
        }
        Box::pin(async move {
            let sent_at = clock::now();
            match read_outline(&cluster, target, &key, read_layout, deadline).await {
                Ok(OutlineOrCopy::Outline(outline, is_eligible)) => {
                    let latency_us = sent_at.elapsed().as_micros() as u64;
                    ReplicaEvent::Outlined(OutlineResponse {
                        from: target,
                        outline,
                        is_eligible,
                        latency_us,
                    })
                }
                Ok(OutlineOrCopy::Copy(copy)) => {
                    ReplicaEvent::Copy(target, Ok(copy), sent_at.elapsed())
                }
                Err(error) => ReplicaEvent::Copy(target, Err(error), sent_at.elapsed()),
            }
        })
    }

    fn repair(&self, target: Uid, encoded: Bytes) -> BoxFuture<'static, ReplicaEvent> {
        let (node, cluster) = (Arc::clone(&self.node), Arc::clone(&self.cluster));
        let (key, object, deadline) = (self.key.clone(), self.read.merged().clone(), self.deadline);
        // A background repair guarantees nothing, so it may go to a node that is no longer a
        // replica.
        let known = self.repair_first.map(|_| self.known.clone());
        let has_values = |copy: &&Object| copy.siblings().keys().eq(object.siblings().keys());
        let copy = self.read.copies().get(&target).filter(has_values);
        let outline = copy.and_then(|_| record::encode_outline_for_replicas(&object));
        let payload = WritePayload { object: encoded, outline };
        // Only a repair that the get waits for may add a value to a full disk.
        let peer = cluster.peers.get(&target);
        let is_paused = self.repair_first.is_none()
            && peer.map_or_else(|| node.admission.is_disk_full(), |peer| peer.is_disk_full())
            && object.adds_values_to(self.read.copies().get(&target).unwrap_or(&Object::default()));
        Box::pin(async move {
            let done = if is_paused {
                Err(CallError::Refused(errors::no_space_for_copies(&cluster.name_of(target))))
            } else if target == node.uid {
                merge_local(&node, &key, object, Lane::Requests).await.map_err(CallError::Refused)
            } else {
                let replica = ReplicaTarget::request(target);
                write_remote(&cluster, replica, &key, payload, known, deadline).await.map(drop)
            };
            ReplicaEvent::Repaired(target, done)
        })
    }

    fn build_reply(&self, siblings: Vec<Sibling>, scope: ContextScope, explain: bool) -> GetReply {
        let replied: BTreeSet<Uid> = self.read.copies().keys().copied().collect();
        let repaired: BTreeSet<Uid> = self.read.repaired() | self.read.repairing();
        GetReply {
            siblings,
            context: self.build_context(scope),
            quorum: Some(self.build_quorum(&replied, &repaired)),
            replicas: if explain { self.replica_statuses() } else { Vec::new() },
            coordinator: self.cluster.name_of(self.node.uid),
        }
    }

    fn build_context(&self, scope: ContextScope) -> Bytes {
        self.cluster.sealer.seal_context(&self.key, &self.read.merged().context(scope))
    }

    fn build_quorum(&self, replied: &BTreeSet<Uid>, repaired: &BTreeSet<Uid>) -> v1::Quorum {
        v1::Quorum {
            n: self.quorum.n.into(),
            needed: self.quorum.needed.into(),
            replied: self.cluster.names_of(replied),
            missing: self
                .cluster
                .names_of(self.replica_sets.primaries.iter().filter(|uid| !replied.contains(uid))),
            repaired: self.cluster.names_of(repaired),
            hinted: Vec::new(),
        }
    }

    /// Returns the per-replica results of this read attempt.
    fn replica_statuses(&self) -> Vec<ReplicaAnswer> {
        use replica_answer::Verdict;
        let merged = self.read.merged();
        let answer = |uid: &Uid| {
            let (took, error) = self.responses.get(uid).cloned().unwrap_or_default();
            let copy = self.read.copies().get(uid);
            let repaired =
                self.read.repaired().contains(uid) || self.read.repairing().contains(uid);
            let verdict = match copy {
                _ if error.is_some() => Verdict::Failed,
                Some(copy) if repaired && !copy.clock().is_empty() => Verdict::Behind,
                Some(copy) if copy.clock().is_empty() && copy.siblings().is_empty() => {
                    Verdict::Absent
                }
                Some(copy) if copy.agrees_with(merged) => Verdict::Match,
                Some(_) => Verdict::Behind,
                None if self.responses.contains_key(uid) => Verdict::Failed,
                None if self.read.waiting().contains(uid) => Verdict::Pending,
                None => Verdict::NotAsked,
            };
            ReplicaAnswer {
                node: self.cluster.name_of(*uid),
                verdict: verdict.into(),
                latency_us: took.as_micros() as u64,
                clock: copy.map(|copy| copy.clock().to_string()).unwrap_or_default(),
                error: error.unwrap_or_default(),
                repaired,
            }
        };
        self.replica_sets.primaries.iter().map(answer).collect()
    }

    fn quorum_error(&self) -> Failure {
        let mut replicas = self.replica_statuses();
        mark_timed_out(&mut replicas, self.started, self.deadline);
        let met = self.read.has_enough_responses();
        if let Some(w) = self.repair_first.filter(|_| met) {
            let held: Vec<Uid> = self.read.up_to_date_replicas().collect();
            return errors::repair_quorum_unmet(
                self.key.bytes(),
                self.cluster.names_of(&held),
                w,
                replicas,
            );
        }
        let failure = errors::quorum_unmet(UnmetQuorum {
            verb: "get",
            key: self.key.bytes(),
            quorum: (
                if self.replica_sets.read_by_region.is_empty() { "R" } else { errors::EACH_REGION },
                self.quorum.needed,
            ),
            acks: self.cluster.names_of(self.read.copies().keys()),
            replicas,
            waited_ms: self.started.elapsed().as_millis(),
            outcome: None,
        });
        let is_sloppy = self.repair_first.is_none();
        match is_sloppy && failure.acks < failure.needed {
            true => crate::fallback_limit::explain(&self.cluster.history, failure),
            false => failure,
        }
    }
}

/// Describes why a replica's response does not count toward the quorum.
fn describe_exclusion(reason: IneligibleReason) -> &'static str {
    match reason {
        IneligibleReason::Unrecoverable => "has a corrupt copy, and no other node has the key",
        IneligibleReason::Corrupt => {
            "has a corrupt copy that could not be repaired because too few other replicas \
             responded"
        }
        IneligibleReason::LostData => {
            "is excluded from read quorums: it lost data and is not yet in sync"
        }
    }
}
