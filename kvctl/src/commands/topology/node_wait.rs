//! `nodes wait`: waits until a node is up, is in sync or has left the cluster.

use crate::command::{Properties, READ, Run};
use crate::commands::cluster::{fresh_view, node_json, nodes};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope, Names, Schema, print_note};
use crate::poller::Poller;
use crate::time::{format_time_of_day, now_ms};
use clap::{Args, ValueEnum};
use proto::duration;
use proto::lag::Lag;
use proto::shell::quoted;
use proto::v1::{ClusterView, NodeState, NodeView};
use schemars::JsonSchema;
use serde::Serialize;
use std::time::{Duration, Instant};

const SCHEMA: Schema = Schema::enveloped::<WaitResult>("kvctl.nodes.wait/v1");

/// Interval between progress messages while waiting.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The JSON output of `nodes wait`.
#[derive(Debug, JsonSchema, Serialize)]
struct WaitResult {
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

/// Wait until a node is up, is in sync, or has left the cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Exits 7 if --timeout expires first.

Examples:
  kvctl nodes wait n4 --for up --timeout 2m
  kvctl nodes wait n4 --for in-sync
  kvctl nodes wait n4 --for left")]
pub(crate) struct WaitNodeArgs {
    /// Name of the node
    #[arg(value_name = "NODE")]
    pub node: String,
    /// Condition to wait for
    #[arg(long = "for", value_enum, value_name = "CONDITION")]
    pub target: WaitCondition,
}

/// The condition that `nodes wait` waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum WaitCondition {
    /// The node is up
    Up,
    /// The node is up, has received all its data, and is not missing any writes
    InSync,
    /// The node is no longer a cluster member
    Left,
}

impl Run for WaitNodeArgs {
    const PROPERTIES: Properties = READ.waiting();
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let start = Instant::now();
        let mut poller = Poller::awaiting_startup(settings.wait_timeout);
        let mut noted = start;
        loop {
            let view = fetch_wait_view(connection, &self).await;
            let mut missing = WaitReason::Cluster("no node is responding".to_owned());
            if let Some(view) = poller.handle_poll_result(connection, view).await? {
                match find_unmet_condition(&view, &self)? {
                    None => return print_wait_result(settings, &view, self, start.elapsed()),
                    Some(lacking) => missing = lacking,
                }
                if is_up_but_unresponsive(&view, &self.node) {
                    connection.switch_node().await;
                }
            }
            if noted.elapsed() >= PROGRESS_INTERVAL {
                noted = Instant::now();
                print_note(
                    settings,
                    &format!(
                        "{} {}",
                        format_time_of_day(now_ms()),
                        missing.to_sentence(&self.node)
                    ),
                );
            }
            if !poller.sleep_until_next_poll().await {
                let limit = duration::format(settings.wait_timeout.unwrap_or_default());
                let message = format!(
                    "{} is not {} after {limit}",
                    self.node,
                    describe_wait_condition(self.target)
                );
                let why = match settings.format.is_json() {
                    true => missing.into_json_text(),
                    false => missing.to_sentence(&self.node),
                };
                return Err(Failure::new(Exit::TimedOut, "WAIT_TIMED_OUT", message)
                    .why(why)
                    .advice(format!(
                        "start any node that is down, or increase --timeout\nkvctl nodes show {}",
                        quoted(&self.node)
                    )));
            }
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
    let envelope = &Envelope::from_view(SCHEMA.name, view, data);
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
}
