//! The bottom line of every view of a sparse cluster, which states what the view's numbers cover.

use crate::app::{App, Permissions, Screen};
use crate::view::text::width;
use crate::view::theme::Theme;
use ratatui::text::Span;

/// Returns the line, or `None` if the cluster is not sparse.
pub(crate) fn build(app: &App, theme: &Theme, max_width: u16) -> Option<Span<'static>> {
    let cluster = app.cluster().filter(|it| it.view.sparse)?;
    let can_page = app.permissions != Permissions::None && app.screen != Screen::Node;
    // An earlier sample may belong to another page than the chosen one.
    let is_chosen = can_page && app.paused_since().is_none();
    let page = if is_chosen { describe_page(app) } else { "Page".to_owned() };
    let keys = if can_page { "  <> page  o zone  u unhealthy" } else { "" };
    let (shown, all) = (cluster.nodes.len(), cluster.node_count());
    let scope = format!("{page}: rates and totals cover {shown} of {all} nodes");
    let forms = [format!("{scope}{keys}"), scope, format!("{page}: {shown}/{all} nodes")];
    let fitting = forms.into_iter().find(|form| width(form) <= usize::from(max_width));
    Some(Span::styled(fitting.unwrap_or_else(|| "page only".into()), theme.note_style()))
}

fn describe_page(app: &App) -> String {
    let query = &app.paging.query;
    let number = format!("Page {}", app.paging.number());
    let health = if query.unhealthy { "unhealthy" } else { "" };
    let parts = [number.as_str(), query.region.as_str(), query.zone.as_str(), health];
    Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join(", ")
}
