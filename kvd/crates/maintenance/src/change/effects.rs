//! Computes the effects of a plan. These are the number of partition replicas to transfer, the
//! estimated duration, the data that would be lost by removing dead nodes, and warnings for the
//! operator.

use super::Planner;
use super::availability::build_availability_warnings;
use super::replication::{build_growth_warnings, build_plan_keyspaces};
use super::resolved::ResolvedChanges;
use super::settings::build_fallback_warning;
use super::sizes::{DataMovement, SizeEstimates, check_disk_space};
use kvd_cluster::node::wire::{layout_to_ref, region_to_wire};
use kvd_cluster::node::{Cluster, Node, presence};
use kvd_core::health::forecast::forecast_live_copies;
use kvd_core::health::lag::{DataGap, Evidence};
use kvd_core::health::safety::{DataLoss, estimate_data_loss, min_live_copies};
use kvd_core::health::summary::{format_duration, format_names};
use kvd_core::id::Uid;
use kvd_core::membership::feature::Feature;
use kvd_core::placement::layout::{
    Change, Keyspace, Layout, MEMBERS_UNGATED_MAX, Member, RegionId, TableKey,
};
use kvd_core::placement::planner::max_imbalance_ppm;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::v1::{self, Plan, PlanLoss, PlanNode};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The minimum time that a layout transition takes, in seconds.
pub(super) const TRANSITION_SECONDS: u64 = 5;

/// Maximum number of out-of-sync nodes listed in the data loss warning for a dead node.
const GAPS_SHOWN: usize = 3;

pub(super) const FORCE_DATA_LOSS: &str = "data-loss";

/// The `--force` value required to apply a plan when a linearizable keyspace has lost a majority of
/// its replicas. Confirmation is needed because the unreachable replicas may still be accepting
/// writes on the other side of a network partition.
const FORCE_SECOND_MAJORITY: &str = "second-majority";

