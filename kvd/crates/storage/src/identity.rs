//! The data directory: locking, node identity, incarnations and boot IDs.
//!
//! The node identity is stored both in `identity.toml` and in the database's `meta` table, and the
//! two must match. The `LOCK` file excludes other processes and contains the owner's process ID.
//!
//! # Incarnations
//!
//! A node that may have lost writes must not reuse the actor IDs under which it created those
//! writes. An incarnation is therefore reused only after a clean shutdown, and only if no files
//! have since been restored from a backup. As its last step, a clean shutdown writes the same
//! random marker (the stop mark) to the identity file and the database. If the node finds matching
//! markers at the next startup, it removes them and may resume the incarnation.
//!
//! A node cannot detect locally that its entire directory has been restored from a backup. It
//! therefore always starts with a new incarnation. It resumes the previous incarnation only after
//! all peers or all witnesses confirm that they have not recorded a higher start count for it
//! ([`kvd_core::membership::start`]).
//!
//! # Detecting data loss
//!
//! At every startup, the node also writes a new random boot ID to the identity file and the
//! database. If the stored boot IDs differ, either the identity file or the database was restored
//! from a backup, and acknowledged writes may be missing. Writes may also be missing if the WAL is
//! corrupt, the database is missing, or peers have recorded a higher start count or WAL position
//! for the node than it has on disk. In all of these cases, a data-loss flag is persisted until the
//! node is back in sync with the other replicas ([`kvd_core::membership::data_loss`]).

use crate::damage::DamageLog;
use crate::shards::is_shard_file;
use kvd_core::id::{Incarnation, Uid};
use kvd_core::membership::data_loss::{Damage, Write};
use kvd_core::membership::feature::Level;
use kvd_core::membership::start::StartAnnouncement;
use kvd_runtime::clock;
use kvd_runtime::permissions::{create_private_dir, private_file_options, restrict_to_owner};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// The newest supported format version of the data directory. All older versions can be read.
///
/// - Version 1 has no boot IDs.
/// - Version 3 keeps large records in log segments, which older releases would wrongly recycle.
/// - Version 4 adds sorted runs, which older releases would ignore.
///
/// Above version 4, the format version increases by one with each cluster protocol level that is
/// activated. The version thus encodes the active level, and the identity file needs no separate
/// field for it. A build that does not support the active level sees an unknown format version and
/// refuses to open the directory.
pub const FORMAT: u32 = format_for_level(Level::NEWEST);

/// The format version of a data directory in which no protocol level has been activated.
const BASE_FORMAT: u32 = 4;

/// The protocol level of a data directory in the base format.
pub(crate) const BASE_LEVEL: Level = Level(2);

/// The protocol level from which sorted runs are stored in separate files.
pub(crate) const RUN_FILES_LEVEL: Level = Level(11);

const fn format_for_level(level: Level) -> u32 {
    BASE_FORMAT + level.0.saturating_sub(BASE_LEVEL.0)
}

const LOCK_FILE: &str = "LOCK";
const IDENTITY_FILE: &str = "identity.toml";
/// The name of the directory that exists in the root of every new ext4 volume.
const LOST_AND_FOUND: &str = "lost+found";
/// The subdirectory that contains the log and the database.
pub const STORE_DIR: &str = "store";
/// The subdirectory that contains the values that were removed after a rollback.
pub const QUARANTINE_DIR: &str = "quarantine";
/// The subdirectory that contains the node's events and samples.
pub const HISTORY_DIR: &str = "history";

