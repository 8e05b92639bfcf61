//! This node's side of a comparison: its sums, exact as of a checkpoint, and the digests in a leaf.
//! Both read the database, so they are had on threads that may wait, and few at a time.

use bytes::Bytes;
use kvd_cluster::node::wire::key_from_peer;
use kvd_cluster::store_errors::store_failure;
use kvd_core::id::KeyspaceId;
use kvd_core::repair::anti_entropy::{self, SPANS_MAX, Stretch};
use kvd_core::repair::merkle::{self, Leaf, Span};
use kvd_net::errors::{self, Failure};
use kvd_runtime::{blocking, clock};
use kvd_storage::{Digests, Store, StoreError};
use proto::v1::{DigestsAnswer, DigestsCall, KeyDigest, TreeAnswer, TreeCall};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, Semaphore};

/// Of the time, checkpoints that comparing asks for may take one part in so many: each costs a sync
/// of every file.
const CHECKPOINT_SHARE: u32 = 10;

/// Between two of them, at least and, however long one takes, at most.
const CHECKPOINT_PAUSE_MIN: Duration = Duration::from_millis(250);
const CHECKPOINT_PAUSE_MAX: Duration = Duration::from_secs(3);

/// Reads of the tree at once, at most; one more waits. Requests need the disk too.
const READS_MAX: usize = 4;

/// Digests of a leaf that are in memory at once, about.
pub const DIGESTS_MAX: usize = 64 * 1024;

/// Of more a peer is told runs, if it asks for them.
const LISTED_MAX: usize = 4 * anti_entropy::RUN_RECORDS;

/// A node's Merkle tree, and what reads of it share.
pub struct Tree {
    store: Store,
    /// When the last checkpoint that comparing asked for began, and how long it took.
    checkpointed: Mutex<Option<(Instant, Duration)>>,
    reads: Semaphore,
}

impl Tree {
    /// That of a store.
    pub fn of(store: Store) -> Arc<Self> {
        Arc::new(Self { store, checkpointed: Mutex::default(), reads: Semaphore::new(READS_MAX) })
    }

    /// Returns once the sums have in them all that was acknowledged before the call. Who comes while
    /// another's checkpoint is being made waits for the next, together with all others.
    pub async fn freshen(&self) -> Result<(), Failure> {
        let came = clock::now();
        let mut last = self.checkpointed.lock().await;
        if let Some((last, took)) = *last {
            if last >= came {
                return Ok(());
            }
            let pause = (took * CHECKPOINT_SHARE).clamp(CHECKPOINT_PAUSE_MIN, CHECKPOINT_PAUSE_MAX);
            tokio::time::sleep_until((last + pause).into()).await;
        }
        let began = clock::now();
        let done = self.store.checkpoint().await;
        done.map_err(|_| errors::storage_dropped())?.map_err(|error| store_failure(&error))?;
        *last = Some((began, began.elapsed()));
        Ok(())
    }

    /// The sums of `spans` of a keyspace's tree.
    pub async fn sums(&self, keyspace: KeyspaceId, spans: Vec<Span>) -> Result<Vec<u128>, Failure> {
        self.read(move |store| store.sums(keyspace, &spans)).await
    }

    /// The digests in a stretch of a leaf, up to about `limit` of them.
    pub async fn digests(
        &self,
        keyspace: KeyspaceId,
        place: u32,
        (after, through): Stretch,
        limit: usize,
    ) -> Result<Digests, Failure> {
        self.read(move |store| {
            let (mut all, mut after) = (Digests::default(), after);
            loop {
                let page = store.digests(keyspace, place, (after.as_ref(), through.as_ref()))?;
                all.records.extend(page.records);
                all.more = page.more;
                if !all.more || all.records.len() >= limit {
                    return Ok(all);
                }
                let last = all.records.last().map(|(key, _)| key.clone());
                after = last.and_then(|key| key_from_peer(keyspace.0, key).ok());
            }
        })
        .await
    }

