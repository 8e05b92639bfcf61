//! Tracks processes that run on a copy of a member's data directory, including this process.

use kvd_core::id::Uid;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::sync::{Mutex, MutexGuard};
use proto::v1::DuplicateNode;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::SetOnce;
use tokio::time::Instant;

/// How long a rejected process is reported after its last connection attempt.
const REPORT_FOR: Duration = Duration::from_secs(120);

/// Maximum number of rejected processes in a heartbeat.
const REPORTED_MAX: usize = 8;

/// The duplicate processes that a node knows about.
#[derive(Default)]
pub struct Duplicates {
    /// The latest rejected process for each member.
    rejected: Mutex<BTreeMap<Uid, (DuplicateNode, Instant)>>,
    /// Whether this node's data directory was found to be a copy of a running node.
    pub(crate) is_copy: AtomicBool,
    /// Whether any peer has rejected this process as a possible copy.
    pub(crate) was_suspected: AtomicBool,
    /// Whether any peer has accepted this process as the member.
    pub(crate) was_accepted: AtomicBool,
    /// The reason why this process must stop, once it has been rejected as a duplicate.
    pub own_rejection: SetOnce<Failure>,
}

impl Duplicates {
    /// Returns an error while this process is a suspected copy, whose writes may never be replicated.
    pub fn check_not_suspected(&self) -> Result<(), Failure> {
        if self.was_suspected.load(Ordering::Relaxed) && !self.was_accepted.load(Ordering::Relaxed)
        {
            return Err(errors::node_suspected_copy());
        }
        Ok(())
    }

    /// Returns the processes that this node has recently rejected.
    pub fn list(&self) -> Vec<DuplicateNode> {
        self.lock_recent().values().take(REPORTED_MAX).map(|(it, _)| it.clone()).collect()
    }

    /// Records a rejected process, and returns whether it was not reported already.
    pub(crate) fn record(&self, member: Uid, process: DuplicateNode) -> bool {
        let before = self.lock_recent().insert(member, (process.clone(), clock::now()));
        before.is_none_or(|(known, _)| known != process)
    }

    /// Withdraws the report about the process at `address`, which has been accepted as `member`.
    pub(crate) fn withdraw(&self, member: Uid, address: &str) {
        self.lock_recent().retain(|uid, (it, _)| *uid != member || it.address != address);
    }

    fn lock_recent(&self) -> MutexGuard<'_, BTreeMap<Uid, (DuplicateNode, Instant)>> {
        let mut rejected = self.rejected.lock();
        rejected.retain(|_, (_, at)| at.elapsed() < REPORT_FOR);
        rejected
    }
}
