//! Incrementally polls the event logs of all nodes.

use proto::client::Client;
use proto::v1::{EventsReply, EventsRequest};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for a single request. The timeout must be long enough for the connected node to query
/// all of its peers, even if one is unresponsive.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum expected clock skew between nodes. The time ranges of successive requests overlap by
/// this amount, so that events from a node with a slow clock are not missed.
const CLOCK_SKEW_MS: u64 = 60_000;

/// The start of the time range for the first event log request, in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct StartTime(pub(super) u64);

/// An incremental poller for the cluster's event logs. It tracks which events have already been
/// fetched.
#[derive(Debug)]
pub(super) struct EventPoller {
    first: u64,
    /// The fetch watermark of each node, in Unix milliseconds. When a node responds, its watermark
    /// advances to the newest event timestamp seen so far on any node. The next request starts
    /// [`CLOCK_SKEW_MS`] before the lowest watermark, so it covers the events of nodes that failed
    /// to respond.
    fetched_until: BTreeMap<String, u64>,
    latest: u64,
}

impl EventPoller {
    pub(super) fn new(StartTime(first): StartTime) -> Self {
        Self { first, fetched_until: BTreeMap::new(), latest: 0 }
    }

    /// Fetches new events. Returns `None` if the request fails.
    pub(super) async fn poll(&mut self, client: &Client) -> Option<EventsReply> {
        let request = EventsRequest { since_ms: self.next_request_start(), ..Default::default() };
        let reply = timeout(RESPONSE_TIMEOUT, client.call(request, None)).await.ok()?.ok()?;
        self.record_reply(&reply);
        Some(reply)
    }

    fn next_request_start(&self) -> u64 {
        let oldest = self.fetched_until.values().copied().min().unwrap_or(0);
        oldest.saturating_sub(CLOCK_SKEW_MS).max(self.first)
    }

    fn record_reply(&mut self, reply: &EventsReply) {
        let events = reply.nodes.iter().flat_map(|node| &node.events);
        let latest = events.map(|event| event.at_ms).max().unwrap_or(0);
        self.latest = self.latest.max(latest);
        for node in &reply.nodes {
            let fetched_until = self.fetched_until.entry(node.node.clone()).or_default();
            if node.error.is_empty() {
                *fetched_until = self.latest;
            }
        }
        let members: Vec<&str> = reply.nodes.iter().map(|node| node.node.as_str()).collect();
        self.fetched_until.retain(|name, _| members.contains(&name.as_str()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{Event, NodeEvents};

    #[test]
    fn start_time_does_not_advance_while_a_node_is_unreachable() {
        let node = |name: &str, at_ms, error: &str| NodeEvents {
            node: name.into(),
            events: vec![Event { at_ms, ..Default::default() }],
            error: error.into(),
            truncated: false,
        };
        let mut events = EventPoller::new(StartTime(5));
        assert_eq!(events.next_request_start(), 5);
        events.record_reply(&EventsReply {
            nodes: vec![node("n1", 100_000, ""), node("n2", 7, "")],
            nodes_omitted: 0,
        });
        assert_eq!(events.next_request_start(), 40_000, "n2 has reported all its events");
        let reply = EventsReply {
            nodes: vec![node("n1", 900_000, ""), node("n2", 0, "down")],
            nodes_omitted: 0,
        };
        events.record_reply(&reply);
        assert_eq!(events.next_request_start(), 40_000);
        events
            .record_reply(&EventsReply { nodes: vec![node("n1", 900_000, "")], nodes_omitted: 0 });
        assert_eq!(events.next_request_start(), 840_000, "n2 is no longer a member");
    }
}
