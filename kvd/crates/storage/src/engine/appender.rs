//! The second stage of the write pipeline, which appends commit groups to the log and syncs them.
//!
//! At most one group is being appended at any time. A failed append stops the store, which fails
//! every later group.

use super::group::Group;
use super::state::StoreInner;
use crate::activity::Operation;
use crate::error::StoreError;
use crate::record::LogLocation;
use crate::wal::Log;
use kvd_runtime::sync::Mutex;
use kvd_runtime::{clock, preemption, simulation};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// The writer's handle to the log. Dropping the handle stops the log thread.
pub(super) struct Appender {
    /// The lock is never contended, because the writer does not use the log during an append.
    pub(super) log: Arc<Mutex<Log>>,
    requests: mpsc::UnboundedSender<Request>,
}

struct Request {
    store: Arc<StoreInner>,
    log: Arc<Mutex<Log>>,
    group: Group,
    done: oneshot::Sender<Appended>,
}

/// A commit group whose append has ended.
pub(super) struct Appended {
    pub(super) group: Group,
    /// A group without entries has no receipt. Its callers still depend on the earlier groups.
    pub(super) outcome: Result<Option<Receipt>, StoreError>,
}

/// The details of a successful append.
#[derive(Clone, Copy)]
pub(super) struct Receipt {
    pub(super) location: LogLocation,
    /// The size of the group without padding.
    pub(super) bytes: usize,
    pub(super) elapsed: Duration,
}

impl Appender {
    /// Returns the appender, and the work of the log thread.
    pub(super) fn new(log: Log) -> (Self, impl Future<Output = ()> + Send) {
        let (requests, mut received) = mpsc::unbounded_channel();
        let serve = async move {
            while let Some(Request { store, log, group, done }) = received.recv().await {
                preemption::apply_policy();
                let appended = append(&store, &log, group).await;
                drop((store, log)); // the writer closes the files
                let _ = done.send(appended);
            }
        };
        (Self { log: Arc::new(Mutex::new(log)), requests }, serve)
    }

    /// Appends a group on the calling thread.
    pub(super) async fn append(&self, store: &StoreInner, group: Group) -> Appended {
        append(store, &self.log, group).await
    }

    /// Starts appending a group on the log thread.
    pub(super) fn begin_append(
        &self,
        store: &Arc<StoreInner>,
        group: Group,
    ) -> impl Future<Output = Appended> + use<> {
        let (done, appended) = oneshot::channel();
        let request = Request { store: Arc::clone(store), log: Arc::clone(&self.log), group, done };
        let _ = self.requests.send(request); // a failure is detected below
        async { appended.await.expect("the log thread runs for as long as the writer") }
    }
}

async fn append(store: &StoreInner, log: &Mutex<Log>, mut group: Group) -> Appended {
    let _committing = store.activity.begin(Operation::Commit, group.log.bytes());
    // A write is replicated before it is durable, and is durable before it is acknowledged. A
    // simulated crash can fall into either interval.
    simulation::disk_latency().await;
    let outcome = store.stop_on_panic("log", || write_and_sync(store, &mut log.lock(), &mut group));
    simulation::disk_latency().await;
    Appended { group, outcome }
}

fn write_and_sync(
    store: &StoreInner,
    log: &mut Log,
    group: &mut Group,
) -> Result<Option<Receipt>, StoreError> {
    store.check_running()?;
    if group.log.is_empty() {
        return Ok(None);
    }

    store.ensure_space_for_log(log.space_for_append(&group.log))?;
    let _writing = store.reserve.lock_log();
    let (began, bytes) = (clock::now(), group.log.bytes());
    let location = log.append(&mut group.log).map_err(|error| store.stop(&error))?;
    let registered = store.segments.set_written(location.segment, log.active_bytes());
    registered.map_err(|error| store.stop(&error))?;
    let elapsed = began.elapsed();

    store.metrics.log.record(elapsed);
    store.metrics.writes.increment_by(group.entry_count() as u64);
    let previous = store.progress.log_position.swap(log.position(), Ordering::AcqRel);
    debug_assert!(previous <= log.position(), "peers would interpret this as a rollback");
    if let Some(commit) = group.observed.take() {
        simulation::observe(|| commit);
    }
    Ok(Some(Receipt { location, bytes, elapsed }))
}
