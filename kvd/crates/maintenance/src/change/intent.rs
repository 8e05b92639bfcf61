//! Validates the requested changes and resolves them into layout changes, descriptions and undo
//! steps.

use super::keyspaces::{self, describe_creation};
use super::resolved::{ResolvedChanges, change_to_wire};
use super::zones::DefaultZones;
use super::{Planner, limits, ops, redis, regions, settings};
use crate::repair::partitions;
use kvd_cluster::membership::forming::{self, Candidate};
use kvd_cluster::node::wire::{keyspace_to_wire, region_to_wire};
use kvd_cluster::node::{Cluster, Node};
use kvd_core::id::{LayoutId, Uid};
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{Change, Layout, Member, RegionId, RemovedNode, Table, TableKey};
use kvd_net::errors::{self, Failure};
use proto::shell::quoted;
use proto::v1::{self, NewMember, RemoveNode, ReplaceNode, SetNode, change};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Lookup tables that save each change from scanning all members.
struct MemberIndex<'a> {
    by_name: BTreeMap<&'a str, &'a Member>,
    leaving_by_address: BTreeMap<String, Member>,
    regions: Vec<&'a RegionId>,
    zones: DefaultZones<'a>,
}

impl<'a> MemberIndex<'a> {
    fn new(cluster: &'a Cluster, requested: &'a [v1::Change]) -> Self {
        let (layout, mut leaving_by_address) = (&cluster.layout, BTreeMap::new());
        for member in cluster.history.members().iter().filter(|it| layout.member(it.uid).is_none())
        {
            leaving_by_address.entry(member.address.clone()).or_insert_with(|| member.clone());
        }
        Self {
            by_name: layout.members().iter().map(|member| (&member.name[..], member)).collect(),
            leaving_by_address,
            regions: layout.regions().into_keys().collect(),
            zones: DefaultZones::new(layout, requested),
        }
    }
}

/// Resolves `requested`, and appends the result to the already resolved `changes`.
pub(super) async fn resolve_changes(
    planner: &Planner,
    cluster: &Cluster,
    requested: &[v1::Change],
    changes: Vec<Change>,
) -> Result<ResolvedChanges, Failure> {
    limits::check_change_count(changes.len() + requested.len())?;
    let (node, mut intent) =
        (&planner.node, ResolvedChanges { changes, ..ResolvedChanges::default() });
    let index = &MemberIndex::new(cluster, requested);
    for found in forming::identify_candidates(node, &list_blank_nodes(index, requested)).await? {
        let key = (found.member.name.clone(), found.member.address.clone());
        intent.candidates.insert(key, found);
    }
    for change in requested {
        let Some(change) = &change.change else {
            return Err(errors::invalid_argument(
                "unknown change type",
                "the plan was created by a newer version of kvctl",
            ));
        };
        match change {
            change::Change::Undo(op) => {
                for change in load_undo_changes(node, op).await? {
                    resolve_change(node, cluster, index, &change, &mut intent).await?;
                }
                intent.lines.insert(0, format!("undo {op}"));
            }
            change::Change::Cancel(op) => {
                resolve_cancellation(node, cluster, index, op, &mut intent).await?
            }
            other => resolve_change(node, cluster, index, other, &mut intent).await?,
        }
    }
    if !intent.dead.is_empty() || removes_full_node(node, cluster, &intent) {
        keyspaces::fit_to_survivors(node, cluster, &mut intent)?;
    }
    if intent.cancels.is_empty() && intent.changes.iter().any(|it| matches!(it, Change::Add(_))) {
        keyspaces::raise_automatic_n(cluster, &mut intent)?;
    }
    if intent.cancels.is_empty() {
        node.offload(|| super::zones::raise_spread(&cluster.layout, &mut intent));
    }
    limits::check_note_size(&intent)?;
    intent.check_protocol_levels(node)?;
    keyspaces::reject_mixed_truncation(&intent.changes)?;
    if !intent.dead.is_empty() {
        intent.gaps =
            partitions::find_data_gaps(node, &planner.repair, cluster, &intent.dead).await;
        intent.regions_in_sync_at_ms =
            regions::find_last_sync_times(node, cluster, &intent.dead).await;
    }
    Ok(intent)
}

