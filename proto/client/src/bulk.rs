//! Sends batches of writes, and decides for each write whether it is retried and whether its outcome
//! is unknown.
//!
//! [`Keyspace::write_many`](crate::Keyspace::write_many) and the bulk commands of `kvctl` are built
//! on this module. Applications need it only if they build their own requests.

use crate::cluster::{
    Attempt, AttemptLog, CallError, Cluster, Node, RetryPolicy, Route, may_succeed_elsewhere,
    server_timeout_ms,
};
use crate::error::{Error, ErrorKind, Outcome};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use proto::rpc::Rpc;
use proto::v1::{
    BatchWrite, ErrorDetail, PutOutcome, WriteManyRequest, WriteReply, batch_write, put_outcome,
};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Maximum number of keys per batch if the keyspace's kind is unknown.
const KEYS_MAX: usize = 256;

/// The size of the keys and values at which a batch is full.
pub const BATCH_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Performs the calls of a batch with the caller's timeout and request options.
pub trait Transport: Sync {
    /// Performs a call like [`Cluster::call_in`].
    fn send<R: Rpc>(
        &self,
        log: &AttemptLog,
        policy: RetryPolicy,
        route: Route<'_>,
        request: impl Fn(&Attempt) -> R + Send + Sync,
    ) -> impl Future<Output = Result<R::Reply, CallError>> + Send;
}

/// A put or delete in a batch.
pub trait BatchItem: Send + Sync {
    /// Builds the request for one attempt.
    fn build(&self, attempt: &Attempt) -> batch_write::Write;

    /// Returns whether the write may be sent again after an attempt with an unknown outcome.
    fn is_repeatable(&self) -> bool {
        true
    }

    /// Observes an attempt with an unknown outcome, and the context that it reported having used.
    fn record_unknown_outcome(&mut self, _context: Option<&Bytes>) {}
}

/// How writes with a transient error are retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// Resend each failed write individually.
    Individually,
    /// Send the writes that failed at a replica to a seed, as one batch. The replica may be cut off
    /// from its peers while the seed is not.
    AtSeed,
    /// Like `AtSeed`, but if a whole request fails for any reason, resend its writes individually.
    AtSeedOrIndividually,
}

/// The options of one batch.
#[derive(Clone, Copy, Debug)]
pub struct BatchCall<'a> {
    /// The replica that receives the batch, or `None` for a seed.
    pub node: Option<&'a Node>,
    /// The retry policy, which applies if every write is repeatable.
    pub policy: RetryPolicy,
    /// How failed writes are retried.
    pub recovery: Recovery,
}

/// The result of one write of a batch.
#[non_exhaustive]
pub struct ItemResult {
    /// The reply or the error of the last attempt.
    pub reply: Result<WriteReply, Box<ItemFailure>>,
    /// Whether a whole request with this write had an unknown outcome. A node may still apply that
    /// request, even if a later attempt succeeded.
    pub was_request_in_doubt: bool,
}

/// A write that its batch did not complete.
#[non_exhaustive]
pub struct ItemFailure {
    /// The error of the last attempt.
    pub cause: ItemError,
    /// Whether any attempt may have taken effect, regardless of the outcome in `cause`.
    pub is_in_doubt: bool,
    /// If set, the caller should resend the write individually with this log.
    pub resend: Option<AttemptLog>,
}

/// The reason why one attempt of a batched write failed.
#[derive(Clone, Debug)]
pub enum ItemError {
    /// The node reported an error for this write.
    Write(Box<ErrorDetail>),
    /// The whole request failed.
    Request(Box<CallError>),
    /// The response has no outcome for this write.
    MissingOutcome,
}

/// A write with the history of its attempts.
struct Pending<W> {
    write: W,
    is_in_doubt: bool,
    was_request_in_doubt: bool,
}

