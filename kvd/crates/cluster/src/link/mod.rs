//! The two connections to every other member: one for requests and one for background work. The first is
//! always open. The second is opened on demand and closes with the first.
//!
//! `connection` is the outbound side, [`inbound`] serves a connection that a peer opened, and
//! [`messages`] is the framing.

mod connection;
pub mod inbound;
pub mod messages;

use crate::membership::{forming, witness};
use crate::node::lane::{Lane, Waiting};
use crate::node::peer::{Ends, Peer};
use crate::node::{Cluster, Node};
use connection::{Connection, End, Link};
use kvd_runtime::clock;
use std::sync::Arc;
use std::time::Duration;

const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Delay before a failed bulk link is reopened, if it is still needed.
const BULK_AGAIN_AFTER: Duration = Duration::from_millis(500);

/// Maintains links to all members until the node stops.
pub async fn run(node: Arc<Node>) {
    let mut changes = node.layouts.changes();
    loop {
        if let Ok(cluster) = node.cluster() {
            link_to_new(&node, &cluster);
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

fn link_to_new(node: &Arc<Node>, cluster: &Cluster) {
    for peer in cluster.peers.values() {
        let Some(Ends { requests, bulk }) = peer.take_ends() else { continue };
        let (peer, this) = (Arc::clone(peer), Arc::clone(node));
        node.spawn(async move {
            let links = async {
                tokio::join!(keep(&this, &peer, requests), carry_bulk(&this, &peer, bulk));
            };
            peer.retired.run_until_cancelled(links).await;
        });
    }
}

/// Keeps the request link to `peer` open, reconnecting with backoff whenever it fails.
async fn keep(node: &Arc<Node>, peer: &Arc<Peer>, mut waiting: Waiting) {
    let mut backoff = BACKOFF_MIN;
    loop {
        match connection::connect(node, &peer.address).await {
            Ok(connection) => {
                let (why, ever_heard) =
                    carry(node, peer, Lane::Requests, connection, &mut waiting).await;
                if ever_heard {
                    backoff = BACKOFF_MIN;
                }
                broke(node, peer, &why);
                witness::remember_position(node, peer).await;
            }
            // The peer is blank. It either missed its invitation, or lost its disk and now has a
            // new identity.
            Err(refused) if refused.blank => {
                if let Err(why) = forming::invite(node, peer).await {
                    broke(node, peer, &why);
                }
            }
            Err(refused) => broke(node, peer, &refused.why),
        }
        let jitter = clock::random_u64() % (backoff.as_millis() as u64 / 2 + 1);
        let pause = tokio::time::sleep(backoff / 2 + Duration::from_millis(jitter));
        tokio::pin!(pause);
        loop {
            tokio::select! {
                () = &mut pause => break,
                () = peer.back.notified() => break,
                () = waiting.some() => waiting.refuse(&peer.why_not()),
            }
        }
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

fn broke(node: &Node, peer: &Peer, why: &str) {
    if peer.broke(why) {
        tracing::info!(why, "lost peer connection to {}", node.name_of(peer.uid));
    }
}

/// Opens the bulk link on demand, when calls are queued and the request link is up. The bulk link
/// is usually not needed, so it is not kept open or retried while idle.
async fn carry_bulk(node: &Arc<Node>, peer: &Arc<Peer>, mut waiting: Waiting) {
    loop {
        waiting.some().await;
        let gone = peer.gone.notified();
        if !peer.is_usable() {
            waiting.refuse(&peer.why_not());
            continue;
        }
        let carried = async {
            match connection::connect(node, &peer.address).await {
                Ok(connection) => carry(node, peer, Lane::Bulk, connection, &mut waiting).await.0,
                Err(refused) => refused.why,
            }
        };
        let (why, pause) = tokio::select! {
            why = carried => (why, BULK_AGAIN_AFTER),
            () = gone => (peer.why_not(), Duration::ZERO),
        };
        tracing::debug!(why, "lost bulk connection to {}", node.name_of(peer.uid));
        waiting.refuse(&why);
        tokio::time::sleep(pause).await;
    }
}

/// Sends calls over `connection` and its replacements. Returns the reason why the last connection
/// failed, and whether the peer responded on any of them.
async fn carry(
    node: &Arc<Node>,
    peer: &Arc<Peer>,
    lane: Lane,
    mut connection: Connection,
    waiting: &mut Waiting,
) -> (String, bool) {
    let mut heard_before = false;
    loop {
        match Link::new(node, peer, lane).drive(connection, waiting).await {
            End::Broke(why, ever_heard) => return (why, ever_heard || heard_before),
            End::Succeeded(next) => (connection, heard_before) = (*next, true),
        }
    }
}
