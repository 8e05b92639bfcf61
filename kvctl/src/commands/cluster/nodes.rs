//! `nodes list|show`: shows the state of each node, as reported by the node that kvctl is connected
//! to.

mod filter;

use super::node_json::{
    MEMBER, Node, compute_latency_percentiles, format_optional_time, is_link_down, membership_name,
    none_if_empty, reported_protocol_level, state_name, sum_hints,
};
use crate::command::{Properties, READ, Run};
use crate::commands::cluster::lag;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{CommandResult, Envelope, Names, Schema, warn_incomplete};
use crate::printable::escape_control_chars;
use clap::Args;
use filter::{NodeOrder, NodeStateFilter};
use proto::format::{hex, share_percent, size};
use proto::lag::Lag;
use proto::v1::{ClusterView, Histogram, Level, NodeState, NodeStats, NodeView, SeenBy};
use proto::{duration, health, natural, ownership};
use std::collections::BTreeSet;
use std::time::Duration;

const LIST_SCHEMA: Schema = Schema::enveloped::<Vec<super::node_json::Node>>("kvctl.nodes.list/v1");
const SHOW_SCHEMA: Schema = Schema::enveloped::<super::node_json::Node>("kvctl.nodes.show/v1");

/// List the nodes
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl nodes list\n  kvctl nodes list --state down -o name\n  kvctl nodes list --sort dev\n  kvctl nodes list --unhealthy\n  kvctl nodes list --limit 50 --after n50"
)]
pub(crate) struct ListNodesArgs {
    /// List only nodes in this state
    #[arg(long, value_enum, value_name = "STATE")]
    pub state: Option<NodeStateFilter>,
    /// List only nodes in this region
    #[arg(long, value_name = "REGION")]
    pub region: Option<String>,
    /// List only nodes in this zone
    #[arg(long, value_name = "ZONE")]
    pub zone: Option<String>,
    /// List only nodes that have a condition other than a notice; see `kvctl help conditions`
    #[arg(long)]
    pub unhealthy: bool,
    /// Maximum number of nodes [default: all, or 100 in a table of a sparse cluster]
    #[arg(long, value_name = "N", conflicts_with = "sort", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: Option<u32>,
    /// Start after this node, in name order
    #[arg(long, value_name = "NODE", conflicts_with = "sort")]
    pub after: Option<String>,
    /// Column to sort by
    #[arg(long, value_enum, value_name = "COLUMN", default_value_t = NodeOrder::Name)]
    pub sort: NodeOrder,
}

impl Run for ListNodesArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[LIST_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let mut view = filter::fetch_selected(settings, connection, &self).await?;
        let mut nodes = std::mem::take(&mut view.nodes);
        sort_nodes(&mut nodes, self.sort);
        let data: Vec<Node> =
            nodes.iter().map(|node| Node::from_view(node, view.observed_at_ms)).collect();
        let mut table = build_node_table(settings, view.observed_at_ms, &nodes);
        if self.unhealthy {
            append_conditions(&mut table, &nodes);
        }
        let answer = CommandResult {
            envelope: &Envelope::from_view(LIST_SCHEMA.name, &view, data)
                .with_truncation(!view.next_page.is_empty()),
            heading: String::new(),
            table,
            names: nodes.iter().map(|node| node.name.clone()).collect(),
        };
        answer.print(settings)?;
        if !view.next_page.is_empty() {
            let command = filter::format_next_command(&self, &view.next_page);
            warn_incomplete(&format!("next page: {command}"));
        }
        Ok(Exit::Ok)
    }
}

/// Show detailed information about a node
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl nodes show n2\n  kvctl nodes show n2 -o json | jq .data.latency"
)]
pub(crate) struct ShowNodeArgs {
    /// Name of the node
    #[arg(value_name = "NODE")]
    node: String,
}

