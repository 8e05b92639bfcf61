//! Decides when a tombstone can be collected.
//!
//! A tombstone is never collected on a timer alone. It is collected once every primary replica of
//! its key, in every active layout, stores that same tombstone and no member holds a hint for the
//! key. At that point, no stored copy of the deleted value remains.
//!
//! An in-flight read repair, hint or transfer may still carry such a copy. All members must
//! therefore confirm these conditions twice, with a grace period in between that is longer than any
//! of those operations can take. During the grace period, the tombstone stays in place and
//! supersedes whatever arrives. Time can thus only delay collection, and an unreachable member
//! blocks it until that member returns.
//!
//! If one replica collects a tombstone shortly before another does, anti-entropy may copy it back
//! in between. Only the tombstone returns, never the value that it superseded, and it is collected
//! in a later pass.
//!
//! In a keyspace with a maximum TTL, each replica removes expired records itself; see
//! [`can_remove_expired`].

#[cfg(test)]
mod simulation;

use crate::id::Uid;
use crate::key::Key;
use crate::repair::merkle::Digest;
use proto_base::token::Token;
use std::collections::{BTreeMap, BTreeSet};

/// A member's response to a tombstone collection query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Say {
    /// The member stores the same tombstone, has a complete copy, and holds no hint for the key.
    Holds,
    /// The member is not a replica of the key and holds no hint for it.
    Clear,
    /// The member is a replica, but its copy is missing, different or unverifiable, or the member
    /// does not count toward read quorums.
    Lacks,
    /// The member holds a hint for the key.
    KeepsHint,
}

/// The reason a tombstone cannot be collected yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stays {
    /// This member did not respond.
    Unheard(Uid),
    /// This replica does not store the tombstone.
    Lacks(Uid),
    /// This member holds a hint for the key.
    KeepsHint(Uid),
}

/// Returns the replica that drives tombstone collection for a key. A single driver avoids duplicate
/// queries, and choosing it by token spreads the work evenly. No failover is needed, because
/// collection requires every replica to be up.
pub fn driver(homes: &BTreeSet<Uid>, token: Token) -> Option<Uid> {
    let turn = token.0 as u64 % (homes.len() as u64).max(1);
    homes.iter().nth(turn as usize).copied()
}

/// Checks whether all `members` confirm that only this tombstone remains of a key. `primaries` are
/// the key's replicas in every active layout.
pub fn judge(
    homes: &BTreeSet<Uid>,
    members: &BTreeSet<Uid>,
    said: &BTreeMap<Uid, Say>,
) -> Result<(), Stays> {
    for uid in homes.union(members) {
        match said.get(uid) {
            None => return Err(Stays::Unheard(*uid)),
            Some(Say::KeepsHint) => return Err(Stays::KeepsHint(*uid)),
            Some(Say::Lacks) => return Err(Stays::Lacks(*uid)),
            Some(Say::Clear) if homes.contains(uid) => return Err(Stays::Lacks(*uid)),
            Some(Say::Holds | Say::Clear) => {}
        }
    }
    Ok(())
}

/// The assumed maximum clock skew between nodes, unless the keyspace's maximum TTL is shorter.
const CLOCKS_DIFFER_MS: u64 = 60_000;

/// Returns the clock skew that is tolerated in a keyspace with this maximum TTL.
pub fn clocks_may_differ_ms(ttl_max_ms: u64) -> u64 {
    CLOCKS_DIFFER_MS.min(ttl_max_ms)
}

/// A replica's report on an expired key that one of the replicas wants to remove.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Report {
    /// The [horizon](crate::version::object::Outline::horizon_ms) of the replica's record; 0 if it
    /// has none.
    pub horizon_ms: u64,
    /// Whether the replica holds every write that it acknowledged.
    pub votes: bool,
}

