//! The health summary of the cluster: severity, headline, impact and next step. kvctl, kvtop and
//! the JSON output show the same text.

use crate::health::availability::PartitionAvailability;
use crate::placement::layout::{ConflictPolicy, Keyspace, Mode};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The severity of the cluster's condition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    /// No action is needed.
    Ok,
    /// All requests are served, but with reduced redundancy.
    Degraded,
    /// Some requests fail.
    Critical,
}

/// A member that is not up.
#[derive(Clone, Debug)]
pub struct MissingMember {
    /// The member's name.
    pub name: String,
    /// How long the member has been unavailable, in milliseconds.
    pub for_ms: u64,
    /// Whether the member has ever been observed to be up.
    pub was_seen: bool,
}

/// The health of the cluster's members. Holds the member count and lists the unhealthy members by
/// type of problem.
#[derive(Clone, Debug, Default)]
pub struct MemberHealth {
    /// The total number of members.
    pub count: usize,
    /// The members that are not up.
    pub missing: Vec<MissingMember>,
    /// The members that no other member can reach, but that have not been declared down.
    pub suspect: Vec<String>,
    /// The members that are up, but whose status is unknown because they have not reported recently.
    pub stale: Vec<String>,
    /// The live members that lost data and are not in sync yet.
    pub lost_data: Vec<String>,
    /// The members that reject puts because their disks are full.
    pub full: Vec<String>,
    /// The members that are drained and reject client requests.
    pub drained: Vec<String>,
    /// The regions that have a live member. Empty unless the cluster has several regions.
    pub regions: Vec<RegionHealth>,
}

/// The availability of the keyspaces to the clients in one region.
#[derive(Clone, Debug)]
pub struct RegionHealth {
    /// The region's name.
    pub name: String,
    /// The keyspaces in which some of those clients' requests fail.
    pub failing_keyspaces: Vec<String>,
}

/// The current availability of a keyspace, expressed as the number of partitions in each state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QuorumMargins {
    /// The total number of partitions in the keyspace.
    pub partitions: u32,
    /// The number of partitions in which gets fail.
    pub gets_fail: u32,
    /// The number of partitions in which puts fail.
    pub puts_fail: u32,
    /// The number of partitions that are below their read or write quorum but still serve some
    /// requests by using fallbacks.
    pub by_fallbacks: u32,
    /// The number of partitions that would lose their read or write quorum if one more of their
    /// replicas failed.
    pub no_margin: u32,
    /// The partition with the fewest spare replicas, as `(partition, spare replicas)`. A spare
    /// replica is one in excess of the read and write quorums.
    pub worst_partition: (u32, i32),
}

/// The side of a network partition that a node is on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Side {
    /// The node reaches a majority of the voters.
    Majority,
    /// The node does not reach a majority of the voters.
    Minority,
}

impl QuorumMargins {
    /// Returns the number of failing partitions if clients should use other nodes instead of the one
    /// that observed these margins. A few failing partitions affect every node. So does a quorum that
    /// even the majority cannot form, and clients can then still use the other quorum.
    pub fn find_unreadiness(&self, side: Side) -> Option<u32> {
        let failing = match side {
            Side::Majority => self.gets_fail.min(self.puts_fail),
            Side::Minority => self.gets_fail.max(self.puts_fail),
        };
        (2 * failing > self.partitions).then_some(failing)
    }
}

/// The health summary that is shown to operators.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HealthSummary {
    /// The severity of the cluster's condition.
    pub severity: Severity,
    /// A one-line description of the problem.
    pub headline: String,
    /// The effect of the problem on reads and writes.
    pub impact: String,
    /// The suggested command for the operator to run next; empty if no action is needed.
    pub next: String,
}

/// Aggregates per-partition availability into the quorum margins of a keyspace.
pub fn compute_margins(
    keyspace: &Keyspace,
    availabilities: impl IntoIterator<Item = PartitionAvailability>,
) -> QuorumMargins {
    let mut margins = QuorumMargins { worst_partition: (0, i32::MAX), ..QuorumMargins::default() };
    for (at, service) in (0..).zip(availabilities) {
        let is_last = (service.gets.spare == 0 && keyspace.r < keyspace.quorum_n())
            || (service.puts.spare == 0 && keyspace.w < keyspace.quorum_n());
        margins.partitions += 1;
        margins.gets_fail += u32::from(service.gets.fail);
        margins.puts_fail += u32::from(service.puts.fail);
        margins.by_fallbacks += u32::from(service.uses_fallbacks);
        margins.no_margin += u32::from(is_last && !service.is_below_quorum());
        if service.spare() < margins.worst_partition.1 {
            margins.worst_partition = (at, service.spare());
        }
    }
    margins
}

