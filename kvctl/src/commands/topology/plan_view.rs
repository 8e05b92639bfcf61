//! Prints plans and the differences between two plans.

use crate::advice;
use crate::config::{Settings, StreamProperties};
use crate::error::Failure;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{CommandResult, Detail, Envelope};
use crate::plan_file::{Node, Plan, SCHEMA};
use crate::printable::escape_control_chars;
use proto::format::share_percent;
use proto::plan::{
    becomes, facts, keeps_placement, losses, moves, node_row, nodes_by_change, zone_rows,
};
use proto::v1::{self, ClusterView, PlanNode};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of nodes listed in a plan's summary table by default. The nodes most affected by
/// the plan are listed first.
const NODES_SHOWN: usize = 12;

/// Maximum number of zones listed by default in the summary of a plan with many nodes.
const ZONES_SHOWN: usize = 24;

/// Wraps a plan in the standard JSON envelope.
pub(crate) fn wrap_in_envelope<'a>(view: &ClusterView, plan: &'a Plan) -> Envelope<&'a Plan> {
    let ring = Some(plan.base.ring.clone());
    Envelope { ring, ..Envelope::from_view(SCHEMA.name, view, plan) }
}

/// Prints a cluster change plan in the selected output format.
pub(crate) fn print(
    settings: &Settings,
    envelope: &Envelope<&Plan>,
    cluster: &str,
) -> Result<(), Failure> {
    let plan = envelope.data;
    let summary = plan.to_proto_summary();
    let name = (!plan.digest.is_empty()).then(|| plan.short_name().to_owned()); // none if empty
    let result = CommandResult {
        envelope,
        heading: String::new(),
        table: build_node_table(settings, &Vec::from_iter(&summary.nodes)),
        names: name.into_iter().collect(),
    };
    result.print_as(settings, &render(settings, plan, cluster, settings.stdout))
}

/// Renders a plan as human-readable text.
pub(crate) fn render(
    settings: &Settings,
    plan: &Plan,
    cluster: &str,
    stream: StreamProperties,
) -> String {
    let (cluster, ring) = (escape_control_chars(cluster), escape_control_chars(&plan.base.ring));
    if plan.lines.is_empty() {
        return format!(
            "nothing to change: cluster {cluster} on layout {ring} is already in the requested \
             state\n"
        );
    }
    let name = escape_control_chars(plan.short_name());
    let mut text = format!("plan {name} for {cluster} on layout {ring} (nothing changed yet)\n");
    for line in &plan.lines {
        text += &format!("  {}\n", escape_control_chars(line));
    }
    let summary = plan.to_proto_summary();
    for (name, description) in facts(&summary, settings.ascii) {
        text += &format!("  {name:<7}  {}\n", escape_control_chars(&description));
    }
    let marked = |text: &str, tone: Tone| {
        tone.style(stream.color).apply_to(escape_control_chars(text)).to_string()
    };
    let (warning, alarm) = if settings.ascii { ("!", "X") } else { ("▲", "✖") };
    for message in &plan.warnings {
        let message = advice::add_current_flags(message);
        text += &format!("  {}\n", marked(&format!("{warning} {message}"), Tone::Warning));
    }
    for loss in losses(&summary) {
        text += &format!("  {}\n", marked(&format!("{alarm} {loss}"), Tone::Alarm));
    }
    if keeps_placement(&summary) && Detail::of(settings) != Detail::Wide {
        return text;
    }
    text + &render_zones(settings, &summary, stream) + &render_nodes(settings, &summary, stream)
}

