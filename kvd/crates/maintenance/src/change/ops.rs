//! Progress tracking for operations. An operation is a plan that has been applied. Any node can
//! compute an operation's progress from its own layout history and the transfer status of the
//! members.

use crate::rebalance::{ATTENTION_AFTER, Rebalancer};
use kvd_cluster::membership::exchange;
use kvd_cluster::node::wire::{layout_to_ref, parse_layout_id};
use kvd_cluster::node::{Cluster, Node, presence, survey};
use kvd_core::health::summary::format_names;
use kvd_core::id::{LayoutId, Uid};
use kvd_core::placement::history::{History, TransitionProgress};
use kvd_core::placement::layout::{Layout, ProvisionalChange};
use kvd_net::errors::{self, Failure};
use kvd_runtime::{blocking, clock};
use prost::Message;
use proto::v1::{
    Fetched, LayoutRef, Level, MoveNode, MovePair, MovesCall, Moving, NodeMoves, Note, Op, OpState,
    OpSummary, OpsAction, OpsReply, OpsRequest, ProvisionalRequest, Stuck, answer, call,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of nodes that are queried for their transfer status in a sparse cluster.
const QUERIED_NODES_MAX: usize = 128;

/// How long an operation must have been idle before a pending handoff is reported, in milliseconds.
const HANDOFF_REPORTED_AFTER_MS: u64 = 10_000;

/// Returns the operation metadata stored in a layout, or `None` if the layout was not created by an
/// operation.
fn note_from_layout(layout: &Layout) -> Option<Note> {
    (!layout.note().is_empty()).then(|| decode_operation_note(layout.note()))
}

/// Decodes the operation metadata stored in a layout.
pub fn decode_operation_note(bytes: &[u8]) -> Note {
    Note::decode(bytes).unwrap_or_default() // metadata from a newer release may not decode
}

/// Formats the ID of the operation that created the layout `id`.
pub fn format_operation_id(id: LayoutId) -> String {
    format!("op-{}", proto::format::hex(&id.to_bytes()[..4]))
}

/// Returns the ID of the operation that created the layout `id`. A provisional change keeps the ID
/// that it had before it was decided.
pub(super) fn operation_id(id: LayoutId, note: &Note) -> String {
    format_operation_id(parse_layout_id(&note.provisional_id).unwrap_or(id))
}

fn provisional_note(change: &ProvisionalChange) -> Note {
    ProvisionalRequest::decode(&change.request[..]).ok().and_then(|it| it.note).unwrap_or_default()
}

/// Returns the stall that a provisional change reports.
fn provisional_stall(node: &Node, note: &Note) -> Stuck {
    let why = match node.cluster().is_ok_and(|it| it.is_majority_reachable()) {
        true => "the provisional changes are being committed in order".into(),
        false => "waiting for a majority of the nodes".into(),
    };
    Stuck {
        node: node.name(),
        step: "decide".into(),
        why,
        since_ms: note.at_ms,
        ..Stuck::default()
    }
}

/// Looks up an operation's layout ID and metadata by its generated ID or its client-supplied ID.
pub fn find_operation_note(node: &Node, name: &str) -> Result<Option<(LayoutId, Note)>, Failure> {
    let cluster = node.cluster()?;
    let mut all = collect_operation_notes(&cluster.history);
    let is_match =
        |(id, note): &(LayoutId, Note)| operation_id(*id, note) == name || note.op_id == name;
    let found = all.iter().position(is_match);
    Ok(found.map(|at| all.swap_remove(at)))
}

fn collect_operation_notes(history: &History) -> Vec<(LayoutId, Note)> {
    let open = history.layouts().iter();
    let open = open.filter_map(|layout| Some((layout.id(), note_from_layout(layout)?)));
    let past = history.settled().values().flat_map(|settled| &settled.past);
    let past = past.filter(|past| !past.note.is_empty());
    let past = past.map(|past| (past.id, decode_operation_note(&past.note)));
    let provisional = history.undecided().changes.iter().map(|it| (it.id, provisional_note(it)));
    open.chain(past).chain(provisional).collect()
}

/// Returns the operation whose generated or client-supplied ID is `name`, if it exists.
pub async fn find_operation(moves: &Arc<Rebalancer>, name: &str) -> Result<Option<Op>, Failure> {
    let reply = list_operations(moves, name).await?;
    Ok(reply.ops.into_iter().next())
}

/// Handles an `Ops` request. If the request asks to pause, resume or throttle rebalancing, that
/// command is applied first. Returns the matching operations.
pub async fn handle_ops_request(
    moves: &Arc<Rebalancer>,
    request: OpsRequest,
) -> Result<OpsReply, Failure> {
    let node = &moves.node;
    if !request.op.is_empty() && find_operation_note(node, &request.op)?.is_none() {
        let history = &node.cluster()?.history;
        let mut past = history.settled().values().flat_map(|settled| &settled.past);
        let has_ended = past.any(|past| format_operation_id(past.id) == request.op);
        return Err(match has_ended {
            true => errors::operation_pruned(&request.op),
            false => errors::operation_not_found(&request.op),
        });
    }
    let (paused, rate) = match request.action() {
        OpsAction::Unspecified | OpsAction::List => (None, None),
        OpsAction::Pause => (Some(true), None),
        OpsAction::Resume => (Some(false), None),
        OpsAction::Throttle => (None, Some(request.bytes_per_second.unwrap_or(0))),
    };
    let is_command = paused.is_some() || rate.is_some();
    let is_named = |it: &ProvisionalChange| {
        format_operation_id(it.id) == request.op || provisional_note(it).op_id == request.op
    };
    if is_command
        && !request.op.is_empty()
        && node.cluster()?.history.undecided().changes.iter().any(is_named)
    {
        let reason = format!(
            "{} is provisional, and moves no data until a majority has decided it",
            request.op
        );
        return Err(errors::plan_rejected(
            reason,
            "retry when the operation has been decided, or cancel it",
        ));
    }
    // Ignore a command that names a finished operation, because it would affect only other or
    // future operations. A command that names no operation is intended to apply to all of them.
    let apply_command = |history: &History| {
        let moves = request.op.is_empty() || is_in_progress(history, &request.op);
        Ok(moves.then(|| history.with_control(paused, rate)))
    };
    if is_command && exchange::update_history(node, apply_command).await? {
        exchange::push_to_peers(node).await;
        let text = match (paused, rate) {
            (Some(true), _) => "rebalancing paused".to_owned(),
            (Some(false), _) => "rebalancing resumed".to_owned(),
            (_, Some(0)) => "rebalancing rate limit removed".to_owned(),
            (_, rate) => format!("rebalancing throttled to {} bytes per second", rate.unwrap_or(0)),
        };
        node.events.add(Level::Ok, text);
    }
    list_operations(moves, &request.op).await
}

/// Returns whether the named operation, or the operation that cancels it, is still in progress.
fn is_in_progress(history: &History, name: &str) -> bool {
    let notes = collect_operation_notes(history);
    let is_match =
        |(id, note): &&(LayoutId, Note)| operation_id(*id, note) == name || note.op_id == name;
    let Some((id, own)) = notes.iter().find(is_match) else { return false };
    let cancelled_by = notes.iter().find(|(_, note)| note.cancels == operation_id(*id, own));
    match cancelled_by {
        Some((by, _)) => is_transition_in_progress(history, *by),
        None => is_transition_in_progress(history, *id),
    }
}

/// Returns whether the transition to the layout `id` is still in progress.
fn is_transition_in_progress(history: &History, id: LayoutId) -> bool {
    let layouts = history.layouts().iter().zip(history.compute_progress(|_, _| 0.0));
    let mut this = layouts.filter(|(layout, _)| layout.id() == id);
    this.any(|(_, progress)| !is_transition_complete(history, id, &progress))
}

/// Returns whether the transition to the layout `id` is complete. If `id` is the newest layout,
/// it must have settled. A truncation is complete once the old generation is fenced.
fn is_transition_complete(history: &History, id: LayoutId, progress: &TransitionProgress) -> bool {
    let is_acknowledged =
        || history.is_truncation_complete(id).unwrap_or(id != history.head().id());
    history.settled().contains_key(&id) || (progress.is_complete() && is_acknowledged())
}

/// Returns whether the operation that created the layout `id` is complete. The newest one need not
/// settle if only an earlier operation prevents that.
fn is_operation_complete(
    node: &Node,
    cluster: &Cluster,
    id: LayoutId,
    progress: &TransitionProgress,
) -> bool {
    is_transition_complete(&cluster.history, id, progress)
        || (id == cluster.layout.id()
            && progress.is_complete()
            && node.offload(|| {
                cluster
                    .decided
                    .is_blocked_only_by_earlier_layouts(&presence::list_down_members(node, cluster))
            }))
}

/// The number of partition replicas that each node last reported as fetched, keyed by layout and
/// node.
type FetchedCopies = BTreeMap<(LayoutId, Uid), f64>;

fn collect_fetched_copies(node: &Node, cluster: &Cluster) -> FetchedCopies {
    let own = [(node.uid, node.status().fetched)];
    let others = cluster.neighbors.iter().filter_map(|uid| {
        // Use the last heartbeat regardless of its age, because fetched copies stay fetched.
        let beat = cluster.peers.get(uid)?.health().beat?;
        Some((*uid, beat.0.stats.as_ref()?.fetched.clone()))
    });
    let reports = own.into_iter().chain(others).flat_map(|(uid, fetched)| {
        let one = move |it: Fetched| Some(((parse_layout_id(&it.layout_id)?, uid), it.copies));
        fetched.into_iter().filter_map(one)
    });
    reports.collect()
}

fn compute_transition_progress(
    history: &History,
    fetched: &FetchedCopies,
) -> Vec<TransitionProgress> {
    history.compute_progress(|layout, uid| fetched.get(&(layout, uid)).copied().unwrap_or(0.0))
}

async fn list_operations(moves: &Arc<Rebalancer>, name: &str) -> Result<OpsReply, Failure> {
    let node = &moves.node;
    let cluster = node.cluster()?;
    let history = Arc::clone(&cluster.history);
    let fetched = collect_fetched_copies(node, &cluster);
    let all = blocking::spawn(move || compute_transition_progress(&history, &fetched));
    let all = all
        .await
        .map_err(|_| errors::internal_error("failed to compute the progress of operations"))?;
    let transfer_statuses = match cluster.history.is_settled() {
        true => Vec::new(),
        false => collect_transfer_status(moves, &cluster, &all).await,
    };
    let mut ops: Vec<Op> = Vec::new();
    let cancelled = collect_cancellation_times(&cluster.history);
    for (layout, counts) in cluster.history.layouts().iter().zip(&all) {
        let Some(note) = note_from_layout(layout) else { continue };
        let mut op = op_from_note(moves, (layout.id(), layout.depth()), &note, &cancelled);
        fill_progress(node, &cluster, layout, counts, &transfer_statuses, &mut op);
        ops.push(op);
    }
    for (id, settled) in cluster.history.settled() {
        for past in settled.past.iter().filter(|past| !past.note.is_empty()) {
            let note = decode_operation_note(&past.note);
            let mut op = op_from_note(moves, (past.id, past.depth), &note, &cancelled);
            if op.ended_at_ms == 0 {
                op.ended_at_ms = past.ended_at_ms;
            }
            ops.push(op);
        }
        // The operation that created the settled layout is also complete.
        for op in ops
            .iter_mut()
            .filter(|op| op.layout.as_ref().is_some_and(|it| it.id[..] == id.to_bytes()))
        {
            if op.state() != OpState::Cancelled {
                op.ended_at_ms = settled.at_ms.max(op.at_ms);
                op.set_state(OpState::Done);
                op.progress_ratio = Some(1.0);
            }
            (op.eta_ms, op.needs_attention) = (0, false);
        }
    }
    ops.sort_by_key(|op| {
        (std::cmp::Reverse(op.layout.as_ref().map(|it| it.depth)), std::cmp::Reverse(op.at_ms))
    });
    for change in &cluster.history.undecided().changes {
        let note = provisional_note(change);
        let mut op = op_from_note(moves, (change.id, change.epoch), &note, &cancelled);
        (op.provisional, op.layout) = (true, Some(layout_to_ref(&cluster.layout)));
        if op.state() != OpState::Cancelled && change.cancels.is_none() {
            op.set_state(OpState::Running);
            (op.progress_ratio, op.stuck) = (Some(0.0), vec![provisional_stall(node, &note)]);
        }
        ops.insert(0, op);
    }
    ops.dedup_by(|a, b| a.id == b.id);
    if !name.is_empty() {
        ops.retain(|op| op.id == name || op.op_id == name);
    }
    Ok(OpsReply {
        ops,
        viewpoint: node.name(),
        observed_at_ms: clock::now_ms(),
        layout: Some(layout_to_ref(&cluster.layout)),
    })
}

/// Returns a map from the ID of each cancelled operation to its cancellation time.
fn collect_cancellation_times(history: &History) -> BTreeMap<String, u64> {
    let notes =
        collect_operation_notes(history).into_iter().filter(|(_, note)| !note.cancels.is_empty());
    notes.map(|(_, note)| (note.cancels, note.at_ms)).collect()
}

fn op_from_note(
    moves: &Rebalancer,
    (id, depth): (LayoutId, u64),
    note: &Note,
    cancelled: &BTreeMap<String, u64>,
) -> Op {
    let cancelled_at_ms = cancelled.get(&operation_id(id, note));
    let (state, progress) = match cancelled_at_ms.is_some() || !note.cancel_reason.is_empty() {
        true => (OpState::Cancelled, None),
        false => (OpState::Done, Some(1.0)),
    };
    Op {
        id: operation_id(id, note),
        cancel_reason: note.cancel_reason.clone(),
        ended_at_ms: cancelled_at_ms.copied().unwrap_or(0),
        progress_ratio: progress,
        op_id: note.op_id.clone(),
        by: note.by.clone(),
        at_ms: note.at_ms,
        lines: note.lines.clone(),
        state: state.into(),
        layout: Some(LayoutRef { id: id.to_bytes().to_vec().into(), depth }),
        throttle: moves.rate_limit(),
        ..Op::default()
    }
}

async fn collect_transfer_status(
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
    if !cluster.is_sparse {
        return survey::call_all_members(node, cluster, body, local, extract).await;
    }
    let selected = select_involved_nodes(node.uid, &cluster.history, progress);
    survey::call_selected(node, cluster, &selected, body, local, extract).await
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
            () if copies().any(|(all, done)| done < all) => Some(0),
            () if is_leaving && !history.has_acknowledged_head(uid) => Some(1),
            () if is_leaving => None,
            () if copies().next().is_some() => Some(2),
            () if !history.partitions_in_transition_of(uid).is_empty() => Some(3),
            () => None,
        }
    };
    let mut ranked: Vec<(u8, Uid)> =
        history.members().iter().filter_map(|it| Some((rank(it.uid)?, it.uid))).collect();
    ranked.sort_unstable();
    ranked.into_iter().take(QUERIED_NODES_MAX).map(|(_, uid)| uid).chain([me]).collect()
}

