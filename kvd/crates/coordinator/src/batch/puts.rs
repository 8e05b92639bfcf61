//! Executes batched puts. Puts are grouped by coordinator, and fall back to single-key puts where
//! necessary.

use super::{CALL_KEYS_MAX, CONCURRENCY_MAX, gets};
use crate::forward::Forwarder;
use crate::replication::{self, BatchedPutResult, WritePlan};
use crate::response::ReadPurpose;
use crate::write::{ClientWrite, Precedence, ValidatedWrite, WriteFields};
use crate::{put, value};
use futures_util::future::{BoxFuture, FutureExt, join_all};
use futures_util::stream::{self, StreamExt};
use kvd_cluster::node::{Node, compute_deadline};
use kvd_cluster::store_errors::store_error_to_failure;
use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::placement::layout::ConflictPolicy;
use kvd_core::quorum::route::Coordinator;
use kvd_core::quorum::write::Write;
use kvd_core::value::Value;
use kvd_core::version::object::WriteRejection;
use kvd_core::version::vector::Actor;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_storage::StoreError;
use proto::v1::{GetManyRequest, WriteReply, get_outcome};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum size, in bytes, of a value that is batched with other puts. Larger values are written
/// individually, because they gain little from batching and would delay the other puts.
const VALUE_BYTES_MAX: usize = 64 * 1024;

/// The maximum total size of the values in one call to a replica.
const CALL_BYTES_MAX: usize = 512 * 1024;

/// One put within a batch request.
pub(super) struct BatchPut {
    /// The index of the put within the batch.
    pub(super) index: usize,
    pub(super) request: ClientWrite,
    /// The precedence assigned by the node that forwarded this put, or `None` if
    /// the put came directly from a client.
    pub(super) forwarded: Option<Precedence>,
    pub(super) started: Instant,
}

/// The index of a put within its batch, and the put's result.
type IndexedResult = (usize, Result<WriteReply, Failure>);

/// The execution route for one put in a batch: batched locally, batched and forwarded, or written
/// individually.
enum PutRoute {
    /// This node coordinates the put together with other puts from the batch.
    Local(Box<WritePlan>),
    /// The put is forwarded to the given replica together with other puts from the batch.
    Forward(Uid, Box<ValidatedWrite>),
    Individual,
}

/// The work that remains for a put after the batched write step.
enum RemainingWork {
    /// The put has not been attempted, and must run as a single-key put.
    Write,
    /// Forwarding failed, and the write is retried as a single put.
    Retry(Forwarder),
    /// The write was applied locally, and its replication may be unfinished.
    Replication(BatchedPutResult),
    Done(Result<WriteReply, Failure>),
}

/// Executes a batch of puts and returns their results in order. Puts to the same key run
/// sequentially.
pub(super) async fn put_all(
    node: &Arc<Node>,
    mut items: Vec<BatchPut>,
) -> Vec<Result<WriteReply, Failure>> {
    let mut completed = Vec::with_capacity(items.len());
    while !items.is_empty() {
        let mut keys = HashSet::new();
        let is_first = |item: &BatchPut| {
            let put = item.request.fields();
            // The default keyspace has two names.
            let keyspace = if put.keyspace == "default" { "" } else { put.keyspace };
            keys.insert((keyspace.to_owned(), put.key.clone()))
        };
        let (round, later) = items.into_iter().partition(is_first);
        completed.extend(put_distinct_keys(node, round).await.into_iter().flatten());
        items = later;
    }
    completed.sort_by_key(|(index, _)| *index);
    completed.into_iter().map(|(_, result)| result).collect()
}

async fn put_distinct_keys(node: &Arc<Node>, mut items: Vec<BatchPut>) -> Vec<Vec<IndexedResult>> {
    if let Ok(cluster) = node.cluster() {
        items.iter_mut().for_each(|item| item.request.pin_region_and_timeout(&cluster));
    }
    read_contexts(node, &mut items).await;
    let mut local = BTreeMap::<KeyspaceId, Vec<(BatchPut, WritePlan)>>::new();
    let mut forwarded = BTreeMap::<Uid, Vec<(BatchPut, ValidatedWrite)>>::new();
    let mut individual = Vec::new();
    for mut item in items {
        item.request.ensure_request_id();
        match choose_route(node, &item) {
            Ok(PutRoute::Local(plan)) => {
                local.entry(plan.write.key.keyspace()).or_default().push((item, *plan));
            }
            Ok(PutRoute::Forward(to, write)) => {
                forwarded.entry(to).or_default().push((item, *write))
            }
            Ok(PutRoute::Individual) => individual.push((item, RemainingWork::Write)),
            Err(failure) => individual.push((item, RemainingWork::Done(Err(failure)))),
        }
    }
    let mut groups: Vec<BoxFuture<'_, Vec<(BatchPut, RemainingWork)>>> = Vec::new();
    for puts in local.into_values().flat_map(split_into_groups) {
        groups.push(coordinate_group(node, puts).boxed());
    }
    for (replica, puts) in forwarded {
        groups.extend(
            split_into_groups(puts).into_iter().map(|puts| forward_group(replica, puts).boxed()),
        );
    }
    groups.push(std::future::ready(individual).boxed());
    join_all(groups.into_iter().map(|group| complete_group(node, group))).await
}

