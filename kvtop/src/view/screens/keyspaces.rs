//! The keyspaces screen, which shows each keyspace's size, its request rates and its availability
//! under its current and alternative quorum settings.

use crate::state::{Severity, mode_name};
use crate::view::context::{RenderContext, SizeClass};
use crate::view::number::{UNKNOWN, bytes, count, rate};
use crate::view::text::truncate_to_width;
use crate::view::theme::severity_symbol;
use crate::view::widgets::columns::format_known;
use crate::view::widgets::pane::{self, inset};
use crate::view::widgets::status_text::{StatusText, TextLines};
use crate::view::widgets::table::{Column, RankedTable};
use crate::view::widgets::trends::{self, Trends};
use proto::v1::{KeyspaceUsage, KeyspaceView, Mode, QuorumMeaning};
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::Stylize;
use ratatui::widgets::Widget;

/// The height of the pane with the alternative quorums and their legend.
const OPTIONS_HEIGHT: u16 = 11;

/// The last column is shown only if a keyspace has a limit.
const KEYSPACE_COLUMNS: [Column<KeyspaceView>; 14] = [
    Column::left("name", 0, 7, format_name_cell),
    Column::right("N", 0, 1, |it, _| format_setting_cell(it, |it| it.n)),
    Column::right("R", 0, 1, |it, _| format_setting_cell(it, |it| it.r)),
    Column::right("W", 0, 1, |it, _| format_setting_cell(it, |it| it.w)),
    Column::left("mode", 3, 6, format_mode_cell),
    Column::left("gets", 0, 4, |it, _| format_availability_cell(it, it.gets_fail))
        .with_status_color(),
    Column::left("puts", 0, 4, format_puts_cell).with_status_color(),
    Column::left("one more failure", 1, 16, format_failure_margin_cell).with_status_color(),
    Column::right("keys", 2, 6, |view, context| {
        format_usage_cell(view, context, |it| Some(mark_if_estimate(it, count(it.live_keys?))))
    }),
    Column::right("size", 2, 7, |view, context| {
        format_usage_cell(view, context, |it| Some(mark_if_estimate(it, bytes(it.live_bytes?))))
    }),
    Column::right("reads/s", 4, 7, |view, context| {
        format_usage_cell(view, context, |it| it.reads_per_second.map(rate))
    }),
    Column::right("writes/s", 4, 8, |view, context| {
        format_usage_cell(view, context, |it| it.writes_per_second.map(rate))
    }),
    Column::left("last backup", 3, 0, |view, context| {
        (proto::format::last_backup(view, context.cluster.view.observed_at_ms), Severity::Ok)
    }),
    Column::left("limits", 1, 6, format_limits_cell),
];

/// The columns of the summary in the overview.
const SUMMARY_COLUMNS: [Column<KeyspaceView>; 5] = [
    Column::left("name", 0, 7, format_name_cell),
    Column::left("quorum", 2, 8, |view, _| {
        format_known(
            view.keyspace
                .as_ref()
                .map(|keyspace| format!("N{} R{} W{}", keyspace.n, keyspace.r, keyspace.w)),
        )
    }),
    Column::left("mode", 3, 6, format_mode_cell),
    Column::left("gets", 0, 4, |view, _| format_availability_cell(view, view.gets_fail))
        .with_status_color(),
    Column::left("puts", 0, 4, format_puts_cell).with_status_color(),
];

const QUORUM_COLUMNS: [Column<QuorumMeaning>; 8] = [
    Column::right("N", 0, 1, |it, _| (it.n.to_string(), Severity::Ok)),
    Column::right("R", 0, 1, |it, _| (it.r.to_string(), Severity::Ok)),
    Column::right("W", 0, 1, |it, _| (it.w.to_string(), Severity::Ok)),
    Column::left("mode", 2, 6, |it, _| (mode_name(it.mode()).into(), Severity::Ok)),
    Column::right("gets fail", 0, 9, |it, _| format_failing_partitions_cell(it.gets_fail)),
    Column::right("puts fail", 0, 9, |it, _| format_failing_partitions_cell(it.puts_fail)),
    Column::left("tolerated node failures", 3, 17, format_fault_tolerance_cell),
    Column::left("reads see latest write", 1, 23, format_quorum_overlap_cell),
];

pub(crate) fn render(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let theme = context.theme;
    match context.size {
        SizeClass::Tiny => StatusText::tiny(build_tiny_lines(context), theme).render(area, buf),
        SizeClass::Brief => build_table(context).render(area, buf),
        SizeClass::Pane => {
            build_table(context).render(pane::render("Keyspaces", theme, area, buf), buf)
        }
        SizeClass::Full => render_full(context, area, buf),
    }
}

