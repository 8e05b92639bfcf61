//! Node lifecycle: wires the components together, serves requests, drains and shuts down.

use crate::api::{
    AdminService, Daemon, EndpointSet, HttpLayer, KvService, RedisService, ReflectionService,
    ReplicaService, UsageService, WatchService,
};
use crate::config::{Config, ConfigError};
use crate::exit::{DamageFound, DuplicateNode};
use crate::health::HealthPublisher;
use crate::migration::{self, PendingMigration};
use crate::quarantine::QuarantineFiles;
use crate::startup::StartupPorts;
use anyhow::{Context, anyhow};
use futures_util::FutureExt;
use kvd_cluster::link::{self, inbound};
use kvd_cluster::membership::addresses::{self, MemberAddresses};
use kvd_cluster::membership::detector::FailureDetector;
use kvd_cluster::membership::{
    commit, consensus, exchange, levels, monitor, position, propagation, relocation, witness,
};
use kvd_cluster::node::data_loss;
use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::peer::links::OUTBOUND_CONNECTIONS_MAX;
use kvd_cluster::node::{Node, Security, clock_monitor, rejoin};
use kvd_coordinator::batch::BatchExecutor;
use kvd_coordinator::scan::ScanExecutor;
use kvd_coordinator::watch::WatchHub;
use kvd_core::membership::data_loss::{Marker, Notice};
use kvd_maintenance::admin::reservation::Reservations;
use kvd_maintenance::admin::usage::UsageTracker;
use kvd_maintenance::admin::{certs, compact, disk, status};
use kvd_maintenance::change::{Planner, automatic, ratification};
use kvd_maintenance::rebalance::{self, Rebalancer};
use kvd_maintenance::repair::gc::{DEFAULT_GRACE_PERIOD, GraceLogOptions, TombstoneCollector};
use kvd_maintenance::repair::hints::HintedHandoff;
use kvd_maintenance::repair::horizon::CollectionHorizon;
use kvd_maintenance::repair::merkle_tree::MerkleTree;
use kvd_maintenance::repair::scheduler::RepairScheduler;
use kvd_maintenance::repair::screening::Screener;
use kvd_maintenance::repair::scrub::ScrubConfig;
use kvd_maintenance::repair::scrub::Scrubber;
use kvd_maintenance::repair::{lease_expiry, lost_keys, partitions, ttl_purge};
use kvd_net::access::audit::Caller;
use kvd_net::errors;
use kvd_net::listener::browser::BrowserPolicy;
use kvd_net::listener::memory::{ClientMemory, MemoryLayer};
use kvd_net::listener::request::Handler;
use kvd_net::listener::serve::Server;
use kvd_net::listener::session::InboundLink;
use kvd_net::listener::{AcceptedConnections, ConnectionSource, Limits, Listener, Stream};
use kvd_net::spans;
use kvd_net::tls::Tls;
use kvd_recorder::Recorder;
use kvd_runtime::permissions::restrict_to_owner;
use kvd_runtime::threads::ClientThreads;
use kvd_runtime::{blocking, panics, platform, stderr, systemd, task};
use kvd_storage::disk::{Disk, RealDisk};
use kvd_storage::identity::{DataDirectory, HISTORY_DIR, STORE_DIR};
use kvd_storage::wal::SEGMENT_BYTES;
use kvd_storage::{OpenError, Store, StoreOptions, shards};
use proto::PEER_MESSAGE_BYTES_MAX;
use proto::v1::Level;
use proto::v1::admin_server::AdminServer;
use proto::v1::kv_server::KvServer;
use proto::v1::replica_server::ReplicaServer;
use proto::v1::usage_server::UsageServer;
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::Handle;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tower::Layer;
use tower::util::Either;

/// Maximum time to wait for in-flight requests during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time to wait for connections to close after draining.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The time for which a starting node lets connections wait, before it rejects their requests.
const SLOW_START: Duration = Duration::from_secs(2);

/// Maximum size of a client request, in bytes. It is well above the value size limit, so that an
/// oversized value gets a descriptive error instead of a transport error.
const CLIENT_REQUEST_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The number of file descriptors reserved for storage files and listening sockets.
const EXTRA_FILES: usize = 512;

/// Connection limits for the separate metrics port.
const METRICS_LIMITS: Limits = Limits {
    connections: 64,
    connections_per_address: 32,
    connects_per_second: NonZeroU32::new(16).unwrap(),
    age: Duration::ZERO,
    sockets: usize::MAX,
};

/// Minimum interval between node events that report that log output has failed or recovered.
const LOG_FAILURE_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The request handler for either the main port or the metrics port. Both ports use this one type,
/// so that the generic HTTP server is instantiated only once.
type PortHandler = Either<<MemoryLayer as Layer<HttpHandler>>::Service, HttpHandler>;

