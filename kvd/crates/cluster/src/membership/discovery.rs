//! Finds members that have restarted at each other's addresses.
//!
//! A node that has moved must connect to a peer before it can announce its address. If its peers have
//! moved too, it identifies the processes at the addresses that it knows. What it finds only affects
//! where this node connects, so each member still has to be accepted before it is recorded.

use super::own_address::{find_outdated_address, find_recorded_address};
use super::probe::probe_address;
use super::{forming, snapshot};
use crate::node::{Cluster, Node, Sighting};
use futures_util::future::join_all;
use kvd_core::id::Uid;
use kvd_core::membership::claim::Occupant;
use kvd_core::membership::liveness::State;
use kvd_core::placement::history::History;
use kvd_runtime::clock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The bounds of the interval between searches, which grows with the node's uptime.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The maximum number of other members' addresses that one search probes.
const PROBES_MAX: usize = 32;

/// Searches for unreachable neighbors until the node stops.
pub(super) async fn run(node: Arc<Node>) {
    let former_address = find_outdated_address(&node);
    loop {
        tokio::time::sleep((node.process.uptime() / 10).clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
        let Ok(cluster) = node.cluster() else { continue };
        if cluster.neighbor_peers().all(|it| it.is_usable()) {
            continue;
        }
        let is_isolated = !cluster.neighbor_peers().any(|it| it.is_connected());
        let missing = cluster.peers.values().filter(|it| is_isolated || it.has_failed());
        let mut addresses =
            Vec::from_iter(missing.filter_map(|it| find_recorded_address(&cluster, it.uid)));
        addresses.sort_by_cached_key(|_| clock::random_u64());
        addresses.truncate(PROBES_MAX);
        addresses.extend(former_address.clone());
        let found = join_all(addresses.into_iter().map(|it| identify(&node, &cluster, it))).await;

        let mut sightings = BTreeMap::clone(&cluster.sightings);
        sightings.retain(|uid, _| cluster.peers.get(uid).is_some_and(|it| it.is_connected()));
        sightings.extend(found.into_iter().flatten());
        if sightings != *cluster.sightings {
            let _changing = node.layouts.changing.lock().await;
            let Ok(cluster) = node.cluster() else { continue };
            node.layouts.sightings.store(Arc::new(sightings));
            node.offload(|| {
                snapshot::install(
                    &node,
                    cluster.id,
                    cluster.secret,
                    History::clone(&cluster.decided),
                )
            });
        }
    }
}

/// Returns the member that runs at `address`, unless that process could be a copy of it.
async fn identify(node: &Node, cluster: &Cluster, address: String) -> Option<(Uid, Sighting)> {
    let identity = forming::request_identity(node, &address).await.ok()?;
    let uid = Uid::from_slice(&identity.uid).filter(|uid| cluster.neighbors.contains(uid))?;
    let recorded = find_recorded_address(cluster, uid).filter(|it| *it != address)?;
    let has_moved = identity.cluster_id[..] == cluster.id.to_bytes()
        && !identity.is_copy
        && node.liveness.get(uid).state != State::Up
        && probe_address(node, &recorded, uid, identity.process_id).await == Occupant::Absent;
    has_moved.then_some((uid, Sighting { recorded, found: address }))
}
