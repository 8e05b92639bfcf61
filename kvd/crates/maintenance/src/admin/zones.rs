//! Counts the nodes of each zone by state.

use kvd_core::health::availability::NodeStates;
use kvd_core::id::Uid;
use proto::v1::{Membership, NodeView, ZoneView};
use std::collections::BTreeMap;

/// Builds the view of each zone from the views of all nodes, ordered by region and zone.
pub(super) fn build_zone_views(nodes: &[NodeView], states: &NodeStates) -> Vec<ZoneView> {
    let mut zones = BTreeMap::<(&String, &String), ZoneView>::new();
    for node in nodes {
        let zone = zones.entry((&node.region, &node.zone)).or_insert_with(|| ZoneView {
            region: node.region.clone(),
            zone: node.zone.clone(),
            ..ZoneView::default()
        });
        zone.nodes += 1;
        zone.share_ratio += node.share_ratio;
        *zone.owned_ratio.get_or_insert_default() += node.ownership.unwrap_or_default().share_ratio;
        zone.nodes_joining += u32::from(node.membership() == Membership::Joining);
        zone.nodes_leaving += u32::from(node.membership() == Membership::Leaving);
        if let Some(uid) = Uid::from_slice(&node.uid).filter(|uid| states.up.contains(uid)) {
            zone.nodes_up += 1;
            zone.nodes_drained += u32::from(states.drained.contains(&uid));
            zone.nodes_disk_full += u32::from(states.full.contains(&uid));
            zone.nodes_lost_data += u32::from(!states.read_eligible.contains(&uid));
        }
    }
    zones.into_values().collect()
}
