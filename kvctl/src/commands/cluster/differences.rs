//! Describes the changes between two cluster views. An increase in an elapsed time, such as a
//! node's downtime, does not count as a change.

use super::conditions;
use super::node_json::{MEMBER, membership_name, state_name};
use crate::keyspace::mode_name;
use proto::v1::{ClusterView, Keyspace, NodeState, NodeView, OpSummary, Verdict};

/// Compares two cluster views and returns one line of text for each change.
pub(crate) fn describe_changes(
    before: &ClusterView,
    now: &ClusterView,
    ascii: bool,
) -> Vec<String> {
    let arrow = if ascii { "->" } else { "→" };
    let mut lines = Vec::new();
    let ring = |view: &ClusterView| view.layout.as_ref().map_or(0, |layout| layout.depth);
    if ring(before) != ring(now) {
        lines.push(format!("layout {} {arrow} {}", ring(before), ring(now)));
    }
    let named = pair_by_name(&before.nodes, &now.nodes, |node| &node.name);
    lines.extend(named.into_iter().filter_map(|pair| match pair {
        (Some(old), Some(new)) if describe_node(old) == describe_node(new) => None,
        (Some(old), Some(new)) => {
            let reason = if new.why.is_empty() { String::new() } else { format!(": {}", new.why) };
            Some(format!(
                "{} {} {arrow} {}{reason}",
                new.name,
                describe_node(old),
                describe_node(new)
            ))
        }
        (None, Some(new)) => Some(format!("{} was added: {}", new.name, describe_node(new))),
        (Some(old), None) => Some(format!("{} has left", old.name)),
        (None, None) => None,
    }));
    let keyspaces = |view: &ClusterView| -> Vec<Keyspace> {
        view.keyspaces.iter().filter_map(|view| view.keyspace.clone()).collect()
    };
    let (had, has) = (keyspaces(before), keyspaces(now));
    lines.extend(pair_by_name(&had, &has, |it| &it.name).into_iter().filter_map(
        |pair| match pair {
            (Some(old), Some(new)) if describe_policy(old) == describe_policy(new) => None,
            (Some(old), Some(new)) => Some(format!(
                "keyspace {} {} {arrow} {}",
                new.name,
                describe_policy(old),
                describe_policy(new)
            )),
            (None, Some(new)) => {
                Some(format!("keyspace {} was created: {}", new.name, describe_policy(new)))
            }
            (Some(old), None) => Some(format!("keyspace {} was deleted", old.name)),
            (None, None) => None,
        },
    ));
    lines.extend(pair_by_name(&before.ops, &now.ops, |op| &op.id).into_iter().filter_map(|pair| {
        match pair {
            (Some(old), Some(new)) if describe_op(old) == describe_op(new) => None,
            (Some(_), Some(new)) => Some(format!("{} {}", new.id, describe_op(new))),
            (None, Some(new)) => Some(format!("{} {}: {}", new.id, describe_op(new), new.line)),
            (Some(old), None) => Some(format!("{} has ended", old.id)),
            (None, None) => None,
        }
    }));
    let health = |view: &ClusterView| {
        let conditions =
            conditions::list(view).iter().map(|it| (it.code.clone(), it.subjects.clone()));
        let verdict = view.verdict.clone().unwrap_or_default();
        (verdict.level, verdict.impact, Vec::from_iter(conditions))
    };
    if health(before) != health(now) {
        lines.push(format_verdict(&now.verdict.clone().unwrap_or_default()));
    }
    lines
}

/// Formats a health summary, such as `DEGRADED  n2 down 12s: reads ok, writes ok`.
pub(crate) fn format_verdict(verdict: &Verdict) -> String {
    let level = conditions::level_style(verdict.level()).0.to_uppercase();
    let impact = if verdict.impact.is_empty() { "" } else { ": " };
    format!("{level}  {}{impact}{}", verdict.headline, verdict.impact)
}

/// Matches old and new items by name. The pairs are returned in the order of the new items,
/// followed by the items that were removed.
fn pair_by_name<'a, T>(
    before: &'a [T],
    now: &'a [T],
    name: impl Fn(&T) -> &String,
) -> Vec<(Option<&'a T>, Option<&'a T>)> {
    let find = |all: &'a [T], one: &T| all.iter().find(|other| name(other) == name(one));
    let new = now.iter().map(|one| (find(before, one), Some(one)));
    let old = before.iter().filter(|one| find(now, one).is_none()).map(|one| (Some(one), None));
    new.chain(old).collect()
}