/// An error that prevents a data directory from being used.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// Another process holds the directory's lock.
    #[error(
        "data directory {0} is locked by another kvd process; stop that process, or use a \
         different --data-dir"
    )]
    Locked(PathBuf),
    /// The directory contains files that do not belong to kvd.
    #[error(
        "{0} is not a kvd data directory: it contains {1} but no {IDENTITY_FILE}; use an empty \
         or new --data-dir"
    )]
    NotDataDirectory(PathBuf, String),
    /// The directory contains files from two different nodes.
    #[error(
        "data directory {path} contains files from two nodes: {IDENTITY_FILE} belongs to node \
         {outside}, but the database belongs to node {inside}; nothing was discarded; restore the \
         files of a single node, or {advice}"
    )]
    NodeMismatch {
        /// The path of the data directory.
        path: PathBuf,
        /// The node UID in the identity file.
        outside: Uid,
        /// The node UID in the database.
        inside: Uid,
        /// The procedure that applies if the right files are not available.
        advice: String,
    },
    /// A database file is missing or empty.
    #[error(
        "data directory {0} contains {IDENTITY_FILE}, but {STORE_DIR}/{1} is missing or empty; \
         no data was discarded; restore that file, or to continue without its records, run: kvd \
         salvage --data-dir {0}"
    )]
    DatabaseMissing(PathBuf, String),
    /// The directory was written by a newer release of kvd.
    #[error(
        "data directory {path} has format version {found}, but this release supports only \
         versions 1 to {FORMAT}; use the kvd release that wrote it, or if no newer release has run \
         here, delete {IDENTITY_FILE} and run: kvd salvage --data-dir {path}"
    )]
    Format {
        /// The path of the data directory.
        path: PathBuf,
        /// The format version found in the identity file.
        found: u32,
    },
    /// The identity file is corrupt, or is missing although a store exists.
    #[error(
        "cannot read {dir}/{IDENTITY_FILE}: {1}; the store is unchanged; to recreate the file from the \
         store, run: kvd salvage --data-dir {dir}",
        dir = .0.display()
    )]
    Corrupt(PathBuf, String),
    /// The identity file cannot be recreated.
    #[error(
        "cannot recreate {dir}/{IDENTITY_FILE}: {STORE_DIR}/ has no readable database files of a single \
         node; nothing was changed; start with an empty --data-dir, and replace the node: kvctl \
         nodes replace NAME --dead --with NEW=HOST:PORT",
        dir = .0.display()
    )]
    NoOwner(PathBuf),
    /// An I/O operation on the directory or one of its files failed.
    #[error("failed to {action} {path}")]
    Io {
        /// The path of the affected file or directory.
        path: PathBuf,
        /// The operation that failed, as a verb phrase.
        action: &'static str,
        /// The error returned by the operating system.
        source: io::Error,
    },
}

/// The contents of `identity.toml`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    format: u32,
    uid: String,
    incarnation: String,
    /// The number of times that the node has started.
    starts: u64,
    /// The random clean-shutdown marker, which is written to both the identity file and the
    /// database at shutdown and removed at the next startup.
    stop_mark: Option<String>,
    /// Whether the database has been created. This is `false` only until the node's first startup
    /// creates the database.
    born: bool,
    /// The boot IDs that a database shard may validly contain. Normally this is only the ID from
    /// the most recent startup. While a new ID is being written to the shards, their previous IDs
    /// are listed too. The list is empty if the node last ran a release that predates boot IDs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    lives: Vec<String>,
    /// Whether acknowledged writes may be missing and have not been recovered from other replicas
    /// yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    lost_data: bool,
}

/// A locked data directory and the identity of the node that owns it.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    identity: IdentityFile,
    uid: Uid,
    /// The incarnation currently in use.
    incarnation: Incarnation,
    /// The new incarnation that was generated when this process started.
    new_incarnation: Incarnation,
    /// The incarnation from before the restart, if it may still be resumed. It is set if the last
    /// shutdown was clean, and cleared once peers have confirmed or rejected the incarnation.
    resumable: Option<Incarnation>,
    /// The WAL position that was recovered at startup.
    recovered_position: u64,
    lock: File,
}

impl Drop for DataDirectory {
    fn drop(&mut self) {
        // Closing the file is not sufficient, because a child process shares the lock until it calls exec.
        let _ = self.lock.unlock();
    }
}

