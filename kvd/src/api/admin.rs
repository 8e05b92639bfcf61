//! The admin gRPC service, which kvctl and kvtop call.

use super::caller::{
    check_admin, check_keyspace_right, check_status_access, get_credentials, identify_for_audit,
    name_client, retain_credentials,
};
use super::daemon::Daemon;
use super::reply::{respond, respond_to_read};
use bytes::Bytes;
use futures_util::Stream;
use kvd_cluster::membership::forming;
use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::presence::get_member_state;
use kvd_cluster::node::wire::{keyspace_to_wire, layout_to_ref, region_to_wire};
use kvd_cluster::node::{Node, compute_deadline};
use kvd_cluster::replica::{ReplicaTarget, read_copy};
use kvd_coordinator::{dot_to_wire, value};
use kvd_core::key::Key;
use kvd_core::placement::preference::build_preference_list;
use kvd_core::version::object::Object;
use kvd_maintenance::admin::backups::BackupRecorder;
use kvd_maintenance::admin::page::check_page;
use kvd_maintenance::admin::{certs, compact, drain, loss, rollcall, safety, view};
use kvd_maintenance::change::{ops, plans};
use kvd_maintenance::repair::{lost_keys, partitions};
use kvd_net::access::{Access, Permission};
use kvd_net::errors::{self, Failure};
use kvd_net::listener::flows::Flow;
use kvd_net::listener::timeout::effective_timeout_ms;
use kvd_recorder::polls;
use prost::Message;
use proto::token::Token;
use proto::v1::admin_server::Admin;
use proto::v1::{
    AcknowledgeLossReply, AcknowledgeLossRequest, ApplyPlanRequest, CertsReply, CertsRequest,
    ClusterView, CompactReply, CompactRequest, Copy, CreateKeyspaceRequest, DrainReply,
    DrainRequest, EventsReply, EventsRequest, GcReply, GcRequest, GetClusterRequest,
    GetLayoutRequest, GetPartitionsRequest, GetSafetyRequest, HintAction, HintsReply, HintsRequest,
    InitClusterRequest, Keyspace, LayoutView, ListLostKeysReply, ListLostKeysRequest, LocateReply,
    LocateRequest, LocatedNode, MakePlanRequest, NodePage, Op, OpsAction, OpsReply, OpsRequest,
    PartitionsReply, Plan, ReadCopyReply, ReadCopyRequest, RecordBackupReply, RecordBackupRequest,
    RepairReply, RepairRequest, ReservationAction, ReserveRestartReply, ReserveRestartRequest,
    SafetyReply, ScrubReply, ScrubRequest, WatchClusterRequest,
};
use sha2::{Digest, Sha256};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Response, Status};

/// Implementation of the `kvd.v1.Admin` gRPC service.
pub struct AdminService {
    daemon: Arc<Daemon>,
    watches: Arc<Semaphore>,
    backups: Arc<BackupRecorder>,
}

/// Maximum number of concurrent cluster watch streams. Further watch requests are rejected.
const WATCHES_MAX: usize = 256;

/// A change to the cluster, as the audit log describes it.
struct Mutation<'a> {
    action: &'a str,
    target: String,
}

impl AdminService {
    /// Creates the admin service for a node.
    pub fn new(daemon: Arc<Daemon>) -> Self {
        Self { daemon, backups: Arc::default(), watches: Arc::new(Semaphore::new(WATCHES_MAX)) }
    }

    /// Returns the name of the caller's token or certificate, as an operation records it.
    fn find_author<T>(&self, request: &Request<T>) -> Option<String> {
        let access = self.daemon.node.security.access.load();
        let name = identify_for_audit(&access, request.extensions())?.name?;
        Some(name[..name.floor_char_boundary(plans::BY_BYTES_MAX)].to_owned())
    }

    /// Runs a mutating admin request and records it in the audit log, whether it succeeds or fails.
    /// The client must have admin rights. `target` identifies what the request modifies, and
    /// `describe_result` summarizes the reply for the audit entry.
    ///
    /// The request runs in its own task, so it completes and is logged even if the client
    /// disconnects.
    async fn run_audited<T, R, F>(
        &self,
        request: Request<T>,
        action: &str,
        target: String,
        handler: impl FnOnce(Arc<Daemon>, T) -> F + Send + 'static,
        describe_result: impl FnOnce(&R) -> String + Send + 'static,
    ) -> Result<Response<R>, Status>
    where
        T: Send + 'static,
        R: Message + 'static,
        F: Future<Output = Result<R, Failure>> + Send + 'static,
    {
        let authorize =
            |access: &Access, extensions: &Extensions, _: &T| check_admin(access, extensions);
        self.authorize_and_audit(
            request,
            Mutation { action, target },
            authorize,
            handler,
            describe_result,
        )
        .await
    }

