//! The replication lag screen. For each node, it shows the number and age of missing writes,
//! whether the backlog is shrinking, and when anti-entropy last verified that the node was in sync.

use crate::app::App;
use crate::state::{
    Cluster, LAG_THRESHOLDS, Lag, LagHistory, Millis, Node, RepairSummary, Severity,
    find_worst_replica_lag as worst_of,
};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, bytes, count, format_millis, rate};
use crate::view::text::{area_below, draw_text, truncate_to_width, width};
use crate::view::theme::{Theme, severity_symbol};
use crate::view::widgets::cells::{REGION_COLUMN, format_lag_cell, format_last_verified_cell};
use crate::view::widgets::chrome::{
    self, SizeClass, TextLines, dim_if_stale, draw_header_and_health, draw_lines, draw_panes,
};
use crate::view::widgets::frame::PaneRow;
use crate::view::widgets::request_rates::format_sparkline;
use crate::view::widgets::ring_health;
use crate::view::widgets::table::{self, Column, RenderContext};
use crate::view::widgets::trends::Trends;
use proto::v1::NodeState;
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// Width of the lag sparkline, in cells. Each cell covers 75 seconds.
const SPARKLINE_CELLS: usize = 12;

/// Height of the hints and anti-entropy panes, in lines.
const PANE_HEIGHT: u16 = 4;

const COLUMNS: [Column; 11] = [
    Column {
        title: "node",
        rank: 0,
        min_width: 4,
        align_right: false,
        cell: |node, _| (truncate_to_width(&node.view.name, 20), Severity::Ok),
    },
    REGION_COLUMN,
    Column {
        title: "zone",
        rank: 7,
        min_width: 4,
        align_right: false,
        cell: |node, _| (truncate_to_width(&node.view.zone, 20), Severity::Ok),
    },
    Column {
        title: "state",
        rank: 3,
        min_width: 6,
        align_right: false,
        cell: format_node_state_cell,
    },
    Column {
        title: "lag",
        rank: 0,
        min_width: 6,
        align_right: true,
        cell: |node, at| format_lag_cell(node.lag(), at.now),
    },
    Column {
        title: "missing",
        rank: 1,
        min_width: 7,
        align_right: true,
        cell: format_missing_keys_cell,
    },
    Column {
        title: "bytes",
        rank: 5,
        min_width: 6,
        align_right: true,
        cell: format_missing_bytes_cell,
    },
    Column {
        title: "last 15 min",
        rank: 6,
        min_width: SPARKLINE_CELLS,
        align_right: false,
        cell: format_sparkline_cell,
    },
    Column {
        title: "drain",
        rank: 2,
        min_width: 6,
        align_right: true,
        cell: format_drain_rate_cell,
    },
    Column { title: "ETA", rank: 8, min_width: 6, align_right: true, cell: format_eta_cell },
    Column {
        title: "checked",
        rank: 4,
        min_width: 7,
        align_right: true,
        cell: format_last_verified_cell,
    },
];

/// Draws the lag view.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let table = |at: &RenderContext<'_>, inside: Rect, buf: &mut Canvas<'_>| {
        table::render(app, at.cluster, &COLUMNS, theme, inside, buf);
    };
    match SizeClass::from_area(area) {
        SizeClass::Tiny => chrome::draw_tiny(app, theme, area, buf, |at| build_tiny_lines(app, at)),
        SizeClass::Brief => chrome::draw_brief(app, theme, area, true, buf, table),
        SizeClass::Pane => {
            chrome::draw_single_pane(
                app,
                theme,
                area,
                &chrome::format_list_title(app, "Lag by node", "worst first"),
                buf,
                table,
            );
        }
        SizeClass::Full => draw_full(app, theme, area, buf),
    }
}

fn build_tiny_lines(app: &App, at: &RenderContext<'_>) -> TextLines {
    let line = |node: &Node| {
        let (text, level) = format_lag_cell(node.lag(), at.now);
        (format!("{} lag {text}", node.view.name), level)
    };
    app.visible_nodes().into_iter().map(line).collect()
}

