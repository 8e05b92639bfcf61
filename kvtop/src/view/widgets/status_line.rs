//! The bottom line, which shows a prompt or a notice in place of the key hints.

use crate::app::App;
use crate::view::text::{clip_to_width, keep_end, width};
use crate::view::theme::Theme;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::text::Line;
use ratatui::widgets::{Clear, Widget};

/// The command prompt, the filter prompt or a notice. It renders nothing if there is none.
pub(crate) struct StatusLine<'a> {
    pub(crate) app: &'a App,
    pub(crate) theme: &'a Theme,
}

impl Widget for StatusLine<'_> {
    fn render(self, area: Rect, buf: &mut Buffer) {
        let (app, max_width) = (self.app, usize::from(area.width));
        let text = if let Some(line) = &app.shell.line {
            format_command_prompt(line, &app.shell.candidates, max_width)
        } else if app.is_typing() {
            format_filter_prompt(app.filter.text(), max_width)
        } else if let Some(notice) = app.notice() {
            format!(" {notice}")
        } else {
            return;
        };
        Clear.render(area, buf);
        Line::styled(clip_to_width(&text, max_width), self.theme.reversed()).render(area, buf);
    }
}

/// Formats the command being typed, followed by the completion candidates that fit.
fn format_command_prompt(line: &str, candidates: &[String], max_width: usize) -> String {
    let mut text = format!("{} ", keep_end(&format!(" :{line}_"), max_width));
    for candidate in candidates {
        if width(&text) + width(candidate) + 3 <= max_width {
            text = format!("{text}  {candidate}");
        }
    }
    text
}

/// Formats the filter being typed, followed by example terms if there is space for them.
fn format_filter_prompt(filter: &str, max_width: usize) -> String {
    const EXAMPLES: &str = "zone:a  state!=up  lag>10s  disk>70   Enter apply  Esc clear ";
    let text = format!(" /{filter}_");
    match max_width.saturating_sub(width(&text) + width(EXAMPLES)) {
        gap @ 2.. => format!("{text}{:gap$}{EXAMPLES}", ""),
        _ => text,
    }
}
