//! `status`: prints a short summary of the cluster. Scripts should use `check` to evaluate cluster
//! health.

mod watch;

use super::conditions::{self, ConditionJson};
use super::node_json::Node;
use super::nodes::{build_node_table, describe_disagreements};
use super::op_view::{StallJson, describe_stall};
use super::safety::SafeToStop;
use super::summary::{self, ZoneJson};
use crate::args::format::Format;
use crate::args::units::parse_duration;
use crate::command::{Properties, READ, Run};
use crate::commands::cluster::safety;
use crate::config::Settings;
use crate::connection::Connection;
use crate::connection::views::{count_nodes, count_nodes_up, has_all_nodes};
use crate::error::Failure;
use crate::exit::Exit;
use crate::keyspace::KeyspaceJson;
use crate::output::table::{Table, Tone};
use crate::output::{self, CommandResult, Detail, Envelope, Names, Schema};
use crate::printable::escape_control_chars;
use crate::time::format_rfc3339;
use clap::Args;
use proto::format::hex;
use proto::op::summary_progress;
use proto::v1::{ClusterView, NodeSafety, OpSummary};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

const SCHEMA: Schema = Schema::enveloped::<Status>("kvctl.status/v1");

#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Status {
    verdict: VerdictJson,
    /// The active conditions, worst first.
    conditions: Vec<ConditionJson>,
    /// Whether `conditions` may be incomplete, because the connected node runs an older release.
    conditions_partial: bool,
    nodes_up: usize,
    layout_agreed: u32,
    version: String,
    nodes: Vec<Node>,
    keyspaces: Vec<KeyspaceJson>,
    ops: Vec<OpJson>,
    /// State of each region. Omitted if the cluster has never named a region.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    regions: Vec<super::regions::Region>,
    /// Node counts for each zone. Present only if the cluster is sparse.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    zones: Vec<ZoneJson>,
}

/// An admin operation in progress, as seen by the node that kvctl is connected to. Use `ops show`
/// to get the progress from every node.
#[derive(Debug, JsonSchema, Serialize)]
struct OpJson {
    op: String,
    line: String,
    more_lines: u32,
    state: &'static str,
    at: String,
    /// The fraction of the operation that is complete, from 0 to 1.
    progress_ratio: f64,
    copies_total: String,
    copies_done: String,
    /// The step that is blocking the operation, if the operation has been stalled for at least a
    /// minute.
    stuck: Option<StallJson>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct VerdictJson {
    level: &'static str,
    headline: String,
    impact: String,
    next: String,
}

type SafetyByName = BTreeMap<String, NodeSafety>;

/// Show cluster health
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl status\n  kvctl status --watch\n  kvctl status --watch | tee -a \
             changes.log    # one line per change\n  kvctl status -o json | jq .data.verdict"
)]
pub(crate) struct StatusArgs {
    /// Refresh the status at this interval. On a terminal, redraw the display in place.
    /// Otherwise, print one line for each change. With -o jsonl, print the full status after
    /// each change
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "2s", value_parser = parse_duration)]
    watch: Option<Duration>,
}

impl Run for StatusArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    fn properties(&self) -> Properties {
        if self.watch.is_some() {
            READ.printing(&[Format::Table, Format::Wide, Format::Jsonl]).streaming()
        } else {
            Self::PROPERTIES
        }
    }

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        if let Some(interval) = self.watch {
            return watch::watch_status(settings, connection, interval).await;
        }
        let view = match settings.format {
            Format::Table | Format::Wide | Format::Name | Format::Name0 => {
                summary::fetch(connection).await?
            }
            _ => connection.fetch_view().await?,
        };
        let text = render(settings, connection, &view).await?;
        output::write(text.as_bytes())?;
        Ok(Exit::Ok)
    }
}