/// Builds the plan for a change that produces the layout `child`.
pub(super) fn build_plan(
    planner: &Planner,
    cluster: &Cluster,
    sizes: &SizeEstimates,
    intent: &ResolvedChanges,
    changes: Vec<v1::Change>,
    child: &Layout,
) -> Result<Plan, Failure> {
    let layout = &cluster.layout;
    if child.members().len() > MEMBERS_UNGATED_MAX {
        planner.node.require_feature(Feature::LargeClusters)?;
    }
    let moved = DataMovement::between(&cluster.history, child, sizes);
    let nodes = build_plan_nodes(cluster, child, &moved, sizes);
    let mut lines = intent.lines.clone();
    let copies_moved = moved.table_copies;
    if lines.is_empty() && copies_moved > 0 {
        lines.push("rebalance".into());
    }
    if lines.is_empty() && intent.changes.iter().all(|change| *change == Change::Rebalance) {
        lines.clear(); // nothing would change
    }
    let bytes_moved = moved.bytes.values().sum();
    let rate = planner.rebalancer.rate_limit();
    let max_bytes = moved.bytes.values().max().copied().unwrap_or(0);
    let seconds = match moved.transitions {
        0 => 0,
        _ => max_bytes.checked_div(rate).unwrap_or(0) + TRANSITION_SECONDS,
    };
    let (losses, mut warnings) = estimate_plan_data_loss(&planner.node, cluster, intent, child);
    let dropped = intent.changes.iter().filter_map(|change| match change {
        Change::DropKeyspace(id) => layout.keyspace_by_id(*id),
        Change::TruncateKeyspace(keyspace) => Some(keyspace),
        _ => None,
    });
    let dropped = dropped.map(|it| format!("all data in keyspace {} will be lost", it.name));
    let dropped: Vec<String> = dropped.collect();
    // The evidence of missing writes does not outlast a long outage.
    let out = cluster.names_of(intent.dead.iter().filter(|uid| layout.outage(**uid).is_out));
    warnings.extend(format_names(&out, " is out and may not have handed off its data; any writes stored only on that node will be lost", " are out and may not have handed off their data; any writes stored only on those nodes will be lost"));
    let mut reductions = intent.reductions.clone();
    match check_disk_space(cluster, child, &moved, sizes) {
        // Dead nodes must be removable even if the survivors cannot hold their share.
        Err(failure) if !intent.dead.is_empty() => reductions.push(format!(
            "{}, so some partitions will lack a replica until you add nodes or disk space",
            failure.why
        )),
        checked => checked?,
    }
    let loses =
        !losses.is_empty() || !dropped.is_empty() || !out.is_empty() || !reductions.is_empty();
    warnings.extend(dropped.into_iter().chain(reductions));
    let mut forces = if loses { vec![FORCE_DATA_LOSS.to_owned()] } else { Vec::new() };
    let undecided = build_lost_majority_warnings(
        cluster,
        intent,
        child,
        &presence::list_up_members(&planner.node, cluster),
    );
    if !undecided.is_empty() {
        forces.push(FORCE_SECOND_MAJORITY.to_owned());
        warnings.extend(undecided);
    }
    if !lines.is_empty() {
        warnings.extend(build_availability_warnings(&planner.node, cluster, intent, child));
    }
    warnings.extend(build_fallback_warning(layout, child));
    warnings.extend(build_default_zone_warning(layout, child));
    warnings.extend(build_growth_warnings(child, layout.members().len()));
    if cluster.is_sparse {
        let unchecked = moved
            .bytes
            .iter()
            .filter(|(uid, bytes)| **bytes > 0 && !sizes.disks.contains_key(*uid));
        warnings.extend(format_names(
            &cluster.names_of(unchecked.map(|(uid, _)| uid)),
            " would receive data, but its free disk space was not checked",
            " would receive data, but their free disk space was not checked",
        ));
    }
    warnings.extend(describe_full_disks(child, sizes, &nodes));
    let counts = child.keyspaces().values().flat_map(Keyspace::region_counts);
    let counts: BTreeSet<(&RegionId, u8)> = counts.collect();
    let max_n = counts.iter().map(|(_, n)| *n).max().unwrap_or(1);
    let largest_n: BTreeMap<&RegionId, u8> = counts.into_iter().collect();
    let fullest = |spread| {
        let ppm = largest_n.iter().filter_map(|(region, n)| {
            max_imbalance_ppm(&child.members_in(region), *n, child.partition_bits(), spread).ok()
        });
        ppm.max().map_or(0.0, |ppm| ppm as f64 / 1e6)
    };
    let zones: BTreeSet<&String> = child.members().iter().map(|member| &member.zone).collect();
    let more_zones = zones.len() > usize::from(child.spread());
    let zones_now: BTreeSet<&String> = layout.members().iter().map(|it| &it.zone).collect();
    let spread = max_n.min(child.spread());
    let is_spread_change = |change: &Change| matches!(change, Change::Spread(_));
    if zones.len() < spread.into() && intent.changes.iter().any(is_spread_change) {
        let reason = format!(
            "the requested spread is {spread} zones, but the cluster has only {}",
            zones.len()
        );
        return Err(errors::plan_rejected(
            reason,
            "add nodes in more zones first, or choose a smaller spread",
        ));
    }
    if zones.len() < zones_now.len().min(spread.into()) {
        let left = zones.len();
        let noun = if left == 1 { "zone is" } else { "zones are" };
        warnings.push(format!("replicas should span {spread} zones, but only {left} {noun} left"));
    }
    if child.spread() != layout.spread() && fullest(child.spread()) > 1.1 {
        warnings.push(format!(
            "with a spread of {} zones, one node would hold {:.2} times its fair share",
            child.spread(),
            fullest(child.spread())
        ));
    }
    if cluster.history.control().paused && moved.transitions > 0 {
        warnings.push(match intent.cancels.is_empty() {
            true => "rebalancing is paused, so this operation will wait until you run: kvctl ops \
                 resume OP"
                .into(),
            false => "rebalancing is paused; applying this plan resumes it".into(),
        });
    }
    let (up, history) = (presence::list_up_members(&planner.node, cluster), &cluster.history);
    let live_now = min_live_copies(history, &up, &[]);
    let live_copies = forecast_live_copies(history, child, &up, &intent.dead);
    let least_live = live_copies.values().map(|copies| copies.min.into()).fold(live_now, u32::min);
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
        copies_moved,
        copies_total: child
            .tables()
            .values()
            .map(|it| it.partitions() as u64 * u64::from(it.n()))
            .sum(),
        keyspace_copies_moved: moved.fetched.values().map(|copies| u64::from(*copies)).sum(),
        keyspace_copies_total: child.total_copies(),
        bytes_moved,
        seconds,
        bytes_per_second: rate,
        min_live_copies: least_live,
        min_live_copies_now: live_now,
        zones_distinct: meets_zone_spread(child),
        spread: child.spread().into(),
        fullest_ratio: fullest(child.spread()),
        fullest_ratio_next: if more_zones { fullest(child.spread() + 1) } else { 0.0 },
        warnings,
        losses,
        forces,
        transitions: moved.transitions,
        region_transfers: Vec::from_iter(moved.between_regions.iter().map(
            |((from, to), bytes)| {
                let [from, to] = [from, to].map(|region| child.region_name(region).to_owned());
                v1::RegionTransfer { from, to, bytes: *bytes }
            },
        )),
    })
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