impl DataDirectory {
    /// Locks the directory at `path`, creating it if necessary, and reads the node's identity. The
    /// store then calls [`DataDirectory::begin_boot`] once it has read the database.
    pub fn open(path: &Path) -> Result<Self, DirectoryError> {
        create_private_dir(path).map_err(io_error_mapper(path, "create the data directory"))?;
        if let Ok(parent) = path.canonicalize().map(|path| path.join("..")) {
            let synced = File::open(&parent).and_then(|parent| parent.sync_all());
            synced.map_err(io_error_mapper(path, "sync the parent of the data directory"))?;
        }
        let lock = lock_directory(path)?;
        let identity = match read_identity(path)? {
            Some(identity) => identity,
            None => new_identity(path)?,
        };
        let directory = Self::with_identity(path, lock, identity)?;
        // Change permissions only now that the directory is known to belong to a node.
        restrict_to_owner(path, is_node_file);
        if directory.is_new() {
            directory.write_identity()?; // must be durable before a database refers to this node
        }
        Ok(directory)
    }

    /// Recreates the identity file in `path` if it is corrupt or missing, and returns whether it did.
    /// `read_owner` returns the node's UID and protocol level according to its store.
    ///
    /// The old file may have recorded a data loss, and the store may be an older copy, so the node
    /// starts as one that has lost data.
    pub fn recreate_identity(
        path: &Path,
        damage: &DamageLog,
        read_owner: impl FnOnce() -> Option<(Uid, Level)>,
    ) -> Result<bool, DirectoryError> {
        match Self::open(path) {
            Err(DirectoryError::Corrupt(..)) => {}
            opened => return opened.map(|_| false),
        }
        let lock = lock_directory(path)?;
        let (uid, level) = read_owner().ok_or_else(|| DirectoryError::NoOwner(path.to_owned()))?;
        let identity = IdentityFile {
            format: format_for_level(level),
            uid: uid.to_string(),
            born: true,
            ..IdentityFile::generate()
        };
        let mut directory = Self::with_identity(path, lock, identity)?;
        directory.record_damage(damage, Damage::ReplacedFiles, "identity.toml was recreated")?;
        Ok(true)
    }

    fn with_identity(
        path: &Path,
        lock: File,
        identity: IdentityFile,
    ) -> Result<Self, DirectoryError> {
        let uid = parse_hex(path, &identity.uid).map(Uid)?;
        let incarnation = parse_hex(path, &identity.incarnation).map(Incarnation)?;
        Ok(Self {
            path: path.to_owned(),
            recovered_position: 0,
            identity,
            uid,
            incarnation,
            new_incarnation: incarnation,
            resumable: None,
            lock,
        })
    }

    /// Generates a new boot ID at startup, after checking the clean-shutdown marker and the
    /// per-shard boot IDs that were read from the database. The previous incarnation may be resumed
    /// only if the marker matches the one in the identity file.
    ///
    /// Returns the new boot ID. The caller must write it to every database shard and then call
    /// [`DataDirectory::finish_boot`].
    pub fn begin_boot(
        &mut self,
        damage: &DamageLog,
        database_mark: Option<u128>,
        boot_ids: &[Option<u128>],
    ) -> Result<u128, DirectoryError> {
        let identity_mark = self.identity.stop_mark.take();
        let identity_mark = identity_mark.and_then(|mark| u128::from_str_radix(&mark, 16).ok());
        let ended_cleanly = identity_mark.is_some() && identity_mark == database_mark;
        self.resumable = ended_cleanly.then_some(self.incarnation);
        let known =
            |boot_id: &Option<u128>| self.identity.lives.contains(&format_boot_id(*boot_id));
        if self.identity.born {
            // The mark is written to the database first and removed from the identity file first. A
            // mark that is only in the identity file therefore means that the database was
            // replaced.
            let replaced = identity_mark.is_some() && !ended_cleanly;
            if replaced || (!self.identity.lives.is_empty() && !boot_ids.iter().all(known)) {
                self.record_damage(
                    damage,
                    Damage::ReplacedFiles,
                    "the database or identity.toml was rebuilt or restored from an older copy",
                )?;
            }
            self.begin_incarnation();
        }
        let boot_id = clock::random_u128();
        // After a crash while the shards are being updated, the next start may find any of these
        // IDs.
        let accepted_ids = boot_ids.iter().copied().chain([Some(boot_id)]);
        let accepted_ids: BTreeSet<String> = accepted_ids.map(format_boot_id).collect();
        self.identity.lives = accepted_ids.into_iter().collect();
        self.identity.born = true;
        self.identity.starts += 1;
        self.write_identity()?;
        Ok(boot_id)
    }

