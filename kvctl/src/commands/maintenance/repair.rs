//! `repair start|status`: starts anti-entropy repair or shows its status.

use super::jobs::{self, JobAction, JobStatus, format_age, format_optional_time, none_if_empty};
use crate::command::{CHANGE, Properties, READ, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::Schema;
use crate::output::table::{Cell, Table, Tone};
use clap::Args;
use proto::natural;
use proto::v1::{PairView, RepairReply, RepairRequest, RepairView};
use schemars::JsonSchema;
use serde::Serialize;

const START_SCHEMA: Schema = Schema::enveloped::<Vec<RepairJson>>("kvctl.repair.start/v1");
const STATUS_SCHEMA: Schema = Schema::enveloped::<Vec<RepairJson>>("kvctl.repair.status/v1");

/// The JSON output for the status of one node's anti-entropy repair with each of its peers.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct RepairJson {
    node: String,
    pairs: Vec<PairJson>,
    error: Option<String>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct PairJson {
    peer: String,
    state: &'static str,
    matched_at: Option<String>,
    started_at: Option<String>,
    ended_at: Option<String>,
    rounds: String,
    repaired: String,
    repaired_last: String,
    leaves_set_right: String,
    error: Option<String>,
}

/// Start an anti-entropy repair round in the background
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl repair start\n  kvctl repair start --node n2")]
pub(crate) struct RepairStartArgs {
    /// Start the repair round only on this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

impl Run for RepairStartArgs {
    const PROPERTIES: Properties = CHANGE;
    const SCHEMAS: &[Schema] = &[START_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        jobs::run::<RepairView>(settings, connection, JobAction::Start, self.node).await
    }
}

/// Show when each pair of nodes was last in sync. Exits with code 11 if a repair round failed
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl repair status\n  kvctl repair status -o json")]
pub(crate) struct RepairStatusArgs {
    /// Show repair status only for this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

impl Run for RepairStatusArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[STATUS_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        jobs::run::<RepairView>(settings, connection, JobAction::Status, self.node).await
    }
}

impl JobStatus for RepairView {
    type Json = RepairJson;
    type Request = RepairRequest;

    fn schema_and_description(action: JobAction) -> (&'static str, &'static str) {
        match action {
            JobAction::Start => (START_SCHEMA.name, "starting repair"),
            JobAction::Status => (STATUS_SCHEMA.name, "fetching repair status"),
        }
    }

    fn build_request(action: JobAction, node: String) -> Self::Request {
        RepairRequest { start: action == JobAction::Start, node }
    }

    fn from_reply(mut reply: RepairReply) -> Vec<Self> {
        for view in &mut reply.nodes {
            natural::sort_by_name(&mut view.pairs, |pair| &pair.peer);
        }
        reply.nodes
    }

    fn node(&self) -> &str {
        &self.node
    }

    fn is_started(&self) -> bool {
        self.error.is_empty()
    }

    fn is_healthy(&self) -> bool {
        self.pairs.iter().all(|pair| repair_state_name(pair) != "failed")
    }

    fn to_json(&self) -> RepairJson {
        let pair = |pair: &PairView| PairJson {
            peer: pair.peer.clone(),
            state: repair_state_name(pair),
            matched_at: format_optional_time(pair.matched_at_ms),
            started_at: format_optional_time(pair.started_at_ms),
            ended_at: format_optional_time(pair.ended_at_ms),
            rounds: pair.rounds.to_string(),
            repaired: pair.repaired.to_string(),
            repaired_last: pair.repaired_last.to_string(),
            leaves_set_right: pair.leaves_set_right.to_string(),
            error: none_if_empty(&pair.error),
        };
        RepairJson {
            node: self.node.clone(),
            pairs: self.pairs.iter().map(pair).collect(),
            error: none_if_empty(&self.error),
        }
    }

    fn build_table(nodes: &[Self], now_ms: u64) -> Table {
        let mut table =
            Table::new(&["NODE", "PEER", "STATE", "LAST MATCH", "REPAIRED", "LAST ROUND", "ERROR"])
                .with_optional_columns(&["LAST ROUND", "REPAIRED"]);
        for view in nodes {
            if !view.error.is_empty() {
                let unknown = ["?", "unknown", "?", "?", "?"].map(Cell::from);
                let error = Cell::with_tone(view.error.clone(), Tone::Alarm);
                table.add_row(
                    [vec![view.node.as_str().into()], unknown.into(), vec![error]].concat(),
                );
            }
            for pair in &view.pairs {
                table.add_row(vec![
                    view.node.as_str().into(),
                    pair.peer.as_str().into(),
                    repair_state_name(pair).into(),
                    format_age(pair.matched_at_ms, now_ms).into(),
                    pair.repaired.to_string().into(),
                    pair.repaired_last.to_string().into(),
                    Cell::with_tone(pair.error.clone(), Tone::Alarm),
                ]);
            }
        }
        table
    }
}

fn repair_state_name(pair: &PairView) -> &'static str {
    match pair {
        PairView { running: true, .. } => "running",
        PairView { error, .. } if !error.is_empty() => "failed",
        PairView { matched_at_ms: 0, .. } => "never",
        _ => "matched",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repair_state_is_derived_from_the_node_pair_status() {
        let of = |running, matched_at_ms, error: &str| {
            let error = error.to_owned();
            repair_state_name(&PairView { running, matched_at_ms, error, ..Default::default() })
        };
        assert_eq!(of(true, 5, ""), "running");
        assert_eq!(of(false, 5, ""), "matched");
        assert_eq!(of(false, 5, "unreachable: connection refused"), "failed");
        assert_eq!(of(false, 0, ""), "never");
    }

    #[test]
    fn node_pair_that_was_never_in_sync_has_null_matched_at() {
        assert_eq!(RepairView::default().to_json().error, None);
        let pair = PairView { peer: "n2".into(), ..Default::default() };
        let view = RepairView { pairs: vec![pair], ..Default::default() };
        let shown = serde_json::to_value(view.to_json()).unwrap();
        assert!(shown["pairs"][0]["matched_at"].is_null(), "{shown}");
    }
}
