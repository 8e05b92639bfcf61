//! The state behind the wall clock. A real process has one, and so has each simulated process.

use std::sync::atomic::AtomicU64;

#[derive(Debug)]
pub(crate) struct WallClock {
    /// The value of `set_wall_clock_base`, or 0 if it is not set.
    pub(crate) base_us: AtomicU64,
    /// The latest result of `unique_time_us`.
    pub(crate) last_unique_us: AtomicU64,
}

impl WallClock {
    pub(crate) const fn new() -> Self {
        Self { base_us: AtomicU64::new(0), last_unique_us: AtomicU64::new(0) }
    }
}
