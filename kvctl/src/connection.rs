//! Adapts the client library to kvctl: its settings, its seed cache and its error messages.
//!
//! The connection is established lazily. Requests go to one node unless a bulk command enables
//! routing, so that a command with few requests does not pay for discovery.

pub(crate) mod batch;
pub(crate) mod views;

use crate::config::{ConnectedCluster, DEFAULT_ENDPOINT, Settings};
use crate::error::Failure;
use crate::exit::Exit;
use crate::region::Locality;
use crate::seeds::{Seeds, find_cache_folder};
use crate::time::now_ms;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use kvd_client::bulk::Transport;
use kvd_client::cluster::{
    Attempt, AttemptLog, CONNECTIONS_DEFAULT, Call, CallError, Cause, Cluster, Config,
    ConnectFailure, Dialer, Rejection, RetryMode, SeedSource,
};
use kvd_conditions::Kind;
use parking_lot::Mutex;
use proto::client::Client;
use proto::dial::Dial;
use proto::format::hex;
use proto::natural;
use proto::rpc::Rpc;
use proto::shell;
use proto::tls::TlsProblem;
use proto::v1::{
    AddReply, AddRequest, ClusterView, ErrorCode, ErrorDetail, GetLayoutRequest, Mode, NodeView,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;
use tonic::Status;
use views::{fetch_page_within, fetch_seed_view, include_viewpoint, select_no_nodes};

pub(crate) use kvd_client::cluster::{RetryPolicy, Route, server_timeout_ms};

/// Timeout for fetching the member list when it is needed only to refresh the seed cache.
const SEED_REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// The pause before a bulk command repeats a call that a rate limit rejected until its timeout.
const RATE_LIMIT_PAUSE: Duration = Duration::from_millis(100);

/// A lazily established connection to a cluster, with failover between nodes.
pub(crate) struct Connection {
    cluster: Cluster,
    endpoints: Arc<Endpoints>,
    /// Whether the current command has already fetched the member list.
    seen: AtomicBool,
    /// Whether the last view came from a full mesh.
    is_full_mesh: AtomicBool,
    routing: OnceCell<()>,
    locality: Mutex<Locality>,
    /// The last address that the user was told about because it is not a configured endpoint.
    reported_failover: Mutex<String>,
    has_reported_region: AtomicBool,
}

/// The configured endpoints and the cached addresses of their cluster.
struct Endpoints {
    settings: Settings,
    /// The cached member addresses, either loaded from disk or fetched by the current command.
    cached: Mutex<Option<Seeds>>,
}

impl Connection {
    /// Creates a handle that connects lazily, when the first call is made.
    pub(crate) fn new(settings: &Settings) -> Self {
        Self::with_seeds(settings.clone(), Seeds::load(settings))
    }

    /// Creates a connection that uses only the configured endpoints and ignores the seed cache,
    /// which may hold the addresses of a different cluster.
    pub(crate) fn without_seed_cache(settings: &Settings) -> Self {
        let connected = Arc::default();
        Self::with_seeds(Settings { cluster_id: None, connected, ..settings.clone() }, None)
    }

    fn with_seeds(settings: Settings, cached: Option<Seeds>) -> Self {
        let dialer = Dialer {
            dial: Dial { tls: settings.tls.clone(), from: None },
            token: settings.token.clone(),
            timeout: connect_timeout(&settings),
        };
        let region = Some(settings.locality.region.clone()).filter(|it| !it.is_empty());
        let locality = Mutex::new(settings.locality.clone());
        let endpoints = Arc::new(Endpoints { settings, cached: Mutex::new(cached) });
        let cluster = Cluster::new(Config {
            seeds: endpoints.clone(),
            dialer,
            retry_mode: RetryMode::Failover,
            region,
            connections_max: CONNECTIONS_DEFAULT,
        });
        if endpoints.settings.allows_region_failover {
            cluster.allow_region_failover();
        }
        let (seen, is_full_mesh) = (AtomicBool::new(false), AtomicBool::new(false));
        Self {
            cluster,
            endpoints,
            seen,
            is_full_mesh,
            routing: OnceCell::new(),
            locality,
            reported_failover: Mutex::default(),
            has_reported_region: AtomicBool::new(false),
        }
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.endpoints.settings
    }

    /// Replaces the consistency options of later requests.
    pub(crate) fn set_locality(&self, locality: Locality) {
        *self.locality.lock() = locality;
    }

    fn locality(&self) -> Locality {
        self.locality.lock().clone()
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Discovers the ring, so that later calls are sent directly to the replicas. Fails only if no
    /// node is reachable, because the command also works without routing.
    pub(crate) async fn enable_routing(&self) -> Result<(), Failure> {
        let discover = || async {
            if self.may_expose_token().await? {
                return Ok(());
            }
            match tokio::time::timeout(self.settings().timeout, self.cluster.discover()).await {
                Ok(Err(CallError { cause: Cause::Unreachable(failure), .. })) => {
                    Err(connect_error(&failure))
                }
                _ => Ok(()),
            }
        };
        self.routing.get_or_try_init(discover).await.copied()
    }

    /// Returns whether routing could send the token to an unrelated server. Behind a tunnel, the
    /// advertised loopback addresses belong to this machine, and only TLS would detect that.
    async fn may_expose_token(&self) -> Result<bool, Failure> {
        let settings = self.settings();
        if settings.token.is_none() || settings.tls.is_some() {
            return Ok(false);
        }
        let link = self.cluster.select(Route::Any).await.map_err(|it| connect_error(&it))?;
        let limit = connect_timeout(settings);
        let Ok(view) = fetch_page_within(link.client(), select_no_nodes(), limit).await else {
            return Ok(true);
        };
        let view = include_viewpoint(link.client(), view, limit).await;
        Ok(!view.is_ok_and(|view| view.nodes.iter().any(|node| node.address == link.endpoint())))
    }

    /// Performs an RPC, retrying as `policy` allows until the timeout expires. `request` builds the
    /// message for each attempt, given the remaining time.
    pub(crate) async fn call<R: Rpc>(
        &self,
        action: &str,
        policy: RetryPolicy,
        request: impl Fn(Duration) -> R + Send + Sync,
    ) -> Result<R::Reply, Failure> {
        self.call_routed(action, policy, Route::Any, request).await
    }

    /// Performs an RPC like [`Self::call`], at a replica for `route` if routing is enabled.
    pub(crate) async fn call_routed<R: Rpc>(
        &self,
        action: &str,
        policy: RetryPolicy,
        route: Route<'_>,
        request: impl Fn(Duration) -> R + Send + Sync,
    ) -> Result<R::Reply, Failure> {
        let request = |attempt: &Attempt| request(attempt.budget);
        self.call_in(&AttemptLog::default(), action, policy, route, request).await
    }

    /// Like [`Self::call_routed`], but continues the writes whose attempts `log` describes.
    pub(crate) async fn call_in<R: Rpc>(
        &self,
        log: &AttemptLog,
        action: &str,
        policy: RetryPolicy,
        route: Route<'_>,
        request: impl Fn(&Attempt) -> R + Send + Sync,
    ) -> Result<R::Reply, Failure> {
        self.send(log, policy, route, request).await.map_err(|error| call_error(&error, action))
    }

    /// Returns the retry policy for puts and deletes. In a last-write-wins keyspace, no context
    /// prevents an abandoned attempt from replacing a later write.
    pub(crate) fn write_policy(&self, keyspace: &str) -> RetryPolicy {
        let ring = self.cluster.ring();
        match ring.as_ref().and_then(|ring| ring.placement(keyspace)) {
            Some(placement) if !placement.is_last_write_wins() => RetryPolicy::Write,
            _ => RetryPolicy::OrderedWrite,
        }
    }

    /// Increments a counter. After a lost connection, the increment is sent again only in a
    /// linearizable keyspace. Elsewhere, a replica that missed the first attempt would count it twice.
    pub(crate) async fn increment(
        &self,
        action: &str,
        request: AddRequest,
    ) -> Result<AddReply, Failure> {
        let (started, timeout) = (Instant::now(), self.settings().timeout);
        let request = &request;
        let send = |policy, retry| {
            let request = move |budget| AddRequest {
                timeout_ms: server_timeout_ms(budget),
                retry,
                ..request.clone()
            };
            let timeout = timeout.saturating_sub(started.elapsed());
            let request = move |attempt: &Attempt| self.locality().apply(request(attempt.budget));
            self.cluster.call(Call { route: Route::Any, policy, timeout }, request)
        };
        let first = match send(RetryPolicy::Once, false).await {
            Ok(reply) => return Ok(reply),
            Err(error) => call_error(&error, action),
        };
        if !first.is_outcome_unknown() || first.exit != Exit::Unreachable {
            return Err(first);
        }
        let link = self.cluster.select(Route::Any).await;
        let link = link.map_err(|failure| connect_error(&failure).with_unknown_outcome())?;
        let limit = connect_timeout(self.settings());
        let view = fetch_page_within(link.client(), select_no_nodes(), limit).await;
        let mut keyspaces = view.iter().flat_map(|it| &it.keyspaces).flat_map(|it| &it.keyspace);
        if !keyspaces.any(|it| it.name == request.keyspace && it.mode() == Mode::Linearizable) {
            return Err(first);
        }
        let reply = send(RetryPolicy::Once, true).await;
        reply.map_err(|error| call_error(&error, action).with_unknown_outcome())
    }

    /// Updates the on-disk cache of member addresses that later kvctl invocations use as seeds.
    /// Fetches the member list if the cached list is stale.
    pub(crate) async fn refresh_seed_cache(&self) {
        let is_fresh = self.endpoints.cached().is_some_and(|it| it.is_fresh(now_ms()));
        let is_disabled = find_cache_folder(self.settings()).is_none();
        if self.seen.load(Ordering::Relaxed) || is_disabled || is_fresh {
            return;
        }
        self.learn_seeds().await;
    }

    /// Fetches member addresses for failover, unless the current command has already tried to.
    pub(crate) async fn learn_seeds(&self) {
        let region = self.endpoints.cached().map(|it| it.region).unwrap_or_default();
        if let Some(link) = self.cluster.seed()
            && !self.seen.swap(true, Ordering::Relaxed)
            && let Ok(view) = fetch_seed_view(link.client(), region, SEED_REFRESH_TIMEOUT).await
        {
            self.endpoints.bind_to_cluster(&view, link.endpoint());
            self.cache_seeds(&view);
        }
    }

    fn cache_seeds(&self, view: &ClusterView) {
        self.seen.store(true, Ordering::Relaxed);
        let cached = self.endpoints.cached().filter(|cached| cached.cluster_id == hex(&view.id));
        let Some(seeds) = Seeds::from_view(view, cached.as_ref()) else {
            return;
        };
        let same = |kept: &Seeds| {
            kept.cluster_id == seeds.cluster_id
                && kept.addresses == seeds.addresses
                && kept.is_fresh(seeds.at_ms)
        };
        if cached.as_ref().is_some_and(same) {
            return;
        }
        seeds.store(self.settings(), view);
        // A long-running command needs the addresses itself if it loses its node.
        *self.endpoints.cached.lock() = Some(seeds);
    }

    /// Returns whether `node` responds at its advertised address. An error counts as a response,
    /// because a running node may reject kvctl's credentials or present the wrong certificate.
    pub(crate) async fn can_reach(&self, view: &ClusterView, node: &NodeView) -> bool {
        let mut settings = self.settings().clone();
        if self.may_expose_token().await.unwrap_or(true) {
            settings.token = None;
        }
        match fetch_metadata_at(&settings, &node.address).await {
            Ok(found) => found.id == view.id && found.viewpoint == node.name,
            Err(failure) => {
                !matches!(failure.exit, Exit::Unreachable | Exit::TimedOut)
                    && failure.code() != "BLANK"
            }
        }
    }

    /// Prints a note if kvctl is connected to a node that the user did not name, once for each such node.
    pub(crate) fn report_failover(&self) {
        let Some(link) = self.cluster.seed() else { return };
        let (address, given) = (link.endpoint(), &self.settings().endpoints);
        let mut reported = self.reported_failover.lock();
        if given.iter().any(|endpoint| endpoint == address) || *reported == address {
            return;
        }
        address.clone_into(&mut reported);
        let note = format!(
            "note: using {address}, another node of the cluster, instead of {}",
            given.join(", ")
        );
        crate::output::print_note(self.settings(), &note);
    }

    /// Explains, once, why a request to a strict keyspace failed on a node in another region.
    fn report_enforced_region(&self, error: &CallError) {
        let Cause::Status(status) = &error.cause else { return };
        let settings = self.settings();
        if proto::error::detail(status)
            .is_some_and(|detail| detail.code() == ErrorCode::QuorumUnmet)
            && self.cluster.is_region_enforced(&settings.keyspace)
            && !self.has_reported_region.swap(true, Ordering::Relaxed)
        {
            let note = "note: a strict keyspace needs a quorum in the first endpoint's region, or in \
                        every region if that region is unknown. Name a region with --local-region, or \
                        accept stale reads with --allow-region-failover";
            crate::output::print_note(settings, note);
        }
    }

    /// Switches to another node for later calls, if one is reachable.
    pub(crate) async fn switch_node(&self) {
        self.cluster.switch_seed().await;
    }
}

impl Transport for Connection {
    async fn send<R: Rpc>(
        &self,
        log: &AttemptLog,
        policy: RetryPolicy,
        route: Route<'_>,
        request: impl Fn(&Attempt) -> R + Send + Sync,
    ) -> Result<R::Reply, CallError> {
        let locality = self.locality();
        let timeout = self.settings().timeout;
        let request = |attempt: &Attempt| locality.apply(request(attempt));
        loop {
            match self.cluster.call_in(log, Call { route, policy, timeout }, &request).await {
                // A bulk command slows down to the keyspace's rate limit instead of failing.
                Err(error) if self.routing.initialized() && is_rate_limited(&error) => {}
                reply => {
                    if !self.settings().format.is_json() {
                        self.report_failover();
                        if let Err(error) = &reply {
                            self.report_enforced_region(error);
                        }
                    }
                    return reply;
                }
            }
            tokio::time::sleep(RATE_LIMIT_PAUSE).await;
        }
    }
}

impl Endpoints {
    fn cached(&self) -> Option<Seeds> {
        self.cached.lock().clone()
    }

    /// Records the cluster of `view` as the command's target, unless it already has one.
    fn bind_to_cluster(&self, view: &ClusterView, address: &str) {
        if !view.id.is_empty() {
            self.settings.connected.get_or_init(|| ConnectedCluster {
                name: view.name.clone(),
                id: hex(&view.id),
                address: address.to_owned(),
            });
        }
    }

    /// Verifies, before any data is read or written, that a node belongs to the cluster that the
    /// user means: the one that the command has already reached, the one with the configured ID, or
    /// the one that a configured endpoint belongs to.
    async fn check_cluster(&self, client: &Client) -> Result<(), Rejection> {
        let connected = self.settings.connected.get().map(|cluster| cluster.id.clone());
        if let Some(expected) = connected.or_else(|| self.settings.cluster_id.clone()) {
            return self.check_cluster_id(client, expected).await;
        }
        let is_configured = self.settings.endpoints.iter().any(|given| given == client.endpoint());
        match self.cached() {
            Some(cached)
                if !is_configured
                    && cached.addresses.iter().any(|address| address == client.endpoint()) =>
            {
                self.check_cluster_id(client, cached.cluster_id).await?;
                self.check_endpoint_is_member(client).await
            }
            // The client library verifies the addresses that it discovers.
            _ => Ok(()),
        }
    }

    async fn check_cluster_id(&self, client: &Client, expected: String) -> Result<(), Rejection> {
        let limit = connect_timeout(&self.settings);
        let view = fetch_page_within(client, select_no_nodes(), limit).await;
        let found = hex(&view.map_err(Rejection::NoClusterId)?.id);
        if found.is_empty() {
            return Err(Rejection::Blank);
        }
        if expected.is_empty() || !found.starts_with(expected.as_str()) {
            return Err(Rejection::WrongCluster { expected, found });
        }
        Ok(())
    }

    /// Checks that a cached node's cluster has a member at one of the configured endpoints.
    async fn check_endpoint_is_member(&self, client: &Client) -> Result<(), Rejection> {
        let limit = connect_timeout(&self.settings);
        let layout =
            tokio::time::timeout(limit, client.call(GetLayoutRequest {}, Some(limit))).await;
        let layout = layout.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")));
        let layout = layout.map_err(Rejection::NoClusterId)?;
        let endpoints = &self.settings.endpoints;
        if layout.members.iter().any(|member| endpoints.contains(&member.address)) {
            return Ok(());
        }
        let expected = format!("at {}", endpoints.join(", "));
        Err(Rejection::WrongCluster { expected, found: hex(&layout.cluster_id) })
    }
}

impl SeedSource for Endpoints {
    /// Returns the configured endpoints followed by the cached addresses.
    fn endpoints(&self) -> Vec<String> {
        let cached = self.cached().map(|cached| cached.addresses).unwrap_or_default();
        let mut endpoints: Vec<String> = Vec::new();
        for endpoint in self.settings.endpoints.iter().chain(&cached) {
            if !endpoints.contains(endpoint) {
                endpoints.push(endpoint.clone());
            }
        }
        endpoints
    }

    fn check<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<(), Rejection>> {
        self.check_cluster(client).boxed()
    }
}

/// Checks that an advertised address leads to the cluster of `view`. Behind a tunnel or NAT, it may
/// lead to another one.
pub(crate) async fn verify_address(
    settings: &Settings,
    view: &ClusterView,
    address: &str,
) -> Result<(), Failure> {
    let found = fetch_metadata_at(settings, address).await?;
    if found.id == view.id {
        return Ok(());
    }
    let what = format!("{address} leads to cluster {} ({})", found.name, hex(&found.id));
    Err(Failure::new(Exit::Refused, "CLUSTER_MISMATCH", what)
        .why(format!("cluster {} advertises this address in another network", view.name))
        .state("nothing was read or written"))
}

/// Returns the configured endpoints that lead to the cluster of `view`.
pub(crate) async fn find_member_endpoints(settings: &Settings, view: &ClusterView) -> Vec<String> {
    let check = async |endpoint: &String| {
        verify_address(settings, view, endpoint).await.is_ok().then(|| endpoint.clone())
    };
    join_all(settings.endpoints.iter().map(check)).await.into_iter().flatten().collect()
}

/// Fetches the cluster metadata from `endpoint`, without failing over to another node.
async fn fetch_metadata_at(settings: &Settings, endpoint: &str) -> Result<ClusterView, Failure> {
    let settings = Settings { endpoints: vec![endpoint.into()], seeds: None, ..settings.clone() };
    Connection::without_seed_cache(&settings).fetch_metadata().await
}

/// Returns whether a call had no effect because of its keyspace's rate limit.
fn is_rate_limited(error: &CallError) -> bool {
    let Cause::Status(status) = &error.cause else { return false };
    !error.is_in_doubt && proto::error::detail(status).is_some_and(|it| it.retry_after_ms > 0)
}

/// Converts the error of a call into a user-facing error. `action` describes the call.
pub(crate) fn call_error(error: &CallError, action: &str) -> Failure {
    let failure = match &error.cause {
        Cause::Unreachable(failure) => connect_error(failure),
        Cause::Status(status) if error.unusable.len() > 1 => {
            Failure::from_status(status, action).why(join_reasons(&error.unusable))
        }
        Cause::Status(status) => Failure::from_status(status, action),
    };
    if error.is_in_doubt { failure.with_unknown_outcome() } else { failure }
}

/// Converts a connection failure into a user-facing error that lists why each endpoint failed and
/// suggests a fix.
pub(crate) fn connect_error(failure: &ConnectFailure) -> Failure {
    let reason = join_reasons(&failure.nodes.tried);
    let elsewhere = "kvctl --endpoint HOST:PORT status";
    match &failure.rejection {
        Some(Rejection::WrongCluster { expected, .. }) => {
            let what = format!("no node of cluster {expected} is reachable");
            Failure::new(Exit::Refused, "CLUSTER_MISMATCH", what)
                .state("nothing was read or written")
                .advice(elsewhere)
        }
        Some(Rejection::NoClusterId(status)) => {
            Failure::from_status(status, "fetching the cluster ID")
        }
        Some(Rejection::Blank) => Failure::new(
            Exit::Refused,
            "BLANK",
            "none of the reachable nodes belongs to a cluster yet",
        )
        .advice(shell::advise_blank_node()),
        None if let Some(problem) = failure.nodes.tls => Failure::new(
            Exit::NotPermitted,
            "TLS",
            "could not establish a TLS connection to any node",
        )
        .advice(suggest_tls_fix(problem)),
        None => {
            let is_default =
                failure.nodes.tried.iter().any(|(endpoint, _)| endpoint == DEFAULT_ENDPOINT);
            let local = if is_default {
                "start a local cluster, or name a node of another one\nkvd dev --detach\n"
            } else {
                ""
            };
            Failure::new(Exit::Unreachable, "UNREACHABLE", "no node reachable")
                .advice(format!("{local}{elsewhere}"))
        }
    }
    .why(reason)
}

/// Sorts the nodes and keyspaces of a received view by name, and derives its conditions if it has none.
pub(crate) fn normalize_view(view: &mut ClusterView) {
    natural::sort_by_name(&mut view.nodes, |node| &node.name);
    natural::sort_by_name(&mut view.keyspaces, |it| {
        it.keyspace.as_ref().map_or("", |keyspace| &keyspace.name)
    });
    for node in &mut view.nodes {
        natural::sort_by_name(&mut node.seen_by, |report| &report.node);
        if let Some(lag) = &mut node.lag {
            natural::sort(&mut lag.unheard);
        }
    }
    kvd_conditions::complete(view);
}

/// Joins the endpoints and their failure reasons into one line.
fn join_reasons(tried: &[(String, String)]) -> String {
    tried.iter().map(|(at, reason)| format!("{at} {reason}")).collect::<Vec<_>>().join("; ")
}

/// Returns the error for a node that does not belong to a cluster.
fn blank_node_status(at: &str, view: &ClusterView) -> Status {
    // A node that has lost its data directory suggests the command that replaces it.
    let (why, advice) = match (&view.health, &view.verdict) {
        (Some(health), _) => {
            let emptied = health.conditions.iter().find(|it| it.code == Kind::NodeEmpty.code());
            emptied.and_then(|it| Some((it.summary.clone(), it.remedy.as_ref()?.command.clone())))
        }
        // Only the text of a 0.11.0 node shows whether it has lost its data directory.
        (None, verdict) => {
            verdict.clone().filter(|it| it.next != shell::INIT).map(|it| (it.headline, it.next))
        }
    }
    .unwrap_or_else(|| (String::new(), shell::advise_blank_node()));
    proto::error::status(&ErrorDetail {
        code: ErrorCode::Blank.into(),
        what: format!("the node at {at} does not belong to a cluster yet"),
        why,
        advice,
        ..Default::default()
    })
}

fn connect_timeout(settings: &Settings) -> Duration {
    settings.connect_timeout.min(settings.timeout)
}

/// Suggests a fix for a failed TLS handshake, depending on whether kvctl rejected the server's
/// certificate or the server rejected kvctl's.
fn suggest_tls_fix(problem: TlsProblem) -> &'static str {
    match problem {
        TlsProblem::NodeUsesPlaintext => {
            "remove --tls-ca (or KVCTL_TLS_CA, or tls.ca in the profile), or start the nodes with \
             --tls-cert"
        }
        TlsProblem::TlsRequired => "kvctl --tls-ca FILE status",
        TlsProblem::ClientCertificate => {
            "use a client certificate that is currently valid and signed by a CA that the nodes trust\n\
             kvctl --tls-cert FILE --tls-key FILE status"
        }
        TlsProblem::UntrustedIssuer => {
            "specify the CA that signed the node certificates\nkvctl --tls-ca FILE status"
        }
        TlsProblem::Validity => {
            "install new certificates on the nodes and send SIGHUP to reload them, or correct this \
             machine's clock"
        }
        TlsProblem::WrongName => {
            "issue node certificates for this host name, or connect using a name in the current certificates\n\
             kvctl --endpoint HOST:PORT status"
        }
        TlsProblem::Other => "kvctl --tls-ca FILE --tls-cert FILE --tls-key FILE status",
    }
}
