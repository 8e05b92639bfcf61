//! Decides which versions a node that lost data must treat as possibly deleted.
//!
//! Every holder confirms a tombstone before it is collected, so only a disk that has lost writes can
//! still store the deleted value. Such a node compares each record with *reference* replicas. A
//! version is stale if a reference has not seen it, and if its time is [suspect](SuspectTimes).
//!
//! Each node persists a *collection horizon* with its data: a time such that the node has not collected
//! the tombstone of any later version. The collector checks each tombstone against the horizon, so this
//! holds regardless of clock errors and grace periods. The tombstone of a version that is dated in the
//! future is kept, because the horizon would otherwise move into the future and make new writes look
//! stale.
//!
//! If a whole cluster is restored, a replica from an older snapshot has an older horizon, and cannot
//! make the newer writes in another snapshot look stale.
//!
//! A node is screened again while it recovers, because it may have copied a deleted value from
//! another restored node. By then it has acknowledged writes that the reference may have missed, so
//! the time since the loss is never suspect.

#[cfg(test)]
mod simulation;

use crate::id::{KeyspaceId, Uid};
use crate::membership::clock_vote::is_in_future;
use crate::version::hlc::CEILING_STEP_MS;
use crate::version::object::VersionTime;
use std::ops::Range;

/// The maximum time by which a new version is dated ahead of a tolerated clock, as after a restart.
const LEAD_MAX_MS: u64 = 2 * CEILING_STEP_MS;

/// The lag of the local replicas' horizons that one collection pass can explain.
const LOCAL_LAG_MAX_MS: u64 = 150_000;

/// Describes the versions whose deletion a node no longer records. Times are in Unix milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Horizon {
    /// An upper bound on the timestamps of those versions in all keyspaces.
    pub version_ms: u64,
    /// An upper bound on the ballots that were in the future. It applies only in linearizable keyspaces.
    pub ballot_ms: u64,
    /// A lower bound on the age of those versions when they were collected.
    pub grace_period_ms: u64,
}

impl Horizon {
    /// The horizon of a node that has forgotten nothing.
    pub const EMPTY: Self = Self { version_ms: 0, ballot_ms: 0, grace_period_ms: u64::MAX };

    /// The highest horizon that an unreachable node can have.
    pub const UNKNOWN: Self = Self { version_ms: u64::MAX, ballot_ms: 0, grace_period_ms: 0 };

    /// Returns the horizon that is needed to forget versions dated up to `version_ms`, or `None` if they
    /// must not be forgotten yet.
    pub fn for_collection(
        keyspace: KeyspaceId,
        version_ms: u64,
        now_ms: u64,
        grace_period_ms: u64,
    ) -> Option<Self> {
        // The horizon also shows which replica has collected last. Rounding it up avoids an fsync for every
        // batch of tombstones.
        let old_ms = now_ms.saturating_sub(grace_period_ms);
        let rounded_ms = old_ms.next_multiple_of((grace_period_ms / 8).max(1));
        let horizon = Self { version_ms: rounded_ms, ballot_ms: 0, grace_period_ms };
        if version_ms <= old_ms {
            return Some(horizon);
        }
        // One wrong ballot can raise the ballots of all keys, so waiting could stop collection altogether.
        let is_wrong = version_ms > now_ms.saturating_add(LEAD_MAX_MS);
        (keyspace.is_linearizable() && is_wrong)
            .then_some(Self { ballot_ms: version_ms, ..horizon })
    }

    /// Estimates the horizon of a node that last discarded tombstones at `collected_ms` without
    /// recording their times. They were at least one grace period old. Half of that period is reserved
    /// for clock skew.
    pub fn estimate(collected_ms: u64, grace_period_ms: u64) -> Self {
        let version_ms = collected_ms.saturating_sub(grace_period_ms / 2);
        Self { version_ms, ballot_ms: 0, grace_period_ms }
    }

    /// Returns the lowest horizon that covers both.
    pub fn merge(self, other: Self) -> Self {
        Self {
            version_ms: self.version_ms.max(other.version_ms),
            ballot_ms: self.ballot_ms.max(other.ballot_ms),
            grace_period_ms: self.grace_period_ms.min(other.grace_period_ms),
        }
    }

    /// Returns the times that are suspect in `keyspace` on a node that detected its loss at `loss_ms`.
    ///
    /// That node has confirmed no collection since then, so any later collection concerned keys that it
    /// does not hold. The versions that it may have confirmed were a grace period old by then. Half of
    /// that period is reserved for clock skew.
    pub fn find_suspect_times(
        self,
        keyspace: KeyspaceId,
        loss_ms: u64,
        now_ms: u64,
    ) -> SuspectTimes {
        // Future timestamps remain suspect. The horizon covers them only if such versions were collected.
        let first_ms = loss_ms.saturating_sub(self.grace_period_ms / 2) + 1;
        let exempt = first_ms..now_ms.saturating_add(LEAD_MAX_MS);
        let ballot_ms = if keyspace.is_linearizable() { self.ballot_ms } else { 0 };
        SuspectTimes { until_ms: self.version_ms.max(ballot_ms), exempt }
    }
}

