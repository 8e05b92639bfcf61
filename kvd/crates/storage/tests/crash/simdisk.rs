//! A simulated disk that can lose power. Every file has a durable image (its on-disk contents) and
//! a cached image (its page-cache contents).
//!
//! On power loss, each unsynced sector is independently lost or kept, a prefix of the unsynced
//! directory changes is kept, and a file's length may revert. The cache may write back sectors at
//! any time. As on Linux, a failed sync marks the dirty sectors as clean without writing them.
//!
//! The simulation uses neither a clock nor system randomness, so the same sequence of calls from
//! one thread always produces the same disk state.

mod tests;

use kvd_storage::disk::{
    Disk, DiskFile, DiskSpace, Preallocation, write_zeros, zero_fill_by_pages,
};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;
use test_support::rng::Rng;

/// The sector size in bytes. The disk writes each sector atomically.
const SECTOR: usize = 512;

/// The page size in bytes. A file's durable and cached images share pages using copy-on-write.
const PAGE: usize = 4096;

const SECTORS_PER_PAGE: usize = PAGE / SECTOR;

/// The frequency of spontaneous cache write-backs. On average, one in this many writes triggers a
/// write-back.
const WRITE_BACK_ONE_IN: usize = 16;

/// The maximum time to wait for a thread to reach its breakpoint before the test is considered
/// stuck.
const BREAKPOINT_TIMEOUT: Duration = Duration::from_secs(30);

/// The error number for an I/O error.
pub(crate) const EIO: i32 = 5;
/// The error number for a full disk.
pub(crate) const ENOSPC: i32 = 28;
/// The error number for an exhausted disk quota.
pub(crate) const EDQUOT: i32 = 122;
/// A fake error number. Injecting it makes the disk operation panic instead of returning an error.
pub(crate) const PANIC: i32 = -1;

/// A handle to a simulated disk. All clones refer to the same disk.
#[derive(Clone)]
pub(crate) struct SimDisk(Arc<Mutex<DiskState>>);

#[derive(Default)]
struct DiskState {
    files: BTreeMap<usize, File>,
    files_created: usize,
    names: BTreeMap<String, usize>,
    names_durable: BTreeMap<String, usize>,
    /// The directory changes since the last directory sync, in order.
    names_changed: Vec<DirectoryChange>,
    rng: Option<Rng>,
    dead: bool,
    ignores_syncs: bool,
    preallocation: Option<Preallocation>,
    /// The number of mutating operations performed so far. A power loss is simulated when the count
    /// reaches `crash_at`.
    operations: u64,
    crash_at: Option<u64>,
    faults: Vec<Fault>,
    breakpoints: Vec<Arc<Breakpoint>>,
    /// Whether an injected fault has been triggered.
    fault_triggered: bool,
    capacity: Option<u64>,
    /// The disk quota in bytes. Unlike `capacity`, the quota does not affect the reported free
    /// space.
    quota: Option<u64>,
    allocation: Allocation,
    /// The space that only a snapshot uses, or `None` if there is no snapshot.
    snapshot_bytes: Option<u64>,
}

/// How the file system preallocates a file.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Allocation {
    /// The file occupies its space.
    #[default]
    Real,
    /// The file is sparse until it is written, as on ZFS.
    Sparse,
    /// The file is sparse, and the file system never reports any blocks for a file.
    Unaccounted,
}

enum DirectoryChange {
    Created(String, usize),
    Renamed(String, String),
    Removed(String),
}

/// The kind of a disk operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Operation {
    /// A read from a file.
    Read,
    /// A write to a file.
    Write,
    /// A sync of a file or of the directory.
    Sync,
    /// A query of the free disk space.
    QuerySpace,
}

struct Fault {
    operation: Operation,
    /// The file name filter. The fault affects only files whose names contain this string.
    name_part: String,
    /// The number of matching operations to let succeed before the fault is triggered.
    skip: u64,
    errno: i32,
}

/// A request to pause the threads with one name at their next operation of a given kind.
struct Breakpoint {
    thread: &'static str,
    operation: Operation,
    reached: Sender<()>,
    /// The first thread to arrive takes the receiver, and holds the lock while it is paused.
    resume: Mutex<Option<Receiver<()>>>,
}

