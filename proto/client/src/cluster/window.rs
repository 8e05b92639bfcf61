//! Chooses the write window and the identity of each attempt of a call. See [`proto::window`].

use super::identity::Identity;
use super::{Call, Cluster};
use crate::retry::RetryPolicy;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use proto::v1::{
    DeleteRequest, ErrorDetail, LocateRequest, PutManyReply, PutManyRequest, PutRequest,
    TouchRequest, WriteAttempt, WriteManyRequest, batch_write, put_outcome,
};
use proto::window::ClockSample;
use std::any::Any;
use std::time::Duration;
use tokio::time::Instant;

/// The window of a small write. A lost attempt delays its call by about this much.
const WINDOW_MIN: Duration = Duration::from_secs(1);

/// The additional time for each write in a request, and for each byte of its value.
const ALLOWANCE_PER_WRITE_US: u64 = 1000;
const ALLOWANCE_PER_BYTE_US: u64 = 1;

/// Requests the node's clock unless it is known, so that writes have a window even without discovery.
pub(crate) async fn learn_clock(client: &proto::client::Client, timeout: Duration) {
    if client.clock().is_none() {
        // A rejection reports the clock too, and the write itself reports a failed connection.
        let _ = tokio::time::timeout(timeout, client.call(LocateRequest::default(), None)).await;
    }
}

/// The identity and the write windows of one call's attempts. A caller that completes a write with a
/// second call must derive that call's log with [`Self::for_retry`].
#[derive(Default)]
pub struct AttemptLog(Mutex<State>);

#[derive(Default)]
struct State {
    /// The start and end of the latest attempt's window.
    current: Option<(Instant, Instant)>,
    /// The minimum length of the next window.
    length_min: Duration,
    /// The time until which a node may still accept an attempt that got no response.
    lost_until: Option<Instant>,
    is_batch: bool,
    /// Whether a retry must wait for the windows of lost attempts to end.
    is_sequential: bool,
    /// Whether the caller retries the failed items of a batch itself.
    is_retried_by_caller: bool,
    identity: Identity,
    /// The sorted indexes of the batch items to send, or `None` for all items.
    pending: Option<Vec<usize>>,
}

/// The `is_retry` field of a `WriteReply`. Decoding only this field needs no allocation.
#[derive(Message)]
struct RetryFlag {
    #[prost(bool, tag = "10")]
    is_retry: bool,
}

/// One write in a request.
struct Item<'a> {
    keyspace: &'a str,
    only_if: i32,
    value_bytes: usize,
    /// Whether the write is a put for which the node reads the context.
    reads_context: bool,
    /// The field for the attempt's identity, if the library must set it.
    attempt: Option<&'a mut Option<WriteAttempt>>,
}

impl<'a> Item<'a> {
    fn new(keyspace: &'a str) -> Self {
        Self { keyspace, only_if: 0, value_bytes: 0, reads_context: false, attempt: None }
    }

    fn from_put(put: &'a mut PutRequest) -> Self {
        Self {
            keyspace: &put.keyspace,
            only_if: put.only_if,
            value_bytes: put.value.len(),
            reads_context: put.replace && put.context.is_empty(),
            attempt: (!put.request_id.is_empty()).then_some(&mut put.attempt),
        }
    }

    fn from_delete(delete: &'a mut DeleteRequest) -> Self {
        let attempt = (!delete.request_id.is_empty()).then_some(&mut delete.attempt);
        Self { only_if: delete.only_if, attempt, ..Self::new(&delete.keyspace) }
    }
}

impl AttemptLog {
    /// Creates the state for a batch whose failed items the caller retries with [`Self::for_retry`].
    pub(crate) fn for_batch() -> Self {
        Self(Mutex::new(State { is_retried_by_caller: true, ..State::default() }))
    }

    /// Creates the log for a call that retries some of this call's writes under the same identity.
    #[must_use]
    pub fn for_retry(&self) -> Self {
        Self(Mutex::new(State { identity: self.0.lock().identity.clone(), ..State::default() }))
    }

