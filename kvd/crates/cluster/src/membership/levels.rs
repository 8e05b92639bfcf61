//! Negotiates the cluster's protocol level (the version of the peer protocol). Each member
//! announces the highest level that it supports, and the highest level supported by all members is
//! activated. The decision logic is in `kvd_core::membership::feature`.
//!
//! Each heartbeat carries the sender's own announcement and a digest of all announcements that the
//! sender has received. In each round, a node exchanges announcements with one peer whose digest
//! differs from its own. Announcements therefore also reach members that have no direct link to the
//! announcing node.

use crate::node::events::EventCode;
use crate::node::features::{outdated_cluster_error, require_compatible_level};
use crate::node::peer::Peer;
use crate::node::{Cluster, Node, presence};
use kvd_core::id::Uid;
use kvd_core::membership::feature::{ActivationReadiness, Announcement, Level};
use kvd_net::errors::{self, Failure};
use kvd_runtime::task::boxed;
use kvd_runtime::{blocking, clock};
use prost::Message;
use proto::v1::{self, Beat, Stamp, answer, call};
use std::sync::Arc;
use std::time::Duration;

/// Minimum interval between rounds of protocol level negotiation. In each round, the node exchanges
/// level announcements with at most one peer.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);

const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum length, in characters, of the version and commit strings that a peer announces. Longer
/// strings are truncated.
const BUILD_CHARS_MAX: usize = 64;

/// Loads the persisted protocol level announcements of this node's neighbors.
pub fn load_announcements(node: &Node) {
    let Ok(cluster) = node.cluster() else { return };
    for uid in cluster.neighbors.iter() {
        // A store that fails stops the node, and a missing announcement only delays activation.
        let stored = node.store.node_metadata(&announcement_entry_name(*uid)).ok().flatten();
        let stored = stored.and_then(|bytes| v1::Announcement::decode(&bytes[..]).ok());
        if let Some(stored) = stored {
            node.features.restore(*uid, from_wire(&stored));
        }
    }
}

/// Runs protocol level negotiation until the node stops. Sleeps between rounds until a member's
/// announced level or the cluster layout changes.
#[boxed]
pub async fn run(node: Arc<Node>) {
    let mut layouts = node.layouts.subscribe();
    let mut members = Arc::default();
    loop {
        let is_pending = match node.cluster() {
            Ok(cluster) => {
                members = Arc::clone(&cluster.peers);
                run_round(&node, &cluster).await
            }
            Err(_) => false,
        };
        tokio::time::sleep(ROUND_INTERVAL).await;
        if !is_pending {
            tokio::select! {
                () = node.features.changed.notified() => {}
                _ = layouts.wait_for(|()| {
                    node.cluster().is_ok_and(|now| !Arc::ptr_eq(&now.peers, &members))
                }) => {}
            }
        }
    }
}

/// Runs one round of protocol level negotiation: exchanges announcements with a peer and activates
/// a higher level if possible. Returns `true` if work remains, in which case the caller must run
/// another round without waiting for a change.
async fn run_round(node: &Arc<Node>, cluster: &Cluster) -> bool {
    let features = &node.features;
    let own = Announcement {
        start: node.identity.start().count,
        level: features.supported,
        version: proto::build::VERSION.into(),
        commit: proto::build::commit().into(),
    };
    features.restore(node.uid, own);
    let (lowest, former_members) = node.offload(|| features.refresh(cluster, node.uid));
    for uid in former_members {
        drop(node.store.put_node_metadata(&announcement_entry_name(uid), Vec::new()));
    }
    if !is_negotiating(node) {
        return false;
    }

    let differs = |peer: &&Arc<Peer>| {
        peer.is_usable() && peer.announcements_digest().is_some_and(|it| it != features.digest())
    };
    // Any peer that sends heartbeats is a candidate, because neighbors are all in the same region.
    let differing: Vec<&Arc<Peer>> = cluster.peers.values().filter(differs).collect();
    if !differing.is_empty() {
        exchange_announcements(node, differing[clock::random_u64() as usize % differing.len()])
            .await;
        if !cluster.is_small() {
            // The other digests stay out of date until the next heartbeats arrive.
            tokio::time::sleep(node.heartbeat_interval() / 2).await;
        }
        return true;
    }
    if lowest <= features.active_level() {
        return false;
    }
    if let Err(failure) = try_activate_level(node, cluster, lowest).await {
        tracing::warn!(why = failure.why, "failed to activate protocol level {lowest}");
    }
    true
}

