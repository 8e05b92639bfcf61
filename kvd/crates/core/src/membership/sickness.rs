//! Decides whether a node or a link is *sick*: it works, but too slowly to serve requests in time.
//!
//! Each node diagnoses itself once per second and publishes the result, so all nodes agree on it.
//! Every measurement isolates one component. The latency of whole calls is not used, because it
//! cannot distinguish a faulty node from a busy or distant one, or from the victim of another's fault.

use std::time::Duration;

/// The disk latency at which a node is slow, if it is also `OUTLIER_FACTOR` times that of its peers.
pub const DISK_LATENCY_MAX: Duration = Duration::from_millis(200);
const OUTLIER_FACTOR: u32 = 4;

/// The disk latency at which a node is slow regardless of its peers.
const DISK_LATENCY_SEVERE: Duration = Duration::from_secs(1);

/// The age of an unfinished operation at which the disk is considered to have stopped. A background
/// operation gets more time, because one sync can write gigabytes.
const DISK_STALL: Duration = Duration::from_secs(10);
const BACKGROUND_DISK_STALL: Duration = Duration::from_secs(60);

/// The time for which a process may be stopped in one interval.
const PROCESS_STALL_MAX: Duration = Duration::from_millis(200);

/// The length of a stall that interrupts the node's links.
const PROCESS_INTERRUPTION: Duration = Duration::from_secs(1);

/// The scheduling delay at which a node is too busy to attribute late messages to the network.
const BUSY_DELAY: Duration = Duration::from_millis(50);

/// The queueing or retransmission delay at which a message is late, in addition to two round trips.
const MESSAGE_DELAY_MAX: Duration = Duration::from_millis(150);

/// A link is slow in an interval if this share of its messages is late.
const LATE_MESSAGES_PERCENT: u64 = 2;

/// A link whose late messages carry this much in one interval is busy rather than slow.
const BUSY_RESPONSES: usize = 1000;
const BUSY_BYTES: usize = 1024 * 1024;

/// The number of intervals after which a failed link is down rather than flapping.
const FLAP_INTERVALS_MAX: u32 = 10;

/// The reason why a node is sick.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Sickness {
    /// Most of the node's links are slow or keep failing, unlike those of its peers.
    Network,
    /// The operating system repeatedly stops running the process.
    Process,
    SlowDisk,
    /// The disk has stopped responding, and so have those of most nodes. Treating them all as down
    /// would only prolong the outage.
    StalledDisk,
    /// The disk has stopped responding. The node counts as down.
    HungDisk,
}

/// The result of a node's diagnosis of itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Health {
    pub sickness: Option<Sickness>,
    /// The share of requests that should prefer other nodes.
    pub avoid_percent: u8,
    /// The disk latency, or zero if it is too low to matter in a peer's comparison.
    pub disk_latency: Duration,
    /// Whether most of the node's links are slow.
    pub has_slow_links: bool,
}

impl Health {
    /// Returns the share of requests that should avoid the node's disk, even if they are local.
    pub fn disk_avoid_percent(&self) -> u8 {
        if self.sickness >= Some(Sickness::SlowDisk) { self.avoid_percent } else { 0 }
    }
}

/// A leaky bucket that provides the hysteresis. Four bad intervals in a row raise and fill it, and
/// it stays raised until it is empty.
///
/// Traffic returns gradually as the bucket drains. A fault that only requests reveal therefore
/// refills the bucket while few requests are exposed to it, and the reported state does not change.
#[derive(Clone, Copy, Debug, Default)]
struct Score {
    points: u8,
    is_raised: bool,
}

impl Score {
    const BAD_INTERVAL: u8 = 3;
    /// One interruption is harmless, but a second one within a few seconds raises the score.
    const INTERRUPTION: u8 = 6;
    const THRESHOLD: u8 = 10;
    const MAX: u8 = 15;

    fn record(&mut self, is_bad: bool) {
        if is_bad {
            return self.add(Self::BAD_INTERVAL);
        }
        self.points = self.points.saturating_sub(1);
        self.is_raised &= self.points > 0;
    }

    fn add(&mut self, points: u8) {
        self.points = (self.points + points).min(Self::MAX);
        if !self.is_raised && self.points >= Self::THRESHOLD {
            *self = Self { points: Self::MAX, is_raised: true };
        }
    }

    fn avoid_percent(self) -> u8 {
        if self.is_raised { self.points.min(Self::THRESHOLD) * (100 / Self::THRESHOLD) } else { 0 }
    }
}

/// The measurements of a disk in one interval.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskSample {
    /// The mean latency of the completed commits or of the completed reads, whichever is higher.
    pub latency: Duration,
    /// The age of the oldest unfinished commit or read. A hung disk completes no operations, so the
    /// latency alone would not reveal it.
    pub oldest_request: Duration,
    /// The age of the oldest unfinished operation of any kind.
    pub oldest_operation: Duration,
}

