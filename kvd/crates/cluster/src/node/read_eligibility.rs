//! Tracks whether this node's replicas count toward read quorums. After data loss, the node is
//! excluded from the read quorums of each partition until that partition is in sync again.

use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::key::Key;
use kvd_core::membership::data_loss::RecoveryId;
use kvd_core::membership::read_eligibility::Recovery;
use kvd_core::placement::history::PartitionSet;
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use proto::token::Token;
use proto::v1::{NodeStats, RecoveredPartitions};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::Instant;

/// Tracks whether this node counts toward read quorums.
#[derive(Default, Debug)]
pub struct ReadEligibility {
    /// Lets the request path skip the locks.
    is_revoked: AtomicBool,
    /// The latest attempt to recover, and the time at which it began.
    attempt: Mutex<Option<(RecoveryId, Instant)>>,
    /// The progress of that attempt. It is not persisted, because the rounds can be repeated.
    recovery: Mutex<Arc<Recovery>>,
}

impl ReadEligibility {
    /// Returns whether this node counts toward the read quorums of all partitions.
    pub fn is_eligible(&self) -> bool {
        !self.is_revoked.load(Ordering::Acquire)
    }

    /// Returns whether this node counts toward the read quorum of `key`.
    pub fn covers(&self, key: &Key) -> bool {
        self.is_eligible() || self.recovery.lock().contains(key.keyspace(), key.token())
    }

    /// Returns whether this node counts toward the read quorums of all tokens from `first` to `last`.
    pub fn covers_range(&self, keyspace: KeyspaceId, first: Token, last: Token) -> bool {
        self.is_eligible() || self.recovery.lock().contains_range(keyspace, first, last)
    }

    /// Returns the progress of the recovery, or `None` if the node has not lost data.
    pub fn recovery(&self) -> Option<Arc<Recovery>> {
        (!self.is_eligible()).then(|| Arc::clone(&self.recovery.lock()))
    }

    /// Returns the current attempt to recover and the time at which it began, or `None` if the node has
    /// not lost data. Anti-entropy rounds that began earlier cannot prove that the node has caught up.
    pub fn attempt(&self) -> Option<(RecoveryId, Instant)> {
        *self.attempt.lock()
    }

    pub(super) fn set_recovery(&self, recovery: Option<(RecoveryId, &Arc<Recovery>)>) {
        let mut attempt = self.attempt.lock();
        *attempt = recovery.map(|(id, progress)| {
            *self.recovery.lock() = Arc::clone(progress);
            attempt.filter(|(current, _)| *current == id).unwrap_or_else(|| (id, clock::now()))
        });
        self.is_revoked.store(attempt.is_some(), Ordering::Release);
    }
}

/// Encodes the recovered partitions for [`NodeStats::recovered`].
pub fn recovered_to_wire(recovery: &Recovery) -> Vec<RecoveredPartitions> {
    let encode = |(keyspace, set): (&KeyspaceId, &PartitionSet)| RecoveredPartitions {
        keyspace: keyspace.0,
        bits: set.bits(),
        partitions: set.iter().collect(),
    };
    recovery.recovered.iter().map(encode).collect()
}

/// Decodes the recovery that a node reports. An invalid set of partitions is treated as empty.
pub(super) fn recovery_from_wire(stats: &NodeStats) -> Recovery {
    let decode = |wire: &RecoveredPartitions| {
        let set = PartitionSet::from_sorted(wire.bits, wire.partitions.iter().copied())?;
        Some((KeyspaceId(wire.keyspace), set))
    };
    Recovery {
        recovered: stats.recovered.iter().filter_map(decode).collect(),
        awaited: stats.recovery_awaits.iter().filter_map(|uid| Uid::from_slice(uid)).collect(),
        may_lack_writes: false, // reported separately, once the recovery has ended
    }
}
