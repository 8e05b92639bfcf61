//! The `:` prompt for running kvctl commands, and the pane that shows their output.

use super::{App, Effect, Permissions};
use crate::keymap::{Action, Edit};
use proto::format::hex;
use proto::shell::{self, quoted};
use std::collections::VecDeque;

/// Maximum number of commands in the history.
const HISTORY_MAX: usize = 100;

/// Maximum number of output lines kept. Older lines are dropped, because some commands stream
/// output indefinitely.
const LINES_MAX: usize = 5_000;

/// The cluster that the dashboard shows, to which kvctl is restricted.
#[derive(Debug)]
pub struct MonitoredCluster {
    /// The cluster ID in hexadecimal, or an empty string if it is not known yet.
    pub id: String,
    /// The discovered node addresses.
    pub addresses: Vec<String>,
}

/// Number of columns per horizontal scroll step.
const HORIZONTAL_STEP: usize = 16;

/// The state of the command prompt and its output pane.
#[derive(Clone, Debug, Default)]
pub struct Shell {
    /// The command being typed, or `None` if the prompt is closed.
    pub line: Option<String>,
    /// The completions that kvctl offers for the last word.
    pub candidates: Vec<String>,
    /// Previously run commands, oldest first.
    history: Vec<String>,
    /// Index of the history entry shown at the prompt. It equals the length of the history if the
    /// user has not recalled an entry.
    history_index: usize,
    /// The output pane, if it is open.
    pub output: Option<CommandOutput>,
    runs: u64,
}

/// The output of a kvctl command.
#[derive(Clone, Debug, Default)]
pub struct CommandOutput {
    /// The command line as typed, prefixed with `kvctl`.
    pub command: String,
    pub lines: VecDeque<String>,
    pub scroll: ScrollPosition,
    /// Horizontal scroll offset, in columns.
    pub column: usize,
    /// A description of the exit status, or `None` while the command is running.
    pub exit_status: Option<String>,
    run_command_line: u64,
}

/// The vertical scroll position of the output pane. The position is anchored to either the top or
/// the bottom of the output, whichever the user jumped to last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScrollPosition {
    /// An offset from the top: the number of lines above the visible area.
    Top(usize),
    /// An offset from the bottom: the number of lines below the visible area. The offset stays
    /// constant as new lines arrive.
    End(usize),
}

impl Default for ScrollPosition {
    fn default() -> Self {
        Self::Top(0)
    }
}

impl ScrollPosition {
    fn scrolled_by(self, by: isize, lines: usize) -> Self {
        let last = lines.saturating_sub(1);
        match self {
            Self::Top(above) => Self::Top(above.saturating_add_signed(by).min(last)),
            Self::End(below) => Self::End(below.saturating_add_signed(-by).min(last)),
        }
    }

    /// Returns the index of the first visible line. `lines` is the total number of output lines,
    /// and `height` is the height of the pane.
    pub fn first_visible_line(self, lines: usize, height: usize) -> usize {
        match self {
            Self::Top(above) => above.min(lines.saturating_sub(1)),
            Self::End(below) => lines.saturating_sub(below).saturating_sub(height),
        }
    }
}

impl App {
    /// Opens the command prompt.
    pub(super) fn open_shell(&mut self) {
        self.help = None;
        self.shell.line = Some(String::new());
        self.shell.candidates.clear();
        self.shell.history_index = self.shell.history.len();
    }

    /// Handles a key press at the command prompt.
    pub(super) fn handle_prompt_edit(&mut self, edit: Edit) -> Effect {
        let shell = &mut self.shell;
        let Some(line) = &mut shell.line else { return Effect::None };
        let candidates = std::mem::take(&mut shell.candidates);
        match edit {
            Edit::Cancel => shell.line = None,
            Edit::Submit => {
                let line = std::mem::take(line);
                shell.line = None;
                return self.run_command_line(line.trim());
            }
            Edit::Previous | Edit::Next => {
                let by = if edit == Edit::Previous { -1 } else { 1 };
                shell.history_index =
                    shell.history_index.saturating_add_signed(by).min(shell.history.len());
                *line = shell.history.get(shell.history_index).cloned().unwrap_or_default();
            }
            Edit::Complete => {
                shell.candidates = candidates;
                return split_partial_line(line).map_or(Effect::None, Effect::Complete);
            }
            edit => edit.apply(line),
        }
        Effect::None
    }

    /// Extends the last word at the prompt to the longest common prefix of `candidates`. `words` is
    /// the input for which completions were requested. Does nothing if the input has changed since
    /// then.
    pub(super) fn apply_completions(&mut self, words: &[String], candidates: Vec<String>) {
        let shell = &mut self.shell;
        let Some(line) = shell.line.as_mut() else { return };
        if split_partial_line(line).as_deref() != Some(words) {
            return; // The user has edited the line in the meantime.
        }
        let typed = words.last().map_or("", String::as_str);
        let common = candidates.iter().skip(1).fold(candidates.first().cloned(), |common, next| {
            let same = |common: String| {
                let pairs = common.chars().zip(next.chars());
                pairs.take_while(|(a, b)| a == b).map(|(a, _)| a).collect()
            };
            common.map(same)
        });
        if let Some(more) = common.filter(|common| common.len() > typed.len()) {
            let (known, _) = words.split_at(words.len() - 1);
            *line =
                known.iter().map(|word| quoted(word) + " ").collect::<String>() + &quoted(&more);
            if candidates.len() == 1 {
                line.push(' ');
            }
        }
        shell.candidates = if candidates.len() > 1 { candidates } else { Vec::new() };
    }

