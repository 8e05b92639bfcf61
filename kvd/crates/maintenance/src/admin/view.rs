//! Builds this node's view of the cluster, which kvctl and kvtop display.

use super::facts;
use super::members::list_member_views;
use super::observations::{add_observations, estimate_local_lag};
use super::page::{Selection, select_nodes};
use super::regions::build_region_views;
use super::view_detail::Detail;
use super::zones::build_zone_views;
use crate::change::{ops, outages};
use bytes::Bytes;
use kvd_cluster::node::wire::{keyspace_to_wire, kvd_version, layout_to_ref, regions_to_wire};
use kvd_cluster::node::{Cluster, Node, presence};
use kvd_conditions::{BlankNode, Kind, assess, assess_blank_node};
use kvd_core::health::availability::NodeStates;
use kvd_core::health::margins::QuorumMargins;
use kvd_core::health::safety::{
    Severity, classify_partitions, count_live_copies, count_partitions_at_worst_failure,
};
use kvd_core::health::sweep::{compute_keyspace_margins, find_failing_partitions, map_keyspaces};
use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::membership::sickness::Sickness;
use kvd_core::placement::layout::{Keyspace, Layout, Member, TableKey};
use kvd_runtime::clock;
use proto::health::displayed_state;
use proto::v1::{self, ClusterView, KeyspaceView, LayoutView, NodeState, NodeView, Ownership};
use std::collections::{BTreeMap, BTreeSet};

/// The keyspace whose replica placement is used for the cluster-wide ring statistics.
const REFERENCE_KEYSPACE: &str = "default";

/// Builds this node's view of the cluster. The view includes the events whose sequence numbers are
/// greater than `events_since`.
pub fn build_cluster_view(node: &Node, events_since: u64) -> ClusterView {
    build_selected_view(node, events_since, &Selection::default())
}

/// Builds a cluster view without events that lists the default page of nodes.
pub fn build_first_page(node: &Node, cluster: &Cluster) -> ClusterView {
    let selection = node.offload(|| select_nodes(node, cluster, &v1::NodePage::default()));
    build_selected_view(node, u64::MAX, &selection)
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
    let mut nodes = list_member_views(node, cluster, detail);
    add_placement(node, cluster, &reference.table(), &mut nodes);
    proto::sort::by(&mut nodes, |a, b| a.name.cmp(&b.name));
    let up = nodes.iter().filter(|view| displayed_state(view) == NodeState::Up);
    let up = up.filter_map(|view| Uid::from_slice(&view.uid));
    let present = presence::classify_members(node, cluster, up.collect());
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
    let facts = facts::collect(node, cluster, &nodes, &serving);
    let failing = match detail {
        Detail::Status => find_failing_partitions(history, &keyspaces, &serving),
        Detail::Metrics => BTreeMap::new(),
    };
    let worst_failures = if detail == Detail::Status && !cluster.is_sparse {
        find_worst_failures(cluster, &keyspaces, &serving)
    } else {
        BTreeMap::new()
    };
    let mut view = ClusterView {
        name: layout.cluster_name().to_owned(),
        id: cluster.id.to_bytes().to_vec().into(),
        viewpoint: cluster.name_of(node.uid),
        observed_at_ms: clock::now_ms(),
        layout_agreed: agreed.count() as u32,
        layout: Some(ours),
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
        nodes,
        next_page: String::new(),
        sparse: cluster.is_sparse,
        events: node.events.since(events_since),
        version: kvd_version(),
        ops,
        partition_bits: layout.partition_bits(),
        asked: false,
        protocol_level: node.features.active_level().0,
        ..Default::default()
    };
    assess(&mut view, &facts);
    let mut conditions = view.health.iter().flat_map(|health| &health.conditions);
    view.keys_may_be_missing = conditions.any(|it| it.code == Kind::KeysMayBeMissing.code());
    view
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
        split: !facts::find_split_peers(node, cluster).is_empty(),
    }
}

fn build_blank_node_view(node: &Node, events_since: u64) -> ClusterView {
    let mut view = ClusterView {
        viewpoint: node.address.clone(),
        observed_at_ms: clock::now_ms(),
        events: node.events.since(events_since),
        version: kvd_version(),
        ..Default::default()
    };
    let blank = match node.check_not_emptied() {
        Ok(()) => BlankNode::New,
        Err(emptied) => BlankNode::Emptied { summary: emptied.what, command: emptied.advice },
    };
    assess_blank_node(&mut view, blank);
    view
}

/// Adds each member's share of the data, and the state of its re-replication. `nodes` must be in slot
/// order.
fn add_placement(node: &Node, cluster: &Cluster, table: &TableKey, nodes: &mut [NodeView]) {
    let layout = &cluster.layout;
    let (copies, fair) = (layout.copies_by_slot(table), layout.fair_shares(table));
    let all = f64::from(layout.partitions()) * f64::from(table.n);
    let countdowns = outages::list_countdowns(node, cluster);
    let ownership = compute_ownership(layout);
    for (slot, view) in nodes.iter_mut().enumerate() {
        // A leaving node has no slot, because it holds no copies in the newest layout.
        view.copies = copies.get(slot).copied().unwrap_or(0);
        view.share_ratio = f64::from(view.copies) / all;
        view.fair_ratio = fair.get(slot).map_or(0.0, |it| it.num as f64 / it.den as f64) / all;
        view.ownership = Some(ownership.get(slot).copied().unwrap_or_default());
        view.outage = Uid::from_slice(&view.uid)
            .and_then(|uid| outages::describe_outage(node, cluster, uid, countdowns.get(&uid)));
    }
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