/// A handle for controlling a thread that pauses at a breakpoint. Dropping the handle resumes the
/// thread.
pub(crate) struct BreakpointHandle {
    reached: Receiver<()>,
    resume: Sender<()>,
}

impl BreakpointHandle {
    /// Waits until the thread reaches the breakpoint.
    pub(crate) fn wait(&self) {
        self.reached
            .recv_timeout(BREAKPOINT_TIMEOUT)
            .expect("the thread did not reach the breakpoint");
    }

    /// Resumes the thread after [`BreakpointHandle::wait`], and returns once it is running again.
    pub(crate) fn resume(self) {
        drop(self.resume);
        self.reached.recv_timeout(BREAKPOINT_TIMEOUT).expect("the thread did not resume");
    }
}

/// A simulated inode, which holds a file's contents but not its name.
#[derive(Default)]
struct File {
    durable: FileImage,
    cached: FileImage,
    /// The sectors written since the last sync, as one bit mask per page.
    dirty: BTreeMap<usize, u8>,
    /// Every length that the file has had since the last sync. After a crash, the file may have any
    /// of these lengths.
    lengths: Vec<u64>,
}

#[derive(Clone, Default)]
struct FileImage {
    len: u64,
    /// The pages of the image. `None` is a hole, which reads as zeros and uses no space.
    pages: Vec<Option<Arc<[u8; PAGE]>>>,
}

