//! A single anti-entropy round, which compares this node's data with a peer's and repairs the
//! differences. If the nodes are already in sync, a round costs one RPC per keyspace.

use super::copy;
use super::merkle_tree::MerkleTree;
use bytes::Bytes;
use futures_util::future::{join, join_all};
use kvd_cluster::node::lane::{CallError, Lane};
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, Node};
use kvd_cluster::observed::vary_limit;
use kvd_cluster::proposer;
use kvd_cluster::replica::corrupt::read_with_repair;
use kvd_cluster::replica::{ReplicaCopy, ReplicaTarget, merge_local, merge_remote, read_copy};
use kvd_core::id::{KeyspaceId, LayoutId};
use kvd_core::key::Key;
use kvd_core::membership::round_trip::pipeline_depth;
use kvd_core::paxos::Register;
use kvd_core::placement::partners::PartnerState;
use kvd_core::repair::anti_entropy::{
    Divergence, KeyRange, MerkleDescent, RUN_RECORDS, RecordRun, SPANS_MAX, find_dense_ranges,
    find_divergent_keys, find_divergent_runs, find_shared_spans,
};
use kvd_core::repair::merkle::{Digest, Span, find_divergent_spans};
use kvd_core::version::object::Object;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_storage::CopyPriority;
use proto::v1::{DigestsCall, KeyDigest, TreeCall, TreeSpan, answer, call};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of Merkle leaves that are compared concurrently. Comparing a leaf fetches its
/// record digests from both nodes.
const LEAVES_MAX: usize = 64;

/// Maximum number of keys that are repaired concurrently. This limit bounds the number of objects
/// in memory.
const KEYS_MAX: usize = 16;

/// The expected size of the objects in flight up to which a round with a distant peer exceeds
/// [`KEYS_MAX`].
const WINDOW_BYTES: usize = 16 * 1024 * 1024;

/// Maximum number of suspect Merkle leaves that one round rechecks. A leaf is suspect if its hashes
/// differ between the nodes although its records match. Additional suspect leaves are left for
/// later rounds.
const SUSPECTS_MAX: usize = 64;

/// The number of times that a differing Merkle leaf is compared again before its records are
/// listed. A write that is in flight to one of the nodes makes a leaf differ briefly.
const RECHECKS: usize = 8;
const RECHECK_DELAY: Duration = Duration::from_millis(5);

/// If more leaves than this differ, rechecking stops after a pass that resolves none of them.
const RECHECKED_LEAVES_MAX: usize = 64;

/// Timeout for a Merkle tree call. A timeout aborts the round.
const TREE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a call that reads or repairs one key.
const KEY_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for requesting up-to-date Merkle hashes from a peer. The timeout is long because the
/// peer must first run a storage checkpoint, in which an older release also merges all sorted runs.
const FRESH_TIMEOUT: Duration = Duration::from_secs(600);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum time to wait for a busy peer before each batch of repairs. The cap ensures that repair
/// slows down under load but never stops.
const BACKOFF_MAX: Duration = Duration::from_millis(500);
const BACKOFF_STEP: Duration = Duration::from_millis(50);

/// An anti-entropy round in progress.
pub struct AntiEntropyRound<'a> {
    node: &'a Arc<Node>,
    tree: &'a MerkleTree,
    cluster: &'a Arc<Cluster>,
    peer: &'a Arc<Peer>,
    /// Whether both nodes have refreshed their Merkle hashes during this round.
    is_fresh: bool,
    /// If set, the round needs to compare only the writes before this time, and can therefore reuse
    /// any later checkpoint.
    pub horizon: Option<Instant>,
    /// The Merkle leaves whose hashes differ between the two nodes although their records match.
    suspects: Vec<(KeyspaceId, u32)>,
    /// The number of local Merkle leaves that had incorrect hashes and were rebuilt.
    pub rebuilt: u64,
    /// The number of divergent keys that could not be repaired.
    pub unrepaired: u64,
    /// The number of keys that are up to date on this node, but that the peer has no disk space for.
    /// They do not keep this node from counting as synchronized.
    pub unsent: u64,
    /// The error message from the most recent repair failure.
    pub last_error: String,
    /// The keys and groups of Merkle leaf ranges that are still out of sync after this round.
    divergent: Divergence<SpanGroupId>,
    /// The layout transition that this round is part of, if any, as `(new layout, old layout)`. The
    /// peer must have received the new layout and must still serve reads under the old one.
    transition: Option<(LayoutId, LayoutId)>,
    /// A callback that receives the number of repaired keys. The callback is `None` during
    /// rebalancing, because transferred keys are not counted as repairs.
    on_repaired: Option<&'a (dyn Fn(u64) + Send + Sync)>,
    /// Whether the peer has lost data. If so, this round merges only the keys that the peer still
    /// has. The peer fetches its missing keys in its own rounds.
    is_lossy: bool,
    /// The size of the largest object that the round has repaired.
    largest_bytes: AtomicUsize,
}