/// Reads the causal contexts for puts that overwrite the current values, using one batched get per
/// keyspace. If a key cannot be read, its put reads the context individually later. Forwarded puts
/// are skipped because they already carry a context.
async fn read_contexts(node: &Arc<Node>, items: &mut [BatchPut]) {
    let Ok(cluster) = node.cluster() else { return };
    let mut keyspaces = BTreeMap::<(String, String), Vec<&mut BatchPut>>::new();
    for item in items {
        let WriteFields { keyspace: name, locality: (_, region), .. } = item.request.fields();
        if item.forwarded.is_none()
            && item.request.replaces_current_values()
            && cluster.keyspace(name).is_ok_and(|it| it.conflicts == ConflictPolicy::Siblings)
        {
            keyspaces.entry((name.to_owned(), region.to_owned())).or_default().push(item);
        }
    }
    for ((keyspace, region), mut items) in keyspaces {
        // A reply may cover only the first keys.
        while let Some(first) = items.first() {
            let keys = items.iter().map(|item| item.request.fields().key.clone()).collect();
            let until = compute_deadline(first.started, first.request.fields().timeout_ms);
            // Leave the other half of the time for the puts.
            let timeout = until.saturating_duration_since(clock::now()) / 2;
            let timeout_ms = timeout.as_millis().max(1) as u32;
            let request = GetManyRequest {
                keyspace: keyspace.clone(),
                keys,
                timeout_ms,
                region: region.clone(),
                ..Default::default()
            };
            let reply = gets::get_all(ReadPurpose::Replace, node, request, clock::now()).await;
            let outcomes = reply.map(|reply| reply.outcomes).unwrap_or_default();
            if outcomes.is_empty() {
                break;
            }
            for (item, outcome) in items.drain(..outcomes.len()).zip(outcomes) {
                // A counter's context can become stale, and only a single put reads the key again.
                if let Some(get_outcome::Outcome::Found(reply)) = outcome.outcome
                    && !reply.siblings.iter().any(|sibling| sibling.is_counter)
                    && let ClientWrite::Put(put) = &mut item.request
                {
                    (put.replace, put.context) = (false, reply.context);
                }
            }
        }
    }
}

