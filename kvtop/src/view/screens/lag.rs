//! The replication lag screen. For each node, it shows the number and age of missing writes,
//! whether the backlog is shrinking, and when anti-entropy last verified that the node was in sync.

use crate::app::App;
use crate::state::{Cluster, Lag, Millis, Node, RepairSummary, Severity, find_worst_replica_lag};
use crate::view::context::{RenderContext, SizeClass};
use crate::view::number::{bytes, count, format_millis, rate};
use crate::view::text::{truncate_to_width, width};
use crate::view::theme::{Hue, Theme, severity_symbol};
use crate::view::widgets::cells::{format_lag_cell, format_node_lag_cell};
use crate::view::widgets::chrome;
use crate::view::widgets::columns::{self, format_known};
use crate::view::widgets::meter::Meter;
use crate::view::widgets::pane::{self, inset};
use crate::view::widgets::status_text::{StatusText, TextLines};
use crate::view::widgets::table::{self, Cell, Column, NodeTable};
use crate::view::widgets::token_strip::{Mark, TokenStrip};
use crate::view::widgets::trends::{self, Trends};
use proto::format::counted;
use proto::v1::NodeState;
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::Stylize;
use ratatui::text::Span;
use ratatui::widgets::Widget;

/// The height of the hints and anti-entropy panes, and of the pane with the partitions.
const DETAILS_HEIGHT: u16 = 4;
const STRIP_HEIGHT: u16 = 2;

const COLUMNS: [Column; 10] = [
    columns::NAME,
    columns::STATE.ranked(3),
    columns::LAG.ranked(0).with_status_color(),
    Column::right("hints", 1, 5, |node, _| format_backlog_cell(node, |lag| count(lag.keys)))
        .with_meter(read_backlog),
    Column::right("size", 6, 6, |node, _| format_backlog_cell(node, |lag| bytes(lag.bytes))),
    Column::left("trend", 2, 0, format_trend_cell).with_status_color(),
    Column::left("done in", 2, 0, format_eta_cell),
    columns::CHECKED.ranked(4),
    columns::REGION.ranked(5),
    columns::ZONE.ranked(7),
];

pub(crate) fn render(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let (app, theme) = (context.app, context.theme);
    let table = NodeTable { context, columns: &COLUMNS };
    match context.size {
        SizeClass::Tiny => {
            StatusText::tiny(build_tiny_lines(app, context), theme).render(area, buf)
        }
        SizeClass::Brief => table.render(area, buf),
        SizeClass::Pane => {
            let title = chrome::format_list_title(app, "Lag by node", "worst first");
            table.render(pane::render(&title, theme, area, buf), buf);
        }
        SizeClass::Full => render_full(context, area, buf),
    }
}

fn build_tiny_lines(app: &App, at: &RenderContext<'_>) -> TextLines {
    let line = |node: &Node| {
        let (text, level) = format_node_lag_cell(node, at);
        (format!("{} lag {text}", node.view.name), level)
    };
    app.visible_nodes().into_iter().map(line).collect()
}

fn render_full(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let (app, theme) = (context.app, context.theme);
    let [legend, area] = Layout::vertical([Length(1), Fill(1)]).areas(area);
    "lag: age of the oldest missing write   hints: missed writes that peers hold"
        .dim()
        .render(inset(legend), buf);

    // The table has priority, and the charts use the lines that it does not need.
    let upper_lines = pane::inner(area).height.saturating_sub(DETAILS_HEIGHT + STRIP_HEIGHT + 2);
    let [upper, lower] = pane::split_top(area, upper_lines);
    let needed = table::preferred_height(app).max(2).min((upper_lines * 3 / 5).max(14));
    let has_charts = upper_lines > needed + trends::HEIGHT_MIN;
    let [nodes, charts] = pane::split_top(upper, if has_charts { needed } else { upper_lines });
    let [details, strip] = pane::split_top(lower, DETAILS_HEIGHT);
    let [hints, rounds] = pane::split_left(details, pane::inner(details).width / 2);

    render_table_pane(context, nodes, buf);
    Trends::for_lag(context).render(charts, buf);

    let node = app.focused_node();
    let title = node.map(|node| format!("Hints for {}", node.view.name)).unwrap_or_default();
    let hints = pane::render(&title, theme, hints, buf);
    let lines = node.map(|node| build_hint_lines(node, context, hints.width)).unwrap_or_default();
    StatusText::new(lines, theme).render(inset(hints), buf);

    let rounds = pane::render("Anti-entropy", theme, rounds, buf);
    let lines = build_anti_entropy_lines(app, context.cluster, context.now, rounds.width);
    StatusText::new(lines, theme).render(inset(rounds), buf);
    render_strip_pane(context, strip, buf);
}

