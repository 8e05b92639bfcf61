//! The inbound side of a peer connection. It receives the peer's calls, passes them to a
//! [`CallHandler`], and sends the responses, batching those that are ready at the same time.

use super::messages::{self, FrameReader, FrameWriter};
use crate::membership::{claims, levels, unknown_layouts, witness};
use crate::node::lane::SCHEDULED_MAX;
use crate::node::wire::{is_same_start, start_from_wire};
use crate::node::{Cluster, Node, fence};
use futures_util::future::{BoxFuture, FutureExt};
use kvd_core::admission::fair_queue::{FairQueue, FlowId};
use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::membership::start::StartCheck;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::Stream;
use kvd_net::listener::session::InboundLink;
use kvd_net::listener::slow::PeerCallSummary;
use kvd_runtime::{clock, threads};
use prost::Message;
use proto::v1::{Answer, Call, ErrorCode, LinkReply, LinkRequest, Stamp, answer, call};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;
use tokio::time::{Interval, MissedTickBehavior};

/// Tick interval of the idle timer for inbound links. A link is closed after two consecutive ticks
/// without a message, so the effective timeout is one to two intervals.
///
/// Healthy links do not time out: an active link carries a message every few seconds, and a
/// replaced link finishes draining within one interval.
const SILENT_AFTER: Duration = Duration::from_secs(20);

/// Timeout for receiving the remainder of a peer's handshake message on a new link.
const GREETING_MAX: Duration = Duration::from_secs(5);

/// Maximum concurrent calls from one peer. At the limit, the node stops reading the stream, and
/// flow control applies backpressure to the peer.
const CALLS_MAX: usize = 2048;

/// Maximum number of concurrent calls on a peer's bulk link (the connection for background work).
const BULK_CALLS_MAX: usize = 256;

/// Maximum number of concurrent writes that this node coordinates on behalf of one peer. Excess
/// writes are rejected rather than queued, because queuing could deadlock two nodes that forward
/// writes to each other.
const COORDINATED_MAX: usize = 1024;

/// Maximum number of responses in one message.
const BATCH_RESPONSES_MAX: usize = 64;

/// Size threshold, in bytes, at which a batch of responses is sent without adding more.
const BATCH_BYTES: usize = 256 * 1024;

/// Maximum total size, in KiB, of the responses queued for one peer. When the limit is reached, the
/// node stops reading new calls from that peer.
const RESPONSES_KIB_MAX: usize = 64 * 1024;

/// Maximum total size, in KiB, of the responses queued on a peer's bulk link (the connection for
/// background work).
const BULK_RESPONSES_KIB_MAX: usize = 16 * 1024;

/// A handler for calls from peers.
pub trait CallHandler: Send + Sync + 'static {
    /// Handles the calls in one message. Fast calls are answered inline with
    /// [`InboundConnection::respond`], and slow calls run in a task started with
    /// [`InboundConnection::spawn_call`].
    fn handle_calls(
        &self,
        link: &InboundConnection,
        cluster: &Cluster,
        stamp: &Stamp,
        calls: Vec<Call>,
    ) -> impl Future<Output = ()> + Send;
}

/// Performs the handshake on an inbound peer link, then serves the link.
pub async fn serve(
    node: Arc<Node>,
    handler: Arc<impl CallHandler>,
    InboundLink { stream, initial_bytes, session }: InboundLink<Stream>,
) {
    let (mut reader, mut writer) = messages::split_stream(Box::new(stream), &initial_bytes);
    if !matches!(tokio::time::timeout(GREETING_MAX, reader.read_greeting()).await, Ok(Ok(true))) {
        return;
    }
    let may_link = match session.may_be_node() {
        true => node.cluster().map(drop),
        false => Err(errors::node_certificate_required(&session.describe())),
    };
    if let Err(rejection) = may_link {
        return writer.reject(&rejection).await;
    }
    session.mark_as_link();
    if writer.send_greeting().await.is_ok() {
        serve_calls(node, handler, reader, writer).await;
    }
}

