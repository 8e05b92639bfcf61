//! The last 30 minutes of raw cluster samples, which let the user view earlier cluster states.

use super::{Cluster, HISTORY_SPAN, Millis};
use prost::Message;
use proto::v1::{ClusterView, NodeView};
use std::collections::VecDeque;
use std::mem::take;

/// The retention period for full-resolution samples, in milliseconds. Older samples are downsampled
/// to one every ten seconds.
const FINE_SPAN: Millis = 5 * 60_000;
const STEP: Millis = 10_000;

/// Maximum total size of the stored samples, in bytes. The oldest samples are evicted to stay
/// within this limit, so a very large cluster (such as 1,000 nodes) retains less than 30 minutes of
/// history.
const BYTES_MAX: usize = 32 << 20;

/// The maximum number of nodes for which the history stores per-peer liveness states. In larger
/// clusters, these states would make up almost all of each sample.
const LIVENESS_NODES_MAX: usize = 100;

/// The history of cluster samples, in chronological order. Samples are stored protobuf-encoded,
/// which takes about 10% of the memory of the decoded form.
#[derive(Clone, Debug, Default)]
pub struct SampleHistory {
    samples: VecDeque<Sample>,
    bytes: usize,
}

#[derive(Clone, Debug)]
struct Sample {
    at: Millis,
    view: Vec<u8>,
}

impl SampleHistory {
    /// Stores a sample received at `now`.
    pub fn record(&mut self, view: &mut ClusterView, now: Millis) {
        if self.samples.back().is_some_and(|last| last.at >= now) {
            return; // The clock went backward, or two samples arrived at the same time.
        }
        let view = encode_sample(view);
        self.bytes += view.len();
        self.samples.push_back(Sample { at: now, view });
        self.downsample(now);
        let too_old = |sample: &Sample| sample.at + HISTORY_SPAN < now;
        while self.samples.front().is_some_and(too_old) || self.bytes > BYTES_MAX {
            self.remove_at(0);
        }
    }

    /// Downsamples the history so that samples older than [`FINE_SPAN`] are kept at a rate of one
    /// per ten seconds. Each call examines only the newest such sample, and drops it if the
    /// preceding sample falls in the same ten-second interval.
    fn downsample(&mut self, now: Millis) {
        let fine = self.samples.partition_point(|sample| sample.at + FINE_SPAN < now);
        if let [Some(before), Some(old)] = [2, 1].map(|back| fine.checked_sub(back))
            && self.samples[before].at / STEP == self.samples[old].at / STEP
        {
            self.remove_at(old);
        }
    }

    fn remove_at(&mut self, index: usize) {
        self.bytes -= self.samples.remove(index).map_or(0, |sample| sample.view.len());
    }

    /// Returns the timestamp of the latest sample at or before the time `then`. If all samples are
    /// newer, returns the timestamp of the oldest sample.
    pub fn sample_time_at(&self, then: Millis) -> Option<Millis> {
        let index = self.samples.partition_point(|sample| sample.at <= then);
        self.samples.get(index.saturating_sub(1)).map(|sample| sample.at)
    }

    /// Reconstructs the cluster state at the past time `moment`. Samples do not store the metric
    /// histories, the event log or the layout, so these are copied from the current cluster state,
    /// `now`.
    pub fn cluster_at(&self, moment: Millis, now: &Cluster) -> Option<Cluster> {
        let index = self.samples.partition_point(|sample| sample.at < moment);
        let view = |index: usize| {
            let sample = self.samples.get(index)?;
            Some((ClusterView::decode(&sample.view[..]).ok()?, sample.at))
        };
        let (then, at) = view(index)?;
        // Rates are computed from differences, so the previous sample is needed too.
        let mut cluster = match index.checked_sub(1).and_then(view) {
            Some((before, before_at)) => {
                let mut cluster = Cluster::new(before, before_at);
                cluster.apply_sample(then, at, at.saturating_sub(before_at));
                cluster
            }
            None => Cluster::new(then, at),
        };
        cluster.copy_history_from(now);
        Some(cluster)
    }
}

