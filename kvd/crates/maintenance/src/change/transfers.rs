//! Collects the nodes' transfer reports, and derives the rates, the ETA and the stalls of an operation.

use super::effects::TRANSITION_SECONDS;
use crate::rebalance::Rebalancer;
use futures_util::future::join_all;
use kvd_cluster::node::presence::get_member_state;
use kvd_cluster::node::{Cluster, Node, compute_deadline, survey};
use kvd_core::id::{LayoutId, Uid};
use kvd_core::placement::history::{FetchReport, History, TransitionProgress, Volume};
use kvd_core::placement::layout::Layout;
use kvd_runtime::clock;
use proto::v1::{
    MoveNode, MovePair, MovesCall, Moving, NodeMoves, Op, OpState, Stuck, answer, call,
};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of nodes that are queried for their transfer status in a sparse cluster. Bytes
/// and rates are extrapolated to the other nodes.
const QUERIED_NODES_MAX: usize = 128;

pub(super) async fn collect_transfer_status(
    moves: &Rebalancer,
    cluster: &Cluster,
    progress: &[TransitionProgress],
) -> Vec<(String, Result<NodeMoves, String>)> {
    let extract = |answer| match answer {
        answer::Body::Moves(moves) => Some(moves),
        _ => None,
    };
    let body = call::Body::Moves(MovesCall {});
    let (node, local) = (&moves.node, || moves.local_status());
    let selected = if cluster.is_sparse {
        select_involved_nodes(node.uid, &cluster.history, progress)
    } else {
        cluster.history.iter_members().map(|it| it.uid).collect()
    };
    // The figures come from heartbeats, which remain available after a node has died.
    let receivers =
        selected.iter().filter(|uid| progress.iter().any(|it| it.by_node.contains_key(uid)));
    let refreshes =
        Vec::from_iter(receivers.filter_map(|uid| cluster.peers.get(uid)).map(|peer| async {
            let _ = peer.poll_stats(compute_deadline(clock::now(), 0)).await;
        }));
    let statuses = survey::call_selected(node, cluster, &selected, body, local, extract);
    tokio::join!(statuses, join_all(refreshes)).0
}

/// Adds each receiving node's last report, regardless of its age, because fetched copies stay fetched.
pub(super) fn add_reports(node: &Node, cluster: &Cluster, progress: &mut [TransitionProgress]) {
    for (layout, progress) in cluster.history.layouts().iter().zip(progress) {
        for (uid, inbound) in &mut progress.by_node {
            let reports = if *uid == node.uid {
                Some(node.status.collect().fetched)
            } else {
                cluster
                    .peers
                    .get(uid)
                    .and_then(|peer| Some(peer.health().beat?.0.stats.as_ref()?.fetched.clone()))
            };
            if let Some(it) =
                reports.iter().flatten().find(|it| it.layout_id[..] == layout.id().to_bytes())
            {
                inbound.report = FetchReport {
                    fetched: Volume { copies: it.copies, bytes: it.planned_bytes as f64 },
                    received_bytes: it.bytes,
                };
            }
        }
    }
}

/// Returns this node and a bounded number of the nodes that take part in the transitions. The nodes
/// that the transitions are most likely to be waiting for are preferred.
fn select_involved_nodes(
    me: Uid,
    history: &History,
    progress: &[TransitionProgress],
) -> BTreeSet<Uid> {
    let rank = |uid: Uid| {
        let copies = || progress.iter().filter_map(|it| it.by_node.get(&uid));
        let is_leaving = history.head().member(uid).is_none();
        match () {
            () if copies().any(|it| it.copies_left() > 0) => Some(0),
            () if is_leaving && !history.has_acknowledged_head(uid) => Some(1),
            () if is_leaving => None,
            () if copies().next().is_some() => Some(2),
            () if !history.transitions().partitions_in_transition_of(uid).is_empty() => Some(3),
            () => None,
        }
    };
    let mut ranked: Vec<(u8, Uid)> =
        history.members().iter().filter_map(|it| Some((rank(it.uid)?, it.uid))).collect();
    ranked.sort_unstable();
    ranked.into_iter().take(QUERIED_NODES_MAX).map(|(_, uid)| uid).chain([me]).collect()
}

