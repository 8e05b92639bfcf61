//! Executes batched puts and deletes. Writes are grouped by coordinator, and fall back to
//! single-key writes where necessary.

use super::{CALL_KEYS_MAX, CONCURRENCY_MAX, gets};
use crate::forward::Forwarder;
use crate::replication::{self, BatchedWriteResult, WritePlan};
use crate::response::ReadPurpose;
use crate::stages;
use crate::write::{Arrival, ClientWrite, Origin, Precedence, ValidatedWrite, WriteFields};
use crate::{put, value};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, join_all};
use futures_util::stream::{self, StreamExt};
use kvd_cluster::node::{Node, compute_deadline};
use kvd_cluster::observed::vary_limit;
use kvd_cluster::store_errors::store_error_to_failure;
use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::placement::layout::ConflictPolicy;
use kvd_core::quorum::route::Coordinator;
use kvd_core::quorum::write::Write;
use kvd_core::value::Value;
use kvd_core::version::object::WriteRejection;
use kvd_core::version::vector::Actor;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::window::WriteWindow;
use kvd_runtime::clock;
use kvd_storage::StoreError;
use proto::v1::{Consistency, GetManyRequest, WriteReply, get_outcome};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum size, in bytes, of a value that is batched with other writes. Larger values are written
/// individually, because they gain little from batching and would delay the other writes.
const VALUE_BYTES_MAX: usize = 64 * 1024;

/// The maximum total size of the values in one call to a replica.
const CALL_BYTES_MAX: usize = 512 * 1024;

/// One put or delete within a batch request.
pub(super) struct BatchItem {
    /// The index of the write within the batch.
    index: usize,
    request: ClientWrite,
    origin: Origin,
    /// The precedence of the first attempt, which is chosen when the write is routed.
    precedence: Precedence,
    started: Instant,
    /// Whether the write is a delete whose read-before-write found no version of the key.
    has_nothing_to_delete: bool,
}

/// The index of a write within its batch, and the write's result.
type IndexedResult = (usize, Result<WriteReply, Failure>);

/// The execution route for one write in a batch: batched locally, batched and forwarded, or written
/// individually.
enum WriteRoute {
    /// This node coordinates the write together with other writes from the batch.
    Local(Box<WritePlan>),
    /// The write is forwarded to the given replica together with other writes from the batch.
    Forward(Uid, Box<ValidatedWrite>),
    Individual,
    /// The write is a delete of a key that has no versions, so it succeeds without a tombstone.
    Skip,
}

/// The work that remains for a write after the batched write step.
enum RemainingWork {
    /// The write has not been attempted, and must run as a single-key write.
    Write,
    /// Forwarding failed, and the write is retried as a single write.
    Retry(Forwarder),
    /// The write was applied locally, and its replication may be unfinished.
    Replication(BatchedWriteResult),
    Done(Result<WriteReply, Failure>),
}

/// Executes a batch of writes and returns their results in order. Writes to the same key run
/// sequentially.
pub(super) async fn write_all(
    node: &Arc<Node>,
    mut items: Vec<BatchItem>,
) -> Vec<Result<WriteReply, Failure>> {
    let mut completed = Vec::with_capacity(items.len());
    while !items.is_empty() {
        let mut keys = HashSet::new();
        let is_first = |item: &BatchItem| {
            let fields = item.request.fields();
            // The default keyspace has two names.
            let keyspace = if fields.keyspace == "default" { "" } else { fields.keyspace };
            keys.insert((keyspace.to_owned(), fields.key.clone()))
        };
        let (round, later) = items.into_iter().partition(is_first);
        completed.extend(write_distinct_keys(node, round).await.into_iter().flatten());
        items = later;
    }
    completed.sort_by_key(|(index, _)| *index);
    completed.into_iter().map(|(_, result)| result).collect()
}

