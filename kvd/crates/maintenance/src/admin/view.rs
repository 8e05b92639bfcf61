//! Builds this node's view of the cluster, which kvctl and kvtop display.

use super::observations::{add_observations, estimate_local_lag};
use super::page::Selection;
use super::regions::{add_unreachable_regions, build_region_views};
use super::trust::Differences;
use super::zones::build_zone_views;
use crate::change::{ops, outages};
use kvd_cluster::membership::{claims, levels};
use kvd_cluster::node::liveness::state_to_wire;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::wire::{keyspace_to_wire, kvd_version, layout_to_ref, regions_to_wire};
use kvd_cluster::node::{Cluster, Node, presence};
use kvd_core::health::availability::NodeStates;
use kvd_core::health::safety::count_live_copies;
use kvd_core::health::summary::{self, MemberHealth, MissingMember, QuorumMargins, Severity};
use kvd_core::health::sweep::{compute_keyspace_margins, find_failing_partitions, map_keyspaces};
use kvd_core::id::Uid;
use kvd_core::membership::liveness::State;
use kvd_core::placement::layout::{Keyspace, Layout, Member, TableKey};
use kvd_runtime::clock;
use proto::v1::{
    self, ClusterView, KeyspaceView, LayoutView, Membership, NodeState, NodeView, OpSummary,
    Verdict,
};
use std::collections::BTreeSet;

/// The keyspace whose replica placement is used for the cluster-wide ring statistics.
const REFERENCE_KEYSPACE: &str = "default";
/// The downtime after which the health summary suggests automatic re-replication.
const LONG_OUTAGE_MS: u64 = 30 * 60_000;
/// The maximum number of nodes whose re-replication state the health summary describes.
const OUTAGES_SHOWN_MAX: usize = 2;

/// Builds this node's view of the cluster. The view includes the events whose sequence numbers are
/// greater than `events_since`.
pub fn build_cluster_view(node: &Node, events_since: u64) -> ClusterView {
    build_selected_view(node, events_since, &Selection::default())
}

/// Builds a cluster view that lists only the selected nodes. Its other parts cover all nodes.
pub(super) fn build_selected_view(
    node: &Node,
    events_since: u64,
    selection: &Selection,
) -> ClusterView {
    let Ok(cluster) = node.cluster() else { return build_blank_node_view(node, events_since) };
    node.offload(|| {
        let mut view = build_view(node, &cluster, events_since, Detail::Status);
        if let Some(page) = &selection.page {
            view.nodes.retain(|it| Uid::from_slice(&it.uid).is_some_and(|uid| page.contains(&uid)));
            view.nodes.shrink_to_fit();
            proto::natural::sort_by_name(&mut view.nodes, |it| &it.name);
        }
        add_observations(node, &cluster, selection, &mut view.nodes);
        ClusterView { next_page: selection.next_page.clone(), ..view }
    })
}

/// Builds the cluster view for a metrics scrape. It omits events, `seen_by` lists, the lag of other
/// nodes, per-partition data and the keyspaces that need each region. The caller must offload it.
pub fn build_local_view(node: &Node) -> ClusterView {
    let Ok(cluster) = node.cluster() else { return build_blank_node_view(node, u64::MAX) };
    let mut view = build_view(node, &cluster, u64::MAX, Detail::Metrics);
    if let Some(own) = view.nodes.iter_mut().find(|it| it.uid[..] == node.uid.to_bytes()) {
        own.lag = Some(estimate_local_lag(node, &cluster));
    }
    view
}

/// The purpose of a cluster view, which determines the parts that are computed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    Status,
    Metrics,
}

