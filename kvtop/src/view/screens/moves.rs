//! The Moves screen, which monitors rebalancing. It shows the progress of running operations,
//! including their active and stuck transfers, and lists finished operations.

use super::holdings::format_share_change;
use crate::state::{
    Cluster, Millis, Operations, Severity, is_affected_by_operation, is_moving,
    is_transfer_complete,
};
use crate::view::context::{RenderContext, SizeClass};
use crate::view::number::{UNKNOWN, bytes, clock, format_byte_progress, format_millis};
use crate::view::text::{clip_to_width, truncate_to_width, width};
use crate::view::theme::{Hue, MOVING, severity_symbol};
use crate::view::widgets::meter::Meter;
use crate::view::widgets::pane::{self, inset};
use crate::view::widgets::status_text::{StatusText, TextLines};
use crate::view::widgets::table::{Column, RankedTable};
use crate::view::widgets::trends::{self, Trends};
use crate::view::widgets::{ring_diagram, ring_health};
use proto::op::{progress, stuck_count, summary_progress};
use proto::v1::{MoveNode, MovePair, Moving, Op, OpState, OpSummary, Stuck};
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::Stylize;
use ratatui::text::Span;
use ratatui::widgets::Widget;

/// The width and the height that the ring and the charts must leave for the tables.
const TABLES_MIN: (u16, u16) = (81, 18);

/// Width of the progress bar for one replica transfer.
const BAR_WIDTH: usize = 6;

/// Maximum width of the state column. A stuck transfer's reason may be truncated in this column,
/// but the queue pane shows it in full.
const STATE_WIDTH_MAX: usize = 25;

/// Minimum width reserved for an operation's description, in columns. If necessary, the operator's
/// name is omitted to keep this width available.
const DESCRIPTION_WIDTH_MIN: usize = 16;

const FINISHED_TITLE: &str = "Finished operations, newest first";

const PAIR_COLUMNS: [Column<PairRow>; 6] = [
    Column::left("from → to", 0, 9, format_node_pair_cell),
    Column::right("copies", 1, 6, format_replicas_cell).with_meter(|row, _| {
        let ratio = row.pair.copies_done as f64 / row.pair.copies_total.max(1) as f64;
        Some(Meter { ratio, hue: Hue::for_name(&row.pair.from) })
    }),
    Column::right("data", 4, 10, format_bytes_cell),
    Column::right("rate", 2, 8, format_rate_cell),
    Column::right("ETA", 3, 6, format_eta_cell),
    Column::left("state", 0, 16, format_transfer_state_cell).with_status_color(),
];

const FINISHED_COLUMNS: [Column<Op>; 6] = [
    Column::left("op", 0, 11, |op, _| (op.id.clone(), Severity::Ok)),
    Column::left("change", 0, 12, |op, _| (describe_op(op, 36), Severity::Ok)),
    Column::left("state", 0, 4, |op, _| {
        if proto::op::has_failed(op) {
            ("failed".into(), Severity::Warn)
        } else {
            (op_state_name(op.state()).into(), Severity::Ok)
        }
    }),
    Column::left("ended", 1, 8, format_end_time_cell),
    Column::right("took", 2, 6, format_duration_cell),
    Column::left("by", 3, 4, |op, _| (truncate_to_width(&op.by, 20), Severity::Ok)),
];

pub(crate) fn render(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let theme = context.theme;
    match context.size {
        SizeClass::Tiny => StatusText::tiny(build_tiny_lines(context), theme).render(area, buf),
        SizeClass::Brief => render_compact(context, area, buf),
        SizeClass::Pane => render_compact(context, pane::render("Moves", theme, area, buf), buf),
        SizeClass::Full => match find_running_operation(context) {
            Some((operations, op)) => render_running_operation(operations, op, context, area, buf),
            None => render_idle(context, area, buf),
        },
    }
}

fn find_running_operation<'a>(context: &RenderContext<'a>) -> Option<(&'a Operations, &'a Op)> {
    let operations = context.cluster.operations(context.local_now)?;
    Some((operations, operations.in_progress().next()?))
}

