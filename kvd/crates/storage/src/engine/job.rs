//! The jobs that the writer thread executes, and the results that it returns to callers.

use super::unreadable::RepairTicket;
use crate::error::StoreError;
use crate::record::{self, ValuePointer};
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::id::{KeyspaceId, Uid};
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

/// The maximum number of writes in the writer's queue. Further writes fail with
/// [`StoreError::Overloaded`].
pub(super) const QUEUE_WRITES_MAX: usize = 4096;

/// The maximum total size of the objects in the writer's queue, in KiB. Further writes fail with
/// [`StoreError::Overloaded`].
pub(super) const QUEUE_KIB_MAX: usize = 128 * 1024;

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

pub(super) type CompletionSender = oneshot::Sender<Result<(), StoreError>>;

/// A queued job, together with the semaphore permit that counts its size against the queue's memory
/// limit.
pub(super) struct QueuedJob {
    pub(super) job: Job,
    pub(super) permit: OwnedSemaphorePermit,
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

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MergeKind {
    /// Merges a copy from another node. A partial record remains partial.
    Replication,
    /// Merges enough copies to cover a corrupt or partial record, and clears the partial flag.
    Repair(RepairTicket),
}

pub(super) enum Job {
    Coordinate {
        key: Key,
        intent: WriteIntent,
        /// If this node coordinates the write as a fallback, the primary replica that it
        /// substitutes for. The write is stored as a hint for that replica.
        fallback_for: Option<Uid>,
        now_ms: u64,
        fresh_actor: Actor,
        prepared: oneshot::Sender<Result<PreparedWrite, StoreError>>,
        synced: CompletionSender,
    },
    /// Coordinates a batch of writes. This node must be a replica of every key.
    CoordinateAll {
        writes: Vec<(Key, WriteIntent, Actor)>,
        now_ms: u64,
        prepared: oneshot::Sender<Result<Vec<PrepareResult>, StoreError>>,
        synced: CompletionSender,
    },
    Merge {
        objects: Vec<(Key, Object)>,
        kind: MergeKind,
        synced: CompletionSender,
    },
    MergeOutline {
        key: Key,
        outline: Outline,
        merged: oneshot::Sender<Result<bool, StoreError>>,
        synced: CompletionSender,
    },
    /// Applies a Paxos prepare or accept request to the local replica of a linearizable key.
    Paxos {
        key: Key,
        request: AcceptorRequest,
        if_lost: LostRegister,
        decided: oneshot::Sender<Result<PaxosResult, StoreError>>,
        synced: CompletionSender,
    },
    RaiseBallotFloor {
        through: u64,
        synced: CompletionSender,
    },
    /// Removes each record that still has the given digest.
    Remove {
        records: Vec<(Key, Digest)>,
        reason: RemovalReason,
        synced: CompletionSender,
    },
    /// Runs one phase of removing obsolete actors from a key's version vector. If `confirmed` is
    /// `None`, the job marks the actors for retirement. Otherwise, `confirmed` is the record digest
    /// that all members have confirmed, and the job removes the marked actors.
    Retire {
        key: Key,
        confirmed: Option<Digest>,
        synced: CompletionSender,
    },
    StoreHint {
        target: Uid,
        key: Key,
        object: Object,
        now_ms: u64,
        synced: CompletionSender,
    },
    DropHint {
        target: Uid,
        key: Key,
        digest: Option<Digest>,
        synced: CompletionSender,
    },
    SetOverflow {
        target: Uid,
        /// Whether the target has missed writes that its hints do not cover.
        overflowed: bool,
        synced: CompletionSender,
    },
    PutNodeMetadata {
        name: String,
        value: Vec<u8>,
        synced: CompletionSender,
    },
    /// Rewrites the given records at the end of the log, skipping any that were overwritten or
    /// removed after they were read.
    Relocate {
        relocations: Vec<Relocation>,
        done: CompletionSender,
    },
    ExposeCorruption {
        key: Key,
        synced: CompletionSender,
    },
    CountHints {
        done: oneshot::Sender<Result<bool, StoreError>>,
    },
    Checkpoint {
        done: CompletionSender,
    },
}

impl Job {
    /// Returns the keys whose order the writer must preserve.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        let (mut single, mut coordinated, mut merged, mut removed) =
            (None, &[][..], &[][..], &[][..]);
        match self {
            Self::Coordinate { key, .. }
            | Self::MergeOutline { key, .. }
            | Self::Paxos { key, .. }
            | Self::Retire { key, .. }
            | Self::StoreHint { key, .. }
            | Self::DropHint { key, .. }
            | Self::ExposeCorruption { key, .. } => single = Some(key),
            Self::CoordinateAll { writes, .. } => coordinated = writes,
            Self::Merge { objects, .. } => merged = objects,
            Self::Remove { records, .. } => removed = records,
            Self::RaiseBallotFloor { .. }
            | Self::SetOverflow { .. }
            | Self::PutNodeMetadata { .. }
            | Self::Relocate { .. }
            | Self::CountHints { .. }
            | Self::Checkpoint { .. } => {}
        }
        single
            .into_iter()
            .chain(coordinated.iter().map(|(key, ..)| key))
            .chain(merged.iter().map(|(key, _)| key))
            .chain(removed.iter().map(|(key, _)| key))
    }

    /// Returns whether `filter` accepts every key for which the job could create a record or hint.
    pub(super) fn is_accepted_by(&self, filter: &KeyFilter) -> bool {
        match self {
            Self::Coordinate { key, .. }
            | Self::MergeOutline { key, .. }
            | Self::Paxos { key, .. }
            | Self::StoreHint { key, .. } => filter(key),
            Self::CoordinateAll { writes, .. } => writes.iter().all(|(key, ..)| filter(key)),
            // A repair never creates a record, and a corrupt record needs one before its handoff.
            Self::Merge { objects, kind, .. } => {
                *kind != MergeKind::Replication || objects.iter().all(|(key, _)| filter(key))
            }
            Self::RaiseBallotFloor { .. }
            | Self::Remove { .. }
            | Self::Retire { .. }
            | Self::DropHint { .. }
            | Self::SetOverflow { .. }
            | Self::PutNodeMetadata { .. }
            | Self::Relocate { .. }
            | Self::ExposeCorruption { .. }
            | Self::CountHints { .. }
            | Self::Checkpoint { .. } => true,
        }
    }

    pub(super) fn reject(self, error: StoreError) {
        match self {
            Self::Coordinate { prepared, synced, .. } => {
                let _ = prepared.send(Err(error.clone())); // the caller may have stopped waiting
                let _ = synced.send(Err(error));
            }
            Self::CoordinateAll { prepared, synced, .. } => {
                let _ = prepared.send(Err(error.clone()));
                let _ = synced.send(Err(error));
            }
            Self::Paxos { decided, synced, .. } => {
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
            | Self::RaiseBallotFloor { synced, .. }
            | Self::Remove { synced, .. }
            | Self::Retire { synced, .. }
            | Self::StoreHint { synced, .. }
            | Self::DropHint { synced, .. }
            | Self::SetOverflow { synced, .. }
            | Self::PutNodeMetadata { synced, .. }
            | Self::Relocate { done: synced, .. }
            | Self::ExposeCorruption { synced, .. }
            | Self::Checkpoint { done: synced } => {
                let _ = synced.send(Err(error));
            }
        }
    }
}

/// Sends the same outcome to every caller.
pub(super) fn notify_all(callers: Vec<CompletionSender>, outcome: &Result<(), StoreError>) {
    for caller in callers {
        let _ = caller.send(outcome.clone()); // the caller may have stopped waiting
    }
}
