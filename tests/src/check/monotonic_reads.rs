//! Checks that reads are monotonic: once a read has returned a value, later reads must not
//! return an older state.
//!
//! In strict keyspaces, the property holds across all clients, because read repair completes before
//! the response is sent. With session guarantees, it holds within one session and also covers the
//! session's own writes. The time complexity is that of `sweep.rs`, plus time proportional to the
//! total size of all read results.

use super::graph::{KeyGraph, read_versions};
use super::sweep::{Finding, SettledWrite, sweep_reads};
use super::{Violation, format_versions};
use crate::history::{History, Op, Version};
use std::collections::{BTreeMap, BTreeSet};

/// The scope within which reads must be monotonic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadScope {
    /// Compares the reads of all clients: no read may miss a value that an earlier read returned.
    AllClients,
    /// Compares reads within each session, and also checks read-your-writes.
    Session,
}

/// Finds violations of monotonic reads. A read is a violation if it misses a value that an earlier
/// read returned, or if it returns a value that an earlier read showed to be superseded or deleted.
pub fn check_monotonic_reads(history: &History, scope: ReadScope) -> Vec<Violation> {
    let graphs = KeyGraph::from_history(history);
    let of_key = |graph: &KeyGraph<'_>| match scope {
        ReadScope::AllClients => check_reads(graph, &graph.gets, Vec::new()),
        ReadScope::Session => {
            let sessions: BTreeSet<u32> = graph.gets.iter().map(|get| get.session).collect();
            sessions.into_iter().flat_map(|session| check_session(graph, session)).collect()
        }
    };
    graphs.iter().flat_map(of_key).collect()
}

fn check_session(graph: &KeyGraph<'_>, session: u32) -> Vec<Violation> {
    let gets = graph.gets.iter().copied().filter(|get| get.session == session);
    let gets: Vec<&Op> = gets.collect();
    let mut written = Vec::new();
    for write in graph.writes.iter().filter(|write| write.session == session) {
        written.extend(write.succeeded_at_ns().map(|since_ns| SettledWrite {
            write,
            since_ns,
            by: write,
        }));
    }
    check_reads(graph, &gets, written)
}

/// Checks that `reads` are monotonic, and that each read reflects the writes in `settled` that were
/// acknowledged before it began.
fn check_reads<'a>(
    graph: &KeyGraph<'a>,
    reads: &[&'a Op],
    mut settled: Vec<SettledWrite<'a>>,
) -> Vec<Violation> {
    let mut shown: BTreeMap<&str, SettledWrite<'_>> = BTreeMap::new();
    for (read, version) in iter_returned_versions(reads) {
        // A value that was never written need not appear again. The phantom checker reports it.
        let (Some(write), Some(since_ns)) =
            (graph.find_put(&version.value), read.succeeded_at_ns())
        else {
            continue;
        };
        let first =
            shown.entry(&version.value).or_insert(SettledWrite { write, since_ns, by: read });
        if since_ns < first.since_ns {
            *first = SettledWrite { write, since_ns, by: read };
        }
    }
    settled.extend(shown.into_values());
    let violations = sweep_reads(graph, settled, reads).into_iter().map(|finding| match finding {
        Finding::Missing(read, SettledWrite { write, by, .. }) => {
            let (value, returned) = (write.value().unwrap_or_default(), format_versions(read));
            let message = format!("{read} returned {returned}, but earlier {by} had shown {value}");
            make_violation(graph, value, message)
        }
        Finding::Replaced(read, version, SettledWrite { write, by, .. }) => {
            let message = format!("{read} returned {version}, covered by {write}, shown by {by}");
            make_violation(graph, &version.value, message)
        }
    });
    let mut found: Vec<Violation> = violations.collect();
    found.extend(find_resurrected_versions(graph, reads));
    found
}

