//! Runs the anti-entropy rounds that a layout transition requires, and validates peers' requests
//! for such rounds.

use super::Rebalancer;
use crate::repair::anti_entropy::{self, SpanGroupId, SpanGroups};
use futures_util::future::join_all;
use kvd_cluster::membership::exchange;
use kvd_cluster::node::wire::parse_layout_id;
use kvd_cluster::node::{Cluster, Node, data_loss};
use kvd_core::id::{KeyspaceId, LayoutId, Uid};
use kvd_core::membership::data_loss::Event;
use kvd_core::membership::liveness::State;
use kvd_core::placement::history::{ConfigCoverage, SyncTask};
use kvd_core::placement::partners::{PartnerState, select_partners};
use kvd_core::repair::merkle::{LEAVES, Span};
use kvd_net::errors::{self, Failure};
use kvd_runtime::blocking;
use kvd_runtime::task::boxed;
use kvd_storage::identity::DirectoryError;
use proto::token::Token;
use proto::v1::TreeCall;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A partition that must be synchronized with other replicas.
pub(super) struct SyncRequirement {
    pub(super) keyspace: KeyspaceId,
    pub(super) partition: u32,
    /// The layout that introduced the new replica set, or `None` if the partition is being
    /// synchronized so that this node can drop it.
    pub(super) origin: Option<LayoutId>,
    /// Whether this node is becoming a replica of the partition.
    pub(super) is_new: bool,
    /// The layout that assigns the partition to the nodes in `candidates`.
    pub(super) under: LayoutId,
    /// The other replicas that this node may synchronize the partition with.
    pub(super) candidates: Vec<Uid>,
    /// The minimum number of `candidates` that this node must synchronize with.
    pub(super) needed: usize,
}

impl SyncRequirement {
    fn span_group_id(&self) -> SpanGroupId {
        (self.keyspace, self.under, self.origin)
    }
}

/// The result of synchronizing a list of partitions. It records whether each partition is in sync,
/// and the error for each peer that failed.
pub(super) struct SyncOutcome {
    pub(super) done: Vec<bool>,
    pub(super) why: BTreeMap<Uid, String>,
}

/// Synchronizes each partition with all of its live candidate replicas. A partition counts as in
/// sync only if at least [`SyncRequirement::needed`] replicas took part.
pub(super) async fn sync_partitions(
    rebalancer: &Rebalancer,
    cluster: &Arc<Cluster>,
    requirements: &[SyncRequirement],
) -> SyncOutcome {
    let SyncResults { in_sync: level, why } =
        sync_with_all_peers(rebalancer, cluster, requirements).await;
    SyncOutcome { done: level.iter().map(Result::is_ok).collect(), why }
}

/// The detailed result of synchronizing a list of partitions. For each partition that is not in
/// sync, it records the blocking peer, if known. It also records the error for each peer that
/// failed.
struct SyncResults {
    in_sync: Vec<Result<(), Option<Uid>>>,
    why: BTreeMap<Uid, String>,
}

async fn sync_with_all_peers(
    rebalancer: &Rebalancer,
    cluster: &Arc<Cluster>,
    requirements: &[SyncRequirement],
) -> SyncResults {
    let node = &rebalancer.node;
    let bits = cluster.history.partition_bits();
    let all = requirements.iter().flat_map(|need| &need.candidates);
    let partner_states: BTreeMap<Uid, PartnerState> =
        all.map(|uid| (*uid, classify_partner(node, cluster, *uid))).collect();
    let (mut compared, chosen) = choose_peers(cluster, requirements, &partner_states);
    let comparing = chosen.into_iter().filter_map(|((uid, state), indexes)| {
        let peer = cluster.peers.get(&uid)?;
        let mut work: SpanGroups = BTreeMap::new();
        for need in indexes.iter().map(|at| &requirements[*at]) {
            let spans = work.entry(need.span_group_id()).or_default();
            spans.push(Span::for_partition(need.partition, 1 << bits));
        }
        Some(async move {
            let outcome = async {
                let tree = &rebalancer.tree;
                let result =
                    anti_entropy::sync_with_peer(node, tree, cluster, peer, work, state).await?;
                if indexes.iter().any(|at| requirements[*at].is_new) {
                    rebalancer.horizon.inherit_from(peer).await?;
                }
                Ok::<_, String>(result)
            };
            let outcome = outcome.await;
            ((uid, state), indexes, outcome)
        })
    });
    // For each partition, count the in-sync peers that have not lost acknowledged writes.
    let mut equal = vec![0; requirements.len()];
    // Run the rounds concurrently, because they wait for the same checkpoints.
    for ((uid, state), indexes, outcome) in join_all(comparing.collect::<Vec<_>>()).await {
        let (divergent, reason) = match outcome {
            Ok((divergent, reason)) => (Some(divergent), reason),
            Err(reason) => (None, reason),
        };
        for at in indexes {
            let id = requirements[at].span_group_id();
            let partition = requirements[at].partition;
            let is_equal =
                divergent.as_ref().is_some_and(|it| it.is_in_sync(&id, id.0, partition, bits));
            equal[at] += usize::from(is_equal && state == PartnerState::Available);
            if !is_equal {
                compared.in_sync[at] = Err(Some(uid));
            }
        }
        if !reason.is_empty() {
            compared.why.insert(uid, reason);
        }
    }
    // A peer that was considered dead may have come back in the meantime.
    let is_dead = |uid: &Uid| partner_states[uid] == PartnerState::Dead;
    let is_back =
        |uid: &Uid| is_dead(uid) && classify_partner(node, cluster, *uid) != PartnerState::Dead;
    for ((level, need), equal) in compared.in_sync.iter_mut().zip(requirements).zip(equal) {
        if level.is_ok() && (equal < need.needed || need.candidates.iter().any(is_back)) {
            let divergent = need.candidates.iter().find(|uid| compared.why.contains_key(uid));
            *level = Err(divergent.copied());
        }
    }
    compared
}

