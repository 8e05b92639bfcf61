//! Summarizes a sparse cluster for `status`: node counts by zone, and the first unhealthy nodes.

use super::differences;
use super::nodes::{append_conditions, build_node_table};
use crate::advice::add_current_flags;
use crate::config::Settings;
use crate::connection::Connection;
use crate::connection::views::Freshness;
use crate::error::Failure;
use crate::output::render_text;
use crate::output::table::{Cell, Table, Tone};
use crate::printable::escape_control_chars;
use proto::format::share_percent;
use proto::natural;
use proto::shell::quoted;
use proto::v1::{ClusterView, NodePage, NodeView, ZoneView};
use schemars::JsonSchema;
use serde::Serialize;

const UNHEALTHY_SHOWN: u32 = 20;
const ZONES_SHOWN: usize = 50;

/// The number of nodes in one zone, by state.
#[derive(Debug, JsonSchema, Serialize)]
pub(super) struct ZoneJson {
    /// Empty if the cluster has never named a region.
    region: String,
    zone: String,
    nodes: u32,
    nodes_up: u32,
    nodes_joining: u32,
    nodes_leaving: u32,
    nodes_drained: u32,
    nodes_disk_full: u32,
    nodes_lost_data: u32,
    share_ratio: f64,
}

impl ZoneJson {
    pub(super) fn from_view(zone: &ZoneView) -> Self {
        Self {
            region: zone.region.clone(),
            zone: zone.zone.clone(),
            nodes: zone.nodes,
            nodes_up: zone.nodes_up,
            nodes_joining: zone.nodes_joining,
            nodes_leaving: zone.nodes_leaving,
            nodes_drained: zone.nodes_drained,
            nodes_disk_full: zone.nodes_disk_full,
            nodes_lost_data: zone.nodes_lost_data,
            share_ratio: zone.share_ratio,
        }
    }
}

/// Fetches the first unhealthy nodes of a sparse cluster, or every node of a full mesh.
pub(super) async fn fetch(connection: &Connection) -> Result<ClusterView, Failure> {
    let page = NodePage { limit: UNHEALTHY_SHOWN, unhealthy: true, ..Default::default() };
    connection.fetch_page_or_mesh(Freshness::Recent, &page).await
}

/// Builds the zone table. If there are too many zones to show, those with problems come first.
pub(super) fn build_zone_table(view: &ClusterView) -> Table {
    let mut zones = Vec::from_iter(&view.zones);
    if zones.len() > ZONES_SHOWN {
        zones.sort_by_key(|zone| zone.nodes_up == zone.nodes && describe_states(zone).is_empty());
        zones.truncate(ZONES_SHOWN);
    }
    let mut table = Table::new(&["REGION", "ZONE", "UP", "SHARE", "NOTES"]);
    let or = |text: &str, empty: &str| Cell::from(if text.is_empty() { empty } else { text });
    for zone in zones {
        let tone = if zone.nodes_up < zone.nodes { Tone::Warning } else { Tone::Plain };
        table.add_row(vec![
            or(&zone.region, "default"),
            or(&zone.zone, "-"),
            Cell::with_tone(format!("{}/{}", zone.nodes_up, zone.nodes), tone),
            share_percent(zone.owned_ratio.unwrap_or(zone.share_ratio)).into(),
            or(&describe_states(zone).join(", "), "-"),
        ]);
    }
    table
}

fn describe_states(zone: &ZoneView) -> Vec<String> {
    let counts = [
        (zone.nodes_joining, "joining"),
        (zone.nodes_leaving, "leaving"),
        (zone.nodes_drained, "draining"),
        (zone.nodes_disk_full, "disk full"),
        (zone.nodes_lost_data, "syncing"),
    ];
    let present = counts.into_iter().filter(|(count, _)| *count > 0);
    present.map(|(count, state)| format!("{count} {state}")).collect()
}

/// Renders the text below the zone table: the unhealthy nodes and the commands that list more.
pub(super) fn render_footer(settings: &Settings, view: &ClusterView) -> String {
    let mut text = String::new();
    if view.zones.len() > ZONES_SHOWN {
        text += &format!("showing {ZONES_SHOWN} of {} zones\n", view.zones.len());
    }
    if !view.nodes.is_empty() {
        let mut table = build_node_table(settings, view.observed_at_ms, &view.nodes);
        append_conditions(&mut table, &view.nodes);
        text += &render_text(settings, "\nunhealthy nodes:\n", &table);
    }
    let hint = |line: &str| format!("{}\n", escape_control_chars(&add_current_flags(line)));
    text.push('\n');
    if !view.next_page.is_empty() {
        let command = format!("kvctl nodes list --unhealthy --after {}", quoted(&view.next_page));
        text += &hint(&format!("more unhealthy nodes: {command}"));
    }
    text + &hint("all nodes: kvctl nodes list")
}

