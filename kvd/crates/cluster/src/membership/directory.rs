//! Failure detection in a sparse cluster. This module feeds the state of this node's links into the
//! member directory, gossips the directory's changes, and derives the liveness of all members from
//! it. The decision logic is in [`kvd_core::membership::directory`].

use super::monitor::list_link_faults;
use crate::node::events::EventCode;
use crate::node::peer::Peer;
use crate::node::wire::{sickness_from_wire, sickness_to_wire};
use crate::node::{Cluster, Node};
use kvd_core::id::Uid;
use kvd_core::membership::directory::{Directory, FailedLink, MemberReport, MemberStatus};
use kvd_core::membership::liveness::State;
use kvd_core::membership::monitoring::MonitoredMembers;
use kvd_runtime::clock;
use kvd_runtime::sync::{Mutex, MutexGuard};
use prost::Message;
use proto::health::LINK_DOWN_MS;
use proto::v1::{self, Level, MemberReports, answer, call};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const GOSSIP_TIMEOUT: Duration = Duration::from_secs(5);

/// The failure detector of a node in a sparse cluster.
#[derive(Default)]
pub(super) struct DirectoryDetector(Mutex<DetectorState>);

#[derive(Default)]
struct DetectorState {
    directory: Directory,
    /// The members as of the last check.
    peers: Arc<BTreeMap<Uid, Arc<Peer>>>,
    monitored: MonitoredMembers,
    failed_links: BTreeMap<Uid, FailedLink>,
    /// The directory's sequence number as of the last check.
    applied: u64,
    /// The members that are suspected, are sick or have a failed link. Their states change over time.
    unstable: BTreeSet<Uid>,
    /// Whether a peer has sent its whole directory. A node starts with an empty one.
    has_fetched_directory: bool,
    /// Whether the absence of a suspicion means that a member is up.
    is_informed: bool,
    cursors: BTreeMap<Uid, GossipCursor>,
}

/// The progress of sending the directory to one peer.
#[derive(Default)]
struct GossipCursor {
    /// The time at which the link was established, and the last sequence number that the peer
    /// acknowledged on it. After a reconnection, the peer may have restarted with an empty directory.
    acknowledged: Option<(u64, u64)>,
    is_in_flight: bool,
}

impl DirectoryDetector {
    /// Updates the directory, the permanent links and the liveness states, and gossips any changes.
    pub(super) fn check(self: &Arc<Self>, node: &Arc<Node>, cluster: &Cluster) {
        let mut state = self.lock();
        let has_new_layout = !Arc::ptr_eq(&state.peers, &cluster.peers);
        if has_new_layout && !state.peers.keys().eq(cluster.peers.keys()) {
            state.directory.retain(|uid| uid == node.uid || cluster.peers.contains_key(&uid));
            // Reports about the new members may have been ignored, so request them again.
            state.cursors.clear();
        }
        state.peers = Arc::clone(&cluster.peers);
        let is_lasting =
            |fault: &v1::LinkFault| fault.down_for_ms.is_none_or(|ms| ms >= LINK_DOWN_MS);
        let has_link_faults = list_link_faults(node, cluster).iter().any(is_lasting);
        state.directory.publish(node.uid, MemberStatus { has_link_faults, ..node.member_status() });
        let linked = cluster.linked_peers();
        state.suspect_failed_links(&linked, node.process.uptime_ms());
        state.update_permanent_links(node.uid, cluster, has_new_layout);

        let is_informed = state.has_fetched_directory
            && !state.monitored.has_gap
            && linked.iter().any(|peer| peer.is_connected());
        let is_reset = std::mem::replace(&mut state.is_informed, is_informed) != is_informed;
        let mut changed = std::mem::take(&mut state.unstable);
        match has_new_layout || is_reset {
            true => changed = cluster.peers.keys().copied().collect(),
            false => changed.extend(state.directory.changes_since(state.applied).map(|it| it.0)),
        }
        state.applied = state.directory.sequence();
        for peer in changed.iter().filter_map(|uid| cluster.peers.get(uid)) {
            state.update_liveness(node, cluster, peer);
        }

        let is_connected = |uid: &Uid| cluster.peers.get(uid).is_some_and(|it| it.is_connected());
        let neighbors =
            cluster.neighbors.range(node.uid..).chain(cluster.neighbors.range(..node.uid));
        let targets = state.monitored.gossip_targets(neighbors.copied(), is_connected);
        state.cursors.retain(|uid, _| targets.contains(uid));
        targets.iter().for_each(|uid| self.gossip(node, &mut state, &cluster.peers[uid]));
    }

