//! Prints one operation with its transfers, or a table of operations.

use crate::commands::cluster::op_view::{self, OpJson};
use crate::config::Settings;
use crate::error::Failure;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{self, CommandResult, Envelope, Names, Schema};
use crate::time::now_ms;
use proto::duration;
use proto::format::{size, size_progress};
use proto::op::{has_failed, is_over, stuck_count};
use proto::v1::{ClusterView, Op, OpState};
use std::time::Duration;

pub(super) const SCHEMA: Schema = Schema::enveloped::<OpJson>("kvctl.ops.show/v1");
pub(super) const LIST_SCHEMA: Schema = Schema::enveloped::<Vec<OpJson>>("kvctl.ops.list/v1");

/// Prints the details of an operation.
pub(super) fn print_op(settings: &Settings, view: &ClusterView, op: &Op) -> Result<(), Failure> {
    print_op_as(settings, view, op, None, &format_op(settings, op))
}

/// Prints an operation, with `text` in the formats for people. `changed` is whether the command
/// changed the cluster, if it applies plans.
pub(super) fn print_op_as(
    settings: &Settings,
    view: &ClusterView,
    op: &Op,
    changed: Option<bool>,
    text: &str,
) -> Result<(), Failure> {
    let data = OpJson::from_proto(op).with_changed(changed);
    let result = CommandResult {
        envelope: &Envelope::from_view(SCHEMA.name, view, data),
        heading: String::new(),
        table: build_op_table(settings, std::slice::from_ref(op)),
        names: Names::one(op.id.clone()),
    };
    result.print_as(settings, text)
}

/// Prints a list of operations. `text`, if given, replaces their table in the formats for people.
pub(super) fn print_ops(
    settings: &Settings,
    view: &ClusterView,
    ops: &[Op],
    text: Option<&str>,
) -> Result<(), Failure> {
    let data = Vec::from_iter(ops.iter().map(OpJson::from_proto));
    let result = CommandResult {
        envelope: &Envelope::from_view(LIST_SCHEMA.name, view, data),
        heading: String::new(),
        table: build_op_table(settings, ops),
        names: ops.iter().map(|op| op.id.clone()).collect(),
    };
    text.map_or_else(|| result.print(settings), |text| result.print_as(settings, text))
}

/// Formats an operation and its transfers for people.
pub(super) fn format_op(settings: &Settings, op: &Op) -> String {
    let heading = op_view::format_heading(settings, op, now_ms());
    if op.pairs.is_empty() {
        return heading;
    }
    let (table, note) = op_view::build_transfer_table(settings, op);
    output::render_text(settings, &heading, &table) + &note.map_or_default(|note| note + "\n")
}

/// Builds a table with one row per operation.
fn build_op_table(settings: &Settings, ops: &[Op]) -> Table {
    let mut table = Table::new(&[
        "OP",
        "STATE",
        "CHANGES",
        "DONE",
        "COPIES",
        "DATA",
        "RATE",
        "ETA",
        "STUCK",
        "BY",
        "AGE",
        "+NAMED",
        "+PARTITIONS DONE",
        "+LAYOUT",
    ])
    .with_tsv_name("CHANGES", "what")
    .with_tsv_name("PARTITIONS DONE", "closed")
    .with_optional_columns(&["BY", "RATE", "DATA", "COPIES", "AGE", "ETA"]);
    let now = now_ms();
    for op in ops {
        let over = is_over(op);
        let for_ms = |ms: u64| duration::format(Duration::from_millis(ms));
        let eta = if op.eta_ms > 0 { for_ms(op.eta_ms) } else { "-".to_owned() };
        let rate = if over { "-".to_owned() } else { format!("{}/s", size(op.bytes_per_second)) };
        let partitions = format!("{}/{}", op.transitions_closed, op.transitions_total);
        let is_aborted = op.state() == OpState::Cancelled || has_failed(op);
        let amount = |text: String| {
            if (is_aborted && op.bytes_done == 0) || op.copies_total == 0 {
                Cell::from("-").with_tsv_text(&text)
            } else {
                text.into()
            }
        };
        table.add_row(vec![
            op.id.as_str().into(),
            format_state_cell(settings, op),
            Cell::abbreviated(&op.lines.join("; "), summarize_changes(op)),
            if is_aborted {
                "-".into()
            } else {
                format!("{}%", op_view::progress_percent(op)).into()
            },
            amount(format!("{}/{}", op.copies_done, op.copies_total)),
            amount(size_progress(op.bytes_done, op.bytes_total)),
            rate.into(),
            eta.into(),
            format_stall_count_cell(op),
            op.by.as_str().into(),
            for_ms(now.saturating_sub(op.at_ms)).into(),
            op_view::user_given_name(op).unwrap_or("-").into(),
            if over { Cell::from("-").with_tsv_text(&partitions) } else { partitions.into() },
            op.layout.as_ref().map_or_else(|| "-".into(), |layout| layout.depth.to_string().into()),
        ]);
    }
    table
}

/// Summarizes an operation by describing its first change and counting the remaining changes.
fn summarize_changes(op: &Op) -> String {
    let first = op.lines.first().cloned().unwrap_or_default();
    match op.lines.len() {
        0 | 1 => first,
        many => format!("{first}, {} more", many - 1),
    }
}

fn format_state_cell(settings: &Settings, op: &Op) -> Cell {
    let name = op_view::state_name(op.state());
    match op.state() {
        _ if has_failed(op) => Cell::with_tone("failed", Tone::Warning).with_tsv_text(name),
        OpState::Running if op.provisional => {
            Cell::with_tone("provisional", Tone::Warning).with_tsv_text(name)
        }
        OpState::Running | OpState::Paused if op.needs_attention => {
            let sign = if settings.ascii { "!" } else { "▲" };
            Cell::with_tone(format!("{name} {sign}"), Tone::Warning)
        }
        OpState::Cancelled => Cell::with_tone(name, Tone::Warning),
        _ => name.into(),
    }
}

fn format_stall_count_cell(op: &Op) -> Cell {
    match stuck_count(op) {
        0 => "0".into(),
        stuck => Cell::with_tone(stuck.to_string(), Tone::Warning),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tsv_header_is_stable() {
        let settings = Settings::resolve(&crate::args::GlobalArgs::default(), &|_| None).unwrap();
        assert_eq!(
            build_op_table(&settings, &[]).render_tsv(),
            "op\tstate\twhat\tdone\tcopies\tdata\trate\teta\tstuck\tby\tage\tnamed\tclosed\tlayout\n"
        );
    }
}
