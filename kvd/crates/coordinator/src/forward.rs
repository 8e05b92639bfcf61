//! Forwarding of client writes to the replica that coordinates them. The caller chooses the replicas
//! and the retry [`ForwardPolicy`].

use super::write::{ClientWrite, ForwardAttempt, Precedence, ValidatedWrite};
use kvd_cluster::node::Cluster;
use kvd_cluster::node::lane::CallError;
use kvd_core::id::Uid;
use kvd_core::quorum::forward::{ForwardAttempts, ForwardFailure, ForwardPolicy, attempt_lifetime};
use kvd_core::version::object::ForwardingId;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::window::WriteWindow;
use kvd_runtime::clock;
use proto::v1::{
    CoordinateManyCall, ErrorCause, ErrorCode, Outcome, WriteReply, answer, call, put_outcome,
};
use std::time::Duration;
use tokio::time::Instant;

/// Forwards one write to a coordinating replica and tracks the attempts made so far.
pub(crate) struct Forwarder {
    id: ForwardingId,
    pub(crate) attempts: ForwardAttempts,
    /// The error message from each abandoned forwarding attempt.
    errors: Vec<String>,
    /// The first quorum error, which describes the state of every replica.
    quorum_error: Option<Failure>,
}

/// The final result of a forwarded write, or `None` if no replica produced one.
pub(crate) type ForwardResult = Option<Result<WriteReply, Failure>>;

impl Forwarder {
    pub(crate) fn new(policy: ForwardPolicy) -> Self {
        let id = ForwardingId::new(clock::random_u64() as u32).unwrap_or(ForwardingId::MIN);
        Self { id, attempts: ForwardAttempts::new(policy), errors: Vec::new(), quorum_error: None }
    }

    /// Returns the precedence of the next attempt. If `precedence` already belongs to an attempt, as
    /// it does for a put that failed in a batch, its forwarding ID is kept.
    pub(crate) fn next_attempt(&self, mut precedence: Precedence) -> Precedence {
        let ForwardAttempt { id, is_retry, .. } = &mut precedence.attempt;
        id.get_or_insert(self.id);
        *is_retry |= self.is_in_doubt();
        if precedence.is_unranked() {
            return precedence;
        }
        precedence.at_least(self.attempts.next_rank(precedence.rank()))
    }

    /// Forwards the write to each replica in turn, until one returns a final result or the retry
    /// policy is exhausted.
    pub(crate) async fn send(
        &mut self,
        cluster: &Cluster,
        replicas: &[Uid],
        request: &ClientWrite,
        precedence: Precedence,
        deadline: Instant,
    ) -> ForwardResult {
        for &replica in replicas {
            let timeout = self.next_timeout(deadline)?;
            let attempt =
                request.clone().into_call(cluster, self.next_attempt(precedence), timeout);
            let body = call::Body::Coordinate(Box::new(attempt));
            let sent = clock::now();
            let response = match call_replica(cluster, replica, body, request.size(), timeout).await
            {
                Ok(answer::Body::Coordinate(reply)) => Ok(*reply),
                Ok(_) => Err(unexpected_response_error()),
                Err(error) => Err(error),
            };
            // The connection can fail while the attempt is still in flight.
            if matches!(response, Err(CallError::Lost(_))) {
                let is_blind_delete = precedence.is_unranked()
                    && matches!(request, ClientWrite::Delete(delete) if delete.context.is_empty());
                if is_blind_delete && self.attempts.outwaits_blind_deletes() {
                    tokio::time::sleep_until(sent + attempt_lifetime(timeout, true)).await;
                } else if let WriteWindow::Until(end) = precedence.window {
                    // A client that receives a response retries without waiting for its window to end.
                    tokio::time::sleep_until(end.min(sent + timeout)).await;
                }
            }
            if let Some(result) = self.handle_response(cluster, replica, response) {
                return Some(result);
            }
        }
        None
    }

    /// Sends several writes to one replica in a single call. Returns one entry for each write, in order.
    pub(crate) async fn send_batch(
        cluster: &Cluster,
        replica: Uid,
        writes: &[(&ClientWrite, Precedence)],
        deadline: Instant,
    ) -> Vec<(Self, ForwardResult)> {
        let timeout = Self::new(ForwardPolicy::Batched).next_timeout(deadline).unwrap_or_default();
        let bytes = writes.iter().map(|(request, _)| request.size()).sum();
        let forwarders = Vec::from_iter(writes.iter().map(|_| Self::new(ForwardPolicy::Batched)));
        let calls = writes.iter().zip(&forwarders).map(|(&(request, precedence), forwarder)| {
            request.clone().into_call(cluster, forwarder.next_attempt(precedence), timeout)
        });
        let body = call::Body::CoordinateMany(CoordinateManyCall { writes: calls.collect() });
        // If the replica rejects the whole call, the writes are retried individually.
        let (outcomes, error) = match call_replica(cluster, replica, body, bytes, timeout).await {
            Ok(answer::Body::CoordinateMany(many)) if many.outcomes.len() == writes.len() => {
                (many.outcomes, unexpected_response_error())
            }
            Ok(_) => (Vec::new(), unexpected_response_error()),
            Err(error) => (Vec::new(), error),
        };
        let mut outcomes = outcomes.into_iter();
        let receive = |mut forwarder: Self| {
            let response = match outcomes.next().and_then(|it| it.outcome) {
                Some(put_outcome::Outcome::Stored(reply)) => Ok(reply),
                Some(put_outcome::Outcome::Failed(detail)) => {
                    Err(CallError::Refused(Box::new(detail)))
                }
                None => Err(error.clone()),
            };
            let result = forwarder.handle_response(cluster, replica, response);
            (forwarder, result)
        };
        forwarders.into_iter().map(receive).collect()
    }