type HttpHandler = <HttpLayer as Layer<Routes>>::Service;

/// The signals that a node handles.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl Signals {
    fn install() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }
}

/// Listens with the largest backlog that the system allows. With the default of 128, most clients in a
/// burst of connections would wait a second for a retransmission.
///
/// If the kernel has no IPv6, `[::]` falls back to `0.0.0.0`, so that one container image suits every host.
fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
    let is_unsupported =
        socket.as_ref().is_err_and(|error| Errno::from_io_error(error) == Some(Errno::AFNOSUPPORT));
    if is_unsupported && address.ip() == Ipv6Addr::UNSPECIFIED {
        return listen((Ipv4Addr::UNSPECIFIED, address.port()).into());
    }

    let socket = socket?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(u16::MAX.into())
}

/// Runs a node until shutdown is requested.
pub(crate) async fn run(config: Config) -> anyhow::Result<()> {
    // The default action of these signals would terminate the process without draining. A process that
    // restarts itself for a rebuild can receive them at any time.
    let Signals { mut terminate, mut interrupt, hangup } = Signals::install()?;
    // Load the TLS and access files first, so that errors in them are reported before anything is
    // opened.
    let (tls, access) = config.load_security_files()?;
    let tls = tls.map(Arc::new);
    raise_open_file_limit(config.limits());
    // Bind the port before opening the data directory, so that nothing on disk changes if the port
    // is in use.
    let listener = listen(config.listen.0).with_context(|| {
        format!(
            "cannot listen on {}: is another kvd running? Choose another address with --listen",
            config.listen.0
        )
    })?;
    let own_address = match config.advertise.as_ref().map(|it| &it.0) {
        Some(address) => address.clone(),
        None => listener.local_addr()?.to_string(),
    };
    let metrics_listener = match config.metrics_listen.map(|it| it.0) {
        Some(address) => Some(listen(address).with_context(|| {
            format!(
                "cannot serve metrics on {address}: choose another address with --metrics-listen"
            )
        })?),
        None => None,
    };
    let redis_listener = match config.redis_listen.map(|it| it.0) {
        Some(address) => Some(listen(address).with_context(|| {
            format!("cannot listen on {address}: choose another address with --redis-listen")
        })?),
        None => None,
    };
    let outgoing = select_source_address(listener.local_addr()?.ip(), &own_address);
    let security = Security::new(
        tls,
        access,
        config.access.clone(),
        &config.data_dir,
        config.limits().age,
        outgoing,
    );
    let ports = StartupPorts {
        config: &config,
        tls: security.tls.clone(),
        main: &listener,
        metrics: metrics_listener.as_ref(),
    };
    if let Some(migration) = PendingMigration::find(&config)? {
        tokio::select! {
            outcome = migration.wait(&security, &ports) => outcome?,
            _ = wait_for_shutdown_request(&mut terminate, &mut interrupt, &config) => return Ok(()),
        }
    }
    let shutdown = wait_for_shutdown_request(&mut terminate, &mut interrupt, &config);
    let Some((directory, store)) = open_store_in_background(&ports, shutdown).await? else {
        return Ok(());
    };
    panics::install_hook(shards::is_catching_redb_panics);
    let node = restore_node(&config, directory, store, own_address, security)?;
    warn_if_open_file_limit_is_low(&node, config.limits());
    if config.developer_mode == Some(true) {
        tracing::info!("developer mode is enabled; do not use this node in production");
    }
    node.spawn(reload_on_sighup(Arc::clone(&node), hangup));
    let client_threads = ClientThreads::start().context("failed to start the client threads")?;
    let source = ConnectionSource::Socket(listener);
    let mut services = start_services(&node, &config, source, client_threads.handle()).await?;
    if let Some(listener) = redis_listener {
        let address = listener.local_addr()?;
        tracing::info!(%address, "serving the Redis protocol");
        node.redis_address.get_or_init(|| select_redis_address(&config, address, &node.address));
        services.serve_redis(&config, ConnectionSource::Socket(listener), client_threads.handle());
    }
    if let Some(listener) = metrics_listener {
        tracing::info!(address = %listener.local_addr()?, "serving metrics");
        let addresses = Arc::clone(&services.addresses);
        let acceptor = Listener::new(
            None,
            Limits { age: config.limits().age, ..METRICS_LIMITS },
            addresses,
            Arc::default(),
        );
        let source = ConnectionSource::Socket(listener);
        let accepted = acceptor.start(source, client_threads.handle().clone());
        let http =
            HttpLayer { daemon: Arc::clone(&services.daemon), endpoints: EndpointSet::Metrics };
        let handler: PortHandler = Either::Right(http.layer(Routes::default()));
        let server = build_http_server(&node, &config, false, handler);
        client_threads.handle().spawn(serve_metrics(server, accepted));
    }

    systemd::notify_ready();

    let shutdown = wait_for_shutdown_request(&mut terminate, &mut interrupt, &config);
    let outcome = services.serve_until(shutdown).await;
    drop(client_threads);
    blocking::spawn(spans::finish).await?;
    // A restart would discard a shutdown request that has arrived in the meantime.
    let is_stopping = terminate.recv().now_or_never().or(interrupt.recv().now_or_never()).is_some();
    match outcome {
        Ok(()) => close_store(&node).await,
        Err(error) if is_stopping && error.is::<DamageFound>() => Err(anyhow!("{error}")),
        Err(error) => Err(error),
    }
}

