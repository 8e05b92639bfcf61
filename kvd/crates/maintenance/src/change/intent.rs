//! Validates the requested changes and resolves them into layout changes, descriptions and undo
//! steps.

use super::{Planner, ops};
use crate::repair::partitions;
use kvd_cluster::membership::forming::{self, Candidate, Disk};
use kvd_cluster::node::features::require_admitted;
use kvd_cluster::node::wire::{
    count_from_wire, keyspace_from_wire, keyspace_to_wire, mode_from_wire, mode_to_wire,
};
use kvd_cluster::node::{Cluster, Node};
use kvd_core::health::lag::Gap;
use kvd_core::id::{LayoutId, Uid};
use kvd_core::membership::feature::{Feature, Level};
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{
    Change, Conflicts, Keyspace, Layout, Member, Mode, Removed, Table,
};
use kvd_net::errors::{self, Failure};
use proto::v1::{self, NewMember, RemoveNode, ReplaceNode, SetKeyspace, SetNode, change};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of changes in one plan.
const CHANGES_MAX: usize = 1024;

/// A validated set of changes, with their descriptions and undo steps.
#[derive(Default)]
pub(super) struct Intent {
    pub changes: Vec<Change>,
    pub lines: Vec<String>,
    pub undo: Vec<v1::Change>,
    /// The disk capacity and usage of each joining node.
    pub disks: BTreeMap<Uid, Disk>,
    /// The names and protocol levels of joining nodes.
    pub levels: Vec<(String, Level)>,
    /// The nodes that are removed without handing off their data. `gaps` records what other nodes
    /// are known to be missing from them.
    pub dead: Vec<Uid>,
    pub gaps: BTreeMap<(Uid, Uid), Gap>,
    /// The in-progress operation that this plan cancels, if any. `base` then holds the placement
    /// tables to plan from.
    pub cancels: String,
    pub base: Option<(Vec<Member>, BTreeMap<u8, Table>)>,
}

impl Intent {
    /// Fails if a joining node does not support the cluster's active level.
    pub(super) fn require_levels(&self, node: &Node) -> Result<(), Failure> {
        let active = node.features.active();
        self.levels
            .iter()
            .try_for_each(|(name, level)| require_admitted(|| name.clone(), *level, active))
    }
}

/// Fails if a member could not decode a layout that contains this keyspace.
pub(super) fn require_keyspace_features(node: &Node, keyspace: &Keyspace) -> Result<(), Failure> {
    let has_options = keyspace.conflicts != Conflicts::Siblings
        || keyspace.ttl_ms > 0
        || keyspace.ttl_max_ms > 0
        || keyspace.group_by.is_some();
    if has_options { node.require_feature(Feature::KeyspaceOptions) } else { Ok(()) }
}

pub(super) async fn understand(
    planner: &Planner,
    cluster: &Cluster,
    asked: &[v1::Change],
) -> Result<Intent, Failure> {
    if asked.is_empty() || asked.len() > CHANGES_MAX {
        let why = format!("a plan must have between 1 and {CHANGES_MAX} changes, got {}", asked.len());
        return Err(errors::argument("invalid plan", why));
    }
    let (node, mut intent) = (&planner.node, Intent::default());
    for change in asked {
        let Some(change) = &change.change else {
            return Err(errors::argument("unknown change type", "the plan was created by a newer version of kvctl"));
        };
        match change {
            change::Change::Undo(op) => {
                for change in undo_of(node, op).await? {
                    understand_one(node, cluster, &change, &mut intent).await?;
                }
                intent.lines.insert(0, format!("undo {op}"));
            }
            change::Change::Cancel(op) => cancel(node, cluster, op, &mut intent).await?,
            other => understand_one(node, cluster, other, &mut intent).await?,
        }
    }
    intent.require_levels(node)?;
    if !intent.dead.is_empty() {
        intent.gaps = partitions::gaps((node, &planner.repair), cluster, &intent.dead).await;
    }
    Ok(intent)
}

