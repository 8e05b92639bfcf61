//! Drops partition copies that belong on other nodes or to dropped keyspaces, after handing off any
//! data that the new replicas lack.

use super::synchronize::{self, Levelled, Need};
use super::{Moves, PAGE_RECORDS, lock, verify};
use bytes::Bytes;
use futures_util::future::join_all;
use kvd_cluster::node::{Cluster, Node};
use kvd_cluster::replica::corrupt;
use kvd_core::id::KeyspaceId;
use kvd_core::key::Key;
use kvd_core::repair::merkle::{Digest, LEAF_BITS, LEAVES, Span};
use kvd_core::version::object::Object;
use kvd_net::errors::Failure;
use kvd_runtime::blocking;
use kvd_storage::record;
use proto::token::Token;
use proto::v1::Level;
use std::sync::Arc;

/// Drops the partition copies that no active layout assigns to this node, once their replicas are
/// in sync with it. If `fresh` is set, also considers records written since the last checkpoint.
pub(super) async fn give_up_what_is_not_ours(moves: &Moves, fresh: bool) -> Result<(), String> {
    let node = &moves.node;
    let cluster = node.cluster().map_err(|failure| failure.what)?;
    let bits = cluster.history.bits();
    if fresh {
        moves.tree.freshen().await.map_err(|failure| failure.what)?;
    }
    let mut owed = Vec::new();
    for keyspace in cluster.history.keyspaces() {
        for partition in foreign(moves, &cluster, keyspace).await? {
            let configs = cluster.history.configs_of(keyspace, partition);
            let Some(newest) = configs.last() else { continue };
            owed.push(Need {
                keyspace,
                partition,
                origin: None,
                under: newest.origin,
                candidates: newest.members.clone(),
                needed: newest.write_quorum(newest.w).into(),
            });
        }
    }
    // Verify first: a copy repaired by verification may lack writes that only this node has, which
    // anti-entropy then finds.
    let unproven = verify::by_heirs(moves, &cluster, &mut owed).await;
    let Levelled { done, mut why } = synchronize::bring_level(moves, &cluster, &owed).await;
    why.extend(unproven);
    for it in owed.iter().zip(&done).filter_map(|(it, done)| done.then_some(it)) {
        let is_not_ours = || {
            let now = node.cluster().map_err(|failure| failure.what)?;
            let (history, me) = (&now.history, node.uid);
            Ok::<_, String>(history.bits() == bits && !history.holds(me, it.keyspace, it.partition))
        };
        // Block layout changes while dropping. This node may have become a replica again, and
        // writes that it has since acknowledged must be kept.
        let unchanging = node.layouts.changing.lock().await;
        if !is_not_ours()? {
            continue;
        }
        let range = Token::range(it.partition, bits);
        let GivenUp { damaged, .. } = give_up(node, it.keyspace, range).await?;
        drop(unchanging); // peers may need to exchange layouts with this node before they can respond
        heal_last(node, &damaged).await;
        let _unchanging = node.layouts.changing.lock().await;
        if is_not_ours()? {
            remove(node, &damaged).await?;
        }
        moves.got_on();
    }
    give_up_what_was_dropped(moves).await?;
    match done.iter().filter(|done| !**done).count() {
        0 => Ok(()),
        left => {
            let why = why.iter().map(|(uid, why)| format!("{}: {why}", cluster.name_of(*uid)));
            let why = why.fold(String::new(), |all, why| format!("{all}; {why}"));
            Err(format!("{left} partitions have too few verified, in-sync replicas{why}"))
        }
    }
}

/// Returns whether this node may still hold data of a dropped keyspace.
pub(super) fn is_any_dropped(moves: &Moves) -> bool {
    let Ok(cluster) = moves.node.cluster() else { return false };
    let gone = lock(&moves.dropped);
    cluster.layout.dropped().any(|keyspace| !gone.contains(&keyspace))
}

/// Removes the remaining data of dropped keyspaces. This is repeated until a pass finds nothing,
/// because a transfer page or hint may have been in flight. It waits until the layout is settled,
/// because a node that has not seen the drop may have changed the keyspace, which then survives.
async fn give_up_what_was_dropped(moves: &Moves) -> Result<(), String> {
    let node = &moves.node;
    let cluster = node.cluster().map_err(|failure| failure.what)?;
    if !cluster.history.is_settled() {
        return Ok(());
    }
    for keyspace in cluster.layout.dropped() {
        let given_up = give_up(node, keyspace, (Token(0), Token(u128::MAX))).await?;
        remove(node, &given_up.damaged).await?;
        if given_up.found == 0 {
            lock(&moves.dropped).insert(keyspace);
        }
    }
    Ok(())
}

