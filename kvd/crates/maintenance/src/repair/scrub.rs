//! Scrubbing, which verifies the checksum of every record on this node and repairs corrupt records
//! from the other replicas.
//!
//! A scrub runs periodically and on request. Without it, corruption in a record that is never read
//! could go unnoticed until no intact replica remains. A token range is also scrubbed before
//! another node drops its copy of that range.

use super::merkle_tree::MerkleTree;
use bytes::{Buf, Bytes};
use kvd_cluster::node::{Node, survey};
use kvd_cluster::replica::corrupt;
use kvd_cluster::store_errors::store_error_to_failure;
use kvd_core::id::KeyspaceId;
use kvd_core::key::Key;
use kvd_core::repair::merkle::Span;
use kvd_net::errors::{self, Failure};
use kvd_runtime::sync::{Mutex, MutexGuard};
use kvd_runtime::task::boxed;
use kvd_runtime::{blocking, clock};
use kvd_storage::{Store, StoreError, VerifiedPage, record};
use proto::token::Token;
use proto::v1::{Level, ScrubCall, ScrubReply, ScrubRequest, ScrubView, answer, call};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The node metadata key under which the scrub schedule is persisted.
const SCHEDULE_KEY: &str = "scrub_cycle";

/// Maximum interval between checks of the scrub schedule. Periodic checks are needed because the
/// wall clock can be adjusted.
const POLL_INTERVAL: Duration = Duration::from_secs(600);

/// The schedule and rate limit for scrubbing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScrubConfig {
    /// The interval between automatic scrubs, or `None` if they are disabled.
    pub interval: Option<Duration>,
    /// The scrub rate limit, in bytes per second. The limit leaves disk bandwidth for client
    /// requests.
    pub bytes_per_second: u64,
}

/// The scrubber of a node.
pub struct Scrubber {
    node: Arc<Node>,
    tree: Arc<MerkleTree>,
    view: Mutex<ScrubView>,
    wakeup: Notify,
    config: ScrubConfig,
    /// A lock that makes all record verification share one rate limit. It is held while a page is
    /// read and during the throttling sleep that follows.
    rate_lock: tokio::sync::Mutex<()>,
}

/// The persisted scrub schedule. Times are in Unix milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct ScrubSchedule {
    /// The completion time of the last full scrub, or 0 if no scrub has completed.
    full_at_ms: u64,
    /// The time from which the interval until the next scrub is measured. This is the end of the
    /// last scrub, or the node's first startup if no scrub has run.
    counted_from_ms: u64,
}

impl ScrubSchedule {
    /// Loads the persisted scrub schedule, or creates one if the node is starting for the first
    /// time.
    async fn load(store: &Store, now_ms: u64) -> Result<Self, StoreError> {
        if let Some(kept) = store.node_metadata(SCHEDULE_KEY)?
            && let Ok(kept) = <[u8; 16]>::try_from(kept)
        {
            let mut kept = &kept[..];
            return Ok(Self { full_at_ms: kept.get_u64(), counted_from_ms: kept.get_u64() });
        }
        let begun = Self { full_at_ms: 0, counted_from_ms: now_ms };
        begun.save(store).await;
        Ok(begun)
    }

    async fn save(self, store: &Store) {
        let bytes = [self.full_at_ms.to_be_bytes(), self.counted_from_ms.to_be_bytes()].concat();
        let _ = store.put_node_metadata(SCHEDULE_KEY, bytes).await; // if this fails, the next scrub merely runs sooner
    }

    /// Returns the time at which the next scrub is due. Setting the clock back cannot postpone the
    /// scrub by more than one interval.
    fn due_at_ms(self, interval: Option<Duration>, now_ms: u64) -> Option<u64> {
        let interval = interval?.as_millis() as u64;
        Some(self.counted_from_ms.min(now_ms).saturating_add(interval))
    }
}

impl Scrubber {
    /// Creates the scrubber for a node.
    pub fn new(node: &Arc<Node>, tree: &Arc<MerkleTree>, config: ScrubConfig) -> Arc<Self> {
        Arc::new(Self {
            node: Arc::clone(node),
            tree: Arc::clone(tree),
            view: Mutex::default(),
            wakeup: Notify::new(),
            config,
            rate_lock: tokio::sync::Mutex::new(()),
        })
    }

