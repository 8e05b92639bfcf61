//! Tests of sorted runs and their merges with crashes, I/O errors and missing files.

use crate::completions::wait_for_result;
use crate::node::Node;
use crate::simdisk::EIO;
use kvd_storage::Store;
use kvd_storage::disk::Disk;
use kvd_storage::identity::DataDirectory;
use kvd_storage::run::policy::TIER_RUNS;
use std::ops::Range;
use test_support::rng::Rng;
use test_support::tier::by_tier;

const KEYS: u32 = 800;

/// Writes and flushes keys. Returns false if the store has stopped.
fn flush(node: &mut Node, store: &Store, names: Range<u32>) -> bool {
    let puts = names.map(|name| node.put(store, name, 20)).collect();
    node.wait_for_puts(puts) && wait_for_result(store.checkpoint()).unwrap().is_ok()
}

fn list_runs(node: &Node) -> Vec<String> {
    node.disk.list().unwrap().into_iter().filter(|name| name.starts_with("run-")).collect()
}

/// Starts a node in which one more flush fills a tier.
fn start_node_with_runs() -> (Node, DataDirectory, Store) {
    let mut node = Node::new();
    let (directory, store) = node.open().unwrap();
    assert!(flush(&mut node, &store, 0..KEYS));
    store.compact(); // leaves no runs
    assert_eq!(crate::completions::wait_for_compaction(&store).unwrap().error, "");
    (1..TIER_RUNS).for_each(|_| assert!(flush(&mut node, &store, 0..1)));
    assert_eq!(list_runs(&node).len(), 2 * (TIER_RUNS - 1));
    (node, directory, store)
}

#[test]
fn crash_at_any_point_of_a_merge_loses_no_data() {
    for (moment, is_killed) in (0..).step_by(by_tier(211, 7)).zip([false, true].into_iter().cycle())
    {
        let (mut node, directory, store) = start_node_with_runs();
        node.disk.crash_after(moment);
        // The first flush starts merges into new runs, and the second starts merges into the
        // tables.
        let survived =
            [0..1, 0..KEYS * 3 / 4, 0..1].into_iter().all(|it| flush(&mut node, &store, it));
        let merged_bytes = store.metrics().merged_bytes.get();
        drop((store, directory));
        node.disk = if is_killed {
            node.disk.restart()
        } else {
            node.disk.simulate_power_loss(&mut Rng::new(moment))
        };
        let (_directory, store) = node.open().unwrap();
        node.assert_has_acked_writes(&store);
        assert_eq!(store.stats().keys, u64::from(KEYS));
        if survived {
            return assert!(merged_bytes > 0);
        }
    }
}

#[test]
fn failed_write_of_a_run_stops_the_store_and_leaves_no_file() {
    let (mut node, directory, store) = start_node_with_runs();
    node.disk.fail_syncs("run-", 0, EIO);
    let before = list_runs(&node);
    assert!(!flush(&mut node, &store, 0..1));
    let unfinished = list_runs(&node).into_iter().find(|name| !before.contains(name)).unwrap();
    drop((store, directory));
    node.disk.clear_faults();
    node.disk = node.disk.restart();
    let (_directory, store) = node.open().unwrap();
    node.assert_has_acked_writes(&store);
    assert!(!list_runs(&node).contains(&unfinished));
}

#[test]
fn missing_run_prevents_the_start_until_it_is_restored() {
    let (mut node, directory, store) = start_node_with_runs();
    drop((store, directory));
    node.disk = node.disk.restart();
    let name = list_runs(&node).remove(0);
    node.disk.rename(&name, "elsewhere").unwrap();
    let error = node.open().err().unwrap().to_string();
    assert!(error.contains(&format!("{name} is missing")), "{error}");
    node.disk.rename("elsewhere", &name).unwrap();
    let (_directory, store) = node.open().unwrap();
    node.assert_has_acked_writes(&store);
}
