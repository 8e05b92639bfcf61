//! Creates and applies cluster change plans. A plan previews the effects of a change, and can be
//! applied only while it is still current.
//!
//! Plans are stored by the client. Each plan contains the ID of its base layout and a digest of the
//! resulting layout, so it is applied exactly as shown or not at all.

use super::intent::{self, ResolvedChanges};
use super::keyspaces::{describe_creation, require_keyspace_features};
use super::sizes::SizeEstimates;
use super::{Planner, effects, ops};
use kvd_cluster::membership::exchange;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::wire::keyspace_from_wire;
use kvd_cluster::node::{Cluster, Node};
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{Change, Keyspace, Layout, LayoutError};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use prost::Message;
use proto::v1::{self, ApplyPlanRequest, Level, MakePlanRequest, Note, Op, Plan, change};
use sha2::{Digest, Sha256};
use std::sync::Arc;

const FORCE_MINORITY: &str = "minority";

/// Creates a plan that describes the effects of the requested changes.
pub async fn create_plan(planner: &Planner, request: MakePlanRequest) -> Result<Plan, Failure> {
    let cluster = planner.node.cluster()?;
    let intent = intent::resolve_changes(planner, &cluster, &request.changes).await?;
    let child = build_child_layout(&cluster.history, &intent, Vec::new())?;
    let sizes = SizeEstimates::collect(&planner.node, &cluster).await;
    effects::build_plan(planner, (&cluster, sizes), &intent, request.changes, &child)
}

