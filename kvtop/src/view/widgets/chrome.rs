//! The parts that all screens share: header, tabs, health summary, key hints and small layouts.

use super::frame::{self, Band};
use super::table::At;
use super::{header, health_summary};
use crate::app::{App, Rights, Screen};
use crate::event::Target;
use crate::keymap::{Action, BINDINGS};
use crate::state::{Cluster, Level};
use crate::view::canvas::Canvas;
use crate::view::number::interval;
use crate::view::text::{below, fade, put, shorten, width};
use crate::view::theme::Theme;
use ratatui_core::layout::Rect;

/// The layout size class of the terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Room {
    /// Only a few words about the most important fact.
    Tiny,
    /// Plain lines without borders.
    Brief,
    /// A single bordered pane.
    Pane,
    Full,
}

impl Room {
    pub(crate) fn of(area: Rect) -> Self {
        match (area.width, area.height) {
            (..30, _) | (_, ..6) => Self::Tiny,
            (..50, _) | (_, ..12) => Self::Brief,
            (..72, _) | (_, ..20) => Self::Pane,
            _ => Self::Full,
        }
    }
}

/// Lines of text, each with the severity that determines its style.
pub(crate) type Said = Vec<(String, Level)>;

/// Draws a short health summary, followed by the lines that `content` returns. Lines that do not
/// fit are omitted.
pub(crate) fn tiny(
    app: &App,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
    say: impl FnOnce(&At<'_>) -> Said,
) {
    let room = usize::from(area.width);
    let (level, glance) = health_summary::glance(app, room);
    put(buf, area, area.x, area.y, &glance, theme.level(level).patch(theme.bold()));
    let Some(cluster) = app.cluster() else { return };
    let rest = below(area, 1);
    let said = say(&At::of(app, cluster));
    for (y, (text, level)) in
        (rest.y..rest.bottom()).zip(said.iter().filter(|(text, _)| width(text) <= room))
    {
        put(buf, rest, rest.x, y, text, theme.level(*level));
    }
    outdated(app, rest, buf);
}

/// Draws the header and, if `with_health` is set, the health headline. `paint` draws the rest.
pub(crate) fn brief(
    app: &App,
    theme: &Theme,
    area: Rect,
    judged: bool,
    buf: &mut Canvas<'_>,
    paint: impl FnOnce(&At<'_>, Rect, &mut Canvas<'_>),
) {
    header::render(app, theme, area, buf);
    let said =
        health_summary::lines(app, theme, usize::from(area.width), [usize::from(judged), 0, 0]);
    let rest = below(area, 1);
    let rest = below(rest, health_summary::draw(&said, rest, buf));
    let Some(cluster) = app.cluster() else { return };
    paint(&At::of(app, cluster), rest, buf);
    outdated(app, rest, buf);
}

/// Draws the header, the health headline and a single pane that `paint` fills.
pub(crate) fn pane(
    app: &App,
    theme: &Theme,
    area: Rect,
    title: &str,
    buf: &mut Canvas<'_>,
    paint: impl FnOnce(&At<'_>, Rect, &mut Canvas<'_>),
) {
    let Some((cluster, body)) = top(app, theme, area, false, [1, 0, 0], buf) else {
        return;
    };
    let bands = [Band::one(title, body.height.saturating_sub(2))];
    let inside = boxes(app, &bands, false, body, theme, buf);
    paint(&At::of(app, cluster), inside[0], buf);
    outdated(app, body, buf);
}

/// Returns the title of a node list, including its sort order and active filter. `default_order`
/// describes the order used when the user has not chosen one.
pub(crate) fn order(app: &App, what: &str, by_itself: &str) -> String {
    let order = match (app.sort, app.reversed) {
        (None, false) => by_itself.to_owned(),
        (None, true) => format!("{by_itself} (reversed)"),
        (Some(sort), _) => format!("by {}", sort.head()),
    };
    let all = app.cluster().map_or(0, |cluster| cluster.nodes.len());
    match app.filter.is_empty() {
        true => format!("{what}, {order}"),
        false => {
            format!("{what}, {order}: {} of {all} match /{}", app.nodes().len(), app.filter.text())
        }
    }
}

/// Draws lines of text with a left margin of one column.
pub(crate) fn lines(lines: &[(String, Level)], theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let room = usize::from(area.width).saturating_sub(2);
    for (y, (text, level)) in (area.y..area.bottom()).zip(lines) {
        put(buf, area, area.x + 1, y, &shorten(text, room), theme.level(*level));
    }
}

/// Draws the header and the health summary. Returns the cluster and the remaining area, or `None`
/// if no sample has arrived yet.
pub(crate) fn top<'a>(
    app: &'a App,
    theme: &Theme,
    area: Rect,
    with_tabs: bool,
    lines: [usize; 3],
    buf: &mut Canvas<'_>,
) -> Option<(&'a Cluster, Rect)> {
    header::render(app, theme, area, buf);
    let mut rest = below(area, 1);
    if with_tabs {
        tabs(app, theme, rest, buf);
        rest = below(rest, 1);
    }
    let said = health_summary::lines(app, theme, usize::from(area.width), lines);
    let rest = below(rest, health_summary::draw(&said, rest, buf));
    let Some(cluster) = app.cluster() else {
        let keys = hints(app, usize::from(area.width), with_tabs);
        put(buf, area, area.x, area.bottom() - 1, &keys, theme.dim());
        return None;
    };
    Some((cluster, rest))
}

