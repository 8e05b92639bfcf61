//! `check`: evaluates health rules and reports the result through the exit code.

mod health;
mod placement;
mod production;

use super::safety;
use crate::args::rule::{Rule, parse_rule};
use crate::command::{Properties, READ, Run};
use crate::commands::cluster::{conditions, fresh_view, nodes};
use crate::config::Settings;
use crate::connection::Connection;
use crate::connection::views::count_nodes;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{CommandResult, Envelope, Schema};
use crate::poller::Poller;
use clap::Args;
use kvd_conditions::{Kind, format_remedy};
use proto::duration;
use proto::format::counted;
use proto::lag::Lag;
use proto::v1::{ClusterView, NodeSafety, NodeState, NodeView, Scope, StopEffect};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

const SCHEMA: Schema = Schema::enveloped::<Report>("kvctl.check/v1");

/// The largest page of named nodes for which a sparse cluster reports complete lag.
const DETAILED_NODES_MAX: usize = 4;

/// The JSON output for one evaluated health rule.
#[derive(Debug, JsonSchema, Serialize)]
pub(super) struct RuleResult {
    pub(super) rule: String,
    pub(super) ok: bool,
    pub(super) reason: String,
    /// How to satisfy the rule, or null if it holds.
    pub(super) fix: Option<String>,
    /// How to resolve a problem in `reason` that does not fail the rule, or null if there is none.
    pub(super) advice: Option<String>,
}

#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Report {
    ok: bool,
    rules: Vec<RuleResult>,
}

/// A problem that a rule has found.
struct Finding {
    problem: String,
    fix: String,
    /// Whether the rule holds despite the problem.
    is_warning: bool,
}

impl Finding {
    /// Lists the first few problems. Returns `None` if there are none.
    fn from_problems(problems: impl IntoIterator<Item = String>, fix: &str) -> Option<Self> {
        let mut problems = problems.into_iter().fuse();
        let mut listed = Vec::from_iter(problems.by_ref().take(3));
        listed.extend(
            Some(problems.count()).filter(|more| *more > 0).map(|more| format!("and {more} more")),
        );
        (!listed.is_empty()).then(|| Self {
            problem: listed.join("; "),
            fix: fix.into(),
            is_warning: false,
        })
    }
}

/// The cluster state that the rules are evaluated against. Only the parts that the rules need are
/// fetched.
pub(super) struct CheckInputs {
    pub(super) view: ClusterView,
    /// The findings of the production rules and of the probes for `safe-to-stop`, keyed by rule.
    findings: BTreeMap<String, Finding>,
    safety: Vec<NodeSafety>,
    margins: Vec<Margin>,
    /// The kinds of conditions that the `healthy` rule accepts.
    ignored: Vec<Kind>,
    /// In a sparse cluster, the first violation of each per-node rule, keyed by rule.
    violations: BTreeMap<String, String>,
}

/// The number of additional replica failures that a keyspace can tolerate. Computed as the lowest
/// live replica count of any partition, minus the larger of the read and write quorums. A negative
/// margin means that some requests already fail.
struct Margin {
    keyspace: String,
    partition: usize,
    spare: i64,
}

/// Check the cluster against health rules (exit code 11 if any fails)
#[derive(Debug, Args)]
#[command(after_help = "\
Exits 0 if every rule holds, and 11 otherwise. Rules:
  healthy              every condition is a notice or is ignored
  ring-agreed          all live nodes report the same layout version
  margin>=N            every key can lose N more replicas and still meet R and W
  lag<TIME             no node is missing a write older than TIME
  checked<TIME         every node was verified in sync with its peers within TIME
  no-ops               no operation is moving data
  safe-to-lose:REGION  the other regions keep their quorums without REGION
  safe-to-stop:NODE    stopping NODE would not cause requests to fail
  fault-tolerant       every keyspace's R and W tolerate the loss of a replica
  zone-spread          every such keyspace also tolerates the loss of a zone
  n-confirmed          no keyspace has an unconfirmed N below 3 in a region with 3 nodes
  disk-headroom        no disk would exceed --disk-warn-percent after the loss of a node
  clocks-agreed        no node's clock differs from those of its peers
  certs>TIME           no node certificate or CA expires within TIME
  trust-agreed         all nodes have the same CAs and access rules
  same-version         all nodes run the same build, and its features are active
  gc-unblocked         nothing blocks tombstone collection
  resources            no recent connection limit, overload or DNS failure, and enough page cache
  backup<TIME          every keyspace has a complete backup newer than TIME

