//! `kvd dev --detach`: runs the supervisor in the background. When the cluster is ready, the supervisor
//! writes its instructions and an empty line to a pipe on its standard output.

use anyhow::{Context, bail};
use kvd_runtime::permissions::private_file_options;
use kvd_runtime::stderr::print_line;
use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

/// The file that receives the log of a detached cluster.
pub(super) const LOG_FILE: &str = "dev.log";

/// Runs the current command again as a background process, and waits until its cluster is ready.
pub(super) async fn start(dir: &Path) -> anyhow::Result<()> {
    let path = dir.join(LOG_FILE);
    let log = private_file_options().create(true).append(true).open(&path);
    let log = log.with_context(|| format!("cannot open {}", path.display()))?;
    let earlier_bytes = log.metadata()?.len() as usize;
    let mut supervisor = Command::new(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .arg("--detached")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(log)
        .spawn()
        .context("cannot start the background process")?;

    let pipe = supervisor.stdout.take().context("failed to capture the standard output")?;
    let mut lines = BufReader::new(pipe).lines();
    while let Some(line) = lines.next_line().await? {
        if line.is_empty() {
            return Ok(());
        }
        print_line(&line);
    }

    supervisor.wait().await?;
    let log = std::fs::read(&path).unwrap_or_default();
    let log = String::from_utf8_lossy(log.get(earlier_bytes..).unwrap_or_default());
    log.lines().for_each(print_line);
    bail!("no cluster was started")
}

/// Starts a new session, so that the cluster outlives the terminal.
pub(super) fn leave_terminal() -> anyhow::Result<()> {
    rustix::process::setsid().map(drop).context("cannot detach from the terminal")
}

/// Lets the waiting `kvd dev --detach` return.
pub(super) fn report_ready(instructions: &[String]) -> anyhow::Result<()> {
    writeln!(std::io::stdout(), "{}\n", instructions.join("\n"))
        .context("stopping the cluster, because its start was interrupted")
}
