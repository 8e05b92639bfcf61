//! The keyspaces screen, which shows each keyspace's size, its request rates and its availability
//! under its current and alternative quorum settings.

use crate::app::App;
use crate::state::{Severity, mode_name};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, bytes, count, rate};
use crate::view::text::{area_below, draw_text, truncate_to_width};
use crate::view::theme::{Theme, severity_symbol};
use crate::view::widgets::chrome::{
    self, SizeClass, TextLines, dim_if_stale, draw_header_and_health, draw_lines, draw_panes,
};
use crate::view::widgets::frame::PaneRow;
use crate::view::widgets::table::{Column, RenderContext, RowTable};
use proto::v1::{KeyspaceUsage, KeyspaceView, QuorumMeaning};
use ratatui_core::layout::Rect;

/// The last column is shown only if a keyspace has a limit.
const KEYSPACE_COLUMNS: [Column<KeyspaceView>; 14] = [
    Column { title: "name", rank: 0, min_width: 10, align_right: false, cell: format_name_cell },
    Column {
        title: "N",
        rank: 0,
        min_width: 1,
        align_right: true,
        cell: |it, _| format_setting_cell(it, |it| it.n),
    },
    Column {
        title: "R",
        rank: 0,
        min_width: 1,
        align_right: true,
        cell: |it, _| format_setting_cell(it, |it| it.r),
    },
    Column {
        title: "W",
        rank: 0,
        min_width: 1,
        align_right: true,
        cell: |it, _| format_setting_cell(it, |it| it.w),
    },
    Column { title: "mode", rank: 3, min_width: 6, align_right: false, cell: format_mode_cell },
    Column {
        title: "gets",
        rank: 0,
        min_width: 9,
        align_right: false,
        cell: |it, _| format_availability_cell(it, it.gets_fail),
    },
    Column { title: "puts", rank: 0, min_width: 9, align_right: false, cell: format_puts_cell },
    Column {
        title: "one more failure",
        rank: 1,
        min_width: 16,
        align_right: false,
        cell: format_failure_margin_cell,
    },
    Column {
        title: "keys",
        rank: 2,
        min_width: 6,
        align_right: true,
        cell: |view, context| {
            format_usage_cell(view, context, |it| Some(mark_if_estimate(it, count(it.live_keys?))))
        },
    },
    Column {
        title: "size",
        rank: 2,
        min_width: 7,
        align_right: true,
        cell: |view, context| {
            format_usage_cell(view, context, |it| Some(mark_if_estimate(it, bytes(it.live_bytes?))))
        },
    },
    Column {
        title: "reads/s",
        rank: 4,
        min_width: 7,
        align_right: true,
        cell: |view, context| format_usage_cell(view, context, |it| it.reads_per_second.map(rate)),
    },
    Column {
        title: "writes/s",
        rank: 4,
        min_width: 8,
        align_right: true,
        cell: |view, context| format_usage_cell(view, context, |it| it.writes_per_second.map(rate)),
    },
    Column {
        title: "last backup",
        rank: 3,
        min_width: 0,
        align_right: false,
        cell: |view, context| {
            (proto::format::last_backup(view, context.cluster.view.observed_at_ms), Severity::Ok)
        },
    },
    Column { title: "limits", rank: 1, min_width: 6, align_right: false, cell: format_limits_cell },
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
        cell: |it, _| format_failing_partitions_cell(it.gets_fail),
    },
    Column {
        title: "puts fail",
        rank: 0,
        min_width: 9,
        align_right: true,
        cell: |it, _| format_failing_partitions_cell(it.puts_fail),
    },
    Column {
        title: "tolerated node failures",
        rank: 3,
        min_width: 17,
        align_right: false,
        cell: format_fault_tolerance_cell,
    },
    Column {
        title: "reads see latest write",
        rank: 1,
        min_width: 23,
        align_right: false,
        cell: format_quorum_overlap_cell,
    },
];

