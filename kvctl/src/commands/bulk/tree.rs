//! Maps a directory tree to keys (relative paths) and values (file contents).

use crate::error::Failure;
use crate::name_guard::NameGuard;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Component, Path, PathBuf};

/// Only the owner may list a new directory, because its entries are named after keys.
const DIRECTORY_MODE: u32 = 0o700;

/// A regular file in a directory tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TreeFile {
    pub path: PathBuf,
    /// The path relative to the root of the tree.
    pub relative_path: Vec<u8>,
    pub length: u64,
}

/// Returns every regular file under `folder`, and the paths of the symbolic links and special
/// files, both sorted. Links are not followed, because they could escape the tree or form cycles.
pub(crate) fn list_files(folder: &Path) -> Result<(Vec<TreeFile>, Vec<PathBuf>), Failure> {
    let (mut found, mut others) = (Vec::new(), Vec::new());
    let mut folders = vec![folder.to_owned()];
    while let Some(inside) = folders.pop() {
        let failed = |error: io::Error| Failure::file(&inside, &error);
        for entry in fs::read_dir(&inside).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let kind = entry.file_type().map_err(failed)?;
            if kind.is_dir() {
                folders.push(entry.path());
            } else if kind.is_file() {
                let path = entry.path();
                let below = path.strip_prefix(folder).unwrap_or(&path).to_owned();
                found.push(TreeFile {
                    relative_path: below.into_os_string().into_vec(),
                    length: entry.metadata().map_err(failed)?.len(),
                    path,
                });
            } else {
                others.push(entry.path());
            }
        }
    }
    found.sort_by(|a, b| a.relative_path.cmp(&b.relative_path));
    others.sort();
    Ok((found, others))
}

/// Writes a file at the given relative path under `folder`, creating parent directories as needed.
pub(crate) fn write_file(
    folder: &Path,
    relative_path: &[u8],
    bytes: &[u8],
    names: &mut NameGuard,
) -> Result<(), Failure> {
    let relative = to_safe_relative_path(relative_path)?;
    let path = folder.join(relative);
    create_parent_dirs(folder, relative, names)?;
    if let Ok(found) = fs::symlink_metadata(&path) {
        names.check(&path)?;
        if !found.is_file() {
            return Err(Failure::file(&path, &io::Error::other("exists and is not a file")));
        }
    }
    crate::value::write_file(&path, bytes)
}

/// Converts a key to a relative path. Fails if the path would escape the directory.
fn to_safe_relative_path(relative_path: &[u8]) -> Result<&Path, Failure> {
    let refused = |reason: &str| {
        Err(Failure::new(
            crate::exit::Exit::Refused,
            "KEY_NOT_A_PATH",
            format!(
                "\"{}\" is not a valid path inside the directory: {reason}",
                crate::key::to_display_string(relative_path)
            ),
        ))
    };
    if relative_path.contains(&0) {
        return refused("it contains a NUL byte");
    }
    for segment in relative_path.split(|byte| *byte == b'/') {
        match segment {
            b"" => return refused("it has an empty segment"),
            b"." | b".." => return refused("it has a . or .. segment"),
            _ => {}
        }
    }
    let path = Path::new(OsStr::from_bytes(relative_path));
    debug_assert!(path.components().all(|c| matches!(c, Component::Normal(_))));
    Ok(path)
}

/// Creates the parent directories of a file, one level at a time. Symbolic links are rejected
/// because they could point outside the tree.
fn create_parent_dirs(
    folder: &Path,
    relative: &Path,
    names: &mut NameGuard,
) -> Result<(), Failure> {
    let mut path = folder.to_owned();
    let mut builder = DirBuilder::new();
    builder
        .mode(DIRECTORY_MODE)
        .recursive(true)
        .create(&path)
        .map_err(|error| Failure::file(&path, &error))?;
    for component in relative.parent().into_iter().flat_map(Path::components) {
        path.push(component);
        match fs::symlink_metadata(&path) {
            Ok(found) if found.is_dir() => names.check(&path)?,
            Ok(_) => {
                let error = io::Error::other("exists and is not a directory");
                return Err(Failure::file(&path, &error));
            }
            Err(_) => {
                builder
                    .recursive(false)
                    .create(&path)
                    .map_err(|error| Failure::file(&path, &error))?;
                names.record(&path);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_file(folder: &Path, relative_path: &[u8], bytes: &[u8]) -> Result<(), Failure> {
        super::write_file(folder, relative_path, bytes, &mut NameGuard::default())
    }

    #[test]
    fn written_files_are_listed() {
        let folder = tempfile::tempdir().unwrap();
        write_file(folder.path(), b"b/c", b"1").unwrap();
        write_file(folder.path(), b"a", b"").unwrap();
        write_file(folder.path(), b"b/\xff", b"22").unwrap();
        std::os::unix::fs::symlink("/etc", folder.path().join("link")).unwrap();
        let (files, others) = list_files(folder.path()).unwrap();
        assert_eq!(others, [folder.path().join("link")]);
        let found: Vec<_> =
            files.into_iter().map(|file| (file.relative_path, file.length)).collect();
        assert_eq!(found, [(b"a".to_vec(), 0), (b"b/c".to_vec(), 1), (b"b/\xff".to_vec(), 2)]);
    }

    #[test]
    fn nothing_is_written_outside_the_directory() {
        let folder = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(outside.path(), folder.path().join("link")).unwrap();
        write_file(folder.path(), b"file", b"").unwrap();
        let bad: [&[u8]; 12] = [
            b"",
            b"/etc/x",
            b"../x",
            b"a/../../x",
            b"a//b",
            b"a/",
            b".",
            b"./a",
            b"a\0b",
            b"link/x",
            b"link",
            b"file/x",
        ];
        for key in bad {
            assert!(
                write_file(folder.path(), key, b"x").is_err(),
                "{}",
                crate::key::to_display_string(key)
            );
        }
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }
}
