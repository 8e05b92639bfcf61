//! Batches of any size, which are split into one request per destination.

use crate::cluster::{
    Attempt, AttemptLog, Call, Node, RetryPolicy, Route, may_succeed_elsewhere, server_timeout_ms,
};
use crate::entry::Entry;
use crate::error::{Error, ErrorKind, Outcome};
use crate::keyspace::Keyspace;
use crate::write::{PreparedWrite, Write, WriteResult};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use proto::v1::{
    BatchWrite, GetManyRequest, PutManyRequest, PutOutcome, WriteManyRequest, batch_write,
    get_outcome, put_outcome,
};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::time::Instant;

/// Maximum number of keys per request if the keyspace's kind is unknown.
const KEYS_MAX: usize = 256;

/// The size of the keys and values at which a request is full.
const REQUEST_BYTES_MAX: usize = 2 * 1024 * 1024;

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
        let requests = self.split(keys.collect(), |key| (key, key.len()));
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
        let (mut results, mut blocked) = (Vec::new(), HashSet::new());
        for round in split_into_rounds(writes) {
            let (mut prepared, mut keys) = (Vec::new(), HashMap::new());
            for (index, write) in round {
                let write = match blocked.contains(write.key()) {
                    true => Err(blocked_error()),
                    false => self.prepare(write),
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
            let requests = self.split(prepared, |write| (write.key(), write.size())).into_iter();
            let requests = requests.map(|(node, writes)| self.write_chunk(node, writes).boxed());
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

    /// Groups items into requests. `describe` returns an item's key and size.
    fn split<T>(
        &self,
        items: Vec<Indexed<T>>,
        describe: fn(&T) -> (&Bytes, usize),
    ) -> Vec<(Option<Node>, Vec<Indexed<T>>)> {
        let ring = self.cluster.ring();
        let keys_max = ring.and_then(|ring| Some(ring.placement(&self.name)?.batch_keys_max()));
        let (mut open, mut full) = (BTreeMap::<_, (usize, Vec<_>)>::new(), Vec::new());
        for item in items {
            let (key, size) = describe(&item.1);
            let node = self.cluster.batch_destination(&self.name, key);
            let (bytes, items) = open.entry(node.clone()).or_default();
            *bytes += size;
            items.push(item);
            if items.len() >= keys_max.unwrap_or(KEYS_MAX) || *bytes >= REQUEST_BYTES_MAX {
                full.extend(open.remove_entry(&node));
            }
        }
        full.into_iter().chain(open).map(|(node, (_, items))| (node, items)).collect()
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
            let (call, started) = (self.batch_call(&node, RetryPolicy::Read), Instant::now());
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
        let (started, was_in_doubt) = (Instant::now(), AtomicBool::new(false));
        let is_once = writes.iter().any(|(_, write)| self.write_policy(write) == RetryPolicy::Once);
        let policy = if is_once { RetryPolicy::Once } else { RetryPolicy::Write };
        let log = AttemptLog::for_batch();
        let outcomes =
            self.send_writes(&log, self.batch_call(&node, policy), &writes, &was_in_doubt).await;
        let was_in_doubt = was_in_doubt.into_inner();
        let (mut results, mut retries) = (Vec::new(), Vec::new());
        for (position, (index, mut write)) in writes.into_iter().enumerate() {
            let log = log.for_retry();
            let (error, may_retry) = match outcomes.as_ref().map(|it| it.get(position)) {
                Ok(Some(PutOutcome { outcome: Some(outcome) })) => match outcome.clone() {
                    put_outcome::Outcome::Stored(reply) => {
                        let was_in_doubt = was_in_doubt || write.is_in_doubt();
                        results.push((
                            index,
                            Ok(WriteResult { was_in_doubt, ..WriteResult::from(reply) }),
                        ));
                        continue;
                    }
                    put_outcome::Outcome::Failed(detail) => {
                        if detail.outcome() == proto::v1::Outcome::Unknown {
                            log.record_unknown_outcome(Some(&detail));
                        }
                        let may_retry = may_succeed_elsewhere(&detail);
                        (Error::from_detail(detail), may_retry)
                    }
                },
                Ok(_) => (missing_outcome_error().in_doubt_if(true), false),
                // The request was not repeated, but some of its writes may be repeatable.
                Err(error) if is_once && error.is_transient() => (error.clone(), true),
                // Older releases do not accept deletes in a batch.
                Err(error) => (error.clone(), error.kind() == ErrorKind::Unsupported),
            };
            let is_unknown = was_in_doubt || error.outcome() == Outcome::Unknown;
            if is_unknown {
                write.record_unknown_outcome(error.used_context());
            }
            let error = error.in_doubt_if(write.is_in_doubt());
            write.preserve_request_id(&error);
            if !may_retry || (is_unknown && self.write_policy(&write) == RetryPolicy::Once) {
                results.push((index, Err(error)));
                continue;
            }
            let retry = async move {
                match self.with_time_left(started) {
                    Some(keyspace) => (index, keyspace.send_write(&write, &log).await),
                    None => (index, Err(error)),
                }
            };
            retries.push(retry.boxed());
        }
        results
            .extend(stream::iter(retries).buffer_unordered(RETRIES_MAX).collect::<Vec<_>>().await);
        results
    }

    /// Sends one request. The outcomes describe only its last attempt, so `was_in_doubt` is set if
    /// an earlier attempt may have taken effect.
    async fn send_writes(
        &self,
        log: &AttemptLog,
        call: Call<'_>,
        writes: &[Indexed<PreparedWrite>],
        was_in_doubt: &AtomicBool,
    ) -> Result<Vec<PutOutcome>, Error> {
        let begin = |attempt: &Attempt| {
            was_in_doubt.store(attempt.is_retry, Relaxed);
            (Attempt { context: None, ..attempt.clone() }, server_timeout_ms(attempt.budget))
        };
        if writes.iter().all(|(_, write)| !write.is_delete) {
            let request = |attempt: &Attempt| {
                let (attempt, timeout_ms) = begin(attempt);
                let puts = writes.iter().map(|(_, write)| write.to_put(&attempt)).collect();
                PutManyRequest { puts, timeout_ms }
            };
            return Ok(self.cluster.call_in(log, call, request).await?.outcomes);
        }
        let request = |attempt: &Attempt| {
            let (attempt, timeout_ms) = begin(attempt);
            let build = |(_, write): &Indexed<PreparedWrite>| BatchWrite {
                write: Some(match write.is_delete {
                    true => batch_write::Write::Delete(write.to_delete(&attempt)),
                    false => batch_write::Write::Put(write.to_put(&attempt)),
                }),
            };
            WriteManyRequest { writes: writes.iter().map(build).collect(), timeout_ms }
        };
        Ok(self.cluster.call_in(log, call, request).await?.outcomes)
    }

    fn batch_call<'a>(&self, node: &'a Option<Node>, policy: RetryPolicy) -> Call<'a> {
        Call { route: node.as_ref().map_or(Route::Any, Route::Node), policy, timeout: self.timeout }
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

fn missing_outcome_error() -> Error {
    Error::new(ErrorKind::Internal, "the batch response does not have one outcome per item")
}
