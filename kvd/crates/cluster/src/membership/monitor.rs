//! Measures this node's disk, process and links, and publishes its health. The decision logic is in
//! [`kvd_core::membership::sickness`] and [`kvd_core::membership::starvation`].

use crate::node::events::EventCode;
use crate::node::wire::sickness_to_wire;
use crate::node::{Cluster, Node};
use kvd_core::health::fitness::LINK_FAULTS_MAX;
use kvd_core::membership::directory::MemberStatus;
use kvd_core::membership::liveness::State;
use kvd_core::membership::sickness::{LinkState, NodeMonitor, NodeSample, PeerSample, Sickness};
use kvd_core::membership::starvation::StarvationMonitor;
use kvd_runtime::clock;
use kvd_runtime::task::{self, boxed};
use kvd_runtime::worker::{self, Worker};
use proto::v1::{Level, LinkFault};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The interval between measurements of the scheduling delay.
const TICK: Duration = Duration::from_millis(250);

/// The interval between diagnoses.
const INTERVAL: Duration = Duration::from_secs(1);

/// An idle disk is probed once in this many intervals.
const PROBE_INTERVALS: u64 = 2;

/// The shortest delay of an idle thread that counts as a stall of the process.
const STALL_MIN: Duration = Duration::from_millis(100);

/// Monitors the node until it stops.
#[boxed]
pub async fn run(node: Arc<Node>) {
    let stalled_ms = Arc::new(AtomicU64::new(0));
    let measuring = measure_stalls(node.stop.clone(), Arc::clone(&stalled_ms));
    if let Err(error) = Worker::spawn(thread::Builder::new().name("kvd-stalls".into()), measuring) {
        tracing::warn!(%error, "cannot start the thread that detects stalls of the process");
    }
    let (mut monitor, mut starvation) = (NodeMonitor::default(), StarvationMonitor::default());
    let mut announced = None;
    for interval in 0..=u64::MAX {
        let (end, mut scheduling_delay) =
            (clock::next_tick(clock::now(), INTERVAL), Duration::ZERO);
        while clock::now() < end {
            let due = clock::next_tick(clock::now(), TICK);
            tokio::time::sleep_until(due).await;
            scheduling_delay = scheduling_delay.max(due.elapsed());
            // A small cluster has too few links for reconnections to overload it.
            let late_ms = if node.is_cluster_small() { 0 } else { due.elapsed().as_millis() };
            let multiplier = starvation.observe(late_ms as u64, node.process.uptime_ms());
            node.process.set_timeout_multiplier(multiplier);
            node.links.refresh_round_trip();
            announce_status_change(&node, &mut announced);
        }
        let disk = node.store.disk_activity().take_sample();
        // A slow disk is probed continuously, because it gets few requests while it is avoided.
        if interval % PROBE_INTERVALS == 0 || !node.vitals.health().disk_latency.is_zero() {
            probe_disk_if_idle(&node);
        }
        let process_stall = Duration::from_millis(stalled_ms.swap(0, Ordering::Relaxed));
        diagnose(&node, &mut monitor, NodeSample { disk, process_stall, scheduling_delay });
    }
}

/// Adds up the time for which the process does not run. This needs its own thread, because a task is
/// also late if the node is merely busy.
async fn measure_stalls(stop: CancellationToken, stalled_ms: Arc<AtomicU64>) {
    while !stop.is_cancelled() {
        let due = clock::now() + TICK / 2;
        worker::sleep(TICK / 2).await;
        if due.elapsed() >= STALL_MIN {
            stalled_ms.fetch_add(due.elapsed().as_millis() as u64, Ordering::Relaxed);
        }
    }
}

fn probe_disk_if_idle(node: &Node) {
    if node.store.disk_activity().is_idle() {
        let store = node.store.clone();
        task::spawn(async move { store.probe_disk().await });
    }
}

/// Completes if the disk has stopped responding. This works after the node's tasks have been stopped.
pub async fn wait_until_disk_stalls(node: &Node) {
    while !node.store.disk_activity().take_sample().is_stalled() {
        tokio::time::sleep(INTERVAL).await;
        probe_disk_if_idle(node);
    }
}

fn diagnose(node: &Node, monitor: &mut NodeMonitor, own: NodeSample) {
    let mut peers = Vec::new();
    for peer in node.cluster().map(|cluster| cluster.linked_peers()).unwrap_or_default() {
        peer.vitals.observe_link(match () {
            () if peer.has_failed() => LinkState::Failed,
            () if own.is_busy() => LinkState::Unmeasured,
            () => LinkState::Working,
        });
        let state = peer.vitals.snapshot();
        if !state.link.is_down() && !peer.is_dormant() {
            peers.push(PeerSample {
                reported: state.reported,
                link_avoid_percent: state.link_avoid_percent(),
                is_remote: peer.remote_region.is_some(),
            });
        }
    }
    let (before, health) = (node.vitals.health(), monitor.observe(own, &peers));
    node.vitals.publish(health);
    if health.sickness != before.sickness {
        node.admission.changed.notify_one(); // a hung disk affects readiness
        match proto::health::describe(sickness_to_wire(health.sickness)) {
            Some(cause) => node.events.add(
                EventCode::Sickness,
                Level::Degraded,
                format!("{} has a {cause}", node.name()),
            ),
            None => node.events.add(
                EventCode::Sickness,
                Level::Ok,
                format!("{} is healthy again", node.name()),
            ),
        }
    }
}

/// Sends an early heartbeat to each neighbor if this node's status has changed since `announced`. In
/// a large cluster, the next periodic heartbeat may be many seconds away.
fn announce_status_change(node: &Node, announced: &mut Option<MemberStatus>) {
    let (Ok(cluster), status) = (node.cluster(), node.member_status()) else { return };
    if announced.replace(status).is_some_and(|before| before != status) && !cluster.is_small() {
        cluster.neighbor_peers().for_each(|peer| peer.heartbeat_due.notify_one());
    }
}

/// Returns some of this node's slow or failed links to members that are up. The sickness of a peer
/// already explains its links.
pub fn list_link_faults(node: &Node, cluster: &Cluster) -> Vec<LinkFault> {
    let faults = cluster.linked_peers().into_iter().filter_map(|peer| {
        let state = peer.vitals.snapshot();
        let has_failed = peer.has_failed() && !peer.is_new();
        let is_slow = state.link_avoid_percent() > 0 && !state.reported.has_slow_links;
        let is_explained =
            matches!(state.reported.sickness, Some(Sickness::Network | Sickness::Process));
        let down_for = INTERVAL * state.link.failed_intervals();
        let is_up = || node.liveness.get(peer.uid).state.suspect_as_up() == State::Up;
        ((has_failed || is_slow) && !is_explained && is_up()).then(|| LinkFault {
            uid: peer.uid.to_bytes().to_vec().into(),
            down_for_ms: has_failed.then_some(down_for.as_millis() as u64),
        })
    });
    faults.take(LINK_FAULTS_MAX).collect()
}
