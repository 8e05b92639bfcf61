//! The durable record of damage to the store, from its detection until the node has recovered.
//!
//! Every state is a file in the store directory, so it survives a crash at any point:
//!
//! | File | Meaning |
//! |---|---|
//! | `rebuild-N` | Shard `N` is damaged, and is rebuilt at the next start. |
//! | `rebuilds` | The recent rebuilds, whose number is limited. |
//! | `damaged-ID-NAME` | The original, or a copy, of a file that could not be read completely. |
//! | `new-loss`, `known-keys-loss`, `damaged-unconfirmed`, `damaged-unrecovered` | The [markers](Marker) of a data loss. |

use crate::bit_flip;
use crate::disk::{Disk, DiskFile, is_disk_full_error};
use kvd_core::membership::data_loss::Marker;
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

const PENDING_PREFIX: &str = "rebuild-";
const HISTORY_FILE: &str = "rebuilds";
const RETAINED_PREFIX: &str = "damaged-";

/// The number of times that a shard is rebuilt automatically within 24 hours, and the
/// number of its damaged originals that are retained. Further damage indicates failing hardware.
pub const REBUILDS_MAX: usize = 3;
const REBUILD_WINDOW_MS: u64 = 24 * 3600 * 1000;
/// The size of a file of this module above which the rest is ignored.
const TEXT_BYTES_MAX: u64 = 64 * 1024;

fn marker_file(marker: Marker) -> &'static str {
    match marker {
        Marker::NewLoss => "new-loss",
        Marker::KnownKeys => "known-keys-loss",
        Marker::Unconfirmed => "damaged-unconfirmed",
        Marker::Unrecovered => "damaged-unrecovered",
    }
}

/// The damage that has been found in one store.
#[derive(Debug)]
pub struct DamageLog {
    disk: Arc<dyn Disk>,
    /// The shards that need a rebuild, each with the first sign of its damage.
    pending: Mutex<BTreeMap<usize, String>>,
    /// Whether `damaged-unrecovered` may exist.
    is_unrecovered: AtomicBool,
    /// Whether an open data file had been deleted at the last check.
    uses_deleted_file: AtomicBool,
    corrected_bits: AtomicU64,
    rebuilt_shards: AtomicU64,
}

impl DamageLog {
    /// Loads the state that earlier processes have left on `disk`.
    pub fn open(disk: Arc<dyn Disk>) -> io::Result<Arc<Self>> {
        let names = disk.list()?;
        let mut pending = BTreeMap::new();
        for name in &names {
            let shard = name.strip_prefix(PENDING_PREFIX).and_then(|shard| shard.parse().ok());
            pending.extend(shard.map(|shard| (shard, read_text(&*disk, name))));
        }
        let is_unrecovered = names.iter().any(|name| name == marker_file(Marker::Unrecovered));
        Ok(Arc::new(Self {
            disk,
            pending: Mutex::new(pending),
            is_unrecovered: AtomicBool::new(is_unrecovered),
            uses_deleted_file: AtomicBool::new(false),
            corrected_bits: AtomicU64::new(0),
            rebuilt_shards: AtomicU64::new(0),
        }))
    }

    /// Returns the first shard that needs a rebuild, and the damage that was found in it.
    pub(crate) fn next_pending(&self) -> Option<(usize, String)> {
        self.pending.lock().first_key_value().map(|(shard, reason)| (*shard, reason.clone()))
    }

    /// Returns the damage that the next start will repair. A restart is futile unless that is on disk.
    pub fn next_recorded(&self) -> Option<String> {
        let (shard, reason) = self.next_pending()?;
        self.exists(&format!("{PENDING_PREFIX}{shard}")).then_some(reason)
    }

    /// Returns the number of flipped bits that have been corrected since the store was opened.
    pub fn corrected_bits(&self) -> u64 {
        self.corrected_bits.load(Ordering::Relaxed)
    }

    /// Returns the number of shards that were rebuilt when the store was opened.
    pub fn rebuilt_shards(&self) -> u64 {
        self.rebuilt_shards.load(Ordering::Relaxed)
    }

    /// Returns whether the latest check found that an open data file has been deleted.
    pub fn uses_deleted_file(&self) -> bool {
        self.uses_deleted_file.load(Ordering::Relaxed)
    }

    pub(crate) fn set_uses_deleted_file(&self, is_deleted: bool) {
        self.uses_deleted_file.store(is_deleted, Ordering::Relaxed);
    }

