//! Compares successive lists of conditions, and describes the differences as events.

use kvd_conditions::rank_level;
use proto::v1::{Condition, Event, Incident, Level, Period, SubjectKind};
use std::collections::BTreeMap;

/// The number of nodes up to which each one gets an event of its own. Observers then record the same
/// text, even if they notice the nodes in a different order.
const SEPARATE_NODES_MAX: usize = 8;

/// The maximum number of subjects that an event names.
const NAMES_MAX: usize = 8;

/// The time for which an unknown level is ignored. Every node is in that state just after it starts or
/// joins a cluster.
const UNKNOWN_GRACE_MS: u64 = 5_000;

/// The conditions that a node last observed.
#[derive(Debug, Default)]
pub struct ConditionTracker {
    /// By code. `None` until the first observation.
    active: Option<BTreeMap<String, Condition>>,
    unknown_since_ms: Option<u64>,
}

impl ConditionTracker {
    /// Records the current conditions, and returns an event for each one that has begun or ended.
    pub fn observe(&mut self, conditions: Vec<Condition>, now_ms: u64) -> Vec<Event> {
        let is_unknown = find_worst(&conditions) == Level::Unspecified;
        self.unknown_since_ms = is_unknown.then(|| self.unknown_since_ms.unwrap_or(now_ms));
        if self
            .unknown_since_ms
            .is_some_and(|since_ms| now_ms.abs_diff(since_ms) < UNKNOWN_GRACE_MS)
        {
            return Vec::new();
        }

        // The node cannot tell when its first conditions began.
        let began = if self.active.is_some() { "began" } else { "is active" };
        let mut before = self.active.take().unwrap_or_default();
        let mut events = Vec::new();
        for now in &conditions {
            match before.remove(&now.code) {
                None => events.extend(describe(now, &now.subjects, began, now.level())),
                Some(old) => events.extend(describe_new_subjects(&old, now)),
            }
        }
        for old in before.values() {
            events.extend(describe(old, &old.subjects, "ended", Level::Ok));
        }
        self.active = Some(conditions.into_iter().map(|now| (now.code.clone(), now)).collect());
        events
    }

    /// Returns whether the last observation was ignored, and should be repeated soon.
    pub fn is_uncertain(&self) -> bool {
        self.unknown_since_ms.is_some()
    }

    /// Returns an incident for `period` if the cluster is unhealthy.
    pub fn find_incident(&self, Period { from_ms, to_ms }: Period) -> Option<Incident> {
        let active = self.active.iter().flat_map(BTreeMap::values);
        let unhealthy = active.filter(|condition| condition.level() >= Level::Degraded);
        let conditions = Vec::from_iter(unhealthy.clone().map(|condition| condition.code.clone()));
        (!conditions.is_empty()).then(|| Incident {
            from_ms,
            to_ms,
            level: find_worst(unhealthy).into(),
            worst_at_ms: from_ms,
            conditions,
            ..Incident::default()
        })
    }
}

fn find_worst<'a>(conditions: impl IntoIterator<Item = &'a Condition>) -> Level {
    conditions
        .into_iter()
        .map(Condition::level)
        .max_by_key(|level| rank_level(*level))
        .unwrap_or(Level::Ok)
}

fn describe_new_subjects(old: &Condition, now: &Condition) -> Vec<Event> {
    if is_truncated(old) || is_truncated(now) {
        // A subject that is missing from one list may still be affected.
        let text = format!("{} now has {} subjects", now.code, now.subject_count);
        let event = Event { code: now.code.clone(), level: now.level, text, ..Event::default() };
        return Vec::from_iter((old.subject_count != now.subject_count).then_some(event));
    }
    let changes = [(now, old, "began", now.level()), (old, now, "ended", Level::Ok)];
    let events = changes.into_iter().flat_map(|(with, without, verb, level)| {
        let mut subjects = with.subjects.clone();
        subjects.retain(|subject| !without.subjects.contains(subject));
        if subjects.is_empty() { Vec::new() } else { describe(with, &subjects, verb, level) }
    });
    events.collect()
}

