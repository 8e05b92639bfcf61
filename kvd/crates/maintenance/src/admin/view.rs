//! Builds this node's view of the cluster, which kvctl and kvtop display.

use super::observations::{add_observations, estimate_local_lag};
use super::page::Selection;
use super::regions::{add_unreachable_regions, build_region_views, collect_region_health};
use super::view_detail::Detail;
use super::zones::build_zone_views;
use super::{recovery, suspects, warnings};
use crate::change::{ops, outages};
use bytes::Bytes;
use kvd_cluster::membership::levels;
use kvd_cluster::node::liveness::state_to_wire;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::wire::{
    keyspace_to_wire, kvd_version, layout_to_ref, regions_to_wire, sickness_to_wire,
};
use kvd_cluster::node::{Cluster, Node, presence};
use kvd_core::health::availability::NodeStates;
use kvd_core::health::safety::{
    classify_partitions, count_live_copies, count_partitions_at_worst_failure,
};
use kvd_core::health::summary::{self, MemberHealth, MissingMember, QuorumMargins, Severity};
use kvd_core::health::sweep::{compute_keyspace_margins, find_failing_partitions, map_keyspaces};
use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::membership::liveness::State;
use kvd_core::membership::sickness::Sickness;
use kvd_core::placement::layout::{Keyspace, Layout, Member, TableKey};
use kvd_runtime::clock;
use proto::v1::{
    self, ClusterView, KeyspaceView, LayoutView, Membership, NodeState, NodeView, Ownership,
    Verdict,
};
use std::collections::{BTreeMap, BTreeSet};

/// The keyspace whose replica placement is used for the cluster-wide ring statistics.
const REFERENCE_KEYSPACE: &str = "default";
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

fn build_view(node: &Node, cluster: &Cluster, events_since: u64, detail: Detail) -> ClusterView {
    let (layout, history) = (&cluster.layout, &cluster.history);
    let reference =
        layout.keyspace(REFERENCE_KEYSPACE).expect("every layout has the default keyspace");
    let mut nodes = build_node_views(node, cluster, &reference.table());
    proto::sort::by(&mut nodes, |a, b| a.name.cmp(&b.name));
    if detail == Detail::Status {
        mark_suspects(&mut nodes, &suspects::list_suspects(node, cluster));
    }
    let classify = |is_included: fn(&NodeView) -> bool| {
        let up = nodes.iter().filter(|view| view.state() == NodeState::Up && is_included(view));
        let up = up.filter_map(|view| Uid::from_slice(&view.uid));
        presence::classify_members(node, cluster, up.collect())
    };
    let present = classify(|view| !view.suspect);
    let ours = layout_to_ref(layout);
    let agreed =
        nodes.iter().filter(|n| n.state() == NodeState::Up && has_layout(cluster, n, &ours));
    // A stalled disk stores no more puts than a full one.
    let mut serving = present.clone();
    let has_stalled =
        |uid: &&Uid| presence::get_sickness(node, cluster, **uid) >= Some(Sickness::StalledDisk);
    serving.full.extend(present.up.iter().filter(has_stalled));
    let keyspaces = map_keyspaces(history, |it| compute_keyspace_margins(history, it, &serving));
    let stuck = nodes.iter().filter_map(|n| n.stats.as_ref()?.stuck.as_ref());
    let ops = ops::summarize_operations(node, cluster, stuck.min_by_key(|stuck| stuck.since_ms));
    let regions = build_region_views(cluster, &nodes, &serving, detail);
    let mut members = collect_member_health(&nodes, &regions, &present, cluster.is_sparse);
    members.stale = suspects::list_stale_members(cluster, &present.up);
    let verdict = health_summary_to_wire(summary::summarize_health(&members, &keyspaces));
    let verdict = warnings::add_node_warnings(
        add_unreachable_regions(verdict, &regions),
        node,
        cluster,
        &nodes,
    );
    let verdict = warnings::add_stalled_operation_warning(verdict, &ops);
    // Do not suggest removing a node that is only suspect.
    let verdict = recovery::add_removal_advice(verdict, cluster, &nodes, &classify(|_| true), &ops);
    let verdict = recovery::add_removal_warning(verdict, node, cluster);
    let failing = match detail {
        Detail::Status => find_failing_partitions(history, &keyspaces, &serving),
        Detail::Metrics => BTreeMap::new(),
    };
    let worst_failures = if detail == Detail::Status && !cluster.is_sparse {
        find_worst_failures(cluster, &keyspaces, &serving)
    } else {
        BTreeMap::new()
    };
    ClusterView {
        name: layout.cluster_name().to_owned(),
        id: cluster.id.to_bytes().to_vec().into(),
        viewpoint: cluster.name_of(node.uid),
        observed_at_ms: clock::now_ms(),
        layout_agreed: agreed.count() as u32,
        layout: Some(ours),
        verdict: Some(recovery::add_split_warning(verdict, node, cluster)),
        live_copies: match detail {
            Detail::Status => count_live_copies(history, reference, &present.up).into(),
            Detail::Metrics => Default::default(),
        },
        failing_partitions: merge_bitmaps(failing.values()),
        partition_levels: match detail {
            Detail::Status => encode_levels(&classify_partitions(history, reference, &serving)),
            Detail::Metrics => Default::default(),
        },
        keyspaces: build_keyspace_views(&keyspaces, &failing, &worst_failures, cluster),
        regions,
        zones: build_zone_views(&nodes, &present),
        keys_may_be_missing: !warnings::list_damaged_nodes(cluster, &nodes).is_empty(),
        nodes,
        next_page: String::new(),
        sparse: cluster.is_sparse,
        events: node.events.since(events_since),
        version: kvd_version(),
        ops,
        partition_bits: layout.partition_bits(),
        asked: false,
        protocol_level: node.features.active_level().0,
    }
}