/// Builds the health summary from the state of the members and keyspaces.
pub fn summarize_health(
    members: &MemberHealth,
    keyspaces: &[(&Keyspace, QuorumMargins)],
) -> HealthSummary {
    let MemberHealth { missing, lost_data, full, drained, .. } = members;
    let is_critical = keyspaces.iter().any(|(_, m)| m.gets_fail + m.puts_fail > 0);
    let is_reachable = missing.is_empty() && members.suspect.is_empty() && members.stale.is_empty();
    let is_healthy = is_reachable && lost_data.is_empty() && full.is_empty();
    let level = match is_healthy && drained.is_empty() {
        _ if is_critical => Severity::Critical,
        true => Severity::Ok,
        false => Severity::Degraded,
    };
    HealthSummary {
        severity: level,
        headline: format_headline(members),
        impact: format_impact(keyspaces, &members.regions),
        next: suggest_next_command(members),
    }
}

fn format_headline(members: &MemberHealth) -> String {
    let MemberHealth { missing, lost_data, full, drained, .. } = members;
    let one = |m: &MissingMember| match m.was_seen {
        true => format!("{} down {}", m.name, format_duration(m.for_ms)),
        false => format!("{} not seen for {}", m.name, format_duration(m.for_ms)),
    };
    let missing: Vec<String> = missing.iter().map(one).collect();
    let lost = match lost_data.len() {
        1 => "lost data and is excluded from read quorums until it is in sync",
        _ => "lost data and are excluded from read quorums until they are in sync",
    };
    let parts = [
        format_names(&missing, "", ""),
        format_names(
            &members.suspect,
            " is suspect because no member can reach it",
            " are suspect because no member can reach them",
        ),
        format_names(
            &members.stale,
            " has not reported its status recently",
            " have not reported their status recently",
        ),
        (!lost_data.is_empty()).then(|| format!("{} {lost}", lost_data.join(", "))),
        format_names(
            full,
            " rejects puts because its disk is full",
            " reject puts because their disks are full",
        ),
        format_names(
            drained,
            " is drained and rejects client requests",
            " are drained and reject client requests",
        ),
    ];
    match parts.into_iter().flatten().collect::<Vec<String>>() {
        none if none.is_empty() && members.count == 1 => "the only node is up".into(),
        none if none.is_empty() => format!("all {} nodes up", members.count),
        parts => parts.join("; "),
    }
}

/// Formats a list of names, followed by the `singular` or `plural` suffix. A list of more than three
/// names is abbreviated, as in "a, b and 3 more". Returns `None` for an empty list.
pub fn format_names(names: &[String], singular: &str, plural: &str) -> Option<String> {
    match names {
        [] => None,
        [a] => Some(format!("{a}{singular}")),
        [a, b] => Some(format!("{a} and {b}{plural}")),
        [a, b, c] => Some(format!("{a}, {b} and {c}{plural}")),
        [a, b, rest @ ..] => Some(format!("{a}, {b} and {} more{plural}", rest.len())),
    }
}

/// Maximum number of keyspaces that the summary describes separately for one condition.
const NAMED_KEYSPACES_MAX: usize = 3;

/// The length above which the impact is abbreviated, so that it fits on a small terminal.
const IMPACT_CHARS_MAX: usize = 260;

fn format_impact(keyspaces: &[(&Keyspace, QuorumMargins)], regions: &[RegionHealth]) -> String {
    let describe = |detailed_max| {
        let mut parts = vec![describe_failures(keyspaces, regions, detailed_max)];
        parts.extend(list_risks(keyspaces, detailed_max));
        parts.join("; ")
    };
    let detailed = describe(NAMED_KEYSPACES_MAX);
    if detailed.len() <= IMPACT_CHARS_MAX { detailed } else { describe(1) }
}