    /// Returns whether the node has completed startup before, in which case a WAL must exist. Must
    /// be called before [`DataDirectory::begin_boot`].
    pub fn has_booted(&self) -> bool {
        self.identity.born
            && matches!(&self.identity.lives[..], [boot_id] if *boot_id != format_boot_id(None))
    }

    /// Records that `boot_id` has been written to every database shard and that the WAL exists.
    /// After this call, a shard with an earlier boot ID is treated as having been restored from a
    /// backup.
    pub fn finish_boot(&mut self, boot_id: u128) -> Result<(), DirectoryError> {
        self.identity.lives = vec![format_boot_id(Some(boot_id))];
        self.write_identity()
    }

    /// Records that the entire database is missing. The node then starts with a new database and a
    /// new incarnation.
    pub fn mark_wiped(&mut self, damage: &DamageLog) -> Result<(), DirectoryError> {
        self.begin_incarnation();
        self.identity.born = false;
        self.record_damage(
            damage,
            Damage::ReplacedFiles,
            "the store directory is empty, but this node previously had a database",
        )
    }

    /// Discards the clean-shutdown marker, so that the previous incarnation cannot be resumed. The
    /// change becomes durable when a data loss is recorded.
    pub(crate) fn discard_stop_mark(&mut self) {
        self.identity.stop_mark = None;
    }

    /// Persists a loss that was detected while the store was being opened.
    pub(crate) fn record_damage(
        &mut self,
        log: &DamageLog,
        damage: Damage,
        reason: &str,
    ) -> Result<(), DirectoryError> {
        for write in damage.writes(self.identity.lost_data) {
            self.apply(log, write, reason)?;
        }
        tracing::error!(
            why = reason,
            "possible loss of acknowledged writes; this node does not count toward read quorums \
             until it is back in sync"
        );
        Ok(())
    }

    /// Performs a write of the data-loss state machine. A marker stores `reason`.
    pub fn apply(
        &mut self,
        log: &DamageLog,
        write: Write,
        reason: &str,
    ) -> Result<(), DirectoryError> {
        let written = match write {
            Write::SetFlag => return self.persist_data_loss_flag(true),
            Write::ClearFlag => return self.persist_data_loss_flag(false),
            Write::StartCount(count) => {
                self.begin_incarnation();
                self.identity.starts = count;
                return self.write_identity();
            }
            Write::Set(marker) => log.set(marker, reason),
            Write::Clear(marker) => log.clear(marker),
            Write::DeleteDamagedFiles => log.delete_damaged_files(),
        };
        written
            .map_err(io_error_mapper(&self.path.join(STORE_DIR), "record the data-loss state in"))
    }

    /// Leaves the flag unchanged in memory if the write fails, so that a retry is not skipped.
    fn persist_data_loss_flag(&mut self, is_set: bool) -> Result<(), DirectoryError> {
        let was_set = std::mem::replace(&mut self.identity.lost_data, is_set);
        self.write_identity().inspect_err(|_| self.identity.lost_data = was_set)
    }

    /// Returns whether acknowledged writes may be missing.
    pub fn has_lost_data(&self) -> bool {
        self.identity.lost_data
    }

    /// Returns the previous incarnation if it can still be resumed.
    pub fn resumable_incarnation(&self) -> Option<Incarnation> {
        self.resumable
    }

