//! Decides when a tombstone can be collected.
//!
//! A tombstone is never collected on the basis of its age alone. It is collected only when every
//! primary replica of its key, in every active layout, stores the same tombstone and no member
//! holds a hint for the key. At that point, no stored copy of the deleted value remains.
//!
//! Only the key's holders are queried. These are all members, unless the cluster limits the number
//! of fallbacks; see [`find_tombstone_holders`](crate::placement::history::Holders::find_tombstone_holders).
//!
//! An in-flight read repair, hint or transfer may still carry the deleted value. All holders must
//! therefore confirm these conditions twice, separated by a grace period that is longer than any of
//! those operations can take. During the grace period, the tombstone stays in place and supersedes
//! any old value that arrives. Timing can therefore only delay collection, and an unreachable
//! holder blocks collection until it returns.
//!
//! If one replica collects a tombstone shortly before another does, anti-entropy may copy the
//! tombstone back in between. This is harmless: the deleted value is not restored, and the
//! tombstone is collected again in a later pass.
//!
//! In a keyspace with a maximum TTL, each replica removes expired records itself; see
//! [`can_remove_expired`].

#[cfg(test)]
mod simulation;

use crate::id::Uid;
use crate::key::Key;
use crate::repair::merkle::Digest;
use proto_base::token::Token;
use siphasher::sip::SipHasher13;
use std::collections::{BTreeMap, BTreeSet};

/// A member's response to a tombstone collection query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TombstoneStatus {
    /// The member stores the same tombstone as the querying node, has complete data for the key,
    /// and holds no hint for the key.
    HasTombstone,
    /// The member is not a replica of the key and holds no hint for it.
    NotReplica,
    /// The member is a replica but cannot confirm the tombstone. Either its record is missing,
    /// different or unverifiable, or the member does not count toward read quorums.
    MissingTombstone,
    /// The member holds a hint for the key.
    HasHint,
}

/// The reason a tombstone cannot be collected yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CollectionBlocker {
    /// The given member did not respond.
    NoResponse(Uid),
    /// The given replica does not store the tombstone.
    MissingTombstone(Uid),
    /// The given member holds a hint for the key.
    HasHint(Uid),
}

/// Selects the replica that coordinates tombstone collection for a key. Using a single replica
/// avoids duplicate queries, and selecting it by token spreads the work evenly. No failover is
/// needed, because tombstone collection requires every replica to be up.
pub fn select_collection_driver(primaries: &BTreeSet<Uid>, token: Token) -> Option<Uid> {
    let turn = token.0 as u64 % (primaries.len() as u64).max(1);
    primaries.iter().nth(turn as usize).copied()
}

/// Checks whether a key's tombstone can be collected: every primary must store the tombstone, and
/// no member may hold a hint for the key. `primaries` are the key's replicas in all active layouts.
pub fn check_collectable(
    primaries: &BTreeSet<Uid>,
    holders: &BTreeSet<Uid>,
    responses: &BTreeMap<Uid, TombstoneStatus>,
) -> Result<(), CollectionBlocker> {
    for uid in primaries.union(holders) {
        match responses.get(uid) {
            None => return Err(CollectionBlocker::NoResponse(*uid)),
            Some(TombstoneStatus::HasHint) => return Err(CollectionBlocker::HasHint(*uid)),
            Some(TombstoneStatus::MissingTombstone) => {
                return Err(CollectionBlocker::MissingTombstone(*uid));
            }
            Some(TombstoneStatus::NotReplica) if primaries.contains(uid) => {
                return Err(CollectionBlocker::MissingTombstone(*uid));
            }
            Some(TombstoneStatus::HasTombstone | TombstoneStatus::NotReplica) => {}
        }
    }
    Ok(())
}

/// Combines a tombstone's digest with the nodes that confirmed it, so that the grace period restarts
/// if the set of holders changes between the two confirmations.
pub fn bind_to_holders(digest: Digest, holders: &BTreeSet<Uid>) -> Digest {
    Digest(holders.iter().fold(digest.0, |sum, uid| sum.wrapping_add(uid.0))) // UIDs are random
}

/// The maximum assumed clock skew between nodes, in milliseconds. A keyspace with a shorter maximum
/// TTL uses that TTL as its skew limit instead.
const CLOCK_SKEW_MAX_MS: u64 = 60_000;

/// Returns the clock skew tolerated in a keyspace whose maximum TTL is `ttl_max_ms`.
pub fn max_clock_skew_ms(ttl_max_ms: u64) -> u64 {
    CLOCK_SKEW_MAX_MS.min(ttl_max_ms)
}

/// A replica's response to a query about whether an expired key can be removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExpiryReport {
    /// The latest expiry time in the replica's record, including expiry times set by touches (TTL
    /// updates). Zero if the replica has no record of the key. See
    /// [`horizon_ms`](crate::version::object::Outline::horizon_ms).
    pub horizon_ms: u64,
    /// Whether the replica counts toward read quorums, meaning that it has not lost any
    /// acknowledged write.
    pub is_eligible: bool,
}

