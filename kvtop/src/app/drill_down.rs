//! Navigation from a region to its zones, and from a zone to its nodes.

use super::{App, Paging, Screen};
use proto::v1::ZoneView;

/// The selected rows of the region table and the zone table.
#[derive(Clone, Copy, Debug, Default)]
pub struct DrillDown {
    pub region_row: usize,
    pub zone_row: usize,
}

impl App {
    /// Returns the zones of the selected region, or all zones if the cluster has no regions.
    pub fn zones_of_selected_region(&self) -> Vec<ZoneView> {
        let Some(view) = self.cluster().map(|it| &it.view) else { return Vec::new() };
        let region = view.regions.get(self.drill_down.region_row);
        view.zones
            .iter()
            .filter(|zone| region.is_none_or(|it| it.name == zone.region))
            .cloned()
            .collect()
    }

    /// Opens the selected region or zone.
    pub(super) fn open_location(&mut self) {
        if self.screen == Screen::Regions {
            self.drill_down.zone_row = 0;
            return self.show_screen(Screen::Zones);
        }
        if let Some(zone) =
            self.zones_of_selected_region().into_iter().nth(self.drill_down.zone_row)
        {
            self.open_group(zone.region, zone.zone);
            self.show_screen(Screen::Nodes);
        }
    }

    /// Returns from the nodes of one zone to the zone table.
    pub(super) fn close_zone(&mut self) {
        self.paging = Paging::default();
        self.selected = None;
        self.show_screen(Screen::Zones);
    }
}
