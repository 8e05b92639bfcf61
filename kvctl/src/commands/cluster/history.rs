//! `ring history`: lists past layout changes, reconstructed from the cluster's history of admin
//! operations.

use super::op_calls;
use super::op_view::{state_name, user_given_name};
use super::status::format_cluster_header;
use crate::command::{Properties, READ_KEYSPACE, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table};
use crate::output::{CommandResult, Envelope, Schema};
use crate::time::format_rfc3339;
use clap::Args;
use proto::format::hex;
use proto::v1::{ClusterView, Op, OpsAction};
use schemars::JsonSchema;
use serde::Serialize;

const SCHEMA: Schema = Schema::enveloped::<Vec<RingVersion>>("kvctl.ring.history/v1");

/// The JSON output for a past or current ring version. A field is null if the cluster no longer
/// retains that information.
#[derive(Debug, JsonSchema, Serialize)]
struct RingVersion {
    ring: String,
    layout: String,
    /// Whether this is the ring that the connected node currently uses.
    current: bool,
    /// The time at which the ring was created.
    at: Option<String>,
    /// The ID of the operation that created the ring.
    op: Option<String>,
    op_id: Option<String>,
    state: Option<&'static str>,
    by: Option<String>,
    /// One line of text for each change made by the operation that created this ring version.
    lines: Vec<String>,
}

/// List past layout versions with their activation times and the operations that created them
#[derive(Debug, Args)]
#[command(
    hide = true,
    after_help = "The cluster retains its last 64 operations. Older layout versions are not \
             listed.\n\nExamples:\n  kvctl ring history\n  kvctl ring history -o json | jq -r \
             '.data[0].lines[]'"
)]
pub(crate) struct RingHistoryArgs;

impl Run for RingHistoryArgs {
    const PROPERTIES: Properties = READ_KEYSPACE;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let ops = op_calls::send_action(connection, OpsAction::List, "", None).await?.ops;
        let view = connection.fetch_overview().await?;
        let rings = build_ring_history(&view, &ops);
        let mut table = Table::new(&["LAYOUT", "ID", "SINCE", "OP", "STATE", "BY", "CHANGES"])
            .with_tsv_name("CHANGES", "what")
            .with_tsv_name("LAYOUT", "ring")
            .with_tsv_name("ID", "layout")
            .with_optional_columns(&["ID", "BY", "STATE", "OP"]);
        for it in &rings {
            let or_dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
            table.add_row(vec![
                it.ring.as_str().into(),
                Cell::abbreviated(&it.layout, it.layout.get(..8).unwrap_or(&it.layout)),
                or_dash(&it.at).into(),
                or_dash(&it.op).into(),
                it.state.unwrap_or("-").into(),
                or_dash(&it.by).into(),
                if it.lines.is_empty() { "-".into() } else { it.lines.join("; ").into() },
            ]);
        }
        let answer = CommandResult {
            heading: format_cluster_header(&view),
            table,
            names: rings.iter().map(|it| it.ring.clone()).collect(),
            envelope: &Envelope::from_view(SCHEMA.name, &view, rings),
        };
        answer.print(settings)?;
        Ok(Exit::Ok)
    }
}

/// Returns the ring versions, newest first. The current version is always included, even if `ops`
/// contains no operation that created it.
fn build_ring_history(view: &ClusterView, ops: &[Op]) -> Vec<RingVersion> {
    let head = view.layout.clone().unwrap_or_default();
    let created = ops.iter().filter_map(|op| {
        let layout = op.layout.as_ref()?;
        Some((
            layout.depth,
            RingVersion {
                ring: layout.depth.to_string(),
                layout: hex(&layout.id),
                current: layout.id == head.id,
                at: Some(format_rfc3339(op.at_ms)),
                op: Some(op.id.clone()),
                op_id: user_given_name(op).map(str::to_owned),
                state: Some(state_name(op.state())),
                by: Some(op.by.clone()).filter(|by| !by.is_empty()),
                lines: op.lines.clone(),
            },
        ))
    });
    let mut rings: Vec<(u64, RingVersion)> = created.collect();
    if !rings.iter().any(|(_, ring)| ring.current) {
        rings.push((
            head.depth,
            RingVersion {
                ring: head.depth.to_string(),
                layout: hex(&head.id),
                current: true,
                at: None,
                op: None,
                op_id: None,
                state: None,
                by: None,
                lines: Vec::new(),
            },
        ));
    }
    proto::sort::by_key(&mut rings, |(depth, _)| std::cmp::Reverse(*depth));
    rings.into_iter().map(|(_, ring)| ring).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::LayoutRef;

    #[test]
    fn current_ring_is_listed_even_without_an_operation() {
        let layout = |depth: u64| LayoutRef { id: vec![depth as u8; 16].into(), depth };
        let op =
            |depth| Op { id: format!("op-{depth}"), layout: Some(layout(depth)), ..Op::default() };
        let listed = |now, ops: &[Op]| {
            let view = ClusterView { layout: Some(layout(now)), ..Default::default() };
            let line = |it: &RingVersion| format!("{} {} {}", it.ring, it.op.is_some(), it.current);
            build_ring_history(&view, ops).iter().map(line).collect::<Vec<_>>()
        };
        assert_eq!(listed(1, &[]), ["1 false true"]);
        assert_eq!(listed(3, &[op(2), op(3)]), ["3 true true", "2 true false"]);
        assert_eq!(listed(4, &[op(3)]), ["4 false true", "3 true false"]);
    }
}