fn build_view(node: &Node, cluster: &Cluster, events_since: u64, detail: Detail) -> ClusterView {
    let (layout, history) = (&cluster.layout, &cluster.history);
    let reference =
        layout.keyspace(REFERENCE_KEYSPACE).expect("every layout has the default keyspace");
    let mut nodes = build_node_views(node, cluster, &reference.table());
    proto::sort::by(&mut nodes, |a, b| a.name.cmp(&b.name));
    let up = nodes.iter().filter(|n| n.state() == NodeState::Up);
    let up: BTreeSet<Uid> = up.filter_map(|n| Uid::from_slice(&n.uid)).collect();
    let present = presence::classify_members(node, cluster, up);
    let ours = layout_to_ref(layout);
    let agreed =
        nodes.iter().filter(|n| n.state() == NodeState::Up && has_layout(cluster, n, &ours));
    let keyspaces = map_keyspaces(history, |it| compute_keyspace_margins(history, it, &present));
    let members = collect_member_health(&nodes, &present, cluster.is_sparse);
    let stuck = nodes.iter().filter_map(|n| n.stats.as_ref()?.stuck.as_ref());
    let ops = ops::summarize_operations(node, cluster, stuck.min_by_key(|stuck| stuck.since_ms));
    let regions = build_region_views(cluster, &nodes, &present, detail);
    let verdict = health_summary_to_wire(summary::summarize_health(&members, &keyspaces));
    let verdict = add_screening_notices(add_duplicate_warning(verdict, &nodes), &nodes);
    let verdict = add_clock_warning(verdict, cluster, &nodes);
    let verdict = add_outage_notices(verdict, cluster, &nodes);
    let verdict = add_removal_warning(verdict, node, cluster);
    let verdict = add_unreachable_regions(verdict, &regions);
    let verdict = Differences::in_view(&nodes).add_warning(verdict);
    ClusterView {
        name: layout.cluster_name().to_owned(),
        id: cluster.id.to_bytes().to_vec().into(),
        viewpoint: cluster.name_of(node.uid),
        observed_at_ms: clock::now_ms(),
        layout_agreed: agreed.count() as u32,
        layout: Some(ours),
        verdict: Some(add_hot_key_warning(add_stalled_operation_warning(verdict, &ops), &nodes)),
        live_copies: match detail {
            Detail::Status => count_live_copies(history, reference, &present.up).into(),
            Detail::Metrics => Default::default(),
        },
        failing_partitions: match detail {
            Detail::Status => find_failing_partitions(history, &keyspaces, &present).into(),
            Detail::Metrics => Default::default(),
        },
        keyspaces: build_keyspace_views(&keyspaces, layout),
        regions,
        zones: build_zone_views(&nodes, &present),
        nodes,
        next_page: String::new(),
        sparse: cluster.is_sparse,
        events: node.events.since(events_since),
        version: kvd_version(),
        ops,
        partition_bits: layout.partition_bits(),
        asked: false,
        protocol_level: node.features.usable_level().0,
    }
}

/// Returns whether a node is known to use the layout `ours`. Most members of a sparse cluster do not
/// report to this node, so their acknowledgements in the layout history count too.
fn has_layout(cluster: &Cluster, view: &NodeView, ours: &v1::LayoutRef) -> bool {
    let has_acknowledged =
        |uid| cluster.history.is_settled() || cluster.history.has_acknowledged_head(uid);
    match &view.layout {
        Some(reported) if reported.depth >= ours.depth => reported == ours,
        _ => cluster.is_sparse && Uid::from_slice(&view.uid).is_some_and(has_acknowledged),
    }
}