/// Opens the store. If that is slow, answers health probes in the meantime, and returns `None` as soon as
/// `shutdown` completes. Abandoning the work is as safe as a crash, and the next start repeats it.
async fn open_store_in_background(
    ports: &StartupPorts<'_>,
    shutdown: impl Future<Output = &'static str>,
) -> anyhow::Result<Option<(DataDirectory, Store)>> {
    let config = ports.config.clone();
    let opening = blocking::spawn(move || {
        let open_disk = || {
            let disk = RealDisk::new(&config.data_dir.join(STORE_DIR))?;
            Ok(Arc::new(disk.with_preallocation(config.preallocation())) as _)
        };
        open_store(&config, open_disk, SEGMENT_BYTES)
    });
    let waiting = async {
        tokio::time::sleep(SLOW_START).await;
        tokio::select! {
            Err(error) = ports.serve(errors::node_starting, None) => Err(error),
            why = shutdown => {
                tracing::info!(why, "stopped before the store was open");
                Ok(None)
            }
        }
    };
    tokio::select! {
        opened = opening => opened?.map(Some),
        outcome = waiting => outcome,
    }
}

/// Runs a step of the shutdown, but abandons it if the disk stops responding.
async fn unless_disk_stalls<T>(node: &Node, step: impl Future<Output = T>) -> anyhow::Result<T> {
    tokio::select! {
        biased;
        () = monitor::wait_until_disk_stalls(node) => Err(anyhow!(
            "cannot shut down cleanly, because the disk has stopped responding; acknowledged writes \
             are durable; check the disk before restarting the node"
        )),
        result = step => Ok(result),
    }
}

/// Closes the store, and records that the node shut down cleanly.
pub(crate) async fn close_store(node: &Node) -> anyhow::Result<()> {
    let closing = async {
        node.paxos.leases.save_clock(&node.store).await;
        node.store.shut_down().await
    };
    let Some(mark) = unless_disk_stalls(node, closing).await? else {
        return Err(anyhow!(
            "storage stopped during shutdown; the node will use a new incarnation when it restarts"
        ));
    };
    // The error is converted to text because a disk that fails now is not a configuration error.
    let recorded = node.identity.lock_directory().record_clean_shutdown(mark);
    recorded.map_err(|error| anyhow!("{:#}", anyhow::Error::from(error)))?;
    tracing::info!("stopped");
    Ok(())
}

/// Opens the data directory, and the store on the disk that `open_disk` returns.
pub(crate) fn open_store(
    config: &Config,
    open_disk: impl FnOnce() -> io::Result<Arc<dyn Disk>>,
    segment_bytes: u64,
) -> anyhow::Result<(DataDirectory, Store)> {
    let mut directory = DataDirectory::open(&config.data_dir)?;
    let history = config.data_dir.join(HISTORY_DIR);
    if history.is_dir() {
        restrict_to_owner(&history, |name| name.ends_with(".log"));
    }
    let (active, supported) = (directory.protocol_level(), config.protocol_level());
    if !active.admits(supported) {
        let data_dir = config.data_dir.clone();
        return Err(ConfigError::ProtocolLevel { data_dir, active, supported }.into());
    }
    let options = StoreOptions {
        cache_bytes: config.cache_mib.bytes() as usize,
        write_buffer_bytes: config.write_buffer_mib.bytes() as usize,
        segment_bytes,
        hint_bytes_max: config.hint_mib.bytes(),
        hint_total_bytes_max: config.hint_total_mib.map_or(u64::MAX, |it| it.bytes()),
    };
    let store = Store::open(&mut directory, open_disk()?, &options)?;
    Ok((directory, store))
}

