//! Chooses the zones of joining nodes, and checks how a plan spreads the replicas over zones.

use super::resolved::{ResolvedChanges, change_to_wire};
use kvd_core::placement::layout::{Change, Keyspace, Layout, Member, RegionId, TableKey};
use kvd_core::placement::planner::max_imbalance_ppm;
use kvd_net::errors::{self, Failure};
use proto::prose::format_names;
use proto::v1::{self, change};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The multiple of its fair share above which the load of a node causes a warning.
const UNEVEN_RATIO: f64 = 1.1;

/// The zones that a joining node without a zone could belong to.
pub(super) struct DefaultZones<'a> {
    by_region: BTreeMap<RegionId, BTreeSet<&'a str>>,
}

impl<'a> DefaultZones<'a> {
    /// Collects the zones of the members, including the zones that `requested` assigns.
    pub(super) fn new(layout: &'a Layout, requested: &'a [v1::Change]) -> Self {
        let mut by_region = BTreeMap::<RegionId, BTreeSet<&str>>::new();
        let mut new_zones = BTreeMap::new();
        for change in requested.iter().flat_map(|change| &change.change) {
            match change {
                change::Change::Set(set) => {
                    new_zones.extend(set.zone.as_ref().map(|zone| (&set.node, zone)));
                }
                change::Change::Add(member) if !member.zone.is_empty() => {
                    // A node may omit its region only if the cluster has a single one.
                    let region = match &member.region[..] {
                        "" => layout.members()[0].region.clone(),
                        name => layout.region_id(name),
                    };
                    by_region.entry(region).or_default().insert(&member.zone);
                }
                _ => {}
            }
        }
        for member in layout.members() {
            let zone = new_zones.get(&member.name).copied().unwrap_or(&member.zone);
            by_region.entry(member.region.clone()).or_default().insert(zone);
        }
        Self { by_region }
    }

    /// Returns the only zone in the region of `member`, or in the cluster if that region is new. A
    /// guess could put two replicas in one failure domain, so this fails if there are several.
    pub(super) fn choose(&self, member: &Member) -> Result<String, Failure> {
        let (scope, zones) = match self.by_region.get(&member.region) {
            Some(zones) if self.by_region.len() > 1 => ("its region", zones.clone()),
            _ => ("the cluster", self.by_region.values().flatten().copied().collect()),
        };
        let zones = Vec::from_iter(zones.into_iter().map(str::to_owned));
        if let [only] = &zones[..] {
            return Ok(only.clone());
        }
        let zones = format_names(&zones, "", "").unwrap_or_default();
        Err(errors::plan_rejected(
            format!("{} has no zone, and {scope} has several: {zones}", member.name),
            "choose a zone with --zone, or with the zone key in a topology file",
        ))
    }
}

/// Raises the spread if the plan adds or rezones nodes, as far as no node becomes overloaded. Replicas
/// could otherwise keep sharing a zone in a cluster that has gained more zones.
pub(super) fn raise_spread(layout: &Layout, intent: &mut ResolvedChanges) {
    let is_explicit = intent.changes.iter().any(|change| matches!(change, Change::Spread(_)));
    let mut zones = BTreeSet::from_iter(layout.members().iter().map(|member| &member.zone));
    let mut has_new_placement = false;
    for change in &intent.changes {
        if let Change::Add(member) | Change::Set(member) = change {
            zones.insert(&member.zone);
            has_new_placement |=
                layout.member(member.uid).is_none_or(|old| old.zone != member.zone);
        }
    }
    let before = layout.spread();
    if is_explicit || !has_new_placement || zones.len() <= before.into() {
        return;
    }
    // An invalid change is reported when the plan is built.
    let Ok(child) = layout.with_changes(&intent.changes, Vec::new(), None) else { return };
    let useful = find_largest_n(&child).into_iter().map(|(region, n)| {
        let zones = BTreeSet::from_iter(child.members_in(region).into_iter().map(|node| node.zone));
        n.min(zones.len().try_into().unwrap_or(u8::MAX))
    });
    let mut candidates = (before + 1..=useful.max().unwrap_or(0)).rev();
    if let Some(spread) =
        candidates.find(|spread| compute_fullest_ratio(&child, *spread) <= UNEVEN_RATIO)
    {
        add_spread_change(before, spread, intent);
    }
}