/// Returns whether a replica may remove its record of a key that has `replicas` replicas. The
/// `reports`, its own included, must have been requested after `now_ms` and under one settled
/// layout.
///
/// The record may be the only evidence that an older version was replaced, so that version must be
/// expired everywhere and beyond the reach of a touch. The proof is in `docs/protocol.md`.
pub fn may_forget(reports: &[Report], replicas: usize, ttl_max_ms: u64, now_ms: u64) -> bool {
    let voters = reports.iter().filter(|report| report.votes).count();
    let limit_ms = horizon_limit_ms(ttl_max_ms, now_ms, voters == replicas);
    2 * voters > replicas
        && limit_ms.is_some_and(|limit_ms| reports.iter().all(|it| it.horizon_ms <= limit_ms))
}

/// Returns the latest horizon that [`can_remove_expired`] accepts. A replica that does not report
/// may be the only one with a touch, which can extend a version's lifetime by one maximum TTL.
pub fn horizon_limit_ms(ttl_max_ms: u64, now_ms: u64, all_report: bool) -> Option<u64> {
    forgotten_through(ttl_max_ms, now_ms)?.checked_sub(if all_report { 0 } else { ttl_max_ms })
}

/// Returns whether every version that was written before a record expired at `expires_at_ms` has
/// passed its original expiry time. If a touch cannot extend a version, this is sufficient to
/// remove the record.
///
/// The result changes at the same eight moments per maximum TTL on all replicas. Otherwise
/// anti-entropy would copy records back to the replicas that removed them first.
pub fn may_be_forgotten(ends_ms: u64, ttl_max_ms: u64, now_ms: u64) -> bool {
    forgotten_through(ttl_max_ms, now_ms).is_some_and(|last_ms| ends_ms <= last_ms)
}

/// Returns whether a record that expired at `expires_at_ms` is collected like a tombstone, by
/// agreement of all members. With a maximum TTL, that applies only to a record that is still stored
/// well after [`is_past_removal_cutoff`] allowed its removal, such as one that has a tombstone or a
/// counter reset in addition to its expired values.
pub fn needs_agreement(ends_ms: u64, ttl_max_ms: u64, now_ms: u64) -> bool {
    ttl_max_ms == 0 || may_be_forgotten(ends_ms.saturating_add(ttl_max_ms), ttl_max_ms, now_ms)
}

/// Returns the latest expiry time of a record that a replica may remove on its own, or `None` if no
/// record qualifies yet.
pub fn forgotten_through(ttl_max_ms: u64, now_ms: u64) -> Option<u64> {
    let step = (ttl_max_ms / 8).max(1);
    let since = now_ms / step * step;
    since.checked_sub(ttl_max_ms + clocks_may_differ_ms(ttl_max_ms))
}

/// The approximate memory overhead of one tracked key, in bytes, excluding the key itself.
const ENTRY_BYTES: usize = 96;

/// The tombstones that all members have confirmed once and that are now in their grace period.
#[derive(Debug)]
pub struct Ripening {
    bytes_max: usize,
    bytes: usize,
    walk: u64,
    waiting: BTreeMap<Key, Waiting>,
}

#[derive(Debug)]
struct Waiting {
    digest: Digest,
    since_ms: u64,
    /// The last scan that visited this tombstone.
    walk: u64,
}

