//! Which nodes are on screen, and in what order.

use super::{App, Screen};
use crate::state::{Cluster, Filter, Level, Node, Sort, Uid};
use proto::natural;
use std::cmp::{Ordering, Reverse};
use std::collections::BTreeSet;

impl App {
    /// Shows only nodes for which `text` holds.
    pub(super) fn set_filter(&mut self, text: &str) {
        self.filter = Filter::of(text);
        // Who asks for others lets go of this one.
        let hidden = self.node().is_some_and(|node| !self.passes(node));
        if hidden && self.screen != Screen::Node {
            self.selected = None;
        }
        self.sort_anew();
    }

    /// Whether the filter holds for a node.
    pub fn passes(&self, node: &Node) -> bool {
        let now = self.cluster().map_or(0, |cluster| cluster.view.observed_at_ms);
        self.filter.is_empty() || self.filter.holds(&node.haystack(), |name| node.number(name, now))
    }

    pub(super) fn sort_by(&mut self, sort: Option<Sort>, reversed: bool) {
        (self.sort, self.reversed) = (sort, reversed);
        self.sort_anew();
    }

    /// Through all columns, and then as the view does by itself.
    pub(super) fn sort_by_next(&mut self) {
        let next = match self.sort {
            None => Some(Sort::ALL[0]),
            Some(sort) => {
                let place = Sort::ALL.iter().position(|it| *it == sort);
                place.and_then(|place| Sort::ALL.get(place + 1)).copied()
            }
        };
        self.sort_by(next, false);
    }

    /// Selects the next node below that is not well, and from the last the first.
    pub(super) fn next_problem(&mut self) {
        let nodes = self.nodes();
        let here = self.selected_row().map_or(0, |row| row + 1);
        let next = nodes.iter().cycle().skip(here).take(nodes.len());
        let uid = next.filter(|node| node.level() > Level::Ok).map(|node| node.uid.clone()).next();
        if uid.is_some() {
            self.select(uid);
        }
    }

    /// Sorts as this screen does, though a node is selected.
    pub(super) fn sort_anew(&mut self) {
        self.order.clear();
        self.arrange();
    }

    /// Sorts, and leaves out what the filter does. While a node is selected no row may jump under the
    /// operator's eyes: new nodes are added at the end.
    pub(super) fn arrange(&mut self) {
        let Some(cluster) = self.cluster() else { return };
        let known: BTreeSet<&Uid> = cluster.nodes.iter().map(|node| &node.uid).collect();
        let gone = self.selected.as_ref().is_some_and(|uid| !known.contains(uid));
        let selected = self.selected.as_ref().filter(|_| !gone);
        // The selected one stays, whatever becomes of it.
        let shown = |node: &&Node| selected == Some(&node.uid) || self.passes(node);
        let sorted = self.sorted(cluster).into_iter().filter(shown);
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
                self.screen = self.behind;
            }
        }
    }

    /// By the column that was asked for; else problems, the worst lag or the furthest from fair
    /// first. Equals by name.
    fn sorted<'a>(&self, cluster: &'a Cluster) -> Vec<&'a Node> {
        let now = cluster.view.observed_at_ms;
        let order_of = if self.screen == Screen::Node { self.behind } else { self.screen };
        let badness = |node: &Node| match order_of {
            Screen::Lag => node.lag().badness(now),
            Screen::Ring => node.unfairness(),
            // Latencies change all the time, and rows should not.
            Screen::Requests => (u8::from(node.is_failing()), 0),
            _ => (node.level() as u8, 0),
        };
        let by_name = |a: &Node, b: &Node| natural::order(&a.seen.name, &b.seen.name);
        let compare = |a: &Node, b: &Node| -> Ordering {
            let by = match self.sort {
                Some(sort) => sort.compare(a, b, now),
                None => Reverse(badness(a)).cmp(&Reverse(badness(b))),
            };
            by.then_with(|| by_name(a, b))
        };
        let mut nodes: Vec<&Node> = cluster.nodes.iter().collect();
        proto::sort::by(
            &mut nodes,
            |a, b| if self.reversed { compare(b, a) } else { compare(a, b) },
        );
        nodes
    }
}
