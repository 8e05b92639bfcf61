//! Tests that the current code can open data directories written by an earlier release.
//!
//! `tests/released` holds two data directories written by commit `a7c904f`, with each file
//! compressed. The node in `stopped` was shut down cleanly, and the node in `killed` was killed.
//! Both hold hints for a third node. Never modify a sample.
//!
//! `keyspaces` is a one-node cluster written by commit `6581be9`. `level-9` holds a one-node cluster,
//! a backup, a dump and a kvtop recording written by commit `d7f99761`, and `level-10` and `level-11`
//! hold the same for commits `e236d8dc` and `61de8400`. `tests/tests/cluster/upgrade.rs` reads these
//! four samples.
//!
//! `recorder/README.md` describes `clusters` and `level-12`, and `tests/tests/api/data_types/contexts.rs`
//! describes `large-clocks`.
//!
//! `embedded-runs` has the format of commit `e236d8dc` and unmerged sorted runs. The storage
//! crate's crash tests read it.

use bytes::Bytes;
use kvd_core::id::{KeyspaceId, RequestId};
use kvd_core::key::Key;
use kvd_core::repair::merkle::Span;
use kvd_core::value::Value;
use kvd_core::version::object::{Record, WriteIntent};
use kvd_core::version::vector::Actor;
use kvd_storage::disk::RealDisk;
use kvd_storage::identity::{DataDirectory, STORE_DIR};
use kvd_storage::{Store, StoreOptions};
use std::path::Path;
use std::sync::Arc;
use tempfile::TempDir;

/// A key name and its expected values, in any order. An empty list means that the key was deleted.
type ExpectedEntry = (String, Vec<String>);

fn make_value(text: &str, length: usize) -> String {
    format!("<{text}>").chars().cycle().take(length).collect()
}

/// Builds the list of keys and values that each sample data directory should contain.
fn build_expected_entries() -> Vec<ExpectedEntry> {
    let mut expected: Vec<ExpectedEntry> = Vec::new();
    for i in 0..10 {
        let name = format!("small-{i}");
        expected.push((name.clone(), vec![make_value(&name, 60)]));
        let name = format!("large-{i}");
        let text = if i == 0 { "newer" } else { &name };
        expected.push((name.clone(), vec![make_value(text, 3000)]));
    }
    for i in 0..3 {
        expected.push((format!("twice-{i}"), vec![make_value("one", 400), make_value("two", 400)]));
        expected.push((format!("gone-{i}"), vec![]));
    }
    for i in 0..5 {
        for (size, length) in [("small", 60), ("large", 3000)] {
            let name = format!("later-{size}-{i}");
            expected.push((name.clone(), vec![make_value(&name, length)]));
        }
    }
    expected
}

fn unpack_sample(sample: &str) -> TempDir {
    let from = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(sample);
    let data_dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(data_dir.path().join(STORE_DIR)).unwrap();
    for dir in ["", STORE_DIR] {
        for entry in std::fs::read_dir(from.join(dir)).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let Some(unpacked) = name.strip_suffix(".zst") else { continue };
            let packed = std::fs::read(from.join(dir).join(&name)).unwrap();
            let bytes = zstd::decode_all(&packed[..]).unwrap();
            std::fs::write(data_dir.path().join(dir).join(unpacked), bytes).unwrap();
        }
    }
    data_dir
}

fn open_store(data_dir: &TempDir) -> (DataDirectory, Store) {
    let options = StoreOptions {
        cache_bytes: 8 << 20,
        write_buffer_bytes: 1 << 20,
        segment_bytes: 1 << 20,
        hint_bytes_max: 64 << 20,
        hint_total_bytes_max: u64::MAX,
    };
    let mut directory = DataDirectory::open(data_dir.path()).unwrap();
    let disk = Arc::new(RealDisk::new(&data_dir.path().join(STORE_DIR)).unwrap());
    let store = Store::open(&mut directory, disk, &options).unwrap();
    (directory, store)
}

fn make_key(name: &str) -> Key {
    Key::new(KeyspaceId::from_name("default"), Bytes::copy_from_slice(name.as_bytes())).unwrap()
}

fn assert_store_contains(store: &Store, expected: &[ExpectedEntry]) {
    for (name, values) in expected {
        let copy =
            store.read(&make_key(name)).unwrap().unwrap_or_else(|| panic!("{name} is missing"));
        let live = copy.live_values(0).into_iter().map(|(_, record)| {
            let plain = kvd_coordinator::value::decompress(record.value.as_ref().unwrap());
            String::from_utf8(plain.unwrap().to_vec()).unwrap()
        });
        let mut live: Vec<String> = live.collect();
        live.sort();
        assert_eq!(&live, values, "{name}");
        // A scrub must not mistake the tables of an earlier release for damage.
        let verified = store.verify_span(Span::leaf_of(make_key(name).token())).unwrap();
        assert_eq!(verified.corrected_leaves, 0, "{name}");
    }
}

fn overwrite_key(store: &Store, name: &str, text: String, request: u128) {
    let value = Some(Value::Plain(text.into()));
    let seen = store.read(&make_key(name)).unwrap().unwrap().clock().clone();
    let record = Record {
        value,
        request: RequestId(request),
        checksum: 0,
        rank: None,
        expires_at_ms: None,
        attempt_tag: None,
        value_type: Default::default(),
    };
    let intent = WriteIntent::new(Some(seen), record);
    let (_, synced) = store.coordinate(make_key(name), intent, None, 1000, Actor(request as u64));
    synced.blocking_recv().unwrap().unwrap();
}

#[test]
fn released_data_directory_opens_intact_and_accepts_writes() {
    let later = |size: &str| (0..5).map(|i| format!("later-{size}-{i}")).collect::<Vec<_>>();
    let of_stopped = [vec!["large-0".to_owned()], later("small")].concat();
    for (sample, hints) in [("stopped", of_stopped), ("killed", later("large"))] {
        let (data_dir, mut expected) = (unpack_sample(sample), build_expected_entries());
        let (mut directory, store) = open_store(&data_dir);
        assert_store_contains(&store, &expected);
        store.checkpoint().blocking_recv().unwrap().unwrap();
        assert_eq!(store.stats().keys, expected.len() as u64, "{sample}");
        assert_eq!(store.stats().bad_records, 0, "{sample}");
        let totals: Vec<_> = store.hint_totals().into_iter().collect();
        let [(absent, totals)] = &totals[..] else { panic!("{sample}: {totals:?}") };
        assert_eq!(totals.keys, hints.len() as u64, "{sample}");
        for name in &hints {
            let hint = store.read_hint(*absent, &make_key(name)).unwrap();
            assert_eq!(
                hint,
                store.read(&make_key(name)).unwrap().map(|copy| copy.with_local_actor(None))
            );
        }
        // Overwrite some of the old records using the current format.
        for (request, (name, values)) in (1000..).zip(expected.iter_mut().step_by(3)) {
            let text = make_value("today's", 700);
            overwrite_key(&store, name, text.clone(), request);
            *values = vec![text];
        }
        assert_store_contains(&store, &expected);
        directory.record_clean_shutdown(store.close().unwrap()).unwrap();
        drop((store, directory));
        assert_store_contains(&open_store(&data_dir).1, &expected);
    }
}
