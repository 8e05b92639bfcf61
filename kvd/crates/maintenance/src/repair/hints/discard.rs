//! Discards hints at an operator's request.
//!
//! A hint may be the only copy of an acknowledged write, because fallbacks count toward W. It is
//! therefore discarded only after W replicas have stored its write, unless the operator accepts the
//! loss.

use super::{DELIVERY_TIMEOUT, read_hint_page};
use futures_util::future::join_all;
use kvd_cluster::node::{Cluster, Node};
use kvd_cluster::replica::write_to_replicas_at;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::placement::region::Consistency;
use kvd_core::repair::merkle::Digest;
use kvd_core::version::object::Object;
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use kvd_storage::record;
use proto::v1::HintDropState;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Selects the hints that are discarded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection {
    /// The hints whose writes are stored on W replicas.
    Replicated,
    /// All hints, even if their writes are lost.
    All,
}

/// The progress of the requests to discard the hints for one target.
#[derive(Default)]
struct Progress {
    running: u32,
    /// Whether the request that ended last left no hint behind.
    is_complete: bool,
}

/// The progress of discarding hints, by target.
#[derive(Clone, Default)]
pub(super) struct Discards(Arc<Mutex<BTreeMap<Uid, Progress>>>);

impl Discards {
    /// Starts to discard the hints for `target` in the background.
    pub(super) fn start(&self, node: &Arc<Node>, target: Uid, selection: Selection) {
        let Ok(cluster) = node.cluster() else { return };
        let mut by_target = self.0.lock();
        by_target.retain(|uid, progress| progress.running > 0 || cluster.peers.contains_key(uid));
        by_target.entry(target).or_default().running += 1;
        drop(by_target);

        let (this, local) = (self.clone(), Arc::clone(node));
        node.spawn(async move {
            let is_complete = discard_hints(&local, target, selection).await == Some(0);
            if let Some(progress) = this.0.lock().get_mut(&target) {
                *progress = Progress { running: progress.running - 1, is_complete };
            }
        });
    }

    /// Returns the state of the latest request to discard the hints for `target`.
    pub(super) fn state(&self, target: Uid) -> HintDropState {
        match self.0.lock().get(&target) {
            None => HintDropState::Unspecified,
            Some(progress) if progress.running > 0 => HintDropState::Running,
            Some(progress) if progress.is_complete => HintDropState::Done,
            Some(_) => HintDropState::Incomplete,
        }
    }
}

/// Discards the selected hints. Returns the number of hints that were kept, or `None` if storage failed.
async fn discard_hints(node: &Arc<Node>, target: Uid, selection: Selection) -> Option<usize> {
    let (mut after, mut kept) = (None, 0);
    loop {
        let page = read_hint_page(node, target, after.take()).await?;
        let Some((last, _)) = page.last() else { return Some(kept) };
        after = Some(last.clone());

        let cluster = &node.cluster().ok()?;
        let checks = page.iter().map(|hint| async move {
            let is_selected = selection == Selection::All
                || replicate(node, cluster, target, &hint.0, &hint.1).await;
            is_selected.then_some(hint)
        });
        let selected = Vec::from_iter(join_all(checks).await.into_iter().flatten());
        kept += page.len() - selected.len();
        if selected.is_empty() {
            continue;
        }

        // Until `target` completes anti-entropy, it is not considered in sync, and the nodes that hold
        // the missing writes are not considered safe to remove.
        node.store.record_overflow(target).await.ok()?.ok()?;
        for (key, object) in selected {
            // The digest protects a write that has been added to the hint since it was read.
            let digest = (selection == Selection::Replicated)
                .then(|| Digest::from_object(&record::build_stored_key(key), object));
            node.store.drop_hint(target, key.clone(), digest).await.ok()?.ok()?;
        }
    }
}

/// Sends a hint's write to its replicas in this region, and returns whether W of them have stored it.
async fn replicate(
    node: &Arc<Node>,
    cluster: &Cluster,
    target: Uid,
    key: &Key,
    object: &Object,
) -> bool {
    // A target that is recovering lost data may quarantine the write after acknowledging it.
    if cluster.peers.get(&target).is_some_and(|peer| peer.is_usable() && peer.has_lost_data()) {
        return false;
    }
    let (consistency, until) =
        (Consistency::Local(cluster.region.clone()), clock::now() + DELIVERY_TIMEOUT);
    write_to_replicas_at(node, cluster, key, object, &consistency, until).await.is_ok()
}
