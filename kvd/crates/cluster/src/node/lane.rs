//! Outbound RPC queues for one peer.
//!
//! Calls are divided into two traffic classes, called lanes: latency-sensitive requests and
//! background work. Each lane has its own connection, bounded queue and memory budget, so requests
//! never wait behind background traffic. The queues of all peers also share one budget per lane.
//! Within a lane, the keyspaces get equal shares of the bandwidth.

use super::call_flow::flow_of;
use kvd_core::admission::fair_queue::FairQueue;
use kvd_core::admission::has_queue_space;
use kvd_core::membership::starvation::describe_timeout;
use kvd_net::listener::trace::Trace;
use kvd_runtime::sync::Mutex;
use kvd_runtime::task;
use kvd_runtime::{clock, threads};
use proto::v1::{self, Answer, Call, ErrorCode, ErrorDetail, Outcome, answer, call};
use std::collections::HashMap;
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio::time::timeout_at;

/// Maximum number of calls that are batched into one message to a peer.
pub const BATCH_CALLS_MAX: usize = 64;

/// Maximum number of queued calls or responses among which a link chooses the next one to send.
pub(crate) const SCHEDULED_MAX: usize = 512;

/// The traffic class of a call, which selects its queue and connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lane {
    /// Latency-sensitive calls: client requests, heartbeats, gossip and admin queries. Only these
    /// calls are used to measure the peer's health and latency.
    Requests,
    /// Background calls: repair, hinted handoff and tombstone collection. These calls are not used
    /// to measure the peer's health or latency.
    Bulk,
}

/// Queue length and memory limits for one traffic class of calls to a peer.
#[derive(Clone, Copy, Debug)]
struct LaneLimits {
    /// Maximum number of calls waiting to be sent. At this limit or the size limit, a request fails
    /// as if the peer were down, and a bulk call waits.
    calls: usize,
    /// Maximum total size, in KiB, of the objects in queued and in-flight RPCs.
    kib: usize,
    /// Maximum number of in-flight RPCs. Calls that would exceed the limit fail.
    pending: usize,
    /// Whether a call waits for capacity when the `calls` or `kib` limit is reached. Otherwise, the
    /// call fails immediately.
    waits: bool,
}

impl Lane {
    fn limits(self) -> LaneLimits {
        match self {
            Self::Requests => LaneLimits {
                calls: threads::scale_limit(4096),
                kib: 128 * 1024,
                pending: threads::scale_limit(16 * 1024),
                waits: false,
            },
            // No client waits for this lane and a few large objects can fill it, so calls wait
            // instead of failing.
            Self::Bulk => LaneLimits { calls: 256, kib: 16 * 1024, pending: 1024, waits: true },
        }
    }
}

/// An error from a call to a peer.
#[derive(Clone, Debug)]
pub enum CallError {
    /// The call was never sent, so it had no effect.
    NotSent(String),
    /// The call was sent, but its outcome is unknown.
    Lost(String),
    /// The peer responded with an error.
    Refused(Box<ErrorDetail>),
}

impl CallError {
    /// Returns whether the peer reported that its replica of the key is corrupt. A corrupt replica
    /// does not count toward quorums and must be repaired.
    pub fn is_corrupt_copy(&self) -> bool {
        matches!(self, Self::Refused(detail) if detail.code() == ErrorCode::RecordBad)
    }

    /// Returns whether the peer found the key to be lost on every replica.
    pub fn is_key_lost(&self) -> bool {
        matches!(self, Self::Refused(detail) if detail.code() == ErrorCode::KeyLost)
    }

    /// Returns whether the peer had no disk space for the copy that it was sent.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Refused(detail) if detail.code() == ErrorCode::DiskFull)
    }

    /// Returns whether the peer may have executed the call.
    pub fn may_have_been_applied(&self) -> bool {
        match self {
            Self::NotSent(_) => false,
            Self::Lost(_) => true,
            Self::Refused(detail) => detail.outcome() == Outcome::Unknown,
        }
    }

    /// Returns a short description of the error, for use in per-replica results. It may be logged, so
    /// it omits the summary of an error that names the key.
    pub fn describe(&self) -> String {
        match self {
            Self::NotSent(reason) | Self::Lost(reason) => reason.clone(),
            Self::Refused(detail) => {
                let summary = match detail.code() {
                    ErrorCode::KeyLost => "the value is lost",
                    ErrorCode::QuorumUnmet => "quorum not met",
                    _ => &detail.what,
                };
                match detail.why.as_str() {
                    "" => summary.to_owned(),
                    reason => format!("{summary}: {reason}"),
                }
            }
        }
    }
}

