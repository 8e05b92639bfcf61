//! The data directory: its lock, the node's identity, and the incarnation and boot ID of each
//! start.
//!
//! The identity is stored both in `identity.toml` and in the database's `meta` table, and the two
//! must match. The `LOCK` file excludes other processes and contains the owner's process ID.
//!
//! # Incarnations
//!
//! A node that may have lost writes must not reuse the actors that created them. An incarnation
//! therefore continues only after a clean shutdown, and only if no files have been restored from a
//! backup since. As its last step, a clean shutdown writes the same random stop mark to the file
//! and the database. A start that finds matching marks removes them and may resume the incarnation.
//!
//! A node cannot tell by itself whether its entire directory is an older copy. Every start
//! therefore begins a new incarnation, and resumes the previous one only after the other members
//! confirm that they have seen no later start ([`kvd_core::membership::start`]).
//!
//! # Detecting data loss
//!
//! Every start also writes a new random boot ID to the file and the database. If the boot IDs
//! differ, one of the two was restored from an older copy, and acknowledged writes may be missing.
//! Writes may also be missing if the log is corrupt, the database is gone, or peers have seen a
//! later start or log position. In all of these cases the directory persists a data-loss flag until
//! the node is back in sync with its replicas ([`kvd_core::membership::read_eligibility`]).

use kvd_core::id::{Incarnation, Uid};
use kvd_core::membership::feature::Level;
use kvd_core::membership::start::Start;
use kvd_runtime::clock;
use kvd_runtime::permissions::{create_private_dir, private_file, restrict};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// The newest supported format version of the data directory. All older versions can be read.
///
/// Version 1 has no boot IDs. Version 3 keeps large records in the log, whose segments an older
/// release would recycle. Version 4 adds sorted runs, which an older release would not read.
///
/// Each version after 4 means that the next protocol level is active. A build that does not support
/// that level rejects the directory by its version, without having to know any new key in the file.
pub const FORMAT: u32 = format_of(Level::NEWEST);

/// The version of a directory in which no protocol level has been activated.
const FORMAT_UNANNOUNCED: u32 = 4;

const fn format_of(level: Level) -> u32 {
    FORMAT_UNANNOUNCED + level.0.saturating_sub(Level::UNANNOUNCED.0)
}

const LOCK_FILE: &str = "LOCK";
const IDENTITY_FILE: &str = "identity.toml";
/// A directory that exists in the root of every new ext4 volume.
const LOST_AND_FOUND: &str = "lost+found";
/// The subdirectory that contains the log and the database.
pub const STORE_DIR: &str = "store";

/// An error that prevents a data directory from being used. The messages end with a suggested
/// remedy.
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
    Foreign(PathBuf, String),
    /// The directory contains files from two different nodes.
    #[error(
        "data directory {path} contains files from two nodes: {IDENTITY_FILE} belongs to node \
         {outside}, but the database belongs to node {inside}; restore the files of a single \
         node, or start with an empty --data-dir"
    )]
    Mixed {
        /// The path of the data directory.
        path: PathBuf,
        /// The node UID in the identity file.
        outside: Uid,
        /// The node UID in the database.
        inside: Uid,
    },
    /// A database file is missing or empty.
    #[error(
        "data directory {0} contains {IDENTITY_FILE}, but {STORE_DIR}/{1} is missing or empty; \
         restore that file, or delete the contents of {STORE_DIR}/ to start without data (the \
         node then recovers its data from other replicas before it counts toward read quorums)"
    )]
    DatabaseMissing(PathBuf, String),
    /// The directory was written by a newer release of kvd.
    #[error(
        "data directory {path} has format version {found}, but this release supports only \
         versions 1 to {FORMAT}; use the kvd release that wrote it"
    )]
    Format {
        /// The path of the data directory.
        path: PathBuf,
        /// The format version found in the identity file.
        found: u32,
    },
    /// The identity file is corrupt.
    #[error("failed to parse {0}: {1}; restore the file from a backup")]
    Damaged(PathBuf, String),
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
struct Facts {
    format: u32,
    uid: String,
    incarnation: String,
    /// The number of times that the node has started.
    starts: u64,
    /// The random mark that the last clean shutdown wrote to this file and the database. The next
    /// start removes it.
    stop_mark: Option<String>,
    /// Whether the database has been created. False until the first start has created it.
    born: bool,
    /// The boot IDs that the shards may contain: that of the last start and, while it is being
    /// written to the shards, their previous ones. Empty if the last start was by a release without
    /// boot IDs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    lives: Vec<String>,
    /// Whether acknowledged writes may be missing and have not been recovered from other replicas
    /// yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    lost_data: bool,
}