/// Chooses the peers to synchronize each partition with. A partition is skipped if a required peer
/// is unavailable, because its sync could not complete. A peer that lost data is listed separately
/// for the partitions that it has recovered.
fn choose_peers(
    cluster: &Cluster,
    requirements: &[SyncRequirement],
    partner_states: &BTreeMap<Uid, PartnerState>,
) -> (SyncResults, BTreeMap<(Uid, PartnerState), Vec<usize>>) {
    let mut compared =
        SyncResults { in_sync: Vec::with_capacity(requirements.len()), why: BTreeMap::new() };
    let mut chosen: BTreeMap<(Uid, PartnerState), Vec<usize>> = BTreeMap::new();
    let lossy = partner_states.iter().filter(|(_, state)| **state == PartnerState::LostData);
    let recoveries = BTreeMap::from_iter(
        lossy.filter_map(|(uid, _)| Some((*uid, cluster.peers.get(uid)?.recovery()?))),
    );
    for (at, need) in requirements.iter().enumerate() {
        let token = Token::range(need.partition, cluster.history.partition_bits()).0;
        let state_of = |uid: &Uid| match recoveries.get(uid) {
            Some(recovery) if recovery.contains(need.keyspace, token) => PartnerState::Available,
            _ => partner_states[uid],
        };
        let candidates = need.candidates.iter().map(|uid| (*uid, state_of(uid)));
        let partners = select_partners(&candidates.collect::<Vec<_>>(), need.needed);
        if let Err(Some(uid)) = partners
            && let Some(reason) = describe_unavailable_replica(cluster, uid)
        {
            compared.why.insert(uid, reason);
        }
        for uid in partners.iter().flatten() {
            chosen.entry((*uid, state_of(uid))).or_default().push(at);
        }
        compared.in_sync.push(partners.map(drop));
    }
    (compared, chosen)
}

/// Returns the availability of replica `uid` as an anti-entropy peer.
fn classify_partner(node: &Node, cluster: &Cluster, uid: Uid) -> PartnerState {
    let Some(peer) = cluster.peers.get(&uid) else { return PartnerState::Dead }; // not a member
    match (peer.is_usable(), peer.has_lost_data()) {
        (true, false) => PartnerState::Available,
        (true, true) => PartnerState::LostData,
        (false, _) => {
            let opinion = node.liveness.get(uid);
            let is_down = opinion.state == State::Down;
            PartnerState::from_downtime(is_down.then(|| opinion.duration().as_millis() as u64))
        }
    }
}

/// Returns the reason why this node cannot synchronize with a replica. Returns `None` for a replica
/// that has just joined, because its connection is still being established.
fn describe_unavailable_replica(cluster: &Cluster, uid: Uid) -> Option<String> {
    match cluster.peers.get(&uid) {
        Some(peer) if peer.is_new() => None,
        Some(peer) if peer.is_usable() => Some("it lost data and is not in sync yet".into()),
        Some(peer) => {
            let reason = peer.unavailable_reason();
            Some(format!(
                "it is unreachable and may hold writes that no other replica has: {reason}"
            ))
        }
        None => Some("it is not a cluster member".into()),
    }
}

/// Runs anti-entropy for the given sync tasks, and returns the tasks whose partitions are now in
/// sync.
pub(super) async fn run_sync_tasks(
    rebalancer: &Rebalancer,
    cluster: &Arc<Cluster>,
    ready: &[SyncTask],
) -> Vec<SyncTask> {
    let mut requirements = Vec::with_capacity(ready.len());
    let mut of_task = Vec::with_capacity(ready.len());
    for task in ready {
        let first = requirements.len();
        requirements.push(build_sync_requirement(
            &rebalancer.node,
            cluster,
            task,
            &task.source_layout,
            &task.candidates,
            task.needed,
        ));
        let also = task.extra_sources.iter();
        requirements.extend(also.map(|it| {
            build_sync_requirement(
                &rebalancer.node,
                cluster,
                task,
                &it.source_layout,
                &it.candidates,
                it.needed,
            )
        }));
        of_task.push(first..requirements.len());
    }
    let SyncResults { in_sync: level, why } =
        sync_with_all_peers(rebalancer, cluster, &requirements).await;
    let mut done = Vec::new();
    for (task, of_it) in ready.iter().zip(of_task) {
        let divergent: Vec<Option<Uid>> = level[of_it].iter().filter_map(|it| it.err()).collect();
        if divergent.is_empty() {
            done.push(task.clone());
        } else if let Some(uid) = divergent.into_iter().flatten().find(|uid| why.contains_key(uid))
        {
            super::progress::record_stall(rebalancer, cluster, task, uid, &why[&uid]);
        }
    }
    if let Err(error) = inherit_damage_report(&rebalancer.node, cluster, &done) {
        tracing::error!(%error, "failed to record that the copied partitions may lack keys; retrying");
        done.clear();
    }
    done
}

