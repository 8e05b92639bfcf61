//! The jobs that the writer thread executes, and the results that it returns to callers.

use super::early_read::EarlyRead;
use super::merge::Merge;
use super::unreadable::RepairTicket;
use crate::error::StoreError;
use crate::record::{self, ValuePointer};
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::id::{Incarnation, KeyspaceId, Uid};
use kvd_core::key::Key;
use kvd_core::paxos::{AcceptorRequest, BallotRejected, LostRegister, Register};
use kvd_core::repair::merkle::Digest;
use kvd_core::version::object::{
    AppliedWrite, CausalContext, Object, Outline, Rank, WriteAction, WriteIntent,
};
use kvd_core::version::vector::{Actor, Dot};
use proto_base::token::Token;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

/// A client write that this node coordinates.
pub(super) struct ClientWrite {
    pub(super) key: Key,
    pub(super) intent: WriteIntent,
    /// The actor ID to use if this node cannot reuse an earlier one for the key.
    pub(super) fresh_actor: Actor,
    pub(super) read: EarlyRead,
}

/// A client write that the coordinator has applied to its local replica. The write is ready to be
/// sent to the other replicas, but is not durable yet.
#[derive(Debug)]
pub struct PreparedWrite {
    /// The encoded object to send to the other replicas.
    pub encoded: Bytes,
    /// The encoded outline (the object without its values). It is present only if an up-to-date
    /// replica can apply the write from the outline alone.
    pub outline: Option<Bytes>,
    /// The number of live values in the object.
    pub siblings: u32,
    /// The dot (actor ID and counter) that uniquely identifies this write.
    pub dot: Dot,
    /// The last-write-wins rank of a newer stored write that supersedes this write, if there is
    /// one.
    pub outranked_by: Option<Rank>,
    /// For an increment, the resulting counter value as known to this replica.
    pub sum: Option<i64>,
    /// The causal context to return to the client.
    pub context: CausalContext,
}

impl PreparedWrite {
    pub(super) fn new(
        encoded: Bytes,
        done: &AppliedWrite,
        intent: &WriteIntent,
        now_ms: u64,
    ) -> Self {
        let is_add = matches!(intent.action, WriteAction::Add(_));
        Self {
            encoded,
            outline: (intent.action == WriteAction::Touch)
                .then(|| record::encode_outline_for_replicas(&done.object))
                .flatten(),
            siblings: done.object.value_count(now_ms) as u32,
            dot: done.dot,
            outranked_by: done.outranked_by(),
            sum: is_add.then(|| done.object.sum(now_ms).ok()).flatten(),
            context: done.context(intent, now_ms),
        }
    }
}

/// A predicate that returns whether this node may store a record or a hint for a key.
pub type KeyFilter = Arc<dyn Fn(&Key) -> bool + Send + Sync>;

/// A callback that receives the keyspace and token of each committed record.
pub type WriteObserver = Arc<dyn Fn(KeyspaceId, Token) + Send + Sync>;

/// The outcome of one write in a batch.
pub type PrepareResult = Result<PreparedWrite, StoreError>;

/// A replica's response to a Paxos prepare or accept request: the key's previous Paxos state, or
/// the reason why the ballot was rejected.
pub type PaxosResult = Result<Register, BallotRejected>;

/// A channel receiver for the result of an asynchronous store operation.
pub type Completion<T> = oneshot::Receiver<Result<T, StoreError>>;

/// The sender of a [`Completion`].
pub(super) type Reply<T> = oneshot::Sender<Result<T, StoreError>>;

/// A job in the writer's queue.
pub(super) struct QueuedJob {
    pub(super) job: Job,
    /// Receives the outcome once the job's effects are durable and visible.
    pub(super) synced: Reply<()>,
    /// The size of the job's objects, rounded up to whole KiB.
    pub(super) bytes: usize,
    /// The job's share of the queue's memory limit.
    pub(super) permit: OwnedSemaphorePermit,
}

impl QueuedJob {
    pub(super) fn reject(self, error: StoreError) {
        self.job.reject(self.synced, error);
    }
}

/// The reason for removing a record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RemovalReason {
    /// The key was deleted or has expired. A record with a live value is kept.
    TombstoneCollection,
    /// This node no longer owns the key.
    NotOwned,
}

/// A request from value-log garbage collection to move a live record to the end of the log.
#[derive(Clone)]
pub(super) struct Relocation {
    pub(super) space: Namespace,
    pub(super) key: Bytes,
    pub(super) location: ValuePointer,
    pub(super) record: Bytes,
    /// The store's memtable flush count at the time `location` was read from the database. If the
    /// count is unchanged and no memtable contains the key, the record is still current and needs
    /// no database lookup. `None` forces the lookup, and is used if the record's metadata may have
    /// been updated separately from its values.
    pub(super) flush_count: Option<u64>,
}

