//! Replicates writes that this node has applied locally. This module drives the [`Write`] state
//! machine, and handles acknowledgements, fallbacks, hints, deadlines and layout changes.
//!
//! A [`Replication`] handles either one write or a group of batched puts that have the same
//! replicas. If a group does not reach its quorum on the first attempt, it is split into single
//! writes.

use super::write::ValidatedWrite;
use super::{dot_to_wire, mark_timed_out};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, Shared, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_cluster::membership::exchange::catch_up_layouts;
use kvd_cluster::node::lane::CallError;
use kvd_cluster::node::{Cluster, KnownLayouts, Node};
use kvd_cluster::observed::Acknowledgement;
use kvd_cluster::replica::relay::{RegionWrite, WriteResponse, send_to_region};
use kvd_cluster::replica::{
    ReplicaTarget, WritePayload, build_merge_call, build_merge_many_call, is_layout_error,
    store_hint_local, store_hint_remote, write_remote,
};
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::placement::history::ConfigCoverage;
use kvd_core::placement::preference::ReplicaSets;
use kvd_core::placement::region::RegionId;
use kvd_core::quorum::write::{Write, WriteStep};
use kvd_core::small_map::SmallMap;
use kvd_core::version::object::{Object, Rank};
use kvd_net::errors::{self, Failure, UnmetQuorum};
use kvd_runtime::{backoff, clock, simulation};
use kvd_storage::{Completion, PrepareResult, PreparedWrite};
use proto::v1::relay_call;
use proto::v1::{self, MergeCall, Outcome, ReplicaAnswer, WriteReply, replica_answer};
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The polling interval while waiting for a new member to connect.
const CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum number of hints that are stored concurrently for one group of puts.
const CONCURRENT_HINTS_MAX: usize = 64;

/// The minimum time allowed for replication to another region. Otherwise, a short client timeout
/// would turn every write to a distant replica into a hint.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(5);

/// A future that completes when the write has been synced to the coordinator's local disk.
pub(crate) type LocalSync = Shared<BoxFuture<'static, Result<(), CallError>>>;

/// A shared future for one batched merge RPC to a replica. The RPC may carry objects from several
/// groups of puts. For each object, the future yields the last-write-wins rank of a newer write on
/// the replica, or 0 if there is none.
type BatchCall = Shared<BoxFuture<'static, Result<Arc<[u64]>, CallError>>>;

/// A replica's response to a write. On success, it includes the LWW rank of a newer write on that
/// replica, if there is one.
type ReplicaAck = (Uid, Result<Option<Rank>, CallError>);

/// The replication plan for a write that has not been applied locally yet. A plan is created only
/// if enough nodes are up to reach the write quorum.
#[derive(Clone)]
pub(crate) struct WritePlan {
    pub(crate) write: ValidatedWrite,
    pub(crate) replica_sets: ReplicaSets,
    pub(crate) state: Write,
    pub(crate) steps: Vec<WriteStep>,
}

/// The result of [`replicate_batch`] for one write.
#[allow(clippy::large_enum_variant, reason = "the large variant is the common one")]
pub(crate) enum BatchedWriteResult {
    /// The write reached its quorum.
    Acknowledged(WriteReply),
    /// The write was applied locally but did not reach its quorum. The caller must resume it with
    /// [`replicate`] instead of applying it again.
    Unfinished(Box<(WritePlan, PreparedWrite, LocalSync)>),
}

/// Wraps the store's sync completion in a shared future, so that several tasks can await it.
pub(crate) fn share_local_sync(synced: Completion<()>) -> LocalSync {
    let synced = synced.map(|result| match result {
        Ok(result) => result.map_err(|error| CallError::Lost(error.to_string())),
        Err(_) => Err(CallError::Lost("storage stopped".into())),
    });
    synced.boxed().shared()
}

/// Starts the replication state machine for a write. If the quorum depends on new members, first
/// waits for them to connect. Returns `None` if too few nodes are up to reach the write quorum.
pub(crate) async fn start_replication(
    node: &Node,
    write: &mut ValidatedWrite,
    replica_sets: &mut ReplicaSets,
) -> Result<Option<(Write, Vec<WriteStep>)>, Failure> {
    loop {
        match Write::start(write.build_write_spec(node, replica_sets)) {
            Ok(started) => return Ok(Some(started)),
            Err(_) if !write.may_wait_for_new_members() => return Ok(None),
            Err(_) => tokio::time::sleep(CONNECT_POLL_INTERVAL).await,
        }
        write.adopt_layout(node.cluster()?);
        *replica_sets = write.replica_sets()?;
    }
}

