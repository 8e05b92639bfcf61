//! Injects faults into real nodes: full disks, I/O errors, torn writes, power loss, ignored syncs
//! and clock skew. Every fault is reverted when its handle is dropped.
//!
//! A test that injects a fault must declare the host capabilities that the fault needs. See
//! [`crate::requirements`].

use crate::eventually;
use crate::requirements::{
    BTRFS, LOOP_DEVICE, PRELOAD, STRACE, TMPFS, UnmetRequirement, require_linux, require_root,
    require_tools,
};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use tempfile::TempDir;

/// Additional environment variables for a node, such as those that configure a [`Shim`].
pub type Environment = Vec<(&'static str, String)>;

/// Runs a command that needs elevated privileges. Returns `UnmetRequirement` if the kernel or a
/// sandbox denies the operation.
///
/// # Panics
///
/// Panics if the command fails for any other reason.
pub(crate) fn run_privileged(command: &mut Command) -> Result<(), UnmetRequirement> {
    const REFUSALS: [&str; 6] = [
        "permission denied",
        "operation not permitted",
        "must be superuser",
        "unknown filesystem type",
        "failed to setup loop device",
        "cannot find an unused loop device",
    ];
    let Output { status, stderr, .. } = command.output().expect("failed to start the command");
    if status.success() {
        return Ok(());
    }
    let error = String::from_utf8_lossy(&stderr).trim().to_owned();
    let refused = REFUSALS.iter().any(|refusal| error.to_lowercase().contains(refusal));
    assert!(refused, "{command:?}: {status}: {error}");
    Err(UnmetRequirement::new(error))
}

/// Runs a command and asserts that it succeeds.
pub(crate) fn run_checked(command: &mut Command) {
    let Output { status, stderr, .. } = command.output().expect("failed to start the command");
    assert!(status.success(), "{command:?}: {status}: {}", String::from_utf8_lossy(&stderr));
}

// === file systems ===

/// A background thread that simulates another program consuming all free space on a file system.
/// The space is released on drop.
pub struct DiskFiller {
    file: PathBuf,
    stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl DiskFiller {
    /// Fills the file system at `path`, and keeps it full.
    pub fn fill(path: &Path) -> Self {
        let file = path.join("neighbour");
        let ballast = File::create(&file).expect("failed to create the ballast file");
        let over = Arc::new(AtomicBool::new(false));
        let (stop, on) = (Arc::clone(&over), path.to_owned());
        let take = move || {
            let mut taken = 0;
            while !stop.load(Ordering::Relaxed) {
                let room = statvfs(&on).expect("statvfs failed");
                let free = room.f_bavail * room.f_frsize;
                // Another process may have taken the space first.
                if free > 0 && fallocate(&ballast, FallocateFlags::empty(), taken, free).is_ok() {
                    taken += free;
                }
                std::thread::sleep(Duration::from_millis(1)); // avoids spinning on a core
            }
        };
        Self { file, stopped: over, thread: Some(std::thread::spawn(take)) }
    }
}

impl Drop for DiskFiller {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join); // the thread only allocates space
        let _ = fs::remove_file(&self.file); // on failure, the file disappears with the mount
    }
}

/// A private file system that is unmounted on drop.
pub struct Mount {
    mount_point: TempDir,
    /// The directory that contains the disk image, paired with the power-loss simulation tool.
    /// `None` unless the file system is on a loop device.
    image: Option<(TempDir, PowerCutTool)>,
}

impl Mount {
    /// Mounts a tmpfs of the given size.
    pub fn tmpfs(mib: u32) -> Self {
        TMPFS.assert_declared();
        Self::try_tmpfs(mib).expect("failed to mount a tmpfs")
    }

    pub(crate) fn try_tmpfs(mib: u32) -> Result<Self, UnmetRequirement> {
        require_linux()?;
        require_tools(&["mount"])?;
        let at = tempfile::tempdir().expect("failed to create a temporary directory");
        let size = format!("size={mib}m");
        run_privileged(
            Command::new("mount").args(["-t", "tmpfs", "-o", &size, "kvd-test"]).arg(at.path()),
        )?;
        Ok(Self { mount_point: at, image: None })
    }