/// Returns the nodes that `requested` adds, except the leaving members that it adds back.
fn list_blank_nodes(index: &MemberIndex<'_>, requested: &[v1::Change]) -> Vec<NewMember> {
    let added = requested.iter().filter_map(|it| match &it.change {
        Some(change::Change::Add(member)) => Some(member),
        _ => None,
    });
    added.filter(|it| !index.leaving_by_address.contains_key(&it.address)).cloned().collect()
}

async fn resolve_change(
    node: &Arc<Node>,
    cluster: &Cluster,
    index: &MemberIndex<'_>,
    change: &change::Change,
    intent: &mut ResolvedChanges,
) -> Result<(), Failure> {
    let layout = &cluster.layout;
    match change {
        change::Change::Add(requested) => {
            let member = resolve_joining_node(node, cluster, index, requested, intent).await?;
            intent.lines.push(format!("+ {} {}", member.name, describe_member(&member, layout)));
            intent.undo.push(change_to_wire(change::Change::Remove(build_remove_node(
                &member.name,
                false,
            ))));
            intent.changes.push(Change::Add(member));
        }
        change::Change::Remove(requested) => {
            let command = format!("kvctl nodes remove {}", requested.node);
            let (uid, member) = resolve_leaving_node(
                node,
                cluster,
                index,
                &requested.node,
                requested.dead,
                &command,
            )?;
            intent.lines.push(format!(
                "- {}{}",
                requested.node,
                format_dead_suffix(requested.dead)
            ));
            if let Some(member) = member {
                intent
                    .undo
                    .push(change_to_wire(change::Change::Add(to_new_member(&member, layout))));
            }
            if requested.dead {
                intent.dead.push(uid);
            }
            intent.changes.push(Change::Remove { uid, lost: requested.dead });
        }
        change::Change::Replace(requested) => {
            let mut with = requested.with.clone().unwrap_or_default();
            let command = format_replace_command(&requested.node, &with);
            let (uid, before) = resolve_leaving_node(
                node,
                cluster,
                index,
                &requested.node,
                requested.dead,
                &command,
            )?;
            let before = before.ok_or_else(|| errors::node_not_found(&requested.node))?;
            if with.zone.is_empty() {
                with.zone.clone_from(&before.zone);
            }
            if with.weight == 0 {
                with.weight = before.weight;
            }
            if with.region.is_empty() {
                with.region = before.region.as_str().into();
            } else if layout.region_id(&with.region) != before.region {
                let region = layout.region_name(&before.region);
                let reason =
                    format!("the replacement for {} must be in region {region}", before.name);
                return Err(errors::plan_rejected(reason, "omit the region"));
            }
            let with = resolve_joining_node(node, cluster, index, &with, intent).await?;
            let dead = format_dead_suffix(requested.dead);
            intent.lines.push(format!(
                "{}{dead} → {} {}",
                requested.node,
                with.name,
                describe_member(&with, layout)
            ));
            intent.undo.push(change_to_wire(change::Change::Replace(ReplaceNode {
                node: with.name.clone(),
                with: Some(to_new_member(&before, layout)),
                dead: false,
            })));
            if requested.dead {
                intent.dead.push(uid);
            }
            intent.changes.push(Change::Replace { uid, with, lost: requested.dead });
        }
        change::Change::Set(requested) => {
            resolve_set_node(&cluster.history, index, requested, intent)?
        }
        change::Change::CreateKeyspace(requested) => {
            let keyspace = keyspaces::resolve_definition(node, requested.clone(), layout)?;
            intent.lines.push(describe_creation(&keyspace, layout));
            intent.undo.push(change_to_wire(change::Change::DropKeyspace(keyspace.name.clone())));
            intent.changes.push(Change::CreateKeyspace(keyspace));
        }
        change::Change::SetKeyspace(requested) => {
            keyspaces::resolve_replication(node, cluster, requested, intent)?
        }
        change::Change::ConfigureKeyspace(requested) => {
            keyspaces::resolve_value_settings(cluster, requested, intent)?
        }
        change::Change::MapRedisDatabase(requested) => {
            if let Some(mapping) = redis::resolve_mapping(cluster, requested, &intent.changes)? {
                intent.lines.push(mapping.line);
                intent.undo.push(change_to_wire(mapping.undo));
                intent.changes.push(mapping.change);
            }
        }
        change::Change::TruncateKeyspace(name) => {
            keyspaces::resolve_truncation(cluster, name, intent)?
        }
        change::Change::DropKeyspace(name) => {
            let keyspace = cluster.keyspace(name)?;
            intent.lines.push(format!("- keyspace {name} and all its data"));
            for mapping in redis::list_dropped_mappings(layout, keyspace, &intent.changes) {
                intent.lines.push(mapping.line);
                intent.undo.push(change_to_wire(mapping.undo));
            }
            intent.undo.push(change_to_wire(change::Change::CreateKeyspace(keyspace_to_wire(
                keyspace, layout,
            ))));
            intent.changes.push(Change::DropKeyspace(keyspace.id()));
        }
        change::Change::RenameRegion(requested) => {
            regions::resolve_rename(layout, requested, intent)?
        }
        change::Change::SetCluster(requested) => {
            if requested.out_after_ms() > 0 {
                settings::require_ordered_layouts(cluster)?;
            }
            settings::resolve_settings(layout, requested, intent)?
        }
        change::Change::Hold(requested) => {
            settings::require_ordered_layouts(cluster)?;
            settings::resolve_hold(layout, requested, intent)?
        }
        change::Change::Rebalance(_) => intent.changes.push(Change::Rebalance),
        change::Change::Spread(zones) => {
            let spread = u8::try_from(*zones).unwrap_or(u8::MAX);
            super::zones::add_spread_change(layout.spread(), spread, intent);
        }
        change::Change::Undo(_) | change::Change::Cancel(_) => {
            return Err(errors::invalid_argument(
                "invalid undo steps: nested undo and cancel operations are not allowed",
                "",
            ));
        }
    }
    Ok(())
}

