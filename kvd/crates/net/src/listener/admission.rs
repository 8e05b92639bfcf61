//! Admission control for client requests. [`kvd_core::admission`] derives the concurrency limit
//! from recent throughput, so that the node accepts only as many requests as it can complete in
//! time.
//!
//! Each request is checked twice. The first check runs when the headers arrive, so that the body of
//! a rejected request is never decoded. The second runs when the body is complete. Only the second
//! check acquires a permit, because slow senders could otherwise hold all permits.

use super::flows::{Flow, FlowCounts};
use super::large_writes::LargeWrites;
use super::read_memory::ReadMemory;
use super::slow::SlowRequestLog;
use crate::errors::{self, Failure};
use arc_swap::ArcSwapOption;
use kvd_core::admission::{self, Admission, InFlight};
use kvd_runtime::threads::scale_limit;
use kvd_runtime::{clock, preemption};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// Upper bound on the adaptive concurrency limit. Like the lower bound and [`REQUESTS_BUSY`], it
/// [grows with the number of cores](scale_limit).
const REQUESTS_MAX: usize = 4096;

/// Number of in-flight client requests at which the node is considered busy. Background work backs
/// off while the node is busy.
const REQUESTS_BUSY: usize = 256;

/// Maximum delay before each step of background work while the node is busy. This bound ensures
/// that background work slows down under load but is never starved.
const YIELD_MAX: Duration = Duration::from_millis(500);
const YIELD_STEP: Duration = Duration::from_millis(25);

/// Interval between adjustments of the concurrency limit.
const ADJUST_EVERY: Duration = Duration::from_millis(250);

/// Thresholds for reporting load to [`preemption`]. A request counts as contended if at least
/// [`LOADED_CONCURRENCY`] other requests are in flight when it is admitted. The node is considered
/// under load once it admits `LOADED_REQUESTS` contended requests within one [`ADJUST_EVERY`]
/// interval.
const LOADED_REQUESTS: u64 = 256;
const LOADED_CONCURRENCY: u32 = 8;

/// Period, in [`ADJUST_EVERY`] intervals, at which the node's under-load flag is cleared for one
/// interval. The flag enables batch scheduling of threads, which can itself make requests queue up
/// and thereby keep the flag set. Clearing the flag periodically breaks this feedback loop.
const LOADED_RESET_INTERVALS: u64 = 8;

/// The admission controller, which decides whether the node accepts a client request.
pub struct AdmissionControl {
    permits: Semaphore,
    flows: FlowCounts,
    /// The limit on the bytes of large writes in flight.
    pub large_writes: LargeWrites,
    /// The current limit on in-flight requests.
    limit: AtomicUsize,
    /// The total number of completed requests.
    completed: AtomicU64,
    /// The number of requests admitted under contention since the concurrency limit was last
    /// adjusted. Contention means that at least [`LOADED_CONCURRENCY`] other requests were in
    /// flight.
    contended: AtomicU64,
    /// Whether the node is shutting down. In-flight requests are allowed to finish.
    stopping: AtomicBool,
    /// The node's name if an operator has drained the node, or `None` otherwise. The name is used
    /// in error messages. A drained node still acts as a replica.
    drained: ArcSwapOption<String>,
    disk_full: AtomicBool,
    /// Wakes waiters when the node may have started or stopped accepting client requests.
    pub changed: Notify,
    /// The slow request log.
    pub slow: SlowRequestLog,
    /// The memory budget for the objects that requests read.
    pub reads: Arc<ReadMemory>,
}

/// A permit for one in-flight request, released on drop.
pub struct AdmissionPermit<'a> {
    /// The time at which the request was admitted.
    pub since: Instant,
    control: &'a AdmissionControl,
    flow: Flow,
    _permit: SemaphorePermit<'a>,
}

impl Drop for AdmissionPermit<'_> {
    fn drop(&mut self) {
        self.control.flows.remove(self.flow);
        self.control.completed.fetch_add(1, Ordering::Relaxed);
    }
}

impl Default for AdmissionControl {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(total_permits()),
            flows: FlowCounts::new(),
            large_writes: LargeWrites::new(),
            limit: AtomicUsize::new(scale_limit(admission::MIN_LIMIT)),
            completed: AtomicU64::new(0),
            contended: AtomicU64::new(0),
            stopping: AtomicBool::new(false),
            drained: ArcSwapOption::empty(),
            disk_full: AtomicBool::new(false),
            changed: Notify::new(),
            slow: SlowRequestLog::default(),
            reads: Arc::default(),
        }
    }
}

