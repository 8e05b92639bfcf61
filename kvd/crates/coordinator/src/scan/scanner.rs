//! A walk over a keyspace in the order of its tokens: partition by partition, each asked of R of its
//! replicas.

use super::budget::Budget;
use super::page::{Found, Heard};
use super::replica::{Asked, DAMAGED, Part, Said, ask, ask_replicas, is_damaged};
use super::{Scans, divergent, rank_of};
use bytes::Bytes;
use kvd_cluster::node::Cluster;
use kvd_cluster::node::lane::CallError;
use kvd_core::id::{LayoutId, Uid};
use kvd_core::placement::layout::Keyspace;
use kvd_core::placement::preference;
use kvd_core::quorum::pages::Pages;
use kvd_core::quorum::route;
use kvd_core::quorum::scan::{Nothing, Order, Page, Place, join};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::token::Token;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Instant;

pub(super) struct Walk {
    pub(super) scans: Arc<Scans>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) keyspace: Keyspace,
    pub(super) prefix: Bytes,
    pub(super) deadline: Instant,
    pub(super) from: Place,
    pub(super) found: Found,
    pub(super) heard: Heard,
    pub(super) require_complete: bool,
    /// Where replicas by this layout hold nothing of the keyspace: there they need not be asked.
    pub(super) nothing: BTreeMap<Uid, (LayoutId, Nothing)>,
}

impl Walk {
    /// Walks until the page is full or the budget is spent; returns where to go on.
    pub(super) async fn run(&mut self, last: u32) -> Result<Option<Place>, Failure> {
        let bits = self.cluster.layout.partition_bits();
        let budget = Budget::until(self.deadline);
        let mut is_overtime = false;
        loop {
            let partition = self.from.0.partition(bits);
            let round = self.partition_page(partition, Token::range(partition, bits).1);
            let round = if is_overtime { budget.overtime(round).await } else { Some(round.await?) };
            let Some((page, heard)) = round else { return Ok(Some(self.from.clone())) };
            self.heard.add(heard);
            let through = self.found.keep(page.entries).or(page.through);
            self.from = match through {
                Some(place) => place,
                None if partition >= last => return Ok(None),
                None => (Token::range(partition + 1, bits).0, Bytes::new()),
            };
            if self.found.is_full || budget.is_spent(&self.found) {
                return Ok(Some(self.from.clone()));
            }
            is_overtime = budget.is_overtime();
        }
    }

    /// Asks R replicas of the partition, others in place of those that fail.
    async fn partition_page(
        &mut self,
        partition: u32,
        to: Token,
    ) -> Result<(Page, Heard), Failure> {
        let bits = self.cluster.layout.partition_bits();
        let (keyspace, token) = (self.keyspace.id(), Token::range(partition, bits).0);
        let parties = preference::parties(&self.cluster.history, keyspace, token, None);
        let Some(parties) = parties else { return Ok((Page::default(), Heard::default())) };
        let under = parties.under;
        let needed = usize::from(parties.r);
        let rank = rank_of(&self.scans, &self.cluster);
        let order = route::readers(&parties, self.keyspace.mode, parties.r, rank);
        let (mut pages, mut nothing) = (Pages::new(keyspace, Order::Ascending), Vec::new());
        let ask = |uid, outlines| self.ask(uid, (to, under), outlines);
        let take = |pages: &mut Pages, uid, said: Result<Said, CallError>| {
            let (page, nothing_through) = match said {
                Ok(said) => said,
                Err(error) => return Ok::<_, Infallible>(Some(error.text())),
            };
            let damaged = is_damaged(&page).then(|| DAMAGED.to_owned());
            pages.take(uid, page);
            let through = nothing_through.map(|through| Nothing { after: to, through });
            nothing.extend(through.map(|it| (uid, (under, it))));
            Ok(damaged)
        };
        let Ok(missing) = ask_replicas(order, needed, &mut pages, ask, take).await;
        self.nothing.extend(nothing);
        let pages = pages.into_whole();
        // One with damaged copies is worth having, and no proof that anything is absent.
        let is_whole = |page: &&Page| page.entries.iter().all(|(_, copy)| !copy.is_partial());
        let whole = pages.iter().filter(is_whole).count();
        let heard = Heard { missing, complete: whole >= needed };
        if !heard.complete && self.require_complete {
            let why = heard.reasons(&self.cluster);
            return Err(errors::scan_unmet(partition, (whole, parties.r), &why));
        }
        let mut joined = join(keyspace, pages, Order::Ascending);
        if !heard.complete || !self.keyspace.is_linearizable() {
            return Ok((joined.page, heard));
        }
        // The newest copy of a register may be a proposal that was never decided.
        joined.truncate(keyspace, self.found.room(), self.found.now_ms);
        let (node, name) = (&self.scans.node, &self.keyspace.name);
        Ok((divergent::resolve(node, name, joined, self.deadline).await?, heard))
    }

    fn ask(
        &self,
        on: Uid,
        (to, under): (Token, LayoutId),
        outlines: bool,
    ) -> impl Future<Output = (Uid, Result<Said, CallError>)> + use<> {
        let (scans, cluster) = (Arc::clone(&self.scans), Arc::clone(&self.cluster));
        let part = Part::Prefix(self.prefix.clone());
        let (keyspace, from, limit) =
            (self.keyspace.id(), self.from.clone(), self.found.fetch_limit());
        // Half of what is left, so that one which hangs leaves time for another.
        let left = self.deadline.saturating_duration_since(clock::now());
        let until = clock::now() + left / 2;
        let known = self.nothing.get(&on).filter(|(by, _)| *by == under);
        let has_nothing = known.is_some_and(|(_, nothing)| nothing.covers(&from, to));
        async move {
            if has_nothing {
                return (on, Ok(Said::default()));
            }
            let asked = Asked { keyspace, from, to, part, outlines, limit };
            (on, ask(&scans, &cluster, (on, under), asked, until).await)
        }
    }
}