/// Formats a one-line summary of the running operations in the latest cluster sample. Returns
/// `None` if no operation is running.
pub(crate) fn format_operations_summary(
    cluster: &Cluster,
    now: Millis,
    max_width: usize,
) -> Option<String> {
    let op = cluster.view.ops.first()?;
    let mut parts = vec![format!("{MOVING} {}", op.id), format_summary_progress(op)];
    let more = match op.more_lines {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    parts.insert(1, truncate_to_width(&op.line, 32) + &more);
    parts.push(match op.paused {
        true => "paused".into(),
        false => format!("running {}", format_millis(now.saturating_sub(op.at_ms))),
    });
    if cluster.view.ops.len() > 1 {
        parts.push(format!("+{} more", cluster.view.ops.len() - 1));
    }
    let mut text = String::new();
    for part in parts {
        let longer = if text.is_empty() { part } else { format!("{text}  {part}") };
        if width(&longer) <= max_width || text.is_empty() {
            text = longer;
        }
    }
    Some(truncate_to_width(&text, max_width))
}

fn format_summary_progress(op: &OpSummary) -> String {
    let percent = (summary_progress(op).unwrap_or(0.0) * 100.0) as u64;
    format!("{percent}%, {}/{} copies", op.copies_done, op.copies_total)
}

/// Returns the name of an operation state.
pub fn op_state_name(state: OpState) -> &'static str {
    match state {
        OpState::Running => "running",
        OpState::Paused => "paused",
        OpState::Done => "done",
        OpState::Cancelled => "cancelled",
        OpState::Unspecified => "unknown",
    }
}

/// Builds a condensed summary of the operations, for terminals that are too small for the full
/// Moves view.
fn build_tiny_lines(context: &RenderContext<'_>) -> TextLines {
    let Some(operations) = context.cluster.operations(context.local_now) else {
        return match context.cluster.view.ops.first() {
            Some(op) => vec![(format_summary_progress(op), Severity::Ok)],
            None => vec![("no transfers".into(), Severity::Ok)],
        };
    };
    let Some(op) = operations.in_progress().next() else {
        return vec![("no transfers".into(), Severity::Ok)];
    };
    let mut text_lines = vec![
        (format!("{MOVING} {}", op.id), Severity::Ok),
        (
            format!(
                "{} {}/{} copies",
                format_percent_complete(op),
                op.copies_done,
                op.copies_total
            ),
            Severity::Ok,
        ),
    ];
    text_lines.extend(format_stuck_summary(op));
    text_lines.push((format_eta(op), Severity::Ok));
    text_lines
}

/// Renders the Moves view as a few lines and a table, for terminals that are too small for several panes.
fn render_compact(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let Some((operations, op)) = find_running_operation(context) else {
        let mut lines = build_idle_lines(context);
        lines.push((String::new(), Severity::Ok));
        return render_finished_ops(context, render_summary(lines, context, area, buf), buf);
    };
    let max_width = usize::from(area.width).saturating_sub(2);
    let mut lines = vec![
        format_op_title(op, context, max_width),
        (format!("{}  {}", format_percent_complete(op), format_progress(op)), Severity::Ok),
        (format_rate_line(op, max_width), Severity::Ok),
    ];
    lines.extend(build_blocker_lines(op, context).into_iter().take(2));
    let rest = render_summary(lines, context, area, buf);
    RankedTable::new(context, &PAIR_COLUMNS, &build_pair_rows(operations, op), "pairs")
        .render(rest, buf);
}

/// Renders `lines` at the top of `area`, and returns the area below them.
fn render_summary(
    lines: TextLines,
    context: &RenderContext<'_>,
    area: Rect,
    buf: &mut Buffer,
) -> Rect {
    let [summary, rest] = Layout::vertical([Length(lines.len() as u16), Fill(1)]).areas(area);
    StatusText::new(lines, context.theme).render(inset(summary), buf);
    rest
}