Examples:
  kvctl check
  kvctl check --require 'healthy,no-ops,lag<10s'
  kvctl check --ignore HOT_KEY,NODE_DRAINED
  kvctl check --require safe-to-stop:n4 --wait --timeout 10m && ssh n4 systemctl restart kvd")]
pub(crate) struct CheckArgs {
    /// Comma-separated health rules that the cluster must satisfy
    #[arg(long, value_name = "RULE,…", value_delimiter = ',', default_value = "healthy", value_parser = parse_rule)]
    pub require: Vec<Rule>,
    /// Comma-separated condition codes that the `healthy` rule ignores; see `kvctl help conditions`
    #[arg(long, value_name = "CODE,…", value_delimiter = ',', value_parser = parse_ignored_condition)]
    pub ignore: Vec<Kind>,
    /// Repeat the check until the cluster satisfies all rules or --timeout expires
    #[arg(long)]
    pub wait: bool,
}

fn parse_ignored_condition(code: &str) -> Result<Kind, String> {
    match Kind::from_code(code) {
        None => {
            Err("no condition has this code; to list the codes, run: kvctl help conditions".into())
        }
        Some(Kind::NodeStateUnknown | Kind::NodeSuspect | Kind::NodeBlank | Kind::Unclassified) => {
            Err("this condition means that the cluster's health is not known yet, so it cannot be \
                 ignored; use --wait to wait for it to clear"
                .into())
        }
        Some(kind) => Ok(kind),
    }
}

impl Run for CheckArgs {
    const PROPERTIES: Properties = READ.waiting();
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        if !self.ignore.is_empty() && !self.require.iter().any(|rule| matches!(rule, Rule::Healthy))
        {
            return Err(Failure::usage("--ignore requires the rule `healthy`").why(
                "the other rules do not evaluate conditions, so the option would have no effect",
            ));
        }
        let mut poller = Poller::awaiting_startup(settings.wait_timeout);
        loop {
            let inputs = fetch_inputs(connection, &self.require).await;
            let inputs =
                inputs.map(|inputs| CheckInputs { ignored: self.ignore.clone(), ..inputs });
            let inputs = match self.wait {
                true => poller.handle_poll_result(connection, inputs).await?,
                false => Some(inputs?),
            };
            let findings =
                inputs.as_ref().map(|inputs| evaluate_rules(inputs, &self.require)).transpose()?;
            let ok = findings.iter().flatten().all(|finding| finding.ok) && findings.is_some();
            if !ok && self.wait && poller.sleep_until_next_poll().await {
                continue;
            }
            return match (inputs, findings) {
                (Some(inputs), Some(findings)) => {
                    print_results(settings, SCHEMA.name, &inputs.view, findings)
                }
                _ => Err(Failure::new(
                    Exit::TimedOut,
                    "WAIT_TIMED_OUT",
                    "no node responded before the timeout",
                )
                .why(poller.last_error())),
            };
        }
    }
}

