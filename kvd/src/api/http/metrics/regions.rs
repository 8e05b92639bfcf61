//! Metrics that describe the regions, and this node's replication to the other regions.

use super::{EncodeResult, MetricWriter};
use kvd_cluster::node::Cluster;
use kvd_core::id::Uid;
use kvd_runtime::clock;
use proto::v1::{ClusterView, HintTotal, NodeView, RegionView};

/// Encodes the region metrics of the node `me`. There are none unless the cluster has named a
/// region.
pub(super) fn encode(
    writer: &mut MetricWriter<'_>,
    cluster: &Cluster,
    view: &ClusterView,
    me: &NodeView,
) -> EncodeResult {
    let Some(stats) = me.stats.as_ref().filter(|_| !view.regions.is_empty()) else { return Ok(()) };
    let mut write = |name, help, value: &dyn Fn(&RegionView) -> Option<f64>| {
        let samples =
            view.regions.iter().filter_map(|it| Some(([("region", &it.name[..])], value(it)?)));
        writer.write_gauges(name, help, samples)
    };
    let hints = |region: &RegionView| {
        let is_inside = |hints: &&HintTotal| {
            let home =
                Uid::from_slice(&hints.target_uid).and_then(|it| cluster.history.region_of(it));
            home.is_some_and(|home| cluster.layout.region_name(home) == region.name)
        };
        (region.name != me.region).then(|| Vec::from_iter(stats.hints.iter().filter(is_inside)))
    };
    let traffic =
        |region: &RegionView| stats.region_traffic.iter().find(|it| it.region == region.name);
    write("kvd_region_nodes_up", "Nodes in the region that this node considers up", &|it| {
        Some(it.nodes_up.into())
    })?;
    write(
        "kvd_region_failing_keyspaces",
        "Keyspaces in which some of the region's requests fail",
        &|it| Some(it.failing_keyspaces.len() as f64),
    )?;
    write("kvd_region_round_trip_seconds", "Network round-trip time to the region", &|it| {
        traffic(it).filter(|it| it.round_trip_us > 0).map(|it| it.round_trip_us as f64 / 1e6)
    })?;
    write(
        "kvd_region_hint_bytes",
        "Size of the hints that this node holds for the region",
        &|it| Some(hints(it)?.iter().map(|it| it.bytes).sum::<u64>() as f64),
    )?;
    write(
        "kvd_region_lag_seconds",
        "Age of the oldest hint that this node holds for the region",
        &|it| {
            let oldest = hints(it)?.iter().map(|it| it.since_ms).filter(|it| *it > 0).min();
            Some(
                oldest
                    .map_or(0.0, |since_ms| clock::now_ms().saturating_sub(since_ms) as f64 / 1e3),
            )
        },
    )?;
    let sent = stats.region_traffic.iter().map(|it| ([("region", &it.region[..])], it.sent_bytes));
    writer.write_counters(
        "kvd_region_sent_bytes",
        "Payload bytes of the calls sent to the region",
        sent,
    )
}
