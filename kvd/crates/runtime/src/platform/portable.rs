//! The implementation of the platform interface for macOS and other Unix systems. It ignores
//! performance hints and reports the other functions as unsupported, so callers use ordinary I/O.
#![cfg_attr(
    all(target_os = "linux", not(feature = "portable")),
    allow(unreachable_pub, reason = "only tests use it then")
)]

use std::fs::File;
use std::io::{self, ErrorKind};
use std::time::Duration;

/// The name of this implementation, for the log.
pub const NAME: &str = "portable";

/// Does nothing: readahead keeps the system's default.
pub fn disable_readahead(_file: &File) {}

/// Returns `false`, because any read might wait for the disk.
pub fn read_cached(_file: &File, _offset: u64, _out: &mut [u8]) -> bool {
    false
}

/// Does nothing: the range is fetched when it is read.
pub fn prefetch(_file: &File, _offset: u64, _length: u64) {}

/// Does nothing, because macOS cannot evict the pages of one file with `posix_fadvise`.
pub fn evict_cached(_file: &File) -> io::Result<()> {
    Ok(())
}

/// Fails, because POSIX has no direct I/O.
pub fn write_zeros_direct(_file: &File, _length: u64) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

/// Returns `false`: preallocation is not supported.
pub fn allocate(_file: &File, _offset: u64, _length: u64) -> io::Result<bool> {
    Ok(false)
}

/// Does nothing, because POSIX `setpriority` would lower the priority of the whole process.
pub fn set_thread_niceness(_niceness: i32) {}

/// Does nothing, because POSIX has no batch scheduling policy.
pub fn set_batch_scheduling(_is_batch: bool) {}

/// Returns the CPU time of this process. It does not include time spent waiting for a CPU.
pub fn busy_time() -> Option<Duration> {
    Some(super::cpu_time())
}

/// Returns `None`: the resident set size is unknown.
pub fn resident_bytes() -> Option<u64> {
    None
}

/// Returns `None`: the number of open file descriptors is unknown.
pub fn open_files() -> Option<usize> {
    None
}

/// Returns `None`: there are no control groups.
pub fn memory_limit_bytes() -> Option<u64> {
    None
}

/// Fails, because only Linux has an abstract socket namespace.
pub fn send_to_abstract_socket(_name: &[u8], _message: &[u8]) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}
