//! Progress tracking for operations. An operation is a plan that has been applied. Any node can
//! compute an operation's progress from its own layout history and the transfer status of the
//! members.

use super::replication::build_growth_warnings;
use super::{staleness, transfers};
use crate::rebalance::{ATTENTION_AFTER, Rebalancer, planned_sizes};
use kvd_cluster::membership::exchange;
use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::wire::{layout_to_ref, parse_layout_id};
use kvd_cluster::node::{Cluster, Node, presence};
use kvd_core::id::LayoutId;
use kvd_core::id::Uid;
use kvd_core::placement::history::{History, TransitionProgress};
use kvd_core::placement::layout::{Layout, ProvisionalChange};
use kvd_net::errors::{self, Failure};
use kvd_runtime::task::boxed;
use kvd_runtime::{blocking, clock};
use prost::Message;
use proto::op::STEP_DECIDE;
use proto::prose::format_names;
use proto::v1::{
    LayoutRef, Level, NodeMoves, Note, Op, OpState, OpSummary, OpsAction, OpsReply, OpsRequest,
    Stuck,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// How long an operation must have been idle before a pending handoff is reported, in milliseconds.
const HANDOFF_REPORTED_AFTER_MS: u64 = 10_000;

/// Returns the operation metadata stored in a layout, or `None` if the layout was not created by an
/// operation.
fn note_from_layout(layout: &Layout) -> Option<Note> {
    (!layout.note().is_empty()).then(|| decode_operation_note(layout.note()))
}

/// A step at which a provisional change can stall.
pub(super) const STEP_CONFIRM: &str = "confirm";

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
    staleness::decode_request(change).note.unwrap_or_default()
}

/// Returns the stall that a provisional change reports.
fn provisional_stall(cluster: &Cluster, node: &Node, change: &ProvisionalChange) -> Stuck {
    let id = format_operation_id(change.id);
    let (step, why) = if !cluster.is_majority_reachable() {
        (STEP_DECIDE, "waiting for a majority of the nodes".into())
    } else if staleness::destroys_data(change) {
        (
            STEP_CONFIRM,
            format!(
                "this change needs confirmation, because it also deletes the data written since it was requested. To confirm it, repeat the command with --force=data-loss --op-id {id}. To discard it, run kvctl ops cancel {id}"
            ),
        )
    } else {
        (STEP_DECIDE, "the provisional changes are being committed in order".into())
    };
    let since_ms = provisional_note(change).at_ms;
    Stuck { node: node.name(), step: step.into(), why, since_ms, ..Stuck::default() }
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

/// Returns the metadata of the operations that the history remembers.
pub(crate) fn collect_operation_notes(history: &History) -> Vec<(LayoutId, Note)> {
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
#[boxed]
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
    let cluster = node.cluster()?;
    let mut pending = cluster.history.undecided().changes.iter();
    let provisional = pending.find(|change| !request.op.is_empty() && is_named(change));
    if let Some(change) = provisional.filter(|_| !request.passive) {
        staleness::record_poll(node, change.id);
    }
    if is_command && provisional.is_some() {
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
        node.events.add(EventCode::Operation, Level::Ok, text);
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
    let layouts =
        history.layouts().iter().zip(history.transitions().compute_progress(planned_sizes));
    let mut this = layouts.filter(|(layout, _)| layout.id() == id);
    this.any(|(_, progress)| !is_transition_complete(history, id, &progress))
}

/// Returns whether the transition to the layout `id` is complete. If `id` is the newest layout,
/// it must have settled. A truncation is complete once the old generation is fenced.
fn is_transition_complete(history: &History, id: LayoutId, progress: &TransitionProgress) -> bool {
    let is_acknowledged =
        || history.fencing().is_truncation_complete(id).unwrap_or(id != history.head().id());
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
                    .settlement()
                    .is_blocked_only_by_earlier_layouts(&presence::list_down_members(node, cluster))
            }))
}

