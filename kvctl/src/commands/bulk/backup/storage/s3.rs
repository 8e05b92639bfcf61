//! Backups under a prefix in an S3 bucket.
//!
//! S3 cannot rename or lock a directory. Instead, an empty marker object next to a backup's
//! directory hides the backup while it is being written or deleted, and removing the marker commits
//! the change. Unchanged files are copied on the server, so backups never share objects and writers
//! do not need to exclude each other.

mod client;
mod config;
mod download;
mod transport;

use super::{
    Draft, FileReader, Storage, StorageWriter, UNFINISHED_PREFIX, format_backup_id, is_backup_id,
};
use crate::commands::bulk::backup::manifest::{self, DataFile, Manifest};
use crate::error::Failure;
use crate::exit::Exit;
use crate::time::now_ms;
use client::{Client, Listing};
use config::{S3Config, S3Url};
use download::Download;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Name prefix of the marker of a backup that is being deleted.
const DELETING_PREFIX: &str = ".deleting-";

/// Time without any upload after which an unfinished backup is considered abandoned.
const ABANDONED_AFTER_MS: u64 = 24 * 3_600_000;

/// Size of the largest object that S3 copies in one request.
const COPY_BYTES_MAX: u64 = 5 << 30;

/// Maximum number of attempts to find a backup name that no other process is using.
const NAME_ATTEMPTS_MAX: usize = 8;

/// Number of concurrent requests that delete the files of a backup.
const PARALLEL_DELETES: usize = 8;

#[derive(Clone)]
pub(super) struct S3Storage {
    client: Arc<Client>,
    location: PathBuf,
    /// The key prefix of all objects. It is either empty or ends with a slash.
    prefix: String,
}

impl S3Storage {
    pub(super) fn new(url: &str, timeout: Duration) -> Result<Self, Failure> {
        let S3Url { bucket, prefix } = S3Url::parse(url)?;
        let config = S3Config::from_environment(&bucket, &|name| std::env::var(name).ok())?;
        Ok(Self { client: Arc::new(Client::new(config, timeout)?), location: url.into(), prefix })
    }

    fn key_of(&self, directory: &str, file: &str) -> String {
        match directory {
            "" => format!("{}{file}", self.prefix),
            _ => format!("{}{directory}/{file}", self.prefix),
        }
    }

    fn list(&self, directory: &str) -> Result<Listing, Failure> {
        self.client.list(&self.key_of(directory, ""))
    }

    fn put_marker(&self, marker: &str) -> Result<(), Failure> {
        self.client.upload(&self.key_of("", marker), &mut io::empty(), 0)
    }

    fn delete_marker(&self, marker: &str) -> Result<(), Failure> {
        self.client.delete(&self.key_of("", marker))
    }

    /// Deletes the directory of a hidden backup, and then the marker that hides it.
    fn delete_hidden(&self, id: &str, marker: &str) -> Result<(), Failure> {
        let objects = self.list(id)?.objects;
        let share = objects.len().div_ceil(PARALLEL_DELETES).max(1);
        std::thread::scope(|scope| {
            let workers = Vec::from_iter(objects.chunks(share).map(|objects| {
                scope.spawn(move || {
                    objects.iter().try_for_each(|it| self.client.delete(&self.key_of(id, &it.name)))
                })
            }));
            workers.into_iter().try_for_each(|worker| {
                worker.join().unwrap_or_else(|_| Err(Failure::internal("a delete thread panicked")))
            })
        })?;
        // Servers that are backed by a file system keep listing a directory after it is emptied.
        self.client.delete(&self.key_of(id, ""))?;
        self.delete_marker(marker)
    }

    /// Returns whether nothing has been uploaded to an unfinished backup for a long time.
    fn is_abandoned(&self, id: &str, started_at_ms: Option<u64>) -> Result<bool, Failure> {
        let is_old = |at_ms: Option<u64>| {
            at_ms.is_some_and(|at_ms| now_ms().saturating_sub(at_ms) > ABANDONED_AFTER_MS)
        };
        Ok(is_old(started_at_ms) && self.list(id)?.objects.iter().all(|it| is_old(it.modified_ms)))
    }
}

impl Storage for S3Storage {
    fn location(&self) -> &Path {
        &self.location
    }

    fn list_directories(&self) -> Result<Vec<String>, Failure> {
        let Listing { objects, mut directories } = self.list("")?;
        let hidden = BTreeSet::from_iter(objects.iter().filter_map(|it| parse_marker(&it.name)));
        directories.retain(|name| !name.starts_with('.') && !hidden.contains(name.as_str()));
        Ok(directories)
    }

    fn open(&self, directory: &str, file: &str) -> io::Result<FileReader> {
        Ok(Box::new(Download::start(Arc::clone(&self.client), self.key_of(directory, file))?))
    }

    fn open_writer(&self) -> Result<Box<dyn StorageWriter>, Failure> {
        for marker in self.list("")?.objects {
            let Some(id) = parse_marker(&marker.name) else { continue };
            if marker.name.starts_with(DELETING_PREFIX)
                || self.is_abandoned(id, marker.modified_ms)?
            {
                self.delete_hidden(id, &marker.name)?;
            }
        }
        Ok(Box::new(self.clone()))
    }
}