/// Serves one peer link until the peer disconnects or is rejected as a non-member. The request link
/// and the bulk link have separate limits, so load on one never blocks the other.
async fn serve_calls(
    node: Arc<Node>,
    handler: Arc<impl CallHandler>,
    calls: FrameReader,
    mut replies: FrameWriter,
) {
    let mut calls = IncomingMessages::new(calls);
    let Some(first) = calls.next().await.map(Box::new) else { return };
    let from = first.stamp.as_ref().and_then(|stamp| Uid::from_slice(&stamp.uid)).unwrap_or(Uid(0));
    let (calls_max, answers_kib) = match first.bulk {
        false => (threads::scale_limit(CALLS_MAX), RESPONSES_KIB_MAX),
        true => (BULK_CALLS_MAX, BULK_RESPONSES_KIB_MAX),
    };
    let (answers, waiting) = mpsc::channel(calls_max);
    let link = InboundConnection {
        node: Arc::clone(&node),
        from,
        is_bulk: first.bulk,
        responses: Arc::new(ResponseQueue {
            answers,
            link_kib_max: answers_kib,
            link_kib: Arc::new(Semaphore::new(answers_kib)),
            node_kib: Arc::clone(&node.links.response_kib),
        }),
        calls_max,
        call_permits: Arc::new(Semaphore::new(calls_max)),
        coordinating: Arc::new(Semaphore::new(threads::scale_limit(COORDINATED_MAX))),
        helper_permits: Arc::new(Semaphore::new(threads::peer_worker_count() - 1)),
    };
    match link.check_first_message(&first).await {
        Err(rejection) => return reject_peer(rejection, &mut replies).await,
        Ok(verdict @ (StartCheck::RolledBack(_) | StartCheck::LostWrites)) => {
            let Ok(cluster) = node.cluster() else { return };
            let mut stamp = node.build_stamp(&cluster, from);
            match verdict {
                StartCheck::RolledBack(count) => stamp.forgot_starts = count,
                _ => stamp.forgot_data = true,
            }
            let reply = LinkReply { stamp: Some(stamp), answers: Vec::new() };
            replies.send(reply).await;
            return;
        }
        Ok(StartCheck::Newer | StartCheck::Known) => {}
    }
    let rejection = tokio::select! {
        rejection = link.receive_calls(&*handler, first, &mut calls) => rejection,
        () = send_responses(&node, from, waiting, &mut replies) => None,
    };
    if let Some(rejection) = rejection {
        reject_peer(rejection, &mut replies).await;
    }
}

/// The stream of messages from a peer, with an idle timeout.
struct IncomingMessages {
    messages: FrameReader,
    idle_timer: Interval,
}

impl IncomingMessages {
    fn new(messages: FrameReader) -> Self {
        let mut idle_timer = tokio::time::interval(SILENT_AFTER);
        // The stream is not read while calls are being handled, so missed ticks must not count as
        // silence.
        idle_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { messages, idle_timer }
    }

    /// Returns the next message, or `None` if the peer has disconnected or timed out.
    async fn next(&mut self) -> Option<LinkRequest> {
        let mut ticks = 0;
        while ticks < 2 {
            tokio::select! {
                biased;
                message = self.messages.receive() => return message.ok()?,
                _ = self.idle_timer.tick() => ticks += 1,
            }
        }
        None
    }
}

/// Returns the collection horizon in a message's heartbeat.
fn find_collection_horizon_ms(message: &LinkRequest) -> Option<u64> {
    message.calls.iter().find_map(|call| match &call.body {
        Some(call::Body::Beat(beat)) => beat.stats.as_ref()?.collection_horizon_ms,
        _ => None,
    })
}

async fn reject_peer(rejection: Failure, replies: &mut FrameWriter) {
    tracing::warn!(why = rejection.why, "rejected peer connection: peer validation failed");
    let _ = tokio::time::timeout(SILENT_AFTER, replies.reject(&rejection)).await; // the peer may have disconnected
}