/// Replicates one write. The future completes when W nodes have persisted the write, and
/// replication to the remaining replicas continues in the background.
pub(crate) fn replicate(
    node: &Arc<Node>,
    plan: WritePlan,
    mut prepared: PreparedWrite,
    local: LocalSync,
) -> impl Future<Output = Result<WriteReply, Failure>> + use<> {
    let mut this = Replication::new(node, plan);
    (this.object, this.outline) = (mem::take(&mut prepared.encoded), prepared.outline.take());
    async move {
        let result = match this.reach_quorum(local).await {
            Ok(()) => {
                observe_acknowledgement(&this.write, &this.object);
                Ok(this.build_reply(&prepared))
            }
            Err(failure) if failure.outcome() == Outcome::Unknown => Err(failure),
            // The write is already stored on this node, whatever caused the failure.
            Err(failure) => Err(errors::mark_outcome_unknown(failure)),
        };
        this.finish_in_background();
        result
    }
}

/// Replicates a batch of puts or a batch of deletes with a single RPC to each replica, and returns
/// one result per write, in order. All writes must belong to the same keyspace, and their plans must
/// not [use fallbacks](Write::may_use_fallbacks).
pub(crate) async fn replicate_batch(
    node: &Arc<Node>,
    puts: Vec<(WritePlan, PreparedWrite)>,
    local: LocalSync,
) -> Vec<BatchedWriteResult> {
    let Some((WritePlan { write: first, .. }, _)) = puts.first() else { return Vec::new() };
    let (cluster, deadline) = (Arc::clone(&first.cluster), first.deadline);

    // Puts with the same replicas share a state machine, and each destination receives one call.
    let mut groups = group_by_quorum(node, &puts);
    let destinations = group_by_destination(&cluster, &groups);
    let calls = send_batch_calls(node, &cluster, &puts, &destinations, deadline);
    let attempts = groups.iter_mut().map(|group| group.replication.run_group(&calls, &local));
    let outcomes = join_all(attempts).await;

    // The calls named this layout. Under a newer one, reads may no longer query these replicas.
    let is_current = node.cluster().is_ok_and(|now| now.digest == cluster.digest);
    let mut is_acknowledged = vec![false; puts.len()];
    for (group, outcome) in groups.into_iter().zip(outcomes) {
        if is_current && matches!(outcome, AttemptOutcome::Met) {
            group.indexes.iter().for_each(|index| is_acknowledged[*index] = true);
            group.replication.finish_group().await;
        }
    }

    let newer_ranks = collect_newer_ranks(puts.len(), &destinations, &calls);
    let mut results = Vec::with_capacity(puts.len());
    for (index, (plan, prepared)) in puts.into_iter().enumerate() {
        results.push(if is_acknowledged[index] {
            observe_acknowledgement(&plan.write, &prepared.encoded);
            BatchedWriteResult::Acknowledged(build_minimal_reply(
                &plan.write,
                &prepared,
                newer_ranks[index],
            ))
        } else {
            BatchedWriteResult::Unfinished(Box::new((plan, prepared, local.clone())))
        });
    }
    results
}

/// The puts of a batch that have the same replicas and quorums.
struct PutGroup {
    /// The positions of the puts in the batch.
    indexes: Vec<usize>,
    replication: Box<Replication>,
}

/// One nearby replica, or the replicas in another region.
type Destination = Vec<Uid>;

/// The puts of a batch that are sent to one destination.
#[derive(Default)]
struct Delivery {
    /// The positions of the puts in the batch.
    indexes: Vec<usize>,
    /// The highest number of acknowledgements that any of the puts needs from the destination.
    needed: u8,
}

