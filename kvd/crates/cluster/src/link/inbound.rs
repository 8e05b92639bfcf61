//! The far end of a link that a peer made: takes its calls, and sends the answers in the batches they
//! happen to come in. What a call is about is for whoever implements [`Answers`].

use super::messages::{self, Receiving, Sending};
use crate::membership::{levels, witness};
use crate::node::wire::{is_same_start, start_from_wire};
use crate::node::{Cluster, Node};
use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::membership::start::Verdict;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::Stream;
use kvd_net::listener::session::LinkCaller;
use kvd_net::listener::slow::Part;
use kvd_runtime::clock;
use prost::Message;
use proto::v1::{Answer, Call, ErrorCode, LinkReply, LinkRequest, Stamp, answer};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Interval, MissedTickBehavior};

/// A peer that says nothing for so long, or twice that, is gone: on a link in use something is due every few seconds,
/// and one that was followed by another is needed for no longer.
const SILENT_AFTER: Duration = Duration::from_secs(20);

/// A greeting that began has to be over after so long.
const GREETING_MAX: Duration = Duration::from_secs(5);

/// Calls of one peer worked on at once. At the bound its stream is not read further, which flow control tells the
/// peer.
const CALLS_MAX: usize = 2048;

/// The same of its link for bulk.
const BULK_CALLS_MAX: usize = 256;

/// Writes of one peer coordinated here at once. One more is refused: were it to wait, two nodes
/// that forward to each other could wait for each other.
const COORDINATED_MAX: usize = 1024;

/// Answers in one message, at most.
const BATCH_ANSWERS_MAX: usize = 64;

/// A message is sent once it holds so many bytes.
const BATCH_BYTES: usize = 1024 * 1024;

/// Kibibytes of answers waiting to be sent to one peer, at most. At the bound its stream is not
/// read further.
const ANSWERS_KIB_MAX: usize = 64 * 1024;

/// The same of its link for bulk.
const BULK_ANSWERS_KIB_MAX: usize = 16 * 1024;

/// Who answers the calls of peers.
pub trait Answers: Send + Sync + 'static {
    /// Answers the calls of a message by [`FarEnd::answer`] on the spot, or [`FarEnd::later`] if that takes its
    /// time.
    fn take(
        &self,
        link: &FarEnd,
        cluster: &Cluster,
        stamp: &Stamp,
        calls: Vec<Call>,
    ) -> impl Future<Output = ()> + Send;
}

/// Serves a link that a peer makes without gRPC.
pub async fn greet(
    node: Arc<Node>,
    answers_it: Arc<impl Answers>,
    LinkCaller { stream, heard, session }: LinkCaller<Stream>,
) {
    let (mut reader, mut writer) = messages::split(Box::new(stream), &heard);
    if !matches!(tokio::time::timeout(GREETING_MAX, reader.greeted()).await, Ok(Ok(true))) {
        return;
    }
    let may_link = match session.may_be_node() {
        true => node.cluster().map(drop),
        false => Err(errors::no_node(&session.who())),
    };
    if let Err(refused) = may_link {
        return Sending::<LinkReply>::Plain(writer).refuse(&refused).await;
    }
    session.carries_link();
    if writer.greet().await.is_ok() {
        serve(node, answers_it, Receiving::Plain(reader), Sending::Plain(writer)).await;
    }
}

/// Serves one of a peer's links until it leaves, or turns out to be no member. Each has bounds of its
/// own: whatever one brings, the other is read on.
pub async fn serve(
    node: Arc<Node>,
    answers_it: Arc<impl Answers>,
    calls: Receiving<LinkRequest>,
    mut replies: Sending<LinkReply>,
) {
    let mut calls = Calls::new(calls);
    let Some(first) = calls.next().await else { return };
    let from = first.stamp.as_ref().and_then(|stamp| Uid::from_slice(&stamp.uid)).unwrap_or(Uid(0));
    let (calls_max, answers_kib) = match first.bulk {
        false => (CALLS_MAX, ANSWERS_KIB_MAX),
        true => (BULK_CALLS_MAX, BULK_ANSWERS_KIB_MAX),
    };
    let (answers, waiting) = mpsc::channel(calls_max);
    let link = FarEnd {
        node: Arc::clone(&node),
        from,
        is_bulk: first.bulk,
        answers,
        calls_max,
        calls_room: Arc::new(Semaphore::new(calls_max)),
        answers_kib,
        answers_room: Arc::new(Semaphore::new(answers_kib)),
        coordinating: Arc::new(Semaphore::new(COORDINATED_MAX)),
    };
    match link.hear(&first).await {
        Err(stranger) => return send_away(stranger, &mut replies).await,
        Ok(verdict @ (Verdict::Forgotten(_) | Verdict::ForgottenData)) => {
            let Ok(cluster) = node.cluster() else { return };
            let mut stamp = node.stamp(&cluster, from);
            match verdict {
                Verdict::Forgotten(count) => stamp.forgot_starts = count,
                _ => stamp.forgot_data = true,
            }
            let reply = LinkReply { stamp: Some(stamp), answers: Vec::new() };
            replies.send(reply).await;
            return;
        }
        Ok(Verdict::Newer | Verdict::Known) => {}
    }
    let stranger = tokio::select! {
        stranger = link.take_calls(&*answers_it, first, calls) => stranger,
        () = send_answers(&node, from, waiting, &mut replies) => None,
    };
    if let Some(stranger) = stranger {
        send_away(stranger, &mut replies).await;
    }
}

