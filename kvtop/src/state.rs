//! The dashboard's data model: the current cluster state, the changes between samples and the
//! sample history.
//!
//! This module does not depend on the terminal or the network. It never reads the clock; callers
//! pass in the current time.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod arcs;
mod details;
mod failures;
mod filter;
mod history;
mod lag;
mod links;
mod log;
mod moves;
mod node_series;
mod page;
mod rates;
mod recorded;
mod ring;
mod sample_history;
mod sort;
mod timeline;
mod what_if;

pub use arcs::{Arc, ArcSubject, Grouping, RingShares};
pub use details::{
    DetailQuery, HistoryQuery, RepairSummary, compute_worst_lags, count_by_other_live_replicas,
    find_worst_replica_lag, partitions_below_quorum_if_stopped,
};
pub use filter::Filter;
pub use history::{Gauges, History, Point};
pub use lag::LagHistory;
pub use links::LinkRates;
pub use log::{Log, LogCoverage, LogEntry};
pub use moves::{Operations, is_affected_by_operation, is_moving, is_transfer_complete};
pub use node_series::{NodeMetric, NodeSeries};
pub use page::PageQuery;
pub use proto::lag::Lag;
pub use rates::{Load, Rates};
pub use recorded::{ClockOffset, Mark, Marks, RecordedMoment};
pub use ring::{Member, Ring};
pub use sample_history::SampleHistory;
pub use sort::SortColumn;
pub use timeline::{HISTORY_SPAN, Slices, Window};
pub use what_if::{QuorumOptions, alternative_quorum_settings, mode_name};

use details::Details;
use proto::v1::{
    ClusterView, KeyspaceView, Membership, NodeState, NodeStats, NodeView, Ownership, StopEffect,
};
use proto::{health, natural};
use rates::CounterTracker;
use std::collections::{BTreeMap, BTreeSet};

/// A Unix timestamp or a duration, in milliseconds.
pub type Millis = u64;

/// A node's unique ID, which stays the same when its name or address changes.
pub type Uid = Vec<u8>;

/// The age, in milliseconds, after which a node's statistics are considered stale.
pub const STATS_AGE_MAX: Millis = 5_000;

/// The severity of a condition, ordered from least to most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    Ok,
    Unknown,
    Warn,
    Critical,
}

impl Severity {
    /// Returns the severity of a partition for which the connected node reports none. It makes no
    /// assumption about quorums.
    pub fn of_replicas(live: usize, n: usize) -> Self {
        match live {
            0 => Self::Critical,
            _ if live < n => Self::Warn,
            _ => Self::Ok,
        }
    }

    /// Converts a protobuf `Level` to a severity.
    pub fn from_proto(level: proto::v1::Level) -> Self {
        match level {
            proto::v1::Level::Unspecified => Self::Unknown,
            proto::v1::Level::Ok => Self::Ok,
            proto::v1::Level::Degraded => Self::Warn,
            proto::v1::Level::Critical => Self::Critical,
        }
    }
}

/// The cluster as seen by the connected node, with data derived from earlier samples.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The latest cluster sample, without its node list.
    ///
    /// The node list is moved into [`Self::nodes`] instead of being copied. Each node carries a
    /// liveness state for every peer, so copying the list of a large cluster would take longer than
    /// drawing a frame.
    pub view: ClusterView,
    /// The local time at which the latest sample was received.
    pub received_at: Millis,
    /// The nodes in natural name order (n2 before n10). In a sparse cluster, this is one page.
    pub nodes: Vec<Node>,
    pub history: History,
    pub log: Log,
    counters: BTreeMap<Uid, CounterTracker>,
    lags: BTreeMap<Uid, LagHistory>,
    node_series: BTreeMap<Uid, NodeSeries>,
    details: Details,
    /// The throughput between regions.
    pub link_rates: LinkRates,
    /// The number of times that a change in node health has outdated the stop safety report.
    pub health_changes: u64,
    /// Set if this is a past state from the nodes' history.
    pub recorded: Option<RecordedMoment>,
}