fn group_by_quorum(node: &Arc<Node>, puts: &[(WritePlan, PreparedWrite)]) -> Vec<PutGroup> {
    let mut by_quorum = BTreeMap::<_, Vec<usize>>::new();
    for (index, (WritePlan { replica_sets, .. }, _)) in puts.iter().enumerate() {
        let mut replicas = replica_sets.primaries.clone();
        replicas.sort_unstable();
        let mut remote = replica_sets.remote.clone();
        remote.sort_unstable();
        let needed = Vec::from_iter(replica_sets.write.iter().map(|set| set.needed));
        by_quorum.entry((replicas, remote, needed)).or_default().push(index);
    }

    let build_group = |indexes: Vec<usize>| {
        let mut replication = Replication::new(node, puts[indexes[0]].0.clone());
        replication.batch = select_objects(puts, &indexes).collect();
        replication.deferred_hints = Some(Vec::new());
        PutGroup { indexes, replication }
    };
    by_quorum.into_values().map(build_group).collect()
}

fn group_by_destination(cluster: &Cluster, groups: &[PutGroup]) -> BTreeMap<Destination, Delivery> {
    let mut deliveries = BTreeMap::<Destination, Delivery>::new();
    for PutGroup { indexes, replication } in groups {
        for destination in find_destinations(cluster, &replication.steps) {
            let needed = replication.state.needed_from(&destination);
            let delivery = deliveries.entry(destination).or_default();
            delivery.indexes.extend(indexes);
            delivery.needed = delivery.needed.max(needed);
        }
    }
    deliveries
}

/// Sends one call to each destination, and returns the response of each of its replicas.
fn send_batch_calls(
    node: &Arc<Node>,
    cluster: &Arc<Cluster>,
    puts: &[(WritePlan, PreparedWrite)],
    deliveries: &BTreeMap<Destination, Delivery>,
    deadline: Instant,
) -> BTreeMap<Destination, Vec<BatchCall>> {
    let share =
        |response: WriteResponse| response.map(|ranks| ranks.map(Arc::from)).boxed().shared();
    let mut calls = BTreeMap::new();
    for (replicas, Delivery { indexes, needed }) in deliveries {
        let (keys, objects): (Vec<Key>, Vec<Bytes>) = select_objects(puts, indexes).unzip();
        let write = relay_call::Write::MergeMany(build_merge_many_call(cluster, &keys, objects));
        let until = replication_deadline(cluster, replicas[0], deadline);

        let responses =
            send_to_region(node, cluster, RegionWrite { write, replicas, needed: *needed }, until);
        calls.insert(replicas.clone(), responses.into_iter().map(share).collect());
    }
    calls
}

fn select_objects(
    puts: &[(WritePlan, PreparedWrite)],
    indexes: &[usize],
) -> impl Iterator<Item = (Key, Bytes)> {
    let selected = indexes.iter().map(|index| &puts[*index]);
    selected.map(|(plan, prepared)| (plan.write.key.clone(), prepared.encoded.clone()))
}

/// Returns, for each of `count` puts, the highest rank of a newer write in the responses so far, or 0.
fn collect_newer_ranks(
    count: usize,
    deliveries: &BTreeMap<Destination, Delivery>,
    calls: &BTreeMap<Destination, Vec<BatchCall>>,
) -> Vec<u64> {
    let mut newer_ranks = vec![0; count];
    for (delivery, calls) in deliveries.values().zip(calls.values()) {
        for ranks in calls.iter().filter_map(|call| call.peek()?.as_ref().ok()) {
            for (index, rank) in delivery.indexes.iter().zip(ranks.iter()) {
                newer_ranks[*index] = newer_ranks[*index].max(*rank);
            }
        }
    }
    newer_ranks
}

fn observe_acknowledgement(write: &ValidatedWrite, object: &Bytes) {
    let needed = write.quorum.needed;
    simulation::observe(|| Acknowledgement {
        key: write.key.clone(),
        object: object.clone(),
        needed,
    });
}

/// Returns the replicas that `steps` send the object to. The replicas in each other region form one
/// sorted list, and each replica in this node's region forms its own.
fn find_destinations(cluster: &Cluster, steps: &[WriteStep]) -> Vec<Destination> {
    let (mut nearby, mut by_region) = (Vec::new(), BTreeMap::<&RegionId, BTreeSet<Uid>>::new());
    for step in steps {
        let &WriteStep::Send(to) = step else { continue };
        match remote_region(cluster, to) {
            Some(region) => _ = by_region.entry(region).or_default().insert(to),
            None => nearby.push(vec![to]),
        }
    }
    nearby.extend(by_region.into_values().map(Vec::from_iter));
    nearby
}

