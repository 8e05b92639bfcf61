//! Compares the system clock with the clocks of peers, and sets the time that this node uses. The
//! decision logic is in [`kvd_core::membership::clock_vote`].
//!
//! Between two comparisons, the node's time advances with the monotonic clock. A step of the system
//! clock therefore has no effect until it has been checked. A suspend looks like such a step, but
//! makes the node's time wrong instead of the system clock, so requests wait for that check.

use super::Node;
use crate::node::events::EventCode;
use kvd_core::id::Uid;
use kvd_core::membership::clock_vote::{self, ClockDecision, Clocks, ROUND_TRIP_MS_MAX};
use kvd_core::paxos::Lease;
use kvd_core::version::hlc;
use kvd_runtime::clock;
use kvd_runtime::sync::{Mutex, MutexGuard};
use kvd_runtime::task::boxed;
use proto::prose::describe_clock_offset;
use proto::v1::{BeatAnswer, Level};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The number of heartbeat intervals for which a reading of a peer's clock is used.
const READING_HEARTBEATS: u32 = 3;

/// The maximum time for which a node waits for new readings after a step. Slower ones are unusable.
const STEP_WAIT_MAX: Duration = Duration::from_millis(ROUND_TRIP_MS_MAX);

/// The minimum interval between rewinds of the version clock, each of which adds an actor to every key
/// that the node then writes.
const REWIND_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// The recent readings of the peers' clocks, and the last decision.
#[derive(Default)]
pub struct ClockMonitor {
    state: Mutex<MonitorState>,
    /// The base of the system clock at the last decision.
    decided_base: AtomicU64,
    decided: Notify,
}

#[derive(Default)]
struct MonitorState {
    readings: BTreeMap<Uid, (Instant, Clocks)>,
    decision: ClockDecision,
    /// The base of the system clock at the last check.
    system_base: Option<u64>,
    /// The value of [`clock::suspended_us`] at the last check.
    suspended_us: u64,
    /// When the last step was detected. Earlier readings may predate a suspend, and are not used.
    stepped_at: Option<Instant>,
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

    /// Returns the current time if a majority of at least three clocks confirms it.
    pub fn confirmed_now_ms(&self) -> Option<u64> {
        let is_confirmed = self.lock().decision.is_confirmed;
        (is_confirmed && !self.has_unchecked_step()).then(clock::now_ms)
    }

    /// Returns whether the wall clock proves that `lease` has expired.
    pub fn is_overdue(&self, lease: Lease) -> bool {
        // The first test keeps the lock off the path of most requests.
        lease.may_have_expired(clock::now_ms()) && lease.is_overdue(self.confirmed_now_ms())
    }

    /// Builds the response to a heartbeat.
    pub fn build_report(&self) -> BeatAnswer {
        let verified_ms = if self.is_verified() { clock::now_ms() } else { 0 };
        BeatAnswer { system_ms: read_system_us() / 1000, verified_ms }
    }

    fn has_unchecked_step(&self) -> bool {
        !clock_vote::agree(read_system_base(), self.decided_base.load(Ordering::Relaxed))
    }

    fn lock(&self) -> MutexGuard<'_, MonitorState> {
        self.state.lock()
    }
}

/// Waits until a step of the system clock, if there has been one, has been compared with the clocks
/// of the peers. A request must call this before it reads the time.
pub async fn wait_until_checked(node: &Node) {
    if node.clock.has_unchecked_step() {
        Box::pin(wait_for_decision(node)).await;
    }
}

async fn wait_for_decision(node: &Node) {
    let decided = node.clock.decided.notified();
    if let Some(deadline) = check(node)
        && timeout_at(deadline, decided).await.is_err()
    {
        check(node);
    }
}

