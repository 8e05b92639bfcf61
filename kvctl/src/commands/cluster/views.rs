//! `ring views`: shows each node's view of the ring and of its peers.

use super::fresh_view;
use super::node_json::state_name;
use super::nodes::format_node_state_cell;
use super::status::format_cluster_header;
use crate::command::{Properties, READ_KEYSPACE, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{CommandResult, Envelope, Schema};
use clap::Args;
use proto::format::hex;
use proto::v1::{ClusterView, NodeState, NodeView, SeenBy};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;

const SCHEMA: Schema = Schema::enveloped::<Vec<PeerStates>>("kvctl.ring.views/v1");

/// The JSON output for one node's view of the cluster. Fields are null or empty if the node has not
/// reported its view.
#[derive(Debug, JsonSchema, Serialize)]
struct PeerStates {
    node: String,
    state: &'static str,
    ring: Option<String>,
    layout: Option<String>,
    up: Vec<String>,
    suspect: Vec<String>,
    down: Vec<String>,
    unknown: Vec<String>,
    /// Nodes that this node cannot send requests to.
    unlinked: Vec<String>,
}

/// Show the layout version that each node reports, and which peers it considers up
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl ring views\n  kvctl ring views -o json | jq '.data[] | select(.down != [])'"
)]
pub(crate) struct RingViewsArgs;

impl Run for RingViewsArgs {
    const PROPERTIES: Properties = READ_KEYSPACE;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let view = fresh_view::fetch(connection).await?;
        let reports = collect_peer_states(&view);
        let answer = CommandResult {
            heading: format_cluster_header(&view),
            table: build_views_table(settings, &view, &reports),
            names: reports.iter().map(|opinion| opinion.node.clone()).collect(),
            envelope: &Envelope::from_view(SCHEMA.name, &view, reports),
        };
        answer.print(settings)?;
        Ok(Exit::Ok)
    }
}

fn collect_peer_states(view: &ClusterView) -> Vec<PeerStates> {
    let mut by_observer: BTreeMap<&str, Vec<(&str, &SeenBy)>> = BTreeMap::new();
    for node in &view.nodes {
        for report in &node.seen_by {
            by_observer.entry(report.node.as_str()).or_default().push((node.name.as_str(), report));
        }
    }
    let group = |node: &NodeView| {
        group_by_state(node, &by_observer.remove(node.name.as_str()).unwrap_or_default())
    };
    view.nodes.iter().map(group).collect()
}

fn group_by_state(observer: &NodeView, report: &[(&str, &SeenBy)]) -> PeerStates {
    let of = |expected_state: NodeState| {
        let same = report
            .iter()
            .filter(|(_, report)| state_name(report.state()) == state_name(expected_state));
        same.map(|(of, _)| (*of).to_owned()).collect::<Vec<_>>()
    };
    let has_no_link = |report: &SeenBy| !report.linked && report.since_ms > 0;
    let unlinked = report.iter().filter(|(_, report)| has_no_link(report));
    let layout = observer.layout.as_ref();
    PeerStates {
        node: observer.name.clone(),
        state: state_name(observer.state()),
        ring: layout.map(|layout| layout.depth.to_string()),
        layout: layout.map(|layout| hex(&layout.id)),
        up: of(NodeState::Up),
        suspect: of(NodeState::Suspect),
        down: of(NodeState::Down),
        unknown: of(NodeState::Unknown),
        unlinked: unlinked.map(|(of, _)| (*of).to_owned()).collect(),
    }
}

fn build_views_table(settings: &Settings, view: &ClusterView, reports: &[PeerStates]) -> Table {
    let titles =
        ["NODE", "STATE", "LAYOUT", "ID", "SAYS UP", "SUSPECT", "DOWN", "UNKNOWN", "NO LINK TO"];
    let mut table = Table::new(&titles)
        .with_tsv_name("LAYOUT", "ring")
        .with_tsv_name("ID", "layout")
        .with_optional_columns(&["ID", "UNKNOWN"]);
    let agreed = view.layout.as_ref().map(|layout| hex(&layout.id));
    for (node, report) in view.nodes.iter().zip(reports) {
        let names = |names: &[String], tone: Tone| match names {
            [] => Cell::from("-"),
            names => Cell::with_tone(names.join(" "), tone),
        };
        let other = if report.layout == agreed { Tone::Plain } else { Tone::Warning };
        let layout = report.layout.as_deref().map(|id| id.get(..8).unwrap_or(id));
        table.add_row(vec![
            report.node.as_str().into(),
            format_node_state_cell(settings, node),
            Cell::with_tone(report.ring.as_deref().unwrap_or("?"), other),
            Cell::with_tone(layout.unwrap_or("?"), other),
            names(&report.up, Tone::Plain),
            names(&report.suspect, Tone::Warning),
            names(&report.down, Tone::Warning),
            names(&report.unknown, Tone::Plain),
            names(&report.unlinked, Tone::Warning),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::LayoutRef;

    #[test]
    fn views_are_grouped_by_reporting_node() {
        let report = |node: &str, state: NodeState, linked| SeenBy {
            node: node.into(),
            state: state as i32,
            since_ms: 5,
            linked,
        };
        let node = |name: &str, seen_by| NodeView {
            name: name.into(),
            layout: Some(LayoutRef { depth: 3, ..Default::default() }),
            seen_by,
            ..Default::default()
        };
        let view = ClusterView {
            nodes: vec![
                node("n1", vec![report("n2", NodeState::Up, true)]),
                node("n2", vec![report("n1", NodeState::Down, false)]),
                node(
                    "n3",
                    vec![report("n1", NodeState::Up, true), report("n2", NodeState::Up, false)],
                ),
            ],
            ..Default::default()
        };
        let first = collect_peer_states(&view).remove(0);
        assert_eq!(
            (first.up, first.down, first.unlinked),
            (vec!["n3".into()], vec!["n2".into()], vec!["n2".into()])
        );
        let second = collect_peer_states(&view).remove(1);
        assert_eq!((second.up.len(), second.unlinked), (2, vec!["n3".to_owned()]));
        assert_eq!(second.ring.as_deref(), Some("3"));
        assert!(collect_peer_states(&view).remove(2).up.is_empty(), "n3 has not reported any view");
    }
}
