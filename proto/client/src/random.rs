//! Randomness for request IDs and jitter.

use std::hash::{BuildHasher, RandomState};

/// Returns a random number that is not suitable for identifiers.
pub(crate) fn number() -> u32 {
    RandomState::new().hash_one(()) as u32
}

/// Returns a random UUID. The cluster would interpret other IDs as a client ID and a sequence
/// number.
pub(crate) fn uuid() -> Result<[u8; 16], getrandom::Error> {
    let mut id = [0; 16];
    getrandom::fill(&mut id)?;
    (id[6], id[8]) = (id[6] & 0x0f | 0x40, id[8] & 0x3f | 0x80);
    Ok(id)
}
