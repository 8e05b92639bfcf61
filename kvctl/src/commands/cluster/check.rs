//! `check`: evaluates health rules and reports the result through the exit code.

use super::ring;
use super::safety;
use crate::args::Check;
use crate::args::rule::Rule;
use crate::commands::cluster::{fresh_view, lag, nodes};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{CommandResult, Envelope};
use crate::poller::Poller;
use proto::duration;
use proto::format::counted;
use proto::v1::{ClusterView, Keyspace, Level, NodeSafety, NodeState, NodeView};
use schemars::JsonSchema;
use serde::Serialize;
use std::time::Duration;

/// The result of one rule in JSON output.
#[derive(Debug, JsonSchema, Serialize)]
struct RuleResult {
    rule: String,
    ok: bool,
    reason: String,
}

#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Report {
    ok: bool,
    rules: Vec<RuleResult>,
}

/// The cluster state that the rules are evaluated against. Only the parts that the rules need are
/// fetched.
struct CheckInputs {
    view: ClusterView,
    safety: Vec<NodeSafety>,
    margins: Vec<Margin>,
}

/// A keyspace's availability margin: the number of live replicas in its worst partition, minus the
/// larger of R and W. A negative margin means that some requests fail.
struct Margin {
    keyspace: String,
    partition: usize,
    spare: i64,
}

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: Check,
) -> Result<Exit, Failure> {
    let mut poller = Poller::awaiting_startup(settings.wait_timeout);
    loop {
        let facts = fetch_inputs(connection, &args.require).await;
        let facts = match args.wait {
            true => poller.tolerate(connection, facts).await?,
            false => Some(facts?),
        };
        let findings =
            facts.as_ref().map(|facts| evaluate_all(facts, &args.require)).transpose()?;
        let ok = findings.iter().flatten().all(|finding| finding.ok) && findings.is_some();
        if !ok && args.wait && poller.pause().await {
            continue;
        }
        return match (facts, findings) {
            (Some(facts), Some(findings)) => print(settings, &facts.view, findings),
            _ => Err(Failure::new(
                Exit::TimedOut,
                "WAIT_TIMED_OUT",
                "no node responded before the timeout",
            )
            .why(poller.last_error())),
        };
    }
}

async fn fetch_inputs(connection: &Connection, rules: &[Rule]) -> Result<CheckInputs, Failure> {
    let view = fresh_view::view(connection).await?;
    let needs = |required: fn(&Rule) -> bool| rules.iter().any(required);
    let safety = match needs(|rule| matches!(rule, Rule::SafeToStop(_))) {
        true => safety::fetch_node_safety(connection).await?.nodes,
        false => Vec::new(),
    };
    let margins = match needs(|rule| matches!(rule, Rule::Margin(_))) {
        true => margins(connection, &view).await?,
        false => Vec::new(),
    };
    Ok(CheckInputs { view, safety, margins })
}

/// Returns the availability margin of each keyspace. Older kvd versions do not report margins, and
/// they report live replica counts only for the `default` keyspace. With those versions, the
/// margins of other keyspaces require querying every member.
async fn margins(connection: &Connection, view: &ClusterView) -> Result<Vec<Margin>, Failure> {
    let mut margins = Vec::new();
    for seen in &view.keyspaces {
        let Some(keyspace) = &seen.keyspace else { continue };
        if let Some(spare) = seen.margin {
            let (keyspace, partition) = (keyspace.name.clone(), seen.margin_partition as usize);
            margins.push(Margin { keyspace, partition, spare: spare.into() });
            continue;
        }
        let live: Vec<u32> = match keyspace.name.as_str() {
            "default" => view.live_copies.iter().map(|live| u32::from(*live)).collect(),
            name => {
                let reply = ring::fetch_partitions(connection, name, None).await?;
                reply.partitions.iter().map(|partition| partition.live).collect()
            }
        };
        margins.extend(margin(keyspace, &live));
    }
    Ok(margins)
}

