//! `gc run|status`: tombstone collection.

use super::jobs::{Job, Wanted, age, at, error};
use crate::output::table::{Cell, Table, Tone};
use proto::v1::{GcReply, GcRequest, GcView};
use schemars::JsonSchema;
use serde::Serialize;

/// One node's tombstone collection status in JSON output.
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

impl Job for GcView {
    type Json = GcJson;
    type Request = GcRequest;

    fn names(wanted: Wanted) -> (&'static str, &'static str) {
        match wanted {
            Wanted::Start => ("kvctl.gc.run/v1", "starting garbage collection"),
            Wanted::Status => ("kvctl.gc.status/v1", "fetching tombstone collection status"),
        }
    }

    fn request(wanted: Wanted, node: String) -> Self::Request {
        GcRequest { run: wanted == Wanted::Start, node }
    }

    fn nodes(reply: GcReply) -> Vec<Self> {
        reply.nodes
    }

    fn node(&self) -> &str {
        &self.node
    }

    fn is_started(&self) -> bool {
        !is_unasked(self)
    }

    fn is_well(&self) -> bool {
        self.error.is_empty()
    }

    fn json(&self) -> GcJson {
        GcJson {
            node: self.node.clone(),
            state: state(self),
            started_at: at(self.started_at_ms),
            ended_at: at(self.ended_at_ms),
            tombstones: known(self, self.tombstones),
            waiting: known(self, self.waiting),
            reaped: known(self, self.reaped),
            stays: self.stays.clone(),
            error: error(&self.error),
        }
    }

    fn table(nodes: &[Self], now_ms: u64) -> Table {
        let mut table = Table::new(&[
            "NODE",
            "STATE",
            "LAST SCAN",
            "TOMBSTONES",
            "WAITING",
            "COLLECTED",
            "WHY OTHERS ARE KEPT",
        ])
        .with_tsv_name("LAST SCAN", "last_walk")
        .with_tsv_name("COLLECTED", "reaped")
        .sparing(&["COLLECTED", "LAST SCAN"]);
        for view in nodes {
            let why = match view.error.as_str() {
                "" => Cell::from(view.stays.join("; ")),
                error => Cell::toned(error.to_owned(), Tone::Warning),
            };
            table.row(vec![
                view.node.as_str().into(),
                state(view).into(),
                age(view.ended_at_ms, now_ms).into(),
                known(view, view.tombstones).unwrap_or_else(|| "?".into()).into(),
                known(view, view.waiting).unwrap_or_else(|| "?".into()).into(),
                known(view, view.reaped).unwrap_or_else(|| "?".into()).into(),
                why,
            ]);
        }
        table
    }
}

/// Formats a count, or returns `None` if the node could not be queried.
fn known(view: &GcView, number: u64) -> Option<String> {
    (!is_unasked(view)).then(|| number.to_string())
}

/// Returns whether the node could not be queried. A reachable node reports a start time even if its
/// scan failed.
fn is_unasked(view: &GcView) -> bool {
    view.started_at_ms == 0 && !view.error.is_empty()
}

fn state(view: &GcView) -> &'static str {
    match view {
        GcView { running: true, .. } => "running",
        view if is_unasked(view) => "unknown",
        GcView { error, .. } if !error.is_empty() => "waiting",
        GcView { ended_at_ms: 0, .. } => "never",
        _ => "done",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_walk_has_one_of_five_states_and_a_node_not_asked_has_no_numbers() {
        let of = |running, started_at_ms, ended_at_ms, error: &str| {
            let error = error.to_owned();
            let view = GcView { running, started_at_ms, ended_at_ms, error, ..Default::default() };
            (state(&view), known(&view, 0).is_some())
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
            GcView::table(&[], 0).tsv(),
            "node\tstate\tlast_walk\ttombstones\twaiting\treaped\twhy_others_are_kept\n"
        );
    }
}
