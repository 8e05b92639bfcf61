//! The node detail screen, which shows one node's state, load, lag and events, and its liveness as
//! reported by its peers.

use super::lag::{build_hint_lines, join_to_fit};
use crate::app::App;
use crate::state::{
    Cluster, Millis, Node, STATS_AGE_MAX, Severity, count_by_other_live_replicas,
    partitions_below_quorum_if_stopped,
};
use crate::view::context::{RenderContext, SizeClass};
use crate::view::number::{
    UNKNOWN, bytes, clock, count, format_millis, format_usage, latency, rate,
};
use crate::view::text::{truncate_to_width, width, wrap};
use crate::view::theme::{Hue, severity_symbol};
use crate::view::widgets::cells::{
    count_hints, format_last_verified_cell, format_node_lag_cell, format_state_cell,
};
use crate::view::widgets::columns::{format_disk_latency_cell, format_share_cell};
use crate::view::widgets::meter::Meter;
use crate::view::widgets::pane::{self, inset};
use crate::view::widgets::status_text::{StatusText, TextLines};
use crate::view::widgets::trends::{self, Trends};
use proto::v1::NodeState;
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::Stylize;
use ratatui::text::{Line, Span};
use ratatui::widgets::Widget;

/// Height of each row of panes, in lines.
const PANE_HEIGHT: u16 = 5;

/// The number of lines that the charts must leave for the event log.
const LOG_LINES_MIN: u16 = 3;

pub(crate) fn render(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let Some(node) = context.app.selected_node() else { return };
    let theme = context.theme;
    match context.size {
        SizeClass::Tiny => {
            StatusText::new(build_tiny_lines(node, context), theme).render(area, buf)
        }
        SizeClass::Brief => {
            let lines =
                [build_summary_lines(node, context, area.width), build_metric_lines(node, context)];
            StatusText::new(lines.concat(), theme).render(inset(area), buf);
        }
        SizeClass::Pane => {
            let inside = pane::render(&format!("Nodes > {}", node.view.name), theme, area, buf);
            let lines = [
                build_state_line(node, context.now),
                build_stop_impact_lines(node, context, inside.width),
                build_metric_lines(node, context),
                build_peer_state_lines(node, inside.width),
                build_event_lines(context.cluster, node),
            ];
            StatusText::new(lines.concat(), theme).render(inset(inside), buf);
        }
        SizeClass::Full => render_full(node, context, area, buf),
    }
}

/// Builds a two-line summary of the node's state and lag, for very small terminals.
fn build_tiny_lines(node: &Node, at: &RenderContext<'_>) -> TextLines {
    let (state, level) = format_state_cell(node, at.now);
    let (lag, lag_level) = format_node_lag_cell(node, at);
    vec![(format!("{} {state}", node.view.name), level), (format!("lag {lag}"), lag_level)]
}

/// Builds the lines that identify the node, and describe its state and whether it is safe to stop.
fn build_summary_lines(node: &Node, at: &RenderContext<'_>, area_width: u16) -> TextLines {
    [
        build_title_line(node, area_width),
        build_state_line(node, at.now),
        build_conditions_line(node, area_width),
        build_stop_impact_lines(node, at, area_width),
    ]
    .concat()
}

