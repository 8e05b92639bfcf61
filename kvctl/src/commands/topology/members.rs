//! `nodes add|remove|replace|set|drain|undrain|wait` and `rebalance`: membership changes.

use super::init::members;
use super::propose;
use crate::args::{
    Add, Apply, Attributes, Drain, Rebalance, Remove, Replace, Set, WaitFor, WaitNode,
};
use crate::commands::cluster::{fresh_view, lag, nodes, safety};
use crate::config::Settings;
use crate::confirm::{Question, confirm};
use crate::connection::{Connection, Kind};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{Answer, Envelope, note};
use crate::poller::Poller;
use crate::time::{now_ms, time_of_day};
use proto::duration;
use proto::format::counted;
use proto::profile::with_port;
use proto::shell::quoted;
use proto::v1::change::Change as Wanted;
use proto::v1::{
    self, ClusterView, DrainReply, DrainRequest, NewMember, NodeState, NodeView, RemoveNode,
    ReplaceNode, SetNode,
};
use schemars::JsonSchema;
use serde::Serialize;
use std::time::{Duration, Instant};

/// Interval between progress messages while waiting.
const NOTE_EVERY: Duration = Duration::from_secs(10);

/// A node's drain state and its remaining requests, in JSON output.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Drained {
    node: String,
    draining: bool,
    requests: u32,
}

/// The JSON output of `nodes wait`.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Waited {
    node: String,
    #[serde(rename = "for")]
    target: &'static str,
    waited_ms: u64,
}

pub(crate) async fn add(
    settings: &Settings,
    connection: &Connection,
    args: Add,
) -> Result<Exit, Failure> {
    let members = members(&args.members, &args.zone, &args.weight)?;
    let wanted = members.into_iter().map(Wanted::Add).collect();
    propose::propose(settings, connection, wanted, args.propose).await
}

pub(crate) async fn remove(
    settings: &Settings,
    connection: &Connection,
    args: Remove,
) -> Result<Exit, Failure> {
    let dead = args.dead;
    let wanted = args.nodes.into_iter().map(|node| Wanted::Remove(RemoveNode { node, dead }));
    propose::propose(settings, connection, wanted.collect(), args.propose).await
}

pub(crate) async fn replace(
    settings: &Settings,
    connection: &Connection,
    args: Replace,
) -> Result<Exit, Failure> {
    let (name, address) = args.with;
    let with = NewMember {
        name,
        address: with_port(&address),
        zone: args.zone.unwrap_or_default(),
        weight: args.weight.unwrap_or_default(),
    };
    let replace = ReplaceNode { node: args.node, with: Some(with), dead: args.dead };
    propose::propose(settings, connection, vec![Wanted::Replace(replace)], args.propose).await
}

pub(crate) async fn set(
    settings: &Settings,
    connection: &Connection,
    args: Set,
) -> Result<Exit, Failure> {
    let Attributes { weight, zone, address } = args.what;
    let address = address.map(|address| with_port(&address));
    let set = SetNode { node: args.node, weight, zone, address };
    propose::propose(settings, connection, vec![Wanted::Set(set)], args.propose).await
}

pub(crate) async fn rebalance(
    settings: &Settings,
    connection: &Connection,
    args: Rebalance,
) -> Result<Exit, Failure> {
    if let Some(threshold) = args.threshold {
        let view = connection.view().await?;
        if let Some(said) = balanced(&view, threshold) {
            return nothing_to_do(settings, connection, &view, &args.apply, &said).await;
        }
    }
    let wanted = vec![Wanted::Rebalance(v1::Rebalance {})];
    propose::change(settings, connection, wanted, None, args.apply, args.throttle).await
}

/// Prints an empty plan and the reason why no change is needed.
async fn nothing_to_do(
    settings: &Settings,
    connection: &Connection,
    view: &ClusterView,
    apply: &Apply,
    said: &str,
) -> Result<Exit, Failure> {
    note(settings, said);
    let plan = crate::plan_file::Plan::of_nothing(view);
    propose::decide(settings, connection, view, &plan, apply, None).await
}

