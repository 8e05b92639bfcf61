//! Temporary directories for the values that kvctl passes to other programs.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use tempfile::TempDir;

/// Creates a temporary directory that only its owner can access. By default, every local user could
/// read the files in it.
pub(crate) fn create_private_dir(prefix: &str) -> io::Result<TempDir> {
    tempfile::Builder::new().prefix(prefix).permissions(Permissions::from_mode(0o700)).tempdir()
}
