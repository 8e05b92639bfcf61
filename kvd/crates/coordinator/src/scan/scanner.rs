//! The scan loop. Each round reads one page from R replicas of a partition and merges their
//! results.
//!
//! A scan covers either partitions in token order or one key group in key order. The two kinds of
//! scan handle failures differently:
//!
//! | Condition | Partition scan | Key group scan |
//! |---|---|---|
//! | Fewer than R replicas respond | The page is marked incomplete | The page is marked incomplete, or the scan fails in a strict keyspace |
//! | A replica has corrupt records | Its page is merged but does not count toward R | Its page is dropped |
//! | A replica has a newer layout | The replica counts as missing | The round restarts with the newer layout |
//! | The replicas disagree on a key | The merged object is used, except in linearizable keyspaces | The key is read again with a get |

use super::budget::ScanTimeBudget;
use super::page::{PageBuilder, ResponseSummary};
use super::replica::{KeySelection, PageRequest, PageResponse, read_page};
use super::{ScanExecutor, divergent};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_cluster::membership::exchange::catch_up_layouts;
use kvd_cluster::node::Cluster;
use kvd_cluster::node::lane::CallError;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::replica::is_layout_error;
use kvd_cluster::replica::selection::rank_node;
use kvd_core::id::{LayoutId, Uid};
use kvd_core::placement::history::ConfigCoverage;
use kvd_core::placement::layout::{Keyspace, Mode};
use kvd_core::placement::preference::{self, ReplicaSets, WriteSet};
use kvd_core::placement::region::Consistency;
use kvd_core::quorum::pages::PageCollector;
use kvd_core::quorum::prefetch::PrefetchWindow;
use kvd_core::quorum::route;
use kvd_core::quorum::scan::{EmptyRange, Order, Page, ScanPosition, merge_pages};
use kvd_net::errors::{self, Failure};
use kvd_runtime::{backoff, clock};
use proto::token::Token;
use proto::v1::GetRequest;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tokio::time::Instant;

/// The number of rounds after which a scan yields to other tasks. A round in a range that is known
/// to be empty never waits, and a ring can have a million partitions.
const ROUNDS_PER_YIELD: u32 = 512;

/// The state of one scan request.
pub(super) struct Scanner {
    pub(super) scans: Arc<ScanExecutor>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) keyspace: Keyspace,
    pub(super) consistency: Consistency,
    /// A get with the scan's keyspace and consistency options, but without a key.
    pub(super) get: GetRequest,
    /// The filter that selects the keys to return. In a key group scan, the key range shrinks as
    /// the scan advances.
    pub(super) selection: KeySelection,
    /// The position after which the next scan round starts. In a key group scan, the position stays
    /// at the group's token.
    pub(super) from: ScanPosition,
    /// The last token to scan.
    pub(super) end: Token,
    pub(super) deadline: Instant,
    pub(super) require_complete: bool,
    pub(super) page: PageBuilder,
    pub(super) responses: ResponseSummary,
    /// The token range that each replica has reported as empty, with the ID of the layout under
    /// which it was reported. The scanner does not request these ranges.
    pub(super) empty_ranges: BTreeMap<Uid, (LayoutId, EmptyRange)>,
    pub(super) window: PrefetchWindow,
    /// The completed reads of the partitions that follow the current one, in token order.
    pub(super) prefetched: VecDeque<QuorumRead>,
}

/// The responses of a partition's replicas for one scan position.
pub(super) struct QuorumRead {
    pub(super) from: ScanPosition,
    pub(super) pages: Vec<Page>,
    /// The total size of the responses.
    pub(super) bytes: usize,
    /// Whether every region that the scan reads has reached its quorum.
    pub(super) is_complete: bool,
    /// The replicas that failed, with their errors.
    missing: BTreeMap<Uid, String>,
    empty_ranges: Vec<(Uid, (LayoutId, EmptyRange))>,
}

