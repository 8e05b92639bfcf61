//! Compares the system clock with the clocks of peers, and sets the time that this node uses. The
//! decision logic is in [`kvd_core::membership::clock_vote`].
//!
//! Between two comparisons, the node's time advances with the monotonic clock. A step of the system
//! clock therefore has no effect until it has been checked.

use super::Node;
use kvd_core::health::summary::describe_clock_offset;
use kvd_core::id::Uid;
use kvd_core::membership::clock_vote::{self, ClockDecision, Clocks, ROUND_TRIP_MS_MAX};
use kvd_runtime::clock;
use kvd_runtime::sync::{Mutex, MutexGuard};
use kvd_runtime::task::boxed;
use proto::v1::{BeatAnswer, Level};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::Instant;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The number of heartbeat intervals for which a reading of a peer's clock is used.
const READING_HEARTBEATS: u32 = 3;

/// The recent readings of the peers' clocks, and the last decision.
#[derive(Default)]
pub struct ClockMonitor(Mutex<MonitorState>);

#[derive(Default)]
struct MonitorState {
    readings: BTreeMap<Uid, (Instant, Clocks)>,
    decision: ClockDecision,
}

impl ClockMonitor {
    /// Returns how far the system clock is ahead, or 0 if it is not known to be wrong.
    pub fn offset_ms(&self) -> i64 {
        self.lock().decision.offset_ms
    }

    /// Returns whether the node's time has been verified since it started.
    pub fn is_verified(&self) -> bool {
        self.lock().decision.verified.is_some()
    }

    /// Builds the response to a heartbeat.
    pub fn build_report(&self) -> BeatAnswer {
        let verified_ms = if self.is_verified() { clock::now_ms() } else { 0 };
        BeatAnswer { system_ms: read_system_us() / 1000, verified_ms }
    }

    fn lock(&self) -> MutexGuard<'_, MonitorState> {
        self.0.lock()
    }
}

/// Checks the system clock until the node stops.
#[boxed]
pub async fn run(node: Arc<Node>) {
    let mut layouts = node.layouts.subscribe();
    while node.layouts.cluster().is_none() {
        let _ = layouts.changed().await; // the sender lives as long as `node`
    }
    loop {
        check(&node);
        clock::sleep_until_tick(CHECK_INTERVAL).await;
    }
}

/// Records a peer's response to the heartbeat that was sent at `sent`.
pub(crate) fn record_report(node: &Node, peer: Uid, report: BeatAnswer, sent: Instant) {
    let received_us = clock::monotonic_us();
    let round_trip_us = sent.elapsed().as_micros() as u64;
    if report.system_ms == 0 || round_trip_us > ROUND_TRIP_MS_MAX * 1000 {
        return;
    }
    let read_us = received_us.saturating_sub(round_trip_us / 2);
    let to_base = |ms: u64| ms.saturating_mul(1000).saturating_sub(read_us);
    let verified = (report.verified_ms > 0).then(|| to_base(report.verified_ms));
    let clocks = Clocks { system: to_base(report.system_ms), verified };
    node.clock.lock().readings.insert(peer, (sent, clocks));
    // A node that starts with a wrong clock must correct its time before it writes to this peer.
    if !node.clock.is_verified() {
        check(node);
    }
}

fn check(node: &Node) {
    let Some(cluster) = node.layouts.cluster() else { return };
    let expected = cluster.neighbors.len().max(usize::from(!cluster.peers.is_empty()));
    let age_max = READING_HEARTBEATS * node.heartbeat_interval();
    let mut state = node.clock.lock();
    state.readings.retain(|_, (at, _)| at.elapsed() < age_max);
    let peers = Vec::from_iter(state.readings.values().map(|(_, clocks)| *clocks));
    let own = Clocks { system: measure_system_base(), verified: state.decision.verified };
    let decision = clock_vote::decide(own, &peers, expected);
    clock::set_wall_clock_base(decision.verified.filter(|_| expected > 0));
    let before = std::mem::replace(&mut state.decision, decision);
    drop(state);
    if before.offset_ms == 0 && decision.offset_ms != 0 {
        let offset = describe_clock_offset(decision.offset_ms);
        let text = format!("the system clock is {offset}; check this host's time synchronization");
        node.events.add(Level::Degraded, text);
    } else if before.offset_ms != 0 && decision.offset_ms == 0 {
        node.events.add(Level::Ok, "the system clock no longer differs from those of peers".into());
    }
}

/// A pause between the two clock readings can only lower the result, so the highest one is the best.
fn measure_system_base() -> u64 {
    (0..3).map(|_| read_system_us().saturating_sub(clock::monotonic_us())).fold(0, u64::max)
}

fn read_system_us() -> u64 {
    clock::system_time().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64)
}
