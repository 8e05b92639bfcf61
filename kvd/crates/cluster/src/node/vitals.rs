//! The published health of this node and of each peer. The `monitor` module updates it, and
//! [`kvd_core::membership::sickness`] has the decision logic.

use super::wire::{sickness_from_wire, sickness_to_wire};
use kvd_core::membership::sickness::{Health, LinkMonitor, LinkState, Sickness};
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use proto::v1::HealthReport;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering::Relaxed};
use std::time::Duration;

/// Returns true for `percent` of the calls.
fn draw(percent: u8) -> bool {
    percent >= 100 || (percent > 0 && clock::random_u64() % 100 < percent.into())
}

/// This node's latest diagnosis of itself.
#[derive(Default)]
pub struct OwnVitals {
    health: Mutex<Health>,
    /// Whether there is anything to report, so that requests to a healthy node take no lock.
    is_notable: AtomicBool,
}

impl OwnVitals {
    pub fn health(&self) -> Health {
        if self.is_notable.load(Relaxed) { *self.health.lock() } else { Health::default() }
    }

    /// Decides whether one request should use the disks of other nodes instead of the local one.
    pub fn should_avoid_disk(&self) -> bool {
        draw(self.health().disk_avoid_percent())
    }

    pub(crate) fn publish(&self, health: Health) {
        *self.health.lock() = health;
        self.is_notable.store(health != Health::default(), Relaxed);
    }

    /// Builds the report that accompanies a message to `recipient`.
    pub(super) fn report(&self, recipient: Option<&PeerVitals>) -> Option<HealthReport> {
        let health = self.health();
        let report = HealthReport {
            sickness: sickness_to_wire(health.sickness).into(),
            avoid_percent: health.avoid_percent.into(),
            link_avoid_percent: recipient.map_or(0, |it| it.own_link_percent.load(Relaxed).into()),
            has_slow_links: health.has_slow_links,
            disk_latency_ms: health.disk_latency.as_millis().try_into().unwrap_or(u32::MAX),
        };
        (report != HealthReport::default()).then_some(report)
    }
}

/// What a peer has reported about itself, and the quality of the link to it. The atomic fields are
/// copies that requests read without taking the lock.
#[derive(Default)]
pub struct PeerVitals {
    state: Mutex<PeerState>,
    own_link_percent: AtomicU8,
    avoid_percent: AtomicU8,
    is_sick: AtomicBool,
    is_hung: AtomicBool,
}

/// A snapshot of [`PeerVitals`].
#[derive(Clone, Copy, Default)]
pub struct PeerState {
    pub reported: Health,
    pub link: LinkMonitor,
    /// The peer's assessment of the link.
    reported_link_percent: u8,
}

impl PeerState {
    /// Returns the share of requests that should avoid the link, according to either end.
    pub fn link_avoid_percent(&self) -> u8 {
        self.link.avoid_percent().max(self.reported_link_percent)
    }
}

impl PeerVitals {
    pub fn snapshot(&self) -> PeerState {
        *self.state.lock()
    }

    /// Returns whether the peer reports that it is sick. Unlike [`Self::should_avoid`], the result is
    /// the same on all nodes.
    pub fn is_sick(&self) -> bool {
        self.is_sick.load(Relaxed)
    }

    pub fn is_hung(&self) -> bool {
        self.is_hung.load(Relaxed)
    }

    /// Decides whether one request should prefer other nodes.
    pub fn should_avoid(&self) -> bool {
        draw(self.avoid_percent.load(Relaxed))
    }

    /// Records the report in a response, and lets `measure` record the message itself.
    pub(crate) fn record_response(
        &self,
        report: HealthReport,
        measure: impl FnOnce(&mut LinkMonitor),
    ) {
        self.update(|state| {
            state.reported = Health {
                sickness: sickness_from_wire(report.sickness()),
                avoid_percent: report.avoid_percent.min(100) as u8,
                disk_latency: Duration::from_millis(report.disk_latency_ms.into()),
                has_slow_links: report.has_slow_links,
            };
            state.reported_link_percent = report.link_avoid_percent.min(100) as u8;
            measure(&mut state.link);
        });
    }

    /// Ends a measurement interval.
    pub(crate) fn observe_link(&self, link: LinkState) {
        self.update(|state| state.link.observe(link));
    }

    /// Discards the measurements, because the peer has restarted or has no link. `sickness` comes from
    /// the member directory.
    pub(super) fn reset(&self, sickness: Option<Sickness>) {
        let avoid_percent = if sickness.is_some() { 100 } else { 0 };
        let reported = Health { sickness, avoid_percent, ..Health::default() };
        self.update(|state| *state = PeerState { reported, ..PeerState::default() });
    }

    fn update(&self, change: impl FnOnce(&mut PeerState)) {
        let mut state = self.state.lock();
        change(&mut state);
        let Health { sickness, avoid_percent, .. } = state.reported;
        self.own_link_percent.store(state.link.avoid_percent(), Relaxed);
        self.avoid_percent.store(avoid_percent.max(state.link_avoid_percent()), Relaxed);
        self.is_sick.store(sickness.is_some(), Relaxed);
        self.is_hung.store(sickness == Some(Sickness::HungDisk), Relaxed);
    }
}
