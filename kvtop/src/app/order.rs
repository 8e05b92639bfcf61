//! Filtering and ordering of the displayed nodes.

use super::{App, Screen};
use crate::state::{Cluster, Filter, Node, Severity, SortColumn, Uid};
use proto::natural;
use std::cmp::{Ordering, Reverse};
use std::collections::BTreeSet;

impl App {
    /// Shows only the nodes that match the filter expression `text`.
    pub(super) fn set_filter(&mut self, text: &str) {
        self.filter = Filter::parse(text);
        // Clear the selection if the new filter hides the selected node.
        let hidden = self.selected_node().is_some_and(|node| !self.matches_filter(node));
        if hidden && self.screen != Screen::Node {
            self.selected = None;
        }
        self.reset_order();
    }

    /// Returns whether a node matches the filter.
    pub fn matches_filter(&self, node: &Node) -> bool {
        let now = self.cluster().map_or(0, |cluster| cluster.view.observed_at_ms);
        // A sparse cluster returns only the nodes in the chosen region and zone.
        (self.is_sparse() || self.paging.query.covers(&node.view))
            && (self.filter.is_empty()
                || self.filter.matches(&node.search_text(), |name| node.numeric_field(name, now)))
    }

    pub(super) fn sort_by(&mut self, sort: Option<SortColumn>, reversed: bool) {
        (self.sort, self.reversed) = (sort, reversed);
        self.reset_order();
    }

    /// Switches the node table to the next sort column. After the last column, restores the view's
    /// default order.
    pub(super) fn sort_by_next_column(&mut self) {
        let next = match self.sort {
            None => Some(SortColumn::ALL[0]),
            Some(sort) => {
                let place = SortColumn::ALL.iter().position(|it| *it == sort);
                place.and_then(|place| SortColumn::ALL.get(place + 1)).copied()
            }
        };
        self.sort_by(next, false);
    }

    /// Selects the next unhealthy node, wrapping around at the end of the list.
    pub(super) fn select_next_problem(&mut self) {
        let nodes = self.visible_nodes();
        let here = self.selected_row().map_or(0, |row| row + 1);
        let next = nodes.iter().cycle().skip(here).take(nodes.len());
        let uid =
            next.filter(|node| node.severity() > Severity::Ok).map(|node| node.uid.clone()).next();
        if uid.is_some() {
            self.select_node(uid);
        }
    }

    /// Re-sorts the nodes for the current screen, even if a node is selected.
    pub(super) fn reset_order(&mut self) {
        self.order.clear();
        self.update_order();
    }

    /// Sorts and filters the nodes. While a node is selected, existing rows keep their positions
    /// and new nodes are appended at the end.
    pub(super) fn update_order(&mut self) {
        let Some(cluster) = self.cluster() else { return };
        let known: BTreeSet<&Uid> = cluster.nodes.iter().map(|node| &node.uid).collect();
        let gone = self.selected.as_ref().is_some_and(|uid| !known.contains(uid));
        let selected = self.selected.as_ref().filter(|_| !gone);
        // The selected node stays visible even if it no longer matches the filter.
        let shown = |node: &&Node| selected == Some(&node.uid) || self.matches_filter(node);
        let sorted = self.sorted_nodes(cluster).into_iter().filter(shown);
        let sorted: Vec<Uid> = sorted.map(|node| node.uid.clone()).collect();
        let order = if selected.is_none() {
            sorted
        } else {
            let passing: BTreeSet<&Uid> = sorted.iter().collect();
            let stays = self.order.iter().filter(|uid| passing.contains(uid));
            let mut order: Vec<Uid> = stays.cloned().collect();
            let placed: BTreeSet<Uid> = order.iter().cloned().collect();
            order.extend(sorted.into_iter().filter(|uid| !placed.contains(uid)));
            order
        };
        self.order = order;
        if gone {
            self.selected = None;
            if self.screen == Screen::Node {
                self.screen = self.previous_screen;
            }
        }
    }

    /// Returns the nodes sorted by the user's chosen column, with ties broken by name. If no column
    /// is chosen, the view's default order applies, which lists unhealthy, lagging or unbalanced
    /// nodes first.
    fn sorted_nodes<'a>(&self, cluster: &'a Cluster) -> Vec<&'a Node> {
        let now = cluster.view.observed_at_ms;
        let order_of = if self.screen == Screen::Node { self.previous_screen } else { self.screen };
        let priority = |node: &Node| match order_of {
            Screen::Lag if node.is_behind() => (2, node.lag().age(now).unwrap_or(0)),
            Screen::Lag => node.lag().rank(now),
            Screen::Ring => node.imbalance_rank(),
            // Do not sort by latency: it changes constantly, and the rows would keep moving.
            Screen::Requests => (u8::from(node.is_failing()), 0),
            _ => {
                let has_warning = node.share_severity().max(node.disk_severity()) > Severity::Ok;
                (
                    node.severity() as u8,
                    2 * u64::from(has_warning) + u64::from(node.is_joining_or_leaving()),
                )
            }
        };
        let by_name = |a: &Node, b: &Node| natural::order(&a.view.name, &b.view.name);
        let compare = |a: &Node, b: &Node| -> Ordering {
            let by = match self.sort {
                Some(sort) => sort.compare(a, b, now),
                None => Reverse(priority(a)).cmp(&Reverse(priority(b))),
            };
            by.then_with(|| by_name(a, b))
        };
        let mut nodes: Vec<&Node> = cluster.nodes.iter().collect();
        nodes.sort_by(|a, b| if self.reversed { compare(b, a) } else { compare(a, b) });
        nodes
    }
}
