//! The kvctl command prompt and the pane with the command's output.

use crate::app::CommandOutput;
use crate::view::canvas::Canvas;
use crate::view::draw_status_line;
use crate::view::text::{draw_text, width};
use crate::view::theme::Theme;
use crate::view::widgets::frame::{self, PaneRow};
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// Draws a command's output over all of `area`.
pub(crate) fn render(output: &CommandOutput, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    buf.clear_for_overlay(area);
    let framed = area.height >= 6 && area.width >= 30;
    let inside = if framed {
        let status = output.exit_status.as_deref().unwrap_or("running");
        let band = [PaneRow::single(format!("{}  {status}", output.command), area.height - 2)];
        let keys = if output.exit_status.is_some() { "Esc close" } else { "Esc stop" };
        let foot = format!("{keys}  ↑↓←→ scroll  G end  : new command  y copy");
        frame::draw(area, &band, &foot, theme, buf)[0]
    } else {
        area
    };
    let from = output.scroll.first_visible_line(output.lines.len(), usize::from(inside.height));
    for (y, line) in (inside.y..inside.bottom()).zip(output.lines.iter().skip(from)) {
        let shown: String = line.chars().skip(output.column).collect();
        draw_text(buf, inside, inside.x, y, &shown, Style::new());
    }
    if output.lines.is_empty() {
        let text = if output.exit_status.is_some() { "no output" } else { "waiting for output" };
        draw_text(buf, inside, inside.x, inside.y, text, theme.dim());
    }
}

/// Draws the command prompt and its completion candidates in the bottom line.
pub(crate) fn draw_prompt(
    line: &str,
    candidates: &[String],
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let max_width = usize::from(area.width);
    let mut typed = format!(" :{line}_");
    // Keep the end of the line visible, because that is where the user is typing.
    while width(&typed) > max_width && !typed.is_empty() {
        typed.remove(0);
    }
    let mut more = String::new();
    for candidate in candidates {
        if width(&typed) + width(&more) + width(candidate) + 4 <= max_width {
            more = format!("{more}  {candidate}");
        }
    }
    draw_status_line(&format!("{typed} {more}"), theme, area, buf);
}
