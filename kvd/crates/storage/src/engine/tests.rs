//! Tests of the store on a real directory.

mod hints;
mod key_filter;
mod merkle;
mod opening;
mod run_merger;
mod scans;
mod stats;
mod usage_counts;
mod value_log;
mod verify;

use super::{OpenError, Store, StoreOptions};
use crate::disk::RealDisk;
use crate::error::StoreError;
use crate::identity::{DataDirectory, STORE_DIR};
use crate::record;
use crate::wal::{Entry, Namespace};
use bytes::Bytes;
use kvd_core::id::{KeyspaceId, RequestId};
use kvd_core::key::Key;
use kvd_core::membership::feature::Level;
use kvd_core::value::Value;
use kvd_core::version::hlc::Counter;
use kvd_core::version::object::{Object, Record, WriteIntent};
use kvd_core::version::vector::{Actor, Clock, Dot};
use kvd_runtime::clock;
use proto_base::token::Token;
use std::path::Path;
use std::sync::Arc;

pub(super) const OPTIONS: StoreOptions = StoreOptions {
    cache_bytes: 8 << 20,
    write_buffer_bytes: 1 << 20,
    segment_bytes: 1 << 20,
    hint_bytes_max: 1 << 20,
    hint_total_bytes_max: 2 << 20,
};
pub(super) const SHARD: &str = "store/shard-0.redb";

pub(super) fn try_open_store(path: &Path) -> (DataDirectory, Result<Store, OpenError>) {
    let mut directory = DataDirectory::open(path).unwrap();
    let disk = Arc::new(RealDisk::new(&path.join(STORE_DIR)).unwrap());
    let store = Store::open(&mut directory, disk, &OPTIONS);
    (directory, store)
}

/// Opens a store and reuses its previous incarnation, as if all peers had confirmed that the data
/// directory is up to date.
pub(super) fn open_store(path: &Path) -> (DataDirectory, Store) {
    let (mut directory, store) = try_open_store(path);
    let store = store.unwrap();
    store.set_protocol_level(Level::NEWEST);
    directory
        .resume_incarnation()
        .into_iter()
        .for_each(|incarnation| store.set_incarnation(incarnation));
    (directory, store)
}

/// Drops a store without closing it, as if the process had exited, and waits until its threads have
/// closed the files. The wait polls the reference count of the queue semaphore, which is dropped
/// after the files.
pub(super) fn drop_and_wait(directory: DataDirectory, store: Store) {
    let permits = Arc::clone(&store.inner.queue.permits);
    drop((store, directory));
    let until = clock::now() + std::time::Duration::from_secs(60);
    while Arc::strong_count(&permits) > 1 {
        assert!(
            clock::now() < until,
            "timed out waiting for the background threads to release the store"
        );
        std::thread::yield_now();
    }
}

/// Replaces the files in `to` with copies of the store files in `from`.
pub(super) fn copy_store(from: &Path, to: &Path) {
    std::fs::remove_dir_all(to).ok();
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

pub(super) fn make_key(name: &str) -> Key {
    Key::new(KeyspaceId::from_name("default"), Bytes::copy_from_slice(name.as_bytes())).unwrap()
}

pub(super) fn put(store: &Store, name: &str, value: &str, request: u128) -> Dot {
    let record = Record {
        value: Some(Value::Plain(Bytes::copy_from_slice(value.as_bytes()))),
        request: RequestId(request),
        checksum: 0,
        rank: None,
        expires_at_ms: None,
        attempt_tag: None,
        value_type: Default::default(),
    };
    let intent = WriteIntent::new(Some(Clock::new()), record);
    let (prepared, synced) =
        store.coordinate(make_key(name), intent, None, 1000, Actor(request as u64));
    synced.blocking_recv().unwrap().unwrap();
    prepared.blocking_recv().unwrap().unwrap().dot
}

#[test]
fn synced_writes_survive_a_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let (directory, store) = open_store(dir.path());
    put(&store, "k", "v", 1);
    store.put_node_metadata("colour", b"blue".to_vec()).blocking_recv().unwrap().unwrap();
    assert!(store.close().is_some());
    drop_and_wait(directory, store);
    let (_directory, store) = open_store(dir.path());
    assert_eq!(store.read(&make_key("k")).unwrap().unwrap().live_values(0).len(), 1);
    assert_eq!(store.node_metadata("colour").unwrap().unwrap(), b"blue");
    assert_eq!(store.stats().keys, 1);
    assert!(store.read(&make_key("other")).unwrap().is_none());
}

