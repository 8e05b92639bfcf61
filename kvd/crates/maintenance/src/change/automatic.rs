//! Proposes the automatic changes: marking members out, giving them their share back, and running
//! the moves that were deferred while they were down. Any neighbor of a member can propose them.

use super::Planner;
use super::draft::Draft;
use super::ops::format_operation_id;
use super::outages::{Countdown, list_countdowns, observe};
use super::resolved::ResolvedChanges;
use futures_util::future::join_all;
use kvd_cluster::membership::commit::CommitOptions;
use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::{Cluster, Node, survey};
use kvd_core::health::rereplication::{self, Observation};
use kvd_core::id::Uid;
use kvd_core::placement::layout::{Change, OutageChange};
use kvd_net::errors::{self, Failure};
use kvd_runtime::task::boxed;
use kvd_runtime::{backoff, clock};
use proto::v1::{ErrorCode, Level, Note, ObserveAnswer, ObserveCall, answer, call};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The random delay before a proposal, for each neighbor. It keeps the neighbors from competing.
const STAGGER: Duration = Duration::from_millis(500);
/// The maximum number of members that one operation covers.
const BATCH_MAX: usize = 16;

/// Proposes the changes that are due until the node stops.
#[boxed]
pub async fn run(planner: Planner) {
    let node = &planner.node;
    loop {
        clock::sleep_until_tick(CHECK_INTERVAL).await;
        let Ok(cluster) = node.cluster() else { continue };
        if list_due(node, &cluster).is_empty() {
            node.layouts.automatic_refusals.store(Arc::default());
            continue;
        }
        tokio::time::sleep(clock::jitter(STAGGER * cluster.neighbors.len() as u32)).await;
        let Ok(cluster) = node.cluster() else { continue };
        let due = list_due(node, &cluster);
        let confirmed =
            join_all(due.iter().map(|(uid, it)| is_confirmed(node, &cluster, *uid, it.claim)))
                .await;
        let (mut refusals, mut claims) = (BTreeMap::new(), BTreeMap::new());
        for ((uid, countdown), is_confirmed) in due.into_iter().zip(confirmed) {
            match is_confirmed {
                true => _ = claims.insert(uid, countdown.claim),
                false => {
                    _ = refusals
                        .insert(uid, "its neighbors have not confirmed its state yet".to_owned())
                }
            }
        }
        let refusal = Box::pin(propose(&planner, &cluster, &claims)).await.err();
        let refusal = refusal.filter(|failure| failure.code() != ErrorCode::PlanStale);
        if let Some(failure) = &refusal {
            tracing::warn!(why = failure.why, "refused an automatic cluster change");
            refusals.extend(claims.keys().map(|uid| (*uid, failure.why.clone())));
        }
        node.layouts.automatic_refusals.store(Arc::new(refusals));
        if refusal.is_some() {
            tokio::time::sleep(backoff::EXPENSIVE_WORK).await;
        }
    }
}

/// Returns the changes that are due, provided that one of them concerns a neighbor of this node.
fn list_due(node: &Node, cluster: &Cluster) -> BTreeMap<Uid, Countdown> {
    let may_be_due = cluster.layout.awaited_members().any(|uid| cluster.neighbors.contains(&uid))
        || (cluster.layout.out_after_ms().is_some()
            && cluster.neighbor_peers().any(|it| !it.is_usable()));
    if !may_be_due || !cluster.is_majority_reachable() {
        return BTreeMap::new();
    }
    let mut due = node.offload(|| list_countdowns(node, cluster));
    due.retain(|_, it| it.due_in_ms == 0 && it.guard.is_none());
    let is_responsible = due.keys().any(|uid| cluster.neighbors.contains(uid));
    due.into_iter().filter(|_| is_responsible).take(BATCH_MAX).collect()
}

/// Reports how long this node has observed a member in its current state.
pub fn handle_observe_call(node: &Node, call: &ObserveCall) -> ObserveAnswer {
    match Uid::from_slice(&call.uid).map(|uid| observe(node, uid)) {
        Some(Observation::Up { for_ms }) => ObserveAnswer { is_up: true, for_ms },
        Some(Observation::Down { for_ms }) => ObserveAnswer { is_up: false, for_ms },
        None => ObserveAnswer::default(),
    }
}

async fn is_confirmed(node: &Arc<Node>, cluster: &Cluster, uid: Uid, claim: Observation) -> bool {
    let mut neighbors = node.offload(|| cluster.history.topology().neighbors(uid));
    neighbors.insert(node.uid);
    let request = ObserveCall { uid: uid.to_bytes().to_vec().into() };
    let decode = |answer| match answer {
        answer::Body::Observe(answer) => Some(answer),
        _ => None,
    };
    let (body, local) =
        (call::Body::Observe(request.clone()), || handle_observe_call(node, &request));
    let answers = survey::call_selected(node, cluster, &neighbors, body, local, decode).await;
    let observations = answers.into_iter().filter_map(|(_, answer)| answer.ok()).map(
        |ObserveAnswer { is_up, for_ms }| {
            if is_up { Observation::Up { for_ms } } else { Observation::Down { for_ms } }
        },
    );
    rereplication::is_confirmed(claim, &Vec::from_iter(observations), neighbors.len())
}

async fn propose(
    planner: &Planner,
    cluster: &Cluster,
    claims: &BTreeMap<Uid, Observation>,
) -> Result<(), Failure> {
    let (node, now_ms, mut intent) = (&planner.node, clock::now_ms(), ResolvedChanges::default());
    if claims.is_empty() {
        return Ok(());
    }
    for (&uid, claim) in claims {
        let name = cluster.name_of(uid);
        let (change, line) = match claim {
            Observation::Down { .. } => {
                (Change::Outage(OutageChange::MarkOut { uid, now_ms }), format!("mark {name} out"))
            }
            Observation::Up { .. } if cluster.layout.outage(uid).is_out => {
                (Change::Outage(OutageChange::MarkIn { uid, now_ms }), format!("mark {name} in"))
            }
            Observation::Up { .. } => {
                (Change::Rebalance, format!("run the moves deferred for {name}"))
            }
        };
        // The plan would avoid the member again.
        if matches!(claim, Observation::Up { .. }) && !cluster.is_usable(uid) {
            return Err(errors::plan_stale(format!("{name} is unreachable from this node")));
        }
        intent.changes.push(change);
        intent.lines.push(line);
    }
    let note = Note {
        by: format!("{} (automatic)", node.name()),
        at_ms: now_ms,
        lines: intent.lines.clone(),
        ..Note::default()
    };
    let draft =
        Draft::new(planner, Arc::new(cluster.without_provisional()), intent, Vec::new()).await?;
    let marks_out = claims.values().any(|it| matches!(it, Observation::Down { .. }));
    if marks_out && let Some(reason) = draft.full_disks.first().cloned() {
        return Err(errors::plan_rejected(reason, "add nodes or free disk space"));
    }
    let id = draft.commit(node, &note, CommitOptions::default()).await?;
    let level = if marks_out { Level::Degraded } else { Level::Ok };
    node.events.add(
        EventCode::Operation,
        level,
        format!("{}: {}", format_operation_id(id), note.lines.join(", ")),
    );
    Ok(())
}
