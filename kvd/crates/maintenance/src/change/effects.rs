//! Builds a plan, which describes the effects of a layout change: the partition replicas to transfer,
//! the estimated duration, the risks, and warnings for the operator.

use super::availability::build_availability_warnings;
use super::replication::{build_growth_warnings, build_plan_keyspaces};
use super::resolved::ResolvedChanges;
use super::risks::{build_loss_warnings, build_lost_majority_warnings, list_losses};
use super::settings::build_fallback_warning;
use super::sizes::{DataMovement, SizeEstimates, check_disk_space};
use super::{Planner, zones};
use kvd_cluster::node::wire::{layout_to_ref, region_to_wire};
use kvd_cluster::node::{Cluster, presence};
use kvd_core::health::forecast::{find_unconfirmed_keyspaces, forecast_live_copies};
use kvd_core::health::plan_risk::{PlanRisks, ProposedChange};
use kvd_core::health::safety::min_live_copies;
use kvd_core::id::Uid;
use kvd_core::placement::layout::Layout;
use kvd_net::errors::Failure;
use proto::prose::format_names;
use proto::v1::{self, Plan, PlanNode};
use std::collections::{BTreeMap, BTreeSet};

/// The minimum time that a layout transition takes, in seconds.
pub(super) const TRANSITION_SECONDS: u64 = 5;

pub(super) const FORCE_DATA_LOSS: &str = "data-loss";

/// The `--force` value required to apply a plan when a linearizable keyspace has lost a majority of
/// its replicas. Confirmation is needed because the unreachable replicas may still be accepting
/// writes on the other side of a network partition.
const FORCE_SECOND_MAJORITY: &str = "second-majority";

/// The `--force` value required to grow a region to three nodes while a keyspace keeps a lower N that
/// the operator has not confirmed.
const FORCE_LOW_REPLICATION: &str = "low-replication";

/// The `--force` value required to remove a zone that the replicas must span.
const FORCE_ZONE_SPREAD: &str = "zone-spread";

