//! Owner-only permissions for a node's files, which contain user data and the cluster secret.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// The permission bits for the group and for other users.
const NOT_OWNER: u32 = 0o077;

/// The sticky bit, which is set on directories shared by multiple users, such as `/tmp`.
const STICKY: u32 = 0o1000;

/// Returns open options that create a file with mode 0600.
pub fn private_file_options() -> OpenOptions {
    let mut options = File::options();
    options.mode(0o600);
    options
}

/// Creates a directory with mode 0700 if it does not exist. Missing parent directories are created
/// with the default mode, because they may be shared with other programs.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Removes group and other permissions from each file in `dir` whose name satisfies `is_ours`. If
/// `dir` contains only such files, the directory's permissions are restricted as well.
///
/// Skips symbolic links and anything owned by another user, such as the root directory of a mounted
/// volume. Errors are logged but not returned, because some file systems do not support
/// permissions.
pub fn restrict_to_owner(dir: &Path, is_ours: impl Fn(&str) -> bool) {
    match restrict_entries(dir, is_ours) {
        Ok(0) => {}
        Ok(changed) => {
            tracing::info!(dir = %dir.display(), changed, "restricted file permissions to the owner");
        }
        Err(error) => {
            tracing::warn!(dir = %dir.display(), %error, "failed to restrict file permissions");
        }
    }
}

/// Restricts permissions as described in [`restrict_to_owner`], and returns the number of files and
/// directories that were changed.
fn restrict_entries(dir: &Path, is_ours: impl Fn(&str) -> bool) -> io::Result<usize> {
    let (mut changed, mut is_shared) = (0, false);
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_name().to_str().is_some_and(&is_ours) {
            is_shared = true;
        } else if entry.file_type()?.is_file() {
            changed += usize::from(restrict_path(&entry.path())?);
        }
    }
    Ok(changed + usize::from(!is_shared && restrict_path(dir)?))
}

fn restrict_path(path: &Path) -> io::Result<bool> {
    let metadata = fs::metadata(path)?;
    let (mode, is_owned) = (metadata.mode(), metadata.uid() == rustix::process::geteuid().as_raw());
    if !is_owned || mode & NOT_OWNER == 0 || mode & STICKY != 0 {
        return Ok(false);
    }
    fs::set_permissions(path, Permissions::from_mode(mode & !NOT_OWNER)).map(|()| true)
}