/// Sets the spread. An unchanged value only keeps it from being raised.
pub(super) fn add_spread_change(before: u8, spread: u8, intent: &mut ResolvedChanges) {
    if spread != before {
        intent.lines.push(format!("spread {before} → {spread} zones"));
        intent.undo.push(change_to_wire(change::Change::Spread(before.into())));
    }
    intent.changes.push(Change::Spread(spread));
}

/// Returns whether `child` has lost a zone that its replicas must span.
pub(super) fn lacks_required_zone(layout: &Layout, child: &Layout) -> bool {
    count_zones(child) < count_zones(layout).min(effective_spread(child))
}

/// Fails if the plan requests a spread over more zones than the cluster has.
pub(super) fn check_spread(intent: &ResolvedChanges, child: &Layout) -> Result<(), Failure> {
    let (zones, spread) = (count_zones(child), effective_spread(child));
    if zones >= spread || !intent.changes.iter().any(|change| matches!(change, Change::Spread(_))) {
        return Ok(());
    }
    Err(errors::plan_rejected(
        format!("the requested spread is {spread} zones, but the cluster has only {zones}"),
        "add nodes in more zones first, or choose a smaller spread",
    ))
}

pub(super) fn build_spread_warnings(layout: &Layout, child: &Layout) -> Vec<String> {
    let mut warnings = Vec::new();
    let (left, spread) = (count_zones(child), effective_spread(child));
    if lacks_required_zone(layout, child) {
        let noun = if left == 1 { "zone is" } else { "zones are" };
        warnings.push(format!("replicas should span {spread} zones, but only {left} {noun} left"));
    }

    let spread = child.spread();
    if spread != layout.spread() {
        let ratio = compute_fullest_ratio(child, spread);
        if ratio > UNEVEN_RATIO {
            warnings.push(format!(
                "with a spread of {spread} zones, one node would hold {ratio:.2} times its fair share"
            ));
        }
    }
    warnings
}

/// Returns the load of the fullest node under the given spread, relative to its fair share.
pub(super) fn compute_fullest_ratio(layout: &Layout, spread: u8) -> f64 {
    let imbalances = find_largest_n(layout).into_iter().filter_map(|(region, n)| {
        max_imbalance_ppm(&layout.members_in(region), n, layout.partition_bits(), spread).ok()
    });
    imbalances.max().map_or(0.0, |ppm| ppm as f64 / 1e6)
}

/// Returns the same ratio for a spread over one more zone, or 0 if there is no further zone.
pub(super) fn compute_next_fullest_ratio(layout: &Layout) -> f64 {
    if count_zones(layout) <= layout.spread().into() {
        return 0.0;
    }
    compute_fullest_ratio(layout, layout.spread() + 1)
}

fn count_zones(layout: &Layout) -> usize {
    BTreeSet::from_iter(layout.members().iter().map(|member| &member.zone)).len()
}

/// Returns the number of zones that the replicas of some keyspace must span.
fn effective_spread(layout: &Layout) -> usize {
    let largest_n = find_largest_n(layout).into_values().max().unwrap_or(1);
    largest_n.min(layout.spread()).into()
}

/// Returns the largest number of replicas that any keyspace has in each region.
fn find_largest_n(layout: &Layout) -> BTreeMap<&RegionId, u8> {
    let mut largest = BTreeMap::new();
    for (region, n) in layout.keyspaces().values().flat_map(Keyspace::region_counts) {
        let known = largest.entry(region).or_insert(n);
        *known = n.max(*known);
    }
    largest
}

/// Returns whether the replicas of every partition span the required number of zones.
pub(super) fn meets_zone_spread(layout: &Layout) -> bool {
    let meets_in_region = |table: &TableKey, (region, columns): (&RegionId, Range<usize>)| {
        let zones =
            BTreeSet::from_iter(layout.members_in(region).into_iter().map(|member| member.zone));
        let required = columns.len().min(layout.spread().into()).min(zones.len());
        (0..layout.partitions()).all(|partition| {
            let row = &layout.row(table, partition)[columns.clone()];
            let zone = |at: usize| &layout.members()[usize::from(row[at])].zone;
            let is_first_in_zone = |at: &usize| (0..*at).all(|earlier| zone(earlier) != zone(*at));
            (0..row.len()).filter(is_first_in_zone).count() >= required
        })
    };
    layout.tables().keys().all(|table| table.columns().all(|part| meets_in_region(table, part)))
}
