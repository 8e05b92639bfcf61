//! Prevents one key from overwriting the file of another on a file system that ignores case or
//! Unicode normalization, as the default file system of macOS does.

use crate::error::Failure;
use crate::exit::Exit;
use std::collections::HashSet;
use std::fs;
use std::hash::BuildHasher;
use std::path::Path;

/// Checks that existing files and directories are spelled exactly as requested.
#[derive(Default)]
pub(crate) struct NameGuard {
    /// Hashes of the paths whose spelling is known to be exact. Caching them avoids reading a
    /// directory once for each of its files.
    exact: HashSet<u64>,
}

impl NameGuard {
    /// Fails unless the directory of `existing` has an entry with exactly that name.
    pub(crate) fn check(&mut self, existing: &Path) -> Result<(), Failure> {
        let hash = self.hash(existing);
        if self.exact.contains(&hash) {
            return Ok(());
        }
        let directory = existing.parent().filter(|parent| *parent != Path::new(""));
        let directory = directory.unwrap_or(Path::new("."));
        let failed = |error| Failure::file(directory, &error);
        for entry in fs::read_dir(directory).map_err(failed)? {
            self.record(&existing.with_file_name(entry.map_err(failed)?.file_name()));
        }
        if self.exact.contains(&hash) {
            return Ok(());
        }
        let what = format!("{} collides with an existing name", existing.display());
        Err(Failure::new(Exit::Refused, "KEY_NOT_A_PATH", what)
            .why("the names differ only in case or Unicode form, which this file system ignores")
            .state("no file was written for this key")
            .advice("use a directory on a case-sensitive file system, or export the keys as JSON"))
    }

    /// Records a path that has just been created.
    pub(crate) fn record(&mut self, path: &Path) {
        self.exact.insert(self.hash(path));
    }

    fn hash(&self, path: &Path) -> u64 {
        self.exact.hasher().hash_one(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_spelling_of_an_entry_is_accepted() {
        let (directory, mut guard) = (tempfile::tempdir().unwrap(), NameGuard::default());
        for (name, alias) in [("Cart", "cart"), ("caf\u{e9}", "cafe\u{301}")] {
            fs::write(directory.path().join(name), b"").unwrap();
            guard.check(&directory.path().join(name)).unwrap();
            let failure = guard.check(&directory.path().join(alias)).unwrap_err();
            assert_eq!(failure.code(), "KEY_NOT_A_PATH");
        }
    }
}