/// Returns a message if every node is within `threshold` of its fair share.
fn balanced(view: &ClusterView, threshold: f64) -> Option<String> {
    let far = |node: &NodeView| match node.fair_ratio {
        fair if fair > 0.0 => (node.share_ratio / fair - 1.0).abs(),
        _ => 0.0,
    };
    let worst = view.nodes.iter().max_by(|a, b| far(a).total_cmp(&far(b)))?;
    let off = far(worst);
    (off <= threshold).then(|| {
        format!("the cluster is balanced; {} has the largest deviation from its fair share: {:.1}%", worst.name, off * 100.0)
    })
}

pub(crate) async fn drain(
    settings: &Settings,
    connection: &Connection,
    args: Drain,
) -> Result<Exit, Failure> {
    let view = connection.view().await?;
    nodes::find(&view, &args.node)?;
    let safe = safety::of_nodes(connection).await.ok();
    let safe = safe.and_then(|reply| reply.nodes.into_iter().find(|node| node.node == args.node));
    let details = safe.map(|safe| format!("  safe to stop  {}", safety::words(&safe)));
    let question = Question {
        what: format!("draining {}", args.node),
        details: details.into_iter().collect(),
        ask: format!("Drain {} in cluster {}?", args.node, view.name),
    };
    confirm(settings, question).await?;
    let mut requests = ask(connection, &args.node, true).await?.requests;
    let mut poller = Poller::new(settings.wait_timeout);
    while args.wait && requests > 0 {
        if !poller.pause().await {
            let count = counted(u64::from(requests), "request");
            let what = format!("{} still has {count} in flight", args.node);
            return Err(Failure::new(Exit::TimedOut, "WAIT_TIMED_OUT", what)
                .state("the node rejects new requests and is finishing the remaining ones")
                .advice(format!("kvctl nodes drain {} --wait --yes", quoted(&args.node))));
        }
        let reply = ask(connection, &args.node, true).await;
        if let Some(reply) = poller.bear(connection, reply).await? {
            requests = reply.requests;
        }
    }
    print_drained(settings, &view, "kvctl.nodes.drain/v1", args.node, true, requests)
}

pub(crate) async fn undrain(
    settings: &Settings,
    connection: &Connection,
    node: String,
) -> Result<Exit, Failure> {
    let view = connection.view().await?;
    nodes::find(&view, &node)?;
    let question = Question {
        what: format!("undraining {node}"),
        details: Vec::new(),
        ask: format!("Allow {node} in cluster {} to accept client requests again?", view.name),
    };
    confirm(settings, question).await?;
    let requests = ask(connection, &node, false).await?.requests;
    print_drained(settings, &view, "kvctl.nodes.undrain/v1", node, false, requests)
}

async fn ask(connection: &Connection, node: &str, on: bool) -> Result<DrainReply, Failure> {
    let doing = if on { "draining" } else { "undraining" };
    // Draining is idempotent, so it is retried like a read.
    connection
        .call(&format!("{doing} {node}"), Kind::Read, |_| DrainRequest {
            node: node.to_owned(),
            on,
        })
        .await
}

fn print_drained(
    settings: &Settings,
    view: &ClusterView,
    schema: &'static str,
    node: String,
    draining: bool,
    requests: u32,
) -> Result<Exit, Failure> {
    let mut table = Table::new(&["NODE", "DRAINING", "REQUESTS"]);
    let word = if draining { "yes" } else { "no" };
    table.row(vec![node.as_str().into(), word.into(), requests.to_string().into()]);
    let names = vec![node.clone()];
    let data = Drained { node, draining, requests };
    let envelope = &Envelope::of_view(schema, view, data);
    Answer { envelope, heading: String::new(), table, names }.print(settings)?;
    Ok(Exit::Ok)
}