pub(crate) fn boxes(
    app: &App,
    bands: &[Band],
    with_tabs: bool,
    body: Rect,
    theme: &Theme,
    buf: &mut Canvas<'_>,
) -> Vec<Rect> {
    debug_assert!(frame::height(bands) <= body.height, "the panes must fit in the available height");
    frame::draw(body, bands, &hints(app, usize::from(body.width), with_tabs), theme, buf)
}

/// Draws the view tabs in the first line of `area`, with the active tab in brackets.
pub(crate) fn tabs(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let open = |screens: &[Screen]| screens.contains(&app.screen);
    let views = [
        ("1Overview", Action::Overview, open(&[Screen::Overview])),
        ("2Ring", Action::Ring, open(&[Screen::Ring])),
        ("3Lag", Action::Lag, open(&[Screen::Lag])),
        ("4Nodes", Action::Nodes, open(&[Screen::Nodes, Screen::Node])),
        ("5Keyspaces", Action::Keyspaces, open(&[Screen::Keyspaces])),
        ("6Requests", Action::Requests, open(&[Screen::Requests])),
        ("7Moves", Action::Moves, open(&[Screen::Moves])),
        ("8Log", Action::Log, open(&[Screen::Log])),
        ("?", Action::Help, false),
    ];
    let mut x = area.x;
    for (name, action, open) in views {
        let (text, style) = match open {
            true => (format!("[{name}]"), theme.bold()),
            false => (format!(" {name} "), theme.dim()),
        };
        let end = put(buf, area, x, area.y, &text, style);
        buf.spot(Rect::new(x, area.y, end - x, 1), Target::Key(action));
        x = end + 1;
    }
}

/// Dims the body if the data is stale. The header and the health summary stay undimmed.
pub(crate) fn outdated(app: &App, body: Rect, buf: &mut Canvas<'_>) {
    if app.stale() {
        fade(body, buf);
    }
}

/// Returns as many of the most important key hints as fit in `room` columns. The keys that switch
/// views are included only if there is no tab bar.
pub(crate) fn hints(app: &App, room: usize, with_tabs: bool) -> String {
    let is_open = |action| {
        let views = [
            (Action::Overview, Screen::Overview),
            (Action::Ring, Screen::Ring),
            (Action::Lag, Screen::Lag),
            (Action::Nodes, Screen::Nodes),
            (Action::Keyspaces, Screen::Keyspaces),
            (Action::Requests, Screen::Requests),
            (Action::Moves, Screen::Moves),
            (Action::Log, Screen::Log),
        ];
        views.into_iter().find(|(view, _)| *view == action).map(|(_, it)| it == app.screen)
    };
    let mut wanted: Vec<(usize, String)> = Vec::new();
    for (place, binding) in BINDINGS.iter().enumerate().filter(|(_, it)| !it.hint.is_empty()) {
        let hint = match binding.action {
            Action::Admin if !matches!(app.rights, Rights::Admin { .. }) => continue,
            action if is_open(action).is_some_and(|open| open || with_tabs) => continue,
            Action::Enter if app.screen == Screen::Node => "Esc back".to_owned(),
            Action::Enter if app.screen == Screen::Moves => continue,
            Action::Down if app.screen == Screen::Moves => "↑↓ scroll".to_owned(),
            Action::Filter | Action::Sort if matches!(app.screen, Screen::Moves | Screen::Node) => {
                continue;
            }
            Action::Pause if app.paused_since().is_some() => "Space resume".to_owned(),
            Action::Slower => format!("{} {}", binding.hint, interval(app.interval)),
            _ => binding.hint.to_owned(),
        };
        wanted.push((place, hint));
    }
    // Help and quit have the highest priority. The keys that are least needed are dropped first.
    let rank = |place: usize| match BINDINGS[place].action {
        Action::Help | Action::Quit => 0,
        Action::Slower => 4,
        Action::Pause | Action::Back | Action::Command => 3,
        action if is_open(action).is_some() => 2,
        _ => 1,
    };
    proto::sort::by_key(&mut wanted, |(place, _)| rank(*place));
    let mut taken: Vec<(usize, String)> = Vec::new();
    let mut length = 0;
    for (place, hint) in wanted {
        let longer = length + width(&hint) + 2;
        if longer + 4 <= room {
            length = longer;
            taken.push((place, hint));
        }
    }
    proto::sort::by_key(&mut taken, |(place, _)| *place);
    taken.into_iter().map(|(_, hint)| hint).collect::<Vec<_>>().join("  ")
}