async fn understand_one(
    node: &Arc<Node>,
    cluster: &Cluster,
    change: &change::Change,
    intent: &mut Intent,
) -> Result<(), Failure> {
    let layout = &cluster.layout;
    match change {
        change::Change::Add(asked) => {
            let member = newcomer(node, cluster, asked, intent).await?;
            intent.lines.push(format!("+ {} {}", member.name, in_words(&member)));
            intent.undo.push(wire(change::Change::Remove(remove(&member.name, false))));
            intent.changes.push(Change::Add(member));
        }
        change::Change::Remove(asked) => {
            let (uid, member) = leaver(node, cluster, &asked.node, asked.dead)?;
            intent.lines.push(format!("- {}{}", asked.node, dead_text(asked.dead)));
            if let Some(member) = member {
                intent.undo.push(wire(change::Change::Add(as_new(&member))));
            }
            if asked.dead {
                intent.dead.push(uid);
            }
            intent.changes.push(Change::Remove { uid, lost: asked.dead });
        }
        change::Change::Replace(asked) => {
            let (uid, before) = leaver(node, cluster, &asked.node, asked.dead)?;
            let before = before.ok_or_else(|| errors::node_unknown(&asked.node))?;
            let mut with = asked.with.clone().unwrap_or_default();
            if with.zone.is_empty() {
                with.zone.clone_from(&before.zone);
            }
            if with.weight == 0 {
                with.weight = before.weight;
            }
            let with = newcomer(node, cluster, &with, intent).await?;
            let dead = dead_text(asked.dead);
            intent.lines.push(format!("{}{dead} → {} {}", asked.node, with.name, in_words(&with)));
            intent.undo.push(wire(change::Change::Replace(ReplaceNode {
                node: with.name.clone(),
                with: Some(as_new(&before)),
                dead: false,
            })));
            if asked.dead {
                intent.dead.push(uid);
            }
            intent.changes.push(Change::Replace { uid, with, lost: asked.dead });
        }
        change::Change::Set(asked) => set_node(layout, asked, intent)?,
        change::Change::CreateKeyspace(asked) => {
            let keyspace = keyspace_from_wire(asked.clone())?;
            require_keyspace_features(node, &keyspace)?;
            intent.lines.push(format!("+ keyspace {}", quorum_text(&keyspace)));
            intent.undo.push(wire(change::Change::DropKeyspace(keyspace.name.clone())));
            intent.changes.push(Change::CreateKeyspace(keyspace));
        }
        change::Change::SetKeyspace(asked) => set_keyspace(cluster, asked, intent)?,
        change::Change::DropKeyspace(name) => {
            let keyspace = cluster.keyspace(name)?;
            intent.lines.push(format!("- keyspace {name} and all its data"));
            intent.undo.push(wire(change::Change::CreateKeyspace(keyspace_to_wire(keyspace))));
            intent.changes.push(Change::DropKeyspace(keyspace.id()));
        }
        change::Change::Rebalance(_) => intent.changes.push(Change::Rebalance),
        change::Change::Spread(zones) => {
            let before = layout.spread();
            let spread = u8::try_from(*zones).unwrap_or(u8::MAX);
            intent.lines.push(format!("spread {before} → {spread} zones"));
            intent.undo.push(wire(change::Change::Spread(before.into())));
            intent.changes.push(Change::Spread(spread));
        }
        change::Change::Undo(_) | change::Change::Cancel(_) => {
            return Err(errors::argument("an undo cannot contain another undo or a cancel", ""));
        }
    }
    Ok(())
}

/// Resolves the node at an address to a new member. The node must be blank, or a leaving member
/// that is being added back.
async fn newcomer(
    node: &Arc<Node>,
    cluster: &Cluster,
    asked: &NewMember,
    intent: &mut Intent,
) -> Result<Member, Failure> {
    let leaving = cluster.history.members().into_iter().find(|member| {
        member.address == asked.address && cluster.layout.member(member.uid).is_none()
    });
    if let Some(member) = leaving {
        let zone = if asked.zone.is_empty() { member.zone } else { asked.zone.clone() };
        let (name, weight) = (asked.name.clone(), asked.weight.max(1));
        return Ok(Member { name, zone, weight, ..member });
    }
    let mut found = forming::identify_all(node, std::slice::from_ref(asked)).await?;
    let found = found.pop().ok_or_else(|| errors::internal("no identify response from the new node"));
    let Candidate { member, disk, level } = found?;
    intent.levels.push((member.name.clone(), level));
    intent.disks.insert(member.uid, disk);
    Ok(member)
}

