//! Tracks whether this node's replicas count toward read quorums. After data loss, the node is
//! excluded from the read quorums of each partition until that partition is in sync again.

use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::key::Key;
use kvd_core::membership::read_eligibility::Recovery;
use kvd_core::placement::history::PartitionSet;
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use kvd_storage::identity::DataDirectory;
use proto::token::Token;
use proto::v1::{NodeStats, RecoveredPartitions};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::Instant;

/// Tracks whether this node counts toward read quorums.
#[derive(Debug)]
pub struct ReadEligibility {
    eligible: AtomicBool,
    /// The time at which eligibility was revoked. Anti-entropy rounds that began earlier cannot
    /// prove that the node has caught up.
    revoked_at: Mutex<Instant>,
    /// The progress since `revoked_at`. It is not persisted, because the rounds can be repeated.
    recovery: Mutex<Arc<Recovery>>,
}

impl ReadEligibility {
    /// Initializes read eligibility from the data-loss flag in the data directory.
    pub fn from_directory(directory: &DataDirectory) -> Self {
        let eligible = AtomicBool::new(!directory.has_lost_data());
        Self { eligible, revoked_at: Mutex::new(clock::now()), recovery: Mutex::default() }
    }

    /// Returns whether this node counts toward the read quorums of all partitions.
    pub fn is_eligible(&self) -> bool {
        self.eligible.load(Ordering::Acquire)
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

    /// Records progress, unless the node has lost data again since `revoked_at`.
    pub fn record_progress(&self, revoked_at: Instant, recovery: Recovery) {
        let latest = self.revoked_at.lock();
        if *latest == revoked_at {
            *self.recovery.lock() = Arc::new(recovery);
        }
    }

    /// Excludes the node from read quorums. The caller is responsible for the data-loss flag.
    pub fn revoke(&self) {
        let mut revoked_at = self.revoked_at.lock();
        *revoked_at = clock::now();
        *self.recovery.lock() = Arc::default();
        self.eligible.store(false, Ordering::Release);
    }

    /// Includes the node in read quorums again. The caller has already cleared the data-loss flag.
    pub fn restore(&self) {
        self.eligible.store(true, Ordering::Release);
    }

    /// Returns the time at which the node was excluded from read quorums.
    pub fn revoked_at(&self) -> Instant {
        *self.revoked_at.lock()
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
