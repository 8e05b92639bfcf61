//! What a peer is answered that reads or writes this node's copies of many keys at once: as long as no copies
//! move, and all is well with them. For the rest it asks key by key.

use crate::node::Node;
use crate::node::wire::{key_from_peer, layout_id};
use crate::store_errors::store_failure;
use bytes::Bytes;
use kvd_core::id::LayoutId;
use kvd_core::key::Key;
use kvd_core::version::object::Object;
use kvd_net::errors::{self, Failure};
use kvd_runtime::blocking;
use kvd_storage::StoreError;
use proto::v1::{MergeManyAnswer, MergeManyCall, ReadManyAnswer, ReadManyCall, answer};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Bytes of copies in one answer, at most, unless it is a single one.
const ANSWER_BYTES: usize = 3 * 1024 * 1024;

/// Whether this is the one layout that counts here.
fn is_the_layout(node: &Node, id: Option<LayoutId>) -> bool {
    node.cluster().is_ok_and(|now| now.history.is_settled() && id == Some(now.layout.id()))
}

/// Merges objects into this node's copies, and waits until they are on disk.
pub async fn merge(node: &Arc<Node>, ask: MergeManyCall) -> Result<answer::Body, Failure> {
    let layout = layout_id(&ask.layout_id);
    if !is_the_layout(node, layout) {
        return Err(errors::write_stale());
    }
    if ask.keys.len() != ask.objects.len() {
        return Err(errors::argument("the objects are damaged", "there is not one for each key"));
    }
    let bad = |error: String| errors::argument("the object is damaged", error);
    let objects = ask.keys.into_iter().zip(ask.objects).map(|(key, object)| {
        let object = Object::decode(object).map_err(|error| bad(error.to_string()))?;
        Ok((key_from_peer(ask.keyspace, key)?, object))
    });
    let objects = objects.collect::<Result<Vec<_>, Failure>>()?;
    let ranked = objects.iter().filter_map(|(key, object)| Some((key.clone(), object.newest()?)));
    let ranked: Vec<_> = ranked.collect();
    let synced = node.store.merge_all(objects).await;
    synced.map_err(|_| errors::storage_dropped())?.map_err(|error| store_failure(&error))?;
    // Once they are stored: what was learned before that may have them read elsewhere already.
    if !is_the_layout(node, layout) {
        node.has_stray.store(true, Ordering::Relaxed);
        return Err(errors::write_stale());
    }
    let newer = ranked.into_iter().map(|(key, sent)| {
        let there = node.store.newest(&key).filter(|there| *there > sent);
        there.map_or(0, |(rank, _)| rank.0)
    });
    Ok(answer::Body::MergeMany(MergeManyAnswer { newest: newer.collect() }))
}

/// This node's copies of many keys.
pub async fn read(node: &Arc<Node>, ask: ReadManyCall) -> Result<answer::Body, Failure> {
    let keys = ask.keys.into_iter().map(|key| key_from_peer(ask.keyspace, key));
    let keys = keys.collect::<Result<Vec<Key>, Failure>>()?;
    let objects = copies(node, keys, layout_id(&ask.layout_id), |node, key| {
        Ok(match node.store.read_encoded(key)? {
            Some(copy) if copy.is_partial => return Err(StoreError::BadRecord),
            Some(copy) => (copy.object.len(), copy.object),
            None => (0, Bytes::new()),
        })
    });
    Ok(answer::Body::ReadMany(ReadManyAnswer { objects: objects.await? }))
}

/// The same for this node itself.
pub async fn read_here(
    node: &Arc<Node>,
    keys: Vec<Key>,
    layout: LayoutId,
) -> Result<Vec<Object>, Failure> {
    copies(node, keys, Some(layout), |node, key| {
        Ok(match node.store.read(key)? {
            Some(copy) if copy.is_partial() => return Err(StoreError::BadRecord),
            Some(copy) => (copy.encoded_len(), copy),
            None => (0, Object::default()),
        })
    })
    .await
}

/// Copies of the first of these keys, as many as may be told at once; refused unless this node holds all it
/// should, by the layout of who asks.
async fn copies<T: Send + 'static>(
    node: &Arc<Node>,
    keys: Vec<Key>,
    layout: Option<LayoutId>,
    read: impl Fn(&Node, &Key) -> Result<(usize, T), StoreError> + Send + 'static,
) -> Result<Vec<T>, Failure> {
    let had_vote = node.vote.is_given(); // before they are read
    let this = Arc::clone(node);
    // Off the threads that serve requests: it may touch hundreds of cold records.
    let walk = blocking::spawn(move || {
        let (mut found, mut bytes) = (Vec::with_capacity(keys.len()), 0);
        for key in keys {
            let (length, copy) = read(&this, &key)?;
            bytes += length;
            if bytes > ANSWER_BYTES && !found.is_empty() {
                break;
            }
            found.push(copy);
        }
        Ok(found)
    });
    let found = walk.await.map_err(|_| errors::internal("reading many keys was broken off"))?;
    let found = found.map_err(|error: StoreError| store_failure(&error))?;
    // After they are read: what was closed meanwhile may have been written to elsewhere.
    match had_vote && node.vote.is_given() && is_the_layout(node, layout) {
        true => Ok(found),
        false => Err(errors::replica_closed()),
    }
}
