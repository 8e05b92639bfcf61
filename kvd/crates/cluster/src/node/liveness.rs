//! The liveness state of each peer, as determined by the failure detector. Request routing does not
//! use it, and depends only on the links.

use kvd_core::id::Uid;
use kvd_core::membership::liveness::State;
use kvd_runtime::clock;
use proto::v1::{self, NodeState};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// One node's view of whether another node is up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Opinion {
    /// The liveness state, such as up, suspect or down.
    pub state: State,
    /// The time of the last state change, ignoring suspicion, in Unix milliseconds. Used only for
    /// display.
    pub since_ms: u64,
    /// The time of the last state change on the monotonic clock, used for decisions.
    since: Instant,
    /// Whether requests can be sent to the peer.
    pub linked: bool,
}

impl Opinion {
    /// Returns the initial state of a member that has not been observed yet.
    fn unknown() -> Self {
        let (since_ms, since) = (clock::now_ms(), clock::now());
        Self { state: State::default(), since_ms, since, linked: false }
    }

    /// Returns how long the member has been in its current state.
    pub fn lasts(&self) -> Duration {
        self.since.elapsed()
    }
}

/// The liveness states of all other members.
#[derive(Default)]
pub struct Opinions(Mutex<BTreeMap<Uid, Opinion>>);

impl Opinions {
    /// Returns the liveness state of a member.
    pub fn of(&self, uid: Uid) -> Opinion {
        self.lock().get(&uid).copied().unwrap_or_else(Opinion::unknown)
    }

    /// Updates the set of tracked members. New members start in the unknown state.
    pub fn take_members<V>(&self, peers: &BTreeMap<Uid, V>) {
        let mut opinions = self.lock();
        opinions.retain(|uid, _| peers.contains_key(uid));
        for uid in peers.keys() {
            opinions.entry(*uid).or_insert_with(Opinion::unknown);
        }
    }

    /// Sets a member's state. Returns whether it changed, ignoring transitions into and out of
    /// suspicion.
    pub fn conclude(&self, uid: Uid, state: State, linked: bool) -> bool {
        let mut opinions = self.lock();
        let opinion = opinions.entry(uid).or_insert_with(Opinion::unknown);
        let before = std::mem::replace(&mut opinion.state, state).settled();
        opinion.linked = linked;
        let has_changed = before != state.settled();
        if has_changed {
            (opinion.since_ms, opinion.since) = (clock::now_ms(), clock::now());
        }
        has_changed
    }

    /// Returns the states to report to peers. `is_linked` supplies the current link state rather
    /// than the one from the last check, because a rolling restart waits for the links of the
    /// previously restarted node.
    pub fn to_wire(&self, is_linked: impl Fn(Uid) -> bool) -> Vec<v1::Opinion> {
        let opinion = |(uid, opinion): (&Uid, &Opinion)| v1::Opinion {
            uid: uid.to_bytes().to_vec().into(),
            state: state_to_wire(opinion.state).into(),
            since_ms: opinion.since_ms,
            linked: is_linked(*uid),
        };
        self.lock().iter().map(opinion).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Uid, Opinion>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Converts a liveness state to its wire form.
pub fn state_to_wire(state: State) -> NodeState {
    match state {
        State::Unknown => NodeState::Unknown,
        State::Up => NodeState::Up,
        State::Suspect => NodeState::Suspect,
        State::Down => NodeState::Down,
    }
}