/// A locked data directory and the identity of the node that owns it.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    facts: Facts,
    uid: Uid,
    /// The incarnation currently in use.
    incarnation: Incarnation,
    /// The new incarnation created by this start.
    begun: Incarnation,
    /// The previous incarnation, if it ended with a clean shutdown and peers have not yet confirmed
    /// or rejected it.
    resumable: Option<Incarnation>,
    /// The log position recovered at this start.
    recovered: u64,
    /// Whether this start has learned of a data loss, even if the data has been recovered since.
    knows_loss: bool,
    _lock: File,
}

impl Directory {
    /// Locks the directory at `path`, creating it if necessary, and reads the node's identity. The
    /// store then calls [`DataDirectory::begin_boot`] once it has read the database.
    pub fn open(path: &Path) -> Result<Self, DirectoryError> {
        create_private_dir(path).map_err(io_error(path, "create the data directory"))?;
        if let Ok(parent) = path.canonicalize().map(|path| path.join("..")) {
            let synced = File::open(&parent).and_then(|parent| parent.sync_all());
            synced.map_err(io_error(path, "sync the parent of the data directory"))?;
        }
        let lock = lock(path)?;
        let facts = match read_facts(path)? {
            Some(facts) => facts,
            None => new_facts(path)?,
        };
        let uid = parse_hex(path, &facts.uid).map(Uid)?;
        let incarnation = parse_hex(path, &facts.incarnation).map(Incarnation)?;
        // Change permissions only now that the directory is known to belong to a node.
        restrict(path, is_node_file);
        let directory = Self {
            path: path.to_owned(),
            recovered: 0,
            knows_loss: facts.lost_data,
            facts,
            uid,
            incarnation,
            begun: incarnation,
            resumable: None,
            _lock: lock,
        };
        if directory.is_new() {
            directory.write_facts()?; // must be durable before a database refers to this node
        }
        Ok(directory)
    }

    /// Begins a new boot, given the stop mark and the per-shard boot IDs found in the database. The
    /// previous incarnation may be resumed if the stop mark matches the one in the identity file.
    ///
    /// Returns the new boot ID. The caller must write it to every shard and then call
    /// [`DataDirectory::finish_boot`].
    pub fn begin_life(
        &mut self,
        mark_inside: Option<u128>,
        lives: &[Option<u128>],
    ) -> Result<u128, DirectoryError> {
        let mark_outside = self.facts.stop_mark.take();
        let mark_outside = mark_outside.and_then(|mark| u128::from_str_radix(&mark, 16).ok());
        let ended_cleanly = mark_outside.is_some() && mark_outside == mark_inside;
        self.resumable = Some(self.incarnation).filter(|_| ended_cleanly);
        let known = |life: &Option<u128>| self.facts.lives.contains(&life_name(*life));
        if self.facts.born {
            // The mark is written to the database first and removed from the identity file first. A
            // mark that is only in the identity file therefore means that the database was
            // replaced.
            let replaced = mark_outside.is_some() && !ended_cleanly;
            if replaced || (!self.facts.lives.is_empty() && !lives.iter().all(known)) {
                self.note_lost_data("the database or identity.toml was restored from an older copy");
            }
            self.begin();
        }
        let life = clock::random_u128();
        // After a crash while the shards are being updated, the next start may find any of these
        // IDs.
        let may_be_found = lives.iter().copied().chain([Some(life)]);
        let may_be_found: BTreeSet<String> = may_be_found.map(life_name).collect();
        self.facts.lives = may_be_found.into_iter().collect();
        self.facts.born = true;
        self.facts.starts += 1;
        self.write_facts()?;
        Ok(life)
    }

    /// Returns whether an earlier boot completed, which means that a log exists. Must be called
    /// before [`DataDirectory::begin_boot`].
    pub fn has_begun(&self) -> bool {
        self.facts.born && matches!(&self.facts.lives[..], [life] if *life != life_name(None))
    }

