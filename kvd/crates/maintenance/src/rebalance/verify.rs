//! Proof before copies are given up. What two nodes compare are sums of what was written: of a copy
//! that has rotted since they say nothing. So whoever is to hold a partition without this node reads
//! all it has of it first, and heals what is damaged, from this node too, as long as that is there.

use super::synchronize::Need;
use super::{Moves, lock};
use futures_util::future::join_all;
use kvd_cluster::node::Cluster;
use kvd_cluster::node::lane::{CallError, Lane};
use kvd_cluster::node::peer::Peer;
use kvd_core::id::Uid;
use kvd_core::placement::history::Parts;
use kvd_core::repair::anti_entropy::SPANS_MAX;
use kvd_core::repair::merkle::Span;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::v1::{ErrorCode, ProveAnswer, ProveCall, TreeSpan, answer, call};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A peer says how far it is after so long, and what it reads meanwhile may make it later.
const ANSWER_AFTER: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// One look waits for proofs so long, unless none has come by then: what is proven can be given up.
const LOOK_MAX: Duration = Duration::from_secs(10);

/// A proof is as good as new for so long: while others are waited for it is not asked for again.
const PROOF_LASTS: Duration = Duration::from_secs(3600);

/// What others have proven of their copies.
#[derive(Debug, Default)]
pub(super) struct Proofs(BTreeMap<Uid, Proof>);

#[derive(Debug)]
struct Proof {
    /// What this node's link to it began with: after a restart its disk may be another.
    connected_ms: u64,
    since: Instant,
    parts: Parts,
}

impl Proofs {
    fn has(&self, peer: &Peer, (bits, partition): (u32, u32)) -> bool {
        let proof = self.0.get(&peer.uid).filter(|proof| proof.is_good(peer));
        proof.is_some_and(|proof| proof.parts.has(bits, partition))
    }

    fn add(&mut self, peer: &Peer, bits: u32, partitions: impl Iterator<Item = u32>) {
        if self.0.get(&peer.uid).is_some_and(|proof| !proof.is_good(peer)) {
            self.0.remove(&peer.uid);
        }
        let connected_ms = peer.health().connected_ms;
        let begun = || Proof { connected_ms, since: clock::now(), parts: Parts::default() };
        let proof = self.0.entry(peer.uid).or_insert_with(begun);
        partitions.for_each(|partition| _ = proof.parts.insert(bits, partition));
    }

    /// Nothing is given up any more.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

impl Proof {
    fn is_good(&self, peer: &Peer) -> bool {
        self.connected_ms == peer.health().connected_ms && self.since.elapsed() < PROOF_LASTS
    }
}

/// Has as many candidates of each of these prove their copies as it needs, and leaves of those that
/// are up only those that have. Says why others have not yet.
pub(super) async fn by_heirs(
    moves: &Moves,
    cluster: &Cluster,
    owed: &mut [Need],
) -> BTreeMap<Uid, String> {
    let bits = cluster.history.bits();
    let has = |peer: &Peer, partition| lock(&moves.proofs).has(peer, (bits, partition));
    let usable = |uid: &Uid| cluster.peers.get(uid).filter(|peer| peer.is_usable());
    let mut asked: BTreeMap<Uid, BTreeSet<u32>> = BTreeMap::new();
    let turn = moves.turns.fetch_add(1, Ordering::Relaxed);
    for need in owed.iter() {
        let up = need.candidates.iter().filter_map(usable);
        let (proven, others): (Vec<_>, Vec<_>) = up.partition(|peer| has(peer, need.partition));
        let lacking = need.needed.saturating_sub(proven.len()).min(others.len());
        // Others the next time: one may fail.
        for step in 0..lacking {
            let peer = others[turn.wrapping_add(step) % others.len()];
            asked.entry(peer.uid).or_default().insert(need.partition);
        }
    }
    let asking = asked.into_iter().filter_map(|(uid, partitions)| {
        let peer = cluster.peers.get(&uid)?;
        Some(async move { (uid, ask(moves, peer, bits, partitions).await) })
    });
    let asking = join_all(asking.collect::<Vec<_>>()).await;
    for need in owed {
        let partition = need.partition;
        need.candidates.retain(|uid| usable(uid).is_none_or(|peer| has(peer, partition)));
    }
    asking.into_iter().filter_map(|(uid, outcome)| Some((uid, outcome.err()?))).collect()
}

/// Has a peer prove its copies of these partitions, as far as it gets in time.
async fn ask(
    moves: &Moves,
    peer: &Peer,
    bits: u32,
    partitions: BTreeSet<u32>,
) -> Result<(), String> {
    let until = clock::now() + LOOK_MAX;
    let span = |partition: &u32| Span::of_partition(*partition, 1 << bits);
    let mut left: Vec<Span> = partitions.iter().map(span).collect();
    left.dedup(); // more partitions than leaves
    let mut waiting = partitions;
    let mut has_come = false;
    while !left.is_empty() {
        if has_come && clock::now() >= until {
            return Err("still reading its copies, to prove them".into());
        }
        let rest = left.split_off(left.len().min(SPANS_MAX));
        let asked = left.clone();
        let spans = left.iter().map(|it| TreeSpan { first: it.first, leaves: it.leaves });
        let body = call::Body::Prove(ProveCall { spans: spans.collect() });
        let bytes = size_of_val(&left[..]);
        left = match peer.call_on(Lane::Bulk, body, bytes, clock::now() + CALL_TIMEOUT).await {
            Ok(answer::Body::Prove(answer)) => {
                let left = answer.left.iter().map(|it| Span::checked(it.first, it.leaves));
                left.collect::<Option<_>>().ok_or("sent spans that are none")?
            }
            Ok(_) => return Err("answered something else".into()),
            // An older kvd: all it can say is what its sums say.
            Err(CallError::Refused(error)) if error.code() == ErrorCode::ArgumentInvalid => {
                Vec::new()
            }
            Err(error) => return Err(error.text()),
        };
        if left == asked {
            return Err("compacting, and can prove its copies only after that".into());
        }
        left.extend(rest);
        // They are in order, as they were asked for.
        let is_left = |partition: &u32| {
            let whole = span(partition);
            let next = left.partition_point(|it| it.end() <= whole.first);
            left.get(next).is_some_and(|it| it.first < whole.end())
        };
        let (still, proven): (BTreeSet<u32>, BTreeSet<u32>) =
            waiting.into_iter().partition(is_left);
        has_come |= !proven.is_empty();
        lock(&moves.proofs).add(peer, bits, proven.into_iter());
        waiting = still;
        moves.got_on();
    }
    Ok(())
}

impl Moves {
    /// Proves this node's copies in these spans for a peer that is to give up its own.
    pub async fn proof_asked(&self, ask: ProveCall) -> Result<ProveAnswer, Failure> {
        let spans = ask.spans.iter().map(|span| Span::checked(span.first, span.leaves));
        let spans: Option<Vec<Span>> = spans.collect();
        let spans = spans.filter(|spans| spans.len() <= SPANS_MAX);
        let spans = spans.ok_or_else(|| {
            errors::argument("the spans are no spans", "too many, or beyond the ring")
        })?;
        let until = clock::now() + ANSWER_AFTER;
        let mut left = spans.into_iter();
        let mut begun = None;
        while begun.is_none()
            && clock::now() < until
            && let Some(span) = left.next()
        {
            begun = self.scrub.prove(span, until).await?;
        }
        let wire = |span: Span| TreeSpan { first: span.first, leaves: span.leaves };
        Ok(ProveAnswer { left: begun.into_iter().chain(left).map(wire).collect() })
    }
}
