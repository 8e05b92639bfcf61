//! Navigation between the node pages of a sparse cluster.

use super::{App, Permissions, Screen};
use crate::keymap::PageAction;
use crate::state::{Cluster, PageQuery};
use std::mem::{replace, take};

/// Maximum number of pages that can precede the current one. This covers 100,000 nodes.
const EARLIER_PAGES_MAX: usize = 1_000;

/// The page that the user has chosen.
#[derive(Clone, Debug, Default)]
pub struct Paging {
    pub query: PageQuery,
    /// The cursors of the preceding pages, which are kept because the server pages only forward.
    earlier: Vec<String>,
}

impl Paging {
    /// Returns the one-based page number.
    pub fn number(&self) -> usize {
        self.earlier.len() + 1
    }

    fn apply(&mut self, action: PageAction, cluster: &Cluster) {
        match action {
            PageAction::Next => {
                let next = &cluster.view.next_page;
                let has_next = !next.is_empty() && *next != self.query.after;
                if has_next && self.earlier.len() < EARLIER_PAGES_MAX {
                    self.earlier.push(replace(&mut self.query.after, next.clone()));
                }
            }
            PageAction::Previous => self.query.after = self.earlier.pop().unwrap_or_default(),
            PageAction::NextZone | PageAction::PreviousZone => {
                let mut rows = cluster.zone_summary();
                let here = rows.iter().position(|row| self.query.is_narrowed_to(row));
                let step = if action == PageAction::NextZone { 1 } else { rows.len() - 1 };
                let next = here.map_or(0, |here| (here + step) % rows.len());
                let row = take(&mut rows[next]);
                (self.query.region, self.query.zone) = (row.region, row.zone);
                self.rewind();
            }
            PageAction::ToggleUnhealthy => {
                self.query.unhealthy = !self.query.unhealthy;
                self.rewind();
            }
            PageAction::Reset => *self = Self::default(),
        }
    }

    fn rewind(&mut self) {
        self.query.after.clear();
        self.earlier.clear();
    }
}

impl App {
    /// Returns whether the latest sample came from a sparse cluster.
    pub fn is_sparse(&self) -> bool {
        self.live.as_ref().is_some_and(|cluster| cluster.view.sparse)
    }

    /// Returns the nodes to request. The detail view requests its node by name, because only then
    /// does the server collect the node's complete lag and liveness reports.
    pub(super) fn required_page(&self) -> PageQuery {
        match self.selected_node().filter(|_| self.screen == Screen::Node) {
            Some(node) => PageQuery { node: Some(node.view.name.clone()), ..PageQuery::default() },
            None => self.paging.query.clone(),
        }
    }

    /// Returns to the first page if the chosen region or zone has been removed or renamed, because
    /// every node would reject the next request for it.
    pub(super) fn reset_obsolete_page(&mut self) {
        let Some(live) = &self.live else { return };
        if !live.zone_summary().iter().any(|row| self.paging.query.is_narrowed_to(row)) {
            self.paging = Paging::default();
            self.show_notice("the selected region or zone no longer exists".into());
        }
    }

    /// Restricts the views to a zone, or to a region if `zone` is empty.
    pub(super) fn open_group(&mut self, region: String, zone: String) {
        self.paging = Paging::default();
        (self.paging.query.region, self.paging.query.zone) = (region, zone);
        self.select_node(None);
    }

    pub(super) fn change_page(&mut self, action: PageAction) {
        let Some(live) =
            self.live.as_mut().filter(|live| live.view.sparse || !action.needs_sparse_cluster())
        else {
            return;
        };
        if self.permissions == Permissions::None && live.view.sparse {
            self.notice = Some(("a replay shows only the recorded pages".into(), self.now));
            return;
        }
        if self.screen == Screen::Node {
            return;
        }
        let before = self.paging.query.clone();
        self.paging.apply(action, live);
        if self.paging.query != before {
            // The cursor belongs to the old page, so following it would skip nodes.
            live.view.next_page.clear();
            self.return_to_present();
            self.select_node(None);
        }
    }
}
