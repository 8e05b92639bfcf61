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

/// Chooses between the size for every change and the size for a release.
fn size<T>(default: T, full: T) -> T {
    let is_full = std::env::var_os("KVD_FULL_SIZE").is_some_and(|value| !value.is_empty());
    if is_full { full } else { default }
}
