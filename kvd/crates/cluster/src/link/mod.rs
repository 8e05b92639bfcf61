//! Peer connections. A node has two links to every other member: a request link, which is always
//! open, and a bulk link for background work. The bulk link is opened on demand and is closed when
//! the request link fails.
//!
//! `connection` implements the outbound side, [`inbound`] serves connections opened by peers, and
//! [`messages`] implements message framing.

mod connection;
pub mod inbound;
pub mod messages;

use crate::membership::{forming, witness};
use crate::node::lane::{CallReceiver, Lane};
use crate::node::peer::{LaneReceivers, Peer};
use crate::node::{Cluster, Node};
use connection::{Connection, Link, LinkOutcome};
use kvd_runtime::clock;
use std::sync::Arc;
use std::time::Duration;

const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Minimum time that a node in a large cluster waits before it invites a new member, so that the node
/// that added the member can do so first. Every invitation carries the whole layout history.
const INVITE_DELAY: Duration = Duration::from_secs(3);

/// Delay before reconnecting a failed bulk link (the peer connection for background work).
const BULK_RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// Maintains links to all members until the node stops.
pub async fn run(node: Arc<Node>) {
    let mut changes = node.layouts.subscribe();
    loop {
        if let Ok(cluster) = node.cluster() {
            start_links_to_new_peers(&node, &cluster);
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

fn start_links_to_new_peers(node: &Arc<Node>, cluster: &Cluster) {
    for peer in cluster.peers.values() {
        let Some(LaneReceivers { requests, bulk }) = peer.take_receivers() else { continue };
        let (peer, this) = (Arc::clone(peer), Arc::clone(node));
        node.spawn(async move {
            let links = async {
                tokio::join!(
                    maintain_request_link(&this, &peer, requests),
                    maintain_bulk_link(&this, &peer, bulk)
                );
            };
            peer.retired.run_until_cancelled(links).await;
        });
    }
}

/// Keeps the request link to `peer` open, reconnecting with backoff whenever it fails.
async fn maintain_request_link(node: &Arc<Node>, peer: &Arc<Peer>, mut call_queue: CallReceiver) {
    let (mut backoff, mut may_defer) = (BACKOFF_MIN, true);
    loop {
        match connection::connect(node, peer).await {
            Ok(connection) => {
                let (reason, ever_responded) =
                    run_link(node, peer, Lane::Requests, connection, &mut call_queue).await;
                if ever_responded {
                    backoff = BACKOFF_MIN;
                }
                record_link_failure(node, peer, &reason);
                witness::persist_wal_position(node, peer).await;
            }
            // The peer is blank. It either missed its invitation, or lost its disk and now has a
            // new identity.
            Err(error) if error.blank && std::mem::take(&mut may_defer) && !is_inviter(node) => {
                let delay = INVITE_DELAY + jitter(node.heartbeat_interval() * 2);
                let _ = tokio::time::timeout(delay, peer.reconnect.notified()).await;
                continue;
            }
            Err(error) if error.blank => {
                if let Err(reason) = forming::invite(node, peer).await {
                    record_link_failure(node, peer, &reason);
                }
            }
            Err(error) => record_link_failure(node, peer, &error.why),
        }
        let pause = tokio::time::sleep(backoff / 2 + jitter(backoff / 2));
        tokio::pin!(pause);
        loop {
            tokio::select! {
                () = &mut pause => break,
                () = peer.reconnect.notified() => break,
                () = call_queue.wait_for_calls() => call_queue.fail_all(&peer.unavailable_reason()),
            }
        }
        // A peer that restarts connects to this node, which cancels the backoff.
        backoff = (backoff * 2).min(BACKOFF_MAX.max(node.heartbeat_interval() / 2));
    }
}

/// Returns whether this node should invite a new member without waiting for another node to do so.
fn is_inviter(node: &Node) -> bool {
    node.cluster().is_ok_and(|it| it.is_small() || node.layouts.is_author_of(&it.layout))
}

/// Returns a random duration of at most `max`.
fn jitter(max: Duration) -> Duration {
    Duration::from_millis(clock::random_u64() % (max.as_millis() as u64 + 1))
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
        let gone = peer.disconnected.notified();
        if !peer.is_usable() {
            call_queue.fail_all(&peer.unavailable_reason());
            continue;
        }
        let run = async {
            match connection::connect(node, peer).await {
                Ok(connection) => {
                    run_link(node, peer, Lane::Bulk, connection, &mut call_queue).await.0
                }
                Err(error) => error.why,
            }
        };
        let (reason, pause) = tokio::select! {
            reason = run => (reason, BULK_RECONNECT_DELAY),
            () = gone => (peer.unavailable_reason(), Duration::ZERO),
        };
        if reason == connection::IDLE {
            continue;
        }
        tracing::debug!(why = reason, "lost bulk connection to {}", node.name_of(peer.uid));
        call_queue.fail_all(&reason);
        tokio::time::sleep(pause).await;
    }
}

/// Sends calls to a peer over `connection`, switching to a new connection whenever the current one
/// is replaced. Returns when a connection fails, with the error message and a flag that is true if
/// the peer ever responded.
async fn run_link(
    node: &Arc<Node>,
    peer: &Arc<Peer>,
    lane: Lane,
    mut connection: Connection,
    call_queue: &mut CallReceiver,
) -> (String, bool) {
    let mut responded_before = false;
    loop {
        match Link::new(node, peer, lane).drive(connection, call_queue).await {
            LinkOutcome::Failed(reason, ever_responded) => {
                return (reason, ever_responded || responded_before);
            }
            LinkOutcome::Replaced(next) => (connection, responded_before) = (*next, true),
        }
    }
}
