//! One anti-entropy round: compares this node's data with a peer's and repairs the differences. If
//! nothing differs, a round costs one call per keyspace.

use super::merkle_tree::Tree;
use bytes::Bytes;
use futures_util::future::{join, join_all};
use kvd_cluster::node::lane::{CallError, Lane};
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, Node};
use kvd_cluster::proposer;
use kvd_cluster::replica::corrupt::read_healed;
use kvd_cluster::replica::{ReplicaCopy, merge_here, merge_on, read_copy};
use kvd_core::id::{KeyspaceId, LayoutId};
use kvd_core::key::Key;
use kvd_core::paxos::Register;
use kvd_core::repair::anti_entropy::{
    Descent, Run, SPANS_MAX, Stretch, Unlike, differing_keys, differing_runs, shared,
};
use kvd_core::repair::merkle::{Digest, Span};
use kvd_core::version::object::Object;
use kvd_net::errors::Failure;
use kvd_runtime::clock;
use proto::v1::{DigestsCall, KeyDigest, TreeCall, TreeSpan, answer, call};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum number of leaves whose digests are fetched from both sides concurrently.
const LEAVES_MAX: usize = 64;

/// Maximum number of keys that are read, merged and sent concurrently. This bounds the number of
/// objects in memory.
const KEYS_MAX: usize = 16;

/// Maximum number of leaves that a round rechecks because their hashes differ although their
/// records match. Later rounds handle the rest.
const SUSPECTS_MAX: usize = 64;

const TREE_TIMEOUT: Duration = Duration::from_secs(30);
const KEY_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for requesting up-to-date hashes. The peer must first checkpoint and merge its sorted
/// runs while still accepting writes.
const FRESH_TIMEOUT: Duration = Duration::from_secs(600);
const PROBE_EVERY: Duration = Duration::from_secs(2);

/// Maximum time to back off from a busy peer before each batch, so that repair slows down but never
/// stops.
const STAND_BACK_MAX: Duration = Duration::from_millis(500);
const STAND_BACK_STEP: Duration = Duration::from_millis(50);

/// An anti-entropy round in progress.
pub struct Round<'a> {
    node: &'a Arc<Node>,
    tree: &'a Tree,
    cluster: &'a Arc<Cluster>,
    peer: &'a Arc<Peer>,
    /// Whether both sides have brought their hashes up to date during this round.
    is_fresh: bool,
    /// Leaves whose hashes differ although their records match.
    suspects: Vec<(KeyspaceId, u32)>,
    /// The number of leaves in this node's tree that were wrong and have been rebuilt.
    pub rebuilt: u64,
    /// The number of divergent keys that could not be repaired.
    pub left: u64,
    /// The error for one of the unrepaired keys.
    pub why: String,
    /// The locations of the unrepaired keys.
    unlike: Unlike<WorkId>,
    /// Set if the round is part of a layout transition. Holds the layout that introduced the new
    /// replica set, which the peer must know, and the layout under which the peer must still be
    /// readable.
    moves: Option<(LayoutId, LayoutId)>,
    /// A callback that receives the number of repaired keys. It is `None` during rebalancing, which
    /// does not count as repair.
    on_repaired: Option<&'a (dyn Fn(u64) + Send + Sync)>,
    /// Whether the peer has lost data. If so, this round only merges the keys that the peer has,
    /// and leaves the peer to fetch the rest in its own rounds.
    is_lossy: bool,
}

impl<'a> Round<'a> {
    /// Creates a round. `on_repaired` is called with the number of keys in each repaired batch.
    pub fn new(
        (node, tree): (&'a Arc<Node>, &'a Tree),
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
            suspects: Vec::new(),
            rebuilt: 0,
            left: 0,
            why: String::new(),
            unlike: Unlike::default(),
            moves: None,
            on_repaired,
            is_lossy: false,
        }
    }
}

/// The Merkle tree spans to compare, grouped by keyspace, by the layout under which the peer is a
/// replica, and, for a layout transition, by the layout that introduced the new replica set. The
/// peer must know the new layout and remain readable under the old one for the whole round.
pub type Work = BTreeMap<WorkId, Vec<Span>>;
pub type WorkId = (KeyspaceId, LayoutId, Option<LayoutId>);

