//! The contents and the schedule of this node's heartbeats.
//!
//! Full statistics include an entry for every member. If every heartbeat carried them, the traffic
//! per node would grow with the square of the cluster size. A large cluster therefore sends brief
//! heartbeats, and a node polls its peers for full statistics only when a client requests them.

use super::peer::Peer;
use super::{Node, wire};
use kvd_core::id::Uid;
use kvd_core::membership::feature::Feature;
use kvd_core::membership::overlay;
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use proto::v1::{Beat, NodeStats, PairCheck};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which collected statistics are reused, so that one round of brief heartbeats collects
/// them only once.
const STATS_CACHE_TTL: Duration = Duration::from_millis(50);

/// Maximum number of anti-entropy results with unrepaired keys in a brief heartbeat.
const DIVERGENT_CHECKS_MAX: usize = 8;

/// The statistics that were last collected for brief heartbeats, with their collection time.
#[derive(Default)]
pub struct StatsCache(Mutex<Option<(Instant, Arc<SharedStats>)>>);

/// The statistics that all brief heartbeats share, and the anti-entropy results for all peers.
type SharedStats = (NodeStats, RepairResults);

impl Node {
    /// Builds a heartbeat with this node's full statistics.
    pub fn build_heartbeat(&self) -> Beat {
        self.heartbeat_with(self.status())
    }

    /// Builds the next periodic heartbeat for `peer`.
    pub fn build_heartbeat_for(&self, peer: &Peer) -> Beat {
        if self.is_cluster_small() || !self.may_send_compact_messages(peer) {
            return self.build_heartbeat();
        }
        let (shared, checks) = &*self.cached_stats();
        let stats = NodeStats { checks: checks.abbreviate(peer.uid), ..shared.clone() };
        Beat { brief: true, ..self.heartbeat_with(stats) }
    }

    /// Returns when the periodic heartbeat that follows one sent at `last` is due. All links use the
    /// same schedule, so that an idle node wakes up once per interval instead of once per peer.
    pub fn next_heartbeat_after(&self, peer: &Peer, last: Instant) -> Instant {
        clock::next_tick(last, self.heartbeat_interval_for(peer))
    }

    /// Returns the interval between the periodic heartbeats to `peer`.
    pub fn heartbeat_interval_for(&self, peer: &Peer) -> Duration {
        match self.may_send_compact_messages(peer) {
            true => self.heartbeat_interval(),
            false => self.heartbeat_interval().min(overlay::LARGE_CLUSTER_HEARTBEAT_MIN),
        }
    }

    /// Returns the interval between periodic heartbeats for the current cluster size.
    pub fn heartbeat_interval(&self) -> Duration {
        overlay::heartbeat_interval(self.layouts.cluster().map_or(0, |it| it.peers.len()))
    }

    /// Returns whether the cluster is [small](super::Cluster::is_small).
    pub fn is_cluster_small(&self) -> bool {
        self.layouts.cluster().is_none_or(|cluster| cluster.is_small())
    }

    /// Returns whether `peer` accepts brief heartbeats and delta-compressed layout histories. The
    /// protocol level implies this, which matters for a peer that sends this node no heartbeats.
    pub fn may_send_compact_messages(&self, peer: &Peer) -> bool {
        self.has_feature(Feature::LargeClusters) || peer.accepts_compact_messages()
    }

    fn heartbeat_with(&self, mut stats: NodeStats) -> Beat {
        if self.identity.is_position_pinned.load(Ordering::Acquire) {
            stats.log_position = self.identity.start().recovered;
        }
        Beat {
            stats: Some(stats),
            version: wire::kvd_version(),
            now_ms: clock::now_ms(),
            protocol_level: self.features.supported.0,
            commit: proto::build::COMMIT.into(),
            announcements_digest: self.features.digest(),
            accepts_compact: true,
            brief: false,
            quotas: self.quotas.reports(),
            interval_ms: self.heartbeat_interval().as_millis() as u32,
        }
    }

    fn cached_stats(&self) -> Arc<SharedStats> {
        let mut cache = self.stats_cache.0.lock();
        cache.take_if(|(collected_at, _)| collected_at.elapsed() >= STATS_CACHE_TTL);
        let collect = || {
            let mut stats = self.status();
            let checks = RepairResults::new(std::mem::take(&mut stats.checks));
            let hot = stats.hot.filter(|hot| hot.limits); // the health summary reports these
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
