//! `ring views`: each node's view of the ring and of its peers.

use super::fresh_view;
use super::nodes::{node_state_cell, state_name};
use super::status::cluster_line;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{Answer, Envelope};
use proto::format::hex;
use proto::v1::{ClusterView, NodeState, SeenBy};
use schemars::JsonSchema;
use serde::Serialize;

/// One node's view of the cluster, in JSON output. Fields are null or empty if the node has not
/// reported.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Opinion {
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

pub(crate) async fn run(settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
    let view = fresh_view::view(connection).await?;
    let opinions: Vec<Opinion> = view.nodes.iter().map(|node| opinion(&view, &node.name)).collect();
    let answer = Answer {
        heading: cluster_line(&view),
        table: table(settings, &view, &opinions),
        names: opinions.iter().map(|opinion| opinion.node.clone()).collect(),
        envelope: &Envelope::of_view("kvctl.ring.views/v1", &view, opinions),
    };
    answer.print(settings)?;
    Ok(Exit::Ok)
}

fn opinion(view: &ClusterView, name: &str) -> Opinion {
    let own = view.nodes.iter().find(|node| node.name == name);
    let said: Vec<(&str, &SeenBy)> = view
        .nodes
        .iter()
        .flat_map(|of| of.seen_by.iter().map(|said| (of.name.as_str(), said)))
        .filter(|(_, said)| said.node == name)
        .collect();
    let of = |wanted: NodeState| {
        let same = said.iter().filter(|(_, said)| state_name(said.state()) == state_name(wanted));
        same.map(|(of, _)| (*of).to_owned()).collect::<Vec<_>>()
    };
    let has_no_link = |said: &SeenBy| !said.linked && said.since_ms > 0;
    let unlinked = said.iter().filter(|(_, said)| has_no_link(said));
    let layout = own.and_then(|node| node.layout.as_ref());
    Opinion {
        node: name.to_owned(),
        state: own.map_or("unknown", |node| state_name(node.state())),
        ring: layout.map(|layout| layout.depth.to_string()),
        layout: layout.map(|layout| hex(&layout.id)),
        up: of(NodeState::Up),
        suspect: of(NodeState::Suspect),
        down: of(NodeState::Down),
        unknown: of(NodeState::Unknown),
        unlinked: unlinked.map(|(of, _)| (*of).to_owned()).collect(),
    }
}

fn table(settings: &Settings, view: &ClusterView, opinions: &[Opinion]) -> Table {
    let titles =
        ["NODE", "STATE", "RING", "LAYOUT", "SAYS UP", "SUSPECT", "DOWN", "UNKNOWN", "NO LINK TO"];
    let mut table = Table::new(&titles).sparing(&["LAYOUT", "UNKNOWN"]);
    let agreed = view.layout.as_ref().map(|layout| hex(&layout.id));
    for (node, said) in view.nodes.iter().zip(opinions) {
        let names = |names: &[String], tone: Tone| match names {
            [] => Cell::from("-"),
            names => Cell::toned(names.join(" "), tone),
        };
        let other = if said.layout == agreed { Tone::Plain } else { Tone::Warning };
        let layout = said.layout.as_deref().map(|id| id.get(..8).unwrap_or(id));
        table.row(vec![
            said.node.as_str().into(),
            node_state_cell(settings, node),
            Cell::toned(said.ring.as_deref().unwrap_or("?"), other),
            Cell::toned(layout.unwrap_or("?"), other),
            names(&said.up, Tone::Plain),
            names(&said.suspect, Tone::Warning),
            names(&said.down, Tone::Warning),
            names(&said.unknown, Tone::Plain),
            names(&said.unlinked, Tone::Warning),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{LayoutRef, NodeView};

    #[test]
    fn what_is_said_of_each_node_is_told_by_who_says_it() {
        let said = |node: &str, state: NodeState, linked| SeenBy {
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
                node("n1", vec![said("n2", NodeState::Up, true)]),
                node("n2", vec![said("n1", NodeState::Down, false)]),
                node("n3", vec![said("n1", NodeState::Up, true), said("n2", NodeState::Up, false)]),
            ],
            ..Default::default()
        };
        let first = opinion(&view, "n1");
        assert_eq!(
            (first.up, first.down, first.unlinked),
            (vec!["n3".into()], vec!["n2".into()], vec!["n2".into()])
        );
        let second = opinion(&view, "n2");
        assert_eq!((second.up.len(), second.unlinked), (2, vec!["n3".to_owned()]));
        assert_eq!(second.ring.as_deref(), Some("3"));
        assert!(opinion(&view, "n3").up.is_empty(), "n3 has not reported any view");
    }
}