/// A queued response and its shares of the link's and the node's memory budgets. It is boxed because
/// even an empty channel allocates space for 32 entries.
struct QueuedResponse {
    answer: Box<Answer>,
    bytes: usize,
    _memory: (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>),
}

/// Sends queued responses, batching those that are ready at the same time. Small responses do not wait
/// for a backlog of large ones.
async fn send_responses(
    node: &Node,
    from: Uid,
    mut waiting: mpsc::Receiver<QueuedResponse>,
    replies: &mut FrameWriter,
) {
    let mut ready = FairQueue::default();
    loop {
        let mut first = None;
        if ready.is_empty() {
            let Some(response) = waiting.recv().await else { return };
            first = Some(response);
            // Yield so that responses that are almost ready join this batch, because a message costs
            // more than a response.
            tokio::task::yield_now().await;
        }
        while ready.len() < SCHEDULED_MAX
            && let Some(response) = first.take().or_else(|| waiting.try_recv().ok())
        {
            ready.push(FlowId::default().for_size(response.bytes), response.bytes, response);
        }
        let (mut answers, mut bytes) =
            (Vec::with_capacity(ready.len().min(BATCH_RESPONSES_MAX)), 0);
        while bytes < BATCH_BYTES
            && answers.len() < BATCH_RESPONSES_MAX
            && let Some(response) = ready.pop()
        {
            bytes += response.bytes;
            answers.push(*response.answer);
        }
        let stamp = node.cluster().map(|cluster| node.build_stamp(&cluster, from));
        let Ok(stamp) = stamp else { return };
        // A peer that stops reading is also considered gone.
        let reply = replies.send(LinkReply { stamp: Some(stamp), answers });
        if tokio::time::timeout(SILENT_AFTER, reply).await != Ok(true) {
            return;
        }
    }
}

/// The inbound side of one peer link.
#[derive(Clone)]
pub struct InboundConnection {
    /// The local node.
    pub node: Arc<Node>,
    /// The peer that opened the link.
    pub from: Uid,
    /// Whether this is the bulk link, which carries background work.
    pub is_bulk: bool,
    /// Permits for the writes that this node coordinates on behalf of the peer.
    pub coordinating: Arc<Semaphore>,
    responses: Arc<ResponseQueue>,
    calls_max: usize,
    call_permits: Arc<Semaphore>,
    /// Permits for the tasks that take over calls from the link's own task.
    helper_permits: Arc<Semaphore>,
}

impl InboundConnection {
    /// Validates the first message on a link. Also compares the startup record in the message with
    /// the last one known for that peer, to detect whether the peer was restored to an older state
    /// or lost writes.
    async fn check_first_message(&self, first: &LinkRequest) -> Result<StartCheck, Failure> {
        let cluster = self.node.cluster()?;
        let stamp = first.stamp.clone().unwrap_or_default();
        validate_stamp(&self.node, &cluster, self.from, &stamp)?;
        let reported = start_from_wire(stamp.start.as_ref());
        let reported = reported.ok_or_else(|| {
            errors::sender_not_a_member(
                "the message does not include the sender's start count and incarnation",
            )
        })?;
        let peer = cluster.peers.get(&self.from);
        let peer = peer.ok_or_else(|| errors::sender_not_a_member("the sender is not a member"))?;
        if !self.is_bulk {
            // This comes first, because a copy must not raise the protocol level either.
            claims::check_claim(&self.node, &cluster, peer, first, reported).await?;
        }
        levels::check_message_levels(&self.node, self.from, &stamp).await?;
        match self.is_bulk {
            false => {
                *peer.announced_horizon_ms.lock() = find_collection_horizon_ms(first);
                witness::wait_for_check_in(&self.node, self.from).await;
                witness::check_peer_start(&self.node, &cluster, peer, reported).await
            }
            true if witness::is_known_start(peer, reported) => Ok(StartCheck::Known),
            true => Err(errors::sender_not_a_member(
                "the bulk link was opened before the request link was established",
            )),
        }
    }

