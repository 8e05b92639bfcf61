//! Counters, set members, touches and causal contexts on real clusters, under races and faults.
//!
//! `KVD_FULL_SIZE=1` selects the sizes that `.ci/release` uses.

mod contexts;
mod counters;
mod fixture;
mod nginx;
mod soak;
mod touch;
mod windows;