/// Creates the node and loads its persisted cluster state.
pub(crate) fn restore_node(
    config: &Config,
    mut directory: DataDirectory,
    store: Store,
    address: String,
    security: Security,
) -> anyhow::Result<Arc<Node>> {
    let has_raised_level = migration::raise_level(&mut directory, &store)?;
    let (incarnation, start) = (directory.incarnation(), directory.start().count);
    let node = Node::new(
        directory,
        address,
        store,
        security,
        config.protocol_level(),
        config.write_buffer_mib.bytes() as usize,
    );
    node.admission.slow.set_threshold(config.log_slow_ms.get());
    node.admission.reads.add_capacity(config.read_bytes());
    spans::start(&node.address);
    tracing::info!(
        address = node.address,
        uid = %node.uid,
        %incarnation,
        start,
        protocol_level = config.protocol_level().0,
        platform = platform::NAME,
        threads = kvd_runtime::threads::parallelism(),
        data_dir = %config.data_dir.display(),
        "kvd {} listening", env!("CARGO_PKG_VERSION"),
    );
    log_security_status(config, node.security.tls.as_deref());
    warn_if_over_memory_limit(config);
    exchange::restore_cluster_state(&node).map_err(|why| anyhow!(why))?;
    record_start(&node);
    position::pin(&node);
    start_data_loss_handling(&node, config)?;
    if has_raised_level && node.cluster().is_ok() {
        let level = node.features.active_level();
        node.events.add(
            EventCode::ProtocolLevel,
            Level::Ok,
            format!("migrated to protocol level {level}"),
        );
    }
    addresses::restore_last_known(&node);
    levels::load_announcements(&node);
    consensus::load_votes(&node).map_err(|why| anyhow!(why))?;
    match node.cluster() {
        Ok(cluster) => tracing::info!(
            name = node.name(),
            cluster = cluster.layout.cluster_name(),
            ring = cluster.layout.depth(),
            "serving"
        ),
        Err(_) => {
            tracing::info!(
                "node is blank and waiting to join a cluster; to create a new cluster, run: {}; \
                 if this node lost its data directory, run instead: {}",
                proto::shell::INIT,
                proto::shell::REPLACE_DEAD,
            );
        }
    }
    Ok(node)
}

fn record_start(node: &Node) {
    let text = format!("{} started kvd {}", node.name(), env!("CARGO_PKG_VERSION"));
    if node.process.follows_crash {
        node.events.add(
            EventCode::UncleanStart,
            Level::Degraded,
            text + " after an unclean shutdown",
        );
    } else {
        node.events.add(EventCode::NodeStarted, Level::Ok, text);
    }
}

/// Fails if corruption has destroyed keys that may have no other replica. They would appear to be absent.
fn start_data_loss_handling(node: &Arc<Node>, config: &Config) -> anyhow::Result<()> {
    let obstacle = match data_loss::start(node)? {
        Some(Notice::SoleReplica) => "this node is the only replica of some keys",
        Some(Notice::UnknownReplicas) => {
            "without its cluster metadata, this node cannot determine whether other replicas exist"
        }
        _ => return Ok(()),
    };
    let reason = node.store.damage().reason_for(Marker::Unconfirmed).unwrap_or_default();
    let path = config.data_dir.display();
    Err(OpenError::Damaged(format!(
        "records in {path}/{STORE_DIR} are unreadable ({reason}), and {obstacle}; any damaged files are \
         kept as {STORE_DIR}/damaged-*; restore the data directory from a snapshot, or to continue with \
         the readable records, run: kvd salvage --data-dir {path}"
    ))
    .into())
}

/// The parts of a running node that the other ports and the shutdown sequence need.
pub(crate) struct Services {
    daemon: Arc<Daemon>,
    health: Arc<HealthPublisher>,
    addresses: Arc<MemberAddresses>,
    acceptor: Arc<Listener>,
    memory: Arc<ClientMemory>,
    /// The tasks that serve connections from peers and from clients.
    serving: Vec<JoinHandle<()>>,
}

impl Services {
    /// Serves the Redis protocol on the connections from `source`.
    pub(crate) fn serve_redis(
        &mut self,
        config: &Config,
        source: ConnectionSource,
        threads: &Handle,
    ) {
        let accepted = self.acceptor.start_redis(source, threads.clone());
        let service = RedisService {
            daemon: Arc::clone(&self.daemon),
            memory: Arc::clone(&self.memory),
            connection_age: config.connection_age.and_then(|it| it.0),
        };
        self.serving.push(task::spawn_on(threads, service.run(accepted)));
    }

