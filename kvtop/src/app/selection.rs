//! Selection and keyboard navigation.

use super::{App, HELP_SCROLL_MAX, Screen};
use crate::state::{Node, Ring, Uid};

impl App {
    pub(super) fn move_cursor(&mut self, by: isize) {
        if let Some(line) = &mut self.help {
            let to = (*line as isize).saturating_add(by);
            *line = to.clamp(0, HELP_SCROLL_MAX as isize) as u16;
            return;
        }
        let scrolled = |from: usize, lines: usize| {
            let last = lines.saturating_sub(1);
            from.min(last).saturating_add_signed(by).min(last)
        };
        match self.screen {
            Screen::Moves => {
                self.moves_scroll = scrolled(self.moves_scroll, self.transfer_pair_count())
            }
            Screen::Regions => {
                let regions = self.cluster().map_or(0, |it| it.view.regions.len());
                self.drill_down.region_row = scrolled(self.drill_down.region_row, regions);
            }
            Screen::Zones => {
                self.drill_down.zone_row =
                    scrolled(self.drill_down.zone_row, self.zones_of_selected_region().len())
            }
            Screen::Traffic => {
                let report = self.cluster().and_then(|it| it.traffic(self.displayed_time()));
                let rows = report
                    .into_iter()
                    .flat_map(proto::traffic::sections)
                    .map(|it| it.rows.len())
                    .max();
                self.traffic_scroll = scrolled(self.traffic_scroll, rows.unwrap_or(0));
            }
            Screen::Log => {
                self.log_scroll = scrolled(self.log_scroll, self.visible_log_entries().len())
            }
            Screen::Keyspaces => {
                let row = scrolled(self.selected_keyspace_row(), self.keyspace_names().len());
                self.keyspace = self.keyspace_names().get(row).map(|name| (*name).to_owned());
            }
            _ => self.move_node_selection(by),
        }
    }

    fn move_node_selection(&mut self, by: isize) {
        let nodes = self.visible_nodes();
        let Some(last) = nodes.len().checked_sub(1) else {
            return;
        };
        let row = match self.selected_row() {
            Some(row) => (row as isize).saturating_add(by).clamp(0, last as isize) as usize,
            None if by == isize::MAX => last,
            None => 0,
        };
        let uid = nodes[row].uid.clone();
        self.select_node(Some(uid));
    }

    /// Returns the number of (source node, destination node) pairs that transfer data in the
    /// running operation. The Moves view shows one row per pair.
    fn transfer_pair_count(&self) -> usize {
        let moves = self.cluster().and_then(|cluster| cluster.operations(self.displayed_time()));
        moves.and_then(|moves| moves.in_progress().next()).map_or(0, |op| op.pairs.len())
    }

    /// Returns the node whose details a view shows: the selected one, or else the first in the table.
    pub fn focused_node(&self) -> Option<&Node> {
        self.selected_node().or_else(|| self.visible_nodes().into_iter().next())
    }

    /// Returns the keyspace names.
    fn keyspace_names(&self) -> Vec<&str> {
        let views = self.cluster().into_iter().flat_map(|cluster| &cluster.view.keyspaces);
        views.map(|view| view.keyspace.as_ref().map_or("", |it| it.name.as_str())).collect()
    }

    /// Returns the row index of the selected keyspace.
    pub fn selected_keyspace_row(&self) -> usize {
        let chosen = self.keyspace.as_deref();
        let index = self.keyspace_names().into_iter().position(|name| Some(name) == chosen);
        index.unwrap_or(0)
    }

    /// Returns the name of the selected keyspace, or `None` if there are no keyspaces.
    pub fn selected_keyspace(&self) -> Option<&str> {
        self.keyspace_names().get(self.selected_keyspace_row()).copied()
    }

    /// Returns the keyspace that the ring view shows for `node`, and its placement table. Until the user
    /// chooses a keyspace, this is the first one with replicas in the node's region.
    pub fn displayed_ring(&self, node: Option<&Node>) -> Option<(&str, &Ring)> {
        let cluster = self.cluster()?;
        let chosen = self.keyspace.as_deref();
        let chosen = chosen.and_then(|name| Some((name, cluster.ring_of_keyspace(name)?)));
        chosen.or_else(|| cluster.ring_of(node).map(|ring| (ring.keyspace.as_str(), ring)))
    }

    /// Shows the next or the previous keyspace in the ring view.
    pub(super) fn cycle_ring_keyspace(&mut self, step: isize) {
        let names = self.keyspace_names();
        let shown = self.displayed_ring(self.selected_node()).map(|(name, _)| name);
        let row = names.iter().position(|name| Some(*name) == shown).unwrap_or(0) as isize;
        let next = (row + step).checked_rem_euclid(names.len() as isize);
        self.keyspace = next.map(|row| names[row as usize].to_owned());
    }

    /// Opens the node detail view and saves the current screen so that the user can return to it.
    pub(super) fn open_node_details(&mut self) {
        let elsewhere =
            [Screen::Node, Screen::Moves, Screen::Keyspaces, Screen::Log, Screen::Traffic];
        if self.help.is_some() || elsewhere.contains(&self.screen) {
            return;
        }
        if self.selected.is_none() {
            let first = self.visible_nodes().first().map(|node| node.uid.clone());
            self.select_node(first);
        }
        if self.selected.is_some() {
            self.previous_screen = self.screen;
            self.screen = Screen::Node;
        }
    }

    pub(super) fn select_node(&mut self, uid: Option<Uid>) {
        self.selected = uid;
        self.update_order();
    }
}
