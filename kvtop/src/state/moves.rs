//! Tracks the progress, affected nodes and transfer rates of rebalancing operations.

use super::{Cluster, Millis};
use proto::op::is_over;
use proto::v1::{MoveNode, MovePair, Op, OpsReply};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The time window for computing a transfer rate, in milliseconds. The last two responses are
/// always used, even if the interval between them exceeds the window.
const RATE_SPAN: Millis = 10_000;

/// Maximum number of node pairs whose transfer rate is tracked.
const PAIRS_MAX: usize = 4_096;

/// The tolerance for comparing two nodes' shares of the data, which allows for rounding errors.
const SHARE_EPSILON: f64 = 1e-6;

/// The latest list of operations, with transfer rates derived from earlier responses.
#[derive(Clone, Debug, Default)]
pub struct Operations {
    pub reply: OpsReply,
    /// The nodes that gain or lose replicas in the most recently started operation that is still
    /// running.
    nodes: BTreeMap<String, MoveNode>,
    progress: BTreeMap<(String, String), ProgressSamples>,
}

/// Timestamped samples of the cumulative number of bytes transferred.
type ProgressSamples = VecDeque<(Millis, u64)>;

impl Operations {
    /// Updates the operations and their transfer progress from a new response.
    pub(super) fn update(&mut self, reply: OpsReply) {
        self.reply = reply;
        let newest = self.in_progress().next().cloned().unwrap_or_default();
        self.nodes = newest.nodes.into_iter().map(|node| (node.node.clone(), node)).collect();
        let now = self.reply.observed_at_ms;
        let mut progress = BTreeMap::new();
        for pair in newest.pairs.into_iter().take(PAIRS_MAX) {
            let key = (pair.from, pair.to);
            let mut samples = self.progress.remove(&key).unwrap_or_default();
            record_progress(&mut samples, now, pair.bytes_done);
            progress.insert(key, samples);
        }
        self.progress = progress;
    }

    /// Returns the unfinished operations, newest first.
    pub fn in_progress(&self) -> impl Iterator<Item = &Op> {
        self.reply.ops.iter().filter(|op| !is_over(op))
    }

    /// Returns the finished operations, most recently finished first.
    pub fn finished(&self) -> Vec<&Op> {
        let mut ended: Vec<&Op> = self.reply.ops.iter().filter(|op| is_over(op)).collect();
        ended.sort_by_key(|op| std::cmp::Reverse((op.ended_at_ms, op.at_ms)));
        ended
    }

    /// Returns the transfer rate between a pair of nodes in bytes per second, if known. If the
    /// server did not report a rate, the rate is derived from the progress in earlier responses.
    pub fn transfer_rate(&self, pair: &MovePair) -> Option<f64> {
        if pair.bytes_per_second > 0 {
            return Some(pair.bytes_per_second as f64);
        }
        let samples = self.progress.get(&(pair.from.clone(), pair.to.clone()))?;
        let ((from, before), (to, after)) = (samples.front()?, samples.back()?);
        let passed = to.saturating_sub(*from) as f64 / 1000.0;
        (passed > 0.0).then(|| after.saturating_sub(*before) as f64 / passed)
    }
}

fn record_progress(samples: &mut ProgressSamples, now: Millis, bytes: u64) {
    // The counter resets when a node restarts.
    if samples.back().is_some_and(|(at, before)| *at >= now || *before > bytes) {
        samples.clear();
    }
    samples.push_back((now, bytes));
    while samples.len() > 2
        && samples.front().is_some_and(|(at, _)| now.saturating_sub(*at) > RATE_SPAN)
    {
        samples.pop_front();
    }
}

/// Returns whether the source node of `pair` has finished transferring all replicas to the
/// destination node.
pub fn is_transfer_complete(pair: &MovePair) -> bool {
    pair.copies_done >= pair.copies_total
}

/// Returns whether the node is still receiving or handing off replicas.
pub fn is_moving(node: &MoveNode) -> bool {
    node.waiting > 0 || (node.share_now - node.share_after).abs() > SHARE_EPSILON
}

/// Returns whether an operation affects the node, either because it changes the node's share of the
/// data or because the node still has replicas to receive.
pub fn is_affected_by_operation(node: &MoveNode) -> bool {
    node.waiting > 0 || (node.share_before - node.share_after).abs() > SHARE_EPSILON
}

impl Cluster {
    /// Stores the list of running and finished cluster operations.
    pub fn set_ops(&mut self, reply: OpsReply, now: Millis) {
        let (mut moves, _) = self.details.moves.take().unwrap_or_default();
        moves.update(reply);
        self.details.moves = Some((moves, now));
    }

    /// Returns the operations, unless the data is missing or stale.
    pub fn operations(&self, now: Millis) -> Option<&Operations> {
        self.if_fresh(self.details.moves.as_ref(), now)
    }

    /// Returns how the latest running operation changes the named node's share of the data. The
    /// result includes the initial, current and final shares.
    pub fn share_change(&self, name: &str, now: Millis) -> Option<&MoveNode> {
        self.operations(now)?.nodes.get(name)
    }

    /// Returns the share of all replicas that a node holds now. During an operation, the layout describes
    /// only the final share.
    pub fn current_share(&self, node: &super::Node, now: Millis) -> f64 {
        let change = self.share_change(&node.view.name, now);
        change.map_or(node.ownership().share_ratio, |change| change.share_now)
    }

    /// Returns the nodes that have left the cluster but are still handing off data in the most
    /// recently started operation.
    pub fn departing_nodes(&self, now: Millis) -> Vec<&MoveNode> {
        let members: BTreeSet<&str> = self.nodes.iter().map(|it| it.view.name.as_str()).collect();
        let named = self.operations(now).into_iter().flat_map(|moves| moves.nodes.values());
        // A node outside the page of a sparse cluster is usually still a member.
        let named = named.filter(|node| !self.view.sparse || node.share_after <= 0.0);
        named.filter(|node| is_moving(node) && !members.contains(node.node.as_str())).collect()
    }

    /// Returns whether replicas are being transferred to or from a node.
    pub fn is_moving(&self, node: &super::Node, now: Millis) -> bool {
        node.is_joining_or_leaving()
            || self.share_change(&node.view.name, now).is_some_and(is_moving)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::OpState;

    fn make_ops_reply(at: Millis, bytes_done: u64) -> OpsReply {
        let pair =
            MovePair { from: "n1".into(), to: "n2".into(), bytes_done, ..Default::default() };
        let op = Op { state: OpState::Running.into(), pairs: vec![pair], ..Default::default() };
        OpsReply { ops: vec![op], observed_at_ms: at, ..Default::default() }
    }

    #[test]
    fn unreported_rate_is_derived_from_two_responses() {
        let mut moves = Operations::default();
        let rate = |moves: &Operations| moves.transfer_rate(&moves.reply.ops[0].pairs[0]);
        moves.update(make_ops_reply(1_000, 0));
        assert_eq!(rate(&moves), None, "a rate needs two responses");
        moves.update(make_ops_reply(3_000, 4_000));
        assert_eq!(rate(&moves), Some(2_000.0));
        moves.update(make_ops_reply(5_000, 100));
        assert_eq!(rate(&moves), None, "the counter was reset");
        (6..40).for_each(|second| moves.update(make_ops_reply(second * 1_000, 100)));
        assert_eq!(rate(&moves), Some(0.0));
        assert!(moves.progress.values().all(|samples| samples.len() <= 11));
    }
}
