//! Backups in a local directory. A backup is written under a temporary name and then renamed, and
//! unchanged files are shared through hard links.

use super::{
    Draft, FileReader, Storage, StorageWriter, StoredFile, UNFINISHED_PREFIX, format_backup_id,
};
use crate::commands::bulk::backup::manifest::{self, DataFile, Manifest};
use crate::error::Failure;
use crate::exit::Exit;
use crate::time::now_ms;
use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;

const LOCK: &str = ".lock";

/// Permissions of backup files. Only the owner may read them, because a backup contains all user
/// data.
const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;

pub(super) struct Folder {
    path: PathBuf,
}

impl Folder {
    pub(super) fn new(path: &Path) -> Self {
        Self { path: path.to_owned() }
    }
}

impl Storage for Folder {
    fn location(&self) -> &Path {
        &self.path
    }

    fn list_directories(&self) -> Result<Vec<String>, Failure> {
        let failed = |error: io::Error| Failure::file(&self.path, &error);
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_ignored = name.starts_with('.') && !name.starts_with(UNFINISHED_PREFIX);
            if !is_ignored && entry.path().is_dir() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn list_files(&self, directory: &str) -> Result<Vec<StoredFile>, Failure> {
        let path = self.path.join(directory);
        let failed = |error: io::Error| Failure::file(&path, &error);
        let entries = match fs::read_dir(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(failed)?,
        };
        let mut files = Vec::new();
        for entry in entries {
            let entry = entry.map_err(failed)?;
            let metadata = match fs::metadata(entry.path()) {
                // Another process has renamed or deleted the file since it was listed.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                metadata => metadata.map_err(failed)?,
            };
            files.push(StoredFile {
                name: entry.file_name().to_string_lossy().into_owned(),
                bytes: metadata.len(),
                modified_ms: u64::try_from(metadata.mtime().saturating_mul(1000)).ok(),
            });
        }
        Ok(files)
    }

    fn is_unfinished(&self, directory: &str, _: &[StoredFile]) -> Result<bool, Failure> {
        Ok(directory.starts_with(UNFINISHED_PREFIX))
    }

    fn open(&self, directory: &str, file: &str) -> io::Result<FileReader> {
        Ok(Box::new(File::open(self.path.join(directory).join(file))?))
    }

    /// Locks the directory, creating it if necessary.
    fn open_writer(&self) -> Result<Box<dyn StorageWriter>, Failure> {
        let path = &self.path;
        let failed = |error: io::Error| Failure::file(path, &error);
        DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path).map_err(failed)?;
        let lock = File::options().create(true).append(true).mode(FILE_MODE).open(path.join(LOCK));
        let lock = lock.map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let message = format!("{} is in use", path.display());
                return Err(Failure::new(Exit::Refused, "BACKUP_UNDER_WAY", message)
                    .why("another process is creating or pruning backups in this directory")
                    .state("nothing was changed")
                    .advice("repeat the command after that process has finished"));
            }
            // Some file systems do not support locks.
            Err(TryLockError::Error(error)) if error.kind() == ErrorKind::Unsupported => {}
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        Ok(Box::new(LockedFolder { path: path.clone(), _lock: lock }))
    }
}

/// A directory of backups, locked against concurrent writers.
struct LockedFolder {
    path: PathBuf,
    _lock: File,
}

impl StorageWriter for LockedFolder {
    fn begin_backup(&self, earliest_ms: u64) -> Result<Arc<dyn Draft>, Failure> {
        let created = tempfile::Builder::new()
            .prefix(&format!("{UNFINISHED_PREFIX}{}_", format_backup_id(earliest_ms)))
            .permissions(Permissions::from_mode(DIRECTORY_MODE))
            .tempdir_in(&self.path);
        let new = created.map_err(|error| Failure::file(&self.path, &error))?;
        Ok(Arc::new(FolderDraft { parent: self.path.clone(), new, made_at_ms: earliest_ms }))
    }

