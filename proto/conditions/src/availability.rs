//! Describes the partitions in which requests fail, depend on fallbacks, or have no spare replica.

use proto::prose::format_names;
use proto::v1::{ClusterView, Keyspace, KeyspaceView, Mode, Scope};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of keyspaces that one condition describes separately.
const NAMED_KEYSPACES_MAX: usize = 3;

/// The length above which a description is abbreviated, so that it fits on a small terminal.
const DESCRIPTION_CHARS_MAX: usize = 200;

pub(crate) fn describe_failures(view: &ClusterView) -> String {
    abbreviate(|detailed_max| describe_failure_groups(view, detailed_max))
}

pub(crate) fn describe_fallbacks(view: &ClusterView) -> String {
    format!("fallbacks are in use in {}", describe_partitions(view, |it| it.by_fallbacks))
}

pub(crate) fn describe_missing_spares(view: &ClusterView) -> String {
    format!("no spare replica in {}", describe_partitions(view, |it| it.no_margin))
}

fn abbreviate(describe: impl Fn(usize) -> String) -> String {
    let detailed = describe(NAMED_KEYSPACES_MAX);
    if detailed.len() <= DESCRIPTION_CHARS_MAX { detailed } else { describe(1) }
}

fn iter_keyspaces(view: &ClusterView) -> impl Iterator<Item = (&Keyspace, &KeyspaceView)> {
    view.keyspaces.iter().filter_map(|margins| Some((margins.keyspace.as_ref()?, margins)))
}

/// Describes which requests fail, and where. Keyspaces that fail in the same way share a sentence.
fn describe_failure_groups(view: &ClusterView, detailed_max: usize) -> String {
    let regions = view.regions.iter().filter(|it| view.regions.len() > 1 && it.nodes_up > 0);
    let regions = Vec::from_iter(regions);
    let mut groups = BTreeMap::<_, Vec<String>>::new();
    for (keyspace, margins) in iter_keyspaces(view) {
        let affected = regions.iter().filter(|it| it.failing_keyspaces.contains(&keyspace.name));
        let affected = Vec::from_iter(affected.map(|region| region.name.as_str()));
        let counts = if margins.gets_fail == margins.puts_fail {
            vec![("reads and writes", margins.gets_fail)]
        } else {
            vec![("reads", margins.gets_fail), ("writes", margins.puts_fail)]
        };
        for (requests, count) in counts.into_iter().filter(|(_, count)| *count > 0) {
            let key = (Reverse(count), margins.partitions, requests, affected.clone());
            groups.entry(key).or_default().push(keyspace.name.clone());
        }
    }
    let mut sentences = Vec::new();
    for ((Reverse(count), partitions, requests, affected), names) in
        groups.iter().take(detailed_max)
    {
        let names = format_names(names, "", "").unwrap_or_default();
        let place = format_place(affected);
        // The counts combine the regions, so they do not show which requests fail in each one.
        sentences.push(if affected.len() > 1 {
            format!(
                "In {count}/{partitions} partitions, {requests} of {names} fail. \
                 The failures affect clients{place}"
            )
        } else if count == partitions {
            format!("All {requests} of {names} fail{place}")
        } else {
            format!("In {count}/{partitions} partitions, {requests} of {names} fail{place}")
        });
    }
    let serving = regions.iter().filter(|region| region.failing_keyspaces.is_empty());
    let serving = Vec::from_iter(serving.map(|region| region.name.as_str()));
    if groups.len() > detailed_max {
        let places = groups.keys().skip(detailed_max).flat_map(|(.., affected)| affected);
        let places = Vec::from_iter(BTreeSet::from_iter(places.copied()));
        let names = BTreeSet::from_iter(groups.values().skip(detailed_max).flatten().cloned());
        let names = format_names(&Vec::from_iter(names), "", "").unwrap_or_default();
        sentences.push(format!("Some requests to {names} also fail{}", format_place(&places)));
    }
    if !serving.is_empty() && serving.len() < regions.len() {
        let verb = if serving.len() == 1 { "is" } else { "are" };
        sentences.push(format!("{} {verb} unaffected", list_all(&serving)));
    }
    sentences.join(". ")
}

fn format_place(regions: &[&str]) -> String {
    if regions.is_empty() { String::new() } else { format!(" in {}", list_all(regions)) }
}

/// Formats a list such as "a, b and c".
fn list_all(names: &[&str]) -> String {
    match names {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => names.concat(),
    }
}

/// Describes the partitions that `count` counts, as in "3/256 partitions of default (N3 R2 W2)".
fn describe_partitions(view: &ClusterView, count: fn(&KeyspaceView) -> u32) -> String {
    let affected = Vec::from_iter(iter_keyspaces(view).filter(|(_, margins)| count(margins) > 0));
    let fraction = |it: &KeyspaceView| format!("{}/{} partitions", count(it), it.partitions);
    let fractions = BTreeSet::from_iter(affected.iter().map(|(_, margins)| fraction(margins)));
    let is_repetitive = affected.len() > 1 && fractions.len() == 1;
    if affected.len() <= NAMED_KEYSPACES_MAX && !is_repetitive {
        let describe = |(keyspace, margins): &(&Keyspace, &KeyspaceView)| {
            format!("{} of {}", fraction(margins), format_quorum(keyspace))
        };
        return Vec::from_iter(affected.iter().map(describe)).join(", ");
    }
    let worst = affected.iter().map(|(_, margins)| *margins).max_by_key(|margins| count(margins));
    let bound = if fractions.len() > 1 { "up to " } else { "" };
    let names = Vec::from_iter(affected.iter().map(|(keyspace, _)| keyspace.name.clone()));
    let names = format_names(&names, "", "").unwrap_or_default();
    format!("{bound}{} of keyspaces {names}", worst.map(fraction).unwrap_or_default())
}

fn format_quorum(keyspace: &Keyspace) -> String {
    let mode = match keyspace.mode() {
        Mode::Linearizable => " linearizable",
        Mode::Strict => " strict",
        Mode::Sloppy | Mode::Unspecified => "",
    };
    let is_regional = keyspace.regions.len() > 1 && keyspace.scope() != Scope::Global;
    let largest = keyspace.regions.iter().map(|region| region.n).max().filter(|_| is_regional);
    let (n, scope) = largest.map_or((keyspace.n, ""), |n| (n, " per region"));
    format!("{} (N{n} R{} W{}{scope}{mode})", keyspace.name, keyspace.r, keyspace.w)
}