type ResponseSender = oneshot::Sender<Result<answer::Body, CallError>>;

/// A call's share of the peer's memory budget and of the node's.
type MemoryPermits = [OwnedSemaphorePermit; 2];

/// A call that is waiting to be sent.
#[derive(Debug)]
pub struct OutgoingCall {
    /// The approximate size of the call in bytes.
    pub bytes: usize,
    body: call::Body,
    trace: Option<Box<v1::Trace>>,
    deadline: Instant,
    reply: ResponseSender,
    memory: MemoryPermits,
}

/// The producer side of an outbound RPC queue for one peer.
#[derive(Debug)]
pub struct CallQueue {
    limits: LaneLimits,
    /// The calls are boxed, because even an empty channel allocates space for 32 of them.
    calls: mpsc::Sender<Box<OutgoingCall>>,
    memory: [Arc<Semaphore>; 2],
    wakeup: Arc<LinkWaker>,
}

/// The consumer side of an outbound RPC queue. The peer connection takes calls from it and sends
/// them.
#[derive(Debug)]
pub struct CallReceiver {
    calls: mpsc::Receiver<Box<OutgoingCall>>,
    scheduled: FairQueue<Box<OutgoingCall>>,
    wakeup: Arc<LinkWaker>,
}

/// A notifier that wakes the link task when calls have been queued.
#[derive(Debug, Default)]
struct LinkWaker {
    link: Notify,
    /// Whether a task has already been scheduled to wake the link.
    is_due: AtomicBool,
}

impl LinkWaker {
    /// Wakes the task that sends queued calls to the peer.
    ///
    /// On a client thread, the wakeup is deferred until the thread's other ready tasks have run, so
    /// that their calls can be batched. Otherwise, the higher-priority sender thread would preempt
    /// the client thread and send each call in its own message.
    fn wake_link(self: &Arc<Self>) {
        if !threads::is_client_thread() {
            return self.link.notify_one();
        }
        if !self.is_due.swap(true, Ordering::AcqRel) {
            let wakeup = Arc::clone(self);
            task::spawn(async move {
                tokio::task::yield_now().await;
                wakeup.is_due.swap(false, Ordering::AcqRel); // synchronizes with the callers that relied on this wakeup
                wakeup.link.notify_one();
            });
        }
    }
}

/// The channel on which the response to a call arrives.
type ResponseReceiver = oneshot::Receiver<Result<answer::Body, CallError>>;

impl CallQueue {
    /// Creates an outbound RPC queue for the traffic class `lane`, and returns its producer and
    /// consumer sides. `node_kib` is the memory budget that all peers share.
    pub fn new(lane: Lane, node_kib: &Arc<Semaphore>) -> (Self, CallReceiver) {
        let limits = lane.limits();
        let (calls, waiting) = mpsc::channel(limits.calls);
        let memory = [Arc::new(Semaphore::new(limits.kib)), Arc::clone(node_kib)];
        let waiting = CallReceiver {
            calls: waiting,
            scheduled: FairQueue::default(),
            wakeup: Arc::default(),
        };
        (Self { limits, calls, memory, wakeup: Arc::clone(&waiting.wakeup) }, waiting)
    }

    /// Sends a call of approximately `bytes` bytes, and waits for the response until `deadline`.
    pub async fn call(
        &self,
        body: call::Body,
        bytes: usize,
        deadline: Instant,
    ) -> Result<answer::Body, CallError> {
        let started = clock::now();
        let answer = match self.limits.waits {
            false => self.try_enqueue(body, bytes, deadline),
            // Boxed so that this large future does not increase the size of every request's future.
            true => Box::pin(self.enqueue(body, bytes, deadline)).await,
        };
        let Some(answer) = answer else {
            return Err(CallError::NotSent("has too many queued requests from this node".into()));
        };
        self.wakeup.wake_link();
        match timeout_at(deadline, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Err(CallError::Lost("connection lost".into())),
            Err(_) => {
                Err(CallError::Lost(describe_timeout(deadline - started, deadline.elapsed())))
            }
        }
    }