fn draw_full(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let Some((cluster, body)) = draw_header_and_health(app, theme, area, true, [1, 0, 0], buf)
    else {
        return;
    };
    let body = draw_legend(theme, body, buf);
    let inner = body.width.saturating_sub(2);
    let partitions = cluster.view.live_copies.len();
    // Reserve room for the borders, the two panes, a summary line and at least one row of cells.
    let free = body.height.saturating_sub(4 + PANE_HEIGHT + 2);
    let table = table::preferred_height(app).min(free).max(free.min(4));
    let strip = ring_health::rows_needed(partitions, inner).min(1 + free - table).min(8);
    let table = free + 1 - strip;
    let now = cluster.connected_node_time(app.displayed_time());
    let subject = app.selected_node().or_else(|| app.visible_nodes().into_iter().next());
    let partitions_per_cell = ring_health::partitions_per_cell(partitions, inner, strip);
    // Charts use the lines that the table does not need.
    let trends = Trends::for_lag(app, cluster);
    let charts =
        trends.build_pane_rows(body.width, table.saturating_sub(table::preferred_height(app)));
    let taken: u16 = charts.iter().map(|band| band.height + 1).sum();
    let mut bands = vec![PaneRow::single(
        chrome::format_list_title(app, "Replica lag by node", "worst first"),
        table - taken,
    )];
    bands.extend(charts);
    bands.push(PaneRow::pair(format_hints_title(subject), "Anti-entropy", PANE_HEIGHT));
    let title = format_strip_title(partitions_per_cell, usize::from(body.width).saturating_sub(6));
    bands.push(PaneRow::single(title, strip + 1));
    let inside = draw_panes(app, &bands, true, body, theme, buf);
    let [rows, charts @ .., kept, rounds, strip] = &inside[..] else { return };
    trends.draw(theme, charts, buf);
    table::render(app, cluster, &COLUMNS, theme, *rows, buf);
    if let Some(node) = subject {
        let waits = build_hint_lines(cluster, node, kept.width);
        let rows_of_text: Vec<_> =
            describe_oldest_missing_write(node, now).into_iter().chain(waits).collect();
        draw_lines(&rows_of_text, theme, *kept, buf);
    }
    draw_lines(&build_anti_entropy_lines(app, cluster, now, rounds.width), theme, *rounds, buf);
    draw_lag_strip(app, cluster, theme, *strip, buf);
    dim_if_stale(app, body, buf);
}

/// Draws a legend that defines the `lag` and `checked` columns, and returns the area below it.
fn draw_legend(theme: &Theme, area: Rect, buf: &mut Canvas<'_>) -> Rect {
    let words = [
        "lag = age of the oldest write known to be missing (+ at least, ? unknown)",
        "checked = time since last verified in sync (worst peer)",
    ];
    for (y, text) in (area.y..).zip(words) {
        draw_text(
            buf,
            area,
            area.x,
            y,
            &truncate_to_width(text, usize::from(area.width)),
            theme.dim(),
        );
    }
    area_below(area, words.len() as u16)
}

fn format_hints_title(node: Option<&Node>) -> String {
    let Some(node) = node else { return "Hints".into() };
    let keys = match (node.lag(), node.view.lag.as_ref()) {
        (Lag::Unknown, _) | (_, None) => UNKNOWN.into(),
        (_, Some(lag)) => count(lag.keys) + lower_bound_suffix(node.lag()),
    };
    format!("Pending hints for {}: {keys}", truncate_to_width(&node.view.name, 16))
}

/// Describes the age of the oldest missing write and the total size of the missing writes.
fn describe_oldest_missing_write(node: &Node, now: Millis) -> Option<(String, Severity)> {
    let lag @ Lag::Since { .. } = node.lag() else { return None };
    let (age, level) = format_lag_cell(lag, now);
    let bytes = bytes(node.view.lag.as_ref()?.bytes);
    Some((format!("oldest   {age}, {bytes} total"), level))
}

