//! Batches of any size, which are split into one request per destination.

use crate::bulk::{
    BatchCall, BatchItem, Recovery, Transport, missing_outcome_error, split_into_batches,
};
use crate::cluster::{
    Attempt, AttemptLog, Call, CallError, Node, RetryPolicy, Route, may_succeed_elsewhere,
    server_timeout_ms,
};
use crate::entry::Entry;
use crate::error::{Error, ErrorKind, Outcome};
use crate::keyspace::{Keyspace, LazyKind};
use crate::write::{PreparedWrite, Write, WriteResult};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use proto::rpc::Rpc;
use proto::v1::{GetManyRequest, batch_write, get_outcome};
use std::collections::{HashMap, HashSet};
use tokio::time::Instant;

/// Maximum number of concurrent requests of one batch.
const REQUESTS_MAX: usize = 8;

/// The rate limit that each concurrent request of a batch requires, in keys per second.
const RATE_PER_REQUEST: u32 = 4096;

/// Maximum number of failed items of one request that are retried concurrently.
const RETRIES_MAX: usize = 16;

/// An item or its result, with the item's position in the batch.
type Indexed<T> = (usize, T);

impl Keyspace {
    /// Reads any number of keys. Returns one result per key, in order. The keys are not read from a
    /// common snapshot.
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Vec<Result<Entry, Error>> {
        let keys = keys.into_iter().map(|key| Bytes::copy_from_slice(key.as_ref())).enumerate();
        let requests = split_into_batches(&self.cluster, &self.name, keys.collect(), |(_, key)| {
            (key, key.len())
        });
        let requests = requests.into_iter().map(|(node, keys)| self.get_chunk(node, keys).boxed());
        let requests = stream::iter(Vec::from_iter(requests));
        sort_results(requests.buffer_unordered(self.requests_max()).concat().await)
    }

    /// Performs any number of puts and deletes. Returns one result per write, in order.
    ///
    /// The batch is not atomic. Writes to the same key are applied in order. If one of them has an
    /// unknown outcome, the later ones are not sent, because it could be applied after them. The
    /// same holds if it succeeds after an attempt with an unknown outcome, unless the keyspace is
    /// linearizable or the write has a context in a siblings keyspace.
    pub async fn write_many(
        &self,
        writes: impl IntoIterator<Item = Write>,
    ) -> Vec<Result<WriteResult, Error>> {
        let (mut results, mut blocked, kind) = (Vec::new(), HashSet::new(), LazyKind::new());
        for round in split_into_rounds(writes) {
            let (mut prepared, mut keys) = (Vec::new(), HashMap::new());
            for (index, write) in round {
                let write = if blocked.contains(write.key()) {
                    Err(blocked_error())
                } else {
                    self.prepare(write, &kind).await
                };
                match write {
                    Ok(write) => {
                        let may_replace = self.may_replace_later_writes(&write);
                        keys.insert(index, (write.key().clone(), may_replace));
                        prepared.push((index, write));
                    }
                    Err(error) => results.push((index, Err(error))),
                }
            }
            let requests = split_into_batches(&self.cluster, &self.name, prepared, |(_, write)| {
                (write.key(), write.size())
            });
            let requests =
                requests.into_iter().map(|(node, writes)| self.write_chunk(node, writes).boxed());
            let requests = stream::iter(Vec::from_iter(requests));
            for (index, result) in requests.buffer_unordered(self.requests_max()).concat().await {
                if let Some((key, may_replace)) = keys.remove(&index)
                    && blocks_key(&result, may_replace)
                {
                    blocked.insert(key);
                }
                results.push((index, result));
            }
        }
        sort_results(results)
    }

    /// Returns the number of concurrent requests. Under a low rate limit, they would starve each other.
    fn requests_max(&self) -> usize {
        let rate_max =
            self.cluster.ring().and_then(|it| Some(it.placement(&self.name)?.keyspace().rate_max));
        match rate_max {
            None | Some(0) => REQUESTS_MAX,
            Some(rate_max) => REQUESTS_MAX.min(rate_max.div_ceil(RATE_PER_REQUEST) as usize),
        }
    }

