//! Collects the statistics that this node reports to its peers and to operators.

use kvd_core::id::Uid;
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use proto::v1::{CollectionBacklog, ConditionStart, NodeStats, PairCheck};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;

/// Time for which collected statistics are reused, so that one round of brief heartbeats collects
/// them only once.
const STATS_CACHE_TTL: Duration = Duration::from_millis(50);

/// Maximum number of anti-entropy results with unrepaired keys in a brief heartbeat.
const DIVERGENT_CHECKS_MAX: usize = 8;

/// The source of this node's status reports.
#[derive(Default)]
pub struct StatusReporter {
    collector: OnceLock<Box<dyn Fn() -> NodeStats + Send + Sync>>,
    /// The statistics that were last collected for brief heartbeats, with their collection time.
    cache: Mutex<Option<(Instant, Arc<SharedStats>)>>,
    peer_poll: tokio::sync::Mutex<()>,
    quarantine_bytes: AtomicU64,
    backlog: Mutex<CollectionBacklog>,
    conditions: Mutex<Arc<OwnConditions>>,
}

/// The health conditions that this node has observed itself.
#[derive(Default)]
pub struct OwnConditions {
    pub starts: Vec<ConditionStart>,
    /// The bitmap that the member directory publishes.
    pub gossiped: u64,
    /// Whether the last corruption was found so long ago that it is no longer reported.
    pub is_corruption_old: bool,
}

/// The statistics that all brief heartbeats share, and the anti-entropy results for all peers.
type SharedStats = (NodeStats, RepairResults);

impl StatusReporter {
    /// Sets the callback that collects the statistics, which come from subsystems outside this crate.
    pub fn set_collector(&self, collector: impl Fn() -> NodeStats + Send + Sync + 'static) {
        let _ = self.collector.set(Box::new(collector)); // called only once, at startup
    }

    /// Returns this node's full statistics.
    pub fn collect(&self) -> NodeStats {
        self.collector.get().map(|collect| collect()).unwrap_or_default()
    }

    /// Returns the statistics for a brief heartbeat to `receiver`.
    pub(super) fn collect_brief(&self, receiver: Uid) -> NodeStats {
        let (shared, checks) = &*self.cached_stats();
        NodeStats { checks: checks.abbreviate(receiver), ..shared.clone() }
    }

    /// Serializes polls of the peers' statistics, so that concurrent clients share one poll.
    pub async fn lock_peer_poll(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.peer_poll.lock().await
    }

    /// Returns the size of the files that hold the values that screening removed.
    pub fn quarantine_bytes(&self) -> u64 {
        self.quarantine_bytes.load(Ordering::Relaxed)
    }

    pub fn set_quarantine_bytes(&self, bytes: u64) {
        self.quarantine_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the deleted and expired records that the last tombstone collection pass left.
    pub fn backlog(&self) -> Option<CollectionBacklog> {
        Some(self.backlog.lock().clone()).filter(|backlog| backlog.records > 0)
    }

    pub fn update_backlog(&self, update: impl FnOnce(&mut CollectionBacklog)) {
        update(&mut self.backlog.lock());
    }

    pub fn own_conditions(&self) -> Arc<OwnConditions> {
        Arc::clone(&self.conditions.lock())
    }

    pub fn set_own_conditions(&self, conditions: OwnConditions) {
        *self.conditions.lock() = Arc::new(conditions);
    }

    fn cached_stats(&self) -> Arc<SharedStats> {
        let mut cache = self.cache.lock();
        cache.take_if(|(collected_at, _)| collected_at.elapsed() >= STATS_CACHE_TTL);
        let collect = || {
            let mut stats = self.collect();
            let checks = RepairResults::new(std::mem::take(&mut stats.checks));
            let hot = stats.hot.filter(|hot| hot.limits); // the health summary reports these
            stats.backlog.take_if(|backlog| backlog.awaits.is_empty()); // and these
            stats.storage = None;
            let (get_latency, put_latency, opinions) = (None, None, Vec::new());
            (
                clock::now(),
                Arc::new((NodeStats { hot, get_latency, put_latency, opinions, ..stats }, checks)),
            )
        };
        Arc::clone(&cache.get_or_insert_with(collect).1)
    }
}

/// This node's latest anti-entropy result for each peer.
struct RepairResults {
    /// Sorted by peer.
    all: Vec<PairCheck>,
    /// The results that every brief heartbeat includes: the oldest one, which gives the time since
    /// which this node has synchronized with every peer, and a few that have unrepaired keys.
    notable: Vec<PairCheck>,
}

impl RepairResults {
    fn new(mut all: Vec<PairCheck>) -> Self {
        all.sort_unstable_by(|one, other| one.peer_uid.cmp(&other.peer_uid));
        let stalest = all.iter().max_by_key(|check| (!check.ever, check.ago_ms));
        let divergent = all.iter().filter(|check| check.differing > 0 && Some(*check) != stalest);
        let notable = stalest.into_iter().chain(divergent.take(DIVERGENT_CHECKS_MAX));
        Self { notable: notable.cloned().collect(), all }
    }

    /// Returns the result for `receiver`, followed by the notable results.
    fn abbreviate(&self, receiver: Uid) -> Vec<PairCheck> {
        let at = self.all.binary_search_by(|check| check.peer_uid[..].cmp(&receiver.to_bytes()));
        let own = at.ok().map(|at| &self.all[at]);
        own.into_iter().chain(self.notable.iter().filter(|it| Some(*it) != own)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brief_heartbeat_keeps_the_receivers_the_stalest_and_the_divergent_results() {
        let check = |peer: u128| PairCheck {
            peer_uid: Uid(peer).to_bytes().to_vec().into(),
            ever: true,
            ago_ms: peer as u64,
            ..PairCheck::default()
        };
        let abbreviate = |all: &[PairCheck], to| RepairResults::new(all.to_vec()).abbreviate(to);
        let mut stats = NodeStats { checks: (0..1000).map(check).collect(), ..Default::default() };
        assert_eq!(abbreviate(&stats.checks, Uid(5)), [check(5), check(999)]);
        assert_eq!(abbreviate(&stats.checks, Uid(999)), [check(999)]);
        stats.checks[7].ever = false;
        stats.checks[9].differing = 1;
        let expected = [5, 7, 9].map(|peer| stats.checks[peer].clone());
        assert_eq!(abbreviate(&stats.checks, Uid(5)), expected);
        stats.checks.iter_mut().for_each(|check| check.differing = 1);
        assert!(abbreviate(&stats.checks, Uid(500)).len() <= DIVERGENT_CHECKS_MAX + 2);
    }
}