/// Builds the lines shown when no operation is running, or when the details of the running
/// operation have not arrived yet.
fn build_idle_lines(context: &RenderContext<'_>) -> TextLines {
    match (context.cluster.operations(context.local_now), context.cluster.view.ops.is_empty()) {
        (Some(_), true) => {
            vec![(
                format!("{} no operation in progress", severity_symbol(Severity::Ok)),
                Severity::Ok,
            )]
        }
        (None, true) => vec![("no known operation in progress".into(), Severity::Ok)],
        (_, false) => {
            let now = context.now;
            let headline = format_operations_summary(context.cluster, now, 200).unwrap_or_default();
            vec![
                (headline, Severity::Ok),
                (context.cluster.describe_missing("progress details"), Severity::Unknown),
            ]
        }
    }
}

fn render_idle(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let area = render_summary(build_idle_lines(context), context, area, buf);
    let operations = context.cluster.operations(context.local_now);
    let lines = operations
        .map_or(0, |operations| operations.finished().len())
        .clamp(6, TABLES_MIN.1.into());
    let [ring, finished, charts] = split_side_panes(area, lines as u16 + 1);

    ring_health::render_ring_pane(context, ring, buf);
    render_finished_ops(context, pane::render(FINISHED_TITLE, context.theme, finished, buf), buf);
    Trends::for_moves(context).render(charts, buf);
}

/// Returns the areas of the ring, the tables and the charts. The ring and the charts are empty unless
/// they leave `table_lines` lines and enough columns for the tables.
fn split_side_panes(area: Rect, table_lines: u16) -> [Rect; 3] {
    let lines = pane::inner(area).height;
    let chart_lines = lines.saturating_sub(table_lines).min(lines * 2 / 5);
    let upper_lines = if chart_lines > trends::HEIGHT_MIN { lines - chart_lines } else { lines };
    let [upper, charts] = pane::split_top(area, upper_lines);

    let ring_lines = (pane::inner(upper).width.saturating_sub(TABLES_MIN.0) / 2).min(upper_lines);
    if ring_lines < ring_diagram::LINES_MIN {
        return [Rect::ZERO, upper, charts];
    }
    let [ring, tables] = pane::split_left(upper, ring_diagram::pane_width(ring_lines));
    [ring, tables, charts]
}

fn render_finished_ops(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let Some(operations) = context.cluster.operations(context.local_now) else {
        return context
            .cluster
            .describe_missing("operation history")
            .dim()
            .render(inset(area), buf);
    };
    let finished = operations.finished();
    if finished.is_empty() {
        return "no finished operations on record".dim().render(inset(area), buf);
    }
    RankedTable::new(context, &FINISHED_COLUMNS, finished.into_iter().take(64), "operations")
        .render(area, buf);
}

fn render_running_operation(
    operations: &Operations,
    op: &Op,
    context: &RenderContext<'_>,
    area: Rect,
    buf: &mut Buffer,
) {
    let theme = context.theme;
    let [progress, area] = Layout::vertical([Length(3), Fill(1)]).areas(area);
    let [ring, tables, charts] = split_side_panes(area, TABLES_MIN.1);
    render_progress(operations, op, context, progress, buf);
    ring_health::render_ring_pane(context, ring, buf);

    let rows = build_pair_rows(operations, op);
    let shares = build_share_lines(op, context, usize::from(tables.width).saturating_sub(4));
    let queue = [build_queue_lines(op), build_blocker_lines(op, context)].concat();
    let [pair_lines, share_lines, queue_lines, finished_lines] = allocate_pane_heights(
        tables.height,
        rows.len(),
        shares.len(),
        queue.len(),
        operations.finished().len(),
    );
    let [pairs_pane, rest] = pane::split_top(tables, pair_lines);
    let [shares_pane, rest] = pane::split_top(rest, share_lines);
    let [queue_pane, finished_pane] =
        pane::split_top(rest, if finished_lines > 0 { queue_lines } else { rest.height });

    let inside = pane::render("Transfers by node pair", theme, pairs_pane, buf);
    RankedTable::new(context, &PAIR_COLUMNS, &rows, "pairs")
        .offset(context.app.moves_scroll)
        .render(inside, buf);

    let inside = pane::render("Share: before, now, after", theme, shares_pane, buf);
    StatusText::new(truncate_share_lines(shares, share_lines), theme).render(inset(inside), buf);

    let waiting = op.nodes.iter().map(|node| node.waiting).fold(0, u64::saturating_add);
    let title = format!("Queue: {waiting} copies");
    StatusText::new(queue, theme).render(inset(pane::render(&title, theme, queue_pane, buf)), buf);

    render_finished_ops(context, pane::render(FINISHED_TITLE, theme, finished_pane, buf), buf);
    Trends::for_moves(context).render(charts, buf);
}

