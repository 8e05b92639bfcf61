//! The lines above every screen: the header, the tabs and the health summary.

use super::header::Header;
use super::health_summary;
use crate::app::{App, Screen};
use crate::event::ClickTarget;
use crate::keymap::Action;
use crate::view::clicks::ClickMap;
use crate::view::context::SizeClass;
use crate::view::theme::Theme;
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Margin, Rect};
use ratatui::text::Span;
use ratatui::widgets::{Paragraph, StatefulWidget, Widget};

/// Renders the lines that `size` has space for, and returns the area below them.
pub(crate) fn render(
    app: &App,
    theme: &Theme,
    size: SizeClass,
    area: Rect,
    buf: &mut Buffer,
    clicks: &mut ClickMap,
) -> Rect {
    let tab_lines = u16::from(size == SizeClass::Full);
    let [header, tabs, rest] =
        Layout::vertical([Length(1), Length(tab_lines), Fill(1)]).areas(area);
    if size == SizeClass::Tiny {
        let (severity, text) = health_summary::format_short_summary(app, area.width.into());
        Span::styled(text, theme.severity_style(severity).patch(theme.bold())).render(header, buf);
        return rest;
    }
    Header { app, theme }.render(header, buf);
    if size == SizeClass::Full {
        TabBar { app, theme }.render(tabs, buf, clicks);
    }

    let lines = health_summary::build_lines(
        app,
        theme,
        area.width.into(),
        count_health_lines(app, size, area.height),
    );
    let [health, body] = Layout::vertical([Length(lines.len() as u16), Fill(1)]).areas(rest);
    Paragraph::new(lines).render(health, buf);
    body
}

/// The number of lines that the overview reserves for everything but its conditions.
const OVERVIEW_LINES_MIN: u16 = 20;

/// Returns the maximum number of lines for the headline, the details and the next step.
fn count_health_lines(app: &App, size: SizeClass, height: u16) -> [usize; 3] {
    match (app.screen, size) {
        // Without a cluster, the summary is the only explanation on the screen.
        _ if size.has_borders() && app.cluster().is_none() => [2, 3, 3],
        (Screen::Overview | Screen::Nodes | Screen::Traffic, SizeClass::Brief) => [2, 3, 2],
        (Screen::Node, SizeClass::Brief) => [0, 0, 0],
        (Screen::Overview, SizeClass::Pane) => [1, 3, 2],
        (Screen::Overview, SizeClass::Full) => {
            [1, height.saturating_sub(OVERVIEW_LINES_MIN).clamp(2, 8).into(), 2]
        }
        (Screen::Nodes, SizeClass::Full) => [2, (height / 2).into(), 2],
        _ => [1, 0, 0],
    }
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

/// The tabs of the views. Unlike ratatui's `Tabs`, it scrolls to keep the active tab visible, and
/// reports where each tab is.
struct TabBar<'a> {
    app: &'a App,
    theme: &'a Theme,
}

impl StatefulWidget for TabBar<'_> {
    type State = ClickMap;

    fn render(self, area: Rect, buf: &mut Buffer, clicks: &mut ClickMap) {
        let Self { app, theme } = self;
        let (tabs, available) = (app.tabs(), usize::from(area.width));
        let measure = |tabs: &[(Screen, &str, Action)], gap: usize| {
            tabs.iter().map(|(_, title, _)| title.len() + gap).sum::<usize>()
        };
        let gap = if measure(&tabs, 2) <= available { 2 } else { 1 };
        let active = tabs.iter().position(|(tab, ..)| *tab == app.screen.tab()).unwrap_or(0);
        let first = (0..active)
            .find(|first| measure(&tabs[*first..=active], gap) < available)
            .unwrap_or(active);

        if first > 0 {
            Span::styled("‹", theme.note_style()).render(area, buf);
        }
        let mut x = area.x + 1;
        for (index, (_, title, action)) in tabs.iter().enumerate().skip(first) {
            let tab = Rect::new(x, area.y, title.len() as u16, 1);
            if tab.right() >= area.right() {
                Span::styled("›", theme.note_style()).into_right_aligned_line().render(area, buf);
                return;
            }
            let (key, name) = title.split_at(1);
            let style = if index == active { theme.bold() } else { theme.dim() };
            (Span::styled(key, theme.note_style()) + Span::styled(name, style)).render(tab, buf);
            if index == active {
                theme.highlight(tab.outer(Margin::new(1, 0)), buf);
            }
            clicks.add(tab, ClickTarget::Key(*action));
            x = tab.right() + gap as u16;
        }
    }
}
