//! The Linux implementation of the platform interface.
#![cfg_attr(feature = "portable", allow(unreachable_pub, reason = "only tests use it then"))]

use rustix::fs::{
    Advice, FallocateFlags, OFlags, fadvise, fallocate, fcntl_getfl, fcntl_setfl, fstatfs, syncfs,
};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use rustix::process::{getpriority_process, setpriority_process};
use rustix::time::{ClockId, clock_gettime};
use std::fs::{DirEntry, File, read_dir, read_to_string};
use std::io::{self, IoSliceMut};
use std::num::NonZero;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::FileExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;
use thread_priority::NormalThreadSchedulePolicy::{Batch, Other};
use thread_priority::ThreadSchedulePolicy::Normal;
use thread_priority::{
    ThreadPriority, set_thread_priority_and_policy, thread_native_id, thread_schedule_policy,
};

/// The name of this platform implementation, as shown in log messages.
pub const NAME: &str = "linux";

/// Returns the time since the host booted, including the time for which it was suspended.
pub fn host_uptime() -> Option<Duration> {
    clock_gettime(ClockId::Boottime).try_into().ok()
}

/// Disables readahead for a file on a best-effort basis.
///
/// Readahead causes write amplification. The page cache stores readahead data in folios of up to 2
/// MiB (on ext4 since Linux 6.16), and a later 4 KiB write causes the whole folio to be written
/// back.
pub fn disable_readahead(file: &File) {
    let _ = fadvise(file, 0, None, Advice::Random);
}

/// Reads from a file without blocking on the disk. Returns `true` if `out` was filled completely
/// from the page cache.
pub fn read_cached(file: &File, offset: u64, out: &mut [u8]) -> bool {
    let length = out.len();
    preadv2(file, &mut [IoSliceMut::new(out)], offset, ReadWriteFlags::NOWAIT) == Ok(length)
}

/// Starts reading a range into the page cache, if possible.
pub fn prefetch(file: &File, offset: u64, length: u64) {
    // Without a length, the advice would apply to the rest of the file.
    if let Some(length) = NonZero::new(length) {
        let _ = fadvise(file, offset, Some(length), Advice::WillNeed);
    }
}

/// Drops the clean pages of a file from the page cache, so that later reads come from the disk.
pub fn evict_cached(file: &File) -> io::Result<()> {
    Ok(fadvise(file, 0, None, Advice::DontNeed)?)
}

/// Overwrites the first `length` bytes of a file with zeros, bypassing the page cache. Fails if
/// direct I/O is not supported, or if `length` is not a multiple of the block size.
pub fn write_zeros_direct(file: &File, length: u64) -> io::Result<()> {
    /// A buffer with the alignment that direct I/O requires.
    #[repr(align(4096))]
    struct AlignedBuffer([u8; 256 * 1024]);
    static ZEROS: AlignedBuffer = AlignedBuffer([0; 256 * 1024]);

    let flags = fcntl_getfl(file)?;
    fcntl_setfl(file, flags | OFlags::DIRECT)?;
    let written = (0..length).step_by(ZEROS.0.len()).try_for_each(|offset| {
        let chunk = ZEROS.0.len().min((length - offset) as usize);
        file.write_all_at(&ZEROS.0[..chunk], offset)
    });
    fcntl_setfl(file, flags)?;
    written
}