impl Run for ShowNodeArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[SHOW_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let name = self.node.as_str();
        let view = connection.fetch_node_view(name).await?;
        let node = find_node(&view, name)?;
        let answer = CommandResult {
            envelope: &Envelope::from_view(
                SHOW_SCHEMA.name,
                &view,
                Node::from_view(node, view.observed_at_ms),
            ),
            heading: String::new(),
            table: build_details_table(settings, view.observed_at_ms, node),
            names: Names::one(node.name.clone()),
        };
        answer.print(settings)?;
        Ok(Exit::Ok)
    }
}

/// Returns the node with the given name.
pub(crate) fn find_node<'a>(view: &'a ClusterView, name: &str) -> Result<&'a NodeView, Failure> {
    view.nodes.iter().find(|node| node.name == name).ok_or_else(|| unknown_node_error(view, name))
}

/// Builds the table of nodes printed by `nodes list` and `status`.
pub(crate) fn build_node_table(settings: &Settings, now_ms: u64, nodes: &[NodeView]) -> Table {
    let mut table = Table::new(&[
        "NODE",
        "ZONE",
        "STATE",
        "SHARE",
        "FAIR",
        "DEV",
        "LAG",
        "CHECKED",
        "RECORDS",
        "DISK",
        "ADDRESS",
        "+STATE AGE",
        "+GETS",
        "+PUTS",
        "+GET P99",
        "+PUT P99",
        "+HINTS",
        "+DATA",
        "+VERSION",
        "+PROTOCOL",
        "+WHY",
    ])
    .with_tsv_name("STATE AGE", "for")
    .with_optional_columns(&["ADDRESS", "FAIR", "RECORDS", "CHECKED", "ZONE", "DEV", "SHARE"])
    .with_tsv_name("RECORDS", "keys");
    for node in nodes {
        let stats = node.stats.as_ref();
        let known = |text: Option<String>| Cell::from(text.unwrap_or_else(|| "?".to_owned()));
        let p99 = |of: fn(&NodeStats) -> &Option<Histogram>| {
            known(stats.map(|stats| {
                format_as_millis(compute_latency_percentiles(of(stats).as_ref()).p99_us)
            }))
        };
        table.add_row(vec![
            node.name.clone().into(),
            node.zone.clone().into(),
            format_node_state_cell(settings, node),
            share_percent(ownership::of(node).share_ratio).into(),
            share_percent(ownership::of(node).fair_ratio).into(),
            format_deviation_cell(
                settings,
                ownership::of(node).share_ratio,
                ownership::of(node).fair_ratio,
            ),
            lag::format_node_lag_cell(node, now_ms),
            lag::format_verification_cell(last_verified_at_ms(node), now_ms),
            known(stats.map(|stats| stats.keys.to_string())),
            known(stats.and_then(disk_used_percent).map(|used| format!("{used}%")))
                .recolor(stats.map_or(Level::Ok, health::classify_disk).into()),
            node.address.clone().into(),
            known(format_elapsed(now_ms, node.since_ms)),
            known(stats.map(|stats| stats.gets.to_string())),
            known(stats.map(|stats| (stats.puts + stats.deletes).to_string())),
            p99(|stats| &stats.get_latency),
            p99(|stats| &stats.put_latency),
            known(stats.map(|stats| sum_hints(stats).0.to_string())),
            known(stats.map(|stats| size(stats.data_bytes))),
            known(format_version(node)),
            known(reported_protocol_level(node).map(|level| level.to_string())),
            dash_if_empty(&node.why).into(),
        ]);
    }
    table.append_column_unless_empty("REGION", nodes.iter().map(|it| it.region.clone()).collect());
    table
}

/// Adds a column with the codes of each node's conditions.
pub(super) fn append_conditions(table: &mut Table, nodes: &[NodeView]) {
    let codes = nodes.iter().map(|node| node.conditions.join(",").into()).collect();
    table.insert_column("", "CONDITIONS".into(), codes);
}

