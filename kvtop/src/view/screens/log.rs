//! The event log screen.

use crate::app::App;
use crate::event::ClickTarget;
use crate::state::{LogCoverage, LogEntry};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, clock, format_millis};
use crate::view::text::draw_text;
use crate::view::theme::Theme;
use crate::view::widgets::chrome::{
    self, SizeClass, TextLines, dim_if_stale, draw_header_and_health, draw_panes,
};
use crate::view::widgets::event_log;
use crate::view::widgets::frame::PaneRow;
use crate::view::widgets::table::RenderContext;
use ratatui_core::layout::Rect;

/// Draws the log view.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let list = |context: &RenderContext<'_>, inside: Rect, buf: &mut Canvas<'_>| {
        draw_entries(app, context, theme, inside, buf);
    };
    match SizeClass::from_area(area) {
        SizeClass::Tiny => {
            chrome::draw_tiny(app, theme, area, buf, |context| build_tiny_lines(app, context))
        }
        SizeClass::Brief => chrome::draw_brief(app, theme, area, true, buf, list),
        SizeClass::Pane => {
            chrome::draw_single_pane(app, theme, area, &format_title(app), buf, list)
        }
        SizeClass::Full => {
            let Some((cluster, body)) =
                draw_header_and_health(app, theme, area, true, chrome::HEADLINE_ONLY, buf)
            else {
                return;
            };
            let bands = [PaneRow::single(format_title(app), body.height.saturating_sub(2))];
            let inside = draw_panes(app, &bands, true, body, theme, buf);
            draw_entries(app, &RenderContext::new(app, cluster), theme, inside[0], buf);
            dim_if_stale(app, body, buf);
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

/// Describes which nodes supplied the displayed events. If the connected node runs an older kvd
/// version, only that node's own events are available.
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

/// Draws as many log entries as fit in the pane, starting at the current scroll offset.
fn draw_entries(
    app: &App,
    context: &RenderContext<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let events = app.visible_log_entries();
    if events.is_empty() {
        draw_text(buf, area, area.x + 1, area.y, "no events", theme.dim());
    }
    for (y, entry) in (area.y..area.bottom()).zip(events.iter().skip(app.log_scroll)) {
        let age = format!("{} ago", format_millis(context.now.saturating_sub(entry.at_ms)));
        let line = Rect { y, height: 1, ..area };
        event_log::draw_entry(
            entry,
            &format!("{}  {age:>10}", clock(entry.at_ms)),
            theme,
            line,
            buf,
        );
        buf.add_click_region(Rect { y, height: 1, ..area }, ClickTarget::Time(entry.at_ms));
    }
}
