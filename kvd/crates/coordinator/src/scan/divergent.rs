//! Resolves keys on which the replicas disagree during a scan. Merging the replicas' versions of
//! such a key could expose a write that later reads would not return. Each divergent key is
//! therefore read again with a regular get, which also performs read repair.

use crate::get;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use kvd_cluster::node::Node;
use kvd_core::quorum::scan::{MergedPage, Page};
use kvd_core::version::object::Object;
use kvd_net::errors::Failure;
use kvd_runtime::clock;
use proto::v1::GetRequest;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum number of concurrent gets used to resolve the divergent keys of one scan page.
const CONCURRENT_GETS_MAX: usize = 16;

/// Returns the page with every divergent key replaced by the result of a get like `template`.
pub(super) async fn resolve_divergent_keys(
    node: &Arc<Node>,
    template: &GetRequest,
    merged: MergedPage,
    deadline: Instant,
) -> Result<Page, Failure> {
    let MergedPage { mut page, divergent: unlike } = merged;
    let read = |key: Bytes| async move {
        let left = deadline.saturating_duration_since(clock::now());
        let request = GetRequest {
            key: key.clone(),
            timeout_ms: (left.as_millis() as u32).max(1),
            ..template.clone()
        };
        let object = get::read_merged(node, &request, clock::now()).await?;
        Ok::<_, Failure>((key, object))
    };
    let mut reads =
        stream::iter(unlike.into_iter().map(read)).buffer_unordered(CONCURRENT_GETS_MAX);
    let mut resolved: BTreeMap<Bytes, Object> = BTreeMap::new();
    while let Some(read) = reads.next().await {
        resolved.extend([read?]);
    }
    for (key, object) in &mut page.entries {
        if let Some(resolved) = resolved.remove(key) {
            *object = resolved;
        }
    }
    Ok(page)
}
