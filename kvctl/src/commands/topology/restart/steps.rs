//! The steps that restart one node, or the nodes of one zone.

use super::journal::{Journal, Stage};
use super::reservation::Reservation;
use crate::commands::cluster::nodes::find_node;
use crate::commands::cluster::{conditions, fresh_view, ring, safety};
use crate::commands::topology::drain::set_draining;
use crate::commands::topology::node_wait::describe_catch_up;
use crate::commands::topology::propose::{apply_unattended, create_plan, retry_while_unsettled};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::print_note;
use crate::poller::Poller;
use crate::time::{format_time_of_day, now_ms};
use futures_util::{StreamExt, stream};
use proto::duration;
use proto::format::counted;
use proto::v1::{Change, ClusterView, HoldNode, NodeState, NodeView, change};
use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;
use tokio::time::Instant;

/// The default time limit of each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// The duration of a hold. After a failure, it leaves the operator time to start the node.
const HOLD: Duration = Duration::from_secs(3600);

/// The interval between messages about a step that is waiting.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum number of commands that run concurrently.
const COMMANDS_MAX: usize = 32;

/// The nodes that are restarted together.
pub(super) struct Batch<'a> {
    pub(super) settings: &'a Settings,
    pub(super) connection: &'a Connection,
    pub(super) nodes: &'a [&'a NodeView],
    pub(super) command: &'a str,
    pub(super) reservation: Reservation<'a>,
    /// The prefix of progress messages.
    pub(super) label: String,
}