impl Ripening {
    /// Creates an empty tracker that uses about `bytes_max` bytes at most. Tombstones that do not
    /// fit are handled in a later scan.
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, bytes: 0, walk: 0, waiting: BTreeMap::new() }
    }

    /// Starts a scan over all tombstones.
    pub fn begin_walk(&mut self) {
        self.walk += 1;
    }

    /// Returns whether the key is already tracked or there is capacity to track it. If not,
    /// querying the members about it is pointless.
    pub fn wants(&self, key: &Key) -> bool {
        self.waiting.contains_key(key) || self.bytes + Self::bytes_of(key) <= self.bytes_max
    }

    /// Records that all members confirmed the tombstone with this digest at `now_ms`, on a
    /// monotonic clock. Returns whether they also confirmed the same tombstone at least `after_ms`
    /// earlier.
    pub fn agreed(&mut self, key: &Key, digest: Digest, now_ms: u64, after_ms: u64) -> bool {
        if let Some(waiting) = self.waiting.get_mut(key) {
            if waiting.digest != digest {
                (waiting.digest, waiting.since_ms) = (digest, now_ms);
            }
            waiting.walk = self.walk;
            return now_ms.saturating_sub(waiting.since_ms) >= after_ms;
        }
        if self.wants(key) {
            self.bytes += Self::bytes_of(key);
            let waiting = Waiting { digest, since_ms: now_ms, walk: self.walk };
            self.waiting.insert(key.clone(), waiting);
        }
        false
    }

    /// Stops tracking a key because its tombstone was collected or must be kept. Its grace period
    /// restarts with the next confirmation.
    pub fn forget(&mut self, key: &Key) {
        if self.waiting.remove(key).is_some() {
            self.bytes -= Self::bytes_of(key);
        }
    }

    /// Ends a scan and stops tracking the keys that it did not visit, which are no longer
    /// tombstones.
    pub fn end_walk(&mut self) {
        let missed = self.waiting.iter().filter(|(_, waiting)| waiting.walk < self.walk);
        let missed: Vec<Key> = missed.map(|(key, _)| key.clone()).collect();
        missed.iter().for_each(|key| self.forget(key));
    }

    /// Returns the number of tombstones in their grace period.
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Returns whether no tombstones are in their grace period.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    fn bytes_of(key: &Key) -> usize {
        key.bytes().len() + ENTRY_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::KeyspaceId;

    fn uids(uids: &[u128]) -> BTreeSet<Uid> {
        uids.iter().map(|uid| Uid(*uid)).collect()
    }

    fn key(name: &str) -> Key {
        Key::new(KeyspaceId(1), name.to_owned().into()).unwrap()
    }

    #[test]
    fn every_home_sees_to_its_share() {
        let homes = uids(&[1, 2, 3]);
        let mut share: BTreeMap<Uid, u32> = BTreeMap::new();
        for i in 0..300 {
            let driver = driver(&homes, key(&format!("k{i}")).token());
            *share.entry(driver.unwrap()).or_default() += 1;
        }
        assert!(share.len() == 3 && share.values().all(|keys| *keys > 60), "{share:?}");
        assert_eq!(driver(&uids(&[]), key("k").token()), None);
    }

    #[test]
    fn a_tombstone_goes_only_when_every_home_holds_it_and_nobody_keeps_a_hint() {
        use Say::{Clear, Holds, KeepsHint, Lacks};
        let (homes, members) = (uids(&[1, 2, 3]), uids(&[1, 2, 3, 4]));
        let judge = |said: [Option<Say>; 4]| {
            let said = (1..).map(Uid).zip(said).filter_map(|(uid, say)| Some((uid, say?)));
            judge(&homes, &members, &said.collect())
        };
        let holds = Some(Holds);
        assert_eq!(judge([holds, holds, holds, Some(Clear)]), Ok(()));
        assert_eq!(judge([holds, holds, holds, None]), Err(Stays::Unheard(Uid(4))));
        assert_eq!(judge([holds, None, holds, Some(Clear)]), Err(Stays::Unheard(Uid(2))));
        assert_eq!(judge([holds, Some(Lacks), holds, Some(Clear)]), Err(Stays::Lacks(Uid(2))));
        assert_eq!(judge([holds, Some(Clear), holds, Some(Clear)]), Err(Stays::Lacks(Uid(2))));
        let hint = [holds, holds, holds, Some(KeepsHint)];
        assert_eq!(judge(hint), Err(Stays::KeepsHint(Uid(4))));
    }

    /// Garage #39: a tombstone is collected during a partition transfer, while the old value is
    /// still in flight to the new replica.
    #[test]
    fn a_reap_waits_for_the_homes_of_every_open_layout() {
        let (old, new) = (uids(&[1, 2, 3]), uids(&[2, 3, 4]));
        let homes: BTreeSet<Uid> = old.union(&new).copied().collect();
        let said = |four| {
            BTreeMap::from([1, 2, 3].map(|i| (Uid(i), Say::Holds)))
                .into_iter()
                .chain([(Uid(4), four)])
                .collect()
        };
        assert_eq!(judge(&homes, &homes, &said(Say::Lacks)), Err(Stays::Lacks(Uid(4))));
        assert_eq!(judge(&homes, &homes, &said(Say::Holds)), Ok(()));
    }

    #[test]
    fn what_has_ended_is_forgotten_once_all_that_was_put_before_it_has() {
        let max_ms = 600_000;
        let forgotten = |ends_ms: u64, now_ms| may_be_forgotten(ends_ms, max_ms, now_ms);
        let ends_ms = 6_000_000;
        assert!(!forgotten(ends_ms, ends_ms + max_ms + 59_999));
        assert!(forgotten(ends_ms, ends_ms + max_ms + 60_000 + max_ms / 8));
        // Two replicas rarely disagree, because the result changes only at multiples of 1/8 of the
        // maximum TTL.
        let differ = (0..max_ms).filter(|now| {
            forgotten(ends_ms, ends_ms + max_ms + now)
                != forgotten(ends_ms, ends_ms + max_ms + now + 1)
        });
        assert_eq!(differ.count(), 1);
        assert!(!may_be_forgotten(0, u64::MAX / 4, 5));
    }

    #[test]
    fn a_majority_waits_twice_as_long_and_any_recent_record_prevents_removal() {
        let (max_ms, ends_ms) = (480_000, 4_800_000);
        let voter = Report { horizon_ms: ends_ms, votes: true };
        let (empty, lossy) = (Report { horizon_ms: 0, ..voter }, Report { votes: false, ..voter });
        let wait_ms = |reports: &[Report]| {
            let mut waits = (0..10 * max_ms).step_by(1000);
            waits.find(|wait_ms| may_forget(reports, 3, max_ms, ends_ms + wait_ms))
        };
        assert_eq!(wait_ms(&[voter, empty, voter]), Some(max_ms + 60_000));
        assert_eq!(wait_ms(&[voter, empty]), Some(2 * max_ms + 60_000));
        assert_eq!(wait_ms(&[voter, empty, lossy]), Some(2 * max_ms + 60_000));
        assert_eq!(wait_ms(&[voter, lossy]), None);
        assert_eq!(wait_ms(&[voter, empty, Report { horizon_ms: u64::MAX, ..lossy }]), None);
    }

    #[test]
    fn all_have_to_say_so_twice_and_of_the_same_tombstone() {
        let mut ripening = Ripening::new(1000);
        let (k, one, other) = (key("k"), Digest(1), Digest(2));
        assert!(!ripening.agreed(&k, one, 1_000, 500), "one confirmation should not be enough");
        assert!(!ripening.agreed(&k, one, 1_499, 500), "the grace period has not elapsed");
        assert!(!ripening.agreed(&k, other, 1_600, 500), "a different tombstone should restart the grace period");
        assert!(!ripening.agreed(&k, other, 2_000, 500) && ripening.agreed(&k, other, 2_100, 500));
        ripening.forget(&k);
        assert!(!ripening.agreed(&k, other, 9_000, 500), "removing the key should restart the grace period");
        ripening.begin_walk();
        ripening.end_walk();
        assert!(ripening.is_empty() && ripening.bytes == 0);
    }

    #[test]
    fn what_it_remembers_is_bounded_and_the_rest_has_its_turn_later() {
        let mut ripening = Ripening::new(2 * (ENTRY_BYTES + 1));
        for name in ["a", "b", "c"] {
            assert!(!ripening.agreed(&key(name), Digest(7), 0, 10));
        }
        assert_eq!((ripening.len(), ripening.wants(&key("a"))), (2, true));
        assert!(!ripening.wants(&key("c")), "the tracker should be full");
        assert!(ripening.agreed(&key("a"), Digest(7), 10, 10));
        assert!(!ripening.agreed(&key("c"), Digest(7), 10, 10), "the key should not have been tracked");
        ripening.forget(&key("a"));
        assert!(!ripening.agreed(&key("c"), Digest(7), 20, 10));
        assert!(ripening.agreed(&key("c"), Digest(7), 30, 10));
    }
}
