//! `gc run|status`: starts tombstone garbage collection or shows its status.

use super::jobs::{self, JobAction, JobStatus, format_age, format_optional_time, none_if_empty};
use crate::command::{CHANGE, Properties, READ, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::Schema;
use crate::output::table::{Cell, Table, Tone};
use clap::Args;
use proto::v1::{GcReply, GcRequest, GcView};
use schemars::JsonSchema;
use serde::Serialize;

const START_SCHEMA: Schema = Schema::enveloped::<Vec<GcJson>>("kvctl.gc.run/v1");
const STATUS_SCHEMA: Schema = Schema::enveloped::<Vec<GcJson>>("kvctl.gc.status/v1");

/// The JSON output for one node's tombstone garbage collection status.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct GcJson {
    node: String,
    state: &'static str,
    started_at: Option<String>,
    ended_at: Option<String>,
    tombstones: Option<String>,
    waiting: Option<String>,
    reaped: Option<String>,
    stays: Vec<String>,
    error: Option<String>,
}

/// Start tombstone garbage collection now. The grace period still applies
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl gc run\n  kvctl gc run --node n2")]
pub(crate) struct GcRunArgs {
    /// Collect tombstones only on this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

impl Run for GcRunArgs {
    const PROPERTIES: Properties = CHANGE;
    const SCHEMAS: &[Schema] = &[START_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        jobs::run::<GcView>(settings, connection, JobAction::Start, self.node).await
    }
}

/// Show tombstone counts and the reasons why tombstones are retained. Exits with code 11 if
/// garbage collection is blocked
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl gc status\n  kvctl gc status -o json")]
pub(crate) struct GcStatusArgs {
    /// Show tombstone counts only for this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

impl Run for GcStatusArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[STATUS_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        jobs::run::<GcView>(settings, connection, JobAction::Status, self.node).await
    }
}

impl JobStatus for GcView {
    type Json = GcJson;
    type Request = GcRequest;

    fn schema_and_description(action: JobAction) -> (&'static str, &'static str) {
        match action {
            JobAction::Start => (START_SCHEMA.name, "starting garbage collection"),
            JobAction::Status => (STATUS_SCHEMA.name, "fetching tombstone collection status"),
        }
    }

    fn build_request(action: JobAction, node: String) -> Self::Request {
        GcRequest { run: action == JobAction::Start, node }
    }

    fn from_reply(reply: GcReply) -> Vec<Self> {
        reply.nodes
    }

    fn node(&self) -> &str {
        &self.node
    }

    fn is_started(&self) -> bool {
        !is_unreachable(self)
    }

    fn is_healthy(&self) -> bool {
        self.error.is_empty()
    }

    fn to_json(&self) -> GcJson {
        GcJson {
            node: self.node.clone(),
            state: gc_state_name(self),
            started_at: format_optional_time(self.started_at_ms),
            ended_at: format_optional_time(self.ended_at_ms),
            tombstones: format_count_if_reachable(self, self.tombstones),
            waiting: format_count_if_reachable(self, self.waiting),
            reaped: format_count_if_reachable(self, self.reaped),
            stays: self.stays.clone(),
            error: none_if_empty(&self.error),
        }
    }

    fn build_table(nodes: &[Self], now_ms: u64) -> Table {
        let mut table = Table::new(&[
            "NODE",
            "STATE",
            "LAST SCAN",
            "TOMBSTONES",
            "WAITING",
            "COLLECTED",
            "BLOCKED BY",
        ])
        .with_tsv_name("LAST SCAN", "last_walk")
        .with_tsv_name("COLLECTED", "reaped")
        .with_tsv_name("BLOCKED BY", "why_others_are_kept")
        .with_optional_columns(&["COLLECTED", "LAST SCAN"]);
        for view in nodes {
            let why = match view.error.as_str() {
                "" => Cell::from(view.stays.join("; ")),
                error => Cell::with_tone(error.to_owned(), Tone::Warning),
            };
            table.add_row(vec![
                view.node.as_str().into(),
                gc_state_name(view).into(),
                format_age(view.ended_at_ms, now_ms).into(),
                format_count_if_reachable(view, view.tombstones)
                    .unwrap_or_else(|| "?".into())
                    .into(),
                format_count_if_reachable(view, view.waiting).unwrap_or_else(|| "?".into()).into(),
                format_count_if_reachable(view, view.reaped).unwrap_or_else(|| "?".into()).into(),
                why,
            ]);
        }
        table
    }
}

/// Formats a count, or returns `None` if the node could not be queried.
fn format_count_if_reachable(view: &GcView, number: u64) -> Option<String> {
    (!is_unreachable(view)).then(|| number.to_string())
}

/// Returns whether the node could not be queried. A missing start time indicates an unreachable
/// node, because a reachable node always reports one, even if its tombstone scan failed.
fn is_unreachable(view: &GcView) -> bool {
    view.started_at_ms == 0 && !view.error.is_empty()
}

fn gc_state_name(view: &GcView) -> &'static str {
    match view {
        GcView { running: true, .. } => "running",
        view if is_unreachable(view) => "unknown",
        GcView { error, .. } if !error.is_empty() => "waiting",
        GcView { ended_at_ms: 0, .. } => "never",
        _ => "done",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gc_state_is_derived_from_status_and_unreachable_node_has_no_counts() {
        let of = |running, started_at_ms, ended_at_ms, error: &str| {
            let error = error.to_owned();
            let view = GcView { running, started_at_ms, ended_at_ms, error, ..Default::default() };
            (gc_state_name(&view), format_count_if_reachable(&view, 0).is_some())
        };
        assert_eq!(of(true, 5, 0, ""), ("running", true));
        assert_eq!(of(false, 5, 9, ""), ("done", true));
        assert_eq!(of(false, 5, 9, "waits for n3"), ("waiting", true));
        assert_eq!(of(false, 0, 0, ""), ("never", true));
        assert_eq!(of(false, 0, 0, "connection refused"), ("unknown", false));
    }

    #[test]
    fn tsv_header_is_stable() {
        assert_eq!(
            GcView::build_table(&[], 0).render_tsv(),
            "node\tstate\tlast_walk\ttombstones\twaiting\treaped\twhy_others_are_kept\n"
        );
    }
}
