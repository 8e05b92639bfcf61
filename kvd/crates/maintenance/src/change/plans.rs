//! Plans: what changes would do, in a document, and making them if that is still what they do.
//!
//! A plan is kept by whoever asked for it. It names the layout it starts from and, by its digest,
//! the layout it leads to; so it is applied as it was shown or not at all.

use super::amounts::Sizes;
use super::intent::{self, Intent, quorum_text};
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

/// What changes would do.
pub async fn make(planner: &Planner, request: MakePlanRequest) -> Result<Plan, Failure> {
    let cluster = planner.node.cluster()?;
    let intent = intent::understand(planner, &cluster, &request.changes).await?;
    let child = child(&cluster.history, &intent, Vec::new())?;
    let sizes = Sizes::ask(&planner.node, &cluster).await;
    effects::describe(planner, (&cluster, sizes), &intent, request.changes, &child)
}

/// Makes the changes of a plan. Said twice under one name, also at once, it is done once.
pub async fn apply(planner: &Planner, request: ApplyPlanRequest) -> Result<Op, Failure> {
    check_op_id(&request)?;
    let (op_id, digest) = (request.op_id.clone(), changes_digest(&request.changes));
    if let Some(op) = known(planner, &op_id, &digest).await? {
        return Ok(op);
    }
    match apply_anew(planner, request).await {
        Ok(op) => Ok(op),
        // What came first may have been the same.
        Err(failure) => known(planner, &op_id, &digest).await.ok().flatten().ok_or(failure),
    }
}

/// The operation that whoever asks has named so, if there is one.
///
/// # Errors
/// It was of other changes: these are not made under its name.
async fn known(planner: &Planner, op_id: &str, digest: &[u8]) -> Result<Option<Op>, Failure> {
    if op_id.is_empty() {
        return Ok(None);
    }
    if let Some((id, note)) = ops::note(&planner.node, op_id)?
        && !note.changes_digest.is_empty()
        && note.changes_digest[..] != *digest
    {
        let why = format!("{op_id} is the name of {}: {}", ops::name_of(id), note.lines.join(", "));
        return Err(errors::plan_refused(why, "another --op-id"));
    }
    ops::find(&planner.moves, op_id).await
}

/// What was asked for, in short.
fn changes_digest(changes: &[v1::Change]) -> Vec<u8> {
    let mut hash = Sha256::new();
    for change in changes {
        hash.update(change.encode_length_delimited_to_vec());
    }
    hash.finalize()[..16].to_vec()
}

async fn apply_anew(planner: &Planner, request: ApplyPlanRequest) -> Result<Op, Failure> {
    let node = &planner.node;
    let cluster = node.cluster()?;
    let intent = intent::understand(planner, &cluster, &request.changes).await?;
    let bare = child(&cluster.history, &intent, Vec::new())?;
    let sizes = Sizes::ask(node, &cluster).await;
    let plan = effects::describe(planner, (&cluster, sizes), &intent, request.changes, &bare)?;
    if plan.digest != request.digest {
        let why = format!("the plan starts from ring {}, or would lead elsewhere now", {
            plan.base.as_ref().map_or(0, |base| base.depth)
        });
        return Err(errors::plan_stale(why));
    }
    let forced = |name: &str| request.force.iter().any(|force| force == name);
    if let Some(force) = plan.forces.iter().find(|force| !forced(force)) {
        let why = plan.warnings.join("; ");
        return Err(errors::plan_refused(why, &format!("if that is meant: --force={force}")));
    }
    if !forced(FORCE_MINORITY) && !plan.changes.iter().all(only_moves) {
        require_majority(&cluster)?;
    }
    let note = Note {
        changes_digest: changes_digest(&plan.changes).into(),
        op_id: request.op_id,
        by: request.by,
        at_ms: clock::now_ms(),
        lines: intent.lines.clone(),
        undo: intent.undo.clone(),
        cancels: intent.cancels.clone(),
    };
    let base = cluster.layout.id();
    let made = exchange::commit(node, |history| {
        if history.head().id() != base {
            return Err(errors::plan_stale("another change came first"));
        }
        // A level may have been activated since the plan was checked.
        intent.require_levels(node)?;
        child(history, &intent, note.encode_to_vec())
    });
    let id = made.await?;
    if !intent.cancels.is_empty() {
        // What stands still cannot be changed back.
        let resumed = |history: &History| history.with_control(Some(false), None);
        let resume = |history: &History| Ok(history.control().paused.then(|| resumed(history)));
        exchange::grow(node, resume).await?;
    }
    let text = format!("{}: {}", ops::name_of(id), intent.lines.join(", "));
    node.events.add(Level::Ok, text);
    ops::find(&planner.moves, &ops::name_of(id))
        .await?
        .ok_or_else(|| errors::internal("an operation is lost"))
}