/// Returns whether a replica may remove its expired record of a key. `replicas` is the number of
/// replicas that the key has. `reports` must include the local replica's report. All reports must
/// have been requested after `now_ms`, under the same layout and with no layout transition in
/// progress.
///
/// The record may be the only evidence that an older version was replaced. Removal is therefore
/// safe only if the older version has expired on every replica and no touch (TTL update) can extend
/// it. The proof is in `docs/internals/expiry.md`.
pub fn can_remove_expired(
    reports: &[ExpiryReport],
    replicas: usize,
    ttl_max_ms: u64,
    now_ms: u64,
) -> bool {
    let voters = reports.iter().filter(|report| report.is_eligible).count();
    let limit_ms = horizon_limit_ms(ttl_max_ms, now_ms, voters == replicas);
    2 * voters > replicas
        && limit_ms.is_some_and(|limit_ms| reports.iter().all(|it| it.horizon_ms <= limit_ms))
}

/// Returns the highest [`ExpiryReport::horizon_ms`] that [`can_remove_expired`] accepts. If
/// `all_report` is false, the limit is lowered by `ttl_max_ms`, because a replica that did not
/// report may hold a touch that extends a version's lifetime by up to the maximum TTL.
pub fn horizon_limit_ms(ttl_max_ms: u64, now_ms: u64, all_report: bool) -> Option<u64> {
    removal_cutoff_ms(ttl_max_ms, now_ms)?.checked_sub(if all_report { 0 } else { ttl_max_ms })
}

/// Returns whether a record that expired at `expires_at_ms` is old enough that all earlier versions
/// of the key have passed their original expiry times. Such a record can be removed, provided that
/// no touch (TTL update) has extended an earlier version.
///
/// The cutoff is the current time minus the maximum TTL and the tolerated clock skew. The current
/// time is first rounded down to a multiple of 1/8 of the maximum TTL, so that all replicas remove
/// a record at about the same time. Otherwise, anti-entropy would copy the record back to the
/// replicas that removed it first.
pub fn is_past_removal_cutoff(expires_at_ms: u64, ttl_max_ms: u64, now_ms: u64) -> bool {
    removal_cutoff_ms(ttl_max_ms, now_ms).is_some_and(|last_ms| expires_at_ms <= last_ms)
}

/// Returns whether a record that expired at `expires_at_ms` must be collected like a tombstone,
/// with confirmation from all members. This is always the case in a keyspace without a maximum TTL.
/// In other keyspaces, replicas normally remove expired records on their own, and confirmation is
/// needed only for a record that is still stored one maximum TTL after [`is_past_removal_cutoff`]
/// became true. An example is a record that also contains a tombstone or a counter reset.
pub fn needs_cluster_confirmation(expires_at_ms: u64, ttl_max_ms: u64, now_ms: u64) -> bool {
    ttl_max_ms == 0
        || is_past_removal_cutoff(expires_at_ms.saturating_add(ttl_max_ms), ttl_max_ms, now_ms)
}

/// Returns the cutoff time for local removal: a replica may remove records that expired at or
/// before this time. Returns `None` if no record can qualify yet.
pub fn removal_cutoff_ms(ttl_max_ms: u64, now_ms: u64) -> Option<u64> {
    let step = (ttl_max_ms / 8).max(1);
    let since = now_ms / step * step;
    since.checked_sub(ttl_max_ms + max_clock_skew_ms(ttl_max_ms))
}

/// The first confirmation of a tombstone by all holders, which starts its grace period.
///
/// There is one for every key that is deleted during a grace period, so it stores a hash instead of
/// the key. Two keys with the same hash restart each other's grace period, which is safe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Confirmation {
    /// The result of [`hash_key`].
    pub key_hash: u64,
    /// The low half of the tombstone's digest.
    pub digest: u64,
    /// The monotonic time of the confirmation.
    pub since_ms: u64,
}

/// Tracks a bounded set of tombstones between their first and second confirmation.
#[derive(Default, Debug)]
pub struct GracePeriodTracker {
    by_hash: BTreeMap<u64, Confirmation>,
}

impl GracePeriodTracker {
    /// Returns whether the holders should be queried about a key. A query is useless while the key's
    /// grace period of `after_ms` is running.
    pub fn needs_query(&self, key: &Key, now_ms: u64, after_ms: u64) -> bool {
        let first = self.by_hash.get(&hash_key(key));
        first.is_none_or(|first| now_ms.saturating_sub(first.since_ms) >= after_ms)
    }

