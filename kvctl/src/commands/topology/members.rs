//! `nodes add|remove|replace|set|drain|undrain|wait` and `rebalance`: membership changes.

use super::init::build_new_members;
use super::unchanged::{Unchanged, parse_removed_node, print_empty_plan};
use super::{existing, propose};
use crate::args::{
    AddNodesArgs, DrainArgs, NodeAttributes, RebalanceArgs, RemoveNodesArgs, ReplaceNodeArgs,
    SetNodeArgs, WaitCondition, WaitNodeArgs,
};
use crate::commands::cluster::{fresh_view, node_json, nodes, op_calls, ring, safety};
use crate::config::Settings;
use crate::confirm::{ConfirmationPrompt, confirm};
use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope, Names, print_note};
use crate::poller::Poller;
use crate::time::{format_time_of_day, now_ms};
use proto::duration;
use proto::format::counted;
use proto::lag::Lag;
use proto::profile::with_port;
use proto::shell::quoted;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{
    self, ClusterView, DrainReply, DrainRequest, NewMember, NodeState, NodeView, RemoveNode,
    ReplaceNode, SetNode,
};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Interval between progress messages while waiting.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The JSON output for a node's drain state and the number of requests that it is still serving.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct DrainStatus {
    node: String,
    draining: bool,
    requests: u32,
}

/// The JSON output of `nodes wait`.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct WaitResult {
    node: String,
    #[serde(rename = "for")]
    target: &'static str,
    waited_ms: u64,
}

/// The reason why the condition of `nodes wait` is not met.
#[derive(Debug, PartialEq)]
enum WaitReason {
    /// The state of the awaited node, without the node's name, such as `is down`.
    Node(String),
    /// A complete sentence about other nodes, such as `n2 is stopping`.
    Cluster(String),
}

impl WaitReason {
    fn to_sentence(&self, node: &str) -> String {
        match self {
            Self::Node(state) => format!("{node} {state}"),
            Self::Cluster(sentence) => sentence.clone(),
        }
    }

    /// Returns the `why` field of the JSON error, which omits the awaited node's name.
    fn into_json_text(self) -> String {
        match self {
            Self::Node(text) | Self::Cluster(text) => text,
        }
    }
}

pub(crate) async fn add(
    settings: &Settings,
    connection: &Connection,
    args: AddNodesArgs,
) -> Result<Exit, Failure> {
    let mut members = build_new_members(&args.members, &args.region, &args.zone, &args.weight)?;
    if args.if_not_exists {
        let missing = omit_existing_members(connection, members.clone()).await?;
        // A repeated operation ID must be compared with the changes of its first use.
        let is_repeat = match &args.propose.apply.op_id {
            Some(id) => op_calls::find_op(connection, id).await?.is_some(),
            None => false,
        };
        if !is_repeat || args.propose.from.is_none() {
            members = missing;
        }
        if members.is_empty() && args.propose.from.is_none() {
            return wait_for_earlier_join(settings, connection, args).await;
        }
    }
    let changes = members.into_iter().map(ChangeKind::Add).collect();
    propose::propose(settings, connection, changes, args.propose).await
}

/// Removes the nodes that are already members from `requested`. Fails if their settings differ.
async fn omit_existing_members(
    connection: &Connection,
    requested: Vec<NewMember>,
) -> Result<Vec<NewMember>, Failure> {
    let layout = ring::fetch_layout(connection).await?;
    let members = BTreeMap::from_iter(layout.members.iter().map(|member| (&member.name, member)));
    let mut new = Vec::new();
    for node in requested {
        match members.get(&node.name) {
            // The cluster chooses an omitted zone.
            Some(member) if node.zone.is_empty() => {
                existing::check_member(&NewMember { zone: member.zone.clone(), ..node }, member)?;
            }
            Some(member) => existing::check_member(&node, member)?,
            None => new.push(node),
        }
    }
    Ok(new)
}