impl SimDisk {
    /// Creates an empty disk. `seed` determines when spontaneous write-backs occur and how writes
    /// are torn.
    pub(crate) fn new(seed: u64) -> Self {
        kvd_runtime::threads::set_parallelism(16); // every test creates a disk before its store
        let state = DiskState { rng: Some(Rng::new(seed)), ..DiskState::default() };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Simulates a power loss, and returns a new disk with the surviving data. All further
    /// operations on this handle fail.
    pub(crate) fn simulate_power_loss(&self, rng: &mut Rng) -> Self {
        let mut state = self.lock_state();
        let default_keep_percent = rng.pick(&[0, 0, 10, 50, 90, 100, 100]);
        let varies_per_file = rng.one_in(3);
        let changes = std::mem::take(&mut state.names_changed);
        let kept = match rng.below(3) {
            0 => 0,
            1 => changes.len(),
            _ => rng.below(changes.len() + 1),
        };
        let mut names = std::mem::take(&mut state.names_durable);
        changes.into_iter().take(kept).for_each(|change| change.apply(&mut names));
        let mut files = std::mem::take(&mut state.files);
        files.retain(|id, _| names.values().any(|named| named == id));
        for file in files.values_mut() {
            let keep = if varies_per_file { rng.pick(&[0, 50, 100]) } else { default_keep_percent };
            file.lose_power(rng, keep);
        }
        state.create_successor(files, names.clone(), names, Vec::new())
    }

    /// Simulates killing the process. The page cache survives, but its dirty data remains unsynced.
    /// Returns a new handle for the restarted process. All further operations on the old handle
    /// fail.
    pub(crate) fn restart(&self) -> Self {
        let mut state = self.lock_state();
        let files = std::mem::take(&mut state.files);
        let names = std::mem::take(&mut state.names);
        let durable = std::mem::take(&mut state.names_durable);
        let changed = std::mem::take(&mut state.names_changed);
        state.create_successor(files, names, durable, changed)
    }

    /// Sets whether syncs report success without making anything durable.
    pub(crate) fn set_ignore_syncs(&self, ignore_syncs: bool) {
        self.lock_state().ignores_syncs = ignore_syncs;
    }

    /// Sets how much space the store allocates in advance.
    pub(crate) fn set_preallocation(&self, preallocation: Preallocation) {
        self.lock_state().preallocation = Some(preallocation);
    }

    /// Schedules a power loss after `operations` more writes, syncs, truncations or directory
    /// changes have succeeded. An interrupted write is torn at a sector boundary.
    pub(crate) fn crash_after(&self, operations: u64) {
        let mut state = self.lock_state();
        state.crash_at = Some(state.operations + operations + 1);
    }

    /// Cancels any power loss scheduled by [`SimDisk::crash_after`], and removes all injected
    /// faults and space limits. Does not undo the effects of earlier failures.
    pub(crate) fn clear_faults(&self) {
        let mut state = self.lock_state();
        state.crash_at = None;
        state.faults.clear();
        (state.capacity, state.quota) = (None, None);
    }

    /// Returns whether the power has failed or an injected fault has been triggered.
    pub(crate) fn has_failed(&self) -> bool {
        let state = self.lock_state();
        state.dead || state.fault_triggered
    }

    /// Injects a write error for files whose names contain `name_part`. The first `skip` matching
    /// writes still succeed. A failed write may be partially applied.
    pub(crate) fn fail_writes(&self, name_part: &str, skip: u64, errno: i32) {
        self.inject_fault(Operation::Write, name_part, skip, errno);
    }

    /// Injects a sync error for files whose names contain `name_part`. The first `skip` matching
    /// syncs still succeed. A failed sync loses the unsynced data. An empty `name_part` matches
    /// every file and also the directory.
    pub(crate) fn fail_syncs(&self, name_part: &str, skip: u64, errno: i32) {
        self.inject_fault(Operation::Sync, name_part, skip, errno);
    }

    /// Injects a read error for files whose names contain `name_part`.
    pub(crate) fn fail_reads(&self, name_part: &str) {
        self.inject_fault(Operation::Read, name_part, 0, EIO);
    }

    /// Sets a breakpoint that pauses the named thread when it next performs a disk operation of the
    /// given kind.
    pub(crate) fn set_breakpoint(
        &self,
        thread: &'static str,
        operation: Operation,
    ) -> BreakpointHandle {
        let (reached, when_reached) = mpsc::channel();
        let (resume_sender, resume) = mpsc::channel();
        let breakpoint =
            Breakpoint { thread, operation, reached, resume: Mutex::new(Some(resume)) };
        self.lock_state().breakpoints.push(Arc::new(breakpoint));
        BreakpointHandle { reached: when_reached, resume: resume_sender }
    }

    /// Blocks the calling thread if a breakpoint is set for this thread and `operation`.
    fn check_breakpoint(&self, operation: Operation) {
        let here = thread::current();
        let matches = |breakpoint: &&Arc<Breakpoint>| {
            breakpoint.operation == operation && here.name() == Some(breakpoint.thread)
        };
        let found = self.lock_state().breakpoints.iter().find(matches).cloned();
        let Some(breakpoint) = found else { return };

        let mut paused = breakpoint.resume.lock();
        let Some(resume) = paused.take() else { return };
        let _ = breakpoint.reached.send(()); // the test may not be waiting
        let _ = resume.recv(); // also returns when the handle is dropped
        self.lock_state().breakpoints.retain(|other| !Arc::ptr_eq(other, &breakpoint));
        let _ = breakpoint.reached.send(());
    }

    /// Sets the capacity of the disk in bytes.
    pub(crate) fn set_capacity(&self, bytes: u64) {
        self.lock_state().capacity = Some(bytes);
    }

    /// Sets a disk quota in bytes. The quota is not reflected in the reported free space.
    pub(crate) fn set_quota(&self, bytes: u64) {
        self.lock_state().quota = Some(bytes);
    }

    /// Sets how files are preallocated.
    pub(crate) fn set_allocation(&self, allocation: Allocation) {
        self.lock_state().allocation = allocation;
    }

    /// Sets whether a snapshot exists. While it does, truncating a file does not free its space.
    pub(crate) fn set_snapshot(&self, exists: bool) {
        self.lock_state().snapshot_bytes = exists.then_some(0);
    }

    /// Returns the space used by all files in bytes, excluding holes.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.lock_state().used_bytes()
    }

    /// Flips one bit in both the durable and the cached image of a file.
    pub(crate) fn flip_bit(&self, name: &str, offset: u64, bit: u8) {
        let mut state = self.lock_state();
        let id = state.names[name];
        let file = state.files.get_mut(&id).expect("every name refers to a file");
        for image in [&mut file.durable, &mut file.cached] {
            let mut byte = [0];
            if offset < image.len {
                image.read(offset, &mut byte);
                image.write(offset, &[byte[0] ^ 1 << bit]);
            }
        }
    }