/// A cluster member and its request rates.
#[derive(Clone, Debug)]
pub struct Node {
    pub uid: Uid,
    pub view: NodeView,
    /// The node's request rates and latencies, or `None` until two consecutive up-to-date
    /// statistics reports have been received.
    pub load: Option<Load>,
    /// Whether this node reports a different cluster layout than the node that kvtop is connected
    /// to.
    pub ring_differs: bool,
    /// Whether kvtop is connected to this node.
    pub is_connected: bool,
}

impl Cluster {
    /// Creates the cluster state from its first sample.
    pub fn new(view: ClusterView, now: Millis) -> Self {
        let mut cluster = Self {
            view: ClusterView::default(),
            received_at: now,
            nodes: Vec::new(),
            history: History::default(),
            log: Log::default(),
            counters: BTreeMap::new(),
            lags: BTreeMap::new(),
            node_series: BTreeMap::new(),
            details: Details::default(),
            link_rates: LinkRates::default(),
            health_changes: 0,
            recorded: None,
        };
        cluster.view.id.clone_from(&view.id);
        cluster.apply_sample(view, now, 0);
        cluster
    }

    /// Updates the state with the next sample.
    pub fn apply_sample(&mut self, mut view: ClusterView, now: Millis, interval: Millis) {
        if view.id != self.view.id {
            *self = Self::new(view, now);
            return;
        }
        kvd_conditions::complete(&mut view);
        let gap_max = STATS_AGE_MAX + 3 * interval;
        self.link_rates.record(&view);
        self.log.add_sample(&view, &self.view.viewpoint);
        let before = self.received_at;
        let mut point = Point::new(before, now);
        let seen = std::mem::take(&mut view.nodes);
        let members: BTreeSet<Uid> = seen.iter().map(node_uid).collect();
        if view.sparse || self.view.sparse {
            // A chart that spanned two sets of nodes would suggest a change in load.
            if !members.iter().eq(self.lags.keys()) {
                self.history = History::default();
            }
        }
        // Stop safety is polled rarely, and an outdated "yes" could cause an outage.
        let has_moved = (view.sparse || self.view.sparse)
            && (view.zones != self.view.zones || view.live_copies != self.view.live_copies);
        if has_moved || !list_stop_conditions(&view).eq(list_stop_conditions(&self.view)) {
            self.details.safety = None;
            self.health_changes += 1;
        }
        self.counters.retain(|uid, _| members.contains(uid));
        self.lags.retain(|uid, _| members.contains(uid));
        self.node_series.retain(|uid, _| members.contains(uid));
        for seen in &seen {
            let track = self.lags.entry(node_uid(seen)).or_default();
            track.record(seen.lag.as_ref(), view.observed_at_ms);
        }
        self.nodes = seen
            .into_iter()
            .map(|seen| {
                let load = self.update_load(&seen, view.observed_at_ms, gap_max, &mut point);
                Node::new(seen, load, &view)
            })
            .collect();
        self.nodes.sort_by(|a, b| natural::order(&a.view.name, &b.view.name));
        point.set_gauges(compute_gauges(&self.nodes, &view));
        if now.saturating_sub(before) <= gap_max {
            self.history.push(point);
            for node in &self.nodes {
                let series = self.node_series.entry(node.uid.clone()).or_default();
                series.record(node, before, now, view.observed_at_ms);
            }
        }
        self.view = view;
        self.received_at = now;
    }

    /// Estimates the current time on the connected node's clock, in Unix milliseconds.
    pub fn connected_node_time(&self, now: Millis) -> Millis {
        self.view.observed_at_ms.saturating_add(now.saturating_sub(self.received_at))
    }

    /// Returns the time of the latest sample in the charts, which is later than that of a past state.
    pub fn chart_end(&self) -> Millis {
        self.history.last_sample_time().unwrap_or(0).max(self.received_at)
    }

    /// Returns the `q` quantile of the latency of puts or gets during the last `span`, in microseconds. A
    /// state from the nodes' history has its own span.
    pub fn recent_latency(&self, span: Millis, of_puts: bool, q: f64) -> Option<u64> {
        if let Some(moment) = &self.recorded {
            return moment.point.latency(of_puts, q);
        }
        let (from, to) = (self.received_at.saturating_sub(span), self.received_at);
        if of_puts {
            self.history.put_latency(from, to, q)
        } else {
            self.history.get_latency(from, to, q)
        }
    }