/// Describes the members that delay settlement because they may still store data that the fallback
/// limit forbids. Members that already appear in `reported` are omitted.
fn find_pending_handoff(cluster: &Cluster, reported: &[Stuck], since_ms: u64) -> Option<Stuck> {
    let reported = BTreeSet::from_iter(reported.iter().map(|it| it.node.as_str()));
    let members = cluster.layout.members().iter();
    let pending = members.filter(|it| {
        !cluster.history.has_handed_off(it.uid)
            && (cluster.is_usable(it.uid) || !cluster.history.is_ordered())
            && !reported.contains(it.name.as_str())
    });
    let mut names = Vec::from_iter(pending.map(|it| it.name.clone()));
    names.sort_unstable();
    let subject = format_names(&names, " has", " have")?;
    let why =
        format!("{subject} not yet handed off the copies and hints outside the fallback limit");
    let (node, step) = (names.swap_remove(0), "hand over".into());
    Some(Stuck { node, step, why, since_ms, ..Stuck::default() })
}

/// Fills in the state and progress fields of `op` from the layout's transition counts and the
/// members' transfer status.
fn fill_progress(
    node: &Node,
    cluster: &Cluster,
    layout: &Layout,
    counts: &TransitionProgress,
    transfer_statuses: &[(String, Result<NodeMoves, String>)],
    op: &mut Op,
) {
    (op.copies_total, op.copies_done) = (counts.copies, counts.copies_done);
    op.transitions_total = counts.transitions;
    (op.transitions_flipped, op.transitions_closed) = (counts.flipped, counts.closed);
    if op.state() == OpState::Cancelled {
        return;
    }
    let is_done = is_operation_complete(node, cluster, layout.id(), counts);
    let state = match cluster.history.control().paused {
        _ if is_done => OpState::Done,
        true => OpState::Paused,
        false => OpState::Running,
    };
    op.set_state(state);
    if is_done {
        return;
    }
    op.progress_ratio = Some(counts.ratio());
    let responses = || transfer_statuses.iter().filter_map(|(_, moves)| moves.as_ref().ok());
    op.unheard = transfer_statuses
        .iter()
        .filter(|(_, moves)| moves.is_err())
        .map(|(name, _)| name.clone())
        .collect();
    op.stuck = responses().flat_map(|moves| moves.stuck.clone()).collect();
    dedup_stalls(&mut op.stuck);
    let moved_at = responses().map(|it| it.moved_at_ms).max().unwrap_or(0).max(op.at_ms);
    let idle_ms = clock::now_ms().saturating_sub(moved_at);
    if counts.is_complete() && idle_ms >= HANDOFF_REPORTED_AFTER_MS {
        let handoff = find_pending_handoff(cluster, &op.stuck, moved_at);
        op.stuck.extend(handoff);
    }
    let attention_after_ms = ATTENTION_AFTER.as_millis() as u64;
    op.needs_attention = !op.stuck.is_empty() && idle_ms > attention_after_ms;
    op.nodes = compute_node_shares(cluster, layout, counts);
    if counts.transitions == 0 {
        return; // any transfers belong to other operations
    }
    op.bytes_per_second = responses().map(|moves| moves.bytes_per_second).sum();
    op.bytes_done = responses().flat_map(|it| &it.moves).map(|it| it.bytes_done).sum();
    let begun = responses().flat_map(|it| &it.moves).filter(|it| it.progress_ratio > 0.0);
    let (whole, copies) = begun.fold((0.0, 0.0), |(bytes, copies), it| {
        (bytes + it.bytes_done as f64, copies + it.progress_ratio)
    });
    let bytes_per_copy = if copies > 0.0 { whole / copies } else { 0.0 };
    if cluster.is_sparse && counts.by_node.len() > QUERIED_NODES_MAX {
        // Only some of the receiving nodes were queried, so extrapolate to the others.
        let receiving = counts.by_node.values().filter(|(all, done)| done < all).count();
        let scale = (receiving as f64 / QUERIED_NODES_MAX as f64).max(1.0);
        op.bytes_per_second = (op.bytes_per_second as f64 * scale) as u64;
        op.bytes_done = op.bytes_done.max((bytes_per_copy * counts.copies_done as f64) as u64);
    }
    let total = |copies: u64, copies_done: u64, bytes_done: u64| match copies_done < copies {
        true => bytes_done.max((bytes_per_copy * copies as f64) as u64),
        false => bytes_done,
    };
    op.bytes_total = total(counts.copies, counts.copies_done, op.bytes_done);
    op.eta_ms = estimate_remaining_ms(op.bytes_total - op.bytes_done, op.bytes_per_second);
    op.pairs = group_transfers_by_node_pair(cluster, responses());
    for pair in &mut op.pairs {
        pair.bytes_total = total(pair.copies_total, pair.copies_done, pair.bytes_done);
        pair.eta_ms =
            estimate_remaining_ms(pair.bytes_total - pair.bytes_done, pair.bytes_per_second);
    }
}