/// Waits for the operation that adds the existing members, if it is still running.
async fn wait_for_earlier_join(
    settings: &Settings,
    connection: &Connection,
    args: AddNodesArgs,
) -> Result<Exit, Failure> {
    let adds_member = |line: &str| {
        args.members.iter().any(|(name, _)| {
            line.starts_with(&format!("+ {name} ")) || line.contains(&format!("→ {name} "))
        })
    };
    let reason = "the nodes are already members";
    let unchanged = Unchanged { settings, connection, reason, is_own_change: &adds_member };
    unchanged.finish(&args.propose.apply).await
}

pub(crate) async fn remove(
    settings: &Settings,
    connection: &Connection,
    args: RemoveNodesArgs,
) -> Result<Exit, Failure> {
    let dead = args.dead;
    let mut removals =
        Vec::from_iter(args.nodes.iter().map(|node| RemoveNode { node: node.clone(), dead }));
    if args.if_exists {
        removals = omit_absent_nodes(connection, removals).await?;
    }
    if removals.is_empty() {
        let removes_node = |line: &str| {
            parse_removed_node(line).is_some_and(|name| args.nodes.iter().any(|node| node == name))
        };
        let reason = &format!("not in the cluster: {}", args.nodes.join(", "));
        let unchanged = Unchanged { settings, connection, reason, is_own_change: &removes_node };
        return unchanged.finish_proposal(args.propose).await;
    }

    let changes = removals.into_iter().map(ChangeKind::Remove).collect();
    propose::propose(settings, connection, changes, args.propose).await
}

/// Returns the removals that still have an effect.
async fn omit_absent_nodes(
    connection: &Connection,
    requested: Vec<RemoveNode>,
) -> Result<Vec<RemoveNode>, Failure> {
    let layout = ring::fetch_layout(connection).await?;
    let mut removals = Vec::new();
    for removal in requested {
        let is_member = layout.members.iter().any(|member| member.name == removal.node);
        if is_member || (removal.dead && is_leaving_gracefully(connection, &removal).await?) {
            removals.push(removal);
        }
    }
    Ok(removals)
}

/// Returns whether a node that is no longer in the layout can still be declared dead.
async fn is_leaving_gracefully(
    connection: &Connection,
    removal: &RemoveNode,
) -> Result<bool, Failure> {
    let change = v1::Change { change: Some(ChangeKind::Remove(removal.clone())) };
    match propose::create_plan(connection, vec![change]).await {
        Err(failure) if failure.code() == "NODE_UNKNOWN" => Ok(false),
        plan => Ok(!plan?.lines.is_empty()),
    }
}

pub(crate) async fn replace(
    settings: &Settings,
    connection: &Connection,
    args: ReplaceNodeArgs,
) -> Result<Exit, Failure> {
    let (name, address) = args.with;
    let with = NewMember {
        name,
        address: with_port(&address),
        region: String::new(), // a replacement inherits the region
        zone: args.zone.unwrap_or_default(),
        weight: args.weight.unwrap_or_default(),
    };
    let replace = ReplaceNode { node: args.node, with: Some(with), dead: args.dead };
    propose::propose(settings, connection, vec![ChangeKind::Replace(replace)], args.propose).await
}

pub(crate) async fn set(
    settings: &Settings,
    connection: &Connection,
    args: SetNodeArgs,
) -> Result<Exit, Failure> {
    let NodeAttributes { weight, zone, address } = args.what;
    let address = address.map(|address| with_port(&address));
    let set = SetNode { node: args.node, weight, zone, address };
    propose::propose(settings, connection, vec![ChangeKind::Set(set)], args.propose).await
}

pub(crate) async fn rebalance(
    settings: &Settings,
    connection: &Connection,
    args: RebalanceArgs,
) -> Result<Exit, Failure> {
    if let Some(threshold) = args.threshold {
        let view = connection.fetch_view().await?;
        if let Some(report) = describe_if_balanced(&view, threshold) {
            return print_empty_plan(settings, connection, &view, &args.apply, &report).await;
        }
    }
    let changes = vec![ChangeKind::Rebalance(v1::Rebalance {})];
    propose::plan_and_apply(settings, connection, changes, None, args.apply, args.throttle).await
}

