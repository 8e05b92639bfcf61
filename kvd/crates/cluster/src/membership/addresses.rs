//! Tracks the IP addresses of cluster members.
//!
//! Without TLS, the source address is the only way to tell whether a new connection comes from a
//! peer or a client before its first request arrives. A peer that connects from an address that is
//! not known yet is treated as a client until it reconnects.

use crate::node::peer::Peer;
use crate::node::resolver::Host;
use crate::node::{Cluster, Node};
use futures_util::future::join_all;
use kvd_core::id::Uid;
use kvd_net::listener::MemberLookup;
use kvd_runtime::sync::Mutex;
use kvd_runtime::task::boxed;
use kvd_runtime::{backoff, clock};
use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// Interval between DNS lookups of a host name. Failed lookups are retried sooner, and new names
/// are resolved within [`CHECK_INTERVAL`].
const LOOKUP_INTERVAL: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum time for which lookups delay the node's startup or the next check.
const LOOKUP_WAIT: Duration = Duration::from_secs(2);

/// The name of the node metadata entry with the last known addresses of the permanent peers. Each line
/// has a `host:port` and its addresses, separated by spaces.
const ENTRY: &str = "resolved_addresses";

/// A cache of the member addresses that are IP literals rather than host names. The cache is valid
/// for one snapshot of the cluster state.
#[derive(Default)]
struct LiteralAddresses {
    /// The members that the addresses came from.
    peers: Arc<BTreeMap<Uid, Arc<Peer>>>,
    addresses: HashSet<IpAddr>,
}

/// The IP addresses of the members of this node's cluster.
pub struct MemberAddresses {
    node: Arc<Node>,
    known: Mutex<LiteralAddresses>,
    /// The addresses of the host names of the linked peers.
    resolved: Mutex<HashSet<IpAddr>>,
}

/// Loads the addresses that were known before a restart. This must precede the first connection.
pub fn restore_last_known(node: &Node) {
    for line in load_entry(node).lines() {
        let Some((name, addresses)) = line.split_once(' ') else { continue };
        node.resolver.restore(name, addresses.split(' ').flat_map(str::parse).collect());
    }
}

fn load_entry(node: &Node) -> String {
    // A storage failure stops the node anyway.
    let stored = node.store.node_metadata(ENTRY).ok().flatten();
    String::from_utf8(stored.unwrap_or_default()).unwrap_or_default()
}

/// Describes a failing DNS lookup of a peer that is reachable at its last known address. The name of a
/// peer that is down may legitimately not exist.
pub fn describe_dns_failure(node: &Node, cluster: &Cluster) -> Option<String> {
    list_named_peers(cluster).iter().filter(|peer| peer.is_connected()).find_map(|peer| {
        let error = node.resolver.get(&peer.address).error?;
        Some(format!(
            "cannot resolve {} ({error}) and is using its last known address",
            peer.address
        ))
    })
}

/// Returns the linked peers whose address is a host name. A sparse cluster has too many names to resolve
/// them all periodically.
fn list_named_peers(cluster: &Cluster) -> Vec<Arc<Peer>> {
    let mut peers = cluster.linked_peers();
    peers.retain(|peer| peer.address.parse::<SocketAddr>().is_err());
    peers
}

impl MemberAddresses {
    /// Creates an address tracker for the members of `node`'s cluster.
    pub fn new(node: Arc<Node>) -> Arc<Self> {
        Arc::new(Self { node, known: Mutex::default(), resolved: Mutex::default() })
    }

    /// Resolves host names periodically, and persists the results, until the node stops.
    #[boxed]
    pub async fn run(self: Arc<Self>) {
        let (node, mut stored) = (&self.node, load_entry(&self.node));
        let mut members = Arc::default();
        loop {
            clock::sleep_until_tick(CHECK_INTERVAL).await;
            self.resolve_due_hosts().await;
            let Ok(cluster) = node.cluster() else { continue };
            if !Arc::ptr_eq(&members, &cluster.peers) {
                members = Arc::clone(&cluster.peers);
                let names = HashSet::<&str>::from_iter(members.values().map(|it| &it.address[..]));
                node.resolver.retain(|name| names.contains(name));
            }
            let mut entry = String::new();
            for peer in list_named_peers(&cluster).iter().filter(|peer| peer.is_permanent()) {
                let mut addresses = node.resolver.get(&peer.address).addresses;
                addresses.sort_unstable(); // DNS servers rotate their records
                entry += &peer.address;
                entry.extend(addresses.iter().map(|address| format!(" {address}")));
                entry.push('\n');
            }
            if entry != stored {
                drop(node.store.put_node_metadata(ENTRY, entry.clone().into_bytes()));
                stored = entry;
            }
        }
    }

    /// Resolves the host names that are new, stale, or due for a retry.
    #[boxed]
    pub async fn resolve_due_hosts(&self) {
        let Ok(cluster) = self.node.cluster() else { return };
        let (resolver, peers) = (&self.node.resolver, list_named_peers(&cluster));
        let due = peers.iter().filter(|peer| is_due(&resolver.get(&peer.address)));
        let lookups = Vec::from_iter(due.map(|peer| resolver.resolve(&peer.address)));
        let _ = tokio::time::timeout(LOOKUP_WAIT, join_all(lookups)).await; // they continue
        let addresses = peers.iter().flat_map(|peer| resolver.get(&peer.address).addresses);
        *self.resolved.lock() = addresses.map(|address| address.ip().to_canonical()).collect();
    }
}

fn is_due(host: &Host) -> bool {
    let interval = if host.error.is_none() { LOOKUP_INTERVAL } else { backoff::ADDRESS };
    host.looked_up_at.is_none_or(|at| at.elapsed() >= interval)
}

impl MemberLookup for MemberAddresses {
    fn is_member(&self, address: IpAddr) -> bool {
        let Ok(cluster) = self.node.cluster() else { return false };
        let mut known = self.known.lock();
        if !Arc::ptr_eq(&known.peers, &cluster.peers) {
            *known = LiteralAddresses {
                peers: Arc::clone(&cluster.peers),
                addresses: collect_literal_addresses(&cluster),
            };
        }
        known.addresses.contains(&address) || self.resolved.lock().contains(&address)
    }
}

/// Returns the member addresses that are IP literals and need no lookup.
fn collect_literal_addresses(cluster: &Cluster) -> HashSet<IpAddr> {
    let parsed = cluster.peers.values().filter_map(|peer| peer.address.parse::<SocketAddr>().ok());
    parsed.map(|address| address.ip().to_canonical()).collect()
}