    async fn get_chunk(
        &self,
        node: Option<Node>,
        mut keys: Vec<Indexed<Bytes>>,
    ) -> Vec<Indexed<Result<Entry, Error>>> {
        let mut results = Vec::new();
        // A reply that reaches its size limit covers only the first keys.
        while !keys.is_empty() {
            let request = |attempt: &Attempt| GetManyRequest {
                keyspace: self.name.clone(),
                keys: keys.iter().map(|(_, key)| key.clone()).collect(),
                r: self.r,
                timeout_ms: server_timeout_ms(attempt.budget),
                consistency: self.consistency.into(),
                region: self.region.clone(),
            };
            let route = node.as_ref().map_or(Route::Any, Route::Node);
            let call = Call { route, policy: RetryPolicy::Read, timeout: self.timeout };
            let started = Instant::now();
            let reply = self.cluster.call(call, request).await.map_err(Error::from);
            let outcomes = match reply.map(|reply| reply.outcomes) {
                Ok(outcomes) if (1..=keys.len()).contains(&outcomes.len()) => outcomes,
                failed => {
                    let error = failed.err().unwrap_or_else(missing_outcome_error);
                    results.extend(keys.iter().map(|(index, _)| (*index, Err(error.clone()))));
                    break;
                }
            };
            let mut retries = Vec::new();
            for ((index, key), outcome) in keys.drain(..outcomes.len()).zip(outcomes) {
                let result = match outcome.outcome {
                    Some(get_outcome::Outcome::Found(reply)) => Entry::from_reply(key, reply, true),
                    Some(get_outcome::Outcome::Failed(it)) if may_succeed_elsewhere(&it) => {
                        let retry = async move {
                            match self.with_time_left(started) {
                                Some(keyspace) => (index, keyspace.read(key, true).await),
                                None => (index, Err(Error::from_detail(it))),
                            }
                        };
                        retries.push(retry.boxed());
                        continue;
                    }
                    Some(get_outcome::Outcome::Failed(it)) => Err(Error::from_detail(it)),
                    None => Err(missing_outcome_error()),
                };
                results.push((index, result));
            }
            results.extend(
                stream::iter(retries).buffer_unordered(RETRIES_MAX).collect::<Vec<_>>().await,
            );
        }
        results
    }

    async fn write_chunk(
        &self,
        node: Option<Node>,
        writes: Vec<Indexed<PreparedWrite>>,
    ) -> Vec<Indexed<Result<WriteResult, Error>>> {
        let started = Instant::now();
        let mut results = Vec::new();
        let mut retries = Vec::new();
        let call = BatchCall {
            node: node.as_ref(),
            policy: RetryPolicy::Write,
            recovery: Recovery::Individually,
        };
        let writes = writes.into_iter().map(|(index, write)| Item { keyspace: self, index, write });
        let batch = call.send(self, writes, |Item { index, write, .. }, result| {
            let failure = match result.reply {
                Ok(reply) => {
                    let was_in_doubt = result.was_request_in_doubt || write.is_in_doubt();
                    results.push((index, Ok(WriteResult { was_in_doubt, ..reply.into() })));
                    return;
                }
                Err(failure) => *failure,
            };
            let error = Error::from(failure.cause).in_doubt_if(write.is_in_doubt());
            write.preserve_request_id(&error);
            let Some(log) = failure.resend else { return results.push((index, Err(error))) };
            let retry = async move {
                match self.with_time_left(started) {
                    Some(keyspace) => (index, keyspace.send_write(&write, &log).await),
                    None => (index, Err(error)),
                }
            };
            retries.push(retry.boxed());
        });
        batch.await;
        results
            .extend(stream::iter(retries).buffer_unordered(RETRIES_MAX).collect::<Vec<_>>().await);
        results
    }
}

impl Transport for Keyspace {
    async fn send<R: Rpc>(
        &self,
        log: &AttemptLog,
        policy: RetryPolicy,
        route: Route<'_>,
        request: impl Fn(&Attempt) -> R + Send + Sync,
    ) -> Result<R::Reply, CallError> {
        self.cluster.call_in(log, Call { route, policy, timeout: self.timeout }, request).await
    }
}

/// A write with its position in the batch.
struct Item<'a> {
    keyspace: &'a Keyspace,
    index: usize,
    write: PreparedWrite,
}

impl BatchItem for Item<'_> {
    fn build(&self, attempt: &Attempt) -> batch_write::Write {
        if self.write.is_delete {
            batch_write::Write::Delete(self.write.to_delete(attempt))
        } else {
            batch_write::Write::Put(self.write.to_put(attempt))
        }
    }

    fn is_repeatable(&self) -> bool {
        self.keyspace.write_policy(&self.write) != RetryPolicy::Once
    }

    fn record_unknown_outcome(&mut self, context: Option<&Bytes>) {
        self.write.record_unknown_outcome(context);
    }
}

/// Assigns the nth write of each key to the nth round. A retry within a round therefore cannot
/// reorder the writes of a key.
fn split_into_rounds(writes: impl IntoIterator<Item = Write>) -> Vec<Vec<Indexed<Write>>> {
    let (mut rounds, mut counts) = (Vec::<Vec<_>>::new(), HashMap::<Bytes, usize>::new());
    for (index, write) in writes.into_iter().enumerate() {
        let count = counts.entry(write.key().clone()).or_default();
        if *count == rounds.len() {
            rounds.push(Vec::new());
        }
        rounds[*count].push((index, write));
        *count += 1;
    }
    rounds
}

/// Returns whether an attempt of a write could still be applied after the next write to its key.
fn blocks_key(result: &Result<WriteResult, Error>, may_replace_later_writes: bool) -> bool {
    match result {
        Ok(written) => written.was_in_doubt && may_replace_later_writes,
        Err(error) => error.outcome() == Outcome::Unknown,
    }
}

fn sort_results<T>(mut results: Vec<Indexed<T>>) -> Vec<T> {
    results.sort_unstable_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

fn blocked_error() -> Error {
    let message = "the write was not sent, because an earlier write to its key could replace it";
    Error::new(ErrorKind::Unavailable, message)
}