/// Renders the cluster status in the selected output format. For tables, `view` must come from
/// [`summary::fetch`]. For JSON and TSV, it must contain every node.
pub(crate) async fn render(
    settings: &Settings,
    connection: &Connection,
    view: &ClusterView,
) -> Result<String, Failure> {
    let is_summary = view.sparse && Detail::of(settings) != Detail::Exact;
    // Show the status even if the node cannot report which nodes are safe to stop.
    let reply =
        if is_summary { None } else { safety::fetch_node_safety(connection, view).await.ok() };
    let nodes = reply.unwrap_or_default().nodes;
    let safety: SafetyByName = nodes.into_iter().map(|it| (it.node.clone(), it)).collect();
    let answer = CommandResult {
        envelope: &Envelope::from_view(SCHEMA.name, view, build_status_report(view, &safety)),
        heading: format_cluster_header(view)
            + &conditions::format_health(settings, view)
            + &format_op_lines(settings, &view.ops, view.observed_at_ms)
            + &describe_disagreements(settings, view)
            + &format_region_lines(view),
        table: match is_summary {
            true => summary::build_zone_table(view),
            false => build_status_table(settings, view, &safety),
        },
        names: Names::one(view.name.clone()),
    };
    let footer = if is_summary { summary::render_footer(settings, view) } else { String::new() };
    Ok(String::from_utf8_lossy_owned(answer.render(settings)?) + &footer)
}

/// Formats one line per region, if there are several.
fn format_region_lines(view: &ClusterView) -> String {
    let line = |region: &proto::v1::RegionView| {
        let requests = match region.failing_keyspaces.len() {
            _ if region.nodes_up == 0 => "unreachable".to_owned(),
            0 => "requests ok".to_owned(),
            count => {
                format!("requests FAIL in {}", proto::format::counted(count as u64, "keyspace"))
            }
        };
        let name = crate::printable::escape_control_chars(&region.name);
        format!("region {name}: {}/{} nodes up, {requests}\n", region.nodes_up, region.nodes)
    };
    view.regions.iter().filter(|_| view.regions.len() > 1).map(line).collect()
}

fn build_status_report(view: &ClusterView, safety: &SafetyByName) -> Status {
    let verdict = view.verdict.clone().unwrap_or_default();
    let node = |node: &proto::v1::NodeView| {
        let safe = safety.get(&node.name).map(SafeToStop::from_proto).unwrap_or_default();
        Node::from_view(node, view.observed_at_ms).with_safety(safe)
    };
    Status {
        conditions: conditions::list(view).iter().map(ConditionJson::from_proto).collect(),
        conditions_partial: view.health.as_ref().is_none_or(|health| health.partial),
        nodes_up: count_nodes_up(view),
        layout_agreed: view.layout_agreed,
        version: view.version.clone(),
        nodes: view.nodes.iter().map(node).collect(),
        keyspaces: view.keyspaces.iter().map(|it| KeyspaceJson::from_view(it, None)).collect(),
        regions: view.regions.iter().map(super::regions::Region::from_view).collect(),
        zones: view.zones.iter().filter(|_| view.sparse).map(ZoneJson::from_view).collect(),
        ops: view.ops.iter().map(OpJson::from_summary).collect(),
        verdict: VerdictJson {
            level: conditions::level_style(verdict.level()).0,
            headline: verdict.headline,
            impact: verdict.impact,
            next: conditions::format_next_step(view),
        },
    }
}

impl OpJson {
    fn from_summary(op: &OpSummary) -> Self {
        Self {
            op: op.id.clone(),
            line: op.line.clone(),
            more_lines: op.more_lines,
            state: if op.paused { "paused" } else { "running" },
            at: format_rfc3339(op.at_ms),
            progress_ratio: summary_progress(op).unwrap_or(0.0),
            copies_total: op.copies_total.to_string(),
            copies_done: op.copies_done.to_string(),
            stuck: op.stuck.as_ref().map(StallJson::from_proto),
        }
    }
}

/// Builds the node table for `kvctl status`, with an extra column that shows whether each node can
/// be stopped safely. That column's header includes the read and write quorums of the `default`
/// keyspace.
fn build_status_table(settings: &Settings, view: &ClusterView, safety: &SafetyByName) -> Table {
    let mut table = build_node_table(settings, view.observed_at_ms, &view.nodes);
    let keyspaces = view.keyspaces.iter().filter_map(|view| view.keyspace.as_ref());
    let mut default = keyspaces.filter(|keyspace| keyspace.name == "default");
    let title = match default.next() {
        Some(keyspace) => format!("SAFE TO STOP (R{}/W{})", keyspace.r, keyspace.w),
        None => "SAFE TO STOP".to_owned(),
    };
    let cells = view
        .nodes
        .iter()
        .map(|node| safety::format_stop_safety_cell(node.state(), safety.get(&node.name)));
    table.insert_column("ADDRESS", title, cells.collect());
    table
}