/// Describes which requests fail, and where. Keyspaces that fail in the same way share a sentence.
fn describe_failures(
    keyspaces: &[(&Keyspace, QuorumMargins)],
    regions: &[RegionHealth],
    detailed_max: usize,
) -> String {
    let mut groups = BTreeMap::<_, Vec<String>>::new();
    for (keyspace, margins) in keyspaces {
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
    if groups.is_empty() {
        return "reads ok, writes ok".into();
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
    let succeed = |count: fn(&QuorumMargins) -> u32| keyspaces.iter().all(|(_, it)| count(it) == 0);
    let mut text = sentences.join(". ");
    text.extend(succeed(|margins| margins.gets_fail).then_some("; reads ok"));
    text.extend(succeed(|margins| margins.puts_fail).then_some("; writes ok"));
    text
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

/// Describes the partitions that serve requests with reduced guarantees or without a spare replica.
fn list_risks(keyspaces: &[(&Keyspace, QuorumMargins)], detailed_max: usize) -> Vec<String> {
    let mut parts = Vec::new();
    type Count = fn(&QuorumMargins) -> u32;
    let conditions: [(Count, &str, &str); 2] = [
        (
            |m| m.by_fallbacks,
            "fallbacks are in use in",
            ", so reads may be stale and scans may miss keys",
        ),
        (|m| m.no_margin, "no spare replica in", ""),
    ];
    for (count, condition, consequence) in conditions {
        let affected: Vec<_> = keyspaces.iter().filter(|(_, margins)| count(margins) > 0).collect();
        let fraction = |m: &QuorumMargins| format!("{}/{} partitions", count(m), m.partitions);
        let fractions = BTreeSet::from_iter(affected.iter().map(|(_, margins)| fraction(margins)));
        let is_repetitive = affected.len() > 1 && fractions.len() == 1;
        if affected.len() <= detailed_max && !is_repetitive {
            parts.extend(affected.iter().map(|(keyspace, margins)| {
                let (fraction, keyspace) = (fraction(margins), format_quorum(keyspace));
                format!("{condition} {fraction} of {keyspace}{consequence}")
            }));
        } else if let Some((_, worst)) = affected.iter().max_by_key(|(_, margins)| count(margins)) {
            let bound = if fractions.len() > 1 { "up to " } else { "" };
            let fraction = fraction(worst);
            let names = Vec::from_iter(affected.iter().map(|(keyspace, _)| keyspace.name.clone()));
            let names = format_names(&names, "", "").unwrap_or_default();
            parts.push(format!("{condition} {bound}{fraction} of keyspaces {names}{consequence}"));
        }
    }
    parts
}

fn format_quorum(keyspace: &Keyspace) -> String {
    let mode = match (keyspace.conflicts, keyspace.mode) {
        (ConflictPolicy::Linearizable, _) => " linearizable",
        (_, Mode::Strict) => " strict",
        (_, Mode::Sloppy) => "",
    };
    let (n, scope) = (keyspace.quorum_n(), if keyspace.is_regional() { " per region" } else { "" });
    format!("{} (N{n} R{} W{}{scope}{mode})", keyspace.name, keyspace.r, keyspace.w)
}

fn suggest_next_command(members: &MemberHealth) -> String {
    let MemberHealth { missing, lost_data, full, drained, .. } = members;
    match (missing.as_slice(), drained.as_slice(), full.as_slice()) {
        ([one], ..) => format!("kvctl nodes show {}", one.name),
        ([_, _, ..], ..) => "kvctl nodes list --unhealthy".into(),
        _ if let Some(one) = members.suspect.first() => format!("kvctl nodes show {one}"),
        ([], [one, ..], _) => format!("kvctl nodes undrain {one}"),
        ([], [], [one, ..]) => format!("kvctl nodes show {one}"),
        ([], [], []) if !lost_data.is_empty() => "kvctl repair status".into(),
        ([], [], []) if let Some(one) = members.stale.first() => format!("kvctl nodes show {one}"),
        ([], [], []) => String::new(),
    }
}

/// Describes a clock's offset to the nearest second, as in `3m12s ahead`.
pub fn describe_clock_offset(offset_ms: i64) -> String {
    let direction = if offset_ms > 0 { "ahead" } else { "behind" };
    format!("{} {direction}", format_duration((offset_ms.unsigned_abs() + 500) / 1000 * 1000))
}

/// Formats a duration compactly, such as `850ms`, `12s`, `3m12s`, `2h05m` or `4d03h`.
pub fn format_duration(ms: u64) -> String {
    proto_base::duration::format(std::time::Duration::from_millis(ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::availability::RequestAvailability;

    fn make_keyspace(name: &str, r: u8, w: u8) -> Keyspace {
        let mode = Mode::Strict;
        Keyspace {
            name: name.into(),
            n: 3,
            r,
            w,
            mode,
            compression: None,
            conflicts: ConflictPolicy::Siblings,
            group_by: None,
            ttl_ms: 0,
            ttl_max_ms: 0,
            quota: Default::default(),
            value_bytes_max: 1024,
            stamp: 1,
            generation: 0,
            original_name: None,
            n_origin: Default::default(),
            is_global: Default::default(),
            regions: Default::default(),
        }
    }

    /// Computes the quorum margins. `live[i]` and `readable[i]` are the numbers of replicas of
    /// partition `i` that can serve writes and reads, respectively.
    fn make_margins(keyspace: &Keyspace, live: &[u8], readable: &[u8]) -> QuorumMargins {
        let answers = |there: u8, needed: u8| {
            let spare = i32::from(there) - i32::from(needed);
            RequestAvailability { fail: spare < 0 && keyspace.mode == Mode::Strict, spare }
        };
        let service = |(live, readable): (&u8, &u8)| {
            PartitionAvailability::new(answers(*readable, keyspace.r), answers(*live, keyspace.w))
        };
        compute_margins(keyspace, live.iter().zip(readable).map(service))
    }

    fn make_health_with_missing_members(names: &[(&str, u64)]) -> MemberHealth {
        let missing = |(name, for_ms): &(&str, u64)| MissingMember {
            name: (*name).into(),
            for_ms: *for_ms,
            was_seen: true,
        };
        MemberHealth {
            count: 5,
            missing: names.iter().map(missing).collect(),
            ..MemberHealth::default()
        }
    }

    #[test]
    fn healthy_cluster_needs_no_action() {
        let default = make_keyspace("default", 2, 2);
        let members = MemberHealth { count: 3, ..MemberHealth::default() };
        let summary =
            summarize_health(&members, &[(&default, make_margins(&default, &[3; 256], &[3; 256]))]);
        assert_eq!(summary.severity, Severity::Ok);
        assert_eq!(summary.headline, "all 3 nodes up");
        assert_eq!(summary.impact, "reads ok, writes ok");
        assert_eq!(summary.next, "");
    }

    #[test]
    fn many_keyspaces_with_the_same_condition_are_abbreviated() {
        let keyspaces: Vec<_> = (0..16).map(|i| make_keyspace(&format!("k{i}"), 2, 2)).collect();
        let strict = make_keyspace("billing", 2, 3);
        let with_margins = |it| (it, make_margins(it, &[3, 2, 2, 3], &[3, 2, 2, 3]));
        let margins: Vec<_> = keyspaces.iter().chain([&strict]).map(with_margins).collect();
        let summary = summarize_health(&make_health_with_missing_members(&[("n2", 1)]), &margins);
        let impact = "In 2/4 partitions, writes of billing fail; reads ok; \
                      no spare replica in 2/4 partitions of keyspaces k0, k1 and 14 more";
        assert_eq!(summary.impact, impact);
    }

    #[test]
    fn abbreviated_impact_names_the_other_failing_keyspaces() {
        let keyspaces = ["orders", "locks"].map(|name| make_keyspace(name, 2, 2));
        let margins = [(&keyspaces[0], [1, 1]), (&keyspaces[1], [1, 3])];
        let margins = margins.map(|(it, live)| (it, make_margins(it, &live, &live)));
        assert_eq!(
            describe_failures(&margins, &[], 1),
            "All reads and writes of orders fail. Some requests to locks also fail"
        );
    }

    #[test]
    fn one_node_down_reduces_margin() {
        let default = make_keyspace("default", 2, 2);
        let margins = make_margins(&default, &[3, 2, 2, 3], &[3, 2, 2, 3]);
        assert_eq!(margins.worst_partition, (1, 0));
        let summary = summarize_health(
            &make_health_with_missing_members(&[("n2", 192_000)]),
            &[(&default, margins)],
        );
        assert_eq!(summary.severity, Severity::Degraded);
        assert_eq!(summary.headline, "n2 down 3m12s");
        let impact =
            "reads ok, writes ok; no spare replica in 2/4 partitions of default (N3 R2 W2 strict)";
        assert_eq!(summary.impact, impact);
    }

    #[test]
    fn a_keyspace_below_its_quorum_is_critical() {
        let billing = make_keyspace("billing", 2, 3);
        let margins = make_margins(&billing, &[3, 2], &[3, 2]);
        let both = make_health_with_missing_members(&[("n2", 500), ("n3", 61_000)]);
        let summary = summarize_health(&both, &[(&billing, margins)]);
        assert_eq!(summary.severity, Severity::Critical);
        assert_eq!(summary.headline, "n2 down 500ms and n3 down 1m01s");
        assert!(
            summary.impact.starts_with("In 1/2 partitions, writes of billing fail; reads ok"),
            "{summary:?}"
        );
        assert_eq!(summary.next, "kvctl nodes list --unhealthy");
    }

    #[test]
    fn outage_in_one_region_is_described_once() {
        let default = make_keyspace("default", 2, 2);
        let impact = |failing: &[&str]| {
            let region = |name: &str| RegionHealth {
                name: name.into(),
                failing_keyspaces: Vec::from_iter(
                    failing.contains(&name).then(|| "default".into()),
                ),
            };
            let regions = ["ap", "eu", "us"].map(region).into();
            let members = MemberHealth { regions, ..MemberHealth::default() };
            summarize_health(&members, &[(&default, make_margins(&default, &[1; 4], &[1; 4]))])
                .impact
        };
        assert_eq!(
            impact(&["us"]),
            "All reads and writes of default fail in us. ap and eu are unaffected"
        );
        assert_eq!(
            impact(&["ap", "us"]),
            "In 4/4 partitions, reads and writes of default fail. \
             The failures affect clients in ap and us. eu is unaffected"
        );
    }

    #[test]
    fn use_of_fallbacks_is_reported_as_degraded() {
        let sloppy = Keyspace { mode: Mode::Sloppy, ..make_keyspace("default", 2, 2) };
        let margins = make_margins(&sloppy, &[3, 1, 2], &[3, 1, 2]);
        assert_eq!(
            (margins.by_fallbacks, margins.no_margin, margins.worst_partition),
            (1, 1, (1, -1))
        );
        let summary = summarize_health(
            &make_health_with_missing_members(&[("n2", 500), ("n3", 500)]),
            &[(&sloppy, margins)],
        );
        assert_eq!(summary.severity, Severity::Degraded);
        let impact = "reads ok, writes ok; fallbacks are in use in 1/3 partitions of default (N3 R2 \
                      W2), so reads may be stale and scans may miss keys; no spare replica in 1/3 \
                      partitions of default (N3 R2 W2)";
        assert_eq!(summary.impact, impact);
    }

    #[test]
    fn node_that_lost_data_counts_toward_write_quorum_but_not_strict_read_quorum() {
        let strict = make_keyspace("billing", 2, 2);
        let can = make_margins(&strict, &[3, 2], &[2, 1]);
        assert_eq!((can.gets_fail, can.puts_fail, can.no_margin), (1, 0, 1));
        let default = make_keyspace("default", 2, 2);
        let lost_data = vec!["n2".to_owned()];
        let members = MemberHealth { count: 3, lost_data, ..MemberHealth::default() };
        let summary = summarize_health(&members, &[(&default, make_margins(&default, &[3], &[2]))]);
        assert_eq!(summary.severity, Severity::Degraded);
        assert_eq!(
            summary.headline,
            "n2 lost data and is excluded from read quorums until it is in sync"
        );
    }

    #[test]
    fn full_disks_and_drained_nodes_are_reported() {
        let default = make_keyspace("default", 2, 2);
        let full = vec!["n2".to_owned()];
        let members = MemberHealth { count: 3, full, ..MemberHealth::default() };
        let one_full =
            summarize_health(&members, &[(&default, make_margins(&default, &[2; 4], &[3; 4]))]);
        assert_eq!(one_full.severity, Severity::Degraded);
        assert_eq!(one_full.headline, "n2 rejects puts because its disk is full");
        assert_eq!(one_full.next, "kvctl nodes show n2");
        let drained = ["n1", "n2", "n3"].map(str::to_owned).into();
        let members = MemberHealth { count: 3, drained, ..MemberHealth::default() };
        let all_drained =
            summarize_health(&members, &[(&default, make_margins(&default, &[1; 4], &[1; 4]))]);
        assert_eq!(all_drained.severity, Severity::Critical);
        assert_eq!(all_drained.headline, "n1, n2 and n3 are drained and reject client requests");
        assert!(all_drained.impact.starts_with("All reads and writes of "), "{all_drained:?}");
        let next = "kvctl nodes undrain n1";
        assert_eq!(all_drained.next, next);
    }

    #[test]
    fn durations_are_formatted_compactly() {
        let all = [850, 12_000, 192_000, 7_500_000, 356_400_000].map(format_duration);
        assert_eq!(all, ["850ms", "12s", "3m12s", "2h05m", "4d03h"]);
    }
}
