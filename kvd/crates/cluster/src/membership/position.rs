//! Holds back this node's WAL position until a neighbor has checked the one that it recovered. Until
//! then, the store reports that same position at every start, so that restarts cannot hide a rollback.

use crate::node::Node;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Sets the position that this process announces. Must precede [`crate::node::data_loss::start`].
pub fn pin(node: &Node) {
    if node.cluster().is_err() {
        return drop(node.store.mark_position_checked()); // a blank node has no neighbors
    }
    let mut directory = node.identity.lock_directory();
    let position = node.latest_loss.offset_recovered(directory.start().recovered);
    directory.set_recovered_position(position);
    node.identity.stage_start(&directory);
    node.identity.is_position_pinned.store(true, Ordering::Release);
}

/// Releases the position after a neighbor has accepted it. Messages report later positions only
/// once the release is durable, because the next start would otherwise look like a rollback.
pub(super) fn release(node: &Arc<Node>) {
    if node.identity.is_position_pinned.load(Ordering::Acquire) {
        let this = Arc::clone(node);
        node.spawn(async move {
            if matches!(this.store.mark_position_checked().await, Ok(Ok(()))) {
                this.identity.is_position_pinned.store(false, Ordering::Release);
            }
        });
    }
}