    /// Mounts an ext4 file system on a loop device backed by a sparse file. This kind of mount
    /// supports simulated power loss.
    pub fn disk(mib: u32) -> Self {
        LOOP_DEVICE.assert_declared();
        Self::try_disk(mib).expect("failed to mount a loop device")
    }

    pub(crate) fn try_disk(mib: u32) -> Result<Self, UnmetRequirement> {
        Self::try_image("mkfs.ext4", mib)
    }

    fn try_image(mkfs: &str, mib: u32) -> Result<Self, UnmetRequirement> {
        require_linux()?;
        require_root()?;
        require_tools(&["mount", mkfs, "cc"])?;
        let image_dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let cut = PowerCutTool::build(image_dir.path());
        let image = image_dir.path().join("image");
        let file = File::create(&image).expect("failed to create the disk image");
        file.set_len(u64::from(mib) << 20).expect("failed to resize the disk image");
        run_checked(Command::new(mkfs).arg("-q").arg(&image));
        let at = tempfile::tempdir().expect("failed to create a temporary directory");
        run_privileged(Command::new("mount").args(["-o", "loop"]).args([&image, at.path()]))?;
        Ok(Self { mount_point: at, image: Some((image_dir, cut)) })
    }

    /// Mounts a btrfs file system on a loop device backed by a sparse file.
    pub fn btrfs(mib: u32) -> Self {
        BTRFS.assert_declared();
        Self::try_btrfs(mib).expect("failed to mount a btrfs file system")
    }

    pub(crate) fn try_btrfs(mib: u32) -> Result<Self, UnmetRequirement> {
        Self::try_image("mkfs.btrfs", mib)
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        self.mount_point.path()
    }

    /// Resizes a tmpfs.
    pub fn resize(&self, mib: u32) {
        let size = format!("remount,size={mib}m");
        run_checked(Command::new("mount").args(["-o", &size]).arg(self.path()));
    }

    /// Simulates a power loss: all later writes and syncs fail, and unsynced data is lost.
    pub fn cut_power(&self) {
        let (_, cut) = self.image.as_ref().expect("power loss requires a loop device");
        run_checked(Command::new(&cut.0).arg(self.path()));
    }

    /// Remounts the disk after a power loss. No process may have a file open on it.
    pub fn power_on(&self) {
        let (image_dir, _) = self.image.as_ref().expect("power loss requires a loop device");
        run_checked(Command::new("umount").arg(self.path()));
        let image = image_dir.path().join("image");
        run_checked(Command::new("mount").args(["-o", "loop"]).args([&image, self.path()]));
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let umount = |lazily: &[&str]| {
            let done = Command::new("umount").args(lazily).arg(self.mount_point.path()).output();
            done.is_ok_and(|done| done.status.success())
        };
        // A test that panicked may still have a file open there.
        if !umount(&[]) && !umount(&["--lazy"]) {
            let _ = writeln!(io::stderr(), "{} is still mounted", self.path().display());
        }
    }
}

/// A helper program that simulates a power loss on a file system.
struct PowerCutTool(PathBuf);

impl PowerCutTool {
    fn build(dir: &Path) -> Self {
        Self(compile_c_source(dir, "cut", include_str!("faults/cut.c"), &[]))
    }
}

fn compile_c_source(dir: &Path, name: &str, source: &str, flags: &[&str]) -> PathBuf {
    let (from, to) = (dir.join(format!("{name}.c")), dir.join(name));
    fs::write(&from, source).expect("failed to write the C source file");
    run_checked(Command::new("cc").args(["-O2", "-Wall"]).args(flags).arg("-o").args([&to, &from]));
    to
}

// === system call faults ===

/// An `LD_PRELOAD` library that injects disk and clock faults into a node. Environment variables
/// select the faults.
pub struct Shim {
    library: PathBuf,
}

