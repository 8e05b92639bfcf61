//! Tests of the correction of flipped bits and the rebuild of damaged shards.

use crate::completions::wait_for_result;
use crate::node::{Node, make_key};
use crate::read_seed_from_env;
use kvd_core::membership::data_loss::Marker;
use kvd_core::repair::merkle::{LEAVES, Span};
use kvd_core::value::Value;
use kvd_storage::disk::Disk;
use kvd_storage::identity::DataDirectory;
use kvd_storage::shards::FilePosition;
use kvd_storage::{OpenError, Store, StoreError};
use test_support::rng::Rng;
use test_support::tier::by_tier;

const KEYS: u32 = 400;

/// Returns a crashed node that has records in its tables, in sorted runs and in the WAL.
fn make_node() -> Node {
    let mut node = Node::new();
    let (directory, store) = node.open().unwrap();
    for step in [1, 13, 17, 101] {
        wait_for_result(store.checkpoint()).unwrap().unwrap();
        let length = |name| if name % 10 == 0 { 300 } else { 20 };
        let puts =
            (0..KEYS).step_by(step).map(|name| node.put(&store, name, length(name))).collect();
        assert!(node.wait_for_puts(puts));
    }
    drop((store, directory));
    node.disk = node.disk.restart();
    assert!(!list_files(&node, "run-").is_empty());
    node
}

/// Returns a node with its own copy of the files of `original`.
fn copy_node(original: &Node) -> Node {
    let node = Node { acked: original.acked.clone(), requests: original.requests, ..Node::new() };
    let identity = |node: &Node| node.identity_dir.path().join("identity.toml");
    std::fs::copy(identity(original), identity(&node)).unwrap();
    for name in ["shard-", "run-", "log-"].into_iter().flat_map(|kind| list_files(original, kind)) {
        overwrite(&node, &name, 0, &original.disk.file_contents(&name));
    }
    node.disk.sync_directory().unwrap();
    node
}

fn list_files(node: &Node, prefix: &str) -> Vec<String> {
    node.disk.list().unwrap().into_iter().filter(|name| name.starts_with(prefix)).collect()
}

fn overwrite(node: &Node, name: &str, offset: usize, bytes: &[u8]) {
    let file = node.disk.open(name).unwrap();
    file.write_at(offset as u64, bytes).unwrap();
    file.sync().unwrap();
}

/// Chooses a file of the given kind, and a byte in it. Headers are chosen more often than other parts.
fn choose_byte(node: &Node, prefix: &str, rng: &mut Rng) -> (String, usize) {
    let name = rng.pick(&list_files(node, prefix));
    let bytes = node.disk.file_contents(&name);
    let used = rng.pick(&Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at] != 0)));
    let at = match rng.below(8) {
        0 => rng.below(320),
        1 | 2 => used / 4096 * 4096 + rng.below(48),
        _ => used,
    };
    (name, at.min(bytes.len() - 1))
}

fn scrub(store: &Store) -> Result<(), StoreError> {
    let mut first = 0;
    while first < LEAVES {
        first = store.verify_span(Span { first, leaves: LEAVES - first })?.span.end();
    }
    let mut next = Some(FilePosition::default());
    while let Some(from) = next {
        next = store.verify_files(from)?.1;
    }
    Ok(())
}

/// Returns the numbers of keys that read as corrupt, and of keys that are absent or outdated.
fn count_unreadable_and_wrong(node: &Node, store: &Store) -> Result<(usize, usize), StoreError> {
    let (mut unreadable, mut wrong) = (0, 0);
    for (key, value) in &node.acked {
        match store.read(key) {
            Err(StoreError::BadRecord) => unreadable += 1,
            found => {
                let object = found?.unwrap_or_default();
                let values =
                    Vec::from_iter(object.siblings().values().map(|record| record.value.clone()));
                wrong += usize::from(values != [Some(Value::Plain(value.clone()))]);
            }
        }
    }
    Ok((unreadable, wrong))
}

/// Opens and scrubs the store, and restarts it if it finds damage, as the daemon does. No read may be
/// wrong in the meantime, unless the node knows that it has lost data.
fn open_and_heal(node: &mut Node) -> Result<(DataDirectory, Store), OpenError> {
    for _ in 0..3 {
        let (directory, store) = node.open()?;
        if let Ok((_, wrong)) = count_unreadable_and_wrong(node, &store) {
            assert!(wrong == 0 || directory.has_lost_data(), "{wrong} keys are silently wrong");
        }
        if scrub(&store).is_ok() {
            return Ok((directory, store));
        }
        assert!(
            store.damage().next_recorded().is_some(),
            "{:?}",
            store.subscribe_to_stop().borrow()
        );
        drop((store, directory));
        node.disk = node.disk.restart();
    }
    panic!("rebuilds do not remove the damage");
}

fn seeds(count: usize) -> impl Iterator<Item = u64> {
    (read_seed_from_env().unwrap_or(20_071_014)..).take(count)
}

#[test]
fn flipped_bit_loses_at_most_the_value_that_contains_it() {
    let original = make_node();
    for seed in seeds(by_tier(15, 200)) {
        let (mut node, mut rng) = (copy_node(&original), Rng::new(seed));
        let kind = rng.pick(&["shard-", "shard-", "run-", "log-"]);
        let (name, at) = choose_byte(&node, kind, &mut rng);
        println!("KVD_SEED={seed}: {name} at {at}");
        node.disk.flip_bit(&name, at as u64, rng.below(8) as u8);

        let (directory, store) = open_and_heal(&mut node).unwrap();
        let (unreadable, wrong) = count_unreadable_and_wrong(&node, &store).unwrap();
        assert!(wrong == 0 && unreadable <= usize::from(kind != "shard-"), "{unreadable}, {wrong}");
        assert!(!directory.has_lost_data());
        assert_eq!(list_files(&node, "damaged-"), [""; 0]);
    }
}