/// Returns a message stating that the cluster is balanced, or `None` if any node deviates from its
/// fair share by more than `threshold`.
fn describe_if_balanced(view: &ClusterView, threshold: f64) -> Option<String> {
    let far = |node: &NodeView| node.ownership.map_or(0.0, |it| it.deviation_max);
    let worst = view.nodes.iter().max_by(|a, b| far(a).total_cmp(&far(b)))?;
    let off = far(worst);
    (off <= threshold).then(|| {
        format!(
            "the cluster is balanced; {} has the largest deviation from its fair share: {:.1}%",
            worst.name,
            off * 100.0
        )
    })
}

pub(crate) async fn drain(
    settings: &Settings,
    connection: &Connection,
    args: DrainArgs,
) -> Result<Exit, Failure> {
    let view = connection.fetch_node_view(&args.node).await?;
    nodes::find_node(&view, &args.node)?;
    let safe =
        safety::fetch_verified_safety(connection, &view, |name| name == args.node).await.ok();
    let safe = safe.and_then(|nodes| nodes.into_iter().find(|node| node.node == args.node));
    let details =
        safe.map(|safe| format!("  safe to stop  {}", safety::describe_stop_safety(&safe)));
    let question = ConfirmationPrompt {
        action: format!("draining {}", args.node),
        details: details.into_iter().collect(),
        prompt: format!("Drain {} in cluster {}?", args.node, view.name),
    };
    confirm(settings, question).await?;
    let mut requests = set_draining(connection, &args.node, true).await?.requests;
    let mut poller = Poller::new(settings.wait_timeout);
    while args.wait && requests > 0 {
        if !poller.sleep_until_next_poll().await {
            let count = counted(u64::from(requests), "request");
            let message = format!("{} still has {count} in flight", args.node);
            return Err(Failure::new(Exit::TimedOut, "WAIT_TIMED_OUT", message)
                .state("the node rejects new requests and is finishing the remaining ones")
                .advice(format!("kvctl nodes drain {} --wait --yes", quoted(&args.node))));
        }
        let reply = set_draining(connection, &args.node, true).await;
        if let Some(reply) = poller.handle_poll_result(connection, reply).await? {
            requests = reply.requests;
        }
    }
    print_drain_status(settings, &view, "kvctl.nodes.drain/v1", args.node, true, requests)
}

pub(crate) async fn undrain(
    settings: &Settings,
    connection: &Connection,
    node: String,
) -> Result<Exit, Failure> {
    let view = connection.fetch_node_view(&node).await?;
    nodes::find_node(&view, &node)?;
    let question = ConfirmationPrompt {
        action: format!("undraining {node}"),
        details: Vec::new(),
        prompt: format!("Allow {node} in cluster {} to accept client requests again?", view.name),
    };
    confirm(settings, question).await?;
    let requests = set_draining(connection, &node, false).await?.requests;
    print_drain_status(settings, &view, "kvctl.nodes.undrain/v1", node, false, requests)
}

pub(super) async fn set_draining(
    connection: &Connection,
    node: &str,
    on: bool,
) -> Result<DrainReply, Failure> {
    let action = if on { "draining" } else { "undraining" };
    // Draining is idempotent, so it is retried like a read.
    connection
        .call(&format!("{action} {node}"), RetryPolicy::Read, |_| DrainRequest {
            node: node.to_owned(),
            on,
        })
        .await
}

fn print_drain_status(
    settings: &Settings,
    view: &ClusterView,
    schema: &'static str,
    node: String,
    draining: bool,
    requests: u32,
) -> Result<Exit, Failure> {
    let mut table = Table::new(&["NODE", "DRAINING", "REQUESTS"]);
    let word = if draining { "yes" } else { "no" };
    table.add_row(vec![node.as_str().into(), word.into(), requests.to_string().into()]);
    let names = Names::one(node.clone());
    let data = DrainStatus { node, draining, requests };
    let envelope = &Envelope::from_view(schema, view, data);
    CommandResult { envelope, heading: String::new(), table, names }.print(settings)?;
    Ok(Exit::Ok)
}

