//! The key hints in the bottom line of a screen or an overlay.

use crate::app::{App, Permissions, Screen};
use crate::keymap::{Action, BINDINGS};
use crate::view::context::SizeClass;
use crate::view::number::format_interval;
use crate::view::text::width;
use crate::view::theme::Theme;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::text::{Line, Span};
use ratatui::widgets::Widget;

/// A line of hints, such as `q quit  ? help`, with the key of each highlighted.
pub(crate) struct KeyHints<'a> {
    hints: String,
    theme: &'a Theme,
}

impl<'a> KeyHints<'a> {
    /// Creates the line from hints that are separated by two spaces.
    pub(crate) fn new(hints: impl Into<String>, theme: &'a Theme) -> Self {
        Self { hints: hints.into(), theme }
    }

    pub(crate) fn for_screen(app: &App, theme: &'a Theme, size: SizeClass, max_width: u16) -> Self {
        Self::new(format_key_hints(app, max_width.into(), size == SizeClass::Full), theme)
    }
}

impl Widget for KeyHints<'_> {
    fn render(self, area: Rect, buf: &mut Buffer) {
        // The hints replace a part of a border, and must not inherit its style.
        let key_style = Style::reset().patch(self.theme.note_style()).patch(self.theme.bold());
        let action_style = Style::reset().patch(self.theme.dim());
        let mut line = Line::default();
        for hint in self.hints.split("  ") {
            if line.width() + width(hint) + 2 > usize::from(area.width) {
                break;
            }
            let (key, action) = hint.split_once(' ').unwrap_or((hint, ""));
            line.push_span(Span::styled(format!(" {key}"), key_style));
            line.push_span(Span::styled(format!(" {action} "), action_style));
        }
        line.render(area, buf);
    }
}

/// Formats the footer's key hints, keeping the most important ones that fit in `max_width` columns.
/// The keys that switch views are included only if there is no tab bar.
fn format_key_hints(app: &App, max_width: usize, with_tabs: bool) -> String {
    let is_open = |action: Action| {
        let tab = Screen::TABS.into_iter().find(|(.., opens)| *opens == action);
        tab.map(|(screen, ..)| screen == app.screen)
    };
    let mut candidates: Vec<(usize, String)> = Vec::new();
    for (index, binding) in BINDINGS.iter().enumerate().filter(|(_, it)| !it.hint.is_empty()) {
        let hint = match binding.action {
            Action::Admin if !matches!(app.permissions, Permissions::Admin { .. }) => continue,
            Action::PreviousMark if app.marks().iter().all(|mark| mark.severity.is_none()) => {
                continue;
            }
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
    candidates.sort_by_key(|(index, _)| rank(*index));
    let mut taken: Vec<(usize, String)> = Vec::new();
    let mut length = 0;
    for (index, hint) in candidates {
        let longer = length + width(&hint) + 2;
        if longer + 4 <= max_width {
            length = longer;
            taken.push((index, hint));
        }
    }
    taken.sort_by_key(|(index, _)| *index);
    taken.into_iter().map(|(_, hint)| hint).collect::<Vec<_>>().join("  ")
}
