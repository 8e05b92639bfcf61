//! Access to this node's Merkle hashes and record digests for anti-entropy. The hashes of wide
//! ranges reflect the last checkpoint. Hashes and digests are both read from the database, so reads
//! run on blocking threads with limited concurrency.

use bytes::Bytes;
use kvd_cluster::node::wire::key_from_peer;
use kvd_cluster::observed::vary_limit;
use kvd_cluster::store_errors::store_error_to_failure;
use kvd_core::id::KeyspaceId;
use kvd_core::repair::anti_entropy::{self, KeyRange, SPANS_MAX};
use kvd_core::repair::merkle::Span;
use kvd_net::errors::{self, Failure};
use kvd_runtime::task::boxed;
use kvd_runtime::{blocking, clock};
use kvd_storage::{DigestPage, Store, StoreError};
use proto::v1::{DigestsAnswer, DigestsCall, KeyDigest, TreeAnswer, TreeCall};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;

/// The minimum interval between the checkpoints that anti-entropy requests, as a multiple of the
/// last checkpoint's duration. Checkpoints are expensive because they sync every file, and a
/// multiple of 10 limits them to about 10% of elapsed time.
const CHECKPOINT_SHARE: u32 = 10;

/// The lower bound on the delay between the checkpoints that anti-entropy requests. The delay
/// scales with the last checkpoint's duration, up to `CHECKPOINT_PAUSE_MAX`. The scaling aims to
/// limit these checkpoints to one tenth of the elapsed time. Waiting rounds share the next
/// checkpoint.
const CHECKPOINT_PAUSE_MIN: Duration = Duration::from_millis(250);
const CHECKPOINT_PAUSE_MAX: Duration = Duration::from_secs(3);

/// Maximum number of concurrent Merkle tree reads. Additional reads are queued, which leaves disk
/// bandwidth for client requests.
const READS_MAX: usize = 4;

/// The approximate maximum number of record digests that are loaded from one Merkle leaf at a time.
pub const DIGESTS_MAX: usize = 64 * 1024;

/// Maximum number of record digests that a response lists individually. Above this limit, the
/// response contains one digest per run of consecutive records, provided that the peer asked for
/// that format.
const LISTED_MAX: usize = 4 * anti_entropy::RUN_RECORDS;

/// A handle to a node's Merkle tree. It limits the concurrency of reads and the frequency of
/// checkpoints.
pub struct MerkleTree {
    store: Store,
    /// The start time and duration of the last checkpoint requested by anti-entropy.
    checkpointed: Mutex<Option<(Instant, Duration)>>,
    reads: Semaphore,
}

impl MerkleTree {
    /// Creates the Merkle tree accessor for a store.
    pub fn new(store: Store) -> Arc<Self> {
        Arc::new(Self { store, checkpointed: Mutex::default(), reads: Semaphore::new(READS_MAX) })
    }

    /// Waits until the Merkle hashes include every write that was acknowledged before this call.
    /// Concurrent callers are coalesced into a single checkpoint.
    pub async fn refresh(&self) -> Result<(), Failure> {
        self.refresh_through(clock::now()).await
    }

    /// Waits until the Merkle hashes include every write that was acknowledged before `through`.
    pub async fn refresh_through(&self, through: Instant) -> Result<(), Failure> {
        let mut last = self.checkpointed.lock().await;
        if let Some((last, took)) = *last {
            // Two readings of the clock can be equal, in which case their order is unknown.
            if last > through {
                return Ok(());
            }
            let pause = (took * CHECKPOINT_SHARE).clamp(CHECKPOINT_PAUSE_MIN, CHECKPOINT_PAUSE_MAX);
            tokio::time::sleep_until(last + pause).await;
        }
        let began = clock::now();
        let done = self.store.checkpoint().await;
        done.map_err(|_| errors::storage_writer_exited())?
            .map_err(|error| store_error_to_failure(&error))?;
        *last = Some((began, began.elapsed()));
        Ok(())
    }

    /// Returns the hashes of `spans` in a keyspace's tree.
    pub async fn read_hashes(
        &self,
        keyspace: KeyspaceId,
        spans: Vec<Span>,
    ) -> Result<Vec<u128>, Failure> {
        self.run_blocking_read(move |store| store.merkle_hashes(keyspace, &spans)).await
    }

