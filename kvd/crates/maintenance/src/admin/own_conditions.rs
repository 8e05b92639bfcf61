//! Records when each of this node's conditions began, and publishes them through the member directory.

use super::facts;
use kvd_cluster::node::status::OwnConditions;
use kvd_cluster::node::{Cluster, Node};
use kvd_conditions::{Kind, KindSet, TrustDifferences, list_reported_kinds};
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use proto::v1::{ConditionStart, NodeStats};
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);

/// The time for which a node reports that it has found corruption.
const CORRUPTION_NOTICE: Duration = Duration::from_secs(3600);

/// The maximum number of neighbors with which a node compares its CAs and access rules.
const TRUST_SAMPLE_MAX: usize = 16;

/// Updates this node's conditions every second. Runs until the node stops.
#[boxed]
pub async fn track(node: Arc<Node>) {
    let (mut bad_records, mut corruption_found_at) = (0, clock::now());
    loop {
        clock::sleep_until_tick(INTERVAL).await;

        let mut stats = node.status.collect();
        if stats.bad_records != bad_records {
            (bad_records, corruption_found_at) = (stats.bad_records, clock::now());
        }
        let is_corruption_old =
            bad_records > 0 && corruption_found_at.elapsed() >= CORRUPTION_NOTICE;
        stats.corruption_is_old = is_corruption_old;

        let observed = node.cluster().map(|cluster| list_observed_kinds(&node, &cluster, &stats));
        let kinds = list_reported_kinds(&stats).union(observed.unwrap_or_default());
        let starts = kinds.iter().map(|kind| find_start(&stats.condition_starts, kind)).collect();
        node.status.set_own_conditions(OwnConditions {
            starts,
            gossiped: kinds.to_gossip(),
            is_corruption_old,
        });
    }
}

/// Adds the recorded state to `stats`. A condition that has not been recorded yet has just begun.
pub(super) fn add_to_stats(node: &Node, mut stats: NodeStats) -> NodeStats {
    let recorded = node.status.own_conditions();
    stats.corruption_is_old = recorded.is_corruption_old;
    let known = recorded.starts.iter().filter_map(|start| Kind::from_code(&start.code));
    let kinds = list_reported_kinds(&stats).union(known.collect());
    stats.condition_starts = kinds.iter().map(|kind| find_start(&recorded.starts, kind)).collect();
    stats
}

fn find_start(starts: &[ConditionStart], kind: Kind) -> ConditionStart {
    let recorded = starts.iter().find(|start| start.code == kind.code()).cloned();
    recorded
        .unwrap_or_else(|| ConditionStart { code: kind.code().into(), since_ms: clock::now_ms() })
}

/// Returns the kinds that this node observes, but that its statistics alone do not show.
fn list_observed_kinds(node: &Node, cluster: &Cluster, stats: &NodeStats) -> KindSet {
    KindSet::from_flags([
        (Kind::ClusterSplit, !facts::find_split_peers(node, cluster).is_empty()),
        (Kind::NodeRemoved, !facts::list_removers(node, cluster).is_empty()),
        (Kind::NodeSick, node.vitals.health().sickness.is_some()),
        (Kind::LinkFault, !stats.link_faults.is_empty()),
        (Kind::TrustDiffers, differs_from_neighbors(cluster, stats)),
        (Kind::KeyspaceFull, !facts::list_full_keyspaces(node, cluster).is_empty()),
    ])
}

/// No node of a sparse cluster has the digests of all members, so each node checks its own.
fn differs_from_neighbors(cluster: &Cluster, stats: &NodeStats) -> bool {
    const OWN: &str = "own";
    let neighbors = cluster.neighbor_peers().filter_map(|peer| peer.stats()?.0.trust);
    let neighbors = neighbors.take(TRUST_SAMPLE_MAX).map(|trust| ("neighbor", trust));
    let differences =
        TrustDifferences::find(neighbors.chain(stats.trust.map(|trust| (OWN, trust))));
    differences.cas.contains(OWN) || differences.access.contains(OWN)
}
