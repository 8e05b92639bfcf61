//! Proposes the provisional changes, in order, once a majority is reachable. A change that no longer
//! applies is cancelled. The keyspaces that it created are kept, because they may contain data.

use super::draft::Draft;
use super::ops::format_operation_id;
use super::provisional::list_affected_keyspaces;
use super::{Planner, intent, staleness};
use kvd_cluster::membership::commit::{self, CommitOptions};
use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::{Cluster, Node};
use kvd_core::id::{KeyspaceId, LayoutId};
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{Change, ProvisionalChange};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use prost::Message;
use proto::v1::{Level, Note, ProvisionalRequest, change};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The random delay before an attempt, for each member. It keeps the members from competing.
const STAGGER: Duration = Duration::from_millis(300);
/// How long a membership change is retried before it is cancelled. Its validation can fail while
/// links reopen.
const RETRY_FOR: Duration = Duration::from_secs(10);
/// The maximum length of a cancellation reason, in characters.
const REASON_CHARS_MAX: usize = 1024;

/// Resolves provisional changes until the node stops.
#[boxed]
pub async fn run(planner: Planner) {
    let (node, mut layouts) = (&planner.node, planner.node.layouts.subscribe());
    let is_pending = || node.cluster().is_ok_and(|it| !it.history.undecided().changes.is_empty());
    let (mut majority_since, mut invalid_since) = (None, None);
    while layouts.wait_for(|()| is_pending()).await.is_ok() {
        let members = node.cluster().map_or(1, |it| it.layout.members().len() as u32);
        tokio::time::sleep(clock::jitter(STAGGER * members)).await;
        let Some(cluster) = node.cluster().ok().filter(|it| it.is_majority_reachable()) else {
            (majority_since, invalid_since) = (None, None);
            continue;
        };
        let since = *majority_since.get_or_insert_with(clock::now);
        let next = cluster.history.undecided().changes.iter().find(|change| {
            !staleness::destroys_data(change)
                || staleness::is_awaited_since(node, change.id, since)
                || find_cancellation_reason(&cluster, change).is_some()
        });
        if let Some(change) = next {
            invalid_since.take_if(|(id, _)| *id != change.id);
            if let Err(failure) =
                Box::pin(resolve(&planner, &cluster, change, &mut invalid_since)).await
            {
                tracing::debug!(
                    why = failure.why,
                    "failed to decide a provisional change; retrying"
                );
            }
        }
        majority_since.take_if(|_| !is_pending());
    }
}

/// Returns the reason why `change` must be cancelled, if that is evident without planning it.
fn find_cancellation_reason(cluster: &Cluster, change: &ProvisionalChange) -> Option<String> {
    let (history, layout) = (&cluster.decided, cluster.decided.head());
    let pending = &history.undecided().changes;
    let is_gone = |id: &u64| layout.has_dropped(KeyspaceId(*id));
    if let Some(by) = pending.iter().find(|it| it.cancels == Some(change.id)) {
        Some(format!("it was cancelled by {}", format_operation_id(by.id)))
    } else if layout.may_have_forgotten(change) {
        Some("it is too old to determine whether it has already been applied".into())
    } else if let Some(it) = change.created.iter().find(|it| layout.keyspace(&it.name).is_some()) {
        Some(format!("another keyspace named {} was created first", it.name))
    } else if staleness::decode_request(change).keyspaces.iter().any(is_gone) {
        Some("its keyspace has been truncated or deleted".into())
    } else if staleness::destroys_data(change) {
        staleness::find_conflict(history, change, None)
    } else {
        None
    }
}