/// Chooses the execution route for a put. A put can be batched only if it needs no
/// read-before-write, needs no fallback node, and has only one replica config.
fn choose_route(node: &Node, item: &BatchPut) -> Result<PutRoute, Failure> {
    let (put, is_forwarded) = (item.request.fields(), item.forwarded.is_some());
    if node.cluster()?.keyspace(put.keyspace)?.is_linearizable()
        || put.value_len() > VALUE_BYTES_MAX
    {
        return Ok(PutRoute::Individual);
    }
    let write = item.request.validate(node, item.precedence(), item.started)?;
    if is_forwarded && write.is_too_late_to_apply() {
        return Err(errors::forwarded_write_expired());
    }
    let is_lww = write.intent.record.rank.is_some();
    let needs_context = !is_forwarded && !is_lww && item.request.replaces_current_values();
    if needs_context || write.intent.needs_replica_read() {
        return Ok(PutRoute::Individual);
    }
    let replica_sets = write.replica_sets()?;
    if replica_sets.configs > 1 {
        return Ok(PutRoute::Individual);
    }
    match write
        .routing(node, &replica_sets, is_forwarded)
        .choose_coordinator(|uid| write.is_reachable(uid))
    {
        Coordinator::Local if !node.admission.is_disk_full() => {
            if let Ok((state, steps)) = Write::start(write.build_write_spec(node, &replica_sets))
                && !state.may_use_fallbacks()
            {
                return Ok(PutRoute::Local(Box::new(WritePlan {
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
                && peer.accepts_puts()
                && !peer.is_draining()
            {
                return Ok(PutRoute::Forward(replica, Box::new(write)));
            }
        }
        Coordinator::Local | Coordinator::Reject => {}
    }
    Ok(PutRoute::Individual)
}

/// Splits puts into non-empty groups, each small enough for one RPC.
fn split_into_groups<T>(puts: Vec<(BatchPut, T)>) -> Vec<Vec<(BatchPut, T)>> {
    let (mut groups, mut bytes) = (Vec::<Vec<_>>::new(), 0);
    for put in puts {
        let length = put.0.request.fields().value_len();
        bytes += length;
        match groups.last_mut() {
            Some(last) if last.len() < CALL_KEYS_MAX && bytes <= CALL_BYTES_MAX => last.push(put),
            _ => {
                groups.push(vec![put]);
                bytes = length;
            }
        }
    }
    groups
}

/// Applies a group of puts in a single storage job and replicates them. All of the puts must belong
/// to the same keyspace.
async fn coordinate_group(
    node: &Arc<Node>,
    puts: Vec<(BatchPut, WritePlan)>,
) -> Vec<(BatchPut, RemainingWork)> {
    let (items, mut plans): (Vec<BatchPut>, Vec<WritePlan>) = puts.into_iter().unzip();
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

fn fail_all(items: Vec<BatchPut>, failure: &Failure) -> Vec<(BatchPut, RemainingWork)> {
    items.into_iter().map(|item| (item, RemainingWork::Done(Err(failure.clone())))).collect()
}

async fn forward_group(
    replica: Uid,
    puts: Vec<(BatchPut, ValidatedWrite)>,
) -> Vec<(BatchPut, RemainingWork)> {
    let (_, first) = &puts[0];
    let requests: Vec<_> =
        puts.iter().map(|(item, write)| (&item.request, write.precedence())).collect();
    let results = Forwarder::send_batch(&first.cluster, replica, &requests, first.deadline).await;
    let remaining = results.into_iter().map(|(forwarder, result)| match result {
        Some(result) => RemainingWork::Done(result),
        None => RemainingWork::Retry(forwarder),
    });
    puts.into_iter().map(|(item, _)| item).zip(remaining).collect()
}

async fn complete_group(
    node: &Arc<Node>,
    group: BoxFuture<'_, Vec<(BatchPut, RemainingWork)>>,
) -> Vec<IndexedResult> {
    let items = stream::iter(group.await).map(|(item, remaining)| item.complete(node, remaining));
    items.buffer_unordered(CONCURRENCY_MAX).collect().await
}

impl BatchPut {
    fn precedence(&self) -> Precedence {
        self.forwarded.unwrap_or_else(Precedence::now)
    }

    async fn complete(self, node: &Arc<Node>, remaining: RemainingWork) -> IndexedResult {
        let (request, started) = (&self.request, self.started);
        let is_from_client = self.forwarded.is_none();
        let result = 'result: {
            let result = match remaining {
                RemainingWork::Write => {
                    break 'result self.write_individually(node, self.precedence()).await;
                }
                RemainingWork::Retry(forwarder) => {
                    let precedence = forwarder.next_attempt(self.precedence());
                    let result = self.write_individually(node, precedence).await;
                    let qualify = |failure| {
                        request.with_retry_details(forwarder.mark_unknown_if_in_doubt(failure))
                    };
                    break 'result result.map_err(qualify);
                }
                RemainingWork::Replication(BatchedPutResult::Unfinished(unfinished)) => {
                    let (plan, prepared, local) = *unfinished;
                    Box::pin(replication::replicate(node, plan, prepared, local)).await
                }
                RemainingWork::Replication(BatchedPutResult::Acknowledged(reply)) => Ok(reply),
                RemainingWork::Done(result) => result,
            };
            put::finalize_write(node, request, result, is_from_client, started).await
        };
        if !is_from_client {
            return (self.index, result);
        }
        node.stats.puts.increment();
        (self.index, put::record_result(node, result, started))
    }

    fn write_individually<'a>(
        &self,
        node: &'a Arc<Node>,
        precedence: Precedence,
    ) -> BoxFuture<'a, Result<WriteReply, Failure>> {
        let may_forward = self.forwarded.is_none();
        put::write(node, self.request.clone(), precedence, may_forward, self.started).boxed()
    }
}
