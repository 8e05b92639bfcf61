//! Converts the history that the nodes recorded into chart data and past cluster states.

use super::history::Point;
use super::node_series::RecordedInterval;
use super::{Cluster, Gauges, Load, Log, Millis, Node, Severity};
use kvd_history::incidents::{self, Incidents};
use kvd_history::samples;
use proto::v1::{
    ClusterView, EventsReply, Health, HistoryReply, Incident, NodeHistory, Sample, Verdict,
};
use std::collections::BTreeMap;

/// The maximum number of operations that are marked. The oldest are dropped first.
const OPERATIONS_MAX: usize = 1024;

/// The time within which the events of several nodes belong to one operation.
const SAME_OPERATION: Millis = 10_000;

/// The difference between the connected node's clock and the local one, which the timelines use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockOffset(i64);

impl ClockOffset {
    /// Follows the clocks of a sample. Differences that the network could explain are ignored, so that the
    /// requests for history do not change with every sample.
    pub fn update(&mut self, node_time: Millis, local_time: Millis) {
        const TOLERANCE: u64 = 2_000;
        let offset = node_time.wrapping_sub(local_time) as i64;
        if offset.abs_diff(self.0) > TOLERANCE {
            self.0 = offset;
        }
    }

    pub fn to_node_time(self, local_time: Millis) -> Millis {
        local_time.saturating_add_signed(self.0)
    }

    pub fn to_local_time(self, node_time: Millis) -> Millis {
        node_time.saturating_sub_signed(self.0)
    }
}

/// An incident or an operation on the time axis.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mark {
    pub from: Millis,
    pub to: Millis,
    /// The time that a jump to the mark shows.
    pub target: Millis,
    /// `None` for an operation.
    pub severity: Option<Severity>,
    pub description: String,
}

/// The incidents and operations that the nodes have reported.
#[derive(Clone, Debug, Default)]
pub struct Marks {
    incidents: Vec<Incident>,
    /// The descriptions of layout changes, by the time at which the first node reported them.
    operations: BTreeMap<Millis, String>,
}

impl Marks {
    /// Adds a response, which can repeat parts of earlier ones.
    pub fn add(&mut self, history: &HistoryReply, layout_changes: &EventsReply) {
        let known = std::mem::take(&mut self.incidents);
        self.incidents = incidents::merge_all([known, Incidents::combine(history).all].concat());
        for incident in &mut self.incidents {
            incident.failures.clear(); // repeated parts would be counted twice
        }

        for event in layout_changes.nodes.iter().flat_map(|node| &node.events) {
            let mut near = self.operations.range(
                event.at_ms.saturating_sub(SAME_OPERATION)
                    ..=event.at_ms.saturating_add(SAME_OPERATION),
            );
            if !near.any(|(_, text)| *text == event.text) {
                self.operations.insert(event.at_ms, event.text.clone());
            }
        }
        while self.operations.len() > OPERATIONS_MAX {
            self.operations.pop_first();
        }
    }

    /// Returns the marks in local time.
    pub fn list(&self, clock: ClockOffset) -> Vec<Mark> {
        /// Every node has applied a change by this time.
        const PROPAGATION: Millis = 1_500;
        let local = |at| clock.to_local_time(at);
        let incidents = self.incidents.iter().map(|incident| {
            let lasted = proto::duration::format_seconds(
                incident.to_ms.saturating_sub(incident.from_ms) / 1_000,
            );
            let (severity, problem) = match Severity::from_proto(incident.level()) {
                Severity::Ok => (Severity::Warn, "requests failed".into()),
                Severity::Unknown => (Severity::Unknown, "no node was recording".into()),
                severity => (severity, incident.conditions.join(" ")),
            };
            Mark {
                from: local(incident.from_ms),
                to: local(incident.to_ms),
                target: local(incidents::find_worst_moment(incident)),
                severity: Some(severity),
                description: format!("incident ({lasted}): {problem}"),
            }
        });
        let operations = self.operations.iter().map(|(&at, text)| Mark {
            from: local(at),
            to: local(at),
            target: local(at).saturating_add(PROPAGATION),
            severity: None,
            description: text.clone(),
        });
        incidents.chain(operations).collect()
    }
}