async fn resolve(
    planner: &Planner,
    cluster: &Cluster,
    change: &ProvisionalChange,
    invalid_since: &mut Option<(LayoutId, Instant)>,
) -> Result<(), Failure> {
    let (node, cluster) = (&planner.node, Arc::new(cluster.without_provisional()));
    let request = staleness::decode_request(change);
    let note = request.note.clone().unwrap_or_default();
    let may_be_transient = request.changes.iter().any(depends_on_reachability);
    let reason = if let Some(reason) = find_cancellation_reason(&cluster, change) {
        reason
    } else {
        let replanned = replan(planner, Arc::clone(&cluster), change, request).await;
        let intent = replanned.as_ref().ok().map(|draft| &draft.intent);
        match (staleness::find_conflict(&cluster.decided, change, intent), replanned) {
            (Some(conflict), _) => conflict,
            (None, Ok(draft)) => {
                // The previous values may differ from those that the operator saw.
                let is_current = change.created.is_empty() && !draft.intent.lines.is_empty();
                let (lines, undo) = (draft.intent.lines.clone(), draft.intent.undo.clone());
                let note = if is_current { Note { lines, undo, ..note } } else { note };
                draft.commit(node, &note, CommitOptions::default()).await?;
                node.events.add(
                    EventCode::Operation,
                    Level::Ok,
                    format!("applied provisional change {}", format_operation_id(change.id)),
                );
                return Ok(());
            }
            (None, Err(failure))
                if may_be_transient
                    && invalid_since.get_or_insert((change.id, clock::now())).1.elapsed()
                        < RETRY_FOR =>
            {
                return Err(failure);
            }
            (None, Err(failure)) => format!("{}: {}", failure.what, failure.why),
        }
    };
    let reason = reason.chars().take(REASON_CHARS_MAX).collect();
    cancel(
        node,
        change,
        Note {
            cancel_reason: reason,
            undo: Vec::new(),
            cancels: String::new(),
            keeps_data: true,
            ..note
        },
    )
    .await
}

fn depends_on_reachability(requested: &proto::v1::Change) -> bool {
    use change::Change::{Add, Cancel, Remove, Replace, Undo};
    matches!(requested.change, Some(Add(_) | Remove(_) | Replace(_) | Undo(_) | Cancel(_)))
}

async fn replan(
    planner: &Planner,
    cluster: Arc<Cluster>,
    change: &ProvisionalChange,
    mut request: ProvisionalRequest,
) -> Result<Draft, Failure> {
    // These keyspaces must keep the IDs under which their data is stored.
    let created = change.created.iter().cloned().map(Change::CreateKeyspace).collect();
    request.changes.retain(|requested| match &requested.change {
        Some(change::Change::CreateKeyspace(new)) => {
            change.created.iter().all(|it| it.name != new.name)
        }
        _ => true,
    });
    let mut intent = intent::resolve_changes(planner, &cluster, &request.changes, created).await?;
    if !list_affected_keyspaces(&cluster.layout, &intent.changes)
        .iter()
        .all(|id| request.keyspaces.contains(id))
    {
        return Err(errors::plan_stale("its keyspace has been renamed, truncated or recreated"));
    }
    if !intent.dead.is_empty() {
        return Err(errors::plan_stale("it would now remove a node as dead"));
    }
    intent.changes.push(Change::Resolve(change.id));
    let draft = Draft::new(planner, cluster, intent, request.changes).await?;
    draft.check_forces(&request.force).map(|()| draft)
}

async fn cancel(node: &Arc<Node>, change: &ProvisionalChange, note: Note) -> Result<(), Failure> {
    let build_child = |history: &History| {
        let head = history.head();
        if head.has_resolved(change) {
            return Err(errors::plan_stale("another node has resolved the change"));
        }
        let (mut note, mut changes) = (note.clone(), vec![Change::Resolve(change.id)]);
        for keyspace in change.keyspaces_for(head) {
            let renamed =
                change.created.iter().find(|it| it.original_name.as_ref() == Some(&keyspace.name));
            note.cancel_reason += &match renamed {
                Some(old) => {
                    format!("; provisional keyspace {} was renamed to {}", old.name, keyspace.name)
                }
                None => format!("; keyspace {} was kept", keyspace.name),
            };
            changes.push(Change::CreateKeyspace(keyspace));
        }
        head.with_changes(&changes, note.encode_to_vec(), None)
            .map_err(|it| errors::layout_rejected(&it))
    };
    commit::commit_layout(node, CommitOptions::default(), &build_child).await?;
    let text = format!(
        "cancelled provisional change {}: {}",
        format_operation_id(change.id),
        note.cancel_reason
    );
    node.events.add(EventCode::Operation, Level::Degraded, text);
    Ok(())
}