    /// Returns the recent history of a node's replication lag.
    pub fn lag_history(&self, node: &Node) -> Option<&LagHistory> {
        self.lags.get(&node.uid)
    }

    /// Returns the recent metrics of a node.
    pub fn series(&self, node: &Node) -> Option<&NodeSeries> {
        self.node_series.get(&node.uid)
    }

    /// Returns the severity of the cluster's health summary.
    pub fn severity(&self) -> Severity {
        self.view
            .verdict
            .as_ref()
            .map_or(Severity::Unknown, |verdict| Severity::from_proto(verdict.level()))
    }

    /// Returns the total request rates across all nodes that report statistics, and the number of
    /// nodes included in the total.
    pub fn total_rates(&self) -> (Option<Rates>, usize) {
        let known: Vec<Rates> =
            self.nodes.iter().filter_map(|n| n.load.as_ref()).map(|l| l.rates).collect();
        let sum = known.iter().copied().reduce(|a, b| a + b);
        (sum, known.len())
    }

    /// Returns the quorum size of the `default` keyspace, which is the larger of R and W.
    pub fn default_quorum_size(&self) -> Option<usize> {
        let keyspace = find_default_keyspace(&self.view)?.keyspace.as_ref()?;
        Some(keyspace.r.max(keyspace.w) as usize)
    }

    /// Returns the current cluster-wide gauges.
    pub fn current_gauges(&self) -> Gauges {
        compute_gauges(&self.nodes, &self.view)
    }

    /// Returns a histogram of the `default` keyspace's partitions by number of live replicas, or
    /// `None` if the cluster has no partitions yet.
    pub fn live_replicas(&self) -> Option<LiveReplicas> {
        LiveReplicas::from_view(&self.view)
    }

    fn update_load(
        &mut self,
        seen: &NodeView,
        observed_at: Millis,
        gap_max: Millis,
        point: &mut Point,
    ) -> Option<Load> {
        let fresh = health::displayed_state(seen) == NodeState::Up
            && observed_at.saturating_sub(seen.stats_at_ms) <= STATS_AGE_MAX;
        let stats = seen.stats.as_ref().filter(|_| fresh)?;
        let Some(track) = self.counters.get_mut(&node_uid(seen)) else {
            self.counters.insert(node_uid(seen), CounterTracker::new(stats, seen.stats_at_ms));
            return None;
        };
        let is_new_report = track.update(stats, seen.stats_at_ms, gap_max);
        let load = track.load.clone();
        if let Some(load) = &load {
            point.add_load(load, is_new_report);
        }
        load
    }
}

impl Node {
    fn new(seen: NodeView, load: Option<Load>, view: &ClusterView) -> Self {
        let ring_differs = match (&seen.layout, &view.layout) {
            (Some(its), Some(ours)) => !its.id.is_empty() && its.id != ours.id,
            _ => false,
        };
        Self {
            uid: node_uid(&seen),
            load,
            ring_differs,
            is_connected: seen.name == view.viewpoint,
            view: seen,
        }
    }

    pub fn state(&self) -> NodeState {
        health::displayed_state(&self.view)
    }

    /// Returns the node's statistics, unless it is not up and they are therefore outdated.
    pub fn current_stats(&self) -> Option<&NodeStats> {
        self.view.stats.as_ref().filter(|_| self.state() == NodeState::Up)
    }

    /// Returns the time since the node's process started. The time since its last state change would
    /// overlook a quick restart, and would start again with the connected node.
    pub fn uptime(&self, now: Millis) -> Option<Millis> {
        let started_at = self.current_stats()?.started_at_ms;
        (started_at > 0).then(|| now.saturating_sub(started_at))
    }

    /// Returns the resident memory of the node's process, if it reports that.
    pub fn memory_bytes(&self) -> Option<u64> {
        Some(self.current_stats()?.resources?.resident_bytes).filter(|bytes| *bytes > 0)
    }

    /// Returns the fraction of its CPU cores that the node used between its last two reports.
    pub fn cpu_ratio(&self) -> Option<f64> {
        self.load.as_ref()?.cpu_ratio
    }

    /// Returns the mean time that the node took to write and sync a commit group, in microseconds.
    pub fn disk_latency_us(&self) -> Option<f64> {
        self.load.as_ref()?.disk_latency_us
    }

    pub fn membership(&self) -> Membership {
        self.view.membership()
    }

