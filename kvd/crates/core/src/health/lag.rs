//! Estimates the lag of a replica from the hints that other nodes hold for it and from anti-entropy
//! results.

use crate::id::Uid;
use std::collections::{BTreeMap, BTreeSet};

/// Statistics about the hints that one node holds for another, as last reported by the holder.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HintStats {
    /// The number of hinted keys.
    pub keys: u64,
    /// The total size of the hints, in bytes.
    pub bytes: u64,
    /// A lower bound on the creation time of the oldest hint, in Unix milliseconds; 0 if there are
    /// no hints.
    pub since_ms: u64,
    /// Whether the target node missed writes for which no hint exists, because hint storage was
    /// full or hints were dropped.
    pub overflowed: bool,
    /// The time at which hint storage last overflowed, in Unix milliseconds.
    pub overflowed_at_ms: u64,
}

/// The latest anti-entropy results for a pair of nodes, as reported by one of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SyncStatus {
    /// The time at which anti-entropy last left the two nodes fully in sync, in Unix milliseconds.
    /// `None` if no round has done so since the reporting node started.
    pub matched_at_ms: Option<u64>,
    /// The number of divergent keys that the last anti-entropy round could not repair.
    pub differing: u64,
    /// The time at which the last anti-entropy round ended, in Unix milliseconds; 0 if no round has
    /// ended.
    pub tried_at_ms: u64,
}

/// A node's latest report of its pending hints and anti-entropy results.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LagReport {
    /// The pending hints, by target node.
    pub hints: BTreeMap<Uid, HintStats>,
    /// The anti-entropy status for each node that shares a partition with the reporting node.
    pub sync_status: BTreeMap<Uid, SyncStatus>,
}

/// The known replication lag of a node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lag {
    /// The time from which the node may be missing writes, in Unix milliseconds; 0 if no writes are
    /// known to be missing.
    pub since_ms: u64,
    /// The number of hints pending for the node. A key is counted once for each node that holds a
    /// hint for it.
    pub keys: u64,
    /// The total size of the pending hints, in bytes.
    pub bytes: u64,
    /// Whether the node is also missing writes for which no hint exists.
    pub exceeds_hints: bool,
    /// The names of the nodes that have not reported recently. If this list is not empty, a lag of
    /// zero does not prove that the node is up to date.
    pub unresponsive: Vec<String>,
    /// The time at which this node was last verified to be in sync with all nodes that share its
    /// partitions, in Unix milliseconds. Anti-entropy verifies each pair of nodes separately, so
    /// this is the oldest of the pairwise times. `None` if any pair has not been verified.
    pub checked_at_ms: Option<u64>,
    /// The number of divergent keys that anti-entropy could not repair.
    pub differing: u64,
    /// The number of replicas that the node has yet to receive.
    pub pending_replicas: u64,
}

/// The data that a node receives through transfers instead of hints.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TransferBacklog {
    /// The number of replicas that the node has yet to receive in the running operations.
    pub pending_replicas: u64,
    /// Whether the node is recovering from a data loss.
    pub has_lost_data: bool,
}

impl Lag {
    /// Accounts for the data that neither hints nor earlier anti-entropy rounds cover.
    pub fn with_backlog(self, backlog: TransferBacklog) -> Self {
        if backlog == TransferBacklog::default() {
            return self;
        }
        let pending_replicas = backlog.pending_replicas;
        Self { exceeds_hints: true, checked_at_ms: None, pending_replicas, ..self }
    }
}

/// A member's ID, its name and its report, which is `None` if it has not responded recently.
pub type NamedReport = (Uid, String, Option<LagReport>);

/// The reports of all members, indexed so that a query reads only those that concern its target.
#[derive(Debug)]
pub struct LagIndex<'a> {
    /// Each node's own report and the reports that mention the node.
    by_target: BTreeMap<Uid, Vec<&'a NamedReport>>,
    unresponsive: Vec<&'a NamedReport>,
}

impl<'a> LagIndex<'a> {
    /// Indexes the latest report of every member.
    pub fn new(reports: &'a [NamedReport]) -> Self {
        let mut by_target = BTreeMap::<Uid, Vec<&NamedReport>>::new();
        for named in reports {
            let mentioned =
                named.2.iter().flat_map(|it| it.hints.keys().chain(it.sync_status.keys()));
            for target in mentioned.chain([&named.0]) {
                let list = by_target.entry(*target).or_default();
                if list.last().is_none_or(|last| last.0 != named.0) {
                    list.push(named);
                }
            }
        }
        Self { by_target, unresponsive: reports.iter().filter(|it| it.2.is_none()).collect() }
    }

