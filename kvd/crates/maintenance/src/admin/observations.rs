//! Combines the members' reports into the lag and the `seen_by` list of each node in a cluster view.

use super::page::Selection;
use crate::change::ops::count_pending_replicas;
use crate::repair::partitions::to_lag_report;
use kvd_cluster::node::{Cluster, Node};
use kvd_core::health::holders::find_hint_holders;
use kvd_core::health::lag::{Lag, LagIndex, NamedReport, TransferBacklog};
use kvd_core::id::Uid;
use kvd_runtime::clock;
use proto::v1::{self, NodeState, NodeStats, NodeView, SeenBy};
use std::collections::BTreeMap;

/// Maximum length of a node's per-peer lists in a sparse cluster, unless the node is inspected
/// individually. Complete lists would make the view grow with the square of the cluster size.
const LISTED_PEERS_MAX: usize = 4;

/// A member's ID, its name, and its latest statistics with their timestamp. The statistics are
/// `None` if they are stale.
type MemberStats = (Uid, String, Option<(NodeStats, u64)>);

/// Estimates the lag of this node.
pub(super) fn estimate_local_lag(node: &Node, cluster: &Cluster) -> v1::Lag {
    let reports = collect_lag_reports(&collect_member_stats(node, cluster, &Selection::default()));
    let holders = cluster.is_sparse.then(|| find_hint_holders(&cluster.history, node.uid));
    lag_to_wire(LagIndex::new(&reports).estimate(node.uid, holders.as_ref(), usize::MAX))
}

/// Sets the lag, the `seen_by` list and the poll error of each of `views`.
pub(super) fn add_observations(
    node: &Node,
    cluster: &Cluster,
    selection: &Selection,
    views: &mut [NodeView],
) {
    let member_stats = collect_member_stats(node, cluster, selection);
    let reports = collect_lag_reports(&member_stats);
    let lags = LagIndex::new(&reports);
    let mut opinions = index_opinions(&member_stats);
    let pending = count_pending_replicas(node, cluster);
    for view in views {
        let Some(uid) = Uid::from_slice(&view.uid) else { continue };
        let holders = selection.holders.get(&uid);
        let is_brief = cluster.is_sparse && holders.is_none();
        let names_max = if is_brief { LISTED_PEERS_MAX } else { usize::MAX };
        let backlog = TransferBacklog {
            pending_replicas: pending.get(&uid).copied().unwrap_or(0),
            has_lost_data: view.stats.as_ref().is_some_and(|stats| stats.lost_data),
        };
        view.lag = Some(lag_to_wire(lags.estimate(uid, holders, names_max).with_backlog(backlog)));
        view.silent = selection.silent.get(&uid).cloned().unwrap_or_default();
        let mut observers = opinions.remove(&uid).unwrap_or_default();
        if !cluster.is_sparse {
            for (_, name, _) in member_stats.iter().filter(|it| it.0 != uid) {
                observers.entry(name.as_str()).or_default();
            }
        }
        view.seen_by = observers.into_iter().map(|(name, it)| to_seen_by(name, it)).collect();
        if is_brief {
            abbreviate(view);
        }
    }
}

/// Shortens the per-peer lists of `view`, and keeps the entries that indicate a problem.
fn abbreviate(view: &mut NodeView) {
    let agreement = (view.state, view.state() == NodeState::Up);
    view.seen_by.sort_by_key(|it| (it.state, it.linked) == agreement);
    view.seen_by.truncate(LISTED_PEERS_MAX);
    view.seen_by.sort_by(|a, b| a.node.cmp(&b.node));
    let Some(stats) = &mut view.stats else { return };
    stats.opinions = Vec::new();
    let stalest = stats.checks.iter().max_by_key(|it| (!it.ever, it.ago_ms));
    let divergent = stats.checks.iter().filter(|it| it.differing > 0 && Some(*it) != stalest);
    stats.checks = stalest.into_iter().chain(divergent).take(LISTED_PEERS_MAX).cloned().collect();
}

fn collect_member_stats(node: &Node, cluster: &Cluster, selection: &Selection) -> Vec<MemberStats> {
    let member_stats = cluster.history.members().into_iter().map(|member| {
        let stats = match cluster.peers.get(&member.uid) {
            None => Some((node.status.collect(), clock::now_ms())),
            // The client cannot see the poll errors of nodes outside its page.
            Some(_) if selection.page.is_some() && selection.silent.contains_key(&member.uid) => {
                None
            }
            Some(peer) => peer.detailed_stats(),
        };
        (member.uid, member.name, stats)
    });
    member_stats.collect()
}

/// Builds one replication lag report per member from that member's statistics. Each report
/// describes how far the other members lag behind the reporting member.
fn collect_lag_reports(member_stats: &[MemberStats]) -> Vec<NamedReport> {
    let to_report = |(uid, name, stats): &MemberStats| {
        (
            *uid,
            name.clone(),
            stats.as_ref().map(|(it, at_ms)| to_lag_report(&it.hints, &it.checks, *at_ms)),
        )
    };
    member_stats.iter().map(to_report).collect()
}

fn lag_to_wire(lag: Lag) -> v1::Lag {
    let Lag {
        since_ms,
        keys,
        bytes,
        exceeds_hints: more,
        unresponsive: unheard,
        checked_at_ms,
        differing,
        pending_replicas,
    } = lag;
    let checked_at_ms = checked_at_ms.unwrap_or(0);
    v1::Lag { since_ms, keys, bytes, more, unheard, checked_at_ms, differing, pending_replicas }
}

/// The observations of one node, by the observer's name.
type Observers<'a> = BTreeMap<&'a str, Option<&'a v1::Opinion>>;

/// Groups the liveness observations of all members by the observed node.
fn index_opinions(member_stats: &[MemberStats]) -> BTreeMap<Uid, Observers<'_>> {
    let mut by_target = BTreeMap::<Uid, Observers<'_>>::new();
    for (_, name, stats) in member_stats {
        for opinion in stats.iter().flat_map(|(stats, _)| &stats.opinions) {
            let Some(target) = Uid::from_slice(&opinion.uid) else { continue };
            by_target.entry(target).or_default().insert(name.as_str(), Some(opinion));
        }
    }
    by_target
}

/// Converts an observation. The state is unknown if the observer has not reported recently.
fn to_seen_by(observer: &str, opinion: Option<&v1::Opinion>) -> SeenBy {
    let node = observer.to_owned();
    match opinion {
        Some(it) => SeenBy { node, state: it.state, since_ms: it.since_ms, linked: it.linked },
        None => SeenBy { node, state: NodeState::Unknown.into(), ..SeenBy::default() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abbreviated_view_keeps_dissenting_observers() {
        let state = NodeState::Up as i32;
        let seen = |at: u32| SeenBy { node: format!("n{at}"), state, since_ms: 1, linked: at != 8 };
        let mut view =
            NodeView { state, seen_by: (0..9).map(seen).collect(), ..Default::default() };
        abbreviate(&mut view);
        assert_eq!(view.seen_by, [0, 1, 2, 8].map(seen));
    }
}
