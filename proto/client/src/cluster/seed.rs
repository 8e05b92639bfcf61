//! The connection to a seed, which serves every request that is not routed to a replica.

use super::link::{Dialer, Link};
use futures_util::future::BoxFuture;
use proto::client::{Client, Unreachable};
use proto::dial::DialError;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::time::Instant;
use tonic::Status;

/// Supplies the endpoints through which a cluster is reached.
pub trait SeedSource: Send + Sync {
    /// Returns the endpoints in order of preference.
    fn endpoints(&self) -> Vec<String>;

    /// Checks a new connection before any request is sent on it.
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
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the current connection, or connects to one of `candidates` if it has failed. The
    /// endpoint that failed is tried last.
    pub(super) async fn connect(
        &self,
        dialer: &Dialer,
        source: &dyn SeedSource,
        candidates: &(dyn Fn() -> Vec<String> + Sync),
    ) -> Result<Arc<Link>, ConnectFailure> {
        let requested_at = Instant::now();
        let mut failure = self.failure.lock().await;
        let previous = match self.current() {
            Some(link) if !link.is_failed() => return Ok(link),
            previous => previous,
        };
        let mut candidates = candidates();
        if candidates.is_empty() {
            return Err(ConnectFailure::default());
        }
        if let Some((failed_at, failure)) = &*failure
            && *failed_at > requested_at
        {
            return Err(failure.clone());
        }
        candidates.sort_by_key(|it| previous.as_ref().is_some_and(|link| link.endpoint() == it));
        match Box::pin(connect_to_any(dialer, source, &candidates)).await {
            Ok(client) => {
                let link = Link::new(client, false);
                *self.current.lock().unwrap_or_else(PoisonError::into_inner) = Some(link.clone());
                Ok(link)
            }
            Err(error) => {
                *failure = Some((Instant::now(), error.clone()));
                Err(error)
            }
        }
    }
}

async fn connect_to_any(
    dialer: &Dialer,
    source: &dyn SeedSource,
    candidates: &[String],
) -> Result<Client, ConnectFailure> {
    let rejections = Mutex::new(Vec::new());
    let record = |rejection: Rejection| {
        let error = DialError::from(rejection.describe());
        rejections.lock().unwrap_or_else(PoisonError::into_inner).push(rejection);
        error
    };
    let accept = |client: Client| async move { source.check(&client).await.map_err(record) };
    let connected = dialer.connect(candidates, accept).await;
    connected.map_err(|nodes| {
        let rejections = rejections.into_inner().unwrap_or_else(PoisonError::into_inner);
        ConnectFailure { nodes, rejection: rejections.into_iter().max_by_key(Rejection::severity) }
    })
}
