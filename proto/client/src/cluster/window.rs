//! Chooses the write window of each attempt of a call. See [`proto::window`].

use crate::ring::Ring;
use proto::v1::{
    DeleteRequest, LocateRequest, PutManyRequest, PutRequest, TouchRequest, WriteManyRequest,
    batch_write,
};
use proto::window::ClockSample;
use std::any::Any;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The window of a small write. A lost attempt delays its call by about this much.
const WINDOW_MIN: Duration = Duration::from_secs(1);

/// The additional time for each write in a request, and for each byte of its value.
const ALLOWANCE_PER_WRITE_US: u64 = 1000;
const ALLOWANCE_PER_BYTE_US: u64 = 1;

/// Requests the node's clock unless it is known, so that writes have a window even without discovery.
pub async fn learn_clock(client: &proto::client::Client, timeout: Duration) {
    if client.clock().is_none() {
        // A rejection reports the clock too, and the write itself reports a failed connection.
        let _ = tokio::time::timeout(timeout, client.call(LocateRequest::default(), None)).await;
    }
}

/// The windows of one call, shared by the retry loop and the function that starts its attempts.
#[derive(Default)]
pub(super) struct Windows(Mutex<State>);

#[derive(Default)]
struct State {
    /// The start and end of the latest attempt's window.
    current: Option<(Instant, Instant)>,
    /// The minimum length of the next window.
    length_min: Duration,
    /// The time until which a node may still accept an attempt that got no response.
    lost_until: Option<Instant>,
    is_batch: bool,
    /// The sorted indexes of the batch items to send, or `None` for all items.
    pending: Option<Vec<usize>>,
}

impl Windows {
    /// Prepares the request of an attempt. Returns the end of its window on the node's clock, or
    /// `None` if the attempt has no window.
    pub(super) fn open(
        &self,
        request: &mut dyn Any,
        ring: Option<&Ring>,
        clock: Option<ClockSample>,
        budget: Duration,
    ) -> Option<u64> {
        let mut state = self.lock();
        state.current = None;
        let allow = |keyspace: &str, only_if: i32, bytes: usize| -> u64 {
            let placement = ring.and_then(|ring| ring.placement(keyspace));
            match only_if != 0 || placement.is_some_and(|it| it.is_linearizable()) {
                true => 0,
                false => ALLOWANCE_PER_WRITE_US + ALLOWANCE_PER_BYTE_US * bytes as u64,
            }
        };
        let allow_put = |put: &PutRequest| allow(&put.keyspace, put.only_if, put.value.len());
        let allowance_us: u64 = if let Some(put) = request.downcast_ref::<PutRequest>() {
            allow_put(put)
        } else if let Some(delete) = request.downcast_ref::<DeleteRequest>() {
            allow(&delete.keyspace, delete.only_if, 0)
        } else if let Some(touch) = request.downcast_ref::<TouchRequest>() {
            allow(&touch.keyspace, 0, 0)
        } else if let Some(batch) = request.downcast_mut::<PutManyRequest>() {
            state.prepare_batch(&mut batch.puts);
            batch.puts.iter().map(allow_put).sum()
        } else {
            let batch = request.downcast_mut::<WriteManyRequest>()?;
            state.prepare_batch(&mut batch.writes);
            let allowances = batch.writes.iter().map(|item| match &item.write {
                Some(batch_write::Write::Put(put)) => allow_put(put),
                Some(batch_write::Write::Delete(it)) => allow(&it.keyspace, it.only_if, 0),
                None => 0,
            });
            allowances.sum()
        };
        let clock = clock.filter(|_| allowance_us > 0)?;
        let length = WINDOW_MIN + Duration::from_micros(allowance_us) + clock.round_trip;
        let now = Instant::now();
        let end = now + length.max(state.length_min).min(budget);
        state.current = Some((now, end));
        Some(clock.lower_bound_ms(end))
    }

    /// Records that the latest attempt missed its window. Other failures do not widen the window,
    /// because that would only prolong the wait after a lost attempt.
    pub(super) fn widen(&self) {
        let mut state = self.lock();
        if let Some((start, end)) = state.current {
            state.length_min = (end.max(Instant::now()) - start) * 2;
        }
    }

    /// Records that the latest attempt got no response from a node.
    pub(super) fn record_loss(&self) {
        let mut state = self.lock();
        state.lost_until = state.lost_until.max(state.current.map(|(_, end)| end));
    }

    pub(super) fn lost_until(&self) -> Option<Instant> {
        self.lock().lost_until
    }

    pub(super) fn is_batch(&self) -> bool {
        self.lock().is_batch
    }

    /// Limits further attempts to the batch items with the given sorted indexes.
    pub(super) fn set_pending(&self, indexes: Vec<usize>) {
        self.lock().pending = Some(indexes);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn prepare_batch<T: Clone>(&mut self, items: &mut Vec<T>) {
        self.is_batch = true;
        if let Some(pending) = &self.pending {
            *items = pending.iter().filter_map(|index| items.get(*index).cloned()).collect();
        }
    }
}