impl Cluster {
    /// Replaces the recorded part of the charts.
    pub fn set_recorded(&mut self, reply: &HistoryReply, clock: ClockOffset) {
        let intervals = divide(reply);
        let points = intervals.iter().map(|interval| interval.to_point(clock));
        self.history.set_recorded(points.collect());
        for node in &self.nodes {
            let own = intervals.iter().map(|interval| RecordedInterval {
                from: clock.to_local_time(interval.from),
                to: clock.to_local_time(interval.to),
                sample: interval.samples.get(node.view.name.as_str()).copied().cloned(),
                lag: interval.find_oldest_hint(|name| name == node.view.name),
            });
            self.node_series.entry(node.uid.clone()).or_default().set_recorded(own);
        }
    }

    /// Returns the state at the node time `at` from a response for the time just before it. `live` provides
    /// the charts.
    pub fn from_recorded(
        at: Millis,
        mut reply: HistoryReply,
        events: EventsReply,
        live: &Self,
        clock: ClockOffset,
    ) -> Self {
        let snapshot = reply.snapshot.take().unwrap_or_default();
        let is_known = snapshot.view.is_some();
        let view = snapshot.view.unwrap_or_else(|| live.build_unknown_view());
        let mut cluster =
            Self::new(ClusterView { observed_at_ms: at, ..view }, clock.to_local_time(at));
        cluster.copy_charts_from(live);
        cluster.log = Log::default();
        cluster.log.add_reply(events);
        if let Some(layout) = &snapshot.layout {
            cluster.set_layout(layout);
        }

        let mut moment = RecordedMoment { is_known, span: 0, point: Point::new(0, 0) };
        for node in &mut cluster.nodes {
            let history = reply.nodes.iter().find(|history| history.node == node.view.name);
            if let Some(sample) = history.and_then(|history| merge_until(history, at)) {
                moment.span = moment.span.max(sample.to_ms.saturating_sub(sample.from_ms));
                node.apply_recorded(&sample);
                moment.point.add_load(&Load::from_sample(&sample), true);
            }
        }
        cluster.recorded = Some(moment);
        cluster
    }

    /// Returns whether this is a past state of which no node has a snapshot.
    pub fn is_unrecorded(&self) -> bool {
        self.recorded.as_ref().is_some_and(|moment| !moment.is_known)
    }

    /// Returns a view that states nothing about the cluster.
    fn build_unknown_view(&self) -> ClusterView {
        const SUMMARY: &str = "no reachable node has a snapshot for this time";
        ClusterView {
            name: self.view.name.clone(),
            id: self.view.id.clone(),
            verdict: Some(Verdict { headline: SUMMARY.into(), ..Verdict::default() }),
            health: Some(Health { summary: SUMMARY.into(), ..Health::default() }),
            ..ClusterView::default()
        }
    }
}

/// The load of a past state that was read from the nodes' history.
#[derive(Clone, Debug)]
pub struct RecordedMoment {
    /// Whether a node has a snapshot of the time. Otherwise, the state has no nodes and no keyspaces.
    pub is_known: bool,
    /// The period that the rates and latencies cover.
    pub span: Millis,
    pub(super) point: Point,
}

impl Node {
    /// Replaces the figures of the node's snapshot, which can be minutes older than `sample`.
    fn apply_recorded(&mut self, sample: &Sample) {
        self.load = Some(Load::from_sample(sample));
        if let Some(resources) = self.view.stats.as_mut().and_then(|stats| stats.resources.as_mut())
        {
            resources.resident_bytes = sample.resident_bytes;
        }
    }
}

/// Merges a node's samples, unless it was not running at the time `at`.
fn merge_until(history: &NodeHistory, at: Millis) -> Option<Sample> {
    /// The sample of the last second is not complete yet.
    const DELAY_MAX: Millis = 1_500;
    history.samples.last().filter(|last| last.to_ms.saturating_add(DELAY_MAX) >= at)?;
    history.samples.iter().cloned().reduce(|mut merged, next| {
        samples::merge(&mut merged, next);
        merged
    })
}

/// A period in which each node has at most one sample.
struct Interval<'a> {
    from: Millis,
    to: Millis,
    samples: BTreeMap<&'a str, &'a Sample>,
    /// The parts of the nodes' samples that lie in the period.
    parts: Vec<(&'a Sample, Millis)>,
}