/// Synchronizes the given spans with a peer. Returns the ranges that still differ and the error for
/// one of them. If `is_lossy` is set, only the keys that the peer has are merged.
///
/// # Errors
///
/// Fails if the round was aborted, so that nothing is known about any span.
pub async fn level(
    (node, tree): (&Arc<Node>, &Tree),
    cluster: &Arc<Cluster>,
    peer: &Arc<Peer>,
    work: Work,
    is_lossy: bool,
) -> Result<(Unlike<WorkId>, String), String> {
    let mut round = Round::new((node, tree), cluster, peer, None);
    round.is_lossy = is_lossy;
    for (id, mut spans) in work {
        let (keyspace, under, origin) = id;
        spans.sort_unstable();
        spans.dedup();
        round.moves = origin.map(|origin| (origin, under));
        let compared = round.compare_unclosed(keyspace, spans).await;
        if let Err(why) = compared {
            if !peer.is_usable() {
                return Err(why);
            }
            round.unlike.add_work(id);
            round.why = why;
        }
    }
    round.look_again().await?;
    // Omit the key count from the message, because long stalls are identified by an unchanging
    // reason.
    Ok((round.unlike, round.why))
}

/// The outcome of repairing a key that appeared to differ.
enum Mended {
    /// The copies were already equal, because the difference was a write in flight.
    Equal,
    Repaired,
    Left(String),
}