impl Batch<'_> {
    pub(super) async fn restart(&self, journal: &mut Journal) -> Result<(), Failure> {
        let started = Instant::now();
        self.wait_for("the safety check to pass", || self.reserve()).await?;
        let outcome = tokio::select! {
            outcome = self.restart_reserved(journal) => outcome,
            never = self.reservation.keep_alive() => match never {},
        };
        self.reservation.release().await;
        outcome?;
        self.report(&format!("restarted in {}", duration::format(started.elapsed())));
        Ok(())
    }

    /// Reserves the nodes if they are safe to stop. A command that has to wait holds no reservation,
    /// because it could block the restart that it is waiting for.
    async fn reserve(&self) -> Result<Option<String>, Failure> {
        if let Some(risk) = find_risk(self.connection, self.nodes).await? {
            return Ok(Some(risk));
        }
        let obstacle = self.confirm().await;
        if !matches!(obstacle, Ok(None)) {
            self.reservation.release().await;
        }
        obstacle
    }

    /// Checks that this command holds the reservation, and then that the nodes are safe to stop.
    async fn confirm(&self) -> Result<Option<String>, Failure> {
        match self.reservation.acquire().await? {
            None => find_risk(self.connection, self.nodes).await,
            obstacle => Ok(obstacle),
        }
    }

    async fn restart_reserved(&self, journal: &mut Journal) -> Result<(), Failure> {
        let view = probe(self.connection, self.nodes).await?;
        let (mut due, mut absent) = (Vec::new(), BTreeSet::new());
        for node in self.nodes {
            let (node, entry) = (find_node(&view, &node.name)?, journal.entry(&node.name));
            absent.extend(node.lag.iter().flat_map(|lag| lag.unheard.clone()));
            entry.was_drained |= entry.stage == Stage::Pending && node.draining;
            if entry.stage != Stage::Executed
                || running_since(node).is_none_or(|at_ms| at_ms == entry.started_at_ms)
            {
                (entry.stage, entry.started_at_ms) =
                    (Stage::Started, running_since(node).unwrap_or(0));
                due.push(node);
            }
        }
        // Only the nodes that were already down are excused from delivering their hints.
        absent.retain(|name| {
            view.nodes.iter().all(|it| it.name != *name || it.state() != NodeState::Up)
        });
        absent.extend(
            view.nodes.iter().filter(|it| it.state() != NodeState::Up).map(|it| it.name.clone()),
        );
        self.hold(&view, &due, journal).await?;
        if let Err(failure) = self.replace_processes(&due, journal).await {
            self.undrain(&due, journal).await;
            return Err(failure);
        }
        self.wait_for("replication to catch up", || self.find_lag(&absent)).await?;
        self.release(journal).await?;
        self.nodes.iter().for_each(|node| journal.entry(&node.name).stage = Stage::Done);
        journal.save()
    }

    async fn replace_processes(
        &self,
        nodes: &[&NodeView],
        journal: &mut Journal,
    ) -> Result<(), Failure> {
        self.wait_for("requests to drain", || self.drain(nodes)).await?;
        self.report("running the command");
        let commands = Vec::from_iter(nodes.iter().map(|node| self.execute(node)));
        let results: Vec<_> = stream::iter(commands).buffered(COMMANDS_MAX).collect().await;
        for (node, _) in nodes.iter().zip(&results).filter(|(_, result)| result.is_ok()) {
            journal.entry(&node.name).stage = Stage::Executed;
        }
        journal.save()?;
        results.into_iter().collect::<Result<(), Failure>>()?;
        self.wait_for("a new process", || self.find_old_process(journal)).await
    }

    /// Suspends automatic re-replication for the nodes, unless it is disabled or an operator has done so.
    async fn hold(
        &self,
        view: &ClusterView,
        nodes: &[&NodeView],
        journal: &mut Journal,
    ) -> Result<(), Failure> {
        let is_enabled = ring::fetch_layout(self.connection)
            .await?
            .settings
            .is_some_and(|it| it.out_after_ms() > 0);
        let until_ms = view.observed_at_ms + HOLD.as_millis() as u64;
        let mut holds = Vec::new();
        for node in nodes.iter().filter(|_| is_enabled) {
            let entry = journal.entry(&node.name);
            if [0, entry.held_until_ms].contains(&held_until_ms(node)) {
                entry.held_until_ms = until_ms;
                holds.push(HoldNode { node: node.name.clone(), until_ms });
            }
        }
        journal.save()?;
        self.apply_holds("placing a maintenance hold", holds).await
    }

    /// Releases the holds that this restart has placed, unless an operator has replaced them.
    async fn release(&self, journal: &Journal) -> Result<(), Failure> {
        let view = probe(self.connection, self.nodes).await?;
        let nodes = self
            .nodes
            .iter()
            .map(|it| find_node(&view, &it.name))
            .collect::<Result<Vec<_>, _>>()?;
        let held = nodes.into_iter().filter(|node| {
            let placed = journal.entries[&node.name].held_until_ms;
            placed > 0 && [0, placed].contains(&held_until_ms(node))
        });
        self.apply_holds(
            "releasing the hold",
            held.map(|node| HoldNode { node: node.name.clone(), until_ms: 0 }).collect(),
        )
        .await
    }

    async fn apply_holds(&self, action: &str, holds: Vec<HoldNode>) -> Result<(), Failure> {
        if holds.is_empty() {
            return Ok(());
        }
        self.report(action);
        let changes = Vec::from_iter(
            holds.into_iter().map(|it| Change { change: Some(change::Change::Hold(it)) }),
        );
        let apply = || async {
            let plan = create_plan(self.connection, changes.clone()).await?;
            if plan.lines.is_empty() {
                Ok(())
            } else {
                apply_unattended(self.connection, &plan).await
            }
        };
        retry_while_unsettled(self.connection, apply).await
    }

    async fn drain(&self, nodes: &[&NodeView]) -> Result<Option<String>, Failure> {
        let mut requests = 0;
        for node in nodes.iter().filter(|node| node.state() == NodeState::Up) {
            requests += u64::from(set_draining(self.connection, &node.name, true).await?.requests);
        }
        match requests {
            // Since the first check, another node may have failed or the reservation may have expired.
            0 => self.confirm().await,
            _ => Ok(Some(format!("{} in flight", counted(requests, "request")))),
        }
    }

    async fn undrain(&self, nodes: &[&NodeView], journal: &Journal) {
        for node in nodes.iter().filter(|node| !journal.entries[&node.name].was_drained) {
            match set_draining(self.connection, &node.name, false).await {
                Ok(_) => self.report(&format!("undrained {}", node.name)),
                Err(failure) => {
                    self.report(&format!("could not undrain {}: {}", node.name, failure.summary()))
                }
            }
        }
    }

    async fn execute(&self, node: &NodeView) -> Result<(), Failure> {
        let host = node.address.rsplit_once(':').map_or(&node.address[..], |(host, _)| host);
        let mut command = tokio::process::Command::new("sh");
        command
            .args(["-c", self.command])
            .env("KVD_NODE_NAME", &node.name)
            .env("KVD_NODE_HOST", host.trim_matches(['[', ']']))
            .env("KVD_NODE_ADDRESS", &node.address)
            .env("KVD_NODE_REGION", &node.region)
            .env("KVD_NODE_ZONE", &node.zone)
            .stdin(Stdio::null())
            .stdout(std::io::stderr())
            .kill_on_drop(true);
        let why = match tokio::time::timeout(self.timeout(), command.status()).await {
            Ok(Ok(status)) if status.success() => return Ok(()),
            Ok(Ok(status)) => status.to_string(),
            Ok(Err(error)) => format!("cannot run sh: {error}"),
            Err(_) => format!("it did not finish within {}", duration::format(self.timeout())),
        };
        Err(Failure::new(
            Exit::Partial,
            "RESTART_FAILED",
            format!("the command failed for {}", node.name),
        )
        .why(why))
    }

    async fn find_old_process(&self, journal: &Journal) -> Result<Option<String>, Failure> {
        let view = probe(self.connection, self.nodes).await?;
        for NodeView { name, .. } in self.nodes {
            match running_since(find_node(&view, name)?) {
                None => return Ok(Some(format!("{name} is not responding"))),
                Some(at_ms) if at_ms == journal.entries[name].started_at_ms => {
                    return Ok(Some(format!("the old process of {name} is still running")));
                }
                Some(_) => {}
            }
        }
        Ok(None)
    }

    async fn find_lag(&self, absent: &BTreeSet<String>) -> Result<Option<String>, Failure> {
        for node in self.nodes {
            let mut view = probe(self.connection, &[node]).await?;
            for lag in view.nodes.iter_mut().flat_map(|it| &mut it.lag) {
                lag.unheard.retain(|name| !absent.contains(name));
            }
            view.nodes.retain(|it| it.name == node.name || !absent.contains(&it.name));
            if let Some(reason) = describe_catch_up(&view, find_node(&view, &node.name)?) {
                return Ok(Some(reason));
            }
        }
        Ok(None)
    }

    /// Polls until `find_obstacle` returns nothing. The connected node may be the one that is restarting.
    async fn wait_for<F: Future<Output = Result<Option<String>, Failure>>>(
        &self,
        goal: &str,
        find_obstacle: impl Fn() -> F,
    ) -> Result<(), Failure> {
        self.report(&format!("waiting for {goal}"));
        let mut poller = Poller::awaiting_startup(Some(self.timeout()));
        let mut reported_at = Instant::now();
        loop {
            let obstacle =
                match poller.handle_poll_result(self.connection, find_obstacle().await).await? {
                    Some(None) => return Ok(()),
                    Some(Some(obstacle)) => obstacle,
                    None => poller.last_error().to_owned(),
                };
            if reported_at.elapsed() >= PROGRESS_INTERVAL {
                reported_at = Instant::now();
                self.report(&obstacle);
            }
            if !poller.sleep_until_next_poll().await {
                let what = format!(
                    "{}: timed out after waiting {} for {goal}",
                    self.label,
                    duration::format(self.timeout())
                );
                return Err(Failure::new(Exit::TimedOut, "WAIT_TIMED_OUT", what).why(obstacle));
            }
        }
    }

    fn timeout(&self) -> Duration {
        self.settings.wait_timeout.unwrap_or(STEP_TIMEOUT)
    }

    fn report(&self, text: &str) {
        print_note(
            self.settings,
            &format!("{} {}: {text}", format_time_of_day(now_ms()), self.label),
        );
    }
}