#[test]
fn flipped_bit_in_the_header_flags_does_not_revert_a_shard() {
    let original = make_node();
    // Byte 9 has the flags, of which bit 0 selects the commit. The next two bytes have their copy.
    for (at, bit) in [(9, 0), (9, 1), (9, 2), (9, 3), (10, 0), (11, 0)] {
        let mut node = copy_node(&original);
        for name in list_files(&node, "shard-") {
            node.disk.flip_bit(&name, at, bit);
        }
        let (directory, store) = open_and_heal(&mut node).unwrap();
        assert_eq!(count_unreadable_and_wrong(&node, &store), Ok((0, 0)), "bit {bit} of byte {at}");
        assert!(!directory.has_lost_data());
        assert_eq!(store.damage().corrected_bits(), if at == 9 { 4 } else { 0 });
    }
}

#[test]
fn rebuild_records_the_loss_and_keeps_the_readable_records() {
    let original = make_node();
    let mut losses = 0;
    for seed in seeds(by_tier(15, 200)) {
        let (mut node, mut rng) = (copy_node(&original), Rng::new(seed));
        let (name, at) = choose_byte(&node, rng.pick(&["shard-", "run-"]), &mut rng);
        println!("KVD_SEED={seed}: {name} at {at}");
        let length = rng.pick(&[2, 30, 512]).min(node.disk.file_contents(&name).len() - at);
        overwrite(&node, &name, at, &vec![rng.pick(&[0, 0xff, 0x5a]); length]);
        let damaged = node.disk.file_contents(&name);

        let (directory, store) = open_and_heal(&mut node).unwrap();
        let (_, wrong) = count_unreadable_and_wrong(&node, &store).unwrap();
        assert!(wrong < KEYS as usize / 3, "the other shards lost records too");
        if wrong > 0 {
            losses += 1;
            assert!(directory.has_lost_data() && store.damage().is_set(Marker::Unconfirmed));
            let retained =
                list_files(&node, "damaged-").into_iter().find(|kept| kept.ends_with(&name));
            assert_eq!(
                node.disk.file_contents(&retained.unwrap())[at..][..length],
                damaged[at..][..length]
            );
        }
        node.put_keys(&store, 20);
        wait_for_result(store.checkpoint()).unwrap().unwrap();
        scrub(&store).unwrap();
    }
    assert!(losses > 0 || read_seed_from_env().is_some());
}

/// Destroys every copy of one key in the tables.
fn destroy_key(node: &Node, name: u32) {
    let key = kvd_storage::record::build_stored_key(&make_key(name));
    for file in list_files(node, "shard-") {
        let bytes = node.disk.file_contents(&file);
        let copies = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(&key));
        copies.for_each(|at| overwrite(node, &file, at + key.len() - 2, b"??"));
    }
}

#[test]
fn damaged_key_costs_only_its_own_record() {
    let mut node = make_node();
    destroy_key(&node, 1);
    let (directory, store) = open_and_heal(&mut node).unwrap();
    assert!(directory.has_lost_data());
    assert_eq!(count_unreadable_and_wrong(&node, &store), Ok((0, 1)));
    assert_eq!(store.stats().keys, u64::from(KEYS) - 1);
}

#[test]
fn power_loss_during_a_rebuild_never_hides_the_loss() {
    let mut original = make_node();
    destroy_key(&original, 1);
    let (directory, store) = original.open().unwrap();
    assert!(directory.has_lost_data() || scrub(&store).is_err());
    drop((store, directory));
    original.disk = original.disk.restart();

    for operations in (0..).step_by(by_tier(17, 2)) {
        let mut node = copy_node(&original);
        for marker in list_files(&original, "rebuild-") {
            overwrite(&node, &marker, 0, b"a test");
        }
        node.disk.sync_directory().unwrap();
        node.disk.crash_after(operations);
        if node.open().is_ok() {
            return assert!(operations > 30);
        }
        node.disk = node.disk.simulate_power_loss(&mut Rng::new(operations));
        let (directory, store) = open_and_heal(&mut node).unwrap();
        assert_eq!(count_unreadable_and_wrong(&node, &store), Ok((0, 1)), "after {operations}");
        assert!(directory.has_lost_data() && !list_files(&node, "damaged-").is_empty());
    }
}

#[test]
fn shard_that_keeps_getting_damaged_needs_an_operator() {
    let mut node = make_node();
    for attempt in 0..4 {
        overwrite(&node, "shard-2.redb", 0, &[0; 512]);
        match node.open() {
            Ok(_) => assert!(attempt < 3),
            Err(error) => {
                assert!(attempt == 3 && matches!(error, OpenError::Damaged(_)), "{error}")
            }
        }
        node.disk = node.disk.restart();
    }
}

#[test]
fn unchecked_position_survives_power_losses_during_startup() {
    let mut node = make_node();
    let reported = |node: &Node| node.open().unwrap().0.start().recovered;
    let first = reported(&node);
    for operations in (0..).step_by(by_tier(5, 1)) {
        node.disk = node.disk.simulate_power_loss(&mut Rng::new(operations));
        node.disk.crash_after(operations);
        if let Ok((directory, _)) = node.open() {
            assert_eq!(directory.start().recovered, first);
            break;
        }
    }

    node.disk = node.disk.restart();
    let (directory, store) = node.open().unwrap();
    wait_for_result(store.mark_position_checked()).unwrap().unwrap();
    node.put_keys(&store, 1);
    let position = store.log_position();
    drop((store, directory));
    node.disk = node.disk.restart();
    assert!(position > first && reported(&node) >= position);
}
