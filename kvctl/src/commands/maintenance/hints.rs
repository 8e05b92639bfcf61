//! `hints list|pause|resume|replay|drop`: manages hinted handoff.

use crate::advice;
use crate::command::{CHANGE, Properties, READ, Run};
use crate::config::Settings;
use crate::confirm::{confirm_if_protected, confirmation_flag, format_target};
use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{CommandResult, Envelope, Schema, print_note};
use crate::poller::Poller;
use crate::time::{format_rfc3339, now_ms};
use clap::{Args, ValueEnum};
use proto::format::size;
use proto::v1::{HintAction, HintDropState, HintView, HintsReply, HintsRequest, NodeHints};
use proto::{duration, natural};
use schemars::JsonSchema;
use serde::Serialize;
use std::time::Duration;

const SCHEMA: Schema = Schema::enveloped::<Vec<HintJson>>("kvctl.hints/v1");

/// The lowest protocol level at which nodes keep the hints that may be the only copy of a write.
const SAFE_DROP_LEVEL: u32 = 13;

/// The JSON output for the hints that one node stores on behalf of another node.
#[derive(Debug, JsonSchema, Serialize)]
struct HintJson {
    node: String,
    target: Option<String>,
    state: &'static str,
    keys: String,
    bytes: String,
    since: Option<String>,
    overflowed: bool,
    error: Option<String>,
}

/// A filter that selects hints.
pub(crate) struct HintFilter {
    /// The node that stores the hints.
    pub(crate) node: Option<String>,
    /// The node that the hints are destined for.
    pub(crate) target: Option<String>,
}

impl HintFilter {
    fn into_request(self, action: HintAction) -> HintsRequest {
        let (node, target) = (self.node.unwrap_or_default(), self.target.unwrap_or_default());
        HintsRequest { action: action.into(), node, target, allow_data_loss: false }
    }
}

/// List pending hints, grouped by the node that stores them and their target node
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl hints list\n  kvctl hints list --for n2 -o json")]
pub(crate) struct HintFilterArgs {
    /// Show only hints stored on this node
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Show only hints destined for this node
    #[arg(long = "for", value_name = "NODE")]
    pub target: Option<String>,
}

impl Run for HintFilterArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let filter = HintFilter { node: self.node, target: self.target };
        run_action(settings, connection, HintAction::List, filter).await
    }
}

/// Pause hint delivery. Delivery resumes when you run `kvctl hints resume` or the node restarts
#[derive(Debug, Args)]
pub(crate) struct PauseHintsArgs {
    /// Pause delivery of only the hints stored on this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

impl Run for PauseHintsArgs {
    const PROPERTIES: Properties = CHANGE;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let filter = HintFilter { node: self.node, target: None };
        run_action(settings, connection, HintAction::Pause, filter).await
    }
}

/// Resume hint delivery
#[derive(Debug, Args)]
pub(crate) struct ResumeHintsArgs {
    /// Resume delivery of only the hints stored on this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

impl Run for ResumeHintsArgs {
    const PROPERTIES: Properties = CHANGE;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let filter = HintFilter { node: self.node, target: None };
        run_action(settings, connection, HintAction::Resume, filter).await
    }
}

/// Deliver pending hints now instead of waiting for the next automatic delivery
#[derive(Debug, Args)]
pub(crate) struct ReplayHintsArgs {
    /// Deliver only the hints stored on this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

impl Run for ReplayHintsArgs {
    const PROPERTIES: Properties = CHANGE;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let filter = HintFilter { node: self.node, target: None };
        run_action(settings, connection, HintAction::Replay, filter).await
    }
}

/// Discard the hints destined for a node. Requires --yes
#[derive(Debug, Args)]
#[command(after_help = "\
A hint can be the only copy of an acknowledged write, so each hint is first written to the replicas
of its key. If fewer than W of them store it, the hint is kept and the command exits with code 12.

Examples:
  kvctl hints drop --for n2 --yes")]
pub(crate) struct DropHintsArgs {
    /// Discard only hints stored on this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Discard the hints destined for this node
    #[arg(long = "for", value_name = "NODE")]
    target: String,
    /// Succeed if the node is not a member
    #[arg(long)]
    if_exists: bool,
    /// Discard the hints even if the named safety check fails
    #[arg(long, value_enum, value_name = "CHECK")]
    force: Option<HintCheck>,
}