impl<'a> AntiEntropyRound<'a> {
    /// Creates an anti-entropy round with `peer`. After each batch, `on_repaired` is called with
    /// the number of keys that were repaired.
    pub fn new(
        node: &'a Arc<Node>,
        tree: &'a MerkleTree,
        cluster: &'a Arc<Cluster>,
        peer: &'a Arc<Peer>,
        on_repaired: Option<&'a (dyn Fn(u64) + Send + Sync)>,
    ) -> Self {
        Self {
            node,
            tree,
            cluster,
            peer,
            is_fresh: false,
            horizon: None,
            suspects: Vec::new(),
            rebuilt: 0,
            unrepaired: 0,
            unsent: 0,
            last_error: String::new(),
            divergent: Divergence::default(),
            transition: None,
            on_repaired,
            is_lossy: false,
            largest_bytes: AtomicUsize::new(0),
        }
    }
}

/// The Merkle leaf ranges to compare, grouped by `SpanGroupId`.
///
/// A group ID contains the keyspace and the layout under which the peer is a replica. During a
/// layout transition, it also contains the layout that introduced the new replica set. Throughout
/// the round, the peer must have the new layout and must still serve reads under the old one.
pub type SpanGroups = BTreeMap<SpanGroupId, Vec<Span>>;
pub type SpanGroupId = (KeyspaceId, LayoutId, Option<LayoutId>);

/// Synchronizes the given Merkle tree spans with a peer. Returns the ranges that still diverge, and
/// the most recent error message. If the peer has lost data, only the keys that it has are merged.
///
/// # Errors
///
/// Fails if the round was aborted. The state of every span is then unknown.
pub async fn sync_with_peer(
    node: &Arc<Node>,
    tree: &MerkleTree,
    cluster: &Arc<Cluster>,
    peer: &Arc<Peer>,
    work: SpanGroups,
    peer_state: PartnerState,
) -> Result<(Divergence<SpanGroupId>, String), String> {
    let mut round = AntiEntropyRound::new(node, tree, cluster, peer, None);
    round.is_lossy = peer_state == PartnerState::LostData;
    for (id, mut spans) in work {
        let (keyspace, under, origin) = id;
        spans.sort_unstable();
        spans.dedup();
        round.transition = origin.map(|origin| (origin, under));
        let compared = round.compare_and_check_replica_set(keyspace, spans).await;
        if let Err(reason) = compared {
            if !peer.is_usable() {
                return Err(reason);
            }
            round.divergent.add_failed_work(id);
            round.last_error = reason;
        }
    }
    round.recheck_suspect_leaves().await?;
    // Omit the key count from the message, because long stalls are identified by an unchanging
    // reason.
    Ok((round.divergent, round.last_error))
}

/// The outcome of repairing a key that appeared to differ.
enum KeyRepairOutcome {
    /// Both replicas already had the same object. The apparent difference was caused by an
    /// in-flight write.
    Equal,
    Repaired,
    /// This node has the merged object, but the peer has no disk space for it.
    Unsent,
    Failed(String),
}

