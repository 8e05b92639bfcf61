//! A bounded sequence of timestamped records in append-only files, which are named `NAME-NUMBER.log`.
//!
//! A file is a sequence of frames. Integers are big-endian.
//!
//! ```text
//! length of the record (4) | CRC-32 of the rest of the frame (4) | Unix milliseconds (8) | record
//! ```
//!
//! A file is read up to its first invalid frame, and is never appended to after one. Records stay in
//! memory until they have been written, so the newest ones can be read even if the disk is full.

use bytes::{BufMut, Bytes};
use kvd_runtime::permissions::private_file_options;
use kvd_runtime::sync::Mutex;
use std::collections::VecDeque;
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind, Write};
use std::ops::RangeInclusive;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

/// The length from which a file is not appended to. Files are read and deleted whole.
const FILE_BYTES: u64 = 256 * 1024;

/// The number of files into which the retention period is divided at least, so that records expire even
/// if they are rare.
const FILES_PER_RETENTION: u64 = 8;

/// The maximum number of files. It matters only if writes keep failing.
const FILES_MAX: usize = 512;

/// The maximum size of the records that have not been written. The oldest are dropped first.
const UNWRITTEN_BYTES_MAX: usize = 512 * 1024;

const HEADER_BYTES: usize = 16;

/// The name and the limits of a journal. The oldest files are deleted once either limit is exceeded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    pub(crate) name: &'static str,
    pub(crate) age_ms: u64,
    pub(crate) bytes: u64,
}

pub(crate) struct Journal {
    dir: PathBuf,
    retention: Retention,
    /// Held while files are changed. `state` is never held during I/O, so that appending cannot block.
    writing: Mutex<()>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Oldest first.
    files: Vec<JournalFile>,
    next_number: u64,
    unwritten: VecDeque<Bytes>,
    unwritten_bytes: usize,
    /// The number of frames that have been removed from `unwritten`.
    removed: u64,
}

#[derive(Clone, Copy)]
struct JournalFile {
    number: u64,
    /// The length of the valid frames.
    valid_bytes: u64,
    /// The length of the file, which is an upper bound after a failed write.
    bytes: u64,
    earliest_ms: u64,
    latest_ms: u64,
}

impl Journal {
    /// Creates a journal without accessing the disk.
    pub(crate) fn new(dir: PathBuf, retention: Retention) -> Self {
        Self { dir, retention, writing: Mutex::default(), state: Mutex::default() }
    }

