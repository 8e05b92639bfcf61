//! The event log, including which nodes reported each event. Every sample contains the connected
//! node's own events. The events of all nodes are fetched only for the log view.

use super::{Level, Millis};
use proto::natural;
use proto::v1::{ClusterView, Event, EventsReply};
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of entries, equal to the number that a node retains. The oldest entry is dropped
/// first.
const ENTRIES_MAX: usize = 1024;

/// Identical events from different nodes within this window are merged. The window also allows for
/// clock skew.
const TOGETHER: Millis = 10_000;

/// An event in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The time at which the event was first observed.
    pub at_ms: Millis,
    pub level: Level,
    pub text: String,
    /// The names of the nodes that reported the event. Empty for events from kvtop itself.
    pub seen_by: Vec<String>,
}

impl Entry {
    /// Returns the text that filters are matched against.
    pub fn haystack(&self) -> String {
        let level = match self.level {
            Level::Ok => "ok",
            Level::Unknown => "unknown",
            Level::Warn => "warning",
            Level::Critical => "critical",
        };
        format!("level:{level} {}", self.text)
    }
}

/// Events in chronological order.
#[derive(Clone, Debug, Default)]
pub struct Log {
    entries: VecDeque<Entry>,
    /// The time and sequence number of each node's last event. The time is needed because sequence
    /// numbers restart at 1 when a node restarts.
    last: BTreeMap<String, (Millis, u64)>,
    told: Option<Told>,
}

/// The nodes that did and did not respond to the last request for all events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Told {
    /// Number of nodes that responded. Zero if the connected node cannot query its peers.
    pub heard: usize,
    /// The nodes that did not respond, each with its error.
    pub unheard: Vec<(String, String)>,
}

impl Log {
    /// Adds the events in a sample. `before` is the connected node of the previous sample.
    pub(super) fn take(&mut self, view: &ClusterView, before: &str) {
        self.take_of(&view.viewpoint, &view.events);
        if !before.is_empty() && before != view.viewpoint {
            self.told = None;
            let via = &view.viewpoint;
            self.add(Entry {
                at_ms: view.observed_at_ms,
                level: Level::Ok,
                text: format!("kvtop: switched from {before} to {via}"),
                seen_by: Vec::new(),
            });
        }
    }

    /// Adds the events reported by all nodes.
    pub fn take_all(&mut self, reply: EventsReply) {
        let mut told = Told::default();
        for node in reply.nodes {
            self.take_of(&node.node, &node.events);
            match node.error.is_empty() {
                true => told.heard += 1,
                false => told.unheard.push((node.node, node.error)),
            }
        }
        self.told = Some(told);
    }

    /// Returns which nodes responded to the last request for all events, or `None` if there has
    /// been no such request.
    pub fn told(&self) -> Option<&Told> {
        self.told.as_ref()
    }

    /// Returns the entries, newest first.
    pub fn newest(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().rev()
    }

    /// Returns a copy of the log with only the events up to `then`.
    pub(super) fn until(&self, then: Millis) -> Self {
        let entries = self.entries.iter().filter(|entry| entry.at_ms <= then).cloned().collect();
        Self { entries, last: self.last.clone(), told: self.told.clone() }
    }

    fn take_of(&mut self, node: &str, events: &[Event]) {
        let last = self.last.get(node).copied().unwrap_or_default();
        for event in events.iter().filter(|event| (event.at_ms, event.seq) > last) {
            self.add(Entry {
                at_ms: event.at_ms,
                level: Level::of(event.level()),
                text: event.text.clone(),
                seen_by: vec![node.to_owned()],
            });
        }
        let latest = events.iter().map(|event| (event.at_ms, event.seq)).max();
        if let Some(latest) = latest.filter(|latest| *latest > last) {
            self.last.insert(node.to_owned(), latest);
        }
    }