    /// Starts a scrub unless one is already running. Returns its status before it can finish.
    fn start(&self) -> ScrubView {
        let mut view = self.lock_view();
        if !view.running {
            *view = ScrubView {
                running: true,
                started_at_ms: clock::now_ms(),
                full_at_ms: view.full_at_ms,
                due_at_ms: view.due_at_ms,
                ..Default::default()
            };
            self.wakeup.notify_one();
        }
        view.clone()
    }

    /// Runs scrubs until the node stops.
    #[boxed]
    pub async fn run(self: Arc<Self>) {
        let store = &self.node.store;
        let Ok(mut schedule) = ScrubSchedule::load(store, clock::now_ms()).await else { return };
        loop {
            let now = clock::now_ms();
            let due = schedule.due_at_ms(self.config.interval, now);
            {
                let mut view = self.lock_view();
                (view.full_at_ms, view.due_at_ms) = (schedule.full_at_ms, due.unwrap_or(0));
            }
            let left = due.map(|due| Duration::from_millis(due.saturating_sub(now)));
            tokio::select! {
                () = self.wakeup.notified() => {}
                () = tokio::time::sleep(left.unwrap_or(POLL_INTERVAL).min(POLL_INTERVAL)) => {
                    if left.is_some_and(|left| left <= POLL_INTERVAL) {
                        self.start();
                    }
                    continue;
                }
            }
            let outcome = self.scrub_all().await;
            schedule.counted_from_ms = clock::now_ms();
            if outcome.is_ok() {
                schedule.full_at_ms = schedule.counted_from_ms;
                schedule.save(store).await;
            }
            self.record_outcome(outcome, schedule.counted_from_ms);
        }
    }

    fn record_outcome(&self, outcome: Result<(), Failure>, now_ms: u64) {
        let mut view = self.lock_view();
        (view.running, view.ended_at_ms) = (false, now_ms);
        match outcome {
            Ok(()) => (view.progress_ratio, view.full_at_ms) = (1.0, now_ms),
            Err(failure) => view.error = failure.what,
        }
        let (records, bad, healed) = (view.records, view.bad, view.healed);
        drop(view);
        let level = if bad > healed { Level::Degraded } else { Level::Ok };
        let text = format!("scrub finished: {records} records, {bad} corrupt, {healed} repaired");
        self.node.events.add(level, text);
    }

    async fn scrub_all(&self) -> Result<(), Failure> {
        let mut from = Vec::new();
        loop {
            let (page, healed) = self.verify_page(from, Token(u128::MAX)).await?;
            {
                let mut view = self.lock_view();
                view.records += page.records;
                view.bytes += page.bytes;
                view.bad += page.corrupt_keys.len() as u64;
                view.healed += healed;
            }
            let Some(next) = page.next else { return Ok(()) };
            if let Some((token, ..)) = record::parse_key(&next) {
                self.lock_view().progress_ratio = token.0 as f64 / u128::MAX as f64;
            }
            from = next;
        }
    }

    /// Verifies the records in the token range `span` and repairs corrupt ones. If the deadline
    /// `until` passes first, stops and returns the unverified part of the range.
    ///
    /// A record that cannot be repaired is flagged as corrupt, so that anti-entropy treats it as
    /// divergent from every intact replica.
    pub async fn verify_span(&self, span: Span, until: Instant) -> Result<Option<Span>, Failure> {
        let (first, last) = span.token_range();
        let mut from = first.to_bytes().to_vec();
        loop {
            let (page, healed) = self.verify_page(from, last).await?;
            // A leaf rebuilt during a compaction may be missing from the replacement file.
            let mut compaction = self.node.store.subscribe_to_compaction();
            if healed < page.corrupt_keys.len() as u64 && compaction.borrow().running {
                let ended = compaction.wait_for(|compaction| !compaction.running);
                let _ = tokio::time::timeout_at(until, ended).await; // the peer requests this span again
                return Ok(Some(span));
            }
            let Some(next) = page.next else { return Ok(None) };
            let leaf = record::parse_key(&next).map(|(token, ..)| Span::leaf_of(token).first);
            // Always finish the first leaf. Otherwise a large leaf would be restarted forever.
            if let Some(leaf) = leaf.filter(|leaf| *leaf > span.first && clock::now() >= until) {
                return Ok(Some(Span { first: leaf, leaves: span.end() - leaf }));
            }
            from = next;
        }
    }