    /// Records that all members confirmed the tombstone with the given digest at monotonic time
    /// `now_ms`. Returns `true` if the grace period has elapsed, meaning that the same tombstone
    /// was also confirmed at least `after_ms` milliseconds earlier.
    pub fn record_confirmation(
        &mut self,
        key: &Key,
        digest: Digest,
        now_ms: u64,
        after_ms: u64,
    ) -> bool {
        let (key_hash, digest) = (hash_key(key), digest.0 as u64);
        if let Some(first) = self.by_hash.get(&key_hash).filter(|first| first.digest == digest) {
            return now_ms.saturating_sub(first.since_ms) >= after_ms;
        }
        self.by_hash.insert(key_hash, Confirmation { key_hash, digest, since_ms: now_ms });
        false
    }

    /// Stops tracking a key, either because its tombstone was collected or because it must be kept.
    /// The next confirmation starts a new grace period.
    pub fn remove(&mut self, key: &Key) {
        self.by_hash.remove(&hash_key(key));
    }

    /// Stops tracking all keys other than `keys`.
    pub fn retain(&mut self, keys: &[Key]) {
        let hashes = BTreeSet::from_iter(keys.iter().map(hash_key));
        self.by_hash.retain(|hash, _| hashes.contains(hash));
    }

    /// Returns the confirmations of the tracked keys.
    pub fn into_confirmations(self) -> Vec<Confirmation> {
        self.by_hash.into_values().collect()
    }
}

impl FromIterator<Confirmation> for GracePeriodTracker {
    fn from_iter<I: IntoIterator<Item = Confirmation>>(confirmations: I) -> Self {
        Self { by_hash: confirmations.into_iter().map(|first| (first.key_hash, first)).collect() }
    }
}