fn mark_suspects(nodes: &mut [NodeView], suspects: &BTreeSet<Uid>) {
    for view in nodes.iter_mut().filter(|view| view.state() == NodeState::Up) {
        view.suspect = Uid::from_slice(&view.uid).is_some_and(|uid| suspects.contains(&uid));
    }
}

/// Returns the number of partitions that one more failure can affect, for each keyspace that has
/// partitions without a spare replica.
fn find_worst_failures(
    cluster: &Cluster,
    keyspaces: &[(&Keyspace, QuorumMargins)],
    states: &NodeStates,
) -> BTreeMap<KeyspaceId, u32> {
    let at_risk = keyspaces
        .iter()
        .filter(|(_, margins)| margins.no_margin > 0 || margins.worst_partition.1 == 0);
    let at_risk = BTreeSet::from_iter(at_risk.map(|(keyspace, _)| keyspace.id()));
    let counts = map_keyspaces(&cluster.history, |keyspace| {
        let count = || count_partitions_at_worst_failure(&cluster.history, keyspace, states);
        at_risk.contains(&keyspace.id()).then(count)
    });
    counts.into_iter().filter_map(|(keyspace, count)| Some((keyspace.id(), count?))).collect()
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
pub fn build_layout_view(node: &Node, cluster: &Cluster) -> LayoutView {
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
        split: !super::recovery::find_split_peers(node, cluster).is_empty(),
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
    let ownership = compute_ownership(layout);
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
                ownership: Some(
                    layout
                        .slot(member.uid)
                        .map(|slot| ownership[usize::from(slot)])
                        .unwrap_or_default(),
                ),
                copies,
                ..Default::default()
            };
            let view = match cluster.peers.get(&member.uid) {
                None => build_local_node_view(node, cluster, base_view),
                Some(peer) => build_peer_view(node, cluster, peer, base_view),
            };
            let draining = view.stats.as_ref().map_or(view.draining, |stats| stats.draining);
            let membership = classify_membership(cluster, member.uid).into();
            // An unreachable node's last report is outdated, unless it explains a brief outage.
            let sickness = presence::get_sickness(node, cluster, member.uid).filter(|sickness| {
                cluster.peers.get(&member.uid).is_none_or(|peer| {
                    let is_brief = !peer.vitals.snapshot().link.is_down();
                    peer.is_reachable() || (is_brief && *sickness <= Sickness::Process)
                })
            });
            NodeView { membership, draining, sickness: sickness_to_wire(sickness).into(), ..view }
        })
        .collect()
}

