//! `nodes restart`: restarts nodes one at a time, or one zone at a time.

mod journal;
mod reservation;
mod steps;

use crate::advice::format_rerun_command;
use crate::command::{CHANGE, Properties, Run};
use crate::commands::cluster::{conditions, fresh_view, nodes};
use crate::config::Settings;
use crate::confirm::{ConfirmationPrompt, confirm};
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope, Schema};
use clap::Args;
use journal::{Entry, Journal, Stage};
use proto::format::counted;
use proto::region::format_zone;
use proto::v1::{ClusterView, NodeState, NodeView, Sickness, StopEffect};
use reservation::Reservation;
use schemars::JsonSchema;
use serde::Serialize;
use steps::Batch;

const SCHEMA: Schema = Schema::enveloped::<Vec<RestartJson>>("kvctl.nodes.restart/v1");

/// The JSON output for one node of a rolling restart.
#[derive(Debug, JsonSchema, Serialize)]
struct RestartJson {
    node: String,
    region: String,
    zone: String,
    /// `restarted` or `skipped`. With `--dry-run`, also `ready` or `blocked`.
    state: &'static str,
    /// The reason why the node is skipped or blocked.
    reason: Option<String>,
}

/// Perform a rolling restart or upgrade
#[derive(Debug, Args)]
#[command(after_help = "\
For each node, waits until it is safe to stop, holds and drains it, runs the command, and
waits until a new process has caught up. --timeout limits each step (default: 10m).
The command receives KVD_NODE_NAME, KVD_NODE_HOST, KVD_NODE_ADDRESS, KVD_NODE_REGION and
KVD_NODE_ZONE in its environment.

Examples:
  kvctl nodes restart --all --exec 'ssh \"$KVD_NODE_HOST\" sudo systemctl restart kvd'
  kvctl nodes restart --all --by-zone --dry-run
  kvctl nodes restart --resume --exec ./upgrade-node")]
pub(crate) struct RestartNodesArgs {
    /// Names of the nodes to restart
    #[arg(value_name = "NODE", required_unless_present_any = ["all", "resume"], conflicts_with = "all")]
    pub nodes: Vec<String>,
    /// Restart every node that is up
    #[arg(long)]
    pub all: bool,
    /// Shell command that restarts one node
    #[arg(long, value_name = "COMMAND", required_unless_present = "dry_run")]
    pub exec: Option<String>,
    /// Restart the nodes of each zone at the same time
    #[arg(long)]
    pub by_zone: bool,
    /// Show the order of the restarts and whether each is safe, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Continue a rolling restart that failed or was interrupted
    #[arg(long)]
    pub resume: bool,
    /// File that records the progress [default: a file in $XDG_STATE_HOME/kvctl]
    #[arg(long, value_name = "FILE")]
    pub state_file: Option<std::path::PathBuf>,
}

impl Run for RestartNodesArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let view = fresh_view::fetch(connection).await?;
        let mut journal = Journal::open(settings, &view, &self)?;
        let mut results = Vec::new();
        let selected = select_nodes(&view, &self, &mut journal, &mut results)?;
        let batches = Vec::from_iter(
            selected.chunk_by(|a, b| self.by_zone && a.region == b.region && a.zone == b.zone),
        );
        let Some(command) = self.exec.as_deref().filter(|_| !self.dry_run) else {
            for nodes in batches {
                let risk = steps::find_risk(connection, nodes).await?;
                let state = if risk.is_some() { "blocked" } else { "ready" };
                results.extend(nodes.iter().map(|node| describe(node, state, risk.clone())));
            }
            return print_results(settings, &view, results);
        };
        for skipped in results.iter().filter(|it| it.state == "skipped") {
            crate::output::print_note(
                settings,
                &format!("warning: skipping {}, which is down", skipped.node),
            );
        }
        let count = counted(selected.len() as u64, "node");
        confirm(
            settings,
            ConfirmationPrompt {
                action: format!("restarting {count}"),
                details: vec![format!("  command  {command}")],
                prompt: format!("Restart {count} of cluster {}?", view.name),
            },
        )
        .await?;
        let resume = format_rerun_command(if self.resume { "" } else { "--resume" });
        journal.save()?;
        settings
            .interrupt_notice
            .set(format!("a node may still be drained; to continue: {resume}"));
        for (index, nodes) in batches.iter().enumerate() {
            let subject = if self.by_zone {
                format!("zone {}", format_zone(&nodes[0].region, &nodes[0].zone))
            } else {
                nodes[0].name.clone()
            };
            let batch = Batch {
                settings,
                connection,
                nodes,
                command,
                reservation: Reservation::new(connection, &journal.reservation_id, &subject, nodes),
                label: format!("[{}/{}] {subject}", index + 1, batches.len()),
            };
            if let Err(failure) = batch.restart(&mut journal).await {
                let left = batches[index..].iter().map(|it| it.len() as u64).sum();
                let state =
                    format!("stopped at {subject}, with {} left to restart", counted(left, "node"));
                return Err(failure
                    .state(state)
                    .advice(format!("fix the cause, and then continue\n{}", resume.trim_end())));
            }
            results.extend(nodes.iter().map(|node| describe(node, "restarted", None)));
        }
        journal.remove()?;
        print_results(settings, &view, results)
    }
}

