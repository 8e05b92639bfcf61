//! Checks last-write-wins keyspaces, whose reads return at most one value.
//!
//! If write A was acknowledged before write B began, and B was acknowledged before a read began,
//! the read must not return A, regardless of clock skew. The rule applies to gets in strict
//! keyspaces and to final reads in all keyspaces. Runs in O(n log n) time.

use super::graph::{KeyGraph, read_versions};
use super::{Violation, format_versions};
use crate::history::{Action, History, Op};

/// Finds reads that return several values, or a value that a newer write had superseded.
pub fn check_last_write_wins(history: &History) -> Vec<Violation> {
    let of_key = |graph: &KeyGraph<'_>| {
        let gets = if history.run.strict { &graph.gets[..] } else { &[] };
        let reads = gets.iter().chain(&graph.finals).copied();
        let last = index_latest_acknowledged_writes(graph);
        let judged = reads.filter_map(|read| {
            let before = last.partition_point(|(ended_ns, _)| *ended_ns < read.invoked_ns);
            check_read(graph, read, last[..before].last()?.1)
        });
        judged.collect::<Vec<_>>()
    };
    KeyGraph::from_history(history).iter().flat_map(of_key).collect()
}

/// Builds an index for finding the latest acknowledged write at a given time. Returns one `(time,
/// write)` pair per acknowledgement, sorted by time. `write` is the most recently invoked of all
/// writes acknowledged by `time`.
fn index_latest_acknowledged_writes<'a>(graph: &KeyGraph<'a>) -> Vec<(u64, &'a Op)> {
    let acked = graph.writes.iter().filter_map(|write| Some((write.succeeded_at_ns()?, *write)));
    let mut acked: Vec<(u64, &Op)> = acked.collect();
    acked.sort_by_key(|(ended_ns, _)| *ended_ns);
    for at in 1..acked.len() {
        let before = acked[at - 1].1;
        if before.invoked_ns > acked[at].1.invoked_ns {
            acked[at].1 = before;
        }
    }
    acked
}

/// Checks one read against `last`, the most recently invoked write that was acknowledged before the
/// read began.
fn check_read(graph: &KeyGraph<'_>, read: &Op, last: &Op) -> Option<Violation> {
    let violation = |value: &str, message| {
        Some(Violation {
            check: "last write wins",
            key: graph.key.into(),
            value: value.into(),
            message,
        })
    };
    let shown = match read_versions(read) {
        [] => None,
        [only] => Some(&only.value[..]),
        _ => return violation("", format!("{read} returned {}", format_versions(read))),
    };
    let may_be_shown = |write: &Op| {
        write.may_have_been_stored()
            && read.ended_ns.is_some_and(|ended| write.invoked_ns < ended)
            && write.succeeded_at_ns().is_none_or(|ended| ended >= last.invoked_ns)
    };
    let is_right = match shown {
        // The phantom checker reports values that were never written.
        Some(value) => graph.find_put(value).is_none_or(may_be_shown),
        None => {
            let mut deletes = graph.writes.iter().rev(); // the latest delete is the most likely match
            deletes.any(|it| matches!(it.action, Action::Delete { .. }) && may_be_shown(it))
        }
    };
    if is_right {
        return None;
    }
    let message =
        format!("{read} returned {}, but {last} was acknowledged earlier", format_versions(read));
    violation(last.value().unwrap_or_default(), message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::script::{parse_history, violation_values};

    fn find_violating_values(script: &str) -> Vec<String> {
        violation_values(&check_last_write_wins(&parse_history(script)))
    }

    #[test]
    fn read_may_return_latest_write_or_a_concurrent_write() {
        let right = "
            0-10 s1 put a
            11-12 s2 get a
            20-30 s1 put b
            25-35 s2 put c
            40-45 s3 get b
            50-55 s3 get c
            60-? s1 put d
            70-75 s3 get d
            80-85 s3 get c
            90-95 s1 delete
            96-99 s3 get
            100-110 s3 final d";
        assert_eq!(find_violating_values(right), [""; 0]);
    }

    #[test]
    fn read_of_stale_or_deleted_or_multiple_values_is_reported() {
        assert_eq!(find_violating_values("0-10 s1 put a\n 20-30 s1 put b\n 40-50 s2 get a"), ["b"]);
        assert_eq!(
            find_violating_values("0-10 s1 put a\n 20-30 s1 put b\n 40-50 s2 get a b"),
            [""]
        );
        assert_eq!(
            find_violating_values("0-10 s1 put a\n 20-30 s1 delete\n 40-50 s2 final a"),
            [""]
        );
        assert_eq!(find_violating_values("0-10 s1 put a\n 20-30 s2 get"), ["a"]);
        assert_eq!(find_violating_values("0-10 s1 delete\n 20-30 s1 put a\n 40-50 s2 get"), ["a"]);
    }
}
