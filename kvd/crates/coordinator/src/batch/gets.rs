//! Executes the gets of a batch.

use super::{CALL_KEYS_MAX, CONCURRENCY_MAX};
use crate::response::{self, Purpose};
use crate::{get, value};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, Node, deadline};
use kvd_cluster::replica::selection::{hedge_after, rank, take_long};
use kvd_cluster::replica::{many, read_many_on};
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::placement::layout::{Keyspace, Mode};
use kvd_core::placement::preference;
use kvd_core::quorum::read_many::{Asks, Found, ReadMany};
use kvd_core::quorum::route::{self, Readers};
use kvd_core::quorum::sizes::Quorum;
use kvd_core::version::object::Object;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use prost::Message;
use proto::v1::replica_answer::Verdict;
use proto::v1::{
    ErrorDetail, GetManyReply, GetManyRequest, GetOutcome, GetReply, GetRequest, get_outcome,
};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum size of a reply, unless it contains a single key. gRPC clients accept 4 MiB by default.
const REPLY_BYTES: usize = 3 * 1024 * 1024;

/// The latency assumed for a peer without recent reads. It is high enough to select the maximum
/// hedging delay.
const LONG_US: u64 = 1_000_000;

/// A key and its index in the batch.
type Asked = (usize, Key);

/// The index and outcome of one get.
type Ended = (usize, GetOutcome);

/// A replica's response: its UID, the indexes of the requested keys, and the copies, or `None` if
/// the call failed.
type Told = (Uid, Vec<usize>, Option<Vec<Object>>);

/// Reads many keys of one keyspace with the same semantics as individual gets.
struct Reader {
    purpose: Purpose,
    node: Arc<Node>,
    cluster: Arc<Cluster>,
    keyspace: Keyspace,
    request: GetManyRequest,
    quorum: Quorum,
    started: Instant,
    until: Instant,
}

pub(super) async fn get_all(
    purpose: Purpose,
    node: &Arc<Node>,
    mut request: GetManyRequest,
    started: Instant,
) -> Result<GetManyReply, Failure> {
    let cluster = node.cluster()?;
    let keyspace = cluster.keyspace(&request.keyspace)?.clone();
    let quorum = Quorum::new(keyspace.n, "R", request.r, keyspace.r);
    let quorum = quorum.map_err(|error| errors::quorum_invalid(&error))?;
    let keys = std::mem::take(&mut request.keys);
    let until = deadline(started, request.timeout_ms);
    let node = Arc::clone(node);
    let reader = Reader { purpose, node, cluster, keyspace, request, quorum, started, until };
    Ok(reader.run(keys).await)
}

impl Reader {
    async fn run(&self, keys: Vec<Bytes>) -> GetManyReply {
        let (mut ended, mut alone) = (Vec::with_capacity(keys.len()), Vec::new());
        let (mut together, mut whom) = (Vec::with_capacity(keys.len()), Vec::new());
        for (at, bytes) in keys.into_iter().enumerate() {
            match Key::new(self.keyspace.id(), bytes) {
                Err(error) => ended.push((at, failed(*errors::of_a_read(errors::key(&error))))),
                Ok(key) => match self.readers(&key) {
                    Some(readers) => {
                        together.push((at, key));
                        whom.push(readers);
                    }
                    None => alone.push((at, key)),
                },
            }
        }
        let (found, not_plain) = self.together(together, whom).await;
        ended.extend(found);
        alone.extend(not_plain);
        let alone = stream::iter(alone).map(|asked| self.alone(asked));
        ended.extend(alone.buffer_unordered(CONCURRENCY_MAX).collect::<Vec<Ended>>().await);
        ended.sort_by_key(|(at, _)| *at);
        let mut bytes = 0;
        let fits = |(place, (at, outcome)): &(usize, Ended)| {
            bytes += outcome.encoded_len() + 5;
            place == at && (bytes <= REPLY_BYTES || *at == 0)
        };
        let outcomes = ended.into_iter().enumerate().take_while(fits);
        GetManyReply { outcomes: outcomes.map(|(_, (_, outcome))| outcome).collect() }
    }

    /// Returns the replicas to read for a key, or `None` if the key cannot be read as part of a
    /// batch.
    fn readers(&self, key: &Key) -> Option<Readers> {
        let Self { node, cluster, .. } = self;
        let parties = preference::parties(&cluster.history, key.keyspace(), key.token(), None)?;
        // While a replica is down, fallbacks may hold hints for it.
        let may_be_elsewhere = self.keyspace.mode == Mode::Sloppy
            && cluster.layout.members().len() > parties.homes.len()
            && !parties.homes.iter().all(|uid| cluster.is_usable(*uid));
        if !cluster.history.is_settled() || may_be_elsewhere || self.keyspace.is_linearizable() {
            return None;
        }
        let (mode, needed) = (self.keyspace.mode, self.quorum.needed);
        let quick = |uid| rank(node, cluster, uid, Peer::read_us);
        route::readers_of_many(&parties, mode, needed, quick)
    }