    /// Sends `peer` the changes that it has not acknowledged. The first call on a link exchanges the
    /// whole directory in both directions.
    fn gossip(self: &Arc<Self>, node: &Arc<Node>, state: &mut DetectorState, peer: &Arc<Peer>) {
        let (link, sequence) = (peer.connected_ms(), state.directory.sequence());
        let cursor = state.cursors.entry(peer.uid).or_default();
        let since = cursor.acknowledged.filter(|it| it.0 == link).map(|it| it.1);
        if since == Some(sequence) || std::mem::replace(&mut cursor.is_in_flight, true) {
            return;
        }
        let reports = state.encode_changes(since.unwrap_or(0));
        let request = MemberReports { reports, fetch_all: since.is_none() };
        let (this, shared, peer) = (Arc::clone(self), Arc::clone(node), Arc::clone(peer));
        node.spawn(async move {
            let (bytes, until) = (request.encoded_len(), clock::now() + GOSSIP_TIMEOUT);
            let response = peer.call(call::Body::Reports(request), bytes, until).await;
            if let Ok(answer::Body::Reports(theirs)) = &response {
                this.handle_reports(&shared, theirs);
                // The first response on any link contains the whole directory.
                if !std::mem::replace(&mut this.lock().has_fetched_directory, true) {
                    shared.liveness.link_changed.notify_one();
                }
            }
            if let Some(cursor) = this.lock().cursors.get_mut(&peer.uid) {
                cursor.is_in_flight = false;
                cursor.acknowledged = response.ok().map(|_| (link, sequence));
            }
        });
    }

    /// Merges a peer's reports into the directory, and returns the response.
    pub(super) fn handle_reports(&self, node: &Node, received: &MemberReports) -> MemberReports {
        let Ok(cluster) = node.cluster() else { return MemberReports::default() };
        let (mut state, now_ms) = (self.lock(), node.process.uptime_ms());
        let before = state.directory.sequence();
        for (uid, report) in received.reports.iter().filter_map(report_from_wire) {
            if uid == node.uid || cluster.peers.contains_key(&uid) {
                state.directory.merge(uid, report, now_ms);
            }
        }
        if state.directory.sequence() != before {
            node.liveness.link_changed.notify_one();
        }
        let reports = if received.fetch_all { state.encode_changes(0) } else { Vec::new() };
        MemberReports { reports, fetch_all: false }
    }

    /// Discards the directory and its effects on the peers, because the cluster is a full mesh.
    pub(super) fn reset(&self) {
        let state = std::mem::take(&mut *self.lock());
        state.peers.values().for_each(|peer| peer.record_gossip(State::Up, None));
    }

    fn lock(&self) -> MutexGuard<'_, DetectorState> {
        self.0.lock()
    }
}

impl DetectorState {
    fn suspect_failed_links(&mut self, linked: &[Arc<Peer>], now_ms: u64) {
        let mut previous = std::mem::take(&mut self.failed_links);
        for peer in linked.iter().filter(|peer| peer.has_failed() && !peer.is_new()) {
            let mut link = previous.remove(&peer.uid).unwrap_or(FailedLink::new(now_ms));
            if link.should_suspect(self.directory.report(peer.uid).is_suspected, now_ms) {
                self.directory.suspect(peer.uid, now_ms);
            }
            self.failed_links.insert(peer.uid, link);
            self.unstable.insert(peer.uid);
        }
    }

