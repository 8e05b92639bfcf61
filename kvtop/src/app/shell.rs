//! The `:` prompt for running kvctl commands, and the pane that shows their output.

use super::{App, Effect, Rights};
use crate::keymap::{Action, Edit};
use crate::kvctl;
use proto::shell::quoted;
use std::collections::VecDeque;

/// Maximum number of commands in the history.
const HISTORY_MAX: usize = 100;

/// Maximum number of output lines kept. Older lines are dropped, because some commands stream
/// output indefinitely.
const LINES_MAX: usize = 5_000;

/// Number of columns per horizontal scroll step.
const SIDESTEP: usize = 16;

/// The state of the command prompt and its output pane.
#[derive(Clone, Debug, Default)]
pub struct Shell {
    /// The command being typed, or `None` if the prompt is closed.
    pub line: Option<String>,
    /// The completions that kvctl offers for the last word.
    pub candidates: Vec<String>,
    /// Previously run commands, oldest first.
    history: Vec<String>,
    /// Index of the recalled history entry. Equal to the history length if none is recalled.
    looked_at: usize,
    /// The output pane, if it is open.
    pub output: Option<Output>,
    runs: u64,
}

/// The output of a kvctl command.
#[derive(Clone, Debug, Default)]
pub struct Output {
    /// The command line as typed, prefixed with `kvctl`.
    pub command: String,
    pub lines: VecDeque<String>,
    pub place: Place,
    /// Horizontal scroll offset, in columns.
    pub column: usize,
    /// A description of the exit status, or `None` while the command is running.
    pub end: Option<String>,
    run: u64,
}

/// The vertical scroll position, anchored to the end of the output that the user last jumped to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// The number of lines above the visible area.
    Top(usize),
    /// The number of lines below the visible area. It stays constant as new lines arrive.
    End(usize),
}

impl Default for Place {
    fn default() -> Self {
        Self::Top(0)
    }
}

impl Place {
    fn moved(self, by: isize, lines: usize) -> Self {
        let last = lines.saturating_sub(1);
        match self {
            Self::Top(above) => Self::Top(above.saturating_add_signed(by).min(last)),
            Self::End(below) => Self::End(below.saturating_add_signed(-by).min(last)),
        }
    }

    /// Returns the index of the first visible line, given that `room` lines fit on screen.
    pub fn first(self, lines: usize, room: usize) -> usize {
        match self {
            Self::Top(above) => above.min(lines.saturating_sub(1)),
            Self::End(below) => lines.saturating_sub(below).saturating_sub(room),
        }
    }
}

impl App {
    /// Opens the command prompt.
    pub(super) fn open_shell(&mut self) {
        self.help = None;
        self.shell.line = Some(String::new());
        self.shell.candidates.clear();
        self.shell.looked_at = self.shell.history.len();
    }

    /// Handles a key press at the command prompt.
    pub(super) fn type_command(&mut self, edit: Edit) -> Effect {
        let shell = &mut self.shell;
        let Some(line) = &mut shell.line else { return Effect::None };
        let candidates = std::mem::take(&mut shell.candidates);
        match edit {
            Edit::Drop => shell.line = None,
            Edit::Keep => {
                let line = std::mem::take(line);
                shell.line = None;
                return self.run(line.trim());
            }
            Edit::Previous | Edit::Next => {
                let by = if edit == Edit::Previous { -1 } else { 1 };
                shell.looked_at =
                    shell.looked_at.saturating_add_signed(by).min(shell.history.len());
                *line = shell.history.get(shell.looked_at).cloned().unwrap_or_default();
            }
            Edit::Complete => {
                shell.candidates = candidates;
                return unfinished(line).map_or(Effect::None, Effect::Complete);
            }
            edit => edit.apply(line),
        }
        Effect::None
    }

