//! Computes the lag of each replica of a partition from the per-arc hint counts that all nodes
//! report.

use crate::health::lag::{Check, Kept, Told, checks, earlier};
use crate::id::Uid;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Hints are counted in 2^`ARC_BITS` equal arcs of the ring, regardless of the number of
/// partitions.
pub const ARC_BITS: u32 = 10;

/// The hint statistics that one node reports, by target node and arc.
pub type Arcs = BTreeMap<Uid, BTreeMap<u16, Kept>>;

/// A cluster member and its response to a lag query.
#[derive(Clone, Debug)]
pub struct Asked {
    /// The member's node ID.
    pub node: Uid,
    /// The member's name.
    pub name: String,
    /// The member's lag report and per-arc hint counts, or `None` if the query failed.
    pub told: Option<(Told, Arcs)>,
}

/// The known lag of one replica in one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReplicaLag {
    /// The earliest time since which writes may be missing, in Unix milliseconds; 0 if there are no
    /// hints for the replica.
    pub since_ms: u64,
    /// The number of hints pending for the replica.
    pub keys: u64,
    /// The total size of the pending hints, in bytes.
    pub bytes: u64,
    /// Whether the counts are complete. If not, they are a lower bound.
    pub known: bool,
    /// The oldest of the times at which anti-entropy last found this replica in sync with each
    /// other replica of the partition. `None` if that time is unknown for any of them.
    pub checked_at_ms: Option<u64>,
    /// The number of keys that anti-entropy with those replicas left divergent, anywhere on the
    /// ring.
    pub differing: u64,
}

/// The combined lag reports of all members, which can be queried for any partition.
#[derive(Debug)]
pub struct Joined<'a> {
    asked: &'a [Asked],
    /// The anti-entropy status of each pair of nodes.
    checks: BTreeMap<Uid, BTreeMap<Uid, Check>>,
}

impl<'a> Joined<'a> {
    /// Combines the members' reports.
    pub fn of(asked: &'a [Asked]) -> Self {
        let told: Vec<_> = asked
            .iter()
            .map(|it| (it.node, it.name.clone(), it.told.as_ref().map(|(told, _)| told.clone())))
            .collect();
        let checks = asked.iter().map(|it| (it.node, checks(it.node, &told))).collect();
        Self { asked, checks }
    }

    /// Returns the lag of `target` in `partition`, which is one of 2^`bits` partitions and is
    /// stored on `replicas`. If partitions are smaller than arcs, an arc's lag is counted in each
    /// of its partitions.
    pub fn lag(&self, of: Uid, partition: u32, bits: u32, replicas: &[Uid]) -> ReplicaLag {
        let mut lag = ReplicaLag { known: true, ..ReplicaLag::default() };
        for asked in self.asked.iter().filter(|asked| asked.node != of) {
            let Some((told, arcs)) = &asked.told else {
                lag.known = false;
                continue;
            };
            let Some(total) = told.kept.get(&of) else { continue };
            lag.known &= !total.overflowed;
            match arcs.get(&of) {
                None => lag.known &= total.keys == 0, // the hints have not been counted by arc yet
                Some(arcs) => {
                    for (_, kept) in arcs.range(arcs_of(partition, bits)) {
                        lag.keys += kept.keys;
                        lag.bytes += kept.bytes;
                        lag.since_ms = earlier(lag.since_ms, kept.since_ms);
                    }
                }
            }
        }
        let known = self.checks.get(&of);
        let others = replicas.iter().filter(|other| **other != of);
        let checks = others.map(|other| known.and_then(|known| known.get(other)).copied());
        let checks: Vec<Check> = checks.map(Option::unwrap_or_default).collect();
        lag.differing = checks.iter().map(|check| check.differing).sum();
        lag.known &= lag.differing == 0;
        lag.checked_at_ms = checks.iter().map(|check| check.matched_at_ms).min().flatten();
        lag
    }
}

