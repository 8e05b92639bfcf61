//! What a node thinks of the others: whether they are up. Gossip writes it; requests never ask here whom
//! to send to, they go by the links alone.

use kvd_core::id::Uid;
use kvd_core::membership::liveness::State;
use kvd_runtime::clock;
use proto::v1::{self, NodeState};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// What a node thinks of another, for everybody to see.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Opinion {
    /// Up, down, …
    pub state: State,
    /// Since when, doubts aside: by the wall clock, for people, Unix milliseconds.
    pub since_ms: u64,
    /// The same by the clock that decisions go by.
    since: Instant,
    /// It can be sent requests.
    pub linked: bool,
}

impl Opinion {
    /// Of a member of which nothing is known yet.
    fn unknown() -> Self {
        let (since_ms, since) = (clock::now_ms(), clock::now());
        Self { state: State::default(), since_ms, since, linked: false }
    }

    /// For how long the member has been so.
    pub fn lasts(&self) -> Duration {
        self.since.elapsed()
    }
}

/// What a node thinks of the other members.
#[derive(Default)]
pub struct Opinions(Mutex<BTreeMap<Uid, Opinion>>);

impl Opinions {
    /// What it thinks of one.
    pub fn of(&self, uid: Uid) -> Opinion {
        self.lock().get(&uid).copied().unwrap_or_else(Opinion::unknown)
    }

    /// Takes over the members there are: of new ones nothing is known.
    pub fn take_members<V>(&self, peers: &BTreeMap<Uid, V>) {
        let mut opinions = self.lock();
        opinions.retain(|uid, _| peers.contains_key(uid));
        for uid in peers.keys() {
            opinions.entry(*uid).or_insert_with(Opinion::unknown);
        }
    }

    /// Thinks this of one from now on. Returns whether that is another opinion, doubts aside.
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

    /// What the others are told of it. `is_linked`: as it is now, not as of the last look: whoever
    /// restarts nodes one after the other waits for the links of the one before.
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

/// A state as it travels.
pub fn state_to_wire(state: State) -> NodeState {
    match state {
        State::Unknown => NodeState::Unknown,
        State::Up => NodeState::Up,
        State::Suspect => NodeState::Suspect,
        State::Down => NodeState::Down,
    }
}
