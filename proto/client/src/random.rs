//! Randomness for request IDs and jitter.

use crate::simulation::SIMULATION;
use std::hash::{BuildHasher, RandomState};

/// Returns a random number that is not suitable for identifiers.
pub(crate) fn number() -> u32 {
    SIMULATION.get().map_or_else(|| RandomState::new().hash_one(()), |it| (it.random)()) as u32
}

/// Returns a random UUID. The cluster would interpret other IDs as a client ID and a sequence
/// number.
pub(crate) fn uuid() -> Result<[u8; 16], getrandom::Error> {
    let mut id = [0; 16];
    match SIMULATION.get() {
        None => getrandom::fill(&mut id)?,
        Some(simulation) => id.fill_with(|| (simulation.random)() as u8),
    }
    (id[6], id[8]) = (id[6] & 0x0f | 0x40, id[8] & 0x3f | 0x80);
    Ok(id)
}
