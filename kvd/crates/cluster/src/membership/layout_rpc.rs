//! The client and server sides of the RPC that exchanges layout histories between two nodes.
//!
//! Each node always receives the other's complete history. With a partial history, a node could
//! learn that an old replica set is closed before learning that its replacement is readable.
//!
//! To save bandwidth, the request is delta-compressed against the previous response from the same
//! peer, and the response is delta-compressed against the request. In a sparse cluster, histories
//! that have the same layouts are instead sent as progress deltas, from which the receiver rebuilds the
//! whole history.

use super::documents::{self, DecodedHistory};
use crate::node::delta_bases::{DeltaBase, ExchangeRole, ProgressBase};
use crate::node::peer::Peer;
use crate::node::{Cluster, Node};
use bytes::Bytes;
use kvd_core::delta;
use kvd_core::id::{LayoutId, Uid};
use kvd_core::placement::history::{History, ProgressDelta};
use kvd_net::errors::{self, Failure};
use kvd_runtime::blocking;
use prost::Message;
use proto::v1::{self, LayoutAnswer, LayoutCall, answer, call};
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use tokio::time::Instant;

/// A peer's response to [`send_history`].
pub(super) struct HistoryResponse {
    /// The peer's layout history, or `None` if it refers to a layout that is neither included in
    /// the response nor stored on this node.
    pub history: Option<Arc<History>>,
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
    let (answer, sent) = match call_with_progress(node, cluster, peer, until).await? {
        Some((answer, sent)) => (answer, Some(sent)),
        None => (call_with_history(node, cluster, peer, known, until).await?, None),
    };
    let theirs = answer.history.ok_or("sent a response without a layout history")?;
    let history = match sent.filter(|_| answer.is_progress) {
        Some(sent) => Some(apply_progress(node, &sent, &theirs)?),
        None => {
            peer.set_layouts(documents::referenced_layout_ids(&theirs));
            match decode_history(node, cluster, theirs).await? {
                DecodedHistory::Complete(history) => Some(Arc::new(history)),
                DecodedHistory::Missing(_) => None,
            }
        }
    };
    if let Some(history) = history.clone().filter(|_| answer.digest != 0) {
        node.layouts.progress_bases.insert(peer.uid, ExchangeRole::Caller, answer.digest, history);
    }
    Ok(HistoryResponse { history, is_merged: answer.missing.is_empty() })
}

/// Sends only the progress since the last exchange with `peer`. Returns the response and the
/// history that the peer rebuilt, or `None` if the two nodes have no common base.
async fn call_with_progress(
    node: &Node,
    cluster: &Cluster,
    peer: &Peer,
    until: Instant,
) -> Result<Option<(LayoutAnswer, History)>, String> {
    let prepare = |ProgressBase { digest: progress_since, history: base, .. }| {
        let delta = cluster.decided.progress_since(&base)?;
        let history = Some(documents::progress_to_wire(&delta));
        Some((
            LayoutCall { history, progress_since, ..LayoutCall::default() },
            base.with_progress(&delta),
        ))
    };
    // The peer lacks the newest base if this node's last response did not reach it.
    for base in node.layouts.progress_bases.list(peer.uid) {
        let Some((request, sent)) = node.offload(|| prepare(base)) else { break };
        let answer = call_peer(node, peer, request, until).await?;
        if !answer.base_unknown {
            return Ok(Some((answer, sent)));
        }
    }
    Ok(None)
}

fn apply_progress(
    node: &Node,
    base: &History,
    delta: &v1::History,
) -> Result<Arc<History>, String> {
    let cluster = node.cluster().map_err(|failure| failure.what)?;
    node.offload(|| Ok(Arc::new(base.with_progress(&decode_progress(delta, &cluster.decided)?))))
}

/// Decodes received progress. Records that `local` already has are shared with it, which keeps the
/// cached bases small and quick to compare.
fn decode_progress(received: &v1::History, local: &History) -> Result<ProgressDelta, String> {
    let mut progress = documents::progress_from_wire(received)?;
    progress.marks.share_records_with(local.marks());
    Ok(progress)
}

async fn call_with_history(
    node: &Node,
    cluster: &Cluster,
    peer: &Peer,
    known: &BTreeSet<LayoutId>,
    until: Instant,
) -> Result<LayoutAnswer, String> {
    let ours = node.offload(|| documents::to_wire(&cluster.decided, known));
    match call_with_delta(node, peer, &ours, until).await? {
        Some(answer) => Ok(answer),
        None => {
            let request = LayoutCall { history: Some(ours), ..LayoutCall::default() };
            call_peer(node, peer, request, until).await
        }
    }
}

