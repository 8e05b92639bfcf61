//! Checks how a plan spreads the replicas over zones.

use super::resolved::ResolvedChanges;
use kvd_core::health::summary::format_names;
use kvd_core::placement::layout::{Change, Keyspace, Layout, Member, RegionId, TableKey};
use kvd_core::placement::planner::max_imbalance_ppm;
use kvd_net::errors::{self, Failure};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The multiple of its fair share above which the load of a node causes a warning.
const UNEVEN_RATIO: f64 = 1.1;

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
    if left < count_zones(layout).min(spread) {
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

/// Returns a warning if nodes without a zone join a cluster that uses zones. They form a zone of
/// their own, so a replica on one of them can share its real zone with another replica.
pub(super) fn build_default_zone_warning(layout: &Layout, child: &Layout) -> Option<String> {
    let has_no_zone = |member: &&Member| member.zone == "default";
    if layout.members().iter().all(|member| has_no_zone(&member)) {
        return None;
    }
    let added = child.members().iter().filter(|member| layout.member(member.uid).is_none());
    let names = Vec::from_iter(added.filter(has_no_zone).map(|member| member.name.clone()));
    let names = format_names(&names, "", "")?;
    Some(format!(
        "{names} would be placed in a separate zone named default; pass --zone to choose one of \
         the cluster's zones"
    ))
}