/// Draws the keyspaces view.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let table = |context: &RenderContext<'_>, inside: Rect, buf: &mut Canvas<'_>| {
        draw_keyspaces(app, context, theme, inside, buf);
    };
    match SizeClass::from_area(area) {
        SizeClass::Tiny => chrome::draw_tiny(app, theme, area, buf, build_tiny_lines),
        SizeClass::Brief => chrome::draw_brief(app, theme, area, true, buf, table),
        SizeClass::Pane => chrome::draw_single_pane(app, theme, area, "Keyspaces", buf, table),
        SizeClass::Full => draw_full(app, theme, area, buf),
    }
}

fn draw_full(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let Some((cluster, body)) = draw_header_and_health(app, theme, area, true, [1, 0, 0], buf)
    else {
        return;
    };
    let context = RenderContext::new(app, cluster);
    let free = body.height.saturating_sub(3);
    let needed_height = cluster.view.keyspaces.len() as u16 + 2;
    let upper = needed_height.min(free.saturating_sub(8)).max(3);
    let name = app.selected_keyspace().unwrap_or(UNKNOWN);
    let title =
        format!("{}: alternative quorums, given current node states", truncate_to_width(name, 24));
    let bands = [PaneRow::single("Keyspaces", upper), PaneRow::single(title, free - upper)];
    let inside = draw_panes(app, &bands, true, body, theme, buf);
    draw_keyspaces(app, &context, theme, inside[0], buf);
    draw_quorum_options(&context, name, theme, inside[1], buf);
    dim_if_stale(app, body, buf);
}

fn build_tiny_lines(context: &RenderContext<'_>) -> TextLines {
    let line = |view: &KeyspaceView| {
        let (text, level) = format_availability_cell(view, view.puts_fail.max(view.gets_fail));
        (format!("{} {text}", format_name_cell(view, context).0), level)
    };
    context.cluster.view.keyspaces.iter().map(line).collect()
}

fn draw_keyspaces(
    app: &App,
    context: &RenderContext<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let (rows, chosen) = (&context.cluster.view.keyspaces, Some(app.selected_keyspace_row()));
    let has_limits = rows.iter().any(|view| !format_limits_cell(view, context).0.is_empty());
    let columns = &KEYSPACE_COLUMNS[..KEYSPACE_COLUMNS.len() - usize::from(!has_limits)];
    RowTable { rows, from: 0, selected: chosen, noun: "keyspaces", columns }
        .draw(context, theme, area, buf);
}

fn draw_quorum_options(
    context: &RenderContext<'_>,
    name: &str,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let Some(options) = context.cluster.quorum_options(name, context.local_now) else {
        draw_text(buf, area, area.x + 1, area.y, "? waiting for quorum analysis", theme.dim());
        return;
    };
    let rows = Rect { height: area.height.min(options.len() as u16 + 1), ..area };
    RowTable { rows: options, from: 0, selected: None, noun: "settings", columns: &QUORUM_COLUMNS }
        .draw(context, theme, rows, buf);
    let words = [
        "first row = current settings; fail = number of unavailable partitions",
        "sloppy: fallbacks accept puts for down nodes, so gets may miss those puts",
        "",
        &format!("to change: kvctl quorum set -k {name} --r 2 --w 2"),
    ];
    let legend: TextLines = words.iter().map(|text| ((*text).to_owned(), Severity::Ok)).collect();
    draw_lines(&legend, theme, area_below(area, rows.height + 1), buf);
}

// === cells ===

fn format_name_cell(view: &KeyspaceView, _: &RenderContext<'_>) -> (String, Severity) {
    let name = view.keyspace.as_ref().map_or(UNKNOWN, |keyspace| &keyspace.name);
    (truncate_to_width(name, 24), Severity::Ok)
}

fn format_setting_cell(
    view: &KeyspaceView,
    select: fn(&proto::v1::Keyspace) -> u32,
) -> (String, Severity) {
    let text = view.keyspace.as_ref().map_or_else(|| UNKNOWN.into(), |it| select(it).to_string());
    (text, Severity::Ok)
}

