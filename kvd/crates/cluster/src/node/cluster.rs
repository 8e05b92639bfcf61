//! A node's view of the cluster: an immutable snapshot that all readers share and that is replaced
//! atomically.

use super::delta_bases::{DeltaBases, ProgressBases};
use super::peer::Peer;
use super::peer::links::LinkPool;
use arc_swap::{ArcSwap, ArcSwapOption};
use kvd_core::id::{ClusterId, LayoutId, Uid};
use kvd_core::key::Key;
use kvd_core::membership::overlay::SMALL_CLUSTER_PEERS_MAX;
use kvd_core::paxos::layouts::VoterState;
use kvd_core::placement::history::{ConfigCoverage, History};
use kvd_core::placement::layout::{Keyspace, Layout, RegionId};
use kvd_core::placement::region::Consistency;
use kvd_core::version::context::ContextSealer;
use kvd_net::errors::{self, Failure};
use kvd_runtime::metrics::AtomicCounter;
use kvd_runtime::sync::Mutex;
use proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// The default timeout of a request that waits for another region, in milliseconds.
const CROSS_REGION_TIMEOUT_MS: u32 = 5_000;

/// An immutable snapshot of the cluster as one node sees it.
#[derive(Clone)]
pub struct Cluster {
    /// The cluster ID.
    pub id: ClusterId,
    /// Signs and verifies causal contexts using the cluster ID and the cluster secret.
    pub sealer: ContextSealer,
    /// The cluster secret, which is sent to nodes that join.
    pub secret: [u8; 16],
    /// The newest layout, with the provisional changes in effect.
    pub layout: Arc<Layout>,
    /// All active layouts, and each node's progress in the transitions between them.
    pub history: Arc<History>,
    /// The history without the effects of provisional changes. Only this one is stored and exchanged.
    pub decided: Arc<History>,
    /// A digest of `decided`, used to detect when two nodes' histories differ.
    pub digest: u64,
    /// All other nodes in any active layout, including those that are joining or leaving.
    pub peers: Arc<BTreeMap<Uid, Arc<Peer>>>,
    /// The sightings that the addresses of `peers` reflect.
    pub(crate) sightings: Arc<BTreeMap<Uid, Sighting>>,
    /// The peers that keep a permanent link to this node, as this node does to them. In a sparse
    /// cluster these are `Topology::neighbors` and `Topology::remote_neighbors`, and in a full
    /// mesh all peers.
    pub neighbors: Arc<BTreeSet<Uid>>,
    /// The neighbors that serve only to detect rollbacks. Readiness does not depend on them.
    pub rollback_monitors: Arc<BTreeSet<Uid>>,
    /// Whether the cluster is too large for a full mesh, so that most links are opened on demand.
    pub is_sparse: bool,
    /// The node's links.
    pub links: Arc<LinkPool>,
    /// This node's region.
    pub region: RegionId,
    /// The regions of all nodes in any active layout.
    pub regions: BTreeSet<RegionId>,
}

/// The layouts that a write's coordinator used to choose the replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KnownLayouts {
    /// The ID of the newest layout.
    pub newest: LayoutId,
    /// For each replica set that the write targets, the ID of the layout that introduced that set.
    /// Empty unless a layout transition is in progress.
    pub sets: Arc<[LayoutId]>,
}

impl Cluster {
    /// Returns whether the cluster is small enough for every node to send every update and full
    /// statistics to all of its peers.
    pub fn is_small(&self) -> bool {
        self.peers.len() <= SMALL_CLUSTER_PEERS_MAX
    }

    /// Returns this snapshot without the effects of provisional changes.
    pub fn without_provisional(&self) -> Self {
        Self {
            layout: Arc::clone(self.decided.head()),
            history: Arc::clone(&self.decided),
            ..self.clone()
        }
    }

