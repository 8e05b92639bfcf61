//! When a tombstone may go.
//!
//! Never by a timer alone. It goes once every home of its key, in every open layout, holds the very
//! same one, and no member keeps a hint for the key: then no copy of what was deleted is left
//! anywhere. And not at once: a read repair, a hint or a transfer under way may carry one still, so
//! all members have to say so twice, longer apart than any of these may take. In between the
//! tombstone stays where it is and covers whatever comes. So time only delays; a member that cannot
//! be asked stops it for as long as it is away.
//!
//! What goes on one home some moments before it goes on another may be brought back by a comparison
//! in between. It is a tombstone that comes back, never what it covers, and it goes the next time.
//!
//! In a keyspace with a maximum TTL, each replica removes expired records itself; see [`may_forget`].

#[cfg(test)]
mod simulation;

use crate::id::Uid;
use crate::key::Key;
use crate::repair::merkle::Digest;
use proto_base::token::Token;
use std::collections::{BTreeMap, BTreeSet};

/// What a member says of a tombstone it is asked about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Say {
    /// It holds that very one, all it should hold, and keeps no hint for the key.
    Holds,
    /// It is no home of the key, and keeps no hint for it.
    Clear,
    /// It is a home and lacks it, has it unlike, cannot prove its copy, or has no vote.
    Lacks,
    /// It keeps a hint for the key.
    KeepsHint,
}

/// Why a tombstone has to stay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stays {
    /// This member did not say.
    Unheard(Uid),
    /// This home lacks it.
    Lacks(Uid),
    /// This member keeps a hint for the key.
    KeepsHint(Uid),
}

/// The home that sees to the reaping of a key: one of them, so that not all ask, and by the key's
/// token, so that each sees to its share. Without any one of them nothing can be reaped.
pub fn driver(homes: &BTreeSet<Uid>, token: Token) -> Option<Uid> {
    let turn = token.0 as u64 % (homes.len() as u64).max(1);
    homes.iter().nth(turn as usize).copied()
}

/// Whether all `members` say that nothing but this tombstone is left of a key with these `homes`,
/// those of every open layout.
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

/// Clocks are taken to differ by so much at most, or by the longest ttl if that is shorter.
const CLOCKS_DIFFER_MS: u64 = 60_000;

/// How far clocks may differ in a keyspace with this longest ttl.
pub fn clocks_may_differ_ms(ttl_max_ms: u64) -> u64 {
    CLOCKS_DIFFER_MS.min(ttl_max_ms)
}

/// What a replica reports about a key that one of the replicas wants to remove.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Report {
    /// The [horizon](crate::version::object::Outline::horizon_ms) of its record; 0 if it has none.
    pub horizon_ms: u64,
    /// Whether it holds everything that it acknowledged.
    pub votes: bool,
}

/// Whether a replica may remove its record of a key that has this many `replicas`. The `reports`, its own
/// included, must have been requested after `now_ms` and under one settled layout.
///
/// The record may be the only evidence that an older version was replaced, so that version must be expired
/// everywhere and beyond the reach of a touch. The proof is in `docs/protocol.md`.
pub fn may_forget(reports: &[Report], replicas: usize, ttl_max_ms: u64, now_ms: u64) -> bool {
    let voters = reports.iter().filter(|report| report.votes).count();
    let limit_ms = horizon_limit_ms(ttl_max_ms, now_ms, voters == replicas);
    2 * voters > replicas
        && limit_ms.is_some_and(|limit_ms| reports.iter().all(|it| it.horizon_ms <= limit_ms))
}

/// The latest horizon that [`may_forget`] accepts. A replica that does not report may be the only one with
/// a touch, which can add one maximum TTL to the life of a version.
pub fn horizon_limit_ms(ttl_max_ms: u64, now_ms: u64, all_report: bool) -> Option<u64> {
    forgotten_through(ttl_max_ms, now_ms)?.checked_sub(if all_report { 0 } else { ttl_max_ms })
}

