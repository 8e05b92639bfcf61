//! The cluster event log, which also tracks the nodes that reported each event. Every cluster
//! sample includes the events of the connected node. Events from the other nodes are fetched only
//! for the log view.

use super::{Millis, Severity};
use proto::event::EventCode;
use proto::natural;
use proto::v1::{ClusterView, Event, EventsReply};
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

/// Maximum number of log entries, which equals the number of events that a node returns. At the
/// limit, the oldest entry is dropped.
const ENTRIES_MAX: usize = 1024;

/// The time window, in milliseconds, within which identical events from different nodes are merged
/// into one entry. The window includes a margin for clock skew.
const MERGE_WINDOW: Millis = 10_000;

/// An event in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The time at which the event was first observed.
    pub at_ms: Millis,
    pub severity: Severity,
    pub text: String,
    /// The names of the nodes that reported the event. The list is empty for events that kvtop
    /// itself generated.
    pub seen_by: Vec<String>,
}

impl LogEntry {
    /// Returns the text that filters are matched against.
    pub fn search_text(&self) -> String {
        let level = match self.severity {
            Severity::Ok => "ok",
            Severity::Unknown => "unknown",
            Severity::Warn => "warning",
            Severity::Critical => "critical",
        };
        format!("level:{level} {}", self.text)
    }
}

/// The cluster's event log, in chronological order.
#[derive(Clone, Debug, Default)]
pub struct Log {
    entries: VecDeque<LogEntry>,
    /// The first and the last event received from each node, used to recognize new events. A sample has
    /// only the events since the node started, so older ones can arrive later.
    received: BTreeMap<String, RangeInclusive<EventPosition>>,
    coverage: Option<LogCoverage>,
}

/// The timestamp and sequence number of an event. The sequence number alone cannot identify an event,
/// because it resets to 1 when the node restarts.
type EventPosition = (Millis, u64);

/// A record of which nodes responded to the last cluster-wide request for log events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogCoverage {
    /// Number of nodes that responded. Zero if the connected node cannot query its peers.
    pub responded: usize,
    /// The nodes that did not respond, each with its error.
    pub unresponsive: Vec<(String, String)>,
}

impl Log {
    /// Adds the log events contained in a cluster sample. `before` is the name of the node that
    /// sent the previous sample.
    pub(super) fn add_sample(&mut self, view: &ClusterView, before: &str) {
        self.add_node_events(&view.viewpoint, &view.events);
        if view.sparse {
            self.coverage = None; // The other nodes' logs are not polled.
        }
        if !before.is_empty() && before != view.viewpoint {
            self.coverage = None;
            let via = &view.viewpoint;
            self.insert_or_merge(LogEntry {
                at_ms: view.observed_at_ms,
                severity: Severity::Ok,
                text: format!("kvtop: switched from {before} to {via}"),
                seen_by: Vec::new(),
            });
        }
    }

    /// Adds the events from a cluster-wide event log response.
    pub fn add_reply(&mut self, reply: EventsReply) {
        let mut coverage = LogCoverage::default();
        for node in reply.nodes {
            self.add_node_events(&node.node, &node.events);
            match node.error.is_empty() {
                true => coverage.responded += 1,
                false => coverage.unresponsive.push((node.node, node.error)),
            }
        }
        self.coverage = Some(coverage);
    }

    /// Returns which nodes responded to the last cluster-wide request for log events, or `None` if
    /// no such request has been made.
    pub fn coverage(&self) -> Option<&LogCoverage> {
        self.coverage.as_ref()
    }

    /// Returns the entries, newest first.
    pub fn newest_first(&self) -> impl Iterator<Item = &LogEntry> {
        self.entries.iter().rev()
    }

    /// Returns a copy of the log that contains only the events at or before `cutoff`.
    pub(super) fn snapshot_until(&self, cutoff: Millis) -> Self {
        let entries = self.entries.iter().filter(|entry| entry.at_ms <= cutoff).cloned().collect();
        Self { entries, received: self.received.clone(), coverage: self.coverage.clone() }
    }

    fn add_node_events(&mut self, node: &str, events: &[Event]) {
        let position = |event: &Event| (event.at_ms, event.seq);
        let received = self.received.remove(node);
        // Samples omit audit entries, so they would appear only if they were newer than the last sample.
        let shown = events.iter().filter(|event| event.code != EventCode::Audit.name());
        for event in shown
            .clone()
            .filter(|event| received.as_ref().is_none_or(|known| !known.contains(&position(event))))
        {
            self.insert_or_merge(LogEntry {
                at_ms: event.at_ms,
                severity: Severity::from_proto(event.level()),
                text: event.text.clone(),
                seen_by: vec![node.to_owned()],
            });
        }
        let positions = shown
            .map(position)
            .chain(received.iter().flat_map(|known| [*known.start(), *known.end()]));
        if let Some((first, last)) = positions.clone().min().zip(positions.max()) {
            self.received.insert(node.to_owned(), first..=last);
        }
    }

