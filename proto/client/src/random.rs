//! Randomness for request IDs and jitter.

use crate::simulation::SIMULATION;
use proto::session::SessionLease;
use std::hash::{BuildHasher, RandomState};

/// Returns a random number that is not suitable for identifiers.
pub(crate) fn number() -> u32 {
    wide_number() as u32
}

/// Returns 64 random bits, which are not suitable for secrets.
pub(crate) fn wide_number() -> u64 {
    SIMULATION.get().map_or_else(|| RandomState::new().hash_one(()), |it| (it.random)())
}

/// Returns the request ID of `session`, or else a random one.
pub(crate) fn request_id(session: Option<&SessionLease>) -> Result<[u8; 16], getrandom::Error> {
    session.map_or_else(uuid, |session| Ok(session.id().to_be_bytes()))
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
