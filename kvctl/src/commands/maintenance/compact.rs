//! `compact start|status`: rewrites data files to reclaim free space.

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
use proto::v1::{CompactReply, CompactRequest, CompactView};
use schemars::JsonSchema;
use serde::Serialize;

const START_SCHEMA: Schema = Schema::enveloped::<Vec<CompactJson>>("kvctl.compact.start/v1");
const STATUS_SCHEMA: Schema = Schema::enveloped::<Vec<CompactJson>>("kvctl.compact.status/v1");

/// The JSON output for one node's compaction status.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct CompactJson {
    node: String,
    state: &'static str,
    started_at: Option<String>,
    ended_at: Option<String>,
    progress_ratio: f64,
    files_done: u32,
    files: u32,
    bytes_before: String,
    bytes_after: String,
    error: Option<String>,
}

/// Start compacting the database files in the background
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl compact start\n  kvctl compact start --node n2")]
pub(crate) struct CompactStartArgs {
    /// Compact only this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

impl Run for CompactStartArgs {
    const PROPERTIES: Properties = CHANGE;
    const SCHEMAS: &[Schema] = &[START_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        jobs::run::<CompactView>(settings, connection, JobAction::Start, self.node).await
    }
}

/// Show compaction progress. Exits with code 11 if a compaction failed
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl compact status\n  kvctl compact status -o json")]
pub(crate) struct CompactStatusArgs {
    /// Show compaction progress only for this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

impl Run for CompactStatusArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[STATUS_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        jobs::run::<CompactView>(settings, connection, JobAction::Status, self.node).await
    }
}

impl JobStatus for CompactView {
    type Json = CompactJson;
    type Request = CompactRequest;

    fn schema_and_description(action: JobAction) -> (&'static str, &'static str) {
        match action {
            JobAction::Start => (START_SCHEMA.name, "starting compactions"),
            JobAction::Status => (STATUS_SCHEMA.name, "fetching compaction status"),
        }
    }

    fn build_request(action: JobAction, node: String) -> Self::Request {
        CompactRequest { start: action == JobAction::Start, node }
    }

    fn from_reply(reply: CompactReply) -> Vec<Self> {
        reply.nodes
    }

    fn node(&self) -> &str {
        &self.node
    }

    fn is_started(&self) -> bool {
        // A small compaction may already have finished.
        self.started_at_ms > 0
    }

    fn is_healthy(&self) -> bool {
        compaction_state_name(self) != "failed"
    }

    fn to_json(&self) -> CompactJson {
        CompactJson {
            node: self.node.clone(),
            state: compaction_state_name(self),
            started_at: format_optional_time(self.started_at_ms),
            ended_at: format_optional_time(self.ended_at_ms),
            progress_ratio: self.progress_ratio,
            files_done: self.files_done,
            files: self.files,
            bytes_before: self.bytes_before.to_string(),
            bytes_after: self.bytes_after.to_string(),
            error: none_if_empty(&self.error),
        }
    }

    fn build_table(nodes: &[Self], _: u64) -> Table {
        let mut table = Table::new(&[
            "NODE", "STATE", "PROGRESS", "FILES", "BEFORE", "AFTER", "ENDED", "ERROR",
        ])
        .with_optional_columns(&["FILES", "ENDED"]);
        for view in nodes {
            table.add_row(vec![
                view.node.as_str().into(),
                compaction_state_name(view).into(),
                format!("{:.0}%", view.progress_ratio * 100.0).into(),
                format!("{}/{}", view.files_done, view.files).into(),
                size(view.bytes_before).into(),
                size(view.bytes_after).into(),
                format_optional_time(view.ended_at_ms).unwrap_or_else(|| "-".into()).into(),
                Cell::with_tone(view.error.clone(), Tone::Alarm),
            ]);
        }
        table
    }
}

fn compaction_state_name(view: &CompactView) -> &'static str {
    match view {
        CompactView { running: true, .. } => "running",
        CompactView { error, started_at_ms: 0, .. } if !error.is_empty() => "unknown",
        CompactView { error, .. } if !error.is_empty() => "failed",
        CompactView { ended_at_ms: 0, .. } => "never",
        _ => "done",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compaction_state_is_derived_from_its_status_fields() {
        let of = |running, started_at_ms, ended_at_ms, error: &str| {
            let error = error.to_owned();
            compaction_state_name(&CompactView {
                running,
                started_at_ms,
                ended_at_ms,
                error,
                ..Default::default()
            })
        };
        assert_eq!(of(true, 5, 0, ""), "running");
        assert_eq!(of(false, 5, 9, ""), "done");
        assert_eq!(of(false, 5, 9, "no room"), "failed");
        assert_eq!(of(false, 0, 0, "connection refused"), "unknown");
        assert_eq!(of(false, 0, 0, ""), "never");
    }
}
