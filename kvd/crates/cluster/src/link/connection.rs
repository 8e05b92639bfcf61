//! The outbound side of a peer connection. Calls are batched opportunistically, and responses are
//! matched to calls by ID.
//!
//! Each peer has two connections: a request link for client requests and heartbeats, and a bulk
//! link for background work. Only the request link is used to decide whether the peer is
//! responsive.

use super::messages::{self, FrameError, FrameReader, FrameWriter};
use crate::membership::{claims, forming, levels, witness};
use crate::node::lane::{BATCH_CALLS_MAX, CallReceiver, Lane, PendingCalls, PendingSummary};
use crate::node::peer::Peer;
use crate::node::peer::links::BACKGROUND_IDLE_TIMEOUT;
use crate::node::wire::start_from_wire;
use crate::node::{Node, clock_monitor, data_loss};
use crate::observed::vary_limit;
use kvd_core::membership::data_loss::{Evidence, Report};
use kvd_core::membership::overlay::SMALL_CLUSTER_HEARTBEAT;
use kvd_core::membership::peer_clock::PeerClock;
use kvd_core::membership::sickness;
use kvd_core::membership::start::StartCheck;
use kvd_net::errors::Failure;
use kvd_runtime::sync::Mutex;
use kvd_runtime::{backoff, clock};
use prost::Message;
use proto::client::root_cause;
use proto::dial::Dial;
use proto::v1::{Answer, Call, ErrorCause, ErrorCode, LinkReply, LinkRequest, Stamp, answer, call};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::Status;

/// Size, in bytes, at which a batch of calls is considered full and is sent. Limiting the batch
/// size bounds the number of calls that one large value can delay.
const BATCH_BYTES: usize = 256 * 1024;

/// The connection timeout for a peer in the same region. Failed attempts are retried with
/// exponential backoff.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The connection timeout for a peer in another region. A TLS link takes four round trips to open.
const REMOTE_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The minimum values of [`SILENT_AFTER`], [`SUSPECT_AFTER`] and [`PROBE_AFTER`], in round trips.
const ROUND_TRIPS_MIN: [u32; 3] = [15, 5, 2];

/// Interval between checks of a link while it has outstanding calls or an unanswered heartbeat.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Time without any message from the peer after which a heartbeat is sent immediately. Applies only
/// while calls are in flight.
const PROBE_AFTER: Duration = Duration::from_millis(200);

/// Time without any message from the peer after which the peer is marked unusable. The peer becomes
/// usable again when it responds.
///
/// The peer is marked only if a heartbeat has been unanswered, or a send has been blocked, for the
/// same length of time. Other unanswered calls are ignored, because a healthy peer may be waiting
/// for a slow fsync.
const SUSPECT_AFTER: Duration = Duration::from_millis(500);

/// Time without any message from the peer after which a link is considered broken. A large cluster
/// sends heartbeats less often, so its request links get correspondingly more time. A bulk link has
/// no heartbeats, so it is considered broken only if a call has also timed out.
const SILENT_AFTER: Duration = Duration::from_secs(3);

/// Time to keep reading from the connection after a send fails, in order to receive any error
/// message that the peer sent before closing it.
const CLOSE_REASON_WAIT: Duration = Duration::from_millis(100);

/// Maximum idle time on a bulk link before an empty keepalive message is sent. A large cluster closes
/// the link instead, unless a call is in flight.
const BULK_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// Maximum time to wait for responses to the outstanding calls on a replaced connection.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The call ID used for all heartbeats. Only one heartbeat is in flight at a time, and no caller
/// waits for its response.
const HEARTBEAT_ID: u64 = 0;

/// An established connection to a peer.
pub(super) struct Connection {
    requests: FrameWriter,
    replies: FrameReader,
    /// The estimate of the peer's uptime that is inherited from a replaced connection.
    peer_clock: PeerClock,
}

/// Timestamps of recent activity on a connection, used to detect a silent peer.
struct LinkActivity {
    /// The time at which the last message was received from the peer. Initially, the time at which
    /// the connection was opened.
    last_received: Instant,
    ever_received: bool,
    /// The time at which the outstanding heartbeat was sent, or `None` if no heartbeat is awaiting
    /// a response.
    heartbeat_pending_since: Option<Instant>,
    last_heartbeat: Option<Instant>,
    heartbeats_in_flight: u32,
    /// The time at which the send that is currently in progress began.
    sending_since: Option<Instant>,
    /// The time at which the last message was sent.
    last_sent: Instant,
    /// The send time of the most recent call that timed out.
    last_timed_out: Option<Instant>,
    /// Whether the monitor is sleeping until the next heartbeat, and must be woken by a send.
    is_monitor_parked: bool,
    is_closed_as_idle: bool,
    peer_clock: PeerClock,
}