/// Divides the available height among the transfer, data share, queue and history panes. All
/// heights include the pane borders.
fn allocate_pane_heights(
    all: u16,
    pairs: usize,
    shares: usize,
    queue: usize,
    ended: usize,
) -> [u16; 4] {
    let to_height = |lines: usize| u16::try_from(lines).unwrap_or(u16::MAX);
    let with_ended = ended > 0 && all >= 24;
    let free = all.saturating_sub(if with_ended { 5 } else { 4 });
    let last = if with_ended { to_height(ended + 1).min(6) } else { 0 };
    let free = free - last;
    // The queue has priority because it lists stuck transfers, then the shares. Pairs get the rest.
    let queue = to_height(queue).clamp(1, (free / 3).max(1));
    let shares = to_height(shares).clamp(1, (free / 4).max(1));
    let rest = free.saturating_sub(queue + shares);
    // Give lines that the pairs do not need to the queue, which operators care about most.
    let spare = rest.saturating_sub(to_height(pairs).saturating_add(1).max(4));
    [rest - spare, shares, queue + spare, last]
}

/// Renders the operation's title, progress bar and rate in three lines.
fn render_progress(
    operations: &Operations,
    op: &Op,
    context: &RenderContext<'_>,
    area: Rect,
    buf: &mut Buffer,
) {
    let (theme, max_width) = (context.theme, usize::from(inset(area).width));
    let [title_line, bar_line, rate_line] = Layout::vertical([Length(1); 3]).areas(area);
    let (title, severity) = format_op_title(op, context, max_width);
    Span::styled(title, theme.severity_style(severity).patch(theme.bold()))
        .render(inset(title_line), buf);

    // The details are polled separately, so they can be older than the summary that the chart shows.
    let summary = context.cluster.view.ops.iter().find(|summary| summary.id == op.id);
    let ratio = summary.and_then(summary_progress).unwrap_or(0.0).max(progress(op));
    let amounts = format!(" {:>3}%  {}", (ratio * 100.0) as u64, format_progress(op));
    let columns = max_width.saturating_sub(width(&amounts)).min(60) as u16;
    let [bar, figures] = Layout::horizontal([Length(columns + 1), Fill(1)]).areas(bar_line);
    Meter { ratio, hue: Hue::Green }.to_gauge(columns, theme).render(bar, buf);
    Span::raw(clip_to_width(&amounts, figures.width.into())).render(figures, buf);

    let others = match operations.in_progress().count() - 1 {
        0 => String::new(),
        others => format!("   {others} more in progress"),
    };
    let rate = format_rate_line(op, max_width.saturating_sub(width(&others)));
    Span::raw(rate + &others).render(inset(rate_line), buf);
}

/// Formats an operation's title line, such as `op-7f3a  + n13 zone a, ..  by alice  running 16m48s
/// 1 stuck`. If the line is too long, the description is truncated before any other part.
fn format_op_title(op: &Op, context: &RenderContext<'_>, max_width: usize) -> (String, Severity) {
    let age = format_millis(context.now.saturating_sub(op.at_ms));
    let mut tail = format!("  {} {age}", op_state_name(op.state()));
    let stuck = format_stuck_summary(op);
    let level = stuck.as_ref().map_or(Severity::Ok, |(_, level)| *level);
    tail += &stuck.map(|(text, _)| format!("  {text}")).unwrap_or_default();
    let by = format!("  by {}", truncate_to_width(&op.by, 16));
    let left = max_width.saturating_sub(width(&op.id) + 2 + width(&tail));
    let (left, tail) = match left.saturating_sub(width(&by)) {
        rest @ DESCRIPTION_WIDTH_MIN.. if !op.by.is_empty() => (rest, by + &tail),
        _ => (left, tail),
    };
    let text = match left {
        ..8 => format!("{}{tail}", op.id),
        left => format!("{}  {}{tail}", op.id, describe_op(op, left)),
    };
    (truncate_to_width(&text, max_width), level)
}