/// Whether every version that was written before a record expired at `ends_ms` has passed the expiry it was
/// written with. Where a touch cannot extend a version, this suffices to remove the record.
///
/// The result changes at the same eight moments per maximum TTL on all replicas. Otherwise anti-entropy
/// would copy records back to the replicas that removed them first.
pub fn may_be_forgotten(ends_ms: u64, ttl_max_ms: u64, now_ms: u64) -> bool {
    forgotten_through(ttl_max_ms, now_ms).is_some_and(|last_ms| ends_ms <= last_ms)
}

/// Whether a record that expired at `ends_ms` is reaped like a tombstone, by agreement of all members.
/// With a maximum TTL that applies only to a record that is still stored well after [`may_be_forgotten`]
/// allowed its removal, such as one with a tombstone or a counter reset beside its expired values.
pub fn needs_agreement(ends_ms: u64, ttl_max_ms: u64, now_ms: u64) -> bool {
    ttl_max_ms == 0 || may_be_forgotten(ends_ms.saturating_add(ttl_max_ms), ttl_max_ms, now_ms)
}

/// The last end of a value that may be taken away so; `None`: none may be yet.
pub fn forgotten_through(ttl_max_ms: u64, now_ms: u64) -> Option<u64> {
    let step = (ttl_max_ms / 8).max(1);
    let since = now_ms / step * step;
    since.checked_sub(ttl_max_ms + clocks_may_differ_ms(ttl_max_ms))
}

/// Bytes that what is remembered of one key takes beside the key, about.
const ENTRY_BYTES: usize = 96;

/// Tombstones of which all members have said once that nothing else is left.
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
    /// The last walk that came by it.
    walk: u64,
}

impl Ripening {
    /// Nothing yet. It remembers about `bytes_max`; what there is no room for has its turn later.
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, bytes: 0, walk: 0, waiting: BTreeMap::new() }
    }

    /// A walk over all tombstones begins.
    pub fn begin_walk(&mut self) {
        self.walk += 1;
    }

    /// Whether it is any use asking about a key: it is waiting, or there is room for it to wait.
    pub fn wants(&self, key: &Key) -> bool {
        self.waiting.contains_key(key) || self.bytes + Self::bytes_of(key) <= self.bytes_max
    }

    /// All members say at `now_ms`, on a clock that never steps, that nothing but the tombstone of
    /// this digest is left: whether they said the same of it `after_ms` ago, or longer.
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

    /// It was reaped, or has to stay: its time begins anew.
    pub fn forget(&mut self, key: &Key) {
        if self.waiting.remove(key).is_some() {
            self.bytes -= Self::bytes_of(key);
        }
    }

    /// A walk has come to its end: forgets what it did not come by, which is no tombstone any more.
    pub fn end_walk(&mut self) {
        let missed = self.waiting.iter().filter(|(_, waiting)| waiting.walk < self.walk);
        let missed: Vec<Key> = missed.map(|(key, _)| key.clone()).collect();
        missed.iter().for_each(|key| self.forget(key));
    }

    /// How many are waiting.
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Whether none is.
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

    /// Garage #39: a reap while a partition moves, with the old value still on its way to its new
    /// owner.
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
        // Two replicas seldom differ about it: only at an eighth of that time.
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
        assert!(!ripening.agreed(&k, one, 1_000, 500), "once");
        assert!(!ripening.agreed(&k, one, 1_499, 500), "too soon");
        assert!(!ripening.agreed(&k, other, 1_600, 500), "another: from now on");
        assert!(!ripening.agreed(&k, other, 2_000, 500) && ripening.agreed(&k, other, 2_100, 500));
        ripening.forget(&k);
        assert!(!ripening.agreed(&k, other, 9_000, 500), "from now on");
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
        assert!(!ripening.wants(&key("c")), "no use asking");
        assert!(ripening.agreed(&key("a"), Digest(7), 10, 10));
        assert!(!ripening.agreed(&key("c"), Digest(7), 10, 10), "there was no room");
        ripening.forget(&key("a"));
        assert!(!ripening.agreed(&key("c"), Digest(7), 20, 10));
        assert!(ripening.agreed(&key("c"), Digest(7), 30, 10));
    }
}