fn margin(keyspace: &Keyspace, live: &[u32]) -> Option<Margin> {
    let needed = i64::from(keyspace.r.max(keyspace.w));
    let worst = live.iter().enumerate().min_by_key(|(_, live)| **live);
    worst.map(|(partition, live)| Margin {
        keyspace: keyspace.name.clone(),
        partition,
        spare: i64::from(*live) - needed,
    })
}

fn evaluate_all(facts: &CheckInputs, rules: &[Rule]) -> Result<Vec<RuleResult>, Failure> {
    let finding = |rule: &Rule| {
        let (ok, reason) = evaluate(facts, rule)?;
        Ok(RuleResult { rule: rule.to_string(), ok, reason })
    };
    rules.iter().map(finding).collect()
}

fn evaluate(facts: &CheckInputs, rule: &Rule) -> Result<(bool, String), Failure> {
    let view = &facts.view;
    if let Rule::SafeToStop(node) = rule {
        nodes::find(view, node)?;
    }
    // All other rules depend on an accurate list of the nodes that are up.
    if !matches!(rule, Rule::RingAgreed | Rule::NoOps)
        && let Some(doubt) = fresh_view::unreliable_nodes(view)
    {
        return Ok((false, doubt));
    }
    Ok(match rule {
        Rule::Healthy => check_health(view),
        Rule::RingAgreed => {
            let (agreed, up) = (count_agreeing(view), count_up(view));
            (agreed >= up, format!("agreed by {agreed} of {up} live nodes"))
        }
        Rule::Margin(required) => check_margin(&facts.margins, *required),
        Rule::Lag(limit) => check_each_node(
            view,
            |node| lag_violation(view, node, *limit),
            "every node's lag is within the limit",
        ),
        Rule::Checked(limit) => check_each_node(
            view,
            |node| sync_check_violation(view, node, *limit),
            "every node was verified in sync within the limit",
        ),
        Rule::NoOps => match view.ops.as_slice() {
            // Other nodes may know of an operation that the connected node has not seen yet.
            [] if count_agreeing(view) < count_up(view) => {
                (false, "nodes disagree about the ring".to_owned())
            }
            [] => (true, "no operation is in progress".to_owned()),
            ops => {
                let ids: Vec<&str> = ops.iter().map(|op| op.id.as_str()).collect();
                (false, format!("in progress: {}", ids.join(", ")))
            }
        },
        Rule::SafeToStop(node) => check_safe_to_stop(facts, node)?,
    })
}

fn count_up(view: &ClusterView) -> usize {
    view.nodes.iter().filter(|node| node.state() == NodeState::Up).count()
}

/// Returns the number of live nodes that report the same ring as the connected node.
fn count_agreeing(view: &ClusterView) -> usize {
    view.layout_agreed as usize
}

fn check_health(view: &ClusterView) -> (bool, String) {
    let verdict = view.verdict.clone().unwrap_or_default();
    let reason = match verdict.impact.as_str() {
        "" => verdict.headline.clone(),
        impact => format!("{}: {impact}", verdict.headline),
    };
    (verdict.level() == Level::Ok, reason)
}

fn check_margin(margins: &[Margin], required: u32) -> (bool, String) {
    let Some(worst) = margins.iter().min_by_key(|margin| margin.spare) else {
        return (false, "the number of live replicas is unknown".to_owned());
    };
    let Margin { keyspace, partition, spare } = worst;
    let reason = match *spare {
        below if below < 0 => {
            format!(
                "{keyspace} #{partition} has {} too few live replicas for R and W",
                below.unsigned_abs()
            )
        }
        spare => format!("{keyspace} #{partition} has a margin of {spare}"),
    };
    (*spare >= i64::from(required), reason)
}

/// Evaluates a rule for every node and returns whether it holds, with a reason. On failure, the
/// reason lists each violating node and its problem.
fn check_each_node(
    view: &ClusterView,
    lacking: impl Fn(&NodeView) -> Option<String>,
    pass_reason: &str,
) -> (bool, String) {
    let lacking: Vec<String> = view
        .nodes
        .iter()
        .filter_map(|node| lacking(node).map(|what| format!("{} {what}", node.name)))
        .collect();
    match lacking.is_empty() {
        true => (true, pass_reason.to_owned()),
        false => (false, lacking.join(", ")),
    }
}

