//! The data that released binaries have written, which is stored compressed in `kvd/tests/released`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

/// Returns the path of a sample.
pub fn sample_path(name: &str) -> PathBuf {
    crate::sources::workspace_root().join("kvd/tests/released").join(name)
}

/// Decompresses a sample data directory into the new directory `to`.
pub fn decompress_dir(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_stem().unwrap());
        if path.is_dir() { decompress_dir(&path, &target) } else { decompress(&path, &target) }
    }
}

/// Decompresses one file of a sample.
pub fn decompress(from: &Path, to: &Path) {
    zstd::stream::copy_decode(File::open(from).unwrap(), File::create(to).unwrap()).unwrap();
}
