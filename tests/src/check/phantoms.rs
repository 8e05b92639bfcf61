//! Checks that no read returns a value that was never written or whose put was rejected, and that
//! no two writes share a dot.
//!
//! The property holds for every read at every consistency level. Runs in O(n log n) time.

use super::Violation;
use super::graph::read_versions;
use crate::history::{Dot, History, Op, Outcome};
use std::collections::BTreeMap;

/// Finds phantom reads, which return a value that was never written to the key or whose put was
/// rejected. Also finds dots that were assigned to two different writes.
pub fn find_phantoms(history: &History) -> Vec<Violation> {
    let puts = history.ops.iter().filter_map(|op| Some(((&op.key[..], op.value()?), op)));
    let puts: BTreeMap<(&str, &str), &Op> = puts.collect();
    let mut named = BTreeMap::new();
    let mut found = Vec::new();
    for op in &history.ops {
        found.extend(find_duplicate_dots(op, &mut named));
        for version in read_versions(op) {
            let put = puts.get(&(&op.key[..], &version.value[..]));
            if let Some(reason) = explain_phantom(put.copied(), op) {
                let message = format!("{op} returned {version}, which {reason}");
                let (key, value) = (op.key.clone(), version.value.clone());
                found.push(Violation { check: "no phantoms", key, value, message });
            }
        }
    }
    found
}

fn explain_phantom(put: Option<&Op>, read: &Op) -> Option<String> {
    let put = match put {
        None => return Some("was never written to this key".into()),
        Some(put) => put,
    };
    match (&put.outcome, read.ended_ns) {
        (Outcome::DefiniteFail(reason), _) => Some(format!("was rejected: {put}: {reason}")),
        (_, Some(ended_ns)) if put.invoked_ns > ended_ns => {
            Some(format!("was written later: {put}"))
        }
        _ => None,
    }
}

/// Records the dots that an operation reports, and returns a violation for each dot that already
/// identifies a different write.
fn find_duplicate_dots<'a>(
    op: &'a Op,
    named: &mut BTreeMap<(&'a str, Dot), (String, &'a Op)>,
) -> Vec<Violation> {
    let own = op.response().and_then(|answer| answer.dot);
    let own_name = op.value().map_or_else(|| format!("the delete of op {}", op.id), str::to_owned);
    let read = read_versions(op).iter().map(|version| (version.dot, version.value.clone()));
    let mut found = Vec::new();
    for (dot, name) in read.chain(own.map(|dot| (dot, own_name))) {
        let (before, by) = named.entry((&op.key, dot)).or_insert_with(|| (name.clone(), op));
        if *before != name {
            let message = format!("the dot {dot} names {before} in {by}, and {name} in {op}");
            found.push(Violation {
                check: "no phantoms",
                key: op.key.clone(),
                value: name,
                message,
            });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::script::{parse_history, violation_values};
    use crate::history::Action;

    #[test]
    fn acknowledged_and_indeterminate_values_are_not_phantoms() {
        let sound = "
            0-10 s1 put a
            20-? s1 put b over a
            15-18 s2 get a
            30-40 s2 get a b
            50-60 s9 final b";
        assert_eq!(find_phantoms(&parse_history(sound)), []);
    }

    #[test]
    fn unwritten_value_is_a_phantom() {
        let found =
            find_phantoms(&parse_history("0-10 s1 put a\n20-30 s2 get a x\n40-50 s9 final x"));
        assert_eq!(violation_values(&found), ["x", "x"]);
        assert!(
            found[0].message.contains("returned x@18:1, which was never written to this key"),
            "{}",
            found[0]
        );
    }

    #[test]
    fn value_from_another_key_is_a_phantom() {
        let mut history = parse_history("0-10 s1 put a\n20-30 s2 get a");
        history.ops[0].key = "other".into();
        assert_eq!(violation_values(&find_phantoms(&history)), ["a"]);
    }

    #[test]
    fn value_of_a_rejected_put_is_a_phantom() {
        let found = find_phantoms(&parse_history("0-10! s1 put a\n20-30 s2 get a"));
        assert_eq!(violation_values(&found), ["a"]);
        assert!(found[0].message.contains("was rejected: the put of a (op 0"), "{}", found[0]);
    }

    #[test]
    fn value_read_before_its_put_is_a_phantom() {
        assert_eq!(
            violation_values(&find_phantoms(&parse_history("0-10 s2 get a\n20-30 s1 put a"))),
            ["a"]
        );
    }

    #[test]
    fn duplicate_dot_is_reported() {
        let mut history = parse_history("0-10 s1 put a\n20-30 s1 put b\n40-50 s1 delete over a");
        assert_eq!(find_phantoms(&history), []);
        let first = history.ops[0].outcome.clone();
        history.ops[1].outcome = first;
        let found = find_phantoms(&history);
        assert_eq!(violation_values(&found), ["b"]);
        assert!(
            found[0].message.starts_with("the dot 1:1 names a in the put of a"),
            "{}",
            found[0]
        );
        assert!(matches!(history.ops[2].action, Action::Delete { .. }));
    }
}