    /// Resumes the previous incarnation and returns it, or returns `None` if it cannot be resumed.
    /// Call this only after the incarnation's witnesses have confirmed that they have not recorded a higher
    /// start count for this node.
    pub fn resume_incarnation(&mut self) -> Option<Incarnation> {
        self.incarnation = self.resumable.take()?;
        Some(self.incarnation)
    }

    /// Prevents the previous incarnation from being resumed.
    pub fn abandon_previous_incarnation(&mut self) {
        self.resumable = None;
    }

    /// Switches to a new incarnation without announcing a new start, and returns it. Nothing needs to be
    /// persisted, because only a clean shutdown lets a later start resume an incarnation.
    pub fn replace_incarnation(&mut self) -> Incarnation {
        (self.resumable, self.incarnation) = (None, Incarnation(clock::random_u128()));
        self.incarnation
    }

    /// Sets the log position that was recovered at startup.
    pub fn set_recovered_position(&mut self, position: u64) {
        self.recovered_position = position;
    }

    fn begin_incarnation(&mut self) {
        self.new_incarnation = Incarnation(clock::random_u128());
        self.incarnation = self.new_incarnation;
        self.identity.incarnation = self.new_incarnation.to_string();
    }

    /// Records a clean shutdown, so that the node may resume its current incarnation after a
    /// restart. All data must be durable, and the clean-shutdown marker `mark` must already have
    /// been written to the database.
    pub fn record_clean_shutdown(&mut self, mark: u128) -> Result<(), DirectoryError> {
        self.identity.incarnation = self.incarnation.to_string();
        self.identity.stop_mark = Some(format!("{mark:032x}"));
        self.write_identity()
    }

    /// Returns the cluster's active protocol level.
    pub fn protocol_level(&self) -> Level {
        Level(BASE_LEVEL.0 + self.identity.format - BASE_FORMAT)
    }

    /// Persists the cluster's active protocol level. After this call, builds that do not support
    /// `level` refuse to open the data directory.
    pub fn set_protocol_level(&mut self, level: Level) -> Result<(), DirectoryError> {
        let before = std::mem::replace(&mut self.identity.format, format_for_level(level));
        self.write_identity().inspect_err(|_| self.identity.format = before)
    }

    /// Returns the UID of the node that owns this directory.
    pub fn uid(&self) -> Uid {
        self.uid
    }

    /// Returns the node's current incarnation.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Returns the startup information that this node announces until it knows of a loss.
    pub fn start(&self) -> StartAnnouncement {
        StartAnnouncement {
            count: self.identity.starts,
            incarnation: self.new_incarnation,
            recovered: self.recovered_position,
            knows_loss: false,
        }
    }

    /// Returns whether the directory is new, meaning that its database has not been created yet.
    pub fn is_new(&self) -> bool {
        !self.identity.born
    }

    /// Returns whether the identity file contains a clean-shutdown marker.
    /// [`DataDirectory::begin_boot`] removes the marker.
    pub fn has_stop_mark(&self) -> bool {
        self.identity.stop_mark.is_some()
    }

    /// Returns the path of the data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces the identity file atomically, so that a crash leaves either the old or the new
    /// version.
    fn write_identity(&self) -> Result<(), DirectoryError> {
        let target = self.path.join(IDENTITY_FILE);
        let temporary = self.path.join("identity.toml.new");
        let text = toml::to_string(&self.identity).expect("a flat struct is valid TOML");
        let write = || -> io::Result<()> {
            let mut file =
                private_file_options().write(true).create(true).truncate(true).open(&temporary)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&temporary, &target)?;
            File::open(&self.path)?.sync_all()
        };
        write().map_err(io_error_mapper(&target, "write"))
    }
}

/// Returns whether a file or subdirectory with this name belongs in a kvd data directory.
fn is_node_file(name: &str) -> bool {
    let is_audit_log = name.starts_with("audit.") && name.ends_with(".jsonl");
    is_audit_log
        || name.starts_with(IDENTITY_FILE)
        || [LOCK_FILE, STORE_DIR, QUARANTINE_DIR, HISTORY_DIR, LOST_AND_FOUND].contains(&name)
}

