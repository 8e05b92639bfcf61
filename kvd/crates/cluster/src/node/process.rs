//! The process that runs this node: its ID, its uptime, its predecessors' crashes and its share of CPU time.

use kvd_core::health::crashes::CrashHistory;
use kvd_runtime::clock;
use kvd_storage::Store;
use kvd_storage::identity::DataDirectory;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The node metadata key under which the crash history is persisted.
const CRASHES_KEY: &str = "crashes";

/// One run of a node, from startup to shutdown.
pub struct Process {
    /// A random ID that distinguishes this process from others with the same UID.
    pub id: u64,
    /// The time at which the process started, in Unix milliseconds.
    pub started_at_ms: u64,
    /// Whether the previous process did not shut down cleanly.
    pub follows_crash: bool,
    started: Instant,
    crashes: CrashHistory,
    timeout_multiplier: AtomicU32,
}

impl Process {
    pub(super) fn start(directory: &DataDirectory, store: &Store) -> Self {
        let follows_crash =
            directory.start().count > 1 && directory.resumable_incarnation().is_none();
        Self {
            follows_crash,
            id: clock::random_u64(),
            started_at_ms: clock::now_ms(),
            started: clock::now(),
            crashes: update_crash_history(store, follows_crash),
            timeout_multiplier: AtomicU32::new(1),
        }
    }

    /// Returns the time since the process started.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the time since the process started, in milliseconds.
    pub fn uptime_ms(&self) -> u64 {
        self.uptime().as_millis() as u64
    }

    /// Returns whether the node keeps crashing and restarting.
    pub fn is_crash_looping(&self) -> bool {
        self.crashes.is_looping(self.uptime())
    }

    /// Extends a timeout or a delay of the control plane while this process is starved of CPU time.
    /// See [`kvd_core::membership::starvation`].
    pub fn scale_timeout(&self, timeout: Duration) -> Duration {
        timeout * self.timeout_multiplier.load(Ordering::Relaxed)
    }

    /// Sets the factor that [`Self::scale_timeout`] applies.
    pub(crate) fn set_timeout_multiplier(&self, multiplier: u32) {
        self.timeout_multiplier.store(multiplier, Ordering::Relaxed);
    }
}

/// Adds this start to the persisted crash history if it follows a crash. A clean shutdown clears the
/// history.
fn update_crash_history(store: &Store, has_crashed: bool) -> CrashHistory {
    let saved = store.node_metadata(CRASHES_KEY).ok().flatten().unwrap_or_default();
    let history = if has_crashed {
        CrashHistory::decode(&saved).with_crash(clock::now_ms())
    } else {
        CrashHistory::default()
    };
    if history.encode() != saved {
        drop(store.put_node_metadata(CRASHES_KEY, history.encode())); // startup need not wait for it
    }
    history
}
