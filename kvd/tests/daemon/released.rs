//! Tests that data written by a released kvd opens intact. `tests/released` holds the data
//! directories of two nodes written by commit `a7c904f`, with each file compressed. `stopped` was
//! shut down cleanly and `killed` was killed, and both hold hints for a third node. Never modify a
//! sample.
//!
//! `keyspaces` is a one-node cluster written by commit `6581be9`; `tests/tests/upgrade.rs` starts a
//! node on it.

use bytes::Bytes;
use kvd_core::id::{KeyspaceId, RequestId};
use kvd_core::key::Key;
use kvd_core::value::Value;
use kvd_core::version::object::{Intent, Record};
use kvd_core::version::vector::Actor;
use kvd_storage::disk::RealDisk;
use kvd_storage::identity::{Directory, STORE_DIR};
use kvd_storage::{Store, StoreOptions};
use std::path::Path;
use std::sync::Arc;
use tempfile::TempDir;

/// A key name and its expected values, in any order. An empty list means that the key was deleted.
type Kept = (String, Vec<String>);

fn value(text: &str, length: usize) -> String {
    format!("<{text}>").chars().cycle().take(length).collect()
}

/// Returns the expected contents of the samples.
fn kept() -> Vec<Kept> {
    let mut kept: Vec<Kept> = Vec::new();
    for i in 0..10 {
        let name = format!("small-{i}");
        kept.push((name.clone(), vec![value(&name, 60)]));
        let name = format!("large-{i}");
        let text = if i == 0 { "newer" } else { &name };
        kept.push((name.clone(), vec![value(text, 3000)]));
    }
    for i in 0..3 {
        kept.push((format!("twice-{i}"), vec![value("one", 400), value("two", 400)]));
        kept.push((format!("gone-{i}"), vec![]));
    }
    for i in 0..5 {
        for (size, length) in [("small", 60), ("large", 3000)] {
            let name = format!("later-{size}-{i}");
            kept.push((name.clone(), vec![value(&name, length)]));
        }
    }
    kept
}

fn unpack(sample: &str) -> TempDir {
    let from = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(sample);
    let home = tempfile::tempdir().unwrap();
    std::fs::create_dir(home.path().join(STORE_DIR)).unwrap();
    for dir in ["", STORE_DIR] {
        for entry in std::fs::read_dir(from.join(dir)).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let Some(unpacked) = name.strip_suffix(".zst") else { continue };
            let packed = std::fs::read(from.join(dir).join(&name)).unwrap();
            let bytes = zstd::decode_all(&packed[..]).unwrap();
            std::fs::write(home.path().join(dir).join(unpacked), bytes).unwrap();
        }
    }
    home
}

fn open(home: &TempDir) -> (Directory, Store) {
    let options = StoreOptions {
        cache_bytes: 8 << 20,
        write_buffer_bytes: 1 << 20,
        segment_bytes: 1 << 20,
        hint_bytes_max: 64 << 20,
    };
    let mut directory = Directory::open(home.path()).unwrap();
    let disk = Arc::new(RealDisk::new(&home.path().join(STORE_DIR)).unwrap());
    let store = Store::open(&mut directory, disk, &options).unwrap();
    (directory, store)
}

fn key(name: &str) -> Key {
    Key::new(KeyspaceId::of("default"), Bytes::copy_from_slice(name.as_bytes())).unwrap()
}

fn has_all(store: &Store, kept: &[Kept]) {
    for (name, values) in kept {
        let copy = store.read(&key(name)).unwrap().unwrap_or_else(|| panic!("{name} is missing"));
        let live = copy.live(0).into_iter().map(|(_, record)| {
            let plain = kvd_coordinator::value::restore(record.value.as_ref().unwrap());
            String::from_utf8(plain.unwrap().to_vec()).unwrap()
        });
        let mut live: Vec<String> = live.collect();
        live.sort();
        assert_eq!(&live, values, "{name}");
    }
}

fn overwrite(store: &Store, name: &str, text: String, request: u128) {
    let value = Some(Value::Plain(text.into()));
    let seen = store.read(&key(name)).unwrap().unwrap().clock().clone();
    let record =
        Record { value, request: RequestId(request), checksum: 0, rank: None, ends_ms: None };
    let intent = Intent::new(Some(seen), record);
    let (_, synced) = store.coordinate(key(name), intent, None, 1000, Actor(request as u64));
    synced.blocking_recv().unwrap().unwrap();
}

#[test]
fn what_a_released_kvd_stored_opens_whole_and_goes_on() {
    let later = |size: &str| (0..5).map(|i| format!("later-{size}-{i}")).collect::<Vec<_>>();
    let of_stopped = [vec!["large-0".to_owned()], later("small")].concat();
    for (sample, hints) in [("stopped", of_stopped), ("killed", later("large"))] {
        let (home, mut kept) = (unpack(sample), kept());
        let (mut directory, store) = open(&home);
        has_all(&store, &kept);
        store.checkpoint().blocking_recv().unwrap().unwrap();
        assert_eq!(store.facts().keys, kept.len() as u64, "{sample}");
        assert_eq!(store.facts().bad_records, 0, "{sample}");
        let totals: Vec<_> = store.hint_totals().into_iter().collect();
        let [(absent, totals)] = &totals[..] else { panic!("{sample}: {totals:?}") };
        assert_eq!(totals.keys, hints.len() as u64, "{sample}");
        for name in &hints {
            let hint = store.hint(*absent, &key(name)).unwrap();
            assert_eq!(hint, store.read(&key(name)).unwrap().map(|copy| copy.with_mine(None)));
        }
        // Overwrite some of the old records using the current format.
        for (request, (name, values)) in (1000..).zip(kept.iter_mut().step_by(3)) {
            let text = value("today's", 700);
            overwrite(&store, name, text.clone(), request);
            *values = vec![text];
        }
        has_all(&store, &kept);
        directory.stopped_cleanly(store.close().unwrap()).unwrap();
        drop((store, directory));
        has_all(&open(&home).1, &kept);
    }
}
