//! The replica service, which handles calls from other nodes.

use super::caller::session;
use super::daemon::Daemon;
use super::reply::respond;
use bytes::Bytes;
use futures_util::Stream;
use kvd_cluster::link::inbound::{self, Answers, FarEnd, part_ended};
use kvd_cluster::link::messages::{Receiving, Sending};
use kvd_cluster::membership::{exchange, forming, levels};
use kvd_cluster::node::Cluster;
use kvd_cluster::node::lane::Lane;
use kvd_cluster::node::wire::{layout_id, version};
use kvd_cluster::proposer;
use kvd_cluster::replica::{acceptor, corrupt, handlers, many};
use kvd_coordinator::{put, scan};
use kvd_core::id::KeyspaceId;
use kvd_maintenance::admin::{certs, compact, drain, events, hot};
use kvd_maintenance::change::sizes_here;
use kvd_maintenance::rebalance::may_compare;
use kvd_maintenance::repair::partitions;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::failures::{self, contain};
use kvd_net::listener::slow::{Part, Task};
use kvd_net::listener::trace::Trace;
use kvd_runtime::{clock, panics};
use proto::v1::replica_server::Replica;
use proto::v1::{
    AdoptReply, AdoptRequest, BeatAnswer, Call, CoordinateCall, GossipAnswer, GossipCall,
    IdentifyReply, IdentifyRequest, LayoutRef, LinkReply, LinkRequest, MergeCall, ReadCall,
    ScanCall, Stamp, answer, call, coordinate_call,
};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Implementation of the `kvd.v1.Replica` gRPC service.
pub struct ReplicaService {
    /// The node that handles the calls.
    pub daemon: Arc<Daemon>,
}

#[tonic::async_trait]
impl Replica for ReplicaService {
    async fn identify(
        &self,
        _: Request<IdentifyRequest>,
    ) -> Result<Response<IdentifyReply>, Status> {
        let node = &self.daemon.node;
        let cluster = node.cluster().ok();
        let cluster_id = cluster.map(|c| c.id.to_bytes().to_vec().into()).unwrap_or_default();
        let uid = node.uid.to_bytes().to_vec().into();
        let disk = node.store.room();
        respond(Ok(IdentifyReply {
            uid,
            cluster_id,
            version: version(),
            disk_total_bytes: disk.usable_bytes(),
            disk_free_bytes: disk.free_bytes,
            protocol_level: node.features.supported.0,
        }))
    }

    async fn adopt(&self, request: Request<AdoptRequest>) -> Result<Response<AdoptReply>, Status> {
        respond(
            forming::adopt(&self.daemon.node, request.into_inner()).await.map(|()| AdoptReply {}),
        )
    }

    type LinkStream = Pin<Box<dyn Stream<Item = Result<LinkReply, Status>> + Send>>;

