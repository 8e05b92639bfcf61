//! Runs a single-key write. [`run`] performs the steps that the [`WriteAttempts`] state machine
//! chooses, and makes no retry decisions itself. A linearizable keyspace uses [`register`] instead.

use super::forward::{ForwardResult, Forwarder};
use super::register::WriteOrigin;
use super::write::{Arrival, ClientWrite, Origin, Precedence, ValidatedWrite};
use super::{local, register};
use bytes::Bytes;
use kvd_cluster::node::Node;
use kvd_core::id::Uid;
use kvd_core::placement::layout::{ConflictPolicy, Keyspace};
use kvd_core::placement::preference::ReplicaSets;
use kvd_core::quorum::attempts::{
    AttemptSpec, AttemptStep, Candidates, PassResult, PassStep, WriteAttempts,
};
use kvd_core::quorum::forward::{ForwardAttempts, ForwardPolicy, rank_above_attempts};
use kvd_core::version::object::{Rank, WriteAction};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::v1::{ErrorCode, Outcome, WriteReply};
use std::sync::Arc;

/// Runs a write in any kind of keyspace.
pub(crate) async fn write(
    node: &Arc<Node>,
    mut request: ClientWrite,
    arrival: Arrival,
) -> Result<WriteReply, Failure> {
    request.pin_region_and_timeout(&*node.cluster()?);
    if request.is_linearizable(node)? {
        let forwarded = (arrival.origin == Origin::Peer).then_some(arrival.precedence.attempt);
        let origin = WriteOrigin {
            forwarded,
            generation: None,
            started: arrival.started,
            interpreter: None,
        };
        return Box::pin(register::write(node, request, origin)).await;
    }
    request.ensure_request_id(clock::random_u128);
    let attempts = start_attempts(&request, arrival);
    run(node, &mut request, arrival, attempts, None).await
}

/// Completes a write whose first pass ran in a batch. The batch itself retries a rejected write.
pub(crate) async fn finish_batched(
    node: &Arc<Node>,
    request: &ClientWrite,
    result: Result<WriteReply, Failure>,
    arrival: Arrival,
) -> Result<WriteReply, Failure> {
    let mut attempts = start_attempts(request, arrival);
    if let PassStep::Outrank(rank) = attempts.finish_pass(classify(&result)) {
        return Box::pin(run(node, &mut request.clone(), arrival, attempts, Some(rank))).await;
    }
    result.map_err(|failure| add_retry_details(node, request, arrival.precedence, failure))
}

/// Makes passes until the state machine accepts a result. `outranked_by` is the rank to which an
/// earlier pass lost.
async fn run(
    node: &Arc<Node>,
    request: &mut ClientWrite,
    mut arrival: Arrival,
    mut attempts: WriteAttempts,
    mut outranked_by: Option<Rank>,
) -> Result<WriteReply, Failure> {
    let reads_context = request.replaces_current_values();
    let result = loop {
        // Each pass validates the write again, because the layout may have changed.
        let write = match outranked_by {
            Some(rank) => prepare_above(node, request, &mut arrival, rank),
            None => match prepare(node, request, arrival).await? {
                Some(write) => Ok(write),
                None => return Ok(WriteReply { coordinator: node.name(), ..Default::default() }),
            },
        };
        let result = match write {
            Ok(write) => run_pass(node, request, write, arrival.origin, &mut attempts).await,
            Err(failure) => Err(failure),
        };

        match attempts.finish_pass(classify(&result)) {
            PassStep::Start if reads_context => request.set_context(Bytes::new()),
            PassStep::Start => {}
            PassStep::Outrank(rank) => outranked_by = Some(rank),
            PassStep::Respond => break result,
        }
    };

    // The outranked pass stored the write, so a later failure cannot show that it was not applied.
    let result =
        if outranked_by.is_some() { result.map_err(errors::mark_outcome_unknown) } else { result };
    result.map_err(|failure| add_retry_details(node, request, arrival.precedence, failure))
}

