//! Writes a file at a user-supplied path. If the path already exists, its file type, links and
//! permissions are preserved.

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use std::fs::{File, Metadata, OpenOptions, Permissions, symlink_metadata};
use std::io::{self, ErrorKind, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;
use tempfile::NamedTempFile;

/// The name of the extended attribute that stores a file's SELinux label. A new file receives a
/// label automatically, so this attribute does not prevent a file from being replaced by a rename.
#[cfg(any(target_os = "linux", target_vendor = "apple"))]
const SELINUX_LABEL: &[u8] = b"security.selinux";

/// Replaces the contents of the file at `path` with `bytes`. A new file gets `mode`, minus the
/// umask.
///
/// A regular file is normally replaced atomically. This function writes a temporary file in the
/// same directory, gives it the original's owner and mode, and renames it over the original.
///
/// A rename would destroy a symlink, pipe or device, and would lose a file's additional hard links
/// or ACL. Such targets are written in place instead, as is any file for which the rename fails.
///
/// A running executable cannot be written in place, so it can only be replaced by a rename. Running
/// processes continue to use the old file.
///
/// # Errors
///
/// Returns the I/O error, for example if permission is denied or the disk is full.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let found = match symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let new = write_and_sync(
                create_temp_file_in_same_dir(path, Permissions::from_mode(mode))?,
                bytes,
            )?;
            return Ok(new.persist(path).map(drop)?);
        }
        found => found?,
    };
    if let Some(mut standard) =
        path.metadata().ok().and_then(|target_metadata| find_matching_std_stream(&target_metadata))
    {
        return standard.write_all(bytes);
    }
    // Always open the file, because a rename checks write permission on the directory only.
    let mut open = OpenOptions::new();
    open.write(true).truncate(false).mode(mode);
    // A symlink may point to a file that does not exist yet.
    let mut target = match open.create(found.is_symlink()).open(path) {
        Err(error) if error.kind() == ErrorKind::ExecutableFileBusy => {
            let program = path.canonicalize()?;
            let successor = create_replacement(&program, &program.metadata()?).ok_or(error)?;
            return Ok(write_and_sync(successor, bytes)?.persist(program).map(drop)?);
        }
        opened => opened?,
    };
    if !target.metadata()?.is_file() {
        return target.write_all(bytes);
    }
    if let Some(successor) = create_replacement(path, &found) {
        // The rename fails in a sticky directory, or if the file is a mount point.
        if write_and_sync(successor, bytes)?.persist(path).is_ok() {
            return Ok(());
        }
    }
    overwrite_in_place(&mut target, bytes)
}

/// Writes `bytes` to a temporary file and syncs it. Syncing before the rename ensures that a crash
/// leaves either the old file or the new one, never an empty file.
fn write_and_sync(mut new: NamedTempFile, bytes: &[u8]) -> io::Result<NamedTempFile> {
    new.write_all(bytes)?;
    new.as_file().sync_all()?;
    Ok(new)
}

/// Overwrites an open file with `bytes`. Space is allocated first and the file is truncated last,
/// so the file is unchanged if the disk is full.
fn overwrite_in_place(file: &mut File, bytes: &[u8]) -> io::Result<()> {
    let (before, after) = (file.metadata()?.len(), bytes.len() as u64);
    if after > 0 {
        match fallocate(&*file, FallocateFlags::empty(), 0, after) {
            // Some file systems do not support `fallocate`. ZFS on FreeBSD reports that as EINVAL.
            Ok(()) | Err(Errno::NOTSUP | Errno::NOSYS | Errno::INVAL) => {}
            Err(error) => {
                file.set_len(before)?;
                return Err(error.into());
            }
        }
    }
    file.write_all(bytes)?;
    file.set_len(after)?;
    file.sync_all()
}

/// Returns a handle to stdout or stderr if that stream refers to the file described by
/// `target_metadata`. The caller must write through this handle instead of reopening the file. A
/// reopened file would have its own offset, so writes to it and writes to the standard stream would
/// overwrite each other.
fn find_matching_std_stream(target_metadata: &Metadata) -> Option<File> {
    let same = |stream: BorrowedFd<'_>| {
        let stream = File::from(stream.try_clone_to_owned().ok()?);
        let found = stream.metadata().ok()?;
        ((found.dev(), found.ino()) == (target_metadata.dev(), target_metadata.ino()))
            .then_some(stream)
    };
    same(io::stdout().as_fd()).or_else(|| same(io::stderr().as_fd()))
}

