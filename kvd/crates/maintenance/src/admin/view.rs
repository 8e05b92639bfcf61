//! Builds this node's view of the cluster, which kvctl and kvtop display.

use super::regions::{add_unreachable_regions, build_region_views};
use crate::change::ops;
use crate::repair::partitions::to_lag_report;
use kvd_cluster::node::liveness::state_to_wire;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::wire::{
    keyspace_to_wire, kvd_version, layout_to_ref, region_to_wire, regions_to_wire,
};
use kvd_cluster::node::{Cluster, Node, presence};
use kvd_core::health::availability::{self, NodeStates, NodeStatesView};
use kvd_core::health::lag::{self, Lag, LagReport};
use kvd_core::health::safety::count_live_copies;
use kvd_core::health::summary::{self, MemberHealth, MissingMember, QuorumMargins, Severity};
use kvd_core::id::Uid;
use kvd_core::membership::liveness::State;
use kvd_core::placement::layout::{Keyspace, Layout, Member, TableKey};
use kvd_runtime::clock;
use proto::v1::{
    self, ClusterView, KeyspaceView, LayoutView, Membership, NodeState, NodeStats, NodeView,
    OpSummary, SeenBy, Verdict,
};
use std::collections::{BTreeMap, BTreeSet};

/// The keyspace whose replica placement is used for the cluster-wide ring statistics.
const REFERENCE_KEYSPACE: &str = "default";

/// Builds this node's view of the cluster. The view includes the events whose sequence numbers are
/// greater than `events_since`.
pub fn build_cluster_view(node: &Node, events_since: u64) -> ClusterView {
    build_view(node, events_since, Detail::AllNodes)
}

/// Builds a cluster view without events, `seen_by` lists and the lag of other nodes. The omitted
/// parts grow with the square of the cluster size, and a metrics scrape does not need them.
pub fn build_local_view(node: &Node) -> ClusterView {
    build_view(node, u64::MAX, Detail::LocalNode)
}

/// The nodes for which a cluster view combines the reports of all members.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Detail {
    AllNodes,
    LocalNode,
}

fn build_view(node: &Node, events_since: u64, detail: Detail) -> ClusterView {
    let Ok(cluster) = node.cluster() else {
        return build_blank_node_view(node, events_since);
    };
    let layout = &cluster.layout;
    let reference =
        layout.keyspace(REFERENCE_KEYSPACE).expect("every layout has the default keyspace");
    let mut nodes = build_node_views(node, &cluster, &reference.table(), detail);
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let up = nodes.iter().filter(|n| n.state() == NodeState::Up);
    let up: BTreeSet<Uid> = up.filter_map(|n| Uid::from_slice(&n.uid)).collect();
    let present = presence::classify_members(node, &cluster, up);
    let ours = layout_to_ref(layout);
    let agreed =
        nodes.iter().filter(|n| n.state() == NodeState::Up && n.layout.as_ref() == Some(&ours));
    let seen = NodeStatesView::new(&present);
    // Keyspaces that are not in transition have the same margins if their settings are the same.
    let mut known: Vec<(&Keyspace, QuorumMargins)> = Vec::new();
    let of_keyspace = |keyspace| {
        let settings = |it: &Keyspace| {
            cluster.history.stable_origin(it.id()).map(|_| (it.replication(), it.mode))
        };
        let own = settings(keyspace);
        let same = known.iter().find(|(other, _)| own.is_some() && settings(other) == own);
        if let Some((_, margins)) = same {
            return (keyspace, *margins);
        }
        let partitions = availability::iter_partitions(&cluster.history, keyspace);
        let services = partitions.map(|partition| partition.availability(&seen));
        let margins = summary::compute_margins(keyspace, services);
        known.push((keyspace, margins));
        (keyspace, margins)
    };
    let keyspaces: Vec<(&Keyspace, QuorumMargins)> =
        layout.keyspaces().values().map(of_keyspace).collect();
    let members = collect_member_health(&nodes, &present);
    let stuck = nodes.iter().filter_map(|n| n.stats.as_ref()?.stuck.as_ref());
    let ops = ops::summarize_operations(node, &cluster, stuck.min_by_key(|stuck| stuck.since_ms));
    let regions = build_region_views(&cluster, &nodes, &present);
    let verdict = health_summary_to_wire(summary::summarize_health(&members, &keyspaces));
    let verdict = add_unreachable_regions(verdict, &regions);
    ClusterView {
        name: layout.cluster_name().to_owned(),
        id: cluster.id.to_bytes().to_vec().into(),
        viewpoint: cluster.name_of(node.uid),
        observed_at_ms: clock::now_ms(),
        layout_agreed: agreed.count() as u32,
        layout: Some(ours),
        verdict: Some(add_hot_key_warning(add_stalled_operation_warning(verdict, &ops), &nodes)),
        live_copies: count_live_copies(&cluster.history, reference, &present.up).into(),
        keyspaces: build_keyspace_views(&keyspaces, layout),
        regions,
        nodes,
        events: node.events.since(events_since),
        version: kvd_version(),
        ops,
        partition_bits: layout.partition_bits(),
        asked: false,
        protocol_level: node.features.usable_level().0,
    }
}