pub(super) async fn fetch_inputs(
    connection: &Connection,
    rules: &[Rule],
) -> Result<CheckInputs, Failure> {
    let targets = list_stop_targets(rules);
    let view = if targets.is_empty() {
        fresh_view::fetch(connection).await?
    } else {
        let view = fresh_view::fetch_nodes(connection, &targets).await?;
        fresh_view::add_co_replicas(connection, view).await?
    };
    let mut violations = BTreeMap::new();
    for rule in rules {
        if view.sparse
            && matches!(rule, Rule::Lag(_) | Rule::Checked(_))
            && let Some(violation) = confirm_first_violation(connection, &view, rule).await?
        {
            violations.insert(rule.to_string(), violation);
        }
    }
    let needs = |required: fn(&Rule) -> bool| rules.iter().any(required);
    let safety = match needs(|rule| matches!(rule, Rule::SafeToStop(_))) {
        true => {
            let is_target = |node: &str| {
                rules.iter().any(|rule| matches!(rule, Rule::SafeToStop(name) if name == node))
            };
            safety::fetch_verified_safety(connection, &view, is_target).await?
        }
        false => Vec::new(),
    };
    let margins = list_margins(&view);
    let mut findings = BTreeMap::new();
    for rule in rules {
        if let Rule::Production(rule) = rule {
            findings.extend(
                production::review(connection, &view, *rule)
                    .await?
                    .map(|it| (rule.to_string(), it)),
            );
        } else if let Rule::SafeToStop(name) = rule {
            let problem = safety::describe_running_node(connection, &view, &[name]).await;
            let fix = "restore the connection between the nodes: kvctl status";
            findings.extend(Finding::from_problems(problem, fix).map(|it| (rule.to_string(), it)));
        }
    }
    Ok(CheckInputs { view, findings, safety, margins, ignored: Vec::new(), violations })
}

/// Returns the nodes of the `safe-to-stop` rules, or nothing if another rule needs every node.
fn list_stop_targets(rules: &[Rule]) -> Vec<&str> {
    let mut names = Vec::new();
    for rule in rules {
        match rule {
            Rule::SafeToStop(name) => names.push(name.as_str()),
            Rule::NoOps => {}
            _ => return Vec::new(),
        }
    }
    names
}

