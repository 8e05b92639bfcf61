//! The true state of the cluster. Checkers use it to decide which guarantees apply to a request.

use super::plan::{ADMIN_NODE, Plan, Workload};
use super::report::now_ms;
use kvd::simulation::Node;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The maximum pause between the requests of a burst.
const BURST_PAUSE_MS: u64 = 30;

pub(super) struct World {
    pub plan: Plan,
    pub uids: Vec<Uid>,
    /// The correct wall-clock time at the start of the schedule.
    pub start_unix_ms: u64,
    /// Set once the faults have ended and the replicas have converged.
    pub is_healed: watch::Sender<bool>,
    /// Notified whenever a cluster change has been submitted.
    pub changed: Notify,
    pub state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    pub nodes: Vec<NodeState>,
    /// The periods in which nodes were down or whose writes they lost.
    pub outages: Vec<Range<u64>>,
    /// The time of the last sample in which a layout transition was in progress.
    pub rebalanced_at_ms: Option<u64>,
    /// The truncations of each keyspace that may have been applied.
    pub truncations: BTreeMap<String, Vec<Truncation>>,
    /// The number of clients that are still sending requests.
    pub active_clients: usize,
}

#[derive(Clone, Default)]
pub(super) struct NodeState {
    pub running: Option<Arc<Node>>,
    /// The last time at which the node was affected by a fault, or was recovering from data loss.
    pub disturbed_at_ms: Option<u64>,
    /// The time since which the node has been stopped or paused without interruption.
    pub down_since_ms: Option<u64>,
    /// The time since which the node has been down, isolated or recovering without interruption.
    pub impaired_since_ms: Option<u64>,
    /// Whether the node is impaired by a fault, and not only by its recovery from a data loss.
    pub is_unreachable: bool,
    pub has_restarted: bool,
    /// Whether the node's disk has been wiped or rolled back.
    pub has_lost_data: bool,
    /// Whether the node must stay down, because it may have been removed as dead.
    pub is_condemned: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Truncation {
    pub requested_at_ms: u64,
    /// When the node that received the request reported that it had applied it.
    pub applied_at_ms: Option<u64>,
    pub completed_at_ms: Option<u64>,
}

impl State {
    /// Returns the last time at which a layout transition was in progress. A transition can have
    /// started since the last sample.
    pub(super) fn last_rebalance_ms(&self) -> Option<u64> {
        let mut clusters =
            self.nodes.iter().filter_map(|node| node.running.as_ref()?.cluster().ok());
        if clusters.any(|cluster| !cluster.history.is_settled()) {
            return Some(now_ms());
        }
        self.rebalanced_at_ms
    }
}

impl NodeState {
    pub(super) fn is_stable_since(&self, since_ms: u64) -> bool {
        self.disturbed_at_ms.is_none_or(|at_ms| at_ms < since_ms)
    }
}

impl World {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns whether the workloads are still sending requests.
    pub(super) fn is_running(&self) -> bool {
        now_ms() < self.plan.run_ms
    }

    pub(super) fn index_of(&self, uid: Uid) -> usize {
        self.uids.iter().position(|it| *it == uid).unwrap()
    }

    pub(super) fn stored_key(&self, workload: &Workload, key: &str) -> Key {
        let cluster = self.state().nodes[ADMIN_NODE].running.as_ref().unwrap().cluster().unwrap();
        let keyspace = cluster.keyspace(&workload.keyspace.name).unwrap().id();
        Key::new(keyspace, key.to_owned().into()).unwrap()
    }

    /// Pauses a client for up to `pause_ms`. Clients send bursts around the start and the end of each
    /// fault, and wake up after each change, because most defects need a request in flight at that time.
    pub(super) async fn pause(&self, pause_ms: u64) {
        let now_ms = now_ms();
        let edges =
            self.plan.faults().flat_map(|(at_ms, fault)| [at_ms, at_ms + fault.duration_ms]);
        let upcoming = edges.filter(|edge_ms| now_ms < edge_ms + 2 * BURST_PAUSE_MS);
        let until_burst = |edge_ms: u64| {
            edge_ms.saturating_sub(now_ms + BURST_PAUSE_MS) + pause_ms % BURST_PAUSE_MS
        };
        tokio::select! {
            () = sleep_ms(2 + upcoming.map(until_burst).fold(pause_ms, u64::min)) => {}
            () = self.changed.notified() => {}
        }
    }

    /// Reports that a client has sent its last request, and waits until the cluster has healed.
    pub(super) async fn wait_until_healed(&self) {
        self.state().active_clients -= 1;
        self.is_healed.subscribe().wait_for(|is_healed| *is_healed).await.unwrap();
    }
}

pub(super) async fn sleep_ms(duration_ms: u64) {
    tokio::time::sleep(Duration::from_millis(duration_ms)).await;
}