/// Formats a node's state as a table cell. The cell also notes whether the node is syncing,
/// joining, leaving, draining or out of disk space.
pub(crate) fn format_node_state_cell(settings: &Settings, node: &NodeView) -> Cell {
    let state = health::displayed_state(node);
    let mut cell = match has_lost_data(node) {
        Some(true) if state == NodeState::Up => {
            Cell::with_tone("up, syncing", Tone::Warning).with_tsv_text("up, no vote")
        }
        _ => format_state_cell(settings, state),
    };
    if membership_name(node.membership()) != MEMBER {
        cell = cell.append(membership_name(node.membership()));
    }
    if node.outage.iter().any(|it| it.out) {
        cell = cell.append("out");
    }
    if node.outage.iter().any(|it| it.held_until_ms > 0) {
        cell = cell.append("held");
    }
    if node.draining {
        cell = cell.append("draining");
    }
    if node.state() == NodeState::Up && node.stats.as_ref().is_some_and(|stats| stats.disk_full) {
        cell = cell.append("disk full").recolor(Tone::Warning);
    }
    if node.state() == NodeState::Up && node.stats.iter().any(|it| it.clock_offset_ms != 0) {
        cell = cell.append("clock skew").recolor(Tone::Warning);
    }
    match health::describe(node.sickness()) {
        Some(cause) if node.state() == NodeState::Up => cell.append(cause).recolor(Tone::Warning),
        Some(cause) => cell.append(cause),
        None => cell,
    }
}

/// Formats a node state with its symbol.
pub(crate) fn format_state_cell(settings: &Settings, state: NodeState) -> Cell {
    let name = state_name(state);
    match state {
        NodeState::Up => name.into(),
        NodeState::Down => {
            let sign = if settings.ascii { "X" } else { "✖" };
            Cell::with_tone(format!("{name} {sign}"), Tone::Alarm)
        }
        NodeState::Suspect => {
            let sign = if settings.ascii { "!" } else { "▲" };
            Cell::with_tone(format!("{name} {sign}"), Tone::Warning)
        }
        NodeState::Unknown | NodeState::Unspecified => {
            Cell::with_tone(format!("{name} ?"), Tone::Warning)
        }
    }
}

/// Formats how far a node's `share` deviates from its `fair` share, relative to the fair share.
/// Large deviations get a warning symbol.
pub(crate) fn format_deviation_cell(settings: &Settings, share: f64, fair: f64) -> Cell {
    let Some(deviation) = compute_deviation(share, fair) else {
        return "-".into();
    };
    // Round first, so that -0.2% is shown as 0% rather than -0%.
    let text = match (deviation * 100.0).round() as i64 {
        0 => "0%".to_owned(),
        rounded => format!("{rounded:+}%"),
    };
    let level = health::classify_deviation(deviation);
    if level == Level::Ok {
        return text.into();
    }
    let sign = if settings.ascii { "!" } else { "▲" };
    Cell::with_tone(format!("{text} {sign}"), level.into())
}

fn compute_deviation(share: f64, fair: f64) -> Option<f64> {
    (fair > 0.0).then(|| share / fair - 1.0)
}

pub(crate) fn unknown_node_error(view: &ClusterView, name: &str) -> Failure {
    let message = format!("node {name} does not exist");
    let failure = Failure::new(Exit::NotFound, "NODE_UNKNOWN", message);
    if view.sparse {
        return failure.advice("kvctl nodes list");
    }
    let names: Vec<&str> = view.nodes.iter().map(|node| node.name.as_str()).collect();
    failure.why(format!("cluster {} has these nodes: {}", view.name, names.join(", ")))
}

