//! `ring show --by node|zone`: shows how much of the ring each node or zone owns.

use super::nodes::{format_deviation_cell, format_node_state_cell, format_state_cell};
use crate::config::Settings;
use crate::output::table::Table;
use proto::format::share_percent;
use proto::natural;
use proto::v1::{self, ClusterView, Keyspace, LayoutView, NodeState};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;

/// One node's share of the ring.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct NodeShare {
    pub node: String,
    zone: String,
    weight: u32,
    pub copies: u32,
    /// Number of partitions whose preference list starts with this node.
    pub first: u32,
    share_ratio: f64,
    /// The fraction of the ring that the node should own, given the node weights and zones. Null if
    /// unknown.
    fair_ratio: Option<f64>,
}

/// The combined share of the nodes in a zone.
#[derive(Debug, JsonSchema, PartialEq, Serialize)]
pub(crate) struct ZoneShare {
    pub zone: String,
    nodes: Vec<String>,
    weight: u32,
    copies: u32,
    first: u32,
    share_ratio: f64,
    fair_ratio: Option<f64>,
}

/// Computes each node's share of a keyspace's partitions.
pub(crate) fn compute_node_shares(
    view: &ClusterView,
    layout: &LayoutView,
    table: &v1::Table,
    keyspace: &Keyspace,
) -> Vec<NodeShare> {
    // The cluster reports fair shares only for keyspace "default". They also apply to keyspaces
    // with the same partition table.
    let served = has_default_table(view, keyspace) || keyspace.name == "default";
    let (mut copies, mut first) = (vec![0; layout.members.len()], vec![0; layout.members.len()]);
    for (position, slot) in table.slots.iter().enumerate() {
        copies[*slot as usize] += 1;
        first[*slot as usize] += u32::from(position % table.n as usize == 0);
    }
    let nodes = index_nodes_by_name(view);
    let fair = |name: &str| nodes.get(name).filter(|_| served).map(|node| node.fair_ratio);
    let all = table.slots.len() as f64;
    let owner = |(slot, member): (usize, &v1::Member)| NodeShare {
        node: member.name.clone(),
        zone: member.zone.clone(),
        weight: member.weight,
        copies: copies[slot],
        first: first[slot],
        share_ratio: f64::from(copies[slot]) / all,
        fair_ratio: fair(&member.name),
    };
    let mut owners: Vec<NodeShare> = layout.members.iter().enumerate().map(owner).collect();
    natural::sort_by_name(&mut owners, |owner| &owner.node);
    owners
}

fn index_nodes_by_name(view: &ClusterView) -> BTreeMap<&str, &v1::NodeView> {
    view.nodes.iter().map(|node| (node.name.as_str(), node)).collect()
}

fn has_default_table(view: &ClusterView, other: &Keyspace) -> bool {
    let keyspaces = view.keyspaces.iter().filter_map(|view| view.keyspace.as_ref());
    let mut default = keyspaces.filter(|keyspace| keyspace.name == "default");
    default.any(|keyspace| (keyspace.n, &keyspace.regions) == (other.n, &other.regions))
}

/// Aggregates the nodes' shares by zone.
pub(crate) fn compute_zone_shares(owners: &[NodeShare]) -> Vec<ZoneShare> {
    let mut zones: BTreeMap<&str, ZoneShare> = BTreeMap::new();
    for owner in owners {
        let zone = zones.entry(&owner.zone).or_insert_with(|| ZoneShare {
            zone: owner.zone.clone(),
            nodes: Vec::new(),
            weight: 0,
            copies: 0,
            first: 0,
            share_ratio: 0.0,
            fair_ratio: Some(0.0),
        });
        zone.nodes.push(owner.node.clone());
        zone.weight += owner.weight;
        zone.copies += owner.copies;
        zone.first += owner.first;
        zone.share_ratio += owner.share_ratio;
        zone.fair_ratio = zone.fair_ratio.zip(owner.fair_ratio).map(|(sum, fair)| sum + fair);
    }
    let mut zones: Vec<ZoneShare> = zones.into_values().collect();
    natural::sort_by_name(&mut zones, |zone| &zone.zone);
    zones
}

pub(crate) fn build_node_table(
    settings: &Settings,
    view: &ClusterView,
    owners: &[NodeShare],
) -> Table {
    let mut table =
        Table::new(&["NODE", "ZONE", "WEIGHT", "STATE", "COPIES", "FIRST", "SHARE", "FAIR", "DEV"])
            .with_optional_columns(&["FIRST", "FAIR", "WEIGHT", "ZONE", "COPIES"]);
    let nodes = index_nodes_by_name(view);
    for owner in owners {
        let seen = nodes.get(owner.node.as_str()).copied();
        let dash = || "-".to_owned();
        table.add_row(vec![
            owner.node.clone().into(),
            owner.zone.clone().into(),
            owner.weight.to_string().into(),
            seen.map_or_else(
                || format_state_cell(settings, NodeState::Unknown),
                |seen| format_node_state_cell(settings, seen),
            ),
            owner.copies.to_string().into(),
            owner.first.to_string().into(),
            share_percent(owner.share_ratio).into(),
            owner.fair_ratio.map_or_else(dash, share_percent).into(),
            format_deviation_cell(
                settings,
                owner.share_ratio,
                owner.fair_ratio.unwrap_or_default(),
            ),
        ]);
    }
    table
}

pub(crate) fn build_zone_table(settings: &Settings, zones: &[ZoneShare]) -> Table {
    let mut table =
        Table::new(&["ZONE", "WEIGHT", "COPIES", "FIRST", "SHARE", "FAIR", "DEV", "NODES"])
            .with_optional_columns(&["FIRST", "NODES", "FAIR", "WEIGHT"]);
    for zone in zones {
        table.add_row(vec![
            zone.zone.clone().into(),
            zone.weight.to_string().into(),
            zone.copies.to_string().into(),
            zone.first.to_string().into(),
            share_percent(zone.share_ratio).into(),
            zone.fair_ratio.map_or_else(|| "-".to_owned(), share_percent).into(),
            format_deviation_cell(settings, zone.share_ratio, zone.fair_ratio.unwrap_or_default()),
            zone.nodes.join(" ").into(),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_share_is_the_sum_of_its_nodes() {
        let owner = |node: &str, zone: &str, fair_ratio| NodeShare {
            node: node.into(),
            zone: zone.into(),
            weight: 2,
            copies: 3,
            first: 1,
            share_ratio: 0.25,
            fair_ratio,
        };
        let half = Some(0.5);
        let found = compute_zone_shares(&[
            owner("n1", "z10", half),
            owner("n2", "z2", half),
            owner("n3", "z2", None),
        ]);
        let [two, ten] = &found[..] else { panic!("{found:?}") };
        assert_eq!(
            (two.zone.as_str(), two.nodes.len(), two.copies, two.fair_ratio),
            ("z2", 2, 6, None)
        );
        assert_eq!((ten.weight, ten.first, ten.share_ratio, ten.fair_ratio), (2, 1, 0.25, half));
    }
}