/// Returns the estimated time to transfer `bytes`, in milliseconds, or 0 if it is unknown.
fn estimate_remaining_ms(bytes: u64, per_second: u64) -> u64 {
    bytes.saturating_mul(1000).checked_div(per_second).unwrap_or(0)
}

/// Sets the rate and the ETA from `op.pairs`. Nodes fetch in parallel, so the slowest one determines the ETA.
pub(super) fn fill_rate_and_eta(cluster: &Cluster, progress: &TransitionProgress, op: &mut Op) {
    let mut rates = BTreeMap::<&str, u64>::new();
    for pair in &op.pairs {
        *rates.entry(&pair.to).or_default() += pair.bytes_per_second;
    }
    let receivers = Vec::from_iter(progress.by_node.iter().filter(|(_, it)| it.bytes_left() > 0));
    let is_sampled = cluster.is_sparse && receivers.len() > QUERIED_NODES_MAX;
    let scale = if is_sampled { receivers.len() as f64 / QUERIED_NODES_MAX as f64 } else { 1.0 };
    op.bytes_per_second = (rates.values().sum::<u64>() as f64 * scale) as u64;
    let mut longest_ms = None;
    for (uid, inbound) in receivers {
        match rates.get(cluster.name_of(*uid).as_str()) {
            None if is_sampled && cluster.is_usable(*uid) => {}
            None | Some(0) => return,
            Some(&rate) => {
                // The average still reflects the previous limit after a change.
                let rate = if op.throttle > 0 { rate.min(op.throttle) } else { rate };
                longest_ms =
                    longest_ms.max(Some(estimate_remaining_ms(inbound.bytes_left(), rate)));
            }
        }
    }
    if op.state() == OpState::Running {
        op.eta_ms = longest_ms.map_or(0, |ms| ms + TRANSITION_SECONDS * 1000);
    }
}

/// Returns a stall if a node that has yet to receive some copies is down.
pub(super) fn find_down_receiver(
    node: &Node,
    cluster: &Cluster,
    progress: &TransitionProgress,
) -> Option<Stuck> {
    let mut waiting = progress.by_node.iter().filter(|(_, it)| it.copies_left() > 0);
    let (uid, inbound) = waiting
        .find(|(uid, _)| get_member_state(node, cluster, **uid) == proto::v1::NodeState::Down)?;
    let name = cluster.name_of(*uid);
    Some(Stuck {
        why: format!("{name} is down"),
        node: name,
        step: "sync".into(),
        since_ms: node.liveness.get(*uid).since_ms,
        more: inbound.copies_left() as u32 - 1,
        ..Stuck::default()
    })
}

/// Combines the nodes' stall reports, so that each stalled step is counted once.
pub(super) fn merge_stalls<'a>(
    cluster: &Cluster,
    progress: &TransitionProgress,
    responses: impl Iterator<Item = &'a NodeMoves>,
) -> Vec<Stuck> {
    let mut merged: Vec<Stuck> = Vec::new();
    for stall in responses.flat_map(|it| &it.stuck) {
        match merged
            .iter_mut()
            .find(|it| (&it.node, &it.from, &it.step) == (&stall.node, &stall.from, &stall.step))
        {
            // Several nodes report the same down node, each with its own connection error.
            Some(same) if stall.from.is_empty() => same.more = same.more.max(stall.more),
            Some(same) => same.more += 1 + stall.more,
            None => merged.push(stall.clone()),
        }
    }
    // In a sparse cluster, no single report covers all partitions of a down node.
    for stall in merged.iter_mut().filter(|it| it.from.is_empty() && it.step == "sync") {
        let inbound =
            cluster.layout.member_named(&stall.node).and_then(|it| progress.by_node.get(&it.uid));
        stall.more =
            stall.more.max(inbound.map_or(0, |it| it.copies_left().saturating_sub(1) as u32));
    }
    merged
}

