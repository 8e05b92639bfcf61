//! Tests of sorted runs and their merges with crashes, I/O errors, full disks and missing files.

use crate::completions::wait_for_result;
use crate::node::Node;
use crate::simdisk::{EIO, Operation, SimDisk};
use kvd_runtime::clock;
use kvd_storage::Store;
use kvd_storage::disk::Disk;
use kvd_storage::identity::DataDirectory;
use kvd_storage::run::policy::TIER_RUNS;
use kvd_storage::shards::SHARDS;
use std::ops::Range;
use std::thread;
use std::time::Duration;
use test_support::rng::Rng;
use test_support::tier::by_tier;

const KEYS: u32 = 800;

const DISK_BYTES: u64 = 400 << 20;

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
    start_with_runs(Node::new())
}

/// Starts a node like [`start_node_with_runs`], but with a disk reserve.
fn start_node_with_runs_and_reserve() -> (Node, DataDirectory, Store) {
    let node = Node::new();
    node.disk.set_capacity(DISK_BYTES);
    start_with_runs(node)
}

fn start_with_runs(mut node: Node) -> (Node, DataDirectory, Store) {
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

/// Waits until the checkpoint thread has planned its merges a few more times.
fn wait_for_merge_planning(node: &Node) {
    for _ in 0..5 {
        let planning = node.disk.set_breakpoint("kvd-checkpoint", Operation::QuerySpace);
        planning.wait();
        planning.resume();
    }
}

#[test]
fn idle_store_neither_merges_nor_releases_its_reserve_on_a_full_disk() {
    let (node, _directory, store) = start_node_with_runs_and_reserve();
    let (runs, used_bytes) = (list_runs(&node), node.disk.used_bytes());
    node.disk.set_capacity(used_bytes);
    wait_for_merge_planning(&node);
    assert_eq!((list_runs(&node), node.disk.used_bytes()), (runs, used_bytes));
    assert!(store.restore_reserve().unwrap());
    assert!(store.close().is_some(), "{:?}", store.subscribe_to_stop().borrow());
}

#[test]
fn merges_into_tables_wait_for_space_without_blocking_flushes() {
    for limit in [SimDisk::set_capacity, SimDisk::set_quota] {
        let (mut node, _directory, store) = start_node_with_runs_and_reserve();
        limit(&node.disk, node.disk.used_bytes());
        // These flushes make a merge into every table due, and then put it far behind.
        (0..3).for_each(|_| assert!(flush(&mut node, &store, 0..KEYS)));
        assert!(!store.restore_reserve().unwrap());
        let paused = list_runs(&node);

        // Newer runs are still merged with each other, which bounds the number of files.
        (0..8 * TIER_RUNS).for_each(|_| assert!(flush(&mut node, &store, 0..1)));
        let count = list_runs(&node).len();
        assert!(count < paused.len() + 4 * TIER_RUNS, "{count} runs");
        let count_waiting = || list_runs(&node).iter().filter(|name| paused.contains(name)).count();
        let waiting = count_waiting();
        assert!(waiting >= SHARDS, "only {waiting} runs are waiting for a merge");

        limit(&node.disk, DISK_BYTES);
        assert!(store.restore_reserve().unwrap());
        let until = clock::now() + Duration::from_secs(60);
        while count_waiting() > 0 {
            assert!(clock::now() < until, "the merges did not resume");
            thread::yield_now();
        }
        node.assert_has_acked_writes(&store);
    }
}
