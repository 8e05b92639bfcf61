//! Tests for value-log storage of large records and for value-log garbage collection.

use super::{drop_and_wait, make_key, open_store, put, repair};
use crate::engine::Store;
use crate::engine::job::Job;
use crate::engine::value_log_gc::{find_live_records, find_live_records_by_full_scan};
use crate::error::StoreError;
use crate::identity::STORE_DIR;
use crate::record;
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::id::{KeyspaceId, RequestId};
use kvd_core::quorum::pages::PageEntry;
use kvd_core::repair::merkle::{LEAVES, Span};
use kvd_core::value::Value;
use kvd_core::version::object::{Object, Outline, Record, WriteAction, WriteIntent};
use kvd_core::version::vector::{Actor, Clock};
use kvd_runtime::clock;
use proto_base::token::Token;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

fn list_segment_files(dir: &Path) -> Vec<std::path::PathBuf> {
    let files = std::fs::read_dir(dir.join(STORE_DIR)).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("log-")).collect()
}

/// Reads a key and overwrites it, using the causal context from the read.
fn overwrite(store: &Store, name: &str, value: &str, request: u128) {
    let seen = store.read(&make_key(name)).unwrap_or_default();
    let context = Some(seen.map_or_else(Clock::new, |copy| copy.clock().clone()));
    write_with_context(store, name, context, value, request);
}

fn write_with_context(
    store: &Store,
    name: &str,
    context: Option<Clock>,
    value: &str,
    request: u128,
) {
    let value = Some(Value::Plain(value.to_owned().into()));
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
    let (_, synced) = store.coordinate(make_key(name), intent, None, 1000, Actor(request as u64));
    synced.blocking_recv().unwrap().unwrap();
}

fn run_checkpoint(store: &Store) {
    store.checkpoint().blocking_recv().unwrap().unwrap();
}

/// Flips one bit of a value in the log.
fn corrupt_value(dir: &Path, value: &str) {
    let mut flipped = 0;
    for path in list_segment_files(dir) {
        let bytes = std::fs::read(&path).unwrap();
        let found = bytes.windows(value.len()).position(|window| window == value.as_bytes());
        if let Some(at) = found {
            let file = File::options().write(true).open(&path).unwrap();
            file.write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
            flipped += 1;
        }
    }
    assert_eq!(flipped, 1, "the value should appear in the log exactly once");
}