/// The times of the versions that may have been deleted although the reference has no tombstone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SuspectTimes {
    until_ms: u64,
    exempt: Range<u64>,
}

impl SuspectTimes {
    /// Returns whether a version may have been deleted.
    pub fn contains(&self, VersionTime { order_ms, written_ms }: VersionTime) -> bool {
        // A write that supersedes a future-dated value is ordered in the future too, so the time at which
        // it was written is used instead.
        let version_ms = if order_ms < self.exempt.end { order_ms } else { written_ms };
        order_ms <= self.until_ms && !self.exempt.contains(&version_ms)
    }
}

/// The state of another replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaState {
    /// The replica counts toward read quorums.
    Intact {
        /// The replica's collection horizon.
        horizon: Horizon,
        /// Whether the replica is in this node's region.
        is_local: bool,
    },
    /// The replica has lost data too.
    LostData,
    /// The replica has not responded yet.
    Connecting,
    /// The replica has not responded for a long time.
    Down,
}

/// The replica to compare a record with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reference {
    /// Compare the record with this replica.
    Replica {
        /// The replica's ID.
        uid: Uid,
        /// The replica's collection horizon.
        horizon: Horizon,
    },
    /// This replica may be intact, but is unreachable.
    WaitFor(Uid),
}

/// Chooses all the intact replicas in this node's region, because any of them may itself have been
/// restored without knowing it yet. To limit the traffic between regions, a remote replica is chosen only
/// if its horizon is clearly later than theirs, or is in the future and therefore cannot show which
/// replica collected last.
///
/// The result is empty if no intact replica exists, in which case the record is the best remaining copy.
pub fn choose_references(replicas: &[(Uid, ReplicaState)], now_ms: u64) -> Vec<Reference> {
    let wait_for =
        |state| replicas.iter().find(|it| it.1 == state).map(|it| Reference::WaitFor(it.0));
    if let Some(connecting) = wait_for(ReplicaState::Connecting) {
        return vec![connecting];
    }
    let intact = replicas.iter().filter_map(|&(uid, state)| match state {
        ReplicaState::Intact { horizon, is_local } => Some((uid, horizon, is_local)),
        _ => None,
    });
    let (mut chosen, remote): (Vec<_>, Vec<_>) = intact.partition(|(_, _, is_local)| *is_local);
    let local_ms = chosen.iter().map(|(_, horizon, _)| horizon.version_ms).max();
    let latest = remote.into_iter().max_by_key(|(_, horizon, _)| horizon.version_ms);
    chosen.extend(latest.filter(|(_, Horizon { version_ms, grace_period_ms, .. }, _)| {
        let lag_max_ms = LOCAL_LAG_MAX_MS.min(grace_period_ms / 4);
        local_ms.is_none_or(|local_ms| local_ms + lag_max_ms < *version_ms)
            || is_in_future(*version_ms, now_ms)
    }));
    if chosen.is_empty() {
        return Vec::from_iter(wait_for(ReplicaState::Down));
    }
    chosen.into_iter().map(|(uid, horizon, _)| Reference::Replica { uid, horizon }).collect()
}

#[cfg(test)]
mod tests {
    use super::ReplicaState::{Connecting, Down, Intact, LostData};
    use super::*;

    #[test]
    fn references_are_the_local_replicas_and_a_remote_one_with_a_later_horizon() {
        let choose = |one, other| choose_references(&[(Uid(1), one), (Uid(2), other)], 1000);
        let at = |version_ms| Horizon { version_ms, ballot_ms: 0, grace_period_ms: 80 };
        let local = Intact { horizon: at(100), is_local: true };
        let remote = |version_ms| Intact { horizon: at(version_ms), is_local: false };
        let first = Reference::Replica { uid: Uid(1), horizon: at(100) };
        let second = |version_ms| Reference::Replica { uid: Uid(2), horizon: at(version_ms) };
        assert_eq!(choose(local, local), [first, second(100)]);
        assert_eq!(choose(local, remote(105)), [first]);
        assert_eq!(choose(local, remote(200)), [first, second(200)]);
        assert_eq!(choose(remote(100), remote(200)), [second(200)]);
        let ahead = Intact { horizon: at(60_000), is_local: true };
        assert_eq!(choose(ahead, remote(60_000)).len(), 2);
        assert_eq!(choose(local, Down), [first]);
        assert_eq!(choose(local, Connecting), [Reference::WaitFor(Uid(2))]);
        assert_eq!(choose(LostData, Down), [Reference::WaitFor(Uid(2))]);
        assert_eq!(choose(LostData, LostData), []);
    }
}
