//! Keeps restarts from hiding a rollback before a neighbor has checked the node.
//!
//! Every start begins a new WAL segment, so a restored node that restarts while it is isolated or
//! rejected could overtake the WAL position that its neighbors have recorded. A node therefore keeps
//! announcing the same recovered position until a neighbor has checked it.

use crate::node::Node;
use bytes::Buf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Name of the node metadata entry that holds a start count and the position announced at that start.
const ENTRY: &str = "unchecked position";

/// Chooses the position that this process announces. Must be called before any link opens.
pub fn pin(node: &Node) {
    let mut directory = node.identity.lock_directory();
    let start = directory.start();
    let entry = node.store.node_metadata(ENTRY).ok().flatten().unwrap_or_default();
    let mut entry = &entry[..];
    let position = match (entry.try_get_u64(), entry.try_get_u64()) {
        // An older release, which ignores the entry, may have run in between.
        (Ok(count), Ok(position)) if count + 1 == start.count => {
            // A position from before a recorded loss would report that loss again.
            position.max(node.latest_loss.offset_recovered(0))
        }
        _ => node.latest_loss.offset_recovered(start.recovered),
    };
    directory.set_recovered_position(position);
    node.identity.refresh_start(&directory);
    node.identity.is_position_pinned.store(true, Ordering::Release);
    drop(
        node.store.put_node_metadata(ENTRY, [start.count, position].map(u64::to_be_bytes).concat()),
    );
}

/// Releases the position after a neighbor has accepted it. Messages report later positions only
/// once the release is durable, because the next start would otherwise look like a rollback.
pub(super) fn release(node: &Arc<Node>) {
    if node.identity.is_position_pinned.load(Ordering::Acquire) {
        let this = Arc::clone(node);
        node.spawn(async move {
            if matches!(this.store.put_node_metadata(ENTRY, Vec::new()).await, Ok(Ok(()))) {
                this.identity.is_position_pinned.store(false, Ordering::Release);
            }
        });
    }
}
