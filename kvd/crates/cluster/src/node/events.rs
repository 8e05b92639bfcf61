//! The node's event log: a bounded list of recent events for operators.

use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use proto::v1::{Event, Level};
use std::collections::VecDeque;

/// The `tracing` target under which events are logged. Events come from every subsystem, so the
/// target is not this crate's name; otherwise a log filter for this crate would hide them all.
const LOG_TARGET: &str = "kvd::telemetry";

/// The maximum number of events that a node keeps. The oldest event is dropped first.
const EVENTS_MAX: usize = 1024;

/// A bounded log of the recent events that this node observed.
#[derive(Debug, Default)]
pub struct EventLog {
    entries: Mutex<VecDeque<Event>>,
}

impl EventLog {
    /// Appends an event and writes it to the server log.
    pub fn add(&self, level: Level, text: String) {
        match level {
            Level::Critical | Level::Degraded => tracing::warn!(target: LOG_TARGET, "{text}"),
            Level::Ok | Level::Unspecified => tracing::info!(target: LOG_TARGET, "{text}"),
        }
        let mut kept = self.entries.lock();
        let seq = kept.back().map_or(1, |last| last.seq + 1);
        if kept.len() == EVENTS_MAX {
            kept.pop_front();
        }
        kept.push_back(Event { seq, at_ms: clock::now_ms(), level: level.into(), text });
    }

    /// Returns the events after sequence number `seq`, oldest first.
    pub fn since(&self, seq: u64) -> Vec<Event> {
        let kept = self.entries.lock();
        kept.iter().filter(|event| event.seq > seq).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_numbered_and_bounded() {
        let events = EventLog::default();
        (0..EVENTS_MAX + 5).for_each(|i| events.add(Level::Ok, i.to_string()));
        let all = events.since(0);
        assert_eq!((all.len(), all[0].seq), (EVENTS_MAX, 6));
        assert_eq!(events.since(all[EVENTS_MAX - 1].seq - 2).len(), 2);
    }
}
