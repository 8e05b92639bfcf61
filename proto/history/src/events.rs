//! Filters events, and merges those that several nodes recorded.

use proto::event::EventCode;
use proto::natural;
use proto::v1::{Event, EventsRequest};

/// The maximum number of events that a node returns for one request.
pub const EVENTS_MAX: usize = 1024;

/// The time within which identical events from different nodes are merged. It allows for clock skew.
const SAME_EVENT_MS: u64 = 10_000;

/// The time from the first report of repeated work within which later reports are added to it.
const SAME_TOTAL_MS: u64 = 10 * 60_000;

/// Returns whether an event matches the filters of a request.
pub fn matches(request: &EventsRequest, event: &Event) -> bool {
    let until_ms = if request.until_ms == 0 { u64::MAX } else { request.until_ms };
    (request.since_ms..=until_ms).contains(&event.at_ms)
        && event.level().max(proto::v1::Level::Ok) >= request.level_min()
        && (request.codes.is_empty() || request.codes.contains(&event.code))
}

/// An event, with the nodes that recorded it.
#[derive(Clone, Debug, PartialEq)]
pub struct ObservedEvent {
    /// The earliest of the merged events. If it is a total, it includes the others.
    pub event: Event,
    pub nodes: Vec<String>,
}

/// Sorts events by time. Merges those that several nodes observed at about the same time, and adds up
/// the reports of repeated work. Each event is given with the name of its node.
pub fn merge(mut events: Vec<(String, Event)>) -> Vec<ObservedEvent> {
    proto::sort::by_key(&mut events, |(_, event)| event.at_ms);
    let mut all: Vec<ObservedEvent> = Vec::new();
    for (node, event) in events {
        let window_ms = if event.total.is_some() { SAME_TOTAL_MS } else { SAME_EVENT_MS };
        let recent =
            all.partition_point(|seen| seen.event.at_ms.saturating_add(window_ms) < event.at_ms);
        match all[recent..].iter_mut().find(|seen| seen.is_repeated_by(&node, &event)) {
            Some(seen) => seen.add(node, &event),
            None => all.push(ObservedEvent { event, nodes: vec![node] }),
        }
    }
    for seen in &mut all {
        natural::sort(&mut seen.nodes);
    }
    all
}

impl ObservedEvent {
    fn is_repeated_by(&self, node: &String, event: &Event) -> bool {
        let is_same_kind = self.event.code == event.code && self.event.level == event.level;
        match (&self.event.total, &event.total, EventCode::from_name(&event.code)) {
            (Some(own), Some(other), Some(_)) => is_same_kind && own.subject == other.subject,
            // Each node counted different work, and this release cannot describe the sum.
            (_, Some(_), _) => false,
            _ => {
                self.event.text == event.text
                    && self.event.level == event.level
                    && !self.nodes.contains(node)
            }
        }
    }

    fn add(&mut self, node: String, event: &Event) {
        if let (Some(total), Some(more), Some(code)) =
            (&mut self.event.total, &event.total, EventCode::from_name(&event.code))
        {
            total.count = total.count.saturating_add(more.count);
            self.event.text = code.describe_total(total);
        }
        if !self.nodes.contains(&node) {
            self.nodes.push(node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{EventTotal, Level};

    fn describe(all: &[ObservedEvent]) -> Vec<String> {
        all.iter()
            .map(|seen| {
                format!("{} {} ({})", seen.event.at_ms, seen.event.text, seen.nodes.join(" "))
            })
            .collect()
    }

    #[test]
    fn same_event_from_several_nodes_is_merged() {
        let seen = |node: &str, at_ms, text: &str| {
            (node.to_owned(), Event { at_ms, text: text.into(), ..Event::default() })
        };
        let all = merge(vec![
            seen("n10", 2_000, "n3 down"),
            seen("n2", 1_000, "n3 down"),
            seen("n2", 2_500, "n3 up"),
            seen("n2", 3_000, "n3 down"),
            seen("n10", 60_000, "n3 down"),
        ]);
        assert_eq!(
            describe(&all),
            [
                "1000 n3 down (n2 n10)",
                "2500 n3 up (n2)",
                "3000 n3 down (n2)",
                "60000 n3 down (n10)"
            ]
        );
    }

    #[test]
    fn totals_of_the_same_work_are_added() {
        let delivered = |node: &str, at_ms, to: &str, count| {
            let (code, total) =
                (EventCode::HintsDelivered, EventTotal { subject: to.into(), count });
            let text = code.describe_total(&total);
            (
                node.to_owned(),
                Event {
                    at_ms,
                    code: code.name().into(),
                    text,
                    total: Some(total),
                    ..Event::default()
                },
            )
        };
        let all = merge(vec![
            delivered("n1", 0, "n3", 5),
            delivered("n2", 1, "n3", 5),
            delivered("n1", 2, "n4", 1),
            delivered("n1", 60_000, "n3", 2),
        ]);
        assert_eq!(
            describe(&all),
            ["0 delivered 12 hints to n3 (n1 n2)", "2 delivered 1 hint to n4 (n1)"]
        );
    }

    #[test]
    fn event_must_match_every_filter() {
        let event =
            Event { at_ms: 5, level: Level::Degraded.into(), code: "A".into(), ..Event::default() };
        let request = |since_ms, until_ms, level: Level, code: &str| EventsRequest {
            since_ms,
            until_ms,
            level_min: level.into(),
            codes: vec![code.into()],
            ..EventsRequest::default()
        };
        assert!(matches(&EventsRequest::default(), &event));
        assert!(matches(&request(5, 5, Level::Degraded, "A"), &event));
        for other in [
            request(6, 0, Level::Ok, "A"),
            request(0, 4, Level::Ok, "A"),
            request(0, 0, Level::Critical, "A"),
            request(0, 0, Level::Ok, "B"),
        ] {
            assert!(!matches(&other, &event), "{other:?}");
        }
    }
}
