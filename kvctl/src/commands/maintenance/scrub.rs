//! `scrub start|status`: verifies the checksum of every record.

use super::jobs::{Job, JobAction, non_empty, optional_time};
use crate::output::table::{Cell, Table, Tone};
use proto::format::size;
use proto::v1::{ScrubReply, ScrubRequest, ScrubView};
use schemars::JsonSchema;
use serde::Serialize;

/// One node's scrub status in JSON output.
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

impl Job for ScrubView {
    type Json = ScrubJson;
    type Request = ScrubRequest;

    fn names(action: JobAction) -> (&'static str, &'static str) {
        match action {
            JobAction::Start => ("kvctl.scrub.start/v1", "starting scrubs"),
            JobAction::Status => ("kvctl.scrub.status/v1", "fetching scrub status"),
        }
    }

    fn request(action: JobAction, node: String) -> Self::Request {
        ScrubRequest { start: action == JobAction::Start, node }
    }

    fn nodes(reply: ScrubReply) -> Vec<Self> {
        reply.nodes
    }

    fn node(&self) -> &str {
        &self.node
    }

    fn is_started(&self) -> bool {
        self.running
    }

    fn is_healthy(&self) -> bool {
        self.bad <= self.healed
    }

    fn json(&self) -> ScrubJson {
        ScrubJson {
            node: self.node.clone(),
            state: state(self),
            started_at: optional_time(self.started_at_ms),
            ended_at: optional_time(self.ended_at_ms),
            progress_ratio: self.progress_ratio,
            records: self.records.to_string(),
            bytes: self.bytes.to_string(),
            bad: self.bad.to_string(),
            healed: self.healed.to_string(),
            full_at: optional_time(self.full_at_ms),
            due_at: optional_time(self.due_at_ms),
            error: non_empty(&self.error),
        }
    }

    fn table(nodes: &[Self], _: u64) -> Table {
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
            table.row(vec![
                view.node.as_str().into(),
                state(view).into(),
                format!("{:.0}%", view.progress_ratio * 100.0).into(),
                view.records.to_string().into(),
                size(view.bytes).into(),
                Cell::with_tone(view.bad.to_string(), bad),
                view.healed.to_string().into(),
                optional_time(view.full_at_ms).unwrap_or_else(|| "-".into()).into(),
                optional_time(view.due_at_ms).unwrap_or_else(|| "-".into()).into(),
                view.error.as_str().into(),
            ]);
        }
        table
    }
}

fn state(view: &ScrubView) -> &'static str {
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
    fn a_scrub_has_one_of_six_states() {
        let of = |running, started_at_ms, ended_at_ms, error: &str| {
            let error = error.to_owned();
            state(&ScrubView { running, started_at_ms, ended_at_ms, error, ..Default::default() })
        };
        assert_eq!(of(true, 5, 0, ""), "running");
        assert_eq!(of(false, 5, 9, ""), "done");
        assert_eq!(of(false, 5, 9, "storage stopped"), "failed");
        assert_eq!(of(false, 0, 0, "connection refused"), "unknown");
        assert_eq!(of(false, 0, 0, ""), "never");
        let before_the_start = ScrubView { full_at_ms: 3, ..Default::default() };
        assert_eq!(state(&before_the_start), "idle");
    }
}