/// Builds a text summary of the hints awaiting delivery to `node`. The summary lists the nodes that
/// store the hints and the delivery rate, and notes if the information is incomplete.
pub(crate) fn build_hint_lines(cluster: &Cluster, node: &Node, area_width: u16) -> TextLines {
    let mut rows_of_text = Vec::new();
    let lag = node.lag();
    let reported = node.view.lag.clone().unwrap_or_default();
    let max_width = usize::from(area_width).saturating_sub(2);
    match format_hint_holders(cluster, node)[..] {
        [] if lag == Lag::InSync => rows_of_text.push(("no pending hints".into(), Severity::Ok)),
        [] => {}
        ref holders => {
            rows_of_text.push((join_to_fit("held by  ", holders, max_width), Severity::Ok))
        }
    }
    if let Some(history) = cluster.lag_history(node) {
        let (rate, eta) = (format_drain_rate(history, lag), format_catch_up_eta(history, node));
        match (rate, eta) {
            (Some(rate), Some(eta)) => {
                let to_go = if rate.starts_with('-') { " left" } else { "" };
                rows_of_text.push((format!("drain    {rate}, {eta}{to_go}"), Severity::Ok));
            }
            (Some(rate), None) => rows_of_text.push((format!("drain    {rate}"), Severity::Ok)),
            _ => {}
        }
    }
    if !reported.unheard.is_empty() {
        let names = truncate_to_width(&reported.unheard.join(" "), max_width.saturating_sub(10));
        rows_of_text.push((format!("? no reply from {names}"), Severity::Unknown));
    }
    if (2..cluster.node_count()).contains(&cluster.nodes.len()) {
        rows_of_text.push(("? incomplete; Enter polls all peers".into(), Severity::Unknown));
    } else if reported.more {
        rows_of_text.push((
            format!("{} some missing writes have no hint", severity_symbol(Severity::Warn)),
            Severity::Warn,
        ));
    }
    if reported.differing > 0 {
        let text = format!(
            "{} {} keys still divergent",
            severity_symbol(Severity::Warn),
            reported.differing
        );
        rows_of_text.push((text, Severity::Warn));
    }
    rows_of_text
}

/// Returns a label such as `n12 2.2k` for each node that stores hints for `node`, in descending
/// order of hint count. If a node that stores hints is not up, its label shows the last known count
/// and a `?`.
fn format_hint_holders(cluster: &Cluster, node: &Node) -> Vec<String> {
    let kept = |holder: &Node| -> Option<(u64, String)> {
        let stats = holder.view.stats.as_ref()?;
        let kept = stats.hints.iter().filter(|kept| kept.target_uid[..] == node.uid[..]);
        let keys = kept.map(|kept| kept.keys).fold(0, u64::saturating_add);
        let old = if holder.state() == NodeState::Up { "" } else { UNKNOWN };
        (keys > 0).then(|| (keys, format!("{} {}{old}", holder.view.name, count(keys))))
    };
    let mut holders: Vec<_> = cluster.nodes.iter().filter_map(kept).collect();
    proto::sort::by_key(&mut holders, |(keys, _)| std::cmp::Reverse(*keys));
    holders.into_iter().map(|(_, text)| text).collect()
}

/// Joins `label` and as many `items` as fit in `max_width` columns. If any items are omitted,
/// appends their count.
pub(crate) fn join_to_fit(label: &str, items: &[String], max_width: usize) -> String {
    let mut text = label.to_owned();
    for (at, item) in items.iter().enumerate() {
        let gap = if at == 0 { "" } else { "  " };
        let rest = items.len() - at - 1;
        let tail = if rest > 0 { width("  +999 more") } else { 0 };
        if at > 0 && width(&text) + width(gap) + width(item) + tail > max_width {
            return format!("{text}  +{} more", rest + 1);
        }
        text = text + gap + item;
    }
    text
}

