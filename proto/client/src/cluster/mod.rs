//! Routing, pooling and failover for arbitrary gRPC calls.
//!
//! The key-value API and `kvctl` are both built on [`Cluster`]. Applications need it only for calls
//! that the key-value API does not offer, such as those of the admin service.

mod call;
mod discovery;
mod hedge;
mod home;
mod identity;
mod level;
mod link;
mod pool;
mod region;
mod seed;
mod subscription;
mod window;

pub use crate::paging::PageSizer;
pub use crate::retry::{
    RetryMode, RetryPolicy, is_timeout, may_succeed_elsewhere, server_timeout_ms,
};
pub use crate::ring::{Node, Placement, Ring, Route};
pub use call::{Attempt, Call, CallError, Cause, StartAttempt};
pub(crate) use level::check_level;
pub use link::{Dialer, Link};
pub use seed::{ConnectFailure, Rejection, SeedSource};
pub use subscription::Subscription;
pub use window::AttemptLog;
pub(crate) use window::learn_clock;

use crate::queue::KeyQueues;
use call::Runner;
use discovery::{Discovery, REFRESH_INTERVAL, REFRESH_INTERVAL_MIN};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use pool::Pool;
use proto::client::Client;
use proto::rpc::Rpc;
use proto::session::{SessionLease, SessionPool};
use seed::SeedLink;
use std::any::TypeId;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// The default maximum number of connections to discovered nodes.
pub const CONNECTIONS_DEFAULT: usize = 256;

/// Maximum number of discovered nodes in the client's region that are tried when all seeds are down.
const SUBSTITUTE_SEEDS_MAX: usize = 8;

/// Maximum number of discovered nodes in each other region that are tried after the local ones.
const REMOTE_SEEDS_MAX: usize = 2;

/// The time limit for fetching the layout.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of a [`Cluster`].
#[derive(Clone)]
pub struct Config {
    /// The endpoints through which the cluster is reached.
    pub seeds: Arc<dyn SeedSource>,
    /// The settings for opening connections.
    pub dialer: Dialer,
    /// How long a call keeps trying.
    pub retry_mode: RetryMode,
    /// The region whose replicas receive requests. The default is the region of the first seed.
    pub region: Option<String>,
    /// Maximum number of connections to discovered nodes.
    pub connections_max: usize,
}

/// The connections to one cluster. Clones share them.
///
/// All calls go to a seed until [`Self::discover`] is called.
#[derive(Clone)]
pub struct Cluster(Arc<State>);

struct State {
    config: Config,
    seed: SeedLink,
    pool: Arc<Pool>,
    discovery: Discovery,
    home: home::Home,
    hedges: hedge::Hedges,
    writers: identity::Writers,
    sessions: SessionPool,
    update_queues: KeyQueues,
    lock_queues: KeyQueues,
    allows_any_level: AtomicBool,
}

impl Cluster {
    /// Creates a handle that connects when the first call is made.
    pub fn new(config: Config) -> Self {
        let pool = Pool::new(config.connections_max);
        Self(Arc::new(State {
            config,
            seed: SeedLink::default(),
            pool,
            discovery: Discovery::default(),
            home: home::Home::default(),
            hedges: hedge::Hedges::default(),
            writers: identity::Writers::default(),
            sessions: SessionPool::default(),
            update_queues: KeyQueues::default(),
            lock_queues: KeyQueues::default(),
            allows_any_level: AtomicBool::new(false),
        }))
    }

    /// Lets later calls reach a cluster whose protocol level is too low, for example to report its
    /// version. By default, they fail with `UPGRADE_REQUIRED`.
    pub fn allow_any_level(&self) {
        self.0.allows_any_level.store(true, Relaxed);
    }