    /// Finds the existing files, and returns the number of their bytes that are unreadable. Call it before
    /// the first [`Self::write`].
    pub(crate) fn load(&self) -> u64 {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let mut found = Vec::from_iter(entries.filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            let number =
                name.strip_prefix(self.retention.name)?.strip_prefix('-')?.strip_suffix(".log")?;
            Some((number.parse::<u32>().ok()?.into(), entry.metadata().ok()?.len()))
        }));
        found.sort_unstable();

        let files = Vec::from_iter(found.into_iter().map(|(number, bytes)| {
            let mut file = JournalFile::empty(number);
            file.add_frames(&self.read_file(number, self.retention.bytes));
            JournalFile { bytes, ..file }
        }));
        let unreadable = files.iter().map(|file| file.bytes.saturating_sub(file.valid_bytes)).sum();
        let mut state = self.state.lock();
        state.next_number = files.last().map_or(0, |last| last.number + 1);
        state.files = files;
        unreadable
    }

    /// Appends a record in memory.
    pub(crate) fn append(&self, at_ms: u64, record: &[u8]) {
        let mut frame = Vec::with_capacity(HEADER_BYTES + record.len());
        frame.put_u32(record.len() as u32);
        frame.put_u32(0);
        frame.put_u64(at_ms);
        frame.put_slice(record);
        let checksum = crc32fast::hash(&frame[8..]);
        frame[4..8].copy_from_slice(&checksum.to_be_bytes());

        let mut state = self.state.lock();
        state.unwritten_bytes += frame.len();
        state.unwritten.push_back(frame.into());
        while state.unwritten_bytes > UNWRITTEN_BYTES_MAX {
            state.remove_oldest_unwritten();
        }
    }

    /// Writes the appended records. If that fails, the next call retries them in a new file.
    pub(crate) fn write(&self, now_ms: u64) -> io::Result<()> {
        let _writing = self.writing.lock();
        let (frames, end, last, next_number) = {
            let state = self.state.lock();
            let end = state.removed + state.unwritten.len() as u64;
            (
                Vec::from_iter(state.unwritten.iter().cloned()).concat(),
                end,
                state.files.last().copied(),
                state.next_number,
            )
        };
        if frames.is_empty() {
            return Ok(());
        }

        let open = last.filter(|file| self.can_append_to(file, now_ms));
        let mut file = open.unwrap_or(JournalFile::empty(next_number));
        let written = self.append_to_file(&file, &frames);
        file.bytes += frames.len() as u64;
        if written.is_err() && open.is_none() {
            let _ = fs::remove_file(self.path(file.number)); // it may not have been created
            return written;
        }

        let mut state = self.state.lock();
        if written.is_ok() {
            file.add_frames(&frames);
            while state.removed < end {
                state.remove_oldest_unwritten();
            }
        }
        state.files.pop_if(|last| last.number == file.number);
        state.files.push(file);
        state.next_number = file.number + 1;
        written
    }

    fn can_append_to(&self, file: &JournalFile, now_ms: u64) -> bool {
        // An operator may have deleted the file to free disk space.
        let is_unchanged =
            || fs::metadata(self.path(file.number)).is_ok_and(|found| found.len() == file.bytes);
        file.valid_bytes == file.bytes
            && file.bytes < FILE_BYTES
            && now_ms.abs_diff(file.earliest_ms) < self.retention.age_ms / FILES_PER_RETENTION
            && is_unchanged()
    }

    fn append_to_file(&self, file: &JournalFile, frames: &[u8]) -> io::Result<()> {
        let is_new = file.bytes == 0;
        // The parent is not created, because that would bring back a deleted data directory.
        if is_new
            && let Err(error) = DirBuilder::new().mode(0o700).create(&self.dir)
            && error.kind() != ErrorKind::AlreadyExists
        {
            return Err(error);
        }
        let mut options = private_file_options();
        options.write(true).create(is_new).truncate(is_new).append(!is_new);
        options.open(self.path(file.number))?.write_all(frames)
    }

    /// Deletes the files that exceed the retention limits.
    pub(crate) fn expire(&self, now_ms: u64) {
        let _writing = self.writing.lock();
        let expired = {
            let files = &mut self.state.lock().files;
            let (mut bytes, mut count) =
                (files.iter().map(|file| file.bytes).sum::<u64>(), files.len());
            Vec::from_iter(files.extract_if(.., |file| {
                let is_old = file.latest_ms.saturating_add(self.retention.age_ms) < now_ms;
                let is_expired = is_old || bytes > self.retention.bytes || count > FILES_MAX;
                if is_expired {
                    (bytes, count) = (bytes - file.bytes, count - 1);
                }
                is_expired
            }))
        };
        for file in expired {
            let _ = fs::remove_file(self.path(file.number)); // the next start finds the file again
        }
    }

    /// Passes the records of the given times to `visit`, in the order in which they were appended.
    pub(crate) fn read(&self, times_ms: &RangeInclusive<u64>, visit: &mut dyn FnMut(&[u8])) {
        let (files, unwritten) = {
            let state = self.state.lock();
            (state.files.clone(), state.unwritten.clone())
        };
        let overlaps = |file: &JournalFile| {
            file.earliest_ms <= *times_ms.end() && file.latest_ms >= *times_ms.start()
        };
        let written = files
            .into_iter()
            .filter(overlaps)
            .map(|file| self.read_file(file.number, file.valid_bytes).into());
        for frames in written.chain(unwritten) {
            for (_, record) in parse_frames(&frames).filter(|(at_ms, _)| times_ms.contains(at_ms)) {
                visit(record);
            }
        }
    }

    /// Returns the time of the latest record that was written to the newest file with any records.
    pub(crate) fn latest_written_ms(&self) -> Option<u64> {
        self.state.lock().files.iter().rfind(|file| file.valid_bytes > 0).map(|file| file.latest_ms)
    }

    /// Returns as much of the file as can be read, up to `bytes_max`.
    fn read_file(&self, number: u64, bytes_max: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        let file = fs::File::open(self.path(number));
        let _ = file.and_then(|file| io::copy(&mut io::Read::take(file, bytes_max), &mut bytes));
        bytes
    }

    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{}-{number:08}.log", self.retention.name))
    }
}

impl State {
    fn remove_oldest_unwritten(&mut self) {
        self.unwritten_bytes -= self.unwritten.pop_front().map_or(0, |frame| frame.len());
        self.removed += 1;
    }
}

impl JournalFile {
    fn empty(number: u64) -> Self {
        Self { number, valid_bytes: 0, bytes: 0, earliest_ms: u64::MAX, latest_ms: 0 }
    }

    fn add_frames(&mut self, frames: &[u8]) {
        for (at_ms, record) in parse_frames(frames) {
            self.valid_bytes += (HEADER_BYTES + record.len()) as u64;
            self.earliest_ms = self.earliest_ms.min(at_ms);
            self.latest_ms = self.latest_ms.max(at_ms);
        }
    }
}

