//! Builds and installs the in-memory snapshot of the cluster.

use super::{documents, witness};
use crate::node::peer::Peer;
use crate::node::{Cluster, Node};
use kvd_core::id::{ClusterId, Uid};
use kvd_core::key::Key;
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{Member, RegionId};
use kvd_core::version::context::ContextSealer;
use kvd_storage::KeyFilter;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long the node that added a member keeps trying to invite it. Its neighbors never give up.
const INVITE_WITHIN: Duration = Duration::from_secs(20);

/// Replaces the node's snapshot of the cluster. Existing peer connections are kept for members whose
/// address has not changed.
pub(super) fn install(node: &Node, id: ClusterId, secret: [u8; 16], history: History) {
    let (before, decided) = (node.layouts.cluster(), Arc::new(history));
    let history = decided.effective(before.as_ref().map(|it| &*it.history));
    let is_sparse = history.head().members().len() > history.head().full_mesh_max();
    let digest = documents::compute_digest(&decided, is_sparse);
    let sightings = node.layouts.sightings.load_full();
    // The store must enforce a layout before this node can report that it complies with it.
    node.store.set_key_filter(build_key_filter(node.uid, &history));
    detect_stray_records(node, Arc::clone(&history));
    if let Some(before) = &before
        && before.is_sparse == is_sparse
        && Arc::ptr_eq(&before.sightings, &sightings)
        && before.history.has_same_layouts(&history)
    {
        node.layouts.install(Arc::new(Cluster {
            history,
            decided,
            digest,
            ..Cluster::clone(before)
        }));
        return node.admission.changed.notify_one();
    }
    if before.as_ref().is_some_and(|it| !it.history.undecided().changes.is_empty()) {
        // The replicas of a provisional keyspace change without a transition.
        node.layouts.flag_stray_records();
    }
    // A node that was removed as dead is in no layout by the time it learns of its removal.
    let region = history.region_of(node.uid).or(before.as_ref().map(|it| &it.region));
    let region = region.cloned().unwrap_or_default();
    let old_peers = before.map(|it| Arc::clone(&it.peers)).unwrap_or_default();
    let find_or_create = |member: &Member| {
        let recorded = history.address_of(member);
        let sighting = sightings.get(&member.uid).filter(|it| it.recorded == recorded);
        let address = sighting.map_or(recorded, |it| &it.found);
        let kept = old_peers.get(&member.uid).filter(|peer| peer.address == address);
        let create = || {
            create_peer(
                node,
                Member { address: address.into(), ..member.clone() },
                &region,
                is_sparse,
            )
        };
        (member.uid, kept.cloned().unwrap_or_else(create))
    };
    let others = history.iter_members().filter(|member| member.uid != node.uid);
    let peers = Arc::new(BTreeMap::from_iter(others.map(find_or_create)));
    let mut regions = BTreeSet::from([region.clone()]);
    regions.extend(peers.values().filter_map(|peer| peer.remote_region.clone()));
    let mut neighbors = match is_sparse {
        true => history.topology().neighbors(node.uid),
        false => peers.keys().copied().collect(),
    };
    let rollback_monitors = &history.topology().remote_neighbors(node.uid) - &neighbors;
    neighbors.extend(&rollback_monitors);
    let cluster = Arc::new(Cluster {
        id,
        sealer: ContextSealer::new(id, secret),
        secret,
        layout: Arc::clone(history.serving()),
        history,
        decided,
        digest,
        peers,
        sightings,
        neighbors: Arc::new(neighbors),
        rollback_monitors: Arc::new(rollback_monitors),
        is_sparse,
        links: Arc::clone(&node.links),
        region,
        regions,
    });
    node.liveness.sync_members(&cluster.peers);
    node.layouts.install(Arc::clone(&cluster));
    node.admission.changed.notify_one();
    let stays =
        |peer: &&Arc<Peer>| cluster.peers.get(&peer.uid).is_some_and(|it| Arc::ptr_eq(it, peer));
    old_peers.values().filter(|peer| !stays(peer)).for_each(|peer| peer.retire());
    cluster.neighbor_peers().for_each(|peer| peer.set_permanent(true));
    if node.layouts.is_author_of(&cluster.layout) {
        // Each link will find that its peer is blank and invite it.
        let added = cluster.peers.values().filter(|peer| !old_peers.contains_key(&peer.uid));
        added.for_each(|peer| peer.keep_linked_for(INVITE_WITHIN));
    }
    node.liveness.link_changed.notify_one();
}

fn create_peer(node: &Node, member: Member, own_region: &RegionId, is_sparse: bool) -> Arc<Peer> {
    let remote_region = Some(&member.region).filter(|it| *it != own_region).cloned();
    let start = witness::load_start(node, member.uid);
    let peer = Peer::new(&node.links, member.uid, member.address, remote_region, start);
    if is_sparse {
        peer.mark_dormant();
    }
    peer
}

/// Returns the filter that keeps this node from storing keys of which it is not a holder.
fn build_key_filter(me: Uid, history: &Arc<History>) -> Option<KeyFilter> {
    let history = history.holders().restricts_keys().then(|| Arc::clone(history))?;
    Some(Arc::new(move |key: &Key| history.holders().may_store(me, key.keyspace(), key.token())))
}

/// Requests a cleanup whenever the store commits a record that `history` does not assign to this
/// node. Any write, repair or transfer can still be in flight when the layout changes.
fn detect_stray_records(node: &Node, history: Arc<History>) {
    let me = node.uid;
    let has_stray_records = Arc::clone(&node.layouts.has_stray_records);
    node.store.set_write_observer(Arc::new(move |keyspace, token| {
        if history.is_foreign_key(me, keyspace, token) || history.serving().has_dropped(keyspace) {
            has_stray_records.store(true, Ordering::Relaxed);
        }
    }));
}
