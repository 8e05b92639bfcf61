//! Tests of bit flips in the log and in the database.

use crate::completions::{METADATA_NAMES, check_rejects_all_operations, scan_all, wait_for_result};
use crate::model::{check_values, format_object};
use crate::node::{Node, make_key};
use crate::read_seed_from_env;
use crate::simdisk::{PANIC, SimDisk};
use kvd_core::value::Value;
use kvd_core::version::object::Record;
use kvd_runtime::clock;
use kvd_storage::StoreError;
use kvd_storage::disk::Disk;
use std::mem::ManuallyDrop;
use std::panic::{AssertUnwindSafe, catch_unwind};
use test_support::rng::Rng;
use test_support::tier::by_tier;

/// Counts of the outcomes observed when reading a corrupt store.
#[derive(Default, Debug)]
struct ReadOutcomes {
    bad_record: u32,
    absent: u32,
    intact: u32,
    not_opened: u32,
    stopped: u32,
}

/// The point in the store's lifecycle at which corruption is injected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CorruptionTime {
    AtRest,
    Running,
}

/// Corrupts a store's files and reads all keys, asserting that no read returns wrong data or
/// panics.
fn corrupt_and_read_all(
    node: &Node,
    when: CorruptionTime,
    corrupt: impl Fn(&SimDisk),
) -> ReadOutcomes {
    let mut outcomes = ReadOutcomes::default();
    if when == CorruptionTime::AtRest {
        corrupt(&node.disk);
    }
    let opened =
        catch_unwind(AssertUnwindSafe(|| node.open())).expect("opening the store must not panic");
    let Ok((directory, store)) = opened else {
        outcomes.not_opened += 1;
        return outcomes;
    };
    if when == CorruptionTime::Running {
        corrupt(&node.disk);
    }
    for (key, value) in &node.acked {
        let found = catch_unwind(AssertUnwindSafe(|| store.read(key)));
        match found.expect("a read must not panic") {
            Ok(None) => outcomes.absent += 1,
            Ok(Some(object)) => {
                let has_value = |record: &Record| record.value == Some(Value::Plain(value.clone()));
                assert!(
                    object.siblings().values().any(has_value),
                    "{key:?}: {}",
                    format_object(Some(&object))
                );
                check_values(key, &object).unwrap();
                outcomes.intact += 1;
            }
            Err(StoreError::BadRecord) => outcomes.bad_record += 1,
            Err(StoreError::Stopped(_)) => outcomes.stopped += 1,
            Err(other) => panic!("{key:?}: {other}"),
        }
    }
    let scanned = catch_unwind(AssertUnwindSafe(|| scan_all(&store, 7)));
    let scanned = scanned.expect("a scan must not panic");
    for (key, object) in scanned.into_iter().flatten().filter(|(_, it)| !it.is_partial()) {
        check_values(&key, &object).unwrap();
        let expected =
            node.acked.get(&key).expect("the scan returned a key that was never written");
        let has_value = |record: &Record| record.value == Some(Value::Plain(expected.clone()));
        assert!(
            object.siblings().values().any(has_value),
            "{key:?}: {}",
            format_object(Some(&object))
        );
    }
    // The writer may stop with an error when it hits the corruption, but no caller may hang.
    let _ = wait_for_result(store.put_node_metadata(METADATA_NAMES[0], vec![1])).unwrap();
    let _ = wait_for_result(store.checkpoint()).unwrap();
    drop((store, directory));
    outcomes
}

/// Creates a node with 100 keys in its database shards, and shuts it down cleanly.
fn make_stopped_node() -> Node {
    let mut node = Node::new();
    let (mut directory, store) = node.open().unwrap();
    node.put_keys(&store, 100);
    directory.record_clean_shutdown(store.close().unwrap()).unwrap();
    drop((store, directory));
    node.disk = node.disk.restart();
    node
}