/// Returns the reason why stopping `nodes` now could make requests fail.
pub(super) async fn find_risk(
    connection: &Connection,
    nodes: &[&NodeView],
) -> Result<Option<String>, Failure> {
    let view = probe(connection, nodes).await?;
    if let Some(doubt) = fresh_view::describe_unreliable_nodes(&view) {
        return Ok(Some(doubt));
    }
    let names = Vec::from_iter(nodes.iter().map(|node| node.name.as_str()));
    if let Some(running) = safety::describe_running_node(connection, &view, &names).await {
        return Ok(Some(running));
    }
    let safety = safety::fetch_joint_safety(connection, &view, &names).await?;
    if safety.safe || safety.down {
        return Ok(None);
    }
    if let Some(blocker) = conditions::describe_blocker(&view, &safety) {
        return Ok(Some(blocker));
    }
    let down = Vec::from_iter(names.iter().filter(|name| safety::is_unreachable(&view, name)));
    Ok(Some(match down.first() {
        Some(name) if safety.partitions == 0 || down.len() == names.len() => {
            safety::describe_unreachable_node(&view, name)
        }
        _ => format!(
            "{} would be below R or W in {} ({})",
            counted(safety.partitions.into(), "partition"),
            safety.keyspaces.join(", "),
            view.verdict.unwrap_or_default().headline
        ),
    }))
}

/// Polls the nodes and their co-replicas.
async fn probe(connection: &Connection, nodes: &[&NodeView]) -> Result<ClusterView, Failure> {
    let [node] = nodes else { return fresh_view::fetch(connection).await };
    fresh_view::add_co_replicas(
        connection,
        fresh_view::fetch_nodes(connection, &[&node.name]).await?,
    )
    .await
}

/// Returns the start time of a node's process, if the node has just responded.
fn running_since(node: &NodeView) -> Option<u64> {
    node.stats.as_ref().filter(|_| node.silent.is_empty()).map(|stats| stats.started_at_ms)
}

fn held_until_ms(node: &NodeView) -> u64 {
    node.outage.as_ref().map_or(0, |it| it.held_until_ms)
}