fn describe_op(op: &Op, max_width: usize) -> String {
    match op.lines[..] {
        [] => "?".into(),
        [ref line] => truncate_to_width(line, max_width),
        [ref first, ref more @ ..] => {
            let all = op.lines.join(", ");
            let counted = format!(" and {} more", more.len());
            match width(&all) <= max_width {
                true => all,
                false => {
                    truncate_to_width(first, max_width.saturating_sub(width(&counted))) + &counted
                }
            }
        }
    }
}

fn format_stuck_summary(op: &Op) -> Option<(String, Severity)> {
    let words = match (op.needs_attention, stuck_count(op)) {
        (false, 0) => return None,
        (true, 0) => "stalled".to_owned(),
        (true, stuck) => format!("{stuck} stuck, stalled"),
        (false, stuck) => format!("{stuck} stuck"),
    };
    let level = if op.needs_attention { Severity::Critical } else { Severity::Warn };
    Some((format!("{} {words}", severity_symbol(level)), level))
}

fn format_percent_complete(op: &Op) -> String {
    format!("{}%", (progress(op) * 100.0) as u64)
}

/// Formats an operation's progress in replicas and bytes, such as `48/77 replicas  57.1/91.6GiB`.
fn format_progress(op: &Op) -> String {
    match (op.copies_total, op.transitions_total) {
        (0, 0) => "nothing to transfer".into(),
        (0, total) => format!("{}/{total} partitions", op.transitions_closed),
        (total, _) => {
            format!(
                "{}/{total} copies  {}",
                op.copies_done,
                format_byte_progress(op.bytes_done, op.bytes_total)
            )
        }
    }
}

/// Formats an operation's transfer rate, rate limit and ETA on one line.
/// Parts that do not fit are omitted.
fn format_rate_line(op: &Op, max_width: usize) -> String {
    let bound = match op.throttle {
        0 => "no limit".to_owned(),
        throttle => format!("limit {}/s per node", bytes(throttle)),
    };
    let parts = [format!("{}/s, {bound}", bytes(op.bytes_per_second)), format_eta(op)];
    let mut text = String::new();
    for part in parts.into_iter().filter(|part| !part.is_empty()) {
        let longer = if text.is_empty() { part } else { format!("{text}   {part}") };
        if width(&longer) <= max_width {
            text = longer;
        }
    }
    text
}

fn format_eta(op: &Op) -> String {
    match (op.state(), op.eta_ms) {
        (OpState::Paused, _) => "paused".into(),
        (_, 0) => format!("ETA {UNKNOWN}"),
        (_, eta) => format!("ETA {}", format_millis(eta)),
    }
}

/// Builds the lines that list the nodes whose share of the data is changing, largest change first.
/// Each line holds as many nodes as fit.
fn build_share_lines(op: &Op, context: &RenderContext<'_>, max_width: usize) -> TextLines {
    let mut changing: Vec<&MoveNode> =
        op.nodes.iter().filter(|node| is_affected_by_operation(node)).collect();
    let by = |node: &MoveNode| (node.share_after - node.share_before).abs();
    changing.sort_by(|a, b| by(b).total_cmp(&by(a)));
    if changing.is_empty() {
        return vec![("no share changes".into(), Severity::Ok)];
    }
    let cell = |node: &&MoveNode| {
        let mark = if is_moving(node) { MOVING } else { " " };
        format!(
            "{:<5} {}{mark}",
            truncate_to_width(&node.node, 16),
            format_share_change(node, context)
        )
    };
    let cells: Vec<String> = changing.iter().map(cell).collect();
    let widest = cells.iter().map(|cell| width(cell)).max().unwrap_or(0) + 2;
    let per_line = ((max_width + 2) / widest).max(1);
    let line = |cells: &[String]| {
        let pad = |cell: &String| cell.clone() + &" ".repeat(widest - width(cell));
        (cells.iter().map(pad).collect::<String>().trim_end().to_owned(), Severity::Ok)
    };
    cells.chunks(per_line).map(line).collect()
}

