//! Runs kvctl as a child process, one command at a time. The child has no terminal, so it never
//! prompts for input. Its output is delivered to the UI as events.

use crate::app::MonitoredCluster;
use crate::args::ConnectOptions;
use crate::event::Event;
use proto::bearer::TokenSource;
use proto::profile::RESOLVED_VARIABLE;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Capacity of the channel that carries command output to the UI event loop. While the channel is
/// full, kvtop stops reading the output, which applies backpressure to kvctl.
const EVENTS_MAX: usize = 16;

/// Size of the buffer for reading the command's output.
const READ_BUFFER_BYTES: usize = 64 * 1024;

/// Maximum length of an output line, in bytes. Longer lines are truncated, because a printed value
/// can be several megabytes long.
const LINE_BYTES_MAX: usize = 4 * 1024;

/// Maximum number of node endpoints to pass to kvctl.
const ENDPOINTS_MAX: usize = 8;

/// Timeout for tab completion.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(1);

/// A runner that executes kvctl commands and reports their output as events.
#[derive(Debug)]
pub struct CommandRunner {
    pub events: mpsc::Receiver<Event>,
    sender: mpsc::Sender<Event>,
    /// Environment variables that point kvctl at the monitored cluster.
    variables: Vec<(&'static str, String)>,
    overridden_variables: Vec<&'static str>,
    token: Option<TokenSource>,
    configured_endpoints: Vec<String>,
    running: Option<JoinHandle<()>>,
}

impl CommandRunner {
    /// Creates a runner whose commands use the dashboard's connection options.
    pub fn new(options: &ConnectOptions) -> Self {
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let variables = [
            ("KVCTL_PROFILE", options.profile.clone()),
            (RESOLVED_VARIABLE, Some("1".into())),
            ("KVCTL_TLS_CA", path(&options.tls.ca)),
            ("KVCTL_TLS_CERT", path(&options.tls.cert)),
            ("KVCTL_TLS_KEY", path(&options.tls.key)),
            ("NO_COLOR", Some("1".into())),
        ];
        let variables = variables.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let (variables, given) = (variables.collect(), options.endpoints.clone());
        let (token, overridden_variables) =
            (options.token.clone(), options.overridden_variables.clone());
        Self {
            events,
            sender,
            variables,
            overridden_variables,
            token,
            configured_endpoints: given,
            running: None,
        }
    }

    /// Runs kvctl with the arguments `words`, and tags its events with `run_id`.
    pub fn run(&mut self, run_id: u64, words: Vec<String>, cluster: MonitoredCluster) {
        self.stop();
        let (command, sender) = (self.build_command(cluster), self.sender.clone());
        self.running = Some(tokio::spawn(async move {
            let exit_status = run_to_completion(command, &words, run_id, &sender).await;
            // Sending fails only if the input loop has exited.
            let _ = sender.send(Event::CommandExited(run_id, exit_status)).await;
        }));
    }

    /// Kills the running kvctl process. Any cluster operations that it has already submitted keep
    /// running.
    pub fn stop(&mut self) {
        if let Some(running) = self.running.take() {
            running.abort();
        }
    }

    /// Kills the running kvctl process and waits for its task to finish, so that no child process
    /// outlives the dashboard.
    pub async fn shutdown(mut self) {
        if let Some(running) = self.running.take() {
            running.abort();
            let _ = running.await;
        }
    }

    /// Requests completions for the last of `words` through kvctl's shell completion interface.
    pub fn request_completions(&self, words: Vec<String>, cluster: MonitoredCluster) {
        let (mut command, sender) = (self.build_command(cluster), self.sender.clone());
        command.env("KVCTL_COMPLETE", "bash").env("_CLAP_IFS", "\n");
        command.env("_CLAP_COMPLETE_INDEX", words.len().to_string());
        command.args(["--", "kvctl"]).args(&words);
        tokio::spawn(async move {
            if let Ok(Ok(output)) = timeout(COMPLETION_TIMEOUT, command.output()).await {
                let output = String::from_utf8_lossy(&output.stdout);
                let candidates = output.lines().filter(|line| !line.is_empty()).map(str::to_owned);
                let completed = Event::Completions(words, candidates.collect());
                let _ = sender.send(completed).await;
            }
        });
    }

