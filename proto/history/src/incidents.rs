//! Finds the periods in which the cluster was unhealthy or requests failed.
//!
//! Periods that are at most a minute apart form one incident. A coarse sample is no longer than that, so
//! it belongs to a single incident, and downsampling changes neither the times nor the counts.

use crate::failures::add_failures;
use crate::samples::COARSE_STEP_MS;
use kvd_conditions::rank_level;
use proto::v1::{ErrorCode, FailureCount, HistoryReply, Incident, Level, Period, Sample};
use std::cmp::Reverse;

/// The longest pause within one incident.
pub const PAUSE_MAX_MS: u64 = COARSE_STEP_MS;

/// The number of failure counts in an incident that have the name of their keyspace.
const NAMED_FAILURES_MAX: usize = 256;

/// The time that a node takes to show its worst state after another node first observed it.
const CONVERGENCE_MS: u64 = 3_000;

/// Returns whether a failure indicates a problem of the cluster. A mistake in a request does not, and
/// one faulty client would otherwise keep an incident open forever.
pub fn is_cluster_failure(code: ErrorCode) -> bool {
    !matches!(
        code,
        ErrorCode::KeyInvalid
            | ErrorCode::ValueTooLarge
            | ErrorCode::ObjectTooLarge
            | ErrorCode::TooManySiblings
            | ErrorCode::QuorumInvalid
            | ErrorCode::ArgumentInvalid
            | ErrorCode::KeyspaceUnknown
            | ErrorCode::ContextInvalid
            | ErrorCode::ContextMismatch
            | ErrorCode::NotPermitted
            | ErrorCode::CertificateWanted
            | ErrorCode::TokenInvalid
            | ErrorCode::NotANumber
    )
}

/// Adds failures to a sample, and sets its incident. `unhealthy` lists the parts of the sample in which
/// the cluster was unhealthy.
pub fn complete_sample(
    sample: &mut Sample,
    failures: Vec<FailureCount>,
    unhealthy: impl IntoIterator<Item = Incident>,
) {
    let failing =
        failures.iter().filter(|count| is_cluster_failure(count.code())).map(|count| Incident {
            from_ms: count.first_ms,
            to_ms: count.last_ms,
            level: Level::Ok.into(),
            worst_at_ms: count.first_ms,
            ..Incident::default()
        });
    sample.incident = failing.chain(unhealthy).reduce(|mut incident, next| {
        extend(&mut incident, next);
        incident
    });
    sample.failures = failures;
}

/// Returns the sample's incident, with its failures.
pub fn extract(sample: Sample) -> Option<Incident> {
    let mut failures = sample.failures;
    failures.retain(|count| is_cluster_failure(count.code()));
    Some(Incident { failures, ..sample.incident? })
}

/// Extends `incident` to cover `other`.
pub(crate) fn extend(incident: &mut Incident, other: Incident) {
    let rank = |incident: &Incident| (rank_level(incident.level()), Reverse(incident.worst_at_ms));
    if rank(&other) > rank(incident) {
        (incident.level, incident.worst_at_ms) = (other.level, other.worst_at_ms);
    }
    incident.from_ms = incident.from_ms.min(other.from_ms);
    incident.to_ms = incident.to_ms.max(other.to_ms);
    incident.ongoing |= other.ongoing;
    incident.conditions.extend(other.conditions);
    incident.conditions.sort();
    incident.conditions.dedup();
    add_failures(&mut incident.failures, other.failures, NAMED_FAILURES_MAX);
}

/// Appends `next` to `incidents`, or adds it to the last one if the pause between them is short.
pub fn append_merged(incidents: &mut Vec<Incident>, next: Incident) {
    match incidents.last_mut() {
        Some(last)
            if distance_ms(last, next.from_ms).min(distance_ms(&next, last.from_ms))
                <= PAUSE_MAX_MS =>
        {
            extend(last, next);
        }
        _ => incidents.push(next),
    }
}

/// Returns the time between `at_ms` and the incident, which is 0 during the incident.
pub fn distance_ms(incident: &Incident, at_ms: u64) -> u64 {
    incident.from_ms.saturating_sub(at_ms).max(at_ms.saturating_sub(incident.to_ms))
}

/// Sorts incidents, and merges those that are close together.
pub fn merge_all(mut parts: Vec<Incident>) -> Vec<Incident> {
    parts.sort_by_key(|part| part.from_ms);
    let mut merged = Vec::new();
    for part in parts {
        append_merged(&mut merged, part);
    }
    merged
}

/// Appends `next` to `periods`, or extends the last one if they touch.
pub fn append_period(periods: &mut Vec<Period>, next: Period) {
    match periods.last_mut() {
        Some(last) if (last.from_ms..=last.to_ms).contains(&next.from_ms) => {
            last.to_ms = last.to_ms.max(next.to_ms)
        }
        _ => periods.push(next),
    }
}

/// The incidents of a whole cluster.
#[derive(Debug, Default)]
pub struct Incidents {
    /// Oldest first. A gap is part of an incident, because every node may have been down.
    pub all: Vec<Incident>,
    /// The periods for which no node has samples, although there are earlier and later ones.
    pub gaps: Vec<Period>,
    /// The time from which the nodes have reported their history, if they have any.
    pub since_ms: Option<u64>,
}

