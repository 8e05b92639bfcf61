//! Enforces the rate limits and size limits of keyspaces, using the reports in the neighbors'
//! heartbeats. A request never waits for another node to check a limit.

use super::cluster::Cluster;
use kvd_core::admission::quota::{RateLimiter, fair_share};
use kvd_core::health::usage::{CountedUsage, LocalUsage, Usage, estimate_total_bytes};
use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::placement::layout::Keyspace;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::sync::{Mutex, MutexGuard};
use proto::v1::QuotaReport;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The time for which a keyspace is reported as throttled after a rejection.
const THROTTLED_FOR: Duration = Duration::from_secs(5);

/// The maximum number of times that a size estimate is relayed, so that an outdated one stops circulating.
const HOPS_MAX: u32 = 16;

/// The state of every keyspace that has a limit.
#[derive(Default)]
pub struct Quotas(Mutex<BTreeMap<KeyspaceId, QuotaState>>);

struct QuotaState {
    created_at: Instant,
    /// The limit for which `limiter` was created.
    rate_max: u32,
    limiter: RateLimiter,
    throttled: u64,
    throttled_at: Option<Instant>,
    /// The estimated size of one copy of the keyspace.
    live_bytes: u64,
    report: QuotaReport,
}

/// The effect of a keyspace's limits on this node.
#[derive(Clone, Copy, Default)]
pub struct QuotaStatus {
    pub is_full: bool,
    pub is_throttled: bool,
    /// The number of keys in the requests that the rate limit has rejected.
    pub throttled: u64,
}

impl Quotas {
    /// Counts a request for `keys` keys against the keyspace's rate limit, or rejects it.
    pub fn check_rate(&self, keyspace: &Keyspace, keys: usize) -> Result<(), Failure> {
        if keyspace.quota.rate_max == 0 {
            return Ok(());
        }
        let admitted = self.update(keyspace, |state| {
            state.limiter.admit(keys, state.created_at.elapsed()).inspect_err(|_| {
                state.throttled += keys as u64;
                state.throttled_at = Some(clock::now());
            })
        });
        admitted.map_err(|retry_after| errors::rate_limited(keyspace, retry_after))
    }

    /// Fails if the keyspace has reached its size limit.
    pub fn check_size(&self, keyspace: &Keyspace) -> Result<(), Failure> {
        let limit = keyspace.quota.size_max_bytes;
        match (limit > 0).then(|| self.update(keyspace, |state| state.live_bytes)) {
            Some(live_bytes) if live_bytes >= limit => {
                Err(errors::keyspace_full(keyspace, live_bytes))
            }
            _ => Ok(()),
        }
    }

    /// Returns the effect of the keyspace's limits on this node.
    pub fn status(&self, keyspace: &Keyspace) -> QuotaStatus {
        let is_full = self.check_size(keyspace).is_err();
        self.lock().get(&keyspace.id()).map_or_else(QuotaStatus::default, |state| QuotaStatus {
            is_full,
            is_throttled: state.throttled_at.is_some_and(|at| at.elapsed() < THROTTLED_FOR),
            throttled: state.throttled,
        })
    }

    /// Recomputes the rate shares and the size estimates. `own` is this node's UID, and `local` is its
    /// usage.
    pub fn refresh(&self, cluster: &Cluster, own: Uid, local: &CountedUsage) {
        let layout = &cluster.layout;
        self.lock()
            .retain(|id, _| layout.keyspace_by_id(*id).is_some_and(|it| it.quota.is_limited()));
        let peers = Vec::from_iter(
            cluster.neighbor_peers().filter_map(|peer| Some((peer.uid, peer.quota_reports()?))),
        );
        let unobserved = cluster.peers.len().saturating_sub(cluster.neighbors.len());
        let mut copies_by_table = BTreeMap::new();
        for (id, keyspace) in layout.keyspaces().iter().filter(|(_, it)| it.quota.is_limited()) {
            let reports = peers.iter().map(|(uid, reports)| {
                let index = reports.binary_search_by_key(&id.0, |it| it.keyspace);
                (*uid, index.map(|index| reports[index]).unwrap_or_default())
            });
            let demands = reports.clone().map(|(_, it)| it.demand.max(0.0)).collect();
            let share = fair_share(keyspace.quota.rate_max, demands, unobserved);
            let estimates = reports
                .clone()
                .map(|(_, it)| it)
                .filter(|it| it.total_bytes.is_some() && it.hops < HOPS_MAX);
            let nearest = estimates.min_by_key(|it| it.hops).unwrap_or_default();
            let own_usage = local.complete.get(id);
            let own_bytes = own_usage.map(|own| own.usage.bytes);
            let ring_fraction = own_usage.map_or(0.0, |own| own.ring_fraction);
            let own_report =
                QuotaReport { live_bytes: own_bytes, ring_fraction, ..Default::default() };
            let sizes = reports.chain([(own, own_report)]).filter_map(|(uid, report)| {
                let usage = Usage { bytes: report.live_bytes?, ..Usage::default() };
                let mut ring_fraction = report.ring_fraction;
                if ring_fraction == 0.0 {
                    // 0.11.0 counts all of its records, and does not report the fraction.
                    let copies = copies_by_table
                        .entry(keyspace.table())
                        .or_insert_with_key(|table| layout.copies_by_slot(table));
                    let copies = copies[usize::from(layout.slot(uid)?)];
                    ring_fraction = f64::from(copies) / f64::from(layout.partitions());
                }
                Some(LocalUsage { usage, ring_fraction })
            });
            let bytes = estimate_total_bytes(sizes);
            // In a sparse cluster, no neighbor may be a replica.
            let total_bytes = bytes.or(nearest.total_bytes);
            let hops = if bytes.is_some() { 0 } else { nearest.hops + 1 };
            // Until a replica has finished counting, the limit applies to this node's partial count.
            let lower_bound = estimate_total_bytes(local.partial.get(id).copied());
            self.update(keyspace, |state| {
                let demand = state.limiter.adjust(share, state.created_at.elapsed());
                state.report =
                    QuotaReport { keyspace: id.0, demand, total_bytes, hops, ..own_report };
                state.live_bytes = total_bytes.or(lower_bound).unwrap_or(0);
            });
        }
    }

    /// Returns the reports for this node's heartbeats, sorted by keyspace.
    pub(super) fn reports(&self) -> Vec<QuotaReport> {
        self.lock()
            .values()
            .map(|state| state.report)
            .filter(|it| it.demand > 0.0 || it.total_bytes.is_some())
            .collect()
    }

    fn update<T>(&self, keyspace: &Keyspace, update: impl FnOnce(&mut QuotaState) -> T) -> T {
        let (id, rate_max) = (keyspace.id(), keyspace.quota.rate_max);
        let mut states = self.lock();
        let state = states.entry(id).or_insert_with(|| QuotaState {
            created_at: clock::now(),
            rate_max,
            limiter: RateLimiter::new(rate_max, Duration::ZERO),
            throttled: 0,
            throttled_at: None,
            live_bytes: 0,
            report: QuotaReport::default(),
        });
        if std::mem::replace(&mut state.rate_max, rate_max) != rate_max {
            state.limiter = RateLimiter::new(rate_max, state.created_at.elapsed());
            state.throttled_at = None;
        }
        update(state)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<KeyspaceId, QuotaState>> {
        self.0.lock()
    }
}