/// Sorts nodes by the given column. The sort is stable, so nodes that compare equal remain ordered
/// by name.
fn sort_nodes(nodes: &mut [NodeView], order: NodeOrder) {
    let keys = |node: &NodeView| node.stats.as_ref().map(|stats| stats.keys);
    let disk = |node: &NodeView| node.stats.as_ref().and_then(disk_used_percent);
    let far = |node: &NodeView| {
        compute_deviation(ownership::of(node).share_ratio, ownership::of(node).fair_ratio)
            .map_or(-1.0, f64::abs)
    };
    match order {
        NodeOrder::Name => natural::sort_by_name(nodes, |node| &node.name),
        NodeOrder::Zone => natural::sort_by_name(nodes, |node| &node.zone),
        // Nodes that are not up come first, because they are the ones of interest.
        NodeOrder::State => proto::sort::by_key(nodes, |node| std::cmp::Reverse(node.state)),
        NodeOrder::Share => proto::sort::by(nodes, |a, b| {
            ownership::of(b).share_ratio.total_cmp(&ownership::of(a).share_ratio)
        }),
        NodeOrder::Dev => proto::sort::by(nodes, |a, b| far(b).total_cmp(&far(a))),
        NodeOrder::Lag => proto::sort::by_key(nodes, |node| {
            std::cmp::Reverse(Lag::from_node(node).rank(u64::MAX))
        }),
        NodeOrder::Keys => proto::sort::by_key(nodes, |node| std::cmp::Reverse(keys(node))),
        NodeOrder::Disk => proto::sort::by_key(nodes, |node| std::cmp::Reverse(disk(node))),
    }
}

fn build_details_table(settings: &Settings, now_ms: u64, node: &NodeView) -> Table {
    let mut table = Table::new(&["FIELD", "VALUE"]);
    let mut field = |name: &str, value: Cell| table.add_row(vec![format_label_cell(name), value]);
    field("name", node.name.clone().into());
    field("uid", hex(&node.uid).into());
    field("address", node.address.clone().into());
    if !node.region.is_empty() {
        field("region", node.region.clone().into());
    }
    field("zone", node.zone.clone().into());
    field("weight", node.weight.to_string().into());
    field("state", format_node_state_cell(settings, node));
    let lasting = format_elapsed(now_ms, node.since_ms);
    field("state age", lasting.unwrap_or_else(|| "?".into()).into());
    field("why", dash_if_empty(&node.why).into());
    if !node.conditions.is_empty() {
        field("conditions", node.conditions.join(", ").into());
    }
    if let Some(outage) = &node.outage {
        field("outage", format!("{} {}", node.name, outage.summary).into());
    }
    field("seen by", format_peer_views(settings, &node.seen_by, usize::MAX).into());
    field("share", share_percent(ownership::of(node).share_ratio).into());
    field("fair", share_percent(ownership::of(node).fair_ratio).into());
    field(
        "dev",
        format_deviation_cell(
            settings,
            ownership::of(node).share_ratio,
            ownership::of(node).fair_ratio,
        ),
    );
    field("copies", node.copies.to_string().into());
    let ring = node.layout.as_ref().map(|layout| format!("{} ({})", layout.depth, hex(&layout.id)));
    field("ring", ring.unwrap_or_else(|| "?".into()).into());
    field("lag", describe_lag(now_ms, node.lag.as_ref()));
    field("checked", describe_last_check(now_ms, node).into());
    let round_trip = (node.latency_us > 0).then_some(node.latency_us);
    field("round trip", format_as_millis(round_trip).into());
    field("version", format_version(node).unwrap_or_else(|| "?".into()).into());
    field(
        "protocol",
        reported_protocol_level(node).map_or("?".into(), |level| level.to_string()).into(),
    );
    let Some(stats) = &node.stats else {
        field("stats", Cell::from("? (never reported)").with_tsv_text("? (never heard)"));
        return table;
    };
    let (get, put) = (
        compute_latency_percentiles(stats.get_latency.as_ref()),
        compute_latency_percentiles(stats.put_latency.as_ref()),
    );
    let disk = disk_used_percent(stats).map_or_else(
        || Cell::from("?"),
        |used| {
            let (free, total) = (size(stats.disk_free_bytes), size(stats.disk_total_bytes));
            let usage = format!("{used}%, {free} of {total} free");
            match stats.disk_full {
                true => Cell::from(format!("{usage}, rejecting writes"))
                    .with_tsv_text(&format!("{usage}, takes no puts")),
                false => Cell::from(usage),
            }
        },
    );
    let (hints, hint_bytes) = sum_hints(stats);
    let up = self::format_elapsed(now_ms, stats.started_at_ms).map(|for_| format!(" ({for_} ago)"));
    let started = format_optional_time(stats.started_at_ms).unwrap_or_else(|| "?".into());
    for (name, value) in [
        ("incarnation", hex(&stats.incarnation)),
        ("started", started + &up.unwrap_or_default()),
        ("gets", stats.gets.to_string()),
        ("puts", stats.puts.to_string()),
        ("deletes", stats.deletes.to_string()),
        ("failures", stats.failures.to_string()),
        (
            "get p50, p99",
            format!("{}, {}", format_as_millis(get.p50_us), format_as_millis(get.p99_us)),
        ),
        (
            "put p50, p99",
            format!("{}, {}", format_as_millis(put.p50_us), format_as_millis(put.p99_us)),
        ),
        ("read repairs", stats.read_repairs.to_string()),
        ("siblings seen", stats.siblings_seen.to_string()),
        ("records", stats.keys.to_string()),
        ("hints held", format!("{hints}, {}", size(hint_bytes))),
        ("data", size(stats.data_bytes)),
    ] {
        field(name, value.into());
    }
    field("disk", disk);
    field("bad records", stats.bad_records.to_string().into());
    field(
        "reported at",
        format_optional_time(node.stats_at_ms).unwrap_or_else(|| "?".into()).into(),
    );
    table
}

