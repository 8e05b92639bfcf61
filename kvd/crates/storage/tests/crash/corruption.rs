//! Tests of bit flips in the log and in the database.

use crate::completions::{METADATA_NAMES, check_rejects_all_operations, scan_all, wait};
use crate::model::{check_values, describe};
use crate::node::{Node, key};
use crate::seed;
use crate::simdisk::{PANIC, Rng, SimDisk};
use kvd_core::value::Value;
use kvd_core::version::object::Record;
use kvd_runtime::clock;
use kvd_storage::StoreError;
use kvd_storage::disk::Disk;
use std::mem::ManuallyDrop;
use std::panic::{AssertUnwindSafe, catch_unwind};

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
fn read_corrupted(node: &Node, when: CorruptionTime, corrupt: impl Fn(&SimDisk)) -> ReadOutcomes {
    let mut met = ReadOutcomes::default();
    if when == CorruptionTime::AtRest {
        corrupt(&node.disk);
    }
    let opened =
        catch_unwind(AssertUnwindSafe(|| node.open())).expect("opening the store must not panic");
    let Ok((directory, store)) = opened else {
        met.not_opened += 1;
        return met;
    };
    if when == CorruptionTime::Running {
        corrupt(&node.disk);
    }
    for (key, value) in &node.acked {
        let found = catch_unwind(AssertUnwindSafe(|| store.read(key)));
        match found.expect("a read must not panic") {
            Ok(None) => met.absent += 1,
            Ok(Some(object)) => {
                let has_value = |record: &Record| record.value == Some(Value::Plain(value.clone()));
                assert!(
                    object.siblings().values().any(has_value),
                    "{key:?}: {}",
                    describe(Some(&object))
                );
                check_values(key, &object).unwrap();
                met.intact += 1;
            }
            Err(StoreError::BadRecord) => met.bad_record += 1,
            Err(StoreError::Stopped(_)) => met.stopped += 1,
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
        assert!(object.siblings().values().any(has_value), "{key:?}: {}", describe(Some(&object)));
    }
    // The writer may stop with an error when it hits the corruption, but no caller may hang.
    let _ = wait(store.put_node_metadata(METADATA_NAMES[0], vec![1])).unwrap();
    let _ = wait(store.checkpoint()).unwrap();
    drop((store, directory));
    met
}

/// Creates a node with 100 keys in its shards, and shuts it down cleanly.
fn node_at_rest() -> Node {
    let mut node = Node::new();
    let (mut directory, store) = node.open().unwrap();
    node.put_keys(&store, 100);
    directory.record_clean_shutdown(store.close().unwrap()).unwrap();
    drop((store, directory));
    node.disk = node.disk.restart();
    node
}

fn find(bytes: &[u8], what: &[u8]) -> Vec<u64> {
    let positions = bytes.windows(what.len()).enumerate();
    positions.filter(|(_, window)| *window == what).map(|(at, _)| at as u64).collect()
}

#[test]
fn bit_flip_in_a_record_is_detected_on_read() {
    let mut rng = Rng::new(seed().unwrap_or_else(clock::random_u64));
    for _ in 0..8 {
        let node = node_at_rest();
        let (_, value) = node.acked.iter().nth(rng.below(100) as usize).unwrap();
        let mut flipped = 0;
        for file in node.disk.list().unwrap().iter().filter(|name| !name.starts_with("spare-")) {
            for at in find(&node.disk.file_contents(file), value) {
                node.disk.flip_bit(file, at + rng.below(value.len() as u64), 3);
                flipped += 1;
            }
        }
        assert!(flipped > 0, "the value should be in the log or in a shard");
        let met = read_corrupted(&node, CorruptionTime::AtRest, |_| {});
        assert_eq!((met.bad_record, met.intact), (1, 99), "{met:?}");
    }
}

#[test]
fn bit_flip_in_a_shard_never_returns_wrong_data() {
    // The seed is fixed, because redb's handling of its own corrupt pages is not under test here.
    // Set KVD_SEED to try other positions.
    let first = seed().unwrap_or(20_071_014);
    let mut rng = Rng::new(first);
    let mut all = Vec::new();
    for round in 0..100 {
        let when = if round % 2 == 0 { CorruptionTime::AtRest } else { CorruptionTime::Running };
        let node = node_at_rest();
        let shard = format!("shard-{}.redb", rng.below(4));
        let bytes = node.disk.file_contents(&shard);
        let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        let (at, bit) = (*rng.pick(&used) as u64, rng.below(8) as u8);
        println!("seed {first}: {shard} at {at}, bit {bit}");
        all.push(read_corrupted(&node, when, |disk| disk.flip_bit(&shard, at, bit)));
    }
    let sum = |of: fn(&ReadOutcomes) -> u32| all.iter().map(of).sum::<u32>();
    println!(
        "{} bad records, {} absent, {} not opened, {} reads stopped",
        sum(|met| met.bad_record),
        sum(|met| met.absent),
        sum(|met| met.not_opened),
        sum(|met| met.stopped)
    );
}

#[test]
fn a_panic_in_a_checkpoint_stops_the_store() {
    let mut node = Node::new();
    let (_directory, store) = node.open().unwrap();
    // redb's locks will be poisoned, so dropping the store would panic again.
    let store = ManuallyDrop::new(store);
    node.put_keys(&store, 20);
    node.disk.fail_writes("shard-", 3, PANIC); // simulates a redb panic on unexpected corruption
    let answer = wait(store.checkpoint());
    assert!(matches!(answer, Ok(Err(StoreError::Stopped(_)))), "{answer:?}");
    check_rejects_all_operations(&store, &key(0)).unwrap();
}

#[test]
fn bit_flip_in_the_log_never_returns_wrong_data() {
    let first = seed().unwrap_or_else(clock::random_u64);
    let mut rng = Rng::new(first);
    for _ in 0..20 {
        let mut node = Node::new();
        let (directory, store) = node.open().unwrap();
        for name in 0..20 {
            let put = node.put(&store, name, 300);
            assert!(node.wait_for_puts(vec![put]));
        }
        drop((store, directory));
        node.disk = node.disk.restart();
        // Corrupt any group except the last, where corruption looks like a torn write.
        let (key, value) = node.acked.iter().nth(rng.below(20) as usize).unwrap();
        let logs: Vec<String> = node.disk.list().unwrap();
        let logs = logs.into_iter().filter(|name| name.starts_with("log-"));
        let positions: Vec<(String, u64)> = logs
            .flat_map(|name| {
                let found = find(&node.disk.file_contents(&name), value);
                found.into_iter().map(move |at| (name.clone(), at))
            })
            .collect();
        assert_eq!(positions.len(), 1, "{key:?} should appear in the log exactly once");
        let (name, at) = &positions[0];
        println!("seed {first}: {key:?}");
        let met =
            read_corrupted(&node, CorruptionTime::AtRest, |disk| disk.flip_bit(name, *at + 5, 3));
        assert!(met.intact == 19 || met.not_opened == 1, "{met:?}");
        assert_eq!(met.bad_record + met.absent + met.not_opened, 1, "{met:?}");
    }
}