impl<'a> BatchCall<'a> {
    /// Sends writes to distinct keys. Calls `report` once for each write, as soon as its result is
    /// known, so that a retry does not delay the other writes.
    pub fn send<W: BatchItem + 'a>(
        mut self,
        transport: &'a impl Transport,
        writes: impl IntoIterator<Item = W>,
        mut report: impl FnMut(W, ItemResult) + Send + 'a,
    ) -> BoxFuture<'a, ()> {
        let mut pending = Vec::from_iter(writes.into_iter().map(Pending::new));
        if pending.iter().any(|it| !it.write.is_repeatable()) {
            self.policy = RetryPolicy::Once;
        }
        let mut log = match self.recovery {
            Recovery::Individually => AttemptLog::for_batch(),
            Recovery::AtSeed | Recovery::AtSeedOrIndividually => AttemptLog::default(),
        };
        Box::pin(async move {
            // There are at most two rounds, because only writes that failed at a replica remain.
            while !pending.is_empty() {
                let response = self.send_request(transport, &log, &mut pending).await;
                pending = self.settle(&log, pending, response, &mut report);
                self.node = None;
                log = log.for_retry();
            }
        })
    }

    /// Sends one request. The outcomes describe only its last attempt, so the writes are marked if
    /// another attempt may have taken effect.
    async fn send_request<W: BatchItem>(
        self,
        transport: &impl Transport,
        log: &AttemptLog,
        pending: &mut [Pending<W>],
    ) -> Result<Vec<PutOutcome>, CallError> {
        let route = self.node.map_or(Route::Any, Route::Node);
        let was_repeated = AtomicBool::new(false);
        let request = |attempt: &Attempt| {
            was_repeated.fetch_or(attempt.is_retry, Relaxed);
            let writes = pending.iter().map(|it| BatchWrite { write: Some(it.build(attempt)) });
            WriteManyRequest {
                writes: writes.collect(),
                timeout_ms: server_timeout_ms(attempt.budget),
            }
        };
        let response = transport.send(log, self.policy, route, request).await.map(|it| it.outcomes);
        if was_repeated.into_inner() || response.as_ref().is_err_and(|error| error.is_in_doubt) {
            pending.iter_mut().for_each(|it| it.was_request_in_doubt = true);
        }
        response
    }

    /// Reports the results of a request, and returns the writes that must be sent to a seed.
    fn settle<W: BatchItem>(
        self,
        log: &AttemptLog,
        pending: Vec<Pending<W>>,
        response: Result<Vec<PutOutcome>, CallError>,
        report: &mut impl FnMut(W, ItemResult),
    ) -> Vec<Pending<W>> {
        let (outcomes, request_error) = match response {
            Ok(outcomes) if outcomes.len() == pending.len() => {
                (outcomes, ItemError::MissingOutcome)
            }
            Ok(_) => (Vec::new(), ItemError::MissingOutcome),
            Err(error) => (Vec::new(), ItemError::Request(Box::new(error))),
        };
        let mut outcomes = outcomes.into_iter();
        let mut remaining = Vec::new();
        for mut item in pending {
            let reply = match outcomes.next().and_then(|it| it.outcome) {
                Some(put_outcome::Outcome::Stored(reply)) => Ok(reply),
                Some(put_outcome::Outcome::Failed(detail)) => Err(ItemError::Write(detail.into())),
                None => Err(request_error.clone()),
            };
            let was_request_in_doubt = item.was_request_in_doubt;
            match reply.map_err(|cause| self.record_failure(log, &mut item, cause)) {
                Ok(reply) => {
                    report(item.write, ItemResult { reply: Ok(reply), was_request_in_doubt })
                }
                Err(Some(it)) => {
                    report(item.write, ItemResult { reply: Err(it), was_request_in_doubt })
                }
                Err(None) => remaining.push(item),
            }
        }
        remaining
    }

    /// Returns the failure to report, or `None` if the write must be sent to a seed.
    fn record_failure<W: BatchItem>(
        self,
        batch_log: &AttemptLog,
        item: &mut Pending<W>,
        cause: ItemError,
    ) -> Option<Box<ItemFailure>> {
        let error = Error::from(cause.clone());
        item.is_in_doubt |= item.was_request_in_doubt || error.outcome() == Outcome::Unknown;
        if item.is_in_doubt {
            item.write.record_unknown_outcome(error.used_context());
        }
        let is_safe = !item.is_in_doubt || item.write.is_repeatable();
        let item_log = batch_log.for_retry();
        let should_resend = match &cause {
            ItemError::Write(detail) => {
                let is_individual = self.recovery == Recovery::Individually;
                if error.outcome() == Outcome::Unknown {
                    let log = if is_individual { &item_log } else { batch_log };
                    log.record_unknown_outcome(Some(detail));
                }
                let may_succeed = may_succeed_elsewhere(detail);
                if may_succeed && is_safe && !is_individual && self.node.is_some() {
                    return None;
                }
                may_succeed && is_individual
            }
            _ if self.recovery == Recovery::AtSeedOrIndividually => true,
            // The request was not repeated, but some of its writes may be repeatable.
            _ => self.policy == RetryPolicy::Once && error.is_transient(),
        };
        let resend = (should_resend && is_safe).then_some(item_log);
        Some(Box::new(ItemFailure { cause, is_in_doubt: item.is_in_doubt, resend }))
    }
}