/// Truncates the list of changes to the nodes' data shares to `height` lines. If any lines are
/// omitted, the last line shows the number omitted.
fn truncate_share_lines(mut shares: TextLines, height: u16) -> TextLines {
    let height = usize::from(height);
    if shares.len() > height && height > 1 {
        let hidden = shares.len() + 1 - height;
        shares.truncate(height - 1);
        shares.push((format!("… {hidden} more lines"), Severity::Ok));
    }
    shares
}

/// Builds the first line of the queue pane, which shows the number of active transfers and a
/// suggested kvctl command.
fn build_queue_lines(op: &Op) -> TextLines {
    let begun: usize = op.pairs.iter().map(|pair| pair.moving.len()).sum();
    let command = match op.state() {
        OpState::Paused => "kvctl rebalance resume".to_owned(),
        _ => format!("kvctl ops show {}", op.id),
    };
    vec![(format!("{begun} transfers active   {command}"), Severity::Ok)]
}

/// Returns one line for each condition that blocks the operation.
fn build_blocker_lines(op: &Op, context: &RenderContext<'_>) -> TextLines {
    let mut text_lines: TextLines = Vec::new();
    if op.state() == OpState::Paused {
        text_lines.push((
            format!(
                "{} paused: no data is transferred until the operation is resumed",
                severity_symbol(Severity::Warn)
            ),
            Severity::Warn,
        ));
    }
    let line = |it: &Stuck| {
        (
            format!(
                "{} {}",
                severity_symbol(Severity::Warn),
                describe_stuck_transfer(it, context.now)
            ),
            Severity::Warn,
        )
    };
    text_lines.extend(op.stuck.iter().map(line));
    if !op.unheard.is_empty() {
        text_lines.push((format!("? no reply from {}", op.unheard.join(" ")), Severity::Unknown));
    }
    text_lines
}

/// Formats a stuck transfer, such as `stuck 1m40s default #30 n12 → n15 sync: disk queue full, and
/// 2 more`.
fn describe_stuck_transfer(it: &Stuck, now: Millis) -> String {
    let since = match it.since_ms {
        0 => String::new(),
        since => format!(" {}", format_millis(now.saturating_sub(since))),
    };
    let nodes = match it.from.as_str() {
        "" => it.node.clone(),
        from => format!("{from} → {}", it.node),
    };
    let reason = if it.why.is_empty() { "reason unknown" } else { &it.why };
    let more = match it.more {
        0 => String::new(),
        more => format!(", and {more} more"),
    };
    let partition = match it.keyspace.as_str() {
        "" => String::new(),
        keyspace => format!(" {keyspace} #{}", it.partition),
    };
    format!("stuck{since}{partition} {nodes} {}: {reason}{more}", it.step)
}

// === pairs ===

/// A table row for the transfers from one node to another.
struct PairRow {
    pair: MovePair,
    rate: Option<f64>,
    /// The time at which a transfer between the two nodes became stuck, or `None` if no transfer is
    /// stuck.
    stuck_since: Option<Millis>,
}

impl PairRow {
    /// Returns whether this node pair is idle, meaning that its transfers have either finished or
    /// not yet started. An idle pair has no transfer rate.
    fn is_idle(&self) -> bool {
        is_transfer_complete(&self.pair) || self.pair.why.is_empty() && self.pair.moving.is_empty()
    }
}

/// Builds one table row per node pair. Stuck pairs come first, followed by active, queued and
/// finished pairs.
fn build_pair_rows(operations: &Operations, op: &Op) -> Vec<PairRow> {
    let stuck_since = |pair: &MovePair| {
        let stuck = op.stuck.iter().find(|it| it.node == pair.to && it.from == pair.from);
        stuck.map(|it| it.since_ms)
    };
    let mut rows: Vec<PairRow> = op
        .pairs
        .iter()
        .map(|pair| PairRow {
            pair: pair.clone(),
            rate: operations.transfer_rate(pair),
            stuck_since: stuck_since(pair),
        })
        .collect();
    rows.sort_by_key(|row| match () {
        () if is_transfer_complete(&row.pair) => 3,
        () if !row.pair.why.is_empty() => 0,
        () if row.pair.moving.is_empty() => 2,
        () => 1,
    });
    rows
}