/// Sends `history` as a delta, and returns the response with its history decompressed. Returns
/// `None` if the history must be sent whole.
async fn call_with_delta(
    node: &Node,
    peer: &Peer,
    history: &v1::History,
    until: Instant,
) -> Result<Option<LayoutAnswer>, String> {
    if history.encoded_len() > delta::DECODED_BYTES_MAX {
        return Ok(None);
    }
    let (encoded, bases) = (history.encode_to_vec(), &node.layouts.delta_bases);
    // The peer may have evicted the base or restarted, so fall back to the empty base.
    for base in [bases.get(peer.uid, ExchangeRole::Caller), DeltaBase::default()] {
        let history_delta = node.offload(|| delta::encode(&encoded, &base.bytes)).into();
        let request = LayoutCall { history_delta, base_hash: base.hash, ..LayoutCall::default() };
        let answer = call_peer(node, peer, request, until).await?;
        if answer.base_unknown {
            continue;
        }
        if answer.history_delta.is_empty() {
            break; // the peer was downgraded after its last heartbeat, and ignored the delta
        }
        let (history, bytes) = decompress_history(&answer.history_delta, &encoded)?;
        if answer.digest == 0 {
            bases.insert(peer.uid, ExchangeRole::Caller, bytes);
        }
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
    merge: impl FnOnce(Arc<History>) -> F,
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
    let (mut known, mut missing, mut rebuilt) = (BTreeSet::new(), Vec::new(), None);
    match received {
        Some(received) if request.progress_since != 0 => {
            let mut cached = node.layouts.progress_bases.list(from).into_iter();
            let Some(base) =
                cached.find(|it| it.digest == request.progress_since).map(|it| it.history)
            else {
                return Ok(LayoutAnswer { base_unknown: true, ..LayoutAnswer::default() });
            };
            known.extend(base.layouts().iter().map(|layout| layout.id()));
            let theirs = apply_progress(node, &base, &received).map_err(malformed)?;
            merge(Arc::clone(rebuilt.insert(theirs))).await?;
        }
        Some(received) => {
            known = documents::referenced_layout_ids(&received);
            match decode_history(node, &node.cluster()?, received).await.map_err(malformed)? {
                DecodedHistory::Complete(history) => merge(Arc::new(history)).await?,
                DecodedHistory::Missing(ids) => missing = ids,
            }
        }
        None => {}
    }
    let missing = missing.into_iter().map(|id| id.to_bytes().to_vec().into()).collect();
    let cluster = node.cluster()?;
    let build = || build_response(node, &cluster, from, &known, rebuilt, response_base);
    Ok(LayoutAnswer { missing, ..node.offload(build) })
}

/// Encodes this node's history in the form that the caller used: relative to the history `rebuilt`
/// from its progress delta, compressed against `dictionary`, or in full.
fn build_response(
    node: &Node,
    cluster: &Cluster,
    to: Uid,
    known: &BTreeSet<LayoutId>,
    rebuilt: Option<Arc<History>>,
    dictionary: Option<Bytes>,
) -> LayoutAnswer {
    let mut answer = LayoutAnswer::default();
    if cluster.is_sparse {
        answer.digest = cluster.digest;
        let base = Arc::clone(&cluster.decided);
        node.layouts.progress_bases.insert(to, ExchangeRole::Responder, cluster.digest, base);
    }
    if let Some(delta) = rebuilt.and_then(|theirs| cluster.decided.progress_since(&theirs)) {
        let history = Some(documents::progress_to_wire(&delta));
        return LayoutAnswer { history, is_progress: true, ..answer };
    }
    let ours = documents::to_wire(&cluster.decided, known);
    match dictionary.filter(|_| ours.encoded_len() <= delta::DECODED_BYTES_MAX) {
        Some(base) => {
            let encoded = ours.encode_to_vec();
            answer.history_delta = delta::encode(&encoded, &base).into();
            if !cluster.is_sparse {
                node.layouts.delta_bases.insert(to, ExchangeRole::Responder, encoded.into());
            }
        }
        None => answer.history = Some(ours),
    }
    answer
}

/// Returns the history that a delta encodes, both decoded and as bytes.
fn decompress_history(history_delta: &[u8], base: &[u8]) -> Result<(v1::History, Bytes), String> {
    let bytes = delta::decode(history_delta, base).ok_or("invalid layout history delta")?;
    let history = v1::History::decode(&bytes[..]).map_err(|error| error.to_string())?;
    Ok((history, bytes.into()))
}

/// Validates a received history on a blocking thread, so that a large one cannot delay heartbeats.
async fn decode_history(
    node: &Node,
    cluster: &Arc<Cluster>,
    received: v1::History,
) -> Result<DecodedHistory, String> {
    let local = Arc::clone(&cluster.decided);
    let has_layouts = !received.layouts.is_empty() || !received.deltas.is_empty();
    let cache = if has_layouts { Some(node.layouts.decoded.lock().await) } else { None };
    let recent = Vec::from_iter(cache.as_deref().into_iter().flatten().filter_map(Weak::upgrade));
    let decode = move || {
        // With the same layouts, the sender has already normalized the marks as this node would.
        if documents::has_same_layouts(&received, &local) {
            let progress = decode_progress(&received, &local)?;
            return Ok(DecodedHistory::Complete(local.without_progress().with_progress(&progress)));
        }
        let find_layout =
            |id| local.layouts().iter().chain(&recent).find(|layout| layout.id() == id).cloned();
        documents::from_wire(&received, find_layout)
    };
    let decoded = blocking::spawn(decode).await;
    if let Some(mut cache) = cache
        && let Ok(Ok(DecodedHistory::Complete(history))) = &decoded
    {
        *cache = history.layouts().iter().map(Arc::downgrade).collect();
    }
    decoded.map_err(|_| "the task that decodes the layout history was aborted")?
}
