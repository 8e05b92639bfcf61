//! Runs kvtop in a pseudo-terminal.

use pty_process::Size;
use pty_process::blocking::{Command, Pty, open};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{Read, Write};
use std::process::Child;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

const WAIT_MAX: Duration = Duration::from_secs(30);

/// A kvtop process running in a pseudo-terminal. The process is killed on drop, so a failed test
/// does not leave it running.
pub(crate) struct PtySession {
    child: Child,
    terminal: Arc<Pty>,
    initial_settings: String,
    chunks: Receiver<Vec<u8>>,
    output: Vec<u8>,
}

impl PtySession {
    pub(crate) fn start(endpoint: &str, variables: &[(&str, &str)]) -> Self {
        Self::start_with_args(&["--endpoint", endpoint], variables)
    }

    pub(crate) fn start_with_args(args: &[&str], variables: &[(&str, &str)]) -> Self {
        let (terminal, device) = open().expect("failed to open a pseudo-terminal");
        terminal.resize(Size::new(24, 80)).expect("failed to resize the pseudo-terminal");
        let initial_settings = read_terminal_settings(&terminal);
        let child = Command::new(env!("CARGO_BIN_EXE_kvtop"))
            .args(args)
            .env_clear()
            .envs([("LANG", "C.UTF-8"), ("TERM", "xterm-256color")])
            .envs(variables.iter().copied())
            .spawn(device)
            .expect("failed to start kvtop");
        let (terminal, (sender, chunks)) = (Arc::new(terminal), channel());
        let reader = Arc::clone(&terminal);
        std::thread::spawn(move || {
            let mut chunk = [0; 4096];
            while let Ok(length @ 1..) = (&*reader).read(&mut chunk) {
                let _ = sender.send(chunk[..length].to_vec());
            }
        });
        Self { child, terminal, initial_settings, chunks, output: Vec::new() }
    }

    /// Waits until kvtop has written `text`.
    pub(crate) fn wait_for_text(mut self, text: &str) -> Self {
        let deadline = Instant::now() + WAIT_MAX;
        while !self.output().contains(text) {
            assert!(
                self.receive_output(deadline).is_ok(),
                "expected {text:?} in the output of kvtop: {:?}",
                self.output()
            );
        }
        self
    }

    pub(crate) fn type_keys(self, keys: &str) -> Self {
        (&*self.terminal)
            .write_all(keys.as_bytes())
            .expect("failed to write to the pseudo-terminal");
        self
    }

    pub(crate) fn send_signal(self, signal: Signal) -> Self {
        kill_process(Pid::from_child(&self.child), signal)
            .expect("failed to send a signal to kvtop");
        self
    }

    /// Waits for kvtop to exit with `code`, checks that it restored the terminal settings, and
    /// returns all of its output.
    pub(crate) fn expect_exit(mut self, code: i32) -> String {
        let deadline = Instant::now() + WAIT_MAX;
        let end = std::iter::repeat_with(|| self.receive_output(deadline)).find_map(Result::err);
        assert_eq!(
            end,
            Some(RecvTimeoutError::Disconnected),
            "kvtop did not exit before the deadline; output: {:?}",
            self.output()
        );
        let status = self.child.wait().expect("failed to wait for kvtop");
        assert_eq!(status.code(), Some(code), "{:?}", self.output());
        assert_eq!(read_terminal_settings(&self.terminal), self.initial_settings);
        self.output()
    }

    fn receive_output(&mut self, deadline: Instant) -> Result<(), RecvTimeoutError> {
        let left = deadline.checked_duration_since(Instant::now());
        let chunk = self.chunks.recv_timeout(left.ok_or(RecvTimeoutError::Timeout)?)?;
        self.output.extend(chunk);
        Ok(())
    }

    fn output(&self) -> String {
        String::from_utf8_lossy(&self.output).into_owned()
    }
}

impl Drop for PtySession {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Formats the terminal's modes and control characters as a string, so that they can be compared.
fn read_terminal_settings(terminal: &Pty) -> String {
    format!(
        "{:?}",
        rustix::termios::tcgetattr(terminal).expect("failed to read the terminal settings")
    )
}
