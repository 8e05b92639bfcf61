//! Estimates the lag of a replica from the hints that other nodes hold for it and from anti-entropy
//! results.

use crate::id::Uid;
use std::collections::BTreeMap;

/// Statistics about the hints that one node holds for another, as last reported by the holder.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Kept {
    /// The number of hinted keys.
    pub keys: u64,
    /// The total size of the hints, in bytes.
    pub bytes: u64,
    /// A lower bound on the creation time of the hints, in Unix milliseconds; 0 if there are no
    /// hints.
    pub since_ms: u64,
    /// Whether the target missed more writes than the hints cover, because hint storage was full or
    /// hints were dropped.
    pub overflowed: bool,
    /// The time of the last overflow, in Unix milliseconds.
    pub overflowed_at_ms: u64,
}

/// The latest anti-entropy results for a pair of nodes, as reported by one of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Check {
    /// The last time the two nodes were found or brought fully in sync, in Unix milliseconds.
    /// `None` if that has not happened since the reporting node started.
    pub matched_at_ms: Option<u64>,
    /// The number of divergent keys that the last round could not repair.
    pub differing: u64,
    /// The time the last round ended, in Unix milliseconds; 0 if no round has ended.
    pub tried_at_ms: u64,
}

/// A node's latest report of its pending hints and anti-entropy results.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Told {
    /// The pending hints, by target node.
    pub kept: BTreeMap<Uid, Kept>,
    /// The anti-entropy status, with an entry for every node that shares a partition with the
    /// reporter.
    pub checks: BTreeMap<Uid, Check>,
}

/// The known replication lag of a node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lag {
    /// The earliest time since which writes may be missing, in Unix milliseconds; 0 if no writes
    /// are known to be missing.
    pub since_ms: u64,
    /// The number of hints pending for the node. A key is counted once for each node that holds a
    /// hint for it.
    pub keys: u64,
    /// The total size of the pending hints, in bytes.
    pub bytes: u64,
    /// Whether more writes are missing than the hints cover.
    pub more: bool,
    /// The names of the nodes that have not reported recently. Unless this list is empty, a lag of
    /// zero means that the lag is unknown.
    pub unheard: Vec<String>,
    /// The oldest of the times at which anti-entropy last found this node in sync with each node it
    /// shares partitions with, in Unix milliseconds. `None` if that time is unknown for any of
    /// them.
    pub checked_at_ms: Option<u64>,
    /// The number of divergent keys that anti-entropy could not repair.
    pub differing: u64,
}

/// Estimates the lag of `target` from the latest report of every member. A report is `None` if the
/// member has not responded recently.
pub fn reckon(of: Uid, told: &[(Uid, String, Option<Told>)]) -> Lag {
    let mut lag = Lag::default();
    for (_, name, told) in told.iter().filter(|(node, ..)| *node != of) {
        let Some(told) = told else {
            lag.unheard.push(name.clone());
            continue;
        };
        let Some(kept) = told.kept.get(&of) else { continue };
        lag.keys += kept.keys;
        lag.bytes += kept.bytes;
        lag.more |= kept.overflowed;
        lag.since_ms = earlier(lag.since_ms, kept.since_ms);
    }
    let checks = checks(of, told);
    lag.differing = checks.values().map(|check| check.differing).sum();
    let unsure =
        told.iter().any(|(node, _, told)| *node == of && told.is_none()) && !lag.unheard.is_empty();
    if !unsure {
        lag.checked_at_ms = checks.values().map(|check| check.matched_at_ms).min().flatten();
    }
    if lag.differing > 0 {
        // The time of divergence is unknown, but it cannot be before the replicas were last in
        // sync.
        let unlike = checks.values().filter(|check| check.differing > 0);
        let since = unlike.filter_map(|check| check.matched_at_ms).min();
        lag.since_ms = earlier(lag.since_ms, since.unwrap_or(0));
        lag.more |= since.is_none();
    }
    lag
}

