//! Credentials that follow their files, because a client can outlive a token or a certificate.

use parking_lot::Mutex;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// The inode, length and change time of each file.
type Stamps = Vec<(u64, u64, i64, i64)>;

/// A value that is loaded again when one of its files changes.
pub(crate) struct Reloaded<T> {
    paths: Vec<PathBuf>,
    load: Box<dyn Fn() -> Option<T> + Send + Sync>,
    current: Mutex<(Option<Stamps>, T)>,
}

impl<T: Clone> Reloaded<T> {
    /// Loads the first value. `load` must read no other files than `paths`.
    pub(crate) fn new<E>(
        paths: Vec<PathBuf>,
        load: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        let current = Mutex::new((read_stamps(&paths), load()?));
        Ok(Self { paths, load: Box::new(move || load().ok()), current })
    }

    /// Wraps a value that has no files.
    pub(crate) fn fixed(value: T) -> Self {
        Self {
            paths: Vec::new(),
            load: Box::new(|| None),
            current: Mutex::new((Some(Vec::new()), value)),
        }
    }

    /// Returns the current value. The last valid one is kept while the files are missing or invalid,
    /// as they can be in the middle of a renewal.
    pub(crate) fn get(&self) -> T {
        let stamps = read_stamps(&self.paths);
        let mut current = self.current.lock();
        if stamps.is_some()
            && stamps != current.0
            && let Some(value) = (self.load)()
        {
            *current = (stamps, value);
        }
        current.1.clone()
    }
}

/// Returns `None` unless all paths are regular files. A pipe can be read only once.
fn read_stamps(paths: &[PathBuf]) -> Option<Stamps> {
    let stamp = |path: &PathBuf| {
        let file = path.metadata().ok().filter(|metadata| metadata.is_file())?;
        Some((file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
    };
    paths.iter().map(stamp).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn last_valid_value_is_kept_until_the_file_is_valid_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("number");
        fs::write(&path, "1").unwrap();
        let source = path.clone();
        let load = move || fs::read_to_string(&source).unwrap().parse::<u32>();
        let number = Reloaded::new(vec![path.clone()], load).unwrap();
        for (text, expected) in [("", 1), ("22", 22), ("invalid", 22), ("333", 333)] {
            fs::write(&path, text).unwrap();
            assert_eq!(number.get(), expected);
        }
        fs::remove_file(&path).unwrap();
        assert_eq!(number.get(), 333);
    }
}
