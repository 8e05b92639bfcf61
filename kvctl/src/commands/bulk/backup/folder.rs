//! The backup directory, which has one subdirectory per backup, named by creation time.

use super::manifest::{self, CorruptFile, DIRECTORY_MODE, FILE_MODE, Manifest};
use crate::advice;
use crate::args::{BackupCheck, BackupSelector};
use crate::config::Settings;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::print_note;
use crate::time::{format_rfc3339, now_ms};
use proto::shell::quoted;
use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// Name prefix of a backup directory that is still being written.
const UNFINISHED_PREFIX: &str = ".unfinished-";

const LOCK: &str = ".lock";

/// A backup on disk, with its parsed manifest.
#[derive(Debug)]
pub(super) struct StoredBackup {
    pub id: String,
    pub path: PathBuf,
    pub manifest: Manifest,
    /// Details of the corrupt file, if only one of the backup's two manifest copies could be read.
    pub corrupt_manifest: Option<CorruptFile>,
}

impl StoredBackup {
    fn read(id: String, path: PathBuf) -> Result<Self, Failure> {
        let (manifest, damaged_manifest) = Manifest::read(&path)?;
        Ok(Self { id, path, manifest, corrupt_manifest: damaged_manifest })
    }

    pub(super) fn warn_if_manifest_corrupt(&self, settings: &Settings) {
        if let Some(CorruptFile { file, problem }) = &self.corrupt_manifest {
            let path = self.path.join(file);
            print_note(
                settings,
                &format!("warning: ignoring corrupt {}: {problem}", path.display()),
            );
        }
    }

    /// Restricts the backup to the keyspace given with `--keyspace`. Without that flag, returns the
    /// backup unchanged.
    pub(super) fn filter_by_keyspace(mut self, settings: &Settings) -> Result<Self, Failure> {
        if !settings.has_keyspace_flag {
            return Ok(self);
        }
        self.manifest.keyspaces.retain(|kept| kept.policy.name == settings.keyspace);
        if self.manifest.keyspaces.is_empty() {
            let message =
                format!("backup {} does not contain keyspace {}", self.id, settings.keyspace);
            return Err(Failure::new(Exit::NotFound, "KEYSPACE_UNKNOWN", message)
                .state("nothing was changed"));
        }
        if self.manifest.keyspaces.iter().all(|kept| kept.complete == Some(true)) {
            self.manifest.complete = true;
            self.manifest.missing.clear();
        }
        Ok(self)
    }

    /// Fails if the backup is incomplete, unless `--force=incomplete` was given.
    pub(super) fn check_complete(
        &self,
        selector: &BackupSelector,
        exit: Exit,
    ) -> Result<(), Failure> {
        let Manifest { complete, missing, cluster, .. } = &self.manifest;
        if *complete || selector.force == Some(BackupCheck::Incomplete) {
            return Ok(());
        }
        let mut reason =
            "part of the data could not be read when the backup was created".to_owned();
        if !missing.is_empty() {
            reason += &format!("; unavailable nodes: {}", missing.join(", "));
        }
        let advice =
            "choose a complete backup with --backup, or accept that keys may be missing or stale";
        let message = format!("backup {} of cluster {cluster} is incomplete", self.id);
        Err(Failure::new(exit, "BACKUP_INCOMPLETE", message)
            .why(reason)
            .state("nothing was changed")
            .advice(format!("{advice}\n{}", advice::format_rerun_command("--force=incomplete")))
            .field("missing", missing.clone().into()))
    }
}

/// A directory of backups, locked against concurrent writers.
pub(super) struct BackupDirectory {
    path: PathBuf,
    _lock: File,
}