    pub(crate) fn count_corrected_bits(&self, bits: u64) {
        self.corrected_bits.fetch_add(bits, Ordering::Relaxed);
    }

    /// Returns whether a shard may be rebuilt once more without an operator.
    pub(crate) fn may_rebuild(&self, shard: usize, file_name: &str) -> io::Result<bool> {
        let recent = self.recent_rebuilds().into_iter().filter(|(other, _)| *other == shard);
        let retained = self.list_retained()?.into_iter().filter(|name| name.ends_with(file_name));
        Ok(recent.count().max(retained.count()) < REBUILDS_MAX)
    }

    fn recent_rebuilds(&self) -> Vec<(usize, u64)> {
        let parse = |line: &str| {
            let (shard, at_ms) = line.split_once(' ')?;
            Some((shard.parse().ok()?, at_ms.parse().ok()?))
        };
        let text = read_text(&*self.disk, HISTORY_FILE);
        let is_recent =
            |(_, at_ms): &(usize, u64)| at_ms.abs_diff(clock::now_ms()) < REBUILD_WINDOW_MS;
        text.lines().filter_map(parse).filter(is_recent).collect()
    }

    /// Records that the rebuilt file of a shard has replaced the damaged one.
    pub(crate) fn finish_rebuild(&self, shard: usize) -> io::Result<()> {
        let rebuilds = self.recent_rebuilds().into_iter().chain([(shard, clock::now_ms())]);
        let lines = rebuilds.map(|(shard, at_ms)| format!("{shard} {at_ms}\n"));
        self.write_text(HISTORY_FILE, &String::from_iter(lines))?;
        self.remove(&format!("{PENDING_PREFIX}{shard}"))?;
        self.pending.lock().remove(&shard);
        self.rebuilt_shards.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Lets every shard be rebuilt again, unless too many of its originals are retained.
    pub fn forget_rebuilds(&self) -> io::Result<()> {
        self.remove(HISTORY_FILE)
    }

    /// Keeps a damaged file under another name, because it may contain the last copy of a record. The
    /// caller must sync the directory.
    pub(crate) fn retain(&self, name: &str) -> io::Result<()> {
        self.disk
            .rename(name, &format!("{RETAINED_PREFIX}{:08x}-{name}", clock::random_u64() as u32))
    }

    /// Keeps a copy of a damaged file that stays in use. The copy's name depends on its contents, so a
    /// node that finds the same damage at every start has only one.
    pub(crate) fn retain_copy(&self, name: &str) -> io::Result<()> {
        let original = self.disk.open(name)?;
        let mut bytes = vec![0; original.len()? as usize];
        original.read_at(0, &mut bytes)?;
        let copy =
            self.disk.open(&format!("{RETAINED_PREFIX}{:08x}-{name}", crc32fast::hash(&bytes)))?;
        copy.write_at(0, &bytes)?;
        copy.sync()?;
        self.disk.sync_directory()
    }

    /// Returns whether any damaged file or report is retained.
    pub(crate) fn has_retained_files(&self) -> io::Result<bool> {
        Ok(!self.list_retained()?.is_empty())
    }

    fn list_retained(&self) -> io::Result<Vec<String>> {
        Ok(self.disk.list()?.into_iter().filter(|name| name.starts_with(RETAINED_PREFIX)).collect())
    }

    /// Returns the names of the retained originals and copies of damaged files.
    pub fn list_damaged_files(&self) -> io::Result<Vec<String>> {
        let markers = [Marker::Unconfirmed, Marker::Unrecovered].map(marker_file);
        let mut names = self.list_retained()?;
        names.retain(|name| !markers.contains(&name.as_str()));
        names.sort_unstable();
        Ok(names)
    }

    pub(crate) fn delete_damaged_files(&self) -> io::Result<()> {
        self.list_damaged_files()?.iter().try_for_each(|name| self.remove(name))
    }

    /// Returns whether a marker exists. After an I/O error, returns the more cautious result.
    pub fn is_set(&self, marker: Marker) -> bool {
        let name = marker_file(marker);
        match marker {
            Marker::KnownKeys => self.disk.len(name).is_ok(),
            Marker::NewLoss | Marker::Unconfirmed => self.exists(name),
            // Every heartbeat reports this marker, so its absence is cached.
            Marker::Unrecovered => self.is_unrecovered.load(Ordering::Relaxed) && self.exists(name),
        }
    }

    /// Returns the reason for which a marker was set, or `None` if it does not exist.
    pub fn reason_for(&self, marker: Marker) -> Option<String> {
        self.is_set(marker).then(|| read_text(&*self.disk, marker_file(marker)))
    }

    /// Creates a marker. If the disk is full, the file may be left empty.
    pub(crate) fn set(&self, marker: Marker, reason: &str) -> io::Result<()> {
        let name = marker_file(marker);
        match self.write_text(name, reason) {
            Err(error) if is_disk_full_error(&error) && self.exists(name) => {
                self.disk.sync_directory()?;
            }
            written => written?,
        }
        self.is_unrecovered.fetch_or(marker == Marker::Unrecovered, Ordering::Relaxed);
        Ok(())
    }

    pub(crate) fn clear(&self, marker: Marker) -> io::Result<()> {
        self.remove(marker_file(marker))?;
        self.is_unrecovered.fetch_and(marker != Marker::Unrecovered, Ordering::Relaxed);
        Ok(())
    }

    /// Returns whether keys may be missing on every replica, which an operator has yet to acknowledge.
    pub fn is_unrecovered(&self) -> bool {
        self.is_set(Marker::Unrecovered)
    }

    fn exists(&self, name: &str) -> bool {
        !self.disk.len(name).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    fn write_text(&self, name: &str, text: &str) -> io::Result<()> {
        let file = self.disk.open(name)?;
        file.write_at(0, text.as_bytes())?;
        file.set_len(text.len() as u64)?;
        file.sync()?;
        self.disk.sync_directory()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        if self.exists(name) {
            self.disk.remove(name)?;
            self.disk.sync_directory()?;
        }
        Ok(())
    }
}

/// Returns the contents of a file, or nothing if it is unreadable. Only its existence is essential.
fn read_text(disk: &dyn Disk, name: &str) -> String {
    let read = || {
        let mut bytes = vec![0; disk.len(name)?.min(TEXT_BYTES_MAX) as usize];
        disk.open(name)?.read_at(0, &mut bytes).map(|()| bytes)
    };
    String::from_utf8_lossy(&read().unwrap_or_default()).into_owned()
}

/// The handle through which the files of one shard report their damage.
#[derive(Clone, Debug)]
pub(crate) struct DamageReporter {
    pub(crate) log: Arc<DamageLog>,
    pub(crate) shard: usize,
}

impl DamageReporter {
    /// Schedules a rebuild of the shard, and returns the error with which the caller must fail.
    pub(crate) fn report(&self, reason: String) -> io::Error {
        let mut pending = self.log.pending.lock();
        pending.entry(self.shard).or_insert_with(|| {
            let name = format!("{PENDING_PREFIX}{}", self.shard);
            if let Err(error) = self.log.write_text(&name, &reason) {
                tracing::error!(%error, "failed to record that a database file is damaged");
            }
            reason.clone()
        });
        io::Error::new(io::ErrorKind::InvalidData, reason)
    }

    /// Corrects a single flipped bit in `bytes`, which were read from `file` at `offset` and must be
    /// immutable. Returns whether the file now satisfies `is_valid`.
    pub(crate) fn correct_bit(
        &self,
        place: FilePlace<'_>,
        bytes: &mut [u8],
        is_valid: impl Fn(&[u8]) -> bool,
    ) -> bool {
        let Some(at) = bit_flip::correct(bytes, 0..bytes.len(), &is_valid) else { return false };
        let is_corrected = place.write_corrected_byte(at, bytes[at]).is_ok()
            && place.file.read_at(place.offset, bytes).is_ok()
            && is_valid(bytes);
        self.log.count_corrected_bits(is_corrected.into());
        is_corrected
    }
}

/// A position in a file of the store.
#[derive(Clone, Copy)]
pub(crate) struct FilePlace<'a> {
    pub(crate) file: &'a dyn DiskFile,
    pub(crate) name: &'a str,
    pub(crate) offset: u64,
}

impl FilePlace<'_> {
    /// Durably replaces the byte that is `distance` bytes after this position.
    pub(crate) fn write_corrected_byte(self, distance: usize, byte: u8) -> io::Result<()> {
        let offset = self.offset + distance as u64;
        self.file.write_at(offset, &[byte])?;
        self.file.sync()?;
        tracing::warn!(
            file = self.name,
            offset,
            "corrected a flipped bit; check the disk and the memory"
        );
        Ok(())
    }
}
