//! Reports the replicas of each partition and their replication lag, which is derived from the
//! hints on all members. Also determines which writes exist only on dead nodes.

use super::scheduler::RepairScheduler;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::presence::get_member_state;
use kvd_cluster::node::wire::layout_to_ref;
use kvd_cluster::node::{Cluster, Node, survey};
use kvd_core::health::arc::{ARC_BITS, HintsByArc, MemberReport, PartitionLags, ReplicaLag};
use kvd_core::health::holders::find_hint_holders;
use kvd_core::health::lag::{DataGap, HintStats, LagIndex, LagReport, SyncStatus};
use kvd_core::id::Uid;
use kvd_core::placement::layout::{Keyspace, Member};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use kvd_storage::{HintTotals, StoreError};
use proto::token::Token;
use proto::v1::{
    ArcsKept, GetPartitionsRequest, HintTotal, LastWord, NodePartitions, NodeState, PairCheck,
    PartitionView, PartitionsCall, PartitionsReply, ReplicaView, answer, call,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The pause between pages when existing hints are counted at startup. The pause keeps the writer
/// thread available for client writes.
const COUNT_PAUSE: Duration = Duration::from_millis(20);

/// Counts the hints that were stored before this process started, grouped by token range. Runs as a
/// background task.
#[boxed]
pub async fn count_existing_hints(node: Arc<Node>) {
    // The loop ends when the store stops or closes.
    while let Ok(counted) = node.store.count_hints().await {
        match counted {
            Ok(false) | Err(StoreError::Stopped(_)) => return,
            Ok(true) | Err(_) => tokio::time::sleep(COUNT_PAUSE).await,
        }
    }
}

/// Handles a `GetPartitions` request. Collects the members' reports and returns the status of each
/// partition in the keyspace.
#[boxed]
pub async fn handle_partitions_request(
    node: &Arc<Node>,
    repair: &RepairScheduler,
    request: GetPartitionsRequest,
) -> Result<PartitionsReply, Failure> {
    let cluster = node.cluster()?;
    let layout = &cluster.layout;
    let keyspace = cluster.keyspace(&request.keyspace)?;
    let node_filter = match request.node.as_str() {
        "" => None,
        name => Some(layout.member_named(name).ok_or_else(|| errors::node_not_found(name))?.uid),
    };
    let reports = collect_reports(node, repair, &cluster, node_filter).await?;
    Ok(node.offload(|| build_partitions_reply(node, &cluster, keyspace, node_filter, &reports)))
}

fn build_partitions_reply(
    node: &Node,
    cluster: &Cluster,
    keyspace: &Keyspace,
    node_filter: Option<Uid>,
    reports: &[MemberReport],
) -> PartitionsReply {
    let layout = &cluster.layout;
    let joined = PartitionLags::new(reports);
    // For one node of a sparse cluster, the fallbacks in other regions are not queried.
    let queried_region =
        node_filter.filter(|_| cluster.is_sparse).and_then(|uid| cluster.history.region_of(uid));
    let states: BTreeMap<Uid, NodeState> = layout
        .members()
        .iter()
        .map(|it| (it.uid, get_member_state(node, cluster, it.uid)))
        .collect();
    let (bits, n) = (layout.partition_bits(), keyspace.n);
    let table = &keyspace.table();
    let view = |partition: u32| {
        let members: Vec<&Member> = layout.replicas(table, partition).collect();
        let uids: Vec<Uid> = members.iter().map(|member| member.uid).collect();
        let replica = |member: &&Member| {
            let mut lag = joined.lag(member.uid, partition, bits, &uids);
            if lag.is_complete && queried_region.is_some_and(|it| *it != member.region) {
                (lag.is_complete, lag.lacks_only_reports) = (false, true);
            }
            build_replica_view(member, states[&member.uid], lag)
        };
        let replicas: Vec<ReplicaView> = members.iter().map(replica).collect();
        let live = replicas.iter().filter(|replica| replica.state() == NodeState::Up);
        let (first, last) = Token::range(partition, bits);
        PartitionView {
            partition,
            range_start: first.to_bytes().to_vec().into(),
            range_end: last.to_bytes().to_vec().into(),
            live: live.count() as u32,
            replicas,
        }
    };
    let holds = |p: &u32| {
        node_filter.is_none_or(|uid| layout.replicas(table, *p).any(|member| member.uid == uid))
    };
    PartitionsReply {
        viewpoint: node.name(),
        observed_at_ms: clock::now_ms(),
        layout: Some(layout_to_ref(layout)),
        keyspace: keyspace.name.clone(),
        n: n.into(),
        partition_bits: bits,
        arc_bits: ARC_BITS,
        unheard: reports
            .iter()
            .filter(|it| it.report.is_none())
            .map(|it| it.name.clone())
            .collect(),
        partitions: (0..layout.partitions()).filter(holds).map(view).collect(),
    }
}

/// Builds this node's contribution to the partition status report: its hint counts and anti-entropy
/// results.
pub fn build_local_report(node: &Node, repair: &RepairScheduler) -> NodePartitions {
    let (totals, arcs) = node.store.hint_counts_by_arc();
    let kept = |(target, arcs): (Uid, BTreeMap<u16, HintStats>)| ArcsKept {
        target_uid: target.to_bytes().to_vec().into(),
        arc: arcs.keys().copied().map(u32::from).collect(),
        keys: arcs.values().map(|kept| kept.keys).collect(),
        bytes: arcs.values().map(|kept| kept.bytes).collect(),
        since_ms: arcs.values().map(|kept| kept.since_ms).collect(),
    };
    NodePartitions {
        hints: hint_totals_to_wire(node, totals),
        arcs: arcs.into_iter().map(kept).collect(),
        checks: repair.latest_results(),
        last_words: collect_last_known_stats(node),
    }
}

/// Returns the last statistics that this node received from each unreachable member.
fn collect_last_known_stats(node: &Node) -> Vec<LastWord> {
    let Ok(cluster) = node.cluster() else { return Vec::new() };
    let away = cluster.peers.values().filter(|peer| !peer.is_usable());
    let to_last_report = |peer: &Arc<Peer>| {
        let (beat, at_ms) = Arc::unwrap_or_clone(peer.health().beat?);
        let stats = beat.stats?;
        Some(LastWord {
            uid: peer.uid.to_bytes().to_vec().into(),
            ago_ms: clock::now_ms().saturating_sub(at_ms),
            hints: stats.hints,
            checks: stats.checks,
        })
    };
    away.filter_map(to_last_report).collect()
}

/// Finds the known replication gaps between each surviving node and each node in `dead`. A gap
/// consists of writes that the dead node had and the surviving node lacks. The result is keyed by
/// `(surviving node, dead node)`.
pub async fn find_data_gaps(
    node: &Arc<Node>,
    repair: &RepairScheduler,
    cluster: &Cluster,
    dead: &[Uid],
) -> BTreeMap<(Uid, Uid), DataGap> {
    let extract = |answer| match answer {
        answer::Body::Partitions(report) => Some(report),
        _ => None,
    };
    let body = call::Body::Partitions(PartitionsCall {});
    let answers =
        survey::call_all_members(node, cluster, body, || build_local_report(node, repair), extract)
            .await;
    let (members, now_ms) = (cluster.history.members(), clock::now_ms());
    let mut last_reports: BTreeMap<Uid, (u64, LagReport)> = BTreeMap::new();
    for entry in answers.iter().filter_map(|it| it.1.as_ref().ok()).flat_map(|it| &it.last_words) {
        let Some(uid) = Uid::from_slice(&entry.uid) else { continue };
        let at_ms = now_ms.saturating_sub(entry.ago_ms);
        if last_reports.get(&uid).is_none_or(|(known_ms, _)| *known_ms < at_ms) {
            last_reports.insert(uid, (at_ms, to_lag_report(&entry.hints, &entry.checks, at_ms)));
        }
    }
    let answers: BTreeMap<String, _> = answers.into_iter().collect();
    let report = members.iter().map(|member| {
        let answer = answers.get(&member.name).and_then(|answer| answer.as_ref().ok());
        let report = match dead.contains(&member.uid) {
            true => last_reports.get(&member.uid).map(|(_, report)| report.clone()),
            false => answer.map(|it| to_lag_report(&it.hints, &it.checks, now_ms)),
        };
        (member.uid, member.name.clone(), report)
    });
    let report: Vec<(Uid, String, Option<LagReport>)> = node.offload(|| report.collect());
    let index = node.offload(|| LagIndex::new(&report));
    let left = members.iter().map(|member| member.uid).filter(|uid| !dead.contains(uid));
    let pairs = left.flat_map(|of| dead.iter().map(move |dead| (of, *dead)));
    let found = pairs.filter_map(|(of, dead)| {
        let reported_at_ms = last_reports.get(&dead).map_or(0, |(at_ms, _)| *at_ms);
        Some(((of, dead), index.find_data_gap(of, dead, reported_at_ms)?))
    });
    node.offload(|| found.collect())
}

async fn collect_reports(
    node: &Arc<Node>,
    repair: &RepairScheduler,
    cluster: &Cluster,
    node_filter: Option<Uid>,
) -> Result<Vec<MemberReport>, Failure> {
    let extract = |answer| match answer {
        answer::Body::Partitions(report) => Some(report),
        _ => None,
    };
    let body = call::Body::Partitions(PartitionsCall {});
    let local = || build_local_report(node, repair);
    let answers = match node_filter.filter(|_| cluster.is_sparse) {
        Some(uid) => {
            let mut queried = node.offload(|| find_hint_holders(&cluster.history, uid));
            queried.insert(uid);
            survey::call_selected(node, cluster, &queried, body, local, extract).await
        }
        None => survey::call_members(node, "", body, local, extract).await?,
    };
    let uids: BTreeMap<&str, Uid> =
        cluster.layout.members().iter().map(|it| (it.name.as_str(), it.uid)).collect();
    let reports = answers.into_iter().filter_map(|(name, outcome)| {
        let uid = *uids.get(name.as_str())?;
        Some(MemberReport { node: uid, name, report: outcome.ok().map(parse_report) })
    });
    Ok(node.offload(|| reports.collect()))
}

fn parse_report(answer: NodePartitions) -> (LagReport, HintsByArc) {
    let arcs = answer.arcs.iter().filter_map(|kept| {
        let arcs = kept.arc.iter().zip(&kept.keys).zip(&kept.bytes).zip(&kept.since_ms);
        let arcs = arcs.filter_map(|(((arc, keys), bytes), since_ms)| {
            let arc = u16::try_from(*arc).ok()?;
            let (keys, bytes, since_ms) = (*keys, *bytes, *since_ms);
            Some((arc, HintStats { keys, bytes, since_ms, ..HintStats::default() }))
        });
        Some((Uid::from_slice(&kept.target_uid)?, arcs.collect()))
    });
    (to_lag_report(&answer.hints, &answer.checks, clock::now_ms()), arcs.collect())
}

fn build_replica_view(member: &Member, state: NodeState, lag: ReplicaLag) -> ReplicaView {
    let ReplicaLag {
        since_ms,
        keys,
        bytes,
        is_complete: known,
        lacks_only_reports,
        checked_at_ms,
        differing,
    } = lag;
    ReplicaView {
        node: member.name.clone(),
        state: state.into(),
        since_ms,
        keys,
        bytes,
        known,
        lacks_only_reports,
        checked_at_ms: checked_at_ms.unwrap_or(0),
        differing,
    }
}

/// Converts hint totals to their protobuf form.
pub fn hint_totals_to_wire(node: &Node, totals: BTreeMap<Uid, HintTotals>) -> Vec<HintTotal> {
    let overflowed_ago_ms = |target: Uid, totals: HintTotals| match totals.overflowed {
        true => node.store.overflowed_at(target).elapsed().as_millis() as u64,
        false => 0,
    };
    let total = |(target, totals): (Uid, HintTotals)| HintTotal {
        target_uid: target.to_bytes().to_vec().into(),
        keys: totals.keys,
        bytes: totals.bytes,
        since_ms: totals.since_ms,
        overflowed: totals.overflowed,
        overflowed_ago_ms: overflowed_ago_ms(target, totals),
    };
    totals.into_iter().map(total).collect()
}

/// Builds a lag report from the hint totals and anti-entropy results that a node reported at
/// `at_ms`.
pub fn to_lag_report(hints: &[HintTotal], checks: &[PairCheck], at_ms: u64) -> LagReport {
    let kept = hints.iter().filter_map(|total| {
        let kept = HintStats {
            keys: total.keys,
            bytes: total.bytes,
            since_ms: total.since_ms,
            overflowed: total.overflowed,
            overflowed_at_ms: at_ms.saturating_sub(total.overflowed_ago_ms),
        };
        Some((Uid::from_slice(&total.target_uid)?, kept))
    });
    let checks = checks.iter().filter_map(|check| {
        let matched_at_ms = check.ever.then(|| at_ms.saturating_sub(check.ago_ms));
        let uid = Uid::from_slice(&check.peer_uid)?;
        let tried_at_ms = match check.tried_ago_ms {
            0 => 0,
            ago_ms => at_ms.saturating_sub(ago_ms),
        };
        Some((uid, SyncStatus { matched_at_ms, differing: check.differing, tried_at_ms }))
    });
    LagReport { hints: kept.collect(), sync_status: checks.collect() }
}