/// Returns a description of the violation if the node's replication lag is at least `limit`.
/// Unknown lag is also a violation, because the node could be missing any write.
fn lag_violation(view: &ClusterView, node: &NodeView, limit: Duration) -> Option<String> {
    let known = node.lag.as_ref().is_some_and(lag::is_known);
    let since_ms = node.lag.as_ref().map_or(0, |lag| lag.since_ms);
    match lag::millis(since_ms, known, view.observed_at_ms).map(Duration::from_millis) {
        Some(age) if age >= limit => Some(format!("lags by {}", duration::format(age))),
        Some(_) if known => None,
        _ => Some("may be missing writes".to_owned()),
    }
}

fn sync_check_violation(view: &ClusterView, node: &NodeView, limit: Duration) -> Option<String> {
    // A single node has no peers to compare with.
    if view.nodes.len() == 1 {
        return None;
    }
    match node.lag.as_ref().map_or(0, |lag| lag.checked_at_ms) {
        0 => Some("has never been verified in sync with all its peers".to_owned()),
        at => {
            let age = Duration::from_millis(view.observed_at_ms.saturating_sub(at));
            (age >= limit)
                .then(|| format!("was last verified in sync {} ago", duration::format(age)))
        }
    }
}

fn check_safe_to_stop(facts: &CheckInputs, name: &str) -> Result<(bool, String), Failure> {
    nodes::find(&facts.view, name)?;
    let Some(safety) = facts.safety.iter().find(|safety| safety.node == name) else {
        return Ok((false, format!("no safety information is available for {name}")));
    };
    Ok(match safety {
        NodeSafety { down: true, .. } => (true, format!("{name} is already down")),
        NodeSafety { safe: true, .. } => {
            (true, "every partition would still meet R and W".to_owned())
        }
        NodeSafety { partitions, keyspaces, .. } => {
            let count = counted(u64::from(*partitions), "partition");
            let reason = format!("{count} would be below R or W in {}", keyspaces.join(", "));
            (false, reason)
        }
    })
}

