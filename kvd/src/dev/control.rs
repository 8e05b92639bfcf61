//! The control socket and the lock in a local cluster's directory. A connection carries one request and
//! one reply, each as a line of JSON.

use super::output::format_command;
use crate::config::DevCommand;
use anyhow::{Context, bail};
use kvd_runtime::clock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

const SOCKET_FILE: &str = "dev.sock";
const LOCK_FILE: &str = "dev.lock";

/// Timeout for a reply, and for a cluster to exit. It exceeds the supervisor's own timeouts.
const SUPERVISOR_TIMEOUT: Duration = Duration::from_secs(90);

/// Timeout for a request to arrive on a new connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The result of a subcommand.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Reply {
    /// A line for standard error.
    pub(super) message: Option<String>,
    /// The text for standard output.
    pub(super) output: String,
}

impl Reply {
    pub(super) fn from_message(message: String) -> Self {
        Self { message: Some(message), output: String::new() }
    }

    pub(super) fn from_output(output: String) -> Self {
        Self { message: None, output }
    }
}

/// The supervisor's end of the control socket.
pub(super) struct Control {
    listener: UnixListener,
    /// The nodes inherit this file, so the lock is held until the cluster's last process has exited,
    /// even if the supervisor is killed. It is leaked, so that it is not released before the exit.
    pub(super) lock: &'static File,
}

impl Control {
    /// Locks the directory and listens on its socket. Waits for a cluster that is shutting down.
    pub(super) async fn claim(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join(LOCK_FILE);
        let lock = File::options().create(true).append(true).open(&path);
        let lock = lock.with_context(|| format!("cannot open {}", path.display()))?;
        let deadline = clock::now() + SUPERVISOR_TIMEOUT;
        while !try_lock(&lock)? {
            if connect(dir)?.is_some() || clock::now() > deadline {
                bail!(
                    "a cluster is already running in {}; choose another --dir, or stop it with:  {}",
                    dir.display(),
                    format_command(dir, "stop")
                );
            }
            sleep(LOCK_POLL_INTERVAL).await;
        }

        let listener = listen(dir).with_context(|| {
            format!("cannot listen on {}; choose another --dir", dir.join(SOCKET_FILE).display())
        })?;
        Ok(Self { listener, lock: Box::leak(Box::new(lock)) })
    }

    /// Returns whether the directory has been deleted, which makes the supervisor unreachable.
    pub(super) fn is_deleted(&self) -> bool {
        self.lock.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }

    pub(super) async fn accept(&self) -> Option<Connection> {
        self.listener.accept().await.ok().map(|(stream, _)| Connection(stream))
    }
}

/// A connection between a subcommand and the supervisor.
pub(super) struct Connection(UnixStream);

impl Connection {
    /// Returns `None` if the client only checked whether the supervisor is running.
    pub(super) async fn read_request(&mut self) -> Option<DevCommand> {
        timeout(REQUEST_TIMEOUT, self.read()).await.ok()?.ok()
    }

    pub(super) async fn reply(mut self, result: anyhow::Result<Reply>) {
        let result = result.map_err(|error| format!("{error:#}"));
        let _ = self.write(&result).await; // the client may have been interrupted
    }

    async fn read<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut line = String::new();
        BufReader::new(&mut self.0).read_line(&mut line).await?;
        Ok(serde_json::from_str(&line)?)
    }

    async fn write(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.0.write_all((serde_json::to_string(message)? + "\n").as_bytes()).await
    }
}

/// Sends a request to the supervisor. Returns `None` if it is not running or exits before it replies.
pub(super) async fn send(dir: &Path, command: &DevCommand) -> anyhow::Result<Option<Reply>> {
    let Some(mut connection) = connect(dir)? else { return Ok(None) };
    let exchange = async {
        connection.write(command).await?;
        connection.read::<Result<Reply, String>>().await
    };
    let reply = timeout(SUPERVISOR_TIMEOUT, exchange).await.with_context(|| {
        format!("the cluster in {} did not respond; check whether it is suspended", dir.display())
    })?;
    reply.ok().transpose().map_err(anyhow::Error::msg)
}

/// Stops the cluster and waits until all of its processes have exited. Returns whether it was running.
pub(super) async fn stop(dir: &Path) -> anyhow::Result<bool> {
    let path = dir.join(LOCK_FILE);
    let lock = match File::options().append(true).open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        opened => opened.with_context(|| format!("cannot open {}", path.display()))?,
    };

    let deadline = clock::now() + SUPERVISOR_TIMEOUT;
    let mut was_running = false;
    while !try_lock(&lock)? {
        was_running = true;
        if clock::now() > deadline {
            bail!(
                "the cluster did not stop within {} s; look for processes that have {} open",
                SUPERVISOR_TIMEOUT.as_secs(),
                path.display()
            );
        }
        // The request is repeated, because a supervisor takes the lock before it listens.
        send(dir, &DevCommand::Stop).await?;
        sleep(LOCK_POLL_INTERVAL).await;
    }
    Ok(was_running)
}

fn try_lock(file: &File) -> anyhow::Result<bool> {
    match file.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error).context("cannot lock the cluster directory"),
    }
}

fn listen(dir: &Path) -> io::Result<UnixListener> {
    let path = dir.join(SOCKET_FILE);
    let _ = fs::remove_file(&path); // only an earlier run leaves a socket
    let listener = with_socket_path(dir, |path| net::UnixListener::bind(path))?;
    fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Connects to the supervisor, or returns `None` if it is not running.
fn connect(dir: &Path) -> anyhow::Result<Option<Connection>> {
    let stream = match with_socket_path(dir, |path| net::UnixStream::connect(path)) {
        Ok(stream) => stream,
        Err(error)
            if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) =>
        {
            return Ok(None);
        }
        Err(error) => bail!("cannot connect to {}: {error}", dir.join(SOCKET_FILE).display()),
    };
    stream.set_nonblocking(true)?;
    Ok(Some(Connection(UnixStream::from_std(stream)?)))
}

/// Calls `open` with the path of the socket. A socket address holds only about 100 bytes, so a longer
/// path is opened from within `dir`. No other task may use a relative path in the meantime.
fn with_socket_path<T>(dir: &Path, open: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let path = dir.join(SOCKET_FILE);
    if net::SocketAddr::from_pathname(&path).is_ok() {
        return open(&path);
    }

    let previous = std::env::current_dir()?;
    std::env::set_current_dir(dir)?;
    let opened = open(Path::new(SOCKET_FILE));
    std::env::set_current_dir(previous)?;
    opened
}