impl LinkActivity {
    fn new(now: Instant) -> Self {
        Self {
            last_received: now,
            ever_received: false,
            heartbeat_pending_since: None,
            last_heartbeat: None,
            heartbeats_in_flight: 0,
            sending_since: None,
            last_sent: now,
            last_timed_out: None,
            is_monitor_parked: false,
            is_closed_as_idle: false,
            peer_clock: PeerClock::default(),
        }
    }
}

/// The reason why a link stopped running: it either failed or was replaced.
pub(super) enum LinkOutcome {
    Closed(LinkClosure),
    /// The link was replaced by the given connection. Calls that were already sent still receive
    /// their responses on the old connection.
    Replaced(Box<Connection>),
}

/// The circumstances in which a link was closed.
pub(super) struct LinkClosure {
    pub(super) reason: String,
    pub(super) ever_responded: bool,
    /// Whether this node closed a bulk link because it had no calls.
    pub(super) is_idle: bool,
}

/// The state of one outbound connection over its lifetime.
pub(super) struct Link {
    node: Arc<Node>,
    peer: Arc<Peer>,
    lane: Lane,
    sent: PendingCalls,
    activity: Mutex<LinkActivity>,
    keepalive_due: Notify,
    wake_monitor: Notify,
}

impl Link {
    /// Creates the outbound link to `peer`. `lane` selects the request link or the bulk link.
    pub(super) fn new(node: &Arc<Node>, peer: &Arc<Peer>, lane: Lane) -> Self {
        Self {
            node: Arc::clone(node),
            peer: Arc::clone(peer),
            lane,
            sent: PendingCalls::new(lane, HEARTBEAT_ID + 1),
            activity: Mutex::new(LinkActivity::new(clock::now())),
            keepalive_due: Notify::new(),
            wake_monitor: Notify::new(),
        }
    }

    /// Runs the link's send, receive and monitoring loops until the link fails or is replaced.
    ///
    /// The three loops run concurrently so that a blocked send cannot stall the other two. If it
    /// stalled the receive loop, two nodes could deadlock, each waiting for the other to read. If
    /// it stalled the monitoring loop, a peer that has stopped reading would never be detected.
    pub(super) async fn drive(
        self,
        connection: Connection,
        call_queue: &mut CallReceiver,
    ) -> LinkOutcome {
        let Connection { mut requests, mut replies, peer_clock } = connection;
        self.activity.lock().peer_clock = peer_clock;
        let reason = tokio::select! {
            reason = self.run_read_loop(&mut replies) => reason,
            () = async {
                self.run_write_loop(&mut requests, call_queue).await;
                tokio::time::sleep(CLOSE_REASON_WAIT).await;
            } => "closed the connection".to_owned(),
            reason = self.run_monitor_loop() => reason,
            next = self.connect_replacement() => {
                let node = Arc::clone(&self.node);
                let peer_clock = self.activity.lock().peer_clock;
                node.spawn(self.drain(requests, replies));
                return LinkOutcome::Replaced(Box::new(Connection { peer_clock, ..next }));
            }
        };
        self.sent.fail_all(&reason);
        let activity = self.activity.lock();
        LinkOutcome::Closed(LinkClosure {
            reason,
            ever_responded: activity.ever_received,
            is_idle: activity.is_closed_as_idle,
        })
    }