/// The time that a [`Shim`] adds to calls.
#[derive(Clone, Copy, Default)]
pub struct Delays {
    /// The delay of `fsync` and `fdatasync`.
    pub sync_ms: i64,
    /// The delay of reads that miss the page cache.
    pub read_ms: i64,
    /// The delay of DNS lookups. A negative value makes them fail.
    pub lookup_ms: i64,
}

impl Delays {
    /// No sync completes.
    pub const HUNG_DISK: Self = Self { sync_ms: i64::MAX, read_ms: 0, lookup_ms: 0 };
}

impl Shim {
    /// Compiles the fault injection library into `dir`.
    pub fn build(dir: &Path) -> Self {
        PRELOAD.assert_declared();
        let library =
            compile_c_source(dir, "shim.so", include_str!("faults/shim.c"), &["-shared", "-fPIC"]);
        Self { library }
    }

    /// Returns environment variables that inject a torn write. The `nth` write to a file whose path
    /// contains `path_fragment` is only half completed, and the process is then killed.
    pub fn torn_write_env(&self, path_fragment: &str, nth: u32) -> Environment {
        self.env_with("KVD_SHIM_TEAR", format!("{path_fragment}:{nth}"))
    }

    /// Returns environment variables that make sync calls report success without syncing.
    pub fn ignored_sync_env(&self) -> Environment {
        self.env_with("KVD_SHIM_LYING_SYNC", "1".into())
    }

    /// Returns environment variables that resolve every host name to 127.0.0.1 and `ip`, in that order.
    pub fn extra_ip_env(&self, ip: &str) -> Environment {
        self.env_with("KVD_SHIM_EXTRA_IP", ip.into())
    }

    /// Restarts all nodes with their wall clocks shifted by `days`. They stop together, because a
    /// running node would correct the others. The skew persists unless a majority has the same offset.
    pub fn restart_with_clock_offsets(&self, nodes: &mut [crate::process::Node], days: &[i64]) {
        nodes.iter_mut().for_each(|node| assert!(node.stop().success()));
        for (node, days) in nodes.iter_mut().zip(days) {
            node.env = self.clock_offset_seconds_env(days * 24 * 60 * 60);
            node.start();
        }
    }

    /// Returns environment variables that shift the wall clock by `seconds`. A negative value
    /// shifts it backward.
    pub fn clock_offset_seconds_env(&self, seconds: i64) -> Environment {
        self.env_with("KVD_SHIM_CLOCK_S", seconds.to_string())
    }

    /// Returns environment variables that make the wall clock follow [`Self::set_clock_offset`]. The
    /// offset starts at 0.
    pub fn adjustable_clock_env(&self) -> Environment {
        self.set_clock_offset(0);
        self.env_with(
            "KVD_SHIM_CLOCK_FILE",
            self.library.with_extension("clock").display().to_string(),
        )
    }

    /// Steps the wall clock of the processes that use [`Self::adjustable_clock_env`].
    pub fn set_clock_offset(&self, seconds: i64) {
        self.write_control_file("clock", &[seconds]);
    }

    /// Returns environment variables that make a process follow [`Self::set_delays`].
    pub fn adjustable_delays_env(&self) -> Environment {
        self.set_delays(Delays::default());
        let path = self.library.with_extension("delays");
        self.env_with("KVD_SHIM_DELAY_FILE", path.display().to_string())
    }

    /// Changes the delays, including those of the calls in progress.
    pub fn set_delays(&self, Delays { sync_ms, read_ms, lookup_ms }: Delays) {
        self.write_control_file("delays", &[sync_ms, read_ms, lookup_ms]);
    }

    fn write_control_file(&self, extension: &str, numbers: &[i64]) {
        let path = self.library.with_extension(extension);
        let bytes = Vec::from_iter(numbers.iter().flat_map(|number| number.to_ne_bytes()));
        // The processes have mapped the file, so it must not be truncated.
        let file = File::options().write(true).create(true).truncate(false).open(path);
        file.and_then(|mut file| file.write_all(&bytes)).expect("failed to write the control file");
    }