#[test]
fn space_of_overwritten_and_deleted_values_is_reclaimed() {
    let dir = tempfile::tempdir().unwrap();
    let (directory, store) = open_store(dir.path());
    let value = |round: u128| format!("{round:04}").repeat(5_000);
    let mut request = 0;
    for round in 0..30 {
        // Leave one live record in each segment, so that no segment can be recycled without
        // relocation.
        request += 1;
        put(&store, &format!("stays{round}"), &value(round), request);
        for name in 0..40 {
            request += 1;
            overwrite(&store, &format!("k{name}"), &value(round), request);
        }
    }
    for name in 20..40 {
        request += 1;
        let record = Record {
            value: None,
            request: RequestId(request),
            checksum: 0,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        let intent = WriteIntent::new(None, record);
        let (_, synced) =
            store.coordinate(make_key(&format!("k{name}")), intent, None, 1000, Actor(7));
        synced.blocking_recv().unwrap().unwrap();
    }
    // Each checkpoint ends a segment early, so the number of files varies. Their size is bounded by
    // the live data, two segments of dead data, the active segment and their unused tails.
    let size = |path| std::fs::metadata(path).map_or(0, |file| file.len());
    let is_small = || list_segment_files(dir.path()).into_iter().map(size).sum::<u64>() < 5 << 20;
    let until = clock::now() + Duration::from_secs(60);
    while !is_small() {
        run_checkpoint(&store);
        let kept = list_segment_files(dir.path());
        assert!(
            clock::now() < until,
            "only 1 MB of the 25 MB written is live, but these segments remain: {kept:?}"
        );
        std::thread::yield_now();
    }
    let has_all = |store: &Store| {
        let live = |name: String| {
            let copy = store.read(&make_key(&name)).unwrap().unwrap();
            copy.live_values(0).first().map(|(_, record)| record.value.clone())
        };
        let holds = |round| Some(Some(Value::Plain(value(round).into())));
        (0..30).for_each(|round| assert_eq!(live(format!("stays{round}")), holds(round)));
        (0..20).for_each(|name| assert_eq!(live(format!("k{name}")), holds(29)));
        (20..40).for_each(|name| assert_eq!(live(format!("k{name}")), None));
    };
    has_all(&store);
    drop_and_wait(directory, store); // simulates kill -9
    let (_directory, store) = open_store(dir.path());
    has_all(&store);
}

/// Updates a key's expiry time, and returns the object that would be sent to the other replicas.
fn touch(store: &Store, name: &str, expiry_ms: u64) -> Object {
    let (request, expiry_ms) = (RequestId(0), Some(expiry_ms));
    let record = Record {
        value: None,
        request,
        checksum: 0,
        rank: None,
        expires_at_ms: expiry_ms,
        attempt_tag: None,
        value_type: Default::default(),
    };
    let intent = WriteIntent { action: WriteAction::Touch, ..WriteIntent::new(None, record) };
    let (prepared, synced) = store.coordinate(make_key(name), intent, None, 1000, Actor(0));
    synced.blocking_recv().unwrap().unwrap();
    Object::decode(prepared.blocking_recv().unwrap().unwrap().encoded).unwrap()
}

fn read_copy(store: &Store, name: &str) -> Object {
    store.read(&make_key(name)).unwrap().unwrap().with_local_actor(None)
}

#[test]
fn touch_keeps_the_record_location_and_survives_relocation() {
    for (touch_is_first, is_checkpointed) in [(true, true), (false, true), (false, false)] {
        let dir = tempfile::tempdir().unwrap();
        let (_directory, store) = open_store(dir.path());
        put(&store, "k", &"large".repeat(1000), 1);
        run_checkpoint(&store);
        let live = store.inner.shards.live_bytes_by_segment().unwrap();
        let segment = *live.0.keys().next().unwrap();
        let before_touch = find_live_records(&store.inner, segment).unwrap();
        let touched = touch(&store, "k", 5000);
        if is_checkpointed {
            run_checkpoint(&store);
            assert_eq!(store.inner.shards.live_bytes_by_segment().unwrap(), live);
        }
        let moved = match touch_is_first {
            true => find_live_records(&store.inner, segment).unwrap(),
            false => before_touch,
        };
        let relocated = store.inner.submit(Job::Relocate { relocations: moved }, 0);
        relocated.blocking_recv().unwrap().unwrap();
        run_checkpoint(&store);
        assert_eq!(store.inner.shards.live_bytes_by_segment().unwrap().get(segment), None);
        assert_eq!(read_copy(&store, "k"), touched);
    }
}

#[test]
fn outline_merge_requires_the_same_siblings() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [(_first, coordinator), (_second, replica)] =
        dirs.each_ref().map(|dir| open_store(dir.path()));
    let merge_outline = |object: &Object| {
        let (merged, synced) = replica.merge_outline(make_key("k"), Outline::from_object(object));
        synced.blocking_recv().unwrap().unwrap();
        merged.blocking_recv().unwrap().unwrap()
    };
    put(&coordinator, "k", &"old".repeat(1000), 1);
    let first = touch(&coordinator, "k", 5000);
    assert!(!merge_outline(&first));
    assert_eq!(replica.read(&make_key("k")), Ok(None));
    replica.merge(make_key("k"), first).blocking_recv().unwrap().unwrap();
    let second = touch(&coordinator, "k", 6000);
    assert!(merge_outline(&second));
    assert_eq!(read_copy(&replica, "k"), second);
    overwrite(&coordinator, "k", &"new".repeat(1000), 2);
    assert!(!merge_outline(&touch(&coordinator, "k", 7000)));
    assert_eq!(read_copy(&replica, "k"), second);
}

