//! Removes data that this node no longer owns: partitions that have moved to other nodes, and
//! dropped keyspaces. Before a partition is removed, any writes that its new replicas are missing
//! are sent to them.

use super::synchronize::{self, SyncOutcome, SyncRequirement};
use super::{Rebalancer, verify};
use crate::repair::copy::PAGE_RECORDS;
use bytes::Bytes;
use kvd_cluster::membership::exchange;
use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::{Cluster, Node};
use kvd_cluster::replica::corrupt;
use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::key::Key;
use kvd_core::placement::history::History;
use kvd_core::quorum::pages::PageEntry;
use kvd_core::repair::merkle::{Digest, LEAF_BITS, LEAVES, Span};
use kvd_core::version::object::Object;
use kvd_net::errors::Failure;
use kvd_runtime::blocking;
use kvd_storage::record;
use proto::token::Token;
use proto::v1::Level;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Drops the partitions that no active layout assigns to this node. A partition is dropped only
/// after a write quorum of its replicas and all of its new replicas are in sync with this node. If
/// `fresh` is set, a storage checkpoint runs first so that the most recent writes are included.
pub(super) async fn drop_unowned_partitions(
    rebalancer: &Rebalancer,
    fresh: bool,
) -> Result<(), String> {
    let node = &rebalancer.node;
    let cluster = node.cluster().map_err(|failure| failure.what)?;
    let bits = cluster.history.partition_bits();
    if fresh {
        rebalancer.tree.refresh().await.map_err(|failure| failure.what)?;
    }
    let (mut owed, mut unsynced, mut waiting) = (Vec::new(), BTreeSet::new(), 0);
    // No successor ever receives a dropped or truncated keyspace, which is purged separately.
    for keyspace in cluster.layout.keyspaces().keys().copied() {
        for partition in find_unowned_partitions(rebalancer, &cluster, keyspace).await? {
            let configs = cluster.history.partition_configs(keyspace, partition);
            let Some((newest, earlier)) = configs.split_last() else { continue };
            let successors = newest.successors(earlier);
            // Anti-entropy is not rate limited, so it must not overtake a successor's transfer.
            if let Some(uid) = successors.iter().find(|uid| !newest.has_complete_copy(**uid)) {
                unsynced.insert(*uid);
                waiting += 1;
                continue;
            }
            let require = |needed, candidates| SyncRequirement {
                keyspace,
                partition,
                origin: None,
                is_new: false,
                under: newest.origin,
                candidates,
                needed,
            };
            // The writes that only this node has were acknowledged in its region, so other regions are
            // needed only if this one no longer stores the keyspace.
            let quorum = match newest.groups().find(|it| it.region == Some(&cluster.region)) {
                Some(group) => require(group.cap_quorum(newest.w).into(), group.members.to_vec()),
                None => require(newest.write_quorum(newest.w).into(), newest.members.clone()),
            };
            owed.push([require(successors.len(), successors), quorum]);
        }
    }
    // Verify first: a copy repaired by verification may lack writes that only this node has, which
    // anti-entropy then finds.
    let unverified = verify::verify_new_owners(rebalancer, &cluster, owed.as_flattened_mut()).await;
    let SyncOutcome { done, mut why } =
        synchronize::sync_partitions(rebalancer, &cluster, owed.as_flattened()).await;
    why.extend(unverified);
    why.extend(unsynced.into_iter().map(|uid| (uid, "it has not received them yet".to_owned())));
    for ([it, _], done) in owed.iter().zip(done.chunks(2)) {
        if done.contains(&false) {
            waiting += 1;
            continue;
        }
        let is_unowned = || {
            let now = node.cluster().map_err(|failure| failure.what)?;
            let (history, me) = (&now.history, node.uid);
            Ok::<_, String>(
                history.partition_bits() == bits
                    && !history.is_replica_of(me, it.keyspace, it.partition),
            )
        };
        let range = Token::range(it.partition, bits);
        let DropOutcome { damaged, .. } = drop_range(node, it.keyspace, range, &is_unowned).await?;
        repair_before_drop(node, &damaged).await;
        remove_unchanged_records(node, damaged, &is_unowned).await?;
        rebalancer.record_progress();
    }
    purge_dropped_keyspaces(rebalancer).await?;
    match waiting {
        0 => Ok(()),
        left => {
            let reason =
                why.iter().map(|(uid, reason)| format!("{}: {reason}", cluster.name_of(*uid)));
            let reason = reason.fold(String::new(), |all, reason| format!("{all}; {reason}"));
            Err(format!(
                "cannot drop {left} partitions yet: not enough of their new replicas are \
                 verified and in sync{reason}"
            ))
        }
    }
}

