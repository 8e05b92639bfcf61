//! Where backups are kept: a directory for each, named by the time it was made.

use super::manifest::{self, DIRECTORY_MODE, FILE_MODE, Manifest};
use crate::advice;
use crate::cli::{BackupCheck, Which};
use crate::config::Settings;
use crate::error::Failure;
use crate::exit::Exit;
use crate::time::{now_ms, rfc3339};
use proto::shell::quoted;
use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// How a backup is called until it is done.
const UNFINISHED: &str = ".unfinished-";

const LOCK: &str = ".lock";

/// A backup.
#[derive(Debug)]
pub(super) struct Found {
    pub id: String,
    pub path: PathBuf,
    pub manifest: Manifest,
}

impl Found {
    /// Narrows the backup to the keyspace that `--keyspace` names, if that option is given.
    pub(super) fn select(mut self, settings: &Settings) -> Result<Self, Failure> {
        if !settings.keyspace_typed {
            return Ok(self);
        }
        self.manifest.keyspaces.retain(|kept| kept.policy.name == settings.keyspace);
        if self.manifest.keyspaces.is_empty() {
            let what = format!("backup {} has no keyspace {}", self.id, settings.keyspace);
            return Err(
                Failure::new(Exit::NotFound, "KEYSPACE_UNKNOWN", what).state("nothing was changed")
            );
        }
        if self.manifest.keyspaces.iter().all(|kept| kept.complete == Some(true)) {
            self.manifest.complete = true;
            self.manifest.missing.clear();
        }
        Ok(self)
    }

    /// The error for an incomplete backup, unless the user has accepted that with `--force`.
    pub(super) fn check_complete(&self, which: &Which, exit: Exit) -> Result<(), Failure> {
        let Manifest { complete, missing, cluster, .. } = &self.manifest;
        if *complete || which.force == Some(BackupCheck::Incomplete) {
            return Ok(());
        }
        let mut why = "part of the data could not be read when the backup was created".to_owned();
        if !missing.is_empty() {
            why += &format!("; unavailable nodes: {}", missing.join(", "));
        }
        let advice =
            "choose a complete backup with --backup, or accept that keys may be missing or stale";
        let what = format!("backup {} of cluster {cluster} is incomplete", self.id);
        Err(Failure::new(exit, "BACKUP_INCOMPLETE", what)
            .why(why)
            .state("nothing was changed")
            .advice(format!("{advice}\n{}", advice::again("--force=incomplete")))
            .field("missing", missing.clone().into()))
    }
}

/// A directory of backups that nobody else writes to meanwhile.
pub(super) struct Folder {
    path: PathBuf,
    _lock: File,
}

impl Folder {
    /// Makes it if it is not there. What a backup left that was killed is removed.
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let failed = |error: io::Error| Failure::file(path, &error);
        DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path).map_err(failed)?;
        let lock = File::options().create(true).append(true).mode(FILE_MODE).open(path.join(LOCK));
        let lock = lock.map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let what = format!("{} is in use", path.display());
                return Err(Failure::new(Exit::Refused, "BACKUP_UNDER_WAY", what)
                    .why("somebody is making a backup there")
                    .state("nothing was changed"));
            }
            // Some file systems have no locks.
            Err(TryLockError::Error(error)) if error.kind() == ErrorKind::Unsupported => {}
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        for entry in fs::read_dir(path).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            if entry.file_name().to_string_lossy().starts_with(UNFINISHED) {
                fs::remove_dir_all(entry.path()).map_err(failed)?;
            }
        }
        Ok(Self { path: path.to_owned(), _lock: lock })
    }

    /// The newest backup of a cluster. Those that cannot be read are no use.
    pub(super) fn newest(&self, cluster_id: &str) -> Result<Option<Found>, Failure> {
        for id in ids(&self.path)?.into_iter().rev() {
            let path = self.path.join(&id);
            if let Ok(manifest) = Manifest::read(&path)
                && manifest.cluster_id == cluster_id
            {
                return Ok(Some(Found { id, path, manifest }));
            }
        }
        Ok(None)
    }

    /// A directory for a new backup. It is gone again unless it is finished.
    pub(super) fn begin(&self) -> Result<TempDir, Failure> {
        let made = tempfile::Builder::new()
            .prefix(UNFINISHED)
            .permissions(Permissions::from_mode(DIRECTORY_MODE))
            .tempdir_in(&self.path);
        made.map_err(|error| Failure::file(&self.path, &error))
    }

    /// Puts the manifest in and gives the backup its name. All of it is on the disk then.
    pub(super) fn finish(&self, new: TempDir, manifest: Manifest) -> Result<Found, Failure> {
        let failed = |error: io::Error| Failure::file(&self.path, &error);
        let text = crate::output::pretty(&manifest)?;
        proto::file::write(&new.path().join(manifest::NAME), text.as_bytes(), FILE_MODE)
            .map_err(failed)?;
        File::open(new.path()).and_then(|folder| folder.sync_all()).map_err(failed)?;
        let id = id(manifest.made_at_ms);
        let path = self.path.join(&id);
        fs::rename(new.path(), &path).map_err(failed)?;
        // It is called otherwise now.
        let _ = new.keep();
        File::open(&self.path).and_then(|folder| folder.sync_all()).map_err(failed)?;
        Ok(Found { id, path, manifest })
    }

    /// When a backup that begins now is made: later than every other, whatever the clock says.
    pub(super) fn now_ms(&self) -> Result<u64, Failure> {
        let mut now_ms = now_ms();
        if let Some(last) = ids(&self.path)?.last() {
            let newest = Manifest::read(&self.path.join(last)).map_or(0, |it| it.made_at_ms);
            now_ms = now_ms.max(newest + 1);
        }
        Ok(now_ms)
    }
}

