//! Keeps the guarantee of a strict keyspace when a request is sent to another region.
//!
//! By default, a local quorum refers to the region of the node that receives the request, so a read
//! after a failover could miss an acknowledged write. Each request to a strict regional keyspace
//! therefore names the client's region, which is the configured one or that of the first seed. If the
//! first seed has never responded and is not an advertised address, its region is unknown. The request
//! then waits for a quorum in every region, which includes the client's.

use super::discovery::{REFRESH_INTERVAL, fetch_ring, verify};
use super::region::is_outside_region;
use super::{Cluster, ConnectFailure, Link, RetryMode, SUBSTITUTE_SEEDS_MAX};
use crate::retry::{Fault, classify};
use crate::ring::Ring;
use parking_lot::Mutex;
use proto::client::{Client, Unreachable};
use proto::dial::DialError;
use proto::v1::{self, Consistency, batch_write};
use std::any::{Any, TypeId};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::Status;

/// How long an interactive tool looks for a node in its own region before it uses a remote seed.
const RETURN_TIMEOUT: Duration = Duration::from_secs(1);

/// The state that determines the region of a request.
#[derive(Default)]
pub(super) struct Home {
    allows_failover: AtomicBool,
    /// The layout of a client that does not route requests. It is fetched only after a failover from
    /// the first seed, so that a short command does not pay for it.
    unrouted: Mutex<UnroutedLayout>,
}

#[derive(Default)]
struct UnroutedLayout {
    ring: Option<Arc<Ring>>,
    checked_at: Option<Instant>,
}

/// Defines the functions that depend on the list of requests with a consistency level.
macro_rules! key_requests {
    ($($kind:ident),*) => {
        /// Returns whether requests of this type read or write keys.
        pub(super) fn is_key_request(kind: TypeId) -> bool {
            let batches = [TypeId::of::<v1::PutManyRequest>(), TypeId::of::<v1::WriteManyRequest>()];
            batches.contains(&kind) || [$(TypeId::of::<v1::$kind>()),*].contains(&kind)
        }

        /// Returns the keyspace, consistency level and region of a request that is not a batch of writes.
        fn find_locality(request: &mut dyn Any) -> Option<(&str, &mut i32, &mut String)> {
            $(if request.is::<v1::$kind>() {
                let request = request.downcast_mut::<v1::$kind>()?;
                return Some((&request.keyspace, &mut request.consistency, &mut request.region));
            })*
            None
        }
    };
}

key_requests!(
    GetRequest,
    PutRequest,
    DeleteRequest,
    AddRequest,
    TouchRequest,
    ScanRequest,
    GetManyRequest,
    WatchRequest
);

impl Cluster {
    /// Lets requests to a strict keyspace use the quorum of whichever region receives them. Reads can
    /// then miss acknowledged writes after a failover.
    pub fn allow_region_failover(&self) {
        self.0.home.allows_failover.store(true, Relaxed);
    }

    /// Returns whether requests to `keyspace` need a quorum in the client's region, although they are
    /// not sent to the first seed.
    pub fn is_region_enforced(&self, keyspace: &str) -> bool {
        self.seed().is_some_and(|link| link.endpoint() != self.first_seed())
            && self.find_enforced_ring().is_some_and(|ring| ring.may_be_strict_regional(keyspace))
    }

    /// Makes a request to a strict regional keyspace wait for a quorum in the client's region, unless
    /// the request names a region.
    pub(super) fn enforce_region(&self, request: &mut dyn Any) {
        if let Some(ring) = self.find_enforced_ring() {
            apply_region(&ring, request);
        }
    }

    /// Returns whether [`Self::learn_regions`] must precede a key-value request on `link`.
    pub(super) fn must_learn_regions(&self, link: &Link) -> bool {
        let home = &self.0.home;
        if self.ring().is_some() || home.allows_failover.load(Relaxed) {
            return false;
        }
        let checked_at = home.unrouted.lock().checked_at;
        match checked_at {
            Some(at) => at.elapsed() >= REFRESH_INTERVAL,
            None => link.endpoint() != self.first_seed(),
        }
    }

