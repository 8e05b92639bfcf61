//! Dates and orders backups even if some clocks are wrong. This module performs no I/O.
//!
//! A new backup never inherits a date in the future. Instead, its manifest lists the backups that
//! have such a date, so their order remains known on every machine and after that date has passed.

use std::collections::{BTreeMap, BTreeSet};

/// The largest difference between two clocks that are both considered correct.
pub(super) const SKEW_MAX_MS: u64 = 5 * 60_000;

pub(super) fn is_future(made_at_ms: u64, now_ms: u64) -> bool {
    made_at_ms > now_ms.saturating_add(SKEW_MAX_MS)
}

/// The ID and the name of each cluster that has a readable backup in a location.
pub(super) type Clusters = BTreeSet<(String, String)>;

/// The backups in a location, in the order of their creation.
#[derive(Default)]
pub(super) struct History {
    /// The names of all backups, including unfinished ones, oldest first.
    pub ids: Vec<String>,
    pub clusters: Clusters,
    /// The recorded creation times of the committed and the archived backups.
    dates: BTreeMap<String, u64>,
    /// The backups that a later backup lists as misdated.
    misdated: BTreeSet<String>,
}

/// The date of a new backup.
pub(super) struct NewDate {
    pub made_at_ms: u64,
    /// The amount by which the local clock is known to be behind.
    pub clock_lag_ms: u64,
    /// The existing backups that are dated in the future.
    pub misdated: Vec<String>,
}

impl History {
    /// `by_date` is sorted by recorded date. `predecessors` has each backup's `misdated_backups`.
    pub(super) fn new(
        by_date: &[String],
        dates: BTreeMap<String, u64>,
        predecessors: &BTreeMap<String, Vec<String>>,
        clusters: Clusters,
    ) -> Self {
        let mut remaining = BTreeSet::from_iter(by_date);
        let (mut ids, mut misdated) = (Vec::new(), BTreeSet::new());
        for id in by_date {
            for earlier in predecessors.get(id).into_iter().flatten() {
                misdated.insert(earlier.clone());
                ids.extend(remaining.take(earlier).cloned());
            }
            ids.extend(remaining.take(id).cloned());
        }
        Self { ids, clusters, dates, misdated }
    }

    /// Returns whether the recorded date of a backup is known to be too late.
    pub(super) fn is_misdated(&self, id: &str, now_ms: u64) -> bool {
        self.misdated.contains(id) || self.is_dated_after(id, now_ms)
    }

    /// Returns the backups that are dated in the future, oldest first.
    pub(super) fn list_future(&self, now_ms: u64) -> Vec<String> {
        self.ids.iter().filter(|id| self.is_dated_after(id, now_ms)).cloned().collect()
    }

    fn is_dated_after(&self, id: &str, now_ms: u64) -> bool {
        self.dates.get(id).is_some_and(|date| is_future(*date, now_ms))
    }

    /// Dates a new backup after every existing backup whose date is plausible by either clock.
    pub(super) fn date_new_backup(&self, local_ms: u64, cluster_ms: u64) -> NewDate {
        let latest_ms = local_ms.max(cluster_ms);
        let plausible = self.dates.values().filter(|date| !is_future(**date, latest_ms));
        let earliest_ms = plausible.max().map_or(0, |newest| newest + 1);
        // If both the cluster and an earlier backup are ahead of the local clock, the local clock
        // is wrong.
        let now_ms = if is_future(earliest_ms, local_ms) { latest_ms } else { local_ms };
        NewDate {
            made_at_ms: now_ms.max(earliest_ms),
            clock_lag_ms: now_ms - local_ms,
            misdated: self.list_future(latest_ms),
        }
    }
}
