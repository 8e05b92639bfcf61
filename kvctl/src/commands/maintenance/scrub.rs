//! `scrub start|status`: verifies the checksum of every record.

use super::jobs::{self, JobAction, JobStatus, format_optional_time, none_if_empty};
use crate::command::{CHANGE, Properties, READ, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::Schema;
use crate::output::table::{Cell, Table, Tone};
use clap::Args;
use proto::format::size;
use proto::v1::{ScrubReply, ScrubRequest, ScrubView};
use schemars::JsonSchema;
use serde::Serialize;

const START_SCHEMA: Schema = Schema::enveloped::<Vec<ScrubJson>>("kvctl.scrub.start/v1");
const STATUS_SCHEMA: Schema = Schema::enveloped::<Vec<ScrubJson>>("kvctl.scrub.status/v1");

/// The JSON output for one node's scrub status.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct ScrubJson {
    node: String,
    state: &'static str,
    started_at: Option<String>,
    ended_at: Option<String>,
    progress_ratio: f64,
    records: String,
    bytes: String,
    bad: String,
    healed: String,
    full_at: Option<String>,
    due_at: Option<String>,
    error: Option<String>,
}

/// Start a background scrub, which verifies every stored record, database page and index
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl scrub start\n  kvctl scrub start --node n2")]
pub(crate) struct ScrubStartArgs {
    /// Scrub only this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

impl Run for ScrubStartArgs {
    const PROPERTIES: Properties = CHANGE;
    const SCHEMAS: &[Schema] = &[START_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        jobs::run::<ScrubView>(settings, connection, JobAction::Start, self.node).await
    }
}

/// Show scrub progress. Exits with code 11 if damage remains or a scrub has failed
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl scrub status\n  kvctl scrub status -o json")]
pub(crate) struct ScrubStatusArgs {
    /// Show scrub progress only for this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

impl Run for ScrubStatusArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[STATUS_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        jobs::run::<ScrubView>(settings, connection, JobAction::Status, self.node).await
    }
}

impl JobStatus for ScrubView {
    type Json = ScrubJson;
    type Request = ScrubRequest;

    fn schema_and_description(action: JobAction) -> (&'static str, &'static str) {
        match action {
            JobAction::Start => (START_SCHEMA.name, "starting scrubs"),
            JobAction::Status => (STATUS_SCHEMA.name, "fetching scrub status"),
        }
    }

    fn build_request(action: JobAction, node: String) -> Self::Request {
        ScrubRequest { start: action == JobAction::Start, node }
    }

    fn from_reply(reply: ScrubReply) -> Vec<Self> {
        reply.nodes
    }

    fn node(&self) -> &str {
        &self.node
    }

    fn is_started(&self) -> bool {
        self.running
    }

    fn is_healthy(&self) -> bool {
        self.bad <= self.healed && scrub_state_name(self) != "failed"
    }

    fn to_json(&self) -> ScrubJson {
        ScrubJson {
            node: self.node.clone(),
            state: scrub_state_name(self),
            started_at: format_optional_time(self.started_at_ms),
            ended_at: format_optional_time(self.ended_at_ms),
            progress_ratio: self.progress_ratio,
            records: self.records.to_string(),
            bytes: self.bytes.to_string(),
            bad: self.bad.to_string(),
            healed: self.healed.to_string(),
            full_at: format_optional_time(self.full_at_ms),
            due_at: format_optional_time(self.due_at_ms),
            error: none_if_empty(&self.error),
        }
    }

    fn build_table(nodes: &[Self], _: u64) -> Table {
        let titles = [
            "NODE",
            "STATE",
            "PROGRESS",
            "RECORDS",
            "BYTES",
            "BAD",
            "HEALED",
            "LAST FULL",
            "NEXT DUE",
            "ERROR",
        ];
        let mut table = Table::new(&titles).with_optional_columns(&["NEXT DUE", "BYTES"]);
        for view in nodes {
            let bad = if view.bad > view.healed { Tone::Alarm } else { Tone::Plain };
            table.add_row(vec![
                view.node.as_str().into(),
                scrub_state_name(view).into(),
                format!("{:.0}%", view.progress_ratio * 100.0).into(),
                view.records.to_string().into(),
                size(view.bytes).into(),
                Cell::with_tone(view.bad.to_string(), bad),
                view.healed.to_string().into(),
                format_optional_time(view.full_at_ms).unwrap_or_else(|| "-".into()).into(),
                format_optional_time(view.due_at_ms).unwrap_or_else(|| "-".into()).into(),
                view.error.as_str().into(),
            ]);
        }
        table
    }
}

fn scrub_state_name(view: &ScrubView) -> &'static str {
    match view {
        ScrubView { running: true, .. } => "running",
        ScrubView { error, started_at_ms: 0, .. } if !error.is_empty() => "unknown",
        ScrubView { error, .. } if !error.is_empty() => "failed",
        ScrubView { ended_at_ms: 0, full_at_ms: 0, .. } => "never",
        ScrubView { ended_at_ms: 0, .. } => "idle",
        _ => "done",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrub_state_is_derived_from_its_status_fields() {
        let of = |running, started_at_ms, ended_at_ms, error: &str| {
            let error = error.to_owned();
            scrub_state_name(&ScrubView {
                running,
                started_at_ms,
                ended_at_ms,
                error,
                ..Default::default()
            })
        };
        assert_eq!(of(true, 5, 0, ""), "running");
        assert_eq!(of(false, 5, 9, ""), "done");
        assert_eq!(of(false, 5, 9, "storage stopped"), "failed");
        assert_eq!(of(false, 0, 0, "connection refused"), "unknown");
        assert_eq!(of(false, 0, 0, ""), "never");
        let before_the_start = ScrubView { full_at_ms: 3, ..Default::default() };
        assert_eq!(scrub_state_name(&before_the_start), "idle");
    }
}