    /// Records that every shard contains `boot_id` and that the log exists. From now on, a shard
    /// with an earlier boot ID is recognized as an older copy.
    pub fn life_begun(&mut self, life: u128) -> Result<(), DirectoryError> {
        self.facts.lives = vec![life_name(Some(life))];
        self.write_facts()
    }

    /// Records that the entire database is missing. This start creates a new database and a new
    /// incarnation.
    pub fn wiped(&mut self) -> Result<(), DirectoryError> {
        self.begin();
        self.facts.born = false;
        self.lost_data("the store directory is empty, but this node previously had a database")
    }

    /// Persists the data-loss flag and logs `why`. The flag stays set until
    /// [`DataDirectory::clear_data_loss`] is called.
    pub fn lost_data(&mut self, why: &str) -> Result<(), DirectoryError> {
        self.note_lost_data(why);
        self.write_facts()
    }

    fn note_lost_data(&mut self, why: &str) {
        (self.facts.lost_data, self.knows_loss) = (true, true);
        tracing::error!(
            why,
            "possible loss of acknowledged writes; this node does not count toward read quorums \
             until it is back in sync"
        );
    }

    /// Clears the data-loss flag after all missing writes have been recovered from other replicas.
    pub fn is_level(&mut self) -> Result<(), DirectoryError> {
        self.facts.lost_data = false;
        self.write_facts()
    }

    /// Returns whether acknowledged writes may be missing.
    pub fn has_lost_data(&self) -> bool {
        self.facts.lost_data
    }

    /// Resumes and returns the previous incarnation, if it is resumable. Call this after every
    /// other member has confirmed that it saw no later start.
    pub fn resume(&mut self) -> Option<Incarnation> {
        self.incarnation = self.resumable.take()?;
        Some(self.incarnation)
    }

    /// Handles a peer's report that it has seen start number `later` of this node, which means that
    /// the directory is an older copy and has lost writes. Begins and returns a new incarnation
    /// with a higher start count.
    pub fn forgot(&mut self, later: u64) -> Result<Incarnation, DirectoryError> {
        self.resumable = None;
        self.begin();
        self.facts.starts = self.facts.starts.max(later) + 1;
        self.lost_data("a peer has seen a later start of this node")?;
        Ok(self.incarnation)
    }

    /// Handles a peer's report of a log position beyond the recovered one. Either the log was
    /// restored from a copy taken while the node was running, or its tail was lost. Returns false
    /// if this start already knows of a data loss.
    pub fn forgot_data(&mut self) -> Result<bool, DirectoryError> {
        if self.knows_loss {
            return Ok(false);
        }
        self.resumable = None;
        self.lost_data("a peer has seen a later WAL position than this node recovered").map(|()| true)
    }

    /// Sets the log position that was recovered at startup.
    pub fn recovered(&mut self, position: u64) {
        self.recovered = position;
    }

    fn begin(&mut self) {
        self.begun = Incarnation(clock::random_u128());
        self.incarnation = self.begun;
        self.facts.incarnation = self.begun.to_string();
    }

    /// Records a clean shutdown, so that the next start may resume this incarnation. All data must
    /// be durable, and the database must already contain `mark`.
    pub fn stopped_cleanly(&mut self, mark: u128) -> Result<(), DirectoryError> {
        self.facts.incarnation = self.incarnation.to_string();
        self.facts.stop_mark = Some(format!("{mark:032x}"));
        self.write_facts()
    }

    /// Returns the cluster's active protocol level.
    pub fn protocol_level(&self) -> Level {
        Level(Level::UNANNOUNCED.0 + self.facts.format - FORMAT_UNANNOUNCED)
    }

    /// Persists the active protocol level. Builds below that level can no longer open the directory.
    pub fn set_protocol_level(&mut self, level: Level) -> Result<(), DirectoryError> {
        let before = std::mem::replace(&mut self.facts.format, format_of(level));
        self.write_facts().inspect_err(|_| self.facts.format = before)
    }

    /// Returns the UID of the node that owns this directory.
    pub fn uid(&self) -> Uid {
        self.uid
    }

    /// Returns the node's current incarnation.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Returns the description of this start that is announced to the other members.
    pub fn start(&self) -> Start {
        Start {
            count: self.facts.starts,
            incarnation: self.begun,
            recovered: self.recovered,
            knows_loss: self.knows_loss,
        }
    }

