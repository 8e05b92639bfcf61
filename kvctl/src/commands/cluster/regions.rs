//! `regions list` and `regions links`: show the health of the regions and the replication between
//! them.

use super::lag::{format_age_cell, format_lag_cell};
use crate::command::{Properties, READ, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::connection::views::{count_nodes, count_nodes_up};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{CommandResult, Envelope, Schema};
use clap::Args;
use proto::duration;
use proto::format::size;
use proto::lag::Lag;
use proto::v1::{ClusterView, RegionLink, RegionView};
use schemars::JsonSchema;
use serde::Serialize;
use std::time::Duration;

const LIST_SCHEMA: Schema = Schema::enveloped::<Vec<Region>>("kvctl.regions.list/v1");
const LINKS_SCHEMA: Schema = Schema::enveloped::<Vec<Link>>("kvctl.regions.links/v1");

/// The state of a region.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Region {
    /// Name of the region.
    name: String,
    /// Number of nodes in the region.
    nodes: u32,
    /// Number of nodes that the connected node considers up.
    nodes_up: u32,
    /// Keyspaces that have replicas in the region.
    keyspaces: Vec<String>,
    /// Keyspaces in which some of the region's requests fail, as seen by the connected node.
    failing_keyspaces: Vec<String>,
    /// Whether the other regions would keep all their quorums without this region.
    safe_to_lose: bool,
    /// Keyspaces that would be below quorum for the other regions without this region.
    needed_by: Vec<String>,
}

/// The replication from one region to another.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Link {
    /// Name of the sending region.
    from: String,
    /// Name of the receiving region.
    to: String,
    /// Whether every node in the sending region reported. If not, the lag and the hints are lower
    /// bounds.
    complete: bool,
    /// Network round-trip time in microseconds; null if the regions are not connected.
    round_trip_us: Option<u64>,
    /// Age of the oldest hint for the receiving region, in milliseconds.
    lag_ms: u64,
    /// Number of hints for the receiving region. A write needs one hint for each replica.
    hint_keys: String,
    /// Size of the hints, in bytes.
    hint_bytes: String,
    /// Payload bytes that the reporting nodes have sent since they started.
    sent_bytes: String,
    /// Time since anti-entropy last verified all pairs of replicas, in milliseconds; null if
    /// unknown.
    checked_ms: Option<u64>,
}

/// Returns the regions of a cluster. A cluster that has never named a region has one, `default`.
fn list_regions(view: &ClusterView) -> Vec<RegionView> {
    if !view.regions.is_empty() {
        return view.regions.clone();
    }
    let names = |failing_only: bool| {
        let views =
            view.keyspaces.iter().filter(|it| !failing_only || it.gets_fail + it.puts_fail > 0);
        views.filter_map(|it| Some(it.keyspace.as_ref()?.name.clone())).collect()
    };
    vec![RegionView {
        name: "default".into(),
        nodes: count_nodes(view) as u32,
        nodes_up: count_nodes_up(view) as u32,
        keyspaces: names(false),
        failing_keyspaces: names(true),
        needed_by: names(false),
        links: Vec::new(),
    }]
}

pub(crate) fn find_region(view: &ClusterView, name: &str) -> Result<RegionView, Failure> {
    let regions = list_regions(view);
    regions.iter().find(|region| region.name == name).cloned().ok_or_else(|| {
        let known = Vec::from_iter(regions.iter().map(|region| &region.name[..])).join(", ");
        Failure::new(Exit::NotFound, "REGION_UNKNOWN", format!("region {name} does not exist"))
            .why(format!("cluster {} has these regions: {known}", view.name))
    })
}

impl Region {
    pub(crate) fn from_view(view: &RegionView) -> Self {
        Self {
            name: view.name.clone(),
            nodes: view.nodes,
            nodes_up: view.nodes_up,
            keyspaces: view.keyspaces.clone(),
            failing_keyspaces: view.failing_keyspaces.clone(),
            safe_to_lose: view.needed_by.is_empty(),
            needed_by: view.needed_by.clone(),
        }
    }
}

