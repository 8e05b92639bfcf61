//! UI elements shared by all screens: the header, tabs, health summary and key hints. This module
//! also provides the layouts for small terminals.

use super::frame::{self, PaneRow};
use super::table::RenderContext;
use super::{header, health_summary};
use crate::app::{App, Permissions, Screen};
use crate::event::ClickTarget;
use crate::keymap::{Action, BINDINGS};
use crate::state::{Cluster, Severity};
use crate::view::canvas::Canvas;
use crate::view::number::format_interval;
use crate::view::text::{area_below, dim_area, draw_text, truncate_to_width, width};
use crate::view::theme::Theme;
use ratatui_core::layout::Rect;

/// The size class of the terminal, which determines the screen layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SizeClass {
    /// The terminal has space for only a few words, so only the most important status is shown.
    Tiny,
    /// The terminal has space for plain lines of text, but not for borders.
    Brief,
    /// The terminal has space for a single bordered pane.
    Pane,
    Full,
}

impl SizeClass {
    pub(crate) fn from_area(area: Rect) -> Self {
        match (area.width, area.height) {
            (..30, _) | (_, ..6) => Self::Tiny,
            (..50, _) | (_, ..12) => Self::Brief,
            (..72, _) | (_, ..20) => Self::Pane,
            _ => Self::Full,
        }
    }
}

/// The line counts of a health summary that consists of its headline.
pub(crate) const HEADLINE_ONLY: [usize; 3] = [1, 0, 0];

/// Lines of text, each with the severity that determines its style.
pub(crate) type TextLines = Vec<(String, Severity)>;