impl AntiEntropyRound<'_> {
    /// Runs anti-entropy on all partitions that this node shares with the peer.
    ///
    /// # Errors
    ///
    /// Returns an error message if the round was aborted.
    pub async fn compare_and_repair(&mut self) -> Result<(), String> {
        let cluster = self.cluster;
        let find = |table| {
            (table, find_shared_spans(&cluster.layout, table, self.node.uid, self.peer.uid))
        };
        let shared: BTreeMap<_, Vec<Span>> = cluster.layout.tables().keys().map(find).collect();
        for keyspace in cluster.layout.keyspaces().values() {
            let spans =
                self.adjust_for_transitions(keyspace.id(), shared[&keyspace.table()].clone());

            // A node outside the keyspace's regions has no promises to adopt.
            let is_outside = |uid| {
                cluster.history.region_of(uid).is_some_and(|region| !keyspace.is_in_region(region))
            };
            if !spans.is_empty() || !(is_outside(self.node.uid) || is_outside(self.peer.uid)) {
                self.compare_keyspace(keyspace.id(), spans).await?;
            }
        }
        self.recheck_suspect_leaves().await
    }

    /// Returns the spans to compare, given those that both nodes replicate in the newest layout.
    fn adjust_for_transitions(&self, keyspace: KeyspaceId, mut spans: Vec<Span>) -> Vec<Span> {
        let history = &self.cluster.history;
        if history.is_settled() {
            return spans;
        }

        // Partitions in transition are left to rebalancing, because repair is not rate limited.
        if self.node.read_eligibility.is_eligible() {
            spans.retain(|span| history.configs(keyspace, span.first_token()).len() == 1);
            return spans;
        }

        // After data loss, sync with the replicas of every active layout. Otherwise the transition would
        // keep waiting for this node to count toward read quorums.
        let partitions = history.shared_partitions(keyspace, self.node.uid, self.peer.uid);
        let to_span = |partition| Span::for_partition(partition, 1 << history.partition_bits());
        let mut spans = Vec::from_iter(partitions.into_iter().map(to_span));
        spans.dedup(); // several partitions can share a Merkle leaf
        spans
    }

    /// Compares and repairs the given Merkle leaf ranges. During a layout transition, then checks
    /// that the peer still serves reads for the old replica set. The check is needed because a peer
    /// that stopped serving reads during the comparison may have missed writes, so matching it
    /// would not prove that this node is up to date.
    async fn compare_and_check_replica_set(
        &mut self,
        keyspace: KeyspaceId,
        spans: Vec<Span>,
    ) -> Result<(), String> {
        self.compare_keyspace(keyspace, spans.clone()).await?;
        if self.transition.is_some() {
            for spans in spans.chunks(SPANS_MAX) {
                self.fetch_peer_hashes(keyspace, spans, false).await?;
            }
        }
        Ok(())
    }

    async fn compare_keyspace(
        &mut self,
        keyspace: KeyspaceId,
        spans: Vec<Span>,
    ) -> Result<(), String> {
        let mut descent = MerkleDescent::new(spans.clone());
        let mut may_copy = true;
        let mut has_copied = false;
        loop {
            let pending = descent.next_spans();

            // After a checkpoint, a few hashes verify the copied ranges. Comparing their leaves
            // immediately would cost more than the copy did.
            if pending.is_empty() && std::mem::take(&mut has_copied) {
                descent = MerkleDescent::new(spans.clone());
                may_copy = false;
                self.is_fresh = false;
                continue;
            }
            if pending.is_empty() {
                return self.adopt_peer_promises(keyspace).await;
            }

            // The first comparison of a round makes both nodes include their recent writes.
            self.back_off().await?;
            let fresh = !self.is_fresh;
            let ours = self.read_local_hashes(keyspace, &pending, fresh);
            let theirs = self.fetch_peer_hashes(keyspace, &pending, fresh);
            let (ours, theirs) = join(ours, theirs).await;
            let leaves = descent.compare_hashes(&pending, &ours?, &theirs?);
            self.is_fresh = true;

            if may_copy && self.copy_missing_ranges(keyspace, &leaves).await? > 0 {
                has_copied = true;
                continue;
            }
            let leaves = self.recheck_leaves(keyspace, leaves).await?;
            for leaves in leaves.chunks(
                vary_limit("leaves per comparison", LEAVES_MAX, 4)
                    * pipeline_depth(self.peer.round_trip()),
            ) {
                self.repair_leaves(keyspace, leaves).await?;
            }
        }
    }

    /// Returns those of the given leaves whose hashes keep differing.
    async fn recheck_leaves(
        &self,
        keyspace: KeyspaceId,
        leaves: Vec<u32>,
    ) -> Result<Vec<u32>, String> {
        let mut spans = Vec::from_iter(leaves.into_iter().map(|first| Span { first, leaves: 1 }));
        for _ in 0..RECHECKS {
            if spans.is_empty() {
                break;
            }
            tokio::time::sleep(RECHECK_DELAY).await;
            let ours = self.read_local_hashes(keyspace, &spans, false);
            let (ours, theirs) = join(ours, self.fetch_peer_hashes(keyspace, &spans, false)).await;
            let checked = spans.len();
            spans = find_divergent_spans(&spans, &ours?, &theirs?);
            // Writes in flight cannot explain many leaves that all keep differing.
            if spans.len() == checked && checked > RECHECKED_LEAVES_MAX {
                break;
            }
        }
        Ok(spans.into_iter().map(|span| span.first).collect())
    }

    /// If this node has lost data, copies the ranges in which it lacks most records. That costs far
    /// less than repairing each key. Returns the number of copied records. The caller must still
    /// compare the ranges, because a copy can fail.
    async fn copy_missing_ranges(
        &self,
        keyspace: KeyspaceId,
        leaves: &[u32],
    ) -> Result<u64, String> {
        let (node, history) = (self.node, &self.cluster.history);
        let is_recovering = !node.read_eligibility.is_eligible() && history.is_settled();
        let Some(on_repaired) = self.on_repaired.filter(|_| is_recovering) else { return Ok(0) };
        let mut copied = 0;
        for span in find_dense_ranges(leaves, history.partition_bits()) {
            let ours = self.read_local_digests(keyspace, span.first, (None, None)).await?;
            let (theirs, runs, _) =
                self.fetch_peer_digests(keyspace, span.first, &(None, None), true).await?;
            if 2 * ours.len() >= theirs.len() + runs.len() * RUN_RECORDS {
                continue;
            }
            let (first, last) = span.token_range();
            let mut next = Some((first, Bytes::new()));
            while let Some(from) = next.take().filter(|_| copy::check_space(node).is_ok()) {
                self.back_off().await?;
                let request = call::Body::Scan(copy::build_page_request(keyspace, from, last));
                let Ok(answer::Body::Scan(page)) = self.call_peer(request, 0).await else { break };
                let records = page.entries.len() as u64;
                let Ok((_, through)) = copy::store_page(node, keyspace, page).await else { break };
                on_repaired(records);
                copied += records;
                next = through;
            }
        }
        Ok(copied)
    }

    /// Raises this node's Paxos ballot floor (the bound below which it rejects ballots) to the
    /// highest ballot that the peer has promised. A node that replaces the peer as an acceptor must
    /// honour the peer's promises. A node that has lost data uses the peer's promises in place of
    /// its own lost ones.
    async fn adopt_peer_promises(&self, keyspace: KeyspaceId) -> Result<(), String> {
        if !keyspace.is_linearizable() {
            return Ok(());
        }
        let request = TreeCall { keyspace: keyspace.0, ..TreeCall::default() };
        let answer =
            self.call_peer(call::Body::Tree(request), 0).await.map_err(|error| error.describe())?;
        let answer::Body::Tree(answer) = answer else {
            return Err("sent an unexpected response type".into());
        };
        let done = self.node.store.raise_ballot_floor(answer.ballots).await;
        done.map_err(|_| "storage stopped")?.map_err(|error| error.to_string())
    }

    async fn read_local_hashes(
        &self,
        keyspace: KeyspaceId,
        spans: &[Span],
        fresh: bool,
    ) -> Result<Vec<u128>, String> {
        if fresh {
            let through = self.horizon.unwrap_or_else(clock::now);
            self.tree.refresh_through(through).await.map_err(format_failure)?;
        }
        self.tree.read_hashes(keyspace, spans.to_vec()).await.map_err(format_failure)
    }

    async fn call_peer(&self, body: call::Body, bytes: usize) -> Result<answer::Body, CallError> {
        self.peer.call_on(Lane::Bulk, body, bytes, clock::now() + TREE_TIMEOUT).await
    }

    /// Requests up-to-date Merkle hashes from the peer, which can take minutes. Sends empty probe
    /// RPCs while waiting, so that a dead connection is detected within the normal timeout.
    async fn call_with_probes(
        &self,
        request: TreeCall,
        bytes: usize,
    ) -> Result<answer::Body, CallError> {
        let connection_lost = async {
            loop {
                tokio::time::sleep(PROBE_INTERVAL).await;
                let probed = self.call_peer(call::Body::Tree(TreeCall::default()), 0).await;
                if let Err(error @ CallError::Lost(_)) = probed {
                    return error;
                }
            }
        };
        let deadline = clock::now() + FRESH_TIMEOUT;
        tokio::select! {
            answer = self.peer.call_on(Lane::Bulk, call::Body::Tree(request), bytes, deadline) => answer,
            error = connection_lost => Err(error),
        }
    }

    async fn fetch_peer_hashes(
        &self,
        keyspace: KeyspaceId,
        spans: &[Span],
        fresh: bool,
    ) -> Result<Vec<u128>, String> {
        let wire = spans.iter().map(|span| TreeSpan { first: span.first, leaves: span.leaves });
        let id = |id: LayoutId| Bytes::from(id.to_bytes().to_vec());
        let (layout_id, under) = match self.transition {
            Some((origin, under)) => (id(origin), id(under)),
            None => Default::default(),
        };
        let spans = wire.collect();
        let lossy = self.is_lossy;
        let slack_ms = self.horizon.map_or(0, |horizon| horizon.elapsed().as_millis() as u32);
        let request =
            TreeCall { keyspace: keyspace.0, spans, fresh, layout_id, under, lossy, slack_ms };
        let (bytes, count) = (size_of_val(&request.spans[..]), request.spans.len());
        let answer = match fresh {
            true => self.call_with_probes(request, bytes).await,
            false => self.call_peer(call::Body::Tree(request), bytes).await,
        };
        let answer::Body::Tree(answer) = answer.map_err(|error| error.describe())? else {
            return Err("sent an unexpected response type".into());
        };
        let sums =
            answer.sums.iter().map(|sum| Some(u128::from_be_bytes(sum[..].try_into().ok()?)));
        let sums: Option<Vec<u128>> = sums.collect();
        sums.filter(|sums| sums.len() == count).ok_or_else(|| "sent invalid Merkle hashes".into())
    }

    /// Fetches the peer's digests for a key range within a Merkle leaf.
    ///
    /// If `runs` is set and the range is large, the peer sends one digest per run of consecutive
    /// records instead of one per record. Returns the per-record digests, the per-run digests, and
    /// whether more records remain.
    async fn fetch_peer_digests(
        &self,
        keyspace: KeyspaceId,
        leaf_index: u32,
        (after, through): &KeyRange,
        runs: bool,
    ) -> Result<(Vec<(Bytes, Digest)>, Vec<RecordRun>, bool), String> {
        let end = |key: &Option<Key>| key.as_ref().map(|key| key.bytes().clone());
        let (after_key, through_key) =
            (end(after).unwrap_or_default(), end(through).unwrap_or_default());
        let request =
            DigestsCall { keyspace: keyspace.0, place: leaf_index, after_key, through_key, runs };
        let answer = self.call_peer(call::Body::Digests(request), 0);
        let answer::Body::Digests(page) = answer.await.map_err(|error| error.describe())? else {
            return Err("sent an unexpected response type".into());
        };
        let digest = |it: &KeyDigest| -> Result<u128, String> {
            let digest = it.digest[..].try_into().map_err(|_| "sent an invalid digest")?;
            Ok(u128::from_be_bytes(digest))
        };
        let records = page.records.iter().map(|it| Ok((it.key.clone(), Digest(digest(it)?))));
        let run = |it: &KeyDigest| Ok(RecordRun { last: it.key.clone(), sum: digest(it)? });
        let runs = page.runs.iter().map(run);
        let (records, runs) = (
            records.collect::<Result<Vec<_>, String>>()?,
            runs.collect::<Result<Vec<_>, String>>()?,
        );
        let more = page.more && (!records.is_empty() || !runs.is_empty());
        Ok((records, runs, more))
    }

    /// Finds the divergent keys in one page of a Merkle leaf, starting after the key `after`. Also
    /// returns the cursor for the next page, if there is one.
    async fn find_divergent_keys_in_page(
        &self,
        keyspace: KeyspaceId,
        leaf_index: u32,
        after: Option<Key>,
    ) -> Result<(Vec<Bytes>, Option<Key>), String> {
        let window = (after, None);
        let (theirs, runs, more) =
            self.fetch_peer_digests(keyspace, leaf_index, &window, true).await?;
        let last = runs.last().map(|run| &run.last).or(theirs.last().map(|(key, _)| key));
        let next = last.filter(|_| more).and_then(|key| Key::new(keyspace, key.clone()).ok());
        let window = (window.0, next.clone());
        let ours = self.read_local_digests(keyspace, leaf_index, window.clone()).await?;
        if runs.is_empty() {
            return Ok((self.find_divergent_keys(&ours, &theirs), next));
        }
        let mut keys = Vec::new();
        for key_range in find_divergent_runs(keyspace, window.0.as_ref(), &runs, more, &ours) {
            let ours = self.read_local_digests(keyspace, leaf_index, key_range.clone());
            let theirs = self.fetch_all_peer_digests(keyspace, leaf_index, key_range);
            let (ours, theirs) = join(ours, theirs).await;
            keys.extend(self.find_divergent_keys(&ours?, &theirs?));
        }
        Ok((keys, next))
    }

    async fn read_local_digests(
        &self,
        keyspace: KeyspaceId,
        leaf_index: u32,
        key_range: KeyRange,
    ) -> Result<Vec<(Bytes, Digest)>, String> {
        let ours = self.tree.read_digests(keyspace, leaf_index, key_range, usize::MAX).await;
        Ok(ours.map_err(format_failure)?.records)
    }

    async fn fetch_all_peer_digests(
        &self,
        keyspace: KeyspaceId,
        leaf_index: u32,
        (mut after, through): KeyRange,
    ) -> Result<Vec<(Bytes, Digest)>, String> {
        let mut all: Vec<(Bytes, Digest)> = Vec::new();
        loop {
            let key_range = (after, through.clone());
            let (records, _, more) =
                self.fetch_peer_digests(keyspace, leaf_index, &key_range, false).await?;
            all.extend(records);
            after = all.last().and_then(|(key, _)| Key::new(keyspace, key.clone()).ok());
            if !more {
                return Ok(all);
            }
        }
    }

    fn find_divergent_keys(
        &self,
        ours: &[(Bytes, Digest)],
        theirs: &[(Bytes, Digest)],
    ) -> Vec<Bytes> {
        let mut keys = find_divergent_keys(ours, theirs);
        if self.is_lossy {
            let theirs: BTreeSet<&Bytes> = theirs.iter().map(|(key, _)| key).collect();
            keys.retain(|key| theirs.contains(key));
        }
        keys
    }

    /// Repairs the divergent keys in one batch of Merkle leaves, processing each leaf page
    /// by page.
    async fn repair_leaves(&mut self, keyspace: KeyspaceId, leaves: &[u32]) -> Result<(), String> {
        let mut open: Vec<(u32, Option<Key>)> =
            leaves.iter().map(|leaf_index| (*leaf_index, None)).collect();
        let mut divergent = BTreeSet::new();
        while !open.is_empty() {
            self.back_off().await?;
            let find = |(leaf_index, after): (u32, Option<Key>)| {
                self.find_divergent_keys_in_page(keyspace, leaf_index, after)
            };
            let leaf_indexes: Vec<u32> = open.iter().map(|(leaf_index, _)| *leaf_index).collect();
            let found = join_all(std::mem::take(&mut open).into_iter().map(find)).await;
            let mut differing = Vec::new();
            for (leaf_index, found) in leaf_indexes.into_iter().zip(found) {
                let (keys, next) = found?;
                open.extend(next.map(|next| (leaf_index, Some(next))));
                divergent.extend((!keys.is_empty()).then_some(leaf_index));
                differing.extend(keys.into_iter().filter_map(|key| Key::new(keyspace, key).ok()));
            }
            self.repair_keys(keyspace, &differing).await?;
        }
        for leaf_index in leaves.iter().filter(|leaf_index| !divergent.contains(leaf_index)) {
            if self.suspects.len() < SUSPECTS_MAX {
                self.suspects.push((keyspace, *leaf_index));
            }
        }
        Ok(())
    }

    async fn repair_keys(&mut self, keyspace: KeyspaceId, differing: &[Key]) -> Result<(), String> {
        let (mut rest, mut window) = (differing, KEYS_MAX);
        while !rest.is_empty() {
            let keys = rest.split_off(..window.min(rest.len())).unwrap_or_default();
            self.back_off().await?;
            let outcomes = join_all(keys.iter().map(|key| self.repair_key(key))).await;
            self.record_outcomes(keyspace, keys, outcomes);

            // A distant peer needs more keys in flight, as long as the objects are small.
            let fitting = WINDOW_BYTES / self.largest_bytes.load(Ordering::Relaxed).max(1);
            window = fitting.clamp(KEYS_MAX, KEYS_MAX * pipeline_depth(self.peer.round_trip()));
        }
        Ok(())
    }

    fn record_outcomes(
        &mut self,
        keyspace: KeyspaceId,
        keys: &[Key],
        outcomes: Vec<KeyRepairOutcome>,
    ) {
        let mut repaired = 0;
        for (key, outcome) in keys.iter().zip(outcomes) {
            match outcome {
                KeyRepairOutcome::Equal => {}
                KeyRepairOutcome::Repaired => repaired += 1,
                KeyRepairOutcome::Unsent => self.unsent += 1,
                KeyRepairOutcome::Failed(reason) => {
                    self.unrepaired += 1;
                    self.last_error = reason;
                    self.divergent.add_key(keyspace, key.token());
                }
            }
        }

        if let Some(on_repaired) = self.on_repaired {
            on_repaired(repaired);
        }
    }

    /// Merges the local and remote copies of a key, and writes the result to each node whose copy
    /// is stale. Corrupt copies are also repaired.
    async fn repair_key(&self, key: &Key) -> KeyRepairOutcome {
        self.try_repair_key(key).await.unwrap_or_else(KeyRepairOutcome::Failed)
    }

    async fn try_repair_key(&self, key: &Key) -> Result<KeyRepairOutcome, String> {
        let node = self.node;
        let deadline = clock::now() + KEY_TIMEOUT;

        // Without this check, every round on a full disk would fetch all missing values, only to discard them.
        let is_full = !node.store.has_space_for(CopyPriority::Background);
        if is_full
            && !self.precedes_drop()
            && matches!(node.store.read_outline_or_full(key), Ok(None))
        {
            return Err(format_failure(errors::no_space_for_copies(&node.name())));
        }

        // If this node is taking over the peer's data, whatever the peer has lost is missing here
        // too. Mark the copy as partial so that the key does not appear absent.
        let (ours, theirs) = self.read_both_copies(key, deadline).await?;
        let takes_over = self.takes_over();
        let is_missing = takes_over && theirs.is_partial() && !ours.is_partial();
        let theirs = theirs.with_partial(is_missing);

        let mut merged = ours.clone();
        merged.merge(&theirs);
        self.largest_bytes.fetch_max(merged.encoded_len(), Ordering::Relaxed);
        let we_lack = !ours.agrees_with(&merged);
        let they_lack = !theirs.agrees_with(&merged);
        let is_unsent = they_lack && !self.send_to_peer(key, &merged, &theirs, deadline).await?;

        // A former replica that is no longer a holder, or whose disk is full, hands off its copy
        // but may not update it.
        let may_store =
            || self.cluster.history.holders().may_store(node.uid, key.keyspace(), key.token());
        let is_handoff = !takes_over && ((self.precedes_drop() && is_full) || !may_store());
        if is_handoff && we_lack && !they_lack {
            return Ok(KeyRepairOutcome::Repaired);
        }
        let owed = (takes_over && key.keyspace().is_linearizable()).then(|| theirs.clone());
        if (we_lack || is_missing) && !is_handoff {
            merge_local(node, key, theirs, Lane::Bulk).await.map_err(format_failure)?;
        }

        // A Paxos round would store the value on the full peer, so it runs only if this node needs it.
        let outcome = if key.keyspace().is_linearizable() && (takes_over || !is_unsent) {
            self.repair_register(key, !we_lack && !they_lack, owed, deadline).await
        } else if we_lack || they_lack || is_missing {
            KeyRepairOutcome::Repaired
        } else {
            KeyRepairOutcome::Equal
        };
        Ok(match outcome {
            KeyRepairOutcome::Repaired if is_unsent => KeyRepairOutcome::Unsent,
            outcome => outcome,
        })
    }

    /// Returns whether the round precedes dropping a partition, and so only has to update the peer.
    fn precedes_drop(&self) -> bool {
        self.on_repaired.is_none() && self.transition.is_none()
    }

    /// Returns whether this node is a new replica or is recovering, and so relies on the peer's data.
    fn takes_over(&self) -> bool {
        self.transition.is_some()
            || (self.on_repaired.is_some() && !self.node.read_eligibility.is_eligible())
    }

    /// Returns this node's copy of a key and the peer's.
    async fn read_both_copies(
        &self,
        key: &Key,
        deadline: Instant,
    ) -> Result<(Object, Object), String> {
        let read = |uid| {
            read_with_repair(self.node, self.cluster, ReplicaTarget::bulk(uid), key, None, deadline)
        };
        let (ours, theirs) = join(read(self.node.uid), read(self.peer.uid)).await;

        let extract = |copy, source: &str| {
            let describe = |error: CallError| {
                format!("failed to read the key from {source}: {}", error.describe())
            };
            self.extract_object(copy).map_err(describe)
        };
        Ok((extract(ours, "the local replica")?, extract(theirs, "the peer")?))
    }

    /// Replaces the peer's copy, `theirs`, with `merged`. Returns `false` if the peer has no disk space.
    async fn send_to_peer(
        &self,
        key: &Key,
        merged: &Object,
        theirs: &Object,
        deadline: Instant,
    ) -> Result<bool, String> {
        let peer = self.peer.uid;
        let sent = if self.peer.is_disk_full() && merged.adds_values_to(theirs) {
            Err(CallError::Refused(errors::no_space_for_copies(&self.cluster.name_of(peer))))
        } else {
            merge_remote(self.node, self.cluster, ReplicaTarget::bulk(peer), key, merged, deadline)
                .await
        };

        match sent {
            Ok(()) => Ok(true),
            // A full peer may still have writes that this node needs.
            Err(error) if error.is_disk_full() && !self.precedes_drop() => Ok(false),
            Err(error) => {
                Err(format!("failed to send the merged object to the peer: {}", error.describe()))
            }
        }
    }

    /// Completes the repair of a key in a linearizable keyspace after the two copies have been
    /// merged.
    ///
    /// Runs a Paxos round if the copies still differ, which can happen because a replica rejects
    /// values below its promised ballot. Also runs a round if both copies appear empty, because
    /// they may hold promises that cannot be compared.
    ///
    /// `owed` is the state that this node read from the peer, and is set if this node is taking
    /// over the peer's data. In that case, the key counts as repaired once this node stores `owed`
    /// or a newer state, even if the two copies still differ. There are three reasons:
    ///
    /// - Later Paxos decisions do not depend on any state that this node is missing.
    /// - The copies of a frequently written key might never be equal.
    /// - Waiting could deadlock. Updating the peer may require this node's Paxos vote, but this
    ///   node cannot vote until it is in sync.
    async fn repair_register(
        &self,
        key: &Key,
        was_equal: bool,
        owed: Option<Object>,
        until: Instant,
    ) -> KeyRepairOutcome {
        let Self { node, cluster, .. } = *self;
        let ours_now = read_copy(node, cluster, ReplicaTarget::bulk(node.uid), key, None, until);
        let theirs_now =
            read_copy(node, cluster, ReplicaTarget::bulk(self.peer.uid), key, None, until);
        let (Ok(ours_now), Ok(theirs_now)) = join(ours_now, theirs_now).await else {
            return KeyRepairOutcome::Failed("failed to re-read the key after merging".into());
        };
        let (ours_now, theirs_now) = (ours_now.object, theirs_now.object);
        let is_nothing = ours_now.clock().is_empty() && theirs_now.clock().is_empty();
        if ours_now.agrees_with(&theirs_now) && !is_nothing {
            return if was_equal { KeyRepairOutcome::Equal } else { KeyRepairOutcome::Repaired };
        }
        let ours_now = Register::from_object(ours_now);
        let has_all =
            owed.is_some_and(|owed| ours_now.is_up_to_date_with(&Register::from_object(owed)));
        if has_all && !is_nothing {
            return KeyRepairOutcome::Repaired;
        }
        match proposer::synchronize_key(node, key, until).await {
            Err(_) if has_all => KeyRepairOutcome::Repaired,
            Ok(()) => KeyRepairOutcome::Repaired,
            Err(failure) => KeyRepairOutcome::Failed(format_failure(failure)),
        }
    }

    /// Extracts the object from the result of a replica read. Unrepairable corruption is an error
    /// during repair. It is tolerated during rebalancing, because the corrupt record has no
    /// readable data to transfer.
    fn extract_object(&self, held: Result<ReplicaCopy, CallError>) -> Result<Object, CallError> {
        match held {
            Err(error) if error.is_corrupt_copy() && self.on_repaired.is_none() => {
                Ok(Object::corrupt())
            }
            held => held.map(|held| held.object),
        }
    }

    /// Rechecks the Merkle leaves whose hashes differ between the nodes although their records
    /// match.
    ///
    /// The local hash is usually correct: either a write arrived during the comparison, or the
    /// peer's hash is wrong. The local leaf is compared with its records, which may reveal damage.
    async fn recheck_suspect_leaves(&mut self) -> Result<(), String> {
        // A compaction replaces the files, so leave the rebuild to the next round.
        if self.node.store.subscribe_to_compaction().borrow().running {
            return Ok(());
        }
        for (keyspace, leaf_index) in std::mem::take(&mut self.suspects) {
            let rebuilt = self.tree.verify_leaves(keyspace, vec![leaf_index]).await;
            self.rebuilt += rebuilt.map_err(format_failure)?;
        }
        Ok(())
    }

    /// Backs off while the peer is busy with client requests. Returns an error if the round must be
    /// aborted.
    async fn back_off(&self) -> Result<(), String> {
        let until = clock::now() + BACKOFF_MAX;
        loop {
            if self.node.admission.is_stopping() {
                return Err("this node is stopping".into());
            }
            if !self.peer.is_usable() {
                return Err(self.peer.unavailable_reason());
            }
            if !self.peer.is_busy() || clock::now() >= until {
                return Ok(());
            }
            tokio::time::sleep(BACKOFF_STEP).await;
        }
    }
}

fn format_failure(failure: Failure) -> String {
    CallError::Refused(failure).describe()
}