    /// Enqueues a call without blocking and returns the channel on which its response will arrive.
    /// Returns `None` if the queue is full.
    fn try_enqueue(
        &self,
        body: call::Body,
        bytes: usize,
        deadline: Instant,
    ) -> Option<ResponseReceiver> {
        let (reply, answer) = oneshot::channel();
        let ([peer, node], kib) = (self.memory.clone(), self.memory_permits_for(bytes));
        if !has_queue_space(kib as usize, peer.available_permits(), self.limits.kib) {
            return None;
        }
        let memory =
            [peer.try_acquire_many_owned(kib).ok()?, node.try_acquire_many_owned(kib).ok()?];
        let call =
            OutgoingCall { bytes, body, trace: Trace::current_to_wire(), deadline, reply, memory };
        self.calls.try_send(Box::new(call)).is_ok().then_some(answer)
    }

    /// Enqueues a call and returns the channel on which its response will arrive. If the queue is
    /// full, waits for capacity until `deadline`.
    async fn enqueue(
        &self,
        body: call::Body,
        bytes: usize,
        deadline: Instant,
    ) -> Option<ResponseReceiver> {
        let (reply, answer) = oneshot::channel();
        let enqueue = async {
            let ([peer, node], kib) = (self.memory.clone(), self.memory_permits_for(bytes));
            let memory = [
                peer.acquire_many_owned(kib).await.ok()?,
                node.acquire_many_owned(kib).await.ok()?,
            ];
            let trace = Trace::current_to_wire();
            let call = OutgoingCall { bytes, body, trace, deadline, reply, memory };
            self.calls.send(Box::new(call)).await.ok()
        };
        timeout_at(deadline, enqueue).await.ok()??;
        Some(answer)
    }

    fn memory_permits_for(&self, bytes: usize) -> u32 {
        (bytes / 1024 + 1).min(self.limits.kib) as u32
    }
}

impl CallReceiver {
    /// Waits until at least one call is ready to send.
    pub async fn wait_for_calls(&mut self) {
        while self.scheduled.is_empty() {
            match self.calls.is_empty() {
                true => self.wakeup.link.notified().await,
                // Yield so that calls that are about to be queued join this batch, because a message
                // costs more than a call.
                false => {
                    tokio::task::yield_now().await;
                    self.schedule();
                }
            }
        }
        self.schedule();
    }

    fn schedule(&mut self) {
        while self.scheduled.len() < SCHEDULED_MAX
            && let Ok(call) = self.calls.try_recv()
        {
            self.scheduled.push(flow_of(&call.body), call.bytes, call);
        }
    }

    /// Takes the next of the calls that [`Self::wait_for_calls`] found. If the connection fails, the calls
    /// that have not been taken remain queued for the next connection.
    pub fn take(&mut self) -> Option<OutgoingCall> {
        self.scheduled.pop().map(|call| *call)
    }

    /// Fails all queued calls with [`CallError::NotSent`].
    pub fn fail_all(&mut self, reason: &str) {
        let refuse = |call: Box<OutgoingCall>| {
            let _ = call.reply.send(Err(CallError::NotSent(reason.to_owned()))); // the caller may have been cancelled
        };
        std::iter::from_fn(|| self.scheduled.pop()).for_each(refuse);
        while let Ok(call) = self.calls.try_recv() {
            refuse(call);
        }
    }
}

/// The calls that were sent on one connection and are awaiting a response.
#[derive(Debug)]
pub struct PendingCalls {
    max: usize,
    next_id: AtomicU64,
    /// The hasher is fixed so that a simulation drops the calls in a reproducible order.
    pending: Mutex<HashMap<u64, PendingCall, BuildHasherDefault<DefaultHasher>>>,
}

#[derive(Debug)]
struct PendingCall {
    since: Instant,
    deadline: Instant,
    reply: ResponseSender,
    _memory: MemoryPermits,
}

