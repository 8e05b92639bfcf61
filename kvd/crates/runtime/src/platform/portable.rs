//! The platform interface for macOS and other non-Linux Unix systems. Performance hints are no-ops,
//! and Linux-specific operations report that they are unsupported, so callers fall back to ordinary
//! I/O.
#![cfg_attr(
    all(target_os = "linux", not(feature = "portable")),
    allow(unreachable_pub, reason = "only tests use it then")
)]

use std::fs::File;
use std::io::{self, ErrorKind};
use std::time::Duration;

/// The name of this platform implementation, as shown in log messages.
pub const NAME: &str = "portable";

/// Always returns `None`, because POSIX has no monotonic clock that is certain to count a suspend.
pub fn host_uptime() -> Option<Duration> {
    None
}

/// Does nothing. The file keeps the system's default readahead setting.
pub fn disable_readahead(_file: &File) {}

/// Always returns `false`, because this platform cannot guarantee that a read will not block on the
/// disk.
pub fn read_cached(_file: &File, _offset: u64, _out: &mut [u8]) -> bool {
    false
}

/// Does nothing, because prefetching is not supported on this platform.
pub fn prefetch(_file: &File, _offset: u64, _length: u64) {}

/// Does nothing, because macOS cannot evict the pages of one file with `posix_fadvise`.
pub fn evict_cached(_file: &File) -> io::Result<()> {
    Ok(())
}

/// Always returns an error, because POSIX does not define direct I/O.
pub fn write_zeros_direct(_file: &File, _length: u64) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

/// Always returns `false`, because preallocation is not supported on this platform.
pub fn allocate(_file: &File, _offset: u64, _length: u64) -> io::Result<bool> {
    Ok(false)
}

/// Does nothing, because POSIX cannot sync a single file system.
pub fn update_free_space(_file: &File) {}

/// Does nothing, because POSIX `setpriority` would lower the priority of the whole process.
pub fn set_thread_niceness(_niceness: i32) {}

/// Does nothing, because POSIX has no batch scheduling policy.
pub fn set_batch_scheduling(_is_batch: bool) {}

/// Returns the CPU time of this process. It does not include time spent waiting for a CPU.
pub fn busy_time() -> Option<Duration> {
    Some(super::cpu_time())
}

/// Always returns `None`, because the resident set size is not available on this platform.
pub fn resident_bytes() -> Option<u64> {
    None
}

/// Always returns `None`, because the number of open file descriptors is not available on this
/// platform.
pub fn open_files() -> Option<usize> {
    None
}

/// Always returns `None`, because this platform has no control groups.
pub fn memory_limit_bytes() -> Option<u64> {
    None
}

/// Always returns an error, because only Linux has an abstract socket namespace.
pub fn send_to_abstract_socket(_name: &[u8], _message: &[u8]) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}
