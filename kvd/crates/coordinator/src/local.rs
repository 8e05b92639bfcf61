//! Coordinates a write on this node.

use super::replication::{self, WritePlan};
use super::value;
use super::write::{Origin, ValidatedWrite};
use kvd_cluster::node::Node;
use kvd_cluster::store_errors::store_error_to_failure;
use kvd_core::placement::preference::ReplicaSets;
use kvd_core::value::Value;
use kvd_core::version::object::{WriteAction, WriteRejection};
use kvd_core::version::vector::Actor;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_storage::StoreError;
use proto::v1::WriteReply;
use std::sync::Arc;

/// Applies the write to the local store, which assigns its version, and then waits for a write quorum.
pub(crate) async fn coordinate(
    node: &Arc<Node>,
    mut write: ValidatedWrite,
    mut replica_sets: ReplicaSets,
    origin: Origin,
) -> Result<WriteReply, Failure> {
    if write.is_put() && node.admission.is_disk_full() {
        return Err(errors::disk_full(&write.cluster.name_of(node.uid)));
    }

    // Checking the quorum first lets the client know that a rejected write was not applied.
    let initial = replication::start_replication(node, &mut write, &mut replica_sets).await?;
    // A fallback never coordinates a touch, because a read of all replicas must find every touch. See
    // `ReadCoverage`.
    let may_coordinate =
        write.intent.action != WriteAction::Touch || replica_sets.primaries.contains(&node.uid);
    let Some((state, steps)) = initial.filter(|_| may_coordinate) else {
        return Err(write.too_few_replicas_error(&replica_sets));
    };

    if let Some(Value::Plain(sent)) = &write.intent.record.value {
        let stored =
            value::encode_for_storage(write.compression, sent.clone(), write.deadline).await?;
        write.intent.record.value = Some(stored);
    }

    // The write holds the object that it reads until it is replicated.
    let lease = node.admission.reads.lease();
    write.reserve_siblings(node, &lease).await?;
    if write.is_blind_delete() {
        Box::pin(write.read_values_to_delete(node, &lease, origin)).await?;
    } else if write.intent.needs_replica_read() {
        Box::pin(write.read_from_quorum(node, &lease)).await?;
        if write.intent.needs_wider_read(clock::now_ms()) {
            Box::pin(write.read_from_reachable_replicas(node, &lease, &replica_sets)).await?;
        }
    }

    // The store may ask for a wider read. Each read prevents that from recurring, so the loop is bounded.
    let (prepared, synced) = loop {
        if origin == Origin::Peer && write.is_too_late_to_apply() {
            return Err(errors::forwarded_write_expired());
        }
        write.window.check()?;

        let (key, intent) = (write.key.clone(), write.intent.clone());
        let fresh_actor = Actor(clock::random_u64());
        let (mut prepared, synced) =
            node.store.coordinate(key, intent, state.fallback_for(), clock::now_ms(), fresh_actor);
        let Ok(response) = tokio::time::timeout_at(write.deadline, &mut prepared).await else {
            let applied = Box::pin(async { Vec::from_iter(prepared.await) });
            let plans = vec![WritePlan { write, replica_sets, state, steps }];
            return Err(replication::abandon_writes(node, plans, applied).remove(0));
        };

        match response.map_err(|_| errors::storage_writer_exited())? {
            Ok(prepared) => break (prepared, synced),
            Err(StoreError::Refused(WriteRejection::NeedsRead)) => {
                Box::pin(write.read_from_reachable_replicas(node, &lease, &replica_sets)).await?;
            }
            Err(StoreError::Refused(WriteRejection::NeedsQuorumRead)) => {
                Box::pin(write.read_overlapping_quorum(node, &lease, &replica_sets)).await?;
            }
            Err(error) => return Err(describe_rejection(&write, &error)),
        }
    };

    let plan = WritePlan { write, replica_sets, state, steps };
    replication::replicate(node, plan, prepared, replication::share_local_sync(synced)).await
}

fn describe_rejection(write: &ValidatedWrite, error: &StoreError) -> Failure {
    match error {
        StoreError::Refused(WriteRejection::NotOneValue(values)) => {
            errors::touch_requires_one_value(write.key.bytes(), *values)
        }
        StoreError::Refused(WriteRejection::NotANumber) => {
            errors::value_not_a_number(write.key.bytes())
        }
        StoreError::Refused(WriteRejection::ConflictingIntegers(count)) => {
            errors::conflicting_integers(write.key.bytes(), *count)
        }
        error => store_error_to_failure(error),
    }
}
