//! The columns that the node tables share. Each table chooses their ranks.

use super::cells::{
    count_hints, format_deviation_cell, format_last_verified_cell, format_node_lag_cell,
    format_safe_to_stop_cell, format_share, format_state_cell, prepend_severity_symbol,
};
use super::meter::Meter;
use super::table::{Cell, Column};
use crate::state::{Load, Node, Severity};
use crate::view::context::RenderContext;
use crate::view::number::{UNKNOWN, bytes, count, format_millis, format_usage, latency, rate};
use crate::view::text::truncate_to_width;
use crate::view::theme::Hue;
use proto::v1::{NodeState, NodeStats};

/// Maximum displayed length of a name.
const NAME_MAX: usize = 20;

pub(crate) const NAME: Column =
    Column::left("node", 0, 2, |node: &Node, _| format_name(&node.view.name))
        .with_swatch(|node| &node.view.name);
pub(crate) const REGION: Column =
    Column::left("region", 1, 0, |node, _| format_name(&node.view.region));
pub(crate) const ZONE: Column = Column::left("zone", 1, 4, |node, _| format_name(&node.view.zone));
pub(crate) const STATE: Column =
    Column::left("state", 0, 4, |node, context| format_state_cell(node, context.now))
        .with_status_color();
pub(crate) const SAFE_TO_STOP: Column =
    Column::left("safe to stop", 1, 3, format_safe_to_stop_cell);
pub(crate) const UPTIME: Column = Column::right("uptime", 1, 6, |node, context| {
    format_known(node.uptime(context.now).map(format_millis))
});

pub(crate) const SHARE: Column =
    Column::right("share", 1, 5, format_share_cell).with_required_meter(read_share);
pub(crate) const DEVIATION: Column = Column::right("vs fair", 1, 6, format_deviation_cell);
pub(crate) const REPLICAS: Column =
    Column::right("replicas", 1, 6, |node, _| (node.ownership().copies.to_string(), Severity::Ok));

pub(crate) const LAG: Column = Column::right("lag", 1, 4, format_node_lag_cell);
pub(crate) const CHECKED: Column = Column::right("checked", 1, 7, format_last_verified_cell);
pub(crate) const HINTS_HELD: Column = Column::right("hints held", 1, 5, |node, _| {
    format_stats_cell(node, |stats| count(count_hints(stats)))
});

pub(crate) const GETS: Column =
    Column::right("get/s", 1, 5, |node, _| format_load_cell(node, |load| rate(load.rates.gets)));
pub(crate) const PUTS: Column =
    Column::right("put/s", 1, 5, |node, _| format_load_cell(node, |load| rate(load.rates.puts)));
pub(crate) const FAILURES: Column = Column::right("fail/s", 1, 6, format_failures_cell);
pub(crate) const GET_P99: Column = Column::right("p99get", 1, 6, |node, _| {
    format_load_cell(node, |load| format_latency_or_dash(load.get_p99()))
});
pub(crate) const PUT_P99: Column = Column::right("p99put", 1, 6, |node, _| {
    format_load_cell(node, |load| format_latency_or_dash(load.put_p99()))
});
pub(crate) const ROUND_TRIP: Column = Column::right("rtt", 1, 6, format_round_trip_cell);

pub(crate) const CPU: Column =
    Column::right("cpu", 1, 4, |node: &Node, _| format_known(node.cpu_ratio().map(format_usage)))
        .with_meter(|node, _| Some(Meter { ratio: node.cpu_ratio()?, hue: Hue::Blue }));
pub(crate) const MEMORY: Column =
    Column::right("memory", 1, 6, |node, _| format_known(node.memory_bytes().map(bytes)));
pub(crate) const DISK: Column = Column::right("disk", 1, 4, format_disk_cell).with_meter(read_disk);
pub(crate) const DISK_LATENCY: Column = Column::right("fsync", 1, 6, format_disk_latency_cell);
pub(crate) const DATA: Column =
    Column::right("data", 1, 6, |node, _| format_stats_cell(node, |stats| bytes(stats.data_bytes)));
pub(crate) const RECORDS: Column =
    Column::right("records", 1, 5, |node, _| format_stats_cell(node, |stats| count(stats.keys)));

pub(crate) fn format_name(name: &str) -> Cell {
    (truncate_to_width(name, NAME_MAX), Severity::Ok)
}

pub(crate) fn format_known(text: Option<String>) -> Cell {
    text.map_or_else(|| (UNKNOWN.into(), Severity::Unknown), |text| (text, Severity::Ok))
}

pub(crate) fn format_load_cell(node: &Node, format: fn(&Load) -> String) -> Cell {
    format_known(node.load.as_ref().map(format))
}

fn format_stats_cell(node: &Node, format: fn(&NodeStats) -> String) -> Cell {
    format_known(node.current_stats().map(format))
}

/// Formats a latency in microseconds. `-` means that there was nothing to measure.
pub(crate) fn format_latency_or_dash(micros: Option<u64>) -> String {
    micros.map_or_else(|| "-".into(), latency)
}

pub(crate) fn format_share_cell(node: &Node, context: &RenderContext<'_>) -> Cell {
    (format_share(context.cluster.current_share(node, context.local_now), context), Severity::Ok)
}

pub(crate) fn read_share(node: &Node, context: &RenderContext<'_>) -> Option<Meter> {
    let ratio = context.cluster.current_share(node, context.local_now) / context.largest_share;
    Some(Meter { ratio, hue: Hue::for_name(&node.view.name) })
}

pub(crate) fn format_disk_cell(node: &Node, _: &RenderContext<'_>) -> Cell {
    match node.current_stats().and(node.disk_percent()) {
        Some(used) => prepend_severity_symbol(format!("{used}%"), node.disk_severity()),
        None => format_known(None),
    }
}

fn read_disk(node: &Node, _: &RenderContext<'_>) -> Option<Meter> {
    let ratio = node.current_stats().and(node.disk_used_ratio())?;
    Some(Meter { ratio, hue: Hue::for_severity(node.disk_severity(), Hue::Teal) })
}

pub(crate) fn format_disk_latency_cell(node: &Node, _: &RenderContext<'_>) -> Cell {
    let micros = node.disk_latency_us().map(|micros| micros as u64);
    // A release that reports CPU time also reports commits.
    format_known(node.cpu_ratio().map(|_| format_latency_or_dash(micros)))
}

fn format_round_trip_cell(node: &Node, _: &RenderContext<'_>) -> Cell {
    if node.is_connected {
        return ("self".into(), Severity::Ok);
    }
    let is_measured = node.view.latency_us > 0 && node.state() == NodeState::Up;
    format_known(is_measured.then(|| latency(node.view.latency_us)))
}

fn format_failures_cell(node: &Node, _: &RenderContext<'_>) -> Cell {
    let (text, level) = format_load_cell(node, |load| rate(load.rates.failures));
    if node.is_failing() { prepend_severity_symbol(text, Severity::Warn) } else { (text, level) }
}