impl Incidents {
    /// Combines the reports of the nodes.
    pub fn combine(reply: &HistoryReply) -> Self {
        let complete_since_ms =
            reply.nodes.iter().map(|node| node.complete_since_ms).max().unwrap_or(0);
        let mut periods =
            Vec::from_iter(reply.nodes.iter().flat_map(|node| &node.recorded).copied());
        periods.sort_by_key(|period| period.from_ms);
        let mut recorded = Vec::new();
        for period in periods {
            append_period(&mut recorded, period);
        }

        let gaps = recorded
            .array_windows()
            .map(|[before, after]| Period { from_ms: before.to_ms, to_ms: after.from_ms });
        let gaps = Vec::from_iter(gaps.filter(|gap| gap.from_ms >= complete_since_ms));
        let unknown = gaps.iter().map(|&Period { from_ms, to_ms }| Incident {
            from_ms,
            to_ms,
            level: Level::Unspecified.into(),
            worst_at_ms: from_ms,
            ..Incident::default()
        });
        let observed = reply.nodes.iter().flat_map(|node| &node.incidents).cloned();
        let mut all = merge_all(observed.chain(unknown).collect());
        all.retain(|incident| incident.to_ms >= complete_since_ms);
        Self {
            all,
            gaps,
            since_ms: recorded.first().map(|first| first.from_ms.max(complete_since_ms)),
        }
    }
}

/// Returns a time at which every node is likely to have seen the incident at its worst.
pub fn find_worst_moment(incident: &Incident) -> u64 {
    let at_ms = incident.worst_at_ms;
    at_ms.midpoint(incident.to_ms).min(at_ms.saturating_add(CONVERGENCE_MS))
}

/// Returns the number of failed requests.
pub fn count_failures(incident: &Incident) -> u64 {
    incident.failures.iter().map(|failures| failures.count).fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples;
    use proptest::prelude::*;
    use proto::v1::NodeHistory;

    fn make_sample(second: u64, code: ErrorCode, count: u64) -> Sample {
        let (from_ms, to_ms) = (second * 1_000, (second + 1) * 1_000);
        let failures = FailureCount {
            code: code.into(),
            count,
            first_ms: from_ms + 1,
            last_ms: to_ms,
            ..Default::default()
        };
        let mut sample = Sample { from_ms, to_ms, ..Sample::default() };
        complete_sample(&mut sample, vec![failures], None);
        sample
    }

    #[test]
    fn invalid_requests_are_no_incident() {
        assert_eq!(extract(make_sample(0, ErrorCode::KeyspaceUnknown, 5)), None);
        assert!(extract(make_sample(0, ErrorCode::QuorumUnmet, 5)).is_some());
    }

    #[test]
    fn only_a_period_that_no_node_recorded_is_a_gap() {
        let node = |periods: &[(u64, u64)]| NodeHistory {
            recorded: periods.iter().map(|&(from_ms, to_ms)| Period { from_ms, to_ms }).collect(),
            ..NodeHistory::default()
        };
        let nodes = vec![node(&[(5, 100), (120, 200), (300, 400)]), node(&[(10, 210), (290, 400)])];
        let found = Incidents::combine(&HistoryReply { nodes, ..HistoryReply::default() });
        assert_eq!(
            (found.gaps, found.since_ms),
            (vec![Period { from_ms: 210, to_ms: 290 }], Some(5))
        );
        assert_eq!(
            Vec::from_iter(found.all.iter().map(|gap| (gap.from_ms, gap.to_ms, gap.level()))),
            [(210, 290, Level::Unspecified)]
        );
    }

    proptest! {
        #[test]
        fn downsampling_and_distribution_over_nodes_change_no_incident(
            failures in prop::collection::btree_map(0..2_000_u64, (0..3_usize, 1..100_u64), 0..60),
        ) {
            // The model works on the failures themselves.
            let mut expected: Vec<(u64, u64, u64)> = Vec::new();
            for (&second, &(_, count)) in &failures {
                let (first_ms, last_ms) = (second * 1_000 + 1, (second + 1) * 1_000);
                match expected.last_mut() {
                    Some(last) if first_ms - last.1 <= 60_000 => (last.1, last.2) = (last_ms, last.2 + count),
                    _ => expected.push((first_ms, last_ms, count)),
                }
            }

            let mut coarse = [Vec::new(), Vec::new(), Vec::new()];
            for (&second, &(node, count)) in &failures {
                samples::append_merged(&mut coarse[node], make_sample(second, ErrorCode::QuorumUnmet, count), COARSE_STEP_MS);
            }
            let nodes = coarse.map(|samples| NodeHistory {
                incidents: merge_all(samples.into_iter().filter_map(extract).collect()),
                ..NodeHistory::default()
            });
            let found = Incidents::combine(&HistoryReply { nodes: nodes.into(), ..HistoryReply::default() }).all;
            let found = Vec::from_iter(found.iter().map(|incident| (incident.from_ms, incident.to_ms, count_failures(incident))));
            prop_assert_eq!(found, expected);
        }
    }
}
