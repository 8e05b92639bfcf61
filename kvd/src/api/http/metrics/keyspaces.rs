//! Metrics on the live keys that this node stores in each keyspace.

use super::{EncodeResult, MetricWriter};
use crate::api::daemon::Daemon;
use kvd_net::stats::requests::NAMED_MAX;
use kvd_runtime::blocking;
use proto::v1::KeyspaceUsage;
use std::cmp::Reverse;

pub(super) fn encode(writer: &mut MetricWriter<'_>, daemon: &Daemon) -> EncodeResult {
    let Ok(cluster) = daemon.node.cluster() else { return Ok(()) };
    let mut largest = blocking::run_in_place(|| daemon.usage.measure(&cluster));
    largest.retain(|usage| usage.live_keys.is_some());
    largest.sort_by_key(|usage| Reverse(usage.live_bytes));
    largest.truncate(NAMED_MAX);
    let mut write = |name: &str, help: &str, value: fn(&KeyspaceUsage) -> u64| {
        let values = largest.iter().map(|it| ([("keyspace", it.name.as_str())], value(it) as f64));
        writer.write_gauges(name, help, values)
    };
    let help = "Keys on this node that are neither deleted nor expired";
    write("kvd_keyspace_live_keys", help, KeyspaceUsage::live_keys)?;
    let help = "Stored size of the live keys on this node";
    write("kvd_keyspace_live_bytes", help, KeyspaceUsage::live_bytes)?;
    let help = "Whether the live keys and bytes are extrapolated from a sample";
    write("kvd_keyspace_usage_estimated", help, |usage| usage.is_estimate.into())
}