/// Formats a field label for `nodes show`. For compatibility with existing scripts, TSV output uses
/// the label `for` instead of `state age`, and `heard at` instead of `reported at`.
fn format_label_cell(name: &str) -> Cell {
    match name {
        "state age" => Cell::from(name).with_tsv_text("for"),
        "reported at" => Cell::from(name).with_tsv_text("heard at"),
        _ => Cell::from(name),
    }
}

/// The maximum number of members that a `views` line names for one state.
const STATUS_NAMES_MAX: usize = 8;

/// Formats the liveness states that the other members report for a node, such as `up n1 n3 · down
/// n2 (no link)`. A group of more than `names_max` members is shown as a count.
fn format_peer_views(settings: &Settings, report: &[SeenBy], names_max: usize) -> String {
    let separator = if settings.ascii { " | " } else { " · " };
    let order = [NodeState::Up, NodeState::Suspect, NodeState::Down, NodeState::Unknown];
    let groups = order.into_iter().filter_map(|state| {
        let same = report.iter().filter(|report| state_name(report.state()) == state_name(state));
        let (count, unlinked) = (same.clone().count(), same.clone().filter(|it| is_link_down(it)));
        let describe = |report: &SeenBy| match is_link_down(report) {
            true => format!("{} (no link)", report.node),
            false => report.node.clone(),
        };
        let names: Vec<String> = match unlinked.count() {
            _ if count <= names_max => same.map(describe).collect(),
            0 => vec![format!("{count} nodes")],
            unlinked => vec![format!("{count} nodes ({unlinked} without a link)")],
        };
        (!names.is_empty()).then(|| format!("{} {}", state_name(state), names.join(" ")))
    });
    dash_if_empty(&groups.collect::<Vec<_>>().join(separator))
}

/// Returns one line for each node that some live members consider up while others consider it down
/// or cannot reach it. Returns an empty string if there are no such nodes.
pub(crate) fn describe_disagreements(settings: &Settings, view: &ClusterView) -> String {
    let nodes_up = view.nodes.iter().filter(|node| node.state() == NodeState::Up);
    let names_up: BTreeSet<&str> = nodes_up.map(|node| node.name.as_str()).collect();
    let is_up = |name: &str| names_up.contains(name);
    let mut lines = String::new();
    for node in &view.nodes {
        let live: Vec<SeenBy> =
            node.seen_by.iter().filter(|report| is_up(&report.node)).cloned().collect();
        let any_reports = |state: NodeState| live.iter().any(|report| report.state() == state);
        let up = any_reports(NodeState::Up) || any_reports(NodeState::Suspect);
        let disagree = up && any_reports(NodeState::Down);
        if disagree || (up && live.iter().any(is_link_down)) {
            let what = if disagree { "nodes disagree about" } else { "some nodes cannot reach" };
            let report =
                escape_control_chars(&format_peer_views(settings, &live, STATUS_NAMES_MAX));
            lines += &format!("  views  {what} {}: {report}\n", escape_control_chars(&node.name));
        }
    }
    lines
}