/// Finds versions that reappear: one read returns the version, a later read does not, and a third
/// read returns it again.
fn find_resurrected_versions(graph: &KeyGraph<'_>, reads: &[&Op]) -> Vec<Violation> {
    let mut seen: BTreeMap<&Version, (u64, &Op)> = BTreeMap::new();
    for (read, version) in iter_returned_versions(reads) {
        let Some(ended_ns) = read.succeeded_at_ns() else { continue };
        let (first_ns, last) = seen.entry(version).or_insert((ended_ns, read));
        *first_ns = ended_ns.min(*first_ns);
        *last = read; // reads are sorted by invocation time
    }
    let back = seen.into_iter().filter_map(|(version, (first_ns, last))| {
        let from = reads.partition_point(|read| read.invoked_ns <= first_ns);
        let to = reads.partition_point(|read| read.invoked_ns < last.invoked_ns);
        let between = reads.get(from..to)?.iter();
        let lacking = |read: &&Op| {
            read.succeeded_at_ns().is_some_and(|ended_ns| ended_ns < last.invoked_ns)
                && read_versions(read).iter().all(|other| other.value != version.value)
        };
        let gone = between.copied().find(lacking)?;
        let message = format!("{last} returned {version}, which was gone when {gone} returned");
        let message = format!("{message} {}, after it had been shown", format_versions(gone));
        Some(make_violation(graph, &version.value, message))
    });
    back.collect()
}

fn iter_returned_versions<'a>(reads: &[&'a Op]) -> impl Iterator<Item = (&'a Op, &'a Version)> {
    reads.iter().flat_map(|&read| read_versions(read).iter().map(move |version| (read, version)))
}

fn make_violation(graph: &KeyGraph<'_>, value: &str, message: String) -> Violation {
    Violation { check: "monotonic reads", key: graph.key.into(), value: value.into(), message }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::script::{parse_history, violation_values};

    fn find_violations_across_clients(script: &str) -> Vec<String> {
        violation_values(&check_monotonic_reads(&parse_history(script), ReadScope::AllClients))
    }

    fn find_violations_within_sessions(script: &str) -> Vec<String> {
        violation_values(&check_monotonic_reads(&parse_history(script), ReadScope::Session))
    }

    #[test]
    fn value_stays_visible_until_superseded() {
        let sound = "
            0-? s1 put a
            20-30 s2 get a
            40-50 s3 get a
            60-? s2 put b over a
            70-80 s3 get a
            90-100 s3 get b
            110-? s2 delete over b
            120-130 s3 get";
        assert_eq!(find_violations_across_clients(sound), [""; 0]);
    }

    #[test]
    fn reading_old_value_after_another_client_read_new_value_is_reported() {
        let script = "
            0-10 s1 put a
            20-? s1 put b over a
            30-40 s2 get b
            50-60 s3 get a";
        assert_eq!(find_violations_across_clients(script), ["b", "a"]);
        assert_eq!(
            find_violations_within_sessions(script),
            [""; 0],
            "the reads belong to different sessions"
        );
        assert_eq!(find_violations_within_sessions(&script.replace("s3", "s2")), ["b", "a"]);
        let found = check_monotonic_reads(&parse_history(script), ReadScope::AllClients);
        assert!(found[0].message.contains("earlier the get (op 2, session 2"), "{}", found[0]);
    }

    #[test]
    fn concurrent_reads_may_return_different_values() {
        assert_eq!(
            find_violations_across_clients("0-? s1 put a\n20-50 s2 get a\n30-60 s3 get"),
            [""; 0]
        );
    }

    #[test]
    fn session_must_read_its_own_writes() {
        let script = "0-10 s1 put a\n20-30 s1 get\n20-30 s2 get";
        assert_eq!(find_violations_within_sessions(script), ["a"]);
        assert_eq!(
            find_violations_across_clients(script),
            [""; 0],
            "no read had returned the value"
        );
    }

    #[test]
    fn resurrected_value_is_reported() {
        let script = "
            0-10 s1 put a
            20-30 s2 get a
            40-? s2 delete over a
            50-60 s3 get
            70-80 s3 get a";
        assert_eq!(find_violations_across_clients(script), ["a"]);
        assert_eq!(find_violations_across_clients(&script.replace("50-60", "50-75")), [""; 0]);
        // The duplicate from the retried put was not covered.
        assert_eq!(
            find_violations_across_clients(&script.replace("70-80 s3 get a", "70-80 s3 get a'")),
            [""; 0]
        );
    }
}
