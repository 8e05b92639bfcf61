//! Tests that the directory of an older release survives a crash at any point of its conversion.

use crate::completions::wait_for_result;
use crate::node::Node;
use kvd_core::id::KeyspaceId;
use kvd_core::key::Key;
use kvd_core::repair::merkle::{self, Digest, LEAVES, Leaf, Span};
use kvd_storage::disk::Disk;
use kvd_storage::{Store, record};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use test_support::rng::Rng;
use test_support::tier::by_tier;

const DELETED: [u32; 6] = [0, 1, 2, 3, 200, 201];

/// Returns the name and the contents of each file in a sample directory.
fn read_sample(directory: &str) -> Vec<(String, Vec<u8>)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/released/embedded-runs");
    let paths = fs::read_dir(root.join(directory)).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: std::path::PathBuf| {
        let name = path.file_stem().unwrap().to_str().unwrap().to_owned();
        (name, zstd::decode_all(File::open(path).unwrap()).unwrap())
    };
    paths.filter(|path| path.is_file()).map(read).collect()
}

fn make_key(name: String) -> Key {
    Key::new(KeyspaceId::from_name("data"), name.into()).unwrap()
}

/// The sample has version 1 of 600 keys in its tables, and versions 2 and 3 of some in two sorted
/// runs.
fn assert_has_sample_records(store: &Store) {
    let mut leaves = BTreeMap::<u32, Leaf>::new();
    let mut read = |key: Key| {
        let object = store.read(&key).unwrap().unwrap();
        let digest = Digest::from_object(&record::build_stored_key(&key), &object);
        leaves.entry(Span::leaf_of(key.token()).first).or_default().add(digest);
        Vec::from_iter(object.siblings().values().flat_map(|it| it.value.clone()))
    };
    read(make_key("filler".into()));
    for number in 0..620 {
        let version = match number {
            0..40 => 2,
            100..600 => 1,
            _ => 3,
        };
        let length = if number % 4 == 0 { 600 } else { 20 };
        let text = format!("<{number}:{version}>").repeat(400);
        let expected = (!DELETED.contains(&number)).then_some(&text.as_bytes()[..length]);
        let values = read(make_key(format!("key-{number}")));
        assert!(values.iter().map(|it| &it.stored_bytes()[..]).eq(expected), "key {number}");
    }
    let (keyspace, whole) = (KeyspaceId::from_name("data"), [Span { first: 0, leaves: LEAVES }]);
    let expected = merkle::compute_span_hashes(&whole, leaves);
    assert_eq!(store.merkle_hashes(keyspace, &whole).unwrap(), expected);
    assert_eq!(store.tombstone_count().unwrap(), DELETED.len() as u64);
}

#[test]
fn crash_at_any_point_of_the_conversion_loses_no_data() {
    let (identity, files) = (read_sample("").remove(0), read_sample("store"));
    for (moment, is_killed) in (0..).step_by(by_tier(97, 7)).zip([false, true].into_iter().cycle())
    {
        let mut node = Node::new();
        fs::write(node.identity_dir.path().join(&identity.0), &identity.1).unwrap();
        for (name, contents) in &files {
            let file = node.disk.open(name).unwrap();
            file.write_at(0, contents).unwrap();
            file.sync().unwrap();
        }
        node.disk.sync_directory().unwrap();
        node.disk.crash_after(moment);
        // Opening merges the embedded runs, and the first flush reorders the Merkle leaves.
        let is_converted = node.open().is_ok_and(|(_directory, store)| {
            let puts = (0..8).map(|name| node.put(&store, name, 100)).collect();
            node.wait_for_puts(puts) && wait_for_result(store.checkpoint()).unwrap().is_ok()
        });
        node.disk = if is_killed {
            node.disk.restart()
        } else {
            node.disk.simulate_power_loss(&mut Rng::new(moment))
        };
        let (_directory, store) = node.open().unwrap();
        assert_has_sample_records(&store);
        node.assert_has_acked_writes(&store);
        if is_converted {
            assert!(moment > 100 && store.stats().runs > 0);
            assert_eq!(store.stats().keys, 621 + 8);
            return;
        }
    }
}