/// Formats a detailed description of a node's replication lag as a table cell. Unknown lag is never
/// shown as zero.
fn describe_lag(now_ms: u64, lag: Option<&proto::v1::Lag>) -> Cell {
    let Some(lag) = lag else { return "?".into() };
    let unheard = lag.unheard.join(", ");
    match format_elapsed(now_ms, lag.since_ms) {
        None if !unheard.is_empty() => {
            let amount = if lag.more { "?" } else { "0 or more" };
            Cell::from(format!("{amount} (no response from {unheard})"))
                .with_tsv_text(&format!("? ({unheard} not heard)"))
        }
        None if lag.pending_replicas > 0 => {
            format!("? (receiving {})", proto::format::counted(lag.pending_replicas, "replica"))
                .into()
        }
        None if lag.more => Cell::from("? (some missed writes have no hints)")
            .with_tsv_text("? (not every write it missed was kept)"),
        None => "0".into(),
        Some(age) => {
            let more = if lag.more || !unheard.is_empty() { " or more" } else { "" };
            let amount = format!(
                "{age}{more}, {}, {}",
                proto::format::counted(lag.keys, "key"),
                size(lag.bytes)
            );
            Cell::from(format!("{amount} of pending hints"))
                .with_tsv_text(&format!("{amount} kept for it"))
        }
    }
}

/// Describes a node's anti-entropy status: the time since the node was last verified to be in sync,
/// and the number of divergent keys. Verification is tracked per peer, and the time shown is for
/// the peer that was verified least recently.
fn describe_last_check(now_ms: u64, node: &NodeView) -> String {
    let differing = node.lag.as_ref().map_or(0, |lag| lag.differing);
    let divergent =
        if differing > 0 { format!(", {differing} keys differ") } else { String::new() };
    let age = format_elapsed(now_ms, last_verified_at_ms(node)).map(|age| format!("{age} ago"));
    age.unwrap_or_else(|| "?".into()) + &divergent
}

fn last_verified_at_ms(node: &NodeView) -> u64 {
    node.lag.as_ref().map_or(0, |lag| lag.checked_at_ms)
}

fn has_lost_data(node: &NodeView) -> Option<bool> {
    node.stats.as_ref().map(|stats| stats.lost_data)
}

fn format_elapsed(now_ms: u64, since_ms: u64) -> Option<String> {
    (since_ms > 0).then(|| duration::format(Duration::from_millis(now_ms.saturating_sub(since_ms))))
}

/// Returns the node's kvd version, followed by the commit hash if it is known.
fn format_version(node: &NodeView) -> Option<String> {
    match node.commit.as_str() {
        "" => none_if_empty(&node.version),
        commit => Some(format!("{}+{commit}", node.version)),
    }
}

fn dash_if_empty(text: &str) -> String {
    none_if_empty(text).unwrap_or_else(|| "-".to_owned())
}

fn disk_used_percent(stats: &NodeStats) -> Option<u64> {
    proto::disk_used_percent(stats.disk_total_bytes, stats.disk_free_bytes)
}

