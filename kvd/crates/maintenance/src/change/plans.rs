//! Creates and applies cluster change plans. A plan previews the effects of a change, and can be
//! applied only while it is still current.
//!
//! Plans are stored by the client. Each plan contains the ID of its base layout and a digest of the
//! resulting layout, so it is applied exactly as shown or not at all.

use super::draft::Draft;
use super::effects::FORCE_DATA_LOSS;
use super::keyspaces::{describe_creation, resolve_definition};
use super::resolved::change_to_wire;
use super::{Planner, intent, ops, provisional, staleness};
use kvd_cluster::membership::commit::{self, CommitError, CommitOptions};
use kvd_cluster::node::Node;
use kvd_cluster::node::events::EventCode;
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{Change, Keyspace, Layout, LayoutError};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use prost::Message;
use proto::v1::{self, ApplyPlanRequest, Level, MakePlanRequest, Note, Op, Plan, change};
use sha2::{Digest, Sha256};
use std::sync::Arc;

const FORCE_MINORITY: &str = "minority";

/// Creates a plan that describes the effects of the requested changes.
#[boxed]
pub async fn create_plan(planner: &Planner, request: MakePlanRequest) -> Result<Plan, Failure> {
    Ok(create_draft(planner, request.changes, request.bytes_per_second).await?.plan)
}

async fn create_draft(
    planner: &Planner,
    changes: Vec<v1::Change>,
    bytes_per_second: Option<u64>,
) -> Result<Draft, Failure> {
    let mut cluster = planner.node.cluster()?;
    let mut intent = intent::resolve_changes(planner, &cluster, &changes, Vec::new()).await?;
    // Removing such a peer would turn this node into a second cluster with the same ID.
    let removed_by = planner.node.layouts.removed_by();
    if let Some(peer) = intent.dead.iter().find(|uid| removed_by.contains(uid)) {
        let name = cluster.name_of(*peer);
        return Err(errors::plan_rejected(
            format!("{name} is not dead; it reports that this node was removed from the cluster"),
            &format!(
                "stop this node and connect to {name} instead; if {name} has been lost since its report, restart this node and retry"
            ),
        ));
    }
    // A recovery goes ahead of the provisional changes, which cannot be decided without it. Any
    // change goes ahead of those that may be waiting for a confirmation.
    let goes_ahead = !intent.dead.is_empty()
        || (intent.cancels.is_empty()
            && cluster.is_majority_reachable()
            && provisional::check_none_pending(&cluster).is_ok());
    if goes_ahead && !cluster.history.undecided().changes.is_empty() {
        cluster = Arc::new(cluster.without_provisional());
        intent = intent::resolve_changes(planner, &cluster, &changes, Vec::new()).await?;
    }
    intent.bytes_per_second = bytes_per_second;
    Draft::new(planner, cluster, intent, changes).await
}

/// Applies a plan. The call is idempotent: requests with the same operation ID take effect only
/// once, even if they are concurrent.
#[boxed]
pub async fn apply_plan(planner: &Planner, request: ApplyPlanRequest) -> Result<Op, Failure> {
    check_op_id(&request)?;
    let (op_id, digest) = (request.op_id.clone(), compute_changes_digest(&request.changes));
    if let Some(op) = find_existing_operation(planner, &op_id, &digest).await? {
        if request.force.iter().any(|check| check == FORCE_DATA_LOSS) {
            let found = ops::find_operation_note(&planner.node, &op_id)?;
            found.into_iter().for_each(|(id, _)| staleness::confirm(&planner.node, id));
        } else if op.stuck.iter().any(|stall| stall.step == ops::STEP_CONFIRM) {
            let reason = format!("{} deletes data, and needs a new confirmation", op.id);
            return Err(errors::plan_rejected(reason, "to confirm it, add --force=data-loss"));
        }
        return Ok(op);
    }
    match apply_new_plan(planner, request).await {
        Ok(op) => Ok(op),
        // The failure may be due to a concurrent duplicate of this request that succeeded.
        Err(failure) => {
            find_existing_operation(planner, &op_id, &digest).await.ok().flatten().ok_or(failure)
        }
    }
}

/// Returns the existing operation with this client-supplied ID, if there is one.
///
/// # Errors
///
/// Fails if the ID was already used for different changes.
async fn find_existing_operation(
    planner: &Planner,
    op_id: &str,
    digest: &[u8],
) -> Result<Option<Op>, Failure> {
    if op_id.is_empty() {
        return Ok(None);
    }
    if let Some((id, note)) = ops::find_operation_note(&planner.node, op_id)?
        && note.changes_digest[..] != *digest
        // An operation that was named before digests were recorded cannot be compared.
        && (!note.changes_digest.is_empty() || note.op_id != op_id)
    {
        let reason = format!(
            "operation ID {op_id} is already used by {}: {}",
            ops::format_operation_id(id),
            note.lines.join(", ")
        );
        return Err(errors::plan_rejected(reason, "choose a different --op-id"));
    }
    ops::find_operation(&planner.rebalancer, op_id).await
}

/// Returns a digest of the requested changes.
fn compute_changes_digest(changes: &[v1::Change]) -> Vec<u8> {
    let mut hash = Sha256::new();
    for change in changes {
        hash.update(change.encode_length_delimited_to_vec());
    }
    hash.finalize()[..16].to_vec()
}