pub(crate) async fn wait(
    settings: &Settings,
    connection: &Connection,
    args: WaitNode,
) -> Result<Exit, Failure> {
    let start = Instant::now();
    let mut poller = Poller::from_the_start(settings.wait_timeout);
    let mut noted = start;
    loop {
        let view = fresh_view::view(connection).await;
        let mut missing = "no node is responding".to_owned();
        if let Some(view) = poller.bear(connection, view).await? {
            match lacks(&view, &args)? {
                None => return print_waited(settings, &view, args, start.elapsed()),
                Some(lacking) => missing = lacking,
            }
            if is_up_for_others(&view, &args.node) {
                connection.leave_node().await;
            }
        }
        if noted.elapsed() >= NOTE_EVERY {
            noted = Instant::now();
            note(settings, &format!("{} {} {missing}", time_of_day(now_ms()), args.node));
        }
        if !poller.pause().await {
            let limit = duration::format(settings.wait_timeout.unwrap_or_default());
            let what = format!("{} is not {} after {limit}", args.node, target_name(args.target));
            return Err(Failure::new(Exit::TimedOut, "WAIT_TIMED_OUT", what)
                .why(missing)
                .advice(format!("increase --timeout\nkvctl nodes show {}", quoted(&args.node))));
        }
    }
}

/// Returns the reason why the wait condition is not met yet, or `None` if it is met.
fn lacks(view: &ClusterView, args: &WaitNode) -> Result<Option<String>, Failure> {
    if args.target == WaitFor::Left {
        let there = view.nodes.iter().any(|node| node.name == args.node);
        return Ok(there.then(|| "is still in the cluster".to_owned()));
    }
    let node = nodes::find(view, &args.node)?;
    Ok(match args.target {
        WaitFor::Up | WaitFor::Left => not_up(node),
        WaitFor::InSync => not_in_sync(view, node),
    })
}

/// Returns whether a node is considered up but silent, in which case only the connected node may be
/// unable to reach it.
fn is_up_for_others(view: &ClusterView, name: &str) -> bool {
    let mut nodes = view.nodes.iter().filter(|node| node.name == name);
    nodes.any(|node| node.state() == NodeState::Up && !node.silent.is_empty())
}

fn not_up(node: &NodeView) -> Option<String> {
    if node.state() != NodeState::Up {
        return Some(format!("is {}", nodes::state_name(node.state())));
    }
    fresh_view::goes(node)
}

fn not_in_sync(view: &ClusterView, node: &NodeView) -> Option<String> {
    if let Some(words) = not_up(node) {
        return Some(words);
    }
    let membership = nodes::membership_name(node.membership());
    if membership != nodes::MEMBER {
        return Some(format!("is {membership}"));
    }
    if node.stats.as_ref().is_some_and(|stats| stats.lost_data) {
        return Some("lost data and is not in sync yet".to_owned());
    }
    // An unresponsive node may hold hints for this node. A node without a connection to this node
    // cannot tolerate the loss of another node.
    if let Some(words) = fresh_view::doubt(view).or_else(|| unlinked(view, node)) {
        return Some(words);
    }
    match &node.lag {
        Some(lag) if lag.since_ms > 0 => {
            let age = view.observed_at_ms.saturating_sub(lag.since_ms);
            Some(format!("lags by {}", duration::format(Duration::from_millis(age))))
        }
        Some(lag) if lag::is_known(lag) => None,
        _ => Some("may be missing writes".to_owned()),
    }
}

/// Describes a missing connection, in either direction, between this node and another node that is
/// up.
fn unlinked(view: &ClusterView, node: &NodeView) -> Option<String> {
    let says_no = |of: &NodeView, by: &NodeView| {
        let said = of.seen_by.iter().find(|said| said.node == by.name);
        said.is_some_and(|said| said.since_ms > 0 && !said.linked) // 0 means that it has not reported
    };
    let others = view.nodes.iter().filter(|other| other.name != node.name);
    let mut up = others.filter(|other| other.state() == NodeState::Up);
    up.find_map(|other| match (says_no(node, other), says_no(other, node)) {
        (true, _) => Some(format!("has no connection from {}", other.name)),
        (_, true) => Some(format!("has no connection to {}", other.name)),
        _ => None,
    })
}