/// Checks the system clock until the node stops.
#[boxed]
pub async fn run(node: Arc<Node>) {
    let mut layouts = node.layouts.subscribe();
    while node.layouts.cluster().is_none() {
        let _ = layouts.changed().await; // the sender lives as long as `node`
    }
    let mut next_rewind = clock::now();
    loop {
        check(&node);
        if next_rewind <= clock::now()
            && node.clock.is_verified()
            && hlc::is_far_ahead(node.store.clock_ceiling(), clock::now_ms())
        {
            rewind_version_clock(&node);
            next_rewind = clock::now() + REWIND_INTERVAL_MIN;
        }
        clock::sleep_until_tick(CHECK_INTERVAL).await;
    }
}

fn rewind_version_clock(node: &Node) {
    let mut directory = node.identity.lock_directory();
    let incarnation = directory.replace_incarnation();
    drop(node.store.rewind_clock(incarnation)); // a storage failure stops the node
    tracing::warn!(%incarnation, "new versions were dated in the future; starting a new incarnation");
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
    // A node with a wrong time must correct it before it writes to this peer. A node that has just
    // started must confirm its time before it serves a value that expired while it was down.
    let decision = node.clock.lock().decision;
    let agrees = decision.verified.is_some_and(|base| clock_vote::agree(base, clocks.system));
    if !agrees || !decision.is_confirmed || node.clock.has_unchecked_step() {
        check(node);
    }
}

/// Sets the node's time. If that must wait for new readings, returns the end of the wait instead.
fn check(node: &Node) -> Option<Instant> {
    let cluster = node.layouts.cluster()?;
    let expected = cluster.neighbors.len().max(usize::from(!cluster.peers.is_empty()));
    let age_max = READING_HEARTBEATS * node.heartbeat_interval();
    let mut state = node.clock.lock();
    let (system, suspended_us) = (measure(read_system_base), measure(clock::suspended_us));
    if state.system_base.replace(system).is_some_and(|base| !clock_vote::agree(base, system)) {
        // If the kernel has counted the suspend, even an isolated node can correct its time.
        let missed_us = suspended_us.saturating_sub(state.suspended_us);
        state.decision.verified = state.decision.verified.map(|base| base + missed_us);
        state.stepped_at = Some(clock::now());
        cluster.neighbor_peers().for_each(|peer| peer.heartbeat_due.notify_one());
    }
    state.suspended_us = suspended_us;
    let stepped_at = state.stepped_at;
    state.readings.retain(|_, (at, _)| at.elapsed() < age_max && Some(*at) >= stepped_at);
    let peers = Vec::from_iter(state.readings.values().map(|(_, clocks)| *clocks));
    let own = Clocks { system, verified: state.decision.verified };
    let deadline = stepped_at.map(|at| at + STEP_WAIT_MAX).filter(|at| *at > clock::now());
    if deadline.is_some() && !clock_vote::is_conclusive(own, &peers, expected) {
        return deadline;
    }
    let decision = clock_vote::decide(own, &peers, expected);
    clock::set_wall_clock_base(decision.verified.filter(|_| expected > 0));
    let before = std::mem::replace(&mut state.decision, decision);
    node.clock.decided_base.store(system, Ordering::Relaxed);
    drop(state);
    node.clock.decided.notify_waiters();
    if before.offset_ms == 0 && decision.offset_ms != 0 {
        let offset = describe_clock_offset(decision.offset_ms);
        let text = format!("the system clock is {offset}; check this host's time synchronization");
        node.events.add(EventCode::Clock, Level::Degraded, text);
    } else if before.offset_ms != 0 && decision.offset_ms == 0 {
        node.events.add(
            EventCode::Clock,
            Level::Ok,
            "the system clock no longer differs from those of peers".into(),
        );
    }
    None
}

/// A pause between the two clock readings can only lower the result, so the highest one is the best.
fn measure(read_difference: fn() -> u64) -> u64 {
    (0..3).map(|_| read_difference()).fold(0, u64::max)
}

fn read_system_base() -> u64 {
    read_system_us().saturating_sub(clock::monotonic_us())
}

fn read_system_us() -> u64 {
    clock::system_time().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64)
}