/// Describes how the effects of the `current` plan differ from those of the `previous` plan, with
/// one line per difference.
pub(crate) fn describe_differences(previous: &Plan, current: &Plan) -> Vec<String> {
    let mut lines = Vec::new();
    let mut differ = |what: &str, previous: String, current: String| {
        if previous != current {
            lines.push(format!("{what}: was {previous}; now {current}"));
        }
    };
    differ("layout", previous.base.ring.clone(), current.base.ring.clone());
    let partitions = |plan: &Plan| (1_u64 << plan.partition_bits_after.min(63)).to_string();
    differ("partitions", partitions(previous), partitions(current));
    let (old, new) = (previous.to_proto_summary(), current.to_proto_summary());
    differ("moves", moves(&old), moves(&new));
    let words = |list: &[String]| if list.is_empty() { "none".into() } else { list.join("; ") };
    differ("changes", words(&previous.lines), words(&current.lines));
    differ("lost", words(&losses(&old)), words(&losses(&new)));
    differ(
        "minimum live replicas",
        previous.min_live_copies.to_string(),
        current.min_live_copies.to_string(),
    );
    let by_name = BTreeMap::from_iter(current.nodes.iter().map(|node| (node.name.as_str(), node)));
    for node in &previous.nodes {
        let same = by_name.get(node.name.as_str()).copied();
        let after = same.map_or_else(|| "not in the plan".into(), describe_share_after);
        differ(&node.name, describe_share_after(node), after);
        if let Some(same) = same {
            let [was, now] = [node, same].map(|node| node.weight_after.to_string());
            differ(&format!("{} weight", node.name), was, now);
            differ(
                &format!("{} zone", node.name),
                node.zone_after.clone(),
                same.zone_after.clone(),
            );
        }
    }
    let known = BTreeSet::from_iter(previous.nodes.iter().map(|node| node.name.as_str()));
    for node in current.nodes.iter().filter(|node| !known.contains(node.name.as_str())) {
        differ(&node.name, "not in the plan".into(), describe_share_after(node));
    }
    lines
}

fn render_zones(settings: &Settings, plan: &v1::Plan, stream: StreamProperties) -> String {
    let (wide, rows) = (Detail::of(settings) == Detail::Wide, zone_rows(plan, settings.ascii));
    if rows.is_empty() {
        return String::new();
    }
    let shown = if wide { rows.len() } else { rows.len().min(ZONES_SHOWN) };
    let more = format_omitted_rows(rows.len() - shown);
    let mut table = Table::new(&["ZONE", "NODES", "SHARE", "COPIES", "DATA AFTER", "DISK MAX"]);
    for row in rows.into_iter().take(shown) {
        table.add_row(row.into_iter().map(Cell::from).collect());
    }
    table.render(wide, stream) + &more + "\n"
}

fn format_omitted_rows(count: usize) -> String {
    if count == 0 { String::new() } else { format!("({count} more with -o wide)\n") }
}

fn render_nodes(settings: &Settings, plan: &v1::Plan, stream: StreamProperties) -> String {
    let wide = Detail::of(settings) == Detail::Wide;
    let mut nodes = if wide { Vec::from_iter(&plan.nodes) } else { nodes_by_change(plan) };
    let shown = if wide { nodes.len() } else { nodes.len().min(NODES_SHOWN) };
    let more = format_omitted_rows(nodes.split_off(shown).len());
    if nodes.is_empty() {
        return String::new();
    }
    build_node_table(settings, &nodes).render(wide, stream) + &more
}

fn build_node_table(settings: &Settings, nodes: &[&PlanNode]) -> Table {
    let mut table = Table::new(&[
        "NODE",
        "SHARE",
        "COPIES",
        "DATA AFTER",
        "DISK AFTER",
        "+ZONE",
        "+WEIGHT",
        "+FAIR AFTER",
        "+COPIES IN",
        "+ADDRESS",
    ]);
    for node in nodes {
        let mut cells = node_row(node, settings.ascii).to_vec();
        cells.extend([
            becomes(&node.zone, &node.zone_after, settings.ascii),
            becomes(&node.weight.to_string(), &node.weight_after.to_string(), settings.ascii),
            share_percent(node.fair_ratio_after),
            node.copies_in.to_string(),
            node.address.clone(),
        ]);
        table.add_row(cells.into_iter().map(Cell::from).collect());
    }
    table
}

