//! Reads the manifest and the data files of one backup, and detects corruption.

use super::manifest::{COPY_NAME, CorruptFile, DataFile, Manifest, NAME};
use super::storage::{FileReader, Storage, describe_damage, is_archived};
use crate::error::Failure;
use crate::exit::Exit;
use proto::format::hex;
use ring::digest::{self, SHA256};
use std::io::{self, ErrorKind, Read};
use std::path::PathBuf;
use std::sync::Arc;

/// Maximum size of a manifest in bytes.
const MANIFEST_BYTES_MAX: u64 = 1 << 30;

/// The files of one backup.
#[derive(Clone)]
pub(super) struct BackupFiles {
    storage: Arc<dyn Storage>,
    directory: String,
}

impl BackupFiles {
    /// Refers to a subdirectory of the storage, or to the location itself if `directory` is empty.
    pub(super) fn new(storage: &Arc<dyn Storage>, directory: &str) -> Self {
        Self { storage: Arc::clone(storage), directory: directory.to_owned() }
    }

    fn open(&self, file: &str) -> io::Result<FileReader> {
        self.storage.open(&self.directory, file)
    }

    /// Returns the path or URL of a file, for use in messages.
    pub(super) fn path_of(&self, file: &str) -> PathBuf {
        self.storage.location().join(&self.directory).join(file)
    }

    /// Reads the manifest, falling back to the redundant copy if the main file is
    /// unreadable. If one of the two manifest files is corrupt, the second element of the result
    /// identifies it.
    pub(super) fn read_manifest(&self) -> Result<(Manifest, Option<CorruptFile>), Failure> {
        let read = |name: &str| {
            let mut bytes = Vec::new();
            self.open(name)?.take(MANIFEST_BYTES_MAX).read_to_end(&mut bytes)?;
            Manifest::parse(&bytes).map_err(io::Error::other)
        };
        let describe = |read: io::Result<Manifest>| match read {
            Ok(manifest) => Ok(Ok(manifest)),
            Err(error) => describe_damage(error).map(Err),
        };
        // Objects are archived one at a time, and an archived manifest is not corrupt.
        let main = match read(NAME) {
            Err(error) if is_archived(&error) => read(COPY_NAME).or(Err(error)),
            main => main,
        };
        let (main, copy) = match (describe(main)?, read(COPY_NAME)) {
            (Ok(manifest), Err(error)) if is_archived(&error) => return Ok((manifest, None)),
            both => both,
        };
        let has_copy = !copy.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound);
        let damaged = |file: &str, problem| Some(CorruptFile { file: file.to_owned(), problem });
        match (main, describe(copy)?) {
            (Ok(manifest), Ok(copy)) if manifest == copy => Ok((manifest, None)),
            (Ok(manifest), Ok(_)) => {
                Ok((manifest, damaged(COPY_NAME, format!("differs from {NAME}"))))
            }
            // Backups from earlier releases have no copy.
            (Ok(manifest), Err(_)) if !has_copy => Ok((manifest, None)),
            (Ok(manifest), Err(problem)) => Ok((manifest, damaged(COPY_NAME, problem))),
            (Err(problem), Ok(copy)) => Ok((copy, damaged(NAME, problem))),
            (Err(problem), Err(_)) => {
                let what = format!("cannot use backup manifest {}", self.path_of(NAME).display());
                Err(Failure::new(Exit::NegativeResult, "BACKUP_DAMAGED", what)
                    .why(problem)
                    .advice("choose another backup with --backup"))
            }
        }
    }

    /// Opens a data file. Reading fails at the end of the file unless its size and checksum match
    /// the manifest.
    pub(super) fn open_data_file(&self, file: &DataFile) -> io::Result<FileReader> {
        let (source, expected) = (self.open(&file.name)?, file.clone());
        let hasher = digest::Context::new(&SHA256);
        Ok(Box::new(VerifyingReader { source, expected, hasher, bytes: 0 }))
    }
}

struct VerifyingReader {
    source: FileReader,
    expected: DataFile,
    hasher: digest::Context,
    bytes: u64,
}

impl Read for VerifyingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.source.read(buffer)?;
        self.hasher.update(&buffer[..length]);
        self.bytes += length as u64;
        if length > 0 || buffer.is_empty() {
            return Ok(length);
        }
        let (bytes, expected) = (self.bytes, self.expected.bytes);
        if bytes != expected {
            return Err(io::Error::other(format!("size is {bytes} bytes, expected {expected}")));
        }
        match hex(self.hasher.clone().finish().as_ref()) == self.expected.sha256 {
            true => Ok(0),
            false => Err(io::Error::other("checksum mismatch")),
        }
    }
}