    /// Inserts a log entry in chronological order. If another node reported the same event within
    /// [`MERGE_WINDOW`], merges the new entry into that node's entry instead.
    fn insert_or_merge(&mut self, new: LogEntry) {
        let place = self.entries.partition_point(|entry| entry.at_ms <= new.at_ms);
        let near = |entry: &LogEntry| entry.at_ms.abs_diff(new.at_ms) <= MERGE_WINDOW;
        let same = |entry: &LogEntry| {
            let again = entry.seen_by.iter().any(|node| new.seen_by.contains(node));
            entry.text == new.text && entry.severity == new.severity && !again
        };
        let before = (0..place).rev().take_while(|at| near(&self.entries[*at]));
        let after = (place..self.entries.len()).take_while(|at| near(&self.entries[*at]));
        let found = before.chain(after).find(|at| same(&self.entries[*at]));
        match found.and_then(|at| self.entries.get_mut(at)) {
            Some(entry) if !new.seen_by.is_empty() => {
                entry.seen_by.extend(new.seen_by);
                entry.seen_by.sort_by(|a, b| natural::order(a, b));
            }
            _ => self.entries.insert(place, new),
        }
        if self.entries.len() > ENTRIES_MAX {
            self.entries.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::NodeEvents;

    fn make_event(seq: u64, at_ms: Millis, text: &str) -> Event {
        Event { seq, at_ms, text: text.into(), ..Default::default() }
    }

    fn make_cluster_view(viewpoint: &str, events: &[(u64, Millis, &str)]) -> ClusterView {
        ClusterView {
            viewpoint: viewpoint.into(),
            observed_at_ms: 100_000,
            events: events.iter().map(|(seq, at, text)| make_event(*seq, *at, text)).collect(),
            ..Default::default()
        }
    }

    fn format_log_lines(log: &Log) -> Vec<String> {
        log.newest_first()
            .map(|entry| format!("{} {}", entry.text, entry.seen_by.join("+")))
            .collect()
    }

    #[test]
    fn event_reported_twice_is_shown_once() {
        let mut log = Log::default();
        log.add_sample(&make_cluster_view("n1", &[(1, 1, "a"), (2, 2, "b")]), "");
        log.add_sample(&make_cluster_view("n1", &[(1, 1, "a"), (2, 2, "b"), (3, 3, "c")]), "n1");
        log.add_sample(&make_cluster_view("n1", &[]), "n1");
        assert_eq!(format_log_lines(&log), ["c n1", "b n1", "a n1"]);
        log.add_sample(&make_cluster_view("n1", &[(1, 9, "started")]), "n1");
        assert_eq!(format_log_lines(&log)[0], "started n1", "sequence numbers restart at 1");
    }

    #[test]
    fn events_are_kept_after_switching_nodes() {
        let mut log = Log::default();
        log.add_sample(&make_cluster_view("n1", &[(7, 7, "n3 down")]), "");
        log.add_sample(
            &make_cluster_view("n2", &[(1, 8, "n3 down"), (2, 90_000, "n1 down")]),
            "n1",
        );
        let seen = "kvtop: switched from n1 to n2 ";
        assert_eq!(format_log_lines(&log), [seen, "n1 down n2", "n3 down n1+n2"]);
    }

    #[test]
    fn same_event_from_several_nodes_is_merged_in_order() {
        let mut log = Log::default();
        log.add_sample(
            &make_cluster_view("n2", &[(1, 50_000, "n3 down"), (2, 60_000, "n3 up")]),
            "",
        );
        let node = |name: &str, events: &[(u64, Millis, &str)]| NodeEvents {
            node: name.into(),
            events: make_cluster_view(name, events).events,
            ..Default::default()
        };
        let silent =
            NodeEvents { node: "n3".into(), error: "refused".into(), ..Default::default() };
        let nodes = vec![
            node("n10", &[(1, 20_000, "disk is filling up"), (9, 51_000, "n3 down")]),
            node("n2", &[(1, 50_000, "n3 down"), (2, 60_000, "n3 up")]),
            silent,
        ];
        log.add_reply(EventsReply { nodes, nodes_omitted: 0 });
        assert_eq!(
            format_log_lines(&log),
            ["n3 up n2", "n3 down n2+n10", "disk is filling up n10"]
        );
        let unresponsive = vec![("n3".to_owned(), "refused".to_owned())];
        assert_eq!(log.coverage(), Some(&LogCoverage { responded: 2, unresponsive }));
        (0..2_000).for_each(|at| {
            log.add_sample(&make_cluster_view("n2", &[(at, 200_000 + at * 20_000, "x")]), "n2");
        });
        assert_eq!(log.newest_first().count(), ENTRIES_MAX);
    }
}