/// Returns the region of `replica`, unless it is this node's region.
fn remote_region(cluster: &Cluster, replica: Uid) -> Option<&RegionId> {
    cluster.peers.get(&replica)?.remote_region.as_ref()
}

/// Returns the time until which `replica` may respond to a write whose client waits until
/// `deadline`.
fn replication_deadline(cluster: &Cluster, replica: Uid, deadline: Instant) -> Instant {
    match remote_region(cluster, replica) {
        Some(_) => deadline.max(clock::now() + REMOTE_TIMEOUT),
        None => deadline,
    }
}

/// Abandons writes that the local store did not apply before their deadline, and returns an error
/// for each. If the store applies the writes later, their objects are stored as hints for the other
/// replicas.
pub(crate) fn abandon_writes(
    node: &Arc<Node>,
    plans: Vec<WritePlan>,
    applied: BoxFuture<'static, Vec<PrepareResult>>,
) -> Vec<Failure> {
    let (mut failures, mut writes) = (Vec::new(), Vec::new());
    for plan in plans {
        let mut late = Replication::new(node, plan);
        let response =
            (late.write.started.elapsed(), Some("timed out writing to its local disk".into()));
        late.responses.insert(node.uid, response);
        failures.push(late.quorum_error());
        writes.push(late);
    }
    node.spawn_on_current(async move {
        for (mut late, applied) in writes.into_iter().zip(applied.await) {
            let Ok(prepared) = applied else { continue };
            late.object = prepared.encoded;
            let steps = mem::take(&mut late.steps).into_iter().chain(late.state.expire());
            late.execute_steps(
                steps.filter(|step| matches!(step, WriteStep::StoreHint(_))).collect(),
            );
        }
    });
    failures
}

/// The outcome of one replication attempt.
enum AttemptOutcome {
    /// In every replica set, W nodes have persisted the write.
    Met,
    /// Too many nodes failed, or the deadline passed.
    Unmet,
    /// Half of the remaining time has passed, and fallbacks could complete the quorum.
    Overdue,
    /// The layout has changed. Holds the replica that reported the change, or `None` if this node
    /// detected it.
    Stale(Option<Uid>),
}

/// A change in cluster state that allows a failed replication attempt to be retried.
enum RetryTrigger {
    /// The given replica was considered down, but now accepts writes.
    Replica(Uid),
    /// The layout has changed, so the key may have different replicas.
    Layout,
}

struct Replication {
    node: Arc<Node>,
    /// The write being replicated, or the first write if a batch of puts is being replicated.
    write: ValidatedWrite,
    replicas: Vec<Uid>,
    /// The layouts that the current attempt is based on.
    known: KnownLayouts,
    state: Write,
    /// The initial state machine steps for the next replication attempt.
    steps: Vec<WriteStep>,
    /// The encoded object of a single write.
    object: Bytes,
    /// The encoded object metadata, without values. Set only if the replicas are likely to have the
    /// values already.
    outline: Option<Bytes>,
    /// The keys and encoded objects of a batch of puts. Empty for a single write.
    batch: Vec<(Key, Bytes)>,
    /// The replicas for which hints still have to be stored. Hints are deferred while a batch may
    /// still be split into single writes, because each of those writes stores its own hints.
    deferred_hints: Option<Vec<Uid>>,
    in_flight: FuturesUnordered<BoxFuture<'static, ReplicaAck>>,
    sent: BTreeSet<Uid>,
    /// The time at which the first attempt began, which can be long after the request arrived.
    sent_at: Option<Instant>,
    /// The response latency of each replica, with an error message if the request failed.
    responses: SmallMap<Uid, (Duration, Option<String>)>,
    /// The highest LWW rank of any newer write that a replica reported.
    outranked_by: Option<Rank>,
    /// A replica that reported a newer layout than this node's, if any.
    stale: Option<Uid>,
    /// The time until which replicas may respond, which can be after the client's deadline.
    until: Instant,
}