fn find_offsets(bytes: &[u8], needle: &[u8]) -> Vec<u64> {
    let positions = bytes.windows(needle.len()).enumerate();
    positions.filter(|(_, window)| *window == needle).map(|(at, _)| at as u64).collect()
}

#[test]
fn bit_flip_in_a_record_is_detected_on_read() {
    let mut rng = Rng::new(read_seed_from_env().unwrap_or_else(clock::random_u64));
    for _ in 0..by_tier(1, 8) {
        let node = make_stopped_node();
        let (_, value) = node.acked.iter().nth(rng.below(100)).unwrap();
        let mut flipped = 0;
        for file in node.disk.list().unwrap().iter().filter(|name| !name.starts_with("spare-")) {
            for at in find_offsets(&node.disk.file_contents(file), value) {
                node.disk.flip_bit(file, at + rng.below_u64(value.len() as u64), 3);
                flipped += 1;
            }
        }
        assert!(flipped > 0, "the value should be in the log or in a shard");
        let outcomes = corrupt_and_read_all(&node, CorruptionTime::AtRest, |_| {});
        assert_eq!((outcomes.bad_record, outcomes.intact), (1, 99), "{outcomes:?}");
    }
}

#[test]
fn bit_flip_in_a_shard_is_corrected() {
    let first = read_seed_from_env().unwrap_or(20_071_014);
    for seed in (first..).take(by_tier(10, 100)) {
        let mut rng = Rng::new(seed);
        let when = rng.pick(&[CorruptionTime::AtRest, CorruptionTime::Running]);
        let node = make_stopped_node();
        let shard = format!("shard-{}.redb", rng.below(4));
        let bytes = node.disk.file_contents(&shard);
        let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        let (at, bit) = (rng.pick(&used) as u64, rng.below(8) as u8);
        let outcomes = corrupt_and_read_all(&node, when, |disk| disk.flip_bit(&shard, at, bit));
        assert_eq!(outcomes.intact, 100, "KVD_SEED={seed}: {outcomes:?}");
    }
}

#[test]
fn a_panic_in_a_checkpoint_stops_the_store() {
    let mut node = Node::new();
    let (_directory, store) = node.open().unwrap();
    // redb's locks will be poisoned, so dropping the store would panic again.
    let store = ManuallyDrop::new(store);
    node.put_keys(&store, 20);
    node.disk.fail_writes("shard-", 3, PANIC); // simulates a redb panic on unexpected corruption
    let answer = wait_for_result(store.checkpoint());
    assert!(matches!(answer, Ok(Err(StoreError::Stopped(_)))), "{answer:?}");
    check_rejects_all_operations(&store, &make_key(0)).unwrap();
}

#[test]
fn bit_flip_in_the_log_is_corrected() {
    let first = read_seed_from_env().unwrap_or_else(clock::random_u64);
    let mut rng = Rng::new(first);
    for _ in 0..by_tier(2, 20) {
        let mut node = Node::new();
        let (directory, store) = node.open().unwrap();
        for name in 0..20 {
            let put = node.put(&store, name, 300);
            assert!(node.wait_for_puts(vec![put]));
        }
        drop((store, directory));
        node.disk = node.disk.restart();
        let (key, value) = node.acked.iter().nth(rng.below(20)).unwrap();
        let logs: Vec<String> = node.disk.list().unwrap();
        let logs = logs.into_iter().filter(|name| name.starts_with("log-"));
        let positions: Vec<(String, u64)> = logs
            .flat_map(|name| {
                let found = find_offsets(&node.disk.file_contents(&name), value);
                found.into_iter().map(move |at| (name.clone(), at))
            })
            .collect();
        assert_eq!(positions.len(), 1, "{key:?} should appear in the log exactly once");
        let (name, at) = &positions[0];
        println!("seed {first}: {key:?}");
        let outcomes = corrupt_and_read_all(&node, CorruptionTime::AtRest, |disk| {
            disk.flip_bit(name, *at + 5, 3)
        });
        assert_eq!(outcomes.intact, 20, "{outcomes:?}");
    }
}