/// The layout of a cluster with 32,768 members is about 20 MiB.
#[test]
fn node_metadata_larger_than_a_segment_is_recovered() {
    let layout = b"0123456789".repeat(2 << 20);
    // The small write buffer flushes the entry, and the large one leaves it to be replayed.
    for (segment_bytes, write_buffer_bytes) in
        [(256 << 10, 1 << 20), (256 << 10, 32 << 20), (crate::wal::SEGMENT_BYTES, 32 << 20)]
    {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { segment_bytes, write_buffer_bytes, ..OPTIONS };
        for start in 0..3 {
            let mut directory = DataDirectory::open(dir.path()).unwrap();
            let disk = Arc::new(RealDisk::new(&dir.path().join(STORE_DIR)).unwrap());
            let store = Store::open(&mut directory, disk, &options).unwrap();
            if start == 0 {
                store.put_node_metadata("layout", layout.clone()).blocking_recv().unwrap().unwrap();
                put(&store, "later", "v", 1);
            }
            assert!(store.node_metadata("layout").unwrap().unwrap() == layout, "start {start}");
            assert!(store.read(&make_key("later")).unwrap().is_some());
            if start > 0 {
                assert!(store.close().is_some());
            }
            drop_and_wait(directory, store);
        }
    }
}

#[test]
fn dot_counters_increase_across_restarts_with_a_frozen_wall_clock() {
    let dir = tempfile::tempdir().unwrap();
    let mut last = Counter::default();
    for start in 0..3 {
        let (_directory, store) = open_store(dir.path());
        for write in 0..3 {
            let dot = put(&store, "k", "v", start * 10 + write + 1);
            assert!(dot.counter > last);
            last = dot.counter;
        }
        store.close();
    }
}

#[test]
fn log_position_never_decreases() {
    let dir = tempfile::tempdir().unwrap();
    let mut last = 0;
    for start in 0..6 {
        let (directory, store) = open_store(dir.path());
        let recovered = directory.start().recovered;
        assert!(recovered >= last && store.log_position() == recovered);
        store.mark_position_checked().blocking_recv().unwrap().unwrap();
        last = store.log_position();
        for write in 0..3 {
            put(&store, "k", "v", start * 10 + write + 1);
            assert!(store.log_position() > last);
            last = store.log_position();
        }
        if start % 3 == 0 {
            store.checkpoint().blocking_recv().unwrap().unwrap();
            assert_eq!(
                store.log_position(),
                last,
                "a checkpoint must not advance the log position"
            );
        }
        if start % 2 == 0 {
            store.close();
        }
        drop_and_wait(directory, store);
    }
}

#[test]
fn corrupt_record_is_counted_and_overwritten_with_a_new_actor() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    let first = put(&store, "k", "precious", 1);
    let healthy = store.read(&make_key("k")).unwrap().unwrap();
    let stored_key = Bytes::from(record::build_stored_key(&make_key("k")));
    let mut bytes = store.inner.read_record(&stored_key).unwrap().unwrap().to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    let damaged = Entry::Record { space: Namespace::Records, key: stored_key, value: bytes.into() };
    store.inner.memtables.load().active.insert(damaged);

    assert_eq!(store.read(&make_key("k")), Err(StoreError::BadRecord));
    assert_eq!(store.stats().bad_records, 1);
    let second = put(&store, "k", "new", 2);
    assert_ne!(second.actor, first.actor, "the actor of the corrupt copy must not be reused");
    // Neither a new write nor a copy from one peer proves that the lost siblings have been
    // recovered.
    let read = || store.read(&make_key("k")).unwrap().unwrap();
    assert!(read().is_partial());
    store.merge(make_key("k"), healthy).blocking_recv().unwrap().unwrap();
    assert!(read().is_partial() && read().live_values(0).len() == 2);
    assert_eq!(store.verify_checksums(&[], Token(u128::MAX)).unwrap().corrupt_keys.len(), 1);
    repair(&store, make_key("k"), Object::default());
    assert!(!read().is_partial() && read().live_values(0).len() == 2);
    assert_eq!(store.verify_checksums(&[], Token(u128::MAX)).unwrap().corrupt_keys.len(), 0);
}