impl DiskSample {
    /// Returns whether the disk has stopped responding.
    pub fn is_stalled(&self) -> bool {
        self.oldest_request >= DISK_STALL || self.oldest_operation >= BACKGROUND_DISK_STALL
    }
}

/// A node's measurements of itself in one interval.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeSample {
    pub disk: DiskSample,
    /// The total time for which an otherwise idle thread was not run.
    pub process_stall: Duration,
    /// The longest delay of a task on the threads that serve peers.
    pub scheduling_delay: Duration,
}

impl NodeSample {
    /// Returns whether this node may itself have delayed the messages that it received.
    pub fn is_busy(&self) -> bool {
        self.scheduling_delay >= BUSY_DELAY
    }
}

/// What a node knows about a linked peer.
#[derive(Clone, Copy, Debug, Default)]
pub struct PeerSample {
    pub reported: Health,
    /// The higher of the two ends' [`LinkMonitor::avoid_percent`], because each end observes only
    /// the direction in which it receives responses.
    pub link_avoid_percent: u8,
    /// Whether the peer is in another region.
    pub is_remote: bool,
}

/// The state of a node's diagnosis of itself.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeMonitor {
    disk: Score,
    process: Score,
    busy: Score,
    was_disk_stalled: bool,
    was_hung: bool,
}

impl NodeMonitor {
    /// Records one interval, and returns the node's health.
    pub fn observe(&mut self, own: NodeSample, peers: &[PeerSample]) -> Health {
        let mut latencies = Vec::from_iter(peers.iter().map(|peer| peer.reported.disk_latency));
        latencies.sort_unstable();
        let typical = latencies.get(latencies.len() / 2).copied().unwrap_or_default();
        let latency = own.disk.latency.max(own.disk.oldest_request);
        let limit = (typical * OUTLIER_FACTOR).clamp(DISK_LATENCY_MAX, DISK_LATENCY_SEVERE);
        self.disk.record(latency >= limit);
        match own.process_stall {
            stall if stall >= PROCESS_INTERRUPTION => self.process.add(Score::INTERRUPTION),
            stall => self.process.record(stall >= PROCESS_STALL_MAX),
        }
        self.busy.record(own.is_busy());
        // An operation also looks old in the first interval after the process was paused.
        let is_stalled = own.disk.is_stalled();
        let is_stalled = std::mem::replace(&mut self.was_disk_stalled, is_stalled) && is_stalled;
        self.was_hung = is_stalled && !self.is_stall_widespread(peers);

        // A fault between regions affects many nodes, and none of them is to blame.
        let has_local_peers = peers.iter().filter(|peer| !peer.is_remote).count() >= 2;
        let links = peers.iter().filter(|peer| !(has_local_peers && peer.is_remote));
        let slow = links.clone().filter(|peer| peer.link_avoid_percent > 0).count();
        let also_slow = links.clone().filter(|peer| peer.reported.has_slow_links).count();
        let count = links.clone().count();
        let has_slow_links = 2 * slow > count;

        let (sickness, avoid_percent) = if self.was_hung {
            (Some(Sickness::HungDisk), 100)
        } else if is_stalled {
            (Some(Sickness::StalledDisk), 100)
        } else if self.process.is_raised {
            // This precedes the other causes, because a stopped process inflates their measurements.
            (Some(Sickness::Process), self.process.avoid_percent())
        } else if self.disk.is_raised {
            (Some(Sickness::SlowDisk), self.disk.avoid_percent())
        } else if has_slow_links && 2 * also_slow < count && !self.busy.is_raised {
            (Some(Sickness::Network), links.map(|peer| peer.link_avoid_percent).max().unwrap_or(0))
        } else {
            (None, 0)
        };
        let is_notable = latency * OUTLIER_FACTOR > DISK_LATENCY_MAX;
        let disk_latency = if is_notable { latency } else { Duration::ZERO };
        Health { sickness, avoid_percent, disk_latency, has_slow_links }
    }

    /// Returns whether the disks of most nodes have stalled, given that this node's disk has.
    fn is_stall_widespread(&self, peers: &[PeerSample]) -> bool {
        // A stall reaches the nodes at slightly different times. The full limit provides hysteresis.
        let limit = if self.was_hung { DISK_STALL } else { DISK_STALL / 2 };
        let has_stalled = |PeerSample { reported, .. }: &&PeerSample| {
            reported.disk_latency >= limit || reported.sickness >= Some(Sickness::StalledDisk)
        };
        let stalled = peers.iter().filter(has_stalled).count();
        stalled > 0 && 2 * stalled >= peers.len()
    }
}

