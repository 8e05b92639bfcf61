//! Incrementally polls the event logs of all nodes.

use proto::client::Client;
use proto::v1::{EventsReply, EventsRequest};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Code;

/// Timeout for one request. The connected node queries all peers and may wait for a frozen one.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Maximum expected clock skew. Requests overlap by this much so that events from a node with a
/// slow clock are not missed.
const CLOCKS_MS: u64 = 60_000;

/// The start time of the first request, in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Since(pub(super) u64);

/// Tracks which events have already been fetched through the connected node.
#[derive(Debug)]
pub(super) struct Events {
    first: u64,
    /// For each node, the newest event time in the cluster when that node last responded. The
    /// node's older events have already been fetched.
    heard: BTreeMap<String, u64>,
    latest: u64,
    /// Whether the connected node runs a kvd version without the events RPC.
    is_old: bool,
}

impl Events {
    pub(super) fn new(Since(first): Since) -> Self {
        Self { first, heard: BTreeMap::new(), latest: 0, is_old: false }
    }

    /// Fetches new events. If the node does not support the RPC, returns an empty reply once and
    /// sends no further requests.
    pub(super) async fn ask(&mut self, client: &Client) -> Option<EventsReply> {
        if self.is_old {
            return None;
        }
        let request = EventsRequest { node: String::new(), since_ms: self.since() };
        match timeout(ANSWER_MAX, client.call(request, None)).await.ok()? {
            Ok(reply) => {
                self.take(&reply);
                Some(reply)
            }
            Err(status) if status.code() == Code::Unimplemented => {
                self.is_old = true;
                Some(EventsReply::default())
            }
            Err(_) => None,
        }
    }

    fn since(&self) -> u64 {
        let told = self.heard.values().copied().min().unwrap_or(0);
        told.saturating_sub(CLOCKS_MS).max(self.first)
    }

    fn take(&mut self, reply: &EventsReply) {
        let events = reply.nodes.iter().flat_map(|node| &node.events);
        let latest = events.map(|event| event.at_ms).max().unwrap_or(0);
        self.latest = self.latest.max(latest);
        for node in &reply.nodes {
            let heard = self.heard.entry(node.node.clone()).or_default();
            if node.error.is_empty() {
                *heard = self.latest;
            }
        }
        let members: Vec<&str> = reply.nodes.iter().map(|node| node.node.as_str()).collect();
        self.heard.retain(|name, _| members.contains(&name.as_str()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{Event, NodeEvents};

    #[test]
    fn a_node_that_was_away_is_asked_for_all_since_it_was_heard() {
        let node = |name: &str, at_ms, error: &str| NodeEvents {
            node: name.into(),
            events: vec![Event { at_ms, ..Default::default() }],
            error: error.into(),
        };
        let mut events = Events::new(Since(5));
        assert_eq!(events.since(), 5);
        events.take(&EventsReply { nodes: vec![node("n1", 100_000, ""), node("n2", 7, "")] });
        assert_eq!(events.since(), 40_000, "n2 has reported all its events");
        let reply = EventsReply { nodes: vec![node("n1", 900_000, ""), node("n2", 0, "down")] };
        events.take(&reply);
        assert_eq!(events.since(), 40_000);
        events.take(&EventsReply { nodes: vec![node("n1", 900_000, "")] });
        assert_eq!(events.since(), 840_000, "n2 is no longer a member");
    }
}
