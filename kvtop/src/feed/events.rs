//! What happened, as every node saw it: asked again and again, each time for what may be new.

use proto::client::Client;
use proto::v1::{EventsReply, EventsRequest};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Code;

/// The node asks every other, and waits for one that is frozen.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// The nodes' clocks differ by less: events of a node whose clock is behind are not missed.
const CLOCKS_MS: u64 = 60_000;

/// How far back the first question goes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Since(pub(super) u64);

/// Remembers what was told, by one node.
#[derive(Debug)]
pub(super) struct Events {
    first: u64,
    /// Latest event of all when each node was last heard: what is older of it has been told.
    heard: BTreeMap<String, u64>,
    latest: u64,
    /// This node's kvd does not know the question.
    is_old: bool,
}

impl Events {
    pub(super) fn new(Since(first): Since) -> Self {
        Self { first, heard: BTreeMap::new(), latest: 0, is_old: false }
    }

    /// Asks for more. An older kvd is asked once, and stands for a cluster of which nobody tells.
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
        assert_eq!(events.since(), 40_000, "n2 has told all it had");
        let reply = EventsReply { nodes: vec![node("n1", 900_000, ""), node("n2", 0, "down")] };
        events.take(&reply);
        assert_eq!(events.since(), 40_000);
        events.take(&EventsReply { nodes: vec![node("n1", 900_000, "")] });
        assert_eq!(events.since(), 840_000, "n2 is no member any more");
    }
}
