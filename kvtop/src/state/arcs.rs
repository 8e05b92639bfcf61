//! Divides the ring into arcs, one for each node or group of nodes, in proportion to their shares.

use super::{Cluster, Millis, Node, PageQuery, Severity, Uid};
use proto::natural;
use proto::v1::{NodeState, ZoneView};
use std::collections::BTreeMap;

/// The level at which nodes are grouped into arcs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grouping {
    Nodes,
    Zones,
    Regions,
}

/// The node or the group that an arc stands for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArcSubject {
    Node(Uid),
    /// A zone, or a whole region if `zone` is empty.
    Location {
        region: String,
        zone: String,
    },
    /// Consecutive nodes or zones that are merged into one arc.
    Range,
}

/// A part of the ring.
#[derive(Clone, Debug, PartialEq)]
pub struct Arc {
    pub name: String,
    pub subject: ArcSubject,
    /// The fraction of all replicas that the arc's nodes hold.
    pub share: f64,
    /// The part of `share` that is held by nodes that are not up.
    pub unavailable_share: f64,
    /// `Critical` if one of the nodes is down, and `Warn` if one is suspect or has not been seen.
    pub severity: Severity,
    /// Whether the arc stands for a single node that is joining or leaving.
    pub is_moving: bool,
}

/// The arcs of the whole ring or of the selected region or zone, in name order.
#[derive(Clone, Debug)]
pub struct RingShares {
    pub grouping: Grouping,
    pub arcs: Vec<Arc>,
}

/// An arc and the location of its nodes.
struct Placed<'a> {
    region: &'a str,
    zone: &'a str,
    arc: Arc,
}

impl Arc {
    fn absorb(&mut self, other: &Self) {
        self.share += other.share;
        self.unavailable_share += other.unavailable_share;
        self.severity = self.severity.max(other.severity);
        self.is_moving = false;
    }
}

impl Cluster {
    /// Returns at most `arcs_max` arcs for the nodes that `query` selects. If there are more nodes, they are
    /// grouped by region, by zone or by name.
    pub fn ring_shares(&self, query: &PageQuery, arcs_max: usize, now: Millis) -> RingShares {
        let selected = self.nodes.iter().filter(|node| query.covers(&node.view));
        let nodes = Vec::from_iter(selected.map(|node| self.place_node(node, now)));

        // A sample of a sparse cluster lacks most nodes, so only its zones add up to the whole ring.
        let is_partial = self.nodes.len() < self.node_count();
        let zones = self.view.zones.iter().filter(|zone| is_partial && query.covers_zone(zone));
        let zones = Vec::from_iter(zones.map(place_zone));
        if is_partial || nodes.len() > arcs_max {
            for grouping in [Grouping::Regions, Grouping::Zones] {
                let arcs = group_by(grouping, if is_partial { &zones } else { &nodes });
                if arcs.len() > 1 {
                    return RingShares { grouping, arcs: merge_ranges(arcs, arcs_max) };
                }
            }
        }

        let arcs = nodes.into_iter().map(|placed| placed.arc).collect();
        RingShares { grouping: Grouping::Nodes, arcs: merge_ranges(arcs, arcs_max) }
    }

    fn place_node<'a>(&self, node: &'a Node, now: Millis) -> Placed<'a> {
        let share = Some(self.current_share(node, now)).filter(|share| share.is_finite());
        let share = share.unwrap_or(0.0).clamp(0.0, 1.0);
        let severity = match node.state() {
            NodeState::Up => Severity::Ok,
            NodeState::Down => Severity::Critical,
            _ => Severity::Warn,
        };
        let arc = Arc {
            name: node.view.name.clone(),
            subject: ArcSubject::Node(node.uid.clone()),
            share,
            unavailable_share: if severity == Severity::Ok { 0.0 } else { share },
            severity,
            is_moving: node.is_joining_or_leaving(),
        };
        Placed { region: &node.view.region, zone: &node.view.zone, arc }
    }
}

/// A zone's totals do not include the shares of its nodes, so they are assumed to be equal.
fn place_zone(zone: &ZoneView) -> Placed<'_> {
    let share =
        Some(zone.owned_ratio.unwrap_or(zone.share_ratio)).filter(|share| share.is_finite());
    let share = share.unwrap_or(0.0).clamp(0.0, 1.0);
    let not_up = zone.nodes.saturating_sub(zone.nodes_up);
    let arc = Arc {
        name: String::new(),
        subject: ArcSubject::Range,
        share,
        unavailable_share: share * f64::from(not_up) / f64::from(zone.nodes.max(1)),
        severity: if not_up == 0 { Severity::Ok } else { Severity::Critical },
        is_moving: false,
    };
    Placed { region: &zone.region, zone: &zone.zone, arc }
}

fn group_by(grouping: Grouping, parts: &[Placed<'_>]) -> Vec<Arc> {
    let mut groups = BTreeMap::<(&str, &str), Arc>::new();
    for Placed { region, zone, arc } in parts {
        let zone = if grouping == Grouping::Regions { "" } else { zone };
        if let Some(group) = groups.get_mut(&(region, zone)) {
            group.absorb(arc);
            continue;
        }
        let name = if zone.is_empty() { (*region).to_owned() } else { zone.to_owned() };
        let subject = ArcSubject::Location { region: (*region).into(), zone: zone.into() };
        groups.insert((region, zone), Arc { name, subject, is_moving: false, ..arc.clone() });
    }
    let mut arcs = Vec::from_iter(groups.into_values());
    natural::sort_by_name(&mut arcs, |arc| &arc.name);
    arcs
}

/// Merges consecutive arcs if there are more than `arcs_max`. A range has a long name, so there are at
/// most half as many ranges.
fn merge_ranges(arcs: Vec<Arc>, arcs_max: usize) -> Vec<Arc> {
    if arcs.len() <= arcs_max {
        return arcs;
    }
    let merge = |range: &[Arc]| {
        let mut merged = range[0].clone();
        range[1..].iter().for_each(|arc| merged.absorb(arc));
        if range.len() > 1 {
            merged.name.push('…');
            merged.subject = ArcSubject::Range;
        }
        merged
    };
    arcs.chunks(arcs.len().div_ceil((arcs_max / 2).max(1))).map(merge).collect()
}