/// Builds the plan for a change that produces the layout `child`.
pub(super) fn build_plan(
    planner: &Planner,
    cluster: &Cluster,
    sizes: &SizeEstimates,
    intent: &ResolvedChanges,
    changes: Vec<v1::Change>,
    child: &Layout,
) -> Result<Plan, Failure> {
    let (node, layout, history) = (&planner.node, &cluster.layout, &cluster.history);

    // Reject a change that the remaining disks or zones cannot support.
    let moved = DataMovement::between(history, child, sizes);
    let reductions = list_reductions(cluster, intent, child, &moved, sizes)?;
    zones::check_spread(intent, child)?;

    // The risks determine what the operator must confirm with `--force`.
    let members =
        presence::classify_members(node, cluster, presence::list_up_members(node, cluster));
    let change = ProposedChange {
        changes: &intent.changes,
        base: layout,
        child,
        dead: &intent.dead,
        gaps: &intent.gaps,
        reduces_replicas: !reductions.is_empty(),
    };
    let risks = PlanRisks::assess(history, &members, change);

    let mut forces = list_required_forces(&risks);
    if intent.cancels.is_empty() && !find_unconfirmed_keyspaces(layout, child).is_empty() {
        forces.push(FORCE_LOW_REPLICATION.to_owned());
    }
    // A zone whose nodes are dead is already lost.
    let is_voluntary = intent.cancels.is_empty() && intent.dead.is_empty();
    if is_voluntary && zones::lacks_required_zone(layout, child) {
        forces.push(FORCE_ZONE_SPREAD.to_owned());
    }

    let mut lines = intent.lines.clone();
    if lines.is_empty() && moved.table_copies > 0 {
        lines.push("rebalance".into());
    }
    let nodes = build_plan_nodes(cluster, intent, child, &moved, sizes);

    // The most serious warnings come first.
    let mut warnings = build_loss_warnings(cluster, intent, &risks, &members.up);
    warnings.extend(reductions);
    warnings.extend(build_lost_majority_warnings(&risks));
    if !lines.is_empty() {
        warnings.extend(build_availability_warnings(node, cluster, intent, child));
    }
    warnings.extend(sizes.describe_exceeded_limits(layout, child));
    warnings.extend(build_fallback_warning(layout, child));
    if forces.iter().any(|check| check == FORCE_LOW_REPLICATION)
        || child.members().len() > layout.members().len()
    {
        warnings.extend(build_growth_warnings(child, layout.members().len()));
    }
    warnings.extend(describe_unchecked_disks(cluster, &moved, sizes));
    warnings.extend(describe_full_disks(child, sizes, &nodes));
    warnings.extend(zones::build_spread_warnings(layout, child));
    warnings.extend(describe_cancelled_joins(cluster, intent, child));
    warnings.extend(build_pause_warning(cluster, intent, &moved));

    let live_now = min_live_copies(history, &members.up, &[]);
    let live_copies = forecast_live_copies(history, child, &members.up, &intent.dead);
    let least_live = live_copies.values().map(|copies| copies.min.into()).fold(live_now, u32::min);
    let bytes_per_second =
        intent.bytes_per_second.unwrap_or_else(|| planner.rebalancer.rate_limit());

    Ok(Plan {
        digest: child.id().to_bytes().to_vec().into(),
        base: Some(layout_to_ref(layout)),
        cluster: layout.cluster_name().to_owned(),
        changes,
        lines,
        partition_bits_before: layout.partition_bits(),
        partition_bits_after: child.partition_bits(),
        disk_peak_ratio: estimate_peak_disk_ratio(&nodes, &moved, sizes),
        nodes,
        keyspaces: build_plan_keyspaces(layout, child, &live_copies),
        copies_moved: moved.table_copies,
        copies_total: count_table_copies(child),
        keyspace_copies_moved: moved.fetched.values().map(|copies| u64::from(*copies)).sum(),
        keyspace_copies_total: child.total_copies(),
        bytes_moved: moved.bytes.values().sum(),
        seconds: estimate_seconds(&moved, bytes_per_second),
        bytes_per_second,
        min_live_copies: least_live,
        min_live_copies_now: live_now,
        zones_distinct: zones::meets_zone_spread(child),
        spread: child.spread().into(),
        fullest_ratio: zones::compute_fullest_ratio(child, child.spread()),
        fullest_ratio_next: zones::compute_next_fullest_ratio(child),
        warnings,
        losses: list_losses(cluster, intent, &risks),
        forces,
        transitions: moved.transitions,
        region_transfers: list_region_transfers(child, &moved),
    })
}

/// Describes each reason why partitions will have fewer replicas than their keyspace requires.
fn list_reductions(
    cluster: &Cluster,
    intent: &ResolvedChanges,
    child: &Layout,
    moved: &DataMovement,
    sizes: &SizeEstimates,
) -> Result<Vec<String>, Failure> {
    let mut reductions = intent.reductions.clone();
    match check_disk_space(cluster, child, moved, sizes) {
        // Dead nodes must be removable even if the survivors cannot hold their share.
        Err(failure) if !intent.dead.is_empty() => reductions.push(format!(
            "{}, so some partitions will lack a replica until you add nodes or disk space",
            failure.why
        )),
        checked => checked?,
    }
    Ok(reductions)
}

fn list_required_forces(risks: &PlanRisks<'_>) -> Vec<String> {
    let mut forces = Vec::new();
    if risks.loses_data() {
        forces.push(FORCE_DATA_LOSS.to_owned());
    }
    if risks.allows_second_majority() {
        forces.push(FORCE_SECOND_MAJORITY.to_owned());
    }
    forces
}

/// Estimates the duration. The nodes receive their data in parallel, so the busiest one determines it.
fn estimate_seconds(moved: &DataMovement, bytes_per_second: u64) -> u64 {
    if moved.transitions == 0 {
        return 0;
    }
    let most_bytes = moved.bytes.values().max().copied().unwrap_or(0);
    most_bytes.checked_div(bytes_per_second).unwrap_or(0) + TRANSITION_SECONDS
}

fn count_table_copies(layout: &Layout) -> u64 {
    layout.tables().values().map(|table| table.partitions() as u64 * u64::from(table.n())).sum()
}