fn render_full(node: &Node, context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let theme = context.theme;
    let summary = build_summary_lines(node, context, area.width);
    let [top, area] = Layout::vertical([Length(summary.len() as u16), Fill(1)]).areas(area);
    let [_margin, top] = Layout::horizontal([Length(1), Fill(1)]).areas(top);
    StatusText::new(summary, theme).render(top, buf);

    let counts = count_partitions_by_other_replicas(context.app, context.cluster, node);
    let load = build_load_lines(node, context);
    let upper_lines = PANE_HEIGHT.max(load.len() as u16);
    let free = area.height.saturating_sub(4 + upper_lines);
    let middle_lines = (counts.len().clamp(4, 8) as u16).min(free);
    let mut storage = build_storage_lines(node);
    storage.truncate((free - middle_lines).saturating_sub(2).into()); // its border and one event
    let storage_lines = storage.len() as u16;
    let spare = free - middle_lines - if storage.is_empty() { 0 } else { storage_lines + 1 };
    // Charts use the space that remains after reserving a few lines for the log.
    let chart_lines = spare.saturating_sub((spare / 5).max(LOG_LINES_MIN) + 1);

    let split_if = |is_shown: bool, area, lines| {
        if is_shown { pane::split_top(area, lines) } else { [Rect::ZERO, area] }
    };
    let halve = |row: Rect| pane::split_left(row, row.width.saturating_sub(3) / 2);
    let [upper, rest] = pane::split_top(area, upper_lines);
    let [middle, rest] = pane::split_top(rest, middle_lines);
    let [storage_pane, rest] = split_if(storage_lines > 0, rest, storage_lines);
    let [charts, events] = split_if(chart_lines >= trends::HEIGHT_MIN, rest, chart_lines);
    let ([peers, load_pane], [replicas, lag]) = (halve(upper), halve(middle));

    let render_text_pane = |title: &str, lines: TextLines, area: Rect, buf: &mut Buffer| {
        StatusText::new(lines, theme).render(inset(pane::render(title, theme, area, buf)), buf);
    };
    render_text_pane(
        "State as seen by peers",
        build_peer_state_lines(node, pane::inner(peers).width),
        peers,
        buf,
    );
    render_text_pane(&format_load_title(node, context.now), load, load_pane, buf);
    let replicas = pane::render(&format_replicas_title(node, context), theme, replicas, buf);
    render_replica_counts(&counts, context, replicas, buf);
    render_text_pane("Lag", build_lag_lines(node, context, pane::inner(lag).width), lag, buf);
    render_text_pane("Storage", storage, storage_pane, buf);
    Trends::for_node(context, node).render(charts, buf);
    let title = format!("Events that mention {}", node.view.name);
    render_text_pane(&title, build_event_lines(context.cluster, node), events, buf);
}

/// Builds the title line of the node detail screen. The line starts with the node's name, followed
/// by its address, zone, weight, version and ID as space permits.
fn build_title_line(node: &Node, max_width: u16) -> TextLines {
    let seen = &node.view;
    let uid = proto::format::hex(node.uid.get(..4).unwrap_or(&node.uid));
    let parts = [
        seen.address.clone(),
        format!("zone {}", seen.zone),
        format!("weight {}", seen.weight),
        format!("kvd {}", if seen.version.is_empty() { UNKNOWN } else { &seen.version }),
        format!("id {uid}"),
    ];
    let mut text = format!("Nodes > {}", truncate_to_width(&seen.name, 20));
    for part in parts.iter().filter(|part| !part.is_empty()) {
        if width(&text) + 3 + width(part) <= usize::from(max_width) {
            text = text + "   " + part;
        }
    }
    vec![(text, Severity::Ok)]
}

/// Builds the node's status line. The line shows the current state, its duration and its cause, and
/// notes if the node is excluded from read quorums.
fn build_state_line(node: &Node, now: Millis) -> TextLines {
    let (text, level) = format_state_cell(node, now);
    let since = match node.state() {
        NodeState::Up => node.uptime(now).map_or_else(|| UNKNOWN.into(), format_millis),
        _ => clock(node.view.since_ms),
    };
    let text = match node.state() {
        NodeState::Up if node.has_lost_data() => {
            let sign = severity_symbol(level);
            format!("{sign} up for {since}; lost data, excluded from read quorums until in sync")
        }
        NodeState::Up if !node.is_joining_or_leaving() && !node.view.draining => {
            format!("{text} for {since}")
        }
        NodeState::Up => format!("{text}; up for {since}"),
        NodeState::Down => format!("{text}, since {since}"),
        NodeState::Suspect | NodeState::Unknown | NodeState::Unspecified => text,
    };
    let why = if node.view.why.is_empty() { "" } else { "   " };
    let outage =
        node.view.outage.iter().map(|it| (format!("{} {}", node.view.name, it.summary), level));
    std::iter::once((format!("{text}{why}{}", node.view.why), level)).chain(outage).collect()
}

/// Lists the codes of the node's conditions, unless the state line has already named the only one.
fn build_conditions_line(node: &Node, max_width: u16) -> TextLines {
    let codes = &node.view.conditions;
    if codes.len() <= usize::from(node.state() != NodeState::Up) {
        return Vec::new();
    }
    let text = format!("conditions  {}", codes.join(" "));
    vec![(truncate_to_width(&text, usize::from(max_width).saturating_sub(2)), node.severity())]
}