/// Applies a plan. The call is idempotent: requests with the same operation ID take effect only
/// once, even if they are concurrent.
pub async fn apply_plan(planner: &Planner, request: ApplyPlanRequest) -> Result<Op, Failure> {
    check_op_id(&request)?;
    let (op_id, digest) = (request.op_id.clone(), compute_changes_digest(&request.changes));
    if let Some(op) = find_existing_operation(planner, &op_id, &digest).await? {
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
        && !note.changes_digest.is_empty()
        && note.changes_digest[..] != *digest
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
    let forced = |name: &str| request.force.iter().any(|force| force == name);
    let is_truncation =
        |it: &v1::Change| matches!(it.change, Some(change::Change::TruncateKeyspace(_)));
    if request.changes.iter().any(is_truncation) && !forced(FORCE_MINORITY) {
        exchange_layouts_with_majority(node).await?;
    }
    let cluster = node.cluster()?;
    let intent = intent::resolve_changes(planner, &cluster, &request.changes).await?;
    let bare = build_child_layout(&cluster.history, &intent, Vec::new())?;
    let sizes = SizeEstimates::collect(node, &cluster).await;
    let plan = effects::build_plan(planner, (&cluster, sizes), &intent, request.changes, &bare)?;
    if plan.digest != request.digest {
        let reason =
            format!("the plan would now produce a different result; the cluster is at ring {}", {
                plan.base.as_ref().map_or(0, |base| base.depth)
            });
        return Err(errors::plan_stale(reason));
    }
    if let Some(force) = plan.forces.iter().find(|force| !forced(force)) {
        let reason = plan.warnings.join("; ");
        return Err(errors::plan_rejected(
            reason,
            &format!("to proceed anyway, add --force={force}"),
        ));
    }
    if !forced(FORCE_MINORITY) && !plan.changes.iter().all(is_address_change) {
        require_majority_on_current_layout(&cluster)?;
    }
    let note = Note {
        changes_digest: compute_changes_digest(&plan.changes).into(),
        op_id: request.op_id,
        by: request.by,
        at_ms: clock::now_ms(),
        lines: intent.lines.clone(),
        undo: intent.undo.clone(),
        cancels: intent.cancels.clone(),
    };
    let base = cluster.layout.id();
    let committed = exchange::commit_layout(node, |history| {
        if history.head().id() != base {
            return Err(errors::plan_stale("another change was applied first"));
        }
        // A level may have been activated since the plan was checked.
        intent.check_protocol_levels(node)?;
        build_child_layout(history, &intent, note.encode_to_vec())
    });
    let id = committed.await?;
    if !intent.cancels.is_empty() {
        // Resume rebalancing, because a paused operation cannot be reverted.
        let resumed = |history: &History| history.with_control(Some(false), None);
        let resume = |history: &History| Ok(history.control().paused.then(|| resumed(history)));
        exchange::update_history(node, resume).await?;
    }
    let text = format!("{}: {}", ops::format_operation_id(id), intent.lines.join(", "));
    node.events.add(Level::Ok, text);
    ops::find_operation(&planner.rebalancer, &ops::format_operation_id(id))
        .await?
        .ok_or_else(|| errors::internal_error("the operation was applied but cannot be found"))
}

fn check_op_id(request: &ApplyPlanRequest) -> Result<(), Failure> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if request.op_id.len() > 64 || !request.op_id.bytes().all(allowed) || request.by.len() > 64 {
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

/// Checks that a majority of nodes are up and have the current layout. Without this check, both
/// sides of a network partition could make conflicting changes. Such changes are merged later, but
/// the result is rarely what the operator intended.
fn require_majority_on_current_layout(cluster: &Cluster) -> Result<(), Failure> {
    let all = cluster.layout.members().len();
    let ours = cluster.layout.id().to_bytes();
    let agrees = |peer: &&Arc<Peer>| {
        let is_same_layout = peer.layout().is_some_and(|layout| layout.id[..] == ours);
        peer.is_usable() && is_same_layout && cluster.layout.member(peer.uid).is_some()
    };
    let agreeing = 1 + cluster.peers.values().filter(agrees).count();
    if 2 * agreeing > all {
        return Ok(());
    }
    let reason =
        format!("only {agreeing} of {all} nodes are up and on ring {}", cluster.layout.depth());
    let advice =
        "connect to a node on the majority side; if no other nodes remain, add --force=minority";
    Err(errors::plan_rejected(reason, advice))
}

/// Checks that a majority of nodes are up, regardless of their layout version. This is sufficient
/// for changes that do not affect existing data and therefore need no plan.
fn require_majority_up(cluster: &Cluster) -> Result<(), Failure> {
    require_majority(cluster, 1 + list_usable_members(cluster).count())
}

/// Fetches the layouts of a majority of nodes. A truncation that is based on an outdated layout would
/// repeat the previous truncation, and so keep the data that was written after it.
async fn exchange_layouts_with_majority(node: &Arc<Node>) -> Result<(), Failure> {
    let cluster = node.cluster()?;
    let exchanges =
        list_usable_members(&cluster).map(|peer| exchange::exchange_layouts(node, peer));
    let exchanged = futures_util::future::join_all(exchanges).await;
    require_majority(&cluster, 1 + exchanged.into_iter().filter(|is_done| *is_done).count())
}

fn list_usable_members(cluster: &Cluster) -> impl Iterator<Item = &Arc<Peer>> {
    cluster
        .peers
        .values()
        .filter(|peer| peer.is_usable() && cluster.layout.member(peer.uid).is_some())
}

fn require_majority(cluster: &Cluster, up: usize) -> Result<(), Failure> {
    let all = cluster.layout.members().len();
    if 2 * up > all {
        return Ok(());
    }
    let reason = format!("only {up} of {all} nodes are reachable from this node");
    Err(errors::plan_rejected(
        reason,
        "connect to a node on the majority side, or retry when more nodes are up",
    ))
}

/// Encodes the operation metadata for a keyspace that is created without a plan.
fn encode_keyspace_creation_note(keyspace: &Keyspace, layout: &Layout) -> Vec<u8> {
    let note = Note {
        at_ms: clock::now_ms(),
        lines: vec![describe_creation(keyspace, layout)],
        undo: vec![intent::change_to_wire(change::Change::DropKeyspace(keyspace.name.clone()))],
        ..Note::default()
    };
    note.encode_to_vec()
}

fn build_child_layout(
    history: &History,
    intent: &ResolvedChanges,
    note: Vec<u8>,
) -> Result<Layout, Failure> {
    let base = intent.base.as_ref().map(|(members, tables)| (&members[..], tables));
    let child = history.head().with_changes(&intent.changes, note, base);
    child.map_err(|error| {
        let advice = match &error {
            LayoutError::NAboveMembers { keyspace, members, .. } => {
                format_lower_n_advice(history.head(), keyspace, *members as u8) // fewer than N
            }
            LayoutError::NAboveRegion { keyspace, region, .. } => format!(
                "add nodes to region {region}, or give keyspace {keyspace} fewer replicas there with --regions\nkvctl regions list"
            ),
            _ => "revise the plan".to_owned(),
        };
        errors::plan_rejected(error.to_string(), &advice)
    })
}

/// Returns a message that explains how to lower a keyspace's replication factor to fit a cluster of
/// size `nodes`.
fn format_lower_n_advice(layout: &Layout, keyspace: &str, nodes: u8) -> String {
    let Some(before) = layout.keyspace(keyspace).filter(|before| before.n > nodes) else {
        return format!("use at most N={nodes}, or add nodes first");
    };
    let mut advice = format!("kvctl quorum set -k {keyspace} --n {nodes}");
    for (flag, count) in [("--r", before.r), ("--w", before.w)] {
        if count > nodes {
            advice += &format!(" {flag} {nodes}");
        }
    }
    advice
}

/// Creates a keyspace and waits until every live peer has received the new layout.
pub async fn create_keyspace(
    node: &Arc<Node>,
    requested: proto::v1::Keyspace,
) -> Result<Keyspace, Failure> {
    let keyspace = keyspace_from_wire(requested, Some(&node.cluster()?.layout))?;
    require_keyspace_features(node, &keyspace)?;
    require_majority_up(&*node.cluster()?)?;
    let note = encode_keyspace_creation_note(&keyspace, &node.cluster()?.layout);
    let committed = exchange::commit_layout(node, |history| {
        let change = [Change::CreateKeyspace(keyspace.clone())];
        let child = history.head().with_changes(&change, note, None);
        child.map_err(|error| match error {
            LayoutError::NAboveMembers { members, .. } => {
                errors::too_few_nodes_for_keyspace(&keyspace, members as u8) // fewer than N
            }
            error => errors::layout_rejected(&error),
        })
    });
    committed.await?;
    let depth = node.cluster()?.layout.depth();
    node.events.add(Level::Ok, format!("ring {depth}: keyspace {} created", keyspace.name));
    Ok(keyspace)
}
