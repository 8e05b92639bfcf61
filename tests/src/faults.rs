//! Injects faults into real nodes: disks that fill up, fail, tear writes, lose power or ignore syncs,
//! and wrong clocks. Every fault is undone when its handle is dropped.
//!
//! A test has to declare the matching [`crate::requirements`].

use crate::eventually;
use crate::requirements::{LOOP_DEVICE, PRELOAD, STRACE, TMPFS, Unmet, linux, root, tools};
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

/// More environment of a node: see [`Shim`].
pub type Environment = Vec<(&'static str, String)>;

/// Runs a command that the machine may refuse.
///
/// # Panics
/// If it fails for another reason.
pub(crate) fn attempt(command: &mut Command) -> Result<(), Unmet> {
    const REFUSALS: [&str; 6] = [
        "permission denied",
        "operation not permitted",
        "must be superuser",
        "unknown filesystem type",
        "failed to setup loop device",
        "cannot find an unused loop device",
    ];
    let Output { status, stderr, .. } = command.output().expect("the tool was found before");
    if status.success() {
        return Ok(());
    }
    let error = String::from_utf8_lossy(&stderr).trim().to_owned();
    let refused = REFUSALS.iter().any(|refusal| error.to_lowercase().contains(refusal));
    assert!(refused, "{command:?}: {status}: {error}");
    Err(Unmet::because(error))
}

/// Runs a command that can do what it is asked.
pub(crate) fn must(command: &mut Command) {
    let Output { status, stderr, .. } = command.output().expect("the tool was found before");
    assert!(status.success(), "{command:?}: {status}: {}", String::from_utf8_lossy(&stderr));
}

// === file systems ===

/// Somebody else on the same disk, who takes every byte that is free until this is dropped.
pub struct Neighbour {
    file: PathBuf,
    over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Neighbour {
    /// Fills the file system at `path`, and keeps it full.
    pub fn fill(path: &Path) -> Self {
        let file = path.join("neighbour");
        let ballast = File::create(&file).expect("a file beside the node's");
        let over = Arc::new(AtomicBool::new(false));
        let (stop, on) = (Arc::clone(&over), path.to_owned());
        let take = move || {
            let mut taken = 0;
            while !stop.load(Ordering::Relaxed) {
                let room = statvfs(&on).expect("a mounted file system");
                let free = room.f_bavail * room.f_frsize;
                // Somebody else may have been faster.
                if free > 0 && fallocate(&ballast, FallocateFlags::empty(), taken, free).is_ok() {
                    taken += free;
                }
                std::thread::sleep(Duration::from_millis(1)); // one core less busy
            }
        };
        Self { file, over, thread: Some(std::thread::spawn(take)) }
    }
}

impl Drop for Neighbour {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join); // it does nothing but take
        let _ = fs::remove_file(&self.file); // with the mount, if not now
    }
}

/// A file system of its own, unmounted at the end.
pub struct Mount {
    at: TempDir,
    /// Of a disk: where its bytes are.
    image: Option<(TempDir, Cut)>,
}

impl Mount {
    /// One in memory, that holds so much.
    pub fn tmpfs(mib: u32) -> Self {
        TMPFS.assert_declared();
        Self::try_tmpfs(mib).expect("a tmpfs mount")
    }

    pub(crate) fn try_tmpfs(mib: u32) -> Result<Self, Unmet> {
        linux()?;
        tools(&["mount"])?;
        let at = tempfile::tempdir().expect("a temporary directory");
        let size = format!("size={mib}m");
        attempt(
            Command::new("mount").args(["-t", "tmpfs", "-o", &size, "kvd-test"]).arg(at.path()),
        )?;
        Ok(Self { at, image: None })
    }

    /// One on a disk whose power can be cut: ext4 on a loop device on a sparse file.
    pub fn disk(mib: u32) -> Self {
        LOOP_DEVICE.assert_declared();
        Self::try_disk(mib).expect("a loop mount")
    }

    pub(crate) fn try_disk(mib: u32) -> Result<Self, Unmet> {
        linux()?;
        root()?;
        tools(&["mount", "mkfs.ext4", "cc"])?;
        let beside = tempfile::tempdir().expect("a temporary directory");
        let cut = Cut::build(beside.path());
        let image = beside.path().join("image");
        let file = File::create(&image).expect("a file for the disk");
        file.set_len(u64::from(mib) << 20).expect("a sparse file");
        must(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&image));
        let at = tempfile::tempdir().expect("a temporary directory");
        attempt(Command::new("mount").args(["-o", "loop"]).args([&image, at.path()]))?;
        Ok(Self { at, image: Some((beside, cut)) })
    }

    /// Where it is mounted.
    pub fn path(&self) -> &Path {
        self.at.path()
    }

    /// Gives one in memory another size.
    pub fn resize(&self, mib: u32) {
        let size = format!("remount,size={mib}m");
        must(Command::new("mount").args(["-o", &size]).arg(self.path()));
    }

    /// Cuts the power: from here on every write and sync fails, and what was not synced is lost.
    pub fn cut_power(&self) {
        let (_, cut) = self.image.as_ref().expect("only a disk has power");
        must(Command::new(&cut.0).arg(self.path()));
    }

    /// Power again: mounts what the disk still holds. Nobody may have a file open there.
    pub fn power_on(&self) {
        let (beside, _) = self.image.as_ref().expect("only a disk has power");
        must(Command::new("umount").arg(self.path()));
        let image = beside.path().join("image");
        must(Command::new("mount").args(["-o", "loop"]).args([&image, self.path()]));
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let umount = |lazily: &[&str]| {
            let done = Command::new("umount").args(lazily).arg(self.at.path()).output();
            done.is_ok_and(|done| done.status.success())
        };
        // A test that panicked may still have a file open there.
        if !umount(&[]) && !umount(&["--lazy"]) {
            let _ = writeln!(io::stderr(), "{} is still mounted", self.path().display());
        }
    }
}