/// A safety check of `hints drop` that `--force` can override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum HintCheck {
    /// Discard hints without writing them to the replicas, which can lose acknowledged writes
    DataLoss,
}

impl Run for DropHintsArgs {
    const PROPERTIES: Properties = CHANGE;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    /// Drops the hints that match the filter, waits for the outcome, and prints the remaining hints.
    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let Self { node, target, if_exists, force } = self;
        let filter = HintFilter { node, target: Some(target) };
        let allow_data_loss = force == Some(HintCheck::DataLoss);
        if !settings.yes {
            let effect = if allow_data_loss {
                "the writes that no replica has stored will be lost"
            } else {
                "the target node will miss these writes until anti-entropy repairs them"
            };
            connection.fetch_metadata().await?;
            let target = format_target(settings);
            let message = format!("dropping hints requires confirmation{target}: {effect}");
            return Err(Failure::new(Exit::Unconfirmed, "CONFIRMATION_NEEDED", message)
                .state("nothing was sent")
                .advice(advice::format_rerun_command(&confirmation_flag(settings))));
        }
        if !allow_data_loss && connection.fetch_metadata().await?.protocol_level < SAFE_DROP_LEVEL {
            let what = "the cluster does not support hint drops without --force=data-loss yet";
            return Err(Failure::new(Exit::Refused, "UPGRADE_REQUIRED", what)
            .why(format!("they require protocol level {SAFE_DROP_LEVEL} on every node"))
            .state("nothing was changed")
            .advice(
                "upgrade the nodes that are below that level, or raise their --protocol-level-max\n\
                 kvctl nodes list -o wide",
            ));
        }

        let request = HintsRequest { allow_data_loss, ..filter.into_request(HintAction::Drop) };
        let started = match send(connection, &request).await {
            Err(failure) if if_exists && failure.code() == "NODE_UNKNOWN" => {
                print_note(settings, &format!("no hints were dropped: {failure}"));
                return print_hints(settings, &HintsReply::default()).map(|()| Exit::Ok);
            }
            started => started?,
        };
        let reply = wait_for_drop(settings, connection, &request, &started).await?;
        print_hints(settings, &reply)?;

        if let Some(failure) = check_drop_outcome(&started, &reply) {
            return Err(failure);
        }
        // The target is usually down, and it holds no hints for itself.
        let mut holders = started.nodes.iter().chain(&reply.nodes);
        let is_partial = holders.any(|node| !node.error.is_empty() && node.node != request.target);
        Ok(if is_partial { Exit::Partial } else { Exit::Ok })
    }
}

/// Polls until no node is dropping hints, or until an explicit `--timeout` expires.
async fn wait_for_drop(
    settings: &Settings,
    connection: &Connection,
    request: &HintsRequest,
    started: &HintsReply,
) -> Result<HintsReply, Failure> {
    let list = HintsRequest { action: HintAction::List.into(), ..request.clone() };
    let mut poller = Poller::new(settings.has_explicit_timeout.then_some(settings.timeout));
    let mut reply = started.clone();
    while reply.nodes.iter().any(|node| node.drop_state() == HintDropState::Running)
        && poller.sleep_until_next_poll().await
    {
        reply = send(connection, &list).await?;
    }
    Ok(reply)
}

/// Returns an error if a node started to drop its hints and did not drop all of them.
fn check_drop_outcome(started: &HintsReply, reply: &HintsReply) -> Option<Failure> {
    let has_started = |name: &str| {
        let mut nodes = started.nodes.iter();
        nodes.any(|node| node.node == name && node.drop_state() != HintDropState::Unspecified)
    };
    let list_nodes = |states: &[HintDropState]| {
        let nodes = reply.nodes.iter().filter(|node| {
            node.error.is_empty() && states.contains(&node.drop_state()) && has_started(&node.node)
        });
        Vec::from_iter(nodes.map(|node| node.node.as_str())).join(", ")
    };

    let keeping = list_nodes(&[HintDropState::Incomplete]);
    if !keeping.is_empty() {
        let message = format!("some hints on {keeping} were not dropped");
        let failure = Failure::new(Exit::Partial, "HINTS_KEPT", message)
            .why("fewer than W replicas have stored their writes, so they may be the only copies")
            .state("those hints were kept, and any others were dropped")
            .advice(format!(
                "start the replicas that are down, or accept the loss of acknowledged writes\n{}",
                advice::format_rerun_command("--force=data-loss")
            ));
        return Some(failure);
    }
    let unfinished = list_nodes(&[HintDropState::Running, HintDropState::Unspecified]);
    (!unfinished.is_empty()).then(|| {
        Failure::new(Exit::Partial, "HINTS_KEPT", format!("hints remain on {unfinished}"))
            .why("--timeout expired first, or the node restarted")
            .state("some hints may have been dropped")
            .advice("repeat the command")
    })
}

