//! The state that screens, widgets and table cells are rendered from.

use super::clicks::ClickMap;
use super::theme::Theme;
use crate::app::App;
use crate::event::ClickTarget;
use crate::state::{Cluster, Millis};
use ratatui::layout::Rect;
use std::cell::RefCell;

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

    pub(crate) fn has_borders(self) -> bool {
        matches!(self, Self::Pane | Self::Full)
    }
}

/// The inputs of one frame, and the clickable regions that its widgets have registered.
pub(crate) struct RenderContext<'a> {
    pub(crate) app: &'a App,
    pub(crate) cluster: &'a Cluster,
    pub(crate) theme: &'a Theme,
    pub(crate) size: SizeClass,
    /// The point in time being displayed, according to the connected node's clock.
    pub(crate) now: Millis,
    /// The point in time being displayed, according to the local clock.
    pub(crate) local_now: Millis,
    /// The largest current share of any node, which fills a share meter.
    pub(crate) largest_share: f64,
    clicks: RefCell<ClickMap>,
}

impl<'a> RenderContext<'a> {
    pub(crate) fn new(
        app: &'a App,
        cluster: &'a Cluster,
        theme: &'a Theme,
        size: SizeClass,
        clicks: ClickMap,
    ) -> Self {
        let local_now = app.displayed_time();
        let shares = cluster.nodes.iter().map(|node| cluster.current_share(node, local_now));
        let largest_share = shares.fold(0.0, f64::max);
        let now = cluster.connected_node_time(local_now);
        Self { app, cluster, theme, size, now, local_now, largest_share, clicks: clicks.into() }
    }

    pub(crate) fn add_click_region(&self, area: Rect, target: ClickTarget) {
        self.clicks.borrow_mut().add(area, target);
    }

    pub(crate) fn into_click_map(self) -> ClickMap {
        self.clicks.into_inner()
    }
}
