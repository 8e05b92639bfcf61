//! Builds the layout and the plan that result from validated changes.

use super::resolved::ResolvedChanges;
use super::sizes::SizeEstimates;
use super::{Planner, effects, ops};
use kvd_cluster::membership::commit::{self, CommitError, CommitOptions};
use kvd_cluster::membership::exchange;
use kvd_cluster::node::{Cluster, Node, presence};
use kvd_core::id::LayoutId;
use kvd_core::placement::history::{History, KeyspaceSizes};
use kvd_core::placement::layout::{Change, Layout, LayoutError, OutageChange};
use kvd_net::errors::{self, Failure};
use prost::Message;
use proto::prose::format_names;
use proto::v1::{self, FailedJoin, KeyspaceSize, Note, Plan};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A change that is ready to be committed on top of the newest layout in `cluster`.
pub(super) struct Draft {
    pub(super) cluster: Arc<Cluster>,
    pub(super) intent: ResolvedChanges,
    pub(super) plan: Plan,
    /// The warnings of the plan that concern disk usage.
    pub(super) full_disks: Vec<String>,
    moving_sizes: Vec<KeyspaceSize>,
    keeps_data: bool,
    /// The current number of members if the change increases it, and otherwise 0.
    grows_from: u32,
}

impl Draft {
    /// Plans `intent` around the nodes that are unreachable.
    pub(super) async fn new(
        planner: &Planner,
        cluster: Arc<Cluster>,
        mut intent: ResolvedChanges,
        requested: Vec<v1::Change>,
    ) -> Result<Self, Failure> {
        let node = &planner.node;
        // A new keyspace has no data to move, and a minority cannot tell which nodes are really down.
        let only_creates = intent
            .changes
            .iter()
            .all(|it| matches!(it, Change::CreateKeyspace(_) | Change::Resolve(_)));
        if cluster.history.is_ordered() && !only_creates && cluster.is_majority_reachable() {
            intent.down = presence::list_unreachable_members(node, &cluster);
        }
        let child = node.offload(|| build_child_layout(&cluster.history, &intent, Vec::new()))?;
        let sizes = SizeEstimates::collect(node, &cluster).await.with_joining_disks(&intent.disks);
        let moving_sizes = node.offload(|| sizes.list_moving(&cluster.layout, &child));
        let plan = node.offload(|| {
            effects::build_plan(planner, &cluster, &sizes, &intent, requested, &child)
        })?;
        let keeps_data = node.offload(|| child.keeps_data_of(&cluster.layout));
        let full_disks = node.offload(|| effects::describe_full_disks(&child, &sizes, &plan.nodes));
        let members = cluster.layout.members().len();
        let grows_from = if child.members().len() > members { members as u32 } else { 0 };
        Ok(Self { cluster, intent, plan, full_disks, moving_sizes, keeps_data, grows_from })
    }

    /// Fails if the plan does not pass a safety check that `force` leaves in place.
    pub(super) fn check_forces(&self, force: &[String]) -> Result<(), Failure> {
        match self.plan.forces.iter().find(|check| !force.contains(check)) {
            Some(check) => Err(errors::plan_rejected(
                self.plan.warnings.join("; "),
                &format!("to proceed anyway, add --force={check}"),
            )),
            None => Ok(()),
        }
    }

    /// Commits the change, unless another one is decided first.
    pub(super) async fn commit(
        &self,
        node: &Arc<Node>,
        note: &Note,
        options: CommitOptions,
    ) -> Result<LayoutId, CommitError> {
        let is_cancellation = self.intent.base.is_some();
        let note = Note {
            copies: self.plan.keyspace_copies_moved,
            bytes: self.plan.bytes_moved,
            keeps_data: self.keeps_data,
            grows_from: self.grows_from,
            sizes: self.moving_sizes.clone(),
            failed_joins: node.offload(|| find_failed_joins(&self.cluster, &self.intent)),
            ..note.clone()
        };
        let build_child = |history: &History| {
            if history.head().id() != self.cluster.layout.id() {
                return Err(errors::plan_stale("another change was applied first"));
            }
            if is_cancellation && history.is_settled() {
                return Err(errors::plan_stale(
                    "the operation completed before it could be cancelled",
                ));
            }
            // A level may have been activated since the plan was checked.
            self.intent.check_protocol_levels(node)?;
            build_child_layout(history, &self.intent, note.encode_to_vec())
        };
        // The limit precedes the layout, so that no node fetches data without it.
        let (limit, previous_limit) =
            (self.intent.bytes_per_second, self.cluster.history.control().bytes_per_second);
        if limit.is_some() {
            set_rate_limit(node, limit).await?;
        }
        let options = CommitOptions { is_cancellation, ..options };
        let committed = commit::commit_layout(node, options, &build_child).await;
        if limit.is_some() && committed.is_err() {
            set_rate_limit(node, previous_limit).await?;
        }
        let id = committed?;
        if is_cancellation {
            // Resume rebalancing, because a paused operation cannot be reverted.
            let resumed = |history: &History| history.with_control(Some(false), None);
            exchange::update_history(node, |it| Ok(it.control().paused.then(|| resumed(it))))
                .await?;
        }
        Ok(id)
    }
}