/// Returns the estimated time to transfer `bytes`, in milliseconds, or 0 if it is unknown.
fn estimate_remaining_ms(bytes: u64, per_second: u64) -> u64 {
    bytes.saturating_mul(1000).checked_div(per_second).unwrap_or(0)
}

/// Removes duplicate stall reports. Duplicates occur when several nodes are waiting for the same
/// down node.
fn dedup_stalls(stuck: &mut Vec<Stuck>) {
    let mut seen = BTreeSet::new();
    stuck.retain(|it| {
        seen.insert((it.node.clone(), it.from.clone(), it.step.clone(), it.why.clone()))
    });
}

fn group_transfers_by_node_pair<'a>(
    cluster: &Cluster,
    responses: impl Iterator<Item = &'a NodeMoves>,
) -> Vec<MovePair> {
    let mut pairs: BTreeMap<(String, String), MovePair> = BTreeMap::new();
    let name = |uid: &[u8]| Uid::from_slice(uid).map(|uid| cluster.name_of(uid));
    for moves in responses {
        for it in &moves.moves {
            let (from, to) = (name(&it.from_uid).unwrap_or_default(), moves.node.clone());
            let pair = pairs.entry((from.clone(), to.clone())).or_insert_with(|| MovePair {
                from,
                to,
                ..MovePair::default()
            });
            pair.copies_total += 1;
            pair.copies_done += u64::from(it.done);
            pair.bytes_done += it.bytes_done;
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
        for rate in &moves.rates {
            let from = name(&rate.from_uid).unwrap_or_default();
            if let Some(pair) = pairs.get_mut(&(from, moves.node.clone())) {
                pair.bytes_per_second = rate.bytes_per_second;
            }
        }
    }
    pairs.into_values().collect()
}

fn compute_node_shares(
    cluster: &Cluster,
    layout: &Layout,
    counts: &TransitionProgress,
) -> Vec<MoveNode> {
    let parent = layout.parents().first();
    let before =
        parent.and_then(|id| cluster.history.layouts().iter().find(|layout| layout.id() == *id));
    let share = |layout: &Layout, copies: &[u32], uid: Uid| -> f64 {
        let Some(slot) = layout.slot(uid) else { return 0.0 };
        let copies = copies[usize::from(slot)];
        let total: usize =
            layout.tables().values().map(|it| it.partitions() * usize::from(it.n())).sum();
        f64::from(copies) / total as f64
    };
    // The previous layout is no longer known if the operation ended long ago.
    let Some(before) = before else { return Vec::new() };
    let (copies_before, copies) = (before.total_copies_by_slot(), layout.total_copies_by_slot());
    let mut nodes: Vec<MoveNode> = Vec::new();
    for member in cluster.history.members() {
        let uid = member.uid;
        let (was, will) = (share(before, &copies_before, uid), share(layout, &copies, uid));
        let (all, arrived) = counts.by_node.get(&uid).copied().unwrap_or((0, 0));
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

/// Summarizes the in-progress operations for the cluster view. A cancelled operation is replaced in
/// the list by the operation that reverts it. `stuck` is the long-running rebalancing stall
/// reported by a node, if there is one.
pub fn summarize_operations(
    node: &Node,
    cluster: &Cluster,
    stuck: Option<&Stuck>,
) -> Vec<OpSummary> {
    let history = &cluster.history;
    if history.is_settled() && history.undecided().changes.is_empty() {
        return Vec::new();
    }
    let (paused, cancelled) = (history.control().paused, collect_cancellation_times(history));
    let (mut all, mut newest_moving) = (Vec::new(), None);
    let progress = compute_transition_progress(history, &collect_fetched_copies(node, cluster));
    for (layout, counts) in history.layouts().iter().zip(progress) {
        let Some(note) = note_from_layout(layout) else { continue };
        let id = operation_id(layout.id(), &note);
        if cancelled.contains_key(&id)
            || !note.cancel_reason.is_empty()
            || is_operation_complete(node, cluster, layout.id(), &counts)
        {
            continue;
        }
        if counts.transitions > 0 {
            newest_moving = Some(all.len());
        }
        all.push(OpSummary {
            id,
            line: note.lines.first().cloned().unwrap_or_default(),
            at_ms: note.at_ms,
            copies_total: counts.copies,
            copies_done: counts.copies_done,
            paused,
            more_lines: note.lines.len().saturating_sub(1) as u32,
            progress_ratio: Some(counts.ratio()),
            stuck: None,
        });
    }
    // All operations wait on the same stall, so it is reported only once.
    let stalled = newest_moving.unwrap_or(all.len().saturating_sub(1));
    all.get_mut(stalled).into_iter().for_each(|op| op.stuck = stuck.cloned());
    for change in history.undecided().changes.iter().filter(|it| it.cancels.is_none()) {
        let (id, note) = (format_operation_id(change.id), provisional_note(change));
        all.extend((!cancelled.contains_key(&id)).then(|| OpSummary {
            id,
            line: format!("{} (provisional)", note.lines.first().map_or("", String::as_str)),
            at_ms: note.at_ms,
            more_lines: note.lines.len().saturating_sub(1) as u32,
            progress_ratio: Some(0.0),
            stuck: Some(provisional_stall(node, &note)),
            ..OpSummary::default()
        }));
    }
    all
}