    /// Returns the current contents of a file.
    pub(crate) fn file_contents(&self, name: &str) -> Vec<u8> {
        let state = self.lock_state();
        let file = &state.files[&state.names[name]];
        let mut bytes = vec![0; file.cached.len as usize];
        file.cached.read(0, &mut bytes);
        bytes
    }

    fn inject_fault(&self, operation: Operation, name_part: &str, skip: u64, errno: i32) {
        let name_part = name_part.to_owned();
        self.lock_state().faults.push(Fault { operation, name_part, skip, errno });
    }

    fn lock_state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock()
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SimDisk")
    }
}

impl DiskState {
    fn create_successor(
        &mut self,
        files: BTreeMap<usize, File>,
        names: BTreeMap<String, usize>,
        names_durable: BTreeMap<String, usize>,
        names_changed: Vec<DirectoryChange>,
    ) -> SimDisk {
        self.dead = true;
        SimDisk(Arc::new(Mutex::new(DiskState {
            files,
            files_created: self.files_created,
            names,
            names_durable,
            names_changed,
            rng: self.rng.take(),
            ignores_syncs: self.ignores_syncs,
            preallocation: self.preallocation,
            capacity: self.capacity,
            quota: self.quota,
            allocation: self.allocation,
            snapshot_bytes: self.snapshot_bytes,
            ..DiskState::default()
        })))
    }

    fn check_alive(&self) -> io::Result<()> {
        if self.dead { Err(io::Error::other("simulated power failure")) } else { Ok(()) }
    }

    /// Increments the count of mutating operations. Returns `true` if the scheduled power loss
    /// interrupts this operation.
    fn begin_operation(&mut self) -> io::Result<bool> {
        self.check_alive()?;
        self.operations += 1;
        self.dead = self.crash_at == Some(self.operations);
        Ok(self.dead)
    }

    /// Counts an atomic operation like [`DiskState::begin_operation`], but returns an error if the
    /// power loss occurs during the operation.
    fn begin_atomic_operation(&mut self) -> io::Result<()> {
        self.begin_operation()?;
        self.check_alive()
    }

    /// Returns an error if an injected fault matches the operation. `id` identifies the file, and
    /// is `None` for an operation on the directory.
    fn check_fault(&mut self, operation: Operation, id: Option<usize>) -> io::Result<()> {
        let (names, faults) = (&self.names, &mut self.faults);
        for fault in faults.iter_mut().filter(|fault| fault.operation == operation) {
            let part = &fault.name_part;
            let mut named = names.iter().filter(|(_, of)| Some(**of) == id);
            if !part.is_empty() && !named.any(|(name, _)| name.contains(part)) {
                continue;
            }
            if fault.skip == 0 {
                self.fault_triggered = true;
                assert!(fault.errno != PANIC, "injected panic");
                return Err(io::Error::from_raw_os_error(fault.errno));
            }
            fault.skip -= 1;
        }
        Ok(())
    }

    fn file(&mut self, id: usize) -> &mut File {
        self.files.get_mut(&id).expect("a file exists as long as its disk")
    }

    fn rng_mut(&mut self) -> &mut Rng {
        self.rng.as_mut().expect("a live disk has an RNG")
    }

    fn used_bytes(&self) -> u64 {
        let files = self.names.values().map(|id| self.files[id].used_bytes());
        files.chain(self.snapshot_bytes).sum()
    }

    /// Returns the number of bytes that can be written before the disk runs out of space, up to
    /// `length`.
    fn writable_bytes(&self, id: usize, offset: u64, length: usize) -> usize {
        let capacities = [self.capacity, self.quota];
        let Some(capacity) = capacities.into_iter().flatten().min() else { return length };
        let mut free = capacity.saturating_sub(self.used_bytes()) / PAGE as u64;
        let pages = &self.files[&id].cached.pages;
        for page in offset as usize / PAGE..(offset as usize + length).div_ceil(PAGE) {
            if pages.get(page).is_none_or(Option::is_none) {
                if free == 0 {
                    return (page * PAGE).saturating_sub(offset as usize);
                }
                free -= 1;
            }
        }
        length
    }

