//! The store on a disk that fails: power lost at any moment, syncs that lie, errors, no room,
//! flipped bits. After each the store is opened again and compared with a model of what it had
//! answered for.
//!
//! A run is a seed: it decides the writes, the moments of failure and what survives them. The
//! store's own threads are not under its control, so a failure may need a few replays to show
//! again; `KVD_SEED=…` replays one seed many times.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod answers;
mod compaction;
mod damage;
mod faults;
mod model;
mod node;
mod reserve;
mod run;
mod simdisk;

/// The seed to replay, if one is given.
fn seed() -> Option<u64> {
    let seed = std::env::var("KVD_SEED").ok()?;
    Some(seed.parse().expect("KVD_SEED is a number"))
}
