//! Backups under a prefix in an S3 bucket.
//!
//! Uploading the manifest commits a backup, and deleting the manifest starts its removal. A
//! replica of the bucket receives objects late and in any order, and may never receive deletions.
//! Marker objects therefore only explain why a manifest is absent, and never override one.
//!
//! Unchanged files are copied on the server, so backups never share objects and writers do not need
//! to exclude each other.

mod client;
mod config;
mod credentials;
mod download;
mod error;
mod service;
mod transport;

use super::{
    Draft, FileReader, Storage, StorageWriter, StoredFile, format_backup_id, is_backup_id,
    list_absent_files,
};
use crate::commands::bulk::backup::manifest::{self, DataFile, Manifest};
use crate::error::Failure;
use crate::exit::Exit;
use crate::legacy;
use client::{Client, Listing};
use config::S3Url;
use download::Download;
use std::fs::File;
use std::io::{self, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Name prefix of the marker that a process puts in a backup's directory before changing it. Earlier
/// releases would delete a backup if one of their own markers remained next to it.
const CLAIM_PREFIX: &str = ".claim-";

/// The marker that follows the manifest, so that a lost manifest is reported as corruption.
const COMMITTED: &str = ".committed";

/// The objects that show that a backup was committed, in the order of their deletion.
const COMMIT_FILES: [&str; 3] = [COMMITTED, manifest::COPY_NAME, manifest::NAME];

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
        Ok(Self { client: Arc::new(Client::new(&bucket, timeout)?), location: url.into(), prefix })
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

    fn put_marker(&self, id: &str, marker: &str) -> Result<(), Failure> {
        self.client.upload(&self.key_of(id, marker), &mut io::empty(), 0)
    }

    /// Returns the markers that earlier releases put next to a backup's directory.
    fn list_legacy_markers(&self, id: &str) -> Result<Vec<StoredFile>, Failure> {
        let mut markers = self.list("")?.objects;
        markers.retain(|it| parse_marker(&it.name) == Some(id));
        Ok(markers)
    }

    fn delete_objects(&self, id: &str, objects: &[StoredFile]) -> Result<(), Failure> {
        let share = objects.len().div_ceil(PARALLEL_DELETES).max(1);
        std::thread::scope(|scope| {
            let workers = Vec::from_iter(objects.chunks(share).map(|objects| {
                scope.spawn(move || {
                    objects.iter().try_for_each(|it| self.client.delete(&self.key_of(id, &it.name)))
                })
            }));
            // Join every thread even after a failure, because detaching one that is exiting can
            // crash the process (glibc bug 19951).
            let outcomes = Vec::from_iter(workers.into_iter().map(|worker| worker.join()));
            outcomes.into_iter().try_for_each(|outcome| {
                outcome.unwrap_or_else(|_| Err(Failure::internal("a delete thread panicked")))
            })
        })
    }
}

impl Storage for S3Storage {
    fn location(&self) -> &Path {
        &self.location
    }

    fn list_directories(&self) -> Result<Vec<String>, Failure> {
        let mut directories = self.list("")?.directories;
        directories.retain(|name| !name.starts_with('.'));
        Ok(directories)
    }

    fn list_files(&self, directory: &str) -> Result<Vec<StoredFile>, Failure> {
        Ok(self.list(directory)?.objects)
    }

    fn is_unfinished(&self, directory: &str, files: &[StoredFile]) -> Result<bool, Failure> {
        if files.iter().any(|it| COMMIT_FILES.contains(&it.name.as_str())) {
            return Ok(false);
        }
        Ok(files.is_empty()
            || files.iter().any(is_claim)
            || !self.list_legacy_markers(directory)?.is_empty())
    }

    fn open(&self, directory: &str, file: &str) -> io::Result<FileReader> {
        Ok(Box::new(Download::start(Arc::clone(&self.client), self.key_of(directory, file))?))
    }

    fn open_writer(&self) -> Result<Box<dyn StorageWriter>, Failure> {
        Ok(Box::new(self.clone()))
    }
}

impl StorageWriter for S3Storage {
    fn begin_backup(&self, earliest_ms: u64) -> Result<Arc<dyn Draft>, Failure> {
        let mut made_at_ms = earliest_ms;
        for _ in 0..NAME_ATTEMPTS_MAX {
            let nonce = getrandom::u64().map_err(|error| Failure::internal(error.to_string()))?;
            let id = format_backup_id(made_at_ms);
            let claim = format!("{CLAIM_PREFIX}{nonce:016x}");
            // Scheduled backups of several clusters can start in the same millisecond. Each process
            // writes its marker before it lists the others, so at most one of them keeps the name.
            self.put_marker(&id, &claim)?;
            if self.list_files(&id)?.iter().all(|it| it.name == claim)
                && self.list_legacy_markers(&id)?.is_empty()
            {
                return Ok(Arc::new(S3Draft { storage: self.clone(), id, made_at_ms }));
            }
            made_at_ms += 1 + nonce % 100;
        }
        let message = format!("{} is in use", self.location.display());
        Err(Failure::new(Exit::Refused, "BACKUP_UNDER_WAY", message)
            .why("other processes keep starting backups with the same name")
            .state("nothing was changed")
            .advice("repeat the command"))
    }

    fn delete_backup(&self, id: &str) -> Result<(), Failure> {
        self.put_marker(id, &format!("{CLAIM_PREFIX}delete"))?;
        for name in COMMIT_FILES {
            self.client.delete(&self.key_of(id, name))?;
        }
        let (claims, files): (Vec<_>, Vec<_>) =
            self.list_files(id)?.into_iter().partition(is_claim);
        self.delete_objects(id, &files)?;
        self.delete_objects("", &self.list_legacy_markers(id)?)?;
        self.delete_objects(id, &claims)?;
        // Servers that are backed by a file system keep listing a directory after it is emptied.
        self.client.delete(&self.key_of(id, ""))
    }
}

fn is_claim(file: &StoredFile) -> bool {
    file.name.starts_with(CLAIM_PREFIX)
}

/// Returns the backup that a legacy marker refers to, or `None` if the object is not such a marker.
fn parse_marker(name: &str) -> Option<&str> {
    legacy::parse_s3_marker(name).filter(|id| is_backup_id(id))
}

struct S3Draft {
    storage: S3Storage,
    id: String,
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
        let Self { storage, id, .. } = self;
        // If this process was suspended for long enough, another one has deleted its files.
        if let Some(lost) = list_absent_files(manifest, &storage.list_files(id)?).first() {
            let path = storage.location.join(id).join(&lost.name);
            let message = format!("{} is missing or truncated after its upload", path.display());
            return Err(Failure::new(Exit::NegativeResult, "BACKUP_DAMAGED", message)
                .why("another process or a lifecycle rule may have deleted the object")
                .state("the backup was not created")
                .advice("repeat the command"));
        }
        let text = crate::output::to_pretty_json(manifest)?;
        let upload = |name| {
            storage.client.upload(
                &storage.key_of(id, name),
                &mut text.as_bytes(),
                text.len() as u64,
            )
        };
        upload(manifest::NAME)?;
        upload(manifest::COPY_NAME).and_then(|()| storage.put_marker(id, COMMITTED)).map_err(|it| {
            it.state(format!("backup {id} was created, but may have only one copy of its manifest"))
        })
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