    /// Reads many keys with batched calls to each replica. Returns the completed gets, and the keys
    /// that must be read individually because their copies differ or too few replicas responded.
    async fn together(&self, asked: Vec<Asked>, whom: Vec<Readers>) -> (Vec<Ended>, Vec<Asked>) {
        let (mut read, first) = ReadMany::start(whom);
        let key = |place: &usize| asked[*place].1.clone();
        let ask = |asks: Asks| {
            let parts = |(on, places): (&Uid, &Vec<usize>)| {
                let part =
                    |places: &[usize]| self.ask(*on, places.iter().map(key).collect(), places);
                places.chunks(CALL_KEYS_MAX).map(part).collect::<Vec<_>>()
            };
            asks.iter().flat_map(parts).collect::<Vec<_>>()
        };
        let late_after = self.late_after(asked.len());
        let mut calls = FuturesUnordered::from_iter(ask(first));
        let late = tokio::time::sleep(late_after);
        tokio::pin!(late);
        while !read.is_over() {
            tokio::select! {
                biased;
                Some((from, places, told)) = calls.next() => match told {
                    Some(copies) => read.reply(from, &places, copies),
                    None => read.fail(from, &places),
                },
                () = &mut late => {
                    late.as_mut().reset((clock::now() + late_after).into());
                    take_long(&self.cluster, read.waiting());
                    calls.extend(ask(read.hedge()));
                }
            }
        }
        if !calls.is_empty() {
            // Keep waiting for the outstanding calls so that a silent node is detected and the next
            // batch avoids it.
            self.node.spawn_here(async move { while calls.next().await.is_some() {} });
        }
        let now_ms = clock::now_ms();
        let (mut found, mut alone) = (Vec::with_capacity(asked.len()), Vec::new());
        for ((at, key), one) in asked.into_iter().zip(read.found()) {
            let (object, held_by) = match one {
                Found::Same(object, held_by) => (object, held_by),
                Found::Later => continue, // the client will request this key again
                Found::Alone => {
                    alone.push((at, key));
                    continue;
                }
            };
            let outcome = match self.found(&key, &object, now_ms) {
                Ok(found) => {
                    self.node.stats.gets.add();
                    self.node.stats.get_latency.add(self.started.elapsed());
                    let found = Some(get_outcome::Outcome::Found(found));
                    GetOutcome { outcome: found, held_by: held_by as u32 }
                }
                Err(failure) => failed(*failure),
            };
            found.push((at, outcome));
        }
        (found, alone)
    }

    /// Returns the hedging delay, which is that of a single get scaled by the number of keys. A
    /// peer without recent reads has unknown latency, which must not cause an early hedge.
    fn late_after(&self, keys: usize) -> Duration {
        let usual_us = |peer: &Peer| match peer.read_us() {
            0 => LONG_US,
            one_us => one_us * keys.min(CALL_KEYS_MAX) as u64,
        };
        let peers: Vec<Uid> = self.cluster.peers.keys().copied().collect();
        hedge_after(&self.cluster, &peers, usual_us)
    }

    /// Requests the keys at `indexes` from one node. The response may cover only a prefix of them.
    fn ask(&self, on: Uid, keys: Vec<Key>, places: &[usize]) -> BoxFuture<'static, Told> {
        let (node, cluster, until) =
            (Arc::clone(&self.node), Arc::clone(&self.cluster), self.until);
        let places = places.to_vec();
        Box::pin(async move {
            let copies = match on == node.uid {
                true => many::read_here(&node, keys, cluster.layout.id()).await.ok(),
                false => read_many_on(&cluster, on, &keys, until).await.ok(),
            };
            (on, places, copies)
        })
    }

    fn found(&self, key: &Key, object: &Object, now_ms: u64) -> Result<GetReply, Failure> {
        if object.clock().is_empty() {
            return Ok(GetReply::default());
        }
        let sealer = &self.cluster.sealer;
        let visible = response::visible(key, object, now_ms);
        let sibling = |it| {
            Ok(response::sibling((&self.node, sealer), key, it, value::prove(key, &it.record)?))
        };
        let siblings = visible.iter().map(sibling).collect::<Result<_, Failure>>()?;
        let context = sealer.seal_seen(key, &object.context(self.purpose.scope(now_ms)));
        Ok(GetReply { siblings, context, ..GetReply::default() })
    }

    async fn alone(&self, (at, key): Asked) -> Ended {
        let request = GetRequest {
            keyspace: self.keyspace.name.clone(),
            key: key.bytes().clone(),
            r: self.request.r,
            timeout_ms: self.request.timeout_ms,
            explain: true,
            ..GetRequest::default()
        };
        let outcome = match get::get_for(self.purpose, &self.node, request, self.started).await {
            Ok(GetReply { siblings, context, replicas, .. }) => {
                let held_by = match self.keyspace.is_linearizable() {
                    // A linearizable read lists no replicas, but only returns what a majority holds.
                    true => usize::from(self.keyspace.w),
                    // A fallback's response does not prove that it stores the value.
                    false => replicas.iter().filter(|it| it.verdict() == Verdict::Match).count(),
                };
                let found = GetReply { siblings, context, ..GetReply::default() };
                let found = Some(get_outcome::Outcome::Found(found));
                GetOutcome { outcome: found, held_by: held_by as u32 }
            }
            Err(failure) => failed(*failure),
        };
        (at, outcome)
    }
}

fn failed(failure: ErrorDetail) -> GetOutcome {
    GetOutcome { outcome: Some(get_outcome::Outcome::Failed(failure)), held_by: 0 }
}
