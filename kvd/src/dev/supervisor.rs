//! The supervisor: starts a local cluster, serves the subcommands, and reports the nodes that exit.

use super::control::{Control, Reply};
use super::nodes::{Nodes, POLL_INTERVAL, find_newest};
use super::process::describe_exit;
use super::settings::Role;
use super::{detach, output, readiness};
use crate::config::{DEV_NODES_MAX, DevClusterFlags, DevCommand, DevOutput};
use anyhow::{bail, ensure};
use kvd_runtime::clock;
use kvd_runtime::stderr::print_line;
use proto::v1::Membership;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

/// Interval between checks for nodes that have exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a node that has exited may remain listed as leaving. After that time, it is considered to
/// have exited before its removal was complete.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the cluster until it is stopped by a signal or by `kvd dev stop`.
pub(super) async fn run(
    dir: &Path,
    flags: &DevClusterFlags,
    developer_mode: bool,
) -> anyhow::Result<()> {
    if flags.is_detached {
        detach::leave_terminal()?;
    }
    let control = Control::claim(dir).await?;
    let mut nodes = Nodes::open(dir, flags, developer_mode, control.lock).await?;

    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let outcome = tokio::select! {
        outcome = supervise(&mut nodes, &control, flags.is_detached) => outcome,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    };

    drop(control);
    nodes.logs.release();
    nodes.stop().await;
    outcome
}

async fn supervise(nodes: &mut Nodes, control: &Control, is_detached: bool) -> anyhow::Result<()> {
    let view = readiness::start_cluster(nodes).await?;
    let instructions = output::list_instructions(nodes, &view, is_detached);
    instructions.iter().for_each(|line| print_line(line));
    if is_detached {
        detach::report_ready(&instructions)?;
    }
    nodes.logs.release();

    loop {
        let connection = timeout(EXIT_POLL_INTERVAL, control.accept()).await.ok().flatten();
        ensure!(!control.is_deleted(), "stopping, because {} was deleted", nodes.dir.display());
        while let Some((index, status)) = nodes.reap_any() {
            if nodes.processes.is_empty() && !is_detached {
                let name = &nodes.settings.nodes[index].name;
                let command = output::format_command(&nodes.dir, "");
                print_line(&format!(
                    "{name} {}. To start it again:  {command}",
                    describe_exit(status)
                ));
                bail!("all nodes have exited");
            }
            report_exit(nodes, index, status).await;
        }

        let Some(mut connection) = connection else { continue };
        let result = match connection.read_request().await {
            None => continue,
            Some(DevCommand::Stop) => return Ok(()),
            Some(DevCommand::Env) => {
                nodes.refresh().await;
                Ok(Reply::from_output(output::format_exports(nodes)))
            }
            Some(DevCommand::Status) => {
                nodes.refresh().await;
                Ok(Reply::from_output(output::format_status(nodes)))
            }
            Some(DevCommand::Add { region, output }) => add(nodes, region.as_deref(), output).await,
            Some(DevCommand::Kill { node }) => kill(nodes, &node).await,
            Some(DevCommand::Start { node }) => start(nodes, &node).await,
        };
        connection.reply(result).await;
    }
}

async fn report_exit(nodes: &mut Nodes, index: usize, status: ExitStatus) {
    let node = nodes.settings.nodes[index].clone();
    let deadline = clock::now() + REMOVAL_TIMEOUT;
    loop {
        let views = nodes.refresh().await;
        let Some(view) = find_newest(&views) else { break };
        match view.nodes.iter().find(|member| node.is(member)) {
            Some(member)
                if member.membership() == Membership::Leaving && clock::now() < deadline =>
            {
                sleep(POLL_INTERVAL).await;
            }
            // The node may have joined and left since the previous refresh.
            None if status.success() => break nodes.set_role(index, Role::Removed),
            _ => break,
        }
    }

    let advice = if nodes.settings.nodes[index].role == Role::Removed {
        "It was removed from the cluster and cannot be restarted".to_owned()
    } else {
        let command = output::format_command(&nodes.dir, &format!("start {}", node.name));
        format!("To start it again:  {command}")
    };
    print_line(&format!("{} {}. {advice}", node.name, describe_exit(status)));
}

async fn add(nodes: &mut Nodes, region: Option<&str>, format: DevOutput) -> anyhow::Result<Reply> {
    let count = nodes.settings.nodes.iter().filter(|node| node.role != Role::Removed).count();
    ensure!(
        count < usize::from(DEV_NODES_MAX),
        "a local cluster has at most {DEV_NODES_MAX} nodes; remove one first"
    );

    let node = nodes.settings.plan_node(&nodes.dir, region)?;
    let index = nodes.insert(node.clone())?;
    readiness::start_node(nodes, index).await?;
    Ok(match format {
        DevOutput::Text => Reply {
            message: Some(format!("started {}; to add it to the cluster, run:", node.name)),
            output: output::format_join_command(&node) + "\n",
        },
        DevOutput::Json => Reply::from_output(output::format_node_json(&node)),
    })
}

async fn kill(nodes: &mut Nodes, name: &str) -> anyhow::Result<Reply> {
    let index = nodes.settings.find(name)?;
    ensure!(!nodes.is_unmanaged(index), "{name} was started manually; stop its process yourself");
    // Record whether the node has joined while it can still respond.
    nodes.refresh().await;
    let Some(process) = nodes.processes.remove(&index) else {
        return Ok(Reply::from_message(format!("{name} is not running")));
    };

    process.kill().await;
    print_line(&format!("{name} was killed on request"));
    Ok(Reply::default())
}

async fn start(nodes: &mut Nodes, name: &str) -> anyhow::Result<Reply> {
    let index = nodes.settings.find(name)?;
    nodes.refresh().await;
    if nodes.settings.nodes[index].role == Role::Removed {
        bail!(readiness::describe_removal(name));
    }
    if nodes.processes.contains_key(&index) || nodes.is_unmanaged(index) {
        return Ok(Reply::from_message(format!("{name} is already running")));
    }

    if readiness::start_node(nodes, index).await? {
        return Ok(Reply::default());
    }
    Ok(Reply::from_message(format!("{name} is running, but some nodes cannot reach each other")))
}
