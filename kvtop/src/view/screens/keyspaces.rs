//! The keyspaces screen: availability under the current and alternative values of N, R and W.

use crate::app::App;
use crate::state::{Severity, mode_name};
use crate::view::canvas::Canvas;
use crate::view::number::UNKNOWN;
use crate::view::text::{below, put, shorten};
use crate::view::theme::{Theme, symbol};
use crate::view::widgets::chrome::{
    self, SizeClass, TextLines, dim_if_stale, draw_lines, draw_panes, draw_top,
};
use crate::view::widgets::frame::PaneRow;
use crate::view::widgets::table::{Column, RenderContext, RowTable};
use proto::v1::{KeyspaceView, QuorumMeaning};
use ratatui_core::layout::Rect;

const KEYSPACE_COLUMNS: [Column<KeyspaceView>; 8] = [
    Column { title: "name", rank: 0, min_width: 10, align_right: false, cell: name },
    Column {
        title: "N",
        rank: 0,
        min_width: 1,
        align_right: true,
        cell: |it, _| number(it, |it| it.n),
    },
    Column {
        title: "R",
        rank: 0,
        min_width: 1,
        align_right: true,
        cell: |it, _| number(it, |it| it.r),
    },
    Column {
        title: "W",
        rank: 0,
        min_width: 1,
        align_right: true,
        cell: |it, _| number(it, |it| it.w),
    },
    Column { title: "mode", rank: 3, min_width: 6, align_right: false, cell: mode },
    Column {
        title: "gets",
        rank: 0,
        min_width: 9,
        align_right: false,
        cell: |it, _| availability_cell(it, it.gets_fail),
    },
    Column {
        title: "puts",
        rank: 0,
        min_width: 9,
        align_right: false,
        cell: |it, _| availability_cell(it, it.puts_fail),
    },
    Column {
        title: "one more failure",
        rank: 1,
        min_width: 16,
        align_right: false,
        cell: margin_cell,
    },
];

const QUORUM_COLUMNS: [Column<QuorumMeaning>; 8] = [
    Column {
        title: "N",
        rank: 0,
        min_width: 1,
        align_right: true,
        cell: |it, _| (it.n.to_string(), Severity::Ok),
    },
    Column {
        title: "R",
        rank: 0,
        min_width: 1,
        align_right: true,
        cell: |it, _| (it.r.to_string(), Severity::Ok),
    },
    Column {
        title: "W",
        rank: 0,
        min_width: 1,
        align_right: true,
        cell: |it, _| (it.w.to_string(), Severity::Ok),
    },
    Column {
        title: "mode",
        rank: 2,
        min_width: 6,
        align_right: false,
        cell: |it, _| (mode_name(it.mode()).into(), Severity::Ok),
    },
    Column {
        title: "gets fail",
        rank: 0,
        min_width: 9,
        align_right: true,
        cell: |it, _| failing_cell(it.gets_fail),
    },
    Column {
        title: "puts fail",
        rank: 0,
        min_width: 9,
        align_right: true,
        cell: |it, _| failing_cell(it.puts_fail),
    },
    Column {
        title: "tolerated node failures",
        rank: 3,
        min_width: 17,
        align_right: false,
        cell: tolerance_cell,
    },
    Column {
        title: "reads see latest write",
        rank: 1,
        min_width: 23,
        align_right: false,
        cell: overlap_cell,
    },
];

/// Draws the keyspaces view.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let table = |at: &RenderContext<'_>, inside: Rect, buf: &mut Canvas<'_>| {
        draw_keyspaces(app, at, theme, inside, buf);
    };
    match SizeClass::from_area(area) {
        SizeClass::Tiny => chrome::draw_tiny(app, theme, area, buf, tiny_lines),
        SizeClass::Brief => chrome::draw_brief(app, theme, area, true, buf, table),
        SizeClass::Pane => chrome::draw_single_pane(app, theme, area, "Keyspaces", buf, table),
        SizeClass::Full => draw_full(app, theme, area, buf),
    }
}

fn draw_full(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let Some((cluster, body)) = draw_top(app, theme, area, true, [1, 0, 0], buf) else {
        return;
    };
    let at = RenderContext::new(app, cluster);
    let free = body.height.saturating_sub(3);
    let needed_height = cluster.view.keyspaces.len() as u16 + 2;
    let upper = needed_height.min(free.saturating_sub(8)).max(3);
    let name = app.keyspace().unwrap_or(UNKNOWN);
    let title = format!("{}: alternative quorums, given current node states", shorten(name, 24));
    let bands = [PaneRow::one("Keyspaces", upper), PaneRow::one(title, free - upper)];
    let inside = draw_panes(app, &bands, true, body, theme, buf);
    draw_keyspaces(app, &at, theme, inside[0], buf);
    draw_quorum_options(&at, name, theme, inside[1], buf);
    dim_if_stale(app, body, buf);
}

