//! The node's recent events. `kvd-recorder` copies them to the history on disk.

use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use proto::v1::{Event, EventTotal, Level};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

pub use proto::event::EventCode;

/// The `tracing` target under which events are logged. Events come from every subsystem, so the
/// target is not this crate's name; otherwise a log filter for this crate would hide them all.
const LOG_TARGET: &str = "kvd::telemetry";

/// The maximum number of events that a node keeps in memory. The oldest event is dropped first.
const EVENTS_MAX: usize = 1024;

/// Repeated work is reported once it has paused for this long, or has continued for `TOTAL_AGE_MAX`.
const TOTAL_PAUSE: Duration = Duration::from_secs(5);
const TOTAL_AGE_MAX: Duration = Duration::from_secs(60);

/// A bounded log of the recent events that this node observed.
#[derive(Debug, Default)]
pub struct EventLog {
    entries: Mutex<VecDeque<Event>>,
    /// The repeated work that has not been reported yet, by code and subject.
    totals: Mutex<BTreeMap<(EventCode, String), OpenTotal>>,
}

#[derive(Debug)]
struct OpenTotal {
    level: Level,
    count: u64,
    first_at: Instant,
    last_at: Instant,
}

impl EventLog {
    /// Appends an event and writes it to the server log.
    pub fn add(&self, code: EventCode, level: Level, text: String) {
        self.add_event(Event {
            code: code.name().into(),
            level: level.into(),
            text,
            ..Event::default()
        });
    }

    /// Like [`Self::add`], for any event. Its time and sequence number are set here.
    pub fn add_event(&self, event: Event) {
        let Event { code, text, .. } = &event;
        match event.level() {
            // The server log has no access control, and the audit log has these entries already.
            _ if is_audit_entry(&event) => {}
            Level::Critical | Level::Degraded => {
                tracing::warn!(target: LOG_TARGET, event = %code, "{text}")
            }
            Level::Ok | Level::Unspecified => {
                tracing::info!(target: LOG_TARGET, event = %code, "{text}")
            }
        }

        let mut kept = self.entries.lock();
        let seq = kept.back().map_or(1, |last| last.seq + 1);
        if kept.len() == EVENTS_MAX {
            kept.pop_front();
        }
        kept.push_back(Event { seq, at_ms: clock::now_ms(), ..event });
    }

    /// Counts repeated work, which is later reported as one event.
    pub fn count(&self, code: EventCode, level: Level, subject: &str, count: u64) {
        if count == 0 {
            return;
        }
        let now = clock::now();
        let mut totals = self.totals.lock();
        let opened = OpenTotal { level, count: 0, first_at: now, last_at: now };
        let total = totals.entry((code, subject.to_owned())).or_insert(opened);
        total.count += count;
        total.last_at = now;
    }

    /// Reports the repeated work that has paused, or that has been counted for long enough.
    pub fn report_due_totals(&self) {
        self.report_totals(|total| {
            total.last_at.elapsed() >= TOTAL_PAUSE || total.first_at.elapsed() >= TOTAL_AGE_MAX
        });
    }

    /// Reports all repeated work, before the node stops.
    pub fn report_all_totals(&self) {
        self.report_totals(|_| true);
    }

    fn report_totals(&self, is_due: impl Fn(&OpenTotal) -> bool) {
        let due = Vec::from_iter(self.totals.lock().extract_if(.., |_, total| is_due(total)));
        for ((code, subject), OpenTotal { level, count, .. }) in due {
            let total = EventTotal { subject, count };
            self.add_event(Event {
                code: code.name().into(),
                level: level.into(),
                text: code.describe_total(&total),
                total: Some(total),
                ..Event::default()
            });
        }
    }

    /// Returns the events after sequence number `seq`, oldest first, without audit entries.
    pub fn since(&self, seq: u64) -> Vec<Event> {
        let mut events = self.since_with_audit(seq);
        events.retain(|event| !is_audit_entry(event));
        events
    }

    /// Returns all events after sequence number `seq`, oldest first.
    pub fn since_with_audit(&self, seq: u64) -> Vec<Event> {
        let kept = self.entries.lock();
        kept.range(kept.partition_point(|event| event.seq <= seq)..).cloned().collect()
    }
}

/// Returns whether only a caller with admin permission may see `event`.
pub fn is_audit_entry(event: &Event) -> bool {
    event.code == EventCode::Audit.name()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_numbered_and_bounded() {
        let events = EventLog::default();
        (0..EVENTS_MAX + 5).for_each(|i| events.add(EventCode::Scrub, Level::Ok, i.to_string()));
        let all = events.since(0);
        assert_eq!((all.len(), all[0].seq), (EVENTS_MAX, 6));
        assert_eq!(events.since(all[EVENTS_MAX - 1].seq - 2).len(), 2);
    }

    #[test]
    fn repeated_work_is_one_event_for_each_subject() {
        let events = EventLog::default();
        for (node, hints) in [("n2", 3), ("n3", 1), ("n2", 4), ("n4", 0)] {
            events.count(EventCode::HintsDelivered, Level::Ok, node, hints);
        }
        assert!(events.since(0).is_empty());
        events.report_all_totals();
        events.report_all_totals();
        let texts = Vec::from_iter(events.since(0).into_iter().map(|event| event.text));
        assert_eq!(texts, ["delivered 7 hints to n2", "delivered 1 hint to n3"]);
    }
}