/// Builds the lines that describe how stopping the node would affect requests.
fn build_stop_impact_lines(node: &Node, at: &RenderContext<'_>, max_width: u16) -> TextLines {
    let max_width = usize::from(max_width).saturating_sub(2);
    let Some(safety) = at.cluster.stop_safety(&node.view.name, at.local_now) else {
        return vec![(
            format!("safe to stop?  {}", at.cluster.describe_missing("data")),
            Severity::Unknown,
        )];
    };
    if safety.down {
        return Vec::new(); // The health summary already describes the impact.
    }
    if safety.safe {
        let text = "safe to stop?  yes, quorums are kept";
        return vec![(truncate_to_width(text, max_width), Severity::Ok)];
    }
    if !safety.blocked_by.is_empty() {
        let symbol = severity_symbol(Severity::Warn);
        let text = format!("safe to stop?  {symbol} no, because of {}", safety.blocked_by);
        return vec![(truncate_to_width(&text, max_width), Severity::Warn)];
    }
    if node.view.state() != NodeState::Up {
        let symbol = severity_symbol(Severity::Warn);
        let text = format!("safe to stop?  {symbol} no, the node may still be running");
        return vec![(truncate_to_width(&text, max_width), Severity::Warn)];
    }
    let count = match safety.partitions {
        1 => "1 partition".to_owned(),
        many => format!("{many} partitions"),
    };
    let text = format!(
        "safe to stop?  {} no, {count} would fall below R or W in {} {}",
        severity_symbol(Severity::Warn),
        if safety.keyspaces.len() == 1 { "keyspace" } else { "keyspaces" },
        safety.keyspaces.join(" ")
    );
    let mut text_lines = vec![(truncate_to_width(&text, max_width), Severity::Warn)];
    let at_risk = list_partitions_at_risk(node, at);
    if !at_risk.is_empty() {
        text_lines.push((join_to_fit("   partitions  ", &at_risk, max_width), Severity::Ok));
    }
    text_lines
}

/// Returns labels for the partitions of the `default` keyspace that would lose quorum if the node
/// stopped. The list is empty if the replica status has not been fetched.
fn list_partitions_at_risk(node: &Node, at: &RenderContext<'_>) -> Vec<String> {
    let quorum = at.cluster.default_quorum_size();
    let reply_data = at.cluster.partitions_covering(&node.view.name, at.local_now).zip(quorum);
    let at_risk = reply_data
        .map(|(reply, quorum)| partitions_below_quorum_if_stopped(reply, &node.view.name, quorum));
    at_risk.into_iter().flatten().map(|partition| format!("#{partition}")).collect()
}

/// Builds a list of the node's main metrics, one per line, for terminals that are too small for
/// panes.
fn build_metric_lines(node: &Node, at: &RenderContext<'_>) -> TextLines {
    let ((lag, level), (checked, checked_level)) =
        (format_node_lag_cell(node, at), format_last_verified_cell(node, at));
    let keys = node.view.lag.as_ref().filter(|lag| lag.keys > 0);
    let missing = keys.map(|lag| format!(", {} hints, {}", count(lag.keys), bytes(lag.bytes)));
    let copies =
        format!("replicas {}, share {}", node.ownership().copies, format_share_cell(node, at).0);
    let mut text_lines = vec![
        (format!("lag      {lag}{}", missing.unwrap_or_default()), level),
        (format!("checked  {checked}{}", ago_suffix(&checked)), checked_level),
        (copies, Severity::Ok),
    ];
    text_lines.extend(build_load_lines(node, at));
    text_lines.extend(build_storage_lines(node));
    text_lines
}

fn ago_suffix(age: &str) -> &'static str {
    if age == UNKNOWN { "" } else { " ago" }
}

/// Builds the lines that list the node's peers, grouped by the liveness state that each peer
/// reports for the node.
fn build_peer_state_lines(node: &Node, area_width: u16) -> TextLines {
    if node.view.seen_by.is_empty() {
        return vec![("(no reports)".into(), Severity::Unknown)];
    }
    let words = [
        (NodeState::Down, "down", Severity::Critical),
        (NodeState::Suspect, "suspect", Severity::Warn),
        (NodeState::Up, "up", Severity::Ok),
        (NodeState::Unknown, "unknown", Severity::Unknown),
    ];
    let max_width = usize::from(area_width).saturating_sub(2);
    let mut text_lines = Vec::new();
    for (state, word, level) in words {
        let of = node.view.seen_by.iter().filter(|seen| seen.state() == state);
        let names: Vec<String> = of.map(|seen| seen.node.clone()).collect();
        let mark = if level == Severity::Ok { "" } else { severity_symbol(level) };
        let label = format!("{word} {mark}");
        let gap = " ".repeat(10_usize.saturating_sub(width(&label)));
        let text = match names[..] {
            [] => continue,
            ref names => names.join(" "),
        };
        let lines = wrap(&text, max_width.saturating_sub(10), 3);
        for (at, line) in lines.into_iter().enumerate() {
            let lead = if at == 0 { format!("{label}{gap}") } else { " ".repeat(10) };
            text_lines.push((lead + &line, level));
        }
    }
    let unlinked = node.view.seen_by.iter().filter(|seen| !seen.linked);
    let unlinked: Vec<String> = unlinked.map(|seen| seen.node.clone()).collect();
    if !unlinked.is_empty() {
        text_lines.push((join_to_fit("no link   ", &unlinked, max_width), Severity::Ok));
    }
    text_lines
}