/// Takes over the warning that keys may be missing from the sources of `tasks`, so that it outlasts
/// their removal.
fn inherit_damage_report(
    node: &Node,
    cluster: &Cluster,
    tasks: &[SyncTask],
) -> Result<(), DirectoryError> {
    let is_damaged = |uid: &&Uid| {
        cluster.peers.get(uid).is_some_and(|peer| peer.status().has_unrecovered_damage)
    };
    let mut sources = tasks.iter().filter(|task| task.is_new).flat_map(|task| &task.candidates);
    let Some(source) = sources.find(is_damaged) else { return Ok(()) };
    let reason = format!("keys may have been missing on {}", cluster.name_of(*source));
    blocking::run_in_place(|| data_loss::handle(node, &Event::KeysMayBeMissing, &reason)).map(drop)
}

fn build_sync_requirement(
    node: &Node,
    cluster: &Cluster,
    task: &SyncTask,
    under: &LayoutId,
    candidates: &[Uid],
    needed: usize,
) -> SyncRequirement {
    let others = Vec::from_iter(candidates.iter().copied().filter(|uid| *uid != node.uid));
    // This node counts as one of the required replicas if it is a candidate and has not lost data.
    // In its own replica set, W other replicas are in sync, so it needs to query N-W of them.
    let (first, last) = Token::range(task.partition, task.bits);
    let counts = candidates.contains(&node.uid)
        && node.read_eligibility.covers_range(task.keyspace, first, last);
    SyncRequirement {
        keyspace: task.keyspace,
        partition: task.partition,
        origin: Some(task.origin),
        is_new: task.is_new,
        under: *under,
        needed: needed
            .saturating_sub(usize::from(counts) + count_unrecoverable(cluster, task, &others)),
        candidates: others,
    }
}

/// Returns the number of `sources` that are leaving, have lost data, and have no disk space to
/// recover it. They count toward the sync quorum, because waiting for them would never end.
///
/// Returns 0 unless every source is reachable, because the sync could otherwise miss a surviving
/// write. Also returns 0 in a linearizable keyspace, whose replicas must recover their promises.
fn count_unrecoverable(cluster: &Cluster, task: &SyncTask, sources: &[Uid]) -> usize {
    let peers = sources.iter().filter_map(|uid| cluster.peers.get(uid));
    let usable = peers.filter(|peer| peer.is_usable());
    if task.keyspace.is_linearizable() || usable.clone().count() < sources.len() {
        return 0;
    }
    let leaving = usable.filter(|peer| cluster.layout.member(peer.uid).is_none());
    leaving.filter(|peer| peer.has_lost_data() && peer.is_disk_full()).count()
}

/// Checks that this node may act as the sync source for a peer that is joining a new replica set.
/// This node must have received the layout that introduced the new set, must not have lost data,
/// and must still serve reads under the previous layout.
#[boxed]
pub async fn check_sync_allowed(
    node: &Arc<Node>,
    from: Uid,
    request: &TreeCall,
) -> Result<(), Failure> {
    let (Some(origin), Some(under)) =
        (parse_layout_id(&request.layout_id), parse_layout_id(&request.under))
    else {
        return Ok(()); // an ordinary repair, not part of a layout transition
    };
    if !exchange::fetch_layout(node, from, origin).await {
        return Err(errors::layout_stale());
    }
    let cluster = node.cluster()?;
    let history = &cluster.history;
    let keyspace = KeyspaceId(request.keyspace);
    let bits = history.partition_bits();
    for span in request.spans.iter().filter_map(|span| Span::try_new(span.first, span.leaves)) {
        let place = |leaf: u32| (u64::from(leaf) << bits) / u64::from(LEAVES);
        let (first, end) = (place(span.first), place(span.end() - 1) + 1);
        for partition in first..end {
            let (token, last) = Token::range(partition as u32, bits);
            if !request.lossy && !node.read_eligibility.covers_range(keyspace, token, last) {
                return Err(errors::invalid_argument(
                    "this node lost data",
                    "it is not in sync yet",
                ));
            }
            let may = history.fencing().check_sync_source(node.uid, origin, under, keyspace, token);
            if may != ConfigCoverage::Known {
                return Err(errors::replica_closed_for_reads());
            }
        }
    }
    Ok(())
}