    /// Inserts an entry in chronological order, or merges it with the same event reported by other
    /// nodes at about the same time.
    fn add(&mut self, new: Entry) {
        let place = self.entries.partition_point(|entry| entry.at_ms <= new.at_ms);
        let near = |entry: &Entry| entry.at_ms.abs_diff(new.at_ms) <= TOGETHER;
        let same = |entry: &Entry| {
            let again = entry.seen_by.iter().any(|node| new.seen_by.contains(node));
            entry.text == new.text && entry.level == new.level && !again
        };
        let before = (0..place).rev().take_while(|at| near(&self.entries[*at]));
        let after = (place..self.entries.len()).take_while(|at| near(&self.entries[*at]));
        let found = before.chain(after).find(|at| same(&self.entries[*at]));
        match found.and_then(|at| self.entries.get_mut(at)) {
            Some(entry) if !new.seen_by.is_empty() => {
                entry.seen_by.extend(new.seen_by);
                proto::sort::by(&mut entry.seen_by, |a, b| natural::order(a, b));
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

    fn event(seq: u64, at_ms: Millis, text: &str) -> Event {
        Event { seq, at_ms, text: text.into(), ..Default::default() }
    }

    fn view(viewpoint: &str, events: &[(u64, Millis, &str)]) -> ClusterView {
        ClusterView {
            viewpoint: viewpoint.into(),
            observed_at_ms: 100_000,
            events: events.iter().map(|(seq, at, text)| event(*seq, *at, text)).collect(),
            ..Default::default()
        }
    }

    fn told(log: &Log) -> Vec<String> {
        log.newest().map(|entry| format!("{} {}", entry.text, entry.seen_by.join("+"))).collect()
    }

    #[test]
    fn an_event_told_twice_is_shown_once() {
        let mut log = Log::default();
        log.take(&view("n1", &[(1, 1, "a"), (2, 2, "b")]), "");
        log.take(&view("n1", &[(1, 1, "a"), (2, 2, "b"), (3, 3, "c")]), "n1");
        log.take(&view("n1", &[]), "n1");
        assert_eq!(told(&log), ["c n1", "b n1", "a n1"]);
        log.take(&view("n1", &[(1, 9, "started")]), "n1");
        assert_eq!(told(&log)[0], "started n1", "sequence numbers restart at 1");
    }

    #[test]
    fn what_a_node_told_outlives_it_and_another_goes_on_from_there() {
        let mut log = Log::default();
        log.take(&view("n1", &[(7, 7, "n3 down")]), "");
        log.take(&view("n2", &[(1, 8, "n3 down"), (2, 90_000, "n1 down")]), "n1");
        let seen = "kvtop: switched from n1 to n2 ";
        assert_eq!(told(&log), [seen, "n1 down n2", "n3 down n1+n2"]);
    }

    #[test]
    fn what_all_saw_is_one_event_in_its_place() {
        let mut log = Log::default();
        log.take(&view("n2", &[(1, 50_000, "n3 down"), (2, 60_000, "n3 up")]), "");
        let node = |name: &str, events: &[(u64, Millis, &str)]| NodeEvents {
            node: name.into(),
            events: view(name, events).events,
            ..Default::default()
        };
        let silent =
            NodeEvents { node: "n3".into(), error: "refused".into(), ..Default::default() };
        let nodes = vec![
            node("n10", &[(1, 20_000, "disk is filling up"), (9, 51_000, "n3 down")]),
            node("n2", &[(1, 50_000, "n3 down"), (2, 60_000, "n3 up")]),
            silent,
        ];
        log.take_all(EventsReply { nodes });
        assert_eq!(told(&log), ["n3 up n2", "n3 down n2+n10", "disk is filling up n10"]);
        let unheard = vec![("n3".to_owned(), "refused".to_owned())];
        assert_eq!(log.told(), Some(&Told { heard: 2, unheard }));
        (0..2_000).for_each(|at| {
            log.take(&view("n2", &[(at, 200_000 + at * 20_000, "x")]), "n2");
        });
        assert_eq!(log.newest().count(), ENTRIES_MAX);
    }
}