/// Applies `action` to the hints that match the filter, then prints the hints that are still
/// pending.
async fn run_action(
    settings: &Settings,
    connection: &Connection,
    action: HintAction,
    filter: HintFilter,
) -> Result<Exit, Failure> {
    if action != HintAction::List {
        confirm_if_protected(settings, "controlling hint delivery").await?;
    }
    let reply = send(connection, &filter.into_request(action)).await?;
    print_hints(settings, &reply)?;
    Ok(choose_exit(&reply))
}

async fn send(connection: &Connection, request: &HintsRequest) -> Result<HintsReply, Failure> {
    let mut reply: HintsReply =
        connection.call("querying hints", RetryPolicy::Read, |_| request.clone()).await?;
    natural::sort_by_name(&mut reply.nodes, |node| &node.node);
    for node in &mut reply.nodes {
        natural::sort_by_name(&mut node.hints, |hint| &hint.target);
    }
    Ok(reply)
}

fn choose_exit(reply: &HintsReply) -> Exit {
    let unreachable = reply.nodes.iter().any(|node| !node.error.is_empty());
    if unreachable { Exit::Partial } else { Exit::Ok }
}

fn print_hints(settings: &Settings, reply: &HintsReply) -> Result<(), Failure> {
    let data: Vec<HintJson> = reply.nodes.iter().flat_map(hints_to_json).collect();
    let mut table = Table::new(&["NODE", "FOR", "STATE", "KEYS", "SIZE", "SINCE", "ERROR"])
        .with_optional_columns(&["SIZE", "SINCE"]);
    for row in reply.nodes.iter().flat_map(build_hint_rows) {
        table.add_row(row);
    }
    let answer = CommandResult {
        names: data.iter().map(|hint| hint.node.clone()).collect(),
        envelope: &Envelope::without_cluster(SCHEMA.name, data),
        heading: String::new(),
        table,
    };
    answer.print(settings)
}

fn hints_to_json(node: &NodeHints) -> Vec<HintJson> {
    let unreachable = (!node.error.is_empty()).then(|| HintJson {
        node: node.node.clone(),
        target: None,
        state: "unknown",
        keys: "0".into(),
        bytes: "0".into(),
        since: None,
        overflowed: false,
        error: Some(node.error.clone()),
    });
    let hints = node.hints.iter().map(|hint| HintJson {
        node: node.node.clone(),
        target: Some(hint.target.clone()),
        state: delivery_state_name(node, hint),
        keys: hint.keys.to_string(),
        bytes: hint.bytes.to_string(),
        since: (hint.since_ms > 0).then(|| format_rfc3339(hint.since_ms)),
        overflowed: hint.overflowed,
        error: None,
    });
    unreachable.into_iter().chain(hints).collect()
}

fn build_hint_rows(node: &NodeHints) -> Vec<Vec<Cell>> {
    if !node.error.is_empty() {
        let error = Cell::with_tone(node.error.clone(), Tone::Alarm);
        let unknown = || Cell::from("?");
        return vec![vec![
            node.node.as_str().into(),
            unknown(),
            "unknown".into(),
            unknown(),
            unknown(),
            unknown(),
            error,
        ]];
    }
    let row = |hint: &HintView| {
        let age = Duration::from_millis(now_ms().saturating_sub(hint.since_ms));
        let since = if hint.since_ms > 0 { duration::format(age) } else { "-".into() };
        vec![
            node.node.as_str().into(),
            hint.target.as_str().into(),
            Cell::with_tone(delivery_state_name(node, hint), Tone::Warning),
            hint.keys.to_string().into(),
            size(hint.bytes).into(),
            since.into(),
            match hint.overflowed {
                true => Cell::from("overflowed: some writes have no hints")
                    .with_tsv_text("more is missing"),
                false => Cell::default(),
            },
        ]
    };
    node.hints.iter().map(row).collect()
}

fn delivery_state_name(node: &NodeHints, hint: &HintView) -> &'static str {
    match hint {
        HintView { delivering: true, .. } => "delivering",
        _ if node.paused => "paused",
        _ => "waiting",
    }
}