/// Returns whether this node may still hold data of a dropped keyspace.
pub(super) fn has_dropped_keyspace_data(rebalancer: &Rebalancer) -> bool {
    let Ok(cluster) = rebalancer.node.cluster() else { return false };
    let gone = rebalancer.dropped.lock();
    cluster.layout.dropped().any(|keyspace| !gone.contains(&keyspace))
}

/// Removes the remaining data of dropped keyspaces.
///
/// Nothing is removed until the drop has settled, because no quorum can serve the keyspace after that.
///
/// An in-flight transfer page or hint can add records during a cleanup pass. A keyspace is
/// therefore marked as purged only after a pass finds no records.
async fn purge_dropped_keyspaces(rebalancer: &Rebalancer) -> Result<(), String> {
    let node = &rebalancer.node;
    let cluster = node.cluster().map_err(|failure| failure.what)?;
    if !cluster.history.is_settled() {
        return Ok(());
    }
    // The layout lists a bounded number of dropped keyspaces, which also bounds this set.
    rebalancer.dropped.lock().retain(|keyspace| cluster.layout.has_dropped(*keyspace));
    let purged = rebalancer.dropped.lock().clone();
    for keyspace in cluster.layout.dropped().filter(|keyspace| !purged.contains(keyspace)) {
        let outcome =
            drop_range(node, keyspace, (Token(0), Token(u128::MAX)), &|| Ok(true)).await?;
        remove_unchanged_records(node, outcome.damaged, &|| Ok(true)).await?;
        if outcome.found == 0 {
            rebalancer.dropped.lock().insert(keyspace);
        }
    }
    Ok(())
}

/// Returns the partitions of a keyspace that still have data on this node but are no longer
/// assigned to it.
async fn find_unowned_partitions(
    rebalancer: &Rebalancer,
    cluster: &Arc<Cluster>,
    keyspace: KeyspaceId,
) -> Result<Vec<u32>, String> {
    let (history, me) = (Arc::clone(&cluster.history), rebalancer.node.uid);
    let bits = history.partition_bits();
    let owned = blocking::spawn(move || list_owned_partitions(&history, me, keyspace)).await;
    let owned = owned.map_err(|_| "failed to list the owned partitions")?;
    // Bisect the gaps between the owned partitions. They cover most of the ring, and are usually empty.
    let starts = std::iter::once(0).chain(owned.iter().map(|partition| partition + 1));
    let gaps = starts.zip(owned.iter().copied().chain([1 << bits]));
    let mut gaps: Vec<(u32, u32)> = gaps.filter(|(start, end)| start < end).collect();
    let (shift, mut found) = (LEAF_BITS - bits, Vec::new());
    while !gaps.is_empty() {
        let span = |&(start, end): &(u32, u32)| Span {
            first: start << shift,
            leaves: (end - start) << shift,
        };
        let hashes = rebalancer.tree.read_hashes(keyspace, gaps.iter().map(span).collect()).await;
        let hashes = hashes.map_err(|failure| failure.what)?;
        for ((start, end), hash) in std::mem::take(&mut gaps).into_iter().zip(hashes) {
            match start.midpoint(end) {
                _ if hash == 0 => {}
                middle if middle == start => found.push(start),
                middle => gaps.extend([(start, middle), (middle, end)]),
            }
        }
    }
    found.sort_unstable();
    Ok(found)
}

fn list_owned_partitions(history: &History, me: Uid, keyspace: KeyspaceId) -> Vec<u32> {
    let mut owned = history.partitions_of(me, keyspace);
    owned.retain(|partition| history.is_replica_of(me, keyspace, *partition));
    owned
}

/// Reports that this node stores only what the newest layout in `cluster` allows, once it has
/// handed off all other copies and hints. See [`History::with_handoff_report`].
pub(super) async fn complete_handoff(
    rebalancer: &Rebalancer,
    cluster: &Arc<Cluster>,
) -> Result<(), String> {
    let node = &rebalancer.node;
    if cluster.history.transitions().has_outgoing_partitions(node.uid) {
        return Ok(());
    }
    // The store now rejects misplaced writes. Wait for those that it accepted earlier.
    let barrier = node.store.merge_all(Vec::new()).await;
    barrier.map_err(|_| "storage stopped")?.map_err(|error| error.to_string())?;
    rebalancer.hints.hand_off_misplaced(cluster).await?;
    rebalancer.tree.refresh().await.map_err(|failure| failure.what)?;
    for keyspace in cluster.layout.keyspaces().keys() {
        if !find_unowned_partitions(rebalancer, cluster, *keyspace).await?.is_empty() {
            node.layouts.flag_stray_records();
            return Ok(());
        }
    }
    let update = |history: &History| {
        Ok((history.head().id() == cluster.layout.id())
            .then(|| history.clone().with_handoff_report(node.uid)))
    };
    exchange::update_history(node, update).await.map(drop).map_err(|failure| failure.what)
}

