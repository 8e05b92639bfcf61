//! The model: what is known of the cluster, what changed between two samples, what happened before.
//!
//! It knows neither the screen nor the network, and time is an argument.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod details;
mod filter;
mod history;
mod lag;
mod log;
mod moves;
mod node_series;
mod past;
mod rates;
mod ring;
mod sort;
mod steps;
mod what_if;

pub use details::{Rounds, Wanted, live_elsewhere, thin_without, worst, worst_lags};
pub use filter::Filter;
pub use history::{Gauges, History, Point};
pub use lag::{CHECKED, LAG, LAG_SPAN, Lag, LagTrack};
pub use log::{Entry, Log, Told};
pub use moves::{Moves, is_changing, is_moving, is_there};
pub use node_series::{Measure, NodeSeries};
pub use past::Past;
use proto::natural;
pub use rates::{Load, Rates};
pub use ring::{Member, Ring};
pub use sort::Sort;
pub use steps::{HISTORY_SPAN, Slices, Window};
pub use what_if::{Meanings, alternatives, mode_word};

use details::Details;
use proto::v1::{ClusterView, KeyspaceView, Membership, NodeState, NodeView};
use rates::Track;
use std::collections::{BTreeMap, BTreeSet};

/// Unix milliseconds.
pub type Millis = u64;

/// Identity of a node: it stays when name or address change.
pub type Uid = Vec<u8>;

/// A node's counters older than this say nothing about now.
pub const STATS_AGE_MAX: Millis = 5_000;

/// Percent of its disk in use from which a node is marked: where kvd itself says that the disk fills
/// up, unless it is told otherwise. That it takes no more puts it says itself, and nobody else does.
pub const DISK_PERCENT: u64 = 85;

/// Distance from the fair share from which a node is marked, and is critical.
pub const SHARE: (f64, f64) = (0.10, 0.25);

/// How bad something is. Ordered: the worst is the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Ok,
    Unknown,
    Warn,
    Critical,
}

impl Level {
    /// Of a level on the wire.
    pub fn of(level: proto::v1::Level) -> Self {
        match level {
            proto::v1::Level::Unspecified => Self::Unknown,
            proto::v1::Level::Ok => Self::Ok,
            proto::v1::Level::Degraded => Self::Warn,
            proto::v1::Level::Critical => Self::Critical,
        }
    }

    fn above(value: f64, (warn, critical): (f64, f64)) -> Self {
        if value >= critical {
            Self::Critical
        } else if value >= warn {
            Self::Warn
        } else {
            Self::Ok
        }
    }
}

/// The cluster as one node sees it, with what was learned from earlier samples.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The last sample, without its nodes: these are in [`Self::nodes`]. In a large cluster each has
    /// an opinion of every other, and a copy of them all takes longer than to draw a frame.
    pub view: ClusterView,
    /// When it came, by this machine's clock.
    pub received_at: Millis,
    /// In order of name, n2 before n10.
    pub nodes: Vec<Node>,
    pub history: History,
    pub log: Log,
    tracks: BTreeMap<Uid, Track>,
    lags: BTreeMap<Uid, LagTrack>,
    courses: BTreeMap<Uid, NodeSeries>,
    details: Details,
}

/// One node, with its rates.
#[derive(Clone, Debug)]
pub struct Node {
    pub uid: Uid,
    pub seen: NodeView,
    /// Its rates; `None` when it gave no two fresh reports in a row.
    pub load: Option<Load>,
    /// Its ring is not the viewpoint's.
    pub ring_differs: bool,
    /// It is the node whose view this is.
    pub viewpoint: bool,
}

impl Cluster {
    /// Begins with a first sample.
    pub fn new(view: ClusterView, now: Millis) -> Self {
        let mut cluster = Self {
            view: ClusterView::default(),
            received_at: now,
            nodes: Vec::new(),
            history: History::default(),
            log: Log::default(),
            tracks: BTreeMap::new(),
            lags: BTreeMap::new(),
            courses: BTreeMap::new(),
            details: Details::default(),
        };
        cluster.view.id.clone_from(&view.id);
        cluster.sample(view, now, 0);
        cluster
    }