/// Builds the member entry for the joining node at the given address. The node must either be blank
/// (not part of any cluster) or be a leaving member that is being added back.
async fn resolve_joining_node(
    node: &Arc<Node>,
    cluster: &Cluster,
    index: &MemberIndex<'_>,
    requested: &NewMember,
    intent: &mut ResolvedChanges,
) -> Result<Member, Failure> {
    if let Some(member) = index.leaving_by_address.get(&requested.address).cloned() {
        if !requested.region.is_empty()
            && cluster.layout.region_id(&requested.region) != member.region
        {
            let reason = format!("{} is still leaving, and cannot change its region", member.name);
            return Err(errors::plan_rejected(reason, "omit the region"));
        }
        let zone = if requested.zone.is_empty() { member.zone } else { requested.zone.clone() };
        let (name, weight) = (requested.name.clone(), requested.weight.max(1));
        return Ok(Member { name, zone, weight, ..member });
    }
    let mut found = intent.candidates.remove(&(requested.name.clone(), requested.address.clone()));
    if found.is_none() {
        found = forming::identify_candidates(node, std::slice::from_ref(requested)).await?.pop();
    }
    let found = found.ok_or_else(|| {
        errors::internal_error("the new node did not respond to the identify request")
    });
    let Candidate { mut member, disk, level } = found?;
    member.region = regions::resolve_node_region(&cluster.layout, &index.regions, requested)?;
    if requested.zone.is_empty() {
        member.zone = index.zones.choose(&member)?;
    }
    intent.levels.push((member.name.clone(), level));
    intent.disks.insert(member.uid, disk);
    Ok(member)
}

/// Looks up the node to remove. If `dead` is set, the node must be down. Otherwise, it must be up.
/// `command` is the requested change as a command line, for the advice in an error.
fn resolve_leaving_node(
    node: &Arc<Node>,
    cluster: &Cluster,
    index: &MemberIndex<'_>,
    name: &str,
    dead: bool,
    command: &str,
) -> Result<(Uid, Option<Member>), Failure> {
    let found = match index.by_name.get(name).copied() {
        Some(member) => (member.uid, Some(member.clone())),
        // The node is already leaving, and died before it finished.
        None if dead => {
            let is_match = |(uid, it): &(&Uid, &RemovedNode)| {
                it.name == name && !it.lost && cluster.peers.contains_key(uid)
            };
            let gone = cluster.layout.removed().iter().find(is_match);
            (*gone.ok_or_else(|| errors::node_not_found(name))?.0, None)
        }
        None => return Err(errors::node_not_found(name)),
    };
    match (dead, is_up(node, cluster, found.0)) {
        (true, true) => Err(errors::plan_rejected(
            format!("{name} is up"),
            "omit --dead so that the node hands off its data, or stop the node first",
        )),
        (false, false) => Err(errors::plan_rejected(
            format!("{name} is not up and cannot hand off its data"),
            &format!(
                "start the node, or add --dead and review the data loss in the plan\n\
                 {command} --dead --dry-run"
            ),
        )),
        _ => Ok(found),
    }
}

