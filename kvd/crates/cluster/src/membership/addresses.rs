//! Tracks the IP addresses of cluster members.
//!
//! Without TLS, the source address is the only way to tell whether a new connection comes from a
//! peer or a client before its first request arrives. A peer that connects from an address that is
//! not known yet is treated as a client until it reconnects.

use crate::node::peer::Peer;
use crate::node::{Cluster, Node};
use futures_util::stream::{self, StreamExt};
use kvd_core::id::Uid;
use kvd_net::listener::MemberLookup;
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use kvd_runtime::task::boxed;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between DNS lookups of a host name. Failed lookups are retried sooner, and new names
/// are resolved within [`CHECK_INTERVAL`].
const LOOKUP_INTERVAL: Duration = Duration::from_secs(60);
const LOOKUP_RETRY_DELAY: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of concurrent DNS lookups.
const CONCURRENT_LOOKUPS_MAX: usize = 32;

/// Time limit for one DNS lookup. After a failed lookup, the name keeps its previous addresses.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// A cache of the member addresses that are IP literals rather than host names. The cache is valid
/// for one snapshot of the cluster state.
#[derive(Default)]
struct LiteralAddresses {
    /// The members that the addresses came from.
    peers: Arc<BTreeMap<Uid, Arc<Peer>>>,
    addresses: HashSet<IpAddr>,
}

/// The resolved addresses of a member's host name.
#[derive(Default)]
struct ResolvedHost {
    /// The time of the last lookup, and whether it succeeded.
    looked_up: Option<(Instant, bool)>,
    addresses: Vec<IpAddr>,
}

/// The IP addresses of the members of this node's cluster.
pub struct MemberAddresses {
    node: Arc<Node>,
    known: Mutex<LiteralAddresses>,
    /// DNS results for the members' host names, keyed by host name. An entry is removed when this
    /// node no longer has a link to its member.
    names: Mutex<HashMap<String, ResolvedHost>>,
}

impl MemberAddresses {
    /// Creates an address tracker for the members of `node`'s cluster.
    pub fn new(node: Arc<Node>) -> Arc<Self> {
        Arc::new(Self { node, known: Mutex::default(), names: Mutex::default() })
    }

    /// Resolves members' host names before the node accepts connections. Lookups that time out are
    /// retried later by [`Self::run`], so that a slow DNS server cannot delay startup.
    #[boxed]
    pub async fn resolve_at_startup(&self) {
        let _ = tokio::time::timeout(LOOKUP_TIMEOUT, self.resolve_due_hosts()).await;
    }

    /// Resolves host names periodically until the node stops.
    #[boxed]
    pub async fn run(self: Arc<Self>) {
        loop {
            clock::sleep_until_tick(CHECK_INTERVAL).await;
            self.resolve_due_hosts().await;
        }
    }

    /// Resolves the host names that are new, stale, or due for a retry.
    async fn resolve_due_hosts(&self) {
        let Ok(cluster) = self.node.cluster() else { return };
        // A sparse cluster has too many names to resolve them all periodically.
        let linked = cluster.linked_peers();
        let addresses = linked.iter().map(|peer| &peer.address);
        let named: HashSet<&String> =
            addresses.filter(|address| address.parse::<SocketAddr>().is_err()).collect();
        let due: Vec<&String> = {
            let mut names = self.names.lock();
            names.retain(|name, _| named.contains(name));
            let is_due = |name: &&String| names.get(*name).is_none_or(ResolvedHost::is_due);
            named.into_iter().filter(is_due).collect()
        };
        let lookups = due.into_iter().map(|name| self.resolve(name));
        stream::iter(lookups).for_each_concurrent(CONCURRENT_LOOKUPS_MAX, |lookup| lookup).await;
    }

    async fn resolve(&self, name: &str) {
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host(name)).await;
        let found = found.ok().and_then(Result::ok);
        let mut names = self.names.lock();
        let known = names.entry(name.to_owned()).or_default();
        known.looked_up = Some((clock::now(), found.is_some()));
        if let Some(found) = found {
            known.addresses = found.map(|address| address.ip().to_canonical()).collect();
        }
    }
}

impl ResolvedHost {
    fn is_due(&self) -> bool {
        self.looked_up.is_none_or(|(at, found)| {
            at.elapsed() >= if found { LOOKUP_INTERVAL } else { LOOKUP_RETRY_DELAY }
        })
    }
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
        known.addresses.contains(&address)
            || self.names.lock().values().any(|name| name.addresses.contains(&address))
    }
}

/// Returns the member addresses that are IP literals and need no lookup.
fn collect_literal_addresses(cluster: &Cluster) -> HashSet<IpAddr> {
    let parsed = cluster.peers.values().filter_map(|peer| peer.address.parse::<SocketAddr>().ok());
    parsed.map(|address| address.ip().to_canonical()).collect()
}
