//! A fixed-window rate limiter workload in which all clients increment one key. The history is
//! checked after the run.

use super::client::{Client, RequestRecord};
use crate::api::data_types::fixture::ttl_header;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

const WINDOW: &str = "1s";
const WINDOW_MS: u64 = 1000;

/// How long, in milliseconds, an increment with an unknown outcome can affect later results. This
/// is the request timeout plus two rate-limit windows: the increment's own window and one that it
/// may be merged with.
const INDETERMINATE_WINDOW_MS: u64 = 2000 + 2 * WINDOW_MS;

/// The maximum time, in milliseconds, by which a rate-limit window in a linearizable keyspace may
/// expire late. Each replica restart can delay expiry by N + 2 seconds plus one TTL. The bound
/// allows for one restart of each of the key's N = 3 replicas.
const EXPIRY_DELAY_MS: u64 = 3 * (5000 + WINDOW_MS);

/// One call to the rate limiter: an increment, followed by a get that reads the window's expiry
/// time.
pub(super) struct LimiterCall {
    add: RequestRecord,
    get: RequestRecord,
}

pub(super) fn run_workload(client: &Client, keyspace: &str) -> Vec<LimiterCall> {
    let mut calls = Vec::new();
    while !client.is_stopped() {
        let add = client.send("POST", &format!("{keyspace}/user?add=1"), &[ttl_header(WINDOW)], "");
        calls.push(LimiterCall {
            add,
            get: client.send("GET", &format!("{keyspace}/user"), &[], ""),
        });
    }
    calls
}

/// The time interval during which an increment may have been applied.
struct Increment {
    from_ms: u64,
    to_ms: u64,
    is_acknowledged: bool,
}

/// The increments of all clients, sorted by the time they were sent.
struct IncrementLog {
    sorted: Vec<Increment>,
    longest_ms: u64,
}

impl IncrementLog {
    fn from_calls(clients: &[Vec<LimiterCall>]) -> Self {
        let adds = clients.iter().flatten().map(|call| &call.add);
        let add = |add: &RequestRecord| Increment {
            from_ms: add.sent_ms,
            to_ms: add.completed_ms + if add.is_in_doubt { INDETERMINATE_WINDOW_MS } else { 0 },
            is_acknowledged: add.reply.is_some(),
        };
        let mut sorted: Vec<Increment> =
            adds.filter(|add| add.reply.is_some() || add.is_in_doubt).map(add).collect();
        sorted.sort_by_key(|add| add.from_ms);
        let longest_ms = sorted.iter().map(|add| add.to_ms - add.from_ms).max().unwrap();
        Self { sorted, longest_ms }
    }

    fn find_overlapping(&self, times_ms: RangeInclusive<u64>) -> impl Iterator<Item = &Increment> {
        let (from_ms, to_ms) = times_ms.into_inner();
        let first = self.sorted.partition_point(|add| add.from_ms + self.longest_ms < from_ms);
        let sent = self.sorted[first..].iter().take_while(move |add| add.from_ms <= to_ms);
        sent.filter(move |add| add.to_ms >= from_ms)
    }

    /// Returns an upper bound on the counter's value at `now_ms`, for a rate-limit window that
    /// started at or after `start_ms`.
    ///
    /// The bound includes increments that were concurrent with the window's first increment. Each
    /// of them could have started a separate window on another replica, and the counts of
    /// concurrent windows are summed when the replicas merge.
    fn max_sum(&self, start_ms: u64, now_ms: u64) -> i64 {
        let creators = self.find_overlapping(start_ms..=start_ms);
        let first_ms = creators.map(|add| add.from_ms).min().unwrap_or(start_ms);
        self.find_overlapping(first_ms..=now_ms).count() as i64
    }

    /// Returns a lower bound on the counter's value at `now_ms`, for the rate-limit window that
    /// started at `start_ms`. Returns `None` if no increment could have started a window at
    /// `start_ms`.
    fn min_sum(&self, start_ms: u64, now_ms: u64) -> Option<i64> {
        let created_ms = self.find_overlapping(start_ms..=start_ms).map(|add| add.to_ms).max()?;
        let is_inside = |add: &&Increment| add.from_ms > created_ms && add.to_ms < now_ms;
        let inside = self.find_overlapping(created_ms..=now_ms).filter(is_inside);
        Some(1 + inside.filter(|add| add.is_acknowledged).count() as i64)
    }
}

/// Checks that every observed counter value and expiry time is within the bounds implied by the
/// recorded increments. Returns a summary of the history.
pub(super) fn check_history(clients: &[Vec<LimiterCall>], is_linearizable: bool) -> String {
    let adds = IncrementLog::from_calls(clients);
    let delay_ms = if is_linearizable { EXPIRY_DELAY_MS } else { 0 };
    let (mut ends, mut exact, mut reads) = (BTreeSet::new(), 0, 0);
    for calls in clients {
        // The end of the last window that this client read, and the last sum that it saw there.
        let (mut end_ms, mut seen) = (0, 0);
        for LimiterCall { add, get } in calls {
            if let Some(reply) = &add.reply {
                let least = if add.completed_ms < end_ms { seen + 1 } else { 1 };
                let most = adds.max_sum(add.sent_ms - WINDOW_MS - delay_ms, add.completed_ms);
                seen = reply.sum();
                assert!(
                    (least..=most).contains(&seen),
                    "{seen} is not in {least}..={most}: {add:?}"
                );
            }
            let Some(reply) = &get.reply else { continue };
            if reply.status() == 404 {
                assert!(get.completed_ms >= end_ms, "the window ended before {end_ms}: {get:?}");
                continue;
            }
            let floor = if get.completed_ms < end_ms { seen } else { 1 };
            (end_ms, seen) = (reply.expiry_ms().unwrap(), reply.sum());
            assert!(end_ms + delay_ms >= get.sent_ms, "the window should have ended: {get:?}");
            let least = adds.min_sum(end_ms - WINDOW_MS, get.sent_ms);
            let least = least
                .unwrap_or_else(|| panic!("no increment could have started this window: {get:?}"));
            let (least, most) =
                (least.max(floor), adds.max_sum(end_ms - WINDOW_MS, get.completed_ms));
            assert!((least..=most).contains(&seen), "{seen} is not in {least}..={most}: {get:?}");
            ends.insert(end_ms);
            reads += 1;
            exact += usize::from(most - least <= 4);
        }
    }
    let acknowledged = adds.sorted.iter().filter(|add| add.is_acknowledged).count();
    let summary = format!(
        "{acknowledged} adds acknowledged and {} unknown, {} windows, {reads} reads \
         ({exact} with bounds at most 4 apart)",
        adds.sorted.len() - acknowledged,
        ends.len()
    );
    assert!(ends.len() >= 2, "too few windows: {summary}");
    summary
}
