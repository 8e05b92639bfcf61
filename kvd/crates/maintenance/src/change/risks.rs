//! Describes the risks of a plan to the operator. [`PlanRisks`] decides which risks there are.

use super::resolved::ResolvedChanges;
use kvd_cluster::node::Cluster;
use kvd_core::health::lag::{DataGap, Evidence};
use kvd_core::health::plan_risk::PlanRisks;
use kvd_core::health::safety::DataLoss;
use kvd_core::id::Uid;
use kvd_core::placement::layout::{Keyspace, RegionId};
use kvd_runtime::clock;
use proto::prose::{format_duration, format_names};
use proto::v1::PlanLoss;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of out-of-sync nodes listed in the data loss warning for a dead node.
const GAPS_SHOWN: usize = 3;

pub(super) fn list_losses(
    cluster: &Cluster,
    intent: &ResolvedChanges,
    risks: &PlanRisks<'_>,
) -> Vec<PlanLoss> {
    let to_wire = |(keyspace, loss): &(&Keyspace, DataLoss)| PlanLoss {
        keyspace: keyspace.name.clone(),
        partitions: loss.without_copy,
        thin: loss.below_quorum + loss.missing_writes,
        node: cluster.names_of(&intent.dead).join(", "),
    };
    risks.losses.iter().map(to_wire).collect()
}

/// Returns the warnings about the data that the plan loses.
pub(super) fn build_loss_warnings(
    cluster: &Cluster,
    intent: &ResolvedChanges,
    risks: &PlanRisks<'_>,
    up: &BTreeSet<Uid>,
) -> Vec<String> {
    let mut warnings = build_partition_warnings(cluster, intent, risks, up);
    if risks.losses.iter().any(|(_, loss)| loss.missing_writes > 0) {
        warnings.extend(build_sync_gap_warnings(cluster, &intent.gaps));
    }
    if !intent.dead.is_empty() {
        warnings.extend(build_lost_region_warnings(cluster, intent));
    }

    warnings.extend(format_names(
        &cluster.names_of(&risks.out),
        " is out and may not have handed off its data; any writes stored only on that node will be lost",
        " are out and may not have handed off their data; any writes stored only on those nodes will be lost",
    ));
    for keyspace in &risks.discarded {
        warnings.push(format!("all data in keyspace {} will be lost", keyspace.name));
    }
    warnings
}

fn build_partition_warnings(
    cluster: &Cluster,
    intent: &ResolvedChanges,
    risks: &PlanRisks<'_>,
    up: &BTreeSet<Uid>,
) -> Vec<String> {
    let dead = cluster.names_of(&intent.dead).join(", ");
    let may_return = |uid: &Uid| !up.contains(uid) && !intent.dead.contains(uid);
    let exception =
        if cluster.peers.keys().any(may_return) { ", unless another replica returns" } else { "" };

    let mut warnings = Vec::new();
    for &(Keyspace { name, w, .. }, loss) in &risks.losses {
        let DataLoss { without_copy, below_quorum, missing_writes } = loss;
        if without_copy > 0 {
            warnings.push(format!(
                "{without_copy} partitions of keyspace {name} have no live replica outside {dead}; all \
                 of their data will be lost{exception}"
            ));
        }
        if below_quorum > 0 {
            warnings.push(format!(
                "in {below_quorum} partitions of keyspace {name}, writes acknowledged only by {dead} \
                 (W={w}) will be lost"
            ));
        }
        if missing_writes > 0 {
            warnings.push(format!(
                "in {missing_writes} partitions of keyspace {name}, writes stored only on {dead} will \
                 be lost"
            ));
        }
    }
    warnings
}

pub(super) fn build_lost_majority_warnings(risks: &PlanRisks<'_>) -> Vec<String> {
    let describe = |&(Keyspace { name, .. }, partitions): &(&Keyspace, usize)| {
        format!(
            "in {partitions} partitions of linearizable keyspace {name}, no majority is left; if the \
             other nodes are still running across a network partition, both sides will accept writes \
             and one side's writes will be lost"
        )
    };
    risks.without_majority.iter().map(describe).collect()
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
        let since = if gaps.iter().all(|(_, gap)| gap.matched_at_ms.is_some()) {
            "has accepted since then"
        } else {
            "holds"
        };
        format!("{}{more}: writes that only {dead} {since} will be lost", known.join(", "))
    };
    of_each.into_iter().map(to_warning).collect()
}
