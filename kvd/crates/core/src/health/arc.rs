//! Computes the replication lag of each replica of a partition. The input is the hint counts that
//! every node reports for each arc (fixed-size segment) of the ring.

use crate::health::lag::{
    HintStats, LagIndex, LagReport, SyncStatus, collect_sync_status_by_peer, earliest_nonzero_time,
};
use crate::id::Uid;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The base-2 logarithm of the number of arcs. Arcs are equal segments of the token ring for which
/// hints are counted. Their number is independent of the number of partitions.
pub const ARC_BITS: u32 = 10;

/// The hint statistics reported by one node, indexed by target node and then by arc (segment of the
/// token ring).
pub type HintsByArc = BTreeMap<Uid, BTreeMap<u16, HintStats>>;

/// A cluster member and its response to a lag query.
#[derive(Clone, Debug)]
pub struct MemberReport {
    /// The member's node ID.
    pub node: Uid,
    /// The member's name.
    pub name: String,
    /// The member's lag report and its hint counts for each segment of the token ring, or `None` if
    /// the query failed.
    pub report: Option<(LagReport, HintsByArc)>,
}

/// The replication lag of one replica of a partition, estimated from the members' lag reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReplicaLag {
    /// The time since which the replica may have been missing writes, in Unix milliseconds, or 0 if
    /// it has no pending hints.
    pub since_ms: u64,
    /// The number of hints pending for the replica.
    pub keys: u64,
    /// The total size of the pending hints, in bytes.
    pub bytes: u64,
    /// Whether the hint counts account for all missing writes. If `false`, the counts are a lower
    /// bound.
    pub is_complete: bool,
    /// Whether the counts are incomplete only because some members did not respond.
    pub lacks_only_reports: bool,
    /// The time at which this replica was last verified to be in sync with the partition's other
    /// replicas, in Unix milliseconds. Anti-entropy verifies each pair separately, so the oldest of
    /// the pairwise times is used. `None` if any pair has not been verified.
    pub checked_at_ms: Option<u64>,
    /// The number of keys that still differ after anti-entropy between this node and the
    /// partition's other replicas. The count covers the whole ring, not only this partition.
    pub differing: u64,
}

/// The combined lag reports of all members, which can be queried for any partition.
#[derive(Debug)]
pub struct PartitionLags<'a> {
    /// The reports of the nodes that hold hints for each node.
    holders: BTreeMap<Uid, Vec<&'a (LagReport, HintsByArc)>>,
    unresponsive: Vec<Uid>,
    /// The anti-entropy status of each pair of nodes.
    checks: BTreeMap<Uid, BTreeMap<Uid, SyncStatus>>,
}

impl<'a> PartitionLags<'a> {
    /// Builds the lag index from the reports of all members.
    pub fn new(member_reports: &'a [MemberReport]) -> Self {
        let report: Vec<_> = member_reports
            .iter()
            .map(|it| {
                (it.node, it.name.clone(), it.report.as_ref().map(|(report, _)| report.clone()))
            })
            .collect();
        let index = LagIndex::new(&report);
        let checks = member_reports
            .iter()
            .map(|it| (it.node, collect_sync_status_by_peer(it.node, index.reports_about(it.node))))
            .collect();
        let (mut holders, mut unresponsive) = (BTreeMap::<Uid, Vec<_>>::new(), Vec::new());
        for member in member_reports {
            let Some(report) = &member.report else {
                unresponsive.push(member.node);
                continue;
            };
            for target in report.0.hints.keys().filter(|target| **target != member.node) {
                holders.entry(*target).or_default().push(report);
            }
        }
        Self { holders, unresponsive, checks }
    }

    /// Returns the replication lag of node `target` in `partition`. The ring has 2^`bits`
    /// partitions, and `replicas` lists the replicas of `partition`.
    ///
    /// Hints are counted per ring segment (arc). If an arc spans several partitions, its lag is
    /// attributed to each of them.
    pub fn lag(&self, target: Uid, partition: u32, bits: u32, replicas: &[Uid]) -> ReplicaLag {
        let mut lag = ReplicaLag { is_complete: true, ..ReplicaLag::default() };
        let lacks_reports = self.unresponsive.iter().any(|node| *node != target);
        for (report, arcs) in self.holders.get(&target).into_iter().flatten() {
            let Some(total) = report.hints.get(&target) else { continue };
            lag.is_complete &= !total.overflowed;
            match arcs.get(&target) {
                None => lag.is_complete &= total.keys == 0, // the hints have not been counted by arc yet
                Some(arcs) => {
                    for (_, stats) in arcs.range(find_overlapping_arcs(partition, bits)) {
                        lag.keys += stats.keys;
                        lag.bytes += stats.bytes;
                        lag.since_ms = earliest_nonzero_time(lag.since_ms, stats.since_ms);
                    }
                }
            }
        }
        let known = self.checks.get(&target);
        let others = replicas.iter().filter(|other| **other != target);
        let checks = others.map(|other| known.and_then(|known| known.get(other)).copied());
        let checks: Vec<SyncStatus> = checks.map(Option::unwrap_or_default).collect();
        lag.differing = checks.iter().map(|check| check.differing).sum();
        lag.is_complete &= lag.differing == 0;
        lag.lacks_only_reports = lag.is_complete && lacks_reports;
        lag.is_complete &= !lacks_reports;
        lag.checked_at_ms = checks.iter().map(|check| check.matched_at_ms).min().flatten();
        lag
    }
}

