//! The process of one node, and the supervisor's connection to it.

use super::logs::NodeLogs;
use anyhow::Context;
use proto::client::Client;
use proto::dial::Dial;
use proto::v1::{ClusterView, GetClusterRequest};
use std::fs::{File, TryLockError};
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Timeout for connecting to a node, and for its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct NodeProcess {
    child: Child,
    /// The node shuts down when this pipe closes, which also happens if the supervisor is killed.
    stdin: Option<ChildStdin>,
    log_forwarder: JoinHandle<()>,
    address: SocketAddr,
    pub(super) client: Option<Client>,
}

impl NodeProcess {
    /// Starts a node, and forwards its log with the prefix `label`. The node keeps `lock` open.
    pub(super) fn spawn(
        data_dir: &Path,
        address: SocketAddr,
        args: &[String],
        lock: &File,
        label: String,
        logs: NodeLogs,
    ) -> anyhow::Result<Self> {
        let filter = std::env::var_os("KVD_LOG").filter(|filter| !filter.is_empty());
        let mut child = Command::new(find_program()?)
            .args(["--stop-with-stdin", "--listen", &address.to_string()])
            .args(args)
            .arg("--data-dir")
            .arg(data_dir)
            .env("KVD_LOG", filter.unwrap_or("warn".into()))
            .stdin(Stdio::piped())
            // A node writes nothing to its standard output.
            .stdout(lock.try_clone()?)
            .stderr(Stdio::piped())
            // Use a separate process group, so that Ctrl-C reaches only the supervisor, which then
            // stops the nodes cleanly.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .context("cannot start a node process")?;

        let log = child.stderr.take().context("failed to capture the node's standard error")?;
        let log_forwarder = tokio::spawn(async move {
            let mut lines = BufReader::new(log).split(b'\n');
            while let Ok(Some(line)) = lines.next_segment().await {
                logs.forward(format!("{label} {}", String::from_utf8_lossy(&line)));
            }
        });
        Ok(Self { stdin: child.stdin.take(), child, log_forwarder, address, client: None })
    }

    pub(super) fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Returns the exit status once the process has exited and its log has been forwarded.
    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok()?.filter(|_| self.log_forwarder.is_finished())
    }

    /// Makes the node drain and exit.
    pub(super) fn request_shutdown(&mut self) {
        self.stdin = None;
    }

    /// Sends SIGKILL and waits for the exit. The ID of a child cannot be reused before it is reaped.
    pub(super) async fn kill(mut self) {
        let _ = self.child.kill().await; // the process may have exited already
    }

    /// Returns the node's view of the cluster, or `None` if the node does not respond.
    pub(super) async fn fetch_view(&mut self, dial: &Dial) -> Option<ClusterView> {
        let client = match self.client.take() {
            Some(client) => client,
            None => Client::connect_by(dial, &[self.address.to_string()], RESPONSE_TIMEOUT)
                .await
                .ok()?,
        };
        let request = GetClusterRequest { events_since: u64::MAX, ..Default::default() };
        let view =
            timeout(RESPONSE_TIMEOUT, client.admin().get_cluster(request)).await.ok()?.ok()?;
        self.client = Some(client);
        Some(view.into_inner())
    }
}

/// Returns the path of this program. Linux appends a suffix to it once a build has replaced the file.
fn find_program() -> std::io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    let replaced = path.to_str().and_then(|path| path.strip_suffix(" (deleted)"));
    Ok(replaced.map_or_else(|| path.clone(), Into::into))
}

pub(super) fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exited with code {code}"),
        (None, Some(signal)) => format!("was killed by signal {signal}"),
        (None, None) => "exited".into(),
    }
}

/// Returns whether any process is running a node on `data_dir`.
pub(super) fn is_in_use(data_dir: &Path) -> bool {
    let lock = File::open(data_dir.join("LOCK"));
    lock.is_ok_and(|lock| matches!(lock.try_lock(), Err(TryLockError::WouldBlock)))
}