    /// Like [`Self::run_audited`], but `authorize` decides which rights the client needs.
    async fn authorize_and_audit<T, R, F>(
        &self,
        request: Request<T>,
        Mutation { action, target }: Mutation<'_>,
        authorize: fn(&Access, &Extensions, &T) -> Result<(), Status>,
        handler: impl FnOnce(Arc<Daemon>, T) -> F + Send + 'static,
        describe_result: impl FnOnce(&R) -> String + Send + 'static,
    ) -> Result<Response<R>, Status>
    where
        T: Send + 'static,
        R: Message + 'static,
        F: Future<Output = Result<R, Failure>> + Send + 'static,
    {
        let (daemon, action) = (Arc::clone(&self.daemon), action.to_owned());
        let work = self.daemon.node.run(async move {
            let node = &daemon.node;
            // The request may reload the access file and revoke its own token, so the audit entry
            // uses the rules that authorized it.
            let access = node.security.access.load_full();
            let (_, extensions, message) = request.into_parts();
            let outcome = match authorize(&access, &extensions, &message) {
                Ok(()) => respond(handler(Arc::clone(&daemon), message).await),
                Err(refused) => Err(refused),
            };
            let target = match &outcome {
                Ok(reply) => format!("{target} {}", describe_result(reply.get_ref())),
                Err(_) => target,
            };
            if let Some(caller) = identify_for_audit(&access, &extensions) {
                let result = outcome.as_ref().map(|_| ());
                // Writing the audit log blocks on disk I/O.
                kvd_runtime::blocking::run_in_place(|| {
                    node.audit(caller, &action, target.trim(), result);
                });
            }
            outcome
        });
        work.await.unwrap_or_else(|_| Err(proto::error::status(&errors::interrupted_by_shutdown())))
    }

