//! Detects nodes whose data directory was restored from an older copy (a rollback).
//!
//! Each member persists the startup count and WAL position that each peer reports. A peer that
//! later reports lower values has been rolled back. The decision logic is in
//! `kvd_core::membership::start`.

use super::position;
use crate::node::events::EventCode;
use crate::node::peer::Peer;
use crate::node::{Cluster, Node, data_loss};
use crate::store_errors::store_error_to_failure;
use futures_util::future::join_all;
use kvd_core::id::{Incarnation, Uid};
use kvd_core::membership::data_loss::Event;
use kvd_core::membership::start::{
    RecordedStart, StartAnnouncement, StartCheck, accepts_report_from_rolled_back_peer,
    check_start, is_ambiguous, yields_to_accuser,
};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use proto::v1::Level;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

/// Maximum time after startup during which a node may resume the incarnation that it used before
/// the restart.
///
/// Each change of incarnation gives the node a new actor ID for every key that it then writes.
/// After this time, the node may have written many keys under its new incarnation, so resuming the
/// previous one would change the actor ID for those keys a second time.
const RESUME_WITHIN: Duration = Duration::from_secs(30);

/// The number of peers that must confirm a restart in a large cluster, where some member is usually
/// down. In a small cluster, all peers must confirm it.
const WITNESSES: usize = 5;

/// Name of the node metadata entry that holds an incarnation followed by the IDs of its witnesses.
const WITNESSES_ENTRY: &str = "witnesses";

/// The interval at which a link that waits for this node's neighbors checks their progress.
const CHECK_IN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum time for which a restarted node delays requests until its neighbors have responded.
const CHECK_IN_MAX: Duration = Duration::from_secs(1);

/// The interval at which the neighbors' WAL positions are persisted. A crash loses any positions
/// that have not been persisted yet.
const PERSIST_INTERVAL: Duration = Duration::from_secs(10);

fn start_entry_name(member: Uid) -> String {
    format!("start/{member}")
}

/// Loads the persisted record of the most recent known process start of `member`.
pub fn load_start(node: &Node, member: Uid) -> Option<RecordedStart> {
    let fact = node.store.node_metadata(&start_entry_name(member)).ok()??; // a storage failure stops the node
    let (count, rest) = fact.split_at_checked(8)?;
    let (incarnation, position) = rest.split_at_checked(16)?;
    let count = u64::from_be_bytes(count.try_into().ok()?);
    // Older versions did not store the WAL position.
    let position = position.try_into().map_or(0, u64::from_be_bytes);
    Some(RecordedStart { count, incarnation: Incarnation::from_slice(incarnation)?, position })
}

async fn persist_start(node: &Node, member: Uid, it: RecordedStart) -> Result<(), Failure> {
    let mut fact = it.count.to_be_bytes().to_vec();
    fact.extend(it.incarnation.to_bytes());
    fact.extend(it.position.to_be_bytes());
    let stored = node.store.put_node_metadata(&start_entry_name(member), fact).await;
    let stored = stored.map_err(|_| errors::storage_writer_exited())?;
    stored.map_err(|error| store_error_to_failure(&error))
}

/// Persists the neighbors' WAL positions at regular intervals while this node is storing writes.
///
/// Persisting them advances this node's own position, so an idle node must not persist them, or
/// idle neighbors would keep persisting each other's positions.
pub async fn run_position_writer(node: Arc<Node>) {
    let (mut write_count, mut was_writing) = (node.store.write_count(), false);
    loop {
        clock::sleep_until_tick(PERSIST_INTERVAL).await;

        let previous_count = mem::replace(&mut write_count, node.store.write_count());
        let is_writing = write_count != previous_count;

        // A neighbor can report its position for a write after this node has stored that write.
        if is_writing || was_writing {
            persist_wal_positions(&node).await;
        }
        was_writing = is_writing;
    }
}

/// Persists the last WAL position that each neighbor reported.
pub async fn persist_wal_positions(node: &Node) {
    let Some(cluster) = node.layouts.cluster() else { return };
    let writes = cluster.neighbor_peers().map(|peer| persist_wal_position(node, peer));
    join_all(Vec::from_iter(writes)).await;
}

/// Persists the last WAL position that `peer` reported, if it has advanced.
pub(crate) async fn persist_wal_position(node: &Node, peer: &Peer) {
    let mut newest = peer.start.lock().await;
    let Some(before) = *newest else { return };
    if let Some(it) = peer.latest_start()
        && it.position > before.position
        && persist_start(node, peer.uid, it).await.is_ok()
    {
        *newest = Some(it);
    }
}

