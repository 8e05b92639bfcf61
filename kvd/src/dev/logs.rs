//! Forwards the nodes' logs. The startup messages are held back, so that the summary is the first output.

use kvd_runtime::stderr::print_line;
use kvd_runtime::sync::Mutex;
use std::collections::VecDeque;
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
