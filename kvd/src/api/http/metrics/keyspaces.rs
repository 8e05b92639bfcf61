//! Metrics on the live keys that this node stores in each keyspace, and on the keyspaces' limits.

use super::{EncodeResult, MetricWriter};
use crate::api::daemon::Daemon;
use kvd_cluster::node::{Cluster, Node};
use kvd_net::stats::requests::NAMED_MAX;
use kvd_runtime::{blocking, clock};
use proto::v1::KeyspaceUsage;
use std::cmp::Reverse;

pub(super) fn encode(writer: &mut MetricWriter<'_>, daemon: &Daemon) -> EncodeResult {
    let Ok(cluster) = daemon.node.cluster() else { return Ok(()) };
    encode_limits(writer, &daemon.node, &cluster)?;
    let backups = cluster.layout.keyspaces().values().map(|it| {
        ([("keyspace", it.name.as_str())], cluster.history.last_backup(&it.name, clock::now_ms()))
    });
    writer.write_gauges(
        "kvd_keyspace_backup_timestamp_seconds",
        "Start of the last complete backup, in Unix seconds",
        backups.clone().filter_map(|(labels, last)| Some((labels, (last?.at_ms / 1000) as f64))),
    )?;
    writer.write_gauges(
        "kvd_keyspace_backup_missing",
        "Whether the keyspace has no recorded backup",
        backups.map(|(labels, last)| (labels, u8::from(last.is_none()).into())),
    )?;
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

fn encode_limits(writer: &mut MetricWriter<'_>, node: &Node, cluster: &Cluster) -> EncodeResult {
    let limited = cluster.layout.keyspaces().values().filter(|it| it.quota.is_limited());
    let limited = limited.map(|it| ([("keyspace", it.name.as_str())], it));
    let by_rate = limited.clone().filter(|(_, it)| it.quota.rate_max > 0);
    let by_size = limited.filter(|(_, it)| it.quota.size_max_bytes > 0);
    writer.write_gauges(
        "kvd_keyspace_rate_max",
        "Cluster-wide limit on requests per second",
        by_rate.clone().map(|(labels, it)| (labels, it.quota.rate_max.into())),
    )?;
    writer.write_counters(
        "kvd_keyspace_throttled",
        "Requests and batch items that this node rejected because of the rate limit",
        by_rate.map(|(labels, it)| (labels, node.quotas.status(it).throttled)),
    )?;
    writer.write_gauges(
        "kvd_keyspace_size_max_bytes",
        "Limit on the size of one copy of the live keys",
        by_size.clone().map(|(labels, it)| (labels, it.quota.size_max_bytes as f64)),
    )?;
    writer.write_gauges(
        "kvd_keyspace_full",
        "Whether this node rejects puts because of the size limit",
        by_size.map(|(labels, it)| (labels, u8::from(node.quotas.status(it).is_full).into())),
    )
}