/// Colons are no part of file names everywhere.
fn id(made_at_ms: u64) -> String {
    rfc3339(made_at_ms).replace(':', "")
}

/// The backups there are, the newest last.
fn ids(folder: &Path) -> Result<Vec<String>, Failure> {
    let failed = |error: io::Error| Failure::file(folder, &error);
    let mut ids = Vec::new();
    for entry in fs::read_dir(folder).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') && entry.path().join(manifest::NAME).is_file() {
            ids.push(name);
        }
    }
    ids.sort();
    Ok(ids)
}

/// All backups in a directory, the newest last.
pub(super) fn all(folder: &Path) -> Result<Vec<Found>, Failure> {
    let found = ids(folder)?.into_iter().map(|id| {
        let path = folder.join(&id);
        Ok(Found { manifest: Manifest::read(&path)?, id, path })
    });
    found.collect()
}

/// The backup that is meant: one of a directory, or the directory itself.
pub(super) fn find(Which { dir, backup, .. }: &Which) -> Result<Found, Failure> {
    if backup.is_none() && dir.join(manifest::NAME).is_file() {
        let id = dir.file_name().unwrap_or(dir.as_os_str()).to_string_lossy().into_owned();
        return Ok(Found { id, path: dir.clone(), manifest: Manifest::read(dir)? });
    }
    let mut ids = ids(dir)?;
    if let Some(wanted) = backup {
        ids.retain(|id| id == wanted);
    }
    let Some(id) = ids.pop() else {
        let what = match backup {
            Some(wanted) => format!("{} has no backup {wanted}", dir.display()),
            None => format!("{} has no backup", dir.display()),
        };
        let list = format!("kvctl backup list {}", quoted(&dir.to_string_lossy()));
        return Err(Failure::new(Exit::NotFound, "BACKUP_UNKNOWN", what).advice(list));
    };
    let path = dir.join(&id);
    Ok(Found { manifest: Manifest::read(&path)?, id, path })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn which(dir: &Path, backup: Option<&str>) -> Which {
        Which { dir: dir.to_owned(), backup: backup.map(str::to_owned), force: None }
    }

    #[test]
    fn a_backup_is_there_when_it_is_finished_and_not_before() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::open(dir.path()).unwrap();
        let manifest = |at_ms| Manifest::new("test".to_owned(), "c1".to_owned(), at_ms);
        drop(folder.begin().unwrap());
        let killed = folder.begin().unwrap().keep();
        assert_eq!(find(&which(dir.path(), None)).unwrap_err().exit, Exit::NotFound);
        let first = folder.finish(folder.begin().unwrap(), manifest(1_795_442_527_250)).unwrap();
        assert_eq!(first.id, "2026-11-23T140207.250Z");
        let second = folder.finish(folder.begin().unwrap(), manifest(1_795_442_527_251)).unwrap();
        assert!(Folder::open(dir.path()).is_err(), "one at a time");

        assert_eq!(folder.newest("c1").unwrap().unwrap().id, second.id);
        assert!(folder.newest("c2").unwrap().is_none(), "that is another cluster");
        assert_eq!(all(dir.path()).unwrap().len(), 2);
        assert_eq!(find(&which(dir.path(), None)).unwrap().id, second.id);
        assert_eq!(find(&which(dir.path(), Some(&first.id))).unwrap().path, first.path);
        assert_eq!(find(&which(&first.path, None)).unwrap().id, first.id);
        assert!(killed.exists());
        drop(folder);
        drop(Folder::open(dir.path()).unwrap());
        assert!(!killed.exists(), "what was left is removed by the next");
    }
}
