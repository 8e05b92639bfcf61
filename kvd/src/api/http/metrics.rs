//! The Prometheus metrics endpoint. `docs/reference/metrics.md` is generated from its help texts.

mod conditions;
mod keyspaces;
mod peers;
mod redis;
mod regions;

use crate::api::daemon::Daemon;
use crate::health;
use kvd_conditions::TrustDifferences;
use kvd_core::id::Uid;
use kvd_maintenance::admin::view::build_local_view;
use kvd_net::stats::requests::{OutcomeStats, RequestKind};
use kvd_runtime::metrics::LatencyHistogram;
use kvd_runtime::{clock, panics, platform};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::exemplar::Exemplar;
use prometheus_client::registry::Registry;
use proto::error::code_name;
use proto::histogram::{BUCKETS, lower_bound};
use proto::v1::{GcCall, Level, NodeView, Sickness};
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

/// Content type of the metrics response.
pub(super) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The exponents that define the exported histogram buckets. Exponent `n` gives an upper bound of
/// 2^n microseconds, so the bounds range from 128 µs to 34 s.
const EXPONENTS: std::ops::RangeInclusive<u32> = 7..=25;

type EncodeResult = fmt::Result;

/// Renders the current values of all metrics in the OpenMetrics text format.
pub(super) fn render_metrics(daemon: &Arc<Daemon>) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(MetricsCollector(Arc::clone(daemon))));
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = encode(&mut text, &registry);
    text
}

struct MetricsCollector(Arc<Daemon>);

impl fmt::Debug for MetricsCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Metrics").finish_non_exhaustive()
    }
}

impl Collector for MetricsCollector {
    fn encode(&self, encoder: DescriptorEncoder) -> EncodeResult {
        let mut writer = MetricWriter(encoder);
        self.encode_requests(&mut writer)?;
        self.encode_watches(&mut writer)?;
        redis::encode(&mut writer, &self.0.redis)?;
        let proposals = &self.0.node.paxos.proposals;
        writer.write_counter(
            "kvd_paxos_rounds",
            "Paxos rounds that this node decided as the proposer",
            proposals.rounds.get(),
        )?;
        writer.write_counter(
            "kvd_paxos_requests",
            "Requests in the decided Paxos rounds; several per round indicate a contended key",
            proposals.requests.get(),
        )?;
        self.encode_storage(&mut writer)?;
        keyspaces::encode(&mut writer, &self.0)?;
        self.0.node.offload(|| self.encode_cluster(&mut writer))?;
        encode_process(&mut writer)
    }
}

impl MetricsCollector {
    fn encode_requests(&self, writer: &mut MetricWriter<'_>) -> EncodeResult {
        let node = &self.0.node;
        let stats = &node.stats;
        let all = stats.requests.all();
        let tallies: Vec<(&str, RequestKind, &OutcomeStats)> = all
            .iter()
            .flat_map(|(keyspace, tallies)| {
                RequestKind::ALL
                    .into_iter()
                    .zip(&**tallies)
                    .map(|(kind, it)| (keyspace.as_str(), kind, it))
            })
            .collect();
        let outcomes = tallies.iter().flat_map(|(keyspace, kind, tally)| {
            tally.outcomes().map(move |(error, count)| {
                let code = error.map_or("OK", code_name);
                ([("keyspace", *keyspace), ("kind", kind.name()), ("code", code)], count)
            })
        });
        writer.write_counters(
            "kvd_requests",
            "Client requests by keyspace, kind and result code",
            outcomes,
        )?;
        let latencies = tallies
            .iter()
            .filter(|(_, _, tally)| tally.latency.bucket_counts().iter().any(|it| *it > 0));
        let latencies = latencies.map(|(keyspace, kind, tally)| {
            ([("keyspace", *keyspace), ("kind", kind.name())], &tally.latency)
        });
        let help = "Latency of successful client requests";
        writer.write_histograms("kvd_request_duration_seconds", help, latencies)?;
        writer.write_counter(
            "kvd_requests_refused",
            "Client requests rejected before being read because the node was overloaded or drained",
            stats.refused.get(),
        )?;
        let help = "Panics in request handling that did not stop the node; each indicates a bug";
        writer.write_counter("kvd_request_panics", help, panics::contained_count())?;
        let in_flight = f64::from(node.admission.in_flight());
        writer.write_gauge(
            "kvd_requests_under_way",
            "Client requests currently in flight",
            in_flight,
        )?;
        let ready = f64::from(u8::from(health::check_ready(node).is_ok()));
        writer.write_gauge("kvd_ready", "Whether the node passes its readiness check", ready)?;
        writer.write_gauge(
            "kvd_needs_replacement",
            "Whether the node started with an empty data directory at a cluster member's address",
            f64::from(u8::from(node.check_not_emptied().is_err())),
        )?;
        writer.write_counter(
            "kvd_read_repairs",
            "Read repairs sent to stale replicas",
            stats.read_repairs.get(),
        )?;
        writer.write_counter(
            "kvd_gets_with_several_values",
            "Gets that returned multiple siblings",
            stats.siblings_seen.get(),
        )
    }