/// Resolves the node to remove, and checks that it is down if `dead` is set and up otherwise.
fn leaver(
    node: &Arc<Node>,
    cluster: &Cluster,
    name: &str,
    dead: bool,
) -> Result<(Uid, Option<Member>), Failure> {
    let is_up =
        |uid: &Uid| *uid == node.uid || cluster.peers.get(uid).is_some_and(|peer| peer.is_usable());
    let found = match cluster.layout.member_named(name) {
        Some(member) => (member.uid, Some(member.clone())),
        // The node is already leaving, and died before it finished.
        None if dead => {
            let is_one = |(uid, it): &(&Uid, &Removed)| {
                it.name == name && !it.lost && cluster.peers.contains_key(uid)
            };
            let gone = cluster.layout.removed().iter().find(is_one);
            (*gone.ok_or_else(|| errors::node_unknown(name))?.0, None)
        }
        None => return Err(errors::node_unknown(name)),
    };
    match (dead, is_up(&found.0)) {
        (true, true) => Err(errors::plan_refused(
            format!("{name} is up"),
            "omit --dead so that it hands off its data, or stop it first",
        )),
        (false, false) => Err(errors::plan_refused(
            format!("{name} is not up and cannot hand off its data"),
            "start the node, or use --dead and review the data loss in the plan",
        )),
        _ => Ok(found),
    }
}

fn set_node(layout: &Layout, asked: &SetNode, intent: &mut Intent) -> Result<(), Failure> {
    let before = layout.member_named(&asked.node);
    let before = before.ok_or_else(|| errors::node_unknown(&asked.node))?;
    let mut after = before.clone();
    let mut said = Vec::new();
    let mut undo = SetNode { node: asked.node.clone(), ..SetNode::default() };
    if let Some(weight) = asked.weight.filter(|weight| *weight != before.weight) {
        said.push(format!("weight {} → {weight}", before.weight));
        (after.weight, undo.weight) = (weight, Some(before.weight));
    }
    if let Some(zone) = asked.zone.clone().filter(|zone| *zone != before.zone) {
        said.push(format!("zone {} → {zone}", before.zone));
        (after.zone, undo.zone) = (zone, Some(before.zone.clone()));
    }
    if let Some(address) = asked.address.clone().filter(|address| *address != before.address) {
        said.push(format!("address {} → {address}", before.address));
        (after.address, undo.address) = (address, Some(before.address.clone()));
    }
    if !said.is_empty() {
        intent.lines.push(format!("{} {}", asked.node, said.join(", ")));
        intent.undo.push(wire(change::Change::Set(undo)));
        intent.changes.push(Change::Set(after));
    }
    Ok(())
}

fn set_keyspace(
    cluster: &Cluster,
    asked: &SetKeyspace,
    intent: &mut Intent,
) -> Result<(), Failure> {
    let before = cluster.keyspace(&asked.name)?;
    let mode = mode_from_wire(asked.mode, before.mode);
    if asked.mode() == v1::Mode::Linearizable && !before.is_linearizable() {
        let why = "its existing values were not committed through consensus";
        return Err(errors::argument("an existing keyspace cannot be made linearizable", why));
    }
    let n = count_from_wire(asked.n, before.n);
    let majority = before.is_linearizable().then_some(n / 2 + 1);
    let [r, w] = [(asked.r, before.r), (asked.w, before.w)]
        .map(|(asked, now)| count_from_wire(asked, majority.unwrap_or(now)));
    let after = Keyspace { n, r, w, mode, ..before.clone() };
    after.check().map_err(|error| errors::layout_refused(&error))?;
    if after != *before {
        intent.lines.push(format!("keyspace {} → {}", quorum_text(before), quorum_text(&after)));
        intent.undo.push(wire(change::Change::SetKeyspace(SetKeyspace {
            name: asked.name.clone(),
            n: Some(before.n.into()),
            r: Some(before.r.into()),
            w: Some(before.w.into()),
            mode: Some(mode_to_wire(before.mode).into()),
        })));
        intent.changes.push(Change::SetKeyspace(after));
    }
    Ok(())
}