#[test]
fn corrupt_value_behind_an_amended_pointer_is_detected_and_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    let value = "precious".repeat(1000);
    put(&store, "k", &value, 1);
    let touched = touch(&store, "k", 5000);
    corrupt_value(dir.path(), &value);
    assert_eq!(store.read(&make_key("k")), Err(StoreError::BadRecord));
    assert_eq!(store.verify_checksums(&[], Token(u128::MAX)).unwrap().corrupt_keys.len(), 1);
    repair(&store, make_key("k"), touched.clone());
    assert_eq!(read_copy(&store, "k"), touched);
}

/// A misdirected write can put an intact, older record of a key in the place of its current record.
#[test]
fn older_version_at_the_location_of_a_record_is_detected_and_repaired() {
    for differs_only_in_expiry in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (_directory, store) = open_store(dir.path());
        let stored_key = record::build_stored_key(&make_key("k"));
        let locate = || {
            let entry = store.inner.stored_entry(Namespace::Records, &stored_key).unwrap();
            record::parse_value_pointer(&stored_key, &entry.unwrap()).unwrap()
        };
        let write = |version: u8| {
            if differs_only_in_expiry {
                touch(&store, "k", 5000 * u64::from(version));
            } else {
                overwrite(&store, "k", &version.to_string().repeat(600), version.into());
            }
            locate()
        };
        put(&store, "k", &"0".repeat(600), 100);
        let (older, current) = (write(1), write(2));
        assert_eq!((older.segment, older.full_length), (current.segment, current.full_length));
        assert_ne!(older.offset, current.offset);
        let expected = read_copy(&store, "k");
        run_checkpoint(&store);

        let name = crate::wal::segment_file_name(current.segment);
        let path = dir.path().join(STORE_DIR).join(name);
        let file = File::options().read(true).write(true).open(path).unwrap();
        let [from, to] = [older, current].map(|at| u64::from(at.offset) / 4096 * 4096);
        let mut block = [0; 4096];
        file.read_exact_at(&mut block, from).unwrap();
        file.write_all_at(&block, to).unwrap();

        assert_eq!(store.read(&make_key("k")), Err(StoreError::BadRecord));
        assert_eq!(store.verify_checksums(&[], Token(u128::MAX)).unwrap().corrupt_keys.len(), 1);
        assert!(find_live_records(&store.inner, current.segment).unwrap().is_empty());
        assert!(find_live_records_by_full_scan(&store.inner, current.segment).unwrap().is_empty());
        repair(&store, make_key("k"), expected.clone());
        assert_eq!(read_copy(&store, "k"), expected);
    }
}

#[test]
fn corrupt_record_does_not_block_relocation_of_its_commit_group() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    let value = |i: u128| format!("<{i}>").repeat(5_000);
    // All writes except the first share one commit group, and therefore one checksum in the log.
    let written: Vec<_> = (0..20)
        .map(|i| {
            let value = Some(Value::Plain(value(i).into()));
            let record = Record {
                value,
                request: RequestId(i + 1),
                checksum: 0,
                rank: None,
                expires_at_ms: None,
                attempt_tag: None,
                value_type: Default::default(),
            };
            let intent = WriteIntent::new(Some(Clock::new()), record);
            store.coordinate(make_key(&format!("k{i}")), intent, None, 1000, Actor(i as u64 + 1)).1
        })
        .collect();
    written.into_iter().for_each(|synced| synced.blocking_recv().unwrap().unwrap());
    run_checkpoint(&store);
    corrupt_value(dir.path(), &value(9));
    let [segment] =
        store.inner.shards.live_bytes_by_segment().unwrap().0.into_keys().collect::<Vec<_>>()[..]
    else {
        panic!("the records should fit in one segment");
    };
    let moved = find_live_records_by_full_scan(&store.inner, segment).unwrap();
    assert_eq!(moved.len(), 19);
    assert!(moved.iter().all(|it| it.key != record::build_stored_key(&make_key("k9"))));
}

