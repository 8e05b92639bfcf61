//! Tests of the identity checks and recovery that run when a store is opened.

use super::{SHARD, copy_store, drop_and_wait, open_store, put, try_open_store};
use crate::engine::OpenError;
use crate::identity::{DirectoryError, STORE_DIR};
use kvd_core::membership::data_loss::Marker;
use kvd_runtime::clock;
use std::time::Duration;

#[test]
fn shard_from_another_node_is_rejected() {
    let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    for dir in [&one, &two] {
        let (_directory, store) = open_store(dir.path());
        store.close();
    }
    std::fs::copy(two.path().join(SHARD), one.path().join(SHARD)).unwrap();
    let error = try_open_store(one.path()).1.err().unwrap();
    assert!(matches!(error, OpenError::Directory(DirectoryError::NodeMismatch { .. })), "{error}");
}

#[test]
fn shard_from_another_token_range_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (directory, store) = open_store(dir.path());
    store.close();
    drop_and_wait(directory, store);
    std::fs::copy(dir.path().join("store/shard-1.redb"), dir.path().join(SHARD)).unwrap();
    let error = try_open_store(dir.path()).1.err().unwrap();
    assert!(error.to_string().contains("different token range"), "{error}");
}

#[test]
fn empty_shard_file_is_reported_as_missing() {
    let dir = tempfile::tempdir().unwrap();
    let (directory, store) = open_store(dir.path());
    store.close();
    drop_and_wait(directory, store);
    std::fs::write(dir.path().join(SHARD), "").unwrap();
    let error = try_open_store(dir.path()).1.err().unwrap();
    let missing = DirectoryError::DatabaseMissing(dir.path().into(), "shard-0.redb".into());
    assert_eq!(error.to_string(), missing.to_string());
}

#[test]
fn restoring_an_older_database_starts_a_new_incarnation() {
    let (dir, backup) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let clean_start = || {
        let (mut directory, store) = open_store(dir.path());
        let request = 7 + u128::from(directory.start().count);
        let actor = put(&store, "k", "v", request).actor;
        let mark = store.close().unwrap();
        directory.record_clean_shutdown(mark).unwrap();
        actor
    };
    let first = clean_start();
    copy_store(&dir.path().join(STORE_DIR), &backup.path().join("old"));
    assert_eq!(clean_start(), first);
    copy_store(&backup.path().join("old"), &dir.path().join(STORE_DIR));
    assert_ne!(clean_start(), first, "the restored copy lacks writes made with this actor");
}

#[test]
fn invalid_shard_file_is_retained_and_counts_as_lost_data() {
    let dir = tempfile::tempdir().unwrap();
    let (directory, store) = open_store(dir.path());
    store.close();
    drop_and_wait(directory, store);
    std::fs::write(dir.path().join(SHARD), vec![7; 4096]).unwrap();
    let (directory, store) = open_store(dir.path());
    assert!(directory.has_lost_data() && store.damage().is_set(Marker::Unconfirmed));
    let files =
        std::fs::read_dir(dir.path().join(STORE_DIR)).unwrap().map(|file| file.unwrap().path());
    assert!(files.map(|path| std::fs::read(path).unwrap()).any(|bytes| bytes == [7; 4096]));
}

#[test]
fn new_incarnation_uses_a_new_actor() {
    let dir = tempfile::tempdir().unwrap();
    let (mut directory, store) = open_store(dir.path());
    let first = put(&store, "k", "v", 1).actor;
    let mark = store.close().unwrap();
    directory.record_clean_shutdown(mark).unwrap();
    drop_and_wait(directory, store);
    let (directory, store) = open_store(dir.path());
    assert_eq!(put(&store, "k", "v", 2).actor, first, "a clean shutdown must preserve the actor");
    store.close();
    drop_and_wait(directory, store); // an unclean shutdown
    let (_directory, store) = open_store(dir.path());
    assert_ne!(put(&store, "k", "v", 3).actor, first);
}

#[test]
fn repeated_restarts_do_not_accumulate_log_segments() {
    let dir = tempfile::tempdir().unwrap();
    for start in 0..6 {
        let (directory, store) = open_store(dir.path());
        if start % 2 == 0 {
            put(&store, "k", "v", start + 1);
        } // otherwise the store stays idle
        let until = clock::now() + Duration::from_secs(60);
        while store.inner.memtables.load().frozen.is_some() {
            assert!(clock::now() < until, "the replayed memtable was not flushed in time");
            std::thread::yield_now();
        }
        drop_and_wait(directory, store); // without closing the store
    }
    let names = std::fs::read_dir(dir.path().join(STORE_DIR)).unwrap();
    let files = names.filter(|entry| {
        let name = entry.as_ref().unwrap().file_name().into_string().unwrap();
        name.starts_with("log-")
    });
    assert!(files.count() <= 2);
}
