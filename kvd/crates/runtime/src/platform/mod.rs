//! Operating system interfaces that go beyond POSIX.
//!
//! The `linux` and `portable` modules implement the same functions. All systems other than Linux
//! use `portable`. The `portable` Cargo feature selects that module on Linux too, for testing.
//!
//! There is no wrapper for syncing files. Use `File::sync_all` or `File::sync_data`, which issue
//! `F_FULLFSYNC` on Apple systems. Do not call `fsync` directly, because on Apple systems it leaves
//! data in the drive's write cache.

#[cfg(all(target_os = "linux", any(test, not(feature = "portable"))))]
mod linux;
#[cfg(any(test, feature = "portable", not(target_os = "linux")))]
mod portable;
#[cfg(test)]
mod tests;

#[cfg(all(target_os = "linux", not(feature = "portable")))]
use linux as selected;
#[cfg(any(feature = "portable", not(target_os = "linux")))]
use portable as selected;

pub use selected::{
    NAME, allocate, busy_time, disable_readahead, evict_cached, host_uptime, memory_limit_bytes,
    open_files, prefetch, read_cached, resident_bytes, send_to_abstract_socket,
    set_batch_scheduling, set_thread_niceness, update_free_space, write_zeros_direct,
};

use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

/// Returns the user and system CPU time that this process has used.
pub fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}
