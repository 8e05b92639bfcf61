//! Comparing copies with the replicas that the history names, and letting others compare.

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

/// A partition that has to be made level with others.
pub(super) struct Need {
    pub(super) keyspace: KeyspaceId,
    pub(super) partition: u32,
    /// The layout that began the new set of replicas it is for, if it is for one.
    pub(super) origin: Option<LayoutId>,
    /// As a replica of which layout the others are asked.
    pub(super) under: LayoutId,
    /// Who may be asked, this node left out.
    pub(super) candidates: Vec<Uid>,
    /// With how many of them at least.
    pub(super) needed: usize,
}

impl Need {
    fn work(&self) -> WorkId {
        (self.keyspace, self.under, self.origin)
    }
}

/// Which partitions are level, and what is wrong with those that could not be compared with.
pub(super) struct Levelled {
    pub(super) done: Vec<bool>,
    pub(super) why: BTreeMap<Uid, String>,
}

/// Compares these copies with all others that are alive, with as many as each needs at least, and
/// makes them equal.
pub(super) async fn bring_level(moves: &Moves, cluster: &Arc<Cluster>, needs: &[Need]) -> Levelled {
    let Compared { level, why } = compare_all(moves, cluster, needs).await;
    Levelled { done: level.iter().map(Result::is_ok).collect(), why }
}

/// Which partitions are level, or else whom that waits for, if there is anybody; and why.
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
    // How many stand for all that was acknowledged, of each.
    let mut equal = vec![0; needs.len()];
    // Beside each other: they wait for the same checkpoints.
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
    // One that was taken to be dead may have come back meanwhile.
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

/// Whom to compare with for which of the needs. What waits for somebody is not compared yet: nothing
/// would come of it.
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

/// How this replica is, to be compared with.
fn standing(node: &Node, cluster: &Cluster, uid: Uid) -> Standing {
    let Some(peer) = cluster.peers.get(&uid) else { return Standing::Dead }; // it is no member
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

/// Why nothing can be compared with this replica; nothing if it will be in a moment.
fn why_not(cluster: &Cluster, uid: Uid) -> Option<String> {
    match cluster.peers.get(&uid) {
        Some(peer) if peer.is_new() => None,
        Some(peer) if peer.is_usable() => Some("it lost data, and is not level yet".into()),
        Some(peer) => {
            let why = peer.why_not();
            Some(format!("it may have writes that no other replica has, and is away: {why}"))
        }
        None => Some("is no member".into()),
    }
}

/// Compares copies as their tasks say; returns those that are level.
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
    // What it holds itself it need not ask for, if that is all it should. Of its own config it is
    // one too: W others are level there, and it asks N-W of them.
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

/// Whether this node may be compared with for a new set of replicas: it knows of them, has lost
/// nothing, and is still read under the layout that they come from.
pub async fn may_compare(node: &Arc<Node>, from: Uid, ask: &TreeCall) -> Result<(), Failure> {
    let (Some(origin), Some(under)) = (layout_id(&ask.layout_id), layout_id(&ask.under)) else {
        return Ok(()); // no more than a repair
    };
    if !exchange::learn_of(node, from, origin).await {
        return Err(errors::layout_stale());
    }
    if !node.vote.is_given() && !ask.lossy {
        return Err(errors::argument("it lost data", "it is not level yet"));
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