/// Returns whether this node collects the announcements of all members. In a sparse cluster, it does
/// so only if it could activate a higher level, because every restart changes an announcement.
pub fn is_negotiating(node: &Node) -> bool {
    node.features.active_level() < node.features.supported
        || !node.layouts.cluster().is_some_and(|cluster| cluster.is_sparse)
}

async fn try_activate_level(
    node: &Arc<Node>,
    cluster: &Cluster,
    lowest: Level,
) -> Result<(), Failure> {
    // With the lock held, no member can be added between the decision and the activation.
    let _changing = node.layouts.changing.lock().await;
    let layout = cluster.layout.id();
    if node.cluster()?.layout.id() != layout {
        return Ok(());
    }
    let agrees = |peer: &Arc<Peer>| match peer.is_usable() {
        true => {
            peer.announcements_digest() == Some(node.features.digest())
                && peer.layout().is_some_and(|theirs| theirs.id[..] == layout.to_bytes())
        }
        // Just after a start, a peer without a link may be up and running another build.
        false => !peer.is_new(),
    };
    let readiness = ActivationReadiness {
        lowest,
        members: cluster.peers.len() + 1,
        up: presence::list_up_members(node, cluster).len(),
        peers_agree: cluster.neighbor_peers().all(agrees),
    };
    match readiness.level_to_activate(node.features.active_level()) {
        Some(level) => activate_level(node, level).await,
        None => Ok(()),
    }
}

async fn exchange_announcements(node: &Node, peer: &Peer) {
    let known = node.offload(|| encode_known_announcements(node));
    let bytes = known.encoded_len();
    let until = clock::now() + EXCHANGE_TIMEOUT;
    match peer.call(call::Body::Announcements(known), bytes, until).await {
        Ok(answer::Body::Announcements(theirs)) => {
            node.offload(|| merge_announcements(node, &theirs))
        }
        Ok(_) => {}
        Err(error) => {
            let peer = node.name_of(peer.uid);
            tracing::debug!(peer, why = error.describe(), "failed to exchange protocol levels");
        }
    }
}

/// Merges the protocol level announcements received from a peer into the local set, and returns the
/// merged set.
pub fn handle_announcement_exchange(node: &Node, theirs: &v1::Announcements) -> v1::Announcements {
    node.offload(|| {
        merge_announcements(node, theirs);
        encode_known_announcements(node)
    })
}

/// Records the protocol level announced in a heartbeat from `peer`. `start` is the number of times
/// that the peer's process has started.
pub fn on_heartbeat(node: &Node, peer: &Peer, start: u64, beat: &Beat) {
    let announcement = Announcement {
        start,
        level: Level(beat.protocol_level),
        version: truncate_build_string(&beat.version),
        commit: truncate_build_string(&beat.commit),
    };
    record_announcement(node, peer.uid, announcement);
    if ![0, node.features.digest()].contains(&beat.announcements_digest) && is_negotiating(node) {
        node.features.changed.notify_one();
    }
}

/// Checks the protocol levels in a peer's message. The check must succeed before any part of the
/// message is processed.
///
/// The message is rejected if either node does not support the other's active level. If the
/// sender's active level is higher, this node first activates and persists that level, because the
/// message may contain data that requires it.
pub async fn check_message_levels(
    node: &Arc<Node>,
    from: Uid,
    stamp: &Stamp,
) -> Result<(), Failure> {
    let ours = node.features.active_level();
    let level = Level(stamp.protocol_level);
    if let Err(refused) = require_compatible_level(|| node.name_of(from), level, ours) {
        // The peer's heartbeats are rejected too, so this is the only way for operators to learn
        // its level.
        let start = stamp.start.as_ref().map_or(0, |start| start.count);
        let (version, commit) = Default::default();
        record_announcement(node, from, Announcement { start, level, version, commit });
        return Err(refused);
    }
    adopt_level(node, Level(stamp.active_level)).await
}