    /// Returns whether the node is joining or leaving.
    pub fn is_joining_or_leaving(&self) -> bool {
        matches!(self.membership(), Membership::Joining | Membership::Leaving)
    }

    /// Describes why the node is sick, if it is.
    pub fn sickness(&self) -> Option<&'static str> {
        proto::health::describe(self.view.sickness())
    }

    /// Returns the severity of the node's worst condition. A node that is down stands out as critical,
    /// even if the cluster is only degraded.
    pub fn severity(&self) -> Severity {
        match self.state() {
            NodeState::Down => Severity::Critical,
            _ => Severity::from_proto(self.view.level()),
        }
    }

    /// Returns the node's share of all placement tables.
    pub fn ownership(&self) -> Ownership {
        proto::ownership::of(&self.view)
    }

    /// Returns how far the node's share of the data deviates from its fair share, as a fraction of
    /// the fair share. For example, -0.12 means 12% below the fair share. Returns `None` if the
    /// fair share is zero or undefined.
    pub fn share_deviation(&self) -> Option<f64> {
        let fair = self.ownership().fair_ratio;
        (fair > 0.0 && fair.is_finite()).then(|| self.ownership().share_ratio / fair - 1.0)
    }

    /// Returns the node's sort key for the ring view. Nodes that are not up rank highest, followed
    /// by joining or leaving nodes. Within each class, a larger deviation from the fair share ranks
    /// higher.
    pub fn imbalance_rank(&self) -> (u8, Millis) {
        let rank = match self.state() {
            NodeState::Up => u8::from(self.is_joining_or_leaving()),
            _ => 2,
        };
        let percent = (self.share_deviation().unwrap_or(0.0).abs() * 100.0).round();
        (rank, percent as Millis)
    }

    pub fn share_severity(&self) -> Severity {
        let level = self.share_deviation().map(health::classify_deviation);
        level.map_or(Severity::Ok, Severity::from_proto)
    }

    /// Returns the fraction of the disk in use, as last reported.
    pub fn disk_used_ratio(&self) -> Option<f64> {
        let stats = self.view.stats.as_ref()?;
        let total = stats.disk_total_bytes;
        (total > 0).then(|| total.saturating_sub(stats.disk_free_bytes) as f64 / total as f64)
    }

    /// Returns the node's disk usage as a percentage, using the same formula as `df`.
    pub fn disk_percent(&self) -> Option<u64> {
        let stats = self.view.stats.as_ref()?;
        proto::disk_used_percent(stats.disk_total_bytes, stats.disk_free_bytes)
    }

    pub fn disk_severity(&self) -> Severity {
        let level = self.view.stats.as_ref().map(health::classify_disk);
        level.map_or(Severity::Ok, Severity::from_proto)
    }

    /// Returns whether the node is rejecting writes because its disk is full, according to its last
    /// report.
    pub fn is_disk_full(&self) -> bool {
        self.view.stats.as_ref().is_some_and(|stats| stats.disk_full)
    }

    /// Returns whether the node's system clock is wrong, according to its last report.
    pub fn is_clock_skewed(&self) -> bool {
        self.view.stats.as_ref().is_some_and(|stats| stats.clock_offset_ms != 0)
    }
}

/// A histogram of the `default` keyspace's partitions by number of live replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveReplicas {
    /// The replication factor.
    pub n: usize,
    /// The histogram buckets: `count[i]` is the number of partitions with `i` live replicas, for
    /// `i` from 0 to `n`.
    pub count: Vec<usize>,
    /// The worst severity of the partitions in each bucket.
    pub severity: Vec<Severity>,
}

impl LiveReplicas {
    fn from_view(view: &ClusterView) -> Option<Self> {
        let most = view.live_copies.iter().copied().max()?;
        let settings = find_default_keyspace(view).and_then(|view| view.keyspace.as_ref());
        let n = settings.map_or(usize::from(most), |keyspace| keyspace.n as usize).clamp(1, 255);
        let (mut count, mut severity) = (vec![0; n + 1], vec![Severity::Ok; n + 1]);
        for (partition, live) in view.live_copies.iter().enumerate() {
            let live = usize::from(*live).min(n);
            let reported = reported_severity(view, partition);
            count[live] += 1;
            severity[live] = severity[live].max(reported.unwrap_or(Severity::of_replicas(live, n)));
        }
        Some(Self { n, count, severity })
    }