/// Returns the anti-entropy status between `target` and each node it shares partitions with. Both
/// nodes of a pair run rounds, so this takes the later match time and the divergent key count of
/// the later round.
pub(super) fn checks(of: Uid, told: &[(Uid, String, Option<Told>)]) -> BTreeMap<Uid, Check> {
    let mut checks: BTreeMap<Uid, Check> = BTreeMap::new();
    let mut add = |other: Uid, check: &Check| {
        let known = checks.entry(other).or_insert(*check);
        known.matched_at_ms = known.matched_at_ms.max(check.matched_at_ms);
        if check.tried_at_ms > known.tried_at_ms {
            (known.tried_at_ms, known.differing) = (check.tried_at_ms, check.differing);
        }
    };
    for (node, _, told) in told {
        let Some(told) = told else { continue };
        match *node == of {
            true => told.checks.iter().for_each(|(other, check)| add(*other, check)),
            false => told.checks.get(&of).into_iter().for_each(|check| add(*node, check)),
        }
    }
    checks
}

/// Evidence that one replica may lack data that another replica has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gap {
    /// The kind of evidence.
    pub by: Evidence,
    /// The last time the two replicas were in sync, in Unix milliseconds. `None` if that has not
    /// happened since they started.
    pub matched_at_ms: Option<u64>,
}

/// The reason to believe that one replica lacks data that another has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Evidence {
    /// The other replica held hints for this one, or dropped some.
    Kept,
    /// Anti-entropy between the two replicas left divergent keys.
    Compared,
    /// No live node has a report from the other replica, so missing data cannot be ruled out.
    Silence,
}

/// Returns the evidence, if any, that `target` lacks data that the dead node `other` had. `reports`
/// holds the latest report of every member; the one from `other` was received at `heard_at_ms`.
pub fn gap(
    of: Uid,
    (other, heard_at_ms): (Uid, u64),
    told: &[(Uid, String, Option<Told>)],
) -> Option<Gap> {
    let check = checks(of, told).get(&other).copied().unwrap_or_default();
    let last_word = told.iter().find(|(node, ..)| *node == other).and_then(|it| it.2.as_ref());
    let gap = |by| Some(Gap { by, matched_at_ms: check.matched_at_ms });
    let Some(last_word) = last_word else { return gap(Evidence::Silence) };
    let kept = last_word.kept.get(&of).copied().unwrap_or_default();
    // Data that existed at the start of a fully successful anti-entropy round is on both replicas.
    let is_since = |at_ms: u64| check.matched_at_ms.is_none_or(|matched| matched <= at_ms);
    match () {
        () if kept.keys > 0 && is_since(heard_at_ms) => gap(Evidence::Kept),
        () if kept.overflowed && is_since(kept.overflowed_at_ms) => gap(Evidence::Kept),
        () if check.differing > 0 => gap(Evidence::Compared),
        () => None,
    }
}