/// Encodes a sample as protobuf. For a large cluster, the per-peer liveness states are left out of
/// the encoding. They are removed from `view` temporarily and restored before returning.
fn encode_sample(view: &mut ClusterView) -> Vec<u8> {
    // Each node of a sparse cluster reports on about 100 peers, however short the page is.
    let nodes_max = if view.sparse { 1 } else { LIVENESS_NODES_MAX };
    if view.nodes.len() <= nodes_max {
        return view.encode_to_vec();
    }
    let opinions = |node: &mut NodeView| {
        let own = node.stats.as_mut().map(|stats| take(&mut stats.opinions));
        (take(&mut node.seen_by), own.unwrap_or_default())
    };
    let left_out: Vec<_> = view.nodes.iter_mut().map(opinions).collect();
    let packed = view.encode_to_vec();
    for (node, (seen_by, own)) in view.nodes.iter_mut().zip(left_out) {
        node.seen_by = seen_by;
        if let Some(stats) = &mut node.stats {
            stats.opinions = own;
        }
    }
    packed
}

impl Cluster {
    /// Copies the metric histories, event log and layout from another cluster state, `now`.
    /// Individual samples do not contain this data.
    fn copy_history_from(&mut self, now: &Self) {
        self.copy_charts_from(now);
        self.lags.clone_from(&now.lags);
        self.log = now.log.snapshot_until(self.view.observed_at_ms);
        self.details.rings.clone_from(&now.details.rings);
    }

    /// Copies the data of the charts from the current cluster state, `now`.
    pub fn copy_charts_from(&mut self, now: &Self) {
        self.history.clone_from(&now.history);
        self.node_series.clone_from(&now.node_series);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{Event, NodeState, NodeStats, SeenBy};

    fn make_cluster_view(second: u64) -> ClusterView {
        let stats = NodeStats { gets: second * 7, ..Default::default() };
        let node = NodeView {
            name: "n1".into(),
            state: NodeState::Up.into(),
            stats: Some(stats),
            stats_at_ms: second * 1_000,
            ..Default::default()
        };
        let event = Event { seq: second, at_ms: second * 1_000, ..Default::default() };
        ClusterView {
            id: vec![1].into(),
            observed_at_ms: second * 1_000,
            nodes: vec![node],
            events: vec![event],
            ..Default::default()
        }
    }

    #[test]
    fn past_state_is_restored_with_rates_and_events() {
        let (mut past, mut now) = (SampleHistory::default(), Cluster::new(make_cluster_view(0), 0));
        for second in 0..4_000 {
            past.record(&mut make_cluster_view(second), second * 1_000);
            now.apply_sample(make_cluster_view(second), second * 1_000, 1_000);
        }
        assert!(past.samples.len() < 480, "{}", past.samples.len());
        assert_eq!(past.bytes, past.samples.iter().map(|it| it.view.len()).sum::<usize>());
        assert_eq!(past.sample_time_at(3_900_500), Some(3_900_000));
        assert_eq!(
            past.sample_time_at(0),
            past.samples.front().map(|it| it.at),
            "the time is clamped to the oldest sample"
        );
        for second in [3_900_u64, 3_000] {
            let moment = past.sample_time_at(second * 1_000).unwrap();
            let then = past.cluster_at(moment, &now).unwrap();
            assert_eq!(then.view.observed_at_ms, moment);
            let gets = then.nodes[0].load.as_ref().unwrap().rates.gets;
            assert!((gets - 7.0).abs() < 0.01, "{gets}");
            assert_eq!(then.log.newest_first().next().unwrap().at_ms, moment);
        }
        assert!(SampleHistory::default().sample_time_at(5).is_none());
    }
    #[test]
    fn large_sample_is_stored_without_liveness_states() {
        let mut view = make_cluster_view(1);
        view.nodes[0].seen_by = vec![SeenBy::default(); 3];
        view.nodes.resize(LIVENESS_NODES_MAX + 1, view.nodes[0].clone());
        let (before, mut past) = (view.clone(), SampleHistory::default());
        past.record(&mut view, 1_000);
        assert_eq!(view, before);
        let then = past.cluster_at(1_000, &Cluster::new(view, 1_000)).unwrap();
        assert_eq!(then.nodes.len(), LIVENESS_NODES_MAX + 1);
        assert!(then.nodes.iter().all(|node| node.view.seen_by.is_empty()));
    }
}