async fn write_distinct_keys(
    node: &Arc<Node>,
    mut items: Vec<BatchItem>,
) -> Vec<Vec<IndexedResult>> {
    if let Ok(cluster) = node.cluster() {
        items.iter_mut().for_each(|item| item.request.pin_region_and_timeout(&cluster));
    }
    read_contexts(node, &mut items).await;
    // A group shares one replication plan. Puts and deletes need separate plans, because a replica
    // with a full disk accepts only deletes.
    let mut local = BTreeMap::<(KeyspaceId, bool), Vec<(BatchItem, WritePlan)>>::new();
    let mut forwarded = BTreeMap::<Uid, Vec<(BatchItem, ValidatedWrite)>>::new();
    let mut individual = Vec::new();
    for mut item in items {
        // A linearizable write gets its ID from a session.
        if !item.request.is_linearizable(node).unwrap_or(false) {
            item.request.ensure_request_id(clock::random_u128);
        }
        if item.origin == Origin::Client {
            item.precedence = Precedence::now(item.precedence.window);
        }
        match choose_route(node, &item) {
            Ok(WriteRoute::Local(plan)) => {
                let kind = (plan.write.key.keyspace(), plan.write.is_put());
                local.entry(kind).or_default().push((item, *plan));
            }
            Ok(WriteRoute::Forward(to, write)) => {
                // The client's rank range may have raised the rank, which a retry must exceed.
                item.precedence = item.precedence.at_least(write.precedence().rank());
                forwarded.entry(to).or_default().push((item, *write))
            }
            Ok(WriteRoute::Individual) => individual.push((item, RemainingWork::Write)),
            Ok(WriteRoute::Skip) => {
                individual.push((item, RemainingWork::Done(Ok(WriteReply::default()))));
            }
            Err(failure) => individual.push((item, RemainingWork::Done(Err(failure)))),
        }
    }
    let mut groups: Vec<BoxFuture<'_, Vec<(BatchItem, RemainingWork)>>> = Vec::new();
    for group in local.into_values().flat_map(split_into_groups) {
        groups.push(coordinate_group(node, group).boxed());
    }
    for (replica, group) in forwarded {
        groups.extend(
            split_into_groups(group).into_iter().map(|group| forward_group(replica, group).boxed()),
        );
    }
    groups.push(std::future::ready(individual).boxed());
    join_all(groups.into_iter().map(|group| complete_group(node, group))).await
}

/// Reads the causal contexts for writes that replace the current values, using one batched get per
/// keyspace. If a key cannot be read, its write reads the context individually later. Forwarded
/// writes are skipped because they already carry a context.
async fn read_contexts(node: &Arc<Node>, items: &mut [BatchItem]) {
    let Ok(cluster) = node.cluster() else { return };
    let mut keyspaces = BTreeMap::<(String, String, Consistency), Vec<&mut BatchItem>>::new();
    for item in items {
        let WriteFields { keyspace: name, locality, .. } = item.request.fields();
        if item.origin == Origin::Client
            && item.check_deadline().is_ok()
            && item.request.replaces_current_values()
            && let Ok(keyspace) = cluster.keyspace(name)
            && keyspace.conflicts == ConflictPolicy::Siblings
        {
            // A delete must not succeed at `each` while another region still has a value.
            let is_each = item.is_delete()
                && locality.consistency == Consistency::Each as i32
                && keyspace.is_regional();
            let consistency = if is_each { Consistency::Each } else { Consistency::Unspecified };
            let read = (name.to_owned(), locality.region.to_owned(), consistency);
            keyspaces.entry(read).or_default().push(item);
        }
    }
    for ((keyspace, region, consistency), mut items) in keyspaces {
        // A reply may cover only the first keys.
        while let Some(first) = items.first() {
            let keys = items.iter().map(|item| item.request.fields().key.clone()).collect();
            let until = compute_deadline(first.started, first.request.fields().timeout_ms);
            // Leave the other half of the time for the writes.
            let timeout = until.saturating_duration_since(clock::now()) / 2;
            let timeout_ms = timeout.as_millis().max(1) as u32;
            let request = GetManyRequest {
                keyspace: keyspace.clone(),
                keys,
                timeout_ms,
                consistency: consistency.into(),
                region: region.clone(),
                ..Default::default()
            };
            let reply = gets::get_all(ReadPurpose::Replace, node, request, clock::now()).await;
            let outcomes = reply.map(|reply| reply.outcomes).unwrap_or_default();
            if outcomes.is_empty() {
                break;
            }
            for (item, outcome) in items.drain(..outcomes.len()).zip(outcomes) {
                // A counter's context can become stale, and only a single-key write rereads it.
                if let Some(get_outcome::Outcome::Found(reply)) = outcome.outcome
                    && !reply.siblings.iter().any(|sibling| sibling.is_counter)
                {
                    item.pin_context(reply.context);
                }
            }
        }
    }
}

