//! The replica gRPC service, which handles RPCs from other nodes.

use super::caller::get_session;
use super::daemon::Daemon;
use super::interpreter::create_interpreter;
use super::peer_reads::{self, PeerRead};
use super::reply::respond;
use bytes::Bytes;
use futures_util::Stream;
use futures_util::future::BoxFuture;
use kvd_cluster::link::inbound::{self, CallHandler, InboundConnection};
use kvd_cluster::link::messages::{LinkReceiver, LinkSender};
use kvd_cluster::membership::{claims, consensus, exchange, forming, levels};
use kvd_cluster::node::lane::Lane;
use kvd_cluster::node::wire::{kvd_version, parse_layout_id};
use kvd_cluster::node::{Cluster, Node};
use kvd_cluster::proposer;
use kvd_cluster::replica::{acceptor, handlers, many};
use kvd_coordinator::{put, scan};
use kvd_core::admission::SMALL_BYTES_MAX;
use kvd_core::id::KeyspaceId;
use kvd_core::membership::peer_clock;
use kvd_maintenance::admin::{certs, compact, drain, events, hot, traffic};
use kvd_maintenance::change::{automatic, sizes_here};
use kvd_maintenance::rebalance::check_sync_allowed;
use kvd_maintenance::repair::partitions;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::failures::{self, catch_panic};
use kvd_net::listener::slow::{PeerCallKind, PeerCallSummary};
use kvd_net::listener::trace::Trace;
use kvd_runtime::{clock, panics};
use proto::v1::replica_server::Replica;
use proto::v1::{
    AdoptReply, AdoptRequest, Call, CoordinateCall, GossipAnswer, GossipCall, IdentifyReply,
    IdentifyRequest, LayoutRef, LinkReply, LinkRequest, MergeCall, ScanCall, Stamp, answer, call,
    coordinate_call,
};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Implementation of the `kvd.v1.Replica` gRPC service.
pub struct ReplicaService {
    /// The local node, which handles the RPCs.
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
        let disk = node.store.disk_space();
        respond(Ok(IdentifyReply {
            uid,
            cluster_id,
            version: kvd_version(),
            disk_total_bytes: disk.usable_bytes(),
            disk_free_bytes: disk.free_bytes,
            disk_warn_percent: node.status.collect().disk_warn_percent,
            protocol_level: node.features.supported.0,
            process_id: node.process.id,
            is_copy: claims::build_claim(node).is_copy,
            address: node.address.clone(),
        }))
    }

    async fn adopt(&self, request: Request<AdoptRequest>) -> Result<Response<AdoptReply>, Status> {
        respond(
            forming::accept_invitation(&self.daemon.node, request.into_inner())
                .await
                .map(|()| AdoptReply {}),
        )
    }

    type LinkStream = Pin<Box<dyn Stream<Item = Result<LinkReply, Status>> + Send>>;

    async fn link(
        &self,
        calls: Request<Streaming<LinkRequest>>,
    ) -> Result<Response<Self::LinkStream>, Status> {
        let node = Arc::clone(&self.daemon.node);
        node.cluster().map_err(|blank| proto::error::status(&blank))?;
        if let Some(session) = get_session(calls.extensions()) {
            session.mark_as_link();
        }
        let (replies, stream) = mpsc::channel(4);
        let (this, daemon) = (Arc::clone(&node), Arc::clone(&self.daemon));
        let (calls, replies) =
            (LinkReceiver::Grpc(Box::new(calls.into_inner())), LinkSender::Grpc(replies));
        node.spawn(inbound::serve(this, daemon, calls, replies));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

impl CallHandler for Daemon {
    async fn handle_calls(
        &self,
        link: &InboundConnection,
        cluster: &Cluster,
        stamp: &Stamp,
        calls: Vec<Call>,
    ) {
        let received_at = clock::now();
        let (mut reads, mut merges, mut timeout_ms) = (Vec::new(), Vec::new(), 0);
        for mut call in calls {
            record_key_accesses(&call, link.is_bulk);
            if let Some(trace) = call.trace.take() {
                // Handle a traced call on its own, because log events for a batch of calls cannot
                // be attributed to one trace.
                let work = Box::pin(self.handle_call(link, cluster, stamp, received_at, call));
                Box::pin(Trace::from_wire(&trace).run_traced(work)).await;
                continue;
            }
            match call {
                // A large object gets its own storage job, which the small ones can overtake.
                Call { id, deadline_ms, body: Some(call::Body::Merge(request)), .. }
                    if request.object.len() <= SMALL_BYTES_MAX =>
                {
                    merges.push((id, request));
                    timeout_ms = deadline_ms.max(timeout_ms);
                }
                Call { id, deadline_ms, body: Some(call::Body::Read(request)), .. } => {
                    reads.push(PeerRead { id, deadline_ms, request, received_at });
                }
                // Box these large futures so that they do not enlarge the future used for every
                // read.
                call => Box::pin(self.handle_call(link, cluster, stamp, received_at, call)).await,
            }
        }
        peer_reads::handle_all(link, cluster, reads).await;
        if !merges.is_empty() {
            self.handle_merge_calls(link, merges, timeout_ms, received_at).await;
        }
    }
}

impl Daemon {
    async fn handle_merge_calls(
        &self,
        link: &InboundConnection,
        requests: Vec<(u64, MergeCall)>,
        timeout_ms: u32,
        received_at: Instant,
    ) {
        let (node, from, calls) = (Arc::clone(&self.node), link.from, requests.len());
        let first = requests.first().filter(|_| !link.is_bulk);
        let part = first.map(|(_, request)| PeerCallSummary {
            kind: PeerCallKind::Write,
            keyspace: request.keyspace,
            key: request.key.clone(),
            keys: calls,
            since: received_at,
        });
        let lane = if link.is_bulk { Lane::Bulk } else { Lane::Requests };
        let ids: Vec<u64> = requests.iter().map(|(id, _)| *id).collect();
        let work = panics::contain(Box::pin(async move {
            requests
                .iter()
                .for_each(|(_, request)| panics::inject_test_panic("replica", &request.key));
            handlers::merge_all(&node, from, requests, lane).await
        }));
        let fail_all =
            |_| ids.into_iter().map(|id| (id, Err(failures::handler_panicked()))).collect();
        let work = Box::pin(async move { work.await.unwrap_or_else(fail_all) });
        link.spawn_calls(calls, Duration::from_millis(timeout_ms.into()), part, work).await;
    }

    /// Handles one RPC from a peer. RPCs that complete quickly are handled inline. RPCs that wait
    /// for disk I/O or for another node run in their own task.
    async fn handle_call(
        &self,
        link: &InboundConnection,
        cluster: &Cluster,
        stamp: &Stamp,
        received_at: Instant,
        call: Call,
    ) {
        let Call { id, body, deadline_ms, .. } = call;
        let part = body.as_ref().filter(|_| !link.is_bulk);
        let part = part.and_then(|body| describe_call(cluster, body, received_at));
        let timeout = Duration::from_millis(deadline_ms.into());
        let node = Arc::clone(&self.node);
        match body {
            Some(call::Body::Read(request)) => {
                PeerRead { id, deadline_ms, request, received_at }.handle(link, cluster).await;
            }
            Some(call::Body::Hints(request)) => {
                link.respond(id, Ok(answer::Body::Hints(self.hints.handle_local_call(&request))))
                    .await;
            }
            Some(call::Body::Hint(request)) => {
                let work = async move { handlers::store_hint(&node, request).await };
                link.spawn_tracked_call(id, timeout, part, catch_panic(work)).await;
            }
            Some(call::Body::Scrub(request)) => {
                link.respond(id, Ok(answer::Body::Scrub(self.scrub.handle_local_call(request))))
                    .await;
            }
            Some(call::Body::LostKeys(request)) => {
                let listing =
                    kvd_maintenance::repair::lost_keys::list_local(&node, cluster, request);
                link.respond(id, Ok(answer::Body::LostKeys(listing))).await;
            }
            Some(call::Body::Compact(request)) => {
                link.respond(
                    id,
                    Ok(answer::Body::Compact(compact::handle_local_compact_call(&node, request))),
                )
                .await;
            }
            Some(call::Body::Partitions(_)) => {
                link.respond(
                    id,
                    Ok(answer::Body::Partitions(partitions::build_local_report(
                        &node,
                        &self.planner.repair,
                    ))),
                )
                .await;
            }
            Some(call::Body::Repair(request)) => {
                link.respond(
                    id,
                    Ok(answer::Body::Repair(self.planner.repair.handle_local_call(request))),
                )
                .await;
            }
            Some(call::Body::Tree(request)) => {
                let (from, tree) = (link.from, Arc::clone(&self.tree));
                let work = async move {
                    check_sync_allowed(&node, from, &request).await?;
                    let sums = tree.handle_hashes_request(request.clone()).await?;
                    check_sync_allowed(&node, from, &request).await?;
                    Ok(answer::Body::Tree(sums))
                };
                link.spawn_call(id, timeout, work).await;
            }
            Some(call::Body::Digests(request)) => {
                let tree = Arc::clone(&self.tree);
                let work = async move {
                    tree.handle_digests_request(request).await.map(answer::Body::Digests)
                };
                link.spawn_call(id, timeout, work).await;
            }
            Some(call::Body::Prove(request)) => {
                let moves = Arc::clone(&self.planner.rebalancer);
                let work = async move {
                    moves.handle_verify_request(request).await.map(answer::Body::Prove)
                };
                link.spawn_call(id, timeout, work).await;
            }
            Some(call::Body::Reap(request)) => {
                let gc = Arc::clone(&self.gc);
                let work = async move { gc.handle_query(request).await.map(answer::Body::Reap) };
                link.spawn_call(id, timeout, work).await;
            }
            Some(call::Body::Gc(request)) => {
                link.respond(id, Ok(answer::Body::Gc(self.gc.handle_local_call(request)))).await;
            }
            Some(call::Body::Moves(_)) => {
                link.respond(id, Ok(answer::Body::Moves(self.planner.rebalancer.local_status())))
                    .await;
            }
            Some(call::Body::Stats(_)) => {
                link.respond(id, Ok(answer::Body::Stats(Box::new(node.build_heartbeat())))).await;
            }
            Some(call::Body::Sizes(_)) => {
                let work = async move { Ok(answer::Body::Sizes(sizes_here(&node).await)) };
                link.spawn_call(id, timeout, work).await;
            }
            Some(call::Body::Traffic(_)) => {
                link.respond(id, Ok(answer::Body::Traffic(traffic::report_local(&node, cluster))))
                    .await;
            }
            Some(call::Body::Script(request)) => {
                let work = super::redis::handle_script_call(node, Arc::clone(&self.redis), request);
                link.spawn_call(id, timeout, work).await;
            }
            Some(call::Body::Usage(_)) => {
                let usage = Arc::clone(&self.usage);
                let work = async move { usage.report_local().await.map(answer::Body::Usage) };
                link.spawn_call(id, timeout, work).await;
            }
            Some(call::Body::Certs(request)) => {
                let view = kvd_runtime::blocking::run_in_place(|| {
                    certs::handle_local_certs_call(&node, request)
                }); // reads files
                link.respond(id, Ok(answer::Body::Certs(view))).await;
            }
            Some(call::Body::Events(request)) => {
                link.respond(
                    id,
                    Ok(answer::Body::Events(events::handle_local_events_call(&node, request))),
                )
                .await;
            }
            Some(call::Body::Drain(request)) => {
                link.respond(
                    id,
                    Ok(answer::Body::Drain(drain::handle_local_drain_call(&node, request))),
                )
                .await;
            }
            Some(call::Body::ReserveRestart(request)) => {
                let reservations = Arc::clone(&self.reservations);
                let work = async move {
                    reservations.handle_local_call(&request).await.map(answer::Body::ReserveRestart)
                };
                link.spawn_call(id, timeout, work).await;
            }
            Some(call::Body::Gossip(GossipCall { packet })) => {
                let handled = self.detector.handle_packet(cluster, link.from, &packet);
                link.respond(id, handled.map(|()| answer::Body::Gossip(GossipAnswer {}))).await;
            }
            Some(call::Body::Reports(theirs)) => {
                link.respond(id, Ok(answer::Body::Reports(self.detector.handle_reports(&theirs))))
                    .await;
            }
            Some(call::Body::Announcements(theirs)) => {
                let ours = levels::handle_announcement_exchange(&node, &theirs);
                link.respond(id, Ok(answer::Body::Announcements(ours))).await;
            }
            Some(call::Body::Beat(beat)) => {
                if let Some(peer) = cluster.peers.get(&link.from) {
                    let count = stamp.start.as_ref().map_or(0, |start| start.count);
                    let position = beat.stats.as_ref().map_or(0, |stats| stats.log_position);
                    peer.record_wal_position(count, position);
                    levels::on_heartbeat(&node, peer, count, &beat);
                    let (id, depth) = (stamp.layout_id.clone(), stamp.layout_depth);
                    let sent_at = estimate_send_time(&node, stamp);
                    peer.record_heartbeat(*beat, LayoutRef { id, depth }, sent_at);
                }
                link.respond(id, Ok(answer::Body::Beat(node.clock.build_report()))).await;
            }
            Some(call::Body::Merge(request)) => {
                self.handle_merge_calls(link, vec![(id, request)], deadline_ms, received_at).await;
            }
            Some(call::Body::MergeMany(request)) => {
                let work = async move { many::merge(&node, request).await };
                link.spawn_tracked_call(id, timeout, part, catch_panic(work)).await;
            }
            Some(call::Body::Relay(request)) => {
                let from = link.from;
                let work = async move {
                    kvd_cluster::replica::relay::handle_call(&node, from, request).await
                };
                link.spawn_call(id, timeout, catch_panic(work)).await;
            }
            Some(call::Body::ReadMany(request)) => {
                let work = async move { many::read(&node, request).await };
                link.spawn_tracked_call(id, timeout, part, catch_panic(work)).await;
            }
            Some(call::Body::Decide(request)) if request.settle => {
                let work = async move { proposer::resolve_for_peer(&node, request, timeout).await };
                link.spawn_tracked_call(id, timeout, part, catch_panic(work)).await;
            }
            Some(call::Body::Decide(request)) => {
                let (from, deadline) = (link.from, clock::now() + timeout);
                let work =
                    async move { acceptor::handle_call(&node, from, request, deadline).await };
                link.spawn_tracked_call(id, timeout, part, catch_panic(work)).await;
            }
            Some(call::Body::Coordinate(request)) => {
                let sent_at = estimate_send_time(&node, stamp);
                let interpreter = create_interpreter(&self.redis);
                let work = async move {
                    if let Some(coordinate_call::Write::Put(put)) = &request.write {
                        panics::inject_test_panic("forwarded", &put.key);
                    }
                    let done = put::coordinate(&node, *request, interpreter, sent_at).await;
                    done.map(|reply| answer::Body::Coordinate(Box::new(reply)))
                };
                coordinate_forwarded_writes(link, id, timeout, sent_at, part, Box::pin(work)).await;
            }
            Some(call::Body::CoordinateMany(request)) => {
                let (batches, sent_at) =
                    (Arc::clone(&self.batches), estimate_send_time(&node, stamp));
                let work = async move { batches.coordinate(request, sent_at).await };
                coordinate_forwarded_writes(link, id, timeout, sent_at, part, Box::pin(work)).await;
            }
            Some(call::Body::Scan(request)) => {
                let (from, scans) = (link.from, Arc::clone(&self.scans));
                let moves = Arc::clone(&self.planner.rebalancer);
                let work = async move {
                    if let Some(under) = parse_layout_id(&request.layout_id) {
                        exchange::fetch_layout(&node, from, under).await;
                    }
                    let _permit = if request.transfer {
                        Some(moves.acquire_outbound_permit()?)
                    } else {
                        None
                    };
                    scan::handle_scan_call(&scans, from, request).await.map(answer::Body::Scan)
                };
                link.spawn_tracked_call(id, timeout, part, catch_panic(work)).await;
            }
            Some(call::Body::Layout(offered)) => {
                let from = link.from;
                let work = async move {
                    exchange::handle_layout_call(&node, from, offered)
                        .await
                        .map(answer::Body::Layout)
                };
                link.spawn_call(id, timeout, work).await;
            }
            Some(call::Body::Vote(request)) => {
                let from = link.from;
                let work = async move {
                    consensus::handle_vote_call(&node, from, request).await.map(answer::Body::Vote)
                };
                link.spawn_call(id, timeout, work).await;
            }
            Some(call::Body::Observe(request)) => {
                link.respond(
                    id,
                    Ok(answer::Body::Observe(automatic::handle_observe_call(&node, &request))),
                )
                .await;
            }
            Some(call::Body::Subscribe(request)) => {
                let states = self.watches.handle_subscribe(link.from, &request);
                link.respond(id, Ok(answer::Body::Subscribe(states))).await;
            }
            Some(call::Body::Notify(request)) => {
                let received = self.watches.handle_notify(link.from, &request);
                link.respond(id, Ok(answer::Body::Notify(received))).await;
            }
            None => {
                link.respond(
                    id,
                    Err(errors::invalid_argument(
                        "unknown peer RPC type",
                        "the calling node runs a newer version of kvd",
                    )),
                )
                .await
            }
        }
    }
}

/// Returns a description of a peer RPC for the slow request log, or `None` if the RPC is not part
/// of a client request.
fn describe_call(
    cluster: &Cluster,
    call: &call::Body,
    received_at: Instant,
) -> Option<PeerCallSummary> {
    use call::Body::{Coordinate, CoordinateMany, Decide, Hint, MergeMany, ReadMany, Scan};
    use coordinate_call::Write;
    let part = |task, keyspace, key: Option<&Bytes>, keys| {
        let key = key.cloned().unwrap_or_default();
        Some(PeerCallSummary { kind: task, keyspace, key, keys, since: received_at })
    };
    let write = |call: &CoordinateCall, keys| {
        let (keyspace, key) = match call.write.as_ref()? {
            Write::Put(put) => (&put.keyspace, &put.key),
            Write::Delete(delete) => (&delete.keyspace, &delete.key),
            Write::Add(add) => (&add.keyspace, &add.key),
            Write::Touch(touch) => (&touch.keyspace, &touch.key),
            Write::Program(program) => (&program.keyspace, &program.key),
        };
        part(PeerCallKind::Coordinate, cluster.keyspace(keyspace).ok()?.id().0, Some(key), keys)
    };
    match call {
        Hint(request) => part(PeerCallKind::Hint, request.keyspace, Some(&request.key), 1),
        Decide(request) => {
            let task = if request.settle { PeerCallKind::Settle } else { PeerCallKind::Decide };
            part(task, request.keyspace, Some(&request.key), 1)
        }
        MergeMany(request) => {
            part(PeerCallKind::Write, request.keyspace, request.keys.first(), request.keys.len())
        }
        ReadMany(request) => {
            part(PeerCallKind::Read, request.keyspace, request.keys.first(), request.keys.len())
        }
        Scan(request) if !request.transfer => part(PeerCallKind::Scan, request.keyspace, None, 0),
        Coordinate(request) => write(request, 1),
        CoordinateMany(request) => write(request.writes.first()?, request.writes.len()),
        _ => None,
    }
}

/// Records the keys that a peer RPC accesses, for hot-key tracking. Ignores RPCs on the bulk
/// connection, which carries background traffic.
fn record_key_accesses(call: &Call, is_bulk: bool) {
    use call::Body::{Decide, Merge, MergeMany, Read, ReadMany, Scan};
    let note = |keyspace: u64, key: &Bytes| {
        hot::record_access(|| Some((KeyspaceId(keyspace), key.clone())))
    };
    match &call.body {
        _ if is_bulk => {} // background traffic yields to clients and is not counted
        Some(Read(request)) => note(request.keyspace, &request.key),
        Some(Merge(request)) => note(request.keyspace, &request.key),
        Some(Decide(request)) => note(request.keyspace, &request.key),
        Some(MergeMany(request)) => request.keys.iter().for_each(|key| note(request.keyspace, key)),
        Some(ReadMany(request)) => request.keys.iter().for_each(|key| note(request.keyspace, key)),
        Some(Scan(ScanCall { keyspace, group: Some(group), .. })) => note(*keyspace, &group.low),
        _ => {}
    }
}

/// Returns the earliest time at which the message with the header `stamp` can have been sent.
fn estimate_send_time(node: &Node, stamp: &Stamp) -> Instant {
    let age_ms = peer_clock::message_age_ms(stamp.recipient_uptime_ms, node.process.uptime_ms());
    clock::now() - Duration::from_millis(age_ms)
}

/// Coordinates writes that a peer has forwarded to this node. Once started, the writes run to
/// completion even if the peer stops waiting for the response.
///
/// Writes that expired in transit are rejected. Their sender may have completed them on another
/// replica, and a second attempt could then undo the client's later writes.
async fn coordinate_forwarded_writes(
    link: &InboundConnection,
    id: u64,
    timeout: Duration,
    sent_at: Instant,
    part: Option<PeerCallSummary>,
    writes: BoxFuture<'static, Result<answer::Body, Failure>>,
) {
    let Ok(permit) = Arc::clone(&link.coordinating).try_acquire_owned() else {
        let refused =
            errors::node_overloaded("too many forwarded writes are in flight on this node");
        return link.respond(id, Err(refused)).await;
    };
    let node = Arc::clone(&link.node);
    let work = async move {
        let writes = async move {
            let _permit = permit;
            if sent_at.elapsed() > timeout {
                return Err(errors::forwarded_write_expired());
            }
            writes.await
        };
        node.run(catch_panic(writes))
            .await
            .unwrap_or_else(|_| Err(errors::interrupted_by_shutdown()))
    };
    link.spawn_tracked_call(id, timeout, part, work).await;
}