    /// Fetches the ring and enables routing. Later calls refresh the ring in the background, even
    /// if this call fails.
    ///
    /// # Errors
    ///
    /// Fails if no node supplies the layout. Calls are then sent to the seeds.
    pub fn discover(&self) -> BoxFuture<'_, Result<(), CallError>> {
        Box::pin(async {
            self.confirm_region().await;
            let fetch = |link: &Arc<Link>, _: &Attempt| {
                let (client, known) = (link.client().clone(), self.ring());
                let (region, seed) = (self.config().region.clone(), self.first_seed());
                async move {
                    discovery::fetch_ring(&client, known.as_deref(), region.as_deref(), &seed).await
                }
                .boxed()
            };
            let call =
                Call { route: Route::Any, policy: RetryPolicy::Read, timeout: DISCOVERY_TIMEOUT };
            let (ring, result) = match self.run(call, &fetch).await {
                Ok(ring) => (ring, Ok(())),
                Err(error) => (None, Err(error)),
            };
            self.0.discovery.finish_refresh(ring);
            self.return_to_region().await;
            result
        })
    }

    /// Returns a session request ID for a write, if the keyspace may be linearizable. The timestamp
    /// comes from a node, because the client's clock may be wrong.
    pub fn lease_session(&self, keyspace: &str, key: &[u8]) -> Option<SessionLease> {
        if self
            .ring()
            .is_some_and(|ring| ring.placement(keyspace).is_some_and(|it| !it.is_linearizable()))
        {
            return None;
        }
        let clock = self.0.seed.current()?.client().clock()?;
        Some(self.0.sessions.lease(key, clock.estimate_now_ms(), crate::random::wide_number))
    }

    /// Returns the most recently discovered ring.
    pub fn ring(&self) -> Option<Arc<Ring>> {
        self.0.discovery.ring()
    }

    /// Performs a unary call. `request` builds the message for each attempt.
    ///
    /// If an attempt of a write gets no response, the call returns only after that attempt's
    /// [window](proto::window) has ended.
    ///
    /// # Errors
    ///
    /// Fails if an error cannot be retried or the timeout expires.
    pub async fn call<R: Rpc>(
        &self,
        call: Call<'_>,
        request: impl Fn(&Attempt) -> R + Send + Sync,
    ) -> Result<R::Reply, CallError> {
        self.call_in(&AttemptLog::default(), call, request).await
    }

    /// Like [`Self::call`], but continues the write whose earlier attempts `log` describes.
    ///
    /// # Errors
    ///
    /// Fails if an error cannot be retried or the timeout expires.
    pub async fn call_in<R: Rpc>(
        &self,
        log: &AttemptLog,
        call: Call<'_>,
        request: impl Fn(&Attempt) -> R + Send + Sync,
    ) -> Result<R::Reply, CallError> {
        let start = |link: &Arc<Link>, attempt: &Attempt| {
            let (client, budget, mut request) = (link.client(), attempt.budget, request(attempt));
            self.enforce_region(&mut request);
            let not_after_ms = match call.policy {
                RetryPolicy::Read => None,
                _ => log.open(&mut request, self, call, client.clock(), budget),
            };
            client.send_in_window(Box::new(request), Some(budget), not_after_ms)
        };
        let mut runner = Runner::new(self, call);
        runner.accesses_keys = home::is_key_request(TypeId::of::<R>());
        let reply = runner.run_in_windows(&start, log);
        R::decode_reply(reply.await?).map_err(|status| CallError {
            cause: Cause::Status(status),
            unusable: Vec::new(),
            is_in_doubt: call.policy != RetryPolicy::Read,
        })
    }

    /// Performs a call whose attempts are started by `start`.
    ///
    /// # Errors
    ///
    /// Fails if an error cannot be retried or the timeout expires.
    pub fn run<'a, T: Send + 'a>(
        &'a self,
        call: Call<'a>,
        start: StartAttempt<'a, T>,
    ) -> BoxFuture<'a, Result<T, CallError>> {
        // Boxed, so that the retry loop is not inlined into every caller.
        let mut runner = Runner::new(self, call);
        async move { runner.run(start).await }.boxed()
    }

    /// Returns the connection that a call with `route` would use first.
    ///
    /// # Errors
    ///
    /// Fails if neither a replica nor a seed is reachable.
    pub async fn select(&self, route: Route<'_>) -> Result<Arc<Link>, ConnectFailure> {
        match self.select_replica(route, &[]).await {
            Some(link) => Ok(link),
            None => self.connect_seed(&|| self.endpoints()).await,
        }
    }

    /// Returns the replica that should receive `key` as part of a batch, or `None` if the key
    /// should be sent to a seed.
    pub fn batch_destination(&self, keyspace: &str, key: &[u8]) -> Option<Node> {
        let ring = self.ring()?;
        let Some(placement) = ring.placement(keyspace) else {
            self.refresh_if_older(REFRESH_INTERVAL_MIN);
            return None;
        };
        let open = |address: &str, idle| self.open(&ring, address, idle);
        let mut replicas = placement.batch_replicas(key).into_iter();
        replicas.find(|node| !self.0.pool.is_avoided(node, &open)).cloned()
    }

    /// Opens the connection to a discovered node in advance. Returns false if the node is known to
    /// be unreachable.
    pub async fn warm_up(&self, node: &Node) -> bool {
        let Some(ring) = self.ring() else { return false };
        self.0.pool.connect(node, &|address, idle| self.open(&ring, address, idle)).await
    }

    /// Returns the most recent connection to a seed, without connecting.
    pub fn seed(&self) -> Option<Arc<Link>> {
        self.0.seed.current()
    }

    /// Switches to another seed for later calls, if one is reachable.
    pub async fn switch_seed(&self) {
        if let Some(link) = self.seed() {
            link.mark_failed();
            let _ = self.select(Route::Any).await;
        }
    }

    pub(crate) fn update_queues(&self) -> &KeyQueues {
        &self.0.update_queues
    }

    pub(crate) fn lock_queues(&self) -> &KeyQueues {
        &self.0.lock_queues
    }

    fn config(&self) -> &Config {
        &self.0.config
    }

    async fn select_replica(&self, route: Route<'_>, tried: &[String]) -> Option<Arc<Link>> {
        self.refresh_if_older(REFRESH_INTERVAL);
        let ring = self.ring()?;
        let Some(mut nodes) = ring.resolve(route) else {
            self.refresh_if_older(REFRESH_INTERVAL_MIN);
            return None;
        };
        nodes.retain(|node| tried.iter().all(|endpoint| **endpoint != *node.address));
        let open = |address: &str, idle| self.open(&ring, address, idle);
        let link = self.0.pool.select(&nodes, &open).await?;
        tried.iter().all(|endpoint| endpoint != link.endpoint()).then_some(link)
    }

    fn open(
        &self,
        ring: &Arc<Ring>,
        address: &str,
        idle: Option<Client>,
    ) -> BoxFuture<'static, Option<Client>> {
        let (dialer, ring) = (self.config().dialer.clone(), Arc::clone(ring));
        let endpoints = [address.to_owned()];
        Box::pin(async move {
            let client = match idle {
                Some(client) => client,
                None => dialer.connect(&endpoints, |_| std::future::ready(Ok(()))).await.ok()?,
            };
            discovery::verify(&client, &ring, dialer.timeout).await.ok().map(|()| client)
        })
    }

    async fn connect_seed(
        &self,
        candidates: &(dyn Fn() -> Vec<String> + Sync),
    ) -> Result<Arc<Link>, ConnectFailure> {
        self.0.seed.connect(self, candidates).await
    }

    fn refresh_if_older(&self, interval: Duration) {
        if self.0.discovery.begin_refresh(interval) {
            let cluster = self.clone();
            tokio::spawn(async move { cluster.discover().await.is_ok() });
        }
    }
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster").field("seeds", &self.config().seeds.endpoints()).finish()
    }
}