fn format_load_title(node: &Node, now: Millis) -> String {
    let age = now.saturating_sub(node.view.stats_at_ms);
    match &node.view.stats {
        None => "Load: never reported".into(),
        Some(_) if age > STATS_AGE_MAX => format!("Load as of {} ago", format_millis(age)),
        Some(_) => "Load".into(),
    }
}

/// Builds the lines that describe the node's load. If the node's statistics are stale, request
/// rates are shown as unknown, but sizes keep their last reported values.
fn build_load_lines(node: &Node, context: &RenderContext<'_>) -> TextLines {
    let p99 = |micros: Option<u64>| micros.map_or_else(|| "-".into(), latency);
    let mut text_lines = match &node.load {
        None => vec![("requests ?".to_owned(), Severity::Unknown)],
        Some(load) => {
            let rates = load.rates;
            let failing = if rates.failures > 0.0 { Severity::Warn } else { Severity::Ok };
            let line = |label_text: &str, per_s: f64, micros| {
                format!("{label_text}  {:>7}  p99 {:>6}", rate(per_s) + "/s", p99(micros))
            };
            let fails = format!("   fail {}/s", rate(rates.failures));
            vec![
                (line("get", rates.gets, load.get_p99()), Severity::Ok),
                (line("put", rates.puts, load.put_p99()) + &fails, failing),
            ]
        }
    };
    let Some(stats) = &node.view.stats else { return text_lines };
    let cpu = node.cpu_ratio().map_or_else(|| UNKNOWN.into(), format_usage);
    let memory = node.memory_bytes().map_or_else(|| UNKNOWN.into(), bytes);
    let (fsync, _) = format_disk_latency_cell(node, context);
    text_lines.push((format!("cpu {cpu}  memory {memory}  fsync {fsync}"), Severity::Ok));
    if let Some(used) = node.disk_percent() {
        let free = bytes(stats.disk_free_bytes);
        let full = if stats.disk_full { ", rejecting writes" } else { "" };
        let text = format!("disk {used}%  {free} free{full}");
        text_lines.push((text, node.disk_severity()));
    }
    let (keys, data) = (count(stats.keys), bytes(stats.data_bytes));
    let hints = count(count_hints(stats));
    text_lines.push((format!("records {keys}  data {data}  hints {hints}"), Severity::Ok));

    let mut problems = Vec::new();
    problems.extend(
        (stats.bad_records > 0).then(|| format!("corrupt records {}", count(stats.bad_records))),
    );
    let layout = node.view.layout.as_ref().filter(|_| node.ring_differs);
    problems.extend(layout.map(|layout| format!("layout {} differs", layout.depth)));
    text_lines.extend((!problems.is_empty()).then(|| (problems.join("  "), Severity::Warn)));
    text_lines
}

/// Builds the lines about the storage engine. There are none if the node does not report on it.
fn build_storage_lines(node: &Node) -> TextLines {
    let Some(stats) = &node.view.stats else { return Vec::new() };
    let Some(storage) = stats.storage else { return Vec::new() };
    let load = node.load.as_ref().and_then(|load| load.storage);
    let percent = |ratio: Option<f64>| ratio.map_or_else(|| "-".into(), proto::format::percent);
    let activity = format!(
        "runs {}  merging {}  write stalls {}  cache hits {}",
        storage.runs,
        load.map_or_else(|| "-".into(), |load| bytes(load.merged_bytes_per_s as u64) + "/s"),
        percent(load.map(|load| load.stall_ratio)),
        percent(load.and_then(|load| load.cache_hit_ratio)),
    );
    let backlog = stats.backlog.clone().unwrap_or_default();
    let (note, severity) = if backlog.awaits.is_empty() {
        ("", Severity::Ok)
    } else {
        (" (waiting for a node)", Severity::Warn)
    };
    let (reclaimable, records) = (bytes(storage.reclaimable_bytes), count(backlog.records));
    let space = format!("reclaimable {reclaimable}  deleted or expired records {records}{note}");
    vec![(activity, Severity::Ok), (space, severity)]
}