    /// Occasionally writes back some dirty sectors, as a real page cache does.
    fn maybe_write_back(&mut self, id: usize) {
        if !self.rng_mut().one_in(WRITE_BACK_ONE_IN) {
            return;
        }
        let mask = self.rng_mut().next_u64() as u8;
        let from = self.rng_mut().next_u64() as usize;
        let file = self.file(id);
        let Some(last) = file.dirty.last_key_value().map(|(page, _)| *page) else { return };
        let page = file.dirty.range(from % (last + 1)..).next().map(|(page, _)| *page);
        if let Some(page) = page {
            file.write_back(page, mask);
        }
    }
}

impl DirectoryChange {
    fn apply(self, names: &mut BTreeMap<String, usize>) {
        match self {
            Self::Created(name, id) => {
                names.insert(name, id);
            }
            Self::Renamed(from, to) => {
                let id = names.remove(&from).expect("directory changes are applied in order");
                names.insert(to, id);
            }
            Self::Removed(name) => {
                names.remove(&name);
            }
        }
    }
}

impl File {
    fn used_bytes(&self) -> u64 {
        (self.cached.pages.iter().flatten().count() * PAGE) as u64
    }

    fn write(&mut self, offset: u64, data: &[u8]) {
        let (old, new) = (self.cached.len, offset + data.len() as u64);
        if new > old {
            // A write extends the file gradually, so a crash can leave an intermediate length.
            let between = (old + (new - old) / 2).next_multiple_of(SECTOR as u64).min(new);
            self.lengths.extend([between, new]);
        }
        self.cached.write(offset, data);
        self.mark_dirty(offset, offset + data.len() as u64);
    }

    fn set_len(&mut self, len: u64) {
        // Truncated data may still be on the disk after a crash.
        self.mark_dirty(len, self.cached.len);
        self.lengths.push(len);
        self.cached.set_len(len);
    }

    fn mark_dirty(&mut self, from: u64, to: u64) {
        if from >= to {
            return;
        }
        let (first, last) = (from as usize / SECTOR, (to as usize - 1) / SECTOR);
        for page in first / SECTORS_PER_PAGE..=last / SECTORS_PER_PAGE {
            let start = first.saturating_sub(page * SECTORS_PER_PAGE);
            let end = (last - page * SECTORS_PER_PAGE).min(SECTORS_PER_PAGE - 1);
            let mask = (0xff_u8 << start) & (0xff_u8 >> (SECTORS_PER_PAGE - 1 - end));
            *self.dirty.entry(page).or_default() |= mask;
        }
    }

    fn sync(&mut self) {
        for (page, mask) in std::mem::take(&mut self.dirty) {
            copy_sectors(&self.cached, &mut self.durable, page, mask);
        }
        self.lengths.clear();
        self.durable.set_len(self.cached.len);
    }

    /// Simulates page-cache eviction by reloading all clean sectors from the file's durable image.
    fn evict_cached(&mut self) {
        for page in 0..self.cached.pages.len() {
            let dirty = self.dirty.get(&page).copied().unwrap_or(0);
            copy_sectors(&self.durable, &mut self.cached, page, !dirty);
        }
    }

    /// Copies the dirty sectors in `mask` to the durable image, without syncing the file.
    fn write_back(&mut self, page: usize, mask: u8) {
        let Some(dirty) = self.dirty.get_mut(&page) else { return };
        let mask = mask & *dirty;
        *dirty &= !mask;
        if *dirty == 0 {
            self.dirty.remove(&page);
        }
        copy_sectors(&self.cached, &mut self.durable, page, mask);
    }

    fn lose_power(&mut self, rng: &mut Rng, keep_percent: usize) {
        for (page, dirty) in std::mem::take(&mut self.dirty) {
            let kept = (0..SECTORS_PER_PAGE).filter(|_| rng.below(100) < keep_percent);
            let mask = kept.fold(0, |mask, sector| mask | 1 << sector);
            copy_sectors(&self.cached, &mut self.durable, page, mask & dirty);
        }
        let lengths = std::mem::take(&mut self.lengths);
        let len = match rng.below(3) {
            0 => self.durable.len,
            1 => self.cached.len,
            _ if lengths.is_empty() => self.durable.len,
            _ => rng.pick(&lengths),
        };
        self.durable.set_len(len);
        self.cached = self.durable.clone();
    }
}