impl BackupDirectory {
    /// Opens and locks the directory, creating it if necessary. Removes unfinished backups left by
    /// killed processes.
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let failed = |error: io::Error| Failure::file(path, &error);
        DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path).map_err(failed)?;
        let lock = File::options().create(true).append(true).mode(FILE_MODE).open(path.join(LOCK));
        let lock = lock.map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let message = format!("{} is in use", path.display());
                return Err(Failure::new(Exit::Refused, "BACKUP_UNDER_WAY", message)
                    .why("another process is creating a backup in this directory")
                    .state("nothing was changed"));
            }
            // Some file systems do not support locks.
            Err(TryLockError::Error(error)) if error.kind() == ErrorKind::Unsupported => {}
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        for entry in fs::read_dir(path).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            if entry.file_name().to_string_lossy().starts_with(UNFINISHED_PREFIX) {
                fs::remove_dir_all(entry.path()).map_err(failed)?;
            }
        }
        Ok(Self { path: path.to_owned(), _lock: lock })
    }

    /// Returns the newest backup of a cluster, skipping unreadable backups.
    pub(super) fn find_newest(&self, cluster_id: &str) -> Result<Option<StoredBackup>, Failure> {
        for id in list_backup_ids(&self.path)?.into_iter().rev() {
            let path = self.path.join(&id);
            if let Ok(found) = StoredBackup::read(id, path)
                && found.manifest.cluster_id == cluster_id
            {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Creates a temporary directory for a new backup. The directory is deleted on drop unless it
    /// is passed to `finish_backup`.
    pub(super) fn begin_backup(&self) -> Result<TempDir, Failure> {
        let created = tempfile::Builder::new()
            .prefix(UNFINISHED_PREFIX)
            .permissions(Permissions::from_mode(DIRECTORY_MODE))
            .tempdir_in(&self.path);
        created.map_err(|error| Failure::file(&self.path, &error))
    }

    /// Writes the manifest and renames the backup to its final name. The backup is durable when
    /// this returns.
    pub(super) fn finish_backup(
        &self,
        new: TempDir,
        manifest: Manifest,
    ) -> Result<StoredBackup, Failure> {
        let failed = |error: io::Error| Failure::file(&self.path, &error);
        let text = crate::output::to_pretty_json(&manifest)?;
        for name in [manifest::NAME, manifest::COPY_NAME] {
            proto::file::write(&new.path().join(name), text.as_bytes(), FILE_MODE)
                .map_err(failed)?;
        }
        File::open(new.path()).and_then(|folder| folder.sync_all()).map_err(failed)?;
        let id = format_backup_id(manifest.made_at_ms);
        let path = self.path.join(&id);
        fs::rename(new.path(), &path).map_err(failed)?;
        // The directory has been renamed, so disable its cleanup.
        let _ = new.keep();
        File::open(&self.path).and_then(|folder| folder.sync_all()).map_err(failed)?;
        Ok(StoredBackup { id, path, manifest, corrupt_manifest: None })
    }

    /// Returns the timestamp for a new backup. The timestamp is later than that of every existing
    /// backup, even if the system clock has moved backwards.
    pub(super) fn next_timestamp_ms(&self) -> Result<u64, Failure> {
        let mut now_ms = now_ms();
        if let Some(last) = list_backup_ids(&self.path)?.last() {
            let newest = Manifest::read(&self.path.join(last)).map_or(0, |(it, _)| it.made_at_ms);
            now_ms = now_ms.max(newest + 1);
        }
        Ok(now_ms)
    }
}

/// Formats a creation timestamp as a backup name. The name omits colons because some file systems
/// do not allow them.
fn format_backup_id(made_at_ms: u64) -> String {
    format_rfc3339(made_at_ms).replace(':', "")
}

/// Returns whether `path` is the directory of a backup, which is the case if it contains a manifest
/// or is named like a backup.
///
/// Checking the name ensures that a backup is still recognized after losing its manifest.
/// Otherwise, a restore of the latest backup would skip the damaged backup and silently use an
/// older one.
fn is_backup(path: &Path) -> bool {
    let shape = |name: &str| name.replace(|c: char| c.is_ascii_digit(), "0");
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    [manifest::NAME, manifest::COPY_NAME].iter().any(|file| path.join(file).is_file())
        || (path.is_dir() && shape(&name) == shape(&format_backup_id(0)))
}

/// Returns the names of all backups in a directory, oldest first.
fn list_backup_ids(folder: &Path) -> Result<Vec<String>, Failure> {
    let failed = |error: io::Error| Failure::file(folder, &error);
    let mut ids = Vec::new();
    for entry in fs::read_dir(folder).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') && is_backup(&entry.path()) {
            ids.push(name);
        }
    }
    ids.sort();
    Ok(ids)
}