/// Formats a boot ID for the identity file. A new database has no boot ID, which is written as
/// `none`.
fn format_boot_id(boot_id: Option<u128>) -> String {
    boot_id.map_or_else(|| "none".into(), |boot_id| format!("{boot_id:032x}"))
}

fn lock_directory(path: &Path) -> Result<File, DirectoryError> {
    let file = path.join(LOCK_FILE);
    let lock = private_file_options().create(true).truncate(false).write(true).open(&file);
    let lock = lock.map_err(io_error_mapper(&file, "open the lock file"))?;
    match lock.try_lock() {
        Ok(()) => {
            let process_id = format!("{}\n", std::process::id());
            let written = lock.set_len(0).and_then(|()| (&lock).write_all(process_id.as_bytes()));
            match written {
                // The process ID is informational, and the reserve has not been released yet.
                Err(error) if crate::disk::is_disk_full_error(&error) => Ok(lock),
                written => {
                    written.map(|()| lock).map_err(io_error_mapper(&file, "write the lock file"))
                }
            }
        }
        Err(TryLockError::WouldBlock) => Err(DirectoryError::Locked(path.to_owned())),
        Err(TryLockError::Error(source)) => Err(io_error_mapper(&file, "lock")(source)),
    }
}

fn read_identity(path: &Path) -> Result<Option<IdentityFile>, DirectoryError> {
    let file = path.join(IDENTITY_FILE);
    let text = match fs::read_to_string(&file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            return Err(DirectoryError::Corrupt(path.to_owned(), error.to_string()));
        }
        Err(error) => return Err(io_error_mapper(&file, "read")(error)),
    };
    let identity: IdentityFile = toml::from_str(&text)
        .map_err(|error| DirectoryError::Corrupt(path.to_owned(), error.message().to_owned()))?;
    match identity.format {
        1..=FORMAT => {
            Ok(Some(IdentityFile { format: identity.format.max(BASE_FORMAT), ..identity }))
        }
        found => Err(DirectoryError::Format { path: path.to_owned(), found }),
    }
}

fn new_identity(path: &Path) -> Result<IdentityFile, DirectoryError> {
    let mut store_files = fs::read_dir(path.join(STORE_DIR)).into_iter().flatten().flatten();
    if store_files.any(|file| is_shard_file(&file.file_name().to_string_lossy())) {
        return Err(DirectoryError::Corrupt(path.to_owned(), "the file is missing".into()));
    }
    for entry in fs::read_dir(path).map_err(io_error_mapper(path, "list the data directory"))? {
        let name = entry.map_err(io_error_mapper(path, "list the data directory"))?.file_name();
        let name = name.to_string_lossy().into_owned();
        if ![LOCK_FILE, "identity.toml.new", HISTORY_DIR, LOST_AND_FOUND].contains(&&*name) {
            return Err(DirectoryError::NotDataDirectory(path.to_owned(), name));
        }
    }
    Ok(IdentityFile::generate())
}

impl IdentityFile {
    /// Returns the identity of a new node.
    fn generate() -> Self {
        Self {
            format: BASE_FORMAT,
            uid: Uid(clock::random_u128()).to_string(),
            incarnation: Incarnation(clock::random_u128()).to_string(),
            starts: 0,
            stop_mark: None,
            born: false,
            lives: Vec::new(),
            lost_data: false,
        }
    }
}

fn parse_hex(path: &Path, digits: &str) -> Result<u128, DirectoryError> {
    u128::from_str_radix(digits, 16).map_err(|_| {
        let reason = format!("invalid ID {digits:?}: expected a 32-digit hexadecimal number");
        DirectoryError::Corrupt(path.to_owned(), reason)
    })
}

fn io_error_mapper(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> DirectoryError {
    let path = path.to_owned();
    move |source| DirectoryError::Io { path, action, source }
}

#[cfg(test)]
mod tests;