    async fn link(
        &self,
        calls: Request<Streaming<LinkRequest>>,
    ) -> Result<Response<Self::LinkStream>, Status> {
        let node = Arc::clone(&self.daemon.node);
        node.cluster().map_err(|blank| proto::error::status(&blank))?;
        if let Some(session) = session(calls.extensions()) {
            session.carries_link();
        }
        let (replies, stream) = mpsc::channel(4);
        let (this, daemon) = (Arc::clone(&node), Arc::clone(&self.daemon));
        let (calls, replies) = (Receiving::Grpc(calls.into_inner()), Sending::Grpc(replies));
        node.spawn(inbound::serve(this, daemon, calls, replies));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

impl Answers for Daemon {
    async fn take(&self, link: &FarEnd, cluster: &Cluster, stamp: &Stamp, calls: Vec<Call>) {
        let since = clock::now();
        let (mut merges, mut patience_ms) = (Vec::new(), 0);
        for mut call in calls {
            note(&call, link.is_bulk);
            if let Some(trace) = call.trace.take() {
                // Handle a traced call on its own, because log events for a batch of calls cannot
                // be attributed to one trace.
                let work = Box::pin(self.take_one(link, cluster, (stamp, since), call));
                Box::pin(Trace::of_peer(&trace).begin(work)).await;
                continue;
            }
            match call {
                Call { id, deadline_ms, body: Some(call::Body::Merge(ask)), .. } => {
                    merges.push((id, ask));
                    patience_ms = deadline_ms.max(patience_ms);
                }
                Call { id, deadline_ms, body: Some(call::Body::Read(ask)), .. } => {
                    match self.read_now(link, cluster, &ask, since) {
                        Some(outcome) => link.answer(id, outcome).await,
                        None => {
                            Box::pin(self.read_later(link, (id, deadline_ms), ask, since)).await
                        }
                    }
                }
                // Box these large futures so that they do not enlarge the future used for every
                // read.
                call => Box::pin(self.take_one(link, cluster, (stamp, since), call)).await,
            }
        }
        if !merges.is_empty() {
            self.merge(link, merges, patience_ms, since).await;
        }
    }
}

impl Daemon {
    async fn merge(
        &self,
        link: &FarEnd,
        asks: Vec<(u64, MergeCall)>,
        patience_ms: u32,
        since: Instant,
    ) {
        let (node, from, calls) = (Arc::clone(&self.node), link.from, asks.len());
        let first = asks.first().filter(|_| !link.is_bulk);
        let part = first.map(|(_, ask)| Part {
            task: Task::Write,
            keyspace: ask.keyspace,
            key: ask.key.clone(),
            keys: calls,
            since,
        });
        let ids: Vec<u64> = asks.iter().map(|(id, _)| *id).collect();
        let work = panics::contain(Box::pin(async move {
            asks.iter().for_each(|(_, ask)| panics::inject("replica", &ask.key));
            handlers::merge_all(&node, from, asks).await
        }));
        let fail_all = |_| ids.into_iter().map(|id| (id, Err(failures::panicked()))).collect();
        let work = async move { work.await.unwrap_or_else(fail_all) };
        link.later_all(calls, Duration::from_millis(patience_ms.into()), part, work).await;
    }

    /// Reads the local copy of a key inline. Returns `None` if the read needs the slow path, for
    /// example because the copy is corrupt.
    fn read_now(
        &self,
        link: &FarEnd,
        cluster: &Cluster,
        ask: &ReadCall,
        since: Instant,
    ) -> Option<Result<answer::Body, Failure>> {
        let began = clock::now();
        let outcome = panics::contain_sync(|| {
            panics::inject("replica", &ask.key);
            handlers::read(&self.node, cluster, ask)
        });
        let outcome =
            outcome.unwrap_or_else(|_| Some(Err(errors::of_a_read(failures::panicked()))))?;
        if !link.is_bulk && (self.node.intake.slow.is_slow(since) || Trace::is_told_of()) {
            let failed = outcome.as_ref().map(drop).map_err(|failure| failure.code());
            part_ended(&self.node, link.from, &read_part(ask, since), began, Some(failed));
        }
        Some(outcome)
    }

    async fn read_later(
        &self,
        link: &FarEnd,
        (id, deadline_ms): (u64, u32),
        ask: ReadCall,
        since: Instant,
    ) {
        let part = (!link.is_bulk).then(|| read_part(&ask, since));
        let (node, from) = (Arc::clone(&self.node), link.from);
        let patience = Duration::from_millis(deadline_ms.into());
        let lane = if link.is_bulk { Lane::Bulk } else { Lane::Requests };
        let until = corrupt::patience(clock::now() + patience);
        let work = async move { handlers::read_later(&node, from, ask, (lane, until)).await };
        link.later_part(id, patience, part, contain(work)).await;
    }

    /// Handles one call. Fast calls are answered inline, and calls that wait for the disk or a peer
    /// run in their own task.
    async fn take_one(
        &self,
        link: &FarEnd,
        cluster: &Cluster,
        (stamp, since): (&Stamp, Instant),
        call: Call,
    ) {
        let Call { id, body, deadline_ms, .. } = call;
        let part = body.as_ref().filter(|_| !link.is_bulk);
        let part = part.and_then(|body| part_of(cluster, body, since));
        let patience = Duration::from_millis(deadline_ms.into());
        let node = Arc::clone(&self.node);
        match body {
            Some(call::Body::Read(ask)) => match self.read_now(link, cluster, &ask, since) {
                Some(outcome) => link.answer(id, outcome).await,
                None => self.read_later(link, (id, deadline_ms), ask, since).await,
            },
            Some(call::Body::Hints(ask)) => {
                link.answer(id, Ok(answer::Body::Hints(self.hints.here(&ask)))).await;
            }
            Some(call::Body::Hint(ask)) => {
                let work = async move { handlers::keep_hint(&node, ask).await };
                link.later_part(id, patience, part, contain(work)).await;
            }
            Some(call::Body::Scrub(ask)) => {
                link.answer(id, Ok(answer::Body::Scrub(self.scrub.here(ask)))).await;
            }
            Some(call::Body::Compact(ask)) => {
                link.answer(id, Ok(answer::Body::Compact(compact::here(&node, ask)))).await;
            }
            Some(call::Body::Partitions(_)) => {
                link.answer(
                    id,
                    Ok(answer::Body::Partitions(partitions::here(&node, &self.planner.repair))),
                )
                .await;
            }
            Some(call::Body::Repair(ask)) => {
                link.answer(id, Ok(answer::Body::Repair(self.planner.repair.here(ask)))).await;
            }
            Some(call::Body::Tree(ask)) => {
                let (from, tree) = (link.from, Arc::clone(&self.tree));
                let work = async move {
                    may_compare(&node, from, &ask).await?;
                    let sums = tree.sums_asked(ask.clone()).await?;
                    may_compare(&node, from, &ask).await?;
                    Ok(answer::Body::Tree(sums))
                };
                link.later(id, patience, work).await;
            }
            Some(call::Body::Digests(ask)) => {
                let tree = Arc::clone(&self.tree);
                let work = async move { tree.digests_asked(ask).await.map(answer::Body::Digests) };
                link.later(id, patience, work).await;
            }
            Some(call::Body::Prove(ask)) => {
                let moves = Arc::clone(&self.planner.moves);
                let work = async move { moves.proof_asked(ask).await.map(answer::Body::Prove) };
                link.later(id, patience, work).await;
            }
            Some(call::Body::Reap(ask)) => {
                let gc = Arc::clone(&self.gc);
                let work = async move { gc.asked(ask).await.map(answer::Body::Reap) };
                link.later(id, patience, work).await;
            }
            Some(call::Body::Gc(ask)) => {
                link.answer(id, Ok(answer::Body::Gc(self.gc.here(ask)))).await;
            }
            Some(call::Body::Moves(_)) => {
                link.answer(id, Ok(answer::Body::Moves(self.planner.moves.here()))).await;
            }
            Some(call::Body::Stats(_)) => {
                link.answer(id, Ok(answer::Body::Stats(Box::new(node.beat())))).await;
            }
            Some(call::Body::Sizes(_)) => {
                let work = async move { Ok(answer::Body::Sizes(sizes_here(&node).await)) };
                link.later(id, patience, work).await;
            }
            Some(call::Body::Certs(ask)) => {
                let view = tokio::task::block_in_place(|| certs::here(&node, ask)); // reads files
                link.answer(id, Ok(answer::Body::Certs(view))).await;
            }
            Some(call::Body::Events(ask)) => {
                link.answer(id, Ok(answer::Body::Events(events::here(&node, ask)))).await;
            }
            Some(call::Body::Drain(ask)) => {
                link.answer(id, Ok(answer::Body::Drain(drain::drain_here(&node, ask)))).await;
            }
            Some(call::Body::Gossip(GossipCall { packet })) => {
                let heard = self.detector.hear(cluster, link.from, &packet);
                link.answer(id, heard.map(|()| answer::Body::Gossip(GossipAnswer {}))).await;
            }
            Some(call::Body::Announcements(theirs)) => {
                let ours = levels::on_exchange(&node, &theirs);
                link.answer(id, Ok(answer::Body::Announcements(ours))).await;
            }
            Some(call::Body::Beat(beat)) => {
                if let Some(peer) = cluster.peers.get(&link.from) {
                    let count = stamp.start.as_ref().map_or(0, |start| start.count);
                    let position = beat.stats.as_ref().map_or(0, |stats| stats.log_position);
                    peer.has_logged(count, position);
                    levels::on_heartbeat(&node, peer, count, &beat);
                    let (id, depth) = (stamp.layout_id.clone(), stamp.layout_depth);
                    peer.heard(*beat, LayoutRef { id, depth });
                }
                link.answer(id, Ok(answer::Body::Beat(BeatAnswer {}))).await;
            }
            Some(call::Body::Merge(ask)) => {
                self.merge(link, vec![(id, ask)], deadline_ms, since).await;
            }
            Some(call::Body::MergeMany(ask)) => {
                let work = async move { many::merge(&node, ask).await };
                link.later_part(id, patience, part, contain(work)).await;
            }
            Some(call::Body::ReadMany(ask)) => {
                let work = async move { many::read(&node, ask).await };
                link.later_part(id, patience, part, contain(work)).await;
            }
            Some(call::Body::Decide(ask)) if ask.settle => {
                let work = async move { proposer::settle(&node, ask, patience).await };
                link.later_part(id, patience, part, contain(work)).await;
            }
            Some(call::Body::Decide(ask)) => {
                let from = link.from;
                let work = async move { acceptor::asked(&node, from, ask).await };
                link.later_part(id, patience, part, contain(work)).await;
            }
            Some(call::Body::Coordinate(ask)) => {
                let work = async move {
                    if let Some(coordinate_call::Write::Put(put)) = &ask.write {
                        panics::inject("forwarded", &put.key);
                    }
                    let done = put::coordinate(&node, *ask).await;
                    done.map(|reply| answer::Body::Coordinate(Box::new(reply)))
                };
                coordinate(link, (id, patience), part, work).await;
            }
            Some(call::Body::CoordinateMany(ask)) => {
                let batches = Arc::clone(&self.batches);
                let work = async move { batches.coordinate(ask).await };
                coordinate(link, (id, patience), part, work).await;
            }
            Some(call::Body::Scan(ask)) => {
                let (from, scans) = (link.from, Arc::clone(&self.scans));
                let moves = Arc::clone(&self.planner.moves);
                let work = async move {
                    if let Some(under) = layout_id(&ask.layout_id) {
                        exchange::learn_of(&node, from, under).await;
                    }
                    let _place = if ask.transfer { Some(moves.place_out()?) } else { None };
                    scan::scan_here(&scans, from, ask).await.map(answer::Body::Scan)
                };
                link.later_part(id, patience, part, contain(work)).await;
            }
            Some(call::Body::Layout(shown)) => {
                let work = async move {
                    exchange::layout_shown(&node, shown).await.map(answer::Body::Layout)
                };
                link.later(id, patience, work).await;
            }
            None => {
                link.answer(id, Err(errors::argument("unknown call type", "the caller runs a newer version of kvd")))
                    .await
            }
        }
    }
}

fn read_part(ask: &ReadCall, since: Instant) -> Part {
    Part { task: Task::Read, keyspace: ask.keyspace, key: ask.key.clone(), keys: 1, since }
}

/// Describes a call for the slow request log. Returns `None` if the call is not part of a client
/// request.
fn part_of(cluster: &Cluster, call: &call::Body, since: Instant) -> Option<Part> {
    use call::Body::{Coordinate, CoordinateMany, Decide, Hint, MergeMany, ReadMany, Scan};
    use coordinate_call::Write;
    let part = |task, keyspace, key: Option<&Bytes>, keys| {
        let key = key.cloned().unwrap_or_default();
        Some(Part { task, keyspace, key, keys, since })
    };
    let write = |call: &CoordinateCall, keys| {
        let (keyspace, key) = match call.write.as_ref()? {
            Write::Put(put) => (&put.keyspace, &put.key),
            Write::Delete(delete) => (&delete.keyspace, &delete.key),
            Write::Add(add) => (&add.keyspace, &add.key),
            Write::Touch(touch) => (&touch.keyspace, &touch.key),
        };
        part(Task::Coordinate, cluster.keyspace(keyspace).ok()?.id().0, Some(key), keys)
    };
    match call {
        Hint(ask) => part(Task::Hint, ask.keyspace, Some(&ask.key), 1),
        Decide(ask) => {
            let task = if ask.settle { Task::Settle } else { Task::Decide };
            part(task, ask.keyspace, Some(&ask.key), 1)
        }
        MergeMany(ask) => part(Task::Write, ask.keyspace, ask.keys.first(), ask.keys.len()),
        ReadMany(ask) => part(Task::Read, ask.keyspace, ask.keys.first(), ask.keys.len()),
        Scan(ask) if !ask.transfer => part(Task::Scan, ask.keyspace, None, 0),
        Coordinate(ask) => write(ask, 1),
        CoordinateMany(ask) => write(ask.writes.first()?, ask.writes.len()),
        _ => None,
    }
}

/// Records the keys that a call accesses on behalf of a client, for hot-key tracking.
fn note(call: &Call, is_bulk: bool) {
    use call::Body::{Decide, Merge, MergeMany, Read, ReadMany, Scan};
    let note = |keyspace: u64, key: &Bytes| hot::note(|| Some((KeyspaceId(keyspace), key.clone())));
    match &call.body {
        _ if is_bulk => {} // background traffic yields to clients and is not counted
        Some(Read(ask)) => note(ask.keyspace, &ask.key),
        Some(Merge(ask)) => note(ask.keyspace, &ask.key),
        Some(Decide(ask)) => note(ask.keyspace, &ask.key),
        Some(MergeMany(ask)) => ask.keys.iter().for_each(|key| note(ask.keyspace, key)),
        Some(ReadMany(ask)) => ask.keys.iter().for_each(|key| note(ask.keyspace, key)),
        Some(Scan(ScanCall { keyspace, group: Some(group), .. })) => note(*keyspace, &group.low),
        _ => {}
    }
}

/// Coordinates writes forwarded by a peer. Like direct client writes, they run to completion even
/// if the peer stops waiting.
async fn coordinate(
    link: &FarEnd,
    (id, patience): (u64, Duration),
    part: Option<Part>,
    writes: impl Future<Output = Result<answer::Body, Failure>> + Send + 'static,
) {
    let Ok(place) = Arc::clone(&link.coordinating).try_acquire_owned() else {
        let refused = errors::overloaded("too many forwarded writes are in flight on this node");
        return link.answer(id, Err(refused)).await;
    };
    let node = Arc::clone(&link.node);
    let work = async move {
        let writes = async move {
            let _place = place;
            writes.await
        };
        node.run(contain(writes)).await.unwrap_or_else(|_| Err(errors::stopped_midway()))
    };
    link.later_part(id, patience, part, work).await;
}