/// The messages of a peer, as long as it is there.
struct Calls {
    messages: Receiving<LinkRequest>,
    look: Interval,
}

impl Calls {
    fn new(messages: Receiving<LinkRequest>) -> Self {
        let mut look = tokio::time::interval(SILENT_AFTER);
        // While its calls are worked on nobody listens to it.
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { messages, look }
    }

    /// The next; `None`: the peer is gone.
    async fn next(&mut self) -> Option<LinkRequest> {
        if let Receiving::Grpc(_) = self.messages {
            return self.messages.next().await.ok()?; // HTTP/2 asks whether it is there
        }
        let mut looks = 0;
        while looks < 2 {
            tokio::select! {
                biased;
                message = self.messages.next() => return message.ok()?,
                _ = self.look.tick() => looks += 1,
            }
        }
        None
    }
}

async fn send_away(stranger: Failure, replies: &mut Sending<LinkReply>) {
    tracing::warn!(
        why = stranger.why,
        "a link is refused: the sender cannot take part in this cluster"
    );
    let _ = tokio::time::timeout(SILENT_AFTER, replies.refuse(&stranger)).await; // it may be gone
}

/// An answer and the room it takes until it is sent.
type Waiting = (Answer, OwnedSemaphorePermit);

/// Sends answers in the batches they happen to come in.
async fn send_answers(
    node: &Node,
    from: Uid,
    mut waiting: mpsc::Receiver<Waiting>,
    replies: &mut Sending<LinkReply>,
) {
    let mut ready = Vec::with_capacity(BATCH_ANSWERS_MAX);
    while waiting.recv_many(&mut ready, BATCH_ANSWERS_MAX).await > 0 {
        // What is just being answered goes with it: a message costs more than an answer.
        tokio::task::yield_now().await;
        while ready.len() < BATCH_ANSWERS_MAX
            && let Ok(answer) = waiting.try_recv()
        {
            ready.push(answer);
        }
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let mut rest = ready.drain(..).peekable();
        while let Some((answer, _room)) = rest.next() {
            bytes += answer.encoded_len();
            batch.push(answer);
            if bytes < BATCH_BYTES && rest.peek().is_some() {
                continue;
            }
            bytes = 0;
            let Ok(cluster) = node.cluster() else { return };
            let stamp = Some(node.stamp(&cluster, from));
            let reply = LinkReply { stamp, answers: std::mem::take(&mut batch) };
            // One that takes nothing is gone, too.
            let sent = tokio::time::timeout(SILENT_AFTER, replies.send(reply)).await;
            if sent != Ok(true) {
                return;
            }
        }
    }
}

/// One link of a peer.
pub struct FarEnd {
    /// This node.
    pub node: Arc<Node>,
    /// Who made it.
    pub from: Uid,
    /// It is for what is done in the background.
    pub is_bulk: bool,
    /// Room for writes that this node coordinates for the peer.
    pub coordinating: Arc<Semaphore>,
    answers: mpsc::Sender<Waiting>,
    calls_max: usize,
    calls_room: Arc<Semaphore>,
    answers_kib: usize,
    answers_room: Arc<Semaphore>,
}

impl FarEnd {
    /// Judges the start of the peer that its first message tells.
    async fn hear(&self, first: &LinkRequest) -> Result<Verdict, Failure> {
        let cluster = self.node.cluster()?;
        let stamp = first.stamp.clone().unwrap_or_default();
        check_stamp(&self.node, &cluster, self.from, &stamp)?;
        levels::check_message(&self.node, self.from, &stamp).await?;
        let told = start_from_wire(stamp.start.as_ref());
        let told = told.ok_or_else(|| errors::stranger("the message does not tell its start"))?;
        let peer = cluster.peers.get(&self.from);
        let peer = peer.ok_or_else(|| errors::stranger("the sender is not a member"))?;
        match self.is_bulk {
            false => witness::hear(&self.node, &cluster, peer, told).await,
            true if witness::knows(peer, told) => Ok(Verdict::Known),
            true => Err(errors::stranger("a link for bulk comes after the one for requests")),
        }
    }

