//! Crash tests for the store. The tests run on a simulated disk that injects power loss, ignored
//! syncs, I/O errors, out-of-space errors and bit flips. After each failure, the store is reopened
//! and compared with a model of its acknowledged writes.
//!
//! The seed of a test run determines the writes, the failure points and which data survives each
//! failure. The seed does not control the scheduling of the store's threads, so reproducing a
//! failure may take several attempts. Set `KVD_SEED` to replay one seed many times.
//!
//! The store is sized for 16 cores, so that it uses all of its threads on any machine.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod compaction;
mod completions;
mod corruption;
mod faults;
mod merges;
mod migration;
mod model;
mod node;
mod pipeline;
mod rebuild;
mod reserve;
mod run;
mod simdisk;

/// Returns the random seed from the `KVD_SEED` environment variable, if it is set.
fn read_seed_from_env() -> Option<u64> {
    let seed = std::env::var("KVD_SEED").ok()?;
    Some(seed.parse().expect("KVD_SEED must be an unsigned integer"))
}
