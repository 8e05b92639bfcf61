//! Keeps a provisional change from overriding what happened after it was made. Its node may have
//! been down for days.
//!
//! A change is cancelled if a later decision gave the same setting another value. A change that
//! destroys data is applied only while its requester is still waiting for it, and does not delay
//! other changes.

use super::effects::FORCE_DATA_LOSS;
use super::keyspaces::list_value_settings;
use super::resolved::ResolvedChanges;
use kvd_cluster::node::Node;
use kvd_core::id::LayoutId;
use kvd_core::placement::history::History;
use kvd_core::placement::layout::ProvisionalChange;
use kvd_runtime::clock;
use prost::Message;
use proto::v1::change::Change;
use proto::v1::{self, Note, ProvisionalRequest};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The longest interval between two polls of a requester that is still waiting.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(10);

pub(super) fn decode_request(change: &ProvisionalChange) -> ProvisionalRequest {
    ProvisionalRequest::decode(&change.request[..]).unwrap_or_default()
}

/// Returns whether a provisional change truncates or deletes a keyspace.
pub(super) fn destroys_data(change: &ProvisionalChange) -> bool {
    use Change::{Cancel, DropKeyspace, TruncateKeyspace, Undo};
    let request = decode_request(change);
    let mut changes = request.changes.iter().flat_map(|requested| &requested.change);
    request.force.iter().any(|check| check == FORCE_DATA_LOSS)
        && changes
            .any(|kind| matches!(kind, TruncateKeyspace(_) | DropKeyspace(_) | Undo(_) | Cancel(_)))
}

/// Records that an operator has just requested the provisional change `id`.
pub(super) fn confirm(node: &Node, id: LayoutId) {
    let mut awaited = node.layouts.awaited_changes.lock();
    awaited.retain(|_, polled| polled.elapsed() < POLL_INTERVAL_MAX);
    awaited.insert(id, clock::now());
}

/// Extends the confirmation of `id`, unless it has already expired.
pub(super) fn record_poll(node: &Node, id: LayoutId) {
    let mut awaited = node.layouts.awaited_changes.lock();
    if let Some(polled) = awaited.get_mut(&id).filter(|at| at.elapsed() < POLL_INTERVAL_MAX) {
        *polled = clock::now();
    }
}

/// Returns whether the requester of `id` is still waiting, and has polled after `since`.
pub(super) fn is_awaited_since(node: &Node, id: LayoutId, since: Instant) -> bool {
    let awaited = node.layouts.awaited_changes.lock();
    awaited.get(&id).is_some_and(|polled| *polled >= since && polled.elapsed() < POLL_INTERVAL_MAX)
}

/// Returns the reason why a later decision in `history` rules out `change`, if one does. `replanned`
/// is the change as it would be applied now, which omits the settings that already have its values.
pub(super) fn find_conflict(
    history: &History,
    change: &ProvisionalChange,
    replanned: Option<&ResolvedChanges>,
) -> Option<String> {
    let own = decode_request(change).note?;
    let settings = list_settings(replanned.map_or(&own.undo, |it| &it.undo));
    let Some(later) = history.notes_after(change.epoch) else {
        let reason = "too many changes were decided after it to rule out a conflict";
        return (!settings.is_empty()).then(|| reason.into());
    };
    let mut later = later.into_iter().filter_map(|note| Note::decode(note).ok());
    later.find_map(|note| {
        // Provisional changes are decided in order, so an older one does not override this one.
        let is_older = !note.provisional_id.is_empty() && note.at_ms <= own.at_ms;
        let setting = list_settings(&note.undo).into_iter().find(|it| settings.contains(it))?;
        (!is_older)
            .then(|| format!("a later operation changed {setting}: {}", note.lines.join(", ")))
    })
}

/// Describes the settings that an operation changes. Its undo steps name exactly those settings.
fn list_settings(undo: &[v1::Change]) -> BTreeSet<String> {
    undo.iter().flat_map(|undo| &undo.change).flat_map(describe_settings).collect()
}

fn describe_settings(change: &Change) -> Vec<String> {
    let select = |fields: &[(bool, &str)], owner: &str| {
        let changed = fields.iter().filter(|(is_set, _)| *is_set);
        changed.map(|(_, name)| format!("the {name} of {owner}")).collect()
    };
    match change {
        Change::Add(v1::NewMember { name: node, .. })
        | Change::Remove(v1::RemoveNode { node, .. })
        | Change::Set(v1::SetNode { node, .. }) => vec![format!("node {node}")],
        Change::Replace(v1::ReplaceNode { node, with, .. }) => {
            let names = with.iter().map(|member| &member.name).chain([node]);
            names.map(|name| format!("node {name}")).collect()
        }
        Change::Hold(hold) => vec![format!("the hold on {}", hold.node)],
        Change::SetKeyspace(set) => vec![format!("the replication of keyspace {}", set.name)],
        Change::ConfigureKeyspace(set) => {
            select(&list_value_settings(set), &format!("keyspace {}", set.name))
        }
        Change::SetCluster(set) => select(
            &[
                (set.fallbacks_max.is_some(), "fallback limit"),
                (set.full_mesh_max.is_some(), "full mesh limit"),
                (set.out_after_ms.is_some(), "re-replication delay"),
            ],
            "the cluster",
        ),
        Change::MapRedisDatabase(database) => vec![format!("Redis database {}", database.number)],
        Change::Spread(_) => vec!["the zone spread".into()],
        Change::RenameRegion(_) => vec!["the name of the first region".into()],
        // A keyspace that was created, truncated or deleted in the meantime is detected by its ID.
        Change::CreateKeyspace(_) | Change::DropKeyspace(_) | Change::TruncateKeyspace(_) => {
            Vec::new()
        }
        Change::Rebalance(_) | Change::Undo(_) | Change::Cancel(_) => Vec::new(),
    }
}