/// Finds the first node of a sparse cluster that violates a per-node rule. A large page lacks the
/// reports of co-replicas on other pages, so nodes that do not clearly pass are fetched again.
async fn confirm_first_violation(
    connection: &Connection,
    view: &ClusterView,
    rule: &Rule,
) -> Result<Option<String>, Failure> {
    let mut candidates = Vec::new();
    // A node that is down makes the lag of its peers unknown, so it must be reported before them.
    let mut nodes = Vec::from_iter(&view.nodes);
    proto::sort::by_key(&mut nodes, |node| {
        (node.state() == NodeState::Up, node.lag.as_ref().is_none_or(|lag| lag.since_ms == 0))
    });
    for node in nodes {
        if !Lag::from_node(node).is_exact() || find_violation(view, node, rule).is_some() {
            candidates.push(node.name.as_str());
        }
    }
    for names in candidates.chunks(DETAILED_NODES_MAX) {
        let page = fresh_view::fetch_nodes(connection, names).await?;
        let mut nodes =
            names.iter().filter_map(|name| page.nodes.iter().find(|node| node.name == *name));
        if let Some(found) = nodes.find_map(|node| find_violation(&page, node, rule)) {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Returns the availability margin (the number of replica failures that can be tolerated) of each
/// keyspace.
fn list_margins(view: &ClusterView) -> Vec<Margin> {
    let margins = view.keyspaces.iter().filter_map(|seen| {
        Some(Margin {
            keyspace: seen.keyspace.as_ref()?.name.clone(),
            partition: seen.margin_partition as usize,
            spare: seen.margin?.into(),
        })
    });
    margins.collect()
}

pub(super) fn evaluate_rules(
    inputs: &CheckInputs,
    rules: &[Rule],
) -> Result<Vec<RuleResult>, Failure> {
    let finding = |rule: &Rule| {
        let (ok, reason) = evaluate(inputs, rule)?;
        let warning = inputs.findings.get(&rule.to_string()).filter(|finding| finding.is_warning);
        Ok(RuleResult {
            rule: rule.to_string(),
            ok,
            reason,
            fix: (!ok).then(|| suggest_fix(inputs, rule)),
            advice: warning.map(|warning| warning.fix.clone()),
        })
    };
    rules.iter().map(finding).collect()
}

fn suggest_fix(inputs: &CheckInputs, rule: &Rule) -> String {
    match rule {
        _ if let Some(finding) = inputs.findings.get(&rule.to_string()) => &finding.fix,
        Rule::Production(_) => "",
        Rule::Healthy => return health::suggest_fix(&inputs.view, &inputs.ignored),
        Rule::RingAgreed => "find the nodes that use another layout: kvctl ring views",
        Rule::Lag(_) => "start the nodes that are down, and check hint delivery: kvctl hints list",
        Rule::Checked(_) => {
            "start the nodes that are down, and run anti-entropy: kvctl repair start"
        }
        Rule::NoOps => "wait for the operations: kvctl ops list",
        Rule::SafeToStop(name) if safety::is_unreachable(&inputs.view, name) => {
            "restore the connection to the nodes that are down, or start them: kvctl status"
        }
        Rule::SafeToStop(name) if let Some(fix) = suggest_stop_fix(inputs, name) => return fix,
        Rule::Margin(_) | Rule::SafeToStop(_) | Rule::SafeToLose(_) => {
            "start the nodes that are down, or change the replication: kvctl keyspaces list"
        }
    }
    .to_owned()
}

/// Returns the remedy for the condition that keeps the node running, or else names the conditions that
/// weaken its quorums.
fn suggest_stop_fix(inputs: &CheckInputs, name: &str) -> Option<String> {
    let conditions = conditions::list(&inputs.view);
    let safety = inputs.safety.iter().find(|safety| safety.node == name)?;
    let blocker = conditions.iter().find(|condition| condition.code == safety.blocked_by);
    if let Some(remedy) = blocker.and_then(|condition| condition.remedy.as_ref()) {
        return Some(format_remedy(&remedy.text, &remedy.command));
    }
    let weakening = conditions.iter().filter(|condition| {
        matches!(condition.stop_effect(), StopEffect::WeakensQuorums | StopEffect::CountsAsStopped)
    });
    let codes = Vec::from_iter(weakening.map(|condition| condition.code.as_str()));
    (!codes.is_empty()).then(|| format!("resolve {} first: kvctl status", codes.join(", ")))
}

fn evaluate(inputs: &CheckInputs, rule: &Rule) -> Result<(bool, String), Failure> {
    let view = &inputs.view;
    if let Rule::SafeToStop(node) = rule {
        nodes::find_node(view, node)?;
    }
    // All other rules depend on an accurate list of the nodes that are up.
    if !matches!(rule, Rule::RingAgreed | Rule::NoOps | Rule::Production(_))
        && let Some(doubt) = fresh_view::describe_unreliable_nodes(view)
    {
        return Ok((false, doubt));
    }
    if let Some(finding) = inputs.findings.get(&rule.to_string()) {
        return Ok((finding.is_warning, finding.problem.clone()));
    }
    Ok(match rule {
        Rule::Production(it) => (true, production::describe_success(*it, view)),
        Rule::Healthy => health::evaluate(view, &inputs.ignored),
        Rule::RingAgreed => {
            let (agreed, up) = (count_agreeing_nodes(view), count_live_nodes(view));
            (agreed >= up, format!("agreed by {agreed} of {up} live nodes"))
        }
        Rule::Margin(required) => match find_region_without_margin(view) {
            Some(region) => (false, format!("region {region} is unreachable")),
            None => check_margin(&inputs.margins, *required),
        },
        Rule::Lag(_) => check_each_node(inputs, rule, "every node's lag is within the limit"),
        Rule::Checked(_) => {
            check_each_node(inputs, rule, "every node was verified in sync within the limit")
        }
        Rule::NoOps => match view.ops.as_slice() {
            // Other nodes may know of an operation that the connected node has not seen yet.
            [] if count_agreeing_nodes(view) < count_live_nodes(view) => {
                (false, "nodes disagree about the layout".to_owned())
            }
            [] => (true, "no operation is in progress".to_owned()),
            ops => {
                let ids: Vec<&str> = ops.iter().map(|op| op.id.as_str()).collect();
                (false, format!("in progress: {}", ids.join(", ")))
            }
        },
        Rule::SafeToLose(region) => match &super::regions::find_region(view, region)?.needed_by[..]
        {
            [] => (true, "the other reachable regions keep their quorums".into()),
            keyspaces => (false, format!("needed by {}", keyspaces.join(", "))),
        },
        Rule::SafeToStop(node) => check_safe_to_stop(inputs, node)?,
    })
}

fn count_live_nodes(view: &ClusterView) -> usize {
    view.nodes.iter().filter(|node| node.state() == NodeState::Up).count()
}

/// Returns the number of live nodes that report the same ring as the connected node.
fn count_agreeing_nodes(view: &ClusterView) -> usize {
    view.layout_agreed as usize
}

/// Returns an unreachable region that has its own quorums. The reported margins omit such regions.
fn find_region_without_margin(view: &ClusterView) -> Option<&str> {
    let keyspaces = view.keyspaces.iter().flat_map(|it| &it.keyspace);
    let regional = keyspaces.filter(|it| it.scope() != Scope::Global);
    let mut unreachable = view.regions.iter().filter(|region| region.nodes_up == 0);
    let found =
        unreachable.find(|region| regional.clone().any(|it| region.keyspaces.contains(&it.name)));
    found.map(|region| region.name.as_str())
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

/// Evaluates a health rule on every node. Returns whether all nodes pass, and an explanation. If
/// the rule fails, the explanation lists each failing node, or the first one in a sparse cluster.
fn check_each_node(inputs: &CheckInputs, rule: &Rule, pass_reason: &str) -> (bool, String) {
    let view = &inputs.view;
    let violations: Vec<String> = match view.sparse {
        true => inputs.violations.get(&rule.to_string()).cloned().into_iter().collect(),
        false => {
            let find = |is_up: bool| {
                let nodes =
                    view.nodes.iter().filter(|node| (node.state() == NodeState::Up) == is_up);
                Vec::from_iter(nodes.filter_map(|node| find_violation(view, node, rule)))
            };
            [find(false), find(true)].concat()
        }
    };
    match violations.is_empty() {
        true => (true, pass_reason.to_owned()),
        false => (false, violations.join(", ")),
    }
}

fn find_violation(view: &ClusterView, node: &NodeView, rule: &Rule) -> Option<String> {
    let problem = match rule {
        Rule::Lag(limit) => find_lag_violation(view, node, *limit),
        Rule::Checked(limit) => find_sync_age_violation(view, node, *limit),
        _ => None,
    };
    problem.map(|problem| format!("{} {problem}", node.name))
}

/// Returns a description of the violation if the node's replication lag is at least `limit`.
/// Unknown lag is also a violation, because the node could be missing any write.
fn find_lag_violation(view: &ClusterView, node: &NodeView, limit: Duration) -> Option<String> {
    if let Some(problem) = describe_pending_replicas(node) {
        return Some(problem);
    }
    let lag = Lag::from_node(node);
    match lag.age(view.observed_at_ms).map(Duration::from_millis) {
        Some(age) if age >= limit && lag != Lag::NoneReported => {
            Some(format!("lags by {}", duration::format(age)))
        }
        Some(_) if lag.is_exact() => None,
        _ => Some(match node.lag.as_ref().and_then(|lag| lag.unheard.first()) {
            Some(other) => format!("may be missing writes because {other} has not reported"),
            None => "may be missing writes".to_owned(),
        }),
    }
}

fn describe_pending_replicas(node: &NodeView) -> Option<String> {
    let pending = node.lag.as_ref().map_or(0, |lag| lag.pending_replicas);
    (pending > 0).then(|| format!("has yet to receive {}", counted(pending, "replica")))
}

fn find_sync_age_violation(view: &ClusterView, node: &NodeView, limit: Duration) -> Option<String> {
    // A single node has no peers to compare with.
    if count_nodes(view) == 1 {
        return None;
    }
    if let Some(problem) = describe_pending_replicas(node) {
        return Some(problem);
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

fn check_safe_to_stop(inputs: &CheckInputs, name: &str) -> Result<(bool, String), Failure> {
    nodes::find_node(&inputs.view, name)?;
    let Some(safety) = inputs.safety.iter().find(|safety| safety.node == name) else {
        return Ok((false, format!("no safety information is available for {name}")));
    };
    Ok(match safety {
        NodeSafety { down: true, .. } => (true, format!("{name} is already down")),
        NodeSafety { safe: true, .. } => {
            (true, "every partition would still meet R and W".to_owned())
        }
        _ if let Some(blocker) = conditions::describe_blocker(&inputs.view, safety) => {
            (false, blocker)
        }
        _ if safety.partitions == 0 || safety::is_unreachable(&inputs.view, name) => {
            (false, safety::describe_unreachable_node(&inputs.view, name))
        }
        NodeSafety { partitions, keyspaces, .. } => {
            let count = counted(u64::from(*partitions), "partition");
            (false, format!("{count} would be below R or W in {}", keyspaces.join(", ")))
        }
    })
}

pub(super) fn print_results(
    settings: &Settings,
    schema: &'static str,
    view: &ClusterView,
    rules: Vec<RuleResult>,
) -> Result<Exit, Failure> {
    let mut table = Table::new(&["RULE", "OK", "REASON"]);
    for finding in &rules {
        let ok = if finding.ok { "yes".into() } else { Cell::with_tone("no", Tone::Alarm) };
        table.add_row(vec![finding.rule.as_str().into(), ok, finding.reason.as_str().into()]);
    }
    let ok = rules.iter().all(|finding| finding.ok);
    let failed = rules.iter().filter(|finding| !finding.ok);
    let answer = CommandResult {
        names: failed.map(|finding| finding.rule.clone()).collect(),
        envelope: &Envelope::from_view(schema, view, Report { ok, rules }),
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
    use proto::v1::{Lag, OpSummary};

    fn make_inputs(node: NodeView) -> CheckInputs {
        let node = NodeView { name: "n1".into(), state: NodeState::Up as i32, ..node };
        let other = NodeView { name: "n2".into(), state: NodeState::Down as i32, ..node.clone() };
        let mut view = ClusterView {
            nodes: vec![node, other],
            layout_agreed: 1,
            observed_at_ms: 100_000,
            ..Default::default()
        };
        kvd_conditions::assess(&mut view, &Default::default());
        CheckInputs {
            findings: BTreeMap::new(),
            view,
            safety: Vec::new(),
            margins: Vec::new(),
            ignored: Vec::new(),
            violations: BTreeMap::new(),
        }
    }

    #[test]
    fn cluster_wide_rule_prevents_a_partial_probe() {
        let stop = || Rule::SafeToStop("n1".into());
        assert_eq!(list_stop_targets(&[Rule::NoOps, stop()]), ["n1"]);
        assert!(list_stop_targets(&[stop(), Rule::Margin(1)]).is_empty());
    }

    fn parse_and_evaluate(inputs: &CheckInputs, rule: &str) -> (bool, String) {
        evaluate(inputs, &parse_rule(rule).unwrap()).unwrap()
    }

    #[test]
    fn health_ring_and_ops_rules_reflect_the_cluster_view() {
        let mut inputs = make_inputs(NodeView::default());
        assert_eq!(
            parse_and_evaluate(&inputs, "healthy"),
            (false, "NODE_DOWN: n2 not seen for 1m40s".into())
        );
        assert_eq!(
            parse_and_evaluate(&inputs, "ring-agreed"),
            (true, "agreed by 1 of 1 live nodes".into())
        );
        assert!(parse_and_evaluate(&inputs, "no-ops").0);
        inputs.view.layout_agreed = 0;
        assert!(!parse_and_evaluate(&inputs, "ring-agreed").0);
        inputs.view.ops = vec![OpSummary { id: "op-1".into(), ..Default::default() }];
        assert_eq!(parse_and_evaluate(&inputs, "no-ops"), (false, "in progress: op-1".into()));
    }

    #[test]
    fn unknown_lag_fails_the_rule() {
        let lag = |since_ms, more| {
            let lag = Some(Lag { since_ms, more, checked_at_ms: 40_000, ..Default::default() });
            make_inputs(NodeView { lag, ..Default::default() })
        };
        assert!(parse_and_evaluate(&lag(0, false), "lag<10s").0);
        assert!(parse_and_evaluate(&lag(95_000, false), "lag<10s").0);
        assert!(!parse_and_evaluate(&lag(90_000, false), "lag<10s").0);
        assert!(
            !parse_and_evaluate(&lag(95_000, true), "lag<10s").0,
            "the actual lag may be higher"
        );
        assert!(!parse_and_evaluate(&lag(0, true), "lag<10s").0);
        assert!(!parse_and_evaluate(&make_inputs(NodeView::default()), "lag<10s").0);
        assert!(parse_and_evaluate(&lag(0, false), "checked<61s").0);
        let (ok, reason) = parse_and_evaluate(&lag(0, false), "checked<1m");
        assert!(!ok && reason.contains("n1 was last verified in sync 1m00s ago"), "{reason}");
    }

    #[test]
    fn margin_fails_while_a_region_with_its_own_quorums_is_unreachable() {
        use proto::v1::{Keyspace, KeyspaceView, RegionView};
        let passes = |scope: Scope, nodes_up| {
            let keyspace = Keyspace { name: "a".into(), scope: scope.into(), ..Default::default() };
            let mut inputs = make_inputs(NodeView::default());
            inputs.margins.push(Margin { keyspace: "a".into(), partition: 0, spare: 1 });
            inputs.view.keyspaces =
                vec![KeyspaceView { keyspace: Some(keyspace), ..Default::default() }];
            inputs.view.regions =
                vec![RegionView { nodes_up, keyspaces: vec!["a".into()], ..Default::default() }];
            parse_and_evaluate(&inputs, "margin>=1").0
        };
        assert!(!passes(Scope::Unspecified, 0));
        assert!(passes(Scope::Unspecified, 3) && passes(Scope::Global, 0));
    }

    #[test]
    fn margin_is_the_minimum_over_all_keyspaces() {
        let margin =
            |name: &str, partition, spare| Margin { keyspace: name.into(), partition, spare };
        let mut inputs = make_inputs(NodeView::default());
        assert!(!parse_and_evaluate(&inputs, "margin>=0").0, "an unknown margin must fail");
        inputs.margins.push(margin("default", 1, 0));
        assert_eq!(
            parse_and_evaluate(&inputs, "margin>=0"),
            (true, "default #1 has a margin of 0".into())
        );
        assert!(!parse_and_evaluate(&inputs, "margin>=1").0);
        inputs.margins.push(margin("billing", 0, -1));
        assert_eq!(
            parse_and_evaluate(&inputs, "margin>=0"),
            (false, "billing #0 has 1 too few live replicas for R and W".into())
        );
    }

    #[test]
    fn node_is_safe_to_stop_if_all_quorums_remain() {
        let mut inputs = make_inputs(NodeView::default());
        let safety = |down, safe, partitions| NodeSafety {
            node: "n1".into(),
            down,
            safe,
            partitions,
            keyspaces: vec!["default".into()],
            blocked_by: String::new(),
        };
        assert!(!parse_and_evaluate(&inputs, "safe-to-stop:n1").0, "unknown safety must fail");
        inputs.safety = vec![safety(false, false, 7)];
        let expected = (false, "7 partitions would be below R or W in default".to_owned());
        assert_eq!(parse_and_evaluate(&inputs, "safe-to-stop:n1"), expected);
        inputs.safety = vec![safety(false, true, 0)];
        assert!(parse_and_evaluate(&inputs, "safe-to-stop:n1").0);
        inputs.safety = vec![safety(true, false, 0)];
        assert!(parse_and_evaluate(&inputs, "safe-to-stop:n1").0);
        let unknown = evaluate(&inputs, &parse_rule("safe-to-stop:n9").unwrap());
        assert_eq!(unknown.unwrap_err().exit, Exit::NotFound);
    }
}