    fn update_permanent_links(&mut self, me: Uid, cluster: &Cluster, has_new_layout: bool) {
        let is_live =
            |uid| !self.directory.report(uid).is_suspected && !self.failed_links.contains_key(&uid);
        let monitored = MonitoredMembers::select(me, &cluster.peers, is_live);
        if monitored == self.monitored && !has_new_layout {
            return;
        }
        let mut wanted = BTreeSet::clone(&cluster.neighbors);
        wanted.extend(monitored.successors.iter().chain(&monitored.shortcuts));
        let linked = cluster.linked_peers();
        for peer in wanted.iter().filter_map(|uid| cluster.peers.get(uid)).chain(&linked) {
            peer.set_permanent(wanted.contains(&peer.uid));
        }
        self.monitored = monitored;
    }

    fn update_liveness(&mut self, node: &Node, cluster: &Cluster, peer: &Peer) {
        let gossiped =
            self.directory.state(peer.uid, cluster.peers.len(), node.process.uptime_ms());
        // A neighbor's heartbeats report its status sooner than the directory does.
        let status = self.directory.report(peer.uid).status;
        peer.record_gossip(gossiped, (!cluster.neighbors.contains(&peer.uid)).then_some(status));
        let is_stable = gossiped == State::Up
            && !peer.has_failed()
            && !peer.vitals.is_sick()
            && status.sickness.is_none();
        if !is_stable || (!self.is_informed && !peer.is_idle()) {
            self.unstable.insert(peer.uid);
        }
        let state = match gossiped {
            _ if peer.vitals.is_hung() => State::Down,
            _ if peer.is_connected() => State::Up,
            State::Up | State::Suspect if !self.is_informed => State::Unknown,
            state => state,
        };
        let was_down = node.liveness.get(peer.uid).state == State::Down;
        if !node.liveness.update(peer.uid, state, peer.is_usable()) {
            return;
        }
        if state == State::Down {
            let text = format!("{} down: {}", cluster.name_of(peer.uid), peer.unavailable_reason());
            node.events.add(EventCode::PeerDown, Level::Degraded, text);
        } else if was_down {
            node.events.add(
                EventCode::PeerUp,
                Level::Ok,
                format!("{} up", cluster.name_of(peer.uid)),
            );
        }
    }

    fn encode_changes(&self, since: u64) -> Vec<v1::MemberReport> {
        self.directory.changes_since(since).map(report_to_wire).collect()
    }
}

fn report_to_wire((uid, report): (Uid, MemberReport)) -> v1::MemberReport {
    v1::MemberReport {
        uid: uid.to_bytes().to_vec().into(),
        version: report.version,
        suspected: report.is_suspected,
        draining: report.status.is_draining,
        disk_full: report.status.is_disk_full,
        lost_data: report.status.has_lost_data,
        clock_skewed: report.status.is_clock_skewed,
        has_link_faults: report.status.has_link_faults,
        has_lost_keys: report.status.has_lost_keys,
        crash_looping: report.status.is_crash_looping,
        has_unrecovered_damage: report.status.has_unrecovered_damage,
        uses_deleted_file: report.status.uses_deleted_file,
        conditions: report.status.conditions,
        sickness: sickness_to_wire(report.status.sickness).into(),
    }
}

fn report_from_wire(wire: &v1::MemberReport) -> Option<(Uid, MemberReport)> {
    let status = MemberStatus {
        is_draining: wire.draining,
        is_disk_full: wire.disk_full,
        has_lost_data: wire.lost_data,
        is_clock_skewed: wire.clock_skewed,
        has_link_faults: wire.has_link_faults,
        has_lost_keys: wire.has_lost_keys,
        is_crash_looping: wire.crash_looping,
        has_unrecovered_damage: wire.has_unrecovered_damage,
        uses_deleted_file: wire.uses_deleted_file,
        conditions: wire.conditions,
        sickness: sickness_from_wire(wire.sickness()),
    };
    let report = MemberReport { version: wire.version, is_suspected: wire.suspected, status };
    Some((Uid::from_slice(&wire.uid)?, report))
}
