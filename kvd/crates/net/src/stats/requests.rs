//! Metrics for client requests, broken down by keyspace, request kind and outcome.

use arc_swap::ArcSwap;
use kvd_runtime::metrics::{AtomicCounter, LatencyHistogram};
use proto::v1::ErrorCode;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of keyspaces whose request metrics are tracked individually. Any further
/// keyspaces are aggregated into a single entry to bound metric cardinality.
pub const NAMED_MAX: usize = 100;

/// Size of the array of per-error-code counters. Error codes beyond the end of the array are
/// counted in its last element.
const CODES: usize = 64;

/// The kind of a client request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestKind {
    /// A read of a key's values.
    Get,
    /// A write of a value.
    Put,
    /// A delete, which writes a tombstone.
    Delete,
    /// A read of one page of a scan.
    Scan,
}

impl RequestKind {
    /// All request kinds.
    pub const ALL: [Self; 4] = [Self::Get, Self::Put, Self::Delete, Self::Scan];

    /// Returns the name used in metric labels.
    pub fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Scan => "scan",
        }
    }
}

/// Statistics for one kind of request in one keyspace.
#[derive(Debug)]
pub struct OutcomeStats {
    codes: [AtomicCounter; CODES],
    /// The latency histogram of successful requests.
    pub latency: LatencyHistogram,
}

impl Default for OutcomeStats {
    fn default() -> Self {
        Self {
            codes: [const { AtomicCounter::new() }; CODES],
            latency: LatencyHistogram::default(),
        }
    }
}

impl OutcomeStats {
    /// Returns the request count for each outcome that has occurred at least once. The outcome is
    /// an error code, or `None` for success.
    pub fn outcomes(&self) -> impl Iterator<Item = (Option<ErrorCode>, u64)> {
        let counts = self.codes.iter().enumerate().map(|(code, count)| (code, count.get()));
        let code = |code| ErrorCode::try_from(code as i32).ok().filter(|_| code > 0);
        counts.filter(|(_, count)| *count > 0).map(move |(at, count)| (code(at), count))
    }
}

type KeyspaceRequestStats = Arc<[OutcomeStats; 4]>;

/// Request statistics by keyspace since the node started.
#[derive(Debug, Default)]
pub struct RequestStats(ArcSwap<BTreeMap<String, KeyspaceRequestStats>>);

impl RequestStats {
    /// Records one request. `error` is its error code if it failed.
    pub fn record(
        &self,
        keyspace: &str,
        kind: RequestKind,
        error: Option<ErrorCode>,
        took: Duration,
    ) {
        let keyspace = if keyspace.is_empty() { "default" } else { keyspace };
        let count = |tallies: &KeyspaceRequestStats| {
            let tally = &tallies[kind as usize];
            if error.is_none() {
                tally.latency.record(took);
            }
            let code = error.map_or(0, |code| code as usize).min(CODES - 1);
            tally.codes[code].increment();
        };
        if let Some(tallies) = self.0.load().get(keyspace) {
            return count(tallies);
        }
        // Only a successful request creates a named entry, so that nonexistent keyspace names never
        // become labels.
        let is_named = error.is_none() && self.0.load().len() < NAMED_MAX;
        let name = if is_named { keyspace } else { "" };
        self.0.rcu(|all| match all.contains_key(name) {
            true => Arc::clone(all),
            false => {
                let mut all = BTreeMap::clone(all);
                all.insert(name.to_owned(), KeyspaceRequestStats::default());
                Arc::new(all)
            }
        });
        self.0.load().get(name).into_iter().for_each(count);
    }

    /// Returns the request statistics by keyspace name. Keyspaces beyond the [`NAMED_MAX`] limit
    /// are aggregated under the empty string.
    pub fn all(&self) -> Arc<BTreeMap<String, KeyspaceRequestStats>> {
        self.0.load_full()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspaces_beyond_the_limit_share_one_entry() {
        let requests = RequestStats::default();
        for number in 0..1000 {
            for error in [None, Some(ErrorCode::QuorumUnmet)] {
                requests.record(
                    &format!("ks{number}"),
                    RequestKind::Put,
                    error,
                    Duration::from_millis(3),
                );
            }
        }
        let all = requests.all();
        assert_eq!(all.len(), NAMED_MAX + 1);
        let put = |of: &KeyspaceRequestStats| {
            of[RequestKind::Put as usize].outcomes().collect::<Vec<_>>()
        };
        let [none, unmet] = [None, Some(ErrorCode::QuorumUnmet)];
        assert_eq!(put(&all["ks7"]), [(none, 1), (unmet, 1)]);
        assert_eq!(put(&all[""]), [(none, 900), (unmet, 900)]);
    }

    #[test]
    fn unknown_keyspace_gets_no_named_entry() {
        let requests = RequestStats::default();
        let unknown = Some(ErrorCode::KeyspaceUnknown);
        requests.record("made up", RequestKind::Get, unknown, Duration::ZERO);
        assert_eq!(requests.all().keys().collect::<Vec<_>>(), [""]);
    }
}