/// The result of dropping the records in a token range.
#[derive(Default)]
struct DropOutcome {
    /// The number of records found in the range.
    found: usize,
    /// The corrupt or partial records, which have not been removed yet.
    damaged: Vec<ScannedRecord>,
}

/// A key and the digest that its record had when it was scanned.
type ScannedRecord = (Key, Digest);

/// Returns whether the records that are being dropped are still unowned.
type OwnershipCheck<'a> = &'a (dyn Fn() -> Result<bool, String> + Sync);

/// Removes this node's records in a token range. Corrupt records are returned to the caller instead
/// of being removed, and records that change after the scan are kept.
async fn drop_range(
    node: &Arc<Node>,
    keyspace: KeyspaceId,
    (first, last): (Token, Token),
    is_unowned: OwnershipCheck<'_>,
) -> Result<DropOutcome, String> {
    let (mut from, mut outcome) = ((first, Bytes::new()), DropOutcome::default());
    loop {
        let (store, position) = (node.store.clone(), from.clone());
        let page = blocking::spawn(move || {
            store.scan_outlines(keyspace, &position, last, &[], PAGE_RECORDS as usize)
        });
        let page = page.await.map_err(|_| "failed to scan the records to drop")?;
        let page = page.map_err(|error| error.to_string())?;
        outcome.found += page.entries.len();
        let mut intact = Vec::with_capacity(page.entries.len());
        for (key, entry) in page.entries {
            let Ok(key) = Key::new(keyspace, key) else { continue };
            let stored_key = record::build_stored_key(&key);
            let digest = match &entry {
                PageEntry::Full(object) => Digest::from_object(&stored_key, object),
                PageEntry::Outline(outline) => Digest::from_outline(&stored_key, outline, false),
            };
            let seen = if entry.is_partial() { &mut outcome.damaged } else { &mut intact };
            seen.push((key, digest));
        }
        remove_unchanged_records(node, intact, is_unowned).await?;
        match page.through {
            Some(through) => from = through,
            None => return Ok(outcome),
        }
    }
}

/// Removes the given records. A record is kept if its digest has changed since it was scanned.
async fn remove_unchanged_records(
    node: &Node,
    records: Vec<ScannedRecord>,
    is_unowned: OwnershipCheck<'_>,
) -> Result<(), String> {
    if records.is_empty() {
        return Ok(());
    }
    // Block layout changes during the removal. This node may have become a replica again, and
    // writes that it has since acknowledged must be kept.
    let _layout_guard = exchange::lock_and_persist(node).await.map_err(|failure| failure.what)?;
    if !is_unowned()? {
        return Ok(());
    }
    let removed = node.store.drop_copies(records).await;
    removed.map_err(|_| "storage stopped")?.map_err(|error| error.to_string())
}

/// Tries to repair corrupt records before they are dropped.
///
/// A repaired record gets a new digest, so it is kept until anti-entropy has sent it to the new
/// owners. An unrepairable record can be dropped, because it contains no readable data. If no other
/// node has the record either, its loss is reported as an event.
async fn repair_before_drop(node: &Arc<Node>, damaged: &[ScannedRecord]) {
    let keys: Vec<Key> = damaged.iter().map(|(key, _)| key.clone()).collect();
    let copies = corrupt::repair_in_background(node, &keys).await;
    let lost = copies.iter().filter(|copy| copy.as_ref().is_ok_and(Object::is_lost)).count();
    if lost > 0 {
        let text = format!(
            "lost {lost} records: the local copies are corrupt and no other node has a copy"
        );
        node.events.add(EventCode::DataLoss, Level::Degraded, text);
    }
}

/// Returns whether this leaving node has handed off all its partitions and hints.
pub(super) async fn has_handed_off_everything(
    rebalancer: &Rebalancer,
    cluster: &Arc<Cluster>,
) -> Result<bool, Failure> {
    let node = &rebalancer.node;
    // Hints go first, because a partition may have to wait for a successor that is down.
    rebalancer.hints.hand_off_all(cluster).await;
    let (history, me) = (Arc::clone(&cluster.history), node.uid);
    let part = blocking::spawn(move || {
        // Dropped keyspaces need no handoff.
        let mut keyspaces = history.head().keyspaces().keys();
        keyspaces.any(|keyspace| !list_owned_partitions(&history, me, *keyspace).is_empty())
    });
    if part.await.unwrap_or(true) {
        return Ok(false);
    }
    if !node.store.hint_totals().values().all(|totals| totals.keys == 0) {
        return Ok(false);
    }
    rebalancer.tree.refresh().await?;
    for keyspace in cluster.layout.keyspaces().keys().copied() {
        let sums =
            rebalancer.tree.read_hashes(keyspace, vec![Span { first: 0, leaves: LEAVES }]).await?;
        if sums != [0] {
            return Ok(false);
        }
    }
    Ok(true)
}