/// Builds the admin API representation of the complete cluster layout.
pub fn build_layout_view(cluster: &Cluster) -> LayoutView {
    let layout = &cluster.layout;
    let member = |m: &Member| v1::Member {
        uid: m.uid.to_bytes().to_vec().into(),
        name: m.name.clone(),
        address: m.address.clone(),
        region: region_to_wire(&m.region, layout),
        zone: m.zone.clone(),
        weight: m.weight,
    };
    let table = |key: &TableKey| v1::Table {
        n: key.n.into(),
        regions: regions_to_wire(key, layout),
        slots: (0..layout.partitions())
            .flat_map(|p| layout.row(key, p))
            .map(|slot| u32::from(*slot))
            .collect(),
    };
    LayoutView {
        layout: Some(layout_to_ref(layout)),
        parents: layout.parents().iter().map(|id| id.to_bytes().to_vec().into()).collect(),
        cluster_name: layout.cluster_name().to_owned(),
        cluster_id: cluster.id.to_bytes().to_vec().into(),
        partition_bits: layout.partition_bits(),
        members: layout.members().iter().map(member).collect(),
        keyspaces: layout.keyspaces().values().map(|it| keyspace_to_wire(it, layout)).collect(),
        tables: layout.tables().keys().map(table).collect(),
        spread: layout.spread().into(),
        redis_databases: crate::change::redis::list_databases(layout),
    }
}

fn build_blank_node_view(node: &Node, events_since: u64) -> ClusterView {
    let (headline, next) = match node.check_not_emptied() {
        Ok(()) => ("this node does not belong to a cluster yet".into(), proto::shell::INIT.into()),
        Err(emptied) => (emptied.what, emptied.advice),
    };
    ClusterView {
        viewpoint: node.address.clone(),
        observed_at_ms: clock::now_ms(),
        verdict: Some(Verdict {
            level: v1::Level::Degraded.into(),
            headline,
            impact: "it cannot serve client requests".into(),
            next,
        }),
        events: node.events.since(events_since),
        version: kvd_version(),
        ..Default::default()
    }
}

fn build_node_views(
    node: &Node,
    cluster: &Cluster,
    table: &TableKey,
    detail: Detail,
) -> Vec<NodeView> {
    let layout = &cluster.layout;
    let (copies, fair) = (layout.copies_by_slot(table), layout.fair_shares(table));
    let all = f64::from(layout.partitions()) * f64::from(table.n);
    let member_stats = collect_member_stats(node, cluster);
    let lag_reports = collect_lag_reports(&member_stats);
    let observers = match detail {
        Detail::AllNodes => index_observations(&member_stats),
        Detail::LocalNode => Vec::new(),
    };
    let is_named = cluster.history.layouts().iter().any(|layout| layout.uses_regions());
    // A leaving node holds no copies in the newest layout.
    let fair = fair.into_iter().map(|fair| fair.num as f64 / fair.den as f64);
    let base_view = copies.into_iter().zip(fair).chain(std::iter::repeat((0, 0.0)));
    list_members_and_leaving_nodes(cluster)
        .iter()
        .zip(base_view)
        .map(|(member, (copies, fair))| {
            let base_view = NodeView {
                name: member.name.clone(),
                uid: member.uid.to_bytes().to_vec().into(),
                address: member.address.clone(),
                region: if is_named {
                    layout.region_name(&member.region).into()
                } else {
                    String::new()
                },
                zone: member.zone.clone(),
                weight: member.weight,
                share_ratio: f64::from(copies) / all,
                fair_ratio: fair / all,
                copies,
                ..Default::default()
            };
            let view = match cluster.peers.get(&member.uid) {
                None => build_local_node_view(node, cluster, base_view),
                Some(peer) => build_peer_view(node, cluster, peer, base_view),
            };
            let needs_lag = detail == Detail::AllNodes || member.uid == node.uid;
            let lag = needs_lag.then(|| lag_to_wire(lag::estimate_lag(member.uid, &lag_reports)));
            let draining = view.stats.as_ref().is_some_and(|stats| stats.draining);
            let membership = classify_membership(cluster, member.uid).into();
            let seen_by = collect_liveness_observations(member.uid, &observers);
            NodeView { lag, seen_by, membership, draining, ..view }
        })
        .collect()
}

