//! Node pages and zone totals. A sample of a sparse cluster lists only one page of nodes, so
//! cluster-wide counts come from its zones.

use super::Cluster;
use proto::v1::{NodePage, NodeState, ZoneView};

/// The nodes to request in each sample. The default selects all nodes of a full mesh, or the first
/// page of a sparse cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PageQuery {
    /// The name of the last node on the previous page.
    pub after: String,
    pub region: String,
    pub zone: String,
    pub unhealthy: bool,
    /// The name of the only node to request.
    pub node: Option<String>,
}

impl PageQuery {
    pub fn to_proto(&self) -> NodePage {
        let Self { after, region, zone, unhealthy, node } = self.clone();
        NodePage { limit: 0, after, region, zone, unhealthy, names: Vec::from_iter(node) }
    }

    /// Returns whether a node is in the chosen region and zone.
    pub fn covers(&self, node: &proto::v1::NodeView) -> bool {
        self.covers_location(&node.region, &node.zone)
    }

    pub(super) fn covers_zone(&self, zone: &ZoneView) -> bool {
        self.covers_location(&zone.region, &zone.zone)
    }

    fn covers_location(&self, region: &str, zone: &str) -> bool {
        (self.region.is_empty() || self.region == region)
            && (self.zone.is_empty() || self.zone == zone)
    }

    /// Returns the name of the chosen region or zone, or `None` if the query covers all nodes.
    pub fn location_name(&self) -> Option<String> {
        match (self.region.as_str(), self.zone.as_str()) {
            ("", "") => None,
            (region, "") => Some(region.to_owned()),
            (region, zone) => Some(proto::region::format_zone(region, zone)),
        }
    }

    /// Returns whether the query is narrowed to this row of [`Cluster::zone_summary`].
    pub fn is_narrowed_to(&self, row: &ZoneView) -> bool {
        self.region == row.region && self.zone == row.zone
    }
}

impl Cluster {
    /// Returns the number of nodes, including those outside the page.
    pub fn node_count(&self) -> usize {
        match self.view.sparse {
            true => self.view.zones.iter().map(|zone| zone.nodes as usize).sum(),
            false => self.nodes.len(),
        }
    }

    /// Returns the number of nodes that are up, including those outside the page.
    pub fn up_count(&self) -> usize {
        match self.view.sparse {
            true => self.view.zones.iter().map(|zone| zone.nodes_up as usize).sum(),
            false => self.nodes.iter().filter(|node| node.state() == NodeState::Up).count(),
        }
    }

    /// Returns the cluster's total, followed by each region's total and zones. In a total, an empty
    /// name stands for all regions or zones, as it does in a [`PageQuery`].
    pub fn zone_summary(&self) -> Vec<ZoneView> {
        let mut rows = vec![sum_zones("", &self.view.zones)];
        for zones in self.view.zones.chunk_by(|a, b| a.region == b.region) {
            if !zones[0].region.is_empty() {
                rows.push(sum_zones(&zones[0].region, zones));
            }
            rows.extend(zones.iter().filter(|it| !it.zone.is_empty()).cloned());
        }
        rows
    }
}

fn sum_zones(region: &str, zones: &[ZoneView]) -> ZoneView {
    let sum = |count: fn(&ZoneView) -> u32| zones.iter().map(count).fold(0, u32::saturating_add);
    ZoneView {
        region: region.to_owned(),
        zone: String::new(),
        nodes: sum(|it| it.nodes),
        nodes_up: sum(|it| it.nodes_up),
        nodes_joining: sum(|it| it.nodes_joining),
        nodes_leaving: sum(|it| it.nodes_leaving),
        nodes_drained: sum(|it| it.nodes_drained),
        nodes_disk_full: sum(|it| it.nodes_disk_full),
        nodes_lost_data: sum(|it| it.nodes_lost_data),
        share_ratio: zones.iter().map(|it| it.share_ratio).sum(),
        owned_ratio: zones.iter().map(|it| it.owned_ratio).sum(),
    }
}