/// Returns the hash that identifies a key in a [`Confirmation`].
pub fn hash_key(key: &Key) -> u64 {
    SipHasher13::new_with_keys(key.keyspace().0, 0).hash(key.bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::KeyspaceId;

    fn make_uid_set(uids: &[u128]) -> BTreeSet<Uid> {
        uids.iter().map(|uid| Uid(*uid)).collect()
    }

    fn make_key(name: &str) -> Key {
        Key::new(KeyspaceId(1), name.to_owned().into()).unwrap()
    }

    #[test]
    fn grace_period_restarts_if_the_holders_change() {
        let key = Key::new(crate::id::KeyspaceId(1), "key".into()).unwrap();
        let mut tracker = GracePeriodTracker::default();
        let mut confirm = |holders: [u128; 2], now_ms| {
            let digest = bind_to_holders(Digest(7), &holders.map(Uid).into());
            tracker.record_confirmation(&key, digest, now_ms, 10)
        };
        assert_eq!(
            [confirm([1, 2], 0), confirm([1, 3], 10), confirm([1, 3], 20)],
            [false, false, true]
        );
    }

    #[test]
    fn collection_work_is_spread_over_all_primaries() {
        let primaries = make_uid_set(&[1, 2, 3]);
        let mut share: BTreeMap<Uid, u32> = BTreeMap::new();
        for i in 0..300 {
            let driver = select_collection_driver(&primaries, make_key(&format!("k{i}")).token());
            *share.entry(driver.unwrap()).or_default() += 1;
        }
        assert!(share.len() == 3 && share.values().all(|keys| *keys > 60), "{share:?}");
        assert_eq!(select_collection_driver(&make_uid_set(&[]), make_key("k").token()), None);
    }

    #[test]
    fn tombstone_is_collected_only_if_all_primaries_have_it_and_no_hints_remain() {
        use TombstoneStatus::{HasHint, HasTombstone, MissingTombstone, NotReplica};
        let (primaries, members) = (make_uid_set(&[1, 2, 3]), make_uid_set(&[1, 2, 3, 4]));
        let check = |responses: [Option<TombstoneStatus>; 4]| {
            let responses =
                (1..).map(Uid).zip(responses).filter_map(|(uid, status)| Some((uid, status?)));
            check_collectable(&primaries, &members, &responses.collect())
        };
        let holds = Some(HasTombstone);
        assert_eq!(check([holds, holds, holds, Some(NotReplica)]), Ok(()));
        assert_eq!(check([holds, holds, holds, None]), Err(CollectionBlocker::NoResponse(Uid(4))));
        assert_eq!(
            check([holds, None, holds, Some(NotReplica)]),
            Err(CollectionBlocker::NoResponse(Uid(2)))
        );
        assert_eq!(
            check([holds, Some(MissingTombstone), holds, Some(NotReplica)]),
            Err(CollectionBlocker::MissingTombstone(Uid(2)))
        );
        assert_eq!(
            check([holds, Some(NotReplica), holds, Some(NotReplica)]),
            Err(CollectionBlocker::MissingTombstone(Uid(2)))
        );
        let hint = [holds, holds, holds, Some(HasHint)];
        assert_eq!(check(hint), Err(CollectionBlocker::HasHint(Uid(4))));
    }

    /// Checks that a tombstone is not collected while the old value is still being transferred to a
    /// new replica. This race was reported in the Garage object store (#39).
    #[test]
    fn collection_waits_for_the_primaries_of_every_active_layout() {
        let (old, new) = (make_uid_set(&[1, 2, 3]), make_uid_set(&[2, 3, 4]));
        let primaries: BTreeSet<Uid> = old.union(&new).copied().collect();
        let responses = |four| {
            BTreeMap::from([1, 2, 3].map(|i| (Uid(i), TombstoneStatus::HasTombstone)))
                .into_iter()
                .chain([(Uid(4), four)])
                .collect()
        };
        assert_eq!(
            check_collectable(
                &primaries,
                &primaries,
                &responses(TombstoneStatus::MissingTombstone)
            ),
            Err(CollectionBlocker::MissingTombstone(Uid(4)))
        );
        assert_eq!(
            check_collectable(&primaries, &primaries, &responses(TombstoneStatus::HasTombstone)),
            Ok(())
        );
    }

    #[test]
    fn expired_record_is_removable_once_all_earlier_writes_have_expired() {
        let max_ms = 600_000;
        let is_removable =
            |expires_at_ms: u64, now_ms| is_past_removal_cutoff(expires_at_ms, max_ms, now_ms);
        let expires_at_ms = 6_000_000;
        assert!(!is_removable(expires_at_ms, expires_at_ms + max_ms + 59_999));
        assert!(is_removable(expires_at_ms, expires_at_ms + max_ms + 60_000 + max_ms / 8));
        // Two replicas rarely disagree, because the result changes only at multiples of 1/8 of the
        // maximum TTL.
        let differ = (0..max_ms).filter(|now| {
            is_removable(expires_at_ms, expires_at_ms + max_ms + now)
                != is_removable(expires_at_ms, expires_at_ms + max_ms + now + 1)
        });
        assert_eq!(differ.count(), 1);
        assert!(!is_past_removal_cutoff(0, u64::MAX / 4, 5));
    }

    #[test]
    fn expired_record_removal_takes_twice_as_long_with_only_majority_reports() {
        let (max_ms, expires_at_ms) = (480_000, 4_800_000);
        let voter = ExpiryReport { horizon_ms: expires_at_ms, is_eligible: true };
        let (empty, lossy) =
            (ExpiryReport { horizon_ms: 0, ..voter }, ExpiryReport { is_eligible: false, ..voter });
        let wait_ms = |reports: &[ExpiryReport]| {
            let mut waits = (0..10 * max_ms).step_by(1000);
            waits.find(|wait_ms| can_remove_expired(reports, 3, max_ms, expires_at_ms + wait_ms))
        };
        assert_eq!(wait_ms(&[voter, empty, voter]), Some(max_ms + 60_000));
        assert_eq!(wait_ms(&[voter, empty]), Some(2 * max_ms + 60_000));
        assert_eq!(wait_ms(&[voter, empty, lossy]), Some(2 * max_ms + 60_000));
        assert_eq!(wait_ms(&[voter, lossy]), None);
        assert_eq!(wait_ms(&[voter, empty, ExpiryReport { horizon_ms: u64::MAX, ..lossy }]), None);
    }

    #[test]
    fn collection_needs_two_confirmations_of_the_same_tombstone() {
        let mut tracker = GracePeriodTracker::default();
        let (k, one, other) = (make_key("k"), Digest(1), Digest(2));
        assert!(
            !tracker.record_confirmation(&k, one, 1_000, 500),
            "one confirmation should not be enough"
        );
        assert!(
            !tracker.record_confirmation(&k, one, 1_499, 500),
            "the grace period has not elapsed"
        );
        assert!(
            !tracker.record_confirmation(&k, other, 1_600, 500),
            "a different tombstone should restart the grace period"
        );
        assert!(
            !tracker.record_confirmation(&k, other, 2_000, 500)
                && tracker.record_confirmation(&k, other, 2_100, 500)
        );
        tracker.remove(&k);
        assert!(
            !tracker.record_confirmation(&k, other, 9_000, 500),
            "removing the key should restart the grace period"
        );
        tracker.retain(&[make_key("other")]);
        assert_eq!(tracker.into_confirmations(), []);
    }

    #[test]
    fn holders_are_not_queried_during_the_grace_period() {
        let (mut tracker, key) = (GracePeriodTracker::default(), make_key("k"));
        assert!(tracker.needs_query(&key, 0, 10));
        tracker.record_confirmation(&key, Digest(7), 0, 10);

        let restored = GracePeriodTracker::from_iter(tracker.into_confirmations());
        assert_eq!([9, 10].map(|now_ms| restored.needs_query(&key, now_ms, 10)), [false, true]);
    }
}
