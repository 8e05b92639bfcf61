//! Validates the parts of a plan that concern regions.

use super::resolved::{ResolvedChanges, change_to_wire};
use kvd_cluster::node::wire::{
    apply_regions, regions_from_wire, replica_count_from_wire, scope_from_wire,
};
use kvd_cluster::node::{Cluster, Node, survey};
use kvd_core::id::Uid;
use kvd_core::placement::layout::{Change, Keyspace, Layout, RegionId};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::v1::{NewMember, RenameRegion, SetKeyspace, StatsCall, answer, call, change};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Returns the region of a joining node. It may be omitted if the cluster has only one.
/// `regions` lists the regions of `layout`.
pub(super) fn resolve_node_region(
    layout: &Layout,
    regions: &[&RegionId],
    requested: &NewMember,
) -> Result<RegionId, Failure> {
    Ok(match (&requested.region[..], regions) {
        ("", [only]) => (*only).clone(),
        ("", _) => {
            let reason =
                format!("the cluster has several regions, but {} has none", requested.name);
            return Err(errors::plan_rejected(reason, "choose a region with --region"));
        }
        (name, _) => layout.region_id(name),
    })
}

pub(super) fn resolve_rename(
    layout: &Layout,
    RenameRegion { region, name }: &RenameRegion,
    intent: &mut ResolvedChanges,
) -> Result<(), Failure> {
    let id = layout.region_id(region);
    if !layout.regions().contains_key(&id) {
        return Err(errors::region_not_found(region, layout));
    }
    if !id.is_default() {
        let reason =
            format!("region {region} was named when its first node joined, and cannot be renamed");
        return Err(errors::plan_rejected(
            reason,
            "add nodes in a new region, and remove this one",
        ));
    }
    let before = layout.region_name(&id);
    if before != name {
        intent.lines.push(format!("region {before} → {name}"));
        let undo = RenameRegion { region: id.as_str().into(), name: before.into() };
        intent.undo.push(change_to_wire(change::Change::RenameRegion(undo)));
        intent.changes.push(Change::RenameDefaultRegion(name.clone()));
    }
    Ok(())
}

/// Applies the requested regions, N and scope to `keyspace`. Without a list of regions, N applies
/// to each of the keyspace's current regions.
pub fn apply_replica_counts(
    keyspace: &mut Keyspace,
    requested: &SetKeyspace,
    layout: &Layout,
) -> Result<(), Failure> {
    let what = format!("invalid replicas for keyspace {}", keyspace.name);
    let invalid = |reason: &str| Err(errors::invalid_argument(&what, reason));
    let counts: Vec<(RegionId, u8)> = match (&requested.regions[..], requested.n) {
        ([], Some(_)) if keyspace.is_global => {
            return invalid(
                "the keyspace is global, so give the number of replicas in each region instead of N",
            );
        }
        ([], n) => {
            let current = keyspace.region_counts();
            current.map(|(region, now)| (region.clone(), replica_count_from_wire(n, now))).collect()
        }
        (regions, None) => regions_from_wire(regions, Some(layout))?,
        (_, Some(_)) => return invalid("give either N or a list of regions, but not both"),
    };
    let mut is_global = scope_from_wire(requested.scope)?;
    if keyspace.region_counts().count() > 1 && counts.len() > 1 {
        if is_global.is_some_and(|it| it != keyspace.is_global) {
            return invalid("the scope can be chosen only when a keyspace gains its second region");
        }
        is_global = Some(keyspace.is_global);
    }
    apply_regions(keyspace, counts, is_global)
}

/// Returns, for each region whose nodes are all in `dead`, the oldest time at which a replica in
/// another region was last verified in sync with it. The time is `None` if some pair has not been
/// verified. Every surviving member is queried, because a sample could understate the loss.
pub(super) async fn find_last_sync_times(
    node: &Arc<Node>,
    cluster: &Cluster,
    dead: &[Uid],
) -> BTreeMap<RegionId, Option<u64>> {
    let dead = BTreeSet::from_iter(dead.iter().copied());
    let (mut lost, mut survivors) = (BTreeSet::from_iter(cluster.regions.iter()), BTreeSet::new());
    for member in cluster.history.members().iter().filter(|it| !dead.contains(&it.uid)) {
        lost.retain(|region| **region != member.region);
        survivors.extend(cluster.layout.member(member.uid).map(|it| it.uid));
    }
    if lost.is_empty() {
        return BTreeMap::new();
    }
    let extract = |answer| match answer {
        answer::Body::Stats(beat) => beat.stats,
        _ => None,
    };
    let (body, asked_ms) = (call::Body::Stats(StatsCall {}), clock::now_ms());
    let reports =
        survey::call_selected(node, cluster, &survivors, body, || node.status.collect(), extract)
            .await;
    let region_of = |uid: &[u8]| cluster.history.region_of(Uid::from_slice(uid)?);
    let last_sync = |region: &RegionId| {
        let checks =
            reports.iter().filter_map(|(_, stats)| stats.as_ref().ok()).flat_map(|it| &it.checks);
        let checks = checks.filter(|check| region_of(&check.peer_uid) == Some(region));
        checks
            .map(|check| check.ever.then(|| asked_ms.saturating_sub(check.ago_ms)))
            .min()
            .flatten()
    };
    lost.into_iter().map(|region| (region.clone(), last_sync(region))).collect()
}
