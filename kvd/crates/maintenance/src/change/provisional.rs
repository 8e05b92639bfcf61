//! Queues the changes that an operator forces without a majority. See
//! [`kvd_core::placement::layout::ProvisionalChange`].

use super::draft::Draft;
use super::effects::FORCE_DATA_LOSS;
use super::ops::format_operation_id;
use super::staleness;
use kvd_cluster::membership::exchange;
use kvd_cluster::node::{Cluster, Node};
use kvd_core::id::LayoutId;
use kvd_core::placement::history::{History, PROVISIONAL_CHANGES_MAX};
use kvd_core::placement::layout::{Change, Layout, ProvisionalChange};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use prost::Message;
use proto::v1::{Note, ProvisionalRequest};
use std::sync::Arc;

/// Fails while provisional changes are pending, because a new change is planned on top of them. A
/// change that destroys data is ignored, because it may wait for a confirmation indefinitely.
pub(super) fn check_none_pending(cluster: &Cluster) -> Result<(), Failure> {
    let mut pending = cluster.history.undecided().changes.iter();
    let Some(first) = pending.find(|change| !staleness::destroys_data(change)) else {
        return Ok(());
    };
    let reason = format!(
        "{} is provisional, and a majority of the nodes must decide it first",
        format_operation_id(first.id)
    );
    Err(errors::plan_rejected(reason, "retry when that operation has been decided"))
}

/// Returns the IDs of the existing keyspaces that `changes` modify, map or delete.
pub(super) fn list_affected_keyspaces(base: &Layout, changes: &[Change]) -> Vec<u64> {
    let find = |change: &Change| match change {
        Change::SetKeyspace(it) | Change::TruncateKeyspace(it) => Some(it.id().0),
        Change::DropKeyspace(id) => Some(id.0),
        Change::MapRedisDatabase(_, Some((name, _))) => Some(base.keyspace(name)?.id().0),
        _ => None,
    };
    changes.iter().filter_map(find).collect()
}

/// Records `draft` as a provisional change, and returns the change's ID.
pub(super) async fn queue(
    node: &Arc<Node>,
    Draft { cluster, intent, plan, .. }: &Draft,
    note: Note,
    mut force: Vec<String>,
) -> Result<LayoutId, Failure> {
    // The operator has not accepted a loss that the plan does not show.
    force.retain(|check| check != FORCE_DATA_LOSS || plan.forces.contains(check));
    let id = LayoutId(clock::random_u128());
    let request = ProvisionalRequest {
        note: Some(Note { provisional_id: id.to_bytes().to_vec().into(), ..note }),
        changes: plan.changes.clone(),
        force,
        keyspaces: list_affected_keyspaces(&cluster.layout, &intent.changes),
    };
    let mut change =
        ProvisionalChange::new(id, &cluster.layout, &intent.changes, request.encode_to_vec());
    let update = |history: &History| {
        let pending = &history.undecided().changes;
        if history.head().id() != cluster.layout.id()
            || *pending != cluster.history.undecided().changes
        {
            return Err(errors::plan_stale("another change was applied first"));
        }
        if pending.len() >= PROVISIONAL_CHANGES_MAX {
            let reason = format!(
                "the limit of {PROVISIONAL_CHANGES_MAX} provisional changes has been reached"
            );
            return Err(errors::plan_rejected(
                reason,
                "restore a majority of the nodes\nkvctl status",
            ));
        }
        change.cancels =
            pending.iter().map(|it| it.id).find(|it| format_operation_id(*it) == intent.cancels);
        let mut next = history.clone().with_provisional(change);
        for (uid, address) in &intent.addresses {
            next = next.with_address(*uid, address.clone());
        }
        Ok(Some(next))
    };
    exchange::update_history(node, update).await?;
    exchange::push_to_peers(node).await;
    staleness::confirm(node, id);
    Ok(id)
}