/// Returns the arcs that overlap a partition.
fn arcs_of(partition: u32, bits: u32) -> RangeInclusive<u16> {
    let (first, last) = match bits <= ARC_BITS {
        true => {
            let each = ARC_BITS - bits;
            (partition << each, ((partition + 1) << each) - 1)
        }
        false => (partition >> (bits - ARC_BITS), partition >> (bits - ARC_BITS)),
    };
    first as u16..=last as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    const AWAY: Uid = Uid(9);

    fn kept(keys: u64, since_ms: u64) -> Kept {
        Kept { keys, bytes: keys * 10, since_ms, ..Kept::default() }
    }

    /// Returns a report in which node `i` holds the hints in `arcs` for node 9 and was last in sync
    /// with it at time 100 + `i`.
    fn asked(i: u64, arcs: &[(u16, Kept)]) -> Asked {
        let total = Kept { keys: arcs.iter().map(|(_, kept)| kept.keys).sum(), ..kept(0, 1) };
        let check = Check { matched_at_ms: Some(100 + i), ..Check::default() };
        let told = Told { kept: [(AWAY, total)].into(), checks: [(AWAY, check)].into() };
        let arcs = [(AWAY, arcs.iter().copied().collect())].into();
        Asked { node: Uid(i.into()), name: format!("n{i}"), told: Some((told, arcs)) }
    }

    fn unheard(i: u64) -> Asked {
        Asked { node: Uid(i.into()), name: format!("n{i}"), told: None }
    }

    #[test]
    fn a_partition_has_the_arcs_it_covers_or_the_one_it_is_part_of() {
        assert_eq!(arcs_of(255, 8), 1020..=1023);
        assert_eq!(arcs_of(3, 10), 3..=3);
        assert_eq!(arcs_of(1, 1), 512..=1023);
        assert_eq!((arcs_of(7, 12), arcs_of(8, 12)), (1..=1, 2..=2));
    }

    #[test]
    fn what_all_keep_in_a_partition_is_summed_and_elsewhere_is_nothing() {
        let all = [
            asked(1, &[(4, kept(2, 700)), (9, kept(5, 300))]),
            asked(2, &[(7, kept(1, 500))]),
            unheard(9), // the lagging node's own report is not needed
        ];
        let joined = Joined::of(&all);
        let replicas = [Uid(1), AWAY, Uid(2)];
        let lag = joined.lag(AWAY, 1, 8, &replicas);
        assert_eq!((lag.since_ms, lag.keys, lag.bytes, lag.known), (500, 3, 30, true));
        let none = joined.lag(AWAY, 0, 8, &replicas);
        assert_eq!((none.since_ms, none.keys, none.known), (0, 0, true));
    }

    #[test]
    fn whoever_was_not_heard_or_has_not_counted_makes_it_unknown() {
        let replicas = [Uid(1), AWAY];
        let lag = |all: &[Asked]| Joined::of(all).lag(AWAY, 1, 8, &replicas);
        assert!(!lag(&[asked(1, &[]), unheard(2)]).known);
        let partly = lag(&[asked(1, &[(4, kept(2, 700))]), unheard(2)]);
        assert_eq!((partly.since_ms, partly.known), (700, false), "the lag should be a lower bound");
        let mut counting = asked(1, &[(4, kept(2, 700))]);
        counting.told.as_mut().unwrap().1.clear();
        assert!(!lag(&[counting]).known);
        let mut full = asked(1, &[]);
        full.told.as_mut().unwrap().0.kept.get_mut(&AWAY).unwrap().overflowed = true;
        assert!(!lag(&[full]).known);
    }

    #[test]
    fn checked_is_the_oldest_match_with_the_other_replicas_of_this_partition() {
        let all = [asked(1, &[]), asked(2, &[]), unheard(9)];
        let joined = Joined::of(&all);
        let checked = |replicas: &[Uid]| joined.lag(AWAY, 0, 8, replicas).checked_at_ms;
        assert_eq!(checked(&[Uid(1), AWAY, Uid(2)]), Some(101));
        assert_eq!(checked(&[AWAY, Uid(2)]), Some(102));
        assert_eq!(checked(&[AWAY, Uid(2), Uid(3)]), None, "one replica was never compared");
        let mut unlike = asked(1, &[]);
        unlike.told.as_mut().unwrap().0.checks.get_mut(&AWAY).unwrap().differing = 4;
        let lag = Joined::of(&[unlike, unheard(9)]).lag(AWAY, 0, 8, &[Uid(1), AWAY]);
        assert_eq!((lag.differing, lag.known), (4, false));
    }
}
