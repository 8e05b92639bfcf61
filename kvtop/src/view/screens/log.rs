//! The event log screen.

use crate::app::App;
use crate::event::Target;
use crate::state::{Entry, Told};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, clock, duration};
use crate::view::text::put;
use crate::view::theme::{Theme, sign};
use crate::view::widgets::chrome::{self, Room, Said, boxes, outdated, top};
use crate::view::widgets::event_log;
use crate::view::widgets::frame::Band;
use crate::view::widgets::table::At;
use ratatui_core::layout::Rect;

/// Draws the log view.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let list = |at: &At<'_>, inside: Rect, buf: &mut Canvas<'_>| {
        entries(app, at, theme, inside, buf);
    };
    match Room::of(area) {
        Room::Tiny => chrome::tiny(app, theme, area, buf, |at| last_words(app, at)),
        Room::Brief => chrome::brief(app, theme, area, true, buf, list),
        Room::Pane => chrome::pane(app, theme, area, &title(app), buf, list),
        Room::Full => {
            let Some((cluster, body)) = top(app, theme, area, true, [1, 0, 0], buf) else {
                return;
            };
            let bands = [Band::one(title(app), body.height.saturating_sub(2))];
            let inside = boxes(app, &bands, true, body, theme, buf);
            entries(app, &At::of(app, cluster), theme, inside[0], buf);
            outdated(app, body, buf);
        }
    }
}

fn title(app: &App) -> String {
    let all = app.cluster().map_or(0, |cluster| cluster.log.newest().count());
    let whose = whose(app);
    match app.filter.is_empty() {
        true => format!("{all} events from {whose}; click one to jump to its time"),
        false => {
            format!("{} of {all} events from {whose} matching /{}", app.events().len(), app.filter.text())
        }
    }
}

/// Describes which nodes the events come from. An older kvd reports only its own events.
fn whose(app: &App) -> String {
    let Some(cluster) = app.cluster() else { return UNKNOWN.into() };
    match cluster.log.told() {
        Some(Told { heard: 1.., unheard }) => match unheard.as_slice() {
            [] => "all nodes".into(),
            [(one, _)] => format!("all nodes except {one}"),
            more => format!("all but {} nodes", more.len()),
        },
        _ => format!("{} only", cluster.view.viewpoint),
    }
}

fn last_words(app: &App, at: &At<'_>) -> Said {
    let line = |entry: &&Entry| {
        let age = duration(at.now.saturating_sub(entry.at_ms));
        (format!("{age} {}", entry.text), entry.level)
    };
    app.events().iter().map(line).collect()
}

/// Draws as many entries as fit, starting at the scroll offset.
fn entries(app: &App, at: &At<'_>, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let events = app.events();
    if events.is_empty() {
        put(buf, area, area.x + 1, area.y, "no events", theme.dim());
    }
    for (y, entry) in (area.y..area.bottom()).zip(events.iter().skip(app.events_from)) {
        let age = format!("{} ago", duration(at.now.saturating_sub(entry.at_ms)));
        let (time, sign) = (clock(entry.at_ms), sign(entry.level));
        let line = Rect { y, height: 1, ..area };
        event_log::line(entry, &format!("{time}  {age:>10}  {sign}"), theme, line, buf);
        buf.spot(Rect { y, height: 1, ..area }, Target::Moment(entry.at_ms));
    }
}
