//! The statistics that a node reports about itself, in every heartbeat and on request.

use crate::admin::reservation::Reservations;
use crate::admin::{certs, hot, own_conditions};
use crate::rebalance::Rebalancer;
use crate::repair::partitions::hint_totals_to_wire;
use crate::repair::scheduler::RepairScheduler;
use kvd_cluster::membership::addresses::describe_dns_failure;
use kvd_cluster::membership::monitor::list_link_faults;
use kvd_cluster::node::recovered_to_wire;
use kvd_runtime::{platform, simulation, threads};
use kvd_storage::Store;
use kvd_storage::disk::Preallocation;
use proto::histogram;
use proto::v1::{NodeStats, ResourceUsage, StorageStats};
use std::sync::LazyLock;

/// Cached because the query reads several files.
static CPU_COUNT: LazyLock<usize> = LazyLock::new(threads::cpu_count);

/// Collects this node's current statistics.
pub fn collect_node_stats(
    rebalancer: &Rebalancer,
    repair: &RepairScheduler,
    reservations: &Reservations,
    watermarks: super::disk::Watermarks,
) -> NodeStats {
    let node = &rebalancer.node;
    let facts = node.store.stats();
    let (stats, disk) = (&node.stats, node.store.disk_space());
    let cluster = node.cluster().ok();
    let linked = cluster.as_ref().map(|cluster| cluster.linked_peers()).unwrap_or_default();
    let recovery = node.read_eligibility.recovery().unwrap_or_default();
    let dns_failure = cluster.as_ref().and_then(|cluster| describe_dns_failure(node, cluster));
    let losses = node.lost_keys.summary();
    let collected = NodeStats {
        gets: stats.gets.get(),
        puts: stats.puts.get(),
        deletes: stats.deletes.get(),
        failures: stats.failures.get(),
        read_repairs: stats.read_repairs.get(),
        siblings_seen: stats.siblings_seen.get(),
        trust: Some(certs::report_trust(node)),
        get_latency: Some(histogram::sparse(&stats.get_latency.bucket_counts())),
        put_latency: Some(histogram::sparse(&stats.put_latency.bucket_counts())),
        keys: facts.keys,
        data_bytes: facts.data_bytes,
        storage: Some(StorageStats {
            runs: facts.runs as u32,
            merged_bytes: node.store.metrics().merged_bytes.get(),
            write_stall_ms: node.store.metrics().stall_us.get() / 1000,
            cache_hits: facts.cache.hits,
            cache_misses: facts.cache.misses,
            reclaimable_bytes: facts.reclaimable_bytes,
            recommended_cache_mib: facts
                .recommended_cache_bytes
                .map_or(0, |it| it.div_ceil(1 << 20) as u32),
        }),
        resources: measure_resources(&node.store),
        backlog: node.status.backlog(),
        disk_total_bytes: disk.usable_bytes(),
        disk_free_bytes: disk.free_bytes,
        started_at_ms: node.process.started_at_ms,
        crash_looping: node.process.is_crash_looping(),
        bad_records: facts.bad_records,
        lost_keys: losses.confirmed as u32,
        checking_lost_keys: losses.has_unchecked,
        hints: hint_totals_to_wire(node, node.store.hint_totals()),
        checks: repair.latest_results(),
        lost_data: !node.read_eligibility.is_eligible(),
        recovered: recovered_to_wire(&recovery),
        recovery_awaits: recovery
            .awaited
            .iter()
            .map(|uid| uid.to_bytes().to_vec().into())
            .collect(),
        opinions: node.liveness.to_wire(&linked),
        disk_full: node.admission.is_disk_full(),
        disk_warn_percent: watermarks.warn.min(watermarks.full).into(),
        incarnation: node.store.incarnation().to_bytes().to_vec().into(),
        log_position: node.store.log_position(),
        draining: node.admission.is_closed(),
        stopping: node.admission.is_stopping(),
        duplicates: node.duplicates.list(),
        collection_horizon_ms: Some(repair.horizon.estimate_ms()),
        collected: repair.horizon.exact(),
        quarantine_bytes: node.status.quarantine_bytes(),
        has_unrecovered_damage: node.store.damage().is_unrecovered(),
        uses_deleted_file: node.store.damage().uses_deleted_file(),
        screening: node.fence().check().is_err(),
        clock_offset_ms: node.clock.offset_ms(),
        throttling: stats.traffic.is_throttling(),
        rejects_redis_commands: stats.traffic.is_rejecting_commands(),
        slow_transaction_remedy: stats.traffic.slow_transaction_remedy().unwrap_or_default(),
        unoptimized: !proto::build::IS_OPTIMIZED,
        developer_mode: node.store.preallocation() == Preallocation::Minimal,
        link_faults: cluster.as_ref().map(|it| list_link_faults(node, it)).unwrap_or_default(),
        has_slow_links: node.vitals.health().has_slow_links,
        restart_reservation: reservations.holder(),
        fetched: rebalancer.fetch_progress(),
        region_traffic: cluster.as_deref().map(super::regions::collect_traffic).unwrap_or_default(),
        shortages: stats
            .connection_shortage
            .get()
            .into_iter()
            .chain(dns_failure)
            .chain(node.store.reserve_problem())
            .collect(),
        overload: stats.overload.get().unwrap_or_default(),
        certificate_expires_at_ms: certs::find_overdue_expiry(node).unwrap_or(0),
        stuck: rebalancer.prolonged_stall(),
        hot: cluster.as_ref().map(|cluster| hot::build_hot_key_report(cluster)),
        directory_unwritable: node.data_loss.unrecorded_report().is_some(),
        condition_starts: Vec::new(),
        corruption_is_old: false,
    };
    own_conditions::add_to_stats(node, collected)
}

/// Returns `None` in a simulation, whose messages must not depend on the real process.
fn measure_resources(store: &Store) -> Option<ResourceUsage> {
    if simulation::is_active() {
        return None;
    }
    let commits = &store.metrics().log;
    Some(ResourceUsage {
        cpu_time_us: platform::cpu_time().as_micros() as u64,
        cpu_count: *CPU_COUNT as u32,
        resident_bytes: platform::resident_bytes().unwrap_or(0),
        commits: commits.bucket_counts().iter().sum(),
        commit_time_us: commits.sum().as_micros() as u64,
    })
}
