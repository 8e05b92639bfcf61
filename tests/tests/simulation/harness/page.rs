//! The pages of all simulated disks. They are stored in one temporary file that is never synced, so
//! the operating system can evict them when a large cluster needs the memory.

use parking_lot::Mutex;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

pub(in crate::simulation) const PAGE_BYTES: u64 = 4096;

static FILE: LazyLock<File> = LazyLock::new(|| tempfile::tempfile().unwrap());
static FILE_BYTES: AtomicU64 = AtomicU64::new(0);
static FREE_OFFSETS: Mutex<Vec<u64>> = Mutex::new(Vec::new());

/// An immutable page, identified by its offset in the file.
#[derive(Debug)]
pub(in crate::simulation) struct Page(u64);

impl Page {
    /// Returns a copy of `base`, or of a page of zeros, with `data` written at `start`.
    pub(in crate::simulation) fn patch(base: Option<&Self>, start: usize, data: &[u8]) -> Self {
        let mut bytes = [0; PAGE_BYTES as usize];
        if let Some(base) = base.filter(|_| data.len() < bytes.len()) {
            base.read(0, &mut bytes);
        }
        bytes[start..][..data.len()].copy_from_slice(data);
        let free = FREE_OFFSETS.lock().pop();
        let offset = free.unwrap_or_else(|| FILE_BYTES.fetch_add(PAGE_BYTES, Ordering::Relaxed));
        FILE.write_all_at(&bytes, offset).unwrap();
        Self(offset)
    }

    pub(in crate::simulation) fn read(&self, start: usize, out: &mut [u8]) {
        FILE.read_exact_at(out, self.0 + start as u64).unwrap();
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        FREE_OFFSETS.lock().push(self.0);
    }
}