pub(crate) async fn wait(
    settings: &Settings,
    connection: &Connection,
    args: WaitNodeArgs,
) -> Result<Exit, Failure> {
    let start = Instant::now();
    let mut poller = Poller::awaiting_startup(settings.wait_timeout);
    let mut noted = start;
    loop {
        let view = fetch_wait_view(connection, &args).await;
        let mut missing = WaitReason::Cluster("no node is responding".to_owned());
        if let Some(view) = poller.handle_poll_result(connection, view).await? {
            match find_unmet_condition(&view, &args)? {
                None => return print_wait_result(settings, &view, args, start.elapsed()),
                Some(lacking) => missing = lacking,
            }
            if is_up_but_unresponsive(&view, &args.node) {
                connection.switch_node().await;
            }
        }
        if noted.elapsed() >= PROGRESS_INTERVAL {
            noted = Instant::now();
            print_note(
                settings,
                &format!("{} {}", format_time_of_day(now_ms()), missing.to_sentence(&args.node)),
            );
        }
        if !poller.sleep_until_next_poll().await {
            let limit = duration::format(settings.wait_timeout.unwrap_or_default());
            let message = format!(
                "{} is not {} after {limit}",
                args.node,
                describe_wait_condition(args.target)
            );
            let why = match settings.format.is_json() {
                true => missing.into_json_text(),
                false => missing.to_sentence(&args.node),
            };
            return Err(Failure::new(Exit::TimedOut, "WAIT_TIMED_OUT", message).why(why).advice(
                format!(
                    "start any node that is down, or increase --timeout\nkvctl nodes show {}",
                    quoted(&args.node)
                ),
            ));
        }
    }
}

/// Probes the awaited node. Its co-replicas matter only once the node itself appears to be in sync.
async fn fetch_wait_view(
    connection: &Connection,
    args: &WaitNodeArgs,
) -> Result<ClusterView, Failure> {
    let view = fresh_view::fetch_nodes(connection, &[args.node.as_str()]).await?;
    let is_met = matches!(find_unmet_condition(&view, args), Ok(None));
    if is_met && args.target == WaitCondition::InSync {
        return fresh_view::add_co_replicas(connection, view).await;
    }
    Ok(view)
}

/// Returns the reason why the wait condition is not met yet, or `None` if it is met.
fn find_unmet_condition(
    view: &ClusterView,
    args: &WaitNodeArgs,
) -> Result<Option<WaitReason>, Failure> {
    if args.target == WaitCondition::Left {
        let there = view.nodes.iter().any(|node| node.name == args.node);
        return Ok(there.then(|| WaitReason::Node("is still in the cluster".to_owned())));
    }
    let node = nodes::find_node(view, &args.node)?;
    Ok(match args.target {
        WaitCondition::Up | WaitCondition::Left => explain_not_up(node).map(WaitReason::Node),
        WaitCondition::InSync => explain_not_in_sync(view, node),
    })
}

/// Returns whether a node is marked as up but did not respond to a probe. Such a node may be
/// healthy and merely unreachable from the node that sent the probe.
fn is_up_but_unresponsive(view: &ClusterView, name: &str) -> bool {
    let mut nodes = view.nodes.iter().filter(|node| node.name == name);
    nodes.any(|node| node.state() == NodeState::Up && !node.silent.is_empty())
}

fn explain_not_up(node: &NodeView) -> Option<String> {
    if node.state() != NodeState::Up {
        return Some(format!("is {}", node_json::state_name(node.state())));
    }
    fresh_view::describe_unreliability(node)
}

/// Returns the reason why a node has not caught up, as a sentence.
pub(super) fn describe_catch_up(view: &ClusterView, node: &NodeView) -> Option<String> {
    explain_not_in_sync(view, node).map(|reason| reason.to_sentence(&node.name))
}