impl SeedSource for Cluster {
    /// Returns the seeds and some discovered nodes. Those in other regions come last.
    fn endpoints(&self) -> Vec<String> {
        let mut endpoints = self.config().seeds.endpoints();
        let Some(ring) = self.ring() else { return endpoints };
        for (region, mut addresses) in ring.addresses_by_region() {
            let count = match self.config().retry_mode {
                _ if region == ring.region() => SUBSTITUTE_SEEDS_MAX,
                RetryMode::UntilDeadline => REMOTE_SEEDS_MAX,
                // An interactive tool stays in the regions that its user chose.
                RetryMode::Failover => continue,
            };
            addresses.retain(|address| endpoints.iter().all(|it| it != address));
            let first = crate::random::number() as usize % addresses.len().max(1);
            addresses.rotate_left(first);
            endpoints.extend(addresses.into_iter().take(count).map(str::to_owned));
        }
        endpoints.sort_by_cached_key(|endpoint| ring.is_remote_endpoint(endpoint) == Some(true));
        endpoints
    }

    fn check<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<(), Rejection>> {
        Box::pin(async move {
            if let Some(ring) = self.ring() {
                discovery::verify(client, &ring, self.config().dialer.timeout).await?;
            }
            self.config().seeds.check(client).await
        })
    }
}