    /// Takes in the next sample.
    pub fn sample(&mut self, mut view: ClusterView, now: Millis, interval: Millis) {
        if view.id != self.view.id {
            *self = Self::new(view, now);
            return;
        }
        let gap_max = STATS_AGE_MAX + 3 * interval;
        self.log.take(&view, &self.view.viewpoint);
        let before = self.received_at;
        let mut point = Point::new(before, now);
        let seen = std::mem::take(&mut view.nodes);
        let members: BTreeSet<Uid> = seen.iter().map(uid_of).collect();
        self.tracks.retain(|uid, _| members.contains(uid));
        self.lags.retain(|uid, _| members.contains(uid));
        self.courses.retain(|uid, _| members.contains(uid));
        for seen in &seen {
            let track = self.lags.entry(uid_of(seen)).or_default();
            track.take(seen.lag.as_ref(), view.observed_at_ms);
        }
        self.nodes = seen
            .into_iter()
            .map(|seen| {
                let load = self.follow(&seen, view.observed_at_ms, gap_max, &mut point);
                Node::new(seen, load, &view)
            })
            .collect();
        proto::sort::by(&mut self.nodes, |a, b| natural::order(&a.seen.name, &b.seen.name));
        point.measure(gauges(&self.nodes, &view));
        if now.saturating_sub(before) <= gap_max {
            self.history.push(point);
            for node in &self.nodes {
                let series = self.courses.entry(node.uid.clone()).or_default();
                series.take(node, (before, now), view.observed_at_ms);
            }
        }
        self.view = view;
        self.received_at = now;
    }

    /// Unix milliseconds on the viewpoint's clock, as far as can be told.
    pub fn viewpoint_now(&self, now: Millis) -> Millis {
        self.view.observed_at_ms.saturating_add(now.saturating_sub(self.received_at))
    }

    /// How a node's lag went lately.
    pub fn lag_track(&self, node: &Node) -> Option<&LagTrack> {
        self.lags.get(&node.uid)
    }

    /// How a node did lately.
    pub fn series(&self, node: &Node) -> Option<&NodeSeries> {
        self.courses.get(&node.uid)
    }

    /// Level of the verdict.
    pub fn level(&self) -> Level {
        self.view.verdict.as_ref().map_or(Level::Unknown, |verdict| Level::of(verdict.level()))
    }

    /// Nodes that are up.
    pub fn up(&self) -> usize {
        self.nodes.iter().filter(|node| node.state() == NodeState::Up).count()
    }

    /// Rates of all nodes that report together, and how many those are.
    pub fn totals(&self) -> (Option<Rates>, usize) {
        let known: Vec<Rates> =
            self.nodes.iter().filter_map(|n| n.load.as_ref()).map(|l| l.rates).collect();
        let sum = known.iter().copied().reduce(|a, b| a + b);
        (sum, known.len())
    }

    /// Replicas that a request of keyspace "default" needs at most.
    pub fn quorum(&self) -> Option<usize> {
        let keyspace = default_keyspace(&self.view)?.keyspace.as_ref()?;
        Some(keyspace.r.max(keyspace.w) as usize)
    }

    /// What is measured now of all nodes together.
    pub fn measured(&self) -> Gauges {
        gauges(&self.nodes, &self.view)
    }

    /// Partitions of keyspace "default" by number of live copies; `None` while there is none.
    pub fn copies(&self) -> Option<Copies> {
        Copies::of(&self.view)
    }

