//! Describes a plan's effects on the replicas and quorums of keyspaces in plain words.

use crate::format::counted;
use crate::v1::{PlanKeyspace, QuorumMeaning};

/// Maximum number of keyspaces that are named in one line.
const NAMES_SHOWN: usize = 3;

/// Describes what reads and writes can expect after a quorum change, as labelled lines.
pub(super) fn describe_quorums(keyspaces: &[PlanKeyspace]) -> Vec<(&'static str, String)> {
    let describe = |keyspace: &PlanKeyspace| {
        let (before, after) = (keyspace.quorum?, keyspace.quorum_after?);
        let is_same = describe_staleness(&before, "") == describe_staleness(&after, "");
        Some([
            ("reads", describe_staleness(&after, if is_same { "still " } else { "now " })),
            (
                "reads",
                describe_tolerance(before.gets_survive, after.gets_survive, after.per_region),
            ),
            (
                "writes",
                describe_tolerance(before.puts_survive, after.puts_survive, after.per_region),
            ),
        ])
    };
    let groups = group_by_description(keyspaces, describe).into_iter();
    groups
        .flat_map(|(lines, names)| lines.map(|(label, text)| (label, format!("in {names} {text}"))))
        .collect()
}

/// Describes the keyspaces that lose live replicas, or returns `None` if there are none.
pub(super) fn describe_lost_replicas(keyspaces: &[PlanKeyspace]) -> Option<String> {
    let describe = |keyspace: &PlanKeyspace| {
        let (now, least) = (keyspace.min_live_copies_now, keyspace.min_live_copies);
        if least < now {
            return Some(describe_lower_minimum(now, least));
        }
        match keyspace.partitions_losing_copies {
            0 => None,
            1 => Some("1 partition loses a live replica".to_owned()),
            count => Some(format!("{count} partitions lose a live replica")),
        }
    };
    let groups = group_by_description(keyspaces, describe);
    let parts = Vec::from_iter(groups.iter().map(|(text, names)| format!("{text} in {names}")));
    (!parts.is_empty()).then(|| parts.join("; "))
}

pub(super) fn describe_lower_minimum(now: u32, least: u32) -> String {
    format!("the minimum number of live replicas drops from {now} to {least}")
}

fn describe_tolerance(before: u32, after: u32, is_per_region: bool) -> String {
    let failures = counted(after.into(), "node failure");
    let scope = if is_per_region && after > 0 { " per region" } else { "" };
    if before == after {
        return format!("still tolerate {failures}{scope}");
    }
    format!("now tolerate {failures}{scope} instead of {before}")
}

/// States whether reads can miss the last acknowledged write. `adverb` is "now ", "still " or empty.
pub fn describe_staleness(quorum: &QuorumMeaning, adverb: &str) -> String {
    if quorum.overlaps {
        let limit =
            if quorum.per_region { " in their region, but can miss one from another" } else { "" };
        return format!("{adverb}see the last write{limit}");
    }
    let condition = if quorum.r.saturating_add(quorum.w) <= quorum.n {
        " even if all nodes are up (R+W is at most N)"
    } else if quorum.per_region {
        ", but only one from another region or after a failure (sloppy quorum)"
    } else {
        ", but only after a failure (sloppy quorum)"
    };
    format!("can {adverb}miss the last write{condition}")
}

/// Returns each distinct description with the names of the keyspaces to which it applies.
fn group_by_description<T: PartialEq>(
    keyspaces: &[PlanKeyspace],
    describe: impl Fn(&PlanKeyspace) -> Option<T>,
) -> Vec<(T, String)> {
    let mut groups: Vec<(T, Vec<&str>)> = Vec::new();
    for keyspace in keyspaces {
        let Some(description) = describe(keyspace) else { continue };
        match groups.iter_mut().find(|(other, _)| *other == description) {
            Some((_, names)) => names.push(&keyspace.name),
            None => groups.push((description, vec![&keyspace.name])),
        }
    }
    groups.into_iter().map(|(description, names)| (description, format_names(&names))).collect()
}

fn format_names(names: &[&str]) -> String {
    let (shown, others) = names.split_at(names.len().min(NAMES_SHOWN));
    let noun = if names.len() == 1 { "keyspace" } else { "keyspaces" };
    let more =
        if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    format!("{noun} {}{more}", shown.join(", "))
}
