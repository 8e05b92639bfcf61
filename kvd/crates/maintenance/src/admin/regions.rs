//! Reports the state of each region and of the links between regions.

use super::view_detail::Detail;
use kvd_cluster::node::Cluster;
use kvd_core::health::availability::NodeStates;
use kvd_core::health::safety::find_keyspaces_needing_region;
use kvd_core::health::sweep::find_failing_keyspaces;
use kvd_core::id::Uid;
use kvd_core::placement::layout::RegionId;
use proto::health::displayed_state;
use proto::v1::{NodeState, NodeStats, NodeView, RegionLink, RegionTraffic, RegionView};
use std::collections::BTreeSet;

/// Summarizes this node's connections to each other region.
pub fn collect_traffic(cluster: &Cluster) -> Vec<RegionTraffic> {
    if cluster.regions.len() < 2 {
        return Vec::new();
    }
    let linked = cluster.linked_peers();
    let traffic = |region: &RegionId| {
        let peers = linked.iter().filter(|peer| peer.remote_region.as_ref() == Some(region));
        let round_trips = peers.filter(|peer| peer.is_connected()).map(|peer| peer.round_trip());
        RegionTraffic {
            region: cluster.layout.region_name(region).to_owned(),
            round_trip_us: round_trips.map(|it| it.as_micros() as u64).fold(0, min_nonzero),
            sent_bytes: cluster.links.sent_bytes(region),
        }
    };
    cluster.regions.iter().filter(|region| **region != cluster.region).map(traffic).collect()
}

/// Builds the view of each region from the views of its nodes. The result is empty if the cluster
/// has never named a region.
pub(super) fn build_region_views(
    cluster: &Cluster,
    nodes: &[NodeView],
    states: &NodeStates,
    detail: Detail,
) -> Vec<RegionView> {
    let (layout, history) = (&cluster.layout, &cluster.history);
    if nodes.iter().all(|node| node.region.is_empty()) {
        return Vec::new();
    }
    let failing = find_failing_keyspaces(history, states, &cluster.regions);
    let view = |region: &RegionId| {
        let name = layout.region_name(region);
        let members: Vec<&NodeView> = nodes.iter().filter(|node| node.region == name).collect();
        let keyspaces = layout.keyspaces().values().filter(|it| it.is_in_region(region));
        let others = cluster.regions.iter().filter(|other| *other != region);
        let mut links: Vec<RegionLink> =
            others.map(|to| build_link(cluster, &members, to)).collect();
        links.sort_by(|a, b| a.to.cmp(&b.to));
        let failing =
            failing.iter().filter(|(_, it)| *it == region).map(|(name, _)| (*name).to_owned());
        RegionView {
            name: name.to_owned(),
            nodes: members.len() as u32,
            nodes_up: members.iter().filter(|node| displayed_state(node) == NodeState::Up).count()
                as u32,
            keyspaces: BTreeSet::from_iter(keyspaces.map(|it| it.name.clone()))
                .into_iter()
                .collect(),
            failing_keyspaces: failing.collect(),
            needed_by: match detail {
                Detail::Status => find_keyspaces_needing_region(history, states, region),
                Detail::Metrics => Vec::new(),
            },
            links,
        }
    };
    let mut views: Vec<RegionView> = cluster.regions.iter().map(view).collect();
    views.sort_by(|a, b| a.name.cmp(&b.name));
    views
}

/// Combines the reports of `senders`, which are the nodes of one region, about the region `to`.
fn build_link(cluster: &Cluster, senders: &[&NodeView], to: &RegionId) -> RegionLink {
    let is_receiver = |uid: &[u8]| {
        Uid::from_slice(uid).and_then(|uid| cluster.history.region_of(uid)) == Some(to)
    };
    let up = senders.iter().filter(|node| node.state() == NodeState::Up);
    let reports: Vec<(&NodeStats, u64)> =
        up.filter_map(|node| Some((node.stats.as_ref()?, node.stats_at_ms))).collect();
    let mut link = RegionLink {
        to: cluster.layout.region_name(to).to_owned(),
        complete: reports.len() == senders.len(),
        ..RegionLink::default()
    };
    let mut checked_at_ms = Vec::new();
    for (stats, at_ms) in reports {
        for traffic in stats.region_traffic.iter().filter(|it| it.region == link.to) {
            link.round_trip_us = min_nonzero(link.round_trip_us, traffic.round_trip_us);
            link.sent_bytes += traffic.sent_bytes;
        }
        for hints in stats.hints.iter().filter(|it| is_receiver(&it.target_uid)) {
            link.since_ms = min_nonzero(link.since_ms, hints.since_ms);
            (link.hint_keys, link.hint_bytes) =
                (link.hint_keys + hints.keys, link.hint_bytes + hints.bytes);
        }
        let checks = stats.checks.iter().filter(|it| is_receiver(&it.peer_uid));
        checked_at_ms
            .extend(checks.map(|it| if it.ever { at_ms.saturating_sub(it.ago_ms) } else { 0 }));
    }
    RegionLink { checked_at_ms: checked_at_ms.into_iter().min().unwrap_or(0), ..link }
}

/// Returns the smaller of two values, where 0 stands for an unknown value.
fn min_nonzero(one: u64, other: u64) -> u64 {
    if one.min(other) == 0 { one.max(other) } else { one.min(other) }
}