fn format_usage_cell(
    view: &KeyspaceView,
    context: &RenderContext<'_>,
    format: fn(&KeyspaceUsage) -> Option<String>,
) -> (String, Severity) {
    let text = find_usage(view, context).and_then(format);
    text.map_or_else(|| (UNKNOWN.into(), Severity::Unknown), |text| (text, Severity::Ok))
}

fn find_usage<'a>(
    view: &KeyspaceView,
    context: &'a RenderContext<'_>,
) -> Option<&'a KeyspaceUsage> {
    context.cluster.keyspace_usage(&view.keyspace.as_ref()?.name, context.local_now)
}

fn format_puts_cell(view: &KeyspaceView, context: &RenderContext<'_>) -> (String, Severity) {
    match view.puts_fail == 0 && find_usage(view, context).is_some_and(|it| it.is_full) {
        true => (format!("{} full", severity_symbol(Severity::Warn)), Severity::Warn),
        false => format_availability_cell(view, view.puts_fail),
    }
}

fn format_limits_cell(view: &KeyspaceView, context: &RenderContext<'_>) -> (String, Severity) {
    let usage = find_usage(view, context);
    let text =
        view.keyspace.as_ref().map(|it| proto::format::limits(it, usage)).unwrap_or_default();
    let is_reached = usage.is_some_and(|it| it.is_full || it.is_throttled);
    (text, if is_reached { Severity::Warn } else { Severity::Ok })
}

fn mark_if_estimate(usage: &KeyspaceUsage, text: String) -> String {
    if usage.is_estimate { format!("~{text}") } else { text }
}

fn format_mode_cell(view: &KeyspaceView, _: &RenderContext<'_>) -> (String, Severity) {
    (view.keyspace.as_ref().map_or(UNKNOWN, |it| mode_name(it.mode())).into(), Severity::Ok)
}

/// Formats a keyspace's availability for a table cell. Shows `ok` if all partitions are available,
/// and otherwise the number of partitions in which requests fail.
fn format_availability_cell(view: &KeyspaceView, partitions: u32) -> (String, Severity) {
    match partitions {
        0 => ("ok".into(), Severity::Ok),
        some => (
            format!("{} {some}/{}", severity_symbol(Severity::Critical), view.partitions),
            Severity::Critical,
        ),
    }
}

/// Formats the table cell that shows how one more node failure would affect the keyspace.
fn format_failure_margin_cell(view: &KeyspaceView, _: &RenderContext<'_>) -> (String, Severity) {
    match (view.no_margin, view.by_fallbacks) {
        _ if view.gets_fail > 0 || view.puts_fail > 0 => {
            ("already failing".into(), Severity::Critical)
        }
        (0, 0) if view.margin == Some(0) => ("no spare replica".into(), Severity::Warn),
        (0, 0) => ("no impact".into(), Severity::Ok),
        (0, by) => {
            (format!("{} {by} use fallbacks", severity_symbol(Severity::Warn)), Severity::Warn)
        }
        (some, _) => {
            (format!("{} {some} below R or W", severity_symbol(Severity::Warn)), Severity::Warn)
        }
    }
}

fn format_failing_partitions_cell(partitions: u32) -> (String, Severity) {
    match partitions {
        0 => ("0 ".into(), Severity::Ok),
        some => (format!("{some}{}", severity_symbol(Severity::Critical)), Severity::Critical),
    }
}

fn format_fault_tolerance_cell(it: &QuorumMeaning, _: &RenderContext<'_>) -> (String, Severity) {
    (format!("gets {}, puts {}", it.gets_survive, it.puts_survive), Severity::Ok)
}

fn format_quorum_overlap_cell(it: &QuorumMeaning, _: &RenderContext<'_>) -> (String, Severity) {
    let guarantee = if it.per_region { "in the same region" } else { "always" };
    (if it.overlaps { guarantee } else { "not always" }.into(), Severity::Ok)
}