    /// Returns whether an earlier, abandoned attempt may still be applied by the replica that
    /// received it.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.attempts.is_in_doubt()
    }

    /// Marks the outcome of `failure` as unknown if an earlier, abandoned attempt may still be
    /// applied.
    pub(crate) fn mark_unknown_if_in_doubt(&self, failure: Failure) -> Failure {
        if self.is_in_doubt() { errors::mark_outcome_unknown(failure) } else { failure }
    }

    /// Returns the error for a write that no replica accepted.
    pub(crate) fn exhausted_error(&self, write: &ValidatedWrite) -> Failure {
        match self.quorum_error.clone() {
            Some(failure) if failure.outcome() == Outcome::Unknown => failure,
            Some(failure) => self.mark_unknown_if_in_doubt(failure),
            None => write.explain_fallback_limit(errors::forward_failed(
                write.verb,
                write.key.bytes(),
                &self.errors,
                self.is_in_doubt(),
            )),
        }
    }

    fn next_timeout(&self, deadline: Instant) -> Option<Duration> {
        self.attempts.next_timeout(deadline.saturating_duration_since(clock::now()))
    }

    fn handle_response(
        &mut self,
        cluster: &Cluster,
        replica: Uid,
        response: Result<WriteReply, CallError>,
    ) -> ForwardResult {
        let error = match response {
            Ok(reply) => return Some(Ok(reply)),
            Err(error) => error,
        };
        match (
            self.attempts.record_failure(classify_error(&error), error.may_have_been_applied()),
            error,
        ) {
            (true, CallError::Refused(failure))
                if self.attempts.records_rejections()
                    && matches!(
                        failure.code(),
                        ErrorCode::ConditionFailed | ErrorCode::NotANumber
                    ) =>
            {
                Some(Err(failure))
            }
            (true, CallError::Refused(failure)) => {
                Some(Err(self.mark_unknown_if_in_doubt(failure)))
            }
            (_, CallError::Refused(failure)) if failure.code() == ErrorCode::QuorumUnmet => {
                self.quorum_error.get_or_insert(failure);
                None
            }
            (_, error) => {
                self.errors.push(format!("{} {}", cluster.name_of(replica), error.describe()));
                None
            }
        }
    }
}

async fn call_replica(
    cluster: &Cluster,
    replica: Uid,
    body: call::Body,
    bytes: usize,
    timeout: Duration,
) -> Result<answer::Body, CallError> {
    let peer = cluster.peers.get(&replica);
    let peer = peer.ok_or_else(|| CallError::NotSent("is not a cluster member".into()))?;
    peer.call(body, bytes, clock::now() + timeout).await
}

/// Returns the error to report when a replica answers a forwarded write with an unexpected message
/// type. The replica received the write, so it may have applied it.
fn unexpected_response_error() -> CallError {
    CallError::Lost("sent an unexpected response type".into())
}

fn classify_error(error: &CallError) -> ForwardFailure {
    use ErrorCode::{
        ConditionFailed, ContextInvalid, ContextMismatch, DiskFull, Draining, KeyInvalid, KeyLost,
        LayoutStale, NotANumber, Overloaded, QuorumUnmet, RecordBad, StorageFailed, ValueTooLarge,
    };
    let CallError::Refused(failure) = error else { return ForwardFailure::NoResponse };
    match failure.code() {
        Overloaded if failure.cause() != ErrorCause::ForwardedWriteExpired => ForwardFailure::Busy,
        LayoutStale | Overloaded => ForwardFailure::Stale,
        DiskFull | Draining | RecordBad | StorageFailed => ForwardFailure::Unavailable,
        ConditionFailed | ContextInvalid | ContextMismatch | KeyInvalid | KeyLost | NotANumber
        | ValueTooLarge => ForwardFailure::Invalid,
        QuorumUnmet => ForwardFailure::QuorumUnmet,
        _ => ForwardFailure::Other,
    }
}