    /// Applies the completion candidates for the last of `words`.
    pub(super) fn completed(&mut self, words: &[String], candidates: Vec<String>) {
        let shell = &mut self.shell;
        let Some(line) = shell.line.as_mut() else { return };
        if unfinished(line).as_deref() != Some(words) {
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

    fn run(&mut self, line: &str) -> Effect {
        let line = line.strip_prefix("kvctl ").unwrap_or(line).trim();
        if line.is_empty() {
            return Effect::None;
        }
        let shell = &mut self.shell;
        if shell.history.last().is_none_or(|last| last != line) {
            shell.history.push(line.to_owned());
            let over = shell.history.len().saturating_sub(HISTORY_MAX);
            shell.history.drain(..over);
        }
        shell.runs += 1;
        let run = shell.runs;
        let mut output = Output { command: ["kvctl", line].join(" "), run, ..Output::default() };
        let words = match kvctl::words(line) {
            Ok(words) => refusal(&self.rights, &words).map_or(Ok(words), Err),
            Err(why) => Err(vec![format!("invalid command line: {why}")]),
        };
        let effect = match words {
            Ok(words) => {
                let goes_on = |word: &String| word == "--follow" || word.starts_with("--watch");
                if words.iter().any(goes_on) {
                    output.place = Place::End(0);
                }
                Effect::Run(run, words)
            }
            Err(why) => {
                output.lines = why.into();
                output.end = Some("not run".into());
                Effect::Stop
            }
        };
        self.shell.output = Some(output);
        effect
    }

    /// Handles a key press in the output pane. Drops `output` if the key closes the pane.
    pub(super) fn in_output(&mut self, mut output: Output, action: Action) -> Effect {
        let lines = output.lines.len();
        let scrolled = |by| output.place.moved(by, lines);
        match action {
            Action::Quit => return Effect::Quit,
            Action::Release => return Effect::Stop,
            Action::Down => output.place = scrolled(1),
            Action::Up => output.place = scrolled(-1),
            Action::PageDown => output.place = scrolled(super::PAGE),
            Action::PageUp => output.place = scrolled(-super::PAGE),
            Action::First => output.place = Place::Top(0),
            Action::Last => output.place = Place::End(0),
            Action::Right => {
                let widest = output.lines.iter().map(|line| line.chars().count()).max();
                let most = widest.unwrap_or(0).saturating_sub(1);
                output.column = (output.column + SIDESTEP).min(most);
            }
            Action::Left => output.column = output.column.saturating_sub(SIDESTEP),
            Action::Copy => {
                let command = output.command.clone();
                self.shell.output = Some(output);
                return self.copy(command);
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

    /// Appends output lines from the command with ID `run`.
    pub(super) fn printed(&mut self, run: u64, lines: Vec<String>) {
        if let Some(output) = self.shell.output.as_mut().filter(|output| output.run == run) {
            output.lines.extend(lines);
            let over = output.lines.len().saturating_sub(LINES_MAX);
            output.lines.drain(..over);
            if let Place::Top(above) = &mut output.place {
                *above = above.saturating_sub(over);
            }
        }
    }

    /// Records the exit status of the command with ID `run`.
    pub(super) fn ended(&mut self, run: u64, how: String) {
        if let Some(output) = self.shell.output.as_mut().filter(|output| output.run == run) {
            output.end = Some(how);
        }
    }

    /// Returns the addresses that kvctl should try, with nodes that are up first.
    pub fn addresses(&self) -> Vec<String> {
        let nodes = self.live.iter().flat_map(|cluster| &cluster.nodes);
        let mut nodes: Vec<_> = nodes.filter(|node| !node.seen.address.is_empty()).collect();
        proto::sort::by_key(&mut nodes, |node| {
            (node.state() != proto::v1::NodeState::Up, !node.viewpoint)
        });
        nodes.into_iter().map(|node| node.seen.address.clone()).collect()
    }
}

/// Returns the error message for a command that may not be run, or `None` if it is allowed.
fn refusal(rights: &Rights, words: &[String]) -> Option<Vec<String>> {
    let lines = |lines: [&str; 3]| Some(lines.map(str::to_owned).to_vec());
    match rights {
        Rights::None => lines([
            "cannot run commands while replaying a recording: there is no cluster",
            "state  nothing was run",
            "try    the same command in a shell",
        ]),
        // The editor needs the terminal, which kvtop is using.
        _ if words.first().is_some_and(|word| word == "edit") => lines([
            "cannot run an editor inside kvtop: it needs its own terminal",
            "state  nothing was run",
            "try    the same command in a shell",
        ]),
        Rights::Read if !kvctl::only_reads(words) => lines([
            "this command may change the cluster, and kvtop is read-only",
            "state  nothing was run, nothing was changed",
            "try    the same command in a shell, or restart kvtop with --admin",
        ]),
        _ => None,
    }
}

/// Splits a partially typed line into words. The last word is empty if the line ends in a space.
fn unfinished(line: &str) -> Option<Vec<String>> {
    let mut words = kvctl::words(line).ok()?;
    if line.is_empty() || line.ends_with(' ') {
        words.push(String::new());
    }
    Some(words)
}