/// Returns each member's copies in all keyspaces, in member list order.
fn compute_ownership(layout: &Layout) -> Vec<Ownership> {
    let total = layout.total_copies() as f64;
    let mut members = vec![Ownership::default(); layout.members().len()];
    for (key, keyspaces) in &layout.count_keyspaces_by_table() {
        for ((member, copies), fair) in
            members.iter_mut().zip(layout.copies_by_slot(key)).zip(layout.fair_shares(key))
        {
            let fair = fair.num as f64 / fair.den as f64;
            member.copies += copies * keyspaces;
            member.share_ratio += f64::from(copies * keyspaces) / total;
            member.fair_ratio += fair * f64::from(*keyspaces) / total;
            if fair > 0.0 {
                member.deviation_max =
                    member.deviation_max.max((f64::from(copies) / fair - 1.0).abs());
            }
        }
    }
    members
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
        since_ms: node.process.started_at_ms,
        layout: Some(layout_to_ref(&cluster.layout)),
        stats: Some(node.status.collect()),
        stats_at_ms: clock::now_ms(),
        version: kvd_version(),
        protocol_level: node.features.supported.0,
        commit: proto::build::commit().into(),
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
        _ if peer.vitals.is_hung() => peer.unavailable_reason(),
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
        latency_us: match peer.latency_us() {
            0 => peer.round_trip().as_micros() as u64,
            of_requests => of_requests,
        },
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
    regions: &[proto::v1::RegionView],
    present: &NodeStates,
    is_sparse: bool,
) -> MemberHealth {
    let names_where = |predicate: &dyn Fn(&NodeView, Uid) -> bool| {
        let up = nodes.iter().filter_map(|node| Some((node, Uid::from_slice(&node.uid)?)));
        let up = up.filter(|(node, uid)| predicate(node, *uid) && present.up.contains(uid));
        up.map(|(node, _)| node.name.clone()).collect()
    };
    MemberHealth {
        regions: collect_region_health(regions),
        count: nodes.len(),
        missing: nodes
            .iter()
            .filter(|n| n.state() != NodeState::Up)
            .map(|n| to_missing_member(n, is_sparse))
            .collect(),
        suspect: nodes.iter().filter(|node| node.suspect).map(|node| node.name.clone()).collect(),
        stale: Vec::new(),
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

/// Maximum total size of the keyspaces' bitmaps, which keeps a view below the gRPC message limit.
const KEYSPACE_BITMAP_BYTES_MAX: usize = 1 << 20;

fn build_keyspace_views(
    keyspaces: &[(&Keyspace, QuorumMargins)],
    failing: &BTreeMap<KeyspaceId, Bytes>,
    worst_failures: &BTreeMap<KeyspaceId, u32>,
    cluster: &Cluster,
) -> Vec<KeyspaceView> {
    let fits = failing.values().map(Bytes::len).sum::<usize>() <= KEYSPACE_BITMAP_BYTES_MAX;
    let now_ms = clock::now_ms();
    let backup = |keyspace: &Keyspace| cluster.history.last_backup(&keyspace.name, now_ms);
    let view = |(keyspace, margins): &(&Keyspace, QuorumMargins)| KeyspaceView {
        keyspace: Some(keyspace_to_wire(keyspace, &cluster.layout)),
        backup_at_ms: backup(keyspace).map_or(0, |record| record.at_ms),
        backup_by: backup(keyspace).map(|record| record.by.clone()).unwrap_or_default(),
        partitions: margins.partitions,
        gets_fail: margins.gets_fail,
        puts_fail: margins.puts_fail,
        no_margin: margins.no_margin,
        worst_failure_partitions: worst_failures.get(&keyspace.id()).copied(),
        by_fallbacks: margins.by_fallbacks,
        margin: Some(margins.worst_partition.1),
        margin_partition: margins.worst_partition.0,
        failing_partitions: failing
            .get(&keyspace.id())
            .filter(|_| fits)
            .cloned()
            .unwrap_or_default(),
    };
    let mut views: Vec<KeyspaceView> = keyspaces.iter().map(view).collect();
    views.sort_by(|a, b| {
        a.keyspace.as_ref().map(|k| &k.name).cmp(&b.keyspace.as_ref().map(|k| &k.name))
    });
    views
}

fn severity_to_wire(severity: Severity) -> v1::Level {
    match severity {
        Severity::Ok => v1::Level::Ok,
        Severity::Degraded => v1::Level::Degraded,
        Severity::Critical => v1::Level::Critical,
    }
}

fn merge_bitmaps<'a>(bitmaps: impl Iterator<Item = &'a Bytes>) -> Bytes {
    let mut union = Vec::new();
    for bitmap in bitmaps {
        union.resize(bitmap.len(), 0);
        union.iter_mut().zip(bitmap).for_each(|(all, byte)| *all |= byte);
    }
    union.into()
}

/// Encodes one byte per partition, or nothing for a healthy ring, which can have a million partitions.
fn encode_levels(severities: &[Severity]) -> Bytes {
    if severities.iter().all(|severity| *severity == Severity::Ok) {
        return Default::default();
    }
    severities.iter().map(|severity| severity_to_wire(*severity) as u8).collect()
}

fn health_summary_to_wire(verdict: summary::HealthSummary) -> Verdict {
    Verdict {
        level: severity_to_wire(verdict.severity).into(),
        headline: verdict.headline,
        impact: verdict.impact,
        next: verdict.next,
    }
}