fn format_replicas_title(node: &Node, at: &RenderContext<'_>) -> String {
    format!("Replicas: {}, {} of total", node.ownership().copies, format_share_cell(node, at).0)
}

/// Computes a histogram of the node's partitions by the number of live replicas on other nodes.
/// Returns an empty histogram if the replica status has not been fetched.
fn count_partitions_by_other_replicas(app: &App, cluster: &Cluster, node: &Node) -> Vec<usize> {
    let reply_data = cluster.partitions_covering(&node.view.name, app.displayed_time());
    reply_data.map(|reply| count_by_other_live_replicas(reply, &node.view.name)).unwrap_or_default()
}

fn render_replica_counts(
    counts: &[usize],
    context: &RenderContext<'_>,
    area: Rect,
    buf: &mut Buffer,
) {
    let (theme, area) = (context.theme, inset(area));
    if counts.is_empty() {
        return context.cluster.describe_missing("replica status").dim().render(area, buf);
    }
    let has_caption = usize::from(area.height) > counts.len();
    let [caption, bars] = Layout::vertical([Length(has_caption.into()), Fill(1)]).areas(area);
    "partitions of keyspace default".dim().render(caption, buf);

    let (n, all) = (counts.len(), counts.iter().sum::<usize>().max(1));
    let figure_width = all.to_string().len() as u16 + 1;
    for ((live, partitions), line) in counts.iter().enumerate().rev().zip(bars.rows()) {
        // Without this node, only these replicas remain.
        let severity = match (partitions, live) {
            (0, _) => Severity::Ok,
            (_, 0) if n > 1 => Severity::Critical,
            (_, live) if live + 1 < n => Severity::Warn,
            _ => Severity::Ok,
        };
        let style = theme.severity_style(severity);
        let [bar, figure] = Layout::horizontal([Fill(1), Length(figure_width)]).areas(line);
        let label = Span::styled(format!("{live}/{n} live elsewhere"), style);
        let meter = Meter {
            ratio: *partitions as f64 / all as f64,
            hue: Hue::for_severity(severity, Hue::Green),
        };
        meter
            .to_gauge(bar.width.saturating_sub(label.width() as u16 + 1), theme)
            .label(label)
            .render(bar, buf);
        Line::styled(partitions.to_string(), style).right_aligned().render(figure, buf);
    }
}

fn build_lag_lines(node: &Node, at: &RenderContext<'_>, area_width: u16) -> TextLines {
    let ((lag, level), (checked, checked_level)) =
        (format_node_lag_cell(node, at), format_last_verified_cell(node, at));
    let keys = node.view.lag.as_ref().filter(|lag| lag.keys > 0);
    let missing = keys.map(|lag| format!(", {} hints", count(lag.keys))).unwrap_or_default();
    let mut text_lines = vec![
        (format!("lag      {lag}{missing}"), level),
        (format!("checked  {checked}{}", ago_suffix(&checked)), checked_level),
    ];
    text_lines.extend(build_hint_lines(node, at, area_width));
    text_lines
}

/// Returns the log entries that mention the node, newest first.
fn build_event_lines(cluster: &Cluster, node: &Node) -> TextLines {
    let entries =
        cluster.log.newest_first().filter(|entry| mentions_node(&entry.text, &node.view.name));
    let line = |entry: &crate::state::LogEntry| {
        let text =
            format!("{}  {}  {}", clock(entry.at_ms), severity_symbol(entry.severity), entry.text);
        (text, entry.severity)
    };
    let text_lines: TextLines = entries.take(64).map(line).collect();
    if text_lines.is_empty() {
        vec![("no events since the connected node started".into(), Severity::Ok)]
    } else {
        text_lines
    }
}

/// Returns whether `text` contains `name` as a whole word, so `n71 down` does not match `n7`.
fn mentions_node(text: &str, name: &str) -> bool {
    let apart = |c: char| !(c.is_alphanumeric() || matches!(c, '-' | '_' | '.'));
    !name.is_empty() && text.split(apart).any(|word| word.trim_end_matches('.') == name)
}

#[cfg(test)]
mod tests {
    use super::mentions_node;

    #[test]
    fn node_name_matches_only_as_a_whole_word() {
        assert!(
            mentions_node("n7 down: refused", "n7")
                && mentions_node("hints were handed to n7", "n7")
        );
        assert!(mentions_node("repaired with n7.", "n7") && mentions_node("n7: back", "n7"));
        assert!(
            !mentions_node("n71 down", "n7")
                && !mentions_node("kvn7", "n7")
                && !mentions_node("", "")
        );
    }
}
