//! The command line: a command of kvctl, typed over the view, and what it printed.

use super::{App, Effect, Rights};
use crate::keymap::{Action, Edit};
use crate::kvctl;
use proto::shell::quoted;
use std::collections::VecDeque;

/// Commands remembered.
const HISTORY_MAX: usize = 100;

/// Lines kept of what a command prints, the last ones: some follow the cluster for as long as they may.
const LINES_MAX: usize = 5_000;

/// Columns that a step to the side goes.
const SIDESTEP: usize = 16;

/// Commands and their output.
#[derive(Clone, Debug, Default)]
pub struct Shell {
    /// What is being typed; `None`: nothing is.
    pub line: Option<String>,
    /// What its last word may become, as kvctl says.
    pub candidates: Vec<String>,
    /// What was run, the oldest first.
    history: Vec<String>,
    /// The one that is looked at; past the last: none.
    looked_at: usize,
    /// The pane, if it is open.
    pub output: Option<Output>,
    runs: u64,
}

/// What a command printed.
#[derive(Clone, Debug, Default)]
pub struct Output {
    /// As it was typed, with `kvctl`.
    pub command: String,
    pub lines: VecDeque<String>,
    pub place: Place,
    /// First column on screen.
    pub column: usize,
    /// How it ended; `None`: it runs.
    pub end: Option<String>,
    run: u64,
}

/// Which lines are on screen: counted from where somebody went last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// So many are above.
    Top(usize),
    /// So many are below, also when more come.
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

    /// Number of the first line, where `room` of them fit.
    pub fn first(self, lines: usize, room: usize) -> usize {
        match self {
            Self::Top(above) => above.min(lines.saturating_sub(1)),
            Self::End(below) => lines.saturating_sub(below).saturating_sub(room),
        }
    }
}

impl App {
    /// Begins to type a command.
    pub(super) fn open_shell(&mut self) {
        self.help = None;
        self.shell.line = Some(String::new());
        self.shell.candidates.clear();
        self.shell.looked_at = self.shell.history.len();
    }

    /// A key while a command is typed.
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

    /// Takes in what the last of these words may become.
    pub(super) fn completed(&mut self, words: &[String], candidates: Vec<String>) {
        let shell = &mut self.shell;
        let Some(line) = shell.line.as_mut() else { return };
        if unfinished(line).as_deref() != Some(words) {
            return; // typed on meanwhile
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
            Err(why) => Err(vec![format!("this cannot be run: {why}")]),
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

    /// A key while the pane is open; the pane itself goes when it is closed.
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

    /// Takes in what run number `run` printed.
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

    /// It has ended, and how.
    pub(super) fn ended(&mut self, run: u64, how: String) {
        if let Some(output) = self.shell.output.as_mut().filter(|output| output.run == run) {
            output.end = Some(how);
        }
    }

    /// Nodes to ask, those that are up first.
    pub fn addresses(&self) -> Vec<String> {
        let nodes = self.live.iter().flat_map(|cluster| &cluster.nodes);
        let mut nodes: Vec<_> = nodes.filter(|node| !node.seen.address.is_empty()).collect();
        proto::sort::by_key(&mut nodes, |node| {
            (node.state() != proto::v1::NodeState::Up, !node.viewpoint)
        });
        nodes.into_iter().map(|node| node.seen.address.clone()).collect()
    }
}

/// Why a command is not run, if it is not.
fn refusal(rights: &Rights, words: &[String]) -> Option<Vec<String>> {
    let lines = |lines: [&str; 3]| Some(lines.map(str::to_owned).to_vec());
    match rights {
        Rights::None => lines([
            "no command is run beside a recording: it has no cluster to ask",
            "state  nothing was run",
            "try    the same command in a shell",
        ]),
        // It wants a terminal, and this one is taken.
        _ if words.first().is_some_and(|word| word == "edit") => lines([
            "an editor needs a terminal of its own",
            "state  nothing was run",
            "try    the same command in a shell",
        ]),
        Rights::Read if !kvctl::only_reads(words) => lines([
            "this may change the cluster, and this kvtop only reads",
            "state  nothing was run, nothing was changed",
            "try    the same command in a shell, or here after kvtop --admin",
        ]),
        _ => None,
    }
}

/// The words of a line that is not finished: the last is empty behind a space.
fn unfinished(line: &str) -> Option<Vec<String>> {
    let mut words = kvctl::words(line).ok()?;
    if line.is_empty() || line.ends_with(' ') {
        words.push(String::new());
    }
    Some(words)
}