/// The state of a link at the end of an interval.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkState {
    Failed,
    Working,
    /// The link works, but this node [was busy](NodeSample::is_busy).
    Unmeasured,
}

/// Watches the responses on one link.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkMonitor {
    score: Score,
    failed_intervals: u32,
    traffic: Traffic,
}

/// The responses on a link in the current interval.
#[derive(Clone, Copy, Debug, Default)]
struct Traffic {
    messages: u64,
    late_messages: u64,
    late_responses: usize,
    late_bytes: usize,
    was_interrupted: bool,
}

/// Returns whether a message that took `delay` longer than the fastest ones on its link is late.
pub fn is_late(delay: Duration, round_trip: Duration) -> bool {
    delay >= MESSAGE_DELAY_MAX + 2 * round_trip
}

impl LinkMonitor {
    pub fn record_timely_message(&mut self) {
        self.traffic.messages += 1;
    }

    pub fn record_late_message(&mut self, responses: usize, bytes: usize) {
        self.traffic.messages += 1;
        self.traffic.late_messages += 1;
        self.traffic.late_responses += responses;
        self.traffic.late_bytes += bytes;
    }

    /// Records that the link works again after a failure, and that the peer did not restart.
    pub fn record_interruption(&mut self) {
        self.traffic.was_interrupted = true;
    }

    /// Ends an interval.
    pub fn observe(&mut self, state: LinkState) {
        let traffic = std::mem::take(&mut self.traffic);
        if traffic.was_interrupted {
            self.score.add(Score::INTERRUPTION);
        } else if state != LinkState::Failed {
            let is_busy = state == LinkState::Unmeasured
                || traffic.late_responses >= BUSY_RESPONSES
                || traffic.late_bytes >= BUSY_BYTES;
            let is_slow = traffic.late_messages * 100 > traffic.messages * LATE_MESSAGES_PERCENT;
            self.score.record(is_slow && !is_busy);
        }
        let has_failed = state == LinkState::Failed;
        self.failed_intervals =
            if has_failed { self.failed_intervals.saturating_add(1) } else { 0 };
        if self.is_down() {
            self.score = Score::default();
        }
    }

    /// Returns the share of requests that should avoid the link.
    pub fn avoid_percent(&self) -> u8 {
        self.score.avoid_percent()
    }

    /// Returns the number of intervals since the link failed, or 0 if it works.
    pub fn failed_intervals(&self) -> u32 {
        self.failed_intervals
    }