    /// Returns whether the database has yet to be created.
    pub fn is_new(&self) -> bool {
        !self.facts.born
    }

    /// Returns whether the identity file has a stop mark, which indicates a clean shutdown.
    /// [`DataDirectory::begin_boot`] removes the mark.
    pub fn says_stopped_cleanly(&self) -> bool {
        self.facts.stop_mark.is_some()
    }

    /// Returns the path of the data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces the identity file atomically, so that a crash leaves either the old or the new
    /// version.
    fn write_facts(&self) -> Result<(), DirectoryError> {
        let target = self.path.join(IDENTITY_FILE);
        let temporary = self.path.join("identity.toml.new");
        let text = toml::to_string(&self.facts).expect("a flat struct is valid TOML");
        let write = || -> io::Result<()> {
            let mut file =
                private_file().write(true).create(true).truncate(true).open(&temporary)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&temporary, &target)?;
            File::open(&self.path)?.sync_all()
        };
        write().map_err(io_error(&target, "write"))
    }
}

/// Whether an entry with this name belongs in a data directory.
fn is_node_file(name: &str) -> bool {
    let is_audit_log = name.starts_with("audit.") && name.ends_with(".jsonl");
    is_audit_log
        || name.starts_with(IDENTITY_FILE)
        || [LOCK_FILE, STORE_DIR, LOST_AND_FOUND].contains(&name)
}

/// Formats a boot ID for the identity file. A new database has no boot ID, which is written as
/// `none`.
fn life_name(life: Option<u128>) -> String {
    life.map_or_else(|| "none".into(), |life| format!("{life:032x}"))
}

fn lock(path: &Path) -> Result<File, DirectoryError> {
    let file = path.join(LOCK_FILE);
    let lock = private_file().create(true).truncate(false).write(true).open(&file);
    let lock = lock.map_err(io_error(&file, "open the lock file"))?;
    match lock.try_lock() {
        Ok(()) => {
            let process_id = format!("{}\n", std::process::id());
            let written = lock.set_len(0).and_then(|()| (&lock).write_all(process_id.as_bytes()));
            written.map(|()| lock).map_err(io_error(&file, "write the lock file"))
        }
        Err(TryLockError::WouldBlock) => Err(DirectoryError::Locked(path.to_owned())),
        Err(TryLockError::Error(source)) => Err(io_error(&file, "lock")(source)),
    }
}

fn read_facts(path: &Path) -> Result<Option<Facts>, DirectoryError> {
    let file = path.join(IDENTITY_FILE);
    let text = match fs::read_to_string(&file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_error(&file, "read")(error)),
    };
    let facts: Facts = toml::from_str(&text)
        .map_err(|error| DirectoryError::Damaged(file, error.message().to_owned()))?;
    match facts.format {
        1..=FORMAT => Ok(Some(Facts { format: facts.format.max(FORMAT_UNANNOUNCED), ..facts })),
        found => Err(DirectoryError::Format { path: path.to_owned(), found }),
    }
}

fn new_facts(path: &Path) -> Result<Facts, DirectoryError> {
    for entry in fs::read_dir(path).map_err(io_error(path, "list the data directory"))? {
        let name = entry.map_err(io_error(path, "list the data directory"))?.file_name();
        let name = name.to_string_lossy().into_owned();
        if ![LOCK_FILE, "identity.toml.new", LOST_AND_FOUND].contains(&&*name) {
            return Err(DirectoryError::Foreign(path.to_owned(), name));
        }
    }
    Ok(Facts {
        format: FORMAT_UNANNOUNCED,
        uid: Uid(clock::random_u128()).to_string(),
        incarnation: Incarnation(clock::random_u128()).to_string(),
        starts: 0,
        stop_mark: None,
        born: false,
        lives: Vec::new(),
        lost_data: false,
    })
}

fn parse_hex(path: &Path, digits: &str) -> Result<u128, DirectoryError> {
    u128::from_str_radix(digits, 16).map_err(|_| {
        let why = format!("{digits:?} is not a 32-digit hexadecimal number");
        DirectoryError::Damaged(path.join(IDENTITY_FILE), why)
    })
}