    /// Handles incoming calls until the peer disconnects or restarts. Returns an error if a message
    /// from the peer fails validation.
    async fn receive_calls(
        &self,
        handler: &impl CallHandler,
        first: Box<LinkRequest>,
        calls: &mut IncomingMessages,
    ) -> Option<Failure> {
        let start = first.stamp.as_ref().and_then(|stamp| stamp.start.clone());
        let announced = start_from_wire(start.as_ref())?;
        let mut next = Some(*first);
        // A bulk link follows a request link, which has already shown that the peer is reachable.
        if !self.is_bulk
            && let Some(peer) = self.node.cluster().ok()?.peers.get(&self.from)
        {
            peer.notify_reachable();
            self.node.rejoin.record_inbound_link(self.from);
        }
        while let Some(mut request) = next {
            let cluster = self.node.cluster().ok()?;
            let stamp = request.stamp.unwrap_or_default();
            if let Err(rejection) = validate_stamp(&self.node, &cluster, self.from, &stamp) {
                return Some(rejection);
            }
            if let Err(refused) = levels::check_message_levels(&self.node, self.from, &stamp).await
            {
                return Some(refused);
            }
            if !is_same_start(stamp.start.as_ref(), start.as_ref()) {
                return None; // the peer has a new incarnation and will open a new link
            }
            let peer = cluster.peers.get(&self.from)?;
            if !witness::is_known_start(peer, announced) {
                return None; // another process has been accepted as this member
            }
            peer.record_wal_position(&stamp, stamp.log_position);
            let recorded =
                unknown_layouts::record(&self.node, &cluster, self.from, &stamp, &request.calls);
            if let Err(failure) = recorded.await {
                return Some(failure);
            }
            if !self.node.fence().is_open() {
                Box::pin(self.reject_fenced_calls(&mut request.calls)).await;
            }
            handler.handle_calls(self, &cluster, &stamp, request.calls).await;
            drop(cluster); // an idle link must not keep an old history in memory
            next = calls.next().await;
        }
        None
    }

    /// Rejects the calls that the fence does not admit, and removes them from `calls`.
    async fn reject_fenced_calls(&self, calls: &mut Vec<Call>) {
        for call in std::mem::take(calls) {
            if call.body.as_ref().is_some_and(fence::exposes_receiver)
                && let Err(rejection) = self.node.fence().admit_call().await
            {
                self.respond(call.id, Err(rejection)).await;
            } else {
                calls.push(call);
            }
        }
    }

    /// Sends the response to a call.
    pub async fn respond(&self, id: u64, outcome: Result<answer::Body, Failure>) {
        self.responses.push(id, outcome).await;
    }

    /// Reserves a further task for handling fast calls, so that one busy link can use several cores.
    /// Returns `None` if the link already has a task for each worker thread.
    pub fn try_reserve_helper(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.helper_permits).try_acquire_owned().ok()
    }

    /// Runs a call in its own task and sends its response. The work is cancelled after `timeout`. A call
    /// that is part of a client request has a `summary`, with which it is logged if it is slow.
    pub fn spawn_call(
        &self,
        id: u64,
        timeout: Duration,
        summary: Option<PeerCallSummary>,
        work: impl Future<Output = Result<answer::Body, Failure>> + Send + 'static,
    ) -> impl Future<Output = ()> {
        // Boxing `work` first keeps it out of the dispatcher's future, which is allocated for every call.
        self.spawn_calls(1, timeout, summary, work.map(move |outcome| vec![(id, outcome)]).boxed())
    }

    /// Handles several calls from a peer in a single task and sends a separate response for each.
    /// Slow calls are logged, as in [`Self::spawn_call`].
    pub async fn spawn_calls(
        &self,
        calls: usize,
        timeout: Duration,
        summary: Option<PeerCallSummary>,
        work: BoxFuture<'static, Vec<(u64, Result<answer::Body, Failure>)>>,
    ) {
        let permits = calls.min(self.calls_max) as u32;
        let Ok(permits) = Arc::clone(&self.call_permits).acquire_many_owned(permits).await else {
            return;
        };
        let responses = Arc::clone(&self.responses);
        let summary = summary.map(|summary| (summary, Arc::clone(&self.node), self.from));
        self.node.spawn(async move {
            let began = clock::now();
            let outcomes = tokio::time::timeout_at(began + timeout, work).await.ok();
            if let Some((summary, node, from)) = summary {
                let failed = |all: &Vec<(u64, Result<_, Failure>)>| {
                    let mut failures = all.iter().filter_map(|(_, outcome)| outcome.as_ref().err());
                    failures.next().map_or(Ok(()), |failure| Err(failure.code()))
                };
                record_peer_call(&node, from, &summary, began, outcomes.as_ref().map(failed));
            }
            for (id, outcome) in outcomes.unwrap_or_default() {
                responses.push(id, outcome).await;
            }
            drop(permits);
        });
    }
}

