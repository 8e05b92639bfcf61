//! The admin gRPC service, which kvctl and kvtop call.

use super::caller::{check, check_admin, check_known, check_known_to, session};
use super::daemon::Daemon;
use super::reply::{respond, respond_to_read};
use bytes::Bytes;
use futures_util::Stream;
use kvd_cluster::membership::forming;
use kvd_cluster::node::lane::Lane;
use kvd_cluster::node::presence::state_of;
use kvd_cluster::node::wire::{keyspace_to_wire, layout_ref};
use kvd_cluster::node::{Node, deadline};
use kvd_cluster::replica::read_copy;
use kvd_coordinator::{value, wire_dot};
use kvd_core::key::Key;
use kvd_core::placement::preference::preference;
use kvd_core::version::object::Object;
use kvd_maintenance::admin::{certs, compact, drain, events, rollcall, safety, view};
use kvd_maintenance::change::{ops, plans};
use kvd_maintenance::repair::partitions;
use kvd_net::access::Right;
use kvd_net::access::audit::Caller;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::session::Session;
use kvd_net::listener::timeout::timeout_ms;
use prost::Message;
use proto::token::Token;
use proto::v1::admin_server::Admin;
use proto::v1::{
    ApplyPlanRequest, CertsReply, CertsRequest, ClusterView, CompactReply, CompactRequest, Copy,
    CreateKeyspaceRequest, DrainReply, DrainRequest, EventsReply, EventsRequest, GcReply,
    GcRequest, GetClusterRequest, GetLayoutRequest, GetPartitionsRequest, GetSafetyRequest,
    HintAction, HintsReply, HintsRequest, InitClusterRequest, Keyspace, LayoutView, LocateReply,
    LocateRequest, LocatedNode, MakePlanRequest, Op, OpsAction, OpsReply, OpsRequest,
    PartitionsReply, Plan, ReadCopyReply, ReadCopyRequest, RepairReply, RepairRequest, SafetyReply,
    ScrubReply, ScrubRequest, WatchClusterRequest,
};
use sha2::{Digest, Sha256};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

/// Implementation of the `kvd.v1.Admin` gRPC service.
pub struct AdminService {
    daemon: Arc<Daemon>,
    watches: Arc<Semaphore>,
}

/// Maximum number of concurrent cluster watch streams. Further watch requests are rejected.
const WATCHES_MAX: usize = 256;

impl AdminService {
    /// Creates the admin service for a node.
    pub fn new(daemon: Arc<Daemon>) -> Self {
        Self { daemon, watches: Arc::new(Semaphore::new(WATCHES_MAX)) }
    }

    /// Runs a mutating admin request, which requires admin rights, and records it in the audit log
    /// even if it is rejected. `target` names the object of the request, and `describe_result`
    /// summarizes the reply for the log.
    ///
    /// The request runs in its own task, so it completes and is logged even if the client
    /// disconnects.
    async fn act<T, R, F>(
        &self,
        request: Request<T>,
        what: &str,
        on: String,
        act: impl FnOnce(Arc<Daemon>, T) -> F + Send + 'static,
        made: impl FnOnce(&R) -> String + Send + 'static,
    ) -> Result<Response<R>, Status>
    where
        T: Send + 'static,
        R: Message + 'static,
        F: Future<Output = Result<R, Failure>> + Send + 'static,
    {
        let (daemon, what) = (Arc::clone(&self.daemon), what.to_owned());
        let work = self.daemon.node.run(async move {
            let node = &daemon.node;
            let session = session(request.extensions()).cloned();
            let outcome = match check_admin(node, &request) {
                Ok(()) => respond(act(Arc::clone(&daemon), request.into_inner()).await),
                Err(refused) => Err(refused),
            };
            let on = match &outcome {
                Ok(reply) => format!("{on} {}", made(reply.get_ref())),
                Err(_) => on,
            };
            let name = session.as_ref().and_then(|session| session.name());
            // Rejections of unknown clients are not logged, because they could flood the audit log.
            if outcome.is_ok() || node.security.access.load().knows(name) {
                let heard = outcome.as_ref().map(|_| ());
                // Writing the audit log blocks on disk I/O.
                tokio::task::block_in_place(|| {
                    let from = session.as_ref().map(|session| session.from);
                    node.security.audit.add(Caller { name, from }, &what, on.trim(), heard);
                });
            }
            outcome
        });
        work.await.unwrap_or_else(|_| Err(proto::error::status(&errors::stopped_midway())))
    }