    fn follow(
        &mut self,
        seen: &NodeView,
        observed_at: Millis,
        gap_max: Millis,
        point: &mut Point,
    ) -> Option<Load> {
        let fresh = seen.state() == NodeState::Up
            && observed_at.saturating_sub(seen.stats_at_ms) <= STATS_AGE_MAX;
        let stats = seen.stats.as_ref().filter(|_| fresh)?;
        let Some(track) = self.tracks.get_mut(&uid_of(seen)) else {
            self.tracks.insert(uid_of(seen), Track::new(stats, seen.stats_at_ms));
            return None;
        };
        let news = track.report(stats, seen.stats_at_ms, gap_max);
        let load = track.load.clone();
        if let Some(load) = &load {
            point.add(load, news);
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
            uid: uid_of(&seen),
            load,
            ring_differs,
            viewpoint: seen.name == view.viewpoint,
            seen,
        }
    }

    pub fn state(&self) -> NodeState {
        self.seen.state()
    }

    pub fn membership(&self) -> Membership {
        self.seen.membership()
    }

    /// Comes or goes.
    pub fn is_passing(&self) -> bool {
        matches!(self.membership(), Membership::Joining | Membership::Leaving)
    }

    /// The worst of what is known about it.
    pub fn level(&self) -> Level {
        let state = match self.state() {
            NodeState::Up if self.lost_data() || self.is_full() => Level::Warn,
            NodeState::Up => Level::Ok,
            NodeState::Down => Level::Critical,
            NodeState::Suspect => Level::Warn,
            NodeState::Unknown | NodeState::Unspecified => Level::Unknown,
        };
        let ring = if self.ring_differs { Level::Warn } else { Level::Ok };
        let records = match &self.seen.stats {
            Some(stats) if stats.bad_records > 0 => Level::Warn,
            _ => Level::Ok,
        };
        state.max(ring).max(records).max(self.share_level()).max(self.disk_level())
    }

    /// Its share relative to the fair one: -0.12 is 12% too little. `None` without a fair share.
    pub fn deviation(&self) -> Option<f64> {
        let fair = self.seen.fair_ratio;
        (fair > 0.0 && fair.is_finite()).then(|| self.seen.share_ratio / fair - 1.0)
    }

    /// Order by how far it is from its fair share; those that are not up come first of all, then
    /// those that come or go.
    pub fn unfairness(&self) -> (u8, Millis) {
        let rank = match self.state() {
            NodeState::Up => u8::from(self.is_passing()),
            _ => 2,
        };
        let percent = (self.deviation().unwrap_or(0.0).abs() * 100.0).round();
        (rank, percent as Millis)
    }

    pub fn share_level(&self) -> Level {
        // Rounded as it is shown: a node that reads 10% is marked, one that reads 9% is not.
        let shown = |deviation: f64| (deviation.abs() * 100.0).round() / 100.0;
        self.deviation().map_or(Level::Ok, |deviation| Level::above(shown(deviation), SHARE))
    }

    /// Part of its disk in use, as last reported.
    pub fn disk_used(&self) -> Option<f64> {
        let stats = self.seen.stats.as_ref()?;
        let total = stats.disk_total_bytes;
        (total > 0).then(|| total.saturating_sub(stats.disk_free_bytes) as f64 / total as f64)
    }

    /// The same in percent, as `df` has it.
    pub fn disk_percent(&self) -> Option<u64> {
        let stats = self.seen.stats.as_ref()?;
        proto::disk_used_percent(stats.disk_total_bytes, stats.disk_free_bytes)
    }

    pub fn disk_level(&self) -> Level {
        let fills_up = self.disk_percent().is_some_and(|used| used >= DISK_PERCENT);
        if fills_up || self.is_full() { Level::Warn } else { Level::Ok }
    }

    /// It takes no puts, as last reported.
    pub fn is_full(&self) -> bool {
        self.seen.stats.as_ref().is_some_and(|stats| stats.disk_full)
    }
}

/// Live copies of the partitions of keyspace "default".
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Copies {
    /// Copies each partition should have.
    pub n: usize,
    /// With fewer live copies some requests fail.
    pub quorum: usize,
    /// Number of partitions with 0, 1 .. n live copies.
    pub count: Vec<usize>,
}

