//! One comparison of this node's copies with a peer's, and making equal what differs. A round costs a
//! call for each keyspace when nothing does.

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

/// Leaves whose digests are had of both sides at once, at most.
const LEAVES_MAX: usize = 64;

/// Keys that are read, joined and sent at once, at most. So many objects are in memory.
const KEYS_MAX: usize = 16;

/// Leaves a round looks at again because their sums differ though what is in them does not, at
/// most. The rest have their turn in later rounds.
const SUSPECTS_MAX: usize = 64;

const TREE_TIMEOUT: Duration = Duration::from_secs(30);
const KEY_TIMEOUT: Duration = Duration::from_secs(10);

/// For fresh sums a peer makes a checkpoint and merges its runs, beside whatever is written to it.
const FRESH_TIMEOUT: Duration = Duration::from_secs(600);
const PROBE_EVERY: Duration = Duration::from_secs(2);

/// Before each batch of work a busy peer is left alone for so long, at most: repair gets slow, and
/// does not stand still.
const STAND_BACK_MAX: Duration = Duration::from_millis(500);
const STAND_BACK_STEP: Duration = Duration::from_millis(50);

/// A comparison under way.
pub struct Round<'a> {
    node: &'a Arc<Node>,
    tree: &'a Tree,
    cluster: &'a Arc<Cluster>,
    peer: &'a Arc<Peer>,
    /// Both sides' sums are of this round.
    is_fresh: bool,
    /// Leaves whose sums differ, and what is in them does not.
    suspects: Vec<(KeyspaceId, u32)>,
    /// Leaves of this node's tree that were wrong, and rebuilt.
    pub rebuilt: u64,
    /// Keys found unlike and not made equal.
    pub left: u64,
    /// Why, of one of them.
    pub why: String,
    /// Where they are.
    unlike: Unlike<WorkId>,
    /// It is for a new set of replicas: the layout that began it, which the peer has to know, and
    /// that under which it is still to be read.
    moves: Option<(LayoutId, LayoutId)>,
    /// Told of keys that it made equal; none: copies move, which is no repair.
    on_repaired: Option<&'a (dyn Fn(u64) + Send + Sync)>,
    /// The peer has lost data: what it has is taken, and what it lacks is for its own rounds.
    is_lossy: bool,
}

impl<'a> Round<'a> {
    /// One that begins. `on_repaired` is told of keys as they are made equal.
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

/// Spans of a keyspace, as replicas of a layout; and for a new set of replicas, the layout that began
/// that: the peer has to know it, and to be read under the other from the beginning to the end.
pub type Work = BTreeMap<WorkId, Vec<Span>>;
pub type WorkId = (KeyspaceId, LayoutId, Option<LayoutId>);

/// Makes this node's copies and a peer's equal in these spans; says what could not be made so, and
/// why, of one of them. Of one that `is_lossy` it takes what that has, and no more.
///
/// # Errors
/// Why nothing can be said.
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
    // Without how many: who waits for long is known by what it waits for.
    Ok((round.unlike, round.why))
}

/// What became of a key that seemed unlike.
enum Mended {
    /// It was equal by then: a write had just been on its way.
    Equal,
    Repaired,
    Left(String),
}

