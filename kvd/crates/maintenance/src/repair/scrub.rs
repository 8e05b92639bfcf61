//! Scrubbing, which verifies every record and database page on this node, compares the derived tables
//! with the records, and repairs corrupt records from the other replicas.
//!
//! A scrub runs periodically and on request. Without it, corruption in a record that is never read
//! could go unnoticed until no intact replica remains. A token range is also scrubbed before
//! another node drops its copy of that range.

use super::merkle_tree::MerkleTree;
use bytes::Buf;
use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::{Node, survey};
use kvd_cluster::replica::corrupt;
use kvd_cluster::store_errors::store_error_to_failure;
use kvd_core::id::KeyspaceId;
use kvd_core::repair::merkle::{LEAVES, Span};
use kvd_net::errors::{self, Failure};
use kvd_runtime::sync::{Mutex, MutexGuard};
use kvd_runtime::task::boxed;
use kvd_runtime::{blocking, clock};
use kvd_storage::shards::FilePosition;
use kvd_storage::{Store, StoreError, record};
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

/// Interval between checks for the end of a data-loss recovery.
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Interval between checks for deleted data files.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// What one step of a scrub has found.
#[derive(Default)]
struct Findings {
    records: u64,
    bytes: u64,
    /// The corrupt records and Merkle leaves.
    bad: u64,
    /// Those of them that are now intact.
    healed: u64,
}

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
        // Whatever damaged one file may have damaged others, and has probably interrupted a scrub.
        let mut rebuilt_shards = store.damage().rebuilt_shards();
        if rebuilt_shards > 0 {
            self.start();
            self.lock_view().bad = rebuilt_shards;
            while !self.node.read_eligibility.is_eligible() {
                tokio::time::sleep(RECOVERY_POLL_INTERVAL).await;
            }
        }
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
            let rebuilt_shards = std::mem::take(&mut rebuilt_shards);
            if outcome.is_ok() {
                self.lock_view().healed += rebuilt_shards;
                schedule.full_at_ms = schedule.counted_from_ms;
                schedule.save(store).await;
            }
            self.record_outcome(outcome, schedule.counted_from_ms);
        }
    }

    /// Checks for deleted data files until the node stops. Between scrubs, a node with such a file would
    /// otherwise be reported as safe to stop.
    #[boxed]
    pub async fn watch_files(self: Arc<Self>) {
        loop {
            clock::sleep_until_tick(FILE_CHECK_INTERVAL).await;
            let _ = self.check_files_exist().await; // the store records the result for the status
        }
    }

    fn record_outcome(&self, outcome: Result<(), String>, now_ms: u64) {
        let mut view = self.lock_view();
        (view.running, view.ended_at_ms) = (false, now_ms);
        let (records, bad, healed) = (view.records, view.bad, view.healed);
        let counts = format!("{records} records, {bad} corrupt, {healed} repaired");
        let (level, text) = match outcome {
            Ok(()) => {
                (view.progress_ratio, view.full_at_ms) = (1.0, now_ms);
                let level = if bad > healed { Level::Degraded } else { Level::Ok };
                (level, format!("scrub finished: {counts}"))
            }
            Err(reason) => {
                view.error.clone_from(&reason);
                (Level::Degraded, format!("scrub failed: {reason}; {counts}"))
            }
        };
        drop(view);
        self.node.events.add(EventCode::Scrub, level, text);
    }

    async fn scrub_all(&self) -> Result<(), String> {
        let damage = self.node.store.damage();
        let corrected_before = damage.corrected_bits();
        let outcome = self.verify_all().await;
        let corrected = damage.corrected_bits() - corrected_before;
        self.record_findings(&Findings {
            bad: corrected,
            healed: corrected,
            ..Findings::default()
        });
        outcome.map_err(|failure| failure.what)?;

        // Intact records say nothing about the records that are missing.
        if !self.node.read_eligibility.is_eligible() {
            return Err("the node is still recovering lost data; see kvctl status".into());
        }
        if damage.is_unrecovered() {
            return Err("keys may be missing after a data loss; see kvctl status".into());
        }
        Ok(())
    }

    async fn verify_all(&self) -> Result<(), Failure> {
        let mut next = Some(Span { first: 0, leaves: LEAVES });
        while let Some(span) = next {
            self.lock_view().progress_ratio = f64::from(span.first) / f64::from(LEAVES);
            next = self.verify_step(span, None, &|findings| self.record_findings(findings)).await?;
        }

        let mut next = Some(FilePosition::default());
        while let Some(from) = next {
            next = self.read_throttled(move |store| store.verify_files(from)).await?;
        }
        self.check_files_exist().await
    }

    fn record_findings(&self, findings: &Findings) {
        let mut view = self.lock_view();
        view.records += findings.records;
        view.bytes += findings.bytes;
        view.bad += findings.bad;
        view.healed += findings.healed;
    }

    /// Fails if a file that the node still reads has been deleted, so that a restart would lose it.
    pub async fn check_files_exist(&self) -> Result<(), Failure> {
        let deleted = self.tree.run_blocking_read(Store::find_deleted_file).await?;
        let Some(name) = deleted else { return Ok(()) };
        let mut failure = errors::checksum_failed();
        failure.what = format!("store/{name} was deleted while the node was running");
        failure.why = "the node can read the file only until it stops".into();
        Err(failure)
    }

    /// Verifies the records in the token range `span` and repairs corrupt ones. If the deadline
    /// `until` passes first, stops and returns the unverified part of the range.
    ///
    /// A record that cannot be repaired is flagged as corrupt, so that anti-entropy treats it as
    /// divergent from every intact replica.
    pub async fn verify_span(
        &self,
        mut span: Span,
        until: Instant,
    ) -> Result<Option<Span>, Failure> {
        loop {
            match self.verify_step(span, Some(until), &|_| {}).await? {
                Some(rest) if clock::now() < until => span = rest,
                rest => return Ok(rest),
            }
        }
    }

    /// Verifies the start of `span`, first in the database and then with the values in the log. Returns
    /// the rest of the span.
    async fn verify_step(
        &self,
        span: Span,
        until: Option<Instant>,
        record: &(dyn Fn(&Findings) + Sync),
    ) -> Result<Option<Span>, Failure> {
        let rest_from =
            |leaf| (leaf < span.end()).then(|| Span { first: leaf, leaves: span.end() - leaf });
        // The second pass reads the same records, and is throttled for both.
        let verified = self.read_throttled(move |store| Ok((0, store.verify_span(span)?))).await?;
        let corrected = verified.corrected_leaves;
        record(&Findings { bad: corrected, healed: corrected, ..Findings::default() });

        let (first, last) = verified.span.token_range();
        let mut from = first.to_bytes().to_vec();
        loop {
            let (findings, next) = self.verify_page(from, last).await?;
            record(&findings);
            // A leaf corrected during a compaction may be missing from the replacement file.
            let mut compaction = self.node.store.subscribe_to_compaction();
            if let Some(until) =
                until.filter(|_| findings.healed < findings.bad && compaction.borrow().running)
            {
                let ended = compaction.wait_for(|compaction| !compaction.running);
                let _ = tokio::time::timeout_at(until, ended).await; // the span is verified again
                return Ok(Some(span));
            }
            let Some(next) = next else { return Ok(rest_from(verified.span.end())) };
            let leaf = record::parse_key(&next).map(|(token, ..)| Span::leaf_of(token).first);
            // Always finish the first leaf. Otherwise a large leaf would be restarted forever.
            let is_late = until.is_some_and(|until| clock::now() >= until);
            if let Some(leaf) = leaf.filter(|leaf| *leaf > span.first && is_late) {
                return Ok(rest_from(leaf));
            }
            from = next;
        }
    }

    /// Runs a check that returns the number of bytes it has read, within the rate limit.
    async fn read_throttled<T: Send + 'static>(
        &self,
        check: impl FnOnce(&Store) -> Result<(u64, T), StoreError> + Send + 'static,
    ) -> Result<T, Failure> {
        let _guard = self.rate_lock.lock().await;
        self.node.admission.yield_to_requests().await;
        let store = self.node.store.clone();
        // A check reads thousands of cold records, so keep it off the request threads.
        let outcome = blocking::spawn(move || check(&store)).await;
        let outcome = outcome.map_err(|_| errors::internal_error("the scrub was aborted"))?;
        let (bytes, result) = outcome.map_err(|error| store_error_to_failure(&error))?;
        if bytes > 0 {
            let seconds = bytes as f64 / self.config.bytes_per_second.max(1) as f64;
            tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
        }
        Ok(result)
    }

    /// Verifies one page of records, starting at the storage key `from`, and repairs the corrupt
    /// ones. Also returns the start of the next page.
    async fn verify_page(
        &self,
        from: Vec<u8>,
        through: Token,
    ) -> Result<(Findings, Option<Vec<u8>>), Failure> {
        let verify = move |store: &Store| {
            store.verify_checksums(&from, through).map(|page| (page.bytes, page))
        };
        let page = self.read_throttled(verify).await?;
        let mut findings =
            Findings { records: page.records, bytes: page.bytes, ..Findings::default() };

        let bad = Vec::from_iter(
            page.corrupt_keys.iter().filter_map(|key| record::parse_consistent_key(key)),
        );
        corrupt::repair_in_background(&self.node, &bad).await;
        let mut unhealed: BTreeMap<KeyspaceId, Vec<u32>> = BTreeMap::new();
        for key in bad {
            match self.node.store.read_encoded(&key) {
                Ok(None) => continue, // removed in the meantime
                Ok(Some(copy)) if !copy.is_partial => findings.healed += 1,
                _ => {
                    unhealed
                        .entry(key.keyspace())
                        .or_default()
                        .push(Span::leaf_of(key.token()).first);
                    let marked = self.node.store.expose_corruption_to_anti_entropy(key).await;
                    let marked = marked.map_err(|_| errors::storage_writer_exited())?;
                    marked.map_err(|error| store_error_to_failure(&error))?;
                }
            }
            findings.bad += 1;
        }
        for (keyspace, leaves) in unhealed {
            self.tree.verify_leaves(keyspace, leaves).await?;
        }
        Ok((findings, page.next))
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
