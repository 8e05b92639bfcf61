//! Seed selection for test runs.

use crate::random_bytes;
use std::sync::OnceLock;

pub use test_support::rng::Rng;

/// Returns the seed from `KVD_SEED`, or a random one. Prints the seed so that a failure can be
/// reproduced.
///
/// # Panics
/// If `KVD_SEED` is not a number.
pub fn choose_test_seed() -> u64 {
    // All parts of a test use the same seed, so that one value of `KVD_SEED` reproduces all its choices.
    static SEED: OnceLock<u64> = OnceLock::new();
    let seed = *SEED.get_or_init(|| match std::env::var("KVD_SEED") {
        Ok(given) => given.parse().expect("KVD_SEED must be an unsigned integer"),
        // Keep the seed short, because it is part of every value's name.
        Err(_) => random_bytes(3).iter().fold(0, |seed, byte| seed << 8 | u64::from(*byte)),
    });
    eprintln!("seed {seed} (set KVD_SEED={seed} to repeat the same random choices)");
    seed
}