    /// Prepares the request of an attempt. Returns the end of its window on the node's clock, or
    /// `None` if the attempt has no window.
    pub(super) fn open(
        &self,
        request: &mut dyn Any,
        cluster: &Cluster,
        Call { policy, timeout, .. }: Call<'_>,
        clock: Option<ClockSample>,
        budget: Duration,
    ) -> Option<u64> {
        let mut state = self.0.lock();
        state.current = None;
        let mut items = state.list_items(request)?;
        let ring = cluster.ring();
        items.retain(|item| {
            let placement = ring.as_ref().and_then(|ring| ring.placement(item.keyspace));
            item.only_if == 0 && !placement.is_some_and(|it| it.is_linearizable())
        });
        if items.is_empty() {
            return None;
        }
        state.is_sequential = items.iter().any(|item| {
            let placement = ring.as_ref().and_then(|ring| ring.placement(item.keyspace));
            item.reads_context || placement.is_none_or(|it| it.is_last_write_wins())
        });
        let not_after_ms = clock.map(|clock| {
            let allow = |it: &Item<'_>| {
                ALLOWANCE_PER_WRITE_US + ALLOWANCE_PER_BYTE_US * it.value_bytes as u64
            };
            let allowance = Duration::from_micros(items.iter().map(allow).sum());
            let mut length = WINDOW_MIN + allowance + clock.round_trip;
            if state.is_sequential {
                length = length.min(timeout / 2); // leaves time for a retry after the window
            }
            let now = Instant::now();
            let end = now + length.max(state.length_min).min(budget);
            state.current = Some((now, end));
            clock.lower_bound_ms(end)
        });
        if state.identity.is_renumbered() || items.iter().any(|item| item.reads_context) {
            state.identity.renumber();
        }
        let mut attempt = state.identity.begin(&cluster.0.writers, not_after_ms);
        // A write that needs a higher rank can get it only through a retry.
        if policy == RetryPolicy::Once {
            attempt.max_rank = 0;
        }
        for field in items.into_iter().filter_map(|item| item.attempt) {
            field.get_or_insert(attempt);
        }
        not_after_ms
    }

    /// Records that the latest attempt missed its window. Other failures do not widen the window,
    /// because that would only prolong the wait after a lost attempt.
    pub(super) fn widen(&self) {
        let mut state = self.0.lock();
        if let Some((start, end)) = state.current {
            state.length_min = (end.max(Instant::now()) - start) * 2;
        }
    }

    /// Records that the latest attempt had an unknown outcome, and the node's response, if any.
    pub(crate) fn record_unknown_outcome(&self, response: Option<&ErrorDetail>) {
        let mut state = self.0.lock();
        state.identity.record_unknown_outcome(response);
        if response.is_none() {
            state.lost_until = state.lost_until.max(state.current.map(|(_, end)| end));
        }
    }

    /// Records a successful reply, which reports whether a forwarding node retried a put.
    pub(super) fn record_reply(&self, reply: &Bytes) {
        let state = self.0.lock();
        if !state.identity.has_writer() {
            return;
        }
        let is_retry = if state.is_batch {
            let outcomes = PutManyReply::decode(reply.clone()).unwrap_or_default().outcomes;
            outcomes.iter().any(
                |it| matches!(&it.outcome, Some(put_outcome::Outcome::Stored(put)) if put.is_retry),
            )
        } else {
            RetryFlag::decode(&reply[..]).is_ok_and(|it| it.is_retry)
        };
        if is_retry {
            state.identity.discard_writer();
        }
    }

    /// Returns the earliest time for a retry. A retry ranks above the window of a lost attempt, and a
    /// rank in the future could outrank later writes whose quorum does not overlap.
    /// A lost attempt that read its context after the retry could replace the retry's successor.
    pub(super) fn earliest_retry(&self) -> Option<Instant> {
        let state = self.0.lock();
        state.lost_until.filter(|_| state.is_sequential)
    }

    pub(super) fn lost_until(&self) -> Option<Instant> {
        self.0.lock().lost_until
    }

    /// Returns whether the call must resend the batch items that missed their window.
    pub(super) fn retries_items(&self) -> bool {
        let state = self.0.lock();
        state.is_batch && !state.is_retried_by_caller
    }

    /// Limits further attempts to the batch items with the given sorted indexes.
    pub(super) fn set_pending(&self, indexes: Vec<usize>) {
        self.0.lock().pending = Some(indexes);
    }
}

impl State {
    /// Returns the writes in a request, after removing the batch items that are not pending.
    fn list_items<'a>(&mut self, request: &'a mut dyn Any) -> Option<Vec<Item<'a>>> {
        Some(if request.is::<PutRequest>() {
            vec![Item::from_put(request.downcast_mut()?)]
        } else if request.is::<DeleteRequest>() {
            vec![Item::from_delete(request.downcast_mut()?)]
        } else if request.is::<TouchRequest>() {
            vec![Item::new(&request.downcast_mut::<TouchRequest>()?.keyspace)]
        } else if request.is::<PutManyRequest>() {
            let puts = &mut request.downcast_mut::<PutManyRequest>()?.puts;
            self.prepare_batch(puts);
            puts.iter_mut().map(Item::from_put).collect()
        } else {
            let writes = &mut request.downcast_mut::<WriteManyRequest>()?.writes;
            self.prepare_batch(writes);
            let writes = writes.iter_mut().filter_map(|item| item.write.as_mut());
            Vec::from_iter(writes.map(|write| match write {
                batch_write::Write::Put(put) => Item::from_put(put),
                batch_write::Write::Delete(delete) => Item::from_delete(delete),
            }))
        })
    }

    fn prepare_batch<T: Clone>(&mut self, items: &mut Vec<T>) {
        self.is_batch = true;
        if let Some(pending) = &self.pending {
            *items = pending.iter().filter_map(|index| items.get(*index).cloned()).collect();
        }
    }
}