/// Checks whether `peer` has been rolled back, by comparing the startup record in its first message
/// with the latest one recorded for it.
///
/// A newer startup record is persisted before this node responds, so that rollback detection still
/// works if this node crashes.
pub async fn check_peer_start(
    node: &Arc<Node>,
    cluster: &Cluster,
    peer: &Peer,
    reported: StartAnnouncement,
) -> Result<StartCheck, Failure> {
    if !peer.has_confirmed() {
        report_first_contact(node, cluster, peer);
    }
    let mut newest = peer.start.lock().await;
    let verdict = check_reported_start(node, cluster, peer, reported);
    match verdict {
        StartCheck::Known => {}
        StartCheck::Newer => {
            let StartAnnouncement { count, incarnation, recovered: position, .. } = reported;
            let it = RecordedStart { count, incarnation, position };
            persist_start(node, peer.uid, it).await?;
            *newest = Some(it);
            peer.record_start(it);
        }
        // The peer reconnects until it has recorded the loss, which must not flood the event log.
        StartCheck::RolledBack(_) | StartCheck::LostWrites if !peer.record_loss_rejection() => {}
        StartCheck::RolledBack(count) => {
            let name = cluster.name_of(peer.uid);
            let message = format!(
                "{name} is running on an older copy of its data directory: it reports start {}, \
                 but start {count} was already seen",
                reported.count
            );
            node.events.add(EventCode::DataLoss, Level::Degraded, message);
        }
        StartCheck::LostWrites => {
            let name = cluster.name_of(peer.uid);
            let message = format!(
                "{name} has lost writes that were on its disk: start {} recovered less of the \
                 WAL than the node had previously reported",
                reported.count
            );
            node.events.add(EventCode::DataLoss, Level::Degraded, message);
        }
    }
    Ok(verdict)
}

/// Compares the startup record that `peer` reports with the one recorded for it.
///
/// The WAL position counts only for a neighbor. Any other peer may have lost data and recovered it
/// since it last connected to this node, and would then be rejected indefinitely. For the
/// same reason, a node whose own records may come from a snapshot ignores ambiguous evidence.
pub fn check_reported_start(
    node: &Node,
    cluster: &Cluster,
    peer: &Peer,
    reported: StartAnnouncement,
) -> StartCheck {
    let recorded = peer.latest_start();
    if is_ambiguous(recorded, reported) && !node.read_eligibility.is_eligible() {
        return StartCheck::Newer;
    }
    match check_start(recorded, reported) {
        StartCheck::LostWrites if !cluster.neighbors.contains(&peer.uid) => StartCheck::Newer,
        verdict => verdict,
    }
}

/// Returns whether this node must accept an accusation from `peer`, although that peer appears to
/// have lost writes too.
pub fn must_yield(node: &Node, peer: &Peer, reported: StartAnnouncement) -> bool {
    let verdict = check_start(peer.latest_start(), reported);
    if accepts_report_from_rolled_back_peer(verdict, node.read_eligibility.is_eligible()) {
        return true;
    }

    let Some(theirs_ms) = *peer.announced_horizon_ms.lock() else { return false };
    is_ambiguous(peer.latest_start(), reported)
        && node
            .status
            .collect()
            .collection_horizon_ms
            .is_some_and(|own_ms| yields_to_accuser(own_ms, theirs_ms))
}

/// Returns whether the startup record `reported` matches the one already recorded for `peer`. The
/// records must match on a bulk link, because a peer opens its bulk link only after reporting its
/// startup on the request link.
pub fn is_known_start(peer: &Peer, reported: StartAnnouncement) -> bool {
    check_start(peer.latest_start(), reported) == StartCheck::Known
}

/// Chooses the witnesses of the current incarnation before a clean shutdown, unless it already has
/// them. An incarnation's witnesses never change, so they have seen every start that resumed it.
#[boxed]
pub async fn choose_witnesses(node: &Node) {
    let incarnation = node.store.incarnation();
    let Some(cluster) = node.layouts.cluster().filter(|cluster| !cluster.is_small()) else {
        return;
    };
    let connected = cluster.linked_peers().into_iter().filter(|peer| peer.is_connected());
    let mut usable: Vec<Uid> = connected.map(|peer| peer.uid).collect();
    if usable.len() < WITNESSES || !load_witnesses(node, incarnation).is_empty() {
        return;
    }
    usable.sort_by_cached_key(|_| clock::random_u64());
    let witnesses = usable[..WITNESSES].iter().flat_map(|uid| uid.to_bytes());
    let entry = incarnation.to_bytes().into_iter().chain(witnesses).collect();
    // Without the entry, the next start needs confirmation from all peers.
    let _ = node.store.put_node_metadata(WITNESSES_ENTRY, entry).await;
}