    /// Serves requests until `shutdown` completes or the node must stop, and then drains the node.
    pub(crate) async fn serve_until(
        self,
        shutdown: impl Future<Output = &'static str>,
    ) -> anyhow::Result<()> {
        let Self { daemon, health, serving, .. } = self;
        let node = &daemon.node;
        let mut has_storage_failed = false;
        let mut outcome = tokio::select! {
            why = shutdown => {
                tracing::info!(why, "draining");
                Ok(())
            }
            () = daemon.planner.rebalancer.wait_until_departed() => Ok(()),
            rejection = node.duplicates.own_rejection.wait() => Err(DuplicateNode(rejection.clone()).into()),
            why = wait_for_storage_failure(&node.store) => {
                tracing::error!(why, "storage stopped after an error; shutting down the node");
                has_storage_failed = true;
                Err(anyhow!("storage stopped: {why}"))
            }
        };
        let (level, cause) = match &outcome {
            Ok(()) => (Level::Ok, String::new()),
            Err(error) => (Level::Degraded, format!(": {error}")),
        };
        node.events.add(
            EventCode::NodeStopping,
            level,
            format!("{} is stopping{cause}", node.name()),
        );
        // To the service manager, a restart in the same process is not a stop.
        match node.store.damage().next_recorded().filter(|_| has_storage_failed) {
            Some(reason) => outcome = Err(DamageFound(reason).into()),
            None => systemd::notify_stopping(),
        }
        // Skip the drain after an error, because the node can no longer serve requests.
        if outcome.is_ok() {
            node.admission.stop();
            daemon.watches.wake_all();
            health.publish().await;
            node.admission.wait_for_in_flight(DRAIN_TIMEOUT).await;
            let records = async {
                witness::persist_wal_positions(node).await;
                witness::choose_witnesses(node).await;
            };
            outcome = unless_disk_stalls(node, records).await;
        }
        node.stop.cancel();
        health.close().await;
        // Connections that are still open after the timeout are dropped.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, futures_util::future::join_all(serving)).await;
        daemon.recorder.finish().await;
        outcome
    }
}

/// Starts the node's background tasks, and serves the connections from `source`.
pub(crate) async fn start_services(
    node: &Arc<Node>,
    config: &Config,
    source: ConnectionSource,
    client_threads: &Handle,
) -> anyhow::Result<Services> {
    witness::start_check_in(node);
    rejoin::start(node, config.rejoin_timeout.0);
    let daemon = start_subsystems(node, config);
    let (health, health_service) = HealthPublisher::new(Arc::clone(node)).await;
    node.spawn(Arc::clone(&health).publish_changes());
    let addresses = MemberAddresses::new(Arc::clone(node));
    addresses.resolve_due_hosts().await;
    node.spawn(Arc::clone(&addresses).run());
    let tls = node.security.tls.clone();
    let limits = Limits { sockets: count_available_sockets(), ..config.limits() };
    let acceptor = Listener::new(tls, limits, Arc::clone(&addresses) as _, Arc::clone(&node.stats));
    let accepted = acceptor.start(source, client_threads.clone());
    let routes = build_grpc_routes(&daemon, health_service);
    let memory = ClientMemory::new(config.client_mib.bytes() as usize);
    let serve = |incoming| {
        let (admission_control, stats) = (Arc::clone(&node.admission), Arc::clone(&node.stats));
        let memory =
            MemoryLayer { memory: Arc::clone(&memory), admission: admission_control, stats };
        let http = HttpLayer { daemon: Arc::clone(&daemon), endpoints: EndpointSet::All };
        let handler: PortHandler = Either::Left(memory.layer(http.layer(routes.clone())));
        build_http_server(node, config, config.tls_files().is_some(), handler)
            .run(ReceiverStream::new(incoming))
    };
    node.spawn(serve_links(Arc::clone(&daemon), accepted.links));
    let serving = vec![
        task::spawn(serve(accepted.nodes)),
        task::spawn_on(client_threads, serve(accepted.clients)),
    ];
    Ok(Services { daemon, health, addresses, acceptor, memory, serving })
}

