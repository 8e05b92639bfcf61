//! Tests for counters, sets, touches and causal contexts on real clusters, including races and
//! faults.
//!
//! Set `KVD_FULL_SIZE=1` to run the tests at full size, as `.ci/release` does.

mod clocks;
mod contexts;
mod counters;
mod defaults;
mod expired;
mod fixture;
mod soak;
mod touch;
mod windows;
