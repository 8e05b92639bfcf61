//! Runs anti-entropy with the replicas that a layout transition requires, and decides whether peers
//! may do so with this node.

use super::Moves;
use crate::repair::anti_entropy::{self, Work, WorkId};
use futures_util::future::join_all;
use kvd_cluster::membership::exchange;
use kvd_cluster::node::wire::layout_id;
use kvd_cluster::node::{Cluster, Node};
use kvd_core::id::{KeyspaceId, LayoutId, Uid};
use kvd_core::membership::liveness::State;
use kvd_core::placement::history::{Coverage, SyncTask};
use kvd_core::placement::partners::{Standing, partners};
use kvd_core::repair::merkle::{LEAVES, Span};
use kvd_net::errors::{self, Failure};
use proto::token::Token;
use proto::v1::TreeCall;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A partition that must be synchronized with other replicas.
pub(super) struct Need {
    pub(super) keyspace: KeyspaceId,
    pub(super) partition: u32,
    /// The layout that introduced the new replica set, if the sync is for one.
    pub(super) origin: Option<LayoutId>,
    /// The layout under which the peers are queried as replicas.
    pub(super) under: LayoutId,
    /// The replicas that may be used, excluding this node.
    pub(super) candidates: Vec<Uid>,
    /// The minimum number of candidates that must be in sync.
    pub(super) needed: usize,
}

impl Need {
    fn work(&self) -> WorkId {
        (self.keyspace, self.under, self.origin)
    }
}

/// Whether each partition is in sync, and the error for each peer that could not be synchronized.
pub(super) struct Levelled {
    pub(super) done: Vec<bool>,
    pub(super) why: BTreeMap<Uid, String>,
}

/// Synchronizes each partition with all its live candidates, and with at least the number that it
/// requires.
pub(super) async fn bring_level(moves: &Moves, cluster: &Arc<Cluster>, needs: &[Need]) -> Levelled {
    let Compared { level, why } = compare_all(moves, cluster, needs).await;
    Levelled { done: level.iter().map(Result::is_ok).collect(), why }
}

/// For each partition, either success or the peer that it is waiting for, if any. Also holds the
/// error for each peer.
struct Compared {
    level: Vec<Result<(), Option<Uid>>>,
    why: BTreeMap<Uid, String>,
}

async fn compare_all(moves: &Moves, cluster: &Arc<Cluster>, needs: &[Need]) -> Compared {
    let node = &moves.node;
    let bits = cluster.history.bits();
    let all = needs.iter().flat_map(|need| &need.candidates);
    let standings: BTreeMap<Uid, Standing> =
        all.map(|uid| (*uid, standing(node, cluster, *uid))).collect();
    let (mut compared, chosen) = choose(cluster, needs, &standings);
    let comparing = chosen.into_iter().filter_map(|(uid, wanted)| {
        let peer = cluster.peers.get(&uid)?;
        let mut work: Work = BTreeMap::new();
        for need in wanted.iter().map(|at| &needs[*at]) {
            let spans = work.entry(need.work()).or_default();
            spans.push(Span::of_partition(need.partition, 1 << bits));
        }
        let is_lossy = standings[&uid] == Standing::Lossy;
        Some(async move {
            (
                uid,
                wanted,
                anti_entropy::level((&moves.node, &moves.tree), cluster, peer, work, is_lossy)
                    .await,
            )
        })
    });
    // For each partition, count the in-sync peers that have not lost acknowledged writes.
    let mut equal = vec![0; needs.len()];
    // Run the rounds concurrently, because they wait for the same checkpoints.
    for (uid, wanted, outcome) in join_all(comparing.collect::<Vec<_>>()).await {
        let (unlike, why) = match outcome {
            Ok((unlike, why)) => (Some(unlike), why),
            Err(why) => (None, why),
        };
        for at in wanted {
            let (id, place) = (needs[at].work(), (needs[at].partition, bits));
            let is_equal = unlike.as_ref().is_some_and(|it| it.is_level(&id, id.0, place));
            equal[at] += usize::from(is_equal && standings[&uid] == Standing::There);
            if !is_equal {
                compared.level[at] = Err(Some(uid));
            }
        }
        if !why.is_empty() {
            compared.why.insert(uid, why);
        }
    }
    // A peer that was considered dead may have come back in the meantime.
    let is_dead = |uid: &Uid| standings[uid] == Standing::Dead;
    let is_back = |uid: &Uid| is_dead(uid) && standing(node, cluster, *uid) != Standing::Dead;
    for ((level, need), equal) in compared.level.iter_mut().zip(needs).zip(equal) {
        if level.is_ok() && (equal < need.needed || need.candidates.iter().any(is_back)) {
            let unlike = need.candidates.iter().find(|uid| compared.why.contains_key(uid));
            *level = Err(unlike.copied());
        }
    }
    compared
}