/// Chooses the execution route for a write. A write can be batched only if it needs no
/// read-before-write, no fallback node and no memory reservation, and has only one replica config.
fn choose_route(node: &Node, item: &BatchItem) -> Result<WriteRoute, Failure> {
    let fields = item.request.fields();
    let is_forwarded = item.origin == Origin::Peer;
    let precedence = item.precedence;
    // This covers the rank and the batched context read, whose result individual writes also use.
    precedence.window.check()?;
    item.check_deadline()?;
    if node.cluster()?.keyspace(fields.keyspace)?.is_linearizable()
        || fields.value_len() > VALUE_BYTES_MAX
    {
        return Ok(WriteRoute::Individual);
    }
    let write = item.request.validate(node, precedence, item.started)?;
    if is_forwarded && write.is_too_late_to_apply() {
        return Err(errors::forwarded_write_expired());
    }
    if item.has_nothing_to_delete {
        return Ok(WriteRoute::Skip);
    }
    let is_lww = write.intent.record.rank.is_some();
    let needs_context = !is_forwarded && !is_lww && item.request.replaces_current_values();
    // A blind delete needs the single-key path, which repairs a corrupt local copy first and waits
    // for a lost forwarding attempt to expire.
    if needs_context || write.is_blind_delete() || write.intent.needs_replica_read() {
        return Ok(WriteRoute::Individual);
    }
    let replica_sets = write.replica_sets()?;
    if replica_sets.configs > 1 || write.large_sibling_bytes(node).is_some() {
        return Ok(WriteRoute::Individual);
    }
    match write
        .routing(node, &replica_sets, item.origin)
        .choose_coordinator(|uid| write.is_reachable(uid))
    {
        Coordinator::Local if !(write.is_put() && node.admission.is_disk_full()) => {
            if let Ok((state, steps)) = Write::start(write.build_write_spec(node, &replica_sets))
                && !state.may_use_fallbacks()
            {
                return Ok(WriteRoute::Local(Box::new(WritePlan {
                    write,
                    replica_sets,
                    state,
                    steps,
                })));
            }
        }
        Coordinator::Replica => {
            if let Some(&replica) = write.rank_coordinators(node, &replica_sets).first()
                && let Some(peer) = write.cluster.peers.get(&replica)
                && write.is_accepted_by(peer)
                && !peer.is_draining()
            {
                return Ok(WriteRoute::Forward(replica, Box::new(write)));
            }
        }
        Coordinator::Local | Coordinator::Reject => {}
    }
    Ok(WriteRoute::Individual)
}

/// Splits writes into non-empty groups, each small enough for one RPC.
fn split_into_groups<T>(writes: Vec<(BatchItem, T)>) -> Vec<Vec<(BatchItem, T)>> {
    let (mut groups, mut bytes) = (Vec::<Vec<_>>::new(), 0);
    for write in writes {
        let length = write.0.request.fields().value_len();
        bytes += length;
        match groups.last_mut() {
            Some(last)
                if last.len() < vary_limit("keys per batch write", CALL_KEYS_MAX, 2)
                    && bytes <= CALL_BYTES_MAX =>
            {
                last.push(write)
            }
            _ => {
                groups.push(vec![write]);
                bytes = length;
            }
        }
    }
    groups
}

/// Applies a group of writes in a single storage job and replicates them. The writes must belong to
/// the same keyspace, and must be either all puts or all deletes.
async fn coordinate_group(
    node: &Arc<Node>,
    group: Vec<(BatchItem, WritePlan)>,
) -> Vec<(BatchItem, RemainingWork)> {
    let (items, mut plans): (Vec<BatchItem>, Vec<WritePlan>) = group.into_iter().unzip();
    let mut writes = Vec::with_capacity(plans.len());
    for WritePlan { write, .. } in &mut plans {
        let record = &mut write.intent.record;
        if let (Some(codec), Some(Value::Plain(sent))) = (write.compression, &record.value) {
            record.value = Some(value::compress(codec, sent));
        }
        writes.push((write.key.clone(), write.intent.clone(), Actor(clock::random_u64())));
    }
    let (mut applied, synced) = node.store.coordinate_all(writes, clock::now_ms());
    let failed = |failure| RemainingWork::Done(Err(failure));
    let applied = match tokio::time::timeout_at(plans[0].write.deadline, &mut applied).await {
        Ok(Ok(Ok(applied))) => applied,
        // The layout has changed and nothing was stored, so each write is routed again.
        Ok(Ok(Err(StoreError::NotHolder))) => {
            return items.into_iter().map(|item| (item, RemainingWork::Write)).collect();
        }
        Ok(Ok(Err(error))) => return fail_all(items, &store_error_to_failure(&error)),
        Ok(Err(_)) => return fail_all(items, &errors::storage_writer_exited()),
        Err(_) => {
            let applied = applied.map(|late| late.ok().and_then(Result::ok).unwrap_or_default());
            let failures = replication::abandon_writes(node, plans, applied.boxed());
            return items.into_iter().zip(failures.into_iter().map(failed)).collect();
        }
    };
    let mut remaining = Vec::with_capacity(items.len());
    let (mut stored_items, mut stored) = (Vec::new(), Vec::new());
    for ((item, plan), applied) in items.into_iter().zip(plans).zip(applied) {
        match applied {
            Ok(prepared) => {
                stored_items.push(item);
                stored.push((plan, prepared));
            }
            Err(StoreError::Refused(WriteRejection::NeedsRead)) => {
                remaining.push((item, RemainingWork::Write));
            }
            Err(error) => remaining.push((item, failed(store_error_to_failure(&error)))),
        }
    }
    let results =
        replication::replicate_batch(node, stored, replication::share_local_sync(synced)).await;
    remaining
        .extend(stored_items.into_iter().zip(results.into_iter().map(RemainingWork::Replication)));
    remaining
}