impl Replication {
    /// Creates the replication state. It is boxed because it is large and moves between futures.
    fn new(
        node: &Arc<Node>,
        WritePlan { write, replica_sets, state, steps }: WritePlan,
    ) -> Box<Self> {
        Box::new(Self {
            node: Arc::clone(node),
            known: write.known_layouts(&replica_sets),
            until: write.deadline,
            write,
            replicas: replica_sets.primaries,
            state,
            steps,
            object: Bytes::new(),
            outline: None,
            batch: Vec::new(),
            deferred_hints: None,
            in_flight: FuturesUnordered::new(),
            sent: BTreeSet::new(),
            sent_at: None,
            responses: SmallMap::new(),
            outranked_by: None,
            stale: None,
        })
    }

    /// Replicates a single write until it reaches its quorum, retrying when the layout changes, a
    /// replica recovers or a fallback is available.
    async fn reach_quorum(&mut self, local: LocalSync) -> Result<(), Failure> {
        self.track_local_sync(local.clone());
        loop {
            let newer_layout_at = match self.run().await {
                AttemptOutcome::Met => return Ok(()),
                AttemptOutcome::Stale(replica) => replica,
                AttemptOutcome::Overdue => {
                    self.fall_back();
                    continue;
                }
                AttemptOutcome::Unmet if self.fall_back() => continue,
                AttemptOutcome::Unmet => match self.wait_for_retry_trigger().await {
                    Some(RetryTrigger::Replica(replica)) => {
                        self.steps = self.state.mark_up(replica);
                        continue;
                    }
                    Some(RetryTrigger::Layout) => None,
                    None => return Err(self.quorum_error()),
                },
            };
            Box::pin(self.restart(newer_layout_at)).await?;
            self.track_local_sync(local.clone());
        }
    }

    /// Extends the next attempt to more fallbacks, and returns whether there were any.
    fn fall_back(&mut self) -> bool {
        self.steps = self.state.fall_back(self.write.find_fallbacks());
        !self.steps.is_empty()
    }

