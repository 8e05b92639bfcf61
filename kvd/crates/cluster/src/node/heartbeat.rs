//! The contents and the schedule of this node's heartbeats.
//!
//! Full statistics include an entry for every member. If every heartbeat carried them, the traffic
//! per node would grow with the square of the cluster size. A large cluster therefore sends brief
//! heartbeats, and a node polls its peers for full statistics only when a client requests them.

use super::peer::Peer;
use super::{Node, wire};
use kvd_core::membership::overlay;
use kvd_runtime::clock;
use proto::v1::{Beat, NodeStats};
use std::time::Duration;
use tokio::time::Instant;

impl Node {
    /// Builds a heartbeat with this node's full statistics.
    pub fn build_heartbeat(&self) -> Beat {
        self.heartbeat_with(self.status.collect())
    }

    /// Builds the next periodic heartbeat for `peer`.
    pub fn build_heartbeat_for(&self, peer: &Peer) -> Beat {
        if self.is_cluster_small() {
            return self.build_heartbeat();
        }
        Beat { brief: true, ..self.heartbeat_with(self.status.collect_brief(peer.uid)) }
    }

    /// Returns when the periodic heartbeat that follows one sent at `last` is due. All links use the
    /// same schedule, so that an idle node wakes up once per interval instead of once per peer.
    pub fn next_heartbeat_after(&self, last: Instant) -> Instant {
        clock::next_tick(last, self.heartbeat_interval())
    }

    /// Returns the interval between periodic heartbeats for the current cluster size.
    pub fn heartbeat_interval(&self) -> Duration {
        overlay::heartbeat_interval(self.layouts.cluster().map_or(0, |it| it.peers.len()))
    }

    /// Returns whether the cluster is [small](super::Cluster::is_small).
    pub fn is_cluster_small(&self) -> bool {
        self.layouts.cluster().is_none_or(|cluster| cluster.is_small())
    }

    fn heartbeat_with(&self, mut stats: NodeStats) -> Beat {
        stats.log_position = self.reported_wal_position();
        Beat {
            stats: Some(stats),
            version: wire::kvd_version(),
            now_ms: clock::now_ms(),
            protocol_level: self.features.supported.0,
            commit: proto::build::commit().into(),
            announcements_digest: self.features.digest(),
            accepts_compact: true,
            brief: false,
            quotas: self.quotas.reports(),
            redis_address: self.redis_address.get().cloned().unwrap_or_default(),
            interval_ms: self.heartbeat_interval().as_millis() as u32,
        }
    }
}