    /// Fails if the sender of a message has decided a layout that this node's chain does not contain.
    pub(crate) fn check_same_branch(&self, stamp: &v1::Stamp) -> Result<(), Failure> {
        let contradicts = |id| self.history.contradicts(id, stamp.layout_depth);
        let id = stamp.layout_id[..].try_into().map(LayoutId::from_bytes);
        match stamp.is_ordered && self.history.is_ordered() && id.is_ok_and(contradicts) {
            true => Err(errors::layouts_diverged(stamp.layout_depth)),
            false => Ok(()),
        }
    }

    /// Returns the peers in [`Self::neighbors`].
    pub fn neighbor_peers(&self) -> impl Iterator<Item = &Arc<Peer>> + Clone {
        self.neighbors.iter().filter_map(|uid| self.peers.get(uid))
    }

    /// Returns the peers to which this node has a link or is trying to open one.
    pub fn linked_peers(&self) -> Vec<Arc<Peer>> {
        match self.is_sparse {
            true => self.links.peers(),
            false => self.peers.values().cloned().collect(),
        }
    }

    /// Returns the peers in `Topology::majority_sample`.
    pub fn sampled_peers(&self) -> impl Iterator<Item = &Arc<Peer>> {
        self.history
            .topology()
            .majority_sample()
            .into_iter()
            .filter_map(|member| self.peers.get(&member.uid))
    }

    /// Returns whether this node can reach a majority of the voters.
    pub fn is_majority_reachable(&self) -> bool {
        let voters = self.history.topology().majority_sample();
        2 * voters.iter().filter(|it| self.is_usable(it.uid)).count() > voters.len()
    }

    /// Returns whether this node is still opening its first link to a new member.
    pub fn is_connecting_to_new_member(&self) -> bool {
        self.linked_peers().iter().any(|peer| peer.is_new())
    }

    /// Looks up a keyspace by the name in a client request. An empty name means `default`.
    pub fn keyspace(&self, name: &str) -> Result<&Keyspace, Failure> {
        let name = if name.is_empty() { "default" } else { name };
        self.layout.keyspace(name).ok_or_else(|| errors::keyspace_not_found(name, &self.layout))
    }

    /// Validates the `consistency` and `region` options of a client request to `keyspace`.
    pub fn resolve_consistency(
        &self,
        keyspace: &Keyspace,
        Locality { consistency, region }: Locality<'_>,
    ) -> Result<Consistency, Failure> {
        let home = match region {
            "" => self.region.clone(),
            name => self.layout.region_id(name),
        };
        if !self.regions.contains(&home) {
            return Err(errors::region_not_found(region, &self.layout));
        }
        match v1::Consistency::try_from(consistency) {
            Ok(v1::Consistency::Unspecified) => Ok(Consistency::Local(home)),
            Ok(_) if keyspace.is_global => Err(errors::consistency_unsupported(keyspace)),
            Ok(v1::Consistency::Local) => Ok(Consistency::Local(home)),
            Ok(v1::Consistency::Each) => Ok(Consistency::Each),
            Err(_) => Err(errors::invalid_argument(
                "unknown consistency level",
                "this version of kvd supports local and each",
            )),
        }
    }

    /// Returns `timeout_ms`, unless it is 0 and a request with this locality waits for another
    /// region. Such a request gets a longer default timeout.
    pub fn resolve_timeout_ms(
        &self,
        keyspace: &str,
        locality: Locality<'_>,
        timeout_ms: u32,
    ) -> u32 {
        let is_local = |keyspace: &Keyspace| {
            let is_here = self
                .resolve_consistency(keyspace, locality)
                .is_ok_and(|it| it == Consistency::Local(self.region.clone()));
            is_here && !keyspace.is_global && keyspace.is_in_region(&self.region)
        };
        match timeout_ms == 0
            && self.regions.len() > 1
            && !self.keyspace(keyspace).is_ok_and(is_local)
        {
            true => CROSS_REGION_TIMEOUT_MS,
            false => timeout_ms,
        }
    }

