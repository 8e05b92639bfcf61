//! The pane with the output of a kvctl command.

use crate::app::CommandOutput;
use crate::view::text::clip_to_width;
use crate::view::theme::Theme;
use crate::view::widgets::key_hints::KeyHints;
use crate::view::widgets::pane;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Stylize;
use ratatui::text::Line;
use ratatui::widgets::{Clear, Paragraph, Widget};

/// Renders a command's output over all of `area`.
pub(crate) fn render(output: &CommandOutput, theme: &Theme, area: Rect, buf: &mut Buffer) {
    Clear.render(area, buf);
    let mut inside = area;
    if area.height >= 6 && area.width >= 30 {
        let status = output.exit_status.as_deref().unwrap_or("running");
        inside = pane::render(&format!("{}  {status}", output.command), theme, area, buf);
        let escape = if output.exit_status.is_some() { "Esc close" } else { "Esc stop" };
        let hints = format!("{escape}  ↑↓←→ scroll  G end  : new command  y copy");
        KeyHints::new(hints, theme).render(pane::footer(area), buf);
    }
    if output.lines.is_empty() {
        let text = if output.exit_status.is_some() { "no output" } else { "waiting for output" };
        return text.dim().render(inside, buf);
    }

    let first = output.scroll.first_visible_line(output.lines.len(), inside.height.into());
    let lines = output.lines.iter().skip(first).take(inside.height.into()).map(|line| {
        let scrolled = String::from_iter(line.chars().skip(output.column));
        Line::raw(clip_to_width(&scrolled, inside.width.into()))
    });
    Paragraph::new(Vec::from_iter(lines)).render(inside, buf);
}
