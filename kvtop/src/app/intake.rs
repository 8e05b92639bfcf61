//! Applies feed events to the dashboard state.

use super::{App, Attempt, Link};
use crate::event::Feed;
use crate::state::{Cluster, Past};

impl App {
    pub(super) fn feed(&mut self, feed: Feed) {
        match feed {
            Feed::Trying { endpoint, position, total } => {
                self.attempt = Some(Attempt { endpoint, position, total });
            }
            Feed::Failed { endpoint, why } => self.failure = Some((endpoint, why)),
            Feed::Exhausted => self.attempt = None,
            Feed::Lost { endpoint, why } => self.link = Link::Lost { endpoint, why },
            Feed::Partitions(reply) => {
                if let Some(cluster) = &mut self.live {
                    cluster.take_partitions(*reply, self.now);
                }
            }
            Feed::Repair(reply) => {
                if let Some(cluster) = &mut self.live {
                    cluster.take_repair(*reply, self.now);
                }
            }
            Feed::Safety(reply) => {
                if let Some(cluster) = &mut self.live {
                    cluster.take_safety(*reply, self.now);
                }
            }
            Feed::Events(reply) => {
                if let Some(cluster) = &mut self.live {
                    cluster.log.take_all(*reply);
                }
            }
            Feed::Meanings(meanings) => {
                if let Some(cluster) = &mut self.live {
                    cluster.take_meanings(meanings, self.now);
                }
            }
            Feed::Layout(view) => {
                if let Some(cluster) = &mut self.live {
                    cluster.take_layout(&view);
                }
            }
            Feed::Ops(reply) => {
                if let Some(cluster) = &mut self.live {
                    cluster.take_ops(*reply, self.now);
                }
            }
            Feed::Sample(mut view) => {
                self.link = Link::Live;
                self.samples += 1;
                if self.live.as_ref().is_some_and(|live| live.view.id != view.id) {
                    self.past = Past::default(); // The history belongs to another cluster.
                }
                self.past.take(&mut view, self.now);
                match &mut self.live {
                    Some(cluster) => cluster.sample(*view, self.now, self.interval),
                    None => self.live = Some(Cluster::new(*view, self.now)),
                }
                self.arrange();
            }
        }
    }
}