impl Round<'_> {
    /// Compares and repairs all partitions that both nodes hold.
    ///
    /// # Errors
    ///
    /// Returns the reason if the round was aborted.
    pub async fn compare(&mut self) -> Result<(), String> {
        let cluster = self.cluster;
        for keyspace in cluster.layout.keyspaces().values() {
            let history = &cluster.history;
            let mut spans = shared(&cluster.layout, keyspace.n, self.node.uid, self.peer.uid);
            if !self.node.vote.is_given() && !history.is_settled() {
                // After data loss, sync with the replicas of every active layout. Otherwise the
                // transition would keep waiting for this node to count toward read quorums.
                let both = history.shared(keyspace.id(), self.node.uid, self.peer.uid);
                let span = |partition| Span::of_partition(partition, 1 << history.bits());
                spans = both.into_iter().map(span).collect();
                spans.dedup(); // several partitions can share a Merkle leaf
            } else if !history.is_settled() {
                // Skip partitions in transition. They are left to rebalancing, because repair is
                // not rate limited.
                spans.retain(|span| history.configs(keyspace.id(), span.token()).len() == 1);
            }
            self.compare_keyspace(keyspace.id(), spans).await?;
        }
        self.look_again().await
    }

    /// Compares spans, then checks that the peer's replica set was not closed in the meantime.
    /// Writes may have bypassed a closed set.
    async fn compare_unclosed(
        &mut self,
        keyspace: KeyspaceId,
        spans: Vec<Span>,
    ) -> Result<(), String> {
        self.compare_keyspace(keyspace, spans.clone()).await?;
        if self.moves.is_some() {
            for spans in spans.chunks(SPANS_MAX) {
                self.their_sums(keyspace, spans, false).await?;
            }
        }
        Ok(())
    }

    async fn compare_keyspace(
        &mut self,
        keyspace: KeyspaceId,
        spans: Vec<Span>,
    ) -> Result<(), String> {
        let mut descent = Descent::new(spans);
        loop {
            let asked = descent.ask();
            if asked.is_empty() {
                return self.heed_promises(keyspace).await;
            }
            self.stand_back().await?;
            let fresh = !self.is_fresh;
            let ours = self.our_sums(keyspace, &asked, fresh);
            let theirs = self.their_sums(keyspace, &asked, fresh);
            let (ours, theirs) = join(ours, theirs).await;
            let leaves = descent.tell(&asked, &ours?, &theirs?);
            self.is_fresh = true;
            for leaves in leaves.chunks(LEAVES_MAX) {
                self.exchange(keyspace, leaves).await?;
            }
        }
    }

    /// Raises this node's ballot floor to cover the peer's Paxos promises. Those promises must bind
    /// this node once it votes in the peer's place, or after it has lost its own promises.
    async fn heed_promises(&self, keyspace: KeyspaceId) -> Result<(), String> {
        if !keyspace.is_linearizable() {
            return Ok(());
        }
        let ask = TreeCall { keyspace: keyspace.0, ..TreeCall::default() };
        let answer = self.call(call::Body::Tree(ask), 0).await.map_err(|error| error.text())?;
        let answer::Body::Tree(answer) = answer else {
            return Err("sent an unexpected response type".into());
        };
        let done = self.node.store.forget_ballots(answer.ballots).await;
        done.map_err(|_| "storage stopped")?.map_err(|error| error.to_string())
    }

    async fn our_sums(
        &self,
        keyspace: KeyspaceId,
        spans: &[Span],
        fresh: bool,
    ) -> Result<Vec<u128>, String> {
        if fresh {
            self.tree.freshen().await.map_err(in_words)?;
        }
        self.tree.sums(keyspace, spans.to_vec()).await.map_err(in_words)
    }

    async fn call(&self, body: call::Body, bytes: usize) -> Result<answer::Body, CallError> {
        self.peer.call_on(Lane::Bulk, body, bytes, clock::now() + TREE_TIMEOUT).await
    }

    /// Requests up-to-date hashes, which may take minutes. Empty probe calls detect a dead
    /// connection within the normal timeout in the meantime.
    async fn call_patiently(&self, ask: TreeCall, bytes: usize) -> Result<answer::Body, CallError> {
        let gone = async {
            loop {
                tokio::time::sleep(PROBE_EVERY).await;
                let probed = self.call(call::Body::Tree(TreeCall::default()), 0).await;
                if let Err(error @ CallError::Lost(_)) = probed {
                    return error;
                }
            }
        };
        let deadline = clock::now() + FRESH_TIMEOUT;
        tokio::select! {
            answer = self.peer.call_on(Lane::Bulk, call::Body::Tree(ask), bytes, deadline) => answer,
            error = gone => Err(error),
        }
    }

    async fn their_sums(
        &self,
        keyspace: KeyspaceId,
        spans: &[Span],
        fresh: bool,
    ) -> Result<Vec<u128>, String> {
        let wire = spans.iter().map(|span| TreeSpan { first: span.first, leaves: span.leaves });
        let id = |id: LayoutId| Bytes::from(id.to_bytes().to_vec());
        let (layout_id, under) = match self.moves {
            Some((origin, under)) => (id(origin), id(under)),
            None => Default::default(),
        };
        let spans = wire.collect();
        let lossy = self.is_lossy;
        let ask = TreeCall { keyspace: keyspace.0, spans, fresh, layout_id, under, lossy };
        let (bytes, count) = (size_of_val(&ask.spans[..]), ask.spans.len());
        let answer = match fresh {
            true => self.call_patiently(ask, bytes).await,
            false => self.call(call::Body::Tree(ask), bytes).await,
        };
        let answer::Body::Tree(answer) = answer.map_err(|error| error.text())? else {
            return Err("sent an unexpected response type".into());
        };
        let sums =
            answer.sums.iter().map(|sum| Some(u128::from_be_bytes(sum[..].try_into().ok()?)));
        let sums: Option<Vec<u128>> = sums.collect();
        sums.filter(|sums| sums.len() == count).ok_or_else(|| "sent invalid Merkle hashes".into())
    }

    /// Fetches the peer's digests for a key range in a leaf. Returns per-record digests, or digests
    /// of runs of records if `runs` is set and there are many, and whether more remain.
    async fn their_digests(
        &self,
        keyspace: KeyspaceId,
        place: u32,
        (after, through): &Stretch,
        runs: bool,
    ) -> Result<(Vec<(Bytes, Digest)>, Vec<Run>, bool), String> {
        let end = |key: &Option<Key>| key.as_ref().map(|key| key.bytes().clone());
        let (after_key, through_key) =
            (end(after).unwrap_or_default(), end(through).unwrap_or_default());
        let ask = DigestsCall { keyspace: keyspace.0, place, after_key, through_key, runs };
        let answer = self.call(call::Body::Digests(ask), 0);
        let answer::Body::Digests(page) = answer.await.map_err(|error| error.text())? else {
            return Err("sent an unexpected response type".into());
        };
        let digest = |it: &KeyDigest| -> Result<u128, String> {
            let digest = it.digest[..].try_into().map_err(|_| "sent an invalid digest")?;
            Ok(u128::from_be_bytes(digest))
        };
        let records = page.records.iter().map(|it| Ok((it.key.clone(), Digest(digest(it)?))));
        let run = |it: &KeyDigest| Ok(Run { last: it.key.clone(), sum: digest(it)? });
        let runs = page.runs.iter().map(run);
        let (records, runs) = (
            records.collect::<Result<Vec<_>, String>>()?,
            runs.collect::<Result<Vec<_>, String>>()?,
        );
        let more = page.more && (!records.is_empty() || !runs.is_empty());
        Ok((records, runs, more))
    }

    /// Returns the divergent keys in the window of a leaf that starts after `after`, and the key
    /// after which the next window starts.
    async fn differing_in(
        &self,
        keyspace: KeyspaceId,
        place: u32,
        after: Option<Key>,
    ) -> Result<(Vec<Bytes>, Option<Key>), String> {
        let window = (after, None);
        let (theirs, runs, more) = self.their_digests(keyspace, place, &window, true).await?;
        let last = runs.last().map(|run| &run.last).or(theirs.last().map(|(key, _)| key));
        let next = last.filter(|_| more).and_then(|key| Key::new(keyspace, key.clone()).ok());
        let window = (window.0, next.clone());
        let ours = self.our_digests(keyspace, place, window.clone()).await?;
        if runs.is_empty() {
            return Ok((self.unlike_keys(&ours, &theirs), next));
        }
        let mut keys = Vec::new();
        for stretch in differing_runs(keyspace, window.0.as_ref(), (&runs, more), &ours) {
            let ours = self.our_digests(keyspace, place, stretch.clone());
            let theirs = self.all_their_digests(keyspace, place, stretch);
            let (ours, theirs) = join(ours, theirs).await;
            keys.extend(self.unlike_keys(&ours?, &theirs?));
        }
        Ok((keys, next))
    }

    async fn our_digests(
        &self,
        keyspace: KeyspaceId,
        place: u32,
        stretch: Stretch,
    ) -> Result<Vec<(Bytes, Digest)>, String> {
        let ours = self.tree.digests(keyspace, place, stretch, usize::MAX).await;
        Ok(ours.map_err(in_words)?.records)
    }

    async fn all_their_digests(
        &self,
        keyspace: KeyspaceId,
        place: u32,
        (mut after, through): Stretch,
    ) -> Result<Vec<(Bytes, Digest)>, String> {
        let mut all: Vec<(Bytes, Digest)> = Vec::new();
        loop {
            let stretch = (after, through.clone());
            let (records, _, more) = self.their_digests(keyspace, place, &stretch, false).await?;
            all.extend(records);
            after = all.last().and_then(|(key, _)| Key::new(keyspace, key.clone()).ok());
            if !more {
                return Ok(all);
            }
        }
    }

    fn unlike_keys(&self, ours: &[(Bytes, Digest)], theirs: &[(Bytes, Digest)]) -> Vec<Bytes> {
        let mut keys = differing_keys(ours, theirs);
        if self.is_lossy {
            let theirs: BTreeSet<&Bytes> = theirs.iter().map(|(key, _)| key).collect();
            keys.retain(|key| theirs.contains(key));
        }
        keys
    }

    /// Repairs the divergent keys in up to [`LEAVES_MAX`] leaves, one window at a time.
    async fn exchange(&mut self, keyspace: KeyspaceId, leaves: &[u32]) -> Result<(), String> {
        let mut open: Vec<(u32, Option<Key>)> = leaves.iter().map(|place| (*place, None)).collect();
        let mut unlike = BTreeSet::new();
        while !open.is_empty() {
            self.stand_back().await?;
            let find =
                |(place, after): (u32, Option<Key>)| self.differing_in(keyspace, place, after);
            let places: Vec<u32> = open.iter().map(|(place, _)| *place).collect();
            let found = join_all(std::mem::take(&mut open).into_iter().map(find)).await;
            let mut differing = Vec::new();
            for (place, found) in places.into_iter().zip(found) {
                let (keys, next) = found?;
                open.extend(next.map(|next| (place, Some(next))));
                unlike.extend((!keys.is_empty()).then_some(place));
                differing.extend(keys.into_iter().filter_map(|key| Key::new(keyspace, key).ok()));
            }
            self.mend_all(keyspace, &differing).await?;
        }
        for place in leaves.iter().filter(|place| !unlike.contains(place)) {
            if self.suspects.len() < SUSPECTS_MAX {
                self.suspects.push((keyspace, *place));
            }
        }
        Ok(())
    }

    async fn mend_all(&mut self, keyspace: KeyspaceId, differing: &[Key]) -> Result<(), String> {
        for keys in differing.chunks(KEYS_MAX) {
            self.stand_back().await?;
            let mended = join_all(keys.iter().map(|key| self.mend(key))).await;
            let repaired = mended.iter().filter(|it| matches!(it, Mended::Repaired)).count() as u64;
            if let Some(on_repaired) = self.on_repaired {
                on_repaired(repaired);
            }
            for (key, it) in keys.iter().zip(mended) {
                if let Mended::Left(why) = it {
                    (self.left, self.why) = (self.left + 1, why);
                    self.unlike.add_key(keyspace, key.token());
                }
            }
        }
        Ok(())
    }

    /// Merges both copies of a key, writes the result to each side that is behind, and repairs
    /// corrupt copies.
    async fn mend(&self, key: &Key) -> Mended {
        let deadline = clock::now() + KEY_TIMEOUT;
        let (node, cluster, peer) = (self.node, self.cluster, self.peer.uid);
        let ours = read_healed(node, cluster, (Lane::Bulk, node.uid), key, None, deadline);
        let theirs = read_healed(node, cluster, (Lane::Bulk, peer), key, None, deadline);
        let (ours, theirs) = join(ours, theirs).await;
        let (ours, theirs) = match (self.readable(ours), self.readable(theirs)) {
            (Ok(ours), Ok(theirs)) => (ours, theirs),
            (Err(error), _) => return left("failed to read the local copy", &error),
            (_, Err(error)) => return left("failed to read the peer's copy", &error),
        };
        // If this node is taking over the peer's data, whatever the peer has lost is missing here
        // too. Mark the copy as partial so that the key does not appear absent.
        let takes_over =
            self.moves.is_some() || (self.on_repaired.is_some() && !node.vote.is_given());
        let is_missing = takes_over && theirs.is_partial() && !ours.is_partial();
        let theirs = theirs.with_partial(is_missing);
        let mut joined = ours.clone();
        joined.merge(&theirs);
        let (we_lack, they_lack) = (!ours.agrees_with(&joined), !theirs.agrees_with(&joined));
        if they_lack {
            let sent =
                merge_on(cluster, (Lane::Bulk, peer), key, joined.encode().into(), None, deadline)
                    .await;
            if let Err(error) = sent {
                return left("failed to send the merged copy", &error);
            }
        }
        let owed = (takes_over && key.keyspace().is_linearizable()).then(|| theirs.clone());
        if (we_lack || is_missing)
            && let Err(failure) = merge_here(node, key, theirs).await
        {
            return Mended::Left(in_words(failure));
        }
        if key.keyspace().is_linearizable() {
            return self.settle(key, !we_lack && !they_lack, owed, deadline).await;
        }
        match we_lack || they_lack || is_missing {
            true => Mended::Repaired,
            false => Mended::Equal,
        }
    }

    /// Finishes repairing a key in a linearizable keyspace. A replica rejects values below its
    /// promised ballot, so a new Paxos round may be needed. Promises alone cannot be compared,
    /// because both copies then appear empty.
    ///
    /// A node that is taking over the peer's data is in sync once it has `owed`, the state that the
    /// peer had when it was read. Later decisions do not depend on anything that this node has
    /// lost, and waiting for equality could take forever on a frequently written key. Updating the
    /// peer may also require this node's vote, which it regains only once it is in sync.
    async fn settle(
        &self,
        key: &Key,
        was_equal: bool,
        owed: Option<Object>,
        until: Instant,
    ) -> Mended {
        let (node, cluster, lane) = (self.node, self.cluster, Lane::Bulk);
        let ours_now = read_copy(node, cluster, (lane, node.uid), key, None, until);
        let theirs_now = read_copy(node, cluster, (lane, self.peer.uid), key, None, until);
        let (Ok(ours_now), Ok(theirs_now)) = join(ours_now, theirs_now).await else {
            return Mended::Left("failed to re-read the key after merging".into());
        };
        let (ours_now, theirs_now) = (ours_now.object, theirs_now.object);
        let is_nothing = ours_now.clock().is_empty() && theirs_now.clock().is_empty();
        if ours_now.agrees_with(&theirs_now) && !is_nothing {
            return if was_equal { Mended::Equal } else { Mended::Repaired };
        }
        let ours_now = Register::of(ours_now);
        let has_all = owed.is_some_and(|owed| ours_now.has_all_of(&Register::of(owed)));
        if has_all && !is_nothing {
            return Mended::Repaired;
        }
        match proposer::level(node, key, until).await {
            Err(_) if has_all => Mended::Repaired,
            Ok(()) => Mended::Repaired,
            Err(failure) => Mended::Left(in_words(failure)),
        }
    }

    /// Extracts the object from a read result. A corrupt copy that cannot be repaired yet is an
    /// error for a repair round. It does not block rebalancing, because it holds nothing readable
    /// to transfer.
    fn readable(&self, held: Result<ReplicaCopy, CallError>) -> Result<Object, CallError> {
        match held {
            Err(error) if error.is_damaged_copy() && self.on_repaired.is_none() => {
                Ok(Object::damaged())
            }
            held => held.map(|held| held.object),
        }
    }

    /// Rechecks leaves whose hashes differ although their records match. Usually a write arrived
    /// between the two checkpoints or the peer's hash is wrong, and the local hash is correct. If
    /// the local hash is still wrong after a new checkpoint, the leaf is rebuilt.
    async fn look_again(&mut self) -> Result<(), String> {
        let mut suspects = std::mem::take(&mut self.suspects);
        for after_checkpoint in [false, true] {
            if suspects.is_empty() {
                return Ok(());
            }
            if after_checkpoint {
                self.tree.freshen().await.map_err(in_words)?;
            }
            let mut wrong = Vec::new();
            for (keyspace, place) in suspects {
                if self.tree.seems_wrong(keyspace, place).await.map_err(in_words)? {
                    wrong.push((keyspace, place));
                }
            }
            suspects = wrong;
        }
        // A compaction replaces the files, so leave the rebuild to the next round.
        if self.node.store.compaction().borrow().running {
            return Ok(());
        }
        for (keyspace, place) in suspects {
            let rebuilt = self.tree.rebuild(keyspace, vec![place]).await;
            self.rebuilt += rebuilt.map_err(in_words)?;
        }
        Ok(())
    }

    /// Backs off while the peer is busy with client requests. Returns an error if the round must be
    /// aborted.
    async fn stand_back(&self) -> Result<(), String> {
        let until = clock::now() + STAND_BACK_MAX;
        loop {
            if self.node.intake.is_stopping() {
                return Err("this node is stopping".into());
            }
            if !self.peer.is_usable() {
                return Err(self.peer.why_not());
            }
            if !self.peer.is_busy() || clock::now() >= until {
                return Ok(());
            }
            tokio::time::sleep(STAND_BACK_STEP).await;
        }
    }
}

fn left(what: &str, error: &CallError) -> Mended {
    Mended::Left(format!("{what}: {}", error.text()))
}

fn in_words(failure: Failure) -> String {
    CallError::Refused(failure).text()
}