/// Returns the indexes of the ring segments (arcs) that overlap `partition`. The ring has 2^`bits`
/// partitions.
fn find_overlapping_arcs(partition: u32, bits: u32) -> RangeInclusive<u16> {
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

    const LAGGING_NODE: Uid = Uid(9);

    fn make_hint_stats(keys: u64, since_ms: u64) -> HintStats {
        HintStats { keys, bytes: keys * 10, since_ms, ..HintStats::default() }
    }

    /// Builds a test report from node `i`. The report lists `arcs` as the pending hints for node 9,
    /// and `100 + i` as the time at which the two nodes were last in sync.
    fn make_member_report(i: u64, arcs: &[(u16, HintStats)]) -> MemberReport {
        let total = HintStats {
            keys: arcs.iter().map(|(_, stats)| stats.keys).sum(),
            ..make_hint_stats(0, 1)
        };
        let check = SyncStatus { matched_at_ms: Some(100 + i), ..SyncStatus::default() };
        let report = LagReport {
            hints: [(LAGGING_NODE, total)].into(),
            sync_status: [(LAGGING_NODE, check)].into(),
        };
        let arcs = [(LAGGING_NODE, arcs.iter().copied().collect())].into();
        MemberReport { node: Uid(i.into()), name: format!("n{i}"), report: Some((report, arcs)) }
    }

    fn make_unresponsive_member(i: u64) -> MemberReport {
        MemberReport { node: Uid(i.into()), name: format!("n{i}"), report: None }
    }

    #[test]
    fn partition_maps_to_overlapping_arcs() {
        assert_eq!(find_overlapping_arcs(255, 8), 1020..=1023);
        assert_eq!(find_overlapping_arcs(3, 10), 3..=3);
        assert_eq!(find_overlapping_arcs(1, 1), 512..=1023);
        assert_eq!((find_overlapping_arcs(7, 12), find_overlapping_arcs(8, 12)), (1..=1, 2..=2));
    }

    #[test]
    fn hints_from_all_nodes_are_summed_per_partition() {
        let all = [
            make_member_report(1, &[(4, make_hint_stats(2, 700)), (9, make_hint_stats(5, 300))]),
            make_member_report(2, &[(7, make_hint_stats(1, 500))]),
            make_unresponsive_member(9), // the lagging node's own report is not needed
        ];
        let joined = PartitionLags::new(&all);
        let replicas = [Uid(1), LAGGING_NODE, Uid(2)];
        let lag = joined.lag(LAGGING_NODE, 1, 8, &replicas);
        assert_eq!((lag.since_ms, lag.keys, lag.bytes, lag.is_complete), (500, 3, 30, true));
        let none = joined.lag(LAGGING_NODE, 0, 8, &replicas);
        assert_eq!((none.since_ms, none.keys, none.is_complete), (0, 0, true));
    }

    #[test]
    fn lag_is_incomplete_if_a_report_is_missing_or_partial() {
        let replicas = [Uid(1), LAGGING_NODE];
        let lag = |all: &[MemberReport]| PartitionLags::new(all).lag(LAGGING_NODE, 1, 8, &replicas);
        assert!(!lag(&[make_member_report(1, &[]), make_unresponsive_member(2)]).is_complete);
        let partly = lag(&[
            make_member_report(1, &[(4, make_hint_stats(2, 700))]),
            make_unresponsive_member(2),
        ]);
        assert_eq!(
            (partly.since_ms, partly.is_complete),
            (700, false),
            "the lag should be a lower bound"
        );
        let mut counting = make_member_report(1, &[(4, make_hint_stats(2, 700))]);
        counting.report.as_mut().unwrap().1.clear();
        assert!(!lag(&[counting]).is_complete);
        let mut full = make_member_report(1, &[]);
        full.report.as_mut().unwrap().0.hints.get_mut(&LAGGING_NODE).unwrap().overflowed = true;
        assert!(!lag(&[full]).is_complete);
    }

    #[test]
    fn last_verified_time_is_oldest_among_partition_replicas() {
        let all =
            [make_member_report(1, &[]), make_member_report(2, &[]), make_unresponsive_member(9)];
        let joined = PartitionLags::new(&all);
        let checked = |replicas: &[Uid]| joined.lag(LAGGING_NODE, 0, 8, replicas).checked_at_ms;
        assert_eq!(checked(&[Uid(1), LAGGING_NODE, Uid(2)]), Some(101));
        assert_eq!(checked(&[LAGGING_NODE, Uid(2)]), Some(102));
        assert_eq!(
            checked(&[LAGGING_NODE, Uid(2), Uid(3)]),
            None,
            "one replica was never compared"
        );
        let mut divergent = make_member_report(1, &[]);
        divergent
            .report
            .as_mut()
            .unwrap()
            .0
            .sync_status
            .get_mut(&LAGGING_NODE)
            .unwrap()
            .differing = 4;
        let lag = PartitionLags::new(&[divergent, make_unresponsive_member(9)]).lag(
            LAGGING_NODE,
            0,
            8,
            &[Uid(1), LAGGING_NODE],
        );
        assert_eq!((lag.differing, lag.is_complete), (4, false));
    }
}
