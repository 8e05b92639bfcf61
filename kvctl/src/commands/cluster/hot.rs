//! `hot`: lists the keys and key groups that receive the most requests.

use super::fresh_view;
use super::nodes::unknown_node_error;
use crate::command::{Properties, READ, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{CommandResult, Envelope, Names, Schema};
use clap::Args;
use proto::v1::{HotGroup, NodeState, NodeStats, NodeView};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeSet;

const SCHEMA: Schema = Schema::enveloped::<Vec<HotEntry>>("kvctl.hot/v1");

/// The JSON output for a key or key group that receives many of one node's requests.
#[derive(Debug, PartialEq, JsonSchema, Serialize)]
struct HotEntry {
    node: String,
    keyspace: String,
    /// The key group's prefix. Null for a single key, and if the prefix is not UTF-8.
    group: Option<String>,
    /// The key. Null for a key group, and if the key is not UTF-8.
    key: Option<String>,
    /// The key or group prefix in base64.
    name_b64: String,
    #[serde(skip)]
    name: Vec<u8>,
    /// The fraction of the node's requests that are for this key or group.
    share_ratio: f64,
    requests_per_second: f64,
    /// Whether this key or key group consumes enough of the node's capacity to limit the throughput
    /// of other requests.
    limits: bool,
}

/// Show the most frequently requested keys and key groups
#[derive(Debug, Args)]
#[command(
    hide = true,
    after_help = "\
Each node samples the requests of about the last 30 seconds, including requests from other nodes. A
key or key group is stored only on its replicas, so adding nodes does not help if it accounts for
most of their requests.

Examples:
  kvctl hot
  kvctl hot --node n2 -o json | jq '.data[] | select(.share_ratio > 0.5)'"
)]
pub(crate) struct HotArgs {
    /// Show only the hot keys and key groups on this node
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
}

impl Run for HotArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let mut view = match &self.node {
            Some(name) => fresh_view::fetch_nodes(connection, &[name.as_str()]).await?,
            None => fresh_view::fetch(connection).await?,
        };
        if let Some(name) = &self.node {
            if !view.nodes.iter().any(|node| node.name == *name) {
                return Err(unknown_node_error(&view, name));
            }
            view.nodes.retain(|node| node.name == *name);
        }
        let hottest: Vec<HotEntry> = view.nodes.iter().flat_map(collect_hot_entries).collect();
        let answer = CommandResult {
            heading: String::new(),
            table: build_hot_key_table(&hottest),
            names: collect_distinct_names(&hottest),
            envelope: &Envelope::from_view(SCHEMA.name, &view, hottest),
        };
        answer.print(settings)?;
        let silent: Vec<String> = view.nodes.iter().filter_map(explain_missing_report).collect();
        match silent.is_empty() {
            true => Ok(Exit::Ok),
            false => {
                Err(Failure::new(Exit::Partial, "INCOMPLETE", "some nodes did not report hot keys")
                    .why(silent.join("; "))
                    .advice("kvctl status"))
            }
        }
    }
}

fn collect_hot_entries(node: &NodeView) -> Vec<HotEntry> {
    let hot = match &node.stats {
        Some(stats) if node.silent.is_empty() => stats.hot.clone().unwrap_or_default(),
        _ => return Vec::new(), // the node's last report is stale
    };
    let of = |(at, group): (usize, &HotGroup)| {
        let name = key::to_json_text(&group.name);
        let (group_name, key) = if group.is_group { (name, None) } else { (None, name) };
        HotEntry {
            node: node.name.clone(),
            keyspace: group.keyspace.clone(),
            group: group_name,
            key,
            name_b64: crate::encoding::to_base64(&group.name),
            name: group.name.to_vec(),
            share_ratio: round_ratio(group.share_ratio),
            requests_per_second: (group.share_ratio * hot.requests_per_second).round(),
            limits: hot.limits && at == 0,
        }
    };
    hot.groups.iter().enumerate().map(of).collect()
}

/// Rounds a ratio to two decimal places. The ratios are estimated by sampling, so further digits
/// would not be significant.
fn round_ratio(ratio: f64) -> f64 {
    (ratio * 100.0).round() / 100.0
}

/// Returns the reason that a node's hot key report is unavailable, or `None` if the report is
/// available.
fn explain_missing_report(node: &NodeView) -> Option<String> {
    let reason = match (&node.stats, node.state()) {
        _ if !node.silent.is_empty() => node.silent.as_str(),
        (_, state) if state != NodeState::Up => "is not up",
        (None | Some(NodeStats { hot: None, .. }), _) => "has not reported any statistics",
        _ => return None,
    };
    Some(format!("{}: {reason}", node.name))
}

fn build_hot_key_table(hottest: &[HotEntry]) -> Table {
    let mut table = Table::new(&["NODE", "KEYSPACE", "GROUP OR KEY", "SHARE", "REQUESTS/S"])
        .with_optional_columns(&["REQUESTS/S"]);
    for hot in hottest {
        let tone = if hot.limits { Tone::Warning } else { Tone::Plain };
        table.add_row(vec![
            hot.node.as_str().into(),
            hot.keyspace.as_str().into(),
            Cell::from_key(&hot.name).recolor(tone),
            Cell::with_tone(format!("{:.0}%", hot.share_ratio * 100.0), tone),
            format!("{:.0}", hot.requests_per_second).into(),
        ]);
    }
    table
}

/// Returns the distinct names of the hot keys and key groups across all nodes.
fn collect_distinct_names(hottest: &[HotEntry]) -> Names {
    BTreeSet::from_iter(hottest.iter().map(|hot| hot.name.clone())).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::Hot;

    #[test]
    fn stale_reports_are_ignored_and_unresponsive_nodes_are_listed() {
        let group = HotGroup {
            keyspace: "events".into(),
            name: "ann/".into(),
            is_group: true,
            share_ratio: 0.7142,
        };
        let hot = Hot {
            groups: vec![group],
            requests_per_second: 1_000.0,
            limits: true,
            ..Hot::default()
        };
        let node = |silent: &str, hot| NodeView {
            name: "n2".into(),
            state: NodeState::Up.into(),
            silent: silent.into(),
            stats: Some(NodeStats { hot, ..NodeStats::default() }),
            ..NodeView::default()
        };
        let entries = collect_hot_entries(&node("", Some(hot.clone())));
        assert_eq!(
            (entries[0].group.as_deref(), entries[0].share_ratio, entries[0].limits),
            (Some("ann/"), 0.71, true)
        );
        assert_eq!(entries[0].requests_per_second, 714.0);
        assert_eq!(explain_missing_report(&node("", Some(hot.clone()))), None);
        assert!(collect_hot_entries(&node("did not respond", Some(hot.clone()))).is_empty());
        assert_eq!(
            explain_missing_report(&node("did not respond", Some(hot))).unwrap(),
            "n2: did not respond"
        );
        assert!(explain_missing_report(&node("", None)).unwrap().contains("has not reported"));
    }
}