/// Formats one line per operation in progress, such as `» op-7f3a1b2c + n13 zone a, 2 more  62%
/// 48/77 copies`.
fn format_op_lines(settings: &Settings, ops: &[OpSummary], now_ms: u64) -> String {
    let sign = if settings.ascii { ">" } else { "»" };
    let sign = Tone::Progress.style(settings.stdout.color).apply_to(sign);
    let line = |op: &OpSummary| {
        let mut words = format!("{} {}", op.id, op.line);
        if op.more_lines > 0 {
            words += &format!(", {} more", op.more_lines);
        }
        if let Some(ratio) = summary_progress(op) {
            words += &format!("  {}%", (ratio * 100.0) as u64);
        }
        if op.copies_total > 0 {
            words += &format!("  {}/{} copies", op.copies_done, op.copies_total);
        }
        if op.paused {
            words += "  paused";
        }
        let stuck = op.stuck.as_ref().map(|stuck| {
            let warning = if settings.ascii { "!" } else { "▲" };
            format!(
                "  {warning} stuck  {}\n",
                escape_control_chars(&describe_stall(settings, stuck, now_ms))
            )
        });
        format!("{sign} {}\n", escape_control_chars(&words)) + &stuck.unwrap_or_default()
    };
    ops.iter().map(line).collect()
}

/// Formats the header line with the cluster name, the ring version and the connected node.
pub(crate) fn format_cluster_header(view: &ClusterView) -> String {
    let id = hex(&view.id);
    let depth =
        view.layout.as_ref().map_or_else(|| "?".to_owned(), |layout| layout.depth.to_string());
    let up = count_nodes_up(view);
    // The ring of a node that was not polled is unknown.
    let nodes = match has_all_nodes(view) {
        true => format!("agreed by {} of {up} live nodes", up.min(view.layout_agreed as usize)),
        false => format!("{up} of {} nodes up", count_nodes(view)),
    };
    format!(
        "cluster {} ({})  layout {depth}, {nodes}  seen via {}\n",
        escape_control_chars(&view.name),
        id.get(..8).unwrap_or(&id),
        escape_control_chars(&view.viewpoint),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::GlobalArgs;
    use proto::v1::{LayoutRef, NodeState, NodeView, Stuck};

    #[test]
    fn each_running_operation_is_shown_on_its_own_line() {
        let settings = Settings::resolve(&GlobalArgs::default(), &|_| None).unwrap();
        let op = OpSummary {
            id: "op-7f3a1b2c".into(),
            line: "+ n13 zone a".into(),
            copies_total: 77,
            copies_done: 48,
            paused: true,
            more_lines: 2,
            ..Default::default()
        };
        let stuck = Stuck {
            node: "n2".into(),
            step: "hand over".into(),
            why: "n4 is down".into(),
            since_ms: 1_000,
            ..Default::default()
        };
        let quorum = OpSummary {
            id: "op-1".into(),
            line: "~ logs W 2".into(),
            stuck: Some(stuck),
            ..Default::default()
        };
        assert_eq!(
            format_op_lines(&settings, &[op, quorum], 101_000),
            "» op-7f3a1b2c + n13 zone a, 2 more  62%  48/77 copies  paused\n» op-1 ~ logs W 2\n  \
             ▲ stuck  n2 hand over: n4 is down, for 1m40s\n"
        );
    }

    #[test]
    fn header_shows_cluster_identity_and_health() {
        let node = |name: &str, state: NodeState| NodeView {
            name: name.into(),
            state: state as i32,
            ..Default::default()
        };
        let view = ClusterView {
            name: "prod".into(),
            id: vec![0x5d; 16].into(),
            viewpoint: "n1".into(),
            layout: Some(LayoutRef { depth: 3, ..Default::default() }),
            layout_agreed: 1,
            nodes: vec![node("n1", NodeState::Up), node("n2", NodeState::Down)],
            ..Default::default()
        };
        assert_eq!(
            format_cluster_header(&view),
            "cluster prod (5d5d5d5d)  layout 3, agreed by 1 of 1 live nodes  seen via n1\n"
        );
        let mut view = ClusterView { observed_at_ms: 12_000, sparse: true, ..view };
        kvd_conditions::assess(&mut view, &Default::default());
        let settings = Settings::resolve(&GlobalArgs::default(), &|_| None).unwrap();
        assert_eq!(
            conditions::format_health(&settings, &view),
            "▲ DEGRADED  1 of 2 nodes up: reads ok, writes ok\n  ▲ NODE_DOWN  n2 down 12s\n  \
             next  kvctl nodes show n2\n"
        );
    }
}