/// Creates the node's subsystems and spawns their background tasks.
fn start_subsystems(node: &Arc<Node>, config: &Config) -> Arc<Daemon> {
    let tree = MerkleTree::new(node.store.clone());
    let detector = FailureDetector::new(node);
    let hints = HintedHandoff::new(node);
    let scrub = Scrubber::new(
        node,
        &tree,
        ScrubConfig {
            interval: config.scrub_every.0,
            bytes_per_second: config.scrub_mib_per_second.bytes(),
        },
    );
    let horizon = CollectionHorizon::load(node, config.gc_after.0.unwrap_or(DEFAULT_GRACE_PERIOD));
    let gc = TombstoneCollector::new(node, &tree, &horizon, config.gc_after.0);
    let repair = RepairScheduler::new(node, &tree, &horizon, config.repair_every.0);
    let moves = Rebalancer::new(
        node,
        &tree,
        &scrub,
        &hints,
        &horizon,
        config.transfer_mib_per_second.bytes(),
    );
    let reservations = Reservations::load(node);
    let watermarks = disk::Watermarks {
        warn: config.disk_warn_percent.get() as u8,
        full: config.disk_full_percent.get() as u8,
    };
    {
        // These refer to the node, so strong references would keep a stopped node in memory.
        let (moves, repair) = (Arc::downgrade(&moves), Arc::downgrade(&repair));
        let reservations = Arc::downgrade(&reservations);
        let collect = move || {
            let (moves, repair) = (moves.upgrade()?, repair.upgrade()?);
            Some(status::collect_node_stats(&moves, &repair, &*reservations.upgrade()?, watermarks))
        };
        node.status.set_collector(move || collect().unwrap_or_default());
    }
    lost_keys::start(node);
    node.spawn(Arc::clone(&reservations).run());
    let usage = UsageTracker::new(node);
    node.spawn(Arc::clone(&usage).run());
    node.spawn(Arc::clone(&usage).run_quotas());
    node.spawn(clock_monitor::run(Arc::clone(node)));
    node.spawn(link::run(Arc::clone(node)));
    node.spawn(witness::run_position_writer(Arc::clone(node)));
    node.spawn(Arc::clone(&detector).run());
    node.spawn(monitor::run(Arc::clone(node)));
    node.spawn(propagation::run(Arc::clone(node)));
    node.spawn(levels::run(Arc::clone(node)));
    node.spawn(relocation::run(Arc::clone(node)));
    node.spawn(consensus::run_recovery(Arc::clone(node)));
    node.spawn(commit::start_chain(Arc::clone(node)));
    node.spawn(Arc::clone(&hints).run());
    node.spawn(Arc::clone(&repair).run());
    node.spawn(Arc::clone(&scrub).run());
    node.spawn(Arc::clone(&scrub).watch_files());
    node.spawn(Arc::clone(&gc).run(GraceLogOptions {
        directory: config.data_dir.clone(),
        memory_bytes: config.write_buffer_mib.bytes() as usize,
    }));
    let quarantine = Arc::new(QuarantineFiles::new(&config.data_dir));
    node.spawn(
        Screener { node: Arc::clone(node), tree: Arc::clone(&tree), horizon, quarantine }.run(),
    );
    node.spawn(ttl_purge::run_ttl_purge(Arc::clone(node), Arc::clone(&tree)));
    node.spawn(lease_expiry::run_lease_expiry(Arc::clone(node), Arc::clone(&tree)));
    node.spawn(rebalance::run_rebalancer(Arc::clone(&moves)));
    node.spawn(rebalance::run_cleanup_loop(Arc::clone(&moves)));
    node.spawn(partitions::count_existing_hints(Arc::clone(node)));
    node.spawn(compact::report_completions(Arc::clone(node)));
    node.spawn(disk::monitor_disk_usage(Arc::clone(node), watermarks));
    node.spawn(certs::reload_renewed(Arc::clone(node)));
    node.spawn(certs::watch_expiry(Arc::clone(node)));
    node.spawn(kvd_maintenance::admin::own_conditions::track(Arc::clone(node)));
    let links = Arc::clone(&node.links);
    node.spawn(
        Arc::clone(&node.admission).run_limit_adjustment(move || links.longest_round_trip()),
    );
    node.spawn(report_log_failures(Arc::clone(node)));
    let recorder = Recorder::new(node, config.data_dir.join(HISTORY_DIR));
    node.spawn(Arc::clone(&recorder).run());
    let scans = ScanExecutor::new(node, config.client_mib.bytes() as usize);
    let watches = WatchHub::new(node, &scans, config.watchers_max.get() as usize);
    node.spawn(Arc::clone(&watches).run());
    let planner = Planner { node: Arc::clone(node), rebalancer: moves, repair };
    node.spawn(ratification::run(planner.clone()));
    node.spawn(automatic::run(planner.clone()));
    Arc::new(Daemon {
        detector,
        scans,
        watches,
        batches: BatchExecutor::new(node),
        tree,
        hints,
        scrub,
        gc,
        usage,
        recorder,
        reservations,
        redis: Arc::default(),
        planner,
        node: Arc::clone(node),
    })
}

/// Returns the address that Redis Sentinel clients receive. The advertised host is preferred, because
/// the node's certificate names it.
fn select_redis_address(config: &Config, listens_on: SocketAddr, advertised: &str) -> String {
    let is_same_host = listens_on.ip().is_unspecified() || listens_on.ip() == config.listen.0.ip();
    match (&config.redis_advertise, advertised.rsplit_once(':')) {
        (Some(address), _) => address.0.clone(),
        (None, Some((host, _))) if is_same_host => format!("{host}:{}", listens_on.port()),
        (None, _) => listens_on.to_string(),
    }
}

/// Returns the source IP address for outgoing peer connections, or `None` to let the operating
/// system choose. The listen address is used if it is not a wildcard and equals the advertised IP
/// address. A fixed source address lets firewalls identify the node that opened a connection.
fn select_source_address(listens_on: IpAddr, advertised: &str) -> Option<IpAddr> {
    let advertised: SocketAddr = advertised.parse().ok()?;
    (advertised.ip() == listens_on && !listens_on.is_unspecified()).then_some(listens_on)
}