fn describe_share_after(node: &Node) -> String {
    format!("{} share, {} copies", share_percent(node.share_ratio_after), node.copies_after)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::GlobalArgs;
    use crate::plan_file::tests::sample_plan;

    fn format_safety_line(plan: &Plan) -> String {
        proto::plan::safety(&plan.to_proto_summary())
    }

    fn make_settings(ascii: bool) -> Settings {
        let flags = GlobalArgs { ascii, ..GlobalArgs::default() };
        Settings::resolve(&flags, &|_| None).unwrap()
    }

    #[test]
    fn plan_shows_moves_safety_and_resulting_shares() {
        let expected = "\
plan 9f9f9f9f for prod on layout 118 (nothing changed yet)
  + n13 zone a
  - n7 (dead)
  moves    77 of 384 copies, 91.6 GiB
  safety   data would be LOST, see below; peak disk 63%
  time     about 26m03s at 60.0 MiB/s
  ▲ n10 stays 12% above its share
  ✖ removing n7 loses data in logs: 2 partitions with no live replica, 5 partitions whose latest writes may exist only on that node
NODE  SHARE        COPIES   DATA AFTER  DISK AFTER
n7    8.3% → 0     32 → 0   0 B         ?
n13   0 → 6.5%     0 → 25   25.0 GiB    25%
n10   9.4% → 6.8%  36 → 26  26.0 GiB    26%
";
        assert_eq!(
            render(&make_settings(false), &sample_plan(), "prod", StreamProperties::default()),
            expected
        );
        let plain =
            render(&make_settings(true), &sample_plan(), "prod", StreamProperties::default());
        assert!(plain.is_ascii(), "{plain}");
    }

    #[test]
    fn safety_line_is_consistent_with_the_details() {
        let safe = Plan { losses: Vec::new(), forces: Vec::new(), ..sample_plan() };
        assert_eq!(format_safety_line(&safe), "no partition loses a live replica; peak disk 63%");
        // Dropping a keyspace loses data even though no node is lost.
        let dropped = Plan { losses: Vec::new(), ..sample_plan() };
        assert!(format_safety_line(&dropped).starts_with("data would be LOST, see below; "));
        let zones = |zones: &[(&str, &str)]| {
            let node = |(zone, after): &(&str, &str)| {
                let (zone, zone_after) = ((*zone).to_owned(), (*after).to_owned());
                Node { zone, zone_after, ..sample_plan().nodes.remove(0) }
            };
            let nodes = zones.iter().map(node).collect();
            let description =
                format_safety_line(&Plan { nodes, disk_peak_ratio: 0.0, ..safe.clone() });
            description.trim_start_matches("no partition loses a live replica").to_owned()
        };
        assert_eq!(
            zones(&[("a", "a"), ("b", "b"), ("c", "")]),
            "; the nodes will span only 2 zones"
        );
        assert_eq!(zones(&[("a", "a"), ("b", "a")]), "; the nodes will span only 1 zone");
        // Three zones remain, so the replicas still span three zones.
        let four = [("a", "a"), ("b", "b"), ("c", "c"), ("d", "")];
        assert_eq!(zones(&four), "");
    }

    #[test]
    fn empty_plan_reports_nothing_to_change() {
        let plan = Plan { lines: Vec::new(), ..sample_plan() };
        let description = render(&make_settings(false), &plan, "prod", StreamProperties::default());
        assert_eq!(
            description,
            "nothing to change: cluster prod on layout 118 is already in the requested state\n"
        );
    }

    #[test]
    fn plan_comparison_lists_only_differences() {
        assert_eq!(describe_differences(&sample_plan(), &sample_plan()), [""; 0]);
        let mut current = sample_plan();
        current.base.ring = "119".into();
        current.copies_moved = 70;
        current.nodes.retain(|node| node.name != "n7");
        current.nodes.iter_mut().find(|node| node.name == "n10").unwrap().copies_after = 27;
        assert_eq!(
            describe_differences(&sample_plan(), &current),
            [
                "layout: was 118; now 119",
                "moves: was 77 of 384 copies, 91.6 GiB; now 70 of 384 copies, 91.6 GiB",
                "n7: was 0.0% share, 0 copies; now not in the plan",
                "n10: was 6.8% share, 26 copies; now 6.8% share, 27 copies",
            ]
        );
    }
}