fn io_error(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> DirectoryError {
    let path = path.to_owned();
    move |source| DirectoryError::Io { path, action, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a start with a database that contains the stop mark `mark`.
    fn start(path: &Path, mark: Option<u128>) -> Directory {
        let mut directory = Directory::open(path).unwrap();
        let lives = directory.facts.lives.clone();
        let lives = lives.iter().map(|life| u128::from_str_radix(life, 16).ok());
        let life = directory.begin_life(mark, &lives.collect::<Vec<_>>()).unwrap();
        directory.life_begun(life).unwrap();
        directory
    }

    #[test]
    fn a_database_that_names_an_older_life_has_lost_data() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Directory::open(dir.path()).unwrap();
        let killed = open().begin_life(None, &[None, None]).unwrap();
        let mut first = open();
        let life = first.begin_life(None, &[Some(killed), None]).unwrap();
        assert!(!first.has_lost_data(), "a crash during the first boot is not data loss");
        first.life_begun(life).unwrap();
        drop(first);
        let first = life;
        // A crash while the second boot ID is being written to the shards is not data loss.
        let second = open().begin_life(None, &[Some(first), Some(first)]).unwrap();
        let mut third = open();
        let life = third.begin_life(None, &[Some(second), Some(first)]).unwrap();
        assert!(!third.has_lost_data());
        third.life_begun(life).unwrap();
        drop(third);
        for older in [Some(second), None] {
            let mut directory = open();
            let next = directory.begin_life(None, &[Some(life), older]).unwrap();
            assert!(directory.has_lost_data(), "a shard has boot ID {older:?}");
            directory.life_begun(next).unwrap();
            drop(directory);
            assert!(open().has_lost_data(), "the flag must persist until it is cleared");
            open().is_level().unwrap();
            open().life_begun(life).unwrap();
        }
    }

    #[test]
    fn a_wiped_node_stays_who_it_is_and_begins_another_incarnation() {
        let dir = tempfile::tempdir().unwrap();
        let first = start(dir.path(), None);
        let (uid, incarnation) = (first.uid(), first.incarnation());
        drop(first);
        let mut wiped = Directory::open(dir.path()).unwrap();
        wiped.wiped().unwrap();
        assert!(wiped.is_new(), "the state must survive a crash at this point");
        let begun = wiped.incarnation();
        wiped.begin_life(None, &[None]).unwrap();
        assert_eq!((wiped.uid(), wiped.start().count), (uid, 2));
        assert!(wiped.incarnation() == begun && begun != incarnation && wiped.has_lost_data());
        assert_eq!(wiped.resume(), None);
    }

    #[test]
    fn the_incarnation_goes_on_after_a_clean_stop_and_only_then() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = start(dir.path(), None);
        let (uid, incarnation) = (first.uid(), first.incarnation());
        first.stopped_cleanly(7).unwrap();
        drop(first);
        let mut second = start(dir.path(), Some(7));
        assert_ne!(second.incarnation(), incarnation, "peers have not confirmed the incarnation yet");
        assert_eq!(second.resume(), Some(incarnation));
        assert_eq!((second.uid(), second.incarnation()), (uid, incarnation));
        drop(second); // simulates kill -9
        let mut third = start(dir.path(), None);
        assert_eq!(third.uid(), uid);
        assert_eq!(third.resume(), None);
        assert_ne!(third.incarnation(), incarnation);
        assert_eq!(third.start().count, 3);
    }

    #[test]
    fn a_database_of_another_time_begins_another_life() {
        let dir = tempfile::tempdir().unwrap();
        for (left, found) in [(7, Some(6)), (8, None)] {
            let mut before = start(dir.path(), None);
            let incarnation = before.incarnation();
            before.stopped_cleanly(left).unwrap();
            drop(before);
            assert_eq!(start(dir.path(), found).resume(), None, "incarnation {incarnation} was resumed");
        }
        // The reverse case: the database has a stop mark, but the restored identity file does not.
        drop(start(dir.path(), None));
        assert_eq!(start(dir.path(), Some(9)).resume(), None);
    }

    #[test]
    fn a_directory_that_peers_saw_later_begins_another_life_beyond_theirs() {
        let dir = tempfile::tempdir().unwrap();
        let mut before = start(dir.path(), None);
        before.stopped_cleanly(7).unwrap();
        drop(before);
        let mut older = start(dir.path(), Some(7));
        let told = older.start();
        let begun = older.forgot(9).unwrap();
        assert_eq!((older.start().count, older.incarnation()), (10, begun));
        assert_ne!(begun, told.incarnation);
        assert_eq!(older.resume(), None);
        older.stopped_cleanly(8).unwrap();
        drop(older);
        assert_eq!(start(dir.path(), Some(8)).start().count, 11, "the start count must be persisted");
    }

    /// The sample files are in `kvd/tests/formats` and must never change.
    #[test]
    fn an_identity_of_every_format_is_read_and_written_as_the_newest() {
        let facts = Facts {
            format: FORMAT_UNANNOUNCED,
            uid: "82f5894678cbc30cc23f7bb21190e9be".into(),
            incarnation: "36ad8ed443a323ce5aed81514b54f986".into(),
            starts: 2,
            stop_mark: Some("5b0e3a1d7c42f986e2f1a90b8d37c614".into()),
            born: true,
            lives: Vec::new(),
            lost_data: false,
        };
        let lives = vec!["07f2c1b4e95d4a60b1c88e3f5a9d2604".into()];
        let newer = Facts { lives, lost_data: true, ..facts.clone() };
        let v1 = include_str!("../../../tests/formats/identity-v1.toml");
        let v2 = include_str!("../../../tests/formats/identity-v2.toml");
        let v3 = include_str!("../../../tests/formats/identity-v3.toml");
        let v4 = include_str!("../../../tests/formats/identity-v4.toml");
        for (sample, facts) in [(v1, &facts), (v2, &newer), (v3, &newer), (v4, &newer)] {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join(IDENTITY_FILE);
            fs::write(&file, sample).unwrap();
            assert_eq!(read_facts(dir.path()).unwrap().as_ref(), Some(facts));
            Directory::open(dir.path()).unwrap().write_facts().unwrap();
            let written = fs::read_to_string(&file).unwrap();
            let (_, rest) = sample.split_once('\n').unwrap();
            assert_eq!(written, format!("format = 4\n{rest}"));
        }
    }

    #[test]
    fn an_active_protocol_level_changes_only_the_format_version() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(IDENTITY_FILE);
        fs::write(&file, include_str!("../../../tests/formats/identity-v4.toml")).unwrap();
        let mut directory = Directory::open(dir.path()).unwrap();
        assert_eq!(directory.protocol_level(), Level::UNANNOUNCED);
        directory.set_protocol_level(Level(3)).unwrap();
        drop(directory);
        let v5 = include_str!("../../../tests/formats/identity-v5.toml");
        assert_eq!(fs::read_to_string(&file).unwrap(), v5);
        let mut directory = Directory::open(dir.path()).unwrap();
        assert_eq!(directory.protocol_level(), Level(3));
        directory.set_protocol_level(Level(4)).unwrap();
        drop(directory);
        let v6 = include_str!("../../../tests/formats/identity-v6.toml");
        assert_eq!(fs::read_to_string(&file).unwrap(), v6);
        assert_eq!(start(dir.path(), None).protocol_level(), Level(4));
    }

    #[test]
    fn a_directory_in_use_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let _held = start(dir.path(), None);
        assert!(matches!(Directory::open(dir.path()), Err(DirectoryError::Locked(_))));
    }

    #[test]
    fn a_foreign_directory_is_refused_and_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.tex"), "years of work").unwrap();
        assert!(matches!(Directory::open(dir.path()), Err(DirectoryError::Foreign(..))));
        assert_eq!(fs::read_to_string(dir.path().join("thesis.tex")).unwrap(), "years of work");
    }

    #[test]
    fn the_root_of_a_new_volume_is_nobody_elses() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        drop(start(dir.path(), None));
        Directory::open(dir.path()).unwrap();
    }

    #[test]
    fn a_damaged_or_newer_identity_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(start(dir.path(), None));
        let file = dir.path().join(IDENTITY_FILE);
        let newer = fs::read_to_string(&file).unwrap().replace("format = 4", "format = 7");
        fs::write(&file, newer).unwrap();
        assert!(matches!(
            Directory::open(dir.path()),
            Err(DirectoryError::Format { found: 7, .. })
        ));
        fs::write(&file, "nonsense").unwrap();
        assert!(matches!(Directory::open(dir.path()), Err(DirectoryError::Damaged(..))));
    }
}
