//! Helpers that run kvctl and check its exit status and output.

use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, ChildStderr, Command, Output, Stdio};

pub(crate) fn build_kvctl_command(home: &Path, endpoint: &str, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
    command
        .env_clear()
        .env("AWS_EC2_METADATA_DISABLED", "true")
        .env("HOME", home)
        .env("KVCTL_ENDPOINTS", endpoint)
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

pub(crate) fn run_kvctl(endpoint: &str, args: &[&str]) -> Output {
    let home = tempfile::tempdir().unwrap();
    build_kvctl_command(home.path(), endpoint, args).output().unwrap()
}

/// A running kvctl process whose stderr is read incrementally.
pub(crate) struct RunningCommand {
    child: Child,
    stderr: BufReader<ChildStderr>,
    captured: Vec<u8>,
}

impl RunningCommand {
    pub(crate) fn start(mut command: Command) -> Self {
        let mut child = command.spawn().unwrap();
        let stderr = BufReader::new(child.stderr.take().unwrap());
        Self { child, stderr, captured: Vec::new() }
    }

    /// Waits until the process prints a line to stderr that contains `needle`.
    pub(crate) fn wait_for_stderr_line(&mut self, needle: &str) {
        loop {
            let before = self.captured.len();
            let read = self.stderr.read_until(b'\n', &mut self.captured).unwrap();
            assert!(
                read > 0,
                "the process exited without printing {needle:?}: {}",
                as_utf8(&self.captured)
            );
            if as_utf8(&self.captured[before..]).contains(needle) {
                return;
            }
        }
    }

    pub(crate) fn send_signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Waits for the process to exit and returns its output.
    pub(crate) fn wait(mut self) -> Output {
        self.stderr.read_to_end(&mut self.captured).unwrap();
        Output { stderr: self.captured, ..self.child.wait_with_output().unwrap() }
    }
}

pub(crate) fn run_kvctl_with_stdin(endpoint: &str, args: &[&str], stdin: &[u8]) -> Output {
    let home = tempfile::tempdir().unwrap();
    let mut command = build_kvctl_command(home.path(), endpoint, args);
    let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(stdin).unwrap();
    child.wait_with_output().unwrap()
}

#[track_caller]
pub(crate) fn assert_exit(output: &Output, code: i32) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "stderr: {stderr}");
}

#[track_caller]
pub(crate) fn assert_failure(output: &Output, code: i32) {
    assert_exit(output, code);
    assert!(output.stdout.is_empty(), "a failed command must print nothing on stdout");
    assert!(!output.stderr.is_empty(), "a failed command must print an error");
}

pub(crate) fn as_utf8(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

pub(crate) fn parse_json(bytes: &[u8]) -> serde_json::Value {
    serde_json::from_slice(bytes).unwrap()
}