    /// Runs a single replication attempt for a group of puts. `calls` holds the shared batch RPCs
    /// that carry the group's objects.
    fn run_group(
        &mut self,
        calls: &BTreeMap<Destination, Vec<BatchCall>>,
        local: &LocalSync,
    ) -> impl Future<Output = AttemptOutcome> + use<'_> {
        debug_assert!(!self.state.may_use_fallbacks());
        self.track_local_sync(local.clone());
        let cluster = &self.write.cluster;
        for replicas in find_destinations(cluster, &self.steps) {
            self.until = replication_deadline(cluster, replicas[0], self.until);
            for (&to, call) in replicas.iter().zip(&calls[&replicas]) {
                self.in_flight
                    .push(Box::pin(call.clone().map(move |ranks| (to, ranks.map(|_| None)))));
            }
        }
        self.steps.retain(|step| !matches!(step, WriteStep::Send(_)));
        self.run()
    }

    /// Completes a group of puts that has reached its quorum. Its hints are stored before the response,
    /// so that a bulk load cannot queue them faster than they are stored.
    async fn finish_group(mut self: Box<Self>) {
        for replica in self.deferred_hints.take().unwrap_or_default() {
            store_hints(&self.node, replica, &self.batch).await;
        }
        self.finish_in_background();
    }

    fn track_local_sync(&mut self, local: LocalSync) {
        let me = self.node.uid;
        self.sent.insert(me);
        self.in_flight.push(Box::pin(local.map(move |result| (me, result.map(|()| None)))));
    }

    /// Runs one replication attempt until the write quorum is reached or becomes unreachable.
    async fn run(&mut self) -> AttemptOutcome {
        let mut steps = mem::take(&mut self.steps);
        let (now, deadline) = (clock::now(), self.write.deadline);
        self.sent_at.get_or_insert(now);

        // The timer first fires halfway, which leaves time for fallbacks.
        let halfway = deadline - deadline.saturating_duration_since(now) / 2;
        let mut timer = pin!(tokio::time::sleep_until(halfway));
        loop {
            if let Some(outcome) = self.advance(steps) {
                return outcome;
            }

            steps = tokio::select! {
                biased;
                Some((from, result)) = self.in_flight.next() => self.handle_ack(from, result),
                () = &mut timer => {
                    if clock::now() >= deadline {
                        self.state.expire()
                    } else if self.has_fallbacks_left() {
                        return AttemptOutcome::Overdue;
                    } else {
                        timer.as_mut().reset(deadline);
                        Vec::new()
                    }
                }
            };
        }
    }

    /// Executes `steps`, and returns the outcome of the attempt if it has ended.
    fn advance(&mut self, steps: Vec<WriteStep>) -> Option<AttemptOutcome> {
        match self.execute_steps(steps) {
            Some(WriteStep::Respond) if self.covers_current_layout() => Some(AttemptOutcome::Met),
            Some(WriteStep::Respond) => Some(AttemptOutcome::Stale(None)),
            Some(_) => Some(AttemptOutcome::Unmet),
            None => self.stale.take().map(|replica| AttemptOutcome::Stale(Some(replica))),
        }
    }

    fn has_fallbacks_left(&self) -> bool {
        !self.state.clone().fall_back(self.write.find_fallbacks()).is_empty()
    }

    /// Refreshes the layout and prepares a new attempt with the same object. Resending is
    /// idempotent, because a replica that already has the object stores nothing.
    async fn restart(&mut self, newer_layout_at: Option<Uid>) -> Result<(), Failure> {
        if clock::now() >= self.write.deadline {
            return Err(self.quorum_error());
        }
        let before = self.write.cluster.digest;
        catch_up_layouts(&self.node, &self.write.cluster, newer_layout_at).await;
        self.write.adopt_layout(self.node.cluster()?);
        if self.write.cluster.digest == before {
            // Another request is exchanging layouts with that replica.
            tokio::time::sleep(backoff::STALE_LAYOUT).await;
            self.write.adopt_layout(self.node.cluster()?);
        }
        let mut replica_sets = self.write.replica_sets()?;
        let started = start_replication(&self.node, &mut self.write, &mut replica_sets).await?;
        (self.state, self.steps) = started.ok_or_else(|| self.quorum_error())?;
        self.known = self.write.known_layouts(&replica_sets);
        (self.replicas, self.stale) = (replica_sets.primaries, None);
        self.in_flight = FuturesUnordered::new();
        self.sent.clear();
        Ok(())
    }

    /// Returns the cluster state change that allows a failed replication attempt to be retried, or
    /// `None` if there is none. If a new member is still connecting, waits for it as long as more
    /// than half of the timeout remains.
    async fn wait_for_retry_trigger(&mut self) -> Option<RetryTrigger> {
        while self.write.has_half_timeout_left() {
            if self.node.cluster().is_ok_and(|now| now.digest != self.write.cluster.digest) {
                return Some(RetryTrigger::Layout);
            }
            let peers = &self.write.cluster.peers;
            let unsent = self.replicas.iter().filter(|uid| !self.sent.contains(uid));
            let unsent: Vec<_> = unsent.filter_map(|uid| Some((*uid, peers.get(uid)?))).collect();
            if let Some((uid, _)) = unsent.iter().find(|(_, peer)| self.write.is_accepted_by(peer))
            {
                return Some(RetryTrigger::Replica(*uid));
            }
            if !unsent.iter().any(|(_, peer)| peer.is_new()) {
                break;
            }
            tokio::time::sleep(CONNECT_POLL_INTERVAL).await;
        }
        None
    }

    /// Returns whether the attempt targeted every replica in this node's current layouts. If it did
    /// not, the write may be stored only on nodes that reads no longer query.
    fn covers_current_layout(&self) -> bool {
        let now = self.node.cluster();
        now.is_ok_and(|now| {
            now.check_write_coverage(&self.write.key, &self.known) == ConfigCoverage::Known
        })
    }

    /// Spawns a background task that waits for the remaining replicas until the deadline and stores
    /// hints for those that fail.
    fn finish_in_background(mut self: Box<Self>) {
        if self.state.is_finished() {
            return;
        }
        let node = Arc::clone(&self.node);
        node.spawn_on_current(async move {
            kvd_runtime::panics::inject_test_panic("background", self.write.key.bytes());
            let deadline = self.until;
            while let Ok(Some((from, result))) =
                tokio::time::timeout_at(deadline, self.in_flight.next()).await
            {
                let steps = self.handle_ack(from, result);
                self.execute_steps(steps);
            }
            let steps = self.state.expire();
            self.execute_steps(steps);
        });
    }

    fn handle_ack(&mut self, from: Uid, result: Result<Option<Rank>, CallError>) -> Vec<WriteStep> {
        let error = result.as_ref().err().map(CallError::describe);
        self.responses.insert(from, (self.write.started.elapsed(), error));
        match result {
            Ok(newer) => {
                self.outranked_by = self.outranked_by.max(newer);
                self.state.record_ack(from)
            }
            // A region that the write does not wait for must not delay it. Its replica gets a hint.
            Err(error) if is_layout_error(&error) && !self.state.is_remote(from) => {
                self.stale = Some(from);
                Vec::new()
            }
            Err(_) => self.state.record_failure(from),
        }
    }

    /// Executes the state machine's steps, and returns the terminal step (respond or fail), if
    /// there is one.
    fn execute_steps(&mut self, mut steps: Vec<WriteStep>) -> Option<WriteStep> {
        // Object metadata is too small to be worth relaying.
        if self.write.cluster.regions.len() > 1 && self.outline.is_none() {
            self.send_to_other_regions(&mut steps);
        }
        let mut end = None;
        for step in steps {
            match step {
                WriteStep::Send(to) => self.send(to),
                WriteStep::SendHinted { to, primary } => self.send_to_fallback(to, primary),
                WriteStep::StoreHint(replica) => self.store_hint(replica),
                WriteStep::Respond | WriteStep::Fail => end = Some(step),
            }
        }
        end
    }

    /// Executes and removes the steps that send the object to another region.
    fn send_to_other_regions(&mut self, steps: &mut Vec<WriteStep>) {
        let cluster = Arc::clone(&self.write.cluster);
        let is_remote = |replica: Uid| remote_region(&cluster, replica).is_some();
        for replicas in find_destinations(&cluster, steps).into_iter().filter(|it| is_remote(it[0]))
        {
            self.until = replication_deadline(&cluster, replicas[0], self.until);
            let call = build_merge_call(&self.write.key, Some(self.known.clone()));
            let write = relay_call::Write::Merge(MergeCall { object: self.object.clone(), ..call });
            let needed = self.state.needed_from(&replicas);
            let write = RegionWrite { write, replicas: &replicas, needed };
            let responses = send_to_region(&self.node, &cluster, write, self.until);
            for (to, response) in replicas.into_iter().zip(responses) {
                let newer = |ranks: Vec<u64>| ranks.into_iter().find(|it| *it > 0).map(Rank);
                self.sent.insert(to);
                self.in_flight.push(Box::pin(response.map(move |it| (to, it.map(newer)))));
            }
        }
        steps.retain(|step| !matches!(step, WriteStep::Send(to) if is_remote(*to)));
    }

    fn send(&mut self, to: Uid) {
        let cluster = Arc::clone(&self.write.cluster);
        let key = self.write.key.clone();
        let payload = WritePayload { object: self.object.clone(), outline: self.outline.clone() };
        let deadline = replication_deadline(&cluster, to, self.write.deadline);
        let known = Some(self.known.clone());
        self.until = self.until.max(deadline);
        self.sent.insert(to);
        self.in_flight.push(Box::pin(async move {
            let replica = ReplicaTarget::request(to);
            (to, write_remote(&cluster, replica, &key, payload, known, deadline).await)
        }));
    }

    fn send_to_fallback(&mut self, to: Uid, replica: Uid) {
        let (cluster, key) = (Arc::clone(&self.write.cluster), self.write.key.clone());
        let (object, deadline) = (self.object.clone(), self.write.deadline);
        self.sent.insert(to);
        self.in_flight.push(Box::pin(async move {
            (
                to,
                store_hint_remote(&cluster, to, replica, &key, object, deadline)
                    .await
                    .map(|()| None),
            )
        }));
    }

    /// Stores a hint for `replica`. The hint is written in the background, because it does not
    /// count toward the write quorum.
    fn store_hint(&mut self, replica: Uid) {
        if let Some(deferred) = &mut self.deferred_hints {
            return deferred.push(replica);
        }
        let objects = if self.batch.is_empty() {
            vec![(self.write.key.clone(), self.object.clone())]
        } else {
            self.batch.clone()
        };
        let node = Arc::clone(&self.node);
        self.node.spawn_on_current(async move { store_hints(&node, replica, &objects).await });
    }

    fn build_reply(&self, prepared: &PreparedWrite) -> WriteReply {
        let (cluster, acked) = (&self.write.cluster, self.state.acked());
        let explain = self.write.explain || self.node.admission.slow.is_slow(self.write.started);
        let quorum = v1::Quorum {
            n: self.write.quorum.n.into(),
            needed: self.write.quorum.needed.into(),
            replied: cluster.names_of(acked),
            missing: cluster.names_of(self.replicas.iter().filter(|uid| !acked.contains(uid))),
            repaired: Vec::new(),
            hinted: cluster.names_of(self.state.hinted().keys()),
        };
        WriteReply {
            quorum: Some(quorum),
            replicas: if explain { self.replica_statuses() } else { Vec::new() },
            coordinator: cluster.name_of(self.node.uid),
            ..build_minimal_reply(&self.write, prepared, self.outranked_by.map_or(0, |rank| rank.0))
        }
    }

    fn replica_statuses(&self) -> Vec<ReplicaAnswer> {
        use replica_answer::Verdict;
        // A node whose store stops closes its connections immediately, so the failures of the other
        // replicas may arrive before its own.
        let store_error = self.node.store.subscribe_to_stop().borrow().clone();
        let status = |uid: &Uid| {
            let response = self.responses.get(uid);
            let peer = self.write.cluster.peers.get(uid);
            let (latency, error) = response.cloned().unwrap_or_default();
            let (verdict, error) = match response {
                Some((_, Some(_))) => (Verdict::Failed, error),
                Some((_, None)) => (Verdict::Acked, None),
                None if *uid == self.node.uid && store_error.is_some() => {
                    (Verdict::Failed, store_error.clone())
                }
                None if self.sent.contains(uid) => (Verdict::Pending, None),
                None => (
                    Verdict::NotAsked,
                    peer.filter(|p| !p.accepts_puts()).map(|p| p.unavailable_reason()),
                ),
            };
            ReplicaAnswer {
                node: self.write.cluster.name_of(*uid),
                verdict: verdict.into(),
                latency_us: latency.as_micros() as u64,
                error: error.unwrap_or_default(),
                ..Default::default()
            }
        };
        self.replicas.iter().map(status).collect()
    }

    fn quorum_error(&self) -> Failure {
        let mut replicas = self.replica_statuses();
        mark_timed_out(
            &mut replicas,
            self.sent_at.unwrap_or(self.write.started),
            self.write.deadline,
        );
        self.write.explain_fallback_limit(errors::quorum_unmet(UnmetQuorum {
            verb: self.write.verb,
            key: self.write.key.bytes(),
            quorum: self.write.named_quorum(),
            acks: self.write.cluster.names_of(self.state.acked()),
            replicas,
            waited_ms: self.write.started.elapsed().as_millis(),
            outcome: Some(Outcome::Unknown),
        }))
    }
}

