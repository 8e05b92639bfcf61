//! Client requests by keyspace, kind and outcome, for the metrics.

use arc_swap::ArcSwap;
use kvd_runtime::metrics::{Counted, Latencies};
use proto::v1::ErrorCode;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Keyspaces that are counted by name. All others are counted together, so that nobody's monitoring is
/// flooded by who makes a thousand.
pub const NAMED_MAX: usize = 100;

/// Codes there is room for; one above would not be counted by itself.
const CODES: usize = 64;

/// What was asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A key's values.
    Get,
    /// To store one.
    Put,
    /// To leave a tombstone.
    Delete,
    /// A page.
    Scan,
}

impl Kind {
    /// All there are.
    pub const ALL: [Self; 4] = [Self::Get, Self::Put, Self::Delete, Self::Scan];

    /// As it is called.
    pub fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Scan => "scan",
        }
    }
}

/// Requests of one kind in one keyspace.
#[derive(Debug)]
pub struct Tally {
    codes: [Counted; CODES],
    /// How long those took that succeeded.
    pub took: Latencies,
}

impl Default for Tally {
    fn default() -> Self {
        Self { codes: [const { Counted::new() }; CODES], took: Latencies::default() }
    }
}

impl Tally {
    /// How often it ended so, where it did; none: it succeeded.
    pub fn outcomes(&self) -> impl Iterator<Item = (Option<ErrorCode>, u64)> {
        let counts = self.codes.iter().enumerate().map(|(code, count)| (code, count.get()));
        let code = |code| ErrorCode::try_from(code as i32).ok().filter(|_| code > 0);
        counts.filter(|(_, count)| *count > 0).map(move |(at, count)| (code(at), count))
    }
}

type OfKeyspace = Arc<[Tally; 4]>;

/// All since the node started.
#[derive(Debug, Default)]
pub struct Requests(ArcSwap<BTreeMap<String, OfKeyspace>>);

impl Requests {
    /// Counts one; `error`: why it failed.
    pub fn add(&self, keyspace: &str, kind: Kind, error: Option<ErrorCode>, took: Duration) {
        let keyspace = if keyspace.is_empty() { "default" } else { keyspace };
        let count = |tallies: &OfKeyspace| {
            let tally = &tallies[kind as usize];
            if error.is_none() {
                tally.took.add(took);
            }
            let code = error.map_or(0, |code| code as usize).min(CODES - 1);
            tally.codes[code].add();
        };
        if let Some(tallies) = self.0.load().get(keyspace) {
            return count(tallies);
        }
        // Names that clients make up are none.
        let is_named = error.is_none() && self.0.load().len() < NAMED_MAX;
        let name = if is_named { keyspace } else { "" };
        self.0.rcu(|all| match all.contains_key(name) {
            true => Arc::clone(all),
            false => {
                let mut all = BTreeMap::clone(all);
                all.insert(name.to_owned(), OfKeyspace::default());
                Arc::new(all)
            }
        });
        self.0.load().get(name).into_iter().for_each(count);
    }

    /// By keyspace; those of no name of their own have an empty one.
    pub fn all(&self) -> Arc<BTreeMap<String, OfKeyspace>> {
        self.0.load_full()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thousand_keyspaces_are_counted_whole_and_named_in_part() {
        let requests = Requests::default();
        for number in 0..1000 {
            for error in [None, Some(ErrorCode::QuorumUnmet)] {
                requests.add(&format!("ks{number}"), Kind::Put, error, Duration::from_millis(3));
            }
        }
        let all = requests.all();
        assert_eq!(all.len(), NAMED_MAX + 1);
        let put = |of: &OfKeyspace| of[Kind::Put as usize].outcomes().collect::<Vec<_>>();
        let [none, unmet] = [None, Some(ErrorCode::QuorumUnmet)];
        assert_eq!(put(&all["ks7"]), [(none, 1), (unmet, 1)]);
        assert_eq!(put(&all[""]), [(none, 900), (unmet, 900)]);
    }

    #[test]
    fn a_keyspace_that_is_not_there_gets_no_name() {
        let requests = Requests::default();
        let unknown = Some(ErrorCode::KeyspaceUnknown);
        requests.add("made up", Kind::Get, unknown, Duration::ZERO);
        assert_eq!(requests.all().keys().collect::<Vec<_>>(), [""]);
    }
}