fn list_region_transfers(child: &Layout, moved: &DataMovement) -> Vec<v1::RegionTransfer> {
    let name = |region| child.region_name(region).to_owned();
    let transfers = moved.between_regions.iter();
    transfers
        .map(|((from, to), &bytes)| v1::RegionTransfer { from: name(from), to: name(to), bytes })
        .collect()
}

/// Names the joining nodes that a cancellation removes. Their identities cannot be used again.
fn describe_cancelled_joins(
    cluster: &Cluster,
    intent: &ResolvedChanges,
    child: &Layout,
) -> Option<String> {
    if intent.cancels.is_empty() {
        return None;
    }
    let members = cluster.layout.members().iter().map(|member| &member.uid);
    format_names(
        &cluster.names_of(members.filter(|uid| child.member(**uid).is_none())),
        " will leave the cluster and exit; to add it again, start it with an empty data directory",
        " will leave the cluster and exit; to add them again, start them with empty data directories",
    )
}

fn build_pause_warning(
    cluster: &Cluster,
    intent: &ResolvedChanges,
    moved: &DataMovement,
) -> Option<String> {
    if !cluster.history.control().paused || moved.transitions == 0 {
        return None;
    }
    let warning = if intent.cancels.is_empty() {
        "rebalancing is paused, so this operation will wait until you run: kvctl rebalance resume"
    } else {
        "rebalancing is paused; applying this plan resumes it"
    };
    Some(warning.into())
}

/// Names the nodes of a large cluster that would receive data, but did not report their disk usage.
fn describe_unchecked_disks(
    cluster: &Cluster,
    moved: &DataMovement,
    sizes: &SizeEstimates,
) -> Option<String> {
    if !cluster.is_sparse {
        return None;
    }
    let receivers = moved.bytes.iter().filter(|(_, bytes)| **bytes > 0).map(|(uid, _)| uid);
    format_names(
        &cluster.names_of(receivers.filter(|uid| !sizes.disks.contains_key(*uid))),
        " would receive data, but its free disk space was not checked",
        " would receive data, but their free disk space was not checked",
    )
}

/// Estimates the highest disk usage of any node during the change. A node receives its new replicas
/// before it drops the old ones, so the peak can exceed the final usage.
fn estimate_peak_disk_ratio(
    nodes: &[PlanNode],
    moved: &DataMovement,
    sizes: &SizeEstimates,
) -> f64 {
    let during = moved.bytes.iter().filter_map(|(uid, bytes)| {
        Some(sizes.disks.get(uid)?.ratio_with(sizes.estimate_disk_bytes(*bytes)))
    });
    nodes.iter().map(|node| node.disk_ratio_after).chain(during).fold(0.0, f64::max)
}

/// Describes each node that receives data and would exceed its disk threshold.
pub(super) fn describe_full_disks(
    child: &Layout,
    sizes: &SizeEstimates,
    nodes: &[PlanNode],
) -> Vec<String> {
    let disks = child
        .members()
        .iter()
        .filter_map(|member| Some((&member.name, sizes.disks.get(&member.uid)?)));
    let disks = BTreeMap::from_iter(disks);
    let describe = |node: &PlanNode| {
        let threshold = proto::disk_threshold_percent(disks.get(&node.node)?.warn_percent);
        let percent = (node.disk_ratio_after * 100.0).ceil();
        (node.copies_in > 0 && percent > threshold.into()).then(|| {
            format!("{}'s disk would be {percent}% full (threshold {threshold}%)", node.node)
        })
    };
    nodes.iter().filter_map(describe).collect()
}

