//! Runs kvctl as a child process, one command at a time. The child has no terminal, so it never
//! prompts, and its output is delivered as events.

use crate::args::ConnectOptions;
use crate::event::Event;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Capacity of the event channel to the input loop. The command blocks when it is full.
const EVENTS_MAX: usize = 16;

/// Size of the buffer for reading the command's output.
const PART_BYTES: usize = 64 * 1024;

/// Longer output lines are truncated, because a value can be several megabytes.
const LINE_BYTES_MAX: usize = 4 * 1024;

/// Maximum number of endpoints passed to a command.
const ENDPOINTS_MAX: usize = 8;

/// Timeout for tab completion.
const COMPLETION_MAX: Duration = Duration::from_secs(1);

/// Runs kvctl commands and reports their output as events.
#[derive(Debug)]
pub struct Runner {
    pub events: mpsc::Receiver<Event>,
    sender: mpsc::Sender<Event>,
    /// Environment variables that point kvctl at the monitored cluster.
    variables: Vec<(&'static str, String)>,
    given: Vec<String>,
    running: Option<JoinHandle<()>>,
}

impl Runner {
    /// Creates a runner whose commands use the dashboard's connection options.
    pub fn new(options: &ConnectOptions) -> Self {
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let variables = [
            ("KVCTL_PROFILE", options.profile.clone()),
            ("KVCTL_TLS_CA", path(&options.tls.ca)),
            ("KVCTL_TLS_CERT", path(&options.tls.cert)),
            ("KVCTL_TLS_KEY", path(&options.tls.key)),
            ("NO_COLOR", Some("1".into())),
        ];
        let variables = variables.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let (variables, given) = (variables.collect(), options.endpoints.clone());
        Self { events, sender, variables, given, running: None }
    }

    /// Runs kvctl with the arguments `words` under the run ID `number`. `discovered` lists the
    /// known node addresses.
    pub fn run(&mut self, number: u64, words: Vec<String>, learned: Vec<String>) {
        self.stop();
        let (command, sender) = (self.command(learned), self.sender.clone());
        self.running = Some(tokio::spawn(async move {
            let how = follow(command, &words, number, &sender).await;
            // Sending fails only if the input loop has exited.
            let _ = sender.send(Event::Ended(number, how)).await;
        }));
    }

    /// Kills the running command. Operations that it has already submitted continue in the cluster.
    pub fn stop(&mut self) {
        if let Some(running) = self.running.take() {
            running.abort();
        }
    }

    /// Kills the running command and waits for its task to end, so that no command outlives the
    /// dashboard.
    pub async fn end(mut self) {
        if let Some(running) = self.running.take() {
            running.abort();
            let _ = running.await;
        }
    }

    /// Requests completions for the last of `words` through kvctl's shell completion interface.
    pub fn complete(&self, words: Vec<String>, learned: Vec<String>) {
        let (mut command, sender) = (self.command(learned), self.sender.clone());
        command.env("KVCTL_COMPLETE", "bash").env("_CLAP_IFS", "\n");
        command.env("_CLAP_COMPLETE_INDEX", words.len().to_string());
        command.args(["--", "kvctl"]).args(&words);
        tokio::spawn(async move {
            if let Ok(Ok(told)) = timeout(COMPLETION_MAX, command.output()).await {
                let told = String::from_utf8_lossy(&told.stdout);
                let candidates = told.lines().filter(|line| !line.is_empty()).map(str::to_owned);
                let completed = Event::Completed(words, candidates.collect());
                let _ = sender.send(completed).await;
            }
        });
    }

    fn command(&self, learned: Vec<String>) -> Command {
        let mut command = Command::new(program());
        let mut endpoints = if learned.is_empty() { self.given.clone() } else { learned };
        endpoints.truncate(ENDPOINTS_MAX);
        command.env("KVCTL_ENDPOINTS", endpoints.join(","));
        command.env_remove("CLICOLOR_FORCE").envs(self.variables.iter().map(|(n, v)| (n, v)));
        // A separate process group puts the command in the background, so neither it nor its
        // children can read from this terminal or change its settings.
        command.process_group(0).kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }
}

/// Returns the path of the kvctl in the same directory as kvtop, since the two are installed
/// together. Falls back to searching `PATH`.
fn program() -> PathBuf {
    let own = std::env::current_exe().ok();
    let beside = own.and_then(|own| Some(own.parent()?.join("kvctl")));
    beside.filter(|path| path.is_file()).unwrap_or_else(|| "kvctl".into())
}

/// Runs a command, forwards its output and returns a description of its exit status.
async fn follow(
    mut command: Command,
    words: &[String],
    number: u64,
    sender: &mpsc::Sender<Event>,
) -> String {
    let mut child = match command.args(words).spawn() {
        Ok(child) => child,
        Err(error) => {
            let program = command.as_std().get_program().display();
            let why = format!("failed to run {program}: {error}; install it next to kvtop or in PATH");
            let _ = sender.send(Event::Printed(number, vec![why])).await;
            return "not run".into();
        }
    };
    let (out, err) = (child.stdout.take(), child.stderr.take());
    tokio::join!(print(out, number, sender), print(err, number, sender));
    match child.wait().await {
        Ok(status) => in_words(status),
        Err(error) => error.to_string(),
    }
}

fn in_words(status: ExitStatus) -> String {
    status.code().map_or_else(|| "terminated by a signal".into(), |code| format!("exit {code}"))
}

async fn print(from: Option<impl AsyncRead + Unpin>, number: u64, sender: &mpsc::Sender<Event>) {
    let Some(mut from) = from else { return };
    let (mut part, mut lines) = (vec![0; PART_BYTES], Lines::default());
    while let Ok(read @ 1..) = from.read(&mut part).await {
        let whole = lines.take(&part[..read]);
        if !whole.is_empty() && sender.send(Event::Printed(number, whole)).await.is_err() {
            return;
        }
    }
    if let Some(last) = lines.rest() {
        let _ = sender.send(Event::Printed(number, vec![last])).await;
    }
}

/// Splits a byte stream into lines incrementally.
#[derive(Debug, Default)]
struct Lines {
    begun: Vec<u8>,
}

impl Lines {
    fn take(&mut self, mut part: &[u8]) -> Vec<String> {
        let mut whole = Vec::new();
        while let Some(end) = part.iter().position(|byte| *byte == b'\n') {
            self.add(&part[..end]);
            whole.push(text(&std::mem::take(&mut self.begun)));
            part = &part[end + 1..];
        }
        self.add(part);
        whole
    }

    fn add(&mut self, bytes: &[u8]) {
        let room = LINE_BYTES_MAX.saturating_sub(self.begun.len());
        self.begun.extend_from_slice(&bytes[..bytes.len().min(room)]);
    }

    fn rest(self) -> Option<String> {
        (!self.begun.is_empty()).then(|| text(&self.begun))
    }
}

/// Converts output bytes to text, escaping control characters so that they cannot affect the
/// terminal.
fn text(bytes: &[u8]) -> String {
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
    fn lines_come_whole_however_they_are_read_and_long_ones_are_cut() {
        let mut lines = Lines::default();
        assert_eq!(lines.take("one\ntw\u{f6}".as_bytes()), ["one"]);
        assert_eq!(lines.take(b"!\n\n\x1b[31m\tred\n"), ["tw\u{f6}!", "", "\\u{1b}[31m    red"]);
        assert_eq!(lines.take(&[b'x'; 10_000]), [""; 0]);
        assert_eq!(lines.rest().map(|last| last.len()), Some(LINE_BYTES_MAX));
    }
}