/// Draws a short health summary, followed by the lines that `content` returns. Lines that do not
/// fit are omitted.
pub(crate) fn draw_tiny(
    app: &App,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
    content: impl FnOnce(&RenderContext<'_>) -> TextLines,
) {
    let max_width = usize::from(area.width);
    let (level, glance) = health_summary::format_short_summary(app, max_width);
    draw_text(buf, area, area.x, area.y, &glance, theme.severity_style(level).patch(theme.bold()));
    let Some(cluster) = app.cluster() else { return };
    let rest = area_below(area, 1);
    let text_lines = content(&RenderContext::new(app, cluster));
    for (y, (text, level)) in
        (rest.y..rest.bottom()).zip(text_lines.iter().filter(|(text, _)| width(text) <= max_width))
    {
        draw_text(buf, rest, rest.x, y, text, theme.severity_style(*level));
    }
    dim_if_stale(app, rest, buf);
}

/// Draws the header and, if `with_health` is set, the health headline. Then calls `paint` to fill
/// the remaining area.
pub(crate) fn draw_brief(
    app: &App,
    theme: &Theme,
    area: Rect,
    with_health: bool,
    buf: &mut Canvas<'_>,
    paint: impl FnOnce(&RenderContext<'_>, Rect, &mut Canvas<'_>),
) {
    header::render(app, theme, area, buf);
    let text_lines = health_summary::build_lines(
        app,
        theme,
        usize::from(area.width),
        [usize::from(with_health), 0, 0],
    );
    let rest = area_below(area, 1);
    let rest = area_below(rest, health_summary::draw(&text_lines, rest, buf));
    let Some(cluster) = app.cluster() else { return };
    paint(&RenderContext::new(app, cluster), rest, buf);
    dim_if_stale(app, rest, buf);
}

/// Draws the header, the health headline and a single bordered pane. Then calls `paint` to fill the
/// pane.
pub(crate) fn draw_single_pane(
    app: &App,
    theme: &Theme,
    area: Rect,
    title: &str,
    buf: &mut Canvas<'_>,
    paint: impl FnOnce(&RenderContext<'_>, Rect, &mut Canvas<'_>),
) {
    let Some((cluster, body)) = draw_header_and_health(app, theme, area, false, HEADLINE_ONLY, buf)
    else {
        return;
    };
    let pane_rows = [PaneRow::single(title, body.height.saturating_sub(2))];
    let inside = draw_panes(app, &pane_rows, false, body, theme, buf);
    paint(&RenderContext::new(app, cluster), inside[0], buf);
    dim_if_stale(app, body, buf);
}

/// Formats the title of a node list, including its sort order and active filter. `default_order` is
/// the label to show if the user has not chosen a sort column.
pub(crate) fn format_list_title(app: &App, subject: &str, default_order: &str) -> String {
    let order = match (app.sort, app.reversed) {
        (None, false) => default_order.to_owned(),
        (None, true) => format!("{default_order} (reversed)"),
        (Some(sort), _) => format!("by {}", sort.header()),
    };
    let subject = match app.paging.query.location_name() {
        Some(location) => format!("{subject} in {location} (0 shows all)"),
        None => subject.to_owned(),
    };
    let all = app.cluster().map_or(0, |cluster| cluster.nodes.len());
    if app.filter.is_empty() {
        return format!("{subject}, {order}");
    }
    let (shown, filter) = (app.visible_nodes().len(), app.filter.text());
    format!("{subject}: {shown} of {all} match /{filter}, {order}")
}

/// Draws lines of text with a left margin of one column.
pub(crate) fn draw_lines(
    lines: &[(String, Severity)],
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let max_width = usize::from(area.width).saturating_sub(2);
    for (y, (text, level)) in (area.y..area.bottom()).zip(lines) {
        draw_text(
            buf,
            area,
            area.x + 1,
            y,
            &truncate_to_width(text, max_width),
            theme.severity_style(*level),
        );
    }
}

/// Draws the header and the health summary. Returns the cluster and the remaining area, or `None`
/// if no sample has arrived yet.
pub(crate) fn draw_header_and_health<'a>(
    app: &'a App,
    theme: &Theme,
    area: Rect,
    with_tabs: bool,
    lines: [usize; 3],
    buf: &mut Canvas<'_>,
) -> Option<(&'a Cluster, Rect)> {
    header::render(app, theme, area, buf);
    let mut rest = area_below(area, 1);
    if with_tabs {
        draw_tabs(app, theme, rest, buf);
        rest = area_below(rest, 1);
    }
    // Without a cluster, the summary is the only explanation on the screen.
    let lines = if app.cluster().is_some() { lines } else { [2, 3, 3] };
    let text_lines = health_summary::build_lines(app, theme, usize::from(area.width), lines);
    let rest = area_below(rest, health_summary::draw(&text_lines, rest, buf));
    let Some(cluster) = app.cluster() else {
        let keys = format_key_hints(app, usize::from(area.width), with_tabs);
        frame::draw_key_hints(&keys, area_below(area, area.height - 1), theme, buf);
        return None;
    };
    Some((cluster, rest))
}

pub(crate) fn draw_panes(
    app: &App,
    pane_rows: &[PaneRow],
    with_tabs: bool,
    body: Rect,
    theme: &Theme,
    buf: &mut Canvas<'_>,
) -> Vec<Rect> {
    frame::draw(
        body,
        pane_rows,
        &format_key_hints(app, usize::from(body.width), with_tabs),
        theme,
        buf,
    )
}

/// Draws the outline of a full-size view, and returns the pane inside it.
pub(crate) fn draw_outline(app: &App, body: Rect, theme: &Theme, buf: &mut Canvas<'_>) -> Rect {
    frame::draw_outline(body, &format_key_hints(app, usize::from(body.width), true), theme, buf)
}

