//! The liveness state of each peer, as determined by the failure detector. Request routing depends
//! on this state only for peers without a link.

use super::peer::Peer;
use kvd_core::id::Uid;
use kvd_core::membership::liveness::State;
use kvd_runtime::clock;
use kvd_runtime::sync::{Mutex, MutexGuard};
use proto::v1::{self, NodeState};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// One node's view of whether another node is up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerLiveness {
    /// The liveness state, such as up, suspect or down.
    pub state: State,
    /// The time of the last liveness state change, in Unix milliseconds, for display only.
    /// Transitions between up and suspect are not counted.
    pub since_ms: u64,
    /// The time of the last liveness state change, on the monotonic clock. Used to compute how long
    /// the peer has been in its current state.
    since: Instant,
    /// Whether requests can be sent to the peer.
    pub linked: bool,
}

impl PeerLiveness {
    /// Returns the initial state of a member that has not been observed yet.
    fn unknown() -> Self {
        let (since_ms, since) = (clock::now_ms(), clock::now());
        Self { state: State::default(), since_ms, since, linked: false }
    }

    /// Returns how long the member has been in its current state.
    pub fn duration(&self) -> Duration {
        self.since.elapsed()
    }
}

/// The liveness states of all other members.
#[derive(Default)]
pub struct LivenessTable {
    states: Mutex<BTreeMap<Uid, PeerLiveness>>,
    /// Notified when a peer becomes usable or unusable, to wake the failure detector.
    pub link_changed: Notify,
}

impl LivenessTable {
    /// Returns the liveness state of a member.
    pub fn get(&self, uid: Uid) -> PeerLiveness {
        self.lock().get(&uid).copied().unwrap_or_else(PeerLiveness::unknown)
    }

    /// Updates the set of tracked members. New members start in the unknown state.
    pub fn sync_members<V>(&self, peers: &BTreeMap<Uid, V>) {
        let mut table = self.lock();
        if table.keys().eq(peers.keys()) {
            return;
        }
        table.retain(|uid, _| peers.contains_key(uid));
        for uid in peers.keys() {
            table.entry(*uid).or_insert_with(PeerLiveness::unknown);
        }
    }

    /// Sets a member's liveness state. Returns whether the state changed, treating suspect as
    /// equivalent to up.
    pub fn update(&self, uid: Uid, state: State, linked: bool) -> bool {
        let mut table = self.lock();
        let liveness = table.entry(uid).or_insert_with(PeerLiveness::unknown);
        let before = std::mem::replace(&mut liveness.state, state).suspect_as_up();
        liveness.linked = linked;
        let has_changed = before != state.suspect_as_up();
        if has_changed {
            (liveness.since_ms, liveness.since) = (clock::now_ms(), clock::now());
        }
        has_changed
    }

    /// Converts the liveness states of `peers` to protobuf for reporting to other nodes.
    ///
    /// The cached `linked` field is not used because it may be stale, and a rolling restart relies on
    /// this report to detect that a restarted node has reconnected.
    pub fn to_wire(&self, peers: &[Arc<Peer>]) -> Vec<v1::Opinion> {
        let table = self.lock();
        let to_opinion = |peer: &Arc<Peer>| {
            table.get(&peer.uid).map(|liveness| v1::Opinion {
                uid: peer.uid.to_bytes().to_vec().into(),
                state: state_to_wire(liveness.state).into(),
                since_ms: liveness.since_ms,
                linked: peer.is_usable(),
            })
        };
        peers.iter().filter_map(to_opinion).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Uid, PeerLiveness>> {
        self.states.lock()
    }
}

/// Converts a liveness state to its protobuf representation.
pub fn state_to_wire(state: State) -> NodeState {
    match state {
        State::Unknown => NodeState::Unknown,
        State::Up => NodeState::Up,
        State::Suspect => NodeState::Suspect,
        State::Down => NodeState::Down,
    }
}
