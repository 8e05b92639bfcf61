//! Admin commands that start a compaction and report its progress. The storage engine does the
//! work.

use kvd_cluster::node::{Node, survey};
use kvd_net::errors::Failure;
use kvd_storage::Compaction;
use proto::v1::{CompactCall, CompactReply, CompactRequest, CompactView, Level, answer, call};
use std::sync::Arc;

/// Records an event whenever a compaction ends. Runs until the node stops.
pub async fn watch(node: Arc<Node>) {
    let mut compaction = node.store.compaction();
    let mut was_running = false;
    while compaction.changed().await.is_ok() {
        let now = compaction.borrow_and_update().clone();
        if was_running && !now.running {
            let (level, what) = told(&now);
            node.events.add(level, what);
        }
        was_running = now.running;
    }
}

fn told(ended: &Compaction) -> (Level, String) {
    const MIB: u64 = 1024 * 1024;
    if !ended.error.is_empty() {
        return (Level::Degraded, format!("compaction failed: {}", ended.error));
    }
    let (before, after) = (ended.bytes_before / MIB, ended.bytes_after / MIB);
    (Level::Ok, format!("compaction finished: {before} MiB before, {after} MiB after"))
}

/// Starts a compaction or reports its progress, on every node or on the node named in the request.
pub async fn everywhere(
    node: &Arc<Node>,
    request: CompactRequest,
) -> Result<CompactReply, Failure> {
    let ask = CompactCall { start: request.start };
    let understand = |answer| match answer {
        answer::Body::Compact(view) => Some(view),
        _ => None,
    };
    let body = call::Body::Compact(ask);
    let answers = survey::ask(node, &request.node, body, || here(node, ask), understand).await?;
    let view = |(node, outcome): (String, Result<CompactView, String>)| {
        outcome.unwrap_or_else(|error| CompactView { node, error, ..Default::default() })
    };
    Ok(CompactReply { nodes: answers.into_iter().map(view).collect() })
}

/// Starts a compaction or reports its progress on this node.
pub fn here(node: &Node, ask: CompactCall) -> CompactView {
    if ask.start {
        node.store.compact();
    }
    let now = node.store.compaction().borrow().clone();
    CompactView {
        node: node.name(),
        running: now.running,
        started_at_ms: now.started_at_ms,
        ended_at_ms: now.ended_at_ms,
        progress_ratio: now.ratio,
        files_done: now.files_done as u32,
        files: Compaction::FILES as u32,
        bytes_before: now.bytes_before,
        bytes_after: now.bytes_after,
        error: now.error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_told_of_a_compaction_names_what_it_gave_back_or_why_it_broke_off() {
        let ended =
            Compaction { bytes_before: 9 << 20, bytes_after: 2 << 20, ..Default::default() };
        assert_eq!(told(&ended), (Level::Ok, "compaction finished: 9 MiB before, 2 MiB after".into()));
        let broken = Compaction { error: "no room".into(), ..ended };
        assert_eq!(told(&broken), (Level::Degraded, "compaction failed: no room".into()));
    }
}