    fn run_command_line(&mut self, line: &str) -> Effect {
        let line = line.strip_prefix("kvctl ").unwrap_or(line).trim();
        if line.is_empty() {
            return Effect::None;
        }
        if matches!(line, "q" | "q!" | "quit") {
            return Effect::Quit;
        }
        let shell = &mut self.shell;
        if shell.history.last().is_none_or(|last| last != line) {
            shell.history.push(line.to_owned());
            let over = shell.history.len().saturating_sub(HISTORY_MAX);
            shell.history.drain(..over);
        }
        shell.runs += 1;
        let run = shell.runs;
        let mut output = CommandOutput {
            command: ["kvctl", &proto::bearer::redact(line)].join(" "),
            run_command_line: run,
            ..CommandOutput::default()
        };
        let words = build_arguments(&self.permissions, line);
        let effect = match words {
            Ok(words) => {
                let is_streaming_flag =
                    |word: &String| word == "--follow" || word.starts_with("--watch");
                if words.iter().any(is_streaming_flag) {
                    output.scroll = ScrollPosition::End(0);
                }
                Effect::Run(run, words)
            }
            Err(reason) => {
                output.lines = reason.into();
                output.exit_status = Some("not run".into());
                Effect::Stop
            }
        };
        self.shell.output = Some(output);
        effect
    }

    /// Handles a key press in the output pane. Takes ownership of `output`, and stores it back in
    /// `self` unless the key closes the pane.
    pub(super) fn handle_output_key(
        &mut self,
        mut output: CommandOutput,
        action: Action,
    ) -> Effect {
        let lines = output.lines.len();
        let scrolled = |by| output.scroll.scrolled_by(by, lines);
        match action {
            Action::Quit => return Effect::Quit,
            Action::Escape => return Effect::Stop,
            Action::Down => output.scroll = scrolled(1),
            Action::Up => output.scroll = scrolled(-1),
            Action::PageDown => output.scroll = scrolled(super::PAGE_ROWS),
            Action::PageUp => output.scroll = scrolled(-super::PAGE_ROWS),
            Action::First => output.scroll = ScrollPosition::Top(0),
            Action::Last => output.scroll = ScrollPosition::End(0),
            Action::Right => {
                let widest = output.lines.iter().map(|line| line.chars().count()).max();
                let most = widest.unwrap_or(0).saturating_sub(1);
                output.column = (output.column + HORIZONTAL_STEP).min(most);
            }
            Action::Left => output.column = output.column.saturating_sub(HORIZONTAL_STEP),
            Action::Copy => {
                let command = output.command.clone();
                self.shell.output = Some(output);
                return self.copy_command(command);
            }
            Action::Command => {
                self.open_shell();
                return Effect::Stop;
            }
            _ => {}
        }
        self.shell.output = Some(output);
        Effect::None
    }

    /// Appends `lines` to the output pane. `run` identifies the kvctl invocation that produced
    /// them.
    pub(super) fn append_output(&mut self, run: u64, lines: Vec<String>) {
        if let Some(output) =
            self.shell.output.as_mut().filter(|output| output.run_command_line == run)
        {
            output.lines.extend(lines);
            let over = output.lines.len().saturating_sub(LINES_MAX);
            output.lines.drain(..over);
            if let ScrollPosition::Top(above) = &mut output.scroll {
                *above = above.saturating_sub(over);
            }
        }
    }

    /// Records the exit status of the kvctl invocation identified by `run`.
    pub(super) fn record_exit(&mut self, run: u64, status: String) {
        if let Some(output) =
            self.shell.output.as_mut().filter(|output| output.run_command_line == run)
        {
            output.exit_status = Some(status);
        }
    }

    /// Returns the cluster and the node addresses to pass to kvctl. Nodes that are up are listed
    /// first.
    pub fn kvctl_endpoints(&self) -> MonitoredCluster {
        let nodes = self.live.iter().flat_map(|cluster| &cluster.nodes);
        let mut nodes: Vec<_> = nodes.filter(|node| !node.view.address.is_empty()).collect();
        // If a page has no live node, an empty list makes kvctl use the configured endpoints.
        nodes.retain(|node| !self.is_sparse() || node.state() == proto::v1::NodeState::Up);
        nodes.sort_by_key(|node| (node.state() != proto::v1::NodeState::Up, !node.is_connected));
        MonitoredCluster {
            id: self.live.as_ref().map(|cluster| hex(&cluster.view.id)).unwrap_or_default(),
            addresses: nodes.into_iter().map(|node| node.view.address.clone()).collect(),
        }
    }
}

/// Returns kvctl's arguments for a command line, or the lines of an error message.
fn build_arguments(permissions: &Permissions, line: &str) -> Result<Vec<String>, Vec<String>> {
    // Only kvctl knows what a command line means, so it enforces the permissions. A version that cannot do
    // so rejects the flag, and runs nothing.
    let restriction = match permissions {
        Permissions::Read => "--from-kvtop=read-only",
        Permissions::Admin { .. } => "--from-kvtop=admin",
        Permissions::None => {
            let message = [
                "cannot run commands while replaying a recording: there is no cluster",
                "state  nothing was run",
                "try    the same command in a shell",
            ];
            return Err(message.map(str::to_owned).to_vec());
        }
    };
    let words =
        shell::split(line).map_err(|reason| vec![format!("invalid command line: {reason}")])?;
    Ok([restriction.to_owned()].into_iter().chain(words).collect())
}

/// Splits a partially typed line into words. The last word is empty if the line ends in a space.
fn split_partial_line(line: &str) -> Option<Vec<String>> {
    let mut words = shell::split(line).ok()?;
    if line.is_empty() || line.ends_with(' ') {
        words.push(String::new());
    }
    Some(words)
}
