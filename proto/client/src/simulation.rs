//! Replaces the library's randomness and lock clock, so that kvd's simulation tests replay exactly.
//! This module is not part of the public API.

use std::sync::OnceLock;
use tokio::time::Instant;

pub(crate) struct Simulation {
    pub(crate) random: fn() -> u64,
    pub(crate) start: Instant,
}

pub(crate) static SIMULATION: OnceLock<Simulation> = OnceLock::new();

/// Makes all clients in this process use `random` and tokio's clock.
pub fn install(random: fn() -> u64) {
    SIMULATION.get_or_init(|| Simulation { random, start: Instant::now() });
}