async fn list_operations(moves: &Arc<Rebalancer>, name: &str) -> Result<OpsReply, Failure> {
    let node = &moves.node;
    let cluster = node.cluster()?;
    let history = Arc::clone(&cluster.history);
    let mut all = blocking::spawn(move || history.transitions().compute_progress(planned_sizes))
        .await
        .map_err(|_| errors::internal_error("failed to compute the progress of operations"))?;
    let transfer_statuses = match cluster.history.is_settled() {
        true => Vec::new(),
        false => transfers::collect_transfer_status(moves, &cluster, &all).await,
    };
    transfers::add_reports(node, &cluster, &mut all);
    let mut ops: Vec<Op> = Vec::new();
    let cancelled = collect_cancellation_times(&cluster.history);
    for (layout, counts) in cluster.history.layouts().iter().zip(&all) {
        let Some(note) = note_from_layout(layout) else { continue };
        let mut op = op_from_note(moves, layout.id(), layout.depth(), &note, &cancelled);
        fill_progress(node, &cluster, layout, counts, &transfer_statuses, &mut op);
        ops.push(op);
    }
    for (id, settled) in cluster.history.settled() {
        for past in settled.past.iter().filter(|past| !past.note.is_empty()) {
            let note = decode_operation_note(&past.note);
            let mut op = op_from_note(moves, past.id, past.depth, &note, &cancelled);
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
        let mut op = op_from_note(moves, change.id, change.epoch, &note, &cancelled);
        (op.provisional, op.layout) = (true, Some(layout_to_ref(&cluster.layout)));
        if op.state() != OpState::Cancelled && change.cancels.is_none() {
            op.set_state(OpState::Running);
            (op.progress_ratio, op.stuck) =
                (Some(0.0), vec![provisional_stall(&cluster, node, change)]);
        }
        ops.insert(0, op);
    }
    ops.dedup_by(|a, b| a.id == b.id);
    for (layout_id, note) in collect_operation_notes(&cluster.history) {
        // The warnings describe the current layout, so they disappear once N has been raised.
        if (1..cluster.layout.members().len()).contains(&(note.grows_from as usize)) {
            let id = operation_id(layout_id, &note);
            for op in ops.iter_mut().filter(|op| op.id == id && op.state() != OpState::Cancelled) {
                op.warnings = build_growth_warnings(&cluster.layout, note.grows_from as usize);
            }
        }
        if let Some(op) = ops.iter_mut().find(|op| op.id == note.cancels) {
            (op.copies_done, op.bytes_done) = (note.cancelled_copies, note.cancelled_bytes);
        }
        for failed in note.failed_joins {
            if let Some(op) = ops.iter_mut().find(|op| op.id == failed.op) {
                op.failure = failed.reason;
                if op.state() == OpState::Done {
                    (op.copies_done, op.bytes_done) = (0, 0);
                }
            }
        }
    }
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
    let mut times = BTreeMap::new();
    for (_, note) in collect_operation_notes(history) {
        let reverted = note.failed_joins.into_iter().filter(|it| it.is_reverted).map(|it| it.op);
        times.extend(
            reverted.chain([note.cancels]).filter(|op| !op.is_empty()).map(|op| (op, note.at_ms)),
        );
    }
    times
}

fn op_from_note(
    moves: &Rebalancer,
    id: LayoutId,
    depth: u64,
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
        copies_total: note.copies,
        copies_done: if state == OpState::Done { note.copies } else { 0 },
        bytes_total: note.bytes,
        bytes_done: if state == OpState::Done { note.bytes } else { 0 },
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

/// Describes the members that delay settlement because they may still store data that the fallback
/// limit forbids. Members that already appear in `reported` are omitted.
fn find_pending_handoff(cluster: &Cluster, reported: &[Stuck], since_ms: u64) -> Option<Stuck> {
    let reported = BTreeSet::from_iter(reported.iter().map(|it| it.node.as_str()));
    let members = cluster.layout.members().iter();
    let pending = members.filter(|it| {
        !cluster.history.holders().has_handed_off(it.uid)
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
    (op.copies_total, op.copies_done) = (counts.copies, counts.copies_done);
    op.progress_ratio = Some(counts.ratio());
    let responses = || transfer_statuses.iter().filter_map(|(_, moves)| moves.as_ref().ok());
    op.unheard = transfer_statuses
        .iter()
        .filter(|(_, moves)| moves.is_err())
        .map(|(name, _)| name.clone())
        .collect();
    op.stuck = transfers::merge_stalls(cluster, counts, responses());
    let moved_at = responses().map(|it| it.moved_at_ms).max().unwrap_or(0).max(op.at_ms);
    let idle_ms = clock::now_ms().saturating_sub(moved_at);
    if counts.is_complete() && idle_ms >= HANDOFF_REPORTED_AFTER_MS {
        let handoff = find_pending_handoff(cluster, &op.stuck, moved_at);
        op.stuck.extend(handoff);
    }
    let attention_after_ms = ATTENTION_AFTER.as_millis() as u64;
    op.needs_attention = !op.stuck.is_empty() && idle_ms > attention_after_ms;
    op.nodes = transfers::compute_node_shares(cluster, layout, counts);
    op.bytes_done = counts.by_node.values().map(|it| it.bytes_done()).sum();
    op.bytes_total = op.bytes_done + counts.by_node.values().map(|it| it.bytes_left()).sum::<u64>();
    if counts.copies > 0 {
        // Without a cluster-wide limit, each receiving node uses its own configuration.
        let limits = responses().filter(|it| !it.moves.is_empty()).filter_map(|it| it.rate_limit);
        op.throttle = limits.max_by_key(|limit| (*limit == 0, *limit)).unwrap_or(op.throttle);
        op.pairs = transfers::group_transfers_by_node_pair(cluster, layout.id(), responses());
        transfers::fill_rate_and_eta(cluster, counts, op);
    }
}

/// Returns the number of replicas that each node has yet to receive. A node that is not listed has none.
pub(crate) fn count_pending_replicas(node: &Node, cluster: &Cluster) -> BTreeMap<Uid, u64> {
    let mut pending = BTreeMap::new();
    if cluster.history.is_settled() {
        return pending;
    }
    let mut progress = cluster.history.transitions().compute_progress(planned_sizes);
    transfers::add_reports(node, cluster, &mut progress);
    for (uid, inbound) in progress.iter().flat_map(|layout| &layout.by_node) {
        *pending.entry(*uid).or_default() += inbound.copies_left();
    }
    pending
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
    let mut progress = history.transitions().compute_progress(planned_sizes);
    transfers::add_reports(node, cluster, &mut progress);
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
            stuck: transfers::find_down_receiver(node, cluster, &counts),
        });
    }
    // All operations wait on the same stall, so it is reported only once.
    let stalled = newest_moving.unwrap_or(all.len().saturating_sub(1));
    all.get_mut(stalled).into_iter().for_each(|op| op.stuck = stuck.cloned().or(op.stuck.take()));
    for change in history.undecided().changes.iter().filter(|it| it.cancels.is_none()) {
        let (id, note) = (format_operation_id(change.id), provisional_note(change));
        all.extend((!cancelled.contains_key(&id)).then(|| OpSummary {
            id,
            line: format!("{} (provisional)", note.lines.first().map_or("", String::as_str)),
            at_ms: note.at_ms,
            more_lines: note.lines.len().saturating_sub(1) as u32,
            progress_ratio: Some(0.0),
            stuck: Some(provisional_stall(cluster, node, change)),
            ..OpSummary::default()
        }));
    }
    all
}
