//! `hints list|pause|resume|replay|drop`: manages hinted handoff.

use crate::advice;
use crate::config::Settings;
use crate::confirm::{confirm_if_protected, confirmation_flag};
use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{CommandResult, Envelope, print_note};
use crate::time::{format_rfc3339, now_ms};
use proto::duration;
use proto::format::size;
use proto::natural;
use proto::v1::{HintAction, HintView, HintsReply, HintsRequest, NodeHints};
use schemars::JsonSchema;
use serde::Serialize;
use std::time::Duration;

/// The JSON output for the hints that one node stores on behalf of another node.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct HintJson {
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

/// Drops the hints that match the filter.
pub(crate) async fn drop_hints(
    settings: &Settings,
    connection: &Connection,
    filter: HintFilter,
    if_exists: bool,
) -> Result<Exit, Failure> {
    match run(settings, connection, HintAction::Drop, filter).await {
        Err(failure) if if_exists && failure.code() == "NODE_UNKNOWN" => {
            print_note(settings, &format!("no hints were dropped: {failure}"));
            print_hints(settings, &HintsReply::default()).map(|()| Exit::Ok)
        }
        result => result,
    }
}

/// Applies `action` to the hints that match the filter, then prints the hints that are still
/// pending.
pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    action: HintAction,
    filter: HintFilter,
) -> Result<Exit, Failure> {
    if action == HintAction::Drop && !settings.yes {
        let message = "dropping hints requires confirmation: the target node will miss these writes until \
             anti-entropy repairs them";
        return Err(Failure::new(Exit::Unconfirmed, "CONFIRMATION_NEEDED", message)
            .state("nothing was sent")
            .advice(advice::format_rerun_command(&confirmation_flag(settings))));
    }
    if !matches!(action, HintAction::List | HintAction::Drop) {
        confirm_if_protected(settings, "controlling hint delivery").await?;
    }
    let node = filter.node.unwrap_or_default();
    let target = filter.target.unwrap_or_default();
    let mut reply: HintsReply = connection
        .call("querying hints", RetryPolicy::Read, |_| {
            let (node, target) = (node.clone(), target.clone());
            HintsRequest { action: action.into(), node, target }
        })
        .await?;
    natural::sort_by_name(&mut reply.nodes, |node| &node.node);
    for node in &mut reply.nodes {
        natural::sort_by_name(&mut node.hints, |hint| &hint.target);
    }
    print_hints(settings, &reply)?;
    let unreachable = reply.nodes.iter().any(|node| !node.error.is_empty());
    Ok(if unreachable { Exit::Partial } else { Exit::Ok })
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
        envelope: &Envelope::without_cluster("kvctl.hints/v1", data),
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