/// Records the completion of a peer's call, and logs the call if it was slow.
pub fn record_peer_call(
    node: &Node,
    from: Uid,
    summary: &PeerCallSummary,
    began: Instant,
    outcome: Option<Result<(), ErrorCode>>,
) {
    node.admission.slow.record_peer_call(summary, began, outcome, || {
        let name = |cluster: Arc<Cluster>| {
            Some(cluster.layout.keyspace_by_id(KeyspaceId(summary.keyspace))?.name.clone())
        };
        (node.name_of(from), node.cluster().ok().and_then(name).unwrap_or_default())
    });
}

/// The sending end of a link's response queue.
struct ResponseQueue {
    answers: mpsc::Sender<QueuedResponse>,
    link_kib_max: usize,
    link_kib: Arc<Semaphore>,
    node_kib: Arc<Semaphore>,
}

impl ResponseQueue {
    async fn push(&self, id: u64, outcome: Result<answer::Body, Failure>) {
        let body = Some(outcome.unwrap_or_else(answer::Body::Refused));
        let answer = Box::new(Answer { id, body });
        let bytes = answer.encoded_len();
        let kib = (bytes / 1024 + 1).min(self.link_kib_max) as u32;
        let Ok(on_link) = Arc::clone(&self.link_kib).acquire_many_owned(kib).await else { return };
        // Small responses are exempt, so that stalled peers cannot delay the heartbeats of others.
        let on_node = match kib > 1 {
            true => Arc::clone(&self.node_kib).acquire_many_owned(kib).await.ok(),
            false => None,
        };
        let response = QueuedResponse { answer, bytes, _memory: (on_link, on_node) };
        let _ = self.answers.send(response).await; // the link may have closed
    }
}

/// Checks that a message was sent by the cluster member `from` and is addressed to this node.
fn validate_stamp(node: &Node, cluster: &Cluster, from: Uid, stamp: &Stamp) -> Result<(), Failure> {
    match stamp {
        _ if stamp.cluster_id[..] != cluster.id.to_bytes() => {
            Err(errors::sender_not_a_member("the message is from another cluster"))
        }
        _ if stamp.to_uid[..] != node.uid.to_bytes() => Err(errors::sender_not_a_member(format!(
            "node ID mismatch: the message is for another node; this node's ID is {}",
            node.uid
        ))),
        _ if let Err(conflict) = cluster.check_same_branch(stamp) => Err(conflict),
        _ if !cluster.peers.contains_key(&from) && cluster.layout.removed().contains_key(&from) => {
            Err(errors::node_removed(&cluster.name_of(from)))
        }
        _ if stamp.uid[..] != from.to_bytes() || !cluster.peers.contains_key(&from) => {
            Err(errors::sender_not_a_member("its node ID is not in any active layout"))
        }
        _ => Ok(()),
    }
}