    fn encode_watches(&self, writer: &mut MetricWriter<'_>) -> EncodeResult {
        let watches = &self.0.watches;
        let help = "Open watch streams and long polls";
        writer.write_gauge("kvd_watchers", help, watches.watcher_count() as f64)?;
        let help = "Keys and groups whose changes this node tracks as a replica";
        writer.write_gauge(
            "kvd_watch_subscriptions",
            help,
            watches.subscribed_target_count() as f64,
        )?;
        let help = "Snapshots sent because a watch could not continue from its cursor";
        writer.write_counter("kvd_watch_resets", help, watches.resets.get())
    }

    fn encode_storage(&self, writer: &mut MetricWriter<'_>) -> EncodeResult {
        let store = &self.0.node.store;
        let (facts, space, activity) = (store.stats(), store.disk_space(), store.metrics());
        writer.write_gauge(
            "kvd_records",
            "Records stored, tombstones included",
            facts.keys as f64,
        )?;
        writer.write_gauge(
            "kvd_data_bytes",
            "Disk space used by the node's data files",
            facts.data_bytes as f64,
        )?;
        writer.write_gauge(
            "kvd_disk_bytes",
            "Capacity of the data disk",
            space.usable_bytes() as f64,
        )?;
        writer.write_gauge(
            "kvd_disk_free_bytes",
            "Free space on the data disk",
            space.free_bytes as f64,
        )?;
        let is_full = f64::from(u8::from(self.0.node.admission.is_disk_full()));
        writer.write_gauge(
            "kvd_disk_full",
            "Whether puts are rejected because the disk is full",
            is_full,
        )?;
        writer.write_counter(
            "kvd_damaged_records",
            "Corrupt records detected",
            facts.bad_records,
        )?;
        writer.write_gauge(
            "kvd_lost_keys",
            "Keys on this node whose values are lost on every replica",
            self.0.node.lost_keys.summary().confirmed as f64,
        )?;
        writer.write_counter(
            "kvd_log_writes",
            "Writes appended to the write-ahead log",
            activity.writes.get(),
        )?;
        writer.write_histograms(
            "kvd_log_group_duration_seconds",
            "Time to write and sync one commit group to the write-ahead log",
            [([("disk", "log")], &activity.log)],
        )?;
        writer.write_histograms(
            "kvd_checkpoint_duration_seconds",
            "Time to flush a memtable to the database",
            [([("disk", "database")], &activity.checkpoints)],
        )?;
        writer.write_gauge("kvd_sorted_runs", "Sorted runs on disk", facts.runs as f64)?;
        writer.write_counter(
            "kvd_merge_bytes",
            "Bytes of entries written by merges of sorted runs",
            activity.merged_bytes.get(),
        )?;
        writer.write_counter(
            "kvd_write_stall_seconds",
            "Total time that writes were stalled by flushes and merges",
            activity.stall_us.get() as f64 / 1e6,
        )?;
        writer.write_counters(
            "kvd_cache_lookups",
            "Lookups in the database page cache, by outcome (hit or miss)",
            [([("outcome", "hit")], facts.cache.hits), ([("outcome", "miss")], facts.cache.misses)],
        )?;
        writer.write_gauge(
            "kvd_reclaimable_bytes",
            "Estimated disk space that a compaction would free",
            facts.reclaimable_bytes as f64,
        )?;
        writer.write_gauge(
            "kvd_collection_backlog_records",
            "Deleted and expired records on this node, as of the last tombstone collection pass",
            self.0.node.status.backlog().map_or(0, |backlog| backlog.records) as f64,
        )?;
        let gc = self.0.gc.handle_local_call(GcCall::default());
        writer.write_gauge(
            "kvd_tombstones",
            "Tombstones stored on this node",
            gc.tombstones as f64,
        )?;
        writer.write_counter(
            "kvd_tombstones_removed",
            "Tombstones collected for keys that this node is responsible for",
            gc.reaped,
        )
    }