fn explain_not_in_sync(view: &ClusterView, node: &NodeView) -> Option<WaitReason> {
    if let Some(state) = explain_not_up(node) {
        return Some(WaitReason::Node(state));
    }
    let membership = node_json::membership_name(node.membership());
    if membership != node_json::MEMBER {
        return Some(WaitReason::Node(format!("is {membership}")));
    }
    if node.stats.as_ref().is_some_and(|stats| stats.lost_data) {
        return Some(WaitReason::Node("lost data and is not in sync yet".to_owned()));
    }
    // An unresponsive node may hold hints for this node.
    if let Some(sentence) = fresh_view::describe_unreliable_nodes(view) {
        return Some(WaitReason::Cluster(sentence));
    }
    // A node without a connection to this node cannot tolerate the loss of another node.
    if let Some(state) = describe_missing_link(view, node) {
        return Some(WaitReason::Node(state));
    }
    let reason = match Lag::from_node(node) {
        Lag::Since { at_ms, .. } => {
            let age = view.observed_at_ms.saturating_sub(at_ms);
            format!("lags by {}", duration::format(Duration::from_millis(age)))
        }
        Lag::InSync => return None,
        Lag::Unknown | Lag::NoneReported => "may be missing writes".to_owned(),
    };
    Some(WaitReason::Node(match node.lag.as_ref().filter(|lag| !lag.unheard.is_empty()) {
        Some(lag) => format!("{reason}; {}", describe_blocking_nodes(&lag.unheard)),
        None => reason,
    }))
}

/// Names the nodes that have not reported whether they hold hints for the awaited node.
fn describe_blocking_nodes(names: &[String]) -> String {
    const NAMES_MAX: usize = 8;
    let mut list = names[..names.len().min(NAMES_MAX)].join(", ");
    if names.len() > NAMES_MAX {
        list += &format!(" and {} more", names.len() - NAMES_MAX);
    }
    format!("{list} (down or unreachable) may hold hints for it")
}

/// Checks that `node` has a peer connection to and from every other live node. Returns a
/// description of a missing connection, or `None` if all are present.
fn describe_missing_link(view: &ClusterView, node: &NodeView) -> Option<String> {
    let reports_no_link = |of: &NodeView, by: &NodeView| {
        let report = of.seen_by.iter().find(|report| report.node == by.name);
        report.is_some_and(|report| report.since_ms > 0 && !report.linked) // 0 means that it has not reported
    };
    let others = view.nodes.iter().filter(|other| other.name != node.name);
    let mut up = others.filter(|other| other.state() == NodeState::Up);
    up.find_map(|other| match (reports_no_link(node, other), reports_no_link(other, node)) {
        (true, _) => Some(format!("has no connection from {}", other.name)),
        (_, true) => Some(format!("has no connection to {}", other.name)),
        _ => None,
    })
}

fn describe_wait_condition(target: WaitCondition) -> &'static str {
    match target {
        WaitCondition::Up => "up",
        WaitCondition::InSync => "in sync",
        WaitCondition::Left => "gone",
    }
}

