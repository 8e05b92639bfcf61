//! Evaluates the rule `healthy`, which holds if every condition is a notice or is ignored.

use crate::commands::cluster::conditions;
use kvd_conditions::{Kind, format_condition, format_remedy};
use proto::v1::{ClusterView, Condition, Level};

/// Returns whether the rule holds, and the reason.
pub(super) fn evaluate(view: &ClusterView, ignored: &[Kind]) -> (bool, String) {
    let Some(health) = &view.health else {
        return (false, format!("{} did not report the cluster's health", view.viewpoint));
    };
    let (accepted, failing) = partition_problems(view, ignored);
    if !failing.is_empty() {
        let describe = |it: &&Condition| format!("{}: {}", it.code, format_condition(it));
        return (false, Vec::from_iter(failing.iter().map(describe)).join("; "));
    }
    if accepted.is_empty() {
        return (true, health.summary.clone());
    }
    let codes = Vec::from_iter(accepted.iter().map(|condition| condition.code.as_str())).join(", ");
    if health.partial {
        let reason = format!(
            "cannot ignore {codes}, because {} runs an older release and may have other problems \
             that have no condition code: {}",
            view.viewpoint, health.summary
        );
        return (false, reason);
    }
    (true, format!("{}; ignoring {codes}", health.summary))
}

/// Returns the first remedy that does not belong to an ignored condition.
pub(super) fn suggest_fix(view: &ClusterView, ignored: &[Kind]) -> String {
    let (accepted, failing) = partition_problems(view, ignored);
    let next = view.health.as_ref().and_then(|health| health.next.as_ref());
    let next = next.filter(|next| accepted.iter().all(|it| it.remedy.as_ref() != Some(next)));
    match next.or_else(|| failing.iter().find_map(|condition| condition.remedy.as_ref())) {
        Some(remedy) => format_remedy(&remedy.text, &remedy.command),
        None => "resolve the conditions that the status lists: kvctl status".into(),
    }
}

/// Splits the conditions other than notices into the ignored ones and the rest.
fn partition_problems<'a>(
    view: &'a ClusterView,
    ignored: &[Kind],
) -> (Vec<&'a Condition>, Vec<&'a Condition>) {
    let problems = conditions::list(view).iter().filter(|condition| condition.level() != Level::Ok);
    problems.partition(|condition| ignored.iter().any(|kind| kind.code() == condition.code))
}
