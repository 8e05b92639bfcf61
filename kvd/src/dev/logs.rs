//! Forwards the nodes' logs. The startup messages are buffered, so that the summary is the first output.

use kvd_runtime::stderr::print_line;
use kvd_runtime::sync::Mutex;
use std::collections::VecDeque;
use std::io::IsTerminal;
use std::sync::Arc;

/// The maximum number of buffered lines. The oldest ones are discarded.
const BUFFERED_LINES_MAX: usize = 1000;

/// The buffered lines, or `None` once startup has ended.
#[derive(Clone)]
pub(super) struct NodeLogs(Arc<Mutex<Option<VecDeque<String>>>>);

impl NodeLogs {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(Some(VecDeque::new()))))
    }

    pub(super) fn forward(&self, line: String) {
        match &mut *self.0.lock() {
            Some(buffered) => {
                if buffered.len() == BUFFERED_LINES_MAX {
                    buffered.pop_front();
                }
                buffered.push_back(line);
            }
            None => print_line(&line),
        }
    }

    /// Prints the buffered lines, and stops buffering further ones.
    pub(super) fn release(&self) {
        let mut buffered = self.0.lock();
        buffered.take().iter().flatten().for_each(|line| print_line(line));
    }
}

/// Returns a node's name as a log prefix, colored if standard error is a terminal.
pub(super) fn format_log_prefix(index: usize, name: &str) -> String {
    let colors = [36, 33, 35, 32, 34, 31];
    let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    if plain || !std::io::stderr().is_terminal() {
        return format!("{name:>3}");
    }
    format!("\x1b[{}m{name:>3}\x1b[0m", colors[index % colors.len()])
}
