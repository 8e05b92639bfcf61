//! The connection to a seed, which serves every request that is not routed to a replica.

use super::Cluster;
use super::link::Link;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use proto::client::{Client, Unreachable};
use proto::dial::DialError;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

/// The time limit for checking an idle connection, after which the connection is replaced.
const IDLE_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a connection to another region waits for a local candidate to succeed instead.
const REMOTE_DELAY: Duration = Duration::from_millis(500);

/// Supplies the endpoints through which a cluster is reached.
pub trait SeedSource: Send + Sync {
    /// Returns the endpoints in order of preference.
    fn endpoints(&self) -> Vec<String>;

    /// Checks a new, idle or reopened connection before any request is sent on it.
    fn check<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<(), Rejection>>;
}

/// The reason why a reachable node was not used.
#[derive(Clone, Debug)]
pub enum Rejection {
    /// The node does not belong to a cluster.
    Blank,
    /// The node did not report its cluster ID.
    NoClusterId(Status),
    /// The node belongs to a different cluster.
    WrongCluster {
        /// The expected cluster ID, in hexadecimal.
        expected: String,
        /// The node's cluster ID, in hexadecimal.
        found: String,
    },
}

/// A connection attempt that failed on every endpoint.
#[derive(Clone, Debug, Default)]
pub struct ConnectFailure {
    /// The error of each endpoint.
    pub nodes: Unreachable,
    /// The most severe reason for which a reachable node was not used.
    pub rejection: Option<Rejection>,
}

#[derive(Default)]
pub(super) struct SeedLink {
    current: Mutex<Option<Arc<Link>>>,
    /// The time and cause of the last failure to connect. The lock is held while connecting, so
    /// that concurrent calls share one attempt.
    failure: tokio::sync::Mutex<Option<(Instant, ConnectFailure)>>,
}

impl Rejection {
    fn severity(&self) -> u8 {
        match self {
            Self::Blank => 0,
            Self::NoClusterId(_) => 1,
            Self::WrongCluster { .. } => 2,
        }
    }

    fn describe(&self) -> String {
        match self {
            Self::Blank => "does not belong to a cluster yet".to_owned(),
            Self::NoClusterId(it) => format!("did not report its cluster ID: {}", it.message()),
            Self::WrongCluster { found, .. } => format!("belongs to cluster {found}"),
        }
    }
}

impl SeedLink {
    /// Returns the most recent connection, even if it has failed.
    pub(super) fn current(&self) -> Option<Arc<Link>> {
        self.current.lock().clone()
    }

    /// Makes later calls use `client`.
    pub(super) fn replace(&self, client: Client) -> Arc<Link> {
        let link = Link::new(client, false);
        *self.current.lock() = Some(Arc::clone(&link));
        link
    }

    /// Returns the current connection, or connects to one of `candidates` if it has failed.
    pub(super) async fn connect(
        &self,
        cluster: &Cluster,
        candidates: &(dyn Fn() -> Vec<String> + Sync),
    ) -> Result<Arc<Link>, ConnectFailure> {
        let requested_at = Instant::now();
        let mut failure = self.failure.lock().await;
        if let Some(link) = self.current().filter(|link| !link.is_failed()) {
            if link.is_verified() {
                return Ok(link);
            }
            // The transport reconnects silently, and the endpoint may now lead to another cluster.
            let checked = timeout(IDLE_CHECK_TIMEOUT, cluster.check(link.client())).await;
            if matches!(checked, Ok(Ok(()))) {
                link.record_verification();
                return Ok(link);
            }
            link.mark_failed();
        }
        let candidates = cluster.sort_seeds(candidates());
        if candidates.is_empty() {
            return Err(ConnectFailure::default());
        }
        if let Some((failed_at, failure)) = &*failure
            && *failed_at > requested_at
        {
            return Err(failure.clone());
        }
        match Box::pin(connect_to_any(cluster, &candidates)).await {
            Ok(client) => Ok(self.replace(client)),
            Err(error) => {
                *failure = Some((Instant::now(), error.clone()));
                Err(error)
            }
        }
    }
}

async fn connect_to_any(
    cluster: &Cluster,
    candidates: &[String],
) -> Result<Client, ConnectFailure> {
    let rejections = Mutex::new(Vec::new());
    let record = |rejection: Rejection| {
        let error = DialError::from(rejection.describe());
        rejections.lock().push(rejection);
        error
    };
    let accept = |client: Client| async move {
        let checked = cluster.check(&client).await.map_err(record);
        if checked.is_ok() && cluster.is_remote(&client).await {
            sleep(REMOTE_DELAY).await;
        }
        checked
    };
    let connected = cluster.config().dialer.connect(candidates, accept).await;
    connected.map_err(|nodes| {
        let rejections = rejections.into_inner();
        ConnectFailure { nodes, rejection: rejections.into_iter().max_by_key(Rejection::severity) }
    })
}