/// Offers the write to one coordinator after another, until one of them returns a result.
async fn run_pass(
    node: &Arc<Node>,
    request: &ClientWrite,
    write: ValidatedWrite,
    origin: Origin,
    attempts: &mut WriteAttempts,
) -> Result<WriteReply, Failure> {
    let mut pass = Pass::new(node, request, write, origin)?;
    loop {
        // The uncommon steps are boxed, so that they do not enlarge the future of every write.
        let result = match attempts
            .next_step(|| pass.candidates(), |uid| pass.write.is_reachable(uid))
        {
            AttemptStep::Coordinate => {
                pass.corruption = pass.write.repair_before_blind_delete(node).await.err();
                if pass.corruption.is_none() {
                    return local::coordinate(node, pass.write, pass.replica_sets, origin).await;
                }
                None
            }
            AttemptStep::ForwardToReplicas => Box::pin(pass.forward_to_replicas()).await,
            AttemptStep::CoordinateAsLastResort => Box::pin(pass.take_over()).await,
            AttemptStep::ForwardToFallbacks { bypasses_replicas } => {
                Box::pin(pass.forward_to_fallbacks(bypasses_replicas)).await
            }
            AttemptStep::Reject => {
                return Err(pass.corruption.unwrap_or_else(errors::layout_stale));
            }
            AttemptStep::Fail => return Err(pass.exhausted_error()),
        };

        if let Some(result) = result {
            return result;
        }
    }
}

fn start_attempts(request: &ClientWrite, arrival: Arrival) -> WriteAttempts {
    WriteAttempts::new(AttemptSpec {
        is_forwarded: arrival.origin == Origin::Peer,
        reads_context: request.replaces_current_values(),
    })
}

/// Validates the write and, if it replaces the current values, reads their context. Returns `None` for a
/// delete that has nothing to remove.
async fn prepare(
    node: &Arc<Node>,
    request: &mut ClientWrite,
    arrival: Arrival,
) -> Result<Option<ValidatedWrite>, Failure> {
    let Arrival { origin, precedence, started } = arrival;
    let mut write = request.validate(node, precedence, started)?;

    // A last-write-wins write is ordered by its rank, and needs no context.
    if write.intent.record.rank.is_some() {
        precedence.window.check()?;
        return Ok(Some(write));
    }
    if origin != Origin::Client || !request.replaces_current_values() {
        return Ok(Some(write));
    }

    let context = match Box::pin(write.read_current_context(node)).await {
        // No version is left to supersede, so the write needs no context.
        Err(failure) if failure.code() == ErrorCode::KeyLost => return Ok(Some(write)),
        context => context?,
    };
    match context {
        Some(context) if context.is_empty() && !write.is_put() => return Ok(None),
        Some(context) => {
            precedence.window.check()?;
            request.pin_context(context, &mut write)?;
        }
        // The read missed its quorum. A put can become a sibling, but a delete would have no effect.
        None if write.is_put() => {}
        None => return Err(errors::delete_quorum_unmet(write.key.bytes())),
    }
    Ok(Some(write))
}

/// Validates the write with a rank above `rank`. After the write's window, the stored value may be a
/// later write by the same client, so the write fails instead.
fn prepare_above(
    node: &Node,
    request: &ClientWrite,
    arrival: &mut Arrival,
    rank: Rank,
) -> Result<ValidatedWrite, Failure> {
    let window = arrival.precedence.window;
    arrival.precedence = Precedence::above(rank);
    window.check()?;
    request.validate(node, arrival.precedence, arrival.started)
}

fn classify(result: &Result<WriteReply, Failure>) -> PassResult {
    match result {
        Ok(WriteReply { outranked_by: rank @ 1.., .. }) => PassResult::Outranked(Rank(*rank)),
        Err(failure) if failure.outcome() == Outcome::NotApplied => match failure.code() {
            ErrorCode::ConditionFailed => PassResult::StaleContext,
            ErrorCode::LayoutStale => PassResult::StaleLayout,
            _ => PassResult::Other,
        },
        _ => PassResult::Other,
    }
}

/// Adds the details that the client needs to retry the write safely.
fn add_retry_details(
    node: &Node,
    request: &ClientWrite,
    precedence: Precedence,
    mut failure: Failure,
) -> Failure {
    let fields = request.fields();
    let is_lww = |keyspace: &Keyspace| keyspace.conflicts == ConflictPolicy::LastWriteWins;
    if fields.attempt.is_some()
        && node.cluster().is_ok_and(|cluster| cluster.keyspace(fields.keyspace).is_ok_and(is_lww))
    {
        let first = precedence.rank().max(Rank(fields.rank_range().min));
        failure.min_rank = rank_above_attempts(first).0;
    }
    request.with_retry_details(failure)
}

