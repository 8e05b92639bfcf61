//! The client and server sides of the RPC that exchanges layout histories between two nodes.
//!
//! Each node always receives the other's complete history. With a partial history, a node could
//! learn that an old replica set is closed before learning that its replacement is readable.
//!
//! To save bandwidth, the request is delta-compressed against the previous response from the same
//! peer, and the response is delta-compressed against the request. Histories exchanged with a peer
//! that runs an older release are not compressed.

use super::documents::{self, DecodedHistory};
use super::mark_encoding::MarkEncoding;
use crate::node::delta_bases::{DeltaBase, ExchangeRole};
use crate::node::peer::Peer;
use crate::node::{Cluster, Node};
use bytes::Bytes;
use kvd_core::delta;
use kvd_core::id::{LayoutId, Uid};
use kvd_core::placement::history::History;
use kvd_net::errors::{self, Failure};
use kvd_runtime::blocking;
use prost::Message;
use proto::v1::{self, LayoutAnswer, LayoutCall, answer, call};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::Instant;

/// A peer's response to [`send_history`].
pub(super) struct HistoryResponse {
    /// The peer's layout history, or `None` if it refers to a layout that is neither included in
    /// the response nor stored on this node.
    pub history: Option<History>,
    /// Whether the peer merged this node's history. False if the peer lacks a layout that the
    /// history refers to.
    pub is_merged: bool,
}

/// Sends the history in `cluster` to `peer`, omitting the layouts in `known`.
pub(super) async fn send_history(
    node: &Node,
    cluster: &Arc<Cluster>,
    peer: &Peer,
    known: &BTreeSet<LayoutId>,
    until: Instant,
) -> Result<HistoryResponse, String> {
    let ours = documents::to_wire(&cluster.history, known, MarkEncoding::for_node(node));
    let answer = match call_with_delta(node, peer, &ours, until).await? {
        Some(answer) => answer,
        None => {
            let request = LayoutCall { history: Some(ours), ..LayoutCall::default() };
            call_peer(node, peer, request, until).await?
        }
    };
    let theirs = answer.history.ok_or("sent a response without a layout history")?;
    peer.set_layouts(documents::referenced_layout_ids(&theirs));
    let history = match decode_history(cluster, theirs).await? {
        DecodedHistory::Complete(history) => Some(history),
        DecodedHistory::Missing(_) => None,
    };
    Ok(HistoryResponse { history, is_merged: answer.missing.is_empty() })
}

/// Sends `history` as a delta, and returns the response with its history decompressed. Returns
/// `None` if the peer does not support deltas.
async fn call_with_delta(
    node: &Node,
    peer: &Peer,
    history: &v1::History,
    until: Instant,
) -> Result<Option<LayoutAnswer>, String> {
    if !peer.accepts_compact_messages() || history.encoded_len() > delta::DECODED_BYTES_MAX {
        return Ok(None);
    }
    let (encoded, bases) = (history.encode_to_vec(), &node.layouts.delta_bases);
    // The peer may have evicted the base or restarted, so fall back to the empty base.
    for base in [bases.get(peer.uid, ExchangeRole::Caller), DeltaBase::default()] {
        let history_delta = delta::encode(&encoded, &base.bytes).into();
        let request = LayoutCall { history: None, history_delta, base_hash: base.hash };
        let answer = call_peer(node, peer, request, until).await?;
        if answer.base_unknown {
            continue;
        }
        if answer.history_delta.is_empty() {
            break; // the peer was downgraded after its last heartbeat, and ignored the delta
        }
        let (history, bytes) = decompress_history(&answer.history_delta, &encoded)?;
        bases.insert(peer.uid, ExchangeRole::Caller, bytes);
        return Ok(Some(LayoutAnswer { history: Some(history), ..answer }));
    }
    Ok(None)
}

async fn call_peer(
    node: &Node,
    peer: &Peer,
    request: LayoutCall,
    until: Instant,
) -> Result<LayoutAnswer, String> {
    let request_bytes = request.encoded_len();
    let response = peer.call(call::Body::Layout(request), request_bytes, until).await;
    match response.map_err(|error| error.describe())? {
        answer::Body::Layout(answer) => {
            node.layouts.exchanges.increment();
            node.layouts.exchange_bytes.increment_by((request_bytes + answer.encoded_len()) as u64);
            Ok(answer)
        }
        _ => Err("sent an unexpected response type".into()),
    }
}

/// Handles a layout call from the peer `from`. `merge` merges the peer's history into the local one.
pub(super) async fn serve_call<F: Future<Output = Result<(), Failure>>>(
    node: &Node,
    from: Uid,
    request: LayoutCall,
    merge: impl FnOnce(History) -> F,
) -> Result<LayoutAnswer, Failure> {
    let malformed = |reason| errors::invalid_argument("malformed layout history", reason);
    let bases = &node.layouts.delta_bases;
    let (mut received, mut response_base) = (request.history, None);
    if !request.history_delta.is_empty() {
        let candidates = [bases.get(from, ExchangeRole::Responder), DeltaBase::default()];
        let Some(base) = candidates.iter().find(|base| base.hash == request.base_hash) else {
            return Ok(LayoutAnswer { base_unknown: true, ..LayoutAnswer::default() });
        };
        let (history, bytes) =
            decompress_history(&request.history_delta, &base.bytes).map_err(malformed)?;
        (received, response_base) = (Some(history), Some(bytes));
    }
    let (mut known, mut missing) = (BTreeSet::new(), Vec::new());
    if let Some(received) = received {
        known = documents::referenced_layout_ids(&received);
        match decode_history(&node.cluster()?, received).await.map_err(malformed)? {
            DecodedHistory::Complete(history) => merge(history).await?,
            DecodedHistory::Missing(ids) => missing = ids,
        }
    }
    let missing = missing.into_iter().map(|id| id.to_bytes().to_vec().into()).collect();
    let mut answer = LayoutAnswer { missing, ..LayoutAnswer::default() };
    let ours = documents::to_wire(&node.cluster()?.history, &known, MarkEncoding::for_node(node));
    match response_base.filter(|_| ours.encoded_len() <= delta::DECODED_BYTES_MAX) {
        Some(base) => {
            let encoded = ours.encode_to_vec();
            answer.history_delta = delta::encode(&encoded, &base).into();
            bases.insert(from, ExchangeRole::Responder, encoded.into());
        }
        None => answer.history = Some(ours),
    }
    Ok(answer)
}

/// Returns the history that a delta encodes, both decoded and as bytes.
fn decompress_history(history_delta: &[u8], base: &[u8]) -> Result<(v1::History, Bytes), String> {
    let bytes = delta::decode(history_delta, base).ok_or("invalid layout history delta")?;
    let history = v1::History::decode(&bytes[..]).map_err(|error| error.to_string())?;
    Ok((history, bytes.into()))
}

/// Validates a received history on a blocking thread, so that a large one cannot delay heartbeats.
async fn decode_history(
    cluster: &Arc<Cluster>,
    received: v1::History,
) -> Result<DecodedHistory, String> {
    let local = Arc::clone(&cluster.history);
    let find_layout = move |id| local.layouts().iter().find(|layout| layout.id() == id).cloned();
    let decoded = blocking::spawn(move || documents::from_wire(&received, find_layout)).await;
    decoded.map_err(|_| "the task that decodes the layout history was aborted")?
}