fn describe_node(node: &NodeView) -> String {
    let stats = node.stats.as_ref().filter(|_| node.state() == NodeState::Up);
    let membership = membership_name(node.membership());
    let more = [
        (stats.is_some_and(|stats| stats.lost_data), "syncing"),
        (membership != MEMBER, membership),
        (node.draining, "draining"),
        (stats.is_some_and(|stats| stats.disk_full), "disk full"),
        (stats.is_some_and(|stats| stats.clock_offset_ms != 0), "clock skew"),
    ];
    let more = more.into_iter().filter(|(is_so, _)| *is_so).map(|(_, words)| words);
    let more = more.chain(proto::health::describe(node.sickness()));
    [state_name(proto::health::displayed_state(node))]
        .into_iter()
        .chain(more)
        .collect::<Vec<_>>()
        .join(", ")
}

fn describe_policy(keyspace: &Keyspace) -> String {
    let Keyspace { n, r, w, .. } = keyspace;
    format!("N={n} R={r} W={w} {}", mode_name(keyspace.mode()))
}

fn describe_op(op: &OpSummary) -> String {
    match &op.stuck {
        _ if op.paused => "is paused".to_owned(),
        Some(stuck) => format!("is stalled at {}: {}", stuck.node, stuck.why),
        None => "is in progress".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::Level;
    use proto::v1::{KeyspaceView, LayoutRef, NodeStats};

    fn make_view(nodes: &[(&str, NodeState)]) -> ClusterView {
        let node = |(name, state): &(&str, NodeState)| NodeView {
            name: (*name).into(),
            state: *state as i32,
            ..Default::default()
        };
        ClusterView { nodes: nodes.iter().map(node).collect(), ..Default::default() }
    }

    #[test]
    fn node_changes_are_reported_with_reasons() {
        let before =
            make_view(&[("n1", NodeState::Up), ("n2", NodeState::Up), ("n3", NodeState::Up)]);
        let mut now =
            make_view(&[("n1", NodeState::Up), ("n2", NodeState::Down), ("n4", NodeState::Up)]);
        now.nodes[1].why = "connection refused".into();
        now.nodes[2].membership = proto::v1::Membership::Joining as i32;
        now.layout = Some(LayoutRef { depth: 2, ..Default::default() });
        let expected = [
            "layout 0 -> 2",
            "n2 up -> down: connection refused",
            "n4 was added: up, joining",
            "n3 has left",
        ];
        assert_eq!(describe_changes(&before, &now, true), expected);
        assert_eq!(describe_changes(&now, &now, true), [""; 0]);
    }

    #[test]
    fn health_change_is_reported_but_elapsed_time_is_not() {
        let verdict = |level: Level, headline: &str, impact: &str| ClusterView {
            verdict: Some(Verdict {
                level: level as i32,
                headline: headline.into(),
                impact: impact.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let old = verdict(Level::Degraded, "n2 down 12s", "reads ok");
        let older = verdict(Level::Degraded, "n2 down 14s", "reads ok");
        let worse = verdict(Level::Critical, "n2 n3 down", "reads fail");
        assert_eq!(describe_changes(&old, &older, true), [""; 0]);
        assert_eq!(describe_changes(&old, &worse, true), ["CRITICAL  n2 n3 down: reads fail"]);
    }

    #[test]
    fn keyspace_and_operation_changes_are_reported() {
        let mut now = make_view(&[("n1", NodeState::Up)]);
        let mut before = now.clone();
        let keyspace = |w| {
            let keyspace =
                Keyspace { name: "logs".into(), n: 3, r: 2, w, mode: 1, ..Default::default() };
            KeyspaceView { keyspace: Some(keyspace), ..Default::default() }
        };
        (before.keyspaces, now.keyspaces) = (vec![keyspace(2)], vec![keyspace(3)]);
        let op = |paused| OpSummary {
            id: "op-1".into(),
            line: "+ n4".into(),
            paused,
            ..Default::default()
        };
        now.ops = vec![op(false)];
        now.nodes[0].stats = Some(NodeStats { disk_full: true, ..Default::default() });
        let expected = [
            "n1 up -> up, disk full",
            "keyspace logs N=3 R=2 W=2 sloppy -> N=3 R=2 W=3 sloppy",
            "op-1 is in progress: + n4",
        ];
        assert_eq!(describe_changes(&before, &now, true), expected);
        let paused = ClusterView { ops: vec![op(true)], ..now.clone() };
        assert_eq!(describe_changes(&now, &paused, true), ["op-1 is paused"]);
        let over = ClusterView { ops: Vec::new(), ..now.clone() };
        assert_eq!(describe_changes(&now, &over, true), ["op-1 has ended"]);
    }
}