    /// Fetches the layout for a client without routing. Returns the connection for the request, which
    /// an interactive tool moves to its own region if possible.
    pub(super) async fn learn_regions(&self, link: Arc<Link>) -> Result<Arc<Link>, ConnectFailure> {
        let (config, seed) = (self.config(), self.first_seed());
        // Only the first seed can confirm an assumed region, even if the layout is unchanged.
        let known = self.0.home.unrouted.lock().ring.clone();
        let known = known.filter(|ring| !ring.is_region_assumed() || link.endpoint() != seed);
        let fetch = fetch_ring(link.client(), known.as_deref(), config.region.as_deref(), &seed);
        let fetched = timeout(config.dialer.timeout, fetch).await;
        let ring = match fetched.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response"))) {
            Ok(ring) => ring.map(Arc::new).or(known),
            // A node that rejects this call, such as a blank one, also rejects the request itself.
            Err(status) if is_rejection(&status) => return Ok(link),
            Err(status) => {
                link.mark_failed();
                let reason = format!("did not report its layout: {}", status.message());
                let tried = vec![(link.endpoint().to_owned(), reason)];
                let nodes = Unreachable { tried, tls: None };
                return Err(ConnectFailure { nodes, rejection: None });
            }
        };
        let checked_at = Some(Instant::now());
        *self.0.home.unrouted.lock() = UnroutedLayout { ring: ring.clone(), checked_at };
        // Advertised addresses are tried only if the user named one, and is therefore not behind a tunnel.
        if config.retry_mode == RetryMode::Failover
            && let Some(ring) = ring
            && ring.is_remote_endpoint(&seed) == Some(false)
            && is_outside_region(link.client(), &ring).await
            && let Ok(Some(client)) = timeout(RETURN_TIMEOUT, self.connect_locally(&ring)).await
        {
            return Ok(self.0.seed.replace(client));
        }
        Ok(link)
    }

    /// Replaces an assumed region with that of the first seed, if that seed responds.
    pub(super) async fn confirm_region(&self) {
        let Some(ring) = self.ring().filter(|ring| ring.is_region_assumed()) else { return };
        let (dialer, seeds) = (&self.config().dialer, [self.first_seed()]);
        let fetch = async {
            let client = dialer.connect(&seeds, |_| std::future::ready(Ok(()))).await.ok()?;
            fetch_ring(&client, None, None, &seeds[0]).await.ok()?
        };
        if let Ok(Some(found)) = timeout(dialer.timeout, Box::pin(fetch)).await
            && found.cluster_id() == ring.cluster_id()
        {
            self.0.discovery.replace(found);
        }
    }

    pub(super) fn first_seed(&self) -> String {
        self.config().seeds.endpoints().into_iter().next().unwrap_or_default()
    }

    fn find_enforced_ring(&self) -> Option<Arc<Ring>> {
        if self.0.home.allows_failover.load(Relaxed) {
            return None;
        }
        self.ring().or_else(|| self.0.home.unrouted.lock().ring.clone())
    }

    /// Connects to a verified member in the region of `ring`.
    async fn connect_locally(&self, ring: &Ring) -> Option<Client> {
        let dialer = &self.config().dialer;
        let nodes = ring.local_nodes().take(SUBSTITUTE_SEEDS_MAX);
        let addresses = Vec::from_iter(nodes.map(|node| node.address.to_string()));
        let accept = |client: Client| async move {
            let verified = verify(&client, ring, dialer.timeout).await;
            verified.map_err(|_| DialError::from("is not a member of the cluster".to_owned()))
        };
        Box::pin(dialer.connect(&addresses, accept)).await.ok()
    }
}

fn apply_region(ring: &Ring, request: &mut dyn Any) {
    if let Some(batch) = request.downcast_mut::<v1::PutManyRequest>() {
        batch.puts.iter_mut().for_each(|put| apply_region(ring, put));
    } else if let Some(batch) = request.downcast_mut::<v1::WriteManyRequest>() {
        for write in batch.writes.iter_mut().filter_map(|item| item.write.as_mut()) {
            match write {
                batch_write::Write::Put(put) => apply_region(ring, put),
                batch_write::Write::Delete(delete) => apply_region(ring, delete),
            }
        }
    } else if let Some((keyspace, consistency, region)) = find_locality(request)
        && region.is_empty()
        && ring.may_be_strict_regional(keyspace)
    {
        if ring.is_region_assumed() {
            *consistency = Consistency::Each.into();
        } else {
            ring.region().clone_into(region);
        }
    }
}

fn is_rejection(status: &Status) -> bool {
    matches!(classify(status), (Fault::Rejecting(_) | Fault::Outdated | Fault::Permanent, false))
}