    /// Whether the tree's sum of a leaf is not that of what is in it now: it is wrong, or there was a
    /// write after the last checkpoint.
    pub async fn seems_wrong(&self, keyspace: KeyspaceId, place: u32) -> Result<bool, Failure> {
        let span = Span { first: place, leaves: 1 };
        let stored = self.sums(keyspace, vec![span]).await?;
        let mut leaf = Leaf::default();
        let mut after = None;
        loop {
            let listed = self.digests(keyspace, place, (after, None), DIGESTS_MAX).await?;
            listed.records.iter().for_each(|(_, digest)| leaf.add(*digest));
            let last = listed.records.last().filter(|_| listed.more);
            after = last.and_then(|(key, _)| key_from_peer(keyspace.0, key.clone()).ok());
            if after.is_none() {
                break;
            }
        }
        Ok(stored != merkle::sums(&[span], [(place, leaf)]))
    }

    /// Rebuilds leaves from their records; returns how many were wrong.
    pub async fn rebuild(&self, keyspace: KeyspaceId, places: Vec<u32>) -> Result<u64, Failure> {
        self.read(move |store| store.set_leaves_right(keyspace, &places)).await
    }

    /// Reads the store on a thread that may wait, few at a time.
    pub async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Failure> {
        let _place = self.reads.acquire().await;
        let store = self.store.clone();
        let done = blocking::spawn(move || work(&store)).await;
        done.map_err(|_| errors::internal("a look at the tree was broken off"))?
            .map_err(|error| store_failure(&error))
    }

    // === asked by a peer ===

    /// Answers a peer that compares.
    pub async fn sums_asked(&self, ask: TreeCall) -> Result<TreeAnswer, Failure> {
        let spans = ask.spans.iter().map(|span| Span::checked(span.first, span.leaves));
        let spans: Option<Vec<Span>> = spans.collect();
        let fit = |spans: &Vec<Span>| {
            spans.len() <= SPANS_MAX && spans.is_sorted_by(|span, next| span.end() <= next.first)
        };
        let spans = spans.filter(fit).ok_or_else(|| {
            errors::argument("the spans are no spans", "too many, out of order, or beyond the ring")
        })?;
        if ask.fresh {
            self.freshen().await?;
        }
        let sums = self.sums(KeyspaceId(ask.keyspace), spans).await?;
        let sums = sums.into_iter().map(|sum| Bytes::copy_from_slice(&sum.to_be_bytes()));
        Ok(TreeAnswer { sums: sums.collect(), ballots: self.store.ballots_through() })
    }

    /// Answers a peer that has found a leaf unlike its own.
    pub async fn digests_asked(&self, ask: DigestsCall) -> Result<DigestsAnswer, Failure> {
        let keyspace = KeyspaceId(ask.keyspace);
        if Span::checked(ask.place, 1).is_none() {
            return Err(errors::argument("there is no such leaf", ask.place.to_string()));
        }
        let end = |key: Bytes| match key.is_empty() {
            true => Ok(None),
            false => key_from_peer(ask.keyspace, key).map(Some),
        };
        let stretch = (end(ask.after_key)?, end(ask.through_key)?);
        let limit = if ask.runs { DIGESTS_MAX } else { 1 };
        let page = self.digests(keyspace, ask.place, stretch, limit).await?;
        let told = |key, digest: u128| {
            let digest = Bytes::copy_from_slice(&digest.to_be_bytes());
            KeyDigest { key, digest }
        };
        if ask.runs && page.records.len() > LISTED_MAX {
            let runs = anti_entropy::runs(&page.records).into_iter();
            let runs = runs.map(|run| told(run.last, run.sum)).collect();
            return Ok(DigestsAnswer { records: Vec::new(), more: page.more, runs });
        }
        let records = page.records.into_iter().map(|(key, digest)| told(key, digest.0));
        Ok(DigestsAnswer { records: records.collect(), more: page.more, runs: Vec::new() })
    }
}