fn format_as_millis(us: Option<u64>) -> String {
    us.map_or_else(|| "-".to_owned(), |us| format!("{:.1}ms", us as f64 / 1e3))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::GlobalArgs;

    fn make_settings() -> Settings {
        let flags = GlobalArgs { ascii: true, ..GlobalArgs::default() };
        Settings::resolve(&flags, &|_| None).unwrap()
    }

    fn make_node(name: &str, share: f64, state: NodeState) -> NodeView {
        NodeView {
            name: name.into(),
            zone: "a".into(),
            share_ratio: share,
            fair_ratio: 0.5,
            state: state as i32,
            ..Default::default()
        }
    }

    fn make_peer_view(node: &str, state: NodeState, linked: bool) -> SeenBy {
        SeenBy { node: node.into(), state: state as i32, linked, ..Default::default() }
    }

    #[test]
    fn peer_views_are_grouped_by_reported_state() {
        let mut n4 = make_node("n4", 0.2, NodeState::Up);
        n4.seen_by = vec![
            make_peer_view("n1", NodeState::Up, true),
            make_peer_view("n2", NodeState::Down, false),
            make_peer_view("n3", NodeState::Up, false),
            make_peer_view("n5", NodeState::Unknown, false),
        ];
        let words = "up n1 n3 (no link) | down n2 (no link) | unknown n5";
        assert_eq!(format_peer_views(&make_settings(), &n4.seen_by, 2), words);
        let counted = "up 2 nodes (1 without a link) | down n2 (no link) | unknown n5";
        assert_eq!(format_peer_views(&make_settings(), &n4.seen_by, 1), counted);
        let views = serde_json::to_value(Node::from_view(&n4, 0)).unwrap()["views"].take();
        assert_eq!(views["up"], serde_json::json!(["n1", "n3"]));
        assert_eq!(views["down"], serde_json::json!(["n2"]));
        assert_eq!(views["suspect"], serde_json::json!([]));
        assert_eq!(views["unknown"], serde_json::json!(["n5"]));
        assert_eq!(views["unlinked"], serde_json::json!(["n2", "n3"]));
    }

    #[test]
    fn disagreements_ignore_the_views_of_down_nodes() {
        let mut n1 = make_node("n1", 0.5, NodeState::Up);
        let (n2, mut n3) =
            (make_node("n2", 0.5, NodeState::Up), make_node("n3", 0.5, NodeState::Down));
        n1.seen_by = vec![
            make_peer_view("n2", NodeState::Up, true),
            make_peer_view("n3", NodeState::Down, false),
        ];
        let view = |nodes: &[&NodeView]| ClusterView {
            nodes: nodes.iter().map(|node| (*node).clone()).collect(),
            ..Default::default()
        };
        assert_eq!(
            describe_disagreements(&make_settings(), &view(&[&n1, &n2, &n3])),
            "",
            "the view of a down node must be ignored"
        );
        n3.state = NodeState::Up as i32;
        assert_eq!(
            describe_disagreements(&make_settings(), &view(&[&n1, &n2, &n3])),
            "  views  nodes disagree about n1: up n2 | down n3 (no link)\n"
        );
        n1.seen_by[1].state = NodeState::Up as i32;
        assert_eq!(
            describe_disagreements(&make_settings(), &view(&[&n1, &n2, &n3])),
            "  views  some nodes cannot reach n1: up n2 n3 (no link)\n"
        );
    }

    #[test]
    fn unreported_figures_are_shown_as_question_marks_or_null() {
        let silent = make_node("n1", 0.5, NodeState::Unknown);
        let row = build_node_table(&make_settings(), 0, std::slice::from_ref(&silent)).render_tsv();
        assert!(row.contains("n1\ta\tunknown ?\t50.0%\t50.0%\t0%\t?\t?\t?\t?\t"), "{row}");
        let json = serde_json::to_value(Node::from_view(&silent, 5)).unwrap();
        assert!(json["stats"].is_null() && json["round_trip_us"].is_null());
        assert_eq!(json["state"], "unknown");
        assert!(
            json["lag_ms"].is_null() && json["checked_ms"].is_null() && json["hints"].is_null()
        );
        assert_eq!(json["lag_known"], false);
    }

    #[test]
    fn node_row_shows_lag_and_read_quorum_exclusion() {
        let mut seen = make_node("n1", 0.5, NodeState::Up);
        let checked_at_ms = 40_000;
        seen.lag = Some(proto::v1::Lag { since_ms: 8_000, checked_at_ms, ..Default::default() });
        let hints = vec![proto::v1::HintTotal { keys: 3, bytes: 500, ..Default::default() }];
        seen.stats = Some(NodeStats { hints, lost_data: true, ..Default::default() });
        let row =
            build_node_table(&make_settings(), 200_000, std::slice::from_ref(&seen)).render_tsv();
        assert!(row.contains("n1\ta\tup, no vote\t50.0%\t50.0%\t0%\t3m12s\t2m40s\t"), "{row}");
        let json = serde_json::to_value(Node::from_view(&seen, 200_000)).unwrap();
        assert_eq!((&json["lag_ms"], &json["lag_known"]), (&192_000.into(), &true.into()));
        assert_eq!((&json["checked_ms"], &json["lost_data"]), (&160_000.into(), &true.into()));
        assert_eq!(json["hints"], serde_json::json!({"count": "3", "bytes": "500"}));
    }

    #[test]
    fn nodes_are_sorted_by_the_requested_column() {
        let mut nodes = vec![
            make_node("n1", 0.5, NodeState::Up),
            make_node("n2", 0.3, NodeState::Down),
            make_node("n3", 0.6, NodeState::Up),
        ];
        let mut sorted = |order| {
            sort_nodes(&mut nodes, order);
            nodes.iter().map(|node| node.name.clone()).collect::<Vec<_>>()
        };
        assert_eq!(sorted(NodeOrder::Share), ["n3", "n1", "n2"]);
        assert_eq!(sorted(NodeOrder::Dev), ["n2", "n3", "n1"]);
        assert_eq!(sorted(NodeOrder::Name), ["n1", "n2", "n3"]);
        assert_eq!(sorted(NodeOrder::State)[0], "n2");
        let lag = |since_ms| Some(proto::v1::Lag { since_ms, ..Default::default() });
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        (nodes[0].lag, nodes[1].lag, nodes[2].lag) = (lag(0), None, lag(5));
        sort_nodes(&mut nodes, NodeOrder::Lag);
        assert_eq!(nodes.iter().map(|node| &node.name).collect::<Vec<_>>(), ["n3", "n2", "n1"]);
    }

    #[test]
    fn deviation_is_relative_to_fair_share_and_highlighted_when_large() {
        let cell = |share, fair| format_deviation_cell(&make_settings(), share, fair);
        assert_eq!(cell(0.44, 0.5), Cell::with_tone("-12% !", Tone::Warning));
        assert_eq!(cell(0.499, 0.5), "0%".into());
        assert_eq!(cell(0.5, 0.0), "-".into());
    }

    #[test]
    fn tsv_names_and_labels_are_stable() {
        assert_eq!(
            build_node_table(&make_settings(), 0, &[]).render_tsv(),
            "node\tzone\tstate\tshare\tfair\tdev\tlag\tchecked\tkeys\tdisk\taddress\tfor\tgets\t\
             puts\tget_p99\tput_p99\thints\tdata\tversion\tprotocol\twhy\n"
        );
        let mut seen = make_node("n1", 0.5, NodeState::Up);
        assert!(
            build_details_table(&make_settings(), 0, &seen)
                .render_tsv()
                .ends_with("\nstats\t? (never heard)\n")
        );
        seen.draining = true;
        seen.stats = Some(NodeStats { lost_data: true, ..Default::default() });
        seen.lag = Some(proto::v1::Lag { unheard: vec!["n2".into()], ..Default::default() });
        let fields = build_details_table(&make_settings(), 0, &seen);
        let (tsv, shown) = (fields.render_tsv(), fields.render_aligned(false, false));
        for line in [
            "\nstate\tup, no vote, draining\n",
            "\nfor\t",
            "\nlag\t? (n2 not heard)\n",
            "\nheard at\t",
        ] {
            assert!(tsv.contains(line), "{line:?} is missing from:\n{tsv}");
        }
        assert!(shown.contains("up, syncing, draining") && shown.contains("state age"), "{shown}");
    }
}