impl FileImage {
    fn read(&self, offset: u64, out: &mut [u8]) {
        let mut offset = offset as usize;
        let mut out = out;
        while !out.is_empty() {
            let (page, at) = (offset / PAGE, offset % PAGE);
            let (now, rest) = out.split_at_mut(out.len().min(PAGE - at));
            match self.pages.get(page).and_then(Option::as_ref) {
                Some(page) => now.copy_from_slice(&page[at..at + now.len()]),
                None => now.fill(0),
            }
            offset += now.len();
            out = rest;
        }
    }

    fn write(&mut self, offset: u64, data: &[u8]) {
        self.len = self.len.max(offset + data.len() as u64);
        let (mut offset, mut data) = (offset as usize, data);
        while !data.is_empty() {
            let (page, at) = (offset / PAGE, offset % PAGE);
            let (now, rest) = data.split_at(data.len().min(PAGE - at));
            let page = self.page(page);
            if at == 0 && now == shared_zero_page().as_slice() {
                *page = Some(Arc::clone(shared_zero_page())); // zero-filled files share one page
            } else {
                let bytes =
                    Arc::make_mut(page.get_or_insert_with(|| Arc::clone(shared_zero_page())));
                bytes[at..at + now.len()].copy_from_slice(now);
            }
            offset += now.len();
            data = rest;
        }
    }

    fn set_len(&mut self, len: u64) {
        // Write-back may have stored sectors beyond the end of the image.
        self.pages.truncate((len as usize).div_ceil(PAGE));
        let at = len as usize % PAGE;
        if at != 0
            && let Some(Some(page)) = self.pages.get_mut(len as usize / PAGE)
        {
            Arc::make_mut(page)[at..].fill(0);
        }
        self.len = len;
    }

    fn page(&mut self, page: usize) -> &mut Option<Arc<[u8; PAGE]>> {
        if self.pages.len() <= page {
            self.pages.resize(page + 1, None);
        }
        &mut self.pages[page]
    }
}

/// Copies the sectors selected by `mask` within page `page` from the image `from` to the image
/// `to`. Does not change the length of either image.
fn copy_sectors(from: &FileImage, to: &mut FileImage, page: usize, mask: u8) {
    let source = from.pages.get(page).and_then(Option::as_ref);
    match mask {
        0 => {}
        u8::MAX => *to.page(page) = source.cloned(),
        _ => {
            let source = source.unwrap_or(shared_zero_page());
            let target = to.page(page).get_or_insert_with(|| Arc::clone(shared_zero_page()));
            let target = Arc::make_mut(target);
            for sector in (0..SECTORS_PER_PAGE).filter(|sector| mask >> sector & 1 == 1) {
                let bytes = sector * SECTOR..(sector + 1) * SECTOR;
                target[bytes.clone()].copy_from_slice(&source[bytes]);
            }
        }
    }
}

fn shared_zero_page() -> &'static Arc<[u8; PAGE]> {
    static ZEROS: std::sync::OnceLock<Arc<[u8; PAGE]>> = std::sync::OnceLock::new();
    ZEROS.get_or_init(|| Arc::new([0; PAGE]))
}

