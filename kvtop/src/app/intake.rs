//! Updates the dashboard state from incoming cluster samples and connection events.

use super::{App, ConnectAttempt, ConnectionState, Paging};
use crate::event::FeedEvent;
use crate::state::{Cluster, SampleHistory};

impl App {
    pub(super) fn handle_feed_event(&mut self, feed: FeedEvent) {
        match feed {
            FeedEvent::Trying { endpoint, position, total } => {
                self.attempt = Some(ConnectAttempt { endpoint, position, total });
            }
            FeedEvent::Failed { endpoint, reason } => {
                let is_first = |endpoint: &String| self.first_endpoint.as_ref() == Some(endpoint);
                if is_first(&endpoint) || !self.failure.iter().any(|(failed, _)| is_first(failed)) {
                    self.failure = Some((endpoint, reason));
                }
            }
            FeedEvent::Exhausted => self.attempt = None,
            FeedEvent::Lost { endpoint, reason: why } => {
                self.connection = ConnectionState::Lost { endpoint, reason: why }
            }
            FeedEvent::Partitions(reply) => {
                if let Some(cluster) = &mut self.live {
                    cluster.set_partitions(*reply, self.now);
                }
            }
            FeedEvent::Repair(reply) => {
                if let Some(cluster) = &mut self.live {
                    cluster.set_repair(*reply, self.now);
                }
            }
            FeedEvent::Traffic(reply) => {
                if let Some(cluster) = &mut self.live {
                    cluster.set_traffic(*reply, self.now);
                }
            }
            FeedEvent::History(update) => self.handle_history(*update),
            FeedEvent::Denied(reason) => self.denial = Some(reason),
            FeedEvent::Usage(reply) => {
                if let Some(cluster) = &mut self.live {
                    cluster.set_usage(*reply, self.now);
                }
            }
            FeedEvent::Safety(reply) => {
                if let Some(cluster) = &mut self.live {
                    cluster.set_safety(*reply, self.now);
                }
            }
            FeedEvent::Events(reply) => {
                if let Some(cluster) = &mut self.live {
                    cluster.log.add_reply(*reply);
                }
            }
            FeedEvent::QuorumOptions(meanings) => {
                if let Some(cluster) = &mut self.live {
                    cluster.set_quorum_options(meanings, self.now);
                }
            }
            FeedEvent::Layout(view) => {
                if let Some(cluster) = &mut self.live {
                    cluster.set_layout(&view);
                }
            }
            FeedEvent::Ops(reply) => {
                if let Some(cluster) = &mut self.live {
                    cluster.set_ops(*reply, self.now);
                }
            }
            FeedEvent::Sample(mut view) => {
                self.connection = ConnectionState::Live;
                self.denial = None;
                self.samples += 1;
                if self.live.as_ref().is_some_and(|live| live.view.id != view.id) {
                    self.past = SampleHistory::default(); // The history belongs to another cluster.
                    self.paging = Paging::default();
                    self.recorded = Default::default();
                }
                self.recorded.clock.update(view.observed_at_ms, self.now);
                self.past.record(&mut view, self.now);
                match &mut self.live {
                    Some(cluster) => cluster.apply_sample(*view, self.now, self.interval),
                    None => self.live = Some(Cluster::new(*view, self.now)),
                }
                self.reset_obsolete_page();
                if let Some(at) = self.start_at.take() {
                    self.seek(self.recorded.clock.to_local_time(at));
                }
                self.update_order();
            }
        }
    }
}