    /// Returns the longest network round-trip time to any of the given members.
    pub fn longest_round_trip<'a>(&self, uids: impl IntoIterator<Item = &'a Uid>) -> Duration {
        let peers = uids.into_iter().filter_map(|uid| self.peers.get(uid));
        peers.map(|peer| peer.round_trip()).max().unwrap_or_default()
    }

    /// Returns the name of a current or removed member, or the UID of an unknown node.
    pub fn name_of(&self, uid: Uid) -> String {
        let named = |layout: &Arc<Layout>| {
            let removed = || layout.removed().get(&uid).map(|removed| removed.name.clone());
            layout.member(uid).map(|member| member.name.clone()).or_else(removed)
        };
        let name = self.history.layouts().iter().rev().find_map(named);
        name.unwrap_or_else(|| uid.to_string())
    }

    /// Returns the names of the given members, in the same order.
    pub fn names_of<'a>(&self, uids: impl IntoIterator<Item = &'a Uid>) -> Vec<String> {
        uids.into_iter().map(|uid| self.name_of(*uid)).collect()
    }

    /// Returns whether requests can be sent to a member. This is always true for the local node.
    pub fn is_usable(&self, uid: Uid) -> bool {
        self.peers.get(&uid).is_none_or(|peer| peer.is_usable())
    }

    /// Checks whether a write was sent to all replicas that this node's layout history requires for
    /// `key`. `known` identifies the layouts that the write's coordinator used.
    pub fn check_write_coverage(&self, key: &Key, known: &KnownLayouts) -> ConfigCoverage {
        self.history.fencing().check_write(known.newest, &known.sets, key.keyspace(), key.token())
    }
}

/// This node's state in the consensus on layouts.
#[derive(Default)]
pub(crate) struct Voter {
    /// The layout whose successor `state` refers to.
    pub(crate) parent: Option<LayoutId>,
    pub(crate) state: VoterState,
    /// The time of the last data loss that `state` reflects.
    pub(crate) recorded_loss: Option<Instant>,
}

/// A member whose chain of layouts has diverged from this node's.
#[derive(Clone, Default)]
pub struct SplitPeer {
    /// The member's newest layout, once the member has sent its history.
    pub(crate) head: Option<LayoutId>,
    /// Whether the member's side has made the later forced recovery, and should therefore be kept.
    pub is_preferred: bool,
    /// The reason why this node cannot join the member's side, or an empty string if it is unknown.
    pub obstacle: String,
}

/// A member that was found at an address that it has not announced yet.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Sighting {
    /// The member's recorded address. The sighting is obsolete once that changes.
    pub(crate) recorded: String,
    pub(crate) found: String,
}

/// The `consistency` and `region` options of a client request, before validation.
#[derive(Clone, Copy, Default)]
pub struct Locality<'a> {
    /// The wire value of a [`v1::Consistency`].
    pub consistency: i32,
    /// The name of a region, or an empty string for this node's region.
    pub region: &'a str,
}

impl<'a> Locality<'a> {
    pub fn new(consistency: i32, region: &'a str) -> Self {
        Self { consistency, region }
    }
}

/// Holds the current [`Cluster`] snapshot and notifies subscribers when it is replaced.
pub struct Layouts {
    cluster: ArcSwapOption<Cluster>,
    changes: watch::Sender<()>,
    /// A lock that serializes changes to the cluster and its layouts.
    pub changing: tokio::sync::Mutex<()>,
    /// Whether the history contains progress of other nodes that has not been persisted.
    pub(crate) has_unsaved_progress: AtomicBool,
    /// Notified when the local history changes or a peer reports a different one.
    pub exchange_needed: Notify,
    /// The encoded histories against which the next exchanges are compressed.
    pub delta_bases: DeltaBases,
    /// The histories to which the next exchanges in a sparse cluster refer.
    pub progress_bases: ProgressBases,
    /// The layouts that were last received, which may not be installed yet. The lock is held during
    /// decoding, so that a layout that arrives from many peers at once is decoded only once.
    pub(crate) decoded: tokio::sync::Mutex<Vec<Weak<Layout>>>,
    /// A lock that serializes updates to the stored list of unknown layouts.
    pub(crate) updating_unknown: tokio::sync::Mutex<()>,
    /// The additions to that list that are waiting for the lock. They share one disk write.
    pub(crate) waiting_unknown: Mutex<BTreeSet<(LayoutId, Uid)>>,
    /// The number of layout history exchanges that this node has initiated.
    pub exchanges: AtomicCounter,
    /// The total size of the calls and responses in those exchanges, in bytes.
    pub exchange_bytes: AtomicCounter,
    pub(crate) voter: tokio::sync::Mutex<Voter>,
    /// A lock that keeps this node's proposals from competing with each other.
    pub proposing: tokio::sync::Mutex<()>,
    pub(crate) sightings: ArcSwap<BTreeMap<Uid, Sighting>>,
    /// The reason why this node's last attempt at an automatic change for each member failed.
    pub automatic_refusals: ArcSwap<BTreeMap<Uid, String>>,
    /// The provisional changes whose requester is waiting at this node, with the time of its last poll.
    pub awaited_changes: Mutex<BTreeMap<LayoutId, Instant>>,
    /// The members that are on another branch of the chain.
    pub split_peers: Mutex<BTreeMap<Uid, SplitPeer>>,
    /// The last layout that this node created.
    authored: Mutex<Option<LayoutId>>,
    /// The peers that have reported that this node was removed from the cluster.
    removed_by: Mutex<BTreeSet<Uid>>,
    /// Whether the node may store keys for which it is not a replica.
    pub(crate) has_stray_records: Arc<AtomicBool>,
}