impl StorageWriter for S3Storage {
    fn begin_backup(&self, earliest_ms: u64) -> Result<Arc<dyn Draft>, Failure> {
        let mut made_at_ms = earliest_ms;
        for _ in 0..NAME_ATTEMPTS_MAX {
            let nonce = getrandom::u64().map_err(|error| Failure::internal(error.to_string()))?;
            let id = format_backup_id(made_at_ms);
            let marker = format!("{UNFINISHED_PREFIX}{id}_{nonce:016x}");
            // Scheduled backups of several clusters can start in the same millisecond. Each process
            // writes its marker before it lists the others, so at most one of them keeps the name.
            self.put_marker(&marker)?;
            let Listing { objects, directories } = self.list("")?;
            let is_claimed = |name: &str| name != marker && parse_marker(name) == Some(&id);
            if !directories.contains(&id) && !objects.iter().any(|it| is_claimed(&it.name)) {
                return Ok(Arc::new(S3Draft { storage: self.clone(), id, marker, made_at_ms }));
            }
            self.delete_marker(&marker)?;
            made_at_ms += 1 + nonce % 100;
        }
        let message = format!("{} is in use", self.location.display());
        Err(Failure::new(Exit::Refused, "BACKUP_UNDER_WAY", message)
            .why("other processes keep starting backups with the same name")
            .state("nothing was changed")
            .advice("repeat the command"))
    }

    fn delete_backup(&self, id: &str) -> Result<(), Failure> {
        let marker = format!("{DELETING_PREFIX}{id}");
        self.put_marker(&marker)?;
        self.delete_hidden(id, &marker)
    }
}

/// Returns the name of the backup that a marker hides, or `None` if the object is not a marker.
fn parse_marker(name: &str) -> Option<&str> {
    let unfinished = || Some(name.strip_prefix(UNFINISHED_PREFIX)?.split_once('_')?.0);
    name.strip_prefix(DELETING_PREFIX).or_else(unfinished).filter(|id| is_backup_id(id))
}

struct S3Draft {
    storage: S3Storage,
    id: String,
    marker: String,
    made_at_ms: u64,
}

impl Draft for S3Draft {
    fn made_at_ms(&self) -> u64 {
        self.made_at_ms
    }

    fn create_file(&self, _name: &str) -> Result<(File, PathBuf), Failure> {
        // The file has no name, so a killed process leaves no user data on the local disk.
        let directory = std::env::temp_dir();
        let file = tempfile::tempfile().map_err(|error| Failure::file(&directory, &error))?;
        Ok((file, directory))
    }

    fn store_file(&self, mut contents: File, file: &DataFile) -> Result<(), Failure> {
        contents.rewind().map_err(|error| Failure::file(&std::env::temp_dir(), &error))?;
        let key = self.storage.key_of(&self.id, &file.name);
        self.storage.client.upload(&key, &mut contents, file.bytes)
    }

    fn reuse_file(&self, earlier_id: &str, file: &DataFile) -> Result<(), Failure> {
        let Self { storage, id, .. } = self;
        let (from, to) = (storage.key_of(earlier_id, &file.name), storage.key_of(id, &file.name));
        if file.bytes <= COPY_BYTES_MAX {
            return storage.client.copy(&from, &to, file.bytes);
        }
        storage.client.upload(
            &to,
            &mut Download::new(Arc::clone(&storage.client), from),
            file.bytes,
        )
    }

    fn commit(&self, manifest: &Manifest) -> Result<(), Failure> {
        let Self { storage, id, marker, .. } = self;
        // If this process was suspended for long enough, another one has deleted its files.
        let stored = storage.list(id)?.objects.into_iter().map(|it| (it.name, it.bytes));
        let stored = BTreeMap::from_iter(stored);
        if let Some(lost) = manifest.files().find(|it| stored.get(&it.name) != Some(&it.bytes)) {
            let path = storage.location.join(id).join(&lost.name);
            let message = format!("{} is missing or truncated after its upload", path.display());
            return Err(Failure::new(Exit::NegativeResult, "BACKUP_DAMAGED", message)
                .why("another process or a lifecycle rule may have deleted the object")
                .state("the backup was not created")
                .advice("repeat the command"));
        }
        let text = crate::output::to_pretty_json(manifest)?;
        for name in [manifest::COPY_NAME, manifest::NAME] {
            let key = storage.key_of(id, name);
            storage.client.upload(&key, &mut text.as_bytes(), text.len() as u64)?;
        }
        storage.delete_marker(marker)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_markers_with_a_backup_name_are_recognized() {
        let id = "2026-11-23T140207.250Z";
        assert_eq!(parse_marker(&format!(".unfinished-{id}_00ff")), Some(id));
        assert_eq!(parse_marker(&format!(".deleting-{id}")), Some(id));
        for name in [".deleting-", ".deleting-photos", ".unfinished-photos_1", id] {
            assert_eq!(parse_marker(name), None, "{name}");
        }
    }
}
