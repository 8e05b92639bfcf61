//! Maps each kind of peer call to its handler.

use super::daemon::Daemon;
use super::interpreter::create_interpreter;
use super::redis::handle_script_call;
use futures_util::future::{BoxFuture, FutureExt};
use kvd_cluster::membership::{consensus, exchange, levels};
use kvd_cluster::node::wire::parse_layout_id;
use kvd_cluster::node::{Cluster, Node};
use kvd_cluster::proposer;
use kvd_cluster::replica::{acceptor, handlers, many, relay};
use kvd_coordinator::{put, scan};
use kvd_core::id::Uid;
use kvd_core::membership::peer_clock;
use kvd_maintenance::admin::{certs, compact, drain, loss, traffic};
use kvd_maintenance::change::{automatic, sizes_here};
use kvd_maintenance::rebalance::check_sync_allowed;
use kvd_maintenance::repair::{lost_keys, partitions};
use kvd_net::errors::Failure;
use kvd_net::listener::failures::catch_panic;
use kvd_runtime::{blocking, clock, panics};
use proto::v1::answer::Body as Answer;
use proto::v1::call::Body as Call;
use proto::v1::{
    Beat, CoordinateCall, GossipAnswer, LayoutRef, MergeCall, ReadCall, ScanCall, Stamp, TreeCall,
    coordinate_call,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

type Outcome = Result<Answer, Failure>;

/// The circumstances of a call.
pub(super) struct CallContext<'a> {
    pub(super) from: Uid,
    pub(super) cluster: &'a Cluster,
    pub(super) stamp: &'a Stamp,
    pub(super) timeout: Duration,
}

