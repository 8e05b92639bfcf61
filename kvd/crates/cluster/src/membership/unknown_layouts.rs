//! Remembers the layouts that peers were using when they accessed this node's data, until this node
//! has received those layouts.
//!
//! Such a peer may have copied a value to a replica that only its layout names. A tombstone collector
//! would not query that replica, so this node must not confirm any collection in the meantime.
//! Fetching the layout before serving the peer would be simpler, but would stall its requests.

use super::exchange;
use crate::node::wire::parse_layout_id;
use crate::node::{Cluster, Node};
use crate::store_errors::store_error_to_failure;
use kvd_core::id::{LayoutId, Uid};
use kvd_net::errors::{self, Failure};
use kvd_runtime::sync::MutexGuard;
use proto::v1::{Call, Stamp, call};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Name of the node metadata entry that holds pairs of a layout ID and the UID of a peer that has it.
pub(super) const ENTRY: &str = "unknown layouts";

/// The maximum number of pairs. Every peer is recorded, because any one of them may lose its disk.
const PAIRS_MAX: usize = 4096;

/// Durably records the layout in the message header `stamp` if this node does not know it. Must
/// succeed before `calls` are handled.
pub(crate) async fn record(
    node: &Node,
    cluster: &Cluster,
    from: Uid,
    stamp: &Stamp,
    calls: &[Call],
) -> Result<(), Failure> {
    use call::Body::{Announcements, Beat, Gossip, Layout, Reports, Stats};
    let is_control = |call: &Call| {
        matches!(
            call.body,
            Some(Announcements(_) | Beat(_) | Gossip(_) | Layout(_) | Reports(_) | Stats(_))
        )
    };
    match parse_layout_id(&stamp.layout_id).filter(|_| stamp.limits_fallbacks) {
        Some(layout)
            if !cluster.history.contains_layout(layout) && !calls.iter().all(is_control) =>
        {
            lock_waiting(node).insert((layout, from));
            Box::pin(update(node, |unknown| _ = unknown.insert((layout, from)))).await.map(drop)
        }
        _ => Ok(()),
    }
}

/// Tries to fetch the recorded layouts, and fails if any of them remains unknown.
pub async fn resolve(node: &Arc<Node>) -> Result<(), Failure> {
    for (layout, from) in update(node, |_| ()).await? {
        let cluster = node.cluster()?;
        match cluster.peers.get(&from) {
            _ if cluster.history.contains_layout(layout) => {}
            // If the exchange does not deliver the layout, the peer no longer has it either.
            Some(peer) if peer.is_usable() && exchange::exchange_layouts(node, peer).await => {
                update(node, |unknown| _ = unknown.remove(&(layout, from))).await?;
            }
            _ => return Err(errors::layout_stale()),
        }
    }
    Ok(())
}

/// Applies `change` to the stored list, removes obsolete entries, and returns the result.
async fn update(
    node: &Node,
    change: impl FnOnce(&mut BTreeSet<(LayoutId, Uid)>),
) -> Result<BTreeSet<(LayoutId, Uid)>, Failure> {
    let _updating = node.layouts.updating_unknown.lock().await;
    let stored = node.store.node_metadata(ENTRY).map_err(|error| store_error_to_failure(&error))?;
    let stored = stored.unwrap_or_default();
    let decode = |pair: &[u8; 32]| parse_layout_id(&pair[..16]).zip(Uid::from_slice(&pair[16..]));
    let mut unknown: BTreeSet<(LayoutId, Uid)> =
        stored.as_chunks().0.iter().filter_map(decode).collect();
    change(&mut unknown);
    unknown.append(&mut lock_waiting(node));
    // Once a peer's removal has settled, this node knows every layout that the peer could use.
    let history = Arc::clone(&node.cluster()?.history);
    unknown
        .retain(|(id, peer)| !history.contains_layout(*id) && history.region_of(*peer).is_some());
    if unknown.len() > PAIRS_MAX {
        return Err(errors::layout_stale());
    }
    let pairs = unknown.iter().flat_map(|(layout, peer)| [layout.to_bytes(), peer.to_bytes()]);
    let encoded: Vec<u8> = pairs.flatten().collect();
    if encoded != stored {
        exchange::put_metadata(node, ENTRY, encoded).await?;
    }
    Ok(unknown)
}

fn lock_waiting(node: &Node) -> MutexGuard<'_, BTreeSet<(LayoutId, Uid)>> {
    node.layouts.waiting_unknown.lock()
}
