//! Reports the state of each region and of the links between regions.

use kvd_cluster::node::Cluster;
use kvd_core::health::availability::{NodeStates, NodeStatesView, iter_partitions};
use kvd_core::health::safety::find_keyspaces_needing_region;
use kvd_core::id::Uid;
use kvd_core::placement::layout::{Keyspace, RegionId};
use proto::v1::{NodeState, NodeStats, NodeView, RegionLink, RegionTraffic, RegionView, Verdict};
use std::collections::{BTreeMap, BTreeSet};

/// Summarizes this node's connections to each other region.
pub fn collect_traffic(cluster: &Cluster) -> Vec<RegionTraffic> {
    let mut regions = BTreeMap::<&RegionId, RegionTraffic>::new();
    for peer in cluster.peers.values() {
        let Some(region) = &peer.remote_region else { continue };
        let traffic = regions.entry(region).or_insert_with(|| RegionTraffic {
            region: cluster.layout.region_name(region).to_owned(),
            ..RegionTraffic::default()
        });
        traffic.sent_bytes += peer.sent_bytes();
        if peer.is_usable() {
            traffic.round_trip_us =
                min_nonzero(traffic.round_trip_us, peer.round_trip().as_micros() as u64);
        }
    }
    regions.into_values().collect()
}

/// Builds the view of each region from the views of its nodes. The result is empty if the cluster
/// has never named a region.
pub(super) fn build_region_views(
    cluster: &Cluster,
    nodes: &[NodeView],
    states: &NodeStates,
) -> Vec<RegionView> {
    let (layout, history) = (&cluster.layout, &cluster.history);
    if nodes.iter().all(|node| node.region.is_empty()) {
        return Vec::new();
    }
    let failing = find_failing_keyspaces(cluster, states);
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
            nodes_up: members.iter().filter(|node| node.state() == NodeState::Up).count() as u32,
            keyspaces: BTreeSet::from_iter(keyspaces.map(|it| it.name.clone()))
                .into_iter()
                .collect(),
            failing_keyspaces: failing.collect(),
            needed_by: find_keyspaces_needing_region(history, states, region),
            links,
        }
    };
    let mut views: Vec<RegionView> = cluster.regions.iter().map(view).collect();
    views.sort_by(|a, b| a.name.cmp(&b.name));
    views
}

/// Returns the pairs of a keyspace and a region in which some of that keyspace's requests fail.
fn find_failing_keyspaces<'a>(
    cluster: &'a Cluster,
    states: &NodeStates,
) -> BTreeSet<(&'a str, &'a RegionId)> {
    let (nodes, mut failing) = (NodeStatesView::new(states), BTreeSet::new());
    let mut check = |keyspace: &'a Keyspace| {
        for partition in iter_partitions(&cluster.history, keyspace) {
            let views = partition.views();
            for (at, _) in
                views.iter().enumerate().filter(|(_, it)| it.availability(&nodes).has_failures())
            {
                let serves = |region: &&RegionId| {
                    views.iter().position(|it| it.region == Some(*region)).unwrap_or(0) == at
                };
                failing.extend(
                    cluster.regions.iter().filter(serves).map(|it| (&keyspace.name[..], it)),
                );
            }
        }
    };
    cluster.layout.keyspaces().values().for_each(&mut check);
    failing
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

/// Adds the regions in which no node is up to the health summary.
pub(super) fn add_unreachable_regions(mut verdict: Verdict, regions: &[RegionView]) -> Verdict {
    for region in regions.iter().filter(|region| region.nodes_up == 0) {
        verdict.headline = format!("region {} is unreachable; {}", region.name, verdict.headline);
        if !region.keyspaces.is_empty() {
            verdict.impact += &format!("; requests that need a quorum in {} fail", region.name);
        }
        verdict.next = "kvctl regions list".into();
    }
    verdict
}