/// Builds the lines that describe the anti-entropy status: the least recently verified node, the
/// rounds in progress and the results of earlier rounds.
fn build_anti_entropy_lines(
    app: &App,
    cluster: &Cluster,
    now: Millis,
    area_width: u16,
) -> TextLines {
    let max_width = usize::from(area_width).saturating_sub(2);
    let oldest = cluster.nodes.iter().filter_map(|node| Some((node.last_verified_at()?, node)));
    let matched = match oldest.min_by_key(|(at, _)| *at) {
        Some((at, node)) => {
            let age = format_millis(now.saturating_sub(at));
            format!("oldest check  {} {age} ago", node.view.name)
        }
        None => "oldest check  ?".into(),
    };
    let never: Vec<&Node> =
        cluster.nodes.iter().filter(|it| it.last_verified_at().is_none()).collect();
    let matched = match never[..] {
        [] => matched,
        [node] => format!("{matched}; {} ?", node.view.name),
        _ if never.len() == cluster.nodes.len() => matched,
        _ => format!("{matched}; {} unknown", never.len()),
    };
    let mut rows_of_text = vec![(matched, Severity::Ok)];
    if app.required_details().is_paced {
        rows_of_text.push(("running       ? not polled".into(), Severity::Unknown));
        return rows_of_text;
    }
    let Some(rounds) = cluster.repair_status(app.displayed_time()).map(RepairSummary::from_reply)
    else {
        rows_of_text.push(("running       ? waiting for status".into(), Severity::Unknown));
        return rows_of_text;
    };
    let running: Vec<String> = rounds.running.iter().map(|(a, b)| format!("{a}~{b}")).collect();
    rows_of_text.push(match running[..] {
        [] => ("running       none".into(), Severity::Ok),
        ref running => (join_to_fit("running       ", running, max_width), Severity::Ok),
    });
    rows_of_text.push((
        format!("last rounds   {} keys repaired", count(rounds.repaired_last)),
        Severity::Ok,
    ));
    rows_of_text.push(match rounds.failed {
        Some((source, reason)) => {
            (format!("{} {source}: {reason}", severity_symbol(Severity::Warn)), Severity::Warn)
        }
        None => (
            format!(
                "since start   {} keys, {} rounds",
                count(rounds.repaired),
                count(rounds.completed)
            ),
            Severity::Ok,
        ),
    });
    rows_of_text
}

fn format_strip_title(partitions_per_cell: usize, max_width: usize) -> String {
    let description = match partitions_per_cell {
        0 | 1 => "Lag on the ring 00..ff".to_owned(),
        partitions_per_cell => format!("Lag, cell = worst of {partitions_per_cell}"),
    };
    let (warn, critical) = (LAG_THRESHOLDS.warn / 1000, LAG_THRESHOLDS.critical / 1000);
    let full = format!("{description}   · 0  o <{warn}s  ! <{critical}s  X more  ? unknown");
    if width(&full) <= max_width { full } else { description }
}

/// Draws the lag of all partitions as a strip of cells, followed by a summary line. Each cell
/// represents one partition or a group of adjacent partitions.
fn draw_lag_strip(app: &App, cluster: &Cluster, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let now = cluster.connected_node_time(app.displayed_time());
    if app.required_details().is_paced {
        let text = "? not polled in a sparse cluster; open a node for its complete lag";
        draw_text(buf, area, area.x + 1, area.y, text, theme.dim());
        return;
    }
    let shown = app.displayed_time();
    let (Some(reply), Some(lags)) = (cluster.partitions(shown), cluster.partition_lags(shown))
    else {
        draw_text(buf, area, area.x + 1, area.y, "? waiting for per-partition lag", theme.dim());
        return;
    };
    let cells = Rect { height: area.height.saturating_sub(1), ..area };
    ring_health::draw_cells(lags.len(), theme, cells, buf, |part| {
        let worst = lags[part].iter().max_by_key(|lag| lag.rank(now)).copied();
        select_lag_glyph(worst.unwrap_or(Lag::Unknown), now, theme)
    });
    let behind = lags.iter().filter(|lag| matches!(lag, Lag::Since { .. })).count();
    let unknown = lags.iter().filter(|lag| **lag == Lag::Unknown).count();
    let bound = if lags.contains(&Lag::NoneReported) { "at least " } else { "" };
    let mut text = format!("{bound}{behind}/{} partitions lagging", lags.len());
    if unknown > 0 {
        text += &format!(", {unknown} unknown");
    }
    // Reversed so that the first partition wins a tie.
    let worst = reply.partitions.iter().zip(lags).rev().max_by_key(|(_, lag)| lag.rank(now));
    let worst = worst.and_then(|(it, _)| Some((it.partition, worst_of(it, now)?)));
    if let Some((partition, (lag @ Lag::Since { .. }, node))) = worst {
        let worst = format!("   worst #{partition} {node} {}", format_lag_cell(lag, now).0);
        if width(&text) + width(&worst) + 2 <= usize::from(area.width) {
            text += &worst;
        }
    }
    let y = area.bottom().saturating_sub(1);
    draw_text(buf, area, area.x + 1, y, &text, Style::new());
}

fn select_lag_glyph(lag: Lag, now: Millis, theme: &Theme) -> (&'static str, Style) {
    let level = lag.severity(now);
    let sign = match (lag, level) {
        (Lag::InSync | Lag::NoneReported, _) => "·",
        (Lag::Unknown, _) => UNKNOWN,
        (_, Severity::Critical) => "X",
        (_, Severity::Warn) => "!",
        _ => "o",
    };
    // Dim unknown values so that known ones stand out.
    (sign, if level == Severity::Unknown { theme.dim() } else { theme.severity_style(level) })
}

