//! The event log screen.

use crate::app::App;
use crate::event::ClickTarget;
use crate::state::{LogCoverage, LogEntry};
use crate::view::context::{RenderContext, SizeClass};
use crate::view::number::{UNKNOWN, clock, format_millis};
use crate::view::widgets::event_log;
use crate::view::widgets::pane::{self, inset};
use crate::view::widgets::status_text::{StatusText, TextLines};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::widgets::Widget;

pub(crate) fn render(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let (app, theme) = (context.app, context.theme);
    match context.size {
        SizeClass::Tiny => {
            StatusText::tiny(build_tiny_lines(app, context), theme).render(area, buf)
        }
        SizeClass::Brief => render_entries(context, area, buf),
        SizeClass::Pane | SizeClass::Full => {
            render_entries(context, pane::render(&format_title(app), theme, area, buf), buf);
        }
    }
}

fn format_title(app: &App) -> String {
    let all = app.cluster().map_or(0, |cluster| cluster.log.newest_first().count());
    let sources = describe_event_sources(app);
    match app.filter.is_empty() {
        true => format!("{all} events from {sources}; click one to jump to its time"),
        false => {
            format!(
                "{} of {all} events from {sources} matching /{}",
                app.visible_log_entries().len(),
                app.filter.text()
            )
        }
    }
}

/// Describes which nodes supplied the displayed events. Only the connected node's events are
/// available in a large sparse cluster, and in a recording of an old release.
fn describe_event_sources(app: &App) -> String {
    let Some(cluster) = app.cluster() else { return UNKNOWN.into() };
    match cluster.log.coverage() {
        Some(LogCoverage { responded: 1.., unresponsive: unheard }) => match unheard.as_slice() {
            [] => "all nodes".into(),
            [(one, _)] => format!("all nodes except {one}"),
            more => format!("all but {} nodes", more.len()),
        },
        _ => format!("{} only", cluster.view.viewpoint),
    }
}

fn build_tiny_lines(app: &App, context: &RenderContext<'_>) -> TextLines {
    let line = |entry: &&LogEntry| {
        let age = format_millis(context.now.saturating_sub(entry.at_ms));
        (format!("{age} {}", entry.text), entry.severity)
    };
    app.visible_log_entries().iter().map(line).collect()
}

/// Renders as many log entries as fit, starting at the current scroll offset.
fn render_entries(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let (app, text_area) = (context.app, inset(area));
    let mut lines = Vec::new();
    for (entry, row) in app.visible_log_entries().into_iter().skip(app.log_scroll).zip(area.rows())
    {
        let age = format!("{} ago", format_millis(context.now.saturating_sub(entry.at_ms)));
        let time = format!("{}  {age:>10}", clock(entry.at_ms));
        lines.push(event_log::format_entry(entry, time, context.theme, text_area.width));
        context.add_click_region(row, ClickTarget::Time(entry.at_ms));
    }
    event_log::to_paragraph(lines).render(text_area, buf);
}
