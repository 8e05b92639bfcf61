//! What the writer is asked to do, and what whoever asks is told.

use crate::error::StoreError;
use crate::record::{self, Place};
use crate::wal::Space;
use bytes::Bytes;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::paxos::{Ask, Refused, Register};
use kvd_core::repair::merkle::Digest;
use kvd_core::version::object::{Action, Coordinated, Intent, Object, Outline, Rank, Seen};
use kvd_core::version::vector::{Actor, Dot};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

/// Writes waiting for the writer, at most. One more is refused as overload.
pub(super) const QUEUE_WRITES_MAX: usize = 4096;

/// Kibibytes of objects waiting for the writer, at most. Beyond it writes are refused as overload.
pub(super) const QUEUE_KIB_MAX: usize = 128 * 1024;

/// A client write, merged into the coordinator's copy and ready to be sent, though not synced yet.
#[derive(Debug)]
pub struct Prepared {
    /// The encoded object, for the other replicas.
    pub encoded: Bytes,
    /// Its encoded outline, if that is enough for a replica that is up to date.
    pub outline: Option<Bytes>,
    /// Live values it holds.
    pub siblings: u32,
    /// The write's name.
    pub dot: Dot,
    /// The rank of a newer write, if that stays: where the newest wins.
    pub outranked_by: Option<Rank>,
    /// Of an addition: the sum, as far as this replica knows.
    pub sum: Option<i64>,
    /// The context for the reply.
    pub context: Seen,
}

impl Prepared {
    pub(super) fn new(encoded: Bytes, done: &Coordinated, intent: &Intent, now_ms: u64) -> Self {
        let is_add = matches!(intent.action, Action::Add(_));
        Self {
            encoded,
            outline: (intent.action == Action::Touch)
                .then(|| record::outline_to_send(&done.object))
                .flatten(),
            siblings: done.object.value_count(now_ms) as u32,
            dot: done.dot,
            outranked_by: done.outranked_by(),
            sum: is_add.then(|| done.object.sum(now_ms).ok()).flatten(),
            context: done.context(intent, now_ms),
        }
    }
}

/// What became of one write of many.
pub type Made = Result<Prepared, StoreError>;

/// What comes of asking a replica of a register: what it held before, or why it did nothing.
pub type Decided = Result<Register, Refused>;

/// Comes when the store has got so far.
pub type Answer<T> = oneshot::Receiver<Result<T, StoreError>>;

pub(super) type Synced = oneshot::Sender<Result<(), StoreError>>;

/// A job and the room it takes in the queue.
pub(super) type Queued = (Job, OwnedSemaphorePermit);

/// A record that is to lie elsewhere.
#[derive(Clone)]
pub(super) struct Moved {
    pub(super) space: Space,
    pub(super) key: Bytes,
    pub(super) place: Place,
    pub(super) record: Bytes,
    /// How many memtables the database had got when it had this place. `None`: the pointer may be amended.
    pub(super) as_of: Option<u64>,
}

pub(super) enum Job {
    Coordinate {
        key: Key,
        intent: Intent,
        /// This node is no replica of the key and keeps the write as a hint for this one, which is.
        stand_in_for: Option<Uid>,
        now_ms: u64,
        fresh_actor: Actor,
        prepared: oneshot::Sender<Result<Prepared, StoreError>>,
        synced: Synced,
    },
    /// The same of many keys that this node is a replica of.
    CoordinateAll {
        writes: Vec<(Key, Intent, Actor)>,
        now_ms: u64,
        prepared: oneshot::Sender<Result<Vec<Made>, StoreError>>,
        synced: Synced,
    },
    Merge {
        objects: Vec<(Key, Object)>,
        makes_whole: bool,
        synced: Synced,
    },
    MergeOutline {
        key: Key,
        outline: Outline,
        merged: oneshot::Sender<Result<bool, StoreError>>,
        synced: Synced,
    },
    /// A replica of a register is asked to promise or take something.
    Decide {
        key: Key,
        ask: Ask,
        decided: oneshot::Sender<Result<Decided, StoreError>>,
        synced: Synced,
    },
    ForgetBallots {
        through: u64,
        synced: Synced,
    },
    Reap {
        key: Key,
        digest: Digest,
        only_tombstone: bool,
        synced: Synced,
    },
    /// Marks a key's old actors, or completes the retirement that all members have `confirmed`.
    Retire {
        key: Key,
        confirmed: Option<Digest>,
        synced: Synced,
    },
    KeepHint {
        target: Uid,
        key: Key,
        object: Object,
        now_ms: u64,
        synced: Synced,
    },
    DropHint {
        target: Uid,
        key: Key,
        digest: Option<Digest>,
        synced: Synced,
    },
    Overflow {
        target: Uid,
        /// Whether more is missing there than is kept.
        overflowed: bool,
        synced: Synced,
    },
    Fact {
        name: String,
        value: Vec<u8>,
        synced: Synced,
    },
    /// Writes these again, each if it still lies where it was.
    Move {
        moved: Vec<Moved>,
        done: Synced,
    },
    ShowDamage {
        key: Key,
        synced: Synced,
    },
    CountHints {
        done: oneshot::Sender<Result<bool, StoreError>>,
    },
    Checkpoint {
        done: Synced,
    },
}

impl Job {
    pub(super) fn refuse(self, error: StoreError) {
        match self {
            Self::Coordinate { prepared, synced, .. } => {
                let _ = prepared.send(Err(error.clone())); // the caller may have left
                let _ = synced.send(Err(error));
            }
            Self::CoordinateAll { prepared, synced, .. } => {
                let _ = prepared.send(Err(error.clone()));
                let _ = synced.send(Err(error));
            }
            Self::Decide { decided, synced, .. } => {
                let _ = decided.send(Err(error.clone()));
                let _ = synced.send(Err(error));
            }
            Self::MergeOutline { merged, synced, .. } => {
                let _ = merged.send(Err(error.clone()));
                let _ = synced.send(Err(error));
            }
            Self::CountHints { done } => {
                let _ = done.send(Err(error));
            }
            Self::Merge { synced, .. }
            | Self::ForgetBallots { synced, .. }
            | Self::Reap { synced, .. }
            | Self::Retire { synced, .. }
            | Self::KeepHint { synced, .. }
            | Self::DropHint { synced, .. }
            | Self::Overflow { synced, .. }
            | Self::Fact { synced, .. }
            | Self::Move { done: synced, .. }
            | Self::ShowDamage { synced, .. }
            | Self::Checkpoint { done: synced } => {
                let _ = synced.send(Err(error));
            }
        }
    }
}

/// Tells all of them the same.
pub(super) fn answer_all(callers: Vec<Synced>, outcome: &Result<(), StoreError>) {
    for caller in callers {
        let _ = caller.send(outcome.clone()); // the caller may have left
    }
}