    fn encode_cluster(&self, writer: &mut MetricWriter<'_>) -> EncodeResult {
        let node = &self.0.node;
        let view = build_local_view(node);
        conditions::encode(writer, &view)?;
        let level = view.verdict.as_ref().map_or(Level::Unspecified, |verdict| verdict.level());
        let help =
            "Cluster health as seen by this node: 0 unknown, 1 healthy, 2 degraded, 3 critical";
        writer.write_gauge("kvd_cluster_level", help, f64::from(level as i32))?;
        let Ok(cluster) = node.cluster() else { return Ok(()) };
        let depth = view.layout.as_ref().map_or(0, |layout| layout.depth);
        writer.write_gauge(
            "kvd_ring_version",
            "Version of the newest layout known to this node",
            depth as f64,
        )?;
        let is_settled = f64::from(u8::from(cluster.history.is_settled()));
        writer.write_gauge(
            "kvd_ring_settled",
            "Whether the layout is settled, with no rebalancing pending",
            is_settled,
        )?;
        let outages = || view.nodes.iter().filter_map(|it| it.outage.as_ref());
        let help = "Members whose partitions were re-replicated because they were down";
        writer.write_gauge("kvd_nodes_out", help, outages().filter(|it| it.out).count() as f64)?;
        let blocked = outages().filter(|it| {
            !it.blocked_by.is_empty() && it.due_in_ms == Some(0) && it.held_until_ms == 0
        });
        let help = "Members for which an automatic change is due but prevented by a guard";
        writer.write_gauge("kvd_rereplication_blocked", help, blocked.count() as f64)?;
        let help = "Layout history exchanges that this node initiated";
        writer.write_counter("kvd_layout_exchanges", help, node.layouts.exchanges.get())?;
        let help =
            "Bytes sent and received in the layout history exchanges that this node initiated";
        writer.write_counter(
            "kvd_layout_exchange_bytes",
            help,
            node.layouts.exchange_bytes.get(),
        )?;
        let (me, others): (Vec<&NodeView>, Vec<_>) =
            view.nodes.iter().partition(|it| Uid::from_slice(&it.uid) == Some(node.uid));
        peers::encode_links(writer, &others)?;
        let (permanent, on_demand) = cluster.links.counts();
        let links = [("permanent", permanent), ("on_demand", on_demand)];
        let links = links.map(|(kind, count)| ([("kind", kind)], count as f64));
        writer.write_gauges("kvd_peer_links", "Open links from this node to its peers", links)?;

        let Some(me) = me.first() else { return Ok(()) };
        let stats = me.stats.clone().unwrap_or_default();
        let name =
            |uid: &[u8]| Uid::from_slice(uid).map_or_else(String::new, |uid| cluster.name_of(uid));
        peers::encode_hints_and_repair(writer, &stats, others.len(), name)?;
        regions::encode(writer, &cluster, &view, me)?;
        let is_stuck = f64::from(u8::from(stats.stuck.is_some()));
        writer.write_gauge(
            "kvd_moves_stuck",
            "Whether rebalancing on this node has made no progress for a minute",
            is_stuck,
        )?;
        writer.write_gauge(
            "kvd_duplicate_nodes",
            "Processes that this node recently rejected because they may be copies of a member",
            stats.duplicates.len() as f64,
        )?;
        writer.write_gauge(
            "kvd_quarantine_bytes",
            "Size of the files with the values that this node quarantined after a rollback",
            stats.quarantine_bytes as f64,
        )?;
        writer.write_gauge(
            "kvd_clock_offset_seconds",
            "How far the system clock is ahead of the clocks of peers; 0 if within 3 seconds",
            stats.clock_offset_ms as f64 / 1e3,
        )?;
        let causes = (1..).map_while(|number| Sickness::try_from(number).ok());
        let causes = causes.filter_map(|it| Some((proto::health::name(it)?, it == me.sickness())));
        let causes = Vec::from_iter(causes);
        writer.write_gauges(
            "kvd_sick",
            "Whether this node is sick, by cause",
            causes.iter().map(|(name, is_sick)| ([("cause", name.as_str())], f64::from(*is_sick))),
        )?;
        writer.write_gauge(
            "kvd_link_faults",
            "Slow or failed links to peers that are up",
            stats.link_faults.len() as f64,
        )?;
        let votes = f64::from(u8::from(!stats.lost_data));
        writer.write_gauge(
            "kvd_has_vote",
            "Whether this node counts toward read quorums; 0 after data loss until it is in sync",
            votes,
        )?;
        // The lag is only a lower bound while a peer is down, but that is when its alert matters most.
        if let Some(lag) = &me.lag {
            let help =
                "Peers without a recent report; if nonzero, the lag metrics are lower bounds";
            writer.write_gauge("kvd_lag_unreported_peers", help, lag.unheard.len() as f64)?;
            let behind = |since| clock::now_ms().saturating_sub(since) as f64 / 1e3;
            let seconds = if lag.since_ms == 0 { 0.0 } else { behind(lag.since_ms) };
            writer.write_gauge(
                "kvd_lag_seconds",
                "Age of the oldest write that this node is known to be missing",
                seconds,
            )?;
            writer.write_gauge(
                "kvd_lag_keys",
                "Keys for which other nodes hold hints for this node",
                lag.keys as f64,
            )?;
        }
        let TrustDifferences { cas, access } = TrustDifferences::in_view(&view.nodes);
        writer.write_gauges(
            "kvd_trust_differing_nodes",
            "Nodes whose trusted CAs or access rules differ from the majority",
            [("ca", cas), ("access", access)]
                .map(|(file, nodes)| ([("file", file)], nodes.len() as f64)),
        )?;
        if let Some(tls) = &node.security.tls {
            let current = tls.current();
            let expires_at = current.facts.not_after as f64;
            let help = "Earliest expiry in the node's TLS certificate chain, in Unix seconds";
            writer.write_gauge("kvd_certificate_expiry_timestamp_seconds", help, expires_at)?;
            if current.expiring_ca.is_none() {
                let help =
                    "Validity period of the node's TLS certificate; absent if a CA expires first";
                writer.write_gauge(
                    "kvd_certificate_lifetime_seconds",
                    help,
                    expires_at - current.facts.not_before as f64,
                )?;
            }
        }
        Ok(())
    }
}