    fn delete_backup(&self, id: &str) -> Result<(), Failure> {
        let path = self.path.join(id);
        if id.starts_with(UNFINISHED_PREFIX) {
            return fs::remove_dir_all(&path).map_err(|error| Failure::file(&path, &error));
        }
        // A copy of this directory can contain both a backup and the remains of its deletion.
        let hidden = self.path.join(format!("{UNFINISHED_PREFIX}{id}_{}", now_ms()));
        fs::rename(&path, &hidden)
            .and_then(|()| sync_directory(&self.path))
            .and_then(|()| fs::remove_dir_all(&hidden))
            .map_err(|error| Failure::file(&path, &error))
    }
}

struct FolderDraft {
    parent: PathBuf,
    /// The temporary directory, which is deleted on drop unless `commit` has renamed it.
    new: TempDir,
    made_at_ms: u64,
}

impl Draft for FolderDraft {
    fn made_at_ms(&self) -> u64 {
        self.made_at_ms
    }

    fn create_file(&self, name: &str) -> Result<(File, PathBuf), Failure> {
        let path = self.new.path().join(name);
        let file = create_private_file(&path).map_err(|error| Failure::file(&path, &error))?;
        Ok((file, path))
    }

    fn store_file(&self, contents: File, file: &DataFile) -> Result<(), Failure> {
        let path = self.new.path().join(&file.name);
        contents.sync_all().map_err(|error| Failure::file(&path, &error))
    }

    fn reuse_file(&self, earlier_id: &str, file: &DataFile) -> Result<(), Failure> {
        let from = self.parent.join(earlier_id).join(&file.name);
        let to = self.new.path().join(&file.name);
        // Some file systems do not support hard links.
        let shared = fs::hard_link(&from, &to).or_else(|_| {
            let mut copy = create_private_file(&to)?;
            io::copy(&mut File::open(&from)?, &mut copy)?;
            copy.sync_all()
        });
        shared.map_err(|error| Failure::file(&to, &error))
    }

    fn commit(&self, manifest: &Manifest) -> Result<(), Failure> {
        let failed = |error: io::Error| Failure::file(&self.parent, &error);
        let (new, text) = (self.new.path(), crate::output::to_pretty_json(manifest)?);
        for name in [manifest::NAME, manifest::COPY_NAME] {
            proto::file::write(&new.join(name), text.as_bytes(), FILE_MODE).map_err(failed)?;
        }
        sync_directory(new).map_err(failed)?;
        fs::rename(new, self.parent.join(format_backup_id(self.made_at_ms))).map_err(failed)?;
        sync_directory(&self.parent).map_err(failed)
    }
}

/// Creates a file with owner-only permissions. Fails if the file already exists.
fn create_private_file(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(FILE_MODE).open(path)
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_visible_only_after_it_is_committed() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::new(dir.path());
        let writer = folder.open_writer().unwrap();
        let count_entries = || fs::read_dir(dir.path()).unwrap().count();
        drop(writer.begin_backup(1).unwrap());
        assert_eq!(count_entries(), 1, "only the lock file must remain");
        // A killed process does not run destructors.
        std::mem::forget(writer.begin_backup(2).unwrap());
        let draft = writer.begin_backup(1_795_442_527_250).unwrap();
        let list_committed = || {
            let names = folder.list_directories().unwrap().into_iter();
            Vec::from_iter(names.filter(|name| !folder.is_unfinished(name, &[]).unwrap()))
        };
        assert!(list_committed().is_empty());
        draft.commit(&Manifest::new("test".into(), "c1".into(), draft.made_at_ms())).unwrap();
        drop(draft);
        assert_eq!(list_committed(), ["2026-11-23T140207.250Z"]);
        assert!(folder.open_writer().is_err(), "the directory must be locked");

        assert_eq!(count_entries(), 3);
        drop(writer);
        drop(folder.open_writer().unwrap());
        assert_eq!(count_entries(), 3, "opening a writer must not delete anything");
    }
}