/// Activates a peer's active level if it is higher than this node's.
pub(super) async fn adopt_level(node: &Arc<Node>, theirs: Level) -> Result<(), Failure> {
    if theirs > node.features.active_level() {
        require_compatible_level(|| node.name(), node.features.supported, theirs)?;
        Box::pin(activate_level(node, theirs)).await?;
    }
    Ok(())
}

/// Sets the active protocol level of an uninitialized node that is about to join a cluster.
///
/// An earlier, interrupted attempt to join may have persisted a higher level. Lowering the level is
/// safe because the node holds no data yet.
pub(super) async fn initialize_active_level(node: &Arc<Node>, level: Level) -> Result<(), Failure> {
    if level < Level::OLDEST {
        return Err(outdated_cluster_error(level));
    }
    require_compatible_level(|| node.name(), node.features.supported, level)?;
    persist_active_level(node, move |_| level).await.map(drop)
}

async fn activate_level(node: &Arc<Node>, level: Level) -> Result<(), Failure> {
    if persist_active_level(node, move |active| active.max(level)).await? {
        node.events.add(
            EventCode::ProtocolLevel,
            v1::Level::Ok,
            format!("activated protocol level {level}"),
        );
    }
    Ok(())
}

/// Updates the active protocol level, first on disk and then in memory. Returns whether the level
/// changed.
async fn persist_active_level(
    node: &Arc<Node>,
    update: impl FnOnce(Level) -> Level + Send + 'static,
) -> Result<bool, Failure> {
    let node = Arc::clone(node);
    let persisted = blocking::spawn(move || {
        let mut directory = node.identity.lock_directory();
        let level = update(directory.protocol_level());
        if level == directory.protocol_level() {
            return Ok(false);
        }
        directory.set_protocol_level(level).map_err(|error| {
            let mut failure = errors::storage_writer_exited();
            failure.what = format!("failed to persist protocol level {level}");
            failure.why = format!("{:#}", anyhow::Error::new(error));
            failure
        })?;
        node.features.set_active(level);
        node.features.changed.notify_one();
        Ok(true)
    });
    persisted.await.map_err(|_| errors::storage_writer_exited())?
}

fn encode_known_announcements(node: &Node) -> v1::Announcements {
    let known = node.features.announcements();
    v1::Announcements { members: known.iter().map(|(uid, it)| to_wire(uid, it)).collect() }
}

fn merge_announcements(node: &Node, theirs: &v1::Announcements) {
    let Ok(cluster) = node.cluster() else { return };
    for announcement in &theirs.members {
        let uid = Uid::from_slice(&announcement.uid);
        if let Some(uid) = uid.filter(|uid| cluster.peers.contains_key(uid)) {
            record_announcement(node, uid, from_wire(announcement));
        }
    }
}

/// Records a member's protocol level announcement and persists it asynchronously. If a crash loses
/// the announcement, activation of a new level is merely delayed. Only the member's neighbors
/// persist it, and other nodes fetch it again after a restart.
fn record_announcement(node: &Node, member: Uid, announcement: Announcement) {
    node.features.record(member, announcement, |it| {
        if node.cluster().is_ok_and(|cluster| !cluster.neighbors.contains(&member)) {
            return;
        }
        drop(node.store.put_node_metadata(
            &announcement_entry_name(member),
            to_wire(member, it).encode_to_vec(),
        ));
    });
}

/// Returns the name of the node metadata entry that holds a member's last announcement.
pub fn announcement_entry_name(member: Uid) -> String {
    format!("announcement/{member}")
}

fn to_wire(member: Uid, announcement: &Announcement) -> v1::Announcement {
    v1::Announcement {
        uid: member.to_bytes().to_vec().into(),
        start: announcement.start,
        protocol_level: announcement.level.0,
        version: announcement.version.clone(),
        commit: announcement.commit.clone(),
    }
}

fn from_wire(announcement: &v1::Announcement) -> Announcement {
    Announcement {
        start: announcement.start,
        level: Level(announcement.protocol_level),
        version: truncate_build_string(&announcement.version),
        commit: truncate_build_string(&announcement.commit),
    }
}

fn truncate_build_string(text: &str) -> String {
    text.chars().take(BUILD_CHARS_MAX).collect()
}