/// What the link must do to complete a call.
pub(super) enum Handling {
    Respond(Outcome),
    /// The work waits for the disk or for another node, so it needs its own task.
    Spawn(BoxFuture<'static, Outcome>),
    /// Forwarded writes, which run to completion even if the peer stops waiting.
    Coordinate(BoxFuture<'static, Outcome>),
    Read(ReadCall),
    Merge(MergeCall),
}

fn respond(answer: Answer) -> Handling {
    Handling::Respond(Ok(answer))
}

fn spawn(work: impl Future<Output = Outcome> + Send + 'static) -> Handling {
    Handling::Spawn(work.boxed())
}

/// Like [`spawn`], for work on a client's data. A panic fails only this call.
fn spawn_contained(work: impl Future<Output = Outcome> + Send + 'static) -> Handling {
    spawn(catch_panic(work))
}

impl Daemon {
    pub(super) fn dispatch(&self, context: &CallContext<'_>, call: Call) -> Handling {
        let &CallContext { from, cluster, timeout, .. } = context;
        let node = Arc::clone(&self.node);
        match call {
            // Parts of client requests.
            Call::Read(call) => Handling::Read(call),
            Call::Merge(call) => Handling::Merge(call),
            Call::ReadMany(call) => spawn_contained(async move { many::read(&node, call).await }),
            Call::MergeMany(call) => spawn_contained(async move { many::merge(&node, call).await }),
            Call::Hint(call) => {
                spawn_contained(async move { handlers::store_hint(&node, call).await })
            }
            Call::Relay(call) => {
                spawn_contained(async move { relay::handle_call(&node, from, call).await })
            }
            Call::Decide(call) if call.settle => {
                spawn_contained(
                    async move { proposer::resolve_for_peer(&node, call, timeout).await },
                )
            }
            Call::Decide(call) => {
                let deadline = clock::now() + timeout;
                spawn_contained(
                    async move { acceptor::handle_call(&node, from, call, deadline).await },
                )
            }
            Call::Coordinate(call) => self.coordinate_write(context, call),
            Call::CoordinateMany(call) => {
                let (batches, sent_at) =
                    (Arc::clone(&self.batches), estimate_send_time(&node, context.stamp));
                Handling::Coordinate(Box::pin(
                    async move { batches.coordinate(call, sent_at).await },
                ))
            }
            Call::Scan(call) => self.scan_replica(from, call),
            Call::Script(call) => spawn(handle_script_call(node, Arc::clone(&self.redis), call)),
            Call::Subscribe(call) => {
                respond(Answer::Subscribe(self.watches.handle_subscribe(from, &call)))
            }
            Call::Notify(call) => respond(Answer::Notify(self.watches.handle_notify(from, &call))),

            // Membership and layouts.
            Call::Beat(heartbeat) => {
                record_heartbeat(&node, context, *heartbeat);
                respond(Answer::Beat(node.clock.build_report()))
            }
            Call::Gossip(call) => {
                let handled = self.detector.handle_packet(cluster, from, &call.packet);
                Handling::Respond(handled.map(|()| Answer::Gossip(GossipAnswer {})))
            }
            Call::Reports(theirs) => {
                respond(Answer::Reports(self.detector.handle_reports(&theirs)))
            }
            Call::Announcements(theirs) => {
                respond(Answer::Announcements(levels::handle_announcement_exchange(&node, &theirs)))
            }
            Call::Layout(call) => spawn(async move {
                exchange::handle_layout_call(&node, from, call).await.map(Answer::Layout)
            }),
            Call::Vote(call) => spawn(async move {
                consensus::handle_vote_call(&node, from, call).await.map(Answer::Vote)
            }),
            Call::Observe(call) => {
                respond(Answer::Observe(automatic::handle_observe_call(&node, &call)))
            }

            // Repair, rebalancing and tombstone collection.
            Call::Tree(call) => self.read_merkle_hashes(from, call),
            Call::Digests(call) => {
                let tree = Arc::clone(&self.tree);
                spawn(async move { tree.handle_digests_request(call).await.map(Answer::Digests) })
            }
            Call::Prove(call) => {
                let rebalancer = Arc::clone(&self.planner.rebalancer);
                spawn(
                    async move { rebalancer.handle_verify_request(call).await.map(Answer::Prove) },
                )
            }
            Call::Reap(call) => {
                let gc = Arc::clone(&self.gc);
                spawn(async move { gc.handle_query(call).await.map(Answer::Reap) })
            }

            // This node's part of an admin request.
            Call::Hints(call) => respond(Answer::Hints(self.hints.handle_local_call(&call))),
            Call::Scrub(call) => respond(Answer::Scrub(self.scrub.handle_local_call(call))),
            Call::Gc(call) => respond(Answer::Gc(self.gc.handle_local_call(call))),
            Call::Repair(call) => {
                respond(Answer::Repair(self.planner.repair.handle_local_call(call)))
            }
            Call::Moves(_) => respond(Answer::Moves(self.planner.rebalancer.local_status())),
            Call::Stats(_) => respond(Answer::Stats(Box::new(node.build_heartbeat()))),
            Call::Traffic(_) => respond(Answer::Traffic(traffic::report_local(&node, cluster))),
            Call::LostKeys(call) => {
                respond(Answer::LostKeys(lost_keys::list_local(&node, cluster, call)))
            }
            Call::AcknowledgeLoss(call) => {
                spawn(
                    async move { Ok(Answer::AcknowledgeLoss(loss::handle_local_call(&node, &call))) },
                )
            }
            Call::Compact(call) => {
                respond(Answer::Compact(compact::handle_local_compact_call(&node, call)))
            }
            Call::Events(call) => {
                let recorder = Arc::clone(&self.recorder);
                spawn(async move { Ok(Answer::Events(recorder.read_events(call).await)) })
            }
            Call::History(call) => {
                let recorder = Arc::clone(&self.recorder);
                spawn(
                    async move { Ok(Answer::History(Box::new(recorder.read_history(call).await))) },
                )
            }
            Call::Drain(call) => {
                respond(Answer::Drain(drain::handle_local_drain_call(&node, call)))
            }
            Call::Partitions(_) => respond(Answer::Partitions(partitions::build_local_report(
                &node,
                &self.planner.repair,
            ))),
            Call::Certs(call) => {
                let read_files = || certs::handle_local_certs_call(&node, call);
                respond(Answer::Certs(blocking::run_in_place(read_files)))
            }
            Call::Sizes(_) => spawn(async move { Ok(Answer::Sizes(sizes_here(&node).await)) }),
            Call::Usage(_) => {
                let usage = Arc::clone(&self.usage);
                spawn(async move { usage.report_local().await.map(Answer::Usage) })
            }
            Call::ReserveRestart(call) => {
                let reservations = Arc::clone(&self.reservations);
                spawn(async move {
                    reservations.handle_local_call(&call).await.map(Answer::ReserveRestart)
                })
            }
        }
    }

    fn coordinate_write(&self, context: &CallContext<'_>, call: Box<CoordinateCall>) -> Handling {
        let node = Arc::clone(&self.node);
        let sent_at = estimate_send_time(&node, context.stamp);
        let interpreter = create_interpreter(&self.redis);

        Handling::Coordinate(Box::pin(async move {
            if let Some(coordinate_call::Write::Put(put)) = &call.write {
                panics::inject_test_panic("forwarded", &put.key);
            }
            let reply = put::coordinate(&node, *call, interpreter, sent_at).await?;
            Ok(Answer::Coordinate(Box::new(reply)))
        }))
    }

    fn scan_replica(&self, from: Uid, call: ScanCall) -> Handling {
        let node = Arc::clone(&self.node);
        let scans = Arc::clone(&self.scans);
        let rebalancer = Arc::clone(&self.planner.rebalancer);

        spawn_contained(async move {
            if let Some(layout) = parse_layout_id(&call.layout_id) {
                exchange::fetch_layout(&node, from, layout).await;
            }
            let _permit =
                call.transfer.then(|| rebalancer.acquire_outbound_permit()).transpose()?;
            scan::handle_scan_call(&scans, from, call).await.map(Answer::Scan)
        })
    }

    fn read_merkle_hashes(&self, from: Uid, call: TreeCall) -> Handling {
        let (node, tree) = (Arc::clone(&self.node), Arc::clone(&self.tree));
        spawn(async move {
            check_sync_allowed(&node, from, &call).await?;
            let hashes = tree.handle_hashes_request(call.clone()).await?;

            // This node may have stopped serving reads for the old replica set in the meantime.
            check_sync_allowed(&node, from, &call).await?;
            Ok(Answer::Tree(hashes))
        })
    }
}

fn record_heartbeat(node: &Arc<Node>, context: &CallContext<'_>, heartbeat: Beat) {
    let &CallContext { from, cluster, stamp, .. } = context;
    let Some(peer) = cluster.peers.get(&from) else { return };

    // Older releases do not report the position in the message header.
    let position = heartbeat.stats.as_ref().map_or(0, |stats| stats.log_position);
    peer.record_wal_position(stamp, position);

    let start_count = stamp.start.as_ref().map_or(0, |start| start.count);
    levels::on_heartbeat(node, peer, start_count, &heartbeat);

    let layout = LayoutRef { id: stamp.layout_id.clone(), depth: stamp.layout_depth };
    peer.record_heartbeat(heartbeat, layout, estimate_send_time(node, stamp));
}

/// Returns the earliest time at which the message with the header `stamp` can have been sent.
pub(super) fn estimate_send_time(node: &Node, stamp: &Stamp) -> Instant {
    let age_ms = peer_clock::message_age_ms(stamp.recipient_uptime_ms, node.process.uptime_ms());
    clock::now() - Duration::from_millis(age_ms)
}
