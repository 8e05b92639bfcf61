//! Creates and applies cluster change plans. A plan previews the effects of a change, and can be
//! applied only while it is still current.
//!
//! Plans are stored by the client. Each plan contains the ID of its base layout and a digest of the
//! resulting layout, so it is applied exactly as shown or not at all.

use super::keyspaces::{describe_creation, require_keyspace_features};
use super::resolved::{ResolvedChanges, change_to_wire};
use super::sizes::SizeEstimates;
use super::{Planner, effects, intent, ops};
use futures_util::future::join_all;
use kvd_cluster::membership::exchange;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::wire::{keyspace_from_wire, parse_layout_id};
use kvd_cluster::node::{Cluster, Node, compute_deadline};
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{Change, Keyspace, Layout, LayoutError};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use prost::Message;
use proto::v1::{self, ApplyPlanRequest, Level, MakePlanRequest, Note, Op, Plan, call, change};
use sha2::{Digest, Sha256};
use std::sync::Arc;

const FORCE_MINORITY: &str = "minority";

/// Creates a plan that describes the effects of the requested changes.
pub async fn create_plan(planner: &Planner, request: MakePlanRequest) -> Result<Plan, Failure> {
    let cluster = planner.node.cluster()?;
    let intent = intent::resolve_changes(planner, &cluster, &request.changes).await?;
    let child =
        planner.node.offload(|| build_child_layout(&cluster.history, &intent, Vec::new()))?;
    let sizes = SizeEstimates::collect(&planner.node, &cluster).await;
    planner.node.offload(|| {
        effects::build_plan(planner, (&cluster, sizes), &intent, request.changes, &child)
    })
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
    let bare =
        planner.node.offload(|| build_child_layout(&cluster.history, &intent, Vec::new()))?;
    let sizes = SizeEstimates::collect(node, &cluster).await;
    let plan = node.offload(|| {
        effects::build_plan(planner, (&cluster, sizes), &intent, request.changes, &bare)
    })?;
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
        require_majority_on_current_layout(node, &cluster).await?;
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
        if !intent.cancels.is_empty() && history.is_settled() {
            return Err(errors::plan_stale("the operation completed before it could be cancelled"));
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
async fn require_majority_on_current_layout(node: &Node, cluster: &Cluster) -> Result<(), Failure> {
    let ours = cluster.layout.id().to_bytes();
    let mut agreeing = poll_sample(cluster).await;
    agreeing.retain(|peer| peer.layout().is_some_and(|layout| layout.id[..] == ours));
    let Some(minority) = describe_minority(node, cluster, agreeing.len()) else { return Ok(()) };
    let reason = format!("{minority} are up and on ring {}", cluster.layout.depth());
    let advice =
        "connect to a node on the majority side; if no other nodes remain, add --force=minority";
    Err(errors::plan_rejected(reason, advice))
}

/// Checks that a majority of nodes are up, regardless of their layout version. This is sufficient
/// for changes that do not affect existing data and therefore need no plan.
async fn require_majority_up(node: &Node) -> Result<(), Failure> {
    let cluster = node.cluster()?;
    require_majority(node, &cluster, poll_sample(&cluster).await.len())
}

/// Fetches the layouts of a majority of nodes. A truncation that is based on an outdated layout would
/// repeat the previous truncation, and so keep the data that was written after it.
async fn exchange_layouts_with_majority(node: &Arc<Node>) -> Result<(), Failure> {
    let cluster = node.cluster()?;
    let mut peers = poll_sample(&cluster).await;
    // The poll of a sparse cluster has just returned the newest layout of each peer.
    let is_known = |peer: &mut &Arc<Peer>| {
        let layout = peer.layout().and_then(|layout| parse_layout_id(&layout.id));
        cluster.is_sparse && layout.is_some_and(|id| cluster.history.contains_layout(id))
    };
    let known = peers.extract_if(.., is_known).count();
    let exchanged =
        join_all(peers.into_iter().map(|peer| exchange::exchange_layouts(node, peer))).await;
    require_majority(
        node,
        &cluster,
        known + exchanged.into_iter().filter(|is_done| *is_done).count(),
    )
}

/// Returns the responsive peers in the majority sample. A sparse cluster has no links to most of
/// them, so they are pinged.
async fn poll_sample(cluster: &Cluster) -> Vec<&Arc<Peer>> {
    let mut polls = Vec::new();
    for peer in cluster.sampled_peers().filter(|peer| peer.is_usable()) {
        let ping = peer.call(
            call::Body::Reports(Default::default()),
            0,
            compute_deadline(clock::now(), 0),
        );
        polls.push(async move { (!cluster.is_sparse || ping.await.is_ok()).then_some(peer) });
    }
    join_all(polls).await.into_iter().flatten().collect()
}

/// Describes how many nodes this node and `peers` sampled peers amount to, unless they are a majority.
fn describe_minority(node: &Node, cluster: &Cluster, peers: usize) -> Option<String> {
    let sample = cluster.history.majority_sample();
    let is_complete = sample.len() == cluster.layout.members().len();
    let count = peers + usize::from(is_complete || sample.iter().any(|it| it.uid == node.uid));
    let noun = if is_complete { "nodes" } else { "sampled nodes" };
    (2 * count <= sample.len()).then(|| format!("only {count} of {} {noun}", sample.len()))
}

fn require_majority(node: &Node, cluster: &Cluster, peers: usize) -> Result<(), Failure> {
    let Some(minority) = describe_minority(node, cluster, peers) else { return Ok(()) };
    let reason = format!("{minority} are reachable from this node");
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
        undo: vec![change_to_wire(change::Change::DropKeyspace(keyspace.name.clone()))],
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
    require_majority_up(node).await?;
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
