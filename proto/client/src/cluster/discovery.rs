//! Fetches the cluster's layout, and verifies that a node belongs to the same cluster.

use super::seed::Rejection;
use crate::ring::Ring;
use parking_lot::Mutex;
use proto::client::Client;
use proto::format::hex;
use proto::v1::{GetLayoutRequest, LayoutView, LocateRequest};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// The interval between checks for a new layout while the client is sending requests.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(15);

/// The minimum interval between the checks that failures trigger.
pub(super) const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The most recent ring, and the time of the last check.
#[derive(Default)]
pub(super) struct Discovery(Mutex<State>);

#[derive(Default)]
struct State {
    ring: Option<Arc<Ring>>,
    /// `None` until discovery is enabled.
    checked_at: Option<Instant>,
    is_refreshing: bool,
}

impl Discovery {
    pub(super) fn ring(&self) -> Option<Arc<Ring>> {
        self.0.lock().ring.clone()
    }

    /// Returns whether the caller should refresh the ring, because the last check is older than
    /// `interval`. The caller must then call [`Self::finish_refresh`].
    pub(super) fn begin_refresh(&self, interval: Duration) -> bool {
        let mut state = self.0.lock();
        let is_due =
            !state.is_refreshing && state.checked_at.is_some_and(|at| at.elapsed() >= interval);
        state.is_refreshing |= is_due;
        is_due
    }

    /// Replaces the ring without recording a check.
    pub(super) fn replace(&self, ring: Ring) {
        self.0.lock().ring = Some(Arc::new(ring));
    }

    /// Records a check, and the new ring if it found one.
    pub(super) fn finish_refresh(&self, ring: Option<Ring>) {
        let mut state = self.0.lock();
        (state.checked_at, state.is_refreshing) = (Some(Instant::now()), false);
        if let Some(ring) = ring {
            state.ring = Some(Arc::new(ring));
        }
    }
}

/// Fetches the ring from a node. Returns `None` if the node has no newer layout than `known`.
///
/// The client's region is `region` if it is set. Otherwise, it is the region of `first_seed`, for as
/// long as that region exists. While that region is unknown, the responding node's is assumed.
pub(super) async fn fetch_ring(
    client: &Client,
    known: Option<&Ring>,
    region: Option<&str>,
    first_seed: &str,
) -> Result<Option<Ring>, Status> {
    let view = match known {
        Some(ring) if has_layout(client, ring).await => return Ok(None),
        _ => client.call(GetLayoutRequest {}, None).await?,
    };
    if let Some(ring) = known {
        if ring.cluster_id() != view.cluster_id {
            return Err(Status::unavailable("the node belongs to another cluster"));
        }
        if !ring.is_superseded_by(&view) {
            return Ok(None);
        }
    }
    let exists = |region: &&str| view.members.iter().any(|it| it.region == *region);
    let confirmed = known.filter(|ring| !ring.is_region_assumed()).map(Ring::region);
    let seed = view.members.iter().find(|member| member.address == first_seed);
    // A seed that responds reports its own region, because a tunnel can have a member's address.
    let is_first_seed = client.endpoint() == first_seed;
    let advertised = seed.filter(|_| !is_first_seed).map(|member| member.region.as_str());
    if let Some(region) = region.into_iter().chain(confirmed).chain(advertised).find(exists) {
        let region = region.to_owned();
        return Ok(Ring::new(view, &region));
    }
    let region = match known.map(Ring::region).filter(|region| !is_first_seed && exists(region)) {
        Some(region) => region.to_owned(),
        None => fetch_region(client, &view).await?,
    };
    let is_only_region = view.members.iter().all(|member| member.region == region);
    let ring = Ring::new(view, &region);
    // If the confirmed region was removed, the client has no guarantee left to keep.
    if is_first_seed || is_only_region || confirmed.is_some() {
        Ok(ring)
    } else {
        Ok(ring.map(Ring::with_assumed_region))
    }
}

/// Checks that a node belongs to the cluster of `ring`.
pub(super) async fn verify(client: &Client, ring: &Ring, limit: Duration) -> Result<(), Rejection> {
    let check = async {
        if has_layout(client, ring).await {
            return Ok(());
        }
        let view = client.call(GetLayoutRequest {}, None).await.map_err(Rejection::NoClusterId)?;
        if view.cluster_id == ring.cluster_id() {
            return Ok(());
        }
        let (expected, found) = (hex(ring.cluster_id()), hex(&view.cluster_id));
        Err(Rejection::WrongCluster { expected, found })
    };
    let timed_out = |_| Err(Rejection::NoClusterId(Status::deadline_exceeded("no response")));
    tokio::time::timeout(limit, check).await.unwrap_or_else(timed_out)
}

/// Returns whether a node uses the layout of `ring`. The layout ID is a hash that covers the random
/// IDs of the members, so it also identifies the cluster. `Locate` returns it in a small reply,
/// whereas the size of the layout grows with the cluster.
async fn has_layout(client: &Client, ring: &Ring) -> bool {
    let reply = client.call(LocateRequest { keyspace: String::new(), key: "k".into() }, None).await;
    reply.is_ok_and(|reply| reply.layout.is_some_and(|it| it.id == ring.layout().id))
}

/// Returns the region of the connected node, whose endpoint need not be its advertised address.
async fn fetch_region(client: &Client, view: &LayoutView) -> Result<String, Status> {
    let first = view.members.first().map_or("", |member| &member.region);
    let Some(keyspace) = view.keyspaces.first() else { return Ok(first.to_owned()) };
    if view.members.iter().all(|member| member.region == first) {
        return Ok(first.to_owned());
    }
    let key = format!("k{}", keyspace.group_by).into();
    let reply = client.call(LocateRequest { keyspace: keyspace.name.clone(), key }, None).await?;
    let member = view.members.iter().find(|member| member.name == reply.viewpoint);
    member
        .map(|it| it.region.clone())
        .ok_or_else(|| Status::unavailable("the node is not a member"))
}