pub(super) fn repair(store: &Store, key: Key, merged: Object) {
    let ticket = store.begin_repair(&key).unwrap().ticket;
    store.repair_copy(key, merged, ticket).blocking_recv().unwrap().unwrap();
}

#[test]
fn repair_that_removes_a_register_keeps_its_promise() {
    use kvd_core::paxos::{AcceptorRequest, Ballot};
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    let key = Key::new(KeyspaceId::with_marker("locks", None, true), "lock".into()).unwrap();
    let promise = |time| {
        let request = AcceptorRequest::Promise(Ballot { time, tag: 0 });
        let (decided, synced) = store.apply_paxos_request(key.clone(), request);
        synced.blocking_recv().unwrap().unwrap();
        decided.blocking_recv().unwrap().unwrap()
    };
    promise(20).unwrap();
    store.merge(key.clone(), Object::corrupt()).blocking_recv().unwrap().unwrap();
    repair(&store, key.clone(), Object::default());
    assert_eq!(store.read(&key), Ok(None));
    promise(10).unwrap_err();
    promise(30).unwrap();
}

#[test]
fn repair_removes_a_partial_copy_that_no_other_replica_has() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    store.merge(make_key("k"), Object::corrupt()).blocking_recv().unwrap().unwrap();
    assert_eq!(store.read(&make_key("k")), Ok(Some(Object::corrupt())));
    repair(&store, make_key("k"), Object::default());
    assert_eq!((store.read(&make_key("k")), store.stats().keys), (Ok(None), 0));
    // The copy was dropped while it was being repaired.
    let object = Object::default().with_partial(true);
    repair(&store, make_key("k"), object);
    assert_eq!(store.read(&make_key("k")), Ok(None));
}

#[test]
fn repeated_overwrites_of_one_key_trigger_a_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    let value = "x".repeat(20_000);
    let copy = || {
        put(&store, "k", &value, 1);
        store.read(&make_key("k")).unwrap().unwrap()
    };
    let first = copy();
    let segments = || {
        let names = std::fs::read_dir(dir.path().join(STORE_DIR)).unwrap();
        let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let numbers = names.filter_map(|name| name.strip_prefix("log-")?.parse::<u64>().ok());
        numbers.max().unwrap()
    };
    let before = segments();
    for request in 2..400 {
        let context = Some(store.read(&make_key("k")).unwrap().unwrap().clock().clone());
        let value = Some(Value::Plain(value.clone().into()));
        let record = Record {
            value,
            request: RequestId(request),
            checksum: 0,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        let intent = WriteIntent::new(context, record);
        let (_, synced) = store.coordinate(make_key("k"), intent, None, 1000, Actor(9));
        synced.blocking_recv().unwrap().unwrap();
    }
    assert!(
        segments() > before,
        "8 MB of log with a 1 MB write buffer did not trigger a checkpoint"
    );
    assert_ne!(store.read(&make_key("k")).unwrap().unwrap(), first);
}

#[test]
fn writes_survive_checkpoints_and_segments_are_recycled() {
    let dir = tempfile::tempdir().unwrap();
    let (directory, store) = open_store(dir.path());
    let value = "x".repeat(20); // small values, because large records stay in the log
    for i in 0..100 {
        put(&store, &format!("k{}", i % 60), &value, i + 1);
    }
    store.checkpoint().blocking_recv().unwrap().unwrap();
    put(&store, "last", "in the log alone", 1000);
    let names = std::fs::read_dir(dir.path().join(STORE_DIR)).unwrap();
    let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let names: Vec<String> = names.collect();
    let logs = names.iter().filter(|name| name.starts_with("log-")).count();
    assert_eq!(logs, 1, "{names:?}: only the active segment should remain");
    assert_eq!(store.stats().keys, 61);
    drop_and_wait(directory, store); // simulates kill -9
    let (_directory, store) = open_store(dir.path());
    store.checkpoint().blocking_recv().unwrap().unwrap();
    assert_eq!(store.stats().keys, 61);
    for name in (0..60).map(|i| format!("k{i}")).chain(["last".into()]) {
        assert!(store.read(&make_key(&name)).unwrap().is_some(), "{name}");
    }
}