/// Returns the members of the newest layout, followed by the nodes that are still leaving the
/// cluster.
fn list_members_and_leaving_nodes(cluster: &Cluster) -> Vec<Member> {
    let layout = &cluster.layout;
    let leaving = cluster.history.members().into_iter();
    let leaving = leaving.filter(|member| layout.member(member.uid).is_none());
    layout.members().iter().cloned().chain(leaving).collect()
}

fn classify_membership(cluster: &Cluster, uid: Uid) -> Membership {
    let is_in = |layout: &Layout| layout.member(uid).is_some();
    match () {
        () if !is_in(&cluster.layout) => Membership::Leaving,
        () if cluster.history.layouts().iter().all(|layout| is_in(layout)) => Membership::Member,
        () => Membership::Joining,
    }
}

/// A member's ID, its name, and its latest statistics with their timestamp. The statistics are
/// `None` if they are stale.
type MemberStats = (Uid, String, Option<(NodeStats, u64)>);

fn collect_member_stats(node: &Node, cluster: &Cluster) -> Vec<MemberStats> {
    let members = list_members_and_leaving_nodes(cluster).into_iter();
    let member_stats = members.map(|member| {
        let stats = match cluster.peers.get(&member.uid) {
            None => Some((node.status(), clock::now_ms())),
            Some(peer) => peer.detailed_stats(),
        };
        (member.uid, member.name, stats)
    });
    member_stats.collect()
}

/// Builds one replication lag report per member from that member's statistics. Each report
/// describes how far the other members lag behind the reporting member.
fn collect_lag_reports(member_stats: &[MemberStats]) -> Vec<(Uid, String, Option<LagReport>)> {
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
    } = lag;
    let checked_at_ms = checked_at_ms.unwrap_or(0);
    v1::Lag { since_ms, keys, bytes, more, unheard, checked_at_ms, differing }
}

/// A member's ID, its name, and its latest observation of each other member.
type Observer<'a> = (Uid, &'a String, BTreeMap<Uid, &'a v1::Opinion>);

/// Indexes the liveness observations of all members, ordered by the observer's name.
fn index_observations(member_stats: &[MemberStats]) -> Vec<Observer<'_>> {
    let mut observers = Vec::with_capacity(member_stats.len());
    for (uid, name, stats) in member_stats {
        let opinions = stats.iter().flat_map(|(stats, _)| &stats.opinions);
        let by_target = opinions.filter_map(|it| Some((Uid::from_slice(&it.uid)?, it)));
        observers.push((*uid, name, by_target.collect()));
    }
    observers.sort_by_key(|(_, name, _)| *name);
    observers
}

/// Returns the liveness state of `target` as observed by each other member. The state is unknown if
/// the observing member has not reported recently.
fn collect_liveness_observations(target: Uid, observers: &[Observer<'_>]) -> Vec<SeenBy> {
    let others = observers.iter().filter(|(uid, ..)| *uid != target);
    let to_seen_by = |(_, name, opinions): &Observer<'_>| {
        let opinion = opinions.get(&target);
        let unknown = SeenBy { state: NodeState::Unknown.into(), ..Default::default() };
        let reported = opinion.map_or(unknown, |opinion| SeenBy {
            state: opinion.state,
            since_ms: opinion.since_ms,
            linked: opinion.linked,
            ..Default::default()
        });
        SeenBy { node: (*name).clone(), ..reported }
    };
    others.map(to_seen_by).collect()
}