/// Creates an empty temporary file with the same owner and mode as the file at `path`. Returns
/// `None` if that file cannot safely be replaced by a rename.
fn create_replacement(path: &Path, found: &Metadata) -> Option<NamedTempFile> {
    if !found.is_file() || found.nlink() > 1 || has_attributes(path) {
        return None;
    }
    let new = create_temp_file_in_same_dir(path, Permissions::from_mode(0o600)).ok()?;
    let created = new.as_file().metadata().ok()?;
    if (created.uid(), created.gid()) != (found.uid(), found.gid()) {
        fchown(new.as_file(), Some(found.uid()), Some(found.gid())).ok()?;
    }
    // Set the mode last, because changing the owner clears the setuid and setgid bits.
    new.as_file().set_permissions(Permissions::from_mode(found.mode() & 0o7777)).ok()?;
    Some(new)
}

/// Returns whether the file has extended attributes, such as an ACL, that a replacement would lose.
#[cfg(any(target_os = "linux", target_vendor = "apple"))]
fn has_attributes(path: &Path) -> bool {
    let mut names = [0; 1024];
    match rustix::fs::llistxattr(path, &mut names[..]) {
        Ok(length) => {
            let mut names = names[..length].split(|byte| *byte == 0);
            names.any(|name| !name.is_empty() && name != SELINUX_LABEL)
        }
        Err(error) => error != Errno::NOTSUP,
    }
}

/// Always returns `true`. Extended attributes cannot be listed on this platform, so the file is
/// assumed to have some.
#[cfg(not(any(target_os = "linux", target_vendor = "apple")))]
fn has_attributes(_path: &Path) -> bool {
    true
}

fn create_temp_file_in_same_dir(
    path: &Path,
    permissions: Permissions,
) -> io::Result<NamedTempFile> {
    let folder = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let folder = folder.unwrap_or(Path::new("."));
    tempfile::Builder::new().permissions(permissions).tempfile_in(folder)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::process::{Command, Stdio};

    fn read_file_mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o7777
    }

    #[test]
    fn regular_file_is_replaced_atomically_and_keeps_its_mode() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("f");
        write(&path, b"one", 0o640).unwrap();
        assert_eq!(read_file_mode(&path) & !0o640, 0);
        for kept in [0o600, 0o664] {
            fs::set_permissions(&path, Permissions::from_mode(kept)).unwrap();
            let before = File::open(&path).unwrap();
            write(&path, b"2", 0o644).unwrap();
            assert_eq!(
                (fs::read(&path).unwrap().as_slice(), read_file_mode(&path)),
                (&b"2"[..], kept)
            );
            let other = fs::metadata(&path).unwrap().ino() != before.metadata().unwrap().ino();
            assert!(other, "existing readers must keep the old file");
        }
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn symlinks_and_hard_links_are_preserved() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        fs::write(at("target"), "a longer text").unwrap();
        fs::set_permissions(at("target"), Permissions::from_mode(0o600)).unwrap();
        fs::hard_link(at("target"), at("other name")).unwrap();
        symlink("target", at("link")).unwrap();
        symlink("new", at("ahead")).unwrap();
        for name in ["link", "other name", "ahead"] {
            write(&at(name), name.as_bytes(), 0o644).unwrap();
        }
        assert!(at("link").is_symlink() && at("ahead").is_symlink());
        assert_eq!(fs::read_to_string(at("target")).unwrap(), "other name");
        assert_eq!(fs::read_to_string(at("new")).unwrap(), "ahead");
        assert_eq!(
            (read_file_mode(&at("target")), fs::metadata(at("target")).unwrap().nlink()),
            (0o600, 2)
        );
        assert!(write(folder.path(), b"", 0o644).is_err(), "writing to a directory must fail");
    }

    #[test]
    fn running_executable_is_replaced_and_keeps_running() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        for name in ["cat", "link"] {
            // A child of another test could inherit this process's descriptor, and keep the file busy.
            assert!(Command::new("cp").arg("/bin/cat").arg(at("cat")).status().unwrap().success());
            let _ = symlink("cat", at("link"));
            // `cat` runs until its standard input is closed.
            let mut program = Command::new(at("cat")).stdin(Stdio::piped()).spawn().unwrap();
            let written = write(&at(name), b"new", 0o644);
            drop(program.stdin.take());
            assert!(program.wait().unwrap().success());
            written.unwrap();
            assert_eq!(
                (fs::read(at("cat")).unwrap(), read_file_mode(&at("cat"))),
                (b"new".into(), 0o755)
            );
            assert!(at("link").is_symlink());
            fs::remove_file(at("cat")).unwrap();
        }
    }

    #[test]
    fn named_pipe_is_written_in_place() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("pipe");
        assert!(Command::new("mkfifo").arg(&path).status().unwrap().success());
        let reader = std::thread::spawn({
            let path = path.clone();
            move || fs::read(path)
        });
        write(&path, b"value", 0o644).unwrap();
        assert_eq!(reader.join().unwrap().unwrap(), b"value");
        assert!(!fs::metadata(&path).unwrap().is_file());
    }
}