    /// Returns when the peer leaves or starts anew; with the reason, if it is sent away.
    async fn take_calls(
        &self,
        answers: &impl Answers,
        first: LinkRequest,
        mut calls: Calls,
    ) -> Option<Failure> {
        let start = first.stamp.as_ref().and_then(|stamp| stamp.start.clone());
        let mut next = Some(first);
        // The second link says nothing that the first has not.
        if !self.is_bulk
            && let Some(peer) = self.node.cluster().ok()?.peers.get(&self.from)
        {
            peer.is_back();
        }
        while let Some(request) = next {
            let cluster = self.node.cluster().ok()?;
            let stamp = request.stamp.unwrap_or_default();
            if let Err(stranger) = check_stamp(&self.node, &cluster, self.from, &stamp) {
                return Some(stranger);
            }
            if let Err(refused) = levels::check_message(&self.node, self.from, &stamp).await {
                return Some(refused);
            }
            if !is_same_start(stamp.start.as_ref(), start.as_ref()) {
                return None; // it has begun another incarnation, and makes another link
            }
            answers.take(self, &cluster, &stamp, request.calls).await;
            next = calls.next().await;
        }
        None
    }

    /// Sends the answer to a call.
    pub async fn answer(&self, id: u64, outcome: Result<answer::Body, Failure>) {
        let (answers, room) = (&self.answers, &self.answers_room);
        send_answer(answers, (room, self.answers_kib), id, outcome).await;
    }

    /// Works in a task of its own, as long as the caller waits for it.
    pub async fn later(
        &self,
        id: u64,
        patience: Duration,
        work: impl Future<Output = Result<answer::Body, Failure>> + Send + 'static,
    ) {
        self.later_all(1, patience, None, async move { vec![(id, work.await)] }).await;
    }

    /// The same where it is for a client's request: the log tells of it if it is slow.
    pub async fn later_part(
        &self,
        id: u64,
        patience: Duration,
        part: Option<Part>,
        work: impl Future<Output = Result<answer::Body, Failure>> + Send + 'static,
    ) {
        self.later_all(1, patience, part, async move { vec![(id, work.await)] }).await;
    }

    /// The same for several calls, each of which has its answer in the end.
    pub async fn later_all(
        &self,
        calls: usize,
        patience: Duration,
        part: Option<Part>,
        work: impl Future<Output = Vec<(u64, Result<answer::Body, Failure>)>> + Send + 'static,
    ) {
        let places = calls.min(self.calls_max) as u32;
        let Ok(places) = Arc::clone(&self.calls_room).acquire_many_owned(places).await else {
            return;
        };
        let (answers, room) = (self.answers.clone(), Arc::clone(&self.answers_room));
        let room_kib = self.answers_kib;
        let part = part.map(|part| (part, Arc::clone(&self.node), self.from));
        self.node.spawn(async move {
            let began = clock::now();
            let outcomes = tokio::time::timeout_at((began + patience).into(), work).await.ok();
            if let Some((part, node, from)) = part {
                let failed = |all: &Vec<(u64, Result<_, Failure>)>| {
                    let mut failures = all.iter().filter_map(|(_, outcome)| outcome.as_ref().err());
                    failures.next().map_or(Ok(()), |failure| Err(failure.code()))
                };
                part_ended(&node, from, &part, began, outcomes.as_ref().map(failed));
            }
            for (id, outcome) in outcomes.unwrap_or_default() {
                send_answer(&answers, (&room, room_kib), id, outcome).await;
            }
            drop(places);
        });
    }
}

/// The log tells of what this node did for a request that another was asked, if it was slow.
pub fn part_ended(
    node: &Node,
    from: Uid,
    part: &Part,
    began: Instant,
    outcome: Option<Result<(), ErrorCode>>,
) {
    node.intake.slow.part_ended(part, began, outcome, || {
        let name = |cluster: Arc<Cluster>| {
            Some(cluster.layout.keyspace_by_id(KeyspaceId(part.keyspace))?.name.clone())
        };
        (node.name_of(from), node.cluster().ok().and_then(name).unwrap_or_default())
    });
}

async fn send_answer(
    answers: &mpsc::Sender<Waiting>,
    (room, room_kib): (&Arc<Semaphore>, usize),
    id: u64,
    outcome: Result<answer::Body, Failure>,
) {
    let body = Some(outcome.unwrap_or_else(answer::Body::Refused));
    let answer = Answer { id, body };
    let kib = (answer.encoded_len() / 1024 + 1).min(room_kib) as u32;
    let Ok(room) = Arc::clone(room).acquire_many_owned(kib).await else { return };
    let _ = answers.send((answer, room)).await; // the link may be gone
}

/// Whether this message comes from the member it says, and is meant for this node.
fn check_stamp(node: &Node, cluster: &Cluster, from: Uid, stamp: &Stamp) -> Result<(), Failure> {
    match stamp {
        _ if stamp.cluster_id[..] != cluster.id.to_bytes() => {
            Err(errors::stranger("the message is from another cluster"))
        }
        _ if stamp.to_uid[..] != node.uid.to_bytes() => {
            Err(errors::stranger(format!("the message is for another node; this is {}", node.uid)))
        }
        _ if !cluster.peers.contains_key(&from) && cluster.layout.removed().contains_key(&from) => {
            Err(errors::removed(&cluster.name_of(from)))
        }
        _ if stamp.uid[..] != from.to_bytes() || !cluster.peers.contains_key(&from) => {
            Err(errors::stranger("the sender is not a member of this cluster"))
        }
        _ => Ok(()),
    }
}