fn build_local_node_view(node: &Node, cluster: &Cluster, base_view: NodeView) -> NodeView {
    NodeView {
        state: NodeState::Up.into(),
        since_ms: node.started_at_ms,
        layout: Some(layout_to_ref(&cluster.layout)),
        stats: Some(node.status()),
        stats_at_ms: clock::now_ms(),
        version: kvd_version(),
        protocol_level: node.features.supported.0,
        commit: proto::build::COMMIT.into(),
        ..base_view
    }
}

fn build_peer_view(node: &Node, cluster: &Cluster, peer: &Peer, base_view: NodeView) -> NodeView {
    let health = peer.health();
    let (beat, stats_at_ms) = health.detailed_beat().cloned().unzip();
    let opinion = node.liveness.get(peer.uid);
    let state = opinion.state.suspect_as_up();
    let why = match (state, opinion.linked) {
        (State::Up, true) => String::new(),
        (State::Up, false) => {
            format!("{} has no connection to it: {}", node.name(), health.unavailable_reason)
        }
        _ => health.unavailable_reason,
    };
    let beat = beat.unwrap_or_default();
    let (protocol_level, version, commit) = match node.features.announcement(cluster, peer.uid) {
        Some(announced) => (announced.level.0, announced.version, announced.commit),
        None => (0, beat.version, beat.commit),
    };
    NodeView {
        state: state_to_wire(state).into(),
        since_ms: opinion.since_ms,
        why,
        layout: health.layout,
        stats: beat.stats,
        stats_at_ms: stats_at_ms.unwrap_or(0),
        latency_us: peer.latency_us(),
        version,
        protocol_level,
        commit,
        ..base_view
    }
}

/// Groups the members by health condition, such as down, drained or out of disk space. The result
/// is the input to the health summary.
fn collect_member_health(nodes: &[NodeView], present: &NodeStates) -> MemberHealth {
    let names_where = |predicate: &dyn Fn(Uid) -> bool| {
        let up = nodes.iter().filter_map(|node| Some((node, Uid::from_slice(&node.uid)?)));
        let up = up.filter(|(_, uid)| present.up.contains(uid) && predicate(*uid));
        up.map(|(node, _)| node.name.clone()).collect()
    };
    MemberHealth {
        count: nodes.len(),
        missing: nodes
            .iter()
            .filter(|n| n.state() != NodeState::Up)
            .map(to_missing_member)
            .collect(),
        lost_data: names_where(&|uid| !present.read_eligible.contains(&uid)),
        full: names_where(&|uid| present.full.contains(&uid)),
        drained: names_where(&|uid| {
            present.drained.contains(&uid) && !is_stopping_or_leaving(nodes, uid)
        }),
    }
}

/// Returns whether a node is stopping or leaving the cluster. Such a node rejects requests like a
/// drained node, but the operator should not be advised to undrain it.
fn is_stopping_or_leaving(nodes: &[NodeView], uid: Uid) -> bool {
    let node = nodes.iter().find(|node| node.uid[..] == uid.to_bytes());
    node.is_some_and(|node| {
        let is_stopping = node.stats.as_ref().is_some_and(|stats| stats.stopping);
        is_stopping || node.membership() == Membership::Leaving
    })
}

fn to_missing_member(view: &NodeView) -> MissingMember {
    MissingMember {
        name: view.name.clone(),
        for_ms: clock::now_ms().saturating_sub(view.since_ms),
        was_seen: view.state() == NodeState::Down && view.stats.is_some(),
    }
}

fn build_keyspace_views(
    keyspaces: &[(&Keyspace, QuorumMargins)],
    layout: &Layout,
) -> Vec<KeyspaceView> {
    let view = |(keyspace, margins): &(&Keyspace, QuorumMargins)| KeyspaceView {
        keyspace: Some(keyspace_to_wire(keyspace, layout)),
        partitions: margins.partitions,
        gets_fail: margins.gets_fail,
        puts_fail: margins.puts_fail,
        no_margin: margins.no_margin,
        by_fallbacks: margins.by_fallbacks,
        margin: Some(margins.worst_partition.1),
        margin_partition: margins.worst_partition.0,
    };
    let mut views: Vec<KeyspaceView> = keyspaces.iter().map(view).collect();
    views.sort_by(|a, b| {
        a.keyspace.as_ref().map(|k| &k.name).cmp(&b.keyspace.as_ref().map(|k| &k.name))
    });
    views
}