/// Returns the nodes to restart, in order, and adds the other requested nodes to `results`.
fn select_nodes<'a>(
    view: &'a ClusterView,
    args: &RestartNodesArgs,
    journal: &mut Journal,
    results: &mut Vec<RestartJson>,
) -> Result<Vec<&'a NodeView>, Failure> {
    // A node in the journal may have left the cluster before the restart was resumed.
    let mut new_names = args.nodes.iter().filter(|name| !journal.entries.contains_key(*name));
    new_names.try_for_each(|name| nodes::find_node(view, name).map(drop))?;
    let mut selected = Vec::new();
    for node in &view.nodes {
        let is_named = args.nodes.contains(&node.name);
        if args.all || is_named {
            journal.entries.entry(node.name.clone()).or_default();
        }
        match journal.entries.get(&node.name).map(|it: &Entry| it.stage) {
            None => {}
            Some(Stage::Done) => results.push(describe(node, "restarted", None)),
            Some(Stage::Pending) if node.state() == NodeState::Down && !is_named => {
                results.push(describe(node, "skipped", Some("node is down".into())))
            }
            Some(_) => selected.push(node),
        }
    }
    let is_unreliable = |node: &&NodeView| {
        (node.state() == NodeState::Up || node.sickness() == Sickness::HungDisk)
            && conditions::has_stop_effect(view, node, StopEffect::CountsAsStopped)
    };
    let unreliable = Vec::from_iter(view.nodes.iter().filter(is_unreliable));
    let shares_batch = |a: &NodeView, b: &NodeView| {
        a.name == b.name || (args.by_zone && (&a.region, &a.zone) == (&b.region, &b.zone))
    };
    // Interrupted and unreliable nodes go first, because the others may not be safe to stop without them.
    proto::sort::by_key(&mut selected, |node| {
        (
            journal.entries[&node.name].stage == Stage::Pending,
            !unreliable.iter().any(|other| shares_batch(other, node)),
            node.region.clone(),
            node.zone.clone(),
        )
    });
    Ok(selected)
}

fn describe(node: &NodeView, state: &'static str, reason: Option<String>) -> RestartJson {
    RestartJson {
        node: node.name.clone(),
        region: node.region.clone(),
        zone: node.zone.clone(),
        state,
        reason,
    }
}

fn print_results(
    settings: &Settings,
    view: &ClusterView,
    results: Vec<RestartJson>,
) -> Result<Exit, Failure> {
    let mut table = Table::new(&["NODE", "ZONE", "STATE", "REASON"]);
    for it in &results {
        table.add_row(vec![
            it.node.as_str().into(),
            format_zone(&it.region, &it.zone).into(),
            it.state.into(),
            it.reason.as_deref().unwrap_or("-").into(),
        ]);
    }
    let is_blocked = results.iter().any(|it| it.state == "blocked");
    let is_partial = results.iter().any(|result| result.state == "skipped");
    let names =
        results.iter().filter(|it| it.state != "skipped").map(|it| it.node.clone()).collect();
    CommandResult {
        envelope: &Envelope::from_view(SCHEMA.name, view, results),
        heading: String::new(),
        table,
        names,
    }
    .print(settings)?;
    if is_blocked {
        Ok(Exit::NegativeResult)
    } else if is_partial {
        Ok(Exit::Partial)
    } else {
        Ok(Exit::Ok)
    }
}
