//! Decides when a restarted node has rejoined its cluster and may report itself as ready.
//!
//! An orchestrator restarts the next node as soon as this one is ready. A node that its peers cannot
//! use must therefore stay unready, or a rolling update would take down the quorum.
//!
//! Readiness also controls whether a load balancer sends clients to the node, so the rules never
//! require a quorum: two nodes that reach each other become ready even if all others are down, and
//! can then accept sloppy writes. The caller stops evaluating the rules once the node has rejoined,
//! so a later partition does not affect readiness.

use super::liveness::State;

/// The time after startup for which a node waits to be connected to every peer that is not known to
/// be down. Afterwards, a majority of the live nodes is sufficient, so that one faulty node cannot
/// keep all others unready after a cold start.
pub const ALL_PEERS_WAIT_MS: u64 = 10_000;

/// A restarted node's knowledge of one peer.
#[derive(Clone, Copy, Debug)]
pub struct PeerContact {
    /// The peer's state according to the failure detector, which includes gossip from other nodes.
    pub state: State,
    /// Whether the peer responds to this node's calls.
    pub outbound: bool,
    /// Whether the peer has connected to this node since this node started. Each node sends its
    /// calls over its own connection, so only this shows that the peer can use this node's replicas.
    pub inbound: bool,
    /// Whether the peer has reported that it lost data.
    pub has_lost_data: bool,
}

impl PeerContact {
    /// Returns whether the peer and this node can call each other.
    pub fn is_connected(&self) -> bool {
        self.outbound && self.inbound
    }

    fn is_alive(&self) -> bool {
        self.outbound || self.state.suspect_as_up() == State::Up
    }
}

/// The state of the restarted node itself.
#[derive(Clone, Copy, Debug)]
pub struct LocalState {
    /// The time since the node started to connect to its peers.
    pub waited_ms: u64,
    /// The time after which the node becomes ready even if it has not rejoined, or `None` to wait
    /// indefinitely.
    pub timeout_ms: Option<u64>,
    /// Whether the node lost data and does not count toward read quorums yet.
    pub has_lost_data: bool,
}

/// A node's progress in rejoining its cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    /// The node is connected to too few peers.
    Connecting,
    /// The node is connected, but is still recovering lost data.
    Recovering,
    /// The node has rejoined.
    Rejoined,
    /// The node has not rejoined, but the timeout has expired.
    TimedOut,
}

/// Evaluates whether a node has rejoined. `peers` lists the members that keep a link to the node.
pub fn evaluate(local: LocalState, peers: &[PeerContact]) -> Progress {
    let progress = match () {
        () if !is_connected_to_cluster(local.waited_ms, peers) => Progress::Connecting,
        () if local.has_lost_data && should_wait_for_recovery(peers) => Progress::Recovering,
        () => return Progress::Rejoined,
    };
    match local.timeout_ms.is_some_and(|timeout_ms| local.waited_ms >= timeout_ms) {
        true => Progress::TimedOut,
        false => progress,
    }
}

fn is_connected_to_cluster(waited_ms: u64, peers: &[PeerContact]) -> bool {
    let connected = peers.iter().filter(|peer| peer.is_connected()).count();
    if connected == 0 {
        // Being the first node of a cold start is indistinguishable from being isolated.
        return peers.is_empty();
    }
    if waited_ms < ALL_PEERS_WAIT_MS {
        let is_down = |peer: &PeerContact| peer.state == State::Down && !peer.outbound;
        return peers.iter().all(|peer| peer.is_connected() || is_down(peer));
    }
    let alive = peers.iter().filter(|peer| peer.is_alive()).count();
    2 * (connected + 1) > alive + 1
}

/// Returns whether a node that lost data should stay unready until it has recovered. Recovery may
/// need every peer, and clients need a node that is not waiting for its own recovery.
fn should_wait_for_recovery(peers: &[PeerContact]) -> bool {
    peers.iter().all(PeerContact::is_connected) && peers.iter().any(|peer| !peer.has_lost_data)
}

#[cfg(test)]
mod tests {
    use super::Progress::{Connecting, Recovering, Rejoined, TimedOut};
    use super::*;

    const CONNECTED: PeerContact =
        PeerContact { state: State::Up, outbound: true, inbound: true, has_lost_data: false };
    const OUTBOUND_ONLY: PeerContact = PeerContact { inbound: false, ..CONNECTED };
    const INDIRECT: PeerContact = PeerContact { outbound: false, ..OUTBOUND_ONLY };
    const DOWN: PeerContact = PeerContact { state: State::Down, ..INDIRECT };
    const INBOUND_ONLY: PeerContact = PeerContact { inbound: true, ..DOWN };
    const UNKNOWN: PeerContact = PeerContact { state: State::Unknown, ..INDIRECT };

    const STARTED: LocalState = LocalState { waited_ms: 0, timeout_ms: None, has_lost_data: false };

    /// Returns the progress immediately after startup and much later.
    fn early_and_late(peers: &[PeerContact]) -> (Progress, Progress) {
        (evaluate(STARTED, peers), evaluate(LocalState { waited_ms: u64::MAX, ..STARTED }, peers))
    }

    #[test]
    fn node_without_a_two_way_connection_never_rejoins() {
        for peer in [OUTBOUND_ONLY, INBOUND_ONLY, INDIRECT, DOWN, UNKNOWN] {
            assert_eq!(early_and_late(&[peer; 2]), (Connecting, Connecting), "{peer:?}");
        }
    }

    #[test]
    fn node_rejoins_immediately_if_every_peer_is_connected_or_down() {
        for peers in [&[][..], &[CONNECTED; 2], &[CONNECTED, DOWN, DOWN, DOWN]] {
            assert_eq!(early_and_late(peers), (Rejoined, Rejoined), "{peers:?}");
        }
    }

    #[test]
    fn minority_of_faulty_or_unknown_peers_only_delays_rejoining() {
        assert_eq!(early_and_late(&[CONNECTED, OUTBOUND_ONLY]), (Connecting, Rejoined));
        assert_eq!(early_and_late(&[CONNECTED, UNKNOWN, UNKNOWN, UNKNOWN]), (Connecting, Rejoined));
    }

    #[test]
    fn node_that_half_of_the_live_nodes_cannot_use_does_not_rejoin() {
        assert_eq!(early_and_late(&[CONNECTED, OUTBOUND_ONLY, INDIRECT]), (Connecting, Connecting));
    }

    #[test]
    fn node_that_lost_data_waits_only_if_recovery_can_finish_and_another_node_can_serve() {
        let lost = LocalState { has_lost_data: true, ..STARTED };
        assert_eq!(evaluate(lost, &[CONNECTED; 2]), Recovering);
        assert_eq!(evaluate(lost, &[CONNECTED, DOWN]), Rejoined);
        assert_eq!(
            evaluate(lost, &[PeerContact { has_lost_data: true, ..CONNECTED }; 2]),
            Rejoined
        );
        assert_eq!(evaluate(lost, &[]), Rejoined);
    }

    #[test]
    fn timeout_ends_the_wait() {
        let after = |waited_ms| LocalState { waited_ms, timeout_ms: Some(500), ..STARTED };
        assert_eq!(evaluate(after(499), &[DOWN]), Connecting);
        assert_eq!(evaluate(after(500), &[DOWN]), TimedOut);
        assert_eq!(evaluate(after(500), &[CONNECTED]), Rejoined);
    }
}
