//! Receives the calls on a peer's link, and decides in which task each of them runs.

use super::daemon::Daemon;
use super::peer_dispatch::{CallContext, Handling, estimate_send_time};
use super::peer_reads::{self, PeerRead};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_cluster::link::inbound::{CallHandler, InboundConnection};
use kvd_cluster::node::Cluster;
use kvd_cluster::node::lane::Lane;
use kvd_cluster::replica::handlers;
use kvd_core::admission::SMALL_BYTES_MAX;
use kvd_core::id::KeyspaceId;
use kvd_maintenance::admin::hot;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::failures::{self, catch_panic};
use kvd_net::listener::slow::{PeerCallKind, PeerCallSummary};
use kvd_net::listener::trace::Trace;
use kvd_runtime::{clock, panics};
use proto::v1::{Call, CoordinateCall, MergeCall, ScanCall, Stamp, answer, call, coordinate_call};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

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

            // Reads and small merges are collected, because they are cheaper to handle together.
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
        let summary = first.map(|(_, request)| PeerCallSummary {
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
        link.spawn_calls(calls, Duration::from_millis(timeout_ms.into()), summary, work).await;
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
        let Some(body) = body else {
            let unknown = errors::invalid_argument(
                "unknown peer RPC type",
                "the calling node runs a newer version of kvd",
            );
            return link.respond(id, Err(unknown)).await;
        };
        let summary = if link.is_bulk { None } else { describe_call(cluster, &body, received_at) };
        let timeout = Duration::from_millis(deadline_ms.into());

        match self.dispatch(&CallContext { from: link.from, cluster, stamp, timeout }, body) {
            Handling::Respond(outcome) => link.respond(id, outcome).await,
            Handling::Spawn(work) => link.spawn_call(id, timeout, summary, work).await,
            Handling::Coordinate(writes) => {
                let sent_at = estimate_send_time(&self.node, stamp);
                coordinate_forwarded_writes(link, id, timeout, sent_at, summary, writes).await;
            }
            Handling::Read(request) => {
                PeerRead { id, deadline_ms, request, received_at }.handle(link, cluster).await;
            }
            Handling::Merge(request) => {
                self.handle_merge_calls(link, vec![(id, request)], deadline_ms, received_at).await;
            }
        }
    }
}

/// Returns a description of a peer RPC for the slow request log, or `None` if the RPC is not summary
/// of a client request.
fn describe_call(
    cluster: &Cluster,
    call: &call::Body,
    received_at: Instant,
) -> Option<PeerCallSummary> {
    use call::Body::{Coordinate, CoordinateMany, Decide, Hint, MergeMany, ReadMany, Scan};
    use coordinate_call::Write;
    let summarize = |task, keyspace, key: Option<&Bytes>, keys| {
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
        summarize(
            PeerCallKind::Coordinate,
            cluster.keyspace(keyspace).ok()?.id().0,
            Some(key),
            keys,
        )
    };
    match call {
        Hint(request) => summarize(PeerCallKind::Hint, request.keyspace, Some(&request.key), 1),
        Decide(request) => {
            let task = if request.settle { PeerCallKind::Settle } else { PeerCallKind::Decide };
            summarize(task, request.keyspace, Some(&request.key), 1)
        }
        MergeMany(request) => summarize(
            PeerCallKind::Write,
            request.keyspace,
            request.keys.first(),
            request.keys.len(),
        ),
        ReadMany(request) => summarize(
            PeerCallKind::Read,
            request.keyspace,
            request.keys.first(),
            request.keys.len(),
        ),
        Scan(request) if !request.transfer => {
            summarize(PeerCallKind::Scan, request.keyspace, None, 0)
        }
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
    summary: Option<PeerCallSummary>,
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
    link.spawn_call(id, timeout, summary, work).await;
}