/// Returns the number of file descriptors that a node with `peers` peers needs in normal operation.
fn compute_required_files(limits: Limits, peers: usize) -> u64 {
    // A linked peer uses two connections in each direction.
    let links = (4 * peers).min(2 * OUTBOUND_CONNECTIONS_MAX);
    (limits.connections + links.max(limits.connections) + EXTRA_FILES) as u64
}

/// Raises the open file limit to cover all connections and storage files, as far as the hard limit
/// allows. The target does not depend on the cluster size, because the cluster can grow.
fn raise_open_file_limit(limits: Limits) {
    let connections = limits.connections + limits.node_connections() + OUTBOUND_CONNECTIONS_MAX;
    let now = getrlimit(Resource::Nofile);
    // Some systems reject a large value even though it is below the hard limit.
    for target in [(connections + EXTRA_FILES) as u64, compute_required_files(limits, 0)] {
        let target = now.maximum.map_or(target, |maximum| maximum.min(target));
        if now.current.is_none_or(|current| current >= target)
            || setrlimit(Resource::Nofile, Rlimit { current: Some(target), ..now }).is_ok()
        {
            return;
        }
    }
}

/// Returns the number of file descriptors that inbound connections may use. The rest are kept for storage,
/// outbound links and connections that are still being admitted.
fn count_available_sockets() -> usize {
    let limit = getrlimit(Resource::Nofile).current.map_or(usize::MAX, |limit| limit as usize);
    limit.saturating_sub((limit / 8).max(2 * EXTRA_FILES)).max(limit / 4)
}

fn warn_if_open_file_limit_is_low(node: &Node, limits: Limits) {
    let peers = node.cluster().map_or(0, |cluster| cluster.peers.len());
    let (connections, required) = (limits.connections, compute_required_files(limits, peers));
    if let Some(current) = getrlimit(Resource::Nofile).current.filter(|it| *it < required) {
        tracing::warn!(
            peers,
            "the open file limit is {current}, but {connections} connections require {required}; \
             raise ulimit -n or lower --connections-max"
        );
    }
}

/// Adds an entry to the node's event log when the node starts dropping log lines, and another when
/// logging recovers. The event log does not depend on standard error, so operators can read it even
/// while logging is failing.
async fn report_log_failures(node: Arc<Node>) {
    let mut trouble = stderr::subscribe_to_drop_reason();
    trouble.mark_changed(); // logging may have failed before this task started
    let mut was_in_trouble = false;
    while trouble.changed().await.is_ok() {
        let why = trouble.borrow_and_update().clone();
        if why.is_empty() != was_in_trouble {
            continue;
        }
        was_in_trouble = !why.is_empty();
        let (level, message) = match was_in_trouble {
            true => (Level::Degraded, format!("log lines are being dropped: {why}")),
            false => (Level::Ok, "logging has recovered".to_owned()),
        };
        node.events.add(EventCode::Logging, level, message);
        tokio::time::sleep(LOG_FAILURE_REPORT_INTERVAL).await; // a slow log reader can make the state flap
    }
}

/// Logs a warning if the configured memory budgets exceed the process's memory limit. Such a
/// configuration risks an out-of-memory kill.
fn warn_if_over_memory_limit(config: &Config) {
    let (needed, limit) = (config.estimate_peak_memory_bytes(), platform::memory_limit_bytes());
    if let Some(limit) = limit.filter(|limit| *limit < needed) {
        tracing::warn!(
            "this node may use up to {} MiB of memory, but its limit is {} MiB; lower --cache-mib, \
                 --write-buffer-mib or --client-mib",
            needed >> 20,
            limit >> 20,
        );
    }
}

/// Logs the TLS status at startup. Logs a warning if TLS is disabled and the node either listens
/// on a non-loopback address or has an access file.
fn log_security_status(config: &Config, tls: Option<&Tls>) {
    if let Some(address) =
        config.redis_listen.map(|it| it.0).filter(|it| tls.is_none() && !it.ip().is_loopback())
    {
        tracing::warn!(
            "INSECURE: anyone who can reach {address} can read and write Redis databases"
        );
    }
    match tls {
        Some(tls) => {
            let facts = &tls.current().facts;
            let names = facts.names.join(", ");
            tracing::info!(certificate = facts.name, names, "TLS is enabled");
        }
        None if !config.listen.0.ip().is_loopback() => tracing::warn!(
            "INSECURE: anyone who can reach {} can read and write data and take over this node; \
             enable TLS with --tls-cert, --tls-key and --tls-ca",
            config.listen.0
        ),
        None => {}
    }
}