impl Disk for SimDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let state = self.lock_state();
        state.check_alive()?;
        Ok(state.names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.lock_state();
        state.check_alive()?;
        let id = match state.names.get(name) {
            Some(id) => *id,
            None => {
                state.begin_atomic_operation()?;
                state.files_created += 1;
                let id = state.files_created;
                state.files.insert(id, File::default());
                state.names.insert(name.to_owned(), id);
                state.names_changed.push(DirectoryChange::Created(name.to_owned(), id));
                id
            }
        };
        Ok(Box::new(SimFile { disk: self.clone(), id }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.lock_state();
        state.begin_atomic_operation()?;
        let id = state.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        state.names.insert(to.to_owned(), id);
        state.names_changed.push(DirectoryChange::Renamed(from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.lock_state();
        state.begin_atomic_operation()?;
        state.names.remove(name).ok_or(io::ErrorKind::NotFound)?;
        state.names_changed.push(DirectoryChange::Removed(name.to_owned()));
        Ok(())
    }

    fn sync_directory(&self) -> io::Result<()> {
        let mut state = self.lock_state();
        state.begin_atomic_operation()?;
        state.check_fault(Operation::Sync, None)?;
        if !state.ignores_syncs {
            state.names_durable = state.names.clone();
            state.names_changed.clear();
        }
        Ok(())
    }

    fn len(&self, name: &str) -> io::Result<u64> {
        let state = self.lock_state();
        state.check_alive()?;
        let id = state.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(state.files[id].cached.len)
    }

    fn allocated_bytes(&self, name: &str) -> io::Result<u64> {
        let (len, state) = (self.len(name)?, self.lock_state());
        Ok(match state.allocation {
            Allocation::Real => len,
            Allocation::Sparse => {
                state.names.get(name).map_or(0, |id| state.files[id].used_bytes())
            }
            Allocation::Unaccounted => 0,
        })
    }

    fn disk_space(&self) -> DiskSpace {
        let state = self.lock_state();
        let known = |total_bytes: u64| DiskSpace {
            total_bytes,
            free_bytes: total_bytes.saturating_sub(state.used_bytes()),
            root_reserved_bytes: 0,
        };
        let space = state.capacity.map_or(DiskSpace::default(), known);
        drop(state);
        self.check_breakpoint(Operation::QuerySpace); // pause after reading, so the result can become stale
        space
    }

    fn preallocation(&self) -> Preallocation {
        self.lock_state().preallocation.unwrap_or(Preallocation::Full)
    }

    fn location(&self) -> String {
        "a simulated disk".to_owned()
    }
}

#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    id: usize,
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        let mut state = self.disk.lock_state();
        state.check_alive()?;
        Ok(state.file(self.id).cached.len)
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let mut state = self.disk.lock_state();
        state.check_alive()?;
        state.check_fault(Operation::Read, Some(self.id))?;
        let file = state.file(self.id);
        if offset + out.len() as u64 > file.cached.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        file.cached.read(offset, out);
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.disk.check_breakpoint(Operation::Write);
        let mut state = self.disk.lock_state();
        let torn = state.begin_operation()?;
        let failed = state.check_fault(Operation::Write, Some(self.id));
        let space = state.writable_bytes(self.id, offset, data.len());
        let mut written = space;
        if torn || failed.is_err() {
            // A torn write keeps a prefix of whole sectors.
            let sectors = state.rng_mut().below(data.len() / SECTOR + 1);
            let to_sector = SECTOR - offset as usize % SECTOR;
            let prefix = if sectors == 0 { 0 } else { to_sector + (sectors - 1) * SECTOR };
            written = written.min(prefix);
        }
        state.file(self.id).write(offset, &data[..written]);
        state.check_alive()?;
        failed?;
        if space < data.len() {
            state.fault_triggered = true;
            let errno = if state.quota.is_some() { EDQUOT } else { ENOSPC };
            return Err(io::Error::from_raw_os_error(errno));
        }
        state.maybe_write_back(self.id);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.disk.lock_state();
        state.begin_atomic_operation()?;
        let file = state.file(self.id);
        let used_before = file.used_bytes();
        file.set_len(len);
        let freed = used_before - file.used_bytes();
        state.snapshot_bytes = state.snapshot_bytes.map(|bytes| bytes + freed);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.check_breakpoint(Operation::Sync);
        let mut state = self.disk.lock_state();
        state.begin_atomic_operation()?;
        let failed = state.check_fault(Operation::Sync, Some(self.id));
        let ignore_syncs = state.ignores_syncs;
        let file = state.file(self.id);
        if failed.is_err() {
            file.dirty.clear(); // like Linux, mark the sectors clean without writing them
        } else if !ignore_syncs {
            file.sync();
        }
        failed
    }

    fn evict_cached(&self) -> io::Result<()> {
        let mut state = self.disk.lock_state();
        state.check_alive()?;
        state.file(self.id).evict_cached();
        Ok(())
    }

    fn zero_fill(&self, len: u64) -> io::Result<()> {
        zero_fill_by_pages(self, len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        if self.disk.lock_state().allocation == Allocation::Real {
            return write_zeros(self, len);
        }
        self.set_len(0).and_then(|()| self.set_len(len))
    }

    fn can_grow(&self, more: u64) -> io::Result<bool> {
        let mut state = self.disk.lock_state();
        state.check_alive()?;
        let len = state.file(self.id).cached.len;
        Ok(state.writable_bytes(self.id, len, more as usize) == more as usize)
    }
}