/// Adds a warning to the health summary if an admin operation is stalled. The warning downgrades a
/// healthy cluster to degraded, even though the cluster still serves requests.
fn add_stalled_operation_warning(mut verdict: Verdict, ops: &[OpSummary]) -> Verdict {
    let Some(op) = ops.iter().find(|op| op.stuck.is_some()) else { return verdict };
    verdict.headline += &format!("; {} is stalled", op.id);
    if verdict.level() == v1::Level::Ok {
        verdict.set_level(v1::Level::Degraded);
    }
    if verdict.next.is_empty() {
        verdict.next = format!("kvctl ops show {}", op.id);
    }
    verdict
}

/// Adds a warning to the health summary if a hot key or key group is a bottleneck on some node. The
/// warning downgrades a healthy cluster to degraded, because adding nodes would not relieve the
/// load.
fn add_hot_key_warning(mut verdict: Verdict, nodes: &[NodeView]) -> Verdict {
    let up = nodes.iter().filter(|node| node.state() == NodeState::Up);
    let mut hot = up.filter_map(|node| {
        let hot = node.stats.as_ref()?.hot.as_ref()?;
        Some((&node.name, hot.groups.first().filter(|_| hot.limits)?))
    });
    let Some((name, hot)) = hot.next() else { return verdict };
    let noun = if hot.is_group { "group" } else { "key" };
    let percent = hot.share_ratio * 100.0;
    verdict.headline +=
        &format!("; {name} has a hot {noun} in {}: {percent:.0}% of its requests", hot.keyspace);
    if verdict.level() == v1::Level::Ok {
        verdict.set_level(v1::Level::Degraded);
    }
    if verdict.next.is_empty() {
        verdict.next = "kvctl hot".into();
    }
    verdict
}

fn health_summary_to_wire(verdict: summary::HealthSummary) -> Verdict {
    let level = match verdict.severity {
        Severity::Ok => v1::Level::Ok,
        Severity::Degraded => v1::Level::Degraded,
        Severity::Critical => v1::Level::Critical,
    };
    Verdict {
        level: level.into(),
        headline: verdict.headline,
        impact: verdict.impact,
        next: verdict.next,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_operation_degrades_the_health_summary() {
        let ok = || Verdict {
            level: v1::Level::Ok.into(),
            headline: "all 4 nodes up".into(),
            ..Verdict::default()
        };
        let op = |stuck| OpSummary { id: "op-1".into(), stuck, ..OpSummary::default() };
        assert_eq!(add_stalled_operation_warning(ok(), &[op(None)]), ok());
        let verdict = add_stalled_operation_warning(ok(), &[op(Some(v1::Stuck::default()))]);
        assert_eq!(verdict.level(), v1::Level::Degraded);
        assert_eq!(verdict.headline, "all 4 nodes up; op-1 is stalled");
        assert!(verdict.next.contains("kvctl ops show op-1"));
    }
    #[test]
    fn hot_key_group_degrades_the_health_summary() {
        let ok = || Verdict { level: v1::Level::Ok.into(), ..Verdict::default() };
        let group = v1::HotGroup {
            keyspace: "events".into(),
            name: "ann/".into(),
            is_group: true,
            share_ratio: 0.714,
        };
        let node = |state: NodeState, limits| NodeView {
            name: "n3".into(),
            state: state.into(),
            stats: Some(NodeStats {
                hot: Some(v1::Hot { groups: vec![group.clone()], limits, ..v1::Hot::default() }),
                ..NodeStats::default()
            }),
            ..NodeView::default()
        };
        assert_eq!(add_hot_key_warning(ok(), &[node(NodeState::Up, false)]), ok());
        assert_eq!(add_hot_key_warning(ok(), &[node(NodeState::Down, true)]), ok());
        let verdict = add_hot_key_warning(ok(), &[node(NodeState::Up, true)]);
        assert_eq!(verdict.level(), v1::Level::Degraded);
        let reported = "; n3 has a hot group in events: 71% of its requests";
        assert_eq!((verdict.headline.as_str(), verdict.next.as_str()), (reported, "kvctl hot"));
    }
}