fn build_plan_nodes(
    cluster: &Cluster,
    child: &Layout,
    moved: &DataMovement,
    sizes: &SizeEstimates,
) -> Vec<PlanNode> {
    let layout = &cluster.layout;
    let (copies, copies_after) = (layout.total_copies_by_slot(), child.total_copies_by_slot());
    let (bytes, bytes_after) =
        (sizes.estimate_stored_bytes(layout), sizes.estimate_stored_bytes(child));
    let fair_copies = compute_fair_copies(child);
    let [total, total_after] = [&**layout, child].map(|layout| layout.total_copies() as f64);
    let finer = 1_u32 << (child.partition_bits() - layout.partition_bits());
    let all: BTreeSet<Uid> =
        layout.members().iter().chain(child.members()).map(|member| member.uid).collect();
    let mut nodes: Vec<PlanNode> = Vec::with_capacity(all.len());
    for uid in all {
        let (was, is) = (layout.member(uid), child.member(uid));
        let Some(member) = is.or(was) else { continue };
        let [slot, slot_after] = [layout.slot(uid), child.slot(uid)].map(|it| it.map(usize::from));
        // Scale to the new layout's partition count.
        let (before, held) = slot.map_or((0, 0), |at| (copies[at] * finer, bytes[at]));
        let (after, holds) = slot_after.map_or((0, 0), |at| (copies_after[at], bytes_after[at]));
        let disk = sizes.disks.get(&uid);
        let grows = sizes.estimate_disk_bytes(holds.saturating_sub(held));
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

/// Returns whether the replicas of every partition span the required number of zones.
fn meets_zone_spread(layout: &Layout) -> bool {
    let meets_in_region = |table: &TableKey, (region, columns): (&RegionId, Range<usize>)| {
        let zones = BTreeSet::from_iter(layout.members_in(region).into_iter().map(|it| it.zone));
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

/// Estimates how much data would be lost by removing the dead nodes. Returns the estimate and
/// warnings for the operator.
///
/// A partition is at risk if too few replicas remain to guarantee that every acknowledged write
/// survives, or if all remaining replicas are known to be missing writes.
fn estimate_plan_data_loss(
    node: &Node,
    cluster: &Cluster,
    intent: &ResolvedChanges,
    child: &Layout,
) -> (Vec<PlanLoss>, Vec<String>) {
    let (mut losses, mut warnings, mut is_ahead) = (Vec::new(), Vec::new(), false);
    if intent.dead.is_empty() {
        return (losses, warnings);
    }
    let present =
        presence::classify_members(node, cluster, presence::list_up_members(node, cluster));
    let dead = intent.dead.iter().copied().collect();
    let names = cluster.names_of(&intent.dead).join(", ");
    let may_return = |uid: &Uid| !present.up.contains(uid) && !intent.dead.contains(uid);
    let exception =
        if cluster.peers.keys().any(may_return) { ", unless another replica returns" } else { "" };
    let keyspaces = cluster.layout.keyspaces().values();
    for keyspace in keyspaces.filter(|it| child.keyspace_by_id(it.id()).is_some()) {
        let DataLoss { without_copy: gone, below_quorum: thin, missing_writes: ahead } =
            estimate_data_loss(&cluster.history, keyspace.id(), &present, &dead, &intent.gaps);
        is_ahead |= ahead > 0;
        if gone + thin + ahead > 0 {
            if gone > 0 {
                warnings.push(format!(
                    "{gone} partitions of keyspace {} have no live replica outside {names}; all of \
                     their data will be lost{exception}",
                    keyspace.name
                ));
            }
            if thin > 0 {
                warnings.push(format!(
                    "in {thin} partitions of keyspace {}, writes acknowledged only by {names} \
                     (W={}) will be lost",
                    keyspace.name, keyspace.w
                ));
            }
            if ahead > 0 {
                warnings.push(format!(
                    "in {ahead} partitions of keyspace {}, writes stored only on {names} will be \
                     lost",
                    keyspace.name
                ));
            }
            let (keyspace, thin) = (keyspace.name.clone(), thin + ahead);
            losses.push(PlanLoss { keyspace, partitions: gone, thin, node: names.clone() });
        }
    }
    if is_ahead {
        warnings.extend(build_sync_gap_warnings(cluster, &intent.gaps));
    }
    warnings.extend(build_lost_region_warnings(cluster, intent));
    (losses, warnings)
}

/// Returns a warning if nodes without a zone join a cluster that uses zones. They form a zone of
/// their own, so a replica on one of them can share its real zone with another replica.
fn build_default_zone_warning(layout: &Layout, child: &Layout) -> Option<String> {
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

/// Returns a warning for each region whose nodes are all removed as dead, with the period from
/// which its local writes may not have been replicated.
fn build_lost_region_warnings(cluster: &Cluster, intent: &ResolvedChanges) -> Vec<String> {
    // Pending changes may already have removed the region from the newest layout.
    let (layout, members) = (&cluster.layout, cluster.history.members());
    let to_warning = |region: &RegionId| {
        let mut keyspaces = cluster.history.layouts().iter().flat_map(|it| it.keyspaces().values());
        let is_regional = keyspaces.any(|it| it.is_regional() && it.is_in_region(region));
        let is_dead =
            members.iter().all(|it| it.region != *region || intent.dead.contains(&it.uid));
        // Only anti-entropy bounds the loss, because a write can be lost before it leaves a hint.
        let period = match intent.regions_in_sync_at_ms.get(region) {
            Some(Some(at_ms)) => format!(
                "in the last {}, since the regions were last verified in sync,",
                format_duration(clock::now_ms().saturating_sub(*at_ms))
            ),
            _ => "at any time, because the regions have not been verified in sync,".into(),
        };
        let name = layout.region_name(region);
        (is_regional && is_dead).then(|| {
            format!("local writes that region {name} acknowledged {period} are lost unless they were replicated. If the region is only unreachable, stop its nodes, because any further writes that they acknowledge are also lost")
        })
    };
    BTreeSet::from_iter(members.iter().map(|it| &it.region))
        .into_iter()
        .filter_map(to_warning)
        .collect()
}

/// Returns a warning for each linearizable keyspace that has partitions without a live majority. A
/// replica is live if its node is up and is not being removed as dead.
fn build_lost_majority_warnings(
    cluster: &Cluster,
    intent: &ResolvedChanges,
    child: &Layout,
    up: &BTreeSet<Uid>,
) -> Vec<String> {
    if intent.dead.is_empty() {
        return Vec::new();
    }
    let layout = &cluster.layout;
    let keyspaces = layout.keyspaces().values().filter(|it| it.is_linearizable());
    let keyspaces = keyspaces.filter(|it| child.keyspace_by_id(it.id()).is_some());
    let dead = BTreeSet::from_iter(intent.dead.iter().copied());
    let to_warning = |keyspace: &Keyspace| {
        let is_left = |uid: Uid| up.contains(&uid) && !dead.contains(&uid);
        // During a transition, the old replicas can still decide values on their own.
        let has_majority = |partition: &u32| {
            let configs = cluster.history.partition_configs(keyspace.id(), *partition);
            configs.iter().filter(|config| !config.is_retired).all(|config| {
                2 * config.members.iter().filter(|uid| is_left(**uid)).count()
                    > config.members.len()
            })
        };
        let lost =
            (0..1 << cluster.history.partition_bits()).filter(|it| !has_majority(it)).count();
        (lost > 0).then(|| {
            format!(
                "in {lost} partitions of linearizable keyspace {}, no majority is left; if the other nodes are \
                 still running across a network partition, both sides will accept writes and one side's writes will be lost",
                keyspace.name
            )
        })
    };
    keyspaces.filter_map(to_warning).collect()
}

/// Returns one warning per dead node, stating when the other nodes were last in sync with it.
fn build_sync_gap_warnings(cluster: &Cluster, gaps: &BTreeMap<(Uid, Uid), DataGap>) -> Vec<String> {
    let now_ms = clock::now_ms();
    let mut of_each: BTreeMap<Uid, Vec<(Uid, DataGap)>> = BTreeMap::new();
    for ((of, dead), gap) in gaps {
        of_each.entry(*dead).or_default().push((*of, *gap));
    }
    let to_warning = |(dead, mut gaps): (Uid, Vec<(Uid, DataGap)>)| {
        let dead = cluster.name_of(dead);
        gaps.sort_by_key(|(of, gap)| (gap.matched_at_ms, *of)); // oldest sync first
        let one = |(of, gap): &(Uid, DataGap)| match (gap.matched_at_ms, gap.evidence) {
            (Some(at_ms), _) => {
                let ago = format_duration(now_ms.saturating_sub(at_ms));
                format!("{} was last verified in sync with {dead} {ago} ago", cluster.name_of(*of))
            }
            (None, Evidence::NoReport) => {
                format!("{} is not known to be in sync with {dead}", cluster.name_of(*of))
            }
            (None, _) => {
                format!("{} has not yet been verified in sync with {dead}", cluster.name_of(*of))
            }
        };
        let known: Vec<String> = gaps.iter().take(GAPS_SHOWN).map(one).collect();
        let more = match gaps.len().saturating_sub(GAPS_SHOWN) {
            0 => String::new(),
            more => {
                format!(", and {} may be behind", proto::format::counted(more as u64, "other node"))
            }
        };
        let since = match gaps.iter().all(|(_, gap)| gap.matched_at_ms.is_some()) {
            true => "has accepted since then",
            false => "holds",
        };
        format!("{}{more}: writes that only {dead} {since} will be lost", known.join(", "))
    };
    of_each.into_iter().map(to_warning).collect()
}
