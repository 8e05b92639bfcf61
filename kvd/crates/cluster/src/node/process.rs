//! The process that runs this node: its ID, its uptime and its share of CPU time.

use kvd_runtime::clock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// One run of a node, from startup to shutdown.
pub struct Process {
    /// A random ID that distinguishes this process from others with the same UID.
    pub id: u64,
    /// The time at which the process started, in Unix milliseconds.
    pub started_at_ms: u64,
    started: Instant,
    timeout_multiplier: AtomicU32,
}

impl Process {
    pub(super) fn start() -> Self {
        Self {
            id: clock::random_u64(),
            started_at_ms: clock::now_ms(),
            started: clock::now(),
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
