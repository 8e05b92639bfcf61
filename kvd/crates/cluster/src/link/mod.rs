//! Peer connections. A node has two links to a peer: a request link, and a bulk link for background
//! work. The bulk link is opened on demand and is closed when the request link fails.
//! `node::peer::links` decides which peers have a request link.
//!
//! `connection` implements the outbound side, [`inbound`] serves connections opened by peers, and
//! [`messages`] implements message framing.

mod connection;
pub mod inbound;
pub mod messages;

use crate::membership::{claims, forming, witness};
use crate::node::Node;
use crate::node::lane::{CallReceiver, Lane};
use crate::node::peer::Peer;
use crate::node::peer::links::LaneReceivers;
use connection::{Connection, Link, LinkClosure, LinkOutcome};
use kvd_runtime::task::boxed;
use kvd_runtime::{backoff, clock};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// Minimum time that a node in a large cluster waits before it invites a new member, so that the node
/// that added the member can do so first. Every invitation carries the whole layout history.
const INVITE_DELAY: Duration = Duration::from_secs(3);

/// Returns whether the last attempt to open a link to `peer` was refused.
pub fn was_connection_refused(peer: &Peer) -> bool {
    peer.is_refusing_connections()
}

/// Tries to connect to `peer`, and returns whether the attempt was refused.
#[boxed]
pub async fn is_connection_refused(node: &Node, peer: &Peer) -> bool {
    connection::connect(node, peer).await.is_err_and(|error| error.is_refused)
}

/// Runs each requested link in its own task until the node stops.
#[boxed]
pub async fn run(node: Arc<Node>) {
    claims::check_own_directory(&node).await;
    witness::connect_to_witnesses(&node);
    loop {
        for (peer, LaneReceivers { requests, bulk }) in node.links.take_pending().await {
            let this = Arc::clone(&node);
            node.spawn(async move {
                tokio::select! {
                    () = peer.retired.cancelled() => {}
                    () = peer.release_link_when_idle() => {}
                    () = maintain_bulk_link(&this, &peer, bulk) => {}
                    () = maintain_request_link(&this, &peer, requests) => {}
                }
            });
        }
    }
}

/// Keeps the request link to `peer` open, reconnecting with backoff whenever it fails.
async fn maintain_request_link(node: &Arc<Node>, peer: &Arc<Peer>, mut call_queue: CallReceiver) {
    let (mut backoff, mut may_defer) = (backoff::REQUEST_LINK.first, true);
    loop {
        // Rarely used futures are boxed to keep idle links small.
        match Box::pin(connection::connect(node, peer)).await {
            Ok(connection) => {
                let LinkClosure { reason, ever_responded, .. } =
                    run_link(node, peer, Lane::Requests, connection, &mut call_queue).await;
                if ever_responded {
                    backoff = backoff::REQUEST_LINK.first;
                }
                record_link_failure(node, peer, &reason);
                witness::persist_wal_position(node, peer).await;
            }
            // The peer is blank. It either missed its invitation, or lost its disk and now has a
            // new identity.
            Err(error) if error.blank && (peer.is_permanent() || is_inviter(node)) => {
                if peer.is_dormant() {
                    record_link_failure(node, peer, "has not joined the cluster yet");
                    call_queue.fail_all(&peer.unavailable_reason());
                }
                if std::mem::take(&mut may_defer) && !is_inviter(node) {
                    let delay = INVITE_DELAY + clock::jitter(node.heartbeat_interval() * 2);
                    let _ = tokio::time::timeout(delay, peer.reconnect.notified()).await;
                    continue;
                }
                if let Err(reason) = Box::pin(forming::invite(node, peer)).await {
                    record_link_failure(node, peer, &reason);
                }
            }
            Err(error) => {
                record_link_failure(node, peer, &error.why);
                if error.is_refused {
                    peer.mark_refusing();
                }
            }
        }
        let pause = tokio::time::sleep(backoff / 2 + clock::jitter(backoff / 2));
        tokio::pin!(pause);
        loop {
            tokio::select! {
                () = &mut pause => break,
                () = peer.reconnect.notified() => break,
                () = call_queue.wait_for_calls() => call_queue.fail_all(&peer.unavailable_reason()),
            }
        }
        // A peer that restarts connects to this node, which cancels the backoff.
        backoff = (backoff * 2).min(backoff::REQUEST_LINK.max.max(node.heartbeat_interval() / 2));
    }
}

/// Returns whether this node should invite a new member without waiting for another node to do so.
fn is_inviter(node: &Node) -> bool {
    node.cluster().is_ok_and(|it| it.is_small() || node.layouts.is_author_of(&it.layout))
}

fn record_link_failure(node: &Node, peer: &Peer, reason: &str) {
    if peer.mark_disconnected(reason) {
        node.liveness.link_changed.notify_one();
        tracing::info!(why = reason, "lost peer connection to {}", node.name_of(peer.uid));
    }
}

/// Opens the bulk link to `peer` whenever background calls are queued and the request link is up.
/// The bulk link is rarely needed, so it is not opened or reconnected while no calls are queued.
async fn maintain_bulk_link(node: &Arc<Node>, peer: &Arc<Peer>, mut call_queue: CallReceiver) {
    loop {
        call_queue.wait_for_calls().await;
        let (connected, mut gone) = (peer.connected.notified(), pin!(peer.disconnected.notified()));
        if peer.is_dormant() {
            tokio::select! {
                () = connected => {}
                () = &mut gone => {}
            }
            continue;
        }
        if !peer.is_connected() {
            call_queue.fail_all(&peer.unavailable_reason());
            continue;
        }
        let run = async {
            match connection::connect(node, peer).await {
                Ok(connection) => {
                    let closure =
                        run_link(node, peer, Lane::Bulk, connection, &mut call_queue).await;
                    (!closure.is_idle).then_some(closure.reason)
                }
                Err(error) => Some(error.why),
            }
        };
        let (failure, pause) = tokio::select! {
            failure = Box::pin(run) => (failure, backoff::BULK_LINK),
            () = gone => (Some(peer.unavailable_reason()), Duration::ZERO),
        };
        let Some(reason) = failure else { continue };
        tracing::debug!(why = reason, "lost bulk connection to {}", node.name_of(peer.uid));
        call_queue.fail_all(&reason);
        tokio::time::sleep(pause).await;
    }
}

/// Sends calls to a peer over `connection`, switching to a new connection whenever the current one
/// is replaced. Returns when a connection is closed.
async fn run_link(
    node: &Arc<Node>,
    peer: &Arc<Peer>,
    lane: Lane,
    mut connection: Connection,
    call_queue: &mut CallReceiver,
) -> LinkClosure {
    let mut responded_before = false;
    loop {
        match Link::new(node, peer, lane).drive(connection, call_queue).await {
            LinkOutcome::Closed(mut closure) => {
                closure.ever_responded |= responded_before;
                return closure;
            }
            LinkOutcome::Replaced(next) => (connection, responded_before) = (*next, true),
        }
    }
}