/// A program that cuts the power of a file system.
struct Cut(PathBuf);

impl Cut {
    fn build(dir: &Path) -> Self {
        Self(compile(dir, "cut", include_str!("faults/cut.c"), &[]))
    }
}

fn compile(dir: &Path, name: &str, source: &str, flags: &[&str]) -> PathBuf {
    let (from, to) = (dir.join(format!("{name}.c")), dir.join(name));
    fs::write(&from, source).expect("a place for the source");
    must(Command::new("cc").args(["-O2", "-Wall"]).args(flags).arg("-o").args([&to, &from]));
    to
}

// === a node's own calls ===

/// A library that makes a node's disk or clock be wrong, by the environment it is started with.
pub struct Shim {
    library: PathBuf,
}

impl Shim {
    /// Compiles it into `dir`.
    pub fn build(dir: &Path) -> Self {
        PRELOAD.assert_declared();
        let library = compile(dir, "shim.so", include_str!("faults/shim.c"), &["-shared", "-fPIC"]);
        Self { library }
    }

    /// Half of the `nth` write to a file whose path contains `part` is made; then the process is
    /// killed.
    pub fn torn_write(&self, part: &str, nth: u32) -> Environment {
        self.with("KVD_SHIM_TEAR", format!("{part}:{nth}"))
    }

    /// Syncs do nothing, and say that all is well.
    pub fn lying_sync(&self) -> Environment {
        self.with("KVD_SHIM_LYING_SYNC", "1".into())
    }

    /// The wall clock is so many days ahead; negative: behind.
    pub fn clock_ahead(&self, days: i64) -> Environment {
        self.clock_ahead_seconds(days * 24 * 60 * 60)
    }

    /// The wall clock is this many seconds ahead, or behind if the number is negative.
    pub fn clock_ahead_seconds(&self, seconds: i64) -> Environment {
        self.with("KVD_SHIM_CLOCK_S", seconds.to_string())
    }

    fn with(&self, name: &'static str, value: String) -> Environment {
        let library = self.library.to_str().expect("temporary directories have plain names");
        vec![("LD_PRELOAD", library.into()), (name, value)]
    }
}

/// Makes every system call of one kind that a process makes fail, until it is dropped.
pub struct Failing {
    strace: Child,
    _log: TempDir,
}

impl Failing {
    /// From when this returns on, every `call` (such as `fdatasync`) of process `pid` fails with
    /// `error` (such as `EIO`); if there is a `file`, only those on it.
    pub fn calls(pid: u32, call: &str, error: &str, file: Option<&Path>) -> Self {
        STRACE.assert_declared();
        Self::inject(pid, call, &format!("error={error}"), file).expect("strace attaches")
    }

    /// The next `call` on a file, of each thread, hangs for so many seconds, and then succeeds.
    pub fn hangs_once(pid: u32, call: &str, seconds: u32, file: &Path) -> Self {
        STRACE.assert_declared();
        let fault = format!("delay_enter={seconds}s:when=1");
        Self::inject(pid, call, &fault, Some(file)).expect("strace attaches")
    }

    /// Attaches to another child of this process, as a test does.
    pub(crate) fn probe() -> Result<(), Unmet> {
        linux()?;
        tools(&["strace"])?;
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().expect("cat starts");
        let attached = Self::inject(child.id(), "fdatasync", "error=EIO", None).map(drop);
        child.wait().expect("cat exits when its input is closed");
        attached
    }

    fn inject(pid: u32, call: &str, fault: &str, file: Option<&Path>) -> Result<Self, Unmet> {
        let log = tempfile::tempdir().expect("a temporary directory");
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
            .stderr(File::create(&errors).expect("a file for what strace says"));
        let mut failing = Self { strace: strace.spawn().expect("strace starts"), _log: log };
        let attached = eventually("strace to attach to every thread", || {
            if failing.strace.try_wait().expect("it is our child").is_some() {
                return Some(false);
            }
            is_traced(pid).then_some(true)
        });
        if attached {
            return Ok(failing);
        }
        let why = fs::read_to_string(&errors).unwrap_or_default();
        assert!(why.contains("not permitted"), "strace ended: {why}");
        Err(Unmet::because(why))
    }
}

impl Drop for Failing {
    fn drop(&mut self) {
        // Ended, it lets go of the process, which runs on if it is still there.
        let _ = self.strace.kill(); // it may have ended with the process
        let _ = self.strace.wait();
    }
}

/// Whether every thread of a process is traced.
fn is_traced(pid: u32) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    threads.flatten().all(|thread| {
        let status = fs::read_to_string(thread.path().join("status")).unwrap_or_default();
        let tracer = status.lines().find_map(|line| line.strip_prefix("TracerPid:"));
        tracer.is_some_and(|tracer| tracer.trim() != "0")
    })
}