fn print(settings: &Settings, view: &ClusterView, rules: Vec<RuleResult>) -> Result<Exit, Failure> {
    let mut table = Table::new(&["RULE", "OK", "REASON"]);
    for finding in &rules {
        let ok = if finding.ok { "yes".into() } else { Cell::with_tone("no", Tone::Alarm) };
        table.row(vec![finding.rule.as_str().into(), ok, finding.reason.as_str().into()]);
    }
    let ok = rules.iter().all(|finding| finding.ok);
    let failed = rules.iter().filter(|finding| !finding.ok);
    let answer = CommandResult {
        names: failed.map(|finding| finding.rule.clone()).collect(),
        envelope: &Envelope::from_view("kvctl.check/v1", view, Report { ok, rules }),
        heading: String::new(),
        table,
    };
    // The exit code reports the result even if the output cannot be written.
    if let Err(unwritten) = answer.print(settings) {
        unwritten.report(settings.error_format());
    }
    Ok(if ok { Exit::Ok } else { Exit::NegativeResult })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::rule::parse_rule;
    use proto::v1::{Lag, OpSummary, Verdict};

    fn facts(node: NodeView) -> CheckInputs {
        let node = NodeView { name: "n1".into(), state: NodeState::Up as i32, ..node };
        let other = NodeView { name: "n2".into(), state: NodeState::Down as i32, ..node.clone() };
        let view = ClusterView {
            nodes: vec![node, other],
            layout_agreed: 1,
            observed_at_ms: 100_000,
            verdict: Some(Verdict {
                level: Level::Degraded as i32,
                headline: "n2 down 12s".into(),
                impact: "reads ok".into(),
                next: String::new(),
            }),
            ..Default::default()
        };
        CheckInputs { view, safety: Vec::new(), margins: Vec::new() }
    }

    fn evaluate_rule(facts: &CheckInputs, rule: &str) -> (bool, String) {
        evaluate(facts, &parse_rule(rule).unwrap()).unwrap()
    }

    #[test]
    fn health_ring_and_ops_rules_follow_the_view() {
        let mut facts = facts(NodeView::default());
        assert_eq!(evaluate_rule(&facts, "healthy"), (false, "n2 down 12s: reads ok".into()));
        assert_eq!(
            evaluate_rule(&facts, "ring-agreed"),
            (true, "agreed by 1 of 1 live nodes".into())
        );
        assert!(evaluate_rule(&facts, "no-ops").0);
        facts.view.layout_agreed = 0;
        assert!(!evaluate_rule(&facts, "ring-agreed").0);
        facts.view.ops = vec![OpSummary { id: "op-1".into(), ..Default::default() }];
        assert_eq!(evaluate_rule(&facts, "no-ops"), (false, "in progress: op-1".into()));
    }

    #[test]
    fn unknown_lag_fails_the_rule() {
        let lag = |since_ms, more| {
            let lag = Some(Lag { since_ms, more, checked_at_ms: 40_000, ..Default::default() });
            facts(NodeView { lag, ..Default::default() })
        };
        assert!(evaluate_rule(&lag(0, false), "lag<10s").0);
        assert!(evaluate_rule(&lag(95_000, false), "lag<10s").0);
        assert!(!evaluate_rule(&lag(90_000, false), "lag<10s").0);
        assert!(!evaluate_rule(&lag(95_000, true), "lag<10s").0, "the actual lag may be higher");
        assert!(!evaluate_rule(&lag(0, true), "lag<10s").0);
        assert!(!evaluate_rule(&facts(NodeView::default()), "lag<10s").0);
        assert!(evaluate_rule(&lag(0, false), "checked<61s").0);
        let (ok, reason) = evaluate_rule(&lag(0, false), "checked<1m");
        assert!(!ok && reason.contains("n1 was last verified in sync 1m00s ago"), "{reason}");
    }

    #[test]
    fn margin_is_the_minimum_over_all_keyspaces_and_partitions() {
        let keyspace =
            |name: &str, w| Keyspace { name: name.into(), n: 3, r: 2, w, ..Default::default() };
        let mut facts = facts(NodeView::default());
        assert!(!evaluate_rule(&facts, "margin>=0").0, "an unknown margin must fail");
        facts.margins.extend(margin(&keyspace("default", 2), &[3, 2, 3]));
        assert_eq!(
            evaluate_rule(&facts, "margin>=0"),
            (true, "default #1 has a margin of 0".into())
        );
        assert!(!evaluate_rule(&facts, "margin>=1").0);
        facts.margins.extend(margin(&keyspace("billing", 3), &[2, 3, 3]));
        assert_eq!(
            evaluate_rule(&facts, "margin>=0"),
            (false, "billing #0 has 1 too few live replicas for R and W".into())
        );
    }

    #[test]
    fn node_is_safe_to_stop_if_all_quorums_remain() {
        let mut facts = facts(NodeView::default());
        let safety = |down, safe, partitions| NodeSafety {
            node: "n1".into(),
            down,
            safe,
            partitions,
            keyspaces: vec!["default".into()],
        };
        assert!(!evaluate_rule(&facts, "safe-to-stop:n1").0, "unknown safety must fail");
        facts.safety = vec![safety(false, false, 7)];
        let expected = (false, "7 partitions would be below R or W in default".to_owned());
        assert_eq!(evaluate_rule(&facts, "safe-to-stop:n1"), expected);
        facts.safety = vec![safety(false, true, 0)];
        assert!(evaluate_rule(&facts, "safe-to-stop:n1").0);
        facts.safety = vec![safety(true, false, 0)];
        assert!(evaluate_rule(&facts, "safe-to-stop:n1").0);
        let unknown = evaluate(&facts, &parse_rule("safe-to-stop:n9").unwrap());
        assert_eq!(unknown.unwrap_err().exit, Exit::NotFound);
    }
}
