//! The bottom line of every view of a sparse cluster, which states what the view's numbers cover.

use crate::app::{App, Permissions, Screen};
use crate::view::canvas::Canvas;
use crate::view::text::{draw_text, width};
use crate::view::theme::Theme;
use ratatui_core::layout::Rect;

/// Draws the line if the cluster is sparse, and returns the area above it.
pub(crate) fn draw(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) -> Rect {
    let Some(cluster) = app.cluster().filter(|it| it.view.sparse && area.height > 1) else {
        return area;
    };
    let can_page = app.permissions != Permissions::None && app.screen != Screen::Node;
    // An earlier sample may belong to another page than the chosen one.
    let is_chosen = can_page && app.paused_since().is_none();
    let page = if is_chosen { describe_page(app) } else { "Page".to_owned() };
    let keys = if can_page { "  <> page  o zone  u unhealthy" } else { "" };
    let (shown, all) = (cluster.nodes.len(), cluster.node_count());
    let scope = format!("{page}: rates and totals cover {shown} of {all} nodes");
    let forms = [format!("{scope}{keys}"), scope, format!("{page}: {shown}/{all} nodes")];
    let fitting = forms.iter().find(|form| width(form) <= usize::from(area.width));
    let text = fitting.map_or("page only", String::as_str);
    draw_text(buf, area, area.x, area.bottom() - 1, text, theme.note_style());
    Rect { height: area.height - 1, ..area }
}

fn describe_page(app: &App) -> String {
    let query = &app.paging.query;
    let number = format!("Page {}", app.paging.number());
    let health = if query.unhealthy { "unhealthy" } else { "" };
    let parts = [number.as_str(), query.region.as_str(), query.zone.as_str(), health];
    Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join(", ")
}