/// Describes the changes between two results of [`fetch`]. In a sparse cluster, a node that enters
/// or leaves the view has changed its health rather than its membership.
pub(super) fn describe_changes(old: &ClusterView, new: &ClusterView, ascii: bool) -> Vec<String> {
    if !old.sparse && !new.sparse {
        return differences::describe_changes(old, new, ascii);
    }
    let mut lines = Vec::new();
    if old.sparse && new.sparse {
        for node in new.nodes.iter().filter(|node| is_excluded(old, node)) {
            let reason =
                if node.why.is_empty() { String::new() } else { format!(": {}", node.why) };
            lines.push(format!(
                "{} is unhealthy: {}{reason}",
                node.name,
                node.conditions.join(", ")
            ));
        }
        let recovered = old.nodes.iter().filter(|node| is_excluded(new, node));
        lines.extend(recovered.map(|node| format!("{} is no longer unhealthy", node.name)));
    }
    let totals = describe_totals(new);
    if describe_totals(old) != totals {
        lines.push(totals);
    }
    let intersect = |view: &ClusterView, other: &ClusterView| {
        let mut view = view.clone();
        view.nodes.retain(|node| contains(other, node));
        view
    };
    lines.extend(differences::describe_changes(&intersect(old, new), &intersect(new, old), ascii));
    lines
}

fn describe_totals(view: &ClusterView) -> String {
    let mut all = ZoneView::default();
    for zone in &view.zones {
        all.nodes += zone.nodes;
        all.nodes_up += zone.nodes_up;
        all.nodes_joining += zone.nodes_joining;
        all.nodes_leaving += zone.nodes_leaving;
        all.nodes_drained += zone.nodes_drained;
        all.nodes_disk_full += zone.nodes_disk_full;
        all.nodes_lost_data += zone.nodes_lost_data;
    }
    let mut parts = vec![format!("{}/{} nodes up", all.nodes_up, all.nodes)];
    parts.extend(describe_states(&all));
    parts.join(", ")
}

fn contains(view: &ClusterView, node: &NodeView) -> bool {
    view.nodes.iter().any(|other| other.name == node.name)
}

/// Returns whether a node is absent from the view, and cannot be on a later page either.
fn is_excluded(view: &ClusterView, node: &NodeView) -> bool {
    !contains(view, node)
        && (view.next_page.is_empty() || natural::order(&node.name, &view.next_page).is_le())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::NodeState;

    fn make_view(listed: &str, next_page: &str, nodes_up: u32) -> ClusterView {
        let (state, conditions) = (NodeState::Down.into(), vec!["NODE_DOWN".into()]);
        ClusterView {
            sparse: true,
            nodes: vec![NodeView { name: listed.into(), state, conditions, ..Default::default() }],
            zones: vec![ZoneView { nodes: 200, nodes_up, ..Default::default() }],
            next_page: next_page.into(),
            ..Default::default()
        }
    }

    #[test]
    fn node_has_recovered_only_if_it_cannot_be_on_a_later_page() {
        let old = make_view("n10", "", 199);
        assert_eq!(
            describe_changes(&old, &make_view("n2", "", 199), true),
            ["n2 is unhealthy: NODE_DOWN", "n10 is no longer unhealthy"]
        );
        assert_eq!(
            describe_changes(&old, &make_view("n2", "n2", 198), true),
            ["n2 is unhealthy: NODE_DOWN", "198/200 nodes up"]
        );
    }

    #[test]
    fn truncated_zone_table_keeps_the_zones_with_problems() {
        let mut zones = vec![ZoneView { nodes: 2, nodes_up: 2, ..Default::default() }; 80];
        zones[79].nodes_disk_full = 1;
        let table = build_zone_table(&ClusterView { zones, ..Default::default() });
        let text = table.render_aligned(false, false);
        assert_eq!(text.lines().count(), 1 + ZONES_SHOWN);
        assert!(text.contains("1 disk full"), "{text}");
    }
}
