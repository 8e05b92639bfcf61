//! Connects to a cluster.

use crate::cluster::{
    CONNECTIONS_DEFAULT, CallError, Cause, Cluster, Config, Dialer, Rejection, RetryMode, Route,
    SeedSource, check_level,
};
use crate::error::Error;
use crate::keyspace::Keyspace;
use futures_util::future::BoxFuture;
use proto::bearer::BearerToken;
use proto::dial::Dial;
use proto::tls::ClientTls;
use std::sync::Arc;
use std::time::Duration;

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(2);

/// A client for one cluster. Clones share their connections, so an application needs only one.
#[derive(Clone, Debug)]
pub struct Client {
    cluster: Cluster,
    timeout: Duration,
}

/// The settings of a [`Client`].
#[derive(Clone, Debug)]
#[must_use]
pub struct ClientBuilder {
    seeds: Vec<String>,
    dialer: Dialer,
    timeout: Duration,
    region: Option<String>,
    connections_max: usize,
    discovers: bool,
    allows_region_failover: bool,
}

struct FixedSeeds {
    endpoints: Vec<String>,
    probe_timeout: Duration,
}

impl Client {
    /// Connects with the default settings. Each seed is the `host:port` of a node or a proxy.
    ///
    /// # Errors
    ///
    /// See [`ClientBuilder::connect`].
    pub async fn connect(seeds: impl IntoIterator<Item: Into<String>>) -> Result<Self, Error> {
        Self::builder(seeds).connect().await
    }

    /// Returns a builder with the default settings.
    pub fn builder(seeds: impl IntoIterator<Item: Into<String>>) -> ClientBuilder {
        ClientBuilder {
            seeds: seeds.into_iter().map(Into::into).collect(),
            dialer: Dialer { dial: Dial::default(), token: None, timeout: CONNECT_TIMEOUT_DEFAULT },
            timeout: TIMEOUT_DEFAULT,
            region: None,
            connections_max: CONNECTIONS_DEFAULT,
            discovers: true,
            allows_region_failover: false,
        }
    }

    /// Returns a handle for a keyspace, without checking that it exists.
    pub fn keyspace(&self, name: impl Into<String>) -> Keyspace {
        Keyspace::new(self.cluster.clone(), name.into(), self.timeout)
    }

    /// Returns the connections, for gRPC calls that [`Keyspace`] does not offer.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }
}

impl ClientBuilder {
    /// Uses TLS for all connections.
    pub fn tls(mut self, tls: ClientTls) -> Self {
        self.dialer.dial.tls = Some(tls);
        self
    }

    /// Sends a bearer token with every request. Requires TLS unless the nodes are on loopback.
    pub fn token(mut self, token: BearerToken) -> Self {
        self.dialer.token = Some(token.into());
        self
    }

    /// Sets the time limit of an operation, including its retries. The default is 10 seconds.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sets the time limit of one connection attempt. The default is 2 seconds.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.dialer.timeout = timeout;
        self
    }

    /// Sends requests to the replicas in `region`. The default is the region of the first seed.
    pub fn region(self, region: impl Into<String>) -> Self {
        Self { region: Some(region.into()), ..self }
    }

    /// Lets requests to a strict keyspace use another region's quorum while the client's region is
    /// unreachable. Reads can then miss acknowledged writes. By default, such requests fail.
    pub fn allow_region_failover(self) -> Self {
        Self { allows_region_failover: true, ..self }
    }

    /// Limits the number of connections to discovered nodes. The default is 256. If the limit
    /// prevents a connection to a replica, another node forwards the request.
    pub fn connections_max(self, connections_max: usize) -> Self {
        Self { connections_max, ..self }
    }

    /// Sends all requests to the seeds, and never contacts the advertised addresses. The client
    /// then does not check that the seeds belong to the same cluster.
    pub fn without_discovery(self) -> Self {
        Self { discovers: false, ..self }
    }

    /// Connects to a seed and fetches the ring. If the seed does not supply the ring, the client
    /// sends its requests to the seeds until a later attempt succeeds.
    ///
    /// # Errors
    ///
    /// Fails if no seed is reachable, if the cluster is below the protocol level of kvd 0.11.0, or if
    /// the region does not exist or cannot be confirmed.
    pub async fn connect(self) -> Result<Client, Error> {
        if self.seeds.is_empty() {
            return Err(Error::invalid("at least one seed is required"));
        }
        if self.region.is_some() && !self.discovers {
            return Err(Error::invalid("a region requires discovery"));
        }
        let probe_timeout = self.dialer.timeout;
        let cluster = Cluster::new(Config {
            seeds: Arc::new(FixedSeeds { endpoints: self.seeds, probe_timeout }),
            dialer: self.dialer,
            retry_mode: RetryMode::UntilDeadline,
            region: self.region.clone(),
            connections_max: self.connections_max,
        });
        if self.allows_region_failover {
            cluster.allow_region_failover();
        }
        let seed = cluster.select(Route::Any).await.map_err(|failure| CallError {
            cause: Cause::Unreachable(failure),
            unusable: Vec::new(),
            is_in_doubt: false,
        })?;
        // If the seed is a failed proxy, later calls select another seed and check its level.
        if let Err(status) = check_level(seed.client(), probe_timeout).await
            && !proto::channel::is_gateway_failure(&status)
        {
            return Err(Error::from_status(&status));
        }
        let discovered = if self.discovers { cluster.discover().await } else { Ok(()) };
        if let Some(region) = self.region {
            discovered?;
            if cluster.ring().is_none_or(|ring| ring.region() != region) {
                return Err(Error::invalid(format!("the cluster has no nodes in region {region}")));
            }
        }
        Ok(Client { cluster, timeout: self.timeout })
    }
}

impl SeedSource for FixedSeeds {
    fn endpoints(&self) -> Vec<String> {
        self.endpoints.clone()
    }

    fn check<'a>(
        &'a self,
        client: &'a proto::client::Client,
    ) -> BoxFuture<'a, Result<(), Rejection>> {
        Box::pin(async move {
            crate::cluster::learn_clock(client, self.probe_timeout).await;
            Ok(())
        })
    }
}