fn is_up(node: &Node, cluster: &Cluster, uid: Uid) -> bool {
    uid == node.uid || cluster.peers.get(&uid).is_some_and(|peer| peer.is_usable())
}

fn resolve_set_node(
    history: &History,
    index: &MemberIndex<'_>,
    requested: &SetNode,
    intent: &mut ResolvedChanges,
) -> Result<(), Failure> {
    let before = index.by_name.get(&requested.node[..]).copied();
    let before = before.ok_or_else(|| errors::node_not_found(&requested.node))?;
    let mut after = before.clone();
    let mut descriptions = Vec::new();
    let mut undo = SetNode { node: requested.node.clone(), ..SetNode::default() };
    if let Some(weight) = requested.weight.filter(|weight| *weight != before.weight) {
        descriptions.push(format!("weight {} → {weight}", before.weight));
        (after.weight, undo.weight) = (weight, Some(before.weight));
    }
    if let Some(zone) = requested.zone.clone().filter(|zone| *zone != before.zone) {
        descriptions.push(format!("zone {} → {zone}", before.zone));
        (after.zone, undo.zone) = (zone, Some(before.zone.clone()));
    }
    // The layout may not list the member's current address yet.
    if let Some(address) = &requested.address
        && let Some(previous) =
            [history.address_of(before), &before.address].into_iter().find(|it| it != address)
    {
        descriptions.push(format!("address {previous} → {address}"));
        (after.address, undo.address) = (address.clone(), Some(previous.to_owned()));
        intent.addresses.insert(before.uid, address.clone());
    }
    if !descriptions.is_empty() {
        intent.lines.push(format!("{} {}", requested.node, descriptions.join(", ")));
        intent.undo.push(change_to_wire(change::Change::Set(undo)));
        intent.changes.push(Change::Set(after));
    }
    Ok(())
}

async fn load_undo_changes(node: &Arc<Node>, op: &str) -> Result<Vec<change::Change>, Failure> {
    let (_, note) =
        ops::find_operation_note(node, op)?.ok_or_else(|| errors::operation_not_found(op))?;
    if note.undo.is_empty() {
        let reason = format!("{op} made no changes that can be undone");
        return Err(errors::plan_rejected(reason, "create a new plan instead"));
    }
    // Undo the changes in reverse order.
    Ok(note.undo.into_iter().rev().filter_map(|undo| undo.change).collect())
}

/// Plans the cancellation of an in-progress operation. Planning starts from the current location of
/// each partition, so partitions that have not been transferred yet stay where they are.
async fn resolve_cancellation(
    node: &Arc<Node>,
    cluster: &Cluster,
    index: &MemberIndex<'_>,
    op: &str,
    intent: &mut ResolvedChanges,
) -> Result<(), Failure> {
    let (id, note) =
        ops::find_operation_note(node, op)?.ok_or_else(|| errors::operation_not_found(op))?;
    let history = &cluster.history;
    intent.cancels = ops::operation_id(id, &note);
    intent.lines.insert(0, format!("cancel {}", intent.cancels));
    if !note.cancel_reason.is_empty() {
        return Ok(());
    }
    if history.undecided().changes.iter().any(|it| it.id == id) {
        // The other effects of a provisional change end when it is marked as cancelled.
        for undo in note.undo {
            if let Some(change::Change::Set(set)) = undo.change {
                resolve_set_node(
                    history,
                    index,
                    &SetNode { weight: None, zone: None, ..set },
                    intent,
                )?;
            }
        }
        return Ok(());
    }
    let of_op = history.layouts().iter().find(|layout| layout.id() == id);
    let before = of_op.and_then(|layout| layout.parents().first());
    let before = before.and_then(|id| history.layouts().iter().find(|it| it.id() == *id));
    let Some(before) = before else {
        let reason = format!("{op} has already completed");
        let (op, file) = (&intent.cancels, format!("{}-undo.json", intent.cancels));
        let undo = format!("kvctl plan create --undo {op} --out {file}");
        return Err(errors::plan_rejected(reason, &undo));
    };
    for mut change in load_undo_changes(node, op).await? {
        // A joining node that is down cannot hand off its data. The plan reports any resulting loss.
        if let change::Change::Remove(RemoveNode { node: name, dead })
        | change::Change::Replace(ReplaceNode { node: name, dead, .. }) = &mut change
        {
            *dead = index.by_name.get(&name[..]).is_some_and(|it| !is_up(node, cluster, it.uid));
        }
        resolve_change(node, cluster, index, &change, intent).await?;
    }
    intent.base = Some(build_current_placement(history, before, id));
    Ok(())
}