/// Returns the number of copies that each node has before the change. For a cancellation, these are
/// the copies that serve reads, because the layout includes transfers that have not happened.
fn count_current_copies(
    layout: &Layout,
    intent: &ResolvedChanges,
    child: &Layout,
) -> BTreeMap<Uid, u32> {
    let Some((members, tables)) = &intent.base else {
        let uids = layout.members().iter().map(|member| member.uid);
        return uids.zip(layout.total_copies_by_slot()).collect();
    };
    let mut copies = BTreeMap::new();
    for (key, keyspaces) in child.count_keyspaces_by_table() {
        // A keyspace that is newer than the cancelled operation can have a table of its own.
        let (members, table) = match (tables.get(&key), layout.tables().get(&key)) {
            (Some(table), _) => (&members[..], table),
            (None, Some(table)) => (layout.members(), table),
            (None, None) => continue,
        };
        let slots = (0..table.partitions() as u32).flat_map(|partition| table.row(partition));
        for member in slots.filter_map(|slot| members.get(usize::from(*slot))) {
            *copies.entry(member.uid).or_default() += keyspaces;
        }
    }
    copies
}

fn build_plan_nodes(
    cluster: &Cluster,
    intent: &ResolvedChanges,
    child: &Layout,
    moved: &DataMovement,
    sizes: &SizeEstimates,
) -> Vec<PlanNode> {
    let layout = &cluster.layout;
    let (copies, copies_after) =
        (count_current_copies(layout, intent, child), child.total_copies_by_slot());
    let (bytes, bytes_after) =
        (sizes.estimate_stored_bytes(layout), sizes.estimate_stored_bytes(child));
    let fair_copies = compute_fair_copies(child);
    let total: f64 = copies.values().map(|copies| f64::from(*copies)).sum();
    let total_after = child.total_copies() as f64;
    let finer = 1_u32 << (child.partition_bits() - layout.partition_bits());
    let all: BTreeSet<Uid> =
        layout.members().iter().chain(child.members()).map(|member| member.uid).collect();
    let mut nodes: Vec<PlanNode> = Vec::with_capacity(all.len());
    for uid in all {
        let (was, is) = (layout.member(uid), child.member(uid));
        let Some(member) = is.or(was) else { continue };
        let [slot, slot_after] = [layout.slot(uid), child.slot(uid)].map(|it| it.map(usize::from));
        // Scale to the new layout's partition count.
        let before = copies.get(&uid).map_or(0, |copies| copies * finer);
        let held = slot.map_or(0, |at| bytes[at]);
        let (after, holds) = slot_after.map_or((0, 0), |at| (copies_after[at], bytes_after[at]));
        let disk = sizes.disks.get(&uid);
        // During an operation, a node still stores replicas that the layout assigns to others.
        let incoming = moved.bytes.get(&uid).copied().unwrap_or(0);
        let grows = sizes.estimate_disk_bytes(holds.saturating_sub(held).min(incoming));
        let fair = slot_after.map_or(0.0, |at| fair_copies[at] / total_after);
        nodes.push(PlanNode {
            node: member.name.clone(),
            zone: was.map(|it| it.zone.clone()).unwrap_or_default(),
            zone_after: is.map(|it| it.zone.clone()).unwrap_or_default(),
            weight: was.map_or(0, |it| it.weight),
            weight_after: is.map_or(0, |it| it.weight),
            share_ratio: f64::from(before) / f64::from(finer) / total,
            share_ratio_after: f64::from(after) / total_after,
            fair_ratio_after: fair,
            copies: before,
            copies_after: after,
            copies_in: moved.fetched.get(&uid).copied().unwrap_or(0),
            bytes_after: holds,
            disk_ratio: disk.map_or(0.0, |disk| disk.ratio_with(0)),
            disk_ratio_after: disk.map_or(0.0, |disk| disk.ratio_with(grows)),
            address: member.address.clone(),
            region: region_to_wire(&member.region, child),
        });
    }
    nodes.sort_by(|a, b| a.node.cmp(&b.node));
    nodes
}

/// Returns the number of partition replicas that each member should hold based on its weight, in
/// member list order.
fn compute_fair_copies(layout: &Layout) -> Vec<f64> {
    let mut fair = vec![0.0; layout.members().len()];
    for (key, keyspaces) in &layout.count_keyspaces_by_table() {
        for (fair, share) in fair.iter_mut().zip(layout.fair_shares(key)) {
            *fair += f64::from(*keyspaces) * share.num as f64 / share.den as f64;
        }
    }
    fair
}
