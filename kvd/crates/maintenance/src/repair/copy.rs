//! Copies pages of records from a peer, for rebalancing and for recovery from data loss.

use bytes::Bytes;
use kvd_cluster::node::Node;
use kvd_cluster::node::lane::CallError;
use kvd_cluster::observed::vary_limit;
use kvd_core::id::KeyspaceId;
use kvd_core::key::Key;
use kvd_core::quorum::scan::ScanPosition;
use kvd_core::version::object::Object;
use kvd_net::errors;
use kvd_storage::CopyPriority;
use proto::token::Token;
use proto::v1::{ScanAnswer, ScanCall};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of records in a page.
pub(crate) const PAGE_RECORDS: u32 = 1024;

/// Timeout for fetching one page. It includes the time that the source node needs to read the page
/// from disk.
pub(crate) const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Builds the request for the page that starts after the given position and does not extend past
/// the token `last`.
pub(crate) fn build_page_request(
    keyspace: KeyspaceId,
    (token, after_key): ScanPosition,
    last: Token,
) -> ScanCall {
    ScanCall {
        keyspace: keyspace.0,
        from_token: token.to_bytes().to_vec().into(),
        after_key,
        to_token: last.to_bytes().to_vec().into(),
        limit: vary_limit("transfer page", PAGE_RECORDS, 3),
        ..ScanCall::default()
    }
}

/// The result of storing a fetched page: its size in bytes, and the position of its last record.
/// The position is `None` for the last page of the partition.
type StoredPage = (u64, Option<(Token, Bytes)>);

/// Merges the records of a page into the local store.
pub(crate) async fn store_page(
    node: &Arc<Node>,
    keyspace: KeyspaceId,
    page: ScanAnswer,
) -> Result<StoredPage, String> {
    if page.no_vote {
        return Err("lost data and is not in sync yet".into());
    }
    check_space(node)?;
    let (mut bytes, mut merging) = (0, Vec::with_capacity(page.entries.len()));
    for entry in page.entries {
        bytes += (entry.key.len() + entry.object.len()) as u64;
        let key = Key::new(keyspace, entry.key).map_err(|error| error.to_string())?;
        let object = Object::decode(entry.object);
        let object =
            object.map_err(|error| format!("sent a record that cannot be decoded: {error}"))?;
        let object = node.paxos.leases.record_copy(&key, object, entry.lease_age_ms);
        // A record that is partial on the source stays partial here.
        merging.push((key, object.with_partial(entry.partial)));
    }
    if !merging.is_empty() {
        let lost = merging.iter().filter(|(_, object)| object.is_lost());
        let lost = Vec::from_iter(lost.map(|(key, _)| key.clone()));
        let merged = node.store.merge_all(merging).await;
        lost.iter().for_each(|key| node.lost_keys.suspect(key));
        merged.map_err(|_| "storage stopped")?.map_err(|error| error.to_string())?;
    }
    let through = page.through_token.first_chunk::<16>();
    let through = through.map(|token| Token(u128::from_be_bytes(*token)));
    Ok((bytes, through.map(|token| (token, page.through_key))))
}

/// Fails, with the reason, if this node has no disk space for transfers.
pub(crate) fn check_space(node: &Node) -> Result<(), String> {
    if node.store.has_space_for(CopyPriority::Background) {
        return Ok(());
    }
    Err(CallError::Refused(errors::no_space_for_copies(&node.name())).describe())
}