/// Joins keyspace names, abbreviating a long list in tables for people.
fn summarize(names: &[String]) -> Cell {
    match names {
        [] => "-".into(),
        [a, b, c, rest @ ..] if rest.len() > 1 => {
            Cell::abbreviated(&names.join(", "), format!("{a}, {b}, {c} and {} more", rest.len()))
        }
        names => names.join(", ").into(),
    }
}

pub(crate) fn build_region_table(regions: &[RegionView]) -> Table {
    let mut table = Table::new(&["REGION", "NODES UP", "REQUESTS", "SAFE TO LOSE", "KEYSPACES"]);
    for region in regions {
        let requests = match &region.failing_keyspaces[..] {
            _ if region.nodes_up == 0 => Cell::with_tone("unreachable", Tone::Alarm),
            [] => "ok".into(),
            failing => summarize(failing).prefixed_with("failing in").recolor(Tone::Alarm),
        };
        let safe = match &region.needed_by[..] {
            [] => "yes".into(),
            keyspaces => summarize(keyspaces).prefixed_with("no:"),
        };
        let up = format!("{}/{}", region.nodes_up, region.nodes);
        table.add_row(vec![
            region.name.as_str().into(),
            up.into(),
            requests,
            safe,
            summarize(&region.keyspaces),
        ]);
    }
    table
}

/// List the regions and their health
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl regions list\n  kvctl regions list -o json")]
pub(crate) struct ListRegionsArgs;

impl Run for ListRegionsArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[LIST_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let view = connection.fetch_overview().await?;
        let regions = list_regions(&view);
        let data: Vec<Region> = regions.iter().map(Region::from_view).collect();
        let answer = CommandResult {
            envelope: &Envelope::from_view(LIST_SCHEMA.name, &view, data),
            heading: String::new(),
            table: build_region_table(&regions),
            names: regions.iter().map(|region| region.name.clone()).collect(),
        };
        answer.print(settings)?;
        Ok(Exit::Ok)
    }
}

/// Show the round-trip time and replication backlog between each pair of regions
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl regions links")]
pub(crate) struct ListLinksArgs;

impl Run for ListLinksArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[LINKS_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let view = connection.fetch_overview().await?;
        let links =
            view.regions.iter().flat_map(|from| from.links.iter().map(move |link| (from, link)));
        let now_ms = view.observed_at_ms;
        let age = |at_ms: u64| (at_ms > 0).then(|| now_ms.saturating_sub(at_ms));
        let to_json = |(from, link): (&RegionView, &RegionLink)| Link {
            from: from.name.clone(),
            to: link.to.clone(),
            complete: link.complete,
            round_trip_us: Some(link.round_trip_us).filter(|it| *it > 0),
            lag_ms: age(link.since_ms).unwrap_or(0),
            hint_keys: link.hint_keys.to_string(),
            hint_bytes: link.hint_bytes.to_string(),
            sent_bytes: link.sent_bytes.to_string(),
            checked_ms: age(link.checked_at_ms),
        };
        let mut table =
            Table::new(&["FROM", "TO", "ROUND TRIP", "LAG", "HINTS", "BACKLOG", "SENT", "CHECKED"]);
        for (from, link) in links.clone() {
            let known =
                |text: String| Cell::from(if from.nodes_up == 0 { "?".into() } else { text });
            table.add_row(vec![
                from.name.as_str().into(),
                link.to.as_str().into(),
                known(match link.round_trip_us {
                    0 => "not connected".into(),
                    us => duration::format(Duration::from_millis(us.div_ceil(1000))),
                }),
                format_lag_cell(Lag::from_oldest_hint(link.since_ms, link.complete), now_ms),
                known(link.hint_keys.to_string()),
                known(size(link.hint_bytes)),
                known(size(link.sent_bytes)),
                format_age_cell(link.checked_at_ms, now_ms),
            ]);
        }
        let answer = CommandResult {
            envelope: &Envelope::from_view(
                LINKS_SCHEMA.name,
                &view,
                Vec::from_iter(links.clone().map(to_json)),
            ),
            heading: String::new(),
            table,
            names: links.map(|(from, link)| format!("{}:{}", from.name, link.to)).collect(),
        };
        answer.print(settings)?;
        Ok(Exit::Ok)
    }
}