/// Chooses the peers to synchronize each partition with. A partition that is waiting for a peer is
/// skipped, because it could not complete.
fn choose(
    cluster: &Cluster,
    needs: &[Need],
    standings: &BTreeMap<Uid, Standing>,
) -> (Compared, BTreeMap<Uid, Vec<usize>>) {
    let mut compared = Compared { level: Vec::with_capacity(needs.len()), why: BTreeMap::new() };
    let mut chosen: BTreeMap<Uid, Vec<usize>> = BTreeMap::new();
    for (at, need) in needs.iter().enumerate() {
        let candidates = need.candidates.iter().map(|uid| (*uid, standings[uid]));
        let partners = partners(&candidates.collect::<Vec<_>>(), need.needed);
        if let Err(Some(uid)) = partners
            && let Some(why) = why_not(cluster, uid)
        {
            compared.why.insert(uid, why);
        }
        for uid in partners.iter().flatten() {
            chosen.entry(*uid).or_default().push(at);
        }
        compared.level.push(partners.map(drop));
    }
    (compared, chosen)
}

/// Classifies a replica's availability as an anti-entropy partner.
fn standing(node: &Node, cluster: &Cluster, uid: Uid) -> Standing {
    let Some(peer) = cluster.peers.get(&uid) else { return Standing::Dead }; // not a member
    match (peer.is_usable(), peer.has_lost_data()) {
        (true, false) => Standing::There,
        (true, true) => Standing::Lossy,
        (false, _) => {
            let opinion = node.opinions.of(uid);
            let is_down = opinion.state == State::Down;
            Standing::unlinked(is_down.then(|| opinion.lasts().as_millis() as u64))
        }
    }
}

/// Returns why a replica cannot be synchronized with, or `None` if it has just joined and is about
/// to be connected.
fn why_not(cluster: &Cluster, uid: Uid) -> Option<String> {
    match cluster.peers.get(&uid) {
        Some(peer) if peer.is_new() => None,
        Some(peer) if peer.is_usable() => Some("it lost data and is not in sync yet".into()),
        Some(peer) => {
            let why = peer.why_not();
            Some(format!("it is unreachable and may hold writes that no other replica has: {why}"))
        }
        None => Some("it is not a cluster member".into()),
    }
}

/// Runs anti-entropy for the given tasks, and returns those that are now in sync.
pub(super) async fn compare(
    moves: &Moves,
    cluster: &Arc<Cluster>,
    ready: &[SyncTask],
) -> Vec<SyncTask> {
    let mut needs = Vec::with_capacity(ready.len());
    let mut of_task = Vec::with_capacity(ready.len());
    for task in ready {
        let first = needs.len();
        needs.push(need_of(&moves.node, task, &task.under, (&task.candidates, task.needed)));
        let also = task.also.iter();
        needs.extend(
            also.map(|it| need_of(&moves.node, task, &it.under, (&it.candidates, it.needed))),
        );
        of_task.push(first..needs.len());
    }
    let Compared { level, why } = compare_all(moves, cluster, &needs).await;
    let mut done = Vec::new();
    for (task, of_it) in ready.iter().zip(of_task) {
        let unlike: Vec<Option<Uid>> = level[of_it].iter().filter_map(|it| it.err()).collect();
        if unlike.is_empty() {
            done.push(task.clone());
        } else if let Some(uid) = unlike.into_iter().flatten().find(|uid| why.contains_key(uid)) {
            super::progress::note_stuck(moves, cluster, task, uid, &why[&uid]);
        }
    }
    done
}

fn need_of(
    node: &Node,
    task: &SyncTask,
    under: &LayoutId,
    (candidates, needed): (&[Uid], usize),
) -> Need {
    let others = candidates.iter().copied().filter(|uid| *uid != node.uid);
    // This node counts as one of the required replicas if it is a candidate and has not lost data.
    // In its own replica set, W other replicas are in sync, so it needs to query N-W of them.
    let counts = candidates.contains(&node.uid) && node.vote.is_given();
    Need {
        keyspace: task.keyspace,
        partition: task.partition,
        origin: Some(task.origin),
        under: *under,
        candidates: others.collect(),
        needed: needed.saturating_sub(counts.into()),
    }
}

/// Checks that a peer may synchronize with this node for a new replica set. This node must know
/// that set, must not have lost data, and must still be readable under the previous layout.
pub async fn may_compare(node: &Arc<Node>, from: Uid, ask: &TreeCall) -> Result<(), Failure> {
    let (Some(origin), Some(under)) = (layout_id(&ask.layout_id), layout_id(&ask.under)) else {
        return Ok(()); // an ordinary repair, not part of a layout transition
    };
    if !exchange::learn_of(node, from, origin).await {
        return Err(errors::layout_stale());
    }
    if !node.vote.is_given() && !ask.lossy {
        return Err(errors::argument("this node lost data", "it is not in sync yet"));
    }
    let cluster = node.cluster()?;
    let history = &cluster.history;
    let keyspace = KeyspaceId(ask.keyspace);
    let bits = history.bits();
    for span in ask.spans.iter().filter_map(|span| Span::checked(span.first, span.leaves)) {
        let place = |leaf: u32| (u64::from(leaf) << bits) / u64::from(LEAVES);
        let (first, end) = (place(span.first), place(span.end() - 1) + 1);
        for partition in first..end {
            let token = Token::range(partition as u32, bits).0;
            let may = history.may_compare(node.uid, (origin, under), keyspace, token);
            if may != Coverage::Known {
                return Err(errors::replica_closed());
            }
        }
    }
    Ok(())
}
