//! Decides which backups of one cluster to keep. This module performs no I/O.

use crate::commands::bulk::backup::manifest::Coverage;
use crate::commands::bulk::backup::storage::{StoredFile, UNFINISHED_PREFIX, parse_backup_id};
use std::collections::{BTreeMap, BTreeSet};

const DAY_MS: u64 = 86_400_000;

/// The retention rules. A backup is kept if any rule selects it.
#[derive(Clone, Copy)]
pub(super) struct Retention {
    /// Number of newest complete backups to keep.
    pub last: usize,
    /// Number of UTC days for which to keep the newest complete backup. Days without a complete
    /// backup do not count.
    pub daily: usize,
}

/// The properties of a backup that affect its retention.
#[derive(Clone)]
pub(super) struct Candidate {
    /// The creation time, or `None` if the recorded time is known to be wrong.
    pub made_at_ms: Option<u64>,
    /// The name and the coverage of each keyspace.
    pub keyspaces: Vec<(String, Coverage)>,
}

/// The reason for keeping a backup, in order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum KeepReason {
    /// The backup is the newest complete one, overall or for one of its keyspaces.
    Newest,
    Last,
    Daily,
    /// The backup is incomplete, but no complete backup has newer data.
    NotSuperseded,
}

/// Returns the reason for keeping each backup, or `None` if it can be deleted. `backups` must be
/// sorted from oldest to newest.
///
/// The rules apply to each keyspace separately, so that frequent backups of one keyspace cannot
/// displace the only backups of another. Likewise, a backup that may omit regions displaces only
/// backups with the same coverage.
pub(super) fn apply(retention: Retention, backups: &[Candidate]) -> Vec<Option<KeepReason>> {
    let mut histories: BTreeMap<&str, Vec<(usize, &Coverage)>> = BTreeMap::new();
    for (index, backup) in backups.iter().enumerate().rev() {
        for (name, coverage) in &backup.keyspaces {
            histories.entry(name).or_default().push((index, coverage));
        }
    }
    let mut reasons = vec![None; backups.len()];
    let mut keep = |index: usize, reason: KeepReason| {
        reasons[index] = Some(reasons[index].map_or(reason, |other| reason.min(other)));
    };
    let is_complete =
        |backup: &Candidate| backup.keyspaces.iter().all(|(_, it)| *it == Coverage::Complete);
    if let Some(newest) = backups.iter().rposition(is_complete) {
        keep(newest, KeepReason::Newest);
    }
    for history in histories.values() {
        for (index, coverage) in history.iter().take_while(|(_, it)| **it != Coverage::Complete) {
            if **coverage == Coverage::Incomplete {
                keep(*index, KeepReason::NotSuperseded);
            }
        }
        let usable = history.iter().map(|(_, it)| *it).filter(|it| **it != Coverage::Incomplete);
        for coverage in BTreeSet::from_iter(usable) {
            let ranked =
                history.iter().filter(|(_, it)| [coverage, &Coverage::Complete].contains(it));
            let mut days = BTreeSet::new();
            for (rank, &(index, _)) in ranked.enumerate() {
                if rank == 0 {
                    keep(index, KeepReason::Newest);
                } else if rank < retention.last {
                    keep(index, KeepReason::Last);
                }
                // A backup without a date may be the only one of its day, but must not displace a day.
                let day = backups[index].made_at_ms.map(|made_at_ms| made_at_ms / DAY_MS);
                if days.len() < retention.daily && day.is_none_or(|day| days.insert(day)) {
                    keep(index, KeepReason::Daily);
                }
            }
        }
    }
    reasons
}

/// Returns whether the unfinished backup `id` can be deleted. Its manifest may only be delayed, so
/// the backup must have been idle for a day, and `backups` must supersede it even if it is complete.
pub(super) fn is_abandoned(
    retention: Retention,
    backups: &[Candidate],
    id: &str,
    files: &[StoredFile],
    now_ms: u64,
) -> bool {
    let modified_ms = files.iter().map(|it| it.modified_ms.unwrap_or(now_ms)).max();
    let name = id.trim_start_matches(UNFINISHED_PREFIX).split('_').next();
    let made_at_ms = name.and_then(parse_backup_id).or(modified_ms).unwrap_or(0);
    if now_ms.saturating_sub(modified_ms.unwrap_or(made_at_ms)) <= DAY_MS {
        return false;
    }
    // A data file is named KEYSPACE.PARTITION.NUMBER.jsonl.zst.
    let names = files.iter().filter_map(|it| it.name.strip_suffix(".jsonl.zst"));
    let names = BTreeSet::from_iter(names.filter_map(|it| it.rsplitn(3, '.').nth(2)));
    let keyspaces = names.into_iter().map(|name| (name.to_owned(), Coverage::Complete)).collect();
    let made_at_ms = Some(made_at_ms);
    let index = backups.iter().take_while(|backup| backup.made_at_ms < made_at_ms).count();
    let mut backups = backups.to_vec();
    backups.insert(index, Candidate { made_at_ms, keyspaces });
    apply(retention, &backups)[index].is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the indexes of the kept backups. Each backup is given as its hour and one letter per
    /// keyspace, where an uppercase letter marks an incomplete keyspace. A digit is the region of
    /// a local backup of keyspace `a`.
    fn list_kept(last: usize, daily: usize, backups: &[(u64, &str)]) -> Vec<usize> {
        let keyspace = |name: char| match name {
            'a'..='z' => (name.to_string(), Coverage::Complete),
            'A'..='Z' => (name.to_lowercase().to_string(), Coverage::Incomplete),
            region => ("a".to_owned(), Coverage::Local(region.to_string())),
        };
        let backups = Vec::from_iter(backups.iter().map(|(hour, names)| Candidate {
            made_at_ms: Some(hour * 3_600_000),
            keyspaces: names.chars().map(keyspace).collect(),
        }));
        let reasons = apply(Retention { last, daily }, &backups);
        (0..backups.len()).filter(|index| reasons[*index].is_some()).collect()
    }

    #[test]
    fn rules_are_combined_and_days_without_backups_do_not_count() {
        let backups = [0, 23, 24, 47, 240, 241, 242].map(|hour| (hour, "a"));
        assert_eq!(list_kept(2, 0, &backups), [5, 6]);
        assert_eq!(list_kept(0, 2, &backups), [3, 6]);
        assert_eq!(list_kept(2, 9, &backups), [1, 3, 5, 6]);
        assert_eq!(list_kept(0, 0, &backups), [6]);
    }

    #[test]
    fn incomplete_backups_do_not_displace_complete_ones() {
        assert_eq!(list_kept(2, 0, &[(0, "a"), (1, "A"), (2, "a"), (3, "A")]), [0, 2, 3]);
        assert_eq!(list_kept(1, 0, &[(0, "A"), (1, "A")]), [0, 1]);
        assert_eq!(list_kept(1, 0, &[(0, "ab"), (1, "aB"), (2, "Ab")]), [0, 1, 2]);
    }

    #[test]
    fn local_backups_displace_only_those_of_their_region() {
        assert_eq!(list_kept(1, 0, &[(0, "a"), (1, "1"), (2, "2"), (3, "2")]), [0, 1, 3]);
        assert_eq!(list_kept(2, 0, &[(0, "1"), (1, "1"), (2, "a")]), [1, 2]);
    }

    #[test]
    fn backups_of_one_keyspace_do_not_displace_those_of_another() {
        assert_eq!(list_kept(1, 0, &[(0, "ab"), (1, "ab"), (2, "a"), (3, "a")]), [1, 3]);
    }
}