impl AdmissionControl {
    /// Admits a request, or returns an error if the node is overloaded, drained or shutting down.
    pub fn admit(&self, flow: Flow) -> Result<AdmissionPermit<'_>, Failure> {
        self.check_capacity(Some(flow))?;
        let permit = self.permits.try_acquire().map_err(|_| overload_error())?;
        if self.in_flight() > LOADED_CONCURRENCY
            && self.contended.fetch_add(1, Ordering::Relaxed) + 1 == LOADED_REQUESTS
        {
            preemption::set_loaded(true);
        }
        self.flows.add(flow);
        Ok(AdmissionPermit { since: clock::now(), control: self, flow, _permit: permit })
    }

    /// Checks whether a request would be admitted now, without taking a permit.
    pub fn check_capacity(&self, flow: Option<Flow>) -> Result<(), Failure> {
        self.check_accepting()?;
        let in_flight = self.flows.in_flight(flow, self.in_flight() as usize);
        match in_flight.admits_another(self.limit()) {
            true => Ok(()),
            false => Err(overload_error()),
        }
    }

    /// Checks that the node is neither shutting down nor drained, regardless of its load.
    pub fn check_accepting(&self) -> Result<(), Failure> {
        if self.is_stopping() {
            return Err(errors::node_shutting_down());
        }
        match &*self.drained.load() {
            Some(name) => Err(errors::node_drained(name)),
            None => Ok(()),
        }
    }

    /// Returns the current limit on in-flight requests.
    pub fn limit(&self) -> usize {
        self.limit.load(Ordering::Relaxed)
    }

    /// Returns the number of in-flight requests.
    pub fn in_flight(&self) -> u32 {
        (total_permits() - self.permits.available_permits()) as u32
    }

    /// Returns whether the node is shutting down.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// Returns whether the node rejects all client requests because it is shutting down or drained.
    pub fn is_closed(&self) -> bool {
        self.is_stopping() || self.drained.load().is_some()
    }

    /// Returns whether disk usage exceeds the watermark. While it does, the node rejects puts but
    /// still serves other requests.
    pub fn is_disk_full(&self) -> bool {
        self.disk_full.load(Ordering::Relaxed)
    }

    /// Records whether disk usage exceeds the watermark.
    pub fn set_disk_full(&self, is_full: bool) {
        self.disk_full.store(is_full, Ordering::Relaxed);
    }

    /// Drains the node if `node_name` is `Some`, and undrains it otherwise. Returns whether the
    /// state changed.
    pub fn set_drained(&self, node_name: Option<String>) -> bool {
        let drains = node_name.is_some();
        let changed = self.drained.swap(node_name.map(Arc::new)).is_some() != drains;
        if changed {
            self.changed.notify_one();
        }
        changed
    }

    /// Rejects all new requests from now on.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// Waits up to `timeout` for in-flight requests to finish.
    pub async fn wait_for_in_flight(&self, timeout: Duration) {
        let all = self.permits.acquire_many(total_permits() as u32);
        if tokio::time::timeout(timeout, all).await.is_err() {
            tracing::warn!("timed out waiting for in-flight requests; aborting them");
        }
    }

    /// Returns whether enough requests are in flight that background work should yield.
    pub fn is_busy(&self) -> bool {
        self.in_flight() as usize >= scale_limit(REQUESTS_BUSY)
    }

    /// Delays background work while the node is busy with client requests. Waits at most 500 ms.
    pub async fn yield_to_requests(&self) {
        let until = clock::now() + YIELD_MAX;
        while self.is_busy() && clock::now() < until {
            tokio::time::sleep(YIELD_STEP).await;
        }
    }

    /// Periodically adjusts the concurrency limit to the measured throughput. Runs until the node
    /// stops. `round_trip` returns the round-trip time to the most distant peer.
    pub async fn run_limit_adjustment(self: Arc<Self>, round_trip: impl Fn() -> Duration) {
        let mut admission =
            Admission::new(scale_limit(admission::MIN_LIMIT), scale_limit(REQUESTS_MAX));
        let (mut before, mut last_tick) = (0, clock::now());
        for ticks in 1..=u64::MAX {
            clock::sleep_until_tick(ADJUST_EVERY).await;
            let now = self.completed.load(Ordering::Relaxed);
            let ms = last_tick.elapsed().as_millis() as u64;
            if ms == 0 {
                continue;
            }
            let is_loaded = self.contended.swap(0, Ordering::Relaxed) >= LOADED_REQUESTS;
            preemption::set_loaded(is_loaded && ticks % LOADED_RESET_INTERVALS != 0);
            let round_trip_ms = round_trip().as_millis() as u64;
            self.large_writes.tick(round_trip_ms);
            admission.set_round_trip(round_trip_ms);
            admission.record_completed(now.saturating_sub(before), ms);
            self.limit.store(admission.limit(), Ordering::Relaxed);
            (before, last_tick) = (now, clock::now());
        }
    }
}

/// Returns the hard upper bound on the in-flight requests of all clients together.
fn total_permits() -> usize {
    InFlight::capacity(scale_limit(REQUESTS_MAX))
}

fn overload_error() -> Failure {
    errors::node_overloaded("the node has too many in-flight requests to complete them in time")
}
