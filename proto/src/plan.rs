//! Formats cluster change plans as text for kvctl and kvtop. The caller is responsible for layout
//! and colour.

mod keyspaces;

pub use keyspaces::describe_staleness;

use crate::format::{counted, share_percent, size};
use crate::v1::{Plan, PlanLoss, PlanNode};
use crate::{duration, sort};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The `--force` value required to apply a plan that loses data.
const DATA_LOSS: &str = "data-loss";

/// The number of nodes above which a plan is summarized by zone.
pub const SUMMARIZED_ABOVE_NODES: usize = 32;

/// Formats the value of a cluster setting, in which 0 means that there is no limit.
pub fn format_limit(limit: u32) -> String {
    if limit == 0 { "any".to_owned() } else { limit.to_string() }
}

/// Summarizes the effects of a plan. Each returned pair holds the label and the description of one
/// output line.
pub fn facts(plan: &Plan, ascii: bool) -> Vec<(&'static str, String)> {
    let mut facts = keyspaces::describe_quorums(&plan.keyspaces);
    let changes_placement = !keeps_placement(plan);
    if changes_placement {
        facts.push(("moves", moves(plan)));
    }
    if changes_placement || loses_data(plan) {
        facts.push(("safety", safety(plan)));
    }
    if plan.partition_bits_before != plan.partition_bits_after {
        let bits = [plan.partition_bits_before, plan.partition_bits_after];
        let [before, after] = bits.map(|bits| (1_u64 << bits.min(63)).to_string());
        facts.push((
            "ring",
            format!("{} partitions; this moves no data", becomes(&before, &after, ascii)),
        ));
    }
    for transfer in &plan.region_transfers {
        let link = format!("{} {} {}", transfer.from, if ascii { "->" } else { "→" }, transfer.to);
        facts.push(("WAN", format!("{link}: {}", size(transfer.bytes))));
    }
    if plan.seconds > 0 && plan.bytes_moved > 0 && plan.bytes_per_second > 0 {
        let (time, rate) = (duration::format_seconds(plan.seconds), size(plan.bytes_per_second));
        facts.push(("time", format!("about {time} at {rate}/s")));
    }
    if changes_placement && plan.fullest_ratio_next > 0.0 {
        let (spread, next) = (plan.spread, plan.spread + 1);
        let (now, then) = (plan.fullest_ratio, plan.fullest_ratio_next);
        let words = format!(
            "with {}, the fullest node holds {now:.2} times its fair share; with \
             {next} zones, {then:.2}",
            counted(spread.into(), "zone")
        );
        facts.push(("spread", words));
    }
    facts
}

/// Returns whether a plan leaves every node and replica as it is, so that figures about placement
/// and disk usage are irrelevant.
pub fn keeps_placement(plan: &Plan) -> bool {
    plan.keyspaces.iter().all(|keyspace| keyspace.partitions_losing_copies == 0)
        && plan.copies_moved == 0
        && !plan.nodes.iter().any(is_changed)
}

fn is_changed(node: &PlanNode) -> bool {
    node.copies_in > 0
        || (node.copies, node.weight, &node.zone)
            != (node.copies_after, node.weight_after, &node.zone_after)
}

fn loses_data(plan: &Plan) -> bool {
    !plan.losses.is_empty() || plan.forces.iter().any(|force| force == DATA_LOSS)
}

/// Describes how much data a plan moves.
pub fn moves(plan: &Plan) -> String {
    match plan.copies_moved {
        0 => "nothing".to_owned(),
        _ if plan.keyspace_copies_total > 0 => format!(
            "{} of {} copies, {}",
            plan.keyspace_copies_moved,
            plan.keyspace_copies_total,
            size(plan.bytes_moved)
        ),
        moved => format!("{moved} of {} copies, {}", plan.copies_total, size(plan.bytes_moved)),
    }
}

/// Describes how a plan affects the number of live replicas, their distribution across zones, and
/// peak disk usage.
pub fn safety(plan: &Plan) -> String {
    let (least, now) = (plan.min_live_copies, plan.min_live_copies_now);
    let live = match keyspaces::describe_lost_replicas(&plan.keyspaces) {
        _ if loses_data(plan) => "data would be LOST, see below".to_owned(),
        Some(description) => description,
        // A plan file from an earlier release has only the minimum over all keyspaces.
        None if least < now => keyspaces::describe_lower_minimum(now, least),
        None => "no partition loses a live replica".to_owned(),
    };
    // Copies span at most `spread` zones, even if the cluster has more.
    let zones = |zone: fn(&PlanNode) -> &String| {
        let zones: BTreeSet<&String> = plan.nodes.iter().map(zone).collect();
        zones.into_iter().filter(|zone| !zone.is_empty()).take(plan.spread as usize).count()
    };
    let (before, after) = (zones(|node| &node.zone), zones(|node| &node.zone_after));
    let zones = if !plan.zones_distinct {
        "; replicas span FEWER ZONES than required".to_owned()
    } else if after < before {
        format!("; the nodes will span only {}", counted(after as u64, "zone"))
    } else {
        String::new()
    };
    let disk = match plan.disk_peak_ratio {
        peak if peak > 0.0 && plan.bytes_moved > 0 => format!("; peak disk {:.0}%", peak * 100.0),
        _ => String::new(),
    };
    live + &zones + &disk
}