    /// Verifies one page of records, starting at the storage key `from`, and repairs the corrupt
    /// ones. Returns the page and the number of repaired records.
    async fn verify_page(
        &self,
        from: Vec<u8>,
        through: Token,
    ) -> Result<(VerifiedPage, u64), Failure> {
        let page = {
            let _guard = self.rate_lock.lock().await;
            self.node.admission.yield_to_requests().await;
            let store = self.node.store.clone();
            // A page is thousands of cold records, so keep it off the request threads.
            let page = blocking::spawn(move || store.verify_checksums(&from, through)).await;
            let page = page.map_err(|_| errors::internal_error("the scrub was aborted"))?;
            let page = page.map_err(|error| store_error_to_failure(&error))?;
            let seconds = page.bytes as f64 / self.config.bytes_per_second.max(1) as f64;
            tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
            page
        };
        let key = |stored_key: &Bytes| {
            let (_, keyspace, key) = record::parse_key(stored_key)?;
            Key::new(keyspace, Bytes::copy_from_slice(key)).ok()
        };
        let bad: Vec<Key> = page.corrupt_keys.iter().filter_map(key).collect();
        let copies = corrupt::repair_in_background(&self.node, &bad).await;
        let mut unhealed: BTreeMap<KeyspaceId, Vec<u32>> = BTreeMap::new();
        for (key, copy) in bad.iter().zip(copies) {
            if !copy.is_ok_and(|copy| !copy.is_partial()) {
                let marked = self.node.store.expose_corruption_to_anti_entropy(key.clone()).await;
                let marked = marked.map_err(|_| errors::storage_writer_exited())?;
                marked.map_err(|error| store_error_to_failure(&error))?;
                let leaf = Span::leaf_of(key.token()).first;
                unhealed.entry(key.keyspace()).or_default().push(leaf);
            }
        }
        let healed = bad.len() - unhealed.values().map(Vec::len).sum::<usize>();
        for (keyspace, leaves) in unhealed {
            self.tree.rebuild_leaves(keyspace, leaves).await?;
        }
        Ok((page, healed as u64))
    }

    /// Handles an admin request to start a scrub or report its progress. The request applies to all
    /// nodes unless it names one.
    #[boxed]
    pub async fn handle_request(&self, request: ScrubRequest) -> Result<ScrubReply, Failure> {
        let params = ScrubCall { start: request.start };
        let extract = |answer| match answer {
            answer::Body::Scrub(view) => Some(view),
            _ => None,
        };
        let (body, here) = (call::Body::Scrub(params), || self.handle_local_call(params));
        let answers = survey::call_members(&self.node, &request.node, body, here, extract).await?;
        let view = |(node, outcome): (String, Result<ScrubView, String>)| {
            outcome.unwrap_or_else(|error| ScrubView { node, error, ..Default::default() })
        };
        Ok(ScrubReply { nodes: answers.into_iter().map(view).collect() })
    }

    /// Reports the scrub progress on this node, after starting a scrub if requested.
    pub fn handle_local_call(&self, params: ScrubCall) -> ScrubView {
        let view = if params.start { self.start() } else { self.lock_view().clone() };
        ScrubView { node: self.node.name(), ..view }
    }

    fn lock_view(&self) -> MutexGuard<'_, ScrubView> {
        self.view.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrub_is_due_after_one_interval_despite_clock_changes() {
        let schedule = ScrubSchedule { full_at_ms: 5_000, counted_from_ms: 5_000 };
        let interval = Some(Duration::from_secs(10));
        assert_eq!(schedule.due_at_ms(interval, 6_000), Some(15_000));
        assert_eq!(
            schedule.due_at_ms(interval, 90_000),
            Some(15_000),
            "an overdue scrub is due immediately"
        );
        assert_eq!(schedule.due_at_ms(interval, 1_000), Some(11_000), "the clock was set back");
        assert_eq!(schedule.due_at_ms(None, 6_000), None);
    }
}
