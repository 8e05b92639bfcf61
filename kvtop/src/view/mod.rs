//! Dashboard rendering. The code in this module reads the application state but never modifies it.

mod canvas;
pub mod number;
mod screens;
mod text;
pub mod theme;
mod widgets;

use crate::app::{App, Screen};
use canvas::Canvas;
use ratatui_core::buffer::Buffer;
use ratatui_core::layout::Rect;
use screens::{
    dialog, help, keyspaces, lag, log, moves, node, nodes, output, overview, requests, ring,
};
use theme::Theme;

pub use canvas::ClickMap;
pub use screens::moves::op_state_name;
pub use widgets::health_summary::health_name;

/// The advice for a user whose endpoints do not respond.
pub const NO_CLUSTER_ADVICE: &str =
    "to connect to another node, pass --endpoint HOST:PORT; to start a local cluster, run: kvd dev";

/// Draws the dashboard into `area` and returns its clickable regions.
pub fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Buffer) -> ClickMap {
    let area = area.intersection(buf.area);
    if area.is_empty() {
        return ClickMap::default();
    }
    let mut canvas = Canvas::new(buf);
    let on = &mut canvas;
    let body = widgets::page_line::draw(app, theme, area, on);
    match app.help {
        Some(from) => help::render(app, from, theme, body, on),
        None => match app.screen {
            Screen::Overview => overview::render(app, theme, body, on),
            Screen::Ring => ring::render(app, theme, body, on),
            Screen::Lag => lag::render(app, theme, body, on),
            Screen::Nodes => nodes::render_list(app, theme, body, on),
            Screen::Keyspaces => keyspaces::render(app, theme, body, on),
            Screen::Requests => requests::render(app, theme, body, on),
            Screen::Log => log::render(app, theme, body, on),
            Screen::Regions => screens::regions::render(app, theme, body, on),
            Screen::Zones => screens::regions::render_zones(app, theme, body, on),
            Screen::Traffic => screens::traffic::render(app, theme, body, on),
            Screen::Moves => moves::render(app, theme, body, on),
            Screen::Node => node::render(app, theme, body, on),
        },
    }
    if let Some(output) = &app.shell.output {
        output::render(output, theme, area, on);
    }
    if let Some(dialog) = &app.dialog {
        dialog::render(app, dialog, theme, area, on);
    } else if let Some(line) = &app.shell.line {
        output::draw_prompt(line, &app.shell.candidates, theme, area, on);
    } else if app.is_typing() {
        draw_filter_prompt(app, theme, area, on);
    } else if let Some(notice) = app.notice() {
        draw_status_line(&format!(" {notice}"), theme, area, on);
    }
    let click_map = canvas.finish();
    theme.apply_ascii_fallback(buf);
    click_map
}

/// Draws the filter input line, followed by example filter terms if there is space for them.
fn draw_filter_prompt(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let text = format!(" /{}_", app.filter.text());
    let keys = "zone:a  state!=up  lag>10s  disk>70   Enter apply  Esc clear ";
    let max_width = usize::from(area.width).saturating_sub(text::width(&text));
    let gap = max_width.saturating_sub(text::width(keys));
    let keys = if gap > 1 { " ".repeat(gap) + keys } else { String::new() };
    draw_status_line(&(text + &keys), theme, area, buf);
}

/// Draws `text` over the bottom line of the screen.
fn draw_status_line(text: &str, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let line = Rect { y: area.bottom() - 1, height: 1, ..area };
    let gap = usize::from(area.width).saturating_sub(text::width(text));
    buf.reset_area(line);
    text::draw_text(
        buf,
        line,
        line.x,
        line.y,
        &(text.to_owned() + &" ".repeat(gap)),
        theme.reversed(),
    );
}