/// Reloads the TLS certificates and the access control file on every SIGHUP.
async fn reload_on_sighup(node: Arc<Node>, mut hangup: Signal) {
    while hangup.recv().await.is_some() {
        // `reload` reports both success and failure in the node's event list.
        blocking::run_in_place(|| {
            let outcome = certs::reload(&node).map_err(tonic::Status::internal);
            node.audit(Caller::default(), "reload certs by SIGHUP", "", outcome.as_ref().copied());
        });
    }
}

/// Builds the routes for all gRPC services.
fn build_grpc_routes(
    daemon: &Arc<Daemon>,
    health: tonic_health::pb::health_server::HealthServer<
        impl tonic_health::pb::health_server::Health,
    >,
) -> Routes {
    let daemon = || Arc::clone(daemon);
    let kv = KvServer::new(KvService { daemon: daemon() });
    let replica = ReplicaServer::new(ReplicaService { daemon: daemon() });
    let mut services = Routes::builder();
    services
        .add_service(kv.max_decoding_message_size(CLIENT_REQUEST_BYTES_MAX))
        .add_service(WatchService { daemon: daemon() })
        .add_service(AdminServer::new(AdminService::new(daemon())))
        .add_service(UsageServer::new(UsageService { daemon: daemon() }))
        .add_service(replica.max_decoding_message_size(PEER_MESSAGE_BYTES_MAX))
        .add_service(health)
        .add_service(ReflectionService::<false>)
        .add_service(ReflectionService::<true>);
    services.routes().prepare()
}

/// Runs the HTTP server for the metrics port until the node stops. This port serves only metrics
/// and health probes.
async fn serve_metrics(server: Server<impl Handler>, accepted: AcceptedConnections) {
    let AcceptedConnections { nodes, clients, links } = accepted;
    drop(links); // peer connections to the metrics port are closed
    server.run(ReceiverStream::new(nodes).merge(ReceiverStream::new(clients))).await;
}

/// Serves peer connections that use the native protocol instead of HTTP, until the node stops.
async fn serve_links(daemon: Arc<Daemon>, mut callers: mpsc::Receiver<InboundLink<Stream>>) {
    while let Some(caller) = callers.recv().await {
        let node = Arc::clone(&daemon.node);
        daemon.node.spawn(inbound::serve(node, Arc::clone(&daemon), caller));
    }
}

/// Builds the HTTP server for one port.
fn build_http_server<H>(node: &Arc<Node>, config: &Config, is_tls: bool, handler: H) -> Server<H> {
    let origins = config.allowed_origins.clone().unwrap_or_default();
    let hosts = config.allowed_hosts.clone().unwrap_or_default();
    let browsers =
        Arc::new(BrowserPolicy { origins, hosts, advertised: node.address.clone(), is_tls });
    let weak = Arc::downgrade(node);
    let active_level =
        Arc::new(move || weak.upgrade().map_or(0, |it| it.features.active_level().0));
    let vitals = Arc::clone(&node.vitals);
    Server {
        handler,
        avoid_percent: Arc::new(move || vitals.health().avoid_percent),
        browsers,
        active_level,
        connection_age: config.limits().age,
        stop: node.stop.clone(),
    }
}

async fn wait_for_storage_failure(store: &Store) -> String {
    let mut stopped = store.subscribe_to_stop();
    let why = stopped.wait_for(Option::is_some).await.map(|why| why.clone());
    why.ok().flatten().unwrap_or_else(|| "the writer thread exited".into())
}

/// Waits for a shutdown request and returns its cause. SIGTERM and SIGINT always request a
/// shutdown. If `stop_with_stdin` is set, EOF on standard input also does.
async fn wait_for_shutdown_request(
    terminate: &mut Signal,
    interrupt: &mut Signal,
    config: &Config,
) -> &'static str {
    let stdin_ended = async {
        if !config.stop_with_stdin {
            return std::future::pending().await;
        }
        let (mut stdin, mut byte) = (tokio::io::stdin(), [0]);
        while stdin.read(&mut byte).await.is_ok_and(|read| read > 0) {}
    };
    tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
        () = stdin_ended => "the parent process closed standard input",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_address_is_used_only_if_listen_and_advertised_addresses_match() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        assert_eq!(select_source_address(ip("10.0.0.1"), "10.0.0.1:7400"), Some(ip("10.0.0.1")));
        assert_eq!(select_source_address(ip("0.0.0.0"), "10.0.0.1:7400"), None);
        assert_eq!(
            select_source_address(ip("127.0.0.1"), "203.0.113.7:7400"),
            None,
            "behind a tunnel"
        );
        assert_eq!(select_source_address(ip("10.0.0.1"), "db1.example.net:7400"), None);
    }
}
