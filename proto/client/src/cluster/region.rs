//! Keeps the seed connection in the client's region.
//!
//! A local quorum refers to the region of the node that receives the request. A read in the
//! client's region could therefore miss a write that was sent to a seed in another region.

use super::{Cluster, DISCOVERY_TIMEOUT, RetryMode, SeedSource};
use crate::ring::Ring;
use proto::client::Client;
use proto::dial::DialError;
use std::time::Duration;
use tokio::time::timeout;

/// The time limit for the request that identifies the node behind a proxy.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(1);

impl Cluster {
    /// Returns whether `client` is known to be connected to a node outside the client's region.
    pub(super) async fn is_remote(&self, client: &Client) -> bool {
        // An interactive tool stays with the endpoint that its user chose.
        if self.config().retry_mode == RetryMode::Failover {
            return false;
        }
        let Some(ring) = self.ring() else { return false };
        is_outside_region(client, &ring).await
    }

    /// Replaces a seed in another region if a node in the client's region is reachable.
    pub(super) async fn return_to_region(&self) {
        let Some(link) = self.seed() else { return };
        if !self.is_remote(link.client()).await {
            return;
        }
        let accept = |client: Client| async move {
            match self.check(&client).await.is_ok() && !self.is_remote(&client).await {
                true => Ok(()),
                false => Err(DialError::from("is not a member in the client's region".to_owned())),
            }
        };
        let mut candidates = self.sort_seeds(self.endpoints());
        if let Some(ring) = self.ring() {
            candidates.retain(|endpoint| ring.is_remote_endpoint(endpoint) != Some(true));
        }
        let connecting = Box::pin(self.config().dialer.connect(&candidates, accept));
        if let Ok(Ok(client)) = timeout(DISCOVERY_TIMEOUT, connecting).await {
            self.0.seed.replace(client);
        }
    }

    /// Sorts the candidates for the next seed connection. The current seed is avoided, but it
    /// precedes other regions, and advertised addresses that may be behind a firewall.
    pub(super) fn sort_seeds(&self, mut endpoints: Vec<String>) -> Vec<String> {
        let (ring, current) = (self.ring(), self.seed());
        let configured = self.config().seeds.endpoints();
        endpoints.sort_by_cached_key(|endpoint| {
            let is_remote = ring.as_ref().and_then(|ring| ring.is_remote_endpoint(endpoint));
            let is_unproven = !configured.contains(endpoint) && !self.0.pool.is_connected(endpoint);
            let is_current = current.as_ref().is_some_and(|link| link.endpoint() == endpoint);
            (is_remote == Some(true), is_unproven, is_current)
        });
        endpoints
    }
}

/// Returns whether `client` is known to be connected to a node outside the region of `ring`.
pub(super) async fn is_outside_region(client: &Client, ring: &Ring) -> bool {
    if let Some(is_remote) = ring.is_remote_endpoint(client.endpoint()) {
        return is_remote;
    }
    let Some(request) = ring.build_locate_request() else { return false };
    let reply = timeout(LOCATE_TIMEOUT, client.call(request, None)).await;
    matches!(reply, Ok(Ok(reply)) if ring.is_remote_member(&reply.viewpoint))
}