/// Draws the view tabs in the first line of `area`. If they do not all fit, the active one stays visible.
fn draw_tabs(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let (tabs, available) = (app.tabs(), usize::from(area.width));
    let measure = |tabs: &[(Screen, &str, Action)], gap: usize| {
        tabs.iter().map(|(_, title, _)| title.len() + gap).sum::<usize>()
    };
    let gap = if measure(&tabs, 2) <= available { 2 } else { 1 };
    let active = tabs.iter().position(|(tab, ..)| *tab == app.screen.tab()).unwrap_or(0);
    let first = (0..active)
        .find(|first| measure(&tabs[*first..=active], gap) < available)
        .unwrap_or(active);

    let mut x = area.x + 1;
    if first > 0 {
        draw_text(buf, area, area.x, area.y, "‹", theme.note_style());
    }
    for (index, (_, title, action)) in tabs.iter().enumerate().skip(first) {
        let place = Rect::new(x, area.y, title.len() as u16, 1);
        if place.right() >= area.right() {
            draw_text(buf, area, area.right() - 1, area.y, "›", theme.note_style());
            return;
        }
        let (key, name) = title.split_at(1);
        draw_text(buf, area, x, area.y, key, theme.note_style());
        draw_text(
            buf,
            area,
            x + 1,
            area.y,
            name,
            if index == active { theme.bold() } else { theme.dim() },
        );
        if index == active {
            theme.highlight(Rect { x: x - 1, width: place.width + 2, ..place }, buf);
        }
        buf.add_click_region(place, ClickTarget::Key(*action));
        x = place.right() + gap as u16;
    }
}

/// Dims the screen area `body` if the cluster data is stale. The header and the health summary are
/// not dimmed.
pub(crate) fn dim_if_stale(app: &App, body: Rect, buf: &mut Canvas<'_>) {
    if app.is_stale() {
        dim_area(body, buf);
    }
}

/// Formats the footer's key hints, keeping the most important ones that fit in `max_width` columns.
/// The keys that switch views are included only if there is no tab bar.
pub(crate) fn format_key_hints(app: &App, max_width: usize, with_tabs: bool) -> String {
    let is_open = |action: Action| {
        let tab = Screen::TABS.into_iter().find(|(.., opens)| *opens == action);
        tab.map(|(screen, ..)| screen == app.screen)
    };
    let mut candidates: Vec<(usize, String)> = Vec::new();
    for (index, binding) in BINDINGS.iter().enumerate().filter(|(_, it)| !it.hint.is_empty()) {
        let hint = match binding.action {
            Action::Admin if !matches!(app.permissions, Permissions::Admin { .. }) => continue,
            Action::Regions if !app.has_regions() => continue,
            action if is_open(action).is_some_and(|open| open || with_tabs) => continue,
            Action::Enter if app.screen == Screen::Node => "Esc back".to_owned(),
            Action::Enter if matches!(app.screen, Screen::Moves | Screen::Traffic) => continue,
            Action::Down if matches!(app.screen, Screen::Moves | Screen::Traffic) => {
                "↑↓ scroll".to_owned()
            }
            Action::Filter | Action::Sort
                if matches!(
                    app.screen,
                    Screen::Moves
                        | Screen::Node
                        | Screen::Traffic
                        | Screen::Regions
                        | Screen::Zones
                ) =>
            {
                continue;
            }
            Action::Pause if app.paused_since().is_some() => "Space resume".to_owned(),
            Action::Slower => format!("{} {}", binding.hint, format_interval(app.interval)),
            _ => binding.hint.to_owned(),
        };
        candidates.push((index, hint));
    }
    // Help, quit and Tab have the highest priority. The keys that are least needed are dropped first.
    let rank = |index: usize| match BINDINGS[index].action {
        Action::Help | Action::Quit | Action::NextView => 0,
        Action::Slower => 4,
        Action::Pause | Action::Back | Action::Command => 3,
        action if is_open(action).is_some() => 2,
        _ => 1,
    };
    proto::sort::by_key(&mut candidates, |(index, _)| rank(*index));
    let mut taken: Vec<(usize, String)> = Vec::new();
    let mut length = 0;
    for (index, hint) in candidates {
        let longer = length + width(&hint) + 2;
        if longer + 4 <= max_width {
            length = longer;
            taken.push((index, hint));
        }
    }
    proto::sort::by_key(&mut taken, |(index, _)| *index);
    taken.into_iter().map(|(_, hint)| hint).collect::<Vec<_>>().join("  ")
}
