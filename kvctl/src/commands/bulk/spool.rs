//! Temporary storage for per-key records that may not fit in memory.

use crate::error::Failure;
use std::io::{self, BufRead, BufReader, BufWriter, Seek, Write};
use tempfile::SpooledTempFile;

/// Size in bytes up to which a spool stays in memory.
const IN_MEMORY_BYTES_MAX: usize = 64 * 1024;

/// An unnamed temporary file that is written once and then read once.
pub(super) struct Spool(BufWriter<SpooledTempFile>);

impl Spool {
    pub(super) fn new() -> Self {
        Self(BufWriter::new(SpooledTempFile::new(IN_MEMORY_BYTES_MAX)))
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.0.write_all(bytes).map_err(spool_error)
    }

    #[cfg(test)]
    pub(super) fn is_on_disk(&self) -> bool {
        self.0.get_ref().is_rolled()
    }

    pub(super) fn read_records<T>(
        self,
        read: fn(&mut BufReader<SpooledTempFile>) -> io::Result<T>,
    ) -> Result<impl Iterator<Item = Result<T, Failure>>, Failure> {
        let mut file = self.0.into_inner().map_err(|error| spool_error(error.into_error()))?;
        file.rewind().map_err(spool_error)?;
        let mut reader = BufReader::new(file);
        Ok(std::iter::from_fn(move || match reader.fill_buf() {
            Ok([]) => None,
            Ok(_) => Some(read(&mut reader).map_err(spool_error)),
            Err(error) => Some(Err(spool_error(error))),
        }))
    }
}

fn spool_error(error: io::Error) -> Failure {
    Failure::file(&std::env::temp_dir(), &error)
        .why("the command tracks its keys in temporary files")
        .advice("set TMPDIR to a writable directory with enough free space")
}