    pub fn partition_count(&self) -> usize {
        self.count.iter().sum()
    }
}

/// Returns the severity that the connected node reports for a partition of the `default` keyspace.
pub fn reported_severity(view: &ClusterView, partition: usize) -> Option<Severity> {
    let level = proto::v1::Level::try_from(i32::from(*view.partition_levels.get(partition)?));
    Some(Severity::from_proto(level.unwrap_or_default()))
}

/// Returns the codes and subjects of the conditions that affect which nodes are safe to stop.
fn list_stop_conditions(view: &ClusterView) -> impl Iterator<Item = (&String, &[String], u32)> {
    let conditions = view.health.iter().flat_map(|health| &health.conditions);
    let relevant = conditions.filter(|it| it.stop_effect() != StopEffect::Unspecified);
    relevant.map(|condition| (&condition.code, &condition.subjects[..], condition.subject_count))
}

/// Computes the cluster-wide gauges.
fn compute_gauges(nodes: &[Node], view: &ClusterView) -> Gauges {
    let lags = nodes.iter().filter_map(|node| node.lag().age(view.observed_at_ms));
    let kept = nodes.iter().filter(|node| node.state() == NodeState::Up);
    let kept = kept.filter_map(|node| node.view.stats.as_ref()).map(|stats| {
        stats.hints.iter().map(|hints| hints.keys).fold(0, u64::saturating_add) as f64
    });
    let moved = view.ops.iter().filter_map(proto::op::summary_progress);
    Gauges {
        lag: lags.max().map(|age| age as f64),
        hints: kept.reduce(|a, b| a + b),
        cpu: nodes.iter().filter_map(Node::cpu_ratio).reduce(f64::max).map(|used| used * 100.0),
        disk_latency_us: nodes.iter().filter_map(Node::disk_latency_us).reduce(f64::max),
        disk: nodes
            .iter()
            .filter_map(Node::disk_used_ratio)
            .reduce(f64::max)
            .map(|used| used * 100.0),
        transfer_progress: moved.reduce(f64::min).map(|ratio| ratio * 100.0),
    }
}

fn find_default_keyspace(view: &ClusterView) -> Option<&KeyspaceView> {
    view.keyspaces.iter().find(|view| view.keyspace.as_ref().is_some_and(|k| k.name == "default"))
}

fn node_uid(node: &NodeView) -> Uid {
    if node.uid.is_empty() {
        return node.name.clone().into_bytes();
    }
    node.uid.to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{Level, NodeStats};

    #[test]
    fn reported_severity_takes_priority_over_the_replica_count() {
        use Severity::{Critical, Ok, Warn};
        let severities = |levels: &[Level]| {
            let view = ClusterView {
                live_copies: vec![3, 1, 1].into(),
                partition_levels: levels.iter().map(|level| *level as u8).collect(),
                ..Default::default()
            };
            LiveReplicas::from_view(&view).unwrap().severity
        };
        assert_eq!(severities(&[]), [Ok, Warn, Ok, Ok]);
        let reported = [Level::Critical, Level::Critical, Level::Degraded];
        assert_eq!(severities(&reported), [Ok, Critical, Ok, Critical]);
    }

    #[test]
    fn disk_usage_matches_df_and_warns_at_displayed_threshold() {
        let of = |disk_free_bytes, disk_full| {
            let stats = NodeStats {
                disk_total_bytes: 1000,
                disk_free_bytes,
                disk_full,
                disk_warn_percent: 70,
                ..Default::default()
            };
            let state = NodeState::Up.into();
            let seen = NodeView { stats: Some(stats), state, ..Default::default() };
            let node = Node::new(seen, None, &ClusterView::default());
            (node.disk_percent(), node.disk_severity())
        };
        assert_eq!(of(310, false), (Some(69), Severity::Ok));
        assert_eq!(of(309, false), (Some(70), Severity::Warn));
        assert_eq!(of(500, true), (Some(50), Severity::Warn), "the node rejects writes");
        assert_eq!(
            of(10, false),
            (Some(99), Severity::Warn),
            "the node is configured to keep accepting writes"
        );
    }
}