impl Default for Layouts {
    fn default() -> Self {
        Self {
            cluster: ArcSwapOption::empty(),
            changes: watch::Sender::new(()),
            changing: tokio::sync::Mutex::new(()),
            has_unsaved_progress: AtomicBool::new(false),
            has_stray_records: Arc::default(),
            exchange_needed: Notify::new(),
            delta_bases: DeltaBases::default(),
            progress_bases: ProgressBases::default(),
            decoded: tokio::sync::Mutex::default(),
            updating_unknown: tokio::sync::Mutex::default(),
            waiting_unknown: Mutex::default(),
            exchanges: AtomicCounter::default(),
            exchange_bytes: AtomicCounter::default(),
            voter: tokio::sync::Mutex::default(),
            proposing: tokio::sync::Mutex::default(),
            sightings: ArcSwap::default(),
            automatic_refusals: ArcSwap::default(),
            awaited_changes: Mutex::default(),
            split_peers: Mutex::default(),
            authored: Mutex::default(),
            removed_by: Mutex::default(),
        }
    }
}

impl Layouts {
    /// Returns the current snapshot of the cluster state, or `None` if the node does not belong to
    /// a cluster yet.
    pub fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster.load_full()
    }

    /// Replaces the current snapshot and notifies subscribers.
    pub fn install(&self, cluster: Arc<Cluster>) {
        self.cluster.store(Some(cluster));
        self.changes.send_replace(());
    }

    /// Returns a receiver that is notified when the snapshot is replaced or a peer reports that
    /// this node was removed.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Records that this node created `layout`.
    pub fn set_authored(&self, layout: &Layout) {
        *self.authored.lock() = Some(layout.id());
    }

    /// Returns whether `layout` is the last layout that this node created.
    pub fn is_author_of(&self, layout: &Layout) -> bool {
        *self.authored.lock() == Some(layout.id())
    }

    /// Records whether `peer` currently reports this node as removed.
    pub fn set_removed_by(&self, peer: Uid, removed: bool) {
        let mut removed_by = self.removed_by.lock();
        match removed {
            true => {
                removed_by.insert(peer);
                self.changes.send_replace(());
            }
            false => _ = removed_by.remove(&peer),
        }
    }

    /// Returns the peers that have reported that this node was removed from the cluster.
    pub fn removed_by(&self) -> BTreeSet<Uid> {
        self.removed_by.lock().clone()
    }

    /// Requests a cleanup, because this node may store keys for which it is not a replica.
    pub fn flag_stray_records(&self) {
        self.has_stray_records.store(true, Ordering::Relaxed);
    }

    /// Returns whether stray records were flagged since the last call.
    pub fn take_stray_flag(&self) -> bool {
        self.has_stray_records.swap(false, Ordering::Relaxed)
    }
}