async fn undo_of(node: &Arc<Node>, op: &str) -> Result<Vec<change::Change>, Failure> {
    let (_, note) = ops::note(node, op)?.ok_or_else(|| errors::op_unknown(op))?;
    if note.undo.is_empty() {
        let why = format!("{op} made no changes that can be undone");
        return Err(errors::plan_refused(why, "create a new plan instead"));
    }
    // Undo the changes in reverse order.
    Ok(note.undo.into_iter().rev().filter_map(|undo| undo.change).collect())
}

/// Plans the cancellation of an operation in progress. Partitions that it has not moved yet are
/// planned from their current location, so they stay in place.
async fn cancel(
    node: &Arc<Node>,
    cluster: &Cluster,
    op: &str,
    intent: &mut Intent,
) -> Result<(), Failure> {
    let (id, _) = ops::note(node, op)?.ok_or_else(|| errors::op_unknown(op))?;
    let history = &cluster.history;
    let of_op = history.layouts().iter().find(|layout| layout.id() == id);
    let before = of_op.and_then(|layout| layout.parents().first());
    let before = before.and_then(|id| history.layouts().iter().find(|it| it.id() == *id));
    let Some(before) = before else {
        let why = format!("{op} has already completed");
        let (op, file) = (ops::name_of(id), format!("{}-undo.json", ops::name_of(id)));
        let undo = format!("kvctl plan create --undo {op} --out {file}");
        return Err(errors::plan_refused(why, &undo));
    };
    for change in undo_of(node, op).await? {
        understand_one(node, cluster, &change, intent).await?;
    }
    intent.lines.insert(0, format!("cancel {}", ops::name_of(id)));
    intent.cancels = ops::name_of(id);
    intent.base = Some(where_copies_are(history, before, id));
    Ok(())
}

/// Returns placement tables that describe where copies can currently be read. They match the layout
/// before the operation for partitions that it has not flipped, and the newest layout for the rest.
/// Slots index into the returned member list.
fn where_copies_are(
    history: &History,
    before: &Layout,
    op: LayoutId,
) -> (Vec<Member>, BTreeMap<u8, Table>) {
    let head = history.head();
    let members = history.members();
    let bits = history.bits();
    let mut tables = BTreeMap::new();
    for keyspace in before.keyspaces().values() {
        if tables.contains_key(&keyspace.n) {
            continue;
        }
        let old = before.tables()[&keyspace.n].doubled_to(bits);
        let old = old.relabelled(before.members(), &members);
        let new = head
            .tables()
            .get(&keyspace.n)
            .map(|table| table.doubled_to(bits).relabelled(head.members(), &members));
        let slots = (0..1_u32 << bits).flat_map(|partition| {
            let configs = history.configs_of(keyspace.id(), partition);
            let has_moved = configs.iter().any(|config| config.origin == op && config.flipped);
            let new = new.as_ref().filter(|_| has_moved);
            new.unwrap_or(&old).row(partition).to_vec()
        });
        tables.insert(keyspace.n, Table::new(keyspace.n, slots.collect()));
    }
    (members, tables)
}

// === Conversions and descriptions ===

/// Wraps a change in its protobuf message.
pub(super) fn wire(change: change::Change) -> v1::Change {
    v1::Change { change: Some(change) }
}

fn remove(name: &str, dead: bool) -> RemoveNode {
    RemoveNode { node: name.to_owned(), dead }
}

fn as_new(member: &Member) -> NewMember {
    NewMember {
        name: member.name.clone(),
        address: member.address.clone(),
        zone: member.zone.clone(),
        weight: member.weight,
    }
}

fn in_words(member: &Member) -> String {
    format!("zone {} weight {} at {}", member.zone, member.weight, member.address)
}

fn dead_text(dead: bool) -> &'static str {
    if dead { " (dead)" } else { "" }
}

/// Formats a keyspace's name, quorum settings and mode for display.
pub(super) fn quorum_text(keyspace: &Keyspace) -> String {
    let mode = match keyspace.mode {
        _ if keyspace.is_linearizable() => "linearizable",
        Mode::Sloppy => "sloppy",
        Mode::Strict => "strict",
    };
    format!("{} N={} R={} W={} {mode}", keyspace.name, keyspace.n, keyspace.r, keyspace.w)
}