impl QuorumRead {
    /// Returns whether every page extends to the end of the partition.
    pub(super) fn reaches_end(&self) -> bool {
        self.pages.iter().all(|page| page.through.is_none())
    }

    /// Returns the number of pages that count toward the quorum. A page with corrupt copies does
    /// not prove that a key is absent.
    fn intact_pages(&self) -> usize {
        let is_intact = |page: &&Page| page.entries.iter().all(|(_, copy)| !copy.is_partial());
        self.pages.iter().filter(is_intact).count()
    }
}

/// The result of one scan round.
enum RoundResult {
    Page(Page),
    /// The given node reported a newer layout than this node's.
    Stale(Uid),
}

impl Scanner {
    /// Runs scan rounds until the page is full or the time budget is exhausted. Returns the cursor
    /// for the next page, or `None` if the scan is complete.
    pub(super) async fn run(&mut self) -> Result<Option<ScanPosition>, Failure> {
        let budget = ScanTimeBudget::from_deadline(self.deadline);
        let mut cursor = None;
        let mut rounds = 0;
        loop {
            rounds = (rounds + 1) % ROUNDS_PER_YIELD;
            if rounds == 0 {
                tokio::task::yield_now().await;
            }
            let is_overtime = cursor.is_some() && budget.is_overtime();
            let round = self.run_round(budget);
            let round =
                if is_overtime { budget.run_in_overtime(round).await } else { Some(round.await?) };
            let Some((round, responses)) = round else { return Ok(cursor) };
            self.responses.add(responses);
            match round {
                RoundResult::Page(page) => {
                    let through = self.page.add_entries(page.entries).or(page.through);
                    cursor = self.advance(through);
                    let is_late = self.prefetched.is_empty() && budget.is_exhausted(&self.page);
                    if cursor.is_none() || self.page.is_full || is_late {
                        return Ok(cursor);
                    }
                }
                RoundResult::Stale(_) if budget.is_overtime() => {
                    return cursor.map(Some).ok_or_else(errors::layout_stale);
                }
                RoundResult::Stale(node) => self.update_layout(node).await?,
            }
        }
    }

    /// Advances the scan position past `through`, or past the round's entire range if `through` is
    /// `None`. Returns the new cursor, or `None` if the scan is complete.
    fn advance(&mut self, through: Option<ScanPosition>) -> Option<ScanPosition> {
        if let KeySelection::Group(range) = &mut self.selection {
            let (token, key) = through?;
            *range = range.clone().after(&key);
            return Some((token, key));
        }
        let (_, last) = self.token_range_at(self.from.0);
        self.from =
            through.or_else(|| (last < self.end).then(|| (Token(last.0 + 1), Bytes::new())))?;
        Some(self.from.clone())
    }

    /// Returns the first and the last token of the partition or key group that contains `token`.
    pub(super) fn token_range_at(&self, token: Token) -> (Token, Token) {
        let bits = self.cluster.layout.partition_bits();
        match self.selection {
            KeySelection::Prefix(_) => Token::range(token.partition(bits), bits),
            KeySelection::Group(_) => (self.end, self.end),
        }
    }

    /// Returns the replicas of `token`, or `None` if the keyspace has been dropped.
    pub(super) fn replica_sets_at(&self, token: Token) -> Option<ReplicaSets> {
        let (history, keyspace) = (&self.cluster.history, self.keyspace.id());
        preference::compute_replica_sets_at(history, keyspace, token, None, &self.consistency)
    }

    fn is_group_scan(&self) -> bool {
        matches!(self.selection, KeySelection::Group(_))
    }

    fn order(&self) -> Order {
        match &self.selection {
            KeySelection::Prefix(_) => Order::Ascending,
            KeySelection::Group(range) => range.order,
        }
    }