    /// Returns whether the link has failed for so long that it says nothing about this node's network.
    pub fn is_down(&self) -> bool {
        self.failed_intervals >= FLAP_INTERVALS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_disk(latency_ms: u64, oldest_ms: u64) -> NodeSample {
        let [latency, oldest] = [latency_ms, oldest_ms].map(Duration::from_millis);
        let disk = DiskSample { latency, oldest_request: oldest, oldest_operation: oldest };
        NodeSample { disk, ..NodeSample::default() }
    }

    fn peers_with_latency(latencies_ms: [u64; 4]) -> [PeerSample; 4] {
        latencies_ms.map(|ms| PeerSample {
            reported: Health { disk_latency: Duration::from_millis(ms), ..Health::default() },
            ..PeerSample::default()
        })
    }

    /// Returns the diagnosis after the same sample has been observed for a minute.
    fn diagnose(own: NodeSample, peers: &[PeerSample]) -> Option<Sickness> {
        let mut monitor = NodeMonitor::default();
        (0..60).map(|_| monitor.observe(own, peers)).fold(None, |_, health| health.sickness)
    }

    #[test]
    fn disk_that_completes_nothing_becomes_slow_and_then_hung() {
        let (mut monitor, peers) = (NodeMonitor::default(), peers_with_latency([0; 4]));
        let states = Vec::from_iter(
            (1..=11).map(|second| monitor.observe(with_disk(0, second * 1000), &peers).sickness),
        );
        assert_eq!(states[2..4], [None, Some(Sickness::SlowDisk)]);
        assert_eq!(states[9..], [Some(Sickness::SlowDisk), Some(Sickness::HungDisk)]);
        assert_eq!(monitor.observe(with_disk(1, 0), &peers).sickness, Some(Sickness::SlowDisk));
    }

    #[test]
    fn slowdown_of_most_disks_blames_no_node_and_marks_none_down() {
        let [fast, slow, stalled] =
            [[0, 0, 0, 9000], [0, 300, 300, 300], [0, 0, 9000, 9000]].map(peers_with_latency);
        assert_eq!(diagnose(with_disk(400, 0), &fast), Some(Sickness::SlowDisk));
        assert_eq!(diagnose(with_disk(400, 0), &slow), None);
        assert_eq!(diagnose(with_disk(2000, 2000), &stalled), Some(Sickness::SlowDisk));
        assert_eq!(diagnose(with_disk(0, 10_000), &fast), Some(Sickness::HungDisk));
        assert_eq!(diagnose(with_disk(0, 10_000), &stalled), Some(Sickness::StalledDisk));
    }

    #[test]
    fn hung_disk_stays_hung_while_its_peers_are_merely_slow() {
        let (mut monitor, hung) = (NodeMonitor::default(), with_disk(0, 40_000));
        let mut observe = |ms| monitor.observe(hung, &peers_with_latency([ms; 4])).sickness;
        let states = [1500, 1500, 9000, 10_000].map(&mut observe);
        assert_eq!(states[1..3], [Some(Sickness::HungDisk); 2]);
        assert_eq!(states[3], Some(Sickness::StalledDisk));
        assert_eq!(diagnose(hung, &[]), Some(Sickness::HungDisk));
    }

    #[test]
    fn repeated_long_pauses_are_blamed_on_the_process() {
        let mut monitor = NodeMonitor::default();
        let states = [3, 0, 0, 3].map(Duration::from_secs).map(|process_stall| {
            monitor.observe(NodeSample { process_stall, ..NodeSample::default() }, &[]).sickness
        });
        assert_eq!(states, [None, None, None, Some(Sickness::Process)]);
    }

    #[test]
    fn one_long_pause_is_not_a_sickness() {
        let paused = NodeSample { process_stall: Duration::from_secs(90), ..with_disk(0, 90_000) };
        assert_eq!(NodeMonitor::default().observe(paused, &[]).sickness, None);
        let stalling = NodeSample { process_stall: PROCESS_STALL_MAX, ..with_disk(500, 0) };
        assert_eq!(diagnose(stalling, &[]), Some(Sickness::Process));
    }

    #[test]
    fn traffic_returns_gradually_and_a_relapse_does_not_change_the_state() {
        let mut monitor = NodeMonitor::default();
        let mut observe = |latency_ms| monitor.observe(with_disk(latency_ms, 0), &[]).avoid_percent;
        assert_eq!([500; 5].map(&mut observe), [0, 0, 0, 100, 100]);
        assert_eq!([1; 8].map(&mut observe), [100, 100, 100, 100, 100, 90, 80, 70]);
        assert_eq!(observe(500), 100);
        assert_eq!([1; 10].map(&mut observe), [90, 80, 70, 60, 50, 40, 30, 20, 10, 0]);
    }

    #[test]
    fn network_is_blamed_only_at_the_node_that_the_slow_links_have_in_common() {
        let (idle, fine) = (NodeSample::default(), PeerSample::default());
        let slow = PeerSample { link_avoid_percent: 100, ..fine };
        let reported = Health { has_slow_links: true, ..Health::default() };
        let (sick, remote) =
            (PeerSample { reported, ..slow }, PeerSample { is_remote: true, ..slow });
        assert_eq!(diagnose(idle, &[slow, slow]), Some(Sickness::Network));
        assert_eq!(diagnose(idle, &[sick, fine]), None, "the peer of a sick node");
        assert_eq!(diagnose(idle, &[sick, sick]), None, "the whole network is slow");
        assert_eq!(diagnose(idle, &[fine, fine, remote, remote, remote]), None);
        let busy = NodeSample { scheduling_delay: BUSY_DELAY, ..idle };
        assert_eq!(diagnose(busy, &[slow, slow]), None);
    }

    #[test]
    fn link_is_slow_only_if_it_is_late_without_being_busy_or_long() {
        let is_avoided = |responses, bytes, state| {
            let mut link = LinkMonitor::default();
            for _ in 0..10 {
                (0..20).for_each(|_| link.record_timely_message());
                link.record_late_message(responses, bytes);
                link.observe(state);
            }
            link.avoid_percent() > 0
        };
        assert!(is_avoided(1, 100, LinkState::Working));
        assert!(!is_avoided(1, 100, LinkState::Unmeasured));
        assert!(!is_avoided(BUSY_RESPONSES, 100, LinkState::Working));
        assert!(!is_avoided(1, BUSY_BYTES, LinkState::Working));
        let delay = Duration::from_millis(200);
        assert!(is_late(delay, Duration::ZERO) && !is_late(delay, Duration::from_millis(80)));
    }

    #[test]
    fn flapping_link_is_avoided_but_one_outage_is_forgiven() {
        let mut link = LinkMonitor::default();
        let mut interrupt_for = |intervals| {
            (0..intervals).for_each(|_| link.observe(LinkState::Failed));
            link.record_interruption();
            (0..2).for_each(|_| link.observe(LinkState::Working));
            link.avoid_percent()
        };
        assert_eq!([3, 3, 3, FLAP_INTERVALS_MAX].map(&mut interrupt_for), [0, 100, 100, 0]);
    }
}