    /// Opens a replacement connection when this one reaches its maximum age or the certificates are
    /// reloaded.
    async fn connect_replacement(&self) -> Connection {
        let security = &self.node.security;
        let reloaded = async {
            match security.tls.as_ref().map(|tls| tls.subscribe_to_reloads()) {
                Some(mut reloads) => reloads.changed().await.is_ok(),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = tokio::time::sleep(security.link_age) => {}
            true = reloaded => {}
        }
        loop {
            match Box::pin(connect(&self.node, &self.peer)).await {
                Ok(next) => return next,
                Err(error) => {
                    let reason = error.why;
                    tracing::debug!(
                        why = reason,
                        "failed to open a replacement connection to {}; retrying",
                        self.node.name_of(self.peer.uid)
                    );
                }
            }
            tokio::time::sleep(backoff::REPLACEMENT_LINK).await;
        }
    }

    /// Waits for the responses to in-flight calls on a connection that has been replaced. Keeps the
    /// `requests` stream open while waiting, because the peer would treat a closed stream as a
    /// disconnect.
    async fn drain(self, mut requests: FrameWriter, mut replies: FrameReader) {
        let answered = async {
            requests.flush_partial_message().await;
            let mut ticker = tokio::time::interval(CHECK_INTERVAL);
            while self.sent.prune().oldest.is_some() {
                ticker.tick().await;
            }
            "connection replaced".to_owned()
        };
        let reason = tokio::select! {
            reason = self.run_read_loop(&mut replies) => reason,
            reason = answered => reason,
            () = tokio::time::sleep(DRAIN_TIMEOUT) => "did not respond before the replaced connection was closed".to_owned(),
        };
        self.sent.fail_all(&reason);
        drop(requests);
    }

    async fn run_read_loop(&self, replies: &mut FrameReader) -> String {
        loop {
            match replies.receive::<LinkReply>().await {
                Ok(Some(reply)) => {
                    let stamp = reply.stamp.unwrap_or_default();
                    match validate_peer_stamp(&self.node, &self.peer, &stamp) {
                        Ok(()) => {}
                        Err(InvalidStamp::Split(failure)) => {
                            self.record_split();
                            return format!("{}: {}", failure.what, failure.why);
                        }
                        Err(InvalidStamp::Other(reason)) => return reason,
                    }
                    if let Err(error) =
                        levels::check_message_levels(&self.node, self.peer.uid, &stamp).await
                    {
                        return format!("{}: {}", error.what, error.why);
                    }
                    if self.lane == Lane::Requests
                        && let Err(reason) = self.handle_start_report(&stamp).await
                    {
                        return reason;
                    }
                    // Record the position first, because the responses can acknowledge writes.
                    self.peer.record_wal_position(&stamp, stamp.log_position);
                    let delay_ms;
                    {
                        let mut activity = self.activity.lock();
                        let mut first_sent = None;
                        if !activity.ever_received {
                            first_sent = activity.heartbeat_pending_since;
                            self.node.layouts.set_removed_by(self.peer.uid, false);
                            self.node.layouts.split_peers.lock().remove(&self.peer.uid);
                        }
                        (activity.last_received, activity.ever_received) = (clock::now(), true);
                        let now_ms = self.node.process.uptime_ms();
                        delay_ms =
                            activity.peer_clock.estimate(now_ms).saturating_sub(stamp.uptime_ms);
                        activity.peer_clock.observe(stamp.uptime_ms, now_ms);
                        for response in
                            reply.answers.iter().filter(|answer| answer.id == HEARTBEAT_ID)
                        {
                            activity.heartbeat_pending_since = None;
                            // Responses arrive in order, so the last one is to the last heartbeat.
                            activity.heartbeats_in_flight =
                                activity.heartbeats_in_flight.saturating_sub(1);
                            let sent = activity
                                .last_heartbeat
                                .filter(|_| activity.heartbeats_in_flight == 0);
                            if let Some(sent) = sent {
                                self.peer.record_round_trip(sent.elapsed());
                            }
                            if let Some(sent) = first_sent.take().or(sent)
                                && let Some(answer::Body::Beat(report)) = response.body
                            {
                                clock_monitor::record_report(
                                    &self.node,
                                    self.peer.uid,
                                    report,
                                    sent,
                                );
                            }
                        }
                    }
                    if self.lane == Lane::Requests {
                        self.record_response(
                            &stamp,
                            &reply.answers,
                            Duration::from_millis(delay_ms),
                        );
                    }
                    reply.answers.into_iter().for_each(|answer| self.sent.complete(answer));
                }
                Ok(None) => return "closed the connection".to_owned(),
                Err(status) => {
                    match proto::error::detail(&status) {
                        Some(it) if it.code() == ErrorCode::Removed => self.record_removal_report(),
                        Some(it) if it.cause() == ErrorCause::ClusterSplit => self.record_split(),
                        Some(it) if it.code() == ErrorCode::Stranger => self.introduce(),
                        Some(it) if it.code() == ErrorCode::NodeUnreachable => {
                            claims::on_suspected(&self.node)
                        }
                        Some(it) if it.code() == ErrorCode::ClusterExists => {
                            Box::pin(claims::stop_as_duplicate(&self.node, it.into())).await;
                        }
                        _ => {}
                    }
                    return format_status(&status);
                }
            }
        }
    }

    /// Sends the history to a peer that does not know this node although its join has settled.
    fn introduce(&self) {
        if self
            .node
            .cluster()
            .is_ok_and(|it| it.history.layouts()[0].member(self.node.uid).is_some())
        {
            forming::spawn_introduction(&self.node, self.peer.uid, self.peer.address.clone());
        }
    }

    /// Records that the peer is on another branch, and sends it the history so that it can rejoin.
    fn record_split(&self) {
        self.node.layouts.split_peers.lock().entry(self.peer.uid).or_default();
        self.introduce();
    }

    /// Records that the peer considers this node removed, and contacts the members that must confirm
    /// the removal.
    fn record_removal_report(&self) {
        self.node.layouts.set_removed_by(self.peer.uid, true);
        if let Ok(cluster) = self.node.cluster() {
            cluster.sampled_peers().for_each(|peer| peer.keep_linked_for(BACKGROUND_IDLE_TIMEOUT));
        }
    }

    /// Processes the peer's assessment of this node's stored state, which is carried in the message
    /// header `stamp`. Returns an error if the peer reports that this node has lost writes or was
    /// restored from an older copy. Otherwise, records that the peer has confirmed this node's
    /// state.
    async fn handle_start_report(&self, stamp: &Stamp) -> Result<(), String> {
        if stamp.forgot_starts > 0 {
            self.report_loss(Evidence::LaterStart(stamp.forgot_starts)).await;
            return Err(
                "reported that this node's data directory was restored from an older copy".into()
            );
        }
        if stamp.forgot_data {
            self.report_loss(Evidence::LaterWalPosition).await;
            return Err("reported that this node has lost writes".into());
        }
        if !self.peer.mark_confirmed() {
            claims::on_accepted(&self.node);
            witness::on_peer_confirmed(&self.node, &self.peer);
        }
        Ok(())
    }

    async fn report_loss(&self, evidence: Evidence) {
        let peer_name = self.node.name_of(self.peer.uid);
        data_loss::report(&self.node, Report { evidence, peer_name }).await;
    }

    /// Sends queued calls and heartbeats. Returns when a send fails.
    async fn run_write_loop(&self, requests: &mut FrameWriter, call_queue: &mut CallReceiver) {
        loop {
            let mut batch = Vec::new();
            // Calls wait for the first response, which authenticates the peer and provides the clock
            // estimate with which it detects forwarded writes that expired in transit.
            let (connected, is_opening) = (self.peer.connected.notified(), self.peer.is_dormant());
            tokio::select! {
                () = connected, if is_opening => {}
                () = call_queue.wait_for_calls(), if !is_opening => {}
                () = self.peer.heartbeat_due.notified(), if self.lane == Lane::Requests => {
                    batch.push(self.build_heartbeat_call());
                }
                () = self.keepalive_due.notified() => match self.send(requests, Vec::new()).await {
                    true => continue,
                    false => return,
                }
            }
            let mut bytes = 0;
            while bytes < BATCH_BYTES
                && batch.len() < vary_limit("calls per message", BATCH_CALLS_MAX, 2)
                && let Some(outgoing) = call_queue.take()
            {
                bytes += outgoing.bytes;
                batch.extend(self.sent.register(outgoing));
            }
            if !batch.is_empty() && !self.send(requests, batch).await {
                return;
            }
        }
    }

    fn build_heartbeat_call(&self) -> Call {
        let beat = self.node.build_heartbeat_for(&self.peer);
        let mut activity = self.activity.lock();
        activity.last_heartbeat = Some(clock::now());
        activity.heartbeats_in_flight += 1;
        activity.heartbeat_pending_since.get_or_insert_with(clock::now);
        let deadline_ms = SILENT_AFTER.as_millis() as u32;
        Call {
            id: HEARTBEAT_ID,
            deadline_ms,
            trace: None,
            body: Some(call::Body::Beat(Box::new(beat))),
        }
    }

    async fn send(&self, requests: &mut FrameWriter, calls: Vec<Call>) -> bool {
        let Ok(cluster) = self.node.cluster() else { return false };
        let mut stamp = self.node.build_stamp(&cluster, self.peer.uid);
        let claim = {
            let mut activity = self.activity.lock();
            stamp.recipient_uptime_ms = activity.peer_clock.estimate(stamp.uptime_ms);
            activity.sending_since = Some(clock::now());
            if std::mem::take(&mut activity.is_monitor_parked) {
                self.wake_monitor.notify_one();
            }
            (!activity.ever_received).then(|| claims::build_claim(&self.node))
        };
        let (stamp, bulk) = (Some(stamp), self.lane == Lane::Bulk);
        let sent = requests.send(LinkRequest { stamp, calls, bulk, claim }).await;
        let mut activity = self.activity.lock();
        (activity.sending_since, activity.last_sent) = (None, clock::now());
        sent
    }

    async fn run_monitor_loop(&self) -> String {
        loop {
            let unanswered = self.sent.prune();
            let broken = match self.lane {
                Lane::Requests => self.check_request_link(unanswered),
                Lane::Bulk => self.check_bulk_link(unanswered),
            };
            if let Err(reason) = broken {
                return reason;
            }
            if let Some(until) = self.park_monitor_if_idle(unanswered) {
                let woken = tokio::time::timeout_at(until, self.wake_monitor.notified());
                if woken.await.is_err() {
                    self.activity.lock().is_monitor_parked = false;
                    continue;
                }
            }
            tokio::time::sleep(self.node.process.scale_timeout(CHECK_INTERVAL)).await;
        }
    }

    /// Marks the monitor as parked if nothing is in flight. Returns the time at which the next
    /// heartbeat or keepalive is due, or `None` if the monitor must keep checking the link.
    fn park_monitor_if_idle(&self, unanswered: PendingSummary) -> Option<Instant> {
        let mut activity = self.activity.lock();
        let due = match self.lane {
            Lane::Requests => self.node.next_heartbeat_after(activity.last_heartbeat?),
            Lane::Bulk if activity.last_timed_out > Some(activity.last_received) => return None,
            Lane::Bulk => activity.last_sent + BULK_KEEPALIVE_INTERVAL,
        };
        let in_flight = unanswered.oldest.or(activity.heartbeat_pending_since);
        activity.is_monitor_parked =
            in_flight.or(activity.sending_since).is_none() && due > clock::now();
        activity.is_monitor_parked.then_some(due)
    }

    /// Checks whether the request link has timed out, and schedules heartbeats.
    fn check_request_link(&self, unanswered: PendingSummary) -> Result<(), String> {
        let activity = self.activity.lock();
        let silent = activity.last_received.elapsed();
        let waiting_since = [activity.heartbeat_pending_since, activity.sending_since];
        let waited = waiting_since.iter().flatten().map(Instant::elapsed).max().unwrap_or_default();
        let timeout = match self.peer.is_dormant() {
            true => SILENT_AFTER, // calls are waiting for the first response
            false => SILENT_AFTER + self.node.heartbeat_interval() - SMALL_CLUSTER_HEARTBEAT,
        };
        let (limits, round_trip) = ([timeout, SUSPECT_AFTER, PROBE_AFTER], self.peer.round_trip());
        let [timeout, suspect_after, probe_after] = std::array::from_fn(|at| {
            self.node.process.scale_timeout(limits[at]).max(round_trip * ROUND_TRIPS_MIN[at])
        });
        if silent > timeout {
            return Err(format!("did not respond for {} s", timeout.as_secs()));
        }
        if silent > suspect_after && waited > suspect_after && self.peer.is_connected() {
            self.peer.mark_silent(suspect_after);
            self.node.liveness.link_changed.notify_one();
        }
        let is_due = |last| self.node.next_heartbeat_after(last) <= clock::now();
        let should_probe = silent > probe_after
            && unanswered.oldest.is_some_and(|since| since.elapsed() > probe_after);
        if activity.last_heartbeat.is_none_or(is_due)
            || (should_probe && activity.heartbeat_pending_since.is_none())
        {
            self.peer.heartbeat_due.notify_one();
        }
        Ok(())
    }

    /// Returns an error if the bulk link is stuck, meaning that a call has timed out, nothing has
    /// been received since that call was sent, and the peer has been silent for `SILENT_AFTER`.
    ///
    /// Silence alone is normal, because the peer sends no heartbeat responses on a bulk link and
    /// some calls must wait for a checkpoint.
    fn check_bulk_link(&self, unanswered: PendingSummary) -> Result<(), String> {
        let mut activity = self.activity.lock();
        if activity.last_sent.elapsed() >= BULK_KEEPALIVE_INTERVAL {
            if unanswered.oldest.is_none() && !self.node.is_cluster_small() {
                activity.is_closed_as_idle = true;
                return Err("idle".into());
            }
            self.keepalive_due.notify_one();
        }
        activity.last_timed_out = activity.last_timed_out.max(unanswered.expired);
        let has_timed_out =
            activity.last_timed_out.is_some_and(|sent| sent > activity.last_received);
        match has_timed_out
            && activity.last_received.elapsed() > self.node.process.scale_timeout(SILENT_AFTER)
        {
            true => {
                Err(format!("did not respond for {} s", activity.last_received.elapsed().as_secs()))
            }
            false => Ok(()),
        }
    }

    /// Records a response on the request link, and wakes the tasks that react to the peer's state.
    ///
    /// `delay` is how much longer the message was in transit than the fastest ones. It excludes the
    /// network's base latency and the time that the peer needed to handle the calls.
    fn record_response(&self, stamp: &Stamp, answers: &[Answer], delay: Duration) {
        let was_interrupted = self.peer.was_interrupted(stamp);
        self.peer.record_layout(stamp);
        self.peer.vitals.record_response(stamp.health.unwrap_or_default(), |link| {
            if was_interrupted {
                link.record_interruption();
            } else if sickness::is_late(delay, self.peer.round_trip()) {
                link.record_late_message(
                    answers.len(),
                    answers.iter().map(Answer::encoded_len).sum(),
                );
            } else {
                link.record_timely_message();
            }
        });
        if self.peer.mark_responsive() {
            self.node.liveness.link_changed.notify_one();
        }
        if self.node.cluster().is_ok_and(|cluster| cluster.digest != stamp.history) {
            self.node.layouts.exchange_needed.notify_one();
        }
    }
}

/// The reason why the sender of a response is not accepted as the expected peer.
enum InvalidStamp {
    /// The peer's layouts have diverged from this node's.
    Split(Failure),
    Other(String),
}

fn validate_peer_stamp(node: &Node, peer: &Peer, stamp: &Stamp) -> Result<(), InvalidStamp> {
    let reject = |reason: String| Err(InvalidStamp::Other(reason));
    let cluster = node.cluster().map_err(|blank| InvalidStamp::Other(blank.what))?;
    let address = &peer.address;
    if stamp.cluster_id[..] != cluster.id.to_bytes() {
        return reject(format!(
            "was not found at {address}: the node at that address belongs to another cluster"
        ));
    }
    if stamp.uid[..] != peer.uid.to_bytes() {
        return reject(format!(
            "was not found at {address}: that address is in use by a different member of this cluster"
        ));
    }

    // Two nodes that accuse each other would otherwise ignore each other forever.
    let start = start_from_wire(stamp.start.as_ref());
    let is_accused = stamp.forgot_starts > 0 || stamp.forgot_data;
    if is_accused && start.is_some_and(|start| witness::must_yield(node, peer, start)) {
        return Ok(());
    }

    // Ignore responses from a peer that runs on an older copy of its data and does not know it yet. It
    // is informed over its own outbound link.
    match start.map(|reported| witness::check_reported_start(node, &cluster, peer, reported)) {
        Some(StartCheck::RolledBack(_)) => {
            reject("is running on an older copy of its data directory".into())
        }
        Some(StartCheck::LostWrites) => reject("has lost writes that were on its disk".into()),
        Some(StartCheck::Newer | StartCheck::Known) | None => {
            cluster.check_same_branch(stamp).map_err(InvalidStamp::Split)
        }
    }
}

/// An error that occurred while opening a link to a peer.
pub(super) struct ConnectError {
    /// A short description of the error.
    pub why: String,
    /// Whether the peer is running but uninitialized, for example because it missed the request to
    /// join the cluster.
    pub blank: bool,
    /// Whether no process is listening at any of the peer's addresses.
    pub is_refused: bool,
}

impl From<String> for ConnectError {
    fn from(reason: String) -> Self {
        Self { why: reason, blank: false, is_refused: false }
    }
}

/// Connects to the first of a peer's addresses that responds.
pub(super) async fn connect(node: &Node, peer: &Peer) -> Result<Connection, ConnectError> {
    let mut errors = Vec::new();
    for address in node.resolver.resolve(&peer.address).await? {
        match connect_to(node, peer, &address.to_string()).await {
            Err(error) if !error.blank => errors.push(error),
            outcome => return outcome,
        }
    }

    // Keep every reason, because a running peer may refuse connections on all but one address.
    let reasons = BTreeSet::from_iter(errors.iter().map(|error| error.why.as_str()));
    let mut failure = ConnectError::from(Vec::from_iter(reasons).join("; "));
    match node.resolver.get(&peer.address).error {
        // The peer may be running at a new address.
        Some(error) => {
            failure.why += &format!(" (at its last known address, because DNS failed: {error})")
        }
        None => {
            failure.is_refused = !errors.is_empty() && errors.iter().all(|error| error.is_refused)
        }
    }
    Err(failure)
}

async fn connect_to(node: &Node, peer: &Peer, address: &str) -> Result<Connection, ConnectError> {
    let timeout = match peer.remote_region {
        Some(_) => REMOTE_CONNECT_TIMEOUT,
        None => CONNECT_TIMEOUT.max(peer.round_trip() * 8),
    };
    let (dial, timeout) =
        (node.security.dial_options(&peer.address), node.process.scale_timeout(timeout));
    let connecting = async {
        match open_link(&dial, address, timeout).await? {
            Some(connection) => Ok(connection),
            // A peer that requires TLS reports that only over gRPC.
            None => Err(match Box::pin(forming::identify_at(&dial, address)).await {
                Ok(peer) => format!("runs kvd {}, which must be upgraded", peer.version).into(),
                Err(reason) => normalize_error(&reason).into(),
            }),
        }
    };
    match tokio::time::timeout(timeout * 2, connecting).await {
        Ok(connected) => connected,
        Err(_) => Err(format!("did not respond within {} s", timeout.as_secs() * 2).into()),
    }
}

/// Opens a link. Returns `None` if the peer responds in another protocol.
async fn open_link(
    dial: &Dial,
    address: &str,
    timeout: Duration,
) -> Result<Option<Connection>, ConnectError> {
    let stream = dial.try_stream(address, timeout).await.map_err(|failure| ConnectError {
        is_refused: failure.kind == Some(std::io::ErrorKind::ConnectionRefused),
        ..normalize_error(&failure.error.why).into()
    })?;
    let (mut reader, mut writer) = messages::split_stream(stream, &[]);
    let greeted = async {
        writer.send_greeting().await?;
        reader.read_greeting().await
    };
    match tokio::time::timeout(timeout, greeted).await {
        Ok(Ok(true)) => Ok(Some(Connection {
            requests: writer,
            replies: reader,
            peer_clock: PeerClock::default(),
        })),
        Ok(Ok(false)) => Ok(None),
        Ok(Err(FrameError::Refused(reason))) => {
            Err(connect_error_from_status(&proto::error::status(&reason)))
        }
        Ok(Err(FrameError::Lost(error))) => Err(normalize_error(&proto::tls::words(&error)).into()),
        Err(_) => Err(format!("did not respond within {} ms", timeout.as_millis()).into()),
    }
}

fn connect_error_from_status(status: &Status) -> ConnectError {
    let blank = proto::error::detail(status).is_some_and(|d| d.code() == ErrorCode::Blank);
    ConnectError { why: format_status(status), blank, is_refused: false }
}

fn format_status(status: &Status) -> String {
    match proto::error::detail(status) {
        Some(detail) => format!("{}: {}", detail.what, detail.why),
        None => normalize_error(&match std::error::Error::source(status) {
            Some(source) => root_cause(source),
            None => status.message().to_owned(),
        }),
    }
}

/// Normalizes the text of a transport error. All messages that indicate a disconnected peer are
/// mapped to "connection lost".
fn normalize_error(text: &str) -> String {
    let lower = text.to_ascii_lowercase();
    let gone = ["broken pipe", "connection reset", "stream closed", "connection error"];
    if gone.iter().any(|part| lower.contains(part)) {
        return "connection lost".to_owned();
    }
    let mut text = text.to_owned();
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_lowercase(); // the text will follow a node name
    }
    text
}