// === cells ===

fn format_node_state_cell(node: &Node, _: &RenderContext<'_>) -> (String, Severity) {
    let (word, level) = match node.state() {
        NodeState::Up if node.has_lost_data() => ("up, syncing", Severity::Warn),
        NodeState::Up => ("up", Severity::Ok),
        NodeState::Down => ("down", Severity::Critical),
        NodeState::Suspect => ("suspect", Severity::Warn),
        NodeState::Unknown | NodeState::Unspecified => ("unknown", Severity::Unknown),
    };
    (format!("{} {word}", severity_symbol(level)), level)
}

/// Returns `+` if the reported lag is only a lower bound, and an empty string otherwise.
fn lower_bound_suffix(lag: Lag) -> &'static str {
    if matches!(lag, Lag::Since { more: true, .. } | Lag::NoneReported) { "+" } else { "" }
}

fn format_missing_keys_cell(node: &Node, _: &RenderContext<'_>) -> (String, Severity) {
    let text = match (node.lag(), node.view.lag.as_ref()) {
        (Lag::Unknown, _) | (_, None) => UNKNOWN.into(),
        (lag, Some(reported)) => count(reported.keys) + lower_bound_suffix(lag),
    };
    (text, Severity::Ok)
}

fn format_missing_bytes_cell(node: &Node, _: &RenderContext<'_>) -> (String, Severity) {
    let text = match (node.lag(), node.view.lag.as_ref()) {
        (Lag::Unknown, _) | (_, None) => UNKNOWN.into(),
        (Lag::InSync, _) => "0".into(),
        (lag, Some(reported)) => bytes(reported.bytes) + lower_bound_suffix(lag),
    };
    (text, Severity::Ok)
}

/// Formats a sparkline of the node's recent lag, scaled to the highest value. Periods without data
/// are left blank.
pub(crate) fn format_sparkline_cell(node: &Node, at: &RenderContext<'_>) -> (String, Severity) {
    let end = at.cluster.view.observed_at_ms;
    let slices = at
        .cluster
        .lag_history(node)
        .map(|history| history.worst_lag_per_slice(end, SPARKLINE_CELLS));
    (slices.map(|slices| format_sparkline(&slices)).unwrap_or_default(), Severity::Ok)
}

fn format_drain_rate_cell(node: &Node, at: &RenderContext<'_>) -> (String, Severity) {
    let text = match node.lag() {
        Lag::InSync | Lag::NoneReported => String::new(),
        lag => {
            let history = at.cluster.lag_history(node);
            history
                .and_then(|history| format_drain_rate(history, lag))
                .unwrap_or_else(|| UNKNOWN.into())
        }
    };
    (text, Severity::Ok)
}

fn format_eta_cell(node: &Node, at: &RenderContext<'_>) -> (String, Severity) {
    let eta = at.cluster.lag_history(node).and_then(|history| format_catch_up_eta(history, node));
    (eta.unwrap_or_default(), Severity::Ok)
}

/// Formats the rate at which the backlog of missing writes changes, such as `-40/s`. A `+` sign
/// means that the backlog is growing.
fn format_drain_rate(history: &LagHistory, lag: Lag) -> Option<String> {
    let Lag::Since { .. } = lag else { return None };
    let by = history.drain_rate()?;
    let sign = if by > 0.0 { "+" } else { "-" };
    Some(if by == 0.0 { "0/s".into() } else { format!("{sign}{}/s", rate(by.abs())) })
}

/// Formats the estimated time until the node catches up, based on the rate at which its backlog of
/// missing writes is draining. Returns `growing` or `stalled` if the backlog is not shrinking.
fn format_catch_up_eta(history: &LagHistory, node: &Node) -> Option<String> {
    let Lag::Since { .. } = node.lag() else { return None };
    let by = history.drain_rate()?;
    let keys = node.view.lag.as_ref()?.keys as f64;
    Some(match by {
        by if by > 0.0 => "growing".into(),
        by if by < 0.0 => format_millis((keys / -by * 1000.0) as Millis),
        _ => "stalled".into(),
    })
}
