//! Applies conditions to the stop safety report of a 0.11.0 node, which considers only quorums. A node
//! that reports conditions has already applied them.

use crate::kinds::{Kind, KindSet};
use proto::v1::{ClusterView, NodeSafety, NodeState, NodeView, StopEffect};
use std::collections::BTreeMap;

/// Marks the joint stop of the nodes in `names` as unsafe if a derived condition forbids it, or if the
/// view lacks the evidence.
pub fn restrict_stop(view: &ClusterView, names: &[&str], safety: &mut NodeSafety) {
    if let Some(restrictions) = Restrictions::derive(view, view.nodes.iter()) {
        restrictions.apply(names, safety);
    }
}

/// Applies [`restrict_stop`] to each of `reports`. `nodes` are the nodes of `view`, which kvtop stores
/// separately.
pub fn restrict_each_stop<'a>(
    view: &ClusterView,
    nodes: impl Iterator<Item = &'a NodeView> + Clone,
    reports: &mut [NodeSafety],
) {
    let Some(restrictions) = Restrictions::derive(view, nodes) else { return };
    for safety in reports {
        restrictions.apply(&[&safety.node.clone()], safety);
    }
}

struct Restrictions<'a> {
    /// The kind that prevents each listed node from being stopped, if any. A node that is not up has none.
    own: BTreeMap<&'a str, Option<Kind>>,
    /// The nodes that are up, but in a crash loop.
    looping: Vec<&'a str>,
}

impl<'a> Restrictions<'a> {
    fn derive(
        view: &ClusterView,
        nodes: impl Iterator<Item = &'a NodeView> + Clone,
    ) -> Option<Self> {
        if view.health.as_ref().is_some_and(|health| !health.partial) {
            return None;
        }
        let list_kinds = |node: &NodeView| {
            let codes = node.conditions.iter().filter(|_| node.state() == NodeState::Up);
            KindSet::from_iter(codes.filter_map(|code| Kind::from_code(code)))
        };
        let find_blocker = |node: &NodeView| match node.stats {
            None if node.state() == NodeState::Up => Some(Kind::NodeStateUnknown),
            _ => list_kinds(node).find_stop_effect(StopEffect::KeepRunning),
        };
        let looping = nodes.clone().filter(|node| list_kinds(node).contains(Kind::CrashLoop));
        Some(Self {
            own: nodes.map(|node| (node.name.as_str(), find_blocker(node))).collect(),
            looping: looping.map(|node| node.name.as_str()).collect(),
        })
    }

    fn apply(&self, names: &[&str], safety: &mut NodeSafety) {
        let find_own = |name: &&str| *self.own.get(name).unwrap_or(&Some(Kind::NodeStateUnknown));
        // The report relies on a node in a crash loop, and does not show which quorums need that node.
        let relies_on_loop = self.looping.iter().any(|name| !names.contains(name));
        let blocker = names.iter().find_map(find_own).or(relies_on_loop.then_some(Kind::CrashLoop));
        if let Some(kind) = blocker.filter(|_| safety.safe) {
            (safety.safe, safety.blocked_by) = (false, kind.code().into());
        }
    }
}
