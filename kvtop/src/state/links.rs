//! Computes the throughput between regions from the nodes' byte counters.

use super::{Millis, Uid};
use proto::v1::{ClusterView, NodeState};
use std::collections::BTreeMap;

/// One node's counter of the bytes that it has sent to a region.
#[derive(Clone, Debug)]
struct Counter {
    /// The region of the sending node.
    from: String,
    bytes: u64,
    at_ms: Millis,
    bytes_per_second: Option<f64>,
}

/// The rate at which each node sends data to each other region.
#[derive(Clone, Debug, Default)]
pub struct LinkRates(BTreeMap<(String, Uid), Counter>);

impl LinkRates {
    /// Updates the rates from a sample. Rates are kept per node, because nodes report at different
    /// times and restart independently.
    pub(super) fn record(&mut self, view: &ClusterView) {
        let before = std::mem::take(&mut self.0);
        for node in view.nodes.iter().filter(|node| node.state() == NodeState::Up) {
            for traffic in node.stats.iter().flat_map(|stats| &stats.region_traffic) {
                let (key, at_ms) = ((traffic.region.clone(), node.uid.to_vec()), node.stats_at_ms);
                let bytes_per_second =
                    before.get(&key).and_then(|last| match at_ms.checked_sub(last.at_ms)? {
                        0 => last.bytes_per_second,
                        ms => Some(
                            traffic.sent_bytes.checked_sub(last.bytes)? as f64 * 1000.0 / ms as f64,
                        ),
                    });
                let (from, bytes) = (node.region.clone(), traffic.sent_bytes);
                self.0.insert(key, Counter { from, bytes, at_ms, bytes_per_second });
            }
        }
    }

    /// Returns the bytes per second that region `from` sends to region `to`, if any node's rate is
    /// known.
    pub fn bytes_per_second(&self, from: &str, to: &str) -> Option<f64> {
        let counters = self.0.iter().filter(|((region, _), it)| region == to && it.from == from);
        counters.filter_map(|(_, it)| it.bytes_per_second).reduce(|a, b| a + b)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{NodeStats, NodeView, RegionTraffic};

    #[test]
    fn rate_is_kept_between_reports_and_is_unknown_after_a_restart() {
        let mut rates = LinkRates::default();
        let mut record = |stats_at_ms, sent_bytes| {
            let traffic = RegionTraffic { region: "us".into(), sent_bytes, ..Default::default() };
            let stats = Some(NodeStats { region_traffic: vec![traffic], ..Default::default() });
            let (region, state) = ("eu".into(), NodeState::Up.into());
            let node = NodeView { region, state, stats, stats_at_ms, ..Default::default() };
            rates.record(&ClusterView { nodes: vec![node], ..Default::default() });
            rates.bytes_per_second("eu", "us")
        };
        let all = [record(1000, 50), record(3000, 250), record(3000, 250), record(4000, 10)];
        assert_eq!(all, [None, Some(100.0), Some(100.0), None]);
    }
}