/// Divides the time that the samples cover into steps. The nodes do not take their samples at the same
/// instants, so one sample can be part of several steps.
fn divide(reply: &HistoryReply) -> Vec<Interval<'_>> {
    /// Limits the work for the sample of a node that was suspended for a long time.
    const STEPS_PER_SAMPLE_MAX: usize = 256;
    let step = reply.step_ms.max(1);
    let mut intervals: BTreeMap<u64, Interval<'_>> = BTreeMap::new();
    for node in &reply.nodes {
        for sample in &node.samples {
            for index in (sample.from_ms / step..sample.to_ms.div_ceil(step))
                .rev()
                .take(STEPS_PER_SAMPLE_MAX)
            {
                let (from, to) = (
                    sample.from_ms.max(index * step),
                    sample.to_ms.min((index + 1).saturating_mul(step)),
                );
                let interval = intervals.entry(index).or_insert(Interval {
                    from,
                    to,
                    samples: BTreeMap::new(),
                    parts: Vec::new(),
                });
                (interval.from, interval.to) = (interval.from.min(from), interval.to.max(to));
                interval.parts.push((sample, to.saturating_sub(from)));
                // A sample usually ends in the step to which most of it belongs.
                interval.samples.entry(&node.node).or_insert(sample);
            }
        }
    }
    intervals.into_values().collect()
}

impl Interval<'_> {
    fn to_point(&self, clock: ClockOffset) -> Point {
        let mut point = Point::new(clock.to_local_time(self.from), clock.to_local_time(self.to));
        for &(sample, overlap) in &self.parts {
            let mut load = Load::from_sample(sample);
            let length = sample.to_ms.saturating_sub(sample.from_ms).max(1);
            load.rates =
                load.rates * (overlap as f64 / self.to.saturating_sub(self.from).max(1) as f64);
            for count in load.gets.iter_mut().chain(load.puts.iter_mut()) {
                *count = count.saturating_mul(overlap).div_ceil(length);
            }
            point.add_load(&load, true);
        }

        let samples = || self.samples.values();
        let highest = |value: fn(&Sample) -> Option<f64>| {
            self.parts.iter().filter_map(|(sample, _)| value(sample)).reduce(f64::max)
        };
        point.set_gauges(Gauges {
            lag: Some(self.find_oldest_hint(|_| true) as f64),
            hints: Some(samples().map(|sample| sample.hints as f64).sum()),
            cpu: highest(|sample| sample.cpu_ratio).map(|used| used * 100.0),
            disk_latency_us: highest(|sample| sample.disk_latency_us.map(|micros| micros as f64)),
            disk: highest(|sample| sample.disk_used_ratio).map(|used| used * 100.0),
            transfer_progress: None,
        });
        point
    }

    fn find_oldest_hint(&self, is_target: impl Fn(&str) -> bool) -> Millis {
        let ages = self.samples.values().flat_map(|sample| &sample.hint_ages);
        ages.filter(|hint| is_target(&hint.node)).map(|hint| hint.age_ms).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Slices;

    #[test]
    fn rates_of_nodes_with_different_phases_and_resolutions_add_up() {
        let node = |name: &str, first: Millis, length: Millis, per_second: u64| NodeHistory {
            node: name.into(),
            samples: Vec::from_iter((first..120_000).step_by(length as usize).map(|from_ms| {
                Sample {
                    from_ms,
                    to_ms: from_ms + length,
                    gets: per_second * length / 1_000,
                    ..Sample::default()
                }
            })),
            ..NodeHistory::default()
        };
        let nodes =
            vec![node("n1", 300, 1_000, 10), node("n2", 900, 1_000, 5), node("n3", 0, 60_000, 2)];
        let mut cluster = Cluster::new(ClusterView::default(), 500_000);
        cluster.set_recorded(
            &HistoryReply { nodes, step_ms: 1_000, ..HistoryReply::default() },
            ClockOffset(-7_000),
        );

        let rates = |end| {
            cluster
                .history
                .rates_per_slice(Slices { end, span: 100_000, columns: 100 }, |rates| rates.gets)
        };
        assert!(
            rates(117_000).iter().all(|rate| (rate.unwrap() - 17.0).abs() < 0.01),
            "{:?}",
            rates(117_000)
        );
        assert!(rates(400_000).iter().all(Option::is_none), "what was not recorded is unknown");
    }
}
