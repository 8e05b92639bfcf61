//! Verifies the new replicas of a partition before this node drops its own copy.
//!
//! Matching Merkle hashes are not sufficient, because they are computed at write time and do not
//! reveal later corruption. Each new owner therefore scrubs the partition first, while it can still
//! repair corrupt records from this node's copy.

use super::Rebalancer;
use super::synchronize::SyncRequirement;
use futures_util::future::join_all;
use kvd_cluster::node::Cluster;
use kvd_cluster::node::lane::Lane;
use kvd_cluster::node::peer::Peer;
use kvd_core::id::Uid;
use kvd_core::placement::history::PartitionSet;
use kvd_core::repair::anti_entropy::SPANS_MAX;
use kvd_core::repair::merkle::Span;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use proto::v1::{ProveAnswer, ProveCall, TreeSpan, answer, call};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// How long a node spends on a verification request before it responds with its progress so far. A
/// disk read in progress can delay the response further.
const RESPONSE_INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a cleanup pass waits for new owners to verify their data before it drops the partitions
/// verified so far. If no partition has been verified by then, the pass keeps waiting.
const PASS_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a peer's verification result remains valid. Caching the result avoids repeating the
/// verification while other peers are still pending.
const VERIFICATION_TTL: Duration = Duration::from_secs(3600);

/// The partitions that each peer has verified.
#[derive(Debug, Default)]
pub(super) struct Verifications(BTreeMap<Uid, Verification>);

#[derive(Debug)]
struct Verification {
    /// The time at which the connection to the peer was established. A reconnect invalidates the
    /// verification, because the peer may have restarted with a different disk.
    connected_ms: u64,
    since: Instant,
    parts: PartitionSet,
}

impl Verifications {
    fn is_verified(&self, peer: &Peer, bits: u32, partition: u32) -> bool {
        let verification = self.0.get(&peer.uid).filter(|verification| verification.is_valid(peer));
        verification.is_some_and(|verification| verification.parts.contains(bits, partition))
    }

    fn record_verified(&mut self, peer: &Peer, bits: u32, partitions: impl Iterator<Item = u32>) {
        if self.0.get(&peer.uid).is_some_and(|verification| !verification.is_valid(peer)) {
            self.0.remove(&peer.uid);
        }
        let connected_ms = peer.connected_ms();
        let begun =
            || Verification { connected_ms, since: clock::now(), parts: PartitionSet::default() };
        let verification = self.0.entry(peer.uid).or_insert_with(begun);
        partitions.for_each(|partition| _ = verification.parts.insert(bits, partition));
    }

