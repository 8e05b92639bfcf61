//! Finds the subjects and the start time of each kind of condition.

use crate::facts::Facts;
use crate::kinds::{Kind, KindSet};
use crate::nodes::classify_nodes;
use proto::v1::{
    ClusterView, KeyspaceView, NodeState, NodeView, RegionView, StopEffect, SubjectKind,
};

/// A cluster view, the other facts, and the kinds that apply to each node.
pub(crate) struct Evidence<'a> {
    pub(crate) view: &'a ClusterView,
    pub(crate) facts: &'a Facts,
    /// In the order of `view.nodes`.
    pub(crate) node_kinds: Vec<KindSet>,
    /// The kinds that apply to any node.
    any_node: KindSet,
}

impl<'a> Evidence<'a> {
    pub(crate) fn collect(view: &'a ClusterView, facts: &'a Facts) -> Self {
        let mut node_kinds = classify_nodes(&view.nodes, facts, view.observed_at_ms);
        let connected = view.nodes.iter().position(|node| is_connected_node(view, node));
        if let Some(at) = connected.filter(|_| !facts.removed_by.is_empty()) {
            node_kinds[at].insert(Kind::NodeRemoved);
        }
        let any_node = node_kinds.iter().copied().fold(KindSet::default(), KindSet::union);
        Self { view, facts, node_kinds, any_node }
    }

    /// Returns the nodes to which `kind` applies.
    pub(crate) fn nodes(&self, kind: Kind) -> impl Iterator<Item = &'a NodeView> + Clone {
        let all = self.view.nodes.iter().zip(&self.node_kinds);
        all.filter(move |(_, kinds)| kinds.contains(kind)).map(|(node, _)| node)
    }

    pub(crate) fn names(&self, kind: Kind) -> Vec<String> {
        let mut names = Vec::from_iter(self.nodes(kind).map(|node| node.name.clone()));
        proto::natural::sort(&mut names);
        names
    }

    pub(crate) fn applies_to_any_node(&self, kind: Kind) -> bool {
        self.any_node.contains(kind)
    }

    pub(crate) fn connected_node(&self) -> Option<&'a NodeView> {
        self.view.nodes.iter().find(|node| is_connected_node(self.view, node))
    }

    /// Returns whether the failure detector has yet to classify some nodes.
    pub(crate) fn has_unclassified_nodes(&self) -> bool {
        self.nodes(Kind::NodeStateUnknown).any(|node| node.state() != NodeState::Up)
    }

    pub(crate) fn unreachable_regions(&self) -> impl Iterator<Item = &'a RegionView> {
        let is_unknown = |region: &RegionView| {
            self.nodes(Kind::NodeStateUnknown).any(|node| node.region == region.name)
        };
        self.view.regions.iter().filter(move |region| region.nodes_up == 0 && !is_unknown(region))
    }

    /// Returns the subjects of `kind`, or `None` if no condition of that kind is active.
    pub(crate) fn find_subjects(&self, kind: Kind) -> Option<Vec<String>> {
        let is_active = |is_active: bool| is_active.then(Vec::new);
        let subjects = match kind {
            Kind::QuorumUnavailable => {
                self.find_keyspaces(|it| it.gets_fail > 0 || it.puts_fail > 0)
            }
            // The margins count a node in an unknown state as down.
            Kind::FallbacksInUse | Kind::NoSpareReplica if self.has_unclassified_nodes() => {
                return None;
            }
            Kind::FallbacksInUse => self.find_keyspaces(|it| it.by_fallbacks > 0),
            Kind::NoSpareReplica => self.find_keyspaces(|it| it.no_margin > 0),
            Kind::KeyspaceFull => self.facts.full_keyspaces.clone(),
            Kind::RegionUnreachable => {
                self.unreachable_regions().map(|it| it.name.clone()).collect()
            }
            Kind::NoMajority => {
                let is_certain =
                    self.applies_to_any_node(Kind::NodeDown) && !self.has_unclassified_nodes();
                return is_active(self.facts.lacks_majority && is_certain);
            }
            Kind::OperationStalled => {
                // An operation lists a stall only if the statistics of the stalled node are known.
                let is_gossiped = self.nodes(kind).any(|node| node.stats.is_none());
                return is_active(self.view.ops.iter().any(|op| is_gossiped || op.stuck.is_some()));
            }
            _ if !self.applies_to_any_node(kind) => return None,
            _ if kind.definition().subject != SubjectKind::Node => return is_active(true),
            _ => self.names(kind),
        };
        (!subjects.is_empty()).then_some(subjects)
    }

    fn find_keyspaces(&self, is_affected: impl Fn(&KeyspaceView) -> bool) -> Vec<String> {
        let known = self.view.keyspaces.iter().filter(|_| !self.facts.is_availability_unknown);
        let affected = known.filter(|view| is_affected(view)).flat_map(|view| &view.keyspace);
        affected.map(|keyspace| keyspace.name.clone()).collect()
    }

    /// Returns the time at which the condition began for its first subject, or 0 if it is unknown.
    pub(crate) fn find_start_ms(&self, kind: Kind) -> u64 {
        let start = match kind {
            Kind::ClusterSplit | Kind::KeyspaceFull => {
                self.connected_node().and_then(|node| find_node_start_ms(node, kind))
            }
            Kind::OperationStalled => {
                let stalls = self.view.ops.iter().flat_map(|op| &op.stuck);
                stalls.map(|stall| stall.since_ms).min()
            }
            // These conditions follow from others, and have held at least since the latest of those.
            Kind::QuorumUnavailable
            | Kind::NoMajority
            | Kind::RecoveryBlocked
            | Kind::RegionUnreachable
            | Kind::FallbacksInUse
            | Kind::NoSpareReplica => {
                let causes = self.any_node.iter();
                let causes =
                    causes.filter(|it| it.definition().stop_effect != StopEffect::Unspecified);
                causes.flat_map(|cause| self.list_starts_ms(cause)).max()
            }
            _ => self.list_starts_ms(kind).min(),
        };
        start.unwrap_or(0)
    }

    fn list_starts_ms(&self, kind: Kind) -> impl Iterator<Item = u64> {
        self.nodes(kind).filter_map(move |node| find_node_start_ms(node, kind))
    }
}

/// A member that is being replaced can have the same name as its replacement, but is not up.
fn is_connected_node(view: &ClusterView, node: &NodeView) -> bool {
    node.name == view.viewpoint && node.state() == NodeState::Up
}

fn find_node_start_ms(node: &NodeView, kind: Kind) -> Option<u64> {
    let start_ms = match kind {
        Kind::NodeSuspect | Kind::NodeStateUnknown if node.state() == NodeState::Up => {
            node.stats_at_ms
        }
        Kind::DirectoryUnwritable if node.state() != NodeState::Up => node.since_ms,
        Kind::NodeDown
        | Kind::NodeStateUnknown
        | Kind::RereplicationBlocked
        | Kind::NodeOut
        | Kind::RereplicationPending
        | Kind::RereplicationOff
        | Kind::CollectionBlocked => node.since_ms,
        _ => {
            node.stats.as_ref()?.condition_starts.iter().find(|it| it.code == kind.code())?.since_ms
        }
    };
    (start_ms > 0).then_some(start_ms)
}