    async fn update_layout(&mut self, from: Uid) -> Result<(), Failure> {
        catch_up_layouts(&self.scans.node, &self.cluster, Some(from)).await;
        let now = self.scans.node.cluster()?;
        if now.digest == self.cluster.digest {
            // Another request is exchanging layouts with that node.
            tokio::time::sleep(backoff::STALE_LAYOUT).await;
        }
        self.cluster = now;
        self.prefetched.clear();
        Ok(())
    }

    async fn run_round(
        &mut self,
        budget: ScanTimeBudget,
    ) -> Result<(RoundResult, ResponseSummary), Failure> {
        let (keyspace, (token, _)) = (self.keyspace.id(), self.token_range_at(self.from.0));
        let replica_sets = self.replica_sets_at(token).ok_or_else(errors::keyspace_dropped)?;
        let read = match self.read_with_prefetch(&replica_sets, budget.prefetch_deadline()).await {
            Ok(read) => read,
            Err(replica) => return Ok((RoundResult::Stale(replica), ResponseSummary::default())),
        };
        let intact = read.intact_pages();
        let QuorumRead { pages, missing, empty_ranges, is_complete, .. } = read;
        self.empty_ranges.extend(empty_ranges);
        let responses = ResponseSummary { missing, complete: is_complete };
        let is_strict = self.is_group_scan() && self.keyspace.mode == Mode::Strict;
        if !responses.complete && (is_strict || self.require_complete) {
            let partition = self.cluster.layout.partition_of(token);
            let reasons = responses.failure_messages(&self.cluster);
            return Err(errors::scan_quorum_unmet(partition, intact, replica_sets.r, &reasons));
        }
        let mut merged = merge_pages(keyspace, pages, self.order());
        // The newest copy of a register may be a proposal that was never decided.
        let resolves =
            self.is_group_scan() || (responses.complete && self.keyspace.is_linearizable());
        if !resolves {
            return Ok((RoundResult::Page(merged.page), responses));
        }
        merged.truncate(keyspace, self.page.remaining_capacity(), self.page.now_ms);
        if self.keyspace.is_linearizable() {
            merged.mark_expired_leases(keyspace, self.page.now_ms);
        }
        let node = &self.scans.node;
        let page =
            divergent::resolve_divergent_keys(node, &self.get, merged, self.deadline).await?;

        if is_strict
            && node.cluster()?.history.fencing().check_write(
                self.cluster.layout.id(),
                &replica_sets.origins,
                keyspace,
                token,
            ) != ConfigCoverage::Known
        {
            return Ok((RoundResult::Stale(node.uid), responses));
        }
        Ok((RoundResult::Page(page), responses))
    }