/// Opens links to the witnesses of the previous incarnation, which need not be neighbors.
pub fn connect_to_witnesses(node: &Node) {
    let resumable = node.identity.lock_directory().resumable_incarnation();
    let Some((cluster, resumable)) = node.layouts.cluster().zip(resumable) else { return };
    for peer in load_witnesses(node, resumable).iter().filter_map(|uid| cluster.peers.get(uid)) {
        peer.keep_linked_for(RESUME_WITHIN);
    }
}

/// Ends the check-in once every neighbor has responded or failed.
pub fn start_check_in(node: &Arc<Node>) {
    let Some(cluster) = node.layouts.cluster() else { return };
    let (this, until) = (Arc::clone(node), clock::now() + CHECK_IN_MAX);
    node.spawn(async move {
        let is_pending = |peer: &Arc<Peer>| !peer.has_confirmed() && !peer.has_ever_failed();
        while clock::now() < until && cluster.neighbor_peers().any(is_pending) {
            tokio::time::sleep(CHECK_IN_POLL_INTERVAL).await;
        }
        data_loss::observe(&this, &Event::CheckedIn);
    });
}

/// Delays a link from the peer `from` until this node has reported its restart to every reachable
/// neighbor. Only neighbors check a node's starts and WAL position, so any other peer would
/// accept responses from a data directory that was rolled back.
pub async fn wait_for_check_in(node: &Node, from: Uid) {
    let is_pending = |cluster: Arc<Cluster>| {
        !cluster.neighbors.contains(&from)
            && cluster.neighbor_peers().any(|peer| peer.is_dormant() && !peer.has_confirmed())
    };
    while node.process.uptime() < RESUME_WITHIN
        && node.identity.start().count > 1
        && node.layouts.cluster().is_some_and(is_pending)
    {
        tokio::time::sleep(CHECK_IN_POLL_INTERVAL).await;
    }
}

/// Returns the witnesses of `incarnation`, or an empty list if none were chosen.
fn load_witnesses(node: &Node, incarnation: Incarnation) -> Vec<Uid> {
    let entry = node.store.node_metadata(WITNESSES_ENTRY).ok().flatten().unwrap_or_default();
    let witnesses = entry.strip_prefix(&incarnation.to_bytes()).unwrap_or_default();
    witnesses.chunks(size_of::<Uid>()).filter_map(Uid::from_slice).collect()
}

/// Handles a peer's confirmation that this node's data directory has not been rolled back. If the
/// last shutdown was clean, and either all peers or all witnesses have confirmed, the node switches
/// back to the incarnation that it used before the restart.
pub fn on_peer_confirmed(node: &Arc<Node>, peer: &Peer) {
    let Ok(cluster) = node.cluster() else { return };
    if cluster.neighbors.contains(&peer.uid) {
        position::release(node);
    }
    report_first_contact(node, &cluster, peer);
    let resumable = node.identity.lock_directory().resumable_incarnation();
    let Some(resumable) = resumable.filter(|_| node.process.uptime() < RESUME_WITHIN) else {
        return;
    };
    let has_confirmed = |uid: &Uid| cluster.peers.get(uid).is_some_and(|peer| peer.has_confirmed());
    let have_confirmed = |uids: Vec<Uid>| !uids.is_empty() && uids.iter().all(has_confirmed);
    if !cluster.peers.keys().all(has_confirmed) && !have_confirmed(load_witnesses(node, resumable))
    {
        return;
    }
    if let Some(incarnation) = node.identity.lock_directory().resume_incarnation() {
        node.store.set_incarnation(incarnation);
        tracing::info!(%incarnation, "peers confirmed the last start; resuming the previous incarnation");
    }
}

/// Informs a recovering node's state machine of the first contact with a neighbor that was down.
fn report_first_contact(node: &Node, cluster: &Cluster, peer: &Peer) {
    if !node.read_eligibility.is_eligible()
        && peer.has_ever_failed()
        && cluster.neighbors.contains(&peer.uid)
    {
        data_loss::observe(node, &Event::NeighborReturned);
    }
}