/// Builds a write reply without quorum details. `newer_rank` is the highest LWW rank of any newer
/// write on another replica, or 0 if there is none.
fn build_minimal_reply(
    write: &ValidatedWrite,
    prepared: &PreparedWrite,
    newer_rank: u64,
) -> WriteReply {
    let outranked_by = prepared.outranked_by.map_or(0, |rank| rank.0).max(newer_rank);
    WriteReply {
        context: write.cluster.sealer.seal_context(&write.key, &prepared.context),
        dot: Some(dot_to_wire(prepared.dot)),
        siblings: prepared.siblings,
        outranked_by: if write.is_above { 0 } else { outranked_by },
        number: prepared.sum.unwrap_or_default(),
        is_retry: write.intent.is_retry && write.intent.record.attempt_tag.is_some(),
        ..WriteReply::default()
    }
}

/// Stores hints for a replica. If hint storage is full, the hint is dropped and anti-entropy later
/// repairs the key.
async fn store_hints(node: &Node, replica: Uid, objects: &[(Key, Bytes)]) {
    for chunk in objects.chunks(CONCURRENT_HINTS_MAX) {
        let mut stored = FuturesUnordered::new();
        for (key, object) in chunk {
            let object = Object::decode(object.clone());
            stored.extend(object.map(|object| store_hint_local(node, replica, key, object)));
        }
        while let Some(result) = stored.next().await {
            if let Err(failure) = result {
                tracing::debug!(why = failure.why, "failed to store a hint");
            }
        }
    }
}