/// Returns all backups in a directory, oldest first, each with the result of reading its manifest.
pub(super) fn read_all_backups(
    folder: &Path,
) -> Result<Vec<Result<StoredBackup, Failure>>, Failure> {
    let read = |id: String| StoredBackup::read(id.clone(), folder.join(id));
    Ok(list_backup_ids(folder)?.into_iter().map(read).collect())
}

/// Loads the backup that the selector identifies. The selector's path may be a directory of backups
/// or the directory of a single backup.
pub(super) fn find_backup(
    BackupSelector { dir, backup, .. }: &BackupSelector,
) -> Result<StoredBackup, Failure> {
    if backup.is_none() && is_backup(dir) {
        let id = dir.file_name().unwrap_or(dir.as_os_str()).to_string_lossy().into_owned();
        return StoredBackup::read(id, dir.clone());
    }
    let mut ids = list_backup_ids(dir)?;
    if let Some(requested) = backup {
        ids.retain(|id| id == requested);
    }
    let Some(id) = ids.pop() else {
        let message = match backup {
            Some(requested) => format!("{} does not contain backup {requested}", dir.display()),
            None => format!("{} contains no backups", dir.display()),
        };
        let list = format!("kvctl backup list {}", quoted(&dir.to_string_lossy()));
        return Err(Failure::new(Exit::NotFound, "BACKUP_UNKNOWN", message).advice(list));
    };
    let path = dir.join(&id);
    StoredBackup::read(id, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_selector(dir: &Path, backup: Option<&str>) -> BackupSelector {
        BackupSelector { dir: dir.to_owned(), backup: backup.map(str::to_owned), force: None }
    }

    #[test]
    fn backup_is_visible_only_after_it_is_finished() {
        let dir = tempfile::tempdir().unwrap();
        let folder = BackupDirectory::open(dir.path()).unwrap();
        let manifest = |at_ms| Manifest::new("test".to_owned(), "c1".to_owned(), at_ms);
        drop(folder.begin_backup().unwrap());
        let killed = folder.begin_backup().unwrap().keep();
        assert_eq!(find_backup(&make_selector(dir.path(), None)).unwrap_err().exit, Exit::NotFound);
        let first = folder
            .finish_backup(folder.begin_backup().unwrap(), manifest(1_795_442_527_250))
            .unwrap();
        assert_eq!(first.id, "2026-11-23T140207.250Z");
        let second = folder
            .finish_backup(folder.begin_backup().unwrap(), manifest(1_795_442_527_251))
            .unwrap();
        assert!(BackupDirectory::open(dir.path()).is_err(), "the directory must be locked");

        assert_eq!(folder.find_newest("c1").unwrap().unwrap().id, second.id);
        assert!(
            folder.find_newest("c2").unwrap().is_none(),
            "backups of other clusters must be ignored"
        );
        assert_eq!(read_all_backups(dir.path()).unwrap().len(), 2);
        assert_eq!(find_backup(&make_selector(dir.path(), None)).unwrap().id, second.id);
        assert_eq!(
            find_backup(&make_selector(dir.path(), Some(&first.id))).unwrap().path,
            first.path
        );
        assert_eq!(find_backup(&make_selector(&first.path, None)).unwrap().id, first.id);
        assert!(killed.exists());
        drop(folder);
        drop(BackupDirectory::open(dir.path()).unwrap());
        assert!(!killed.exists(), "the next open must remove the unfinished backup");
    }
}