fn print_wait_result(
    settings: &Settings,
    view: &ClusterView,
    args: WaitNodeArgs,
    waited: Duration,
) -> Result<Exit, Failure> {
    let target = match args.target {
        WaitCondition::Up => "up",
        WaitCondition::InSync => "in_sync",
        WaitCondition::Left => "left",
    };
    let mut table = Table::new(&["NODE", "STATE", "WAITED"]).with_tsv_name("STATE", "is");
    let state = describe_wait_condition(args.target);
    table.add_row(vec![args.node.as_str().into(), state.into(), duration::format(waited).into()]);
    let names = Names::one(args.node.clone());
    let waited_ms = waited.as_millis() as u64;
    let data = WaitResult { node: args.node, target, waited_ms };
    let envelope = &Envelope::from_view("kvctl.nodes.wait/v1", view, data);
    CommandResult { envelope, heading: String::new(), table, names }.print(settings)?;
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{Lag, Membership};

    fn make_view(node: NodeView) -> ClusterView {
        let name = "n1".to_owned();
        ClusterView {
            nodes: vec![NodeView { name, ..node }],
            observed_at_ms: 60_000,
            ..Default::default()
        }
    }

    fn find_unmet_condition_for_node(node: NodeView, target: WaitCondition) -> Option<String> {
        let args = WaitNodeArgs { node: "n1".into(), target };
        find_unmet_condition(&make_view(node), &args).unwrap().map(WaitReason::into_json_text)
    }

    #[test]
    fn wait_reason_has_exactly_one_subject() {
        let explain = |view: &ClusterView, target: WaitCondition| {
            let args = WaitNodeArgs { node: "n1".into(), target };
            find_unmet_condition(view, &args).unwrap().unwrap().to_sentence("n1")
        };
        let down = make_view(NodeView { state: NodeState::Down as i32, ..Default::default() });
        assert_eq!(explain(&down, WaitCondition::Up), "n1 is down");
        assert_eq!(explain(&down, WaitCondition::Left), "n1 is still in the cluster");
        let up = NodeView { state: NodeState::Up as i32, ..Default::default() };
        let mut view = make_view(up.clone());
        view.nodes.push(NodeView { name: "n2".into(), silent: "timed out".into(), ..up });
        assert_eq!(explain(&view, WaitCondition::InSync), "n2 is not responding: timed out");
    }

    #[test]
    fn in_sync_requires_a_live_member_whose_lag_is_known_to_be_zero() {
        let up = NodeState::Up as i32;
        let member = Membership::Member as i32;
        let lag = |since_ms, unheard: &[&str]| {
            let unheard = unheard.iter().map(|name| (*name).to_owned()).collect();
            Some(Lag { since_ms, unheard, ..Default::default() })
        };
        let node = |lag| NodeView { state: up, membership: member, lag, ..Default::default() };
        let missing = |node| find_unmet_condition_for_node(node, WaitCondition::InSync);
        assert_eq!(missing(node(lag(0, &[]))), None);
        assert_eq!(missing(node(lag(50_000, &[]))).unwrap(), "lags by 10s");
        assert_eq!(
            missing(node(lag(0, &["n2"]))).unwrap(),
            "may be missing writes; n2 (down or unreachable) may hold hints for it"
        );
        assert!(missing(node(lag(50_000, &["n2"; 10]))).unwrap().contains("n2 and 2 more"));
        assert_eq!(missing(node(None)).unwrap(), "may be missing writes");
        let joining = Membership::Joining as i32;
        let joining = NodeView { membership: joining, ..node(lag(0, &[])) };
        assert_eq!(missing(joining.clone()).unwrap(), "is joining");
        assert_eq!(find_unmet_condition_for_node(joining, WaitCondition::Up), None);
        let down = NodeView { state: NodeState::Down as i32, ..node(lag(0, &[])) };
        assert_eq!(missing(down).unwrap(), "is down");
    }

    #[test]
    fn absent_node_satisfies_left_and_fails_other_conditions_as_not_found() {
        let empty = ClusterView::default();
        let args = |target| WaitNodeArgs { node: "n1".into(), target };
        assert_eq!(find_unmet_condition(&empty, &args(WaitCondition::Left)).unwrap(), None);
        assert_eq!(
            find_unmet_condition(&empty, &args(WaitCondition::Up)).unwrap_err().exit,
            Exit::NotFound
        );
        assert!(find_unmet_condition_for_node(NodeView::default(), WaitCondition::Left).is_some());
    }

    #[test]
    fn balance_depends_on_the_largest_deviation() {
        let node = |deviation_max| NodeView {
            ownership: Some(v1::Ownership { deviation_max, ..Default::default() }),
            ..Default::default()
        };
        let view = ClusterView { nodes: vec![node(0.0), node(0.08)], ..Default::default() };
        assert!(describe_if_balanced(&view, 0.05).is_none());
        assert!(describe_if_balanced(&view, 0.09).unwrap().contains("8.0%"));
    }
}