async fn set_rate_limit(node: &Arc<Node>, bytes_per_second: Option<u64>) -> Result<(), Failure> {
    let update = |history: &History| Ok(Some(history.with_rate_limit(bytes_per_second)));
    exchange::update_history(node, update).await?;
    exchange::push_to_peers(node).await;
    Ok(())
}

fn build_child_layout(
    history: &History,
    intent: &ResolvedChanges,
    note: Vec<u8>,
) -> Result<Layout, Failure> {
    let base = intent.base.as_ref().map(|(members, tables)| (&members[..], tables));
    let changes = [&intent.changes[..], &[Change::Avoid(intent.down.clone())]].concat();
    let child = history.head().with_changes(&changes, note, base);
    child.map_err(|error| {
        let advice = match &error {
            LayoutError::NAboveMembers { keyspace, members, .. } => {
                format_lower_n_advice(history.head(), keyspace, *members as u8) // fewer than N
            }
            LayoutError::NAboveRegion { keyspace, region, .. } => format!(
                "add nodes to region {region}, or give keyspace {keyspace} fewer replicas there with --regions\nkvctl regions list"
            ),
            LayoutError::NoDefaultKeyspace => {
                "delete its data instead\nkvctl keyspaces truncate default".to_owned()
            }
            _ => "revise the plan".to_owned(),
        };
        errors::plan_rejected(error.to_string(), &advice)
    })
}

/// Returns a message that explains how to lower a keyspace's replication factor to fit a cluster of
/// size `nodes`.
fn format_lower_n_advice(layout: &Layout, keyspace: &str, nodes: u8) -> String {
    if layout.keyspace(keyspace).is_some_and(|before| before.n > nodes) {
        format!("kvctl quorum set -k {keyspace} --n {nodes}")
    } else {
        format!("use at most N={nodes}, or add nodes first")
    }
}

/// Finds the operations with a joining node that `intent` removes or marks out before it has all of its data.
/// The new operation records them, because the progress of a transition is discarded when it settles.
fn find_failed_joins(cluster: &Cluster, intent: &ResolvedChanges) -> Vec<FailedJoin> {
    let (mut removed, mut out) = (BTreeSet::new(), BTreeSet::new());
    for change in &intent.changes {
        match change {
            Change::Remove { uid, .. } | Change::Replace { uid, .. } => _ = removed.insert(*uid),
            Change::Outage(OutageChange::MarkOut { uid, .. }) => _ = out.insert(*uid),
            _ => {}
        }
    }
    if !intent.cancels.is_empty() || (removed.is_empty() && out.is_empty()) {
        return Vec::new();
    }
    let progress = cluster.history.transitions().compute_progress(|_| KeyspaceSizes::new());
    let transitions = cluster.history.layouts().windows(2).zip(&progress[1..]);
    Vec::from_iter(transitions.filter_map(|(pair, progress)| {
        let mut joining =
            progress.by_node.iter().filter(|(uid, _)| pair[0].member(**uid).is_none());
        let failed = joining.clone().filter(|(uid, inbound)| {
            inbound.copies_left() > 0 && (removed.contains(uid) || out.contains(uid))
        });
        let subject = format_names(&cluster.names_of(failed.map(|(uid, _)| uid)), " was", " were")?;
        let action = if removed.is_empty() { "marked out" } else { "removed" };
        Some(FailedJoin {
            op: ops::operation_id(pair[1].id(), &ops::decode_operation_note(pair[1].note())),
            reason: format!("{subject} {action} before the transfer was complete"),
            is_reverted: joining.all(|(uid, _)| removed.contains(uid)),
        })
    }))
}