/// Reserves disk space for a range of a file without writing it, and extends the file if necessary.
/// Returns `false` and leaves the file unchanged if preallocation is not supported.
pub fn allocate(file: &File, offset: u64, length: u64) -> io::Result<bool> {
    match fallocate(file, FallocateFlags::empty(), offset, length) {
        Ok(()) => Ok(true),
        Err(Errno::OPNOTSUPP) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Brings the reported free space of the file system that contains `file` up to date, if possible.
/// btrfs accounts for allocated and freed extents only when it commits a transaction, which `fsync`
/// does not force. This can be slow, because it also writes the dirty pages of other programs.
pub fn update_free_space(file: &File) {
    const BTRFS_SUPER_MAGIC: u32 = 0x9123_683e;
    if fstatfs(file).is_ok_and(|stats| stats.f_type as u32 == BTRFS_SUPER_MAGIC) {
        let _ = syncfs(file); // an error may concern another program's file
    }
}

/// Sets the niceness of the calling thread, if possible. Other threads are never affected.
pub fn set_thread_niceness(niceness: i32) {
    // Linux deviates from POSIX here: the call applies to the thread, not to the process.
    let _ = setpriority_process(None, niceness);
}

/// Switches the calling thread between `SCHED_BATCH` and the default scheduling policy, if
/// possible. The thread's nice value is preserved. Does nothing if the operator started the process
/// with a non-default policy.
pub fn set_batch_scheduling(is_batch: bool) {
    static STARTED_WITH_DEFAULT: LazyLock<bool> =
        LazyLock::new(|| thread_schedule_policy() == Ok(Normal(Other)));
    if !*STARTED_WITH_DEFAULT {
        return;
    }
    let policy = Normal(if is_batch { Batch } else { Other });
    // The crate also sets the niceness, on a scale of its own, so find the current value on it.
    let Ok(niceness) = getpriority_process(None) else { return };
    let mut scale = (0..100_u8).filter_map(|step| ThreadPriority::try_from(step).ok());
    if let Some(current) = scale.find(|step| step.to_posix(policy) == Ok(niceness)) {
        let _ = set_thread_priority_and_policy(thread_native_id(), current, policy);
    }
}

/// Returns the total CPU time of this process's threads, plus their run queue wait time if the
/// kernel reports it. The total can decrease when a thread exits.
pub fn busy_time() -> Option<Duration> {
    let thread_ns = |thread: DirEntry| {
        // The file is missing if the thread has just exited.
        let stat = read_to_string(thread.path().join("schedstat")).ok()?;
        let mut fields = stat.split_whitespace().map(str::parse::<u64>);
        Some(fields.next()?.ok()? + fields.next()?.ok()?)
    };
    let threads = read_dir("/proc/self/task").ok()?.flatten();
    Some(Duration::from_nanos(threads.filter_map(thread_ns).sum()))
}

/// Returns the resident set size of this process, if the system reports it.
pub fn resident_bytes() -> Option<u64> {
    let statm = read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = statm.split(' ').nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

/// Returns the number of open file descriptors, if the system reports it.
pub fn open_files() -> Option<usize> {
    Some(read_dir("/proc/self/fd").ok()?.count())
}

/// Returns the memory limit of this process's control group (v2), if it has one.
pub fn memory_limit_bytes() -> Option<u64> {
    read_cgroup_memory_limit(
        &read_to_string("/proc/self/cgroup").ok()?,
        Path::new("/sys/fs/cgroup"),
    )
}

/// Returns the lowest memory limit of a control group and its ancestors.
fn read_cgroup_memory_limit(groups: &str, root: &Path) -> Option<u64> {
    let own = root.join(groups.lines().find_map(|line| line.strip_prefix("0::/"))?);
    // A group without a limit contains `max`, which does not parse.
    let limit = |group: &Path| read_to_string(group.join("memory.max")).ok()?.trim().parse().ok();
    own.ancestors().take_while(|group| group.starts_with(root)).filter_map(limit).min()
}

/// Sends a datagram to a Unix socket in the abstract namespace, which only Linux has.
pub fn send_to_abstract_socket(name: &[u8], message: &[u8]) -> io::Result<()> {
    let address = SocketAddr::from_abstract_name(name)?;
    UnixDatagram::unbound()?.send_to_addr(message, &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn the_memory_limit_is_the_lowest_of_a_cgroup_and_its_ancestors() {
        let root = tempfile::tempdir().unwrap();
        let own = root.path().join("pod/kvd");
        fs::create_dir_all(&own).unwrap();
        let limit = || read_cgroup_memory_limit("1:name=systemd:/\n0::/pod/kvd\n", root.path());
        assert_eq!(limit(), None);
        fs::write(own.join("memory.max"), "max\n").unwrap();
        fs::write(root.path().join("pod/memory.max"), "536870912\n").unwrap();
        assert_eq!(limit(), Some(512 << 20));
        fs::write(own.join("memory.max"), "1048576\n").unwrap();
        assert_eq!(limit(), Some(1 << 20));
        assert_eq!(read_cgroup_memory_limit("4:memory:/a\n", root.path()), None, "cgroup v1");
    }

    #[test]
    fn process_statistics_are_available() {
        assert!(resident_bytes().is_some() && open_files().is_some());
    }

    #[test]
    fn niceness_applies_to_the_calling_thread() {
        let niceness = std::thread::spawn(|| {
            set_thread_niceness(19);
            getpriority_process(None)
        });
        assert_eq!(niceness.join().unwrap(), Ok(19));
    }

    #[test]
    fn a_datagram_reaches_an_abstract_socket() {
        let name = format!("kvd-test-{:016x}", crate::clock::random_u64());
        let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap());
        let (socket, mut received) = (socket.unwrap(), [0; 16]);
        send_to_abstract_socket(name.as_bytes(), b"READY=1").unwrap();
        let length = socket.recv(&mut received).unwrap();
        assert_eq!(&received[..length], b"READY=1");
    }
}