fn render_full(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let theme = context.theme;
    let needed_height = context.cluster.view.keyspaces.len() as u16 + 1;
    let list_lines = needed_height.min(pane::inner(area).height.saturating_sub(9)).max(2);
    let [list, rest] = pane::split_top(area, list_lines);
    let has_charts = pane::inner(rest).height > OPTIONS_HEIGHT + trends::HEIGHT_MIN;
    let [options, charts] =
        pane::split_top(rest, if has_charts { OPTIONS_HEIGHT } else { rest.height });

    let name = context.app.selected_keyspace().unwrap_or(UNKNOWN);
    let title =
        format!("{}: alternative quorums, given current node states", truncate_to_width(name, 24));
    build_table(context).render(pane::render("Keyspaces", theme, list, buf), buf);
    render_quorum_options(context, name, pane::render(&title, theme, options, buf), buf);
    Trends::for_requests(context).render(charts, buf);
}

/// Renders the pane that summarizes the keyspaces in the overview.
pub(crate) fn render_summary_pane(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let mut rows = Vec::from_iter(&context.cluster.view.keyspaces);
    rows.sort_by_key(|view| view.gets_fail == 0 && view.puts_fail == 0);
    let inside = pane::render("Keyspaces", context.theme, area, buf);
    RankedTable::new(context, &SUMMARY_COLUMNS, rows, "keyspaces").render(inside, buf);
}

fn build_tiny_lines(context: &RenderContext<'_>) -> TextLines {
    let line = |view: &KeyspaceView| {
        let (text, level) = format_availability_cell(view, view.puts_fail.max(view.gets_fail));
        (format!("{} {text}", format_name_cell(view, context).0), level)
    };
    context.cluster.view.keyspaces.iter().map(line).collect()
}

fn build_table<'a>(context: &'a RenderContext<'a>) -> RankedTable<'a, KeyspaceView> {
    let rows = &context.cluster.view.keyspaces;
    let has_limits = rows.iter().any(|view| !format_limits_cell(view, context).0.is_empty());
    let columns = &KEYSPACE_COLUMNS[..KEYSPACE_COLUMNS.len() - usize::from(!has_limits)];
    RankedTable::new(context, columns, rows, "keyspaces")
        .select(Some(context.app.selected_keyspace_row()))
}

fn render_quorum_options(context: &RenderContext<'_>, name: &str, area: Rect, buf: &mut Buffer) {
    let Some(options) = context.cluster.quorum_options(name, context.local_now) else {
        return context.cluster.describe_missing("quorum analysis").dim().render(inset(area), buf);
    };
    let mut keyspaces = context.cluster.view.keyspaces.iter().flat_map(|view| &view.keyspace);
    let is_linearizable =
        keyspaces.any(|keyspace| keyspace.name == name && keyspace.mode() == Mode::Linearizable);
    let (options, words) = if is_linearizable {
        // The analysis reports the underlying strict quorums.
        let current = options
            .first()
            .map(|current| QuorumMeaning { mode: Mode::Linearizable.into(), ..*current });
        (
            Vec::from_iter(current),
            vec!["a linearizable keyspace always uses majority quorums".to_owned()],
        )
    } else {
        let words = vec![
            "first row = current settings; fail = number of unavailable partitions".to_owned(),
            "sloppy: fallbacks accept puts for down nodes, so gets may miss those puts".to_owned(),
            format!("to change: kvctl quorum set -k {name} --r 2 --w 2"),
        ];
        (options.to_vec(), words)
    };

    let [table, rest] = Layout::vertical([Length(options.len() as u16 + 1), Fill(1)]).areas(area);
    RankedTable::new(context, &QUORUM_COLUMNS, &options, "settings").render(table, buf);
    let legend = [String::new()].into_iter().chain(words).map(|text| (text, Severity::Ok));
    StatusText::new(legend.collect(), context.theme).render(inset(rest), buf);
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
        (0, 0) if let Some(worst @ 1..) = view.worst_failure_partitions => {
            (format!("{} {worst} below R or W", severity_symbol(Severity::Warn)), Severity::Warn)
        }
        (0, 0) if view.margin == Some(0) => ("no spare replica".into(), Severity::Warn),
        (0, 0) => ("no impact".into(), Severity::Ok),
        (0, by) => {
            (format!("{} {by} use fallbacks", severity_symbol(Severity::Warn)), Severity::Warn)
        }
        (without_spare, _) => {
            // No single failure affects all partitions without a spare replica, except in a tiny cluster.
            let affected = view
                .worst_failure_partitions
                .map_or_else(|| format!("up to {without_spare}"), |worst| worst.to_string());
            (format!("{} {affected} below R or W", severity_symbol(Severity::Warn)), Severity::Warn)
        }
    }
}

fn format_failing_partitions_cell(partitions: u32) -> (String, Severity) {
    match partitions {
        0 => ("0".into(), Severity::Ok),
        some => (format!("{} {some}", severity_symbol(Severity::Critical)), Severity::Critical),
    }
}

fn format_fault_tolerance_cell(it: &QuorumMeaning, _: &RenderContext<'_>) -> (String, Severity) {
    (format!("gets {}, puts {}", it.gets_survive, it.puts_survive), Severity::Ok)
}

fn format_quorum_overlap_cell(it: &QuorumMeaning, _: &RenderContext<'_>) -> (String, Severity) {
    let guarantee = if it.per_region { "in the same region" } else { "always" };
    (if it.overlaps { guarantee } else { "not always" }.into(), Severity::Ok)
}