/// Returns the earlier of two timestamps, treating 0 as unset.
pub(super) fn earlier(one: u64, other: u64) -> u64 {
    match (one, other) {
        (0, at) | (at, 0) => at,
        (one, other) => one.min(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(keys: u64, since_ms: u64) -> Kept {
        Kept { keys, bytes: keys * 10, since_ms, ..Kept::default() }
    }

    /// Returns the lag of node 9. Each element gives the hints that one node holds for node 9 and
    /// the time the two were last in sync.
    fn lag(told: &[Option<(Kept, Option<u64>)>]) -> Lag {
        let one = |(i, told): (usize, &Option<(Kept, Option<u64>)>)| {
            let told = told.map(|(kept, matched_at_ms)| Told {
                kept: [(Uid(9), kept)].into(),
                checks: [(Uid(9), Check { matched_at_ms, ..Check::default() })].into(),
            });
            (Uid(i as u128), format!("n{i}"), told)
        };
        reckon(Uid(9), &told.iter().enumerate().map(one).collect::<Vec<_>>())
    }

    #[test]
    fn lag_is_the_oldest_of_all_and_the_unheard_make_it_unknown() {
        let m = Some(100);
        let all = lag(&[Some((kept(3, 700), m)), Some((kept(2, 500), m)), Some((kept(0, 0), m))]);
        assert_eq!((all.since_ms, all.keys, all.bytes, all.unheard.len()), (500, 5, 50, 0));
        let level = lag(&[Some((kept(0, 0), m))]);
        assert_eq!(level, Lag { checked_at_ms: m, ..Lag::default() });
        let unknown = lag(&[Some((kept(0, 0), m)), None]);
        assert_eq!((unknown.since_ms, unknown.unheard), (0, vec!["n1".to_owned()]));
        assert!(lag(&[Some((Kept { overflowed: true, ..kept(0, 0) }, m))]).more);
    }

    #[test]
    fn checked_is_the_oldest_match_and_one_that_never_was_makes_it_unknown() {
        let at = |matched: &[Option<u64>]| {
            let told: Vec<_> = matched.iter().map(|at| Some((kept(0, 0), *at))).collect();
            lag(&told).checked_at_ms
        };
        assert_eq!(at(&[Some(300), Some(200)]), Some(200));
        assert_eq!(at(&[Some(300), None]), None, "one node was never compared");
        assert_eq!(at(&[]), None, "the node shares no partitions");
        // The target node itself reports a later match.
        let check = |at| Check { matched_at_ms: Some(at), ..Check::default() };
        let own = Told { checks: [(Uid(1), check(400))].into(), ..Told::default() };
        let other = Told { checks: [(Uid(9), check(300))].into(), ..Told::default() };
        let told = [(Uid(9), "n9".into(), Some(own)), (Uid(1), "n1".into(), Some(other.clone()))];
        assert_eq!(reckon(Uid(9), &told).checked_at_ms, Some(400));
        // Neither the target nor one of its peers has reported, so it is unknown whether they are
        // in sync.
        let told = [
            (Uid(9), "n9".into(), None),
            (Uid(1), "n1".into(), Some(other)),
            (Uid(2), "n2".into(), None),
        ];
        assert_eq!(reckon(Uid(9), &told).checked_at_ms, None);
    }

    #[test]
    fn a_replica_lacks_what_another_kept_for_it_until_the_two_were_compared() {
        let (one, dead) = (Uid(1), Uid(9));
        // The dead node last reported at time 1000.
        let gap_of = |kept: Kept, check: Check| {
            let last = Told { kept: [(one, kept)].into(), ..Told::default() };
            let own = Told { checks: [(dead, check)].into(), ..Told::default() };
            let told = [(dead, "n9".into(), Some(last)), (one, "n1".into(), Some(own))];
            gap(one, (dead, 1000), &told)
        };
        let matched = |at| Check { matched_at_ms: Some(at), ..Check::default() };
        let found = |by, at| Some(Gap { by, matched_at_ms: Some(at) });
        assert_eq!(gap_of(kept(0, 0), matched(500)), None);
        assert_eq!(gap_of(kept(0, 0), Check::default()), None, "there is no evidence of missing data");
        assert_eq!(gap_of(kept(3, 700), matched(900)), found(Evidence::Kept, 900));
        assert_eq!(gap_of(kept(3, 700), matched(1100)), None);
        // Some hints were dropped at time 800.
        let dropped = Kept { overflowed: true, overflowed_at_ms: 800, ..kept(0, 0) };
        assert_eq!(gap_of(dropped, matched(700)), found(Evidence::Kept, 700));
        assert_eq!(gap_of(dropped, matched(900)), None, "anti-entropy has run since the overflow");
        assert!(gap_of(dropped, Check::default()).is_some_and(|gap| gap.matched_at_ms.is_none()));
        let unlike = Check { differing: 2, tried_at_ms: 950, ..matched(400) };
        assert_eq!(gap_of(kept(0, 0), unlike), found(Evidence::Compared, 400));
        let told = [(dead, "n9".into(), None), (one, "n1".into(), Some(Told::default()))];
        let silence = Gap { by: Evidence::Silence, matched_at_ms: None };
        assert_eq!(gap(one, (dead, 0), &told), Some(silence));
    }

    #[test]
    fn keys_that_still_differ_are_lag_since_the_last_match() {
        let check = Check { matched_at_ms: Some(50), differing: 4, tried_at_ms: 90 };
        let told = Told { checks: [(Uid(9), check)].into(), ..Told::default() };
        let lag = reckon(Uid(9), &[(Uid(1), "n1".into(), Some(told))]);
        assert_eq!((lag.differing, lag.since_ms, lag.more), (4, 50, false));
        // The target matched earlier and then ran another round.
        let differing = |tried_at_ms| {
            let own = Check { matched_at_ms: Some(70), differing: 0, tried_at_ms };
            let own = Told { checks: [(Uid(1), own)].into(), ..Told::default() };
            let other = Told { checks: [(Uid(9), check)].into(), ..Told::default() };
            let told = [(Uid(9), "n9".into(), Some(own)), (Uid(1), "n1".into(), Some(other))];
            reckon(Uid(9), &told).differing
        };
        assert_eq!((differing(80), differing(100)), (4, 0));
    }
}
