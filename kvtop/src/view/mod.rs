//! Renders the dashboard with ratatui. This module reads the application state but never modifies it.
//!
//! A screen is a function that splits its area with `Layout` and renders widgets into the parts.
//! To add one, add a [`Screen`] variant with its tab and key, and call the function from
//! `render_screen`, which supplies the header, the tabs and the key hints. `screens/log.rs` is a
//! short example.

mod clicks;
mod context;
pub mod number;
mod screens;
mod text;
pub mod theme;
mod widgets;

use crate::app::{App, Screen};
use context::{RenderContext, SizeClass};
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::widgets::Widget;
use screens::{
    dialog, help, keyspaces, lag, log, moves, node, nodes, output, overview, regions, requests,
    ring, traffic, unrecorded,
};
use theme::Theme;
use widgets::key_hints::KeyHints;
use widgets::status_line::StatusLine;
use widgets::{chrome, page_line, pane};

pub use clicks::ClickMap;
pub use screens::moves::op_state_name;
pub use widgets::health_summary::health_name;

/// The advice for a user whose endpoints do not respond.
pub const NO_CLUSTER_ADVICE: &str =
    "to connect to another node, pass --endpoint HOST:PORT; to start a local cluster, run: kvd dev";

/// Renders the dashboard into `area` and returns its clickable regions.
pub fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Buffer) -> ClickMap {
    let area = area.intersection(buf.area);
    let mut clicks = ClickMap::default();
    if area.is_empty() {
        return clicks;
    }

    let [above, last_line] = Layout::vertical([Fill(1), Length(1)]).areas(area);
    let mut screen = area;
    if let Some(page) = page_line::build(app, theme, area.width).filter(|_| !above.is_empty()) {
        page.render(last_line, buf);
        screen = above;
    }
    match app.help {
        Some(offset) => help::render(app, offset, theme, screen, buf),
        None => clicks = render_screen(app, theme, screen, buf),
    }

    // An overlay disables the clickable regions of the screen behind it.
    if let Some(output) = &app.shell.output {
        output::render(output, theme, area, buf);
        clicks = ClickMap::default();
    }
    if let Some(dialog) = &app.dialog {
        clicks = dialog::render(app, dialog, theme, area, buf);
    } else {
        StatusLine { app, theme }.render(last_line, buf);
    }
    theme.apply_ascii_fallback(buf);
    clicks
}

fn render_screen(app: &App, theme: &Theme, area: Rect, buf: &mut Buffer) -> ClickMap {
    let (size, mut clicks) = (SizeClass::from_area(area), ClickMap::default());
    let body = chrome::render(app, theme, size, area, buf, &mut clicks);
    let hints = size.has_borders().then(|| KeyHints::for_screen(app, theme, size, area.width));
    let Some(cluster) = app.cluster() else {
        let [_, last_line] = Layout::vertical([Fill(1), Length(1)]).areas(area);
        hints.render(last_line, buf);
        return clicks;
    };

    let render_body = match app.screen {
        Screen::Log => log::render,
        _ if cluster.is_unrecorded() => unrecorded::render,
        Screen::Overview => overview::render,
        Screen::Ring => ring::render,
        Screen::Lag => lag::render,
        Screen::Nodes => nodes::render,
        Screen::Keyspaces => keyspaces::render,
        Screen::Requests => requests::render,
        Screen::Regions => regions::render,
        Screen::Zones => regions::render_zones,
        Screen::Traffic => traffic::render,
        Screen::Moves => moves::render,
        Screen::Node => node::render,
    };
    let context = RenderContext::new(app, cluster, theme, size, clicks);
    render_body(&context, body, buf);
    hints.render(pane::footer(body), buf);
    if app.is_stale() {
        buf.set_style(body, theme.dim());
    }
    context.into_click_map()
}