    /// Runs the request through [`Self::run_audited`] if `is_mutation` is set. Otherwise runs it as
    /// a read-only request, which any known client may make.
    async fn act_if<T, R, F>(
        &self,
        acts: bool,
        request: Request<T>,
        (what, on): (&str, String),
        act: impl FnOnce(Arc<Daemon>, T) -> F + Send + 'static,
    ) -> Result<Response<R>, Status>
    where
        T: Send + 'static,
        R: Message + 'static,
        F: Future<Output = Result<R, Failure>> + Send + 'static,
    {
        if acts {
            return self.act(request, what, on, act, |_| String::new()).await;
        }
        check_known(&self.daemon.node, &request)?;
        respond(act(Arc::clone(&self.daemon), request.into_inner()).await)
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn init_cluster(
        &self,
        request: Request<InitClusterRequest>,
    ) -> Result<Response<ClusterView>, Status> {
        let name = request.get_ref().name.clone();
        let act = |daemon: Arc<Daemon>, asked| async move {
            forming::init(&daemon.node, asked).await?;
            Ok(view::cluster_view(&daemon.node, 0))
        };
        self.act(request, "init cluster", name, act, |_| String::new()).await
    }

    async fn get_cluster(
        &self,
        request: Request<GetClusterRequest>,
    ) -> Result<Response<ClusterView>, Status> {
        check_known(&self.daemon.node, &request)?;
        let node = &self.daemon.node;
        let GetClusterRequest { events_since, ask } = *request.get_ref();
        let view = match ask {
            true => rollcall::view(node, events_since).await,
            false => view::cluster_view(node, events_since),
        };
        respond_to_read(Ok(for_eyes_of(node, session(request.extensions()), view)))
    }

    type WatchClusterStream = Pin<Box<dyn Stream<Item = Result<ClusterView, Status>> + Send>>;

    async fn watch_cluster(
        &self,
        request: Request<WatchClusterRequest>,
    ) -> Result<Response<Self::WatchClusterStream>, Status> {
        check_known(&self.daemon.node, &request)?;
        let Ok(place) = Arc::clone(&self.watches).try_acquire_owned() else {
            let many = errors::overloaded("too many open cluster watch streams");
            return Err(proto::error::status(&errors::of_a_read(many)));
        };
        let session = session(request.extensions()).cloned();
        let request = request.into_inner();
        let interval = match request.interval_ms {
            0 => 1000,
            ms => ms.clamp(250, 60_000),
        };
        // Buffer at most one view, so that a slow client gets the next view late instead of a
        // backlog of stale ones.
        let (views, stream) = mpsc::channel(1);
        let node = Arc::clone(&self.daemon.node);
        let every = Duration::from_millis(interval.into());
        self.daemon.node.spawn_here(async move {
            watch(node, views, every, (request.events_since, session)).await;
            drop(place);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn get_layout(
        &self,
        request: Request<GetLayoutRequest>,
    ) -> Result<Response<LayoutView>, Status> {
        check_known(&self.daemon.node, &request)?;
        respond_to_read(self.daemon.node.cluster().map(|cluster| view::layout_view(&cluster)))
    }

    async fn locate(
        &self,
        request: Request<LocateRequest>,
    ) -> Result<Response<LocateReply>, Status> {
        check_known(&self.daemon.node, &request)?;
        respond_to_read(locate(&self.daemon.node, request.into_inner()))
    }

    async fn create_keyspace(
        &self,
        request: Request<CreateKeyspaceRequest>,
    ) -> Result<Response<Keyspace>, Status> {
        let name = request.get_ref().keyspace.as_ref().map_or(String::new(), |it| it.name.clone());
        let act = |daemon: Arc<Daemon>, asked: CreateKeyspaceRequest| async move {
            let asked = asked.keyspace.unwrap_or_default();
            let created = plans::create_keyspace(&daemon.node, asked).await;
            created.map(|keyspace| keyspace_to_wire(&keyspace))
        };
        self.act(request, "create keyspace", name, act, |_| String::new()).await
    }

    async fn scrub(&self, request: Request<ScrubRequest>) -> Result<Response<ScrubReply>, Status> {
        let (acts, on) = (request.get_ref().start, request.get_ref().node.clone());
        let act = |daemon: Arc<Daemon>, asked| async move { daemon.scrub.everywhere(asked).await };
        self.act_if(acts, request, ("scrub", on), act).await
    }

    async fn hints(&self, request: Request<HintsRequest>) -> Result<Response<HintsReply>, Status> {
        let asked = request.get_ref();
        let acts = !matches!(asked.action(), HintAction::Unspecified | HintAction::List);
        let what =
            asked.action().as_str_name().to_ascii_lowercase().replace("hint_action_", "hints ");
        let on = format!("{} {}", asked.node, asked.target);
        let act = |daemon: Arc<Daemon>, asked| async move { daemon.hints.everywhere(asked).await };
        self.act_if(acts, request, (&what, on), act).await
    }

    async fn gc(&self, request: Request<GcRequest>) -> Result<Response<GcReply>, Status> {
        let acts = request.get_ref().run;
        let act = |daemon: Arc<Daemon>, asked| async move { daemon.gc.everywhere(asked).await };
        self.act_if(acts, request, ("gc", String::new()), act).await
    }

    async fn compact(
        &self,
        request: Request<CompactRequest>,
    ) -> Result<Response<CompactReply>, Status> {
        let (acts, on) = (request.get_ref().start, request.get_ref().node.clone());
        let act = |daemon: Arc<Daemon>, asked| async move {
            compact::everywhere(&daemon.node, asked).await
        };
        self.act_if(acts, request, ("compact", on), act).await
    }

    async fn certs(&self, request: Request<CertsRequest>) -> Result<Response<CertsReply>, Status> {
        let (acts, on) = (request.get_ref().reload, request.get_ref().node.clone());
        let act = |daemon: Arc<Daemon>, asked| async move {
            certs::everywhere(&daemon.node, asked).await
        };
        if !acts {
            return self.act_if(false, request, ("", on), act).await;
        }
        let failed = |reply: &CertsReply| {
            let failed = reply.nodes.iter().filter(|view| !view.error.is_empty());
            let failed: Vec<String> =
                failed.map(|view| format!("failed on {}: {}", view.node, view.error)).collect();
            failed.join("; ")
        };
        self.act(request, "reload certs", on, act, failed).await
    }

    async fn events(
        &self,
        request: Request<EventsRequest>,
    ) -> Result<Response<EventsReply>, Status> {
        let act = |daemon: Arc<Daemon>, asked| async move {
            events::everywhere(&daemon.node, asked).await
        };
        self.act_if(false, request, ("", String::new()), act).await
    }

    async fn get_partitions(
        &self,
        request: Request<GetPartitionsRequest>,
    ) -> Result<Response<PartitionsReply>, Status> {
        check_known(&self.daemon.node, &request)?;
        let (node, repair) = (&self.daemon.node, &self.daemon.planner.repair);
        respond_to_read(partitions::everywhere((node, repair), request.into_inner()).await)
    }

    async fn repair(
        &self,
        request: Request<RepairRequest>,
    ) -> Result<Response<RepairReply>, Status> {
        let (acts, on) = (request.get_ref().start, request.get_ref().node.clone());
        let act = |daemon: Arc<Daemon>, asked| async move {
            daemon.planner.repair.everywhere(asked).await
        };
        self.act_if(acts, request, ("repair", on), act).await
    }

    async fn make_plan(&self, request: Request<MakePlanRequest>) -> Result<Response<Plan>, Status> {
        check_known(&self.daemon.node, &request)?;
        respond_to_read(plans::make(&self.daemon.planner, request.into_inner()).await)
    }

    async fn apply_plan(&self, request: Request<ApplyPlanRequest>) -> Result<Response<Op>, Status> {
        let asked = request.get_ref();
        let digest = proto::format::hex(&asked.digest);
        let on = format!("plan {digest} {} by {}", asked.op_id, asked.by);
        let act =
            |daemon: Arc<Daemon>, asked| async move { plans::apply(&daemon.planner, asked).await };
        let made = |op: &Op| format!("{}: {}", op.id, op.lines.join("; "));
        self.act(request, "apply plan", on, act, made).await
    }

    async fn ops(&self, request: Request<OpsRequest>) -> Result<Response<OpsReply>, Status> {
        let asked = request.get_ref();
        let acts = !matches!(asked.action(), OpsAction::Unspecified | OpsAction::List);
        let what = asked.action().as_str_name().to_ascii_lowercase().replace("ops_action_", "ops ");
        let on = asked.op.clone();
        let act = |daemon: Arc<Daemon>, asked| async move {
            ops::handle(&daemon.planner.moves, asked).await
        };
        self.act_if(acts, request, (&what, on), act).await
    }

    async fn drain(&self, request: Request<DrainRequest>) -> Result<Response<DrainReply>, Status> {
        let what = if request.get_ref().on { "drain" } else { "undrain" };
        let on = request.get_ref().node.clone();
        let act =
            |daemon: Arc<Daemon>, asked| async move { drain::drain(&daemon.node, asked).await };
        self.act(request, what, on, act, |_| String::new()).await
    }

    async fn get_safety(
        &self,
        request: Request<GetSafetyRequest>,
    ) -> Result<Response<SafetyReply>, Status> {
        check_known(&self.daemon.node, &request)?;
        respond_to_read(safety::everything(&self.daemon.node, &request.into_inner()))
    }

    async fn read_copy(
        &self,
        request: Request<ReadCopyRequest>,
    ) -> Result<Response<ReadCopyReply>, Status> {
        check(&self.daemon.node, &request, Right::Read, &request.get_ref().keyspace)?;
        let admitted = self
            .daemon
            .node
            .intake
            .admit()
            .map_err(|refused| proto::error::status(&errors::of_a_read(refused)))?;
        let until = deadline(admitted.since, timeout_ms(request.extensions(), 0));
        respond_to_read(copy_on(&self.daemon.node, request.into_inner(), until).await)
    }
}

/// Removes hot keys from the view if the caller may not read their keyspace.
fn for_eyes_of(node: &Node, session: Option<&Arc<Session>>, mut view: ClusterView) -> ClusterView {
    let (access, name) = (node.security.access.load(), session.and_then(|session| session.name()));
    let stats = view.nodes.iter_mut().filter_map(|node| node.stats.as_mut());
    for hot in stats.filter_map(|stats| stats.hot.as_mut()) {
        hot.groups.retain(|group| access.check(name, Right::Read, &group.keyspace).is_ok());
    }
    view
}

async fn watch(
    node: Arc<Node>,
    views: mpsc::Sender<Result<ClusterView, Status>>,
    every: Duration,
    (mut seen, session): (u64, Option<Arc<Session>>),
) {
    let mut tick = tokio::time::interval(every);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = views.closed() => return, // the client disconnected; release its permit promptly
        }
        // The client's access may have been revoked since the stream was opened.
        if let Err(refused) = check_known_to(&node, session.as_deref()) {
            let _ = views.send(Err(refused)).await; // the client may have disconnected
            return;
        }
        let view = for_eyes_of(&node, session.as_ref(), view::cluster_view(&node, seen));
        seen = view.events.last().map_or(seen, |event| event.seq);
        if views.send(Ok(view)).await.is_err() {
            return; // the client disconnected
        }
    }
}

fn locate(node: &Node, request: LocateRequest) -> Result<LocateReply, Failure> {
    let cluster = node.cluster()?;
    let keyspace = cluster.keyspace(&request.keyspace)?;
    let key = Key::new(keyspace.id(), request.key).map_err(|error| errors::key(&error))?;
    let layout = &cluster.layout;
    let partition = layout.partition_of(key.token());
    let (first, last) = Token::range(partition, layout.partition_bits());
    let order = preference(layout, keyspace.n, key.token());
    let homes = order.homes.iter().map(|uid| (uid, false));
    let fallbacks = order.fallbacks.iter().map(|uid| (uid, true));
    let located = homes.chain(fallbacks).filter_map(|(uid, fallback)| {
        let member = layout.member(*uid)?;
        Some(LocatedNode {
            node: member.name.clone(),
            zone: member.zone.clone(),
            address: member.address.clone(),
            state: state_of(node, &cluster, *uid).into(),
            fallback,
        })
    });
    Ok(LocateReply {
        token: key.token().to_bytes().to_vec().into(),
        partition,
        range_start: first.to_bytes().to_vec().into(),
        range_end: last.to_bytes().to_vec().into(),
        preference: located.collect(),
        layout: Some(layout_ref(layout)),
        viewpoint: cluster.name_of(node.uid),
    })
}

async fn copy_on(
    node: &Arc<Node>,
    request: ReadCopyRequest,
    until: Instant,
) -> Result<ReadCopyReply, Failure> {
    let cluster = node.cluster()?;
    let keyspace = cluster.keyspace(&request.keyspace)?;
    let key = Key::new(keyspace.id(), request.key).map_err(|error| errors::key(&error))?;
    let on = match request.node.as_str() {
        "" => node.uid,
        name => cluster.layout.member_named(name).ok_or_else(|| errors::node_unknown(name))?.uid,
    };
    let name = cluster.name_of(on);
    let lane = (Lane::Requests, on);
    let copy = read_copy(node, &cluster, lane, &key, None, until).await;
    let copy = copy.map_err(|error| errors::node_unreachable(&name, &error.text()))?;
    let records = copy.object.siblings().values().cloned().collect();
    let values = value::show(&key, records, until).await?;
    Ok(copy_reply(name, &copy.object, values))
}

/// Builds the reply for one replica's copy of a key. `values` holds the values of all its siblings.
fn copy_reply(node: String, copy: &Object, values: Vec<Bytes>) -> ReadCopyReply {
    let copies = copy.siblings().iter().zip(values).map(|((dot, record), value)| Copy {
        dot: Some(wire_dot(*dot)),
        tombstone: record.value.is_none(),
        value,
        written_at_ms: dot.counter.ms(),
    });
    let visible = copy.visible(kvd_runtime::clock::now_ms(), |_| 0).into_iter();
    let counter = visible.filter(|it| it.is_counter).map(|sum| Copy {
        dot: Some(wire_dot(sum.dot)),
        tombstone: false,
        value: sum.record.value.map(|value| value.stored().clone()).unwrap_or_default(),
        written_at_ms: sum.dot.counter.ms(),
    });
    ReadCopyReply {
        node,
        present: !copy.clock().is_empty(),
        copies: copies.chain(counter).collect(),
        clock: copy.clock().to_string(),
        digest: Sha256::digest(copy.encode()).to_vec().into(),
    }
}
