//! Checks that in a strict keyspace (R + W > N), each key behaves as a regular register with
//! siblings.
//!
//! If a write is acknowledged before a read begins, the read must return that write or a write that
//! superseded it. The read must not return any value that the acknowledged write superseded. See
//! `sweep.rs` for the time complexity.

use super::graph::KeyGraph;
use super::sweep::{Finding, SettledWrite, sweep_reads};
use super::{Violation, format_versions};
use crate::history::History;

/// Finds stale reads. A read is stale if it misses a previously acknowledged write, or returns a
/// value that a previously acknowledged write superseded. Values that were never written are
/// reported by [`find_phantoms`](super::phantoms::find_phantoms) instead.
pub fn check_regular_register(history: &History) -> Vec<Violation> {
    KeyGraph::from_history(history).iter().flat_map(check_key).collect()
}

fn check_key(graph: &KeyGraph<'_>) -> Vec<Violation> {
    let acked = graph.writes.iter().filter_map(|write| {
        let since_ns = write.succeeded_at_ns()?;
        Some(SettledWrite { write, since_ns, by: write })
    });
    let violations = sweep_reads(graph, acked.collect(), &graph.gets).into_iter().map(|finding| {
        let (value, message) = match finding {
            Finding::Missing(read, SettledWrite { write, .. }) => (
                write.value().unwrap_or_default(),
                format!(
                    "{read} returned {}, which does not account for {write}, acknowledged earlier",
                    format_versions(read)
                ),
            ),
            Finding::Replaced(read, version, SettledWrite { write, .. }) => (
                &version.value[..],
                format!("{read} returned {version}, covered by {write}, acknowledged earlier"),
            ),
        };
        Violation { check: "regular register", key: graph.key.into(), value: value.into(), message }
    });
    violations.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::script::{parse_history, violation_values};

    #[test]
    fn read_may_return_acknowledged_write_or_its_successor() {
        let regular = "
            0-10 s1 put a
            20-30 s2 get a
            40-50 s1 put b over a
            60-? s2 put c over b
            70-80 s3 get c
            90-95 s3 get b
            100-110 s2 delete over c
            120-130 s3 get";
        assert_eq!(find_violating_values(regular), [""; 0]);
    }

    #[test]
    fn read_concurrent_with_a_write_may_miss_it() {
        assert_eq!(find_violating_values("0-30 s1 put a\n20-40 s2 get\n30-50 s3 get"), [""; 0]);
    }

    #[test]
    fn stale_read_is_reported_once() {
        let stale = "
            0-10 s1 put a
            20-30 s1 put b over a
            40-50 s2 get a
            60-70 s2 get";
        let found = check_regular_register(&parse_history(stale));
        assert_eq!(violation_values(&found), ["b", "a"]);
        assert!(
            found[0].message.contains("returned [a@1:1], which does not account for the put of b"),
            "{}",
            found[0]
        );
        assert!(
            found[1].message.contains("returned a@1:1, covered by the put of b"),
            "{}",
            found[1]
        );
    }

    #[test]
    fn missing_sibling_is_reported() {
        assert_eq!(find_violating_values("0-10 s1 put a\n0-10 s2 put b\n20-30 s3 get b"), ["a"]);
    }

    #[test]
    fn covering_write_must_be_invoked_before_the_read_ends() {
        let late = "0-10 s1 put a\n20-30 s2 get\n40-50 s1 delete over a";
        assert_eq!(find_violating_values(late), ["a"]);
        assert_eq!(find_violating_values(&late.replace("40-50", "25-50")), [""; 0]);
    }

    #[test]
    fn indeterminate_delete_explains_missing_value_but_rejected_delete_does_not() {
        let story = |end: &str| format!("0-10 s1 put a\n{end} s1 delete over a\n40-50 s2 get");
        assert_eq!(find_violating_values(&story("20-30!")), ["a"]);
        assert_eq!(find_violating_values(&story("20-30?")), [""; 0]);
    }

    #[test]
    fn put_acknowledged_after_its_successor_counts_as_covered() {
        let read_early = "
            0-90 s1 put a
            20-30 s2 get a
            40-50 s2 put b over a
            100-110 s3 get b";
        assert_eq!(find_violating_values(read_early), [""; 0]);
        assert_eq!(find_violating_values(&read_early.replace("get b", "get a b")), ["a"]);
    }

    fn find_violating_values(script: &str) -> Vec<String> {
        violation_values(&check_regular_register(&parse_history(script)))
    }
}