/// A write that was validated against one layout, and its attempts under that layout.
struct Pass<'a> {
    node: &'a Arc<Node>,
    request: &'a ClientWrite,
    origin: Origin,
    write: ValidatedWrite,
    replica_sets: ReplicaSets,
    /// Created when the write is first forwarded.
    forwarder: Option<Forwarder>,
    /// The error from repairing this node's copy before a blind delete.
    corruption: Option<Failure>,
}

impl<'a> Pass<'a> {
    fn new(
        node: &'a Arc<Node>,
        request: &'a ClientWrite,
        write: ValidatedWrite,
        origin: Origin,
    ) -> Result<Self, Failure> {
        let replica_sets = write.replica_sets()?;
        Ok(Self { node, request, origin, write, replica_sets, forwarder: None, corruption: None })
    }

    fn candidates(&self) -> Candidates<'_> {
        let unforwarded = ForwardAttempts::new(select_policy(&self.write));
        Candidates {
            routing: self.write.routing(self.node, &self.replica_sets, self.origin),
            forwarded: self.forwarder.as_ref().map_or(unforwarded, |forwarder| forwarder.attempts),
            bypasses_replicas: self.write.forward_attempt.bypasses_replicas,
            limits_fallbacks: self.write.cluster.history.holders().limits_fallbacks(),
        }
    }

    /// Returns the forwarder, together with the write so that both can be borrowed.
    fn forwarder(&mut self) -> (&mut Forwarder, &ValidatedWrite) {
        let create = || Forwarder::new(select_policy(&self.write));
        (self.forwarder.get_or_insert_with(create), &self.write)
    }

    async fn forward_to(&mut self, nodes: &[Uid]) -> ForwardResult {
        let request = self.request;
        let (forwarder, write) = self.forwarder();
        forwarder.send(&write.cluster, nodes, request, write.precedence(), write.deadline).await
    }

    async fn forward_to_replicas(&mut self) -> ForwardResult {
        let replicas = self.write.rank_coordinators(self.node, &self.replica_sets);
        self.forward_to(&replicas).await.or_else(|| {
            // The client widens its window only in response to this error.
            let (forwarder, write) = self.forwarder();
            let expired = write.window.check().err()?;
            Some(Err(forwarder.mark_unknown_if_in_doubt(expired)))
        })
    }

    async fn forward_to_fallbacks(&mut self, bypasses_replicas: bool) -> ForwardResult {
        self.write.forward_attempt.bypasses_replicas = bypasses_replicas;
        self.forward_to(&self.write.find_fallbacks().nodes).await
    }

    /// Coordinates the write on this node after forwarding has failed.
    async fn take_over(&mut self) -> ForwardResult {
        let (node, request, replica_sets) = (self.node, self.request, self.replica_sets.clone());
        let (forwarder, write) = self.forwarder();
        let precedence = forwarder.next_attempt(write.precedence());
        let retry = request.validate(node, precedence, write.started);
        let mut retry = retry.ok().filter(|retry| retry.key == write.key)?;
        retry.adopt_layout(Arc::clone(&write.cluster)); // the layout of `replica_sets`
        match local::coordinate(node, retry, replica_sets, Origin::Client).await {
            Err(failure) if failure.outcome() == Outcome::NotApplied => {
                // The replicas' errors explain an unmet quorum better.
                let is_final = failure.code() != ErrorCode::QuorumUnmet;
                is_final.then(|| Err(forwarder.mark_unknown_if_in_doubt(failure)))
            }
            result => Some(result),
        }
    }

    fn exhausted_error(&mut self) -> Failure {
        let (forwarder, write) = self.forwarder();
        forwarder.exhausted_error(write)
    }
}

fn select_policy(write: &ValidatedWrite) -> ForwardPolicy {
    match write.intent.action {
        WriteAction::Write => ForwardPolicy::Idempotent,
        WriteAction::Add(_) | WriteAction::Touch => ForwardPolicy::AtMostOnce,
    }
}