    /// Runs an admin request that may or may not modify the cluster. If `mutation` is set,
    /// delegates to [`Self::run_audited`]. Otherwise, the request is not audited and requires only
    /// permission to view cluster status.
    async fn run_admin<T, R, F>(
        &self,
        request: Request<T>,
        mutation: Option<Mutation<'_>>,
        handler: impl FnOnce(Arc<Daemon>, T) -> F + Send + 'static,
    ) -> Result<Response<R>, Status>
    where
        T: Send + 'static,
        R: Message + 'static,
        F: Future<Output = Result<R, Failure>> + Send + 'static,
    {
        if let Some(Mutation { action, target }) = mutation {
            return self.run_audited(request, action, target, handler, |_| String::new()).await;
        }
        check_status_access(&self.daemon.node, &request)?;
        respond(handler(Arc::clone(&self.daemon), request.into_inner()).await)
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn init_cluster(
        &self,
        request: Request<InitClusterRequest>,
    ) -> Result<Response<ClusterView>, Status> {
        let name = request.get_ref().name.clone();
        let handler = |daemon: Arc<Daemon>, params| async move {
            forming::init_cluster(&daemon.node, params).await?;
            Ok(view::build_cluster_view(&daemon.node, 0))
        };
        self.run_audited(request, "init cluster", name, handler, |_| String::new()).await
    }

    async fn get_cluster(
        &self,
        request: Request<GetClusterRequest>,
    ) -> Result<Response<ClusterView>, Status> {
        check_status_access(&self.daemon.node, &request)?;
        let node = &self.daemon.node;
        let GetClusterRequest { events_since, ask } = *request.get_ref();
        let page = read_page(node, request.metadata())?;
        let view = match ask {
            true => rollcall::poll_cluster_view(node, events_since, page.as_ref()).await,
            false => rollcall::detailed_cluster_view(node, events_since, page.as_ref()).await,
        };
        respond_to_read(Ok(redact_for_caller(node, &request, view)))
    }

    type WatchClusterStream = Pin<Box<dyn Stream<Item = Result<ClusterView, Status>> + Send>>;

    async fn watch_cluster(
        &self,
        request: Request<WatchClusterRequest>,
    ) -> Result<Response<Self::WatchClusterStream>, Status> {
        check_status_access(&self.daemon.node, &request)?;
        let page = read_page(&self.daemon.node, request.metadata())?;
        let Ok(permit) = Arc::clone(&self.watches).try_acquire_owned() else {
            let failure = errors::node_overloaded("too many open cluster watch streams");
            return Err(proto::error::status(&errors::into_read_failure(failure)));
        };
        let interval = match request.get_ref().interval_ms {
            0 => 1000,
            ms => ms.clamp(250, 60_000),
        };
        // Buffer at most one view, so that a slow client gets the next view late instead of a
        // backlog of stale ones.
        let (views, stream) = mpsc::channel(1);
        let node = Arc::clone(&self.daemon.node);
        let period = Duration::from_millis(interval.into());
        self.daemon.node.spawn_on_current(async move {
            stream_cluster_views(node, views, period, request, page).await;
            drop(permit);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn get_layout(
        &self,
        request: Request<GetLayoutRequest>,
    ) -> Result<Response<LayoutView>, Status> {
        check_status_access(&self.daemon.node, &request)?;
        let node = &self.daemon.node;
        let view = node.cluster().map(|it| node.offload(|| view::build_layout_view(node, &it)));
        respond_to_read(view)
    }

    async fn locate(
        &self,
        request: Request<LocateRequest>,
    ) -> Result<Response<LocateReply>, Status> {
        check_status_access(&self.daemon.node, &request)?;
        respond_to_read(locate_key(&self.daemon.node, request.into_inner()))
    }

    async fn create_keyspace(
        &self,
        request: Request<CreateKeyspaceRequest>,
    ) -> Result<Response<Keyspace>, Status> {
        let name = request.get_ref().keyspace.as_ref().map_or(String::new(), |it| it.name.clone());
        let by = self.find_author(&request).unwrap_or_default();
        let handler = |daemon: Arc<Daemon>, params: CreateKeyspaceRequest| async move {
            let params = params.keyspace.unwrap_or_default();
            let created = plans::create_keyspace(&daemon.node, params, by).await;
            Ok(keyspace_to_wire(&created?, &daemon.node.cluster()?.layout))
        };
        self.run_audited(request, "create keyspace", name, handler, |_| String::new()).await
    }

    async fn scrub(&self, request: Request<ScrubRequest>) -> Result<Response<ScrubReply>, Status> {
        let (is_mutation, target) = (request.get_ref().start, request.get_ref().node.clone());
        let handler =
            |daemon: Arc<Daemon>, params| async move { daemon.scrub.handle_request(params).await };
        let mutation = is_mutation.then_some(Mutation { action: "scrub", target });
        self.run_admin(request, mutation, handler).await
    }

    async fn list_lost_keys(
        &self,
        request: Request<ListLostKeysRequest>,
    ) -> Result<Response<ListLostKeysReply>, Status> {
        // The listing reveals key names from every keyspace.
        let node = &self.daemon.node;
        check_admin(&node.security.access.load(), request.extensions())?;
        respond_to_read(lost_keys::handle_request(node, request.into_inner()).await)
    }

    async fn acknowledge_loss(
        &self,
        request: Request<AcknowledgeLossRequest>,
    ) -> Result<Response<AcknowledgeLossReply>, Status> {
        let (is_mutation, target) = (!request.get_ref().dry_run, request.get_ref().nodes.join(" "));
        let handler = |daemon: Arc<Daemon>, params| async move {
            loss::handle_request(&daemon.node, params).await
        };
        let mutation = is_mutation.then_some(Mutation { action: "acknowledge loss", target });
        self.run_admin(request, mutation, handler).await
    }

    async fn hints(&self, request: Request<HintsRequest>) -> Result<Response<HintsReply>, Status> {
        let params = request.get_ref();
        let is_mutation = !matches!(params.action(), HintAction::Unspecified | HintAction::List);
        let action =
            params.action().as_str_name().to_ascii_lowercase().replace("hint_action_", "hints ");
        let target = format!("{} {}", params.node, params.target);
        let handler =
            |daemon: Arc<Daemon>, params| async move { daemon.hints.handle_request(params).await };
        let mutation = is_mutation.then_some(Mutation { action: &action, target });
        self.run_admin(request, mutation, handler).await
    }

    async fn gc(&self, request: Request<GcRequest>) -> Result<Response<GcReply>, Status> {
        let is_mutation = request.get_ref().run;
        let handler =
            |daemon: Arc<Daemon>, params| async move { daemon.gc.handle_request(params).await };
        let mutation = is_mutation.then_some(Mutation { action: "gc", target: String::new() });
        self.run_admin(request, mutation, handler).await
    }

    async fn compact(
        &self,
        request: Request<CompactRequest>,
    ) -> Result<Response<CompactReply>, Status> {
        let (is_mutation, target) = (request.get_ref().start, request.get_ref().node.clone());
        let handler = |daemon: Arc<Daemon>, params| async move {
            compact::handle_compact_request(&daemon.node, params).await
        };
        let mutation = is_mutation.then_some(Mutation { action: "compact", target });
        self.run_admin(request, mutation, handler).await
    }

    async fn certs(&self, request: Request<CertsRequest>) -> Result<Response<CertsReply>, Status> {
        let (is_mutation, target) = (request.get_ref().reload, request.get_ref().node.clone());
        let handler = |daemon: Arc<Daemon>, params| async move {
            certs::handle_certs_request(&daemon.node, params).await
        };
        if !is_mutation {
            return self.run_admin(request, None, handler).await;
        }
        let failed = |reply: &CertsReply| {
            let failed = reply.nodes.iter().filter(|view| !view.error.is_empty());
            let failed: Vec<String> =
                failed.map(|view| format!("failed on {}: {}", view.node, view.error)).collect();
            failed.join("; ")
        };
        self.run_audited(request, "reload certs", target, handler, failed).await
    }

    async fn events(
        &self,
        request: Request<EventsRequest>,
    ) -> Result<Response<EventsReply>, Status> {
        let audit = check_admin(&self.daemon.node.security.access.load(), request.extensions());
        // An empty result would suggest that there are no such entries.
        if request.get_ref().codes.iter().any(|code| code == EventCode::Audit.name()) {
            audit.clone()?;
        }
        let handler = |daemon: Arc<Daemon>, params| async move {
            polls::collect_events(&daemon.recorder, params, audit.is_ok()).await
        };
        self.run_admin(request, None, handler).await
    }

    async fn get_partitions(
        &self,
        request: Request<GetPartitionsRequest>,
    ) -> Result<Response<PartitionsReply>, Status> {
        check_status_access(&self.daemon.node, &request)?;
        let (node, repair) = (&self.daemon.node, &self.daemon.planner.repair);
        respond_to_read(
            partitions::handle_partitions_request(node, repair, request.into_inner()).await,
        )
    }

    async fn repair(
        &self,
        request: Request<RepairRequest>,
    ) -> Result<Response<RepairReply>, Status> {
        let (is_mutation, target) = (request.get_ref().start, request.get_ref().node.clone());
        let handler = |daemon: Arc<Daemon>, params| async move {
            daemon.planner.repair.handle_request(params).await
        };
        let mutation = is_mutation.then_some(Mutation { action: "repair", target });
        self.run_admin(request, mutation, handler).await
    }

    async fn make_plan(&self, request: Request<MakePlanRequest>) -> Result<Response<Plan>, Status> {
        check_status_access(&self.daemon.node, &request)?;
        respond_to_read(plans::create_plan(&self.daemon.planner, request.into_inner()).await)
    }

    async fn apply_plan(
        &self,
        mut request: Request<ApplyPlanRequest>,
    ) -> Result<Response<Op>, Status> {
        let params = request.get_ref();
        let digest = proto::format::hex(&params.digest);
        let target = format!("plan {digest} {} by {}", params.op_id, params.by);
        // A client can claim any name, so its credential takes precedence.
        if let Some(author) = self.find_author(&request) {
            request.get_mut().by = author;
        }
        let handler = |daemon: Arc<Daemon>, params| async move {
            plans::apply_plan(&daemon.planner, params).await
        };
        let describe_result = |op: &Op| format!("{}: {}", op.id, op.lines.join("; "));
        self.run_audited(request, "apply plan", target, handler, describe_result).await
    }

    async fn ops(&self, request: Request<OpsRequest>) -> Result<Response<OpsReply>, Status> {
        let params = request.get_ref();
        let is_mutation = !matches!(params.action(), OpsAction::Unspecified | OpsAction::List);
        let action =
            params.action().as_str_name().to_ascii_lowercase().replace("ops_action_", "ops ");
        let target = params.op.clone();
        let handler = |daemon: Arc<Daemon>, params| async move {
            ops::handle_ops_request(&daemon.planner.rebalancer, params).await
        };
        let mutation = is_mutation.then_some(Mutation { action: &action, target });
        self.run_admin(request, mutation, handler).await
    }

    async fn drain(&self, request: Request<DrainRequest>) -> Result<Response<DrainReply>, Status> {
        let action = if request.get_ref().on { "drain" } else { "undrain" };
        let target = request.get_ref().node.clone();
        let handler = |daemon: Arc<Daemon>, params| async move {
            drain::handle_drain_request(&daemon.node, params).await
        };
        self.run_audited(request, action, target, handler, |_| String::new()).await
    }

    async fn reserve_restart(
        &self,
        request: Request<ReserveRestartRequest>,
    ) -> Result<Response<ReserveRestartReply>, Status> {
        let action = match request.get_ref().action() {
            ReservationAction::Renew => {
                check_admin(&self.daemon.node.security.access.load(), request.extensions())?;
                return respond(
                    self.daemon.reservations.handle_request(request.into_inner()).await,
                );
            }
            ReservationAction::Release => "release restart",
            ReservationAction::Acquire | ReservationAction::Unspecified => "reserve restart",
        };
        let target = request.get_ref().nodes.join(" ");
        let handler = |daemon: Arc<Daemon>, params| async move {
            daemon.reservations.handle_request(params).await
        };
        let describe_result = |reply: &ReserveRestartReply| {
            let is_granted = reply.rival.is_none() && reply.failures.is_empty();
            if is_granted { String::new() } else { "(incomplete)".to_owned() }
        };
        self.run_audited(request, action, target, handler, describe_result).await
    }

    async fn get_safety(
        &self,
        request: Request<GetSafetyRequest>,
    ) -> Result<Response<SafetyReply>, Status> {
        check_status_access(&self.daemon.node, &request)?;
        respond_to_read(safety::build_safety_report(&self.daemon.node, request.get_ref()).await)
    }

    async fn record_backup(
        &self,
        request: Request<RecordBackupRequest>,
    ) -> Result<Response<RecordBackupReply>, Status> {
        let RecordBackupRequest { keyspaces, duration_ms } = request.get_ref();
        let target = format!("started {duration_ms} ms ago: {}", keyspaces.join(" "));
        let by = name_client(&self.daemon.node.security.access.load(), request.extensions());
        // Backup jobs run with read-only credentials.
        let authorize =
            |access: &Access, extensions: &Extensions, request: &RecordBackupRequest| {
                let credentials = get_credentials(extensions);
                let may_read = |name: &String| access.check(credentials, Permission::Read, name);
                let allowed = access
                    .check_status_access(credentials)
                    .and_then(|()| request.keyspaces.iter().try_for_each(may_read));
                allowed.map_err(|failure| proto::error::status(&failure))
            };
        let backups = Arc::clone(&self.backups);
        let handler = |daemon: Arc<Daemon>, request| async move {
            backups.record(&daemon.node, request, &by).await
        };
        let mutation = Mutation { action: "record backup", target };
        self.authorize_and_audit(request, mutation, authorize, handler, |_| String::new()).await
    }

    async fn read_copy(
        &self,
        request: Request<ReadCopyRequest>,
    ) -> Result<Response<ReadCopyReply>, Status> {
        check_keyspace_right(
            &self.daemon.node,
            &request,
            Permission::Read,
            &request.get_ref().keyspace,
        )?;
        let admitted = self
            .daemon
            .node
            .admission
            .admit(Flow::new(&request.get_ref().keyspace, ()))
            .map_err(|refused| proto::error::status(&errors::into_read_failure(refused)))?;
        let deadline_at =
            compute_deadline(admitted.since, effective_timeout_ms(request.extensions(), 0));
        respond_to_read(
            read_copy_from_node(&self.daemon.node, request.into_inner(), deadline_at).await,
        )
    }
}

/// Removes the hot-key statistics of every keyspace that the caller is not allowed to read.
fn redact_for_caller<T>(node: &Node, request: &Request<T>, mut view: ClusterView) -> ClusterView {
    let (access, client) = (node.security.access.load(), get_credentials(request.extensions()));
    let stats = view.nodes.iter_mut().filter_map(|node| node.stats.as_mut());
    for hot in stats.filter_map(|stats| stats.hot.as_mut()) {
        hot.groups.retain(|group| access.check(client, Permission::Read, &group.keyspace).is_ok());
    }
    view
}

/// Returns the validated page of nodes that a status call requests, if any.
fn read_page(node: &Node, metadata: &MetadataMap) -> Result<Option<NodePage>, Status> {
    let page = proto::page::extract(metadata)
        .map_err(|why| errors::invalid_argument("invalid node page", why));
    page.and_then(|page| check_page(node, page.as_ref()).map(|()| page))
        .map_err(|invalid| proto::error::status(&errors::into_read_failure(invalid)))
}

async fn stream_cluster_views(
    node: Arc<Node>,
    views: mpsc::Sender<Result<ClusterView, Status>>,
    period: Duration,
    request: Request<WatchClusterRequest>,
    page: Option<NodePage>,
) {
    let mut seen = request.get_ref().events_since;
    let request = retain_credentials(request);
    let mut tick = tokio::time::interval(period);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = views.closed() => return, // the client disconnected; release its permit promptly
        }
        // The client's access may have been revoked since the stream was opened.
        if let Err(refused) = check_status_access(&node, &request) {
            let _ = views.send(Err(refused)).await; // the client may have disconnected
            return;
        }
        let view = rollcall::detailed_cluster_view(&node, seen, page.as_ref()).await;
        let view = redact_for_caller(&node, &request, view);
        seen = view.events.last().map_or(seen, |event| event.seq);
        if views.send(Ok(view)).await.is_err() {
            return; // the client disconnected
        }
    }
}

fn locate_key(node: &Node, request: LocateRequest) -> Result<LocateReply, Failure> {
    let cluster = node.cluster()?;
    let keyspace = cluster.keyspace(&request.keyspace)?;
    let key = Key::new(keyspace.id(), request.key).map_err(|error| errors::invalid_key(&error))?;
    let layout = &cluster.layout;
    let partition = layout.partition_of(key.token());
    let (first, last) = Token::range(partition, layout.partition_bits());
    let order = build_preference_list(layout, &keyspace.table(), key.token());
    let primaries = order.primaries.iter().map(|uid| (uid, false));
    let fallbacks = order.fallbacks.iter().map(|uid| (uid, true));
    let located = primaries.chain(fallbacks).filter_map(|(uid, fallback)| {
        let member = layout.member(*uid)?;
        Some(LocatedNode {
            node: member.name.clone(),
            region: region_to_wire(&member.region, layout),
            zone: member.zone.clone(),
            address: member.address.clone(),
            state: get_member_state(node, &cluster, *uid).into(),
            fallback,
        })
    });
    Ok(LocateReply {
        token: key.token().to_bytes().to_vec().into(),
        partition,
        range_start: first.to_bytes().to_vec().into(),
        range_end: last.to_bytes().to_vec().into(),
        preference: located.collect(),
        layout: Some(layout_to_ref(layout)),
        viewpoint: cluster.name_of(node.uid),
    })
}

async fn read_copy_from_node(
    node: &Arc<Node>,
    request: ReadCopyRequest,
    deadline_at: Instant,
) -> Result<ReadCopyReply, Failure> {
    let cluster = node.cluster()?;
    let keyspace = cluster.keyspace(&request.keyspace)?;
    let key = Key::new(keyspace.id(), request.key).map_err(|error| errors::invalid_key(&error))?;
    let target = match request.node.as_str() {
        "" => node.uid,
        name => {
            // A leaving node still stores copies, although the newest layout omits it.
            let member =
                cluster.history.layouts().iter().rev().find_map(|it| it.member_named(name));
            member.ok_or_else(|| errors::node_not_found(name))?.uid
        }
    };
    let name = cluster.name_of(target);
    let replica = ReplicaTarget::request(target);
    let read = || async {
        let copy = read_copy(node, &cluster, replica, &key, None, deadline_at).await;
        let copy = copy.map_err(|error| errors::node_unreachable(&name, &error.describe()))?;
        let records = copy.object.siblings().values().cloned().collect();
        let values = value::decode_all(&key, records, deadline_at).await?;
        Ok(build_copy_reply(name.clone(), &copy.object, values))
    };
    node.admission.reads.lease().run(deadline_at, read).await
}

/// Builds a `ReadCopyReply` from one replica's copy of a key. `values` holds the decoded value of
/// each sibling, in order.
fn build_copy_reply(node: String, copy: &Object, values: Vec<Bytes>) -> ReadCopyReply {
    let copies = copy.siblings().iter().zip(values).map(|((dot, record), value)| Copy {
        dot: Some(dot_to_wire(*dot)),
        tombstone: record.value.is_none(),
        value,
        written_at_ms: dot.counter.ms(),
    });
    let visible = copy.visible_values(kvd_runtime::clock::now_ms(), |_| 0).into_iter();
    let counter = visible.filter(|it| it.is_counter).map(|sum| Copy {
        dot: Some(dot_to_wire(sum.dot)),
        tombstone: false,
        value: sum.record.value.map(|value| value.stored_bytes().clone()).unwrap_or_default(),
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