fn tiny_lines(at: &RenderContext<'_>) -> TextLines {
    let line = |view: &KeyspaceView| {
        let (text, level) = availability_cell(view, view.puts_fail.max(view.gets_fail));
        (format!("{} {text}", name(view, at).0), level)
    };
    at.cluster.view.keyspaces.iter().map(line).collect()
}

fn draw_keyspaces(
    app: &App,
    at: &RenderContext<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let (rows, chosen) = (&at.cluster.view.keyspaces, Some(app.keyspace_row()));
    RowTable { rows, from: 0, selected: chosen, noun: "keyspaces", columns: &KEYSPACE_COLUMNS }
        .draw(at, theme, area, buf);
}

fn draw_quorum_options(
    at: &RenderContext<'_>,
    name: &str,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let Some(options) = at.cluster.quorum_options(name, at.local_now) else {
        put(buf, area, area.x + 1, area.y, "? waiting for quorum analysis", theme.dim());
        return;
    };
    let rows = Rect { height: area.height.min(options.len() as u16 + 1), ..area };
    RowTable { rows: options, from: 0, selected: None, noun: "settings", columns: &QUORUM_COLUMNS }
        .draw(at, theme, rows, buf);
    let words = [
        "first row = current settings; fail = number of unavailable partitions",
        "sloppy: fallbacks accept puts for down nodes, so gets may miss those puts",
        "",
        &format!("to change: kvctl quorum set -k {name} --r 2 --w 2"),
    ];
    let legend: TextLines = words.iter().map(|text| ((*text).to_owned(), Severity::Ok)).collect();
    draw_lines(&legend, theme, below(area, rows.height + 1), buf);
}

// === cells ===

fn name(view: &KeyspaceView, _: &RenderContext<'_>) -> (String, Severity) {
    let name = view.keyspace.as_ref().map_or(UNKNOWN, |keyspace| &keyspace.name);
    (shorten(name, 24), Severity::Ok)
}

fn number(view: &KeyspaceView, of: fn(&proto::v1::Keyspace) -> u32) -> (String, Severity) {
    let text = view.keyspace.as_ref().map_or_else(|| UNKNOWN.into(), |it| of(it).to_string());
    (text, Severity::Ok)
}

fn mode(view: &KeyspaceView, _: &RenderContext<'_>) -> (String, Severity) {
    (view.keyspace.as_ref().map_or(UNKNOWN, |it| mode_name(it.mode())).into(), Severity::Ok)
}

/// Formats a keyspace's availability as `ok`, or as the number of partitions in which requests
/// fail.
fn availability_cell(view: &KeyspaceView, partitions: u32) -> (String, Severity) {
    match partitions {
        0 => ("ok".into(), Severity::Ok),
        some => (
            format!("{} {some}/{}", symbol(Severity::Critical), view.partitions),
            Severity::Critical,
        ),
    }
}

/// Formats the table cell that shows how one more node failure would affect the keyspace.
fn margin_cell(view: &KeyspaceView, _: &RenderContext<'_>) -> (String, Severity) {
    match (view.no_margin, view.by_fallbacks) {
        (0, 0) => ("no impact".into(), Severity::Ok),
        (0, by) => (format!("{} {by} use fallbacks", symbol(Severity::Warn)), Severity::Warn),
        (some, _) => (format!("{} {some} below R or W", symbol(Severity::Warn)), Severity::Warn),
    }
}

fn failing_cell(partitions: u32) -> (String, Severity) {
    match partitions {
        0 => ("0 ".into(), Severity::Ok),
        some => (format!("{some}{}", symbol(Severity::Critical)), Severity::Critical),
    }
}

fn tolerance_cell(it: &QuorumMeaning, _: &RenderContext<'_>) -> (String, Severity) {
    (format!("gets {}, puts {}", it.gets_survive, it.puts_survive), Severity::Ok)
}

fn overlap_cell(it: &QuorumMeaning, _: &RenderContext<'_>) -> (String, Severity) {
    (if it.overlaps { "always" } else { "not always" }.into(), Severity::Ok)
}
