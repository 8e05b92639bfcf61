//! Derives conditions for the views of 0.11.0 nodes and of older recordings, which have none.
//!
//! The fields of such a view do not reveal every problem, such as a split or a full keyspace. The node's
//! own level, text and advice therefore remain authoritative, and the list is marked as partial.

use crate::facts::Facts;
use crate::kinds::{Kind, rank_level};
use crate::remedy::make_remedy;
use crate::report::{list_conditions, make_condition, sort_by_level};
use proto::v1::{ClusterView, Condition, Health, Level, NodeState, RemedyAction};

/// Adds conditions to a view unless its node has reported them. Call it again after adding nodes to
/// the view.
pub fn complete(view: &mut ClusterView) {
    if view.health.as_ref().is_some_and(|health| !health.partial) {
        return;
    }
    let is_availability_unknown = view.nodes.iter().any(|it| it.state() == NodeState::Unknown);
    let facts = Facts { is_availability_unknown, ..Facts::default() };
    let mut conditions = list_conditions(view, &facts);
    // Without the facts that the node has, removing nodes may be the wrong step.
    for condition in &mut conditions {
        condition.remedy.take_if(|remedy| removes_nodes(remedy.action()));
    }

    let verdict = view.verdict.get_or_insert_default();
    let next = Some(make_remedy(RemedyAction::Unspecified, &verdict.next, ""));
    let next = next.filter(|remedy| !remedy.text.is_empty());
    if rank_level(verdict.level()) > rank_level(sort_by_level(&mut conditions)) {
        let summary = match verdict.headline.as_str() {
            "" => "the node did not report the cluster's health".into(),
            headline => headline.into(),
        };
        let (level, remedy) = (verdict.level, next.clone());
        let unclassified = make_condition(Kind::Unclassified, Vec::new());
        conditions.insert(0, Condition { level, summary, remedy, ..unclassified });
    }
    verdict.set_level(conditions.first().map_or(Level::Ok, Condition::level));

    let separator = if verdict.impact.is_empty() { "" } else { ": " };
    let summary = format!("{}{separator}{}", verdict.headline, verdict.impact);
    view.health = Some(Health { conditions, summary, next, partial: true });
}

fn removes_nodes(action: RemedyAction) -> bool {
    use RemedyAction::{Remove, RemoveDead, RemoveDeadRegion, StopAndRemoveDead};
    matches!(action, Remove | RemoveDead | RemoveDeadRegion | StopAndRemoveDead)
}