    /// Discards all verification results. Called when no partitions remain to be dropped.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

impl Verification {
    fn is_valid(&self, peer: &Peer) -> bool {
        self.connected_ms == peer.connected_ms() && self.since.elapsed() < VERIFICATION_TTL
    }
}

/// Asks the new owners of each partition to verify their data, contacting only as many owners as
/// the partition requires. Then removes from each partition's sync candidates the live nodes that
/// have not verified it. Returns an error message for each peer that did not finish verifying.
pub(super) async fn verify_new_owners(
    rebalancer: &Rebalancer,
    cluster: &Cluster,
    requirements: &mut [SyncRequirement],
) -> BTreeMap<Uid, String> {
    let bits = cluster.history.partition_bits();
    let has =
        |peer: &Peer, partition| rebalancer.verifications.lock().is_verified(peer, bits, partition);
    let usable = |uid: &Uid| cluster.peers.get(uid).filter(|peer| peer.is_usable());
    let mut requested: BTreeMap<Uid, BTreeSet<u32>> = BTreeMap::new();
    let turn = rebalancer.verification_rounds.fetch_add(1, Ordering::Relaxed);
    for need in requirements.iter() {
        let up = need.candidates.iter().filter_map(usable);
        let (verified, others): (Vec<_>, Vec<_>) = up.partition(|peer| {
            has(peer, need.partition)
                || requested.get(&peer.uid).is_some_and(|it| it.contains(&need.partition))
        });
        let lacking = need.needed.saturating_sub(verified.len()).min(others.len());
        // Rotate through the candidates on each pass, in case one keeps failing.
        for step in 0..lacking {
            let peer = others[turn.wrapping_add(step) % others.len()];
            requested.entry(peer.uid).or_default().insert(need.partition);
        }
    }
    let requests = requested.into_iter().filter_map(|(uid, partitions)| {
        let peer = cluster.peers.get(&uid)?;
        Some(async move { (uid, request_verification(rebalancer, peer, bits, partitions).await) })
    });
    let requests = join_all(requests.collect::<Vec<_>>()).await;
    for need in requirements {
        let partition = need.partition;
        need.candidates.retain(|uid| usable(uid).is_none_or(|peer| has(peer, partition)));
    }
    requests.into_iter().filter_map(|(uid, outcome)| Some((uid, outcome.err()?))).collect()
}

/// Requests that a peer verify its copies of `partitions`, and records the partitions that it
/// verifies before the timeout.
async fn request_verification(
    rebalancer: &Rebalancer,
    peer: &Peer,
    bits: u32,
    partitions: BTreeSet<u32>,
) -> Result<(), String> {
    let until = clock::now() + PASS_TIMEOUT;
    let span = |partition: &u32| Span::for_partition(*partition, 1 << bits);
    let mut left: Vec<Span> = partitions.iter().map(span).collect();
    left.dedup(); // several partitions can share a Merkle leaf
    let mut waiting = partitions;
    let mut has_progress = false;
    while !left.is_empty() {
        if has_progress && clock::now() >= until {
            return Err("still verifying its partitions".into());
        }
        let rest = left.split_off(left.len().min(SPANS_MAX));
        let requested = left.clone();
        let spans = left.iter().map(|it| TreeSpan { first: it.first, leaves: it.leaves });
        let body = call::Body::Prove(ProveCall { spans: spans.collect() });
        let bytes = size_of_val(&left[..]);
        left = match peer.call_on(Lane::Bulk, body, bytes, clock::now() + CALL_TIMEOUT).await {
            Ok(answer::Body::Prove(answer)) => {
                let left = answer.left.iter().map(|it| Span::try_new(it.first, it.leaves));
                left.collect::<Option<_>>().ok_or("sent invalid Merkle tree spans")?
            }
            Ok(_) => return Err("sent an unexpected response type".into()),
            Err(error) => return Err(error.describe()),
        };
        if left == requested {
            return Err("cannot verify its partitions until its compaction finishes".into());
        }
        left.extend(rest);
        // The remaining spans are sorted, as they were in the request.
        let is_left = |partition: &u32| {
            let whole = span(partition);
            let next = left.partition_point(|it| it.end() <= whole.first);
            left.get(next).is_some_and(|it| it.first < whole.end())
        };
        let (still, verified): (BTreeSet<u32>, BTreeSet<u32>) =
            waiting.into_iter().partition(is_left);
        has_progress |= !verified.is_empty();
        rebalancer.verifications.lock().record_verified(peer, bits, verified.into_iter());
        waiting = still;
        rebalancer.record_progress();
    }
    Ok(())
}

impl Rebalancer {
    /// Handles a request to verify this node's records in the given token ranges. A peer sends this
    /// request before it drops its own copy of those ranges.
    #[boxed]
    pub async fn handle_verify_request(&self, request: ProveCall) -> Result<ProveAnswer, Failure> {
        let spans = request.spans.iter().map(|span| Span::try_new(span.first, span.leaves));
        let spans: Option<Vec<Span>> = spans.collect();
        let spans = spans.filter(|spans| spans.len() <= SPANS_MAX);
        let spans = spans.ok_or_else(|| {
            errors::invalid_argument(
                "invalid Merkle tree spans",
                "the request has too many spans, or a span extends beyond the ring",
            )
        })?;
        self.scrub.check_files_exist().await?;
        let until = clock::now() + RESPONSE_INTERVAL;
        let mut left = spans.into_iter();
        let mut begun = None;
        while begun.is_none()
            && clock::now() < until
            && let Some(span) = left.next()
        {
            begun = self.scrub.verify_span(span, until).await?;
        }
        let wire = |span: Span| TreeSpan { first: span.first, leaves: span.leaves };
        Ok(ProveAnswer { left: begun.into_iter().chain(left).map(wire).collect() })
    }
}
