//! Drives the state machine in [`kvd_core::membership::data_loss`]. Nothing else changes the fence or
//! read eligibility.

use super::Node;
use crate::node::events::EventCode;
use arc_swap::ArcSwap;
use kvd_core::membership::data_loss::{
    DataLoss, Effect, Event, Evidence, Membership, Notice, Report, Startup, Write,
};
use kvd_core::membership::read_eligibility::is_sole_replica;
use kvd_runtime::sync::Mutex;
use kvd_runtime::{backoff, blocking};
use kvd_storage::Completion;
use kvd_storage::identity::DirectoryError;
use proto::v1::Level;
use std::error::Error;
use std::sync::Arc;

/// The current state, and the lock that orders the events.
#[derive(Default)]
pub struct DataLossDriver {
    /// Readable while an event waits for the disk.
    state: ArcSwap<DataLoss>,
    handling: Mutex<()>,
    /// The write of the time of the loss, until a task waits for it.
    queued_time: Mutex<Option<Completion<()>>>,
}

impl DataLossDriver {
    /// Returns the report of a loss that is not in the data directory yet.
    pub fn unrecorded_report(&self) -> Option<Report> {
        self.state.load().unrecorded_report().cloned()
    }
}

/// Derives the initial state from the data directory. Must be called before any link opens.
pub fn start(node: &Arc<Node>) -> Result<Option<Notice>, DirectoryError> {
    let membership = match node.layouts.cluster() {
        Some(cluster) => Membership::Member {
            has_peers: !cluster.peers.is_empty(),
            is_sole_replica: is_sole_replica(&cluster.history, node.uid),
        },
        None => Membership::Unknown { has_data: node.store.has_data() },
    };
    let is_flag_set = node.identity.lock_directory().has_lost_data();
    let (count, has_loss_time) = (node.identity.start().count, node.latest_loss.is_recorded());
    let startup = Startup { count, is_flag_set, has_loss_time, membership };
    let notice = handle(node, &Event::Started(startup), "")?;
    report_when_time_is_stored(node);
    Ok(notice)
}

fn report_when_time_is_stored(node: &Arc<Node>) {
    let Some(write) = node.data_loss.queued_time.lock().take() else { return };
    let this = Arc::clone(node);
    node.spawn(async move {
        // A storage failure stops the node.
        if matches!(write.await, Ok(Ok(()))) {
            while let Err(why) = submit(&this, Event::LossTimeStored, "").await {
                tracing::error!(why, "failed to remove the marker of a new data loss; retrying");
                tokio::time::sleep(backoff::DATA_LOSS_FLAG).await;
            }
        }
    });
}

/// Handles an event that causes no write, and therefore cannot fail.
pub fn observe(node: &Node, event: &Event) {
    // Another event may hold the lock while it waits for the disk.
    blocking::run_in_place(|| handle(node, event, "")).expect("the event causes no write");
}

/// Handles an event on a thread that may block. A marker that the event sets stores `reason`.
pub async fn submit(
    node: &Arc<Node>,
    event: Event,
    reason: &'static str,
) -> Result<Option<Notice>, String> {
    let this = Arc::clone(node);
    let handled = blocking::spawn(move || handle(&this, &event, reason)).await;
    handled.map_err(|error| error.to_string())?.map_err(|error| describe_error(&error))
}

/// Handles a peer's report. If the loss cannot be recorded, the node stays fenced until a retry succeeds.
pub async fn report(node: &Arc<Node>, report: Report) {
    let _ = submit(node, Event::Reported(report), "a peer has reported a rollback").await;
    report_when_time_is_stored(node);
}

/// Handles an event, and returns its notice. This blocks.
pub fn handle(node: &Node, event: &Event, reason: &str) -> Result<Option<Notice>, DirectoryError> {
    let _handling = node.data_loss.handling.lock();
    let error = match perform_effects(node, event, reason) {
        Ok(notice) => return Ok(notice),
        Err(error) => error,
    };
    let failure = Event::WriteFailed(Box::new(event.clone()));
    perform_effects(node, &failure, &describe_error(&error))?;
    Err(error)
}

fn perform_effects(
    node: &Node,
    event: &Event,
    reason: &str,
) -> Result<Option<Notice>, DirectoryError> {
    let damage = node.store.damage();
    let mut result = None;
    for effect in node.data_loss.state.load_full().handle(event, |marker| damage.is_set(marker)) {
        match effect {
            Effect::Write(write) => {
                let mut directory = node.identity.lock_directory();
                directory.apply(damage, write, reason)?;
                if let Write::StartCount(_) = write {
                    node.store.set_incarnation(directory.incarnation());
                    node.identity.stage_start(&directory);
                }
            }
            Effect::AbandonIncarnation => {
                node.identity.lock_directory().abandon_previous_incarnation();
            }
            Effect::RecordLossTime { offset_count } => {
                let write = node.latest_loss.record(&node.store, offset_count);
                *node.data_loss.queued_time.lock() = Some(write);
            }
            Effect::Publish(state) => publish(node, state),
            Effect::Notify(notice) => {
                add_event(node, &notice, reason);
                result = Some(notice);
            }
        }
    }
    Ok(result)
}

fn publish(node: &Node, state: DataLoss) {
    node.fence().set_access(state.access());
    node.read_eligibility.set_recovery(state.recovery());
    node.identity.announce(state.knows_loss());
    node.data_loss.state.store(Arc::new(state));
    node.admission.changed.notify_one();
}

/// Logs the notices that concern a report. The sender of any other event reports its result.
fn add_event(node: &Node, notice: &Notice, reason: &str) {
    let message = match notice {
        Notice::LossRecorded(
            Report { evidence: Evidence::LaterStart(later), peer_name },
            count,
        ) => {
            format!(
                "this data directory is an older copy: this is start {count} of this node, but \
                 {peer_name} has already seen another start with the number {later}; starting a new \
                 incarnation, and excluding this node from read quorums until it is in sync"
            )
        }
        Notice::LossRecorded(Report { evidence: Evidence::LaterWalPosition, peer_name }, _) => {
            format!(
                "this node lost writes that were on its disk: {peer_name} has seen a later WAL \
                 position than was recovered. The data directory may be a copy taken while the node \
                 was running. This node is excluded from read quorums until it is in sync"
            )
        }
        Notice::LossUnrecorded(Report { peer_name, .. }) => format!(
            "{peer_name} reported that this node has lost data, but the node cannot record the loss \
             ({reason}). It rejects client requests, and retries the write every second. Check that \
             the disk is writable and not full. Do not restart the node, because it would forget the \
             report"
        ),
        _ => return,
    };
    node.events.add(EventCode::DataLoss, Level::Critical, message);
}

/// Formats a failed write together with its cause.
pub fn describe_error(error: &DirectoryError) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}
