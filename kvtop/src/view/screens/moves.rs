//! The moves screen. It shows the progress of running operations, including their active and stuck
//! transfers, and lists finished operations.

use super::holdings::format_share_change;
use crate::app::App;
use crate::state::{
    Cluster, Millis, Operations, Severity, is_changing, is_moving, is_transfer_complete,
};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, byte_progress, bytes, clock, duration};
use crate::view::text::{below, put, shorten, width};
use crate::view::theme::{MOVING, Theme, symbol};
use crate::view::widgets::chrome::{
    self, SizeClass, TextLines, dim_if_stale, draw_lines, draw_panes, draw_top,
};
use crate::view::widgets::frame::PaneRow;
use crate::view::widgets::table::{Column, RenderContext, RowTable};
use proto::op::{progress, stuck_count, summary_progress};
use proto::v1::{MoveNode, MovePair, Moving, Op, OpState, OpSummary, Stuck};
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// Width of the progress bar for one replica transfer.
const BAR_WIDTH: usize = 6;

/// Maximum width of the state column. The queue pane shows the full reason for a stuck transfer.
const STATE_WIDTH_MAX: usize = 25;

/// Minimum width reserved for an operation's description. The name of the operator who started it
/// is omitted if it would leave less space than this.
const DESCRIPTION_WIDTH_MIN: usize = 16;

const PAIR_COLUMNS: [Column<PairRow>; 6] = [
    Column { title: "from → to", rank: 0, min_width: 9, align_right: false, cell: nodes_cell },
    Column { title: "moved", rank: 1, min_width: 6, align_right: true, cell: replicas_cell },
    Column { title: "done/total", rank: 4, min_width: 10, align_right: true, cell: bytes_cell },
    Column { title: "rate", rank: 2, min_width: 8, align_right: true, cell: rate_cell },
    Column { title: "ETA", rank: 3, min_width: 6, align_right: true, cell: eta_cell },
    Column { title: "state", rank: 0, min_width: 16, align_right: false, cell: state },
];

const FINISHED_COLUMNS: [Column<Op>; 6] = [
    Column {
        title: "op",
        rank: 0,
        min_width: 11,
        align_right: false,
        cell: |op, _| (op.id.clone(), Severity::Ok),
    },
    Column {
        title: "change",
        rank: 0,
        min_width: 12,
        align_right: false,
        cell: |op, _| (describe_op(op, 36), Severity::Ok),
    },
    Column {
        title: "state",
        rank: 0,
        min_width: 4,
        align_right: false,
        cell: |op, _| (op_state_name(op.state()).into(), Severity::Ok),
    },
    Column { title: "ended", rank: 1, min_width: 8, align_right: false, cell: end_time_cell },
    Column { title: "took", rank: 2, min_width: 6, align_right: true, cell: duration_cell },
    Column {
        title: "by",
        rank: 3,
        min_width: 4,
        align_right: false,
        cell: |op, _| (shorten(&op.by, 20), Severity::Ok),
    },
];

/// Draws the moves view.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    match SizeClass::from_area(area) {
        SizeClass::Tiny => chrome::draw_tiny(app, theme, area, buf, tiny_lines),
        SizeClass::Brief => chrome::draw_brief(app, theme, area, true, buf, |at, rest, buf| {
            draw_compact(at, theme, rest, buf);
        }),
        SizeClass::Pane => {
            chrome::draw_single_pane(app, theme, area, "Moves", buf, |at, inside, buf| {
                draw_compact(at, theme, inside, buf);
            })
        }
        SizeClass::Full => {
            let Some((cluster, body)) = draw_top(app, theme, area, true, [1, 0, 0], buf) else {
                return;
            };
            let at = RenderContext::new(app, cluster);
            match at
                .cluster
                .operations(at.local_now)
                .and_then(|moves| Some((moves, moves.in_progress().next()?)))
            {
                Some((moves, op)) => draw_running(app, moves, op, &at, theme, body, buf),
                None => draw_idle(app, &at, theme, body, buf),
            }
            dim_if_stale(app, body, buf);
        }
    }
}