#[test]
fn missing_segment_corrupts_only_its_own_records() {
    let dir = tempfile::tempdir().unwrap();
    let (directory, store) = open_store(dir.path());
    let value = "precious".repeat(100);
    for name in ["gone", "there"] {
        put(&store, name, &value, name.len() as u128);
        run_checkpoint(&store); // starts a new segment
    }
    put(&store, "recent", &value, 9);
    drop_and_wait(directory, store);
    std::fs::remove_file(list_segment_files(dir.path()).into_iter().min().unwrap()).unwrap();
    let (directory, store) = open_store(dir.path());
    assert!(directory.has_lost_data());
    assert_eq!(store.read(&make_key("gone")), Err(StoreError::BadRecord));
    for name in ["there", "recent"] {
        assert_eq!(store.read(&make_key(name)).unwrap().unwrap().live_values(0).len(), 1, "{name}");
    }
    // The missing segment is reported only once, and the record is then handled like any other
    // corrupt record.
    drop_and_wait(directory, store);
    let (_directory, store) = open_store(dir.path());
    put(&store, "gone", &value, 10);
    assert!(store.read(&make_key("gone")).unwrap().unwrap().is_partial());
}

#[test]
fn overwrite_does_not_read_the_old_value() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    let (old, new) = ("old ".repeat(100), "new ".repeat(100));
    for (request, is_recent) in [(1, true), (3, false)] {
        let name = format!("k{request}");
        let dot = put(&store, &name, &format!("{old}{request}"), request);
        if !is_recent {
            run_checkpoint(&store);
        }
        corrupt_value(dir.path(), &format!("{old}{request}"));
        assert_eq!(store.read(&make_key(&name)), Err(StoreError::BadRecord));
        write_with_context(&store, &name, Some(Clock::from_dots([dot])), &new, request + 1);
        let copy = store.read(&make_key(&name)).unwrap().unwrap();
        assert!(!copy.is_partial(), "the overwritten copy should be complete");
        assert_eq!(copy.live_values(0)[0].1.value, Some(Value::Plain(new.clone().into())));
    }
}

#[test]
fn outline_scan_does_not_read_large_values() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    let value = "precious".repeat(100);
    put(&store, "large", &value, 1);
    put(&store, "small", "x", 2);
    run_checkpoint(&store);
    let [large, small] =
        ["large", "small"].map(|name| store.read(&make_key(name)).unwrap().unwrap());
    corrupt_value(dir.path(), &value);
    let (keyspace, from, to) =
        (KeyspaceId::from_name("default"), (Token(0), Bytes::new()), Token(u128::MAX));
    let mut copies = store.scan_outlines(keyspace, &from, to, b"", 9).unwrap().entries;
    copies.sort_by(|(one, _), (other, _)| one.cmp(other));
    let outlined = PageEntry::Outline(Outline::from_object(&large));
    let without_mine = PageEntry::Full(small.with_local_actor(None));
    let copied = copies.into_iter().map(|(_, copy)| match copy {
        PageEntry::Full(object) => PageEntry::Full(object.with_local_actor(None)),
        outlined => outlined,
    });
    assert!(copied.eq([outlined, without_mine]));
    let read = store.scan(keyspace, &from, to, b"", 9).unwrap().entries;
    assert_eq!(read.iter().filter(|(_, copy)| copy.is_partial()).count(), 1);
}

#[test]
fn unrepairable_corruption_changes_the_merkle_hash() {
    let dir = tempfile::tempdir().unwrap();
    let (_directory, store) = open_store(dir.path());
    let value = "precious".repeat(100);
    put(&store, "k", &value, 1);
    let sums = || {
        run_checkpoint(&store);
        let whole = [Span { first: 0, leaves: LEAVES }];
        store.merkle_hashes(KeyspaceId::from_name("default"), &whole).unwrap()
    };
    let healthy = sums();
    store.expose_corruption_to_anti_entropy(make_key("k")).blocking_recv().unwrap().unwrap();
    assert_eq!(sums(), healthy, "an intact record must keep its digest");
    corrupt_value(dir.path(), &value);
    assert_eq!(sums(), healthy, "digests do not cover values");
    store.expose_corruption_to_anti_entropy(make_key("k")).blocking_recv().unwrap().unwrap();
    let damaged = sums();
    assert!(damaged != healthy && damaged != [0]);
    assert_eq!(store.read(&make_key("k")), Err(StoreError::BadRecord));
}