fn render_table_pane(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let (app, cluster, theme) = (context.app, context.cluster, context.theme);
    let is_in_sync = |node: &Node| node.lag() == Lag::InSync;
    let (badge, severity): (String, _) =
        match Vec::from_iter(cluster.nodes.iter().filter(|node| node.is_behind()))[..] {
            [] if cluster.nodes.iter().all(is_in_sync) => {
                ("no node is behind".into(), Severity::Ok)
            }
            [] => ("none known to be behind".into(), Severity::Unknown),
            [node] => (format!("{} is behind", node.view.name), Severity::Warn),
            ref nodes => (format!("{} nodes are behind", nodes.len()), Severity::Warn),
        };
    let title = chrome::format_list_title(app, "Replica lag", "worst first");
    let badge = Span::styled(badge, theme.status_style(severity));
    let inside = pane::render_with_badge(&title, badge, theme, area, buf);
    NodeTable { context, columns: &COLUMNS }.render(inside, buf);
}

/// Builds a text summary of the hints awaiting delivery to `node`. The summary lists the nodes that
/// store the hints, and notes if the information is incomplete.
pub(crate) fn build_hint_lines(
    node: &Node,
    context: &RenderContext<'_>,
    area_width: u16,
) -> TextLines {
    let cluster = context.cluster;
    let mut rows_of_text = Vec::new();
    let reported = node.view.lag.clone().unwrap_or_default();
    let max_width = usize::from(area_width).saturating_sub(2);
    match format_hint_holders(cluster, node)[..] {
        [] if reported.keys == 0 => rows_of_text.push(("no pending hints".into(), Severity::Ok)),
        [] => {}
        ref holders => {
            rows_of_text.push((join_to_fit("held by  ", holders, max_width), Severity::Ok))
        }
    }
    let (trend, severity) = format_trend_cell(node, context);
    if !trend.is_empty() {
        rows_of_text.push((format!("trend    {trend}"), severity));
    }
    if !reported.unheard.is_empty() {
        let names = truncate_to_width(&reported.unheard.join(" "), max_width.saturating_sub(10));
        rows_of_text.push((format!("? no reply from {names}"), Severity::Unknown));
    }
    if (2..cluster.node_count()).contains(&cluster.nodes.len()) {
        rows_of_text.push(("? incomplete; Enter polls all peers".into(), Severity::Unknown));
    } else if reported.more && reported.pending_replicas == 0 {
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

/// Returns a label such as `n12 (2.2k)` for each node that stores hints for `node`, in descending
/// order of hint count. If a node that stores hints is not up, its label shows the last known
/// count.
fn format_hint_holders(cluster: &Cluster, node: &Node) -> Vec<String> {
    let kept = |holder: &Node| -> Option<(u64, String)> {
        let stats = holder.view.stats.as_ref()?;
        let kept = stats.hints.iter().filter(|kept| kept.target_uid[..] == node.uid[..]);
        let keys = kept.map(|kept| kept.keys).fold(0, u64::saturating_add);
        let old = if holder.state() == NodeState::Up { "" } else { ", outdated" };
        (keys > 0).then(|| (keys, format!("{} ({}{old})", holder.view.name, count(keys))))
    };
    let mut holders: Vec<_> = cluster.nodes.iter().filter_map(kept).collect();
    holders.sort_by_key(|(keys, _)| std::cmp::Reverse(*keys));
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
        None => "oldest check  never".into(),
    };
    let never: Vec<&Node> =
        cluster.nodes.iter().filter(|it| it.last_verified_at().is_none()).collect();
    let matched = match never[..] {
        [] => matched,
        [node] => format!("{matched}; {} never", node.view.name),
        _ if never.len() == cluster.nodes.len() => matched,
        _ => format!("{matched}; {} never", never.len()),
    };
    let mut rows_of_text = vec![(matched, Severity::Ok)];
    if app.required_details().is_paced {
        rows_of_text.push(("running       ? not polled".into(), Severity::Unknown));
        return rows_of_text;
    }
    let Some(rounds) = cluster.repair_status(app.displayed_time()).map(RepairSummary::from_reply)
    else {
        rows_of_text.push((
            format!("running       {}", cluster.describe_missing("status")),
            Severity::Unknown,
        ));
        return rows_of_text;
    };
    let running: Vec<String> =
        rounds.running.iter().map(|(a, b)| format!("{a} with {b}")).collect();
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

/// Renders the pane that shows the worst lag of each partition in token order.
fn render_strip_pane(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    const TITLE: &str = "Lag in token order";
    let (theme, now) = (context.theme, context.now);
    let is_paced = context.app.required_details().is_paced;
    let Some(lags) = context.cluster.partition_lags(context.local_now).filter(|_| !is_paced) else {
        let text = if is_paced {
            "? not polled in a sparse cluster; open a node for its complete lag"
        } else {
            &context.cluster.describe_missing("per-partition lag")
        };
        return text.dim().render(inset(pane::render(TITLE, theme, area, buf)), buf);
    };

    let max_width = usize::from(pane::inner(area).width).saturating_sub(TITLE.len() + 6);
    let badge = Span::styled(summarize_partitions(lags, context, max_width), theme.note_style());
    let inside = pane::render_with_badge(TITLE, badge, theme, area, buf);
    let strip = TokenStrip::new(lags.len(), |partitions| {
        let worst = lags[partitions].iter().max_by_key(|lag| lag.rank(now)).copied();
        select_lag_mark(worst.unwrap_or(Lag::Unknown), now, theme)
    });
    strip.render(inset(inside), buf);
}

fn summarize_partitions(lags: &[Lag], context: &RenderContext<'_>, max_width: usize) -> String {
    let behind = lags.iter().filter(|lag| matches!(lag, Lag::Since { .. })).count();
    let is_exact = !lags.iter().any(|lag| matches!(lag, Lag::NoneReported | Lag::Unknown));
    let bound = if is_exact { "" } else { "at least " };
    let text = format!("{bound}{behind}/{} partitions lagging", lags.len());

    // Reversed so that the first partition wins a tie.
    let partitions =
        context.cluster.partitions(context.local_now).map_or(&[][..], |reply| &reply.partitions);
    let worst = partitions.iter().zip(lags).rev().max_by_key(|(_, lag)| lag.rank(context.now));
    let worst = worst
        .and_then(|(view, _)| Some((view.partition, find_worst_replica_lag(view, context.now)?)));
    let Some((partition, (lag @ Lag::Since { .. }, node))) = worst else { return text };
    let longer =
        format!("{text}, worst #{partition} on {node}: {}", format_lag_cell(lag, context.now).0);
    if width(&longer) <= max_width { longer } else { text }
}

fn select_lag_mark(lag: Lag, now: Millis, theme: &Theme) -> Mark {
    let severity = Severity::from_proto(lag.level(now));
    let (glyph, meaning) = match (lag, severity) {
        (Lag::InSync | Lag::NoneReported, _) => ('▁', "no known lag"),
        (Lag::Unknown, _) => ('?', "unknown"),
        (_, Severity::Critical) => ('▇', "far behind"),
        (_, Severity::Warn) => ('▅', "behind"),
        _ => ('▃', "slightly behind"),
    };
    Mark::for_status(glyph, severity, meaning, theme)
}

// === cells ===

/// Formats a figure of the hints for a node. It is a lower bound if a node that may hold some has not reported.
fn format_backlog_cell(node: &Node, format: fn(&proto::v1::Lag) -> String) -> Cell {
    let lag = node.view.lag.as_ref().filter(|lag| lag.keys > 0 || lag.unheard.is_empty());
    format_known(lag.map(|lag| {
        let bound = if lag.unheard.is_empty() { "" } else { "≥" };
        format!("{bound}{}", format(lag))
    }))
}

fn count_backlog(node: &Node) -> u64 {
    node.view.lag.as_ref().map_or(0, |lag| lag.keys)
}

fn read_backlog(node: &Node, context: &RenderContext<'_>) -> Option<Meter> {
    let largest = context.cluster.nodes.iter().map(count_backlog).max().filter(|keys| *keys > 0)?;
    let hue = Hue::for_severity(Severity::from_proto(node.lag().level(context.now)), Hue::Blue);
    Some(Meter { ratio: count_backlog(node) as f64 / largest as f64, hue })
}

/// Returns the change in the number of hints for a node, per second.
fn find_drain_rate(node: &Node, context: &RenderContext<'_>) -> Option<f64> {
    context.cluster.lag_history(node)?.drain_rate()
}

/// Describes whether a node is catching up. The cell is empty if the node is not behind.
fn format_trend_cell(node: &Node, context: &RenderContext<'_>) -> Cell {
    if node.pending_replicas() > 0 {
        return (
            format!("{} to receive", counted(node.pending_replicas(), "replica")),
            Severity::Ok,
        );
    }
    if node.has_lost_data() {
        return ("recovering lost data".into(), Severity::Warn);
    }
    match find_drain_rate(node, context) {
        _ if !node.is_behind() => (String::new(), Severity::Ok),
        None => format_known(None),
        Some(change) if change < 0.0 => (format!("catching up {}/s", rate(-change)), Severity::Ok),
        Some(change) if change > 0.0 => (format!("growing {}/s", rate(change)), Severity::Warn),
        Some(_) => ("not changing".into(), Severity::Warn),
    }
}

/// Estimates when a node will have caught up, from its transfer or from the delivery of its hints.
fn format_eta_cell(node: &Node, context: &RenderContext<'_>) -> Cell {
    if !node.is_behind() {
        return (String::new(), Severity::Ok);
    }
    if node.state() != NodeState::Up {
        return ("after it is up".into(), Severity::Unknown);
    }
    let eta_ms = if node.pending_replicas() > 0 {
        let running =
            context.cluster.operations(context.local_now).and_then(|ops| ops.in_progress().next());
        running.map(|op| op.eta_ms).filter(|eta_ms| *eta_ms > 0)
    } else {
        let change =
            find_drain_rate(node, context).filter(|change| *change < 0.0 && !node.has_lost_data());
        change.map(|change| (count_backlog(node) as f64 / -change * 1000.0) as Millis)
    };
    format_known(eta_ms.map(format_millis))
}