/// Describes the data that would be lost by applying a plan. Returns one line for each combination
/// of dead node and keyspace.
pub fn losses(plan: &Plan) -> Vec<String> {
    let line = |loss: &PlanLoss| {
        let (node, keyspace) = (&loss.node, &loss.keyspace);
        let mut parts = Vec::new();
        if loss.partitions > 0 {
            let count = counted(u64::from(loss.partitions), "partition");
            parts.push(format!("{count} with no live replica"));
        }
        if loss.thin > 0 {
            let count = counted(u64::from(loss.thin), "partition");
            let holders = if node.contains(", ") { "those nodes" } else { "that node" };
            parts.push(format!("{count} whose latest writes may exist only on {holders}"));
        }
        format!("removing {node} loses data in {keyspace}: {}", parts.join(", "))
    };
    plan.losses.iter().map(line).collect()
}

/// Returns the nodes that a plan changes, sorted by the number of partition replicas gained or lost,
/// largest change first.
pub fn nodes_by_change(plan: &Plan) -> Vec<&PlanNode> {
    let mut nodes = Vec::from_iter(plan.nodes.iter().filter(|node| is_changed(node)));
    sort::by_key(&mut nodes, |node| Reverse(node.copies.abs_diff(node.copies_after)));
    nodes
}

/// Formats one node's row in the plan table. The columns are the node's name, its share of the
/// ring, its replica count, and its projected data size and disk usage.
pub fn node_row(node: &PlanNode, ascii: bool) -> [String; 5] {
    let share = |ratio: f64| if ratio == 0.0 { "0".to_owned() } else { share_percent(ratio) };
    let disk = match node.disk_ratio_after {
        ratio if ratio > 0.0 => format!("{:.0}%", ratio * 100.0),
        _ => "?".to_owned(),
    };
    [
        node.node.clone(),
        becomes(&share(node.share_ratio), &share(node.share_ratio_after), ascii),
        becomes(&node.copies.to_string(), &node.copies_after.to_string(), ascii),
        size(node.bytes_after),
        disk,
    ]
}

/// Summarizes a plan by zone, with the largest change first. The columns are the zone (preceded by
/// its region, if named), its node count, its share of the ring, its replica count, its projected
/// data size, and the highest known disk usage. Returns no rows if the plan has few nodes, or
/// keeps their placement.
pub fn zone_rows(plan: &Plan, ascii: bool) -> Vec<[String; 6]> {
    if plan.nodes.len() <= SUMMARIZED_ABOVE_NODES || keeps_placement(plan) {
        return Vec::new();
    }
    let mut zones: BTreeMap<(&str, &str), ([u32; 2], PlanNode)> = BTreeMap::new();
    for node in &plan.nodes {
        if !node.zone.is_empty() {
            let (nodes, sum) = zones.entry((&node.region[..], &node.zone[..])).or_default();
            nodes[0] += 1;
            sum.share_ratio += node.share_ratio;
            sum.copies = sum.copies.saturating_add(node.copies);
        }
        if !node.zone_after.is_empty() {
            let (nodes, sum) = zones.entry((&node.region[..], &node.zone_after[..])).or_default();
            nodes[1] += 1;
            sum.share_ratio_after += node.share_ratio_after;
            sum.copies_after = sum.copies_after.saturating_add(node.copies_after);
            sum.bytes_after = sum.bytes_after.saturating_add(node.bytes_after);
            sum.disk_ratio_after = sum.disk_ratio_after.max(node.disk_ratio_after);
        }
    }
    let mut zones = Vec::from_iter(zones);
    sort::by_key(&mut zones, |(_, (nodes, sum))| {
        Reverse((nodes[0].abs_diff(nodes[1]), sum.copies.abs_diff(sum.copies_after)))
    });
    let rows = zones.into_iter().map(|((region, zone), (nodes, sum))| {
        let name = if region.is_empty() { zone.to_owned() } else { format!("{region}/{zone}") };
        let nodes = becomes(&nodes[0].to_string(), &nodes[1].to_string(), ascii);
        let [_, share, copies, data, disk] = node_row(&sum, ascii);
        [name, nodes, share, copies, data, disk]
    });
    rows.collect()
}

/// Formats a before-and-after pair, such as `36 → 26`. Returns only `after` if `before` is empty or
/// the two are equal.
pub fn becomes(before: &str, after: &str, ascii: bool) -> String {
    if before == after || before.is_empty() {
        return after.to_owned();
    }
    format!("{before} {} {after}", if ascii { "->" } else { "→" })
}

/// Formats an interval setting, in which 0 means that the feature is disabled.
pub fn format_interval(ms: u64) -> String {
    if ms == 0 { "off".into() } else { crate::ttl::text(ms) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_plan_is_summarized_by_region_and_zone() {
        let node = |region: &str, zone: &str, zone_after: &str| PlanNode {
            region: region.into(),
            zone: zone.into(),
            zone_after: zone_after.into(),
            copies: 2,
            copies_after: 2,
            ..PlanNode::default()
        };
        let mut plan = Plan { nodes: vec![node("eu", "a", "a"); 32], ..Plan::default() };
        assert!(zone_rows(&plan, true).is_empty());
        plan.nodes.extend([node("us", "a", "b"), node("us", "", "b")]);
        let rows = zone_rows(&plan, true);
        assert_eq!(
            Vec::from_iter(rows.iter().map(|row| [0, 1, 3].map(|at: usize| row[at].as_str()))),
            [["us/b", "0 -> 2", "0 -> 4"], ["us/a", "1 -> 0", "2 -> 0"], ["eu/a", "32", "64"]]
        );
    }
}
