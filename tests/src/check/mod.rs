//! Consistency checkers: pure functions that find violations in a [`History`].
//!
//! The checkers make one assumption about the store: a write supersedes exactly the values that its
//! context covered. A value may therefore be absent only if a chain of covering writes leads from
//! it to a value that is present, or to a delete, which leaves nothing visible. An indeterminate
//! put does not explain a missing value by itself: if it had superseded the value, that put or its
//! successor would be visible. An indeterminate delete does explain it, because a client cannot
//! observe whether the delete was stored.
//!
//! Every write has a unique value, and a context covers what the get or put that produced it
//! returned. Coverage is tracked by value name and resurrection by dot, because a retried write may
//! be stored twice and reappear when only one of the two copies was superseded.

#[cfg(test)]
mod brute_force;
pub mod c1;
pub mod c10;
pub mod c2;
pub mod c4;
pub mod c9;
mod graph;
pub mod linearizability;
mod sweep;

use crate::history::{History, Op};
use std::fmt;
use std::path::Path;

/// The maximum number of violations to print. The rest are only counted.
const PRINTED_VIOLATIONS_MAX: usize = 20;

/// A violation of a consistency guarantee.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Violation {
    /// The name of the checker, such as `C1`.
    pub check: &'static str,
    pub key: String,
    /// The affected value, or empty if the violation does not concern a single value.
    pub value: String,
    /// A description of the violation, with the operations involved and their times.
    pub message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} key {}: {}", self.check, self.key, self.message)
    }
}

/// Runs every checker that applies to the history's keyspace.
///
/// C9 always applies. An LWW keyspace is also checked by C10, and any other by C1. C2 is added for
/// a strict keyspace, and C4 if its gets also read a majority of the replicas.
pub fn run_all(history: &History) -> Vec<Violation> {
    let mut found = c9::find_phantoms(history);
    if history.run.newest_wins {
        found.extend(c10::check_last_write_wins(history));
        return found;
    }
    found.extend(c1::find_lost_writes(history));
    if history.run.strict {
        found.extend(c2::check_regular_register(history));
    }
    if history.run.strict && !history.run.reads_few {
        found.extend(c4::check_monotonic_reads(history, c4::ReadScope::AllClients));
    }
    found
}

/// Fails the test if [`run_all`] finds a violation, after saving the history in `dir`.
///
/// # Panics
/// With the violations, the seed and the path of the saved history.
pub fn assert_consistent(history: &History, dir: &Path) {
    let found = run_all(history);
    if found.is_empty() {
        return;
    }
    let path = dir.join(format!("history-{}.jsonl", history.run.keyspace));
    let kept = match history.save(&path) {
        Ok(()) => format!("saved in {}", path.display()),
        Err(error) => format!("not saved: {error:#}"),
    };
    let (seed, keyspace) = (history.run.seed, &history.run.keyspace);
    panic!(
        "keyspace {keyspace}, seed {seed}; the history is {kept}\n{}",
        format_violations(&found)
    );
}

/// Formats the first violations, one per line.
pub fn format_violations(found: &[Violation]) -> String {
    let shown = found.iter().take(PRINTED_VIOLATIONS_MAX).map(|violation| format!("{violation}\n"));
    let rest = found.len().saturating_sub(PRINTED_VIOLATIONS_MAX);
    let rest = (rest > 0).then(|| format!("and {rest} more\n"));
    shown.chain(rest).collect()
}

/// Formats the versions that a read returned.
fn format_versions(read: &Op) -> String {
    let versions = read.response().map(|answer| &answer.versions[..]).unwrap_or_default();
    let names: Vec<String> = versions.iter().map(ToString::to_string).collect();
    format!("[{}]", names.join(", "))
}

#[cfg(test)]
mod script;