fn target_name(target: WaitFor) -> &'static str {
    match target {
        WaitFor::Up => "up",
        WaitFor::InSync => "in sync",
        WaitFor::Left => "gone",
    }
}

fn print_waited(
    settings: &Settings,
    view: &ClusterView,
    args: WaitNode,
    waited: Duration,
) -> Result<Exit, Failure> {
    let target = match args.target {
        WaitFor::Up => "up",
        WaitFor::InSync => "in_sync",
        WaitFor::Left => "left",
    };
    let mut table = Table::new(&["NODE", "STATE", "WAITED"]).with_tsv_name("STATE", "is");
    let state = target_name(args.target);
    table.row(vec![args.node.as_str().into(), state.into(), duration::format(waited).into()]);
    let names = vec![args.node.clone()];
    let waited_ms = waited.as_millis() as u64;
    let data = Waited { node: args.node, target, waited_ms };
    let envelope = &Envelope::of_view("kvctl.nodes.wait/v1", view, data);
    Answer { envelope, heading: String::new(), table, names }.print(settings)?;
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{Lag, Membership};

    fn view(node: NodeView) -> ClusterView {
        let name = "n1".to_owned();
        ClusterView {
            nodes: vec![NodeView { name, ..node }],
            observed_at_ms: 60_000,
            ..Default::default()
        }
    }

    fn lacking(node: NodeView, target: WaitFor) -> Option<String> {
        lacks(&view(node), &WaitNode { node: "n1".into(), target }).unwrap()
    }

    #[test]
    fn in_sync_is_a_member_that_is_up_and_known_to_lack_nothing() {
        let up = NodeState::Up as i32;
        let member = Membership::Member as i32;
        let lag = |since_ms, unheard: &[&str]| {
            let unheard = unheard.iter().map(|name| (*name).to_owned()).collect();
            Some(Lag { since_ms, unheard, ..Default::default() })
        };
        let node = |lag| NodeView { state: up, membership: member, lag, ..Default::default() };
        let missing = |node| lacking(node, WaitFor::InSync);
        assert_eq!(missing(node(lag(0, &[]))), None);
        assert_eq!(missing(node(lag(50_000, &[]))).unwrap(), "lags by 10s");
        assert_eq!(missing(node(lag(0, &["n2"]))).unwrap(), "may be missing writes");
        assert_eq!(missing(node(None)).unwrap(), "may be missing writes");
        let joining = Membership::Joining as i32;
        let joining = NodeView { membership: joining, ..node(lag(0, &[])) };
        assert_eq!(missing(joining.clone()).unwrap(), "is joining");
        assert_eq!(lacking(joining, WaitFor::Up), None);
        let down = NodeView { state: NodeState::Down as i32, ..node(lag(0, &[])) };
        assert_eq!(missing(down).unwrap(), "is down");
    }

    #[test]
    fn who_is_not_there_has_left_and_is_otherwise_unknown() {
        let empty = ClusterView::default();
        let args = |target| WaitNode { node: "n1".into(), target };
        assert_eq!(lacks(&empty, &args(WaitFor::Left)).unwrap(), None);
        assert_eq!(lacks(&empty, &args(WaitFor::Up)).unwrap_err().exit, Exit::NotFound);
        assert!(lacking(NodeView::default(), WaitFor::Left).is_some());
    }

    #[test]
    fn balance_is_judged_by_the_node_furthest_off() {
        let node = |share_ratio| NodeView { share_ratio, fair_ratio: 0.5, ..Default::default() };
        let view = ClusterView { nodes: vec![node(0.5), node(0.46)], ..Default::default() };
        assert!(balanced(&view, 0.05).is_none());
        assert!(balanced(&view, 0.09).unwrap().contains("8.0%"));
    }
}