/// A summary of the unanswered calls on a peer connection, used to detect an unresponsive peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PendingSummary {
    /// The send time of the oldest call that a caller is still waiting for.
    pub oldest: Option<Instant>,
    /// The send time of the most recent call that timed out.
    pub expired: Option<Instant>,
}

impl PendingCalls {
    /// Creates an empty table of in-flight calls. Call IDs are assigned starting at `first_id`.
    pub fn new(lane: Lane, first_id: u64) -> Self {
        let next_id = AtomicU64::new(first_id);
        Self { max: lane.limits().pending, next_id, pending: Mutex::default() }
    }

    /// Registers a call as in flight and returns the protobuf message to send. Returns `None` if
    /// the call was cancelled, its deadline has passed, or too many calls are already in flight.
    pub fn register(&self, outgoing: OutgoingCall) -> Option<Call> {
        let OutgoingCall { body, trace, deadline, reply, memory: room, .. } = outgoing;
        let left = deadline.saturating_duration_since(clock::now());
        if reply.is_closed() || left.is_zero() {
            return None;
        }
        let mut pending = self.pending.lock();
        if pending.len() >= self.max {
            let _ = reply.send(Err(CallError::NotSent(
                "has too many in-flight requests from this node".into(),
            )));
            return None;
        }
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        pending.insert(id, PendingCall { since: clock::now(), deadline, reply, _memory: room });
        let deadline_ms = left.as_millis().clamp(1, u32::MAX.into()) as u32;
        Some(Call { id, deadline_ms, trace, body: Some(body) })
    }

    /// Delivers a response to the waiting caller.
    pub fn complete(&self, answer: Answer) {
        let Some(call) = self.pending.lock().remove(&answer.id) else { return };
        let outcome = match answer.body {
            Some(answer::Body::Refused(detail)) => Err(CallError::Refused(detail)),
            Some(body) => Ok(body),
            None => Err(CallError::Lost(
                "sent a response type that this node does not recognize".into(),
            )),
        };
        let _ = call.reply.send(outcome); // the caller may have been cancelled
    }

    /// Removes the calls whose callers are no longer waiting, and returns a summary of the pending
    /// and timed-out calls.
    pub fn prune(&self) -> PendingSummary {
        let (now, mut expired) = (clock::now(), None);
        let mut pending = self.pending.lock();
        pending.retain(|_, call| {
            if call.reply.is_closed() && call.deadline <= now {
                expired = expired.max(Some(call.since));
            }
            !call.reply.is_closed()
        });
        PendingSummary { oldest: pending.values().map(|call| call.since).min(), expired }
    }