pub(super) enum Job {
    Coordinate {
        write: ClientWrite,
        /// If this node coordinates the write as a fallback, the primary replica that it
        /// substitutes for. The write is stored as a hint for that replica.
        fallback_for: Option<Uid>,
        now_ms: u64,
        prepared: Reply<PreparedWrite>,
    },
    /// Coordinates a batch of writes. This node must be a replica of every key.
    CoordinateAll {
        writes: Vec<ClientWrite>,
        now_ms: u64,
        prepared: Reply<Vec<PrepareResult>>,
    },
    Merge {
        merges: Vec<Merge>,
    },
    MergeOutline {
        key: Key,
        outline: Outline,
        merged: Reply<bool>,
    },
    /// Merges enough copies to cover a corrupt or partial record, and clears the partial flag.
    Repair {
        key: Key,
        merged: Object,
        ticket: RepairTicket,
    },
    /// Applies a Paxos prepare or accept request to the local replica of a linearizable key.
    Paxos {
        key: Key,
        read: EarlyRead,
        request: AcceptorRequest,
        if_lost: LostRegister,
        decided: Reply<PaxosResult>,
    },
    RaiseBallotFloor {
        through: u64,
    },
    /// Removes each record that still has the given digest.
    Remove {
        records: Vec<(Key, Digest)>,
        reason: RemovalReason,
    },
    /// Runs one phase of removing obsolete actors from a key's version vector. If `confirmed` is
    /// `None`, the job marks the actors for retirement. Otherwise, `confirmed` is the record digest
    /// that all members have confirmed, and the job removes the marked actors.
    Retire {
        key: Key,
        confirmed: Option<Digest>,
    },
    StoreHint {
        target: Uid,
        key: Key,
        object: Object,
        now_ms: u64,
    },
    DropHint {
        target: Uid,
        key: Key,
        digest: Option<Digest>,
    },
    /// Records whether the target has missed writes that its hints do not cover.
    SetOverflow {
        target: Uid,
        overflowed: bool,
    },
    /// Restarts the hybrid logical clock from the current time, under a new incarnation.
    RewindClock {
        incarnation: Incarnation,
    },
    PutNodeMetadata {
        name: String,
        value: Vec<u8>,
    },
    /// Rewrites the given records at the end of the log, skipping any that were overwritten or
    /// removed after they were read.
    Relocate {
        relocations: Vec<Relocation>,
    },
    ExposeCorruption {
        key: Key,
    },
    CountHints {
        has_more: Reply<bool>,
    },
    /// Completes when the memtables have been flushed to the database.
    Checkpoint,
}

impl Job {
    /// Returns the keys whose order the writer must preserve.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        let (mut single, mut coordinated, mut merged, mut removed) =
            (None, &[][..], &[][..], &[][..]);
        match self {
            Self::Coordinate { write: ClientWrite { key, .. }, .. }
            | Self::MergeOutline { key, .. }
            | Self::Repair { key, .. }
            | Self::Paxos { key, .. }
            | Self::Retire { key, .. }
            | Self::StoreHint { key, .. }
            | Self::DropHint { key, .. }
            | Self::ExposeCorruption { key } => single = Some(key),
            Self::CoordinateAll { writes, .. } => coordinated = writes,
            Self::Merge { merges } => merged = merges,
            Self::Remove { records, .. } => removed = records,
            Self::RaiseBallotFloor { .. }
            | Self::SetOverflow { .. }
            | Self::RewindClock { .. }
            | Self::PutNodeMetadata { .. }
            | Self::Relocate { .. }
            | Self::CountHints { .. }
            | Self::Checkpoint => {}
        }
        single
            .into_iter()
            .chain(coordinated.iter().map(|write| &write.key))
            .chain(merged.iter().map(|merge| &merge.key))
            .chain(removed.iter().map(|(key, _)| key))
    }

    /// Returns whether `filter` accepts every key for which the job could create a record or hint.
    pub(super) fn is_accepted_by(&self, filter: &KeyFilter) -> bool {
        match self {
            Self::Coordinate { .. }
            | Self::CoordinateAll { .. }
            | Self::Merge { .. }
            | Self::MergeOutline { .. }
            | Self::Paxos { .. }
            | Self::StoreHint { .. } => self.keys().all(|key| filter(key)),
            // A repair never creates a record, and a corrupt record needs one before its handoff.
            Self::Repair { .. }
            | Self::RaiseBallotFloor { .. }
            | Self::Remove { .. }
            | Self::Retire { .. }
            | Self::DropHint { .. }
            | Self::SetOverflow { .. }
            | Self::RewindClock { .. }
            | Self::PutNodeMetadata { .. }
            | Self::Relocate { .. }
            | Self::ExposeCorruption { .. }
            | Self::CountHints { .. }
            | Self::Checkpoint => true,
        }
    }

    /// Returns the memory that the job holds in addition to its objects, in bytes.
    pub(super) fn prepared_bytes(&self) -> usize {
        let Self::Merge { merges } = self else { return 0 };
        merges.iter().map(Merge::prepared_bytes).sum()
    }

    /// Fails all completions of a job that has not been applied. The caller may have stopped waiting.
    pub(super) fn reject(self, synced: Reply<()>, error: StoreError) {
        match self {
            Self::Coordinate { prepared, .. } => drop(prepared.send(Err(error.clone()))),
            Self::CoordinateAll { prepared, .. } => drop(prepared.send(Err(error.clone()))),
            Self::Paxos { decided, .. } => drop(decided.send(Err(error.clone()))),
            Self::MergeOutline { merged: reply, .. } | Self::CountHints { has_more: reply } => {
                drop(reply.send(Err(error.clone())));
            }
            _ => {}
        }
        drop(synced.send(Err(error)));
    }
}

/// Sends the same outcome to every caller.
pub(super) fn notify_all(callers: Vec<Reply<()>>, outcome: &Result<(), StoreError>) {
    for caller in callers {
        let _ = caller.send(outcome.clone()); // the caller may have stopped waiting
    }
}