/// Builds the admin API representation of the complete cluster layout.
pub fn build_layout_view(cluster: &Cluster) -> LayoutView {
    let layout = &cluster.layout;
    let is_named = layout.uses_regions();
    let member = |m: &Member| v1::Member {
        uid: m.uid.to_bytes().to_vec().into(),
        name: m.name.clone(),
        address: cluster.history.address_of(m).into(),
        region: if is_named { layout.region_name(&m.region).into() } else { String::new() },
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
        settings: Some(crate::change::settings_to_wire(layout)),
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

fn build_node_views(node: &Node, cluster: &Cluster, table: &TableKey) -> Vec<NodeView> {
    let layout = &cluster.layout;
    let (copies, fair) = (layout.copies_by_slot(table), layout.fair_shares(table));
    let all = f64::from(layout.partitions()) * f64::from(table.n);
    let is_named = cluster.history.layouts().iter().any(|layout| layout.uses_regions());
    let countdowns = outages::list_countdowns(node, cluster);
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
                address: cluster.history.address_of(member).into(),
                outage: outages::describe_outage(
                    node,
                    cluster,
                    member.uid,
                    countdowns.get(&member.uid),
                ),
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
            let draining = view.stats.as_ref().map_or(view.draining, |stats| stats.draining);
            let membership = classify_membership(cluster, member.uid).into();
            NodeView { membership, draining, ..view }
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
    let opinion = node.liveness.get(peer.uid);
    let state = opinion.state.suspect_as_up();
    // Nothing refreshes the result of an old poll, so its warnings would otherwise never clear.
    let is_outdated = cluster.is_sparse && state == State::Up && peer.stats().is_none();
    let (beat, stats_at_ms) = health.detailed_beat().filter(|_| !is_outdated).cloned().unzip();
    let why = match (state, opinion.linked) {
        (State::Up, true) => String::new(),
        (State::Up, false) => {
            format!("{} has no connection to it: {}", node.name(), health.unavailable_reason)
        }
        _ => health.unavailable_reason,
    };
    let beat = beat.unwrap_or_default();
    // Except during an upgrade, only the announcements of neighbors are kept up to date.
    let is_current = cluster.neighbors.contains(&peer.uid) || levels::is_negotiating(node);
    let (protocol_level, version, commit) = match node.features.announcement(cluster, peer.uid) {
        _ if !is_current => (beat.protocol_level, beat.version, beat.commit),
        Some(announced) => (announced.level.0, announced.version, announced.commit),
        None => (0, beat.version, beat.commit),
    };
    NodeView {
        state: state_to_wire(state).into(),
        since_ms: opinion.since_ms,
        why,
        layout: health.layout.filter(|_| !is_outdated),
        draining: peer.is_draining(),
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
fn collect_member_health(
    nodes: &[NodeView],
    present: &NodeStates,
    is_sparse: bool,
) -> MemberHealth {
    let names_where = |predicate: &dyn Fn(&NodeView, Uid) -> bool| {
        let up = nodes.iter().filter_map(|node| Some((node, Uid::from_slice(&node.uid)?)));
        let up = up.filter(|(node, uid)| predicate(node, *uid) && present.up.contains(uid));
        up.map(|(node, _)| node.name.clone()).collect()
    };
    MemberHealth {
        count: nodes.len(),
        missing: nodes
            .iter()
            .filter(|n| n.state() != NodeState::Up)
            .map(|n| to_missing_member(n, is_sparse))
            .collect(),
        lost_data: names_where(&|_, uid| !present.read_eligible.contains(&uid)),
        full: names_where(&|_, uid| present.full.contains(&uid)),
        drained: names_where(&|node, uid| {
            present.drained.contains(&uid) && !is_stopping_or_leaving(node)
        }),
    }
}

/// Returns whether a node is stopping or leaving the cluster. Such a node rejects requests like a
/// drained node, but the operator should not be advised to undrain it.
fn is_stopping_or_leaving(node: &NodeView) -> bool {
    let is_stopping = node.stats.as_ref().is_some_and(|stats| stats.stopping);
    is_stopping || node.membership() == Membership::Leaving
}

fn to_missing_member(view: &NodeView, is_sparse: bool) -> MissingMember {
    MissingMember {
        name: view.name.clone(),
        for_ms: clock::now_ms().saturating_sub(view.since_ms),
        was_seen: view.state() == NodeState::Down && (is_sparse || view.stats.is_some()),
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

/// Adds a warning to the health summary if a node has recently rejected a copy of a member.
fn add_duplicate_warning(mut verdict: Verdict, nodes: &[NodeView]) -> Verdict {
    let up = nodes.iter().filter(|node| node.state() == NodeState::Up);
    let duplicates = up.flat_map(|node| &node.stats).flat_map(|stats| &stats.duplicates);
    let descriptions = BTreeSet::from_iter(duplicates.map(claims::describe_duplicate));
    if let Some(text) = summary::format_names(&Vec::from_iter(descriptions), "", "") {
        verdict.headline += &format!("; {text}");
        verdict.set_level(verdict.level().max(v1::Level::Degraded));
        verdict.next = "kvctl events".into();
    }
    verdict
}

/// Adds a warning to the health summary if a node's system clock is wrong.
fn add_clock_warning(mut verdict: Verdict, cluster: &Cluster, nodes: &[NodeView]) -> Verdict {
    let describe = |node: &NodeView| {
        let offset = match node.stats.as_ref().map(|stats| stats.clock_offset_ms) {
            Some(0) => return None,
            Some(offset_ms) => summary::describe_clock_offset(offset_ms),
            None => {
                let peer = cluster.peers.get(&Uid::from_slice(&node.uid)?)?;
                peer.is_clock_skewed().then(|| "wrong".to_owned())?
            }
        };
        Some(format!("the clock of {} is {offset}", node.name))
    };
    let up = nodes.iter().filter(|node| node.state() == NodeState::Up);
    if let Some(text) = summary::format_names(&Vec::from_iter(up.filter_map(describe)), "", "") {
        verdict.headline += &format!("; {text}");
        verdict.set_level(verdict.level().max(v1::Level::Degraded));
        if verdict.next.is_empty() {
            verdict.next = "kvctl events".into();
        }
    }
    verdict
}

/// Warns if members have removed this node, but too few of them for the node to shut down.
fn add_removal_warning(mut verdict: Verdict, node: &Node, cluster: &Cluster) -> Verdict {
    let mut reporters = node.layouts.removed_by();
    reporters.retain(|uid| cluster.peers.contains_key(uid) && !node.is_leaving());
    if let Some(subject) = summary::format_names(&cluster.names_of(&reporters), " has", " have") {
        verdict.headline += &format!(
            "; {subject} removed this node from the cluster, and will not receive its writes"
        );
        verdict.set_level(v1::Level::Critical);
    }
    verdict
}

/// Adds the state of automatic re-replication, or suggests enabling it after a long outage.
fn add_outage_notices(mut verdict: Verdict, cluster: &Cluster, nodes: &[NodeView]) -> Verdict {
    let described =
        nodes.iter().filter_map(|it| Some(format!("{} {}", it.name, it.outage.as_ref()?.summary)));
    let mut notices = Vec::from_iter(described);
    if notices.len() > OUTAGES_SHOWN_MAX {
        notices.truncate(OUTAGES_SHOWN_MAX);
        let others = nodes.iter().filter(|it| it.outage.is_some()).skip(OUTAGES_SHOWN_MAX);
        let others =
            summary::format_names(&Vec::from_iter(others.map(|it| it.name.clone())), "", "");
        notices.extend(others.map(|names| format!("details for {names} are omitted")));
    }
    let is_long = |it: &NodeView| {
        it.state() == NodeState::Down
            && clock::now_ms().saturating_sub(it.since_ms) >= LONG_OUTAGE_MS
    };
    if cluster.history.is_ordered()
        && cluster.layout.out_after_ms().is_none()
        && nodes.iter().any(is_long)
    {
        notices.push(
            "to restore redundancy automatically, run kvctl cluster set --out-after 30m".into(),
        );
    }
    // kvtop truncates a long impact, so only failing requests are described before the notices.
    let is_failing = verdict.level() == v1::Level::Critical;
    let at = verdict.impact.find("; ").filter(|_| !is_failing).unwrap_or(verdict.impact.len());
    verdict.impact.insert_str(at, &String::from_iter(notices.iter().map(|it| format!("; {it}"))));
    verdict
}

/// Lists the nodes that are screening their records or have quarantined values. The severity already
/// reflects the data loss, and a quarantine does not make a node unhealthy.
fn add_screening_notices(mut verdict: Verdict, nodes: &[NodeView]) -> Verdict {
    let up = nodes.iter().filter(|node| node.state() == NodeState::Up);
    let screening = up.filter(|node| node.stats.iter().any(|it| it.screening));
    let names = Vec::from_iter(screening.map(|node| node.name.clone()));
    if let Some(subject) = summary::format_names(&names, " rejects", " reject") {
        verdict.impact += &format!(
            "; {subject} client requests until the check for deleted values completes, which \
             requires an intact replica of each partition"
        );
    }
    let affected = nodes.iter().filter(|node| node.stats.iter().any(|it| it.quarantine_bytes > 0));
    let names = Vec::from_iter(affected.map(|node| node.name.clone()));
    if let Some(subject) = summary::format_names(&names, " has", " have") {
        verdict.headline +=
            &format!("; {subject} quarantined values to review in DATA_DIR/quarantine");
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
    use proto::v1::NodeStats;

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