fn fail_all(items: Vec<BatchItem>, failure: &Failure) -> Vec<(BatchItem, RemainingWork)> {
    items.into_iter().map(|item| (item, RemainingWork::Done(Err(failure.clone())))).collect()
}

async fn forward_group(
    replica: Uid,
    group: Vec<(BatchItem, ValidatedWrite)>,
) -> Vec<(BatchItem, RemainingWork)> {
    let (_, first) = &group[0];
    let requests: Vec<_> =
        group.iter().map(|(item, write)| (&item.request, write.precedence())).collect();
    let results = Forwarder::send_batch(&first.cluster, replica, &requests, first.deadline).await;
    let remaining = results.into_iter().map(|(forwarder, result)| match result {
        Some(result) => RemainingWork::Done(result),
        None => RemainingWork::Retry(forwarder),
    });
    group.into_iter().map(|(item, _)| item).zip(remaining).collect()
}

async fn complete_group(
    node: &Arc<Node>,
    group: BoxFuture<'_, Vec<(BatchItem, RemainingWork)>>,
) -> Vec<IndexedResult> {
    let items = stream::iter(group.await).map(|(item, remaining)| item.complete(node, remaining));
    items.buffer_unordered(CONCURRENCY_MAX).collect().await
}

impl BatchItem {
    pub(super) fn new(
        index: usize,
        request: ClientWrite,
        forwarded: Option<Precedence>,
        window: WriteWindow,
        started: Instant,
    ) -> Self {
        let origin = if forwarded.is_some() { Origin::Peer } else { Origin::Client };
        let precedence = forwarded.unwrap_or_else(|| Precedence::now(window));
        Self { index, request, origin, precedence, started, has_nothing_to_delete: false }
    }

    fn is_delete(&self) -> bool {
        matches!(self.request, ClientWrite::Delete(_))
    }

    /// Fails if the batch has timed out while this write was waiting for earlier ones. A forwarded
    /// write has a shorter limit, which its coordinator checks.
    fn check_deadline(&self) -> Result<(), Failure> {
        let deadline = compute_deadline(self.started, self.request.fields().timeout_ms);
        if self.origin == Origin::Client && clock::now() >= deadline {
            return Err(errors::batch_timed_out());
        }
        Ok(())
    }

    /// Makes the write replace exactly the versions that its read-before-write found.
    fn pin_context(&mut self, context: Bytes) {
        match &mut self.request {
            ClientWrite::Put(put) => (put.replace, put.context) = (false, context),
            // With an empty context the delete would be blind, and could remove a later write.
            ClientWrite::Delete(_) if context.is_empty() => self.has_nothing_to_delete = true,
            ClientWrite::Delete(delete) => (delete.replace, delete.context) = (false, context),
            ClientWrite::Add(_) | ClientWrite::Touch(_) | ClientWrite::Program(_) => {}
        }
    }

    async fn complete(self, node: &Arc<Node>, remaining: RemainingWork) -> IndexedResult {
        let (request, started) = (&self.request, self.started);

        let result = 'result: {
            let result = match remaining {
                RemainingWork::Write => match self.check_deadline() {
                    Ok(()) => break 'result self.write_individually(node, self.precedence).await,
                    Err(failure) => Err(failure),
                },
                RemainingWork::Retry(forwarder) => {
                    let precedence = forwarder.next_attempt(self.precedence);
                    let result = self.write_individually(node, precedence).await;
                    let qualify = |failure| {
                        request.with_retry_details(forwarder.mark_unknown_if_in_doubt(failure))
                    };
                    break 'result result.map_err(qualify);
                }
                RemainingWork::Replication(BatchedWriteResult::Unfinished(unfinished)) => {
                    let (plan, prepared, local) = *unfinished;
                    Box::pin(replication::replicate(node, plan, prepared, local)).await
                }
                RemainingWork::Replication(BatchedWriteResult::Acknowledged(reply)) => Ok(reply),
                RemainingWork::Done(result) => result,
            };
            stages::finish_batched(
                node,
                request,
                result,
                Arrival { origin: self.origin, precedence: self.precedence, started },
            )
            .await
        };
        if self.origin == Origin::Peer {
            return (self.index, result);
        }
        match self.is_delete() {
            true => node.stats.deletes.increment(),
            false => node.stats.puts.increment(),
        }
        (self.index, put::record_result(node, result, started))
    }

    fn write_individually<'a>(
        &self,
        node: &'a Arc<Node>,
        precedence: Precedence,
    ) -> BoxFuture<'a, Result<WriteReply, Failure>> {
        let arrival = Arrival { origin: self.origin, precedence, started: self.started };
        stages::write(node, self.request.clone(), arrival).boxed()
    }
}
