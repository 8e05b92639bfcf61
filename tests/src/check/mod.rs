//! Consistency checkers: pure functions that find violations in a [`History`].
//!
//! The checkers make one assumption about the store: a write supersedes exactly the values that its
//! causal context covers. A value may therefore be missing from a read only if a chain of
//! superseding writes leads from that value to a value that the read returned, or to a delete.
//!
//! A put with an unknown outcome is not enough to explain a missing value. If the put had been
//! applied, the read would return the put's value or a value that superseded it. A delete with an
//! unknown outcome does explain a missing value, because a delete leaves no value that would show
//! whether it was applied.
//!
//! Every put writes a unique value, and a causal context covers the values returned by the get or
//! put that produced it. The checkers can therefore identify a superseded write by its value. The
//! exception is the check for resurrected values, which compares dots. A retried put may be stored
//! twice with different dots, so its value may legitimately reappear if only one of the two
//! versions was superseded.

#[cfg(test)]
mod brute_force;
mod graph;
pub mod last_write_wins;
pub mod lost_writes;
pub mod monotonic_reads;
pub mod phantoms;
pub mod regular_register;
pub use test_support::linearizability;
mod sweep;

use crate::history::{History, Op};
use std::fmt;
use std::path::Path;

/// The maximum number of violations to print. Additional violations are reported as a count.
const PRINTED_VIOLATIONS_MAX: usize = 20;

/// A violation of a consistency guarantee.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Violation {
    /// The name of the checker, such as `no lost writes`.
    pub check: &'static str,
    pub key: String,
    /// The affected value, or empty if the violation does not concern a single value.
    pub value: String,
    /// A description of the violation, with the operations involved and their times.
    pub message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: key {}: {}", self.check, self.key, self.message)
    }
}

/// Runs every checker that applies to the history's keyspace:
///
/// - [`phantoms`] applies to all keyspaces.
/// - [`last_write_wins`] applies to LWW keyspaces.
/// - [`lost_writes`] applies to all other keyspaces.
/// - [`regular_register`] applies to strict keyspaces with siblings.
/// - [`monotonic_reads`] applies to strict keyspaces with siblings if every get reads a majority of
///   the replicas.
pub fn run_all(history: &History) -> Vec<Violation> {
    let mut found = phantoms::find_phantoms(history);
    if history.run.newest_wins {
        found.extend(last_write_wins::check_last_write_wins(history));
        return found;
    }
    found.extend(lost_writes::find_lost_writes(history));
    if history.run.strict {
        found.extend(regular_register::check_regular_register(history));
    }
    if history.run.strict && !history.run.reads_few {
        found.extend(monotonic_reads::check_monotonic_reads(
            history,
            monotonic_reads::ReadScope::AllClients,
        ));
    }
    found
}

/// Asserts that [`run_all`] finds no violation. On failure, saves the history in `dir`.
///
/// # Panics
/// Panics if there is a violation. The message includes the violations, the seed and the path of
/// the saved history.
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

/// Formats up to `PRINTED_VIOLATIONS_MAX` violations, one per line.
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