/// Returns whether a node with a full disk is removed. Like a dead node, it blocks other changes.
fn removes_full_node(node: &Node, cluster: &Cluster, intent: &ResolvedChanges) -> bool {
    let is_full = |uid: &Uid| match cluster.peers.get(uid) {
        Some(peer) => peer.is_disk_full(),
        None => node.admission.is_disk_full(),
    };
    intent.changes.iter().any(|change| matches!(change, Change::Remove { uid, .. } if is_full(uid)))
}

/// Builds placement tables that describe which replicas currently serve reads.
///
/// If operation `op` has already switched a partition's reads to the new replicas, the partition's
/// replicas are taken from the newest layout. Otherwise, they are taken from the `before` layout.
/// Table entries are indexes into the returned member list.
fn build_current_placement(
    history: &History,
    before: &Layout,
    op: LayoutId,
) -> (Vec<Member>, BTreeMap<TableKey, Table>) {
    let head = history.head();
    let members = history.members();
    let bits = history.partition_bits();
    let mut tables = BTreeMap::new();
    for keyspace in before.keyspaces().values() {
        let key = keyspace.table();
        if tables.contains_key(&key) {
            continue;
        }
        let old = before.tables()[&key].split_to(bits);
        let old = old.relabelled(before.members(), &members);
        let new = head
            .tables()
            .get(&key)
            .map(|table| table.split_to(bits).relabelled(head.members(), &members));
        let slots = (0..1_u32 << bits).flat_map(|partition| {
            let configs = history.partition_configs(keyspace.id(), partition);
            let has_moved = configs.iter().any(|config| config.origin == op && config.is_readable);
            let new = new.as_ref().filter(|_| has_moved);
            new.unwrap_or(&old).row(partition).to_vec()
        });
        tables.insert(key, Table::new(keyspace.n, slots.collect()));
    }
    (members, tables)
}

// === Conversions and descriptions ===

fn format_replace_command(name: &str, with: &NewMember) -> String {
    let (new_name, address) = (quoted(&with.name), quoted(&with.address));
    let mut command = format!("kvctl nodes replace {name} --with {new_name}={address}");
    if !with.zone.is_empty() {
        command += &format!(" --zone {}", quoted(&with.zone));
    }
    if with.weight > 0 {
        command += &format!(" --weight {}", with.weight);
    }
    command
}

fn build_remove_node(name: &str, dead: bool) -> RemoveNode {
    RemoveNode { node: name.to_owned(), dead }
}

fn to_new_member(member: &Member, layout: &Layout) -> NewMember {
    NewMember {
        region: region_to_wire(&member.region, layout),
        name: member.name.clone(),
        address: member.address.clone(),
        zone: member.zone.clone(),
        weight: member.weight,
    }
}

fn describe_member(member: &Member, layout: &Layout) -> String {
    let place = format!("zone {} weight {} at {}", member.zone, member.weight, member.address);
    match region_to_wire(&member.region, layout) {
        region if region.is_empty() => place,
        region => format!("region {region} {place}"),
    }
}

fn format_dead_suffix(dead: bool) -> &'static str {
    if dead { " (dead)" } else { "" }
}