    /// Estimates the lag of `target`, like [`estimate_lag`]. If `holders` is set, only those nodes
    /// are expected to report. The result names at most `names_max` unresponsive nodes, which must
    /// not be zero.
    pub fn estimate(&self, target: Uid, holders: Option<&BTreeSet<Uid>>, names_max: usize) -> Lag {
        let is_expected = |uid: Uid| uid != target && holders.is_none_or(|it| it.contains(&uid));
        let mut reports = self.reports_about(target).to_vec();
        let unresponsive = self.unresponsive.iter().copied().filter(|it| is_expected(it.0));
        reports.extend(unresponsive.take(names_max));
        combine_reports(target, &reports)
    }

    /// Looks for data that `target` lacks, like [`find_data_gap`].
    pub fn find_data_gap(&self, target: Uid, other: Uid, received_at_ms: u64) -> Option<DataGap> {
        let own = |uid: Uid| self.reports_about(uid).iter().copied().find(|it| it.0 == uid);
        let pair = [target.min(other), target.max(other)].into_iter().filter_map(own);
        find_gap_in(target, other, received_at_ms, &Vec::from_iter(pair))
    }

    pub(super) fn reports_about(&self, target: Uid) -> &[&'a NamedReport] {
        self.by_target.get(&target).map(Vec::as_slice).unwrap_or_default()
    }
}

/// Estimates the lag of `target` from the latest report of every member. A report is `None` if the
/// member has not responded recently.
pub fn estimate_lag(target: Uid, reports: &[NamedReport]) -> Lag {
    LagIndex::new(reports).estimate(target, None, usize::MAX)
}

fn combine_reports(target: Uid, reports: &[&NamedReport]) -> Lag {
    let mut lag = Lag::default();
    for (_, name, reports) in reports.iter().filter(|(node, ..)| *node != target) {
        let Some(reports) = reports else {
            lag.unresponsive.push(name.clone());
            continue;
        };
        let Some(hints_held) = reports.hints.get(&target) else { continue };
        lag.keys += hints_held.keys;
        lag.bytes += hints_held.bytes;
        lag.exceeds_hints |= hints_held.overflowed;
        lag.since_ms = earliest_nonzero_time(lag.since_ms, hints_held.since_ms);
    }
    let checks = collect_sync_status_by_peer(target, reports);
    lag.differing = checks.values().map(|check| check.differing).sum();
    let unsure = reports.iter().any(|(node, _, reports)| *node == target && reports.is_none())
        && !lag.unresponsive.is_empty();
    if !unsure {
        lag.checked_at_ms = checks.values().map(|check| check.matched_at_ms).min().flatten();
    }
    if lag.differing > 0 {
        // The time of divergence is unknown, but it cannot be before the replicas were last in
        // sync.
        let divergent = checks.values().filter(|check| check.differing > 0);
        let since = divergent.filter_map(|check| check.matched_at_ms).min();
        lag.since_ms = earliest_nonzero_time(lag.since_ms, since.unwrap_or(0));
        lag.exceeds_hints |= since.is_none();
    }
    lag
}

/// Returns the anti-entropy status between `target` and each node that shares a partition with it.
///
/// Either node of a pair can run an anti-entropy round, so their two reports are merged. The merged
/// status uses the later in-sync time and the divergent key count from the later round.
pub(super) fn collect_sync_status_by_peer(
    target: Uid,
    reports: &[&NamedReport],
) -> BTreeMap<Uid, SyncStatus> {
    let mut checks: BTreeMap<Uid, SyncStatus> = BTreeMap::new();
    let mut add = |other: Uid, check: &SyncStatus| {
        let known = checks.entry(other).or_insert(*check);
        known.matched_at_ms = known.matched_at_ms.max(check.matched_at_ms);
        if check.tried_at_ms > known.tried_at_ms {
            (known.tried_at_ms, known.differing) = (check.tried_at_ms, check.differing);
        }
    };
    for (node, _, reports) in reports {
        let Some(reports) = reports else { continue };
        match *node == target {
            true => reports.sync_status.iter().for_each(|(other, check)| add(*other, check)),
            false => {
                reports.sync_status.get(&target).into_iter().for_each(|check| add(*node, check))
            }
        }
    }
    checks
}

/// Evidence that one replica may lack data that another replica has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DataGap {
    /// The kind of evidence.
    pub evidence: Evidence,
    /// The time at which the two replicas were last verified to be in sync, in Unix milliseconds.
    /// `None` if they have not been verified since startup.
    pub matched_at_ms: Option<u64>,
}

/// The reason to believe that one replica lacks data that another has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Evidence {
    /// The source replica had pending hints for the target replica, or dropped such hints.
    Hints,
    /// Some keys still diverged after anti-entropy between the two replicas.
    Divergence,
    /// No live node has a report from the source replica, so missing data cannot be ruled out.
    NoReport,
}

