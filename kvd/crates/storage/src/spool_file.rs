//! A temporary, append-only file for data that does not fit in memory and need not survive a restart.
//! The file is unlinked as soon as it has been opened.

use kvd_runtime::permissions::private_file_options;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A handle to a spool file. Its space is freed when all handles and chunks have been dropped. All
/// methods block.
#[derive(Clone)]
pub struct SpoolFile {
    file: Arc<File>,
    length: Arc<AtomicU64>,
}

/// The result of one append to a spool file.
pub struct SpooledChunk {
    file: Arc<File>,
    offset: u64,
    length: usize,
    checksum: u32,
}

impl SpoolFile {
    /// Creates an empty file, which briefly has the name `path`.
    pub fn create(path: &Path) -> io::Result<Self> {
        let file =
            private_file_options().read(true).write(true).create(true).truncate(true).open(path)?;
        std::fs::remove_file(path)?;
        Ok(Self { file: Arc::new(file), length: Arc::default() })
    }

    /// Appends `bytes` without syncing them.
    pub fn append(&self, bytes: &[u8]) -> io::Result<SpooledChunk> {
        let offset = self.length.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.file.write_all_at(bytes, offset)?;
        let (file, checksum) = (Arc::clone(&self.file), crc32fast::hash(bytes));
        Ok(SpooledChunk { file, offset, length: bytes.len(), checksum })
    }
}

impl SpooledChunk {
    /// Reads the chunk and verifies its checksum.
    pub fn read(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.length];
        self.file.read_exact_at(&mut bytes, self.offset)?;
        if crc32fast::hash(&bytes) != self.checksum {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch"));
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_is_detected_and_affects_only_its_chunk() {
        let directory = tempfile::tempdir().unwrap();
        let spool = SpoolFile::create(&directory.path().join("spool")).unwrap();
        let [first, second] = [b"one", b"two"].map(|bytes| spool.append(bytes).unwrap());
        spool.file.write_all_at(b"x", 1).unwrap();

        assert_eq!(first.read().unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert_eq!(second.read().unwrap(), b"two");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