fn format_node_pair_cell(row: &PairRow, _: &RenderContext<'_>) -> (String, Severity) {
    let name =
        |name: &str| if name.is_empty() { UNKNOWN.into() } else { truncate_to_width(name, 16) };
    (format!("{:<4} → {}", name(&row.pair.from), name(&row.pair.to)), Severity::Ok)
}

fn format_replicas_cell(row: &PairRow, _: &RenderContext<'_>) -> (String, Severity) {
    (format!("{}/{}", row.pair.copies_done, row.pair.copies_total), Severity::Ok)
}

fn format_bytes_cell(row: &PairRow, _: &RenderContext<'_>) -> (String, Severity) {
    (format_byte_progress(row.pair.bytes_done, row.pair.bytes_total), Severity::Ok)
}

fn format_rate_cell(row: &PairRow, _: &RenderContext<'_>) -> (String, Severity) {
    let text = match row.rate {
        _ if row.is_idle() => String::new(),
        Some(per_second) => format!("{}/s", bytes(per_second as u64)),
        None => UNKNOWN.into(),
    };
    (text, Severity::Ok)
}

fn format_eta_cell(row: &PairRow, _: &RenderContext<'_>) -> (String, Severity) {
    let text = match row.pair.eta_ms {
        _ if row.is_idle() => String::new(),
        0 => UNKNOWN.into(),
        eta => format_millis(eta),
    };
    (text, Severity::Ok)
}

fn format_transfer_state_cell(row: &PairRow, context: &RenderContext<'_>) -> (String, Severity) {
    if is_transfer_complete(&row.pair) {
        return ("done".into(), Severity::Ok);
    }
    if !row.pair.why.is_empty() {
        let since = row.stuck_since.filter(|since| *since > 0);
        let since = since.map_or_else(String::new, |it| {
            format!(" {}", format_millis(context.now.saturating_sub(it)))
        });
        let text = format!("{} stuck{since}: {}", severity_symbol(Severity::Warn), row.pair.why);
        return (truncate_to_width(&text, STATE_WIDTH_MAX), Severity::Warn);
    }
    let text = match row.pair.moving[..] {
        [] => "queued".into(),
        [ref one] => describe_transfer(one),
        [ref first, ref more @ ..] => format!("{}, {} more", describe_transfer(first), more.len()),
    };
    (text, Severity::Ok)
}

/// Formats the transfer progress of one partition, such as `#77 ■■■■·· 68%`.
fn describe_transfer(moving: &Moving) -> String {
    let ratio = moving.progress_ratio.clamp(0.0, 1.0);
    let full = (ratio * BAR_WIDTH as f64) as usize;
    let bar = "■".repeat(full) + &"·".repeat(BAR_WIDTH - full);
    match moving.state.as_str() {
        "copying" | "" => format!("#{} {bar} {:.0}%", moving.partition, ratio * 100.0),
        state => format!("#{} {}", moving.partition, truncate_to_width(state, 12)),
    }
}

// === finished operations ===

fn format_end_time_cell(op: &Op, context: &RenderContext<'_>) -> (String, Severity) {
    const DAY: Millis = 86_400_000;
    let text = match op.ended_at_ms {
        0 => UNKNOWN.into(),
        then if context.now.saturating_sub(then) < DAY => clock(then),
        then => format!("{} ago", format_millis(context.now.saturating_sub(then))),
    };
    (text, Severity::Ok)
}

fn format_duration_cell(op: &Op, _: &RenderContext<'_>) -> (String, Severity) {
    let text = match op.ended_at_ms {
        0 => UNKNOWN.into(),
        ended => format_millis(ended.saturating_sub(op.at_ms)),
    };
    (text, Severity::Ok)
}