/// Returns evidence that node `target` lacks data that was stored on the dead node `other`, or
/// `None` if there is no such evidence. `reports` holds the latest lag report from each member.
/// `received_at_ms` is the time at which the report from `other` was received.
pub fn find_data_gap(
    target: Uid,
    other: Uid,
    received_at_ms: u64,
    reports: &[NamedReport],
) -> Option<DataGap> {
    LagIndex::new(reports).find_data_gap(target, other, received_at_ms)
}

fn find_gap_in(
    target: Uid,
    other: Uid,
    received_at_ms: u64,
    reports: &[&NamedReport],
) -> Option<DataGap> {
    let check =
        collect_sync_status_by_peer(target, reports).get(&other).copied().unwrap_or_default();
    let last_report = reports.iter().find(|(node, ..)| *node == other).and_then(|it| it.2.as_ref());
    let gap = |by| Some(DataGap { evidence: by, matched_at_ms: check.matched_at_ms });
    let Some(last_report) = last_report else { return gap(Evidence::NoReport) };
    let hints_held = last_report.hints.get(&target).copied().unwrap_or_default();
    // Data that existed at the start of a fully successful anti-entropy round is on both replicas.
    let is_since = |at_ms: u64| check.matched_at_ms.is_none_or(|matched| matched <= at_ms);
    match () {
        () if hints_held.keys > 0 && is_since(received_at_ms) => gap(Evidence::Hints),
        () if hints_held.overflowed && is_since(hints_held.overflowed_at_ms) => {
            gap(Evidence::Hints)
        }
        () if check.differing > 0 => gap(Evidence::Divergence),
        () => None,
    }
}

