//! Reduces some of the nodes' internal limits in each run, so that a few keys fill a page, a batch or
//! a cache.

use kvd::simulation::Limit;
use std::sync::OnceLock;
use tests::rng::Rng;

/// The chance in percent that a run reduces a given limit.
const SMALL_PERCENT: u8 = 30;

static SEED: OnceLock<u64> = OnceLock::new();

pub(super) fn install(seed: u64) {
    SEED.set(seed).unwrap();
}

pub(super) fn choose(limit: &mut Limit) {
    let mix = |seed: u64, byte| seed.wrapping_mul(31).wrapping_add(u64::from(byte));
    let seed = limit.name.bytes().fold(*SEED.get().unwrap(), mix);
    limit.is_small = Rng::new(seed).fork().percent_chance(SMALL_PERCENT);
}
