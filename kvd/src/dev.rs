//! `kvd dev`: runs a local cluster for experiments and tests. A supervisor process runs each node as a
//! child process, and never restarts one automatically. The subcommands send requests to the
//! supervisor, so no process ID is ever read from a file.

mod control;
mod detach;
mod logs;
mod nodes;
mod output;
mod ports;
mod process;
mod readiness;
mod redis;
mod settings;
mod supervisor;
mod tls;
mod wan;

use crate::config::{DevCommand, DevFlags, Flags};
use anyhow::{Context, anyhow};
use kvd_runtime::stderr::print_line;
use std::io::Write;
use std::path::Path;

/// Runs `kvd dev` or one of its subcommands. `inherited` contains the settings that the nodes inherit
/// from the environment.
pub(crate) async fn run(flags: DevFlags, inherited: &Flags) -> anyhow::Result<()> {
    let dir = &flags.dir;
    match &flags.command {
        Some(DevCommand::Stop) => return stop(dir).await,
        Some(command) => return run_in_supervisor(dir, command).await,
        None => {}
    }

    std::fs::create_dir_all(dir)
        .with_context(|| format!("cannot create directory {}", dir.display()))?;
    if flags.cluster.detach && !flags.cluster.is_detached {
        return detach::start(dir).await;
    }
    supervisor::run(dir, &flags.cluster, inherited.allows_developer_mode()?).await
}

/// Stops the cluster. A cluster that is not running is not an error, so that cleanup can be repeated.
async fn stop(dir: &Path) -> anyhow::Result<()> {
    if !control::stop(dir).await? {
        print_line(&format!("no cluster is running in {}", dir.display()));
    }
    Ok(())
}

async fn run_in_supervisor(dir: &Path, command: &DevCommand) -> anyhow::Result<()> {
    let reply = control::send(dir, command).await?.ok_or_else(|| {
        anyhow!(
            "no cluster is running in {}; pass the cluster's --dir, or start it with:  {}",
            dir.display(),
            output::format_command(dir, "--detach")
        )
    })?;

    if let Some(message) = reply.message {
        print_line(&message);
        kvd_runtime::stderr::flush();
    }
    match std::io::stdout().write_all(reply.output.as_bytes()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        written => written.context("failed to write to standard output"),
    }
}
