//! The storage that holds backups: a local directory or a prefix in an S3 bucket.
//!
//! Both kinds have the same layout, with one self-contained directory per backup. All methods
//! block, so async code calls them through [`run_blocking`].

mod folder;
mod s3;

use super::manifest::{DataFile, Manifest};
use crate::error::Failure;
use crate::time::{format_rfc3339, parse_rfc3339};
use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Name prefix of a local directory while its backup is being written or deleted.
pub(super) const UNFINISHED_PREFIX: &str = ".unfinished-";

/// The error code for an object that cannot be read until it is restored from archive storage.
pub(super) const ARCHIVED: &str = "BACKUP_ARCHIVED";

/// An entry of a directory listing.
pub(super) struct StoredFile {
    pub name: String,
    pub bytes: u64,
    pub modified_ms: Option<u64>,
}

pub(super) type FileReader = Box<dyn Read + Send>;

/// Read access to a location that holds backups.
pub(super) trait Storage: Send + Sync {
    /// Returns the path or URL of the location, for use in messages.
    fn location(&self) -> &Path;

    /// Returns the names of the subdirectories that may hold a backup.
    fn list_directories(&self) -> Result<Vec<String>, Failure>;

    /// Returns the files in a subdirectory, or none if it does not exist.
    fn list_files(&self, directory: &str) -> Result<Vec<StoredFile>, Failure>;

    /// Returns whether a subdirectory with these files is a backup whose creation or deletion has
    /// not finished, as opposed to a backup that has lost its manifest.
    fn is_unfinished(&self, directory: &str, files: &[StoredFile]) -> Result<bool, Failure>;

    /// Opens a file in a subdirectory, or in the location itself if `directory` is empty. Use
    /// [`describe_damage`] to distinguish a missing file from unavailable storage.
    fn open(&self, directory: &str, file: &str) -> io::Result<FileReader>;

    /// Obtains write access.
    fn open_writer(&self) -> Result<Box<dyn StorageWriter>, Failure>;
}

/// Write access to a location that holds backups.
pub(super) trait StorageWriter: Send + Sync {
    /// Starts a backup whose creation time is `earliest_ms`, or later if that name is taken.
    fn begin_backup(&self, earliest_ms: u64) -> Result<Arc<dyn Draft>, Failure>;

    /// Deletes a backup. An interruption leaves the backup either intact or unfinished.
    fn delete_backup(&self, id: &str) -> Result<(), Failure>;
}

/// A backup that is being written. It is hidden from readers until it is committed.
pub(super) trait Draft: Send + Sync {
    fn made_at_ms(&self) -> u64;

    /// Creates a local file for the contents of a data file. Also returns a path that identifies
    /// the file in messages.
    fn create_file(&self, name: &str) -> Result<(File, PathBuf), Failure>;

    /// Durably stores a file that `create_file` returned.
    fn store_file(&self, contents: File, file: &DataFile) -> Result<(), Failure>;

    /// Adds a data file of an earlier backup, such that either backup can be deleted later.
    fn reuse_file(&self, earlier_id: &str, file: &DataFile) -> Result<(), Failure>;

    /// Writes the manifest and makes the backup visible. The backup is durable when this returns.
    fn commit(&self, manifest: &Manifest) -> Result<(), Failure>;
}

/// Opens the storage at a path or an `s3://` URL. `timeout` applies to each S3 request.
pub(super) fn open(location: &Path, timeout: Duration) -> Result<Arc<dyn Storage>, Failure> {
    let text = location.to_string_lossy();
    match parse_scheme(&text) {
        None => Ok(Arc::new(folder::Folder::new(location))),
        Some("s3") => Ok(Arc::new(s3::S3Storage::new(&text, timeout)?)),
        // The rest of the URL is omitted because it may contain a password.
        Some(scheme) => Err(Failure::usage(format!("unsupported storage scheme {scheme}://"))
            .why("backups can be stored in a local directory or at s3://BUCKET/PREFIX")
            .state("nothing was changed")
            .advice("to use a local directory with this name, start the path with ./")),
    }
}

/// Returns the scheme if `location` is a URL. An S3 URL with missing slashes also counts, so that a
/// typing error cannot send a backup to the local disk.
fn parse_scheme(location: &str) -> Option<&str> {
    let (scheme, rest) = location.split_once(':')?;
    let is_scheme = scheme.starts_with(|c: char| c.is_ascii_alphabetic())
        && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c));
    (is_scheme && (rest.starts_with("//") || scheme.eq_ignore_ascii_case("s3"))).then_some(scheme)
}

/// Returns the data files of a manifest that are not in `stored`, or that have another size there.
pub(super) fn list_absent_files<'a>(
    manifest: &'a Manifest,
    stored: &[StoredFile],
) -> Vec<&'a DataFile> {
    let sizes = BTreeMap::from_iter(stored.iter().map(|it| (&it.name, it.bytes)));
    manifest.files().filter(|it| sizes.get(&it.name) != Some(&it.bytes)).collect()
}

/// Formats a creation timestamp as a backup name. The name omits colons because some file systems
/// do not allow them.
pub(super) fn format_backup_id(made_at_ms: u64) -> String {
    format_rfc3339(made_at_ms).replace(':', "")
}

/// Returns the creation timestamp in a backup name.
pub(super) fn parse_backup_id(id: &str) -> Option<u64> {
    parse_rfc3339(&format!("{}:{}:{}", id.get(..13)?, id.get(13..15)?, id.get(15..)?))
}

/// Returns whether `name` has the form that [`format_backup_id`] produces.
pub(super) fn is_backup_id(name: &str) -> bool {
    let shape = |name: &str| name.replace(|c: char| c.is_ascii_digit(), "0");
    shape(name) == shape(&format_backup_id(0))
}

/// Runs blocking storage operations on a separate thread, so that Ctrl-C remains responsive.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| Failure::internal(error.to_string())).flatten()
}

/// A failure of the storage service, wrapped so that it can pass through [`Read`].
#[derive(Debug)]
struct Unavailable(Failure);

impl fmt::Display for Unavailable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl std::error::Error for Unavailable {}

/// Returns whether a read failed because the file is in archive storage.
pub(super) fn is_archived(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(Unavailable(failure)) if failure.code() == ARCHIVED)
}

/// Describes why a file could not be read. Fails instead if the storage service is unavailable,
/// because an outage must not be reported as a corrupt backup.
pub(super) fn describe_damage(error: io::Error) -> Result<String, Failure> {
    match error.downcast::<Unavailable>() {
        Ok(Unavailable(failure)) => Err(failure),
        Err(error) => Ok(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_distinguished_from_paths() {
        for (location, scheme) in [
            ("s3://bucket/x", Some("s3")),
            ("s3:/bucket/x", Some("s3")),
            ("S3:bucket", Some("S3")),
            ("git+ssh://host/x", Some("git+ssh")),
            ("./s3://bucket", None),
            ("/backups/a://b", None),
            ("daily:12", None),
            ("backups", None),
        ] {
            assert_eq!(parse_scheme(location), scheme, "{location}");
        }
    }
}