    /// Fails all pending calls with [`CallError::Lost`] after the connection has failed.
    pub fn fail_all(&self, reason: &str) {
        let mut calls = Vec::from_iter(self.pending.lock().drain());
        calls.sort_unstable_by_key(|(id, _)| *id); // hash order would differ in a replay
        for (_, call) in calls {
            let _ = call.reply.send(Err(CallError::Lost(reason.to_owned()))); // the caller may have been cancelled
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{BeatAnswer, LayoutCall};
    use std::time::Duration;

    fn sample_call_body() -> call::Body {
        call::Body::Layout(LayoutCall::default())
    }

    fn make_queue(lane: Lane) -> (CallQueue, CallReceiver) {
        CallQueue::new(lane, &Arc::new(Semaphore::new(1 << 20)))
    }

    #[test]
    fn queues_of_all_peers_share_the_node_budget() {
        let budget = Arc::new(Semaphore::new(100));
        let [(first, mut waiting), (second, _waiting)] =
            [(); 2].map(|()| CallQueue::new(Lane::Requests, &budget));
        let is_accepted = |queue: &CallQueue| {
            queue.try_enqueue(sample_call_body(), 60 << 10, deadline_after_ms(60_000)).is_some()
        };
        assert!(is_accepted(&first) && !is_accepted(&second));
        waiting.fail_all("is down");
        assert!(is_accepted(&second));
    }

    #[tokio::test]
    async fn small_call_overtakes_a_keyspace_that_has_filled_the_queue() {
        let (queue, mut waiting) = make_queue(Lane::Requests);
        let enqueue = |keyspace, bytes| {
            let merge = call::Body::Merge(v1::MergeCall { keyspace, ..Default::default() });
            queue.try_enqueue(merge, bytes, deadline_after_ms(60_000)).is_some()
        };
        while enqueue(1, 255 << 10) {}
        assert!(enqueue(2, 1024));
        waiting.wait_for_calls().await;
        assert_eq!(waiting.take().unwrap().bytes, 1024);
    }

    fn deadline_after_ms(ms: u64) -> Instant {
        clock::now() + Duration::from_millis(ms)
    }

    #[tokio::test]
    async fn full_request_lane_fails_immediately_and_full_bulk_lane_waits() {
        let too_much = 200 << 20;
        let (requests, _waiting) = make_queue(Lane::Requests);
        let first = requests.call(sample_call_body(), too_much, deadline_after_ms(60_000));
        tokio::pin!(first);
        assert!(
            timeout_at(deadline_after_ms(50), &mut first).await.is_err(),
            "the first call is still queued"
        );
        let second = requests.call(sample_call_body(), 0, deadline_after_ms(60_000));
        let second = timeout_at(deadline_after_ms(10_000), second).await.unwrap();
        assert!(matches!(second, Err(CallError::NotSent(_))));

        let (bulk, mut waiting) = make_queue(Lane::Bulk);
        let first = bulk.call(sample_call_body(), too_much, deadline_after_ms(60_000));
        tokio::pin!(first);
        assert!(timeout_at(deadline_after_ms(50), &mut first).await.is_err());
        let late = bulk.call(sample_call_body(), 0, deadline_after_ms(50)).await;
        assert!(
            matches!(late, Err(CallError::NotSent(_))),
            "the call fails only after its deadline"
        );
        let second = bulk.call(sample_call_body(), 0, deadline_after_ms(60_000));
        let carry = async {
            let sent = PendingCalls::new(Lane::Bulk, 1);
            for _ in 0..2 {
                waiting.wait_for_calls().await;
                while let Some(call) = waiting.take() {
                    let Call { id, .. } = sent.register(call).unwrap();
                    sent.complete(Answer {
                        id,
                        body: Some(answer::Body::Beat(BeatAnswer::default())),
                    });
                }
            }
        };
        let (first, second, ()) = tokio::join!(first, second, carry);
        assert!(first.is_ok() && second.is_ok());
    }

    #[tokio::test]
    async fn calls_from_client_threads_always_wake_the_link() {
        let clients = threads::ClientThreads::start().unwrap();
        let (queue, mut waiting) = make_queue(Lane::Requests);
        let queue = Arc::new(queue);
        let ask = |queue: Arc<CallQueue>| async move {
            for _ in 0..200 {
                queue.call(sample_call_body(), 0, deadline_after_ms(30_000)).await.unwrap();
            }
        };
        let callers = (0..8).map(|_| clients.handle().spawn(ask(Arc::clone(&queue))));
        tokio::spawn(async move {
            let sent = PendingCalls::new(Lane::Requests, 1);
            loop {
                waiting.wait_for_calls().await;
                let Call { id, .. } = sent.register(waiting.take().unwrap()).unwrap();
                sent.complete(Answer { id, body: Some(answer::Body::Beat(BeatAnswer::default())) });
            }
        });
        futures_util::future::try_join_all(callers).await.unwrap();
    }

    #[tokio::test]
    async fn timed_out_call_is_reported_once() {
        let (queue, mut waiting) = make_queue(Lane::Bulk);
        let sent = PendingCalls::new(Lane::Bulk, 1);
        let before = clock::now();
        let carry = async {
            waiting.wait_for_calls().await;
            waiting.take().into_iter().for_each(|call| drop(sent.register(call)));
            assert!(sent.prune().oldest.is_some());
            std::future::pending::<()>().await
        };
        tokio::select! {
            lost = queue.call(sample_call_body(), 0, deadline_after_ms(50)) => {
                assert!(matches!(lost, Err(CallError::Lost(_))));
            }
            () = carry => {}
        }
        let summary = sent.prune();
        assert!(summary.oldest.is_none() && summary.expired.is_some_and(|since| since >= before));
        assert_eq!(sent.prune(), PendingSummary::default());
    }
}
