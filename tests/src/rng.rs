//! A deterministic random number generator, and seed selection for test runs.

use crate::random_bytes;

/// A small deterministic random number generator (SplitMix64).
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random number less than `end`, which must not be 0.
    pub fn below(&mut self, end: usize) -> usize {
        (self.next_u64() % end as u64) as usize
    }

    /// Returns a random element of `choices`, which must not be empty.
    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    /// Returns an independent generator.
    #[must_use]
    pub fn fork(&mut self) -> Self {
        Self(self.next_u64())
    }

    /// Returns true with the given probability, in percent.
    pub fn percent_chance(&mut self, probability: u8) -> bool {
        self.below(100) < usize::from(probability)
    }
}

/// Returns the seed from `KVD_SEED`, or a random one. Prints the seed so that a failure can be
/// reproduced.
///
/// # Panics
/// If `KVD_SEED` is not a number.
pub fn choose_test_seed() -> u64 {
    let seed = match std::env::var("KVD_SEED") {
        Ok(given) => given.parse().expect("KVD_SEED must be an unsigned integer"),
        // Keep the seed short, because it is part of every value's name.
        Err(_) => random_bytes(3).iter().fold(0, |seed, byte| seed << 8 | u64::from(*byte)),
    };
    eprintln!("seed {seed} (set KVD_SEED={seed} to repeat the same random choices)");
    seed
}