fn encode_process(writer: &mut MetricWriter<'_>) -> EncodeResult {
    let version = [([("version", env!("CARGO_PKG_VERSION"))], 1.0)];
    writer.write_gauges(
        "kvd_build",
        "Build information in labels; the value is always 1",
        version,
    )?;
    let runtime = tokio::runtime::Handle::current().metrics();
    let tasks = runtime.num_alive_tasks() as f64;
    writer.write_gauge(
        "kvd_runtime_tasks",
        "Live tasks in the async runtime that served this scrape",
        tasks,
    )?;
    writer.write_counter(
        "process_cpu_seconds",
        "Total CPU time used by the process",
        platform::cpu_time().as_secs_f64(),
    )?;
    if let Some(bytes) = platform::resident_bytes() {
        writer.write_gauge(
            "process_resident_memory_bytes",
            "Resident memory size",
            bytes as f64,
        )?;
    }
    if let Some(files) = platform::open_files() {
        writer.write_gauge(
            "process_open_fds",
            "Open file descriptors, including sockets",
            files as f64,
        )?;
    }
    let max_files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    writer.write_gauge(
        "process_max_fds",
        "Maximum number of open file descriptors",
        max_files.unwrap_or(u64::MAX) as f64,
    )
}

/// An encoder that writes metrics in the OpenMetrics text format.
struct MetricWriter<'a>(DescriptorEncoder<'a>);