/// Returns the earlier of two timestamps, treating 0 as unset.
pub(super) fn earliest_nonzero_time(one: u64, other: u64) -> u64 {
    match (one, other) {
        (0, at) | (at, 0) => at,
        (one, other) => one.min(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_hint_stats(keys: u64, since_ms: u64) -> HintStats {
        HintStats { keys, bytes: keys * 10, since_ms, ..HintStats::default() }
    }

    /// Estimates the lag of node 9 from test reports. Each element of `reports` describes one other
    /// node: its pending hints for node 9, and the time at which it was last in sync with node 9.
    fn estimate_test_lag(reports: &[Option<(HintStats, Option<u64>)>]) -> Lag {
        let one = |(i, reports): (usize, &Option<(HintStats, Option<u64>)>)| {
            let reports = reports.map(|(hints_held, matched_at_ms)| LagReport {
                hints: [(Uid(9), hints_held)].into(),
                sync_status: [(Uid(9), SyncStatus { matched_at_ms, ..SyncStatus::default() })]
                    .into(),
            });
            (Uid(i as u128), format!("n{i}"), reports)
        };
        estimate_lag(Uid(9), &reports.iter().enumerate().map(one).collect::<Vec<_>>())
    }

    #[test]
    fn lag_starts_at_oldest_hint_and_lists_unresponsive_nodes() {
        let m = Some(100);
        let all = estimate_test_lag(&[
            Some((make_hint_stats(3, 700), m)),
            Some((make_hint_stats(2, 500), m)),
            Some((make_hint_stats(0, 0), m)),
        ]);
        assert_eq!((all.since_ms, all.keys, all.bytes, all.unresponsive.len()), (500, 5, 50, 0));
        let in_sync = estimate_test_lag(&[Some((make_hint_stats(0, 0), m))]);
        assert_eq!(in_sync, Lag { checked_at_ms: m, ..Lag::default() });
        let unknown = estimate_test_lag(&[Some((make_hint_stats(0, 0), m)), None]);
        assert_eq!((unknown.since_ms, unknown.unresponsive), (0, vec!["n1".to_owned()]));
        assert!(
            estimate_test_lag(&[Some((
                HintStats { overflowed: true, ..make_hint_stats(0, 0) },
                m
            ))])
            .exceeds_hints
        );
    }

    #[test]
    fn last_verified_time_is_oldest_among_peers_or_unknown() {
        let at = |matched: &[Option<u64>]| {
            let reports: Vec<_> =
                matched.iter().map(|at| Some((make_hint_stats(0, 0), *at))).collect();
            estimate_test_lag(&reports).checked_at_ms
        };
        assert_eq!(at(&[Some(300), Some(200)]), Some(200));
        assert_eq!(at(&[Some(300), None]), None, "one node was never compared");
        assert_eq!(at(&[]), None, "the node shares no partitions");
        // The target node itself reports a later match.
        let check = |at| SyncStatus { matched_at_ms: Some(at), ..SyncStatus::default() };
        let own = LagReport { sync_status: [(Uid(1), check(400))].into(), ..LagReport::default() };
        let other =
            LagReport { sync_status: [(Uid(9), check(300))].into(), ..LagReport::default() };
        let reports =
            [(Uid(9), "n9".into(), Some(own)), (Uid(1), "n1".into(), Some(other.clone()))];
        assert_eq!(estimate_lag(Uid(9), &reports).checked_at_ms, Some(400));
        // Neither the target nor one of its peers has reported, so it is unknown whether they are
        // in sync.
        let reports = [
            (Uid(9), "n9".into(), None),
            (Uid(1), "n1".into(), Some(other)),
            (Uid(2), "n2".into(), None),
        ];
        assert_eq!(estimate_lag(Uid(9), &reports).checked_at_ms, None);
    }

    #[test]
    fn hints_indicate_a_gap_until_anti_entropy_succeeds() {
        let (one, dead) = (Uid(1), Uid(9));
        // The dead node last reported at time 1000.
        let gap_of = |hints_held: HintStats, check: SyncStatus| {
            let last = LagReport { hints: [(one, hints_held)].into(), ..LagReport::default() };
            let own = LagReport { sync_status: [(dead, check)].into(), ..LagReport::default() };
            let reports = [(dead, "n9".into(), Some(last)), (one, "n1".into(), Some(own))];
            find_data_gap(one, dead, 1000, &reports)
        };
        let matched = |at| SyncStatus { matched_at_ms: Some(at), ..SyncStatus::default() };
        let found = |by, at| Some(DataGap { evidence: by, matched_at_ms: Some(at) });
        assert_eq!(gap_of(make_hint_stats(0, 0), matched(500)), None);
        assert_eq!(
            gap_of(make_hint_stats(0, 0), SyncStatus::default()),
            None,
            "there is no evidence of missing data"
        );
        assert_eq!(gap_of(make_hint_stats(3, 700), matched(900)), found(Evidence::Hints, 900));
        assert_eq!(gap_of(make_hint_stats(3, 700), matched(1100)), None);
        // Some hints were dropped at time 800.
        let dropped =
            HintStats { overflowed: true, overflowed_at_ms: 800, ..make_hint_stats(0, 0) };
        assert_eq!(gap_of(dropped, matched(700)), found(Evidence::Hints, 700));
        assert_eq!(gap_of(dropped, matched(900)), None, "anti-entropy has run since the overflow");
        assert!(
            gap_of(dropped, SyncStatus::default()).is_some_and(|gap| gap.matched_at_ms.is_none())
        );
        let divergent = SyncStatus { differing: 2, tried_at_ms: 950, ..matched(400) };
        assert_eq!(gap_of(make_hint_stats(0, 0), divergent), found(Evidence::Divergence, 400));
        let reports = [(dead, "n9".into(), None), (one, "n1".into(), Some(LagReport::default()))];
        let silence = DataGap { evidence: Evidence::NoReport, matched_at_ms: None };
        assert_eq!(find_data_gap(one, dead, 0, &reports), Some(silence));
    }

    #[test]
    fn divergent_keys_count_as_lag_since_last_successful_sync() {
        let check = SyncStatus { matched_at_ms: Some(50), differing: 4, tried_at_ms: 90 };
        let reports = LagReport { sync_status: [(Uid(9), check)].into(), ..LagReport::default() };
        let lag = estimate_lag(Uid(9), &[(Uid(1), "n1".into(), Some(reports))]);
        assert_eq!((lag.differing, lag.since_ms, lag.exceeds_hints), (4, 50, false));
        // The target matched earlier and then ran another round.
        let differing = |tried_at_ms| {
            let own = SyncStatus { matched_at_ms: Some(70), differing: 0, tried_at_ms };
            let own = LagReport { sync_status: [(Uid(1), own)].into(), ..LagReport::default() };
            let other = LagReport { sync_status: [(Uid(9), check)].into(), ..LagReport::default() };
            let reports = [(Uid(9), "n9".into(), Some(own)), (Uid(1), "n1".into(), Some(other))];
            estimate_lag(Uid(9), &reports).differing
        };
        assert_eq!((differing(80), differing(100)), (4, 0));
    }

    #[test]
    fn only_possible_hint_holders_count_as_unresponsive() {
        let reports: Vec<NamedReport> =
            (0..9).map(|at| (Uid(at), format!("n{at}"), None)).collect();
        let (index, holders) = (LagIndex::new(&reports), BTreeSet::from([Uid(7)]));
        assert_eq!(index.estimate(Uid(0), None, 2).unresponsive, ["n1", "n2"]);
        assert_eq!(index.estimate(Uid(0), Some(&holders), 2).unresponsive, ["n7"]);
    }
}