    /// Reads a page from R replicas, substituting another replica for each one that fails. Returns
    /// the pages and the per-replica errors. If a replica reports a newer layout,
    /// returns that replica's UID as the error.
    pub(super) async fn read_replicas(
        &self,
        from: ScanPosition,
        replica_sets: &ReplicaSets,
        bytes_max: Option<u32>,
    ) -> Result<QuorumRead, Uid> {
        let rank = |uid| rank_node(&self.scans.node, &self.cluster, uid, Peer::read_latency_us);
        let mode = self.keyspace.mode;
        let mut regions = route::select_regional_readers(replica_sets, mode, None, rank);
        if regions.is_empty() {
            let members = route::select_readers(replica_sets, mode, replica_sets.r, rank);
            regions.push(WriteSet { members, needed: replica_sets.r });
        }
        let first = regions.iter().flat_map(|it| it.members.iter().take(it.needed.into()));
        let mut asked: Vec<Uid> = first.copied().collect();
        let (layout, (_, last)) = (replica_sets.read_layout, self.token_range_at(from.0));
        let request = |uid: Uid, outlines: bool| {
            self.request_page(uid, layout, from.clone(), outlines, bytes_max)
        };
        let (mut bytes, mut empty_ranges) = (0, Vec::new());
        let (mut pages, mut missing) =
            (PageCollector::new(self.keyspace.id(), self.order()), BTreeMap::new());
        // Only the first replica sends values, because most copies are equal.
        let first = asked.iter().copied().enumerate();
        let mut requests: FuturesUnordered<_> =
            first.map(|(index, uid)| request(uid, index > 0)).collect();
        while let Some((uid, response)) = requests.next().await {
            let error = match response {
                Ok((page, empty_through)) => {
                    bytes += page.size();
                    let is_corrupt = page.entries.iter().any(|(_, copy)| copy.is_partial());
                    if !(is_corrupt && self.is_group_scan()) {
                        pages.add(uid, page);
                    }
                    if let Some(through) = empty_through {
                        empty_ranges.push((uid, (layout, EmptyRange { after: last, through })));
                    }
                    is_corrupt.then(|| "has corrupt copies".to_owned())
                }
                Err(error) if is_layout_error(&error) => return Err(uid),
                Err(error) => Some(error.describe()),
            };
            if let Some(error) = error {
                missing.insert(uid, error);
                // Only a replica in the same region can complete that region's quorum.
                let same_region = regions.iter().filter(|it| it.members.contains(&uid));
                let next =
                    same_region.flat_map(|it| &it.members).copied().find(|it| !asked.contains(it));
                asked.extend(next);
                requests.extend(next.map(|uid| request(uid, false)));
            }
            if requests.is_empty() {
                // These replicas have values that no other replica sent.
                requests.extend(pages.fill_values().into_iter().map(|uid| request(uid, false)));
            }
        }
        let has_responded = |uid: &Uid| asked.contains(uid) && !missing.contains_key(uid);
        let is_complete =
            regions.iter().all(|it| has_quorum(it, &replica_sets.unsynced, has_responded));
        if !is_complete && missing.is_empty() {
            // HTTP clients recognize an incomplete page only by its missing nodes.
            let skipped = replica_sets.primaries.iter().filter(|it| !asked.contains(it));
            missing.extend(skipped.map(|it| (*it, "is unavailable for reads".to_owned())));
        }
        Ok(QuorumRead {
            from,
            pages: pages.into_full_pages(),
            bytes,
            is_complete,
            missing,
            empty_ranges,
        })
    }

    fn request_page(
        &self,
        replica: Uid,
        layout: LayoutId,
        from: ScanPosition,
        outlines: bool,
        bytes_max: Option<u32>,
    ) -> impl Future<Output = (Uid, Result<PageResponse, CallError>)> + use<> {
        let (scans, cluster) = (Arc::clone(&self.scans), Arc::clone(&self.cluster));
        let request = PageRequest {
            keyspace: self.keyspace.id(),
            to: self.token_range_at(from.0).1,
            from,
            selection: self.selection.clone(),
            outlines,
            limit: self.page.fetch_limit(),
            bytes_max,
        };
        // A replica that hangs must leave time for another.
        let until = clock::now() + self.deadline.saturating_duration_since(clock::now()) / 2;
        let empty = self.empty_ranges.get(&replica).filter(|(under, _)| *under == layout);
        let is_empty = empty.is_some_and(|(_, range)| range.covers(&request.from, request.to));
        async move {
            if is_empty {
                return (replica, Ok(PageResponse::default()));
            }
            (replica, read_page(&scans, &cluster, replica, layout, request, until).await)
        }
    }
}

/// Returns whether enough replicas of one region have responded. Replicas that are still receiving
/// the partition do not suffice if another replica has all of it.
fn has_quorum(region: &WriteSet, unsynced: &[Uid], has_responded: impl Fn(&Uid) -> bool) -> bool {
    let mut synced = region.members.iter().filter(|it| !unsynced.contains(it)).peekable();
    region.members.iter().filter(|it| has_responded(it)).count() >= usize::from(region.needed)
        && (synced.peek().is_none() || synced.any(has_responded))
}
