//! Forwards the nodes' logs. The startup messages are held back, so that the summary is the first output.

use kvd_runtime::stderr::print_line;
use kvd_runtime::sync::Mutex;
use std::collections::VecDeque;
use std::io::IsTerminal;
use std::sync::Arc;

/// The maximum number of held lines. The oldest ones are discarded.
const HELD_LINES_MAX: usize = 1000;

/// The held lines, or `None` once startup has ended.
#[derive(Clone)]
pub(super) struct NodeLogs(Arc<Mutex<Option<VecDeque<String>>>>);

impl NodeLogs {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(Some(VecDeque::new()))))
    }

    pub(super) fn forward(&self, line: String) {
        match &mut *self.0.lock() {
            Some(held) => {
                if held.len() == HELD_LINES_MAX {
                    held.pop_front();
                }
                held.push_back(line);
            }
            None => print_line(&line),
        }
    }

    /// Prints the held lines, and stops holding further ones.
    pub(super) fn release(&self) {
        let mut held = self.0.lock();
        held.take().iter().flatten().for_each(|line| print_line(line));
    }
}

/// Returns a node's name as a log prefix, coloured if standard error is a terminal.
pub(super) fn format_log_prefix(index: usize, name: &str) -> String {
    let colours = [36, 33, 35, 32, 34, 31];
    let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    if plain || !std::io::stderr().is_terminal() {
        return format!("{name:>3}");
    }
    format!("\x1b[{}m{name:>3}\x1b[0m", colours[index % colours.len()])
}