impl Copies {
    fn of(view: &ClusterView) -> Option<Self> {
        let most = view.live_copies.iter().copied().max()?;
        let settings = default_keyspace(view).and_then(|view| view.keyspace.as_ref());
        let n = settings.map_or(usize::from(most), |keyspace| keyspace.n as usize).clamp(1, 255);
        // Where fallbacks serve, one live copy is enough.
        let served = default_keyspace(view).is_some_and(|view| view.by_fallbacks > 0);
        let quorum = settings.filter(|_| !served);
        let quorum = quorum.map_or(1, |keyspace| keyspace.r.max(keyspace.w) as usize);
        let mut count = vec![0; n + 1];
        for live in &view.live_copies {
            count[usize::from(*live).min(n)] += 1;
        }
        Some(Self { n, quorum, count })
    }

    pub fn partitions(&self) -> usize {
        self.count.iter().sum()
    }

    /// What `live` copies of a partition mean.
    pub fn level(&self, live: usize) -> Level {
        if live >= self.n {
            Level::Ok
        } else if live >= self.quorum.max(1) {
            Level::Warn
        } else {
            Level::Critical
        }
    }
}

/// What is measured of all nodes together.
fn gauges(nodes: &[Node], view: &ClusterView) -> Gauges {
    let lags = nodes.iter().filter_map(|node| node.lag().age(view.observed_at_ms));
    let kept = nodes.iter().filter(|node| node.state() == NodeState::Up);
    let kept = kept.filter_map(|node| node.seen.stats.as_ref()).map(|stats| {
        stats.hints.iter().map(|hints| hints.keys).fold(0, u64::saturating_add) as f64
    });
    let moved = view.ops.iter().filter_map(proto::op::summary_progress);
    Gauges {
        lag: lags.max().map(|age| age as f64),
        kept: kept.reduce(|a, b| a + b),
        disk: nodes.iter().filter_map(Node::disk_used).reduce(f64::max).map(|used| used * 100.0),
        moved: moved.reduce(f64::min).map(|ratio| ratio * 100.0),
    }
}

fn default_keyspace(view: &ClusterView) -> Option<&KeyspaceView> {
    view.keyspaces.iter().find(|view| view.keyspace.as_ref().is_some_and(|k| k.name == "default"))
}

fn uid_of(node: &NodeView) -> Uid {
    if node.uid.is_empty() {
        return node.name.clone().into_bytes();
    }
    node.uid.to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{Keyspace, NodeStats};

    #[test]
    fn few_copies_are_critical_unless_fallbacks_serve() {
        let level = |by_fallbacks, live| {
            let keyspace =
                Keyspace { name: "default".into(), n: 3, r: 2, w: 2, ..Default::default() };
            let seen =
                KeyspaceView { keyspace: Some(keyspace), by_fallbacks, ..Default::default() };
            let live_copies = vec![3, live].into();
            let view = ClusterView { keyspaces: vec![seen], live_copies, ..Default::default() };
            Copies::of(&view).unwrap().level(live.into())
        };
        assert_eq!([1, 0].map(|live| level(0, live)), [Level::Critical; 2]);
        assert_eq!([1, 0].map(|live| level(1, live)), [Level::Warn, Level::Critical]);
    }

    #[test]
    fn a_disk_is_as_full_as_df_says_and_marked_as_it_is_shown() {
        let of = |disk_free_bytes, disk_full| {
            let stats = NodeStats {
                disk_total_bytes: 1000,
                disk_free_bytes,
                disk_full,
                ..Default::default()
            };
            let state = NodeState::Up.into();
            let seen = NodeView { stats: Some(stats), state, ..Default::default() };
            let node = Node::new(seen, None, &ClusterView::default());
            (node.disk_percent(), node.disk_level(), node.level())
        };
        assert_eq!(of(160, false), (Some(84), Level::Ok, Level::Ok));
        assert_eq!(of(159, false), (Some(85), Level::Warn, Level::Warn));
        assert_eq!(of(500, true), (Some(50), Level::Warn, Level::Warn), "it takes no puts");
        assert_eq!(of(10, false), (Some(99), Level::Warn, Level::Warn), "it was told to take them");
    }
}