    fn env_with(&self, name: &'static str, value: String) -> Environment {
        let library = self.library.to_str().expect("the temporary path is valid UTF-8");
        vec![("LD_PRELOAD", library.into()), (name, value)]
    }
}

/// A fault that strace injects into one system call of a process. The fault is removed on drop.
pub struct SyscallFault {
    strace: Child,
    _log: TempDir,
}

impl SyscallFault {
    /// Makes the system call `call` (such as `fdatasync`) fail with `error` (such as `EIO`) every
    /// time process `pid` invokes it. If `file` is given, only calls on that file fail.
    pub fn fail_calls(pid: u32, call: &str, error: &str, file: Option<&Path>) -> Self {
        STRACE.assert_declared();
        Self::inject(pid, call, &format!("error={error}"), file).expect("failed to attach strace")
    }

    /// Delays the system call `call` on `file` by `seconds`, once per thread of process `pid`. The
    /// call succeeds after the delay.
    pub fn delay_once(pid: u32, call: &str, seconds: u32, file: &Path) -> Self {
        STRACE.assert_declared();
        let fault = format!("delay_enter={seconds}s:when=1");
        Self::inject(pid, call, &fault, Some(file)).expect("failed to attach strace")
    }

    /// Kills process `pid` when it invokes the system call `call` on `file`, before the call takes
    /// effect. The file does not have to exist yet.
    pub fn kill_at(pid: u32, call: &str, file: &Path) -> Self {
        STRACE.assert_declared();
        Self::inject(pid, call, "error=EIO:signal=KILL", Some(file))
            .expect("failed to attach strace")
    }

    /// Checks that strace is permitted to attach to a sibling process, which fault injection
    /// requires.
    pub(crate) fn probe() -> Result<(), UnmetRequirement> {
        require_linux()?;
        require_tools(&["strace"])?;
        let mut child =
            Command::new("cat").stdin(Stdio::piped()).spawn().expect("failed to start cat");
        let attached = Self::inject(child.id(), "fdatasync", "error=EIO", None).map(drop);
        child.wait().expect("failed to wait for cat");
        attached
    }

    fn inject(
        pid: u32,
        call: &str,
        fault: &str,
        file: Option<&Path>,
    ) -> Result<Self, UnmetRequirement> {
        let log = tempfile::tempdir().expect("failed to create a temporary directory");
        let errors = log.path().join("errors");
        let mut strace = Command::new("strace");
        strace
            .args(["-f", "-p", &pid.to_string()])
            .args(["-e", &format!("trace={call}"), "-e", &format!("inject={call}:{fault}")])
            .arg("-o")
            .arg(log.path().join("calls"));
        if let Some(file) = file {
            strace.arg("-P").arg(file);
        }
        strace
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&errors).expect("failed to create the strace error log"));
        let mut failing =
            Self { strace: strace.spawn().expect("failed to start strace"), _log: log };
        let attached = eventually("strace to attach to every thread", || {
            if failing.strace.try_wait().expect("failed to poll the child process").is_some() {
                return Some(false);
            }
            is_traced(pid).then_some(true)
        });
        if attached {
            return Ok(failing);
        }
        let reason = fs::read_to_string(&errors).unwrap_or_default();
        assert!(reason.contains("not permitted"), "strace exited: {reason}");
        Err(UnmetRequirement::new(reason))
    }
}

impl Drop for SyscallFault {
    fn drop(&mut self) {
        // When strace exits, it detaches from the process, which continues to run.
        let _ = self.strace.kill(); // strace may already have exited with the process
        let _ = self.strace.wait();
    }
}

/// Returns whether every thread of a process is being traced.
fn is_traced(pid: u32) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    threads.flatten().all(|thread| {
        let status = fs::read_to_string(thread.path().join("status")).unwrap_or_default();
        let tracer = status.lines().find_map(|line| line.strip_prefix("TracerPid:"));
        tracer.is_some_and(|tracer| tracer.trim() != "0")
    })
}
