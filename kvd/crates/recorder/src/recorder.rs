//! The task that records a node's history, and this node's responses to queries.

use crate::archive::Archive;
use crate::observer::Observer;
use kvd_cluster::node::Node;
use kvd_cluster::node::events::{EventCode, is_audit_entry};
use kvd_history::events;
use kvd_runtime::sync::Mutex;
use kvd_runtime::task::boxed;
use kvd_runtime::{blocking, clock};
use proto::format::size;
use proto::v1::{
    Event, EventsCall, EventsRequest, GetHistoryRequest, Level, NodeEvents, NodeHistory, Period,
};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, SetOnce};
use tokio::time::timeout;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum time for which a query or a shutdown waits for the disk. It is below the timeout of a call
/// between nodes.
const DISK_TIMEOUT: Duration = Duration::from_millis(1500);

/// The maximum number of queries that read files at the same time, or that a hung disk blocks.
const READERS_MAX: usize = 4;

/// An incident counts as ongoing until this long after it was last observed.
const ONGOING_MS: u64 = 3_000;

const UNREADABLE: &str = "did not read its history in time; its disk may be slow";

/// The history of one node.
pub struct Recorder {
    pub(crate) node: Arc<Node>,
    dir: PathBuf,
    archive: Archive,
    observer: Mutex<Observer>,
    /// The sequence number of the last event in the archive.
    archived_seq: Mutex<u64>,
    /// Set once the archive has found its existing files.
    loaded: SetOnce<()>,
    sampled: Notify,
    readers: Arc<Semaphore>,
}

impl Recorder {
    /// Creates the recorder for the history in `dir`, without accessing the disk.
    pub fn new(node: &Arc<Node>, dir: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            node: Arc::clone(node),
            archive: Archive::new(&dir),
            dir,
            observer: Mutex::new(Observer::new(node)),
            archived_seq: Mutex::new(0),
            loaded: SetOnce::new(),
            sampled: Notify::new(),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
        })
    }

    /// Records the history until the node stops. Sampling continues while the disk is hung.
    #[boxed]
    pub async fn run(self: Arc<Self>) {
        let sampling = async {
            loop {
                clock::sleep_until_tick(SAMPLE_INTERVAL).await;
                self.observer.lock().observe(&self.node, &self.archive);
                self.node.events.report_due_totals();
                self.archive_events();
                self.sampled.notify_one();
            }
        };
        tokio::join!(sampling, self.write_continuously());
    }

    async fn write_continuously(self: &Arc<Self>) {
        let (this, dir) = (Arc::clone(self), self.dir.display());
        let report = |level, text| self.node.events.add(EventCode::History, level, text);
        let unreadable = blocking::spawn(move || this.archive.load()).await.unwrap_or(0);
        let _ = self.loaded.set(()); // this is the only call
        if unreadable > 0 {
            report(
                Level::Ok,
                format!(
                    "skipped {} of damaged history in {dir}; no data is affected",
                    size(unreadable)
                ),
            );
        }

        let mut was_failing = false;
        loop {
            self.sampled.notified().await;
            let written = self.write().await;
            if let Err(error) = &written
                && !was_failing
            {
                report(
                    Level::Degraded,
                    format!(
                        "cannot write the history to {dir}: {error}; recent history is kept in memory, and no data is affected"
                    ),
                );
            }
            was_failing = written.is_err();
        }
    }

    async fn write(self: &Arc<Self>) -> io::Result<()> {
        let this = Arc::clone(self);
        let written = blocking::spawn(move || {
            // The remaining space, including the released reserve, is needed for data.
            let now_ms = clock::now_ms();
            let written = if this.node.admission.is_disk_full() {
                Ok(())
            } else {
                this.archive.write(now_ms)
            };
            this.archive.expire(now_ms);
            written
        });
        written.await?
    }

    /// Records the time since the last sample, after the node has stopped serving requests.
    pub async fn finish(self: &Arc<Self>) {
        self.observer.lock().observe(&self.node, &self.archive);
        self.node.events.report_all_totals();
        self.archive_events();
        if self.loaded.initialized() {
            let _ = timeout(DISK_TIMEOUT, self.write()).await; // history must not prevent a shutdown
        }
    }

    fn archive_events(&self) {
        let mut archived_seq = self.archived_seq.lock();
        for event in self.node.events.since_with_audit(*archived_seq) {
            self.archive.add_event(&event);
            *archived_seq = event.seq;
        }
    }

    /// Returns this node's events. If the disk does not respond, returns those in memory with an error.
    #[boxed]
    pub async fn read_events(self: Arc<Self>, call: EventsCall) -> NodeEvents {
        let EventsCall { since_ms, until_ms, level_min, codes, audit } = call;
        // Events from a time at which the clock was ahead would hide all later ones from a follower.
        let until_ms = limit_to_present(until_ms);
        let filter = EventsRequest { node: String::new(), since_ms, until_ms, level_min, codes };
        let is_wanted = move |event: &Event| {
            events::matches(&filter, event) && (audit || !is_audit_entry(event))
        };

        self.archive_events();
        let (node, is_stored_and_wanted) = (self.node.name(), is_wanted.clone());
        match self
            .read(move |archive| archive.read_events(&(since_ms..=until_ms), is_stored_and_wanted))
            .await
        {
            Some((events, truncated)) => {
                NodeEvents { node, events, truncated, error: String::new() }
            }
            None => {
                let events =
                    self.node.events.since_with_audit(0).into_iter().filter(is_wanted).collect();
                NodeEvents { node, events, truncated: false, error: UNREADABLE.into() }
            }
        }
    }

    /// Returns the requested parts of this node's history.
    #[boxed]
    pub async fn read_history(self: Arc<Self>, request: GetHistoryRequest) -> NodeHistory {
        let (now_ms, period) = (
            clock::now_ms(),
            Period { from_ms: request.since_ms, to_ms: limit_to_present(request.until_ms) },
        );
        let read = self.read(move |archive| {
            let mut history = if request.incidents {
                archive.read_incidents(period)
            } else {
                NodeHistory::default()
            };
            if let Some(last) = history.incidents.last_mut() {
                last.ongoing = now_ms.abs_diff(last.to_ms) <= ONGOING_MS;
            }
            if request.step_ms > 0 {
                history.samples = archive.read_samples(period, request.step_ms);
            }
            history.snapshot =
                request.snapshot.then(|| archive.read_snapshot(period.to_ms)).flatten();
            history
        });
        let history = read
            .await
            .unwrap_or_else(|| NodeHistory { error: UNREADABLE.into(), ..NodeHistory::default() });
        NodeHistory { node: self.node.name(), ..history }
    }

    /// Runs a query on a blocking thread. Returns `None` if it takes too long.
    async fn read<T: Send + 'static>(
        self: &Arc<Self>,
        query: impl FnOnce(&Archive) -> T + Send + 'static,
    ) -> Option<T> {
        let reading = async {
            self.loaded.wait().await;
            let (permit, this) =
                (Arc::clone(&self.readers).acquire_owned().await.ok()?, Arc::clone(self));
            let result = blocking::spawn(move || {
                let _permit = permit;
                query(&this.archive)
            });
            result.await.ok()
        };
        timeout(DISK_TIMEOUT, reading).await.ok().flatten()
    }
}

/// Returns the end of a query's time range. In a request, 0 means the present.
pub(crate) fn limit_to_present(until_ms: u64) -> u64 {
    let now_ms = clock::now_ms();
    if until_ms == 0 { now_ms } else { until_ms.min(now_ms) }
}
