//! Checks that no acknowledged write is lost, and no superseded write is resurrected.
//!
//! Compares all writes with the final reads, which merge all replicas after the load has stopped.
//! The property holds at every consistency level. Runs in O(n log n) time.

use super::graph::{KeyGraph, read_versions};
use super::{Violation, format_versions};
use crate::history::{History, Op, Version};
use std::collections::{BTreeMap, BTreeSet};

/// Finds these violations:
///
/// - an acknowledged value is missing from the final read, and no write superseded it
/// - the final read returns a value that an acknowledged write had superseded
/// - a key was written but has no final read
pub fn find_lost_writes(history: &History) -> Vec<Violation> {
    KeyGraph::from_history(history).iter().flat_map(check_key).collect()
}

fn check_key(graph: &KeyGraph<'_>) -> Vec<Violation> {
    let Some(last) = graph.finals.last() else {
        let acked = graph.writes.iter().filter(|write| write.succeeded_at_ns().is_some()).count();
        let message = format!("no final read succeeded for a key with {acked} acknowledged writes");
        return if acked > 0 { vec![make_violation(graph, "", message)] } else { Vec::new() };
    };
    let mut found = find_lost_values(graph, last);
    found.extend(find_resurrected_values(graph, last));
    found
}

fn find_lost_values(graph: &KeyGraph<'_>, last: &Op) -> Vec<Violation> {
    let mut accounted_for: BTreeSet<&str> = BTreeSet::new();
    let shown = read_versions(last).iter().filter_map(|version| graph.find_put(&version.value));
    // A delete leaves nothing visible. If it may have been stored, the values that it covered may
    // be absent.
    let deletes = graph.writes.iter().copied();
    let deletes = deletes.filter(|write| write.value().is_none() && write.may_have_been_stored());
    for write in shown.chain(deletes) {
        graph.visit_covered(write, &mut accounted_for, |_| {});
    }
    accounted_for.extend(read_versions(last).iter().map(|version| &version.value[..]));

    let acked = graph.writes.iter().filter(|write| write.succeeded_at_ns().is_some());
    let acked = acked.filter_map(|write| Some((write, write.value()?)));
    let missing = acked.filter(|(_, value)| !accounted_for.contains(value));
    let violations = missing.map(|(write, value)| {
        let returned = format_versions(last);
        let message =
            format!("{write} is lost: {last} returned {returned}, none of which covers it");
        make_violation(graph, value, message)
    });
    violations.collect()
}

fn find_resurrected_values(graph: &KeyGraph<'_>, last: &Op) -> Vec<Violation> {
    let mut replaced: BTreeMap<&Version, &Op> = BTreeMap::new();
    let before = |write: &&&Op| write.succeeded_at_ns().is_some_and(|at| at < last.invoked_ns);
    for write in graph.writes.iter().filter(before) {
        replaced.extend(write.covers().iter().map(|version| (version, *write)));
    }
    let back = read_versions(last).iter().filter_map(|version| {
        let by = replaced.get(version)?;
        let message = format!("{last} returned {version}, which {by} had covered");
        Some(make_violation(graph, &version.value, message))
    });
    back.collect()
}

fn make_violation(graph: &KeyGraph<'_>, value: &str, message: String) -> Violation {
    Violation { check: "no lost writes", key: graph.key.into(), value: value.into(), message }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::script::{parse_history, violation_values};

    #[test]
    fn present_or_superseded_value_is_not_lost() {
        let kept = "
            0-10 s1 put a
            20-30 s2 put b
            40-50 s1 put c over a
            60-70 s1 put d over c
            80-90 s9 final b d";
        assert_eq!(find_lost_writes(&parse_history(kept)), []);
    }

    #[test]
    fn missing_value_is_lost_if_no_write_superseded_it() {
        let lost = "
            0-10 s1 put a
            20-30 s2 put b
            80-90 s9 final b";
        let found = find_lost_writes(&parse_history(lost));
        assert_eq!(violation_values(&found), ["a"]);
        let message = found[0].to_string();
        assert!(
            message
                .starts_with("no lost writes: key k: the put of a (op 0, session 1, from 0.0000"),
            "{message}"
        );
        assert!(message.contains("is lost: the final read (op 2"), "{message}");
        assert!(message.contains("returned [b@2:1], none of which covers it"), "{message}");
    }

    #[test]
    fn chain_of_covering_writes_must_end_in_a_present_value() {
        let broken = "
            0-10 s1 put a
            20-30 s1 put b over a
            40-50 s1 put c over b
            80-90 s9 final";
        assert_eq!(violation_values(&find_lost_writes(&parse_history(broken))), ["a", "b", "c"]);
    }

    #[test]
    fn indeterminate_put_supersedes_values_only_if_it_is_visible() {
        let stored = "
            0-10 s1 put a
            20-? s1 put b over a
            80-90 s9 final b";
        assert_eq!(find_lost_writes(&parse_history(stored)), []);
        let not_stored = stored.replace("final b", "final a");
        assert_eq!(find_lost_writes(&parse_history(&not_stored)), []);
        let neither = stored.replace("final b", "final");
        assert_eq!(violation_values(&find_lost_writes(&parse_history(&neither))), ["a"]);
    }

    #[test]
    fn delete_supersedes_values_unless_it_was_rejected() {
        for (end, lost) in [("20-30", &[][..]), ("20-?", &[]), ("20-30!", &["a"])] {
            let deleted = format!(
                "0-10 s1 put a
                {end} s2 delete over a
                80-90 s9 final"
            );
            assert_eq!(
                violation_values(&find_lost_writes(&parse_history(&deleted))),
                lost,
                "{end}"
            );
        }
    }

    #[test]
    fn rejected_put_covers_nothing() {
        let refused = "
            0-10 s1 put a
            20-30! s1 put b over a
            80-90 s9 final";
        assert_eq!(violation_values(&find_lost_writes(&parse_history(refused))), ["a"]);
    }

    #[test]
    fn resurrected_value_is_reported() {
        let back = "
            0-10 s1 put a
            20-30 s2 delete over a
            80-90 s9 final a";
        let found = find_lost_writes(&parse_history(back));
        assert_eq!(violation_values(&found), ["a"]);
        assert!(found[0].message.contains("which the delete (op 1"), "{}", found[0]);
        let beside = "
            0-10 s1 put a
            20-30 s2 put b over a
            80-90 s9 final a b";
        assert_eq!(violation_values(&find_lost_writes(&parse_history(beside))), ["a"]);
        let in_doubt = back.replace("20-30", "20-?");
        assert_eq!(find_lost_writes(&parse_history(&in_doubt)), []);
    }

    #[test]
    fn duplicate_of_a_retried_write_may_reappear() {
        // `a'` is `a` under a different dot, which the context that covered `a` did not include.
        let twin = "
            0-10 s1 put a
            20-30 s2 delete over a
            80-90 s9 final a'";
        assert_eq!(find_lost_writes(&parse_history(twin)), []);
    }

    #[test]
    fn written_key_without_a_final_read_is_reported() {
        assert_eq!(find_lost_writes(&parse_history("0-10 s1 put a")).len(), 1);
        assert_eq!(find_lost_writes(&parse_history("0-10! s1 put a\n20-30 s1 get")), []);
    }
}
