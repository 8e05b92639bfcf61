//! The JSON representation of a node, whose field values the tables also use.

use super::lag;
use super::safety::SafeToStop;
use crate::time::format_rfc3339;
use proto::format::hex;
use proto::histogram::{dense, quantile};
use proto::lag::Lag;
use proto::v1::{Histogram, Membership, NodeState, NodeStats, NodeView, SeenBy};
use schemars::JsonSchema;
use serde::Serialize;

/// The JSON output for one node. Statistics that the node has never reported are null rather than
/// zero.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Node {
    name: String,
    uid: String,
    address: String,
    zone: String,
    /// Region of the node. Omitted if the cluster has never named a region.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    region: String,
    weight: u32,
    state: &'static str,
    membership: &'static str,
    /// The codes of the node's conditions, worst first.
    conditions: Vec<String>,
    /// Whether the node rejects client requests, according to its last report.
    draining: bool,
    /// `network`, `process`, `slow_disk`, `stalled_disk` or `hung_disk`. Omitted unless the node is sick.
    #[serde(skip_serializing_if = "Option::is_none")]
    sickness: Option<String>,
    /// The state of automatic re-replication. Omitted if it does not concern the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    outage: Option<OutageJson>,
    since: Option<String>,
    why: String,
    share_ratio: f64,
    fair_ratio: f64,
    copies: u32,
    version: String,
    /// The commit that the node was built from, or null if unknown.
    commit: Option<String>,
    /// The highest peer protocol version that the node supports, or null if unknown.
    protocol_level: Option<u32>,
    ring: Option<String>,
    layout: Option<String>,
    round_trip_us: Option<u64>,
    /// Replication lag in milliseconds. Null if `lag_known` is false and no missing write has been
    /// identified.
    lag_ms: Option<u64>,
    lag_known: bool,
    /// A lower bound on the replication lag in milliseconds, based on the nodes that responded.
    lag_min_ms: Option<u64>,
    checked_ms: Option<u64>,
    lag: Option<LagJson>,
    hints: Option<HintTotalsJson>,
    /// Whether the node has lost data and is therefore excluded from read quorums until it is back
    /// in sync. Null if the node has never reported its status.
    lost_data: Option<bool>,
    views: PeerViewsJson,
    stats: Option<NodeStatsJson>,
    stats_at: Option<String>,
    /// Whether the node can be stopped safely. This field is present only in the output of commands
    /// that compute it.
    #[serde(skip_serializing_if = "Option::is_none")]
    safe_to_stop: Option<SafeToStop>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct OutageJson {
    /// Whether the node's partitions have been assigned to other nodes.
    out: bool,
    held_until: Option<String>,
    /// Time until the node is marked out, or gets its share back if it is up.
    due_in_ms: Option<u64>,
    /// The guard that prevents that change.
    blocked_by: Option<String>,
}

/// The writes that a node is known to be missing.
#[derive(Debug, JsonSchema, Serialize)]
struct LagJson {
    /// The timestamp of the oldest write that the node is known to be missing, or null if no such
    /// write is known. If `unheard` is not empty, some nodes did not respond, so the node may be
    /// missing writes even if this field is null.
    since: Option<String>,
    keys: String,
    bytes: String,
    more: bool,
    unheard: Vec<String>,
    /// The time at which anti-entropy last verified that the node was in sync. This time is tracked
    /// per peer, and the oldest one is reported. Null if any peer has no recorded time.
    checked_at: Option<String>,
    differing: String,
}

/// The hints that a node stores for other nodes.
#[derive(Debug, JsonSchema, Serialize)]
struct HintTotalsJson {
    count: String,
    bytes: String,
}

/// The other cluster members, grouped by the liveness state that they report for this node. A
/// member listed under `suspect` still treats the node as up.
#[derive(Debug, Default, PartialEq, Eq, JsonSchema, Serialize)]
struct PeerViewsJson {
    up: Vec<String>,
    suspect: Vec<String>,
    down: Vec<String>,
    /// Members that do not know the node's state or have not reported recently.
    unknown: Vec<String>,
    /// Members that report that they cannot send requests to the node.
    unlinked: Vec<String>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct NodeStatsJson {
    gets: String,
    puts: String,
    deletes: String,
    failures: String,
    read_repairs: String,
    siblings_seen: String,
    get_latency: LatencyJson,
    put_latency: LatencyJson,
    keys: String,
    data_bytes: String,
    disk_total_bytes: String,
    disk_free_bytes: String,
    bad_records: String,
    started_at: String,
    incarnation: String,
}

/// Latency percentiles since the node started. Null if there were no requests.
#[derive(Debug, JsonSchema, Serialize)]
pub(super) struct LatencyJson {
    pub(super) p50_us: Option<u64>,
    pub(super) p99_us: Option<u64>,
}

/// Returns the name of a node state in JSON output.
pub(crate) fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Up => "up",
        NodeState::Suspect => "suspect",
        NodeState::Down => "down",
        NodeState::Unknown | NodeState::Unspecified => "unknown",
    }
}

/// The membership state shown for a node that is neither joining nor leaving.
pub(crate) const MEMBER: &str = "member";

/// Returns the name of a membership state in JSON output.
pub(crate) fn membership_name(membership: Membership) -> &'static str {
    match membership {
        Membership::Member | Membership::Unspecified => MEMBER,
        Membership::Joining => "joining",
        Membership::Leaving => "leaving",
    }
}

/// Returns whether a member has reported that it cannot send requests to the node.
pub(super) fn is_link_down(report: &SeenBy) -> bool {
    !report.linked && !matches!(report.state(), NodeState::Unknown | NodeState::Unspecified)
}

