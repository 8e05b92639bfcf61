//! Chooses the replica against which a node that lost data checks its records.
//!
//! Every holder confirms a tombstone before it is collected, so only a disk that has lost writes can
//! still store the deleted value. Such a node compares each record with one *reference* replica. A
//! version is stale if the reference has not seen it, and if it is older than the reference's
//! *collection horizon*: the latest time at which a value can have been written if the reference
//! has already discarded its tombstone.
//!
//! The horizon is persisted with the data. If a whole cluster is restored, a replica from an older
//! snapshot therefore cannot make the newer writes in another snapshot look stale.
//!
//! A node is screened again while it recovers, because it may have copied a deleted value from
//! another restored node. By then it has acknowledged writes that the reference may have missed, so
//! the horizon is [capped](cap_horizon_ms) by the time of the loss.

use crate::id::Uid;

/// Returns the collection horizon of a node that last discarded tombstones at `collected_ms`. They
/// were at least one grace period old. Half of that period is reserved for clock skew.
pub fn compute_horizon_ms(collected_ms: u64, grace_period_ms: u64) -> u64 {
    collected_ms.saturating_sub(grace_period_ms / 2)
}

/// Caps the horizon of a reference for a node that detected its data loss at `loss_ms`.
///
/// The node has confirmed no collection since then, so any later collection concerned keys that it
/// does not hold. Writes that it has acknowledged since then are newer than the result, with the
/// usual margin for clock skew.
pub fn cap_horizon_ms(horizon_ms: u64, loss_ms: u64, grace_period_ms: u64) -> u64 {
    horizon_ms.min(compute_horizon_ms(loss_ms, grace_period_ms))
}

/// The state of another replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaState {
    /// The replica counts toward read quorums.
    Intact {
        /// The replica's collection horizon.
        horizon_ms: u64,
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
        horizon_ms: u64,
    },
    /// This replica may be intact, but is unreachable.
    WaitFor(Uid),
    /// No intact replica exists, so the record is the best remaining copy.
    None,
}

/// Chooses the intact replica with the latest horizon, because a replica with an earlier one may
/// itself have been restored without knowing it yet. A local replica is preferred among those with
/// nearly equal horizons.
pub fn choose_reference(replicas: &[(Uid, ReplicaState)], grace_period_ms: u64) -> Reference {
    let wait_for =
        |state| replicas.iter().find(|it| it.1 == state).map(|it| Reference::WaitFor(it.0));
    let intact = replicas.iter().filter_map(|&(uid, state)| {
        let ReplicaState::Intact { horizon_ms, is_local } = state else { return None };
        let bonus_ms = if is_local { grace_period_ms / 8 } else { 0 };
        Some((horizon_ms.saturating_add(bonus_ms), Reference::Replica { uid, horizon_ms }))
    });
    wait_for(ReplicaState::Connecting)
        .or(intact.max_by_key(|(rank, _)| *rank).map(|(_, reference)| reference))
        .or(wait_for(ReplicaState::Down))
        .unwrap_or(Reference::None)
}

#[cfg(test)]
mod tests {
    use super::ReplicaState::{Connecting, Down, Intact, LostData};
    use super::*;

    #[test]
    fn reference_is_the_intact_replica_with_the_latest_horizon() {
        let choose = |one, other| choose_reference(&[(Uid(1), one), (Uid(2), other)], 80);
        let local = Intact { horizon_ms: 100, is_local: true };
        let remote = |horizon_ms| Intact { horizon_ms, is_local: false };
        let first = Reference::Replica { uid: Uid(1), horizon_ms: 100 };
        assert_eq!(choose(local, remote(105)), first);
        assert_eq!(choose(local, remote(200)), Reference::Replica { uid: Uid(2), horizon_ms: 200 });
        assert_eq!(choose(local, Down), first);
        assert_eq!(choose(local, Connecting), Reference::WaitFor(Uid(2)));
        assert_eq!(choose(LostData, Down), Reference::WaitFor(Uid(2)));
        assert_eq!(choose(LostData, LostData), Reference::None);
    }
}