    /// Reads the digests of the records in a key range within a Merkle leaf. Stops after
    /// approximately `limit` records.
    pub async fn read_digests(
        &self,
        keyspace: KeyspaceId,
        leaf_index: u32,
        (after, through): KeyRange,
        limit: usize,
    ) -> Result<DigestPage, Failure> {
        self.run_blocking_read(move |store| {
            let (mut all, mut after) = (DigestPage::default(), after);
            loop {
                let page =
                    store.list_digests(keyspace, leaf_index, after.as_ref(), through.as_ref())?;
                all.records.extend(page.records);
                all.has_more = page.has_more;
                if !all.has_more || all.records.len() >= limit {
                    return Ok(all);
                }
                let last = all.records.last().map(|(key, _)| key.clone());
                after = last.and_then(|key| key_from_peer(keyspace.0, key).ok());
            }
        })
        .await
    }

    /// Compares the given Merkle leaves with their records. Returns the number of leaves that were
    /// corrected.
    pub async fn verify_leaves(
        &self,
        keyspace: KeyspaceId,
        leaf_indexes: Vec<u32>,
    ) -> Result<u64, Failure> {
        self.run_blocking_read(move |store| store.verify_leaves(keyspace, &leaf_indexes)).await
    }

    /// Runs `work` against the store on a blocking thread, subject to the limit on concurrent
    /// reads.
    pub async fn run_blocking_read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Failure> {
        let _permit = self.reads.acquire().await;
        let store = self.store.clone();
        let done = blocking::spawn(move || work(&store)).await;
        done.map_err(|_| errors::internal_error("a Merkle tree read was aborted"))?
            .map_err(|error| store_error_to_failure(&error))
    }

    // === Requests from peers ===

    /// Handles a peer's request for Merkle hashes.
    #[boxed]
    pub async fn handle_hashes_request(&self, request: TreeCall) -> Result<TreeAnswer, Failure> {
        let spans = request.spans.iter().map(|span| Span::try_new(span.first, span.leaves));
        let spans: Option<Vec<Span>> = spans.collect();
        let fit = |spans: &Vec<Span>| {
            spans.len() <= SPANS_MAX && spans.is_sorted_by(|span, next| span.end() <= next.first)
        };
        let spans = spans.filter(fit).ok_or_else(|| {
            errors::invalid_argument(
                "invalid Merkle tree spans",
                "the request has too many spans, or a span is out of order or extends beyond the \
                 ring",
            )
        })?;
        if request.fresh {
            let (now, slack) = (clock::now(), Duration::from_millis(request.slack_ms.into()));
            self.refresh_through(now.checked_sub(slack).unwrap_or(now)).await?;
        }
        let sums = self.read_hashes(KeyspaceId(request.keyspace), spans).await?;
        let sums = sums.into_iter().map(|sum| Bytes::copy_from_slice(&sum.to_be_bytes()));
        Ok(TreeAnswer { sums: sums.collect(), ballots: self.store.max_promised_time() })
    }

    /// Handles a peer's request for the record digests in a divergent leaf.
    #[boxed]
    pub async fn handle_digests_request(
        &self,
        request: DigestsCall,
    ) -> Result<DigestsAnswer, Failure> {
        let keyspace = KeyspaceId(request.keyspace);
        if Span::try_new(request.place, 1).is_none() {
            return Err(errors::invalid_argument(
                "Merkle tree leaf out of range",
                request.place.to_string(),
            ));
        }
        let end = |key: Bytes| match key.is_empty() {
            true => Ok(None),
            false => key_from_peer(request.keyspace, key).map(Some),
        };
        let key_range = (end(request.after_key)?, end(request.through_key)?);
        let limit = if request.runs { DIGESTS_MAX } else { 1 };
        let page = self.read_digests(keyspace, request.place, key_range, limit).await?;
        let to_wire = |key, digest: u128| {
            let digest = Bytes::copy_from_slice(&digest.to_be_bytes());
            KeyDigest { key, digest }
        };
        if request.runs && page.records.len() > vary_limit("listed digests", LISTED_MAX, 1) {
            let runs = anti_entropy::split_into_runs(&page.records).into_iter();
            let runs = runs.map(|run| to_wire(run.last, run.sum)).collect();
            return Ok(DigestsAnswer { records: Vec::new(), more: page.has_more, runs });
        }
        let records = page.records.into_iter().map(|(key, digest)| to_wire(key, digest.0));
        Ok(DigestsAnswer { records: records.collect(), more: page.has_more, runs: Vec::new() })
    }
}