impl MetricWriter<'_> {
    fn write_gauge(&mut self, name: &str, help: &str, value: f64) -> EncodeResult {
        self.0.encode_descriptor(name, help, None, MetricType::Gauge)?.encode_gauge(&value)
    }

    fn write_gauges<L: EncodeLabelSet>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (L, f64)>,
    ) -> EncodeResult {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        values
            .into_iter()
            .try_for_each(|(labels, value)| metric.encode_family(&labels)?.encode_gauge(&value))
    }

    fn write_counter(
        &mut self,
        name: &str,
        help: &str,
        value: impl prometheus_client::encoding::EncodeCounterValue,
    ) -> EncodeResult {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        metric.encode_counter(&value, None::<&Exemplar<NoLabelSet, f64>>)
    }

    fn write_counters<L: EncodeLabelSet>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (L, u64)>,
    ) -> EncodeResult {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        values.into_iter().try_for_each(|(labels, value)| {
            let mut one = metric.encode_family(&labels)?;
            one.encode_counter(&value, None::<&Exemplar<NoLabelSet, f64>>)
        })
    }

    fn write_histograms<'l, L: EncodeLabelSet>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (L, &'l LatencyHistogram)>,
    ) -> EncodeResult {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Histogram)?;
        values.into_iter().try_for_each(|(labels, latencies)| {
            let buckets = aggregate_buckets(&latencies.bucket_counts());
            let count = buckets.iter().map(|(_, count)| count).sum();
            let none = None::<&HashMap<usize, Exemplar<NoLabelSet, f64>>>;
            let mut one = metric.encode_family(&labels)?;
            one.encode_histogram(latencies.sum().as_secs_f64(), count, &buckets, none)
        })
    }
}

/// Merges the fine-grained internal histogram buckets into the coarser buckets that are exported to
/// Prometheus. Returns each bucket's upper bound in seconds and its non-cumulative count.
fn aggregate_buckets(counts: &[u64; BUCKETS]) -> Vec<(f64, u64)> {
    let mut buckets: Vec<(f64, u64)> =
        EXPONENTS.map(|exponent| (f64::from(1_u32 << exponent) / 1e6, 0)).collect();
    buckets.push((f64::INFINITY, 0));
    for (index, count) in counts.iter().enumerate() {
        let seconds = lower_bound(index) as f64 / 1e6;
        let at = buckets.iter().position(|(upper, _)| seconds < *upper).unwrap_or(0);
        buckets[at].1 += count;
    }
    buckets
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn latency_falls_in_bucket_bounded_by_next_power_of_two() {
        let latencies = LatencyHistogram::default();
        for micros in [0, 127, 128, 1_000, 33_000_000, 34_000_000, 90_000_000] {
            latencies.record(Duration::from_micros(micros));
        }
        let buckets = aggregate_buckets(&latencies.bucket_counts());
        let counted: Vec<(f64, u64)> =
            buckets.into_iter().filter(|(_, count)| *count > 0).collect();
        let expected =
            [(0.000_128, 2), (0.000_256, 1), (0.001_024, 1), (33.554_432, 1), (f64::INFINITY, 2)];
        assert_eq!(counted, expected);
        assert_eq!(latencies.sum(), Duration::from_micros(157_001_255));
    }
}