    fn build_command(&self, cluster: MonitoredCluster) -> Command {
        let mut command = Command::new(find_kvctl_path());
        for name in &self.overridden_variables {
            command.env_remove(name);
        }
        let mut endpoints = self.configured_endpoints.clone();
        if !cluster.id.is_empty() {
            command.env("KVCTL_CLUSTER_ID", cluster.id);
            // The first endpoint determines kvctl's region, whichever node kvtop is connected to.
            let others = endpoints.split_off(endpoints.len().min(1));
            for address in cluster.addresses.into_iter().chain(others) {
                if !endpoints.contains(&address) {
                    endpoints.push(address);
                }
            }
        }
        endpoints.truncate(ENDPOINTS_MAX);
        command.env("KVCTL_ENDPOINTS", endpoints.join(","));
        command.env_remove("CLICOLOR_FORCE").envs(self.variables.iter().map(|(n, v)| (n, v)));
        if let Some(token) = &self.token {
            token.pass_to(command.as_std_mut());
        }
        // A separate process group puts the command in the background, so neither it nor its
        // children can read from this terminal or change its settings.
        command.process_group(0).kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }
}

/// Returns the path of the kvctl binary. Looks in the directory that contains kvtop first, because
/// the two are installed together. Falls back to a `PATH` lookup.
fn find_kvctl_path() -> PathBuf {
    let own = std::env::current_exe().ok();
    let beside = own.and_then(|own| Some(own.parent()?.join("kvctl")));
    beside.filter(|path| path.is_file()).unwrap_or_else(|| "kvctl".into())
}

/// Runs a command, forwards its output and returns a description of its exit status.
async fn run_to_completion(
    mut command: Command,
    words: &[String],
    run_id: u64,
    sender: &mpsc::Sender<Event>,
) -> String {
    let mut child = match command.args(words).spawn() {
        Ok(child) => child,
        Err(error) => {
            let program = command.as_std().get_program().display();
            let reason =
                format!("failed to run {program}: {error}; install it next to kvtop or in PATH");
            let _ = sender.send(Event::CommandOutput(run_id, vec![reason])).await;
            return "not run".into();
        }
    };
    let (out, err) = (child.stdout.take(), child.stderr.take());
    tokio::join!(forward_output(out, run_id, sender), forward_output(err, run_id, sender));
    match child.wait().await {
        Ok(status) => describe_exit(status),
        Err(error) => error.to_string(),
    }
}

fn describe_exit(status: ExitStatus) -> String {
    status.code().map_or_else(|| "terminated by a signal".into(), |code| format!("exit {code}"))
}

async fn forward_output(
    from: Option<impl AsyncRead + Unpin>,
    run_id: u64,
    sender: &mpsc::Sender<Event>,
) {
    let Some(mut from) = from else { return };
    let (mut part, mut lines) = (vec![0; READ_BUFFER_BYTES], LineSplitter::default());
    while let Ok(read @ 1..) = from.read(&mut part).await {
        let complete = lines.push(&part[..read]);
        if !complete.is_empty()
            && sender.send(Event::CommandOutput(run_id, complete)).await.is_err()
        {
            return;
        }
    }
    if let Some(last) = lines.finish() {
        let _ = sender.send(Event::CommandOutput(run_id, vec![last])).await;
    }
}

/// An incremental splitter that divides a byte stream into lines.
#[derive(Debug, Default)]
struct LineSplitter {
    partial: Vec<u8>,
}

impl LineSplitter {
    fn push(&mut self, mut part: &[u8]) -> Vec<String> {
        let mut complete = Vec::new();
        while let Some(end) = part.iter().position(|byte| *byte == b'\n') {
            self.extend_partial(&part[..end]);
            complete.push(escape_line(&std::mem::take(&mut self.partial)));
            part = &part[end + 1..];
        }
        self.extend_partial(part);
        complete
    }

    fn extend_partial(&mut self, bytes: &[u8]) {
        let room = LINE_BYTES_MAX.saturating_sub(self.partial.len());
        self.partial.extend_from_slice(&bytes[..bytes.len().min(room)]);
    }

    fn finish(self) -> Option<String> {
        (!self.partial.is_empty()).then(|| escape_line(&self.partial))
    }
}

/// Converts output bytes to text, escaping control characters so that they cannot affect the
/// terminal.
fn escape_line(bytes: &[u8]) -> String {
    let mut text = String::new();
    for c in String::from_utf8_lossy(bytes).chars() {
        match c {
            '\t' => text.push_str("    "),
            c if c.is_control() => text.extend(c.escape_default()),
            c => text.push(c),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splitter_reassembles_lines_and_truncates_long_ones() {
        let mut lines = LineSplitter::default();
        assert_eq!(lines.push("one\ntw\u{f6}".as_bytes()), ["one"]);
        assert_eq!(lines.push(b"!\n\n\x1b[31m\tred\n"), ["tw\u{f6}!", "", "\\u{1b}[31m    red"]);
        assert_eq!(lines.push(&[b'x'; 10_000]), [""; 0]);
        assert_eq!(lines.finish().map(|last| last.len()), Some(LINE_BYTES_MAX));
    }
}