/// Formats a one-line summary of the running operations in the latest cluster sample. Returns
/// `None` if no operation is running.
pub(crate) fn summary(cluster: &Cluster, now: Millis, room: usize) -> Option<String> {
    let op = cluster.view.ops.first()?;
    let mut parts = vec![format!("{MOVING} {}", op.id), summary_amount(op)];
    let more = match op.more_lines {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    parts.insert(1, shorten(&op.line, 32) + &more);
    parts.push(match op.paused {
        true => "paused".into(),
        false => format!("running {}", duration(now.saturating_sub(op.at_ms))),
    });
    if cluster.view.ops.len() > 1 {
        parts.push(format!("+{} more", cluster.view.ops.len() - 1));
    }
    let mut text = String::new();
    for part in parts {
        let longer = if text.is_empty() { part } else { format!("{text}  {part}") };
        if width(&longer) <= room || text.is_empty() {
            text = longer;
        }
    }
    Some(shorten(&text, room))
}

fn summary_amount(op: &OpSummary) -> String {
    let percent = (summary_progress(op).unwrap_or(0.0) * 100.0) as u64;
    format!("{percent}% {}/{} replicas", op.copies_done, op.copies_total)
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

/// Returns the summary lines for a tiny terminal.
fn tiny_lines(at: &RenderContext<'_>) -> TextLines {
    let Some(moves) = at.cluster.operations(at.local_now) else {
        return match at.cluster.view.ops.first() {
            Some(op) => vec![(summary_amount(op), Severity::Ok)],
            None => vec![("no transfers".into(), Severity::Ok)],
        };
    };
    let Some(op) = moves.in_progress().next() else {
        return vec![("no transfers".into(), Severity::Ok)];
    };
    let mut text_lines = vec![
        (format!("{MOVING} {}", op.id), Severity::Ok),
        (format!("{} {}/{} replicas", percent(op), op.copies_done, op.copies_total), Severity::Ok),
    ];
    text_lines.extend(stuck_summary(op));
    text_lines.push((eta(op), Severity::Ok));
    text_lines
}

/// Draws the view as plain lines, for terminals that are too small for panes.
fn draw_compact(at: &RenderContext<'_>, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let Some((moves, op)) = at
        .cluster
        .operations(at.local_now)
        .and_then(|moves| Some((moves, moves.in_progress().next()?)))
    else {
        let text_lines = idle_lines(at);
        draw_lines(&text_lines, theme, area, buf);
        return draw_finished_ops(at, theme, below(area, text_lines.len() as u16 + 1), buf);
    };
    let room = usize::from(area.width).saturating_sub(2);
    let mut text_lines = title(op, at, room);
    text_lines.push((format!("{}  {}", percent(op), format_progress(op)), Severity::Ok));
    text_lines.push((rate_line(op, room), Severity::Ok));
    text_lines.extend(blocker_lines(op, at).into_iter().take(2));
    draw_lines(&text_lines, theme, area, buf);
    let rows = pair_rows(moves, op);
    let rest = below(area, text_lines.len() as u16);
    RowTable { rows: &rows, from: 0, selected: None, noun: "pairs", columns: &PAIR_COLUMNS }
        .draw(at, theme, rest, buf);
}

/// Builds the lines shown when no operation is running, or when the details of the running
/// operation have not arrived yet.
fn idle_lines(at: &RenderContext<'_>) -> TextLines {
    match (at.cluster.operations(at.local_now), at.cluster.view.ops.is_empty()) {
        (Some(_), _) => {
            vec![(format!("{} no operation in progress", symbol(Severity::Ok)), Severity::Ok)]
        }
        (None, true) => vec![("no known operation in progress".into(), Severity::Ok)],
        (None, false) => {
            let now = at.now;
            let headline = summary(at.cluster, now, 200).unwrap_or_default();
            vec![
                (headline, Severity::Ok),
                ("? waiting for progress details".into(), Severity::Unknown),
            ]
        }
    }
}

fn draw_idle(app: &App, at: &RenderContext<'_>, theme: &Theme, body: Rect, buf: &mut Canvas<'_>) {
    let mut text_lines = idle_lines(at);
    text_lines.push(("to start an operation, see: kvctl help".into(), Severity::Ok));
    let shown = text_lines.len() as u16;
    for (y, (text, level)) in (body.y..).zip(&text_lines) {
        put(
            buf,
            body,
            body.x,
            y,
            &shorten(text, usize::from(body.width)),
            theme.severity_style(*level),
        );
    }
    let rest = below(body, shown);
    let bands = [PaneRow::one("Finished operations, newest first", rest.height.saturating_sub(2))];
    let inside = draw_panes(app, &bands, true, rest, theme, buf);
    draw_finished_ops(at, theme, inside[0], buf);
}

fn draw_finished_ops(at: &RenderContext<'_>, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let Some(moves) = at.cluster.operations(at.local_now) else {
        put(buf, area, area.x + 1, area.y, "? waiting for operation history", theme.dim());
        return;
    };
    let ended: Vec<Op> = moves.ended().into_iter().take(64).cloned().collect();
    if ended.is_empty() {
        put(buf, area, area.x + 1, area.y, "no finished operations on record", theme.dim());
        return;
    }
    RowTable {
        rows: &ended,
        from: 0,
        selected: None,
        noun: "operations",
        columns: &FINISHED_COLUMNS,
    }
    .draw(at, theme, area, buf);
}

fn draw_running(
    app: &App,
    moves: &Operations,
    op: &Op,
    at: &RenderContext<'_>,
    theme: &Theme,
    body: Rect,
    buf: &mut Canvas<'_>,
) {
    let room = usize::from(body.width);
    let rest = draw_progress(moves, op, at, theme, body, buf);
    let rows = pair_rows(moves, op);
    let (shares, blockers) = (share_lines(op, at, room.saturating_sub(4)), blocker_lines(op, at));
    let waiting: u64 = op.nodes.iter().map(|node| node.waiting).fold(0, u64::saturating_add);
    let queue = [queue_lines(op), blockers].concat();
    let heights =
        pane_heights(rest.height, rows.len(), shares.len(), queue.len(), moves.ended().len());
    let mut bands = vec![
        PaneRow::one("Transfers by node pair", heights[0]),
        PaneRow::one("Share of replicas: before, now, after", heights[1]),
        PaneRow::one(format!("Queue: {waiting} replicas pending"), heights[2]),
    ];
    if heights[3] > 0 {
        bands.push(PaneRow::one("Finished operations, newest first", heights[3]));
    }
    let inside = draw_panes(app, &bands, true, rest, theme, buf);
    RowTable {
        rows: &rows,
        from: app.moves_scroll,
        selected: None,
        noun: "pairs",
        columns: &PAIR_COLUMNS,
    }
    .draw(at, theme, inside[0], buf);
    draw_lines(&truncate_share_lines(shares, heights[1]), theme, inside[1], buf);
    draw_lines(&queue, theme, inside[2], buf);
    if heights[3] > 0 {
        draw_finished_ops(at, theme, inside[3], buf);
    }
}

/// Divides the available height, which includes borders, among the transfer, share, queue and
/// history panes.
fn pane_heights(all: u16, pairs: usize, shares: usize, queue: usize, ended: usize) -> [u16; 4] {
    let to_height = |lines: usize| u16::try_from(lines).unwrap_or(u16::MAX);
    let with_ended = ended > 0 && all >= 28;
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

/// Draws the operation's title, progress bar and rate, and returns the remaining area.
fn draw_progress(
    moves: &Operations,
    op: &Op,
    at: &RenderContext<'_>,
    theme: &Theme,
    body: Rect,
    buf: &mut Canvas<'_>,
) -> Rect {
    let room = usize::from(body.width);
    let mut y = body.y;
    for (text, level) in title(op, at, room) {
        put(buf, body, body.x, y, &text, theme.severity_style(level).patch(theme.bold()));
        y += 1;
    }
    let amounts = format!(" {:>4}  {}", percent(op), format_progress(op));
    let columns = room.saturating_sub(width(&amounts)).min(60);
    let full = (progress(op) * columns as f64) as usize;
    let x = put(buf, body, body.x, y, &"█".repeat(full), Style::new());
    let x = put(buf, body, x, y, &"░".repeat(columns - full), theme.dim());
    put(buf, body, x, y, &amounts, Style::new());
    let others = moves.in_progress().count() - 1;
    let others = match others {
        0 => String::new(),
        others => format!("   {others} more in progress"),
    };
    let room = room.saturating_sub(width(&others));
    put(buf, body, body.x, y + 1, &(rate_line(op, room) + &others), Style::new());
    below(body, y + 2 - body.y)
}

/// Formats an operation's title line, such as `op-7f3a  + n13 zone a, ..  by alice  running 16m48s
/// 1 stuck`. If the line is too long, the description is truncated before any other part.
fn title(op: &Op, at: &RenderContext<'_>, room: usize) -> TextLines {
    let age = duration(at.now.saturating_sub(op.at_ms));
    let mut tail = format!("  {} {age}", op_state_name(op.state()));
    let stuck = stuck_summary(op);
    let level = stuck.as_ref().map_or(Severity::Ok, |(_, level)| *level);
    tail += &stuck.map(|(text, _)| format!("  {text}")).unwrap_or_default();
    let by = format!("  by {}", shorten(&op.by, 16));
    let left = room.saturating_sub(width(&op.id) + 2 + width(&tail));
    let (left, tail) = match left.saturating_sub(width(&by)) {
        rest @ DESCRIPTION_WIDTH_MIN.. if !op.by.is_empty() => (rest, by + &tail),
        _ => (left, tail),
    };
    let text = match left {
        ..8 => format!("{}{tail}", op.id),
        left => format!("{}  {}{tail}", op.id, describe_op(op, left)),
    };
    vec![(shorten(&text, room), level)]
}

fn describe_op(op: &Op, room: usize) -> String {
    match op.lines[..] {
        [] => "?".into(),
        [ref line] => shorten(line, room),
        [ref first, ref more @ ..] => {
            let all = op.lines.join(", ");
            let counted = format!(" and {} more", more.len());
            match width(&all) <= room {
                true => all,
                false => shorten(first, room.saturating_sub(width(&counted))) + &counted,
            }
        }
    }
}

fn stuck_summary(op: &Op) -> Option<(String, Severity)> {
    let words = match (op.needs_attention, stuck_count(op)) {
        (false, 0) => return None,
        (true, 0) => "stalled".to_owned(),
        (true, stuck) => format!("{stuck} stuck, stalled"),
        (false, stuck) => format!("{stuck} stuck"),
    };
    let level = if op.needs_attention { Severity::Critical } else { Severity::Warn };
    Some((format!("{} {words}", symbol(level)), level))
}

fn percent(op: &Op) -> String {
    format!("{}%", (progress(op) * 100.0) as u64)
}

/// Formats the progress counts, such as `48/77 replicas  57.1/91.6GiB`.
fn format_progress(op: &Op) -> String {
    match (op.copies_total, op.transitions_total) {
        (0, 0) => "nothing to transfer".into(),
        (0, total) => format!("{}/{total} partitions", op.transitions_closed),
        (total, _) => {
            format!(
                "{}/{total} replicas  {}",
                op.copies_done,
                byte_progress(op.bytes_done, op.bytes_total)
            )
        }
    }
}

/// Formats an operation's transfer rate, rate limit, ETA and layout transition counts on one line.
/// Parts that do not fit are omitted.
fn rate_line(op: &Op, room: usize) -> String {
    let bound = match op.throttle {
        0 => "no limit".to_owned(),
        throttle => format!("limit {}/s per node", bytes(throttle)),
    };
    let parts = [
        format!("{}/s, {bound}", bytes(op.bytes_per_second)),
        eta(op),
        match op.transitions_total {
            0 => String::new(),
            total => format!("switched {}/{total}", op.transitions_flipped),
        },
        match op.transitions_total {
            0 => String::new(),
            total => format!("closed {}/{total}", op.transitions_closed),
        },
    ];
    let mut text = String::new();
    for part in parts.into_iter().filter(|part| !part.is_empty()) {
        let longer = if text.is_empty() { part } else { format!("{text}   {part}") };
        if width(&longer) <= room {
            text = longer;
        }
    }
    text
}

fn eta(op: &Op) -> String {
    match (op.state(), op.eta_ms) {
        (OpState::Paused, _) => "paused".into(),
        (_, 0) => format!("ETA {UNKNOWN}"),
        (_, eta) => format!("ETA {}", duration(eta)),
    }
}

/// Builds the lines that list the nodes whose share of the data is changing, largest change first.
/// Each line holds as many nodes as fit.
fn share_lines(op: &Op, at: &RenderContext<'_>, room: usize) -> TextLines {
    let mut changing: Vec<&MoveNode> = op.nodes.iter().filter(|node| is_changing(node)).collect();
    let by = |node: &MoveNode| (node.share_after - node.share_before).abs();
    proto::sort::by(&mut changing, |a, b| by(b).total_cmp(&by(a)));
    if changing.is_empty() {
        return vec![("no share changes".into(), Severity::Ok)];
    }
    let cell = |node: &&MoveNode| {
        let mark = if is_moving(node) { MOVING } else { " " };
        format!("{:<5} {}{mark}", shorten(&node.node, 16), format_share_change(node, at))
    };
    let cells: Vec<String> = changing.iter().map(cell).collect();
    let widest = cells.iter().map(|cell| width(cell)).max().unwrap_or(0) + 2;
    let per_line = ((room + 2) / widest).max(1);
    let line = |cells: &[String]| {
        let pad = |cell: &String| cell.clone() + &" ".repeat(widest - width(cell));
        (cells.iter().map(pad).collect::<String>().trim_end().to_owned(), Severity::Ok)
    };
    cells.chunks(per_line).map(line).collect()
}

/// Truncates the list of share changes to `height` lines. If lines are omitted, the last line
/// reports how many.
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
fn queue_lines(op: &Op) -> TextLines {
    let begun: usize = op.pairs.iter().map(|pair| pair.moving.len()).sum();
    let command = match op.state() {
        OpState::Paused => format!("kvctl ops resume {}", op.id),
        _ => format!("kvctl ops show {}", op.id),
    };
    vec![(format!("{begun} transfers active   {command}"), Severity::Ok)]
}

/// Returns one line for each condition that blocks the operation.
fn blocker_lines(op: &Op, at: &RenderContext<'_>) -> TextLines {
    let mut text_lines: TextLines = Vec::new();
    if op.state() == OpState::Paused {
        text_lines.push((
            format!(
                "{} paused: no data is transferred until the operation is resumed",
                symbol(Severity::Warn)
            ),
            Severity::Warn,
        ));
    }
    let line = |it: &Stuck| {
        (format!("{} {}", symbol(Severity::Warn), describe_stuck(it, at.now)), Severity::Warn)
    };
    text_lines.extend(op.stuck.iter().map(line));
    if !op.unheard.is_empty() {
        text_lines.push((format!("? no reply from {}", op.unheard.join(" ")), Severity::Unknown));
    }
    text_lines
}

/// Formats a stuck transfer, such as `stuck 1m40s default #30 n12 → n15 sync: disk queue full, and
/// 2 more`.
fn describe_stuck(it: &Stuck, now: Millis) -> String {
    let since = match it.since_ms {
        0 => String::new(),
        since => format!(" {}", duration(now.saturating_sub(since))),
    };
    let nodes = match it.from.as_str() {
        "" => it.node.clone(),
        from => format!("{from} → {}", it.node),
    };
    let why = if it.why.is_empty() { "reason unknown" } else { &it.why };
    let more = match it.more {
        0 => String::new(),
        more => format!(", and {more} more"),
    };
    format!("stuck{since} {} #{} {nodes} {}: {why}{more}", it.keyspace, it.partition, it.step)
}

// === pairs ===

/// A table row for the transfers from one node to another.
struct PairRow {
    pair: MovePair,
    rate: Option<f64>,
    /// The time at which a transfer between the two nodes became stuck, if one is stuck.
    stuck_since: Option<Millis>,
}

impl PairRow {
    /// Returns whether the transfers between this pair of nodes have finished or not yet started.
    /// An idle pair has no transfer rate.
    fn is_idle(&self) -> bool {
        is_transfer_complete(&self.pair) || self.pair.why.is_empty() && self.pair.moving.is_empty()
    }
}

/// Builds one table row per node pair. Stuck pairs come first, followed by active, queued and
/// finished pairs.
fn pair_rows(moves: &Operations, op: &Op) -> Vec<PairRow> {
    let stuck_since = |pair: &MovePair| {
        let stuck = op.stuck.iter().find(|it| it.node == pair.to && it.from == pair.from);
        stuck.map(|it| it.since_ms)
    };
    let mut rows: Vec<PairRow> = op
        .pairs
        .iter()
        .map(|pair| PairRow {
            pair: pair.clone(),
            rate: moves.rate(pair),
            stuck_since: stuck_since(pair),
        })
        .collect();
    proto::sort::by_key(&mut rows, |row| match () {
        () if is_transfer_complete(&row.pair) => 3,
        () if !row.pair.why.is_empty() => 0,
        () if row.pair.moving.is_empty() => 2,
        () => 1,
    });
    rows
}

fn nodes_cell(row: &PairRow, _: &RenderContext<'_>) -> (String, Severity) {
    let name = |name: &str| if name.is_empty() { UNKNOWN.into() } else { shorten(name, 16) };
    (format!("{:<4} → {}", name(&row.pair.from), name(&row.pair.to)), Severity::Ok)
}

fn replicas_cell(row: &PairRow, _: &RenderContext<'_>) -> (String, Severity) {
    (format!("{}/{}", row.pair.copies_done, row.pair.copies_total), Severity::Ok)
}

fn bytes_cell(row: &PairRow, _: &RenderContext<'_>) -> (String, Severity) {
    (byte_progress(row.pair.bytes_done, row.pair.bytes_total), Severity::Ok)
}

fn rate_cell(row: &PairRow, _: &RenderContext<'_>) -> (String, Severity) {
    let text = match row.rate {
        _ if row.is_idle() => String::new(),
        Some(per_second) => format!("{}/s", bytes(per_second as u64)),
        None => UNKNOWN.into(),
    };
    (text, Severity::Ok)
}

fn eta_cell(row: &PairRow, _: &RenderContext<'_>) -> (String, Severity) {
    let text = match row.pair.eta_ms {
        _ if row.is_idle() => String::new(),
        0 => UNKNOWN.into(),
        eta => duration(eta),
    };
    (text, Severity::Ok)
}

fn state(row: &PairRow, at: &RenderContext<'_>) -> (String, Severity) {
    if is_transfer_complete(&row.pair) {
        return ("done".into(), Severity::Ok);
    }
    if !row.pair.why.is_empty() {
        let since = row.stuck_since.filter(|since| *since > 0);
        let since = since
            .map_or_else(String::new, |it| format!(" {}", duration(at.now.saturating_sub(it))));
        let text = format!("{} stuck{since}: {}", symbol(Severity::Warn), row.pair.why);
        return (shorten(&text, STATE_WIDTH_MAX), Severity::Warn);
    }
    let text = match row.pair.moving[..] {
        [] => "queued".into(),
        [ref one] => describe_transfer(one),
        [ref first, ref more @ ..] => format!("{} +{}", describe_transfer(first), more.len()),
    };
    (text, Severity::Ok)
}

/// Formats the transfer progress of one partition, such as `#77 ████░░ 68%`.
fn describe_transfer(moving: &Moving) -> String {
    let ratio = moving.progress_ratio.clamp(0.0, 1.0);
    let full = (ratio * BAR_WIDTH as f64) as usize;
    let bar = "█".repeat(full) + &"░".repeat(BAR_WIDTH - full);
    match moving.state.as_str() {
        "copying" | "" => format!("#{} {bar} {:.0}%", moving.partition, ratio * 100.0),
        state => format!("#{} {}", moving.partition, shorten(state, 12)),
    }
}

// === finished operations ===

fn end_time_cell(op: &Op, at: &RenderContext<'_>) -> (String, Severity) {
    const DAY: Millis = 86_400_000;
    let text = match op.ended_at_ms {
        0 => UNKNOWN.into(),
        then if at.now.saturating_sub(then) < DAY => clock(then),
        then => format!("{} ago", duration(at.now.saturating_sub(then))),
    };
    (text, Severity::Ok)
}

fn duration_cell(op: &Op, _: &RenderContext<'_>) -> (String, Severity) {
    let text = match op.ended_at_ms {
        0 => UNKNOWN.into(),
        ended => duration(ended.saturating_sub(op.at_ms)),
    };
    (text, Severity::Ok)
}