pub(super) fn group_transfers_by_node_pair<'a>(
    cluster: &Cluster,
    layout: LayoutId,
    responses: impl Iterator<Item = &'a NodeMoves>,
) -> Vec<MovePair> {
    let mut pairs: BTreeMap<(String, String), MovePair> = BTreeMap::new();
    let name = |uid: &[u8]| Uid::from_slice(uid).map(|uid| cluster.name_of(uid));
    let is_for_layout = |id: &[u8]| id.is_empty() || id == layout.to_bytes();
    for moves in responses {
        for it in moves.moves.iter().filter(|it| is_for_layout(&it.layout_id)) {
            let (from, to) = (name(&it.from_uid).unwrap_or_default(), moves.node.clone());
            let pair = pairs.entry((from.clone(), to.clone())).or_insert_with(|| MovePair {
                from,
                to,
                ..MovePair::default()
            });
            pair.copies_total += 1;
            pair.copies_done += u64::from(it.done);
            pair.bytes_done += it.bytes_done;
            pair.bytes_total += it.bytes_done + it.bytes_left;
            if !it.why.is_empty() {
                pair.why.clone_from(&it.why);
            }
            if it.begun && !it.done {
                pair.moving.push(Moving {
                    keyspace: it.keyspace.clone(),
                    partition: it.partition,
                    bytes_done: it.bytes_done,
                    progress_ratio: it.progress_ratio,
                    state: it.state.clone(),
                });
            }
        }
        for rate in moves.rates.iter().filter(|it| is_for_layout(&it.layout_id)) {
            let from = name(&rate.from_uid).unwrap_or_default();
            if let Some(pair) = pairs.get_mut(&(from, moves.node.clone())) {
                pair.bytes_per_second = rate.bytes_per_second;
                pair.eta_ms = estimate_remaining_ms(
                    pair.bytes_total - pair.bytes_done,
                    rate.bytes_per_second,
                );
            }
        }
    }
    pairs.into_values().collect()
}

pub(super) fn compute_node_shares(
    cluster: &Cluster,
    layout: &Layout,
    counts: &TransitionProgress,
) -> Vec<MoveNode> {
    let parent = layout.parents().first();
    let before =
        parent.and_then(|id| cluster.history.layouts().iter().find(|layout| layout.id() == *id));
    let share = |layout: &Layout, copies: &[u32], uid: Uid| -> f64 {
        let Some(slot) = layout.slot(uid) else { return 0.0 };
        f64::from(copies[usize::from(slot)]) / layout.total_copies() as f64
    };
    // The previous layout is no longer known if the operation ended long ago.
    let Some(before) = before else { return Vec::new() };
    let (copies_before, copies) = (before.total_copies_by_slot(), layout.total_copies_by_slot());
    let mut nodes: Vec<MoveNode> = Vec::new();
    for member in cluster.history.members() {
        let uid = member.uid;
        let (was, will) = (share(before, &copies_before, uid), share(layout, &copies, uid));
        let (all, arrived) = counts
            .by_node
            .get(&uid)
            .map_or((0, 0), |it| (it.copies(), it.copies() - it.copies_left()));
        let done = if counts.transitions == 0 {
            1.0
        } else {
            counts.closed as f64 / counts.transitions as f64
        };
        let got = if all == 0 { done } else { arrived as f64 / all as f64 };
        nodes.push(MoveNode {
            node: member.name,
            share_before: was,
            share_now: was + (will - was) * got,
            share_after: will,
            waiting: all - arrived,
        });
    }
    nodes.sort_by(|a, b| a.node.cmp(&b.node));
    nodes
}