impl<W: BatchItem> Pending<W> {
    fn new(write: W) -> Self {
        Self { write, is_in_doubt: false, was_request_in_doubt: false }
    }

    fn build(&self, attempt: &Attempt) -> batch_write::Write {
        let is_retry = attempt.is_retry || self.is_in_doubt;
        // A context in the error of a whole request does not belong to any particular key.
        self.write.build(&Attempt { budget: attempt.budget, is_retry, context: None })
    }
}

impl From<ItemError> for Error {
    fn from(error: ItemError) -> Self {
        match error {
            ItemError::Write(detail) => Self::from_detail(*detail),
            ItemError::Request(error) => Self::from(*error),
            ItemError::MissingOutcome => missing_outcome_error().in_doubt_if(true),
        }
    }
}

/// Returns the maximum number of keys in a batch for `keyspace`.
pub fn batch_keys_max(cluster: &Cluster, keyspace: &str) -> usize {
    cluster.ring().and_then(|it| Some(it.placement(keyspace)?.batch_keys_max())).unwrap_or(KEYS_MAX)
}

/// Groups items into batches by destination, with the full batches first. `describe` returns an
/// item's key and size.
pub fn split_into_batches<T>(
    cluster: &Cluster,
    keyspace: &str,
    items: Vec<T>,
    describe: fn(&T) -> (&Bytes, usize),
) -> Vec<(Option<Node>, Vec<T>)> {
    let keys_max = batch_keys_max(cluster, keyspace);
    let mut open = BTreeMap::<_, (usize, Vec<_>)>::new();
    let mut full = Vec::new();
    for item in items {
        let (key, size) = describe(&item);
        let node = cluster.batch_destination(keyspace, key);
        let (bytes, items) = open.entry(node.clone()).or_default();
        *bytes += size;
        items.push(item);
        if items.len() >= keys_max || *bytes >= BATCH_BYTES_MAX {
            full.extend(open.remove_entry(&node));
        }
    }
    full.into_iter().chain(open).map(|(node, (_, items))| (node, items)).collect()
}

pub(crate) fn missing_outcome_error() -> Error {
    Error::new(ErrorKind::Internal, "the batch response does not have one outcome per item")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{self, ErrorCode};

    struct Delete {
        is_repeatable: bool,
    }

    impl BatchItem for Delete {
        fn build(&self, _: &Attempt) -> batch_write::Write {
            batch_write::Write::Delete(Default::default())
        }

        fn is_repeatable(&self) -> bool {
            self.is_repeatable
        }
    }

    fn fail(
        call: BatchCall<'_>,
        item: &mut Pending<Delete>,
        outcome: v1::Outcome,
    ) -> Option<Box<ItemFailure>> {
        let code = ErrorCode::QuorumUnmet.into();
        let detail = ErrorDetail { code, outcome: outcome.into(), ..ErrorDetail::default() };
        call.record_failure(&AttemptLog::default(), item, ItemError::Write(detail.into()))
    }

    #[test]
    fn rejection_by_the_seed_does_not_hide_an_unknown_outcome_at_the_replica() {
        let node = Some(&Node { address: "a:1".into(), region: "".into() });
        let call = BatchCall { node, policy: RetryPolicy::Write, recovery: Recovery::AtSeed };
        for first in [v1::Outcome::Unknown, v1::Outcome::NotApplied] {
            let mut item = Pending::new(Delete { is_repeatable: true });
            assert!(fail(call, &mut item, first).is_none());
            let at_seed = BatchCall { node: None, ..call };
            let failure = fail(at_seed, &mut item, v1::Outcome::NotApplied).unwrap();
            assert_eq!(failure.is_in_doubt, first == v1::Outcome::Unknown);
            assert!(failure.resend.is_none());
        }
    }

    #[test]
    fn write_that_must_not_repeat_is_resent_only_if_it_was_not_applied() {
        let call =
            BatchCall { node: None, policy: RetryPolicy::Once, recovery: Recovery::Individually };
        let mut item = Pending::new(Delete { is_repeatable: false });
        assert!(fail(call, &mut item, v1::Outcome::NotApplied).unwrap().resend.is_some());
        assert!(fail(call, &mut item, v1::Outcome::Unknown).unwrap().resend.is_none());
    }
}