/// Returns the number of keys and bytes in the hints that a node stores.
pub(super) fn sum_hints(stats: &NodeStats) -> (u64, u64) {
    let sum = |of: fn(&proto::v1::HintTotal) -> u64| stats.hints.iter().map(of).sum();
    (sum(|hints| hints.keys), sum(|hints| hints.bytes))
}

pub(super) fn format_optional_time(unix_ms: u64) -> Option<String> {
    (unix_ms > 0).then(|| format_rfc3339(unix_ms))
}

pub(super) fn reported_protocol_level(node: &NodeView) -> Option<u32> {
    (node.protocol_level > 0).then_some(node.protocol_level)
}

pub(super) fn none_if_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

pub(super) fn compute_latency_percentiles(histogram: Option<&Histogram>) -> LatencyJson {
    let counts = histogram.map(dense);
    let at = |q| counts.as_ref().and_then(|counts| quantile(counts, q));
    LatencyJson { p50_us: at(0.50), p99_us: at(0.99) }
}

impl Node {
    /// Builds the JSON output for a node from its entry in the cluster view. Ages are computed
    /// relative to `now_ms`.
    pub(crate) fn from_view(node: &NodeView, now_ms: u64) -> Self {
        let lag = node.lag.clone().unwrap_or_default();
        let classified = Lag::from_node(node);
        let hints = node.stats.as_ref().map(sum_hints);
        Self {
            name: node.name.clone(),
            uid: hex(&node.uid),
            address: node.address.clone(),
            zone: node.zone.clone(),
            region: node.region.clone(),
            weight: node.weight,
            state: state_name(proto::health::displayed_state(node)),
            membership: membership_name(node.membership()),
            conditions: node.conditions.clone(),
            draining: node.draining,
            sickness: proto::health::name(node.sickness()),
            outage: node.outage.as_ref().map(|it| OutageJson {
                out: it.out,
                held_until: format_optional_time(it.held_until_ms),
                due_in_ms: it.due_in_ms,
                blocked_by: none_if_empty(&it.blocked_by),
            }),
            since: format_optional_time(node.since_ms),
            why: node.why.clone(),
            share_ratio: node.share_ratio,
            fair_ratio: node.fair_ratio,
            copies: node.copies,
            version: node.version.clone(),
            commit: none_if_empty(&node.commit),
            protocol_level: reported_protocol_level(node),
            ring: node.layout.as_ref().map(|layout| layout.depth.to_string()),
            layout: node.layout.as_ref().map(|layout| hex(&layout.id)),
            round_trip_us: (node.latency_us > 0).then_some(node.latency_us),
            lag_ms: lag::to_json_ms(classified, now_ms),
            lag_known: classified.is_exact(),
            lag_min_ms: node.lag.as_ref().map(|_| classified.age(now_ms).unwrap_or(0)),
            checked_ms: (lag.checked_at_ms > 0).then(|| now_ms.saturating_sub(lag.checked_at_ms)),
            hints: hints.map(|(count, bytes)| HintTotalsJson {
                count: count.to_string(),
                bytes: bytes.to_string(),
            }),
            lost_data: node.stats.as_ref().map(|stats| stats.lost_data),
            lag: node.lag.as_ref().map(|lag| LagJson {
                since: format_optional_time(lag.since_ms),
                keys: lag.keys.to_string(),
                bytes: lag.bytes.to_string(),
                more: lag.more,
                unheard: lag.unheard.clone(),
                checked_at: format_optional_time(lag.checked_at_ms),
                differing: lag.differing.to_string(),
            }),
            views: PeerViewsJson::from_view(node),
            stats: node.stats.as_ref().map(NodeStatsJson::from_proto),
            stats_at: format_optional_time(node.stats_at_ms),
            safe_to_stop: None,
        }
    }

    /// Sets the `safe_to_stop` field.
    pub(crate) fn with_safety(self, safe: SafeToStop) -> Self {
        Self { safe_to_stop: Some(safe), ..self }
    }
}

impl PeerViewsJson {
    fn from_view(node: &NodeView) -> Self {
        let mut views = Self::default();
        for report in &node.seen_by {
            let same = match report.state() {
                NodeState::Up => &mut views.up,
                NodeState::Suspect => &mut views.suspect,
                NodeState::Down => &mut views.down,
                NodeState::Unknown | NodeState::Unspecified => &mut views.unknown,
            };
            same.push(report.node.clone());
            if is_link_down(report) {
                views.unlinked.push(report.node.clone());
            }
        }
        views
    }
}

impl NodeStatsJson {
    fn from_proto(stats: &NodeStats) -> Self {
        Self {
            gets: stats.gets.to_string(),
            puts: stats.puts.to_string(),
            deletes: stats.deletes.to_string(),
            failures: stats.failures.to_string(),
            read_repairs: stats.read_repairs.to_string(),
            siblings_seen: stats.siblings_seen.to_string(),
            get_latency: compute_latency_percentiles(stats.get_latency.as_ref()),
            put_latency: compute_latency_percentiles(stats.put_latency.as_ref()),
            keys: stats.keys.to_string(),
            data_bytes: stats.data_bytes.to_string(),
            disk_total_bytes: stats.disk_total_bytes.to_string(),
            disk_free_bytes: stats.disk_free_bytes.to_string(),
            bad_records: stats.bad_records.to_string(),
            started_at: format_rfc3339(stats.started_at_ms),
            incarnation: hex(&stats.incarnation),
        }
    }
}