/// Returns the time and the record of each frame, up to the first invalid one.
fn parse_frames(mut rest: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    std::iter::from_fn(move || {
        let (length, after_length) = rest.split_first_chunk()?;
        let (checksum, after_checksum) = after_length.split_first_chunk()?;
        let checked;
        (checked, rest) =
            after_checksum.split_at_checked(8 + u32::from_be_bytes(*length) as usize)?;
        let (at_ms, record) = checked.split_first_chunk()?;
        (crc32fast::hash(checked) == u32::from_be_bytes(*checksum))
            .then_some((u64::from_be_bytes(*at_ms), record))
    })
    .fuse()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::path::Path;

    const RETENTION: Retention =
        Retention { name: "test", age_ms: 8_000_000, bytes: 4 * FILE_BYTES };

    fn open(dir: &Path) -> Journal {
        let journal = Journal::new(dir.join("history"), RETENTION);
        journal.load();
        journal
    }

    fn append(journal: &Journal, at_ms: u64, bytes: usize) {
        journal.append(at_ms, &at_ms.to_be_bytes().repeat(bytes / 8));
    }

    fn read(journal: &Journal, times_ms: RangeInclusive<u64>) -> Vec<u64> {
        let mut found = Vec::new();
        journal.read(&times_ms, &mut |record| {
            found.push(u64::from_be_bytes(*record.first_chunk().unwrap()))
        });
        found
    }

    fn count_bytes(dir: &Path) -> u64 {
        fs::read_dir(dir.join("history"))
            .unwrap()
            .map(|file| file.unwrap().metadata().unwrap().len())
            .sum()
    }

    #[test]
    fn records_are_read_once_from_disk_and_memory_and_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let journal = open(dir.path());
        append(&journal, 10, 8);
        append(&journal, 5, 8); // the clock was set back
        journal.write(10).unwrap();
        append(&journal, 20, 8);
        assert_eq!(read(&journal, 0..=99), [10, 5, 20]);
        assert_eq!(read(&journal, 5..=9), [5]);

        let journal = open(dir.path());
        append(&journal, 30, 8);
        journal.write(30).unwrap();
        assert_eq!(read(&open(dir.path()), 0..=99), [10, 5, 30]);
    }

    #[test]
    fn oldest_records_are_deleted_by_size_and_by_age() {
        let dir = tempfile::tempdir().unwrap();
        let journal = open(dir.path());
        for at_ms in 0..400 {
            append(&journal, at_ms, 10_000);
            journal.write(at_ms).unwrap();
            journal.expire(at_ms);
            assert!(count_bytes(dir.path()) <= RETENTION.bytes);
        }
        let kept = read(&journal, 0..=999);
        assert!(kept.len() > 70);
        assert_eq!(kept, Vec::from_iter(kept[0]..400));

        for at_ms in (1..=20).map(|step| step * 1_000_000) {
            append(&journal, at_ms, 8);
            journal.write(at_ms).unwrap();
            journal.expire(at_ms);
        }
        assert_eq!(
            read(&journal, 0..=u64::MAX),
            Vec::from_iter((12..=20).map(|step| step * 1_000_000))
        );
    }

    #[test]
    fn newest_records_stay_readable_while_writes_fail_and_are_written_later() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("history"), "not a directory").unwrap();
        let journal = open(dir.path());
        for at_ms in 0..100 {
            append(&journal, at_ms, 10_000);
            assert!(journal.write(at_ms).is_err());
        }
        let kept = read(&journal, 0..=999);
        assert_eq!(kept, Vec::from_iter(100 - (UNWRITTEN_BYTES_MAX / 10_016) as u64..100));

        fs::remove_file(dir.path().join("history")).unwrap();
        journal.write(100).unwrap();
        assert_eq!(read(&open(dir.path()), 0..=999), kept);
    }

    #[test]
    fn recording_continues_after_the_directory_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let journal = open(dir.path());
        append(&journal, 1, 8);
        journal.write(1).unwrap();
        fs::remove_dir_all(dir.path().join("history")).unwrap();
        append(&journal, 2, 8);
        journal.write(2).unwrap();
        assert_eq!(read(&journal, 0..=9), [2]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn damage_costs_only_the_rest_of_its_file(offset in 0..240_usize, mask in 1..=255_u8, truncates: bool) {
            let dir = tempfile::tempdir().unwrap();
            let journal = open(dir.path());
            (0..10).for_each(|at_ms| append(&journal, at_ms, 8));
            journal.write(9).unwrap();
            let mut bytes = fs::read(journal.path(0)).unwrap();
            bytes[offset] ^= mask;
            bytes.truncate(if truncates { offset } else { 240 });
            fs::write(journal.path(0), bytes).unwrap();

            let journal = open(dir.path());
            append(&journal, 99, 8);
            journal.write(99).unwrap();
            let intact = (offset / (HEADER_BYTES + 8)) as u64;
            prop_assert_eq!(read(&open(dir.path()), 0..=u64::MAX), Vec::from_iter((0..intact).chain([99])));
        }
    }
}
