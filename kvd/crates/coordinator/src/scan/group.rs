//! A part of one group, in the order of its keys: read from R replicas, and where they do not have the same,
//! key by key as by a get.

use super::budget::Budget;
use super::page::{Found, Heard};
use super::replica::{Asked, DAMAGED, Part, Said, ask, ask_replicas, is_damaged};
use super::{Scans, divergent, rank_of};
use bytes::Bytes;
use kvd_cluster::membership::exchange::catch_up;
use kvd_cluster::node::lane::CallError;
use kvd_cluster::node::{Cluster, Known};
use kvd_cluster::replica::is_of_layout;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::placement::history::Coverage;
use kvd_core::placement::layout::{Keyspace, Mode};
use kvd_core::placement::preference;
use kvd_core::quorum::pages::Pages;
use kvd_core::quorum::route;
use kvd_core::quorum::scan::{Page, Place, Range, join};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Before replicas are asked again that are others by now, though nothing new was learned.
const LAYOUT_PAUSE: Duration = Duration::from_millis(10);

pub(super) struct Group {
    pub(super) scans: Arc<Scans>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) keyspace: Keyspace,
    /// The beginning of a key in it: where it lies.
    pub(super) place: Key,
    /// What is left of it.
    pub(super) range: Range,
    pub(super) deadline: Instant,
    pub(super) found: Found,
    pub(super) heard: Heard,
    pub(super) require_complete: bool,
}

/// What came of asking.
enum Outcome {
    Page(Page),
    /// The replicas are others by now, as this node says.
    Stale(Uid),
}

impl Group {
    /// Reads until the page is full or the budget is spent; returns where to go on.
    pub(super) async fn run(&mut self) -> Result<Option<Place>, Failure> {
        let budget = Budget::until(self.deadline);
        let mut reached = None;
        loop {
            let is_overtime = reached.is_some() && budget.is_overtime();
            let round = self.page();
            let round = if is_overtime { budget.overtime(round).await } else { Some(round.await?) };
            let Some((outcome, heard)) = round else { return Ok(reached) };
            self.heard.add(heard);
            let page = match outcome {
                Outcome::Page(page) => page,
                Outcome::Stale(_) if budget.is_overtime() => {
                    return reached.map(Some).ok_or_else(errors::layout_stale);
                }
                Outcome::Stale(with) => {
                    self.follow(with).await?;
                    continue;
                }
            };
            let Some((token, key)) = self.found.keep(page.entries).or(page.through) else {
                return Ok(None);
            };
            self.range = self.range.clone().after(&key);
            reached = Some((token, key));
            if self.found.is_full || budget.is_spent(&self.found) {
                return Ok(reached);
            }
        }
    }

    /// Learns what the node `with` knows of the layout.
    async fn follow(&mut self, with: Uid) -> Result<(), Failure> {
        let node = &self.scans.node;
        catch_up(node, &self.cluster, Some(with)).await;
        let now = node.cluster()?;
        if now.digest == self.cluster.digest {
            tokio::time::sleep(LAYOUT_PAUSE).await; // another is just exchanging with it
        }
        self.cluster = now;
        Ok(())
    }

    /// Asks R replicas of the group, others in place of those that fail.
    async fn page(&self) -> Result<(Outcome, Heard), Failure> {
        let (keyspace, token) = (self.keyspace.id(), self.place.token());
        let parties = preference::parties(&self.cluster.history, keyspace, token, None);
        let parties = parties.ok_or_else(errors::layout_stale)?;
        let (under, needed) = (parties.under, usize::from(parties.r));
        let rank = rank_of(&self.scans, &self.cluster);
        let order = route::readers(&parties, self.keyspace.mode, parties.r, rank);
        let left = self.deadline.saturating_duration_since(clock::now());
        let until = clock::now() + left / 2;
        let (part, limit) = (Part::Group(self.range.clone()), self.found.fetch_limit());
        let from = (token, Bytes::new());
        let asked = Asked { keyspace, from, to: token, part, outlines: false, limit };
        let asking = |uid, outlines| {
            let (scans, cluster) = (&self.scans, &self.cluster);
            let asked = Asked { outlines, ..asked.clone() };
            async move { (uid, ask(scans, cluster, (uid, under), asked, until).await) }
        };
        let mut pages = Pages::new(keyspace, self.range.order);
        let take = |pages: &mut Pages, uid, said: Result<Said, CallError>| match said {
            Ok((page, _)) if is_damaged(&page) => Ok(Some(DAMAGED.to_owned())),
            Ok((page, _)) => {
                pages.take(uid, page);
                Ok(None)
            }
            Err(error) if is_of_layout(&error) => Err(uid),
            Err(error) => Ok(Some(error.text())),
        };
        let missing = match ask_replicas(order, needed, &mut pages, asking, take).await {
            Ok(missing) => missing,
            Err(stale) => return Ok((Outcome::Stale(stale), Heard::default())),
        };
        let pages = pages.into_whole();
        let heard = Heard { missing, complete: pages.len() >= needed };
        let is_strict = self.keyspace.mode == Mode::Strict;
        if pages.len() < needed && (is_strict || self.require_complete) {
            let why = heard.reasons(&self.cluster);
            let partition = self.cluster.layout.partition_of(token);
            return Err(errors::scan_unmet(partition, (pages.len(), parties.r), &why));
        }
        let known = Known { newest: self.cluster.layout.id(), sets: parties.sets.into() };
        let mut joined = join(keyspace, pages, self.range.order);
        joined.truncate(keyspace, self.found.room(), self.found.now_ms);
        let page = divergent::resolve(&self.scans.node, &self.keyspace.name, joined, self.deadline)
            .await?;
        let now = self.scans.node.cluster()?;
        match is_strict && now.covers(&self.place, &known) != Coverage::Known {
            true => Ok((Outcome::Stale(self.scans.node.uid), heard)),
            false => Ok((Outcome::Page(page), heard)),
        }
    }
}
