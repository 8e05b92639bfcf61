//! Builds the list of conditions, and derives the level and the summary from it.

use crate::evidence::Evidence;
use crate::facts::{BlankNode, Facts};
use crate::kinds::{Kind, KindSet, rank_level};
use crate::remedy::{self, format_remedy, make_remedy};
use crate::text;
use proto::v1::{
    ClusterView, Condition, Health, KeyspaceView, Level, RemedyAction, SubjectKind, Verdict,
};
use std::cmp::Reverse;

/// The maximum number of subjects that a condition lists.
const SUBJECTS_MAX: usize = 100;

/// The kinds that describe the availability of requests. `Verdict.impact` states them, and
/// `Verdict.headline` states the others.
const AVAILABILITY_KINDS: [Kind; 3] =
    [Kind::QuorumUnavailable, Kind::FallbacksInUse, Kind::NoSpareReplica];

/// Sets the health, the verdict and each node's conditions in a view that lists all nodes.
pub fn assess(view: &mut ClusterView, facts: &Facts) {
    let conditions = list_conditions(view, facts);
    let nodes = text::describe_nodes(&view.nodes);
    let requests = describe_requests(view, facts, &conditions);
    report(view, conditions, &nodes, &requests);
}

/// Sets the health and the verdict in the view of a node that does not belong to a cluster.
pub fn assess_blank_node(view: &mut ClusterView, node: BlankNode) {
    let (kind, summary, remedy) = match node {
        BlankNode::New => (
            Kind::NodeBlank,
            "this node does not belong to a cluster yet".into(),
            make_remedy(RemedyAction::Reconfigure, "", proto::shell::INIT),
        ),
        BlankNode::Emptied { summary, command } => {
            let text =
                "start the member with its original volume; if the volume is lost, replace it";
            (Kind::NodeEmpty, summary, make_remedy(RemedyAction::ReplaceDead, text, &command))
        }
    };
    let subjects = vec![view.viewpoint.clone()];
    let condition = Condition { summary, remedy: Some(remedy), ..make_condition(kind, subjects) };
    let requests = [("this node cannot serve client requests".into(), false)];
    report(view, vec![condition], "no cluster", &requests);
}

/// Formats the summary and the impact of a condition as one line.
pub fn format_condition(condition: &Condition) -> String {
    let separator = if condition.impact.is_empty() { "" } else { "; " };
    format!("{}{separator}{}", condition.summary, condition.impact)
}

/// Returns the active conditions in the order of the table, and records each node's conditions.
pub(crate) fn list_conditions(view: &mut ClusterView, facts: &Facts) -> Vec<Condition> {
    let evidence = Evidence::collect(view, facts);
    let conditions = Kind::ALL.iter().filter_map(|&kind| {
        let subjects = evidence.find_subjects(kind)?;
        let (summary, impact) = text::describe(kind, &subjects, &evidence);
        Some(Condition {
            since_ms: evidence.find_start_ms(kind),
            summary,
            impact,
            remedy: remedy::choose(kind, &subjects, &evidence),
            ..make_condition(kind, subjects)
        })
    });
    let conditions = conditions.collect();

    let node_kinds = evidence.node_kinds;
    for (node, kinds) in view.nodes.iter_mut().zip(node_kinds) {
        let own = kinds.iter().filter(|kind| kind.definition().subject == SubjectKind::Node);
        let mut own = Vec::from_iter(own);
        own.sort_by_key(|kind| Reverse(rank_level(kind.definition().level)));
        node.conditions = own.iter().map(|kind| kind.code().to_owned()).collect();
        node.set_level(KindSet::from_iter(own).level());
    }
    conditions
}

pub(crate) fn make_condition(kind: Kind, mut subjects: Vec<String>) -> Condition {
    let (definition, subject_count) = (kind.definition(), subjects.len() as u32);
    subjects.truncate(SUBJECTS_MAX);
    Condition {
        code: definition.code.into(),
        level: definition.level.into(),
        subject_kind: definition.subject.into(),
        subjects,
        subject_count,
        stop_effect: definition.stop_effect.into(),
        ..Condition::default()
    }
}

/// Sorts the worst conditions first, and returns the cluster's level.
pub(crate) fn sort_by_level(conditions: &mut [Condition]) -> Level {
    conditions.sort_by_key(|condition| Reverse(rank_level(condition.level())));
    conditions.first().map_or(Level::Ok, Condition::level)
}

/// Describes whether reads and writes succeed. Each phrase has a flag that is set if some fail.
fn describe_requests(
    view: &ClusterView,
    facts: &Facts,
    conditions: &[Condition],
) -> Vec<(String, bool)> {
    if facts.is_availability_unknown {
        return vec![("availability unknown".into(), false)];
    }
    let describe = |noun: &str, failing: fn(&KeyspaceView) -> u32, kind: Kind| {
        let has_failures = view.keyspaces.iter().any(|keyspace| failing(keyspace) > 0)
            || conditions.iter().any(|condition| condition.code == kind.code());
        (
            if has_failures { format!("some {noun} fail") } else { format!("{noun} ok") },
            has_failures,
        )
    };
    vec![
        describe("reads", |keyspace| keyspace.gets_fail, Kind::KeysLost),
        describe("writes", |keyspace| keyspace.puts_fail, Kind::KeyspaceFull),
    ]
}

/// `conditions` must be in the order of the table.
fn report(
    view: &mut ClusterView,
    mut conditions: Vec<Condition>,
    nodes: &str,
    requests: &[(String, bool)],
) {
    let next = conditions.iter().find_map(|condition| condition.remedy.clone());
    let level = sort_by_level(&mut conditions);

    let (availability, others): (Vec<_>, Vec<_>) = conditions
        .iter()
        .partition(|condition| AVAILABILITY_KINDS.iter().any(|kind| kind.code() == condition.code));
    let has_only_notices = others.iter().all(|condition| condition.level() == Level::Ok);
    let summaries = others.iter().map(|condition| condition.summary.as_str());
    let headline = Vec::from_iter(has_only_notices.then_some(nodes).into_iter().chain(summaries));
    // The conditions describe the failures, so `impact` adds only the requests that succeed.
    let join_requests = |with_failures: bool| {
        let phrases = requests.iter().filter(|(_, has_failures)| with_failures || !has_failures);
        Vec::from_iter(phrases.map(|(phrase, _)| phrase.as_str())).join(", ")
    };
    let failures = availability.iter().take_while(|it| it.level() == Level::Critical).count();
    let mut impact = Vec::from_iter(availability.into_iter().map(format_condition));
    impact.insert(failures, join_requests(false));
    impact.extend(others.iter().map(|condition| condition.impact.clone()));
    impact.retain(|text| !text.is_empty());

    view.verdict = Some(Verdict {
        level: level.into(),
        headline: headline.join("; "),
        impact: impact.join("; "),
        next: next.as_ref().map(|it| format_remedy(&it.text, &it.command)).unwrap_or_default(),
    });
    let summary = format!("{nodes}: {}", join_requests(true));
    view.health = Some(Health { conditions, summary, next, partial: false });
}
