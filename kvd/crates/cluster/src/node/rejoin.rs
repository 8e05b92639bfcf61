//! Tracks whether this node has rejoined its cluster since it started. The decision logic is in
//! [`kvd_core::membership::rejoin`].

use super::peer::Peer;
use super::{Cluster, Node};
use crate::node::events::EventCode;
use arc_swap::ArcSwapOption;
use kvd_core::id::Uid;
use kvd_core::membership::rejoin::{LocalState, PeerContact, Progress, evaluate};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::sync::{Mutex, MutexGuard};
use proto::prose::format_names;
use proto::v1::Level;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Interval between evaluations while the node has not rejoined.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The time after which a node that has not rejoined logs the reason.
const WARN_AFTER: Duration = Duration::from_secs(30);

/// A node's progress in rejoining its cluster.
#[derive(Default)]
pub struct Rejoin {
    /// The reason why the node has not rejoined, or `None` once it has.
    obstacle: ArcSwapOption<Failure>,
    /// The members that have connected to this node since it started.
    inbound: Mutex<BTreeSet<Uid>>,
}

impl Rejoin {
    /// Returns an error with the reason if the node has not rejoined yet.
    pub fn check(&self) -> Result<(), Failure> {
        self.obstacle.load().as_deref().cloned().map_or(Ok(()), Err)
    }

    /// Records that the member `from` opened a request link to this node.
    pub fn record_inbound_link(&self, from: Uid) {
        if self.obstacle.load().is_some() {
            self.lock_inbound().insert(from);
        }
    }

    fn lock_inbound(&self) -> MutexGuard<'_, BTreeSet<Uid>> {
        self.inbound.lock()
    }
}

/// Marks the node as not rejoined until it has rejoined or `timeout` has expired. Must be called
/// before the node accepts connections.
pub fn start(node: &Arc<Node>, timeout: Option<Duration>) {
    // A new node has nothing to rejoin. A node whose database was wiped has no layout either, but it
    // is still a member.
    let is_needed = match node.cluster() {
        Ok(cluster) => !cluster.peers.is_empty(),
        Err(_) => !node.read_eligibility.is_eligible(),
    };
    if is_needed {
        let obstacle = errors::node_not_rejoined("it is still connecting to its peers");
        node.rejoin.obstacle.store(Some(Arc::new(obstacle)));
        node.spawn(wait_until_rejoined(Arc::clone(node), timeout));
    }
}

async fn wait_until_rejoined(node: Arc<Node>, timeout: Option<Duration>) {
    let (started, mut has_warned) = (clock::now(), false);
    let (level, message) = loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Ok(cluster) = node.cluster() else { continue };
        let local = LocalState {
            waited_ms: started.elapsed().as_millis() as u64,
            timeout_ms: timeout.map(|timeout| timeout.as_millis() as u64),
            has_lost_data: !node.read_eligibility.is_eligible(),
        };
        let contacts: Vec<_> =
            list_required_peers(&cluster).map(|peer| observe(&node, peer)).collect();
        let obstacle = match evaluate(local, &contacts) {
            Progress::Rejoined if node.check_not_removed().is_err() => {
                errors::node_not_rejoined("a peer reports that it was removed from the cluster")
            }
            Progress::Connecting => errors::node_not_rejoined(&describe_links(&cluster, &contacts)),
            Progress::Recovering => errors::node_recovering(),
            Progress::Rejoined => break (Level::Ok, "rejoined the cluster"),
            Progress::TimedOut => {
                let message = "reporting ready without having rejoined: --rejoin-timeout expired";
                break (Level::Degraded, message);
            }
        };
        if started.elapsed() >= WARN_AFTER && !std::mem::replace(&mut has_warned, true) {
            node.events.add(
                EventCode::Rejoin,
                Level::Degraded,
                format!("{}: {}", obstacle.what, obstacle.why),
            );
        }
        node.rejoin.obstacle.store(Some(Arc::new(obstacle)));
    };
    node.rejoin.obstacle.store(None);
    node.admission.changed.notify_one();
    match level {
        Level::Ok if !has_warned => tracing::info!("{message}"),
        _ => node.events.add(EventCode::Rejoin, level, message.to_owned()),
    }
}

fn list_required_peers(cluster: &Cluster) -> impl Iterator<Item = &Arc<Peer>> {
    cluster.neighbor_peers().filter(|peer| !cluster.rollback_monitors.contains(&peer.uid))
}

fn observe(node: &Node, peer: &Peer) -> PeerContact {
    PeerContact {
        state: node.liveness.get(peer.uid).state,
        outbound: peer.is_connected(),
        inbound: node.rejoin.lock_inbound().contains(&peer.uid),
        has_lost_data: peer.has_lost_data(),
    }
}

/// Describes the missing connections. `contacts` has the same order as the required peers.
fn describe_links(cluster: &Cluster, contacts: &[PeerContact]) -> String {
    let names = |is_selected: fn(&PeerContact) -> bool| {
        let selected = list_required_peers(cluster).zip(contacts).filter(|(_, it)| is_selected(it));
        let mut names: Vec<String> = selected.map(|(peer, _)| cluster.name_of(peer.uid)).collect();
        proto::natural::sort(&mut names);
        names
    };
    let unreachable =
        format_names(&names(|it| !it.outbound), " is unreachable", " are unreachable");
    let one_way = format_names(
        &names(|it| it.outbound && !it.inbound),
        " responds but has not connected to this node",
        " respond but have not connected to this node",
    );
    unreachable.into_iter().chain(one_way).collect::<Vec<_>>().join("; ")
}
