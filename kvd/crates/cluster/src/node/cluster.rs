//! The cluster as a node knows it: one immutable snapshot for every reader, replaced whole.

use super::peer::Peer;
use arc_swap::ArcSwapOption;
use kvd_core::id::{ClusterId, LayoutId, Uid};
use kvd_core::key::Key;
use kvd_core::placement::history::{Coverage, History};
use kvd_core::placement::layout::{Keyspace, Layout};
use kvd_core::version::context::Sealer;
use kvd_net::errors::{self, Failure};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::{Notify, watch};

/// A node's cluster at one moment.
pub struct Cluster {
    /// Its id.
    pub id: ClusterId,
    /// Its secret, and the id: what contexts are sealed with.
    pub sealer: Sealer,
    /// The secret itself, for nodes that are given the cluster.
    pub secret: [u8; 16],
    /// The facts of the cluster: the newest layout.
    pub layout: Arc<Layout>,
    /// All layouts that count, and how far the nodes have come with them.
    pub history: Arc<History>,
    /// Tells apart what nodes know of them.
    pub digest: u64,
    /// Every other node that has a part: those that join and leave too.
    pub peers: BTreeMap<Uid, Arc<Peer>>,
}

/// What a write knows of the layouts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Known {
    /// The newest.
    pub newest: LayoutId,
    /// The layouts that began the sets of replicas it goes to; none while nothing moves.
    pub sets: Arc<[LayoutId]>,
}

impl Cluster {
    /// The keyspace of a name that a client gave; none means `default`.
    pub fn keyspace(&self, name: &str) -> Result<&Keyspace, Failure> {
        let name = if name.is_empty() { "default" } else { name };
        self.layout.keyspace(name).ok_or_else(|| errors::keyspace_unknown(name, &self.layout))
    }

    /// The name of a member; the uid of anyone else.
    pub fn name_of(&self, uid: Uid) -> String {
        let named = |layout: &Arc<Layout>| {
            let removed = || layout.removed().get(&uid).map(|removed| removed.name.clone());
            layout.member(uid).map(|member| member.name.clone()).or_else(removed)
        };
        let name = self.history.layouts().iter().rev().find_map(named);
        name.unwrap_or_else(|| uid.to_string())
    }

    /// The names of members, in the order given.
    pub fn names_of<'a>(&self, uids: impl IntoIterator<Item = &'a Uid>) -> Vec<String> {
        uids.into_iter().map(|uid| self.name_of(*uid)).collect()
    }

    /// Whether a member can be sent requests: this node always.
    pub fn is_usable(&self, uid: Uid) -> bool {
        self.peers.get(&uid).is_none_or(|peer| peer.is_usable())
    }

    /// Whether a coordinator that knows `known` knows every replica of a key that is known here.
    pub fn covers(&self, key: &Key, known: &Known) -> Coverage {
        self.history.covers((known.newest, &known.sets), key.keyspace(), key.token())
    }
}

/// The snapshot in force, and who has to hear when it changes.
pub struct Layouts {
    cluster: ArcSwapOption<Cluster>,
    changes: watch::Sender<()>,
    /// Held while the cluster or its layout is replaced, so that two changes do not cross.
    pub changing: tokio::sync::Mutex<()>,
    /// Notified when there is something that the others do not know.
    pub untold: Notify,
    /// Peers that say this node was removed.
    removed_by: Mutex<BTreeSet<Uid>>,
}

impl Default for Layouts {
    fn default() -> Self {
        Self {
            cluster: ArcSwapOption::empty(),
            changes: watch::Sender::new(()),
            changing: tokio::sync::Mutex::new(()),
            untold: Notify::new(),
            removed_by: Mutex::default(),
        }
    }
}

impl Layouts {
    /// The cluster; none: the node is blank.
    pub fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster.load_full()
    }

    /// Puts another snapshot in force.
    pub fn install(&self, cluster: Arc<Cluster>) {
        self.cluster.store(Some(cluster));
        self.changes.send_replace(());
    }

    /// Changes whenever another snapshot is in force, or a peer has said that this node was removed.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// A peer says that this node was removed, or takes it for a member, whatever it said before.
    pub fn was_removed_by(&self, peer: Uid, removed: bool) {
        let mut removed_by = self.removed_by.lock().unwrap_or_else(PoisonError::into_inner);
        match removed {
            true => {
                removed_by.insert(peer);
                self.changes.send_replace(());
            }
            false => _ = removed_by.remove(&peer),
        }
    }

    /// Who says so.
    pub fn removed_by(&self) -> BTreeSet<Uid> {
        self.removed_by.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
