//! The event log screen.

use crate::app::App;
use crate::event::ClickTarget;
use crate::state::{LogCoverage, LogEntry};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, clock, duration};
use crate::view::text::put;
use crate::view::theme::{Theme, symbol};
use crate::view::widgets::chrome::{
    self, SizeClass, TextLines, dim_if_stale, draw_panes, draw_top,
};
use crate::view::widgets::event_log;
use crate::view::widgets::frame::PaneRow;
use crate::view::widgets::table::RenderContext;
use ratatui_core::layout::Rect;

/// Draws the log view.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let list = |at: &RenderContext<'_>, inside: Rect, buf: &mut Canvas<'_>| {
        draw_entries(app, at, theme, inside, buf);
    };
    match SizeClass::from_area(area) {
        SizeClass::Tiny => chrome::draw_tiny(app, theme, area, buf, |at| tiny_lines(app, at)),
        SizeClass::Brief => chrome::draw_brief(app, theme, area, true, buf, list),
        SizeClass::Pane => chrome::draw_single_pane(app, theme, area, &title(app), buf, list),
        SizeClass::Full => {
            let Some((cluster, body)) = draw_top(app, theme, area, true, [1, 0, 0], buf) else {
                return;
            };
            let bands = [PaneRow::one(title(app), body.height.saturating_sub(2))];
            let inside = draw_panes(app, &bands, true, body, theme, buf);
            draw_entries(app, &RenderContext::new(app, cluster), theme, inside[0], buf);
            dim_if_stale(app, body, buf);
        }
    }
}

fn title(app: &App) -> String {
    let all = app.cluster().map_or(0, |cluster| cluster.log.newest_first().count());
    let sources = event_sources(app);
    match app.filter.is_empty() {
        true => format!("{all} events from {sources}; click one to jump to its time"),
        false => {
            format!(
                "{} of {all} events from {sources} matching /{}",
                app.events().len(),
                app.filter.text()
            )
        }
    }
}

/// Describes which nodes supplied the displayed events. If the connected node runs an older kvd
/// version, only that node's own events are available.
fn event_sources(app: &App) -> String {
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

fn tiny_lines(app: &App, at: &RenderContext<'_>) -> TextLines {
    let line = |entry: &&LogEntry| {
        let age = duration(at.now.saturating_sub(entry.at_ms));
        (format!("{age} {}", entry.text), entry.severity)
    };
    app.events().iter().map(line).collect()
}

/// Draws as many entries as fit, starting at the scroll offset.
fn draw_entries(
    app: &App,
    at: &RenderContext<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let events = app.events();
    if events.is_empty() {
        put(buf, area, area.x + 1, area.y, "no events", theme.dim());
    }
    for (y, entry) in (area.y..area.bottom()).zip(events.iter().skip(app.log_scroll)) {
        let age = format!("{} ago", duration(at.now.saturating_sub(entry.at_ms)));
        let (time, sign) = (clock(entry.at_ms), symbol(entry.severity));
        let line = Rect { y, height: 1, ..area };
        event_log::draw_entry(entry, &format!("{time}  {age:>10}  {sign}"), theme, line, buf);
        buf.add_click_region(Rect { y, height: 1, ..area }, ClickTarget::Time(entry.at_ms));
    }
}