/// Returns the partitions that this node has data for but does not own.
async fn foreign(
    moves: &Moves,
    cluster: &Arc<Cluster>,
    keyspace: KeyspaceId,
) -> Result<Vec<u32>, String> {
    let (history, me) = (Arc::clone(&cluster.history), moves.node.uid);
    let bits = history.bits();
    let not_held = blocking::spawn(move || {
        (0..1_u32 << bits).filter(|p| !history.holds(me, keyspace, *p)).collect::<Vec<u32>>()
    });
    let not_held = not_held.await.map_err(|_| "failed to list the unowned partitions")?;
    let spans: Vec<Span> =
        not_held.iter().map(|partition| Span::of_partition(*partition, 1 << bits)).collect();
    if bits > LEAF_BITS {
        return Ok(Vec::new()); // a Merkle leaf would cover several partitions
    }
    let mut found = Vec::new();
    for (partitions, spans) in not_held.chunks(1024).zip(spans.chunks(1024)) {
        let sums = moves.tree.sums(keyspace, spans.to_vec()).await;
        let sums = sums.map_err(|failure| failure.what)?;
        let there = partitions.iter().zip(sums).filter(|(_, sum)| *sum != 0);
        found.extend(there.map(|(partition, _)| *partition));
    }
    Ok(found)
}

/// The result of dropping the records in a token range.
#[derive(Default)]
struct GivenUp {
    /// The number of records found in the range.
    found: usize,
    /// The corrupt or partial records, which have not been removed yet.
    damaged: Vec<Seen>,
}

/// A key and the digest that its record had when it was scanned.
type Seen = (Key, Digest);

/// Removes this node's records in a token range, except corrupt ones and those that have changed
/// since they were scanned.
async fn give_up(
    node: &Arc<Node>,
    keyspace: KeyspaceId,
    (first, last): (Token, Token),
) -> Result<GivenUp, String> {
    let (mut from, mut given_up) = ((first, Bytes::new()), GivenUp::default());
    loop {
        let (store, place) = (node.store.clone(), from.clone());
        let page =
            blocking::spawn(move || store.scan(keyspace, &place, last, &[], PAGE_RECORDS as usize));
        let page = page.await.map_err(|_| "failed to scan the records to drop")?;
        let page = page.map_err(|error| error.to_string())?;
        given_up.found += page.entries.len();
        let mut whole = Vec::with_capacity(page.entries.len());
        for (key, object) in page.entries {
            let Ok(key) = Key::new(keyspace, key) else { continue };
            let digest = Digest::of(&record::stored_key(&key), &object);
            let seen = if object.is_partial() { &mut given_up.damaged } else { &mut whole };
            seen.push((key, digest));
        }
        remove(node, &whole).await?;
        match page.through {
            Some(through) => from = through,
            None => return Ok(given_up),
        }
    }
}

/// Removes the given records, except those whose digest has changed.
async fn remove(node: &Node, copies: &[Seen]) -> Result<(), String> {
    for copies in copies.chunks(PAGE_RECORDS as usize) {
        let gone = copies.iter().map(|(key, digest)| node.store.give_up(key.clone(), *digest));
        for gone in join_all(gone.collect::<Vec<_>>()).await {
            gone.map_err(|_| "storage stopped")?.map_err(|error| error.to_string())?;
        }
    }
    Ok(())
}

/// Tries to repair corrupt records before they are dropped. A repaired record has a new digest, so
/// it goes through anti-entropy before it is dropped. The others are dropped as they are, because
/// they hold nothing readable and the new owners have no better copy. Records that no node has are
/// reported as lost.
async fn heal_last(node: &Arc<Node>, damaged: &[Seen]) {
    let keys: Vec<Key> = damaged.iter().map(|(key, _)| key.clone()).collect();
    let is_lost = |copy: &Object| copy.is_partial() && copy.clock().is_empty();
    let copies = corrupt::in_background(node, &keys).await;
    let lost = copies.iter().filter(|copy| copy.as_ref().is_ok_and(is_lost)).count();
    if lost > 0 {
        let text = format!("{lost} records are lost: they are corrupt on this node and no other node has them");
        node.events.add(Level::Degraded, text);
    }
}

/// Returns whether this leaving node has handed off all its partitions and hints.
pub(super) async fn holds_nothing(moves: &Moves, cluster: &Arc<Cluster>) -> Result<bool, Failure> {
    let node = &moves.node;
    let (history, me) = (Arc::clone(&cluster.history), node.uid);
    let part = blocking::spawn(move || {
        // Dropped keyspaces need no handoff; see `History::waits_for_any`.
        let keyspaces: Vec<_> = history.head().keyspaces().keys().copied().collect();
        let mut all = keyspaces.iter().flat_map(|k| (0..1 << history.bits()).map(move |p| (k, p)));
        all.any(|(keyspace, partition)| history.holds(me, *keyspace, partition))
    });
    if part.await.unwrap_or(true) {
        return Ok(false);
    }
    moves.hints.pass_on(cluster).await;
    if !node.store.hint_totals().values().all(|totals| totals.keys == 0) {
        return Ok(false);
    }
    moves.tree.freshen().await?;
    for keyspace in cluster.layout.keyspaces().keys().copied() {
        let sums = moves.tree.sums(keyspace, vec![Span { first: 0, leaves: LEAVES }]).await?;
        if sums != [0] {
            return Ok(false);
        }
    }
    Ok(true)
}
