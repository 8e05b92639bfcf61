//! Tests of the store's statistics, which every heartbeat reads.

use super::OPTIONS;
use crate::Store;
use crate::disk::{Disk, DiskFile, RealDisk};
use crate::identity::{DataDirectory, STORE_DIR};
use crate::shards::{SHARDS, shard_file_name};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A real disk that counts directory listings.
#[derive(Debug)]
struct CountingDisk {
    inner: RealDisk,
    listings: AtomicUsize,
}

impl Disk for CountingDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        self.listings.fetch_add(1, Ordering::Relaxed);
        self.inner.list()
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.inner.open(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.inner.remove(name)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.inner.sync_directory()
    }

    fn location(&self) -> String {
        self.inner.location()
    }
}

#[test]
fn stats_report_the_data_size_without_listing_the_directory() {
    let dir = tempfile::tempdir().unwrap();
    let mut directory = DataDirectory::open(dir.path()).unwrap();
    let inner = RealDisk::new(&dir.path().join(STORE_DIR)).unwrap();
    let disk = Arc::new(CountingDisk { inner, listings: AtomicUsize::new(0) });
    let store = Store::open(&mut directory, disk.clone(), &OPTIONS).unwrap();
    store.close().unwrap();
    let listings = disk.listings.load(Ordering::Relaxed);
    let data_bytes = store.stats().data_bytes;
    assert_eq!(disk.listings.load(Ordering::Relaxed), listings);
    let shard_bytes: u64 = (0..SHARDS).map(|i| disk.len(&shard_file_name(i)).unwrap()).sum();
    assert!(data_bytes > shard_bytes, "{data_bytes} must include the log");
}