fn check_op_id(request: &ApplyPlanRequest) -> Result<(), Failure> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if request.op_id.len() > 64 || !request.op_id.bytes().all(allowed) || request.by.len() > 64 {
        let why = "it has at most 64 of A-Z a-z 0-9 . _ -";
        return Err(errors::argument("the operation's name is not allowed", why));
    }
    Ok(())
}

/// Whether it says where a node is reached, and no more. Nothing that is stored depends on that; and where
/// all nodes came back elsewhere, none finds another before it is told.
fn only_moves(change: &v1::Change) -> bool {
    let Some(change::Change::Set(set)) = &change.change else { return false };
    set.address.is_some() && set.weight.is_none() && set.zone.is_none()
}

/// Two sides of a split would each change what the other does not see. That is mended, but it is
/// seldom meant.
fn require_majority(cluster: &Cluster) -> Result<(), Failure> {
    let all = cluster.layout.members().len();
    let ours = cluster.layout.id().to_bytes();
    let agrees = |peer: &&Arc<Peer>| {
        let names = peer.layout().is_some_and(|layout| layout.id[..] == ours);
        peer.is_usable() && names && cluster.layout.member(peer.uid).is_some()
    };
    let agreeing = 1 + cluster.peers.values().filter(agrees).count();
    if 2 * agreeing > all {
        return Ok(());
    }
    let why = format!("{agreeing} of {all} nodes are up and know ring {}", cluster.layout.depth());
    let advice = "ask a node on the other side, or if this is all there is: --force=minority";
    Err(errors::plan_refused(why, advice))
}

/// The same for what touches nothing that is there, and that nobody plans: a majority has to be up.
fn require_majority_up(cluster: &Cluster) -> Result<(), Failure> {
    let all = cluster.layout.members().len();
    let is_up = |peer: &&Arc<Peer>| peer.is_usable() && cluster.layout.member(peer.uid).is_some();
    let up = 1 + cluster.peers.values().filter(is_up).count();
    if 2 * up > all {
        return Ok(());
    }
    let why = format!("{up} of {all} nodes are up as this one sees it");
    Err(errors::plan_refused(why, "ask a node on the other side, or when more are up"))
}

/// What the layout of a keyspace that was made without a plan says of it.
fn note_of_keyspace(keyspace: &Keyspace) -> Vec<u8> {
    let note = Note {
        at_ms: clock::now_ms(),
        lines: vec![format!("+ keyspace {}", quorum_text(keyspace))],
        undo: vec![intent::wire(change::Change::DropKeyspace(keyspace.name.clone()))],
        ..Note::default()
    };
    note.encode_to_vec()
}

fn child(history: &History, intent: &Intent, note: Vec<u8>) -> Result<Layout, Failure> {
    let base = intent.base.as_ref().map(|(members, tables)| (&members[..], tables));
    let child = history.head().changed(&intent.changes, note, base);
    child.map_err(|error| {
        let advice = match &error {
            LayoutError::NAboveMembers { keyspace, members, .. } => {
                fewer_copies(history.head(), keyspace, *members as u8) // fewer than N
            }
            _ => "another plan".to_owned(),
        };
        errors::plan_refused(error.to_string(), &advice)
    })
}

/// What makes it possible that only so many nodes are left.
fn fewer_copies(layout: &Layout, keyspace: &str, nodes: u8) -> String {
    let Some(before) = layout.keyspace(keyspace).filter(|before| before.n > nodes) else {
        return format!("N={nodes} at most, or more nodes first");
    };
    let mut advice = format!("kvctl quorum set -k {keyspace} --n {nodes}");
    for (flag, count) in [("--r", before.r), ("--w", before.w)] {
        if count > nodes {
            advice += &format!(" {flag} {nodes}");
        }
    }
    advice
}

/// Adds a keyspace, and returns once every peer that is up knows it.
pub async fn create_keyspace(
    node: &Arc<Node>,
    asked: proto::v1::Keyspace,
) -> Result<Keyspace, Failure> {
    let keyspace = keyspace_from_wire(asked)?;
    intent::require_keyspace_features(node, &keyspace)?;
    require_majority_up(&*node.cluster()?)?;
    let note = note_of_keyspace(&keyspace);
    let made = exchange::commit(node, |history| {
        let change = [Change::CreateKeyspace(keyspace.clone())];
        let child = history.head().changed(&change, note, None);
        child.map_err(|error| match error {
            LayoutError::NAboveMembers { members, .. } => {
                errors::too_few_nodes(&keyspace, members as u8) // fewer than N
            }
            error => errors::layout_refused(&error),
        })
    });
    made.await?;
    let depth = node.cluster()?.layout.depth();
    node.events.add(Level::Ok, format!("ring {depth}: keyspace {} created", keyspace.name));
    Ok(keyspace)
}
