//! Admin commands that start a compaction and report its progress. The compaction itself is
//! implemented by the storage engine.

use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::{Node, survey};
use kvd_net::errors::Failure;
use kvd_runtime::task::boxed;
use kvd_storage::CompactionProgress;
use proto::v1::{CompactCall, CompactReply, CompactRequest, CompactView, Level, answer, call};
use std::sync::Arc;

/// Records an event whenever a compaction ends. Runs until the node stops.
#[boxed]
pub async fn report_completions(node: Arc<Node>) {
    let mut compaction = node.store.subscribe_to_compaction();
    let mut was_running = false;
    while compaction.changed().await.is_ok() {
        let now = compaction.borrow_and_update().clone();
        if was_running && !now.running {
            let (level, message) = build_completion_event(&now);
            node.events.add(EventCode::Compaction, level, message);
        }
        was_running = now.running;
    }
}

fn build_completion_event(ended: &CompactionProgress) -> (Level, String) {
    const MIB: u64 = 1024 * 1024;
    if !ended.error.is_empty() {
        return (Level::Degraded, format!("compaction failed: {}", ended.error));
    }
    let (before, after) = (ended.bytes_before / MIB, ended.bytes_after / MIB);
    (Level::Ok, format!("compaction finished: {before} MiB before, {after} MiB after"))
}

/// Handles an admin request to start a compaction or report its progress. The request applies to
/// all nodes unless it names one.
#[boxed]
pub async fn handle_compact_request(
    node: &Arc<Node>,
    request: CompactRequest,
) -> Result<CompactReply, Failure> {
    let params = CompactCall { start: request.start };
    let extract = |answer| match answer {
        answer::Body::Compact(view) => Some(view),
        _ => None,
    };
    let body = call::Body::Compact(params);
    let responses = survey::call_members(
        node,
        &request.node,
        body,
        || handle_local_compact_call(node, params),
        extract,
    )
    .await?;
    let view = |(node, outcome): (String, Result<CompactView, String>)| {
        outcome.unwrap_or_else(|error| CompactView { node, error, ..Default::default() })
    };
    Ok(CompactReply { nodes: responses.into_iter().map(view).collect() })
}

/// Handles a request to start a compaction on this node or to report its progress.
pub fn handle_local_compact_call(node: &Node, params: CompactCall) -> CompactView {
    if params.start {
        node.store.compact();
    }
    let now = node.store.subscribe_to_compaction().borrow().clone();
    CompactView {
        node: node.name(),
        running: now.running,
        started_at_ms: now.started_at_ms,
        ended_at_ms: now.ended_at_ms,
        progress_ratio: now.ratio,
        files_done: now.files_done as u32,
        files: CompactionProgress::FILES as u32,
        bytes_before: now.bytes_before,
        bytes_after: now.bytes_after,
        error: now.error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completion_event_reports_sizes_or_the_error() {
        let ended = CompactionProgress {
            bytes_before: 9 << 20,
            bytes_after: 2 << 20,
            ..Default::default()
        };
        assert_eq!(
            build_completion_event(&ended),
            (Level::Ok, "compaction finished: 9 MiB before, 2 MiB after".into())
        );
        let broken = CompactionProgress { error: "no room".into(), ..ended };
        assert_eq!(
            build_completion_event(&broken),
            (Level::Degraded, "compaction failed: no room".into())
        );
    }
}
