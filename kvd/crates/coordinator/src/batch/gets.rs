//! Executes batched gets. Keys are read and decompressed only while the reply has space for them.

use super::{CALL_KEYS_MAX, CONCURRENCY_MAX};
use crate::response::{self, ReadPurpose};
use crate::{get, value};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, Locality, Node, compute_deadline};
use kvd_cluster::observed::vary_limit;
use kvd_cluster::replica::selection::{compute_hedge_delay, mark_late, rank_node};
use kvd_cluster::replica::{KeyBatch, many, read_many_remote};
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::placement::layout::{Keyspace, Mode};
use kvd_core::placement::preference;
use kvd_core::placement::region::Consistency;
use kvd_core::quorum::read_many::{BatchCopy, KeyRequests, KeyResult, Needed, ReadMany};
use kvd_core::quorum::route::{self, BatchReaders};
use kvd_core::quorum::sizes::Quorum;
use kvd_core::value::Value;
use kvd_core::version::object::{Object, VisibleValue};
use kvd_net::errors::{self, Failure};
use kvd_net::listener::read_memory::{ReplySpace, UNRESERVED_BYTES_MAX};
use kvd_runtime::clock;
use prost::Message;
use proto::v1::replica_answer::Verdict;
use proto::v1::{
    ErrorDetail, GetManyReply, GetManyRequest, GetOutcome, GetReply, GetRequest, ReplicaAnswer,
    get_outcome,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum size of a batched get response, in bytes. A response that contains only one key may be
/// larger. gRPC clients accept up to 4 MiB by default.
const REPLY_BYTES_MAX: usize = 3 * 1024 * 1024;

/// The maximum size of a replica's response. It exceeds a reply by one small object, so that a
/// truncated response usually shows that the reply is full.
const RESPONSE_BYTES_MAX: usize = REPLY_BYTES_MAX + UNRESERVED_BYTES_MAX;

/// The maximum total size of the values that a batch requests from its first replicas.
const FETCH_BYTES_MAX: usize = 4 * RESPONSE_BYTES_MAX;

/// The same limit for a batch that cannot reserve memory, or has too few keys to need it. The
/// remaining keys are read individually until the reply is full.
const UNRESERVED_FETCH_BYTES_MAX: usize = 1024 * 1024;

/// The latency assumed for a peer that has no recent read samples. It is high enough to result in
/// the maximum hedging delay.
const UNKNOWN_LATENCY_US: u64 = 1_000_000;

/// A key and its index in the batch.
type IndexedKey = (usize, Key);

/// The outcomes of a batch by index, which arrive in any order.
struct Outcomes {
    slots: Vec<Option<GetOutcome>>,
    /// The number of leading outcomes that are in the reply, and their size.
    accepted: usize,
    accepted_bytes: usize,
    /// The size of all outcomes.
    bytes: usize,
}

impl Outcomes {
    fn new(keys: usize) -> Self {
        Self { slots: vec![None; keys], accepted: 0, accepted_bytes: 0, bytes: 0 }
    }

    fn insert(&mut self, at: usize, outcome: GetOutcome) {
        let Some(slot) = self.slots.get_mut(at) else { return };
        self.bytes += outcome.encoded_len();
        *slot = Some(outcome);
        while let Some(Some(next)) = self.slots.get(self.accepted) {
            self.accepted_bytes += next.encoded_len() + 5;
            self.accepted +=
                usize::from(self.accepted == 0 || self.accepted_bytes <= REPLY_BYTES_MAX);
            if self.accepted_bytes > REPLY_BYTES_MAX {
                self.end_before(self.accepted);
            }
        }
    }

    /// Leaves the keys from index `at` on for the client to request again.
    fn end_before(&mut self, at: usize) {
        self.slots.truncate(at);
    }

    /// Returns whether to read the key at `at`. Besides the reply, the outcomes that wait for an
    /// earlier key may occupy as much again.
    fn should_read(&self, at: usize) -> bool {
        at < self.slots.len() && (at == self.accepted || self.bytes <= 2 * REPLY_BYTES_MAX)
    }

    fn is_complete(&self) -> bool {
        self.accepted == self.slots.len()
    }
}

/// A replica's response to a batched read, as `(replica UID, batch indexes of the requested keys,
/// objects)`. The objects are `None` if the RPC failed.
type ReplicaResponse = (Uid, Vec<usize>, Option<Vec<BatchCopy>>);

/// A reader that fetches many keys from one keyspace, with the same semantics as individual gets.
struct BatchReader {
    purpose: ReadPurpose,
    node: Arc<Node>,
    cluster: Arc<Cluster>,
    keyspace: Keyspace,
    request: GetManyRequest,
    consistency: Consistency,
    quorum: Quorum,
    started: Instant,
    until: Instant,
}

pub(super) async fn get_all(
    purpose: ReadPurpose,
    node: &Arc<Node>,
    mut request: GetManyRequest,
    started: Instant,
) -> Result<GetManyReply, Failure> {
    let cluster = node.cluster()?;
    let keyspace = cluster.keyspace(&request.keyspace)?.clone();
    let locality = Locality::new(request.consistency, &request.region);
    let consistency = cluster.resolve_consistency(&keyspace, locality)?;
    request.timeout_ms =
        cluster.resolve_timeout_ms(&request.keyspace, locality, request.timeout_ms);
    let n = keyspace.quorum_n_at(&consistency);
    let quorum = Quorum::new(n, "R", request.r, keyspace.r.min(n));
    let quorum = quorum.map_err(|error| errors::invalid_quorum(&error))?;
    let keys = std::mem::take(&mut request.keys);
    let until = compute_deadline(started, request.timeout_ms);
    let node = Arc::clone(node);
    let reader = BatchReader {
        purpose,
        node,
        cluster,
        keyspace,
        request,
        consistency,
        quorum,
        started,
        until,
    };
    Ok(reader.run(keys).await)
}

impl BatchReader {
    async fn run(&self, keys: Vec<Bytes>) -> GetManyReply {
        let (mut outcomes, mut individual) = (Outcomes::new(keys.len()), Vec::new());
        let (mut batched, mut reader_sets) = (Vec::with_capacity(keys.len()), Vec::new());
        for (at, bytes) in keys.into_iter().enumerate() {
            match Key::new(self.keyspace.id(), bytes) {
                Err(error) => outcomes.insert(
                    at,
                    failure_to_outcome(*errors::into_read_failure(errors::invalid_key(&error))),
                ),
                Ok(key) => match self.select_readers(&key) {
                    Some(readers) => {
                        batched.push((at, key));
                        reader_sets.push(readers);
                    }
                    None => individual.push((at, key)),
                },
            }
        }
        individual.extend(self.read_batched(batched, reader_sets, &mut outcomes).await);
        individual.sort_by_key(|(at, _)| *at);
        let is_each = self.consistency == Consistency::Each && self.keyspace.is_regional();
        let concurrency = if is_each { CALL_KEYS_MAX } else { CONCURRENCY_MAX };
        let space = ReplySpace::new(match self.purpose {
            ReadPurpose::ReturnValues => REPLY_BYTES_MAX.saturating_sub(outcomes.accepted_bytes),
            ReadPurpose::Replace => usize::MAX,
        });
        let (mut waiting, mut reads) = (individual.into_iter().peekable(), FuturesUnordered::new());
        while !outcomes.is_complete() {
            while reads.len() < concurrency
                && let Some(key) = waiting.next_if(|(at, _)| outcomes.should_read(*at))
            {
                reads.push(self.read_individually(key, &space));
            }
            match reads.next().await {
                Some((at, Some(outcome))) => outcomes.insert(at, outcome),
                Some((at, None)) => outcomes.end_before(at),
                None => break,
            }
        }
        GetManyReply { outcomes: outcomes.slots.into_iter().map_while(|it| it).collect() }
    }

    /// Returns the replicas to read for a key, or `None` if the key cannot be read as part of a
    /// batch.
    fn select_readers(&self, key: &Key) -> Option<BatchReaders> {
        let Self { node, cluster, .. } = self;
        let replica_sets = preference::compute_replica_sets_at(
            &cluster.history,
            key.keyspace(),
            key.token(),
            None,
            &self.consistency,
        )?;
        // While a replica is down, fallbacks may hold hints for it.
        let may_be_elsewhere = self.keyspace.mode == Mode::Sloppy
            && cluster.layout.members().len() > replica_sets.primaries.len()
            && !replica_sets.primaries.iter().all(|uid| cluster.is_usable(*uid));
        if replica_sets.write.len() > 1 || may_be_elsewhere || self.keyspace.is_linearizable() {
            return None;
        }
        let (mode, needed) = (self.keyspace.mode, self.quorum.needed);
        let rank_of = |uid| rank_node(node, cluster, uid, Peer::read_latency_us);
        route::select_batch_readers(&replica_sets, mode, needed, rank_of)
    }

    /// Reads many keys using batched RPCs to each replica. Returns the keys that must be retried
    /// individually, because their replicas disagree, too few of them responded, or they are large.
    async fn read_batched(
        &self,
        requested: Vec<IndexedKey>,
        reader_sets: Vec<BatchReaders>,
        outcomes: &mut Outcomes,
    ) -> Vec<IndexedKey> {
        let wanted_bytes = FETCH_BYTES_MAX.min(requested.len() * UNRESERVED_BYTES_MAX);
        let reserve = || self.node.admission.reads.try_reserve(wanted_bytes);
        let memory = (wanted_bytes > UNRESERVED_FETCH_BYTES_MAX).then(reserve).flatten();
        let fetch_bytes = if memory.is_some() { wanted_bytes } else { UNRESERVED_FETCH_BYTES_MAX };
        let readers =
            BTreeSet::from_iter(reader_sets.iter().flat_map(|it| it.order.iter().copied()));
        let late_after = self.hedge_delay_for(requested.len(), &Vec::from_iter(readers));
        let needed = match self.purpose {
            ReadPurpose::ReturnValues => Needed::Values,
            ReadPurpose::Replace => Needed::Context,
        };
        let (mut read, first) = ReadMany::start(needed, reader_sets);
        let ask = |read: &ReadMany, asks: KeyRequests| {
            let parts = |(target, indexes): (&Uid, &Vec<usize>)| {
                let key = |index: &usize| {
                    (requested[*index].1.clone(), read.accepts_outline(*target, *index))
                };
                let part = |indexes: &[usize]| {
                    let bytes_max =
                        RESPONSE_BYTES_MAX.min(fetch_bytes / requested.len() * indexes.len());
                    let (keys, outline) = indexes.iter().map(key).unzip();
                    self.request_copies(*target, KeyBatch { keys, outline }, indexes, bytes_max)
                };
                indexes
                    .chunks(vary_limit("keys per batch read", CALL_KEYS_MAX, 2))
                    .map(part)
                    .collect::<Vec<_>>()
            };
            asks.iter().flat_map(parts).collect::<Vec<_>>()
        };
        let mut calls = FuturesUnordered::from_iter(ask(&read, first));
        let late = tokio::time::sleep(late_after);
        tokio::pin!(late);
        while !read.is_finished() {
            tokio::select! {
                biased;
                Some((from, indexes, response)) = calls.next() => match response {
                    Some(copies) => read.record_reply(from, &indexes, copies),
                    None => read.record_failure(from, &indexes),
                },
                () = &mut late => {
                    late.as_mut().reset(clock::now() + late_after);
                    mark_late(&self.cluster, read.waiting());
                    let hedges = read.hedge();
                    calls.extend(ask(&read, hedges));
                }
            }
        }
        if !calls.is_empty() {
            // Keep waiting for the outstanding calls so that a silent node is detected and the next
            // batch avoids it.
            self.node.spawn_on_current(async move { while calls.next().await.is_some() {} });
        }
        let now_ms = clock::now_ms();
        let mut individual = Vec::new();
        for ((at, key), one) in requested.into_iter().zip(read.into_results()) {
            let (reply, held_by) = match one {
                KeyResult::Agreed(object, held_by) => {
                    let visible = response::collect_visible_values(&key, &object, now_ms);
                    if outcomes.bytes + self.count_value_bytes(&visible) > REPLY_BYTES_MAX {
                        // The first key is returned whatever its size, under a lease of its own.
                        individual.extend((at == 0).then_some((at, key)));
                        outcomes.end_before(at.max(1));
                        break;
                    }
                    (self.build_reply(&key, &object, &visible, now_ms), held_by)
                }
                KeyResult::Context(context) => {
                    let context = self.cluster.sealer.seal_context(&key, &context);
                    (Ok(GetReply { context, ..GetReply::default() }), 0)
                }
                KeyResult::Deferred | KeyResult::NeedsSingleGet => {
                    individual.push((at, key));
                    continue;
                }
            };
            let outcome = match reply {
                Ok(found) => {
                    self.node.stats.gets.increment();
                    self.node.stats.get_latency.record(self.started.elapsed());
                    let found = Some(get_outcome::Outcome::Found(found));
                    GetOutcome { outcome: found, held_by: held_by as u32 }
                }
                Err(failure) => failure_to_outcome(*failure),
            };
            outcomes.insert(at, outcome);
        }
        individual
    }

    /// Returns the hedging delay for a batch, which is the delay for a single get scaled by the
    /// number of keys. A peer with no recent read samples is assumed to be slow, so that it does
    /// not trigger a premature hedge.
    fn hedge_delay_for(&self, keys: usize, readers: &[Uid]) -> Duration {
        let usual_us = |peer: &Peer| match peer.read_latency_us() {
            0 => UNKNOWN_LATENCY_US,
            one_us => one_us * keys.min(CALL_KEYS_MAX) as u64,
        };
        compute_hedge_delay(&self.cluster, readers, usual_us)
    }

    /// Requests the objects for `batch` from one replica. `indexes` holds each key's position in the
    /// client's batch. The response may cover only the first few keys.
    fn request_copies(
        &self,
        target: Uid,
        batch: KeyBatch,
        indexes: &[usize],
        bytes_max: usize,
    ) -> BoxFuture<'static, ReplicaResponse> {
        let (node, cluster, until) =
            (Arc::clone(&self.node), Arc::clone(&self.cluster), self.until);
        let indexes = indexes.to_vec();
        Box::pin(async move {
            let copies = if target == node.uid {
                many::read_local(&node, batch, cluster.layout.id(), bytes_max).await.ok()
            } else {
                read_many_remote(&cluster, target, batch, bytes_max, until).await.ok()
            };
            (target, indexes, copies)
        })
    }

    /// Returns the uncompressed size of the values that the reply would contain.
    fn count_value_bytes(&self, visible: &[VisibleValue]) -> usize {
        let values = visible.iter().filter_map(|it| it.record.value.as_ref());
        values.filter(|_| self.purpose == ReadPurpose::ReturnValues).map(Value::length).sum()
    }

    fn build_reply(
        &self,
        key: &Key,
        object: &Object,
        visible: &[VisibleValue],
        now_ms: u64,
    ) -> Result<GetReply, Failure> {
        if object.clock().is_empty() {
            return Ok(GetReply::default());
        }
        let sealer = &self.cluster.sealer;
        let sibling = |it: &VisibleValue| {
            let value = match self.purpose {
                ReadPurpose::ReturnValues => value::decode_verified(key, &it.record)?,
                ReadPurpose::Replace => Bytes::new(),
            };
            Ok(response::build_sibling(&self.node, sealer, key, it, value))
        };
        let siblings = visible.iter().map(sibling).collect::<Result<_, Failure>>()?;
        let context = sealer.seal_context(key, &object.context(self.purpose.context_scope(now_ms)));
        Ok(GetReply { siblings, context, ..GetReply::default() })
    }

    /// Returns the number of replicas that hold the result of a get. If the get read several
    /// regions, returns the number in the region that is furthest from holding it everywhere.
    fn count_holders(&self, replicas: &[ReplicaAnswer]) -> usize {
        let holders = replicas.iter().filter(|it| it.verdict() == Verdict::Match);
        if self.consistency != Consistency::Each || !self.keyspace.is_regional() {
            return holders.count();
        }
        let holders =
            Vec::from_iter(holders.filter_map(|it| self.cluster.layout.member_named(&it.node)));
        let counts = self.keyspace.region_counts().map(|(region, n)| {
            (holders.iter().filter(|member| member.region == *region).count(), usize::from(n))
        });
        let incomplete = counts.filter(|(held, n)| held < n).map(|(held, _)| held);
        incomplete.min().unwrap_or(self.keyspace.quorum_n().into())
    }

    /// Returns the key's index and its outcome, or no outcome if its values exceed `space`.
    async fn read_individually(
        &self,
        (at, key): IndexedKey,
        space: &ReplySpace,
    ) -> (usize, Option<GetOutcome>) {
        let lease = self.node.admission.reads.lease_in_reply(space, at);
        let request = GetRequest {
            keyspace: self.keyspace.name.clone(),
            key: key.bytes().clone(),
            r: self.request.r,
            consistency: self.request.consistency,
            region: self.request.region.clone(),
            timeout_ms: self.request.timeout_ms,
            explain: true,
            without_values: self.purpose == ReadPurpose::Replace,
        };
        let get = get::get_with_purpose(self.purpose, &self.node, &lease, request, self.started);
        let outcome = match get.await {
            Err(_) if lease.is_deferred() => return (at, None),
            Ok(GetReply { siblings, context, replicas, .. }) => {
                let held_by = match self.keyspace.is_linearizable() {
                    // A linearizable read lists no replicas, but only returns what a majority
                    // holds.
                    true => usize::from(self.keyspace.w),
                    // A fallback's response does not prove that it stores the value.
                    false => self.count_holders(&replicas),
                };
                let found = GetReply { siblings, context, ..GetReply::default() };
                let found = Some(get_outcome::Outcome::Found(found));
                GetOutcome { outcome: found, held_by: held_by as u32 }
            }
            Err(failure) => failure_to_outcome(*failure),
        };
        (at, Some(outcome))
    }
}

fn failure_to_outcome(failure: ErrorDetail) -> GetOutcome {
    GetOutcome { outcome: Some(get_outcome::Outcome::Failed(failure)), held_by: 0 }
}