fn is_truncated(condition: &Condition) -> bool {
    condition.subject_count as usize > condition.subjects.len()
}

fn describe(condition: &Condition, subjects: &[String], verb: &str, level: Level) -> Vec<Event> {
    let unlisted = (condition.subject_count as usize).saturating_sub(condition.subjects.len());
    let make_event = |subjects: &[String]| {
        let (named, others) = subjects.split_at(subjects.len().min(NAMES_MAX));
        let mut text = format!("{} {verb}", condition.code);
        if !named.is_empty() {
            text += &format!(": {}", named.join(", "));
        }
        if !others.is_empty() {
            text += &format!(" and {} more", others.len() + unlisted);
        }
        Event { code: condition.code.clone(), level: level.into(), text, ..Event::default() }
    };
    if condition.subject_kind() == SubjectKind::Node
        && (1..=SEPARATE_NODES_MAX).contains(&subjects.len())
    {
        subjects.chunks(1).map(make_event).collect()
    } else {
        vec![make_event(subjects)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_condition(code: &str, level: Level, kind: SubjectKind, subjects: &str) -> Condition {
        let subjects = Vec::from_iter(subjects.split_whitespace().map(String::from));
        let (level, subject_kind, subject_count) =
            (level.into(), kind.into(), subjects.len() as u32);
        Condition {
            code: code.into(),
            level,
            subject_kind,
            subjects,
            subject_count,
            ..Default::default()
        }
    }

    fn down(nodes: &str) -> Condition {
        make_condition("NODE_DOWN", Level::Degraded, SubjectKind::Node, nodes)
    }

    fn observe(
        tracker: &mut ConditionTracker,
        conditions: Vec<Condition>,
        now_ms: u64,
    ) -> Vec<String> {
        tracker.observe(conditions, now_ms).into_iter().map(|event| event.text).collect()
    }

    #[test]
    fn each_change_of_a_condition_is_reported_once() {
        let tracker = &mut ConditionTracker::default();
        let quorum =
            make_condition("QUORUM_UNAVAILABLE", Level::Critical, SubjectKind::Keyspace, "a b");
        assert_eq!(observe(tracker, vec![down("n2")], 0), ["NODE_DOWN is active: n2"]);
        assert_eq!(observe(tracker, vec![down("n2")], 1), [""; 0]);
        assert_eq!(
            observe(tracker, vec![quorum, down("n3 n4")], 2),
            [
                "QUORUM_UNAVAILABLE began: a, b",
                "NODE_DOWN began: n3",
                "NODE_DOWN began: n4",
                "NODE_DOWN ended: n2"
            ]
        );
        assert_eq!(tracker.find_incident(Period::default()).unwrap().level(), Level::Critical);
        assert_eq!(
            observe(tracker, Vec::new(), 3),
            ["NODE_DOWN ended: n3", "NODE_DOWN ended: n4", "QUORUM_UNAVAILABLE ended: a, b"]
        );
        assert_eq!(tracker.find_incident(Period::default()), None);
    }

    #[test]
    fn subject_that_drops_out_of_a_truncated_list_has_not_recovered() {
        let tracker = &mut ConditionTracker::default();
        tracker.observe(vec![down("n2 n3")], 0);
        let more = Condition { subject_count: 3, ..down("n1 n2") };
        assert_eq!(observe(tracker, vec![more], 1), ["NODE_DOWN now has 3 subjects"]);
    }

    #[test]
    fn unknown_level_is_reported_only_if_it_lasts_and_is_no_incident() {
        let tracker = &mut ConditionTracker::default();
        let unknown = || {
            vec![make_condition("NODE_STATE_UNKNOWN", Level::Unspecified, SubjectKind::Node, "n2")]
        };
        assert_eq!(observe(tracker, unknown(), 1_000), [""; 0]);
        assert_eq!(observe(tracker, unknown(), 6_000), ["NODE_STATE_UNKNOWN is active: n2"]);
        assert_eq!(tracker.find_incident(Period::default()), None);
    }
}