async fn apply_new_plan(planner: &Planner, request: ApplyPlanRequest) -> Result<Op, Failure> {
    let node = &planner.node;
    let is_forced = request.force.iter().any(|it| it == FORCE_MINORITY)
        || (!request.changes.is_empty() && request.changes.iter().all(is_address_change));
    let draft = create_draft(planner, request.changes, request.bytes_per_second).await?;
    let Draft { cluster, intent, plan, .. } = &draft;
    if plan.digest != request.digest {
        let ring = cluster.layout.depth();
        return Err(errors::plan_stale(format!(
            "the plan would now produce a different result; the cluster is at layout {ring}"
        )));
    }
    draft.check_forces(&request.force)?;
    let cancelled = match intent.cancels.as_str() {
        "" => Op::default(),
        name => ops::find_operation(&planner.rebalancer, name).await?.unwrap_or_default(),
    };
    let note = Note {
        changes_digest: compute_changes_digest(&plan.changes).into(),
        op_id: request.op_id,
        by: request.by,
        at_ms: clock::now_ms(),
        lines: intent.lines.clone(),
        undo: intent.undo.clone(),
        cancels: intent.cancels.clone(),
        cancelled_copies: cancelled.copies_done,
        cancelled_bytes: cancelled.bytes_done,
        ..Note::default()
    };
    let options = CommitOptions {
        is_recovery: is_forced && !intent.dead.is_empty(),
        ..CommitOptions::default()
    };
    // The cancellation of a provisional change is queued after it.
    let mut pending = cluster.history.undecided().changes.iter();
    let is_withdrawal = pending.any(|change| ops::format_operation_id(change.id) == intent.cancels);
    let is_forced = is_forced || (is_withdrawal && cluster.is_majority_reachable());
    let committed = match provisional::check_none_pending(cluster) {
        _ if is_withdrawal => Err(CommitError::NoMajority(errors::plan_rejected(
            format!("{} is provisional, and no majority is reachable", intent.cancels),
            "",
        ))),
        Err(failure) if intent.dead.is_empty() => Err(CommitError::NoMajority(failure)),
        _ => draft.commit(node, &note, options).await,
    };
    let id = match committed {
        Ok(id) => id,
        Err(CommitError::NoMajority(_)) if is_forced => {
            provisional::queue(node, &draft, note, request.force).await?
        }
        Err(CommitError::NoMajority(mut failure)) => {
            match intent.cancels.is_empty() {
                true if !intent.dead.is_empty() => {
                    failure.advice = "restart every node that can be restarted, and retry; if the remaining nodes are permanently lost and are not running elsewhere, add --force=minority".into()
                }
                true => failure.advice += "; to proceed without a majority, add --force=minority",
                false => {
                    failure.advice = format!("kvctl ops cancel {} --force=minority", intent.cancels)
                }
            }
            return Err(failure);
        }
        Err(CommitError::Failed(failure)) => return Err(failure),
    };
    let text = format!("{}: {}", ops::format_operation_id(id), intent.lines.join(", "));
    node.events.add(EventCode::Operation, Level::Ok, text);
    ops::find_operation(&planner.rebalancer, &ops::format_operation_id(id))
        .await?
        .ok_or_else(|| errors::internal_error("the operation was applied but cannot be found"))
}

/// The maximum length of the name that an operation records as its author.
pub const BY_BYTES_MAX: usize = 64;

fn check_op_id(request: &ApplyPlanRequest) -> Result<(), Failure> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if request.op_id.len() > 64
        || !request.op_id.bytes().all(allowed)
        || request.by.len() > BY_BYTES_MAX
    {
        let reason = "expected at most 64 characters, using only letters, digits, '.', '_' and '-'";
        return Err(errors::invalid_argument("invalid operation ID", reason));
    }
    Ok(())
}

/// Returns whether a change only sets a node's address.
///
/// An address change can be applied without a majority of nodes being up, which is safe because it
/// does not affect stored data. The exemption is needed when every node restarts at a new address,
/// because the nodes cannot reach each other until the addresses are updated.
fn is_address_change(change: &v1::Change) -> bool {
    let Some(change::Change::Set(set)) = &change.change else { return false };
    set.address.is_some() && set.weight.is_none() && set.zone.is_none()
}

/// Encodes the operation metadata for a keyspace that is created without a plan.
fn encode_keyspace_creation_note(keyspace: &Keyspace, layout: &Layout, by: String) -> Vec<u8> {
    let note = Note {
        by,
        at_ms: clock::now_ms(),
        lines: vec![describe_creation(keyspace, layout)],
        undo: vec![change_to_wire(change::Change::DropKeyspace(keyspace.name.clone()))],
        keeps_data: true,
        ..Note::default()
    };
    note.encode_to_vec()
}

/// Creates a keyspace and waits until every live peer has received the new layout. `by` is the caller.
#[boxed]
pub async fn create_keyspace(
    node: &Arc<Node>,
    requested: proto::v1::Keyspace,
    by: String,
) -> Result<Keyspace, Failure> {
    let keyspace = resolve_definition(node, requested, &node.cluster()?.layout)?;
    provisional::check_none_pending(&*node.cluster()?)?;
    let note = encode_keyspace_creation_note(&keyspace, &node.cluster()?.layout, by);
    let build_child = |history: &History| {
        let change = [Change::CreateKeyspace(keyspace.clone())];
        let child = history.head().with_changes(&change, note.clone(), None);
        child.map_err(|error| match error {
            LayoutError::NAboveMembers { members, .. } => {
                errors::too_few_nodes_for_keyspace(&keyspace, members as u8) // fewer than N
            }
            error => errors::layout_rejected(&error),
        })
    };
    commit::commit_layout(node, CommitOptions::default(), &build_child).await?;
    let depth = node.cluster()?.layout.depth();
    node.events.add(
        EventCode::Operation,
        Level::Ok,
        format!("layout {depth}: keyspace {} created", keyspace.name),
    );
    Ok(keyspace)
}