impl Round<'_> {
    /// Compares all that both hold.
    ///
    /// # Errors
    /// Why it broke off.
    pub async fn compare(&mut self) -> Result<(), String> {
        let cluster = self.cluster;
        for keyspace in cluster.layout.keyspaces().values() {
            let history = &cluster.history;
            let mut spans = shared(&cluster.layout, keyspace.n, self.node.uid, self.peer.uid);
            if !self.node.vote.is_given() && !history.is_settled() {
                // What it lost it has to have back from everybody, or the moves wait for its vote.
                let both = history.shared(keyspace.id(), self.node.uid, self.peer.uid);
                let span = |partition| Span::of_partition(partition, 1 << history.bits());
                spans = both.into_iter().map(span).collect();
                spans.dedup(); // more partitions than leaves
            } else if !history.is_settled() {
                // Where copies move, that is not for a repair to do: it knows no bound.
                spans.retain(|span| history.configs(keyspace.id(), span.token()).len() == 1);
            }
            self.compare_keyspace(keyspace.id(), spans).await?;
        }
        self.look_again().await
    }

    /// Was something closed meanwhile, writers may have passed it by.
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

    /// What the peer has promised so far binds this node too, once its word counts where the peer's did, or did
    /// while this one had lost what it had promised itself.
    async fn heed_promises(&self, keyspace: KeyspaceId) -> Result<(), String> {
        if !keyspace.is_linearizable() {
            return Ok(());
        }
        let ask = TreeCall { keyspace: keyspace.0, ..TreeCall::default() };
        let answer = self.call(call::Body::Tree(ask), 0).await.map_err(|error| error.text())?;
        let answer::Body::Tree(answer) = answer else {
            return Err("answered something else".into());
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

    /// Asks for fresh sums, which may take minutes. Empty calls meanwhile detect a dead link in the usual time.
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
            return Err("answered something else".into());
        };
        let sums =
            answer.sums.iter().map(|sum| Some(u128::from_be_bytes(sum[..].try_into().ok()?)));
        let sums: Option<Vec<u128>> = sums.collect();
        sums.filter(|sums| sums.len() == count).ok_or_else(|| "sent other sums".into())
    }

    /// What the peer has in a stretch of a leaf: records, or runs of them if it may say so and they are many;
    /// and whether there are more.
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
            return Err("answered something else".into());
        };
        let digest = |it: &KeyDigest| -> Result<u128, String> {
            let digest = it.digest[..].try_into().map_err(|_| "sent no digest")?;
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

    /// The keys that differ now in a leaf, of a window of it that begins after a key; and after which key the
    /// next one does.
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

    /// Makes equal what is in these leaves, at most [`LEAVES_MAX`], window by window.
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

    /// Joins both sides' copies of a key, on each side that lacks something, and heals what is
    /// damaged.
    async fn mend(&self, key: &Key) -> Mended {
        let deadline = clock::now() + KEY_TIMEOUT;
        let (node, cluster, peer) = (self.node, self.cluster, self.peer.uid);
        let ours = read_healed(node, cluster, (Lane::Bulk, node.uid), key, None, deadline);
        let theirs = read_healed(node, cluster, (Lane::Bulk, peer), key, None, deadline);
        let (ours, theirs) = join(ours, theirs).await;
        let (ours, theirs) = match (self.readable(ours), self.readable(theirs)) {
            (Ok(ours), Ok(theirs)) => (ours, theirs),
            (Err(error), _) => return left("this node's copy", &error),
            (_, Err(error)) => return left("its copy", &error),
        };
        // This node takes over what the other holds, and whatever that has lost is missing here too:
        // the key must not look absent.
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
                return left("sending it ours", &error);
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

    /// A replica of a register takes nothing below what it has promised, but for a new decision. Nor can what is
    /// promised alone be compared: there it looks as if both had nothing.
    ///
    /// Who takes over what the other has lacks nothing once it has what is `owed`: all that the other had when it
    /// was asked. What is decided later counts on nothing that this node has lost; of a key that many write, waiting
    /// to be equal could take for ever. And to bring the other to the same may take this node's own word, which it
    /// has only then.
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
            return Mended::Left("a copy that was just read cannot be read any more".into());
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

    /// The copy that was read. One that is damaged and cannot be healed now has yet to be made equal;
    /// but no copy moves by it, and none waits for it: it holds nothing that can be read.
    fn readable(&self, held: Result<ReplicaCopy, CallError>) -> Result<Object, CallError> {
        match held {
            Err(error) if error.is_damaged_copy() && self.on_repaired.is_none() => {
                Ok(Object::damaged())
            }
            held => held.map(|held| held.object),
        }
    }

    /// Looks again at leaves whose sums differ though what is in them does not. Mostly a write fell
    /// between two checkpoints, or the peer's sum is wrong, and then ours is right. If ours is
    /// wrong even after a fresh checkpoint, it is rebuilt.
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
        // The files change hands in a compaction: the next round will do.
        if self.node.store.compaction().borrow().running {
            return Ok(());
        }
        for (keyspace, place) in suspects {
            let rebuilt = self.tree.rebuild(keyspace, vec![place]).await;
            self.rebuilt += rebuilt.map_err(in_words)?;
        }
        Ok(())
    }

    /// Lets requests go first. Says why, if the round has to end.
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
