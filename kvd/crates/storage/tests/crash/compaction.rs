//! Tests of compaction with crashes, I/O errors and a full disk.

use crate::completions::{check_rejects_all_operations, wait_for_compaction, wait_for_result};
use crate::node::{Node, make_key};
use crate::simdisk::{EDQUOT, EIO, ENOSPC, SimDisk};
use kvd_storage::disk::Disk;
use kvd_storage::identity::DataDirectory;
use kvd_storage::{CompactionProgress, Store};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use test_support::rng::Rng;
use test_support::tier::by_tier;

/// Starts a node whose database shards contain many free pages. Returns the node, its data
/// directory and its store.
fn start_node_with_free_pages() -> (Node, DataDirectory, Store) {
    let mut node = Node::new();
    let (directory, store) = node.open().unwrap();
    for entry in [vec![1; 1 << 20], Vec::new()] {
        let puts = (0..60).map(|name| node.put(&store, name, 100)).collect();
        assert!(node.wait_for_puts(puts));
        // Use a node metadata entry to grow the shard, because large records stay in the log.
        wait_for_result(store.put_node_metadata("large", entry)).unwrap().unwrap();
        wait_for_result(store.checkpoint()).unwrap().unwrap();
    }
    (node, directory, store)
}

#[test]
fn compaction_reclaims_free_pages_during_concurrent_writes() {
    let (mut node, mut directory, store) = start_node_with_free_pages();
    store.compact();
    for round in 0..40 {
        let puts = (0..20).map(|i| node.put(&store, round + i, 100)).collect();
        assert!(node.wait_for_puts(puts));
        node.assert_has_acked_writes(&store);
    }
    let compaction = wait_for_compaction(&store).unwrap();
    assert_eq!((compaction.error.as_str(), compaction.files_done), ("", CompactionProgress::FILES));
    assert!(compaction.bytes_after < compaction.bytes_before / 2, "{compaction:?}");
    node.assert_has_acked_writes(&store);
    let incarnation = directory.incarnation();
    directory.record_clean_shutdown(store.close().unwrap()).unwrap();
    drop((store, directory));
    node.disk = node.disk.simulate_power_loss(&mut Rng::new(4));
    let (directory, store) = node.open().unwrap();
    assert_eq!(
        directory.incarnation(),
        incarnation,
        "the stop mark must be written to the compacted shard files"
    );
    node.assert_has_acked_writes(&store);
}

#[test]
fn reads_continue_while_shard_files_are_replaced() {
    let mut node = Node::new();
    let (_directory, store) = node.open().unwrap();
    node.put_keys(&store, 20);
    wait_for_result(store.checkpoint()).unwrap().unwrap();
    let is_done = AtomicBool::new(false);
    let keep_reading = || {
        while !is_done.load(Ordering::Relaxed) {
            node.assert_has_acked_writes(&store);
        }
    };
    thread::scope(|scope| {
        let readers = [scope.spawn(keep_reading), scope.spawn(keep_reading)];
        for _ in 0..by_tier(2, 10) {
            store.compact();
            assert_eq!(wait_for_compaction(&store).unwrap().error, "");
        }
        is_done.store(true, Ordering::Relaxed);
        readers.into_iter().for_each(|reader| reader.join().unwrap());
    });
}

#[test]
fn power_loss_at_any_point_of_a_compaction_loses_no_data() {
    for (moment, killed) in (0..).step_by(by_tier(41, 3)).zip([false, true].into_iter().cycle()) {
        let (mut node, directory, store) = start_node_with_free_pages();
        node.disk.crash_after(moment);
        store.compact();
        let ended =
            wait_for_compaction(&store).is_some_and(|compaction| compaction.error.is_empty());
        drop((store, directory));
        node.disk = match killed {
            true => node.disk.restart(),
            false => node.disk.simulate_power_loss(&mut Rng::new(moment)),
        };
        let (_directory, store) = node.open().unwrap();
        node.assert_has_acked_writes(&store);
        let names = node.disk.list().unwrap();
        assert!(!names.iter().any(|name| name.ends_with(".new")), "{names:?}");
        if ended {
            assert!(
                moment > 100,
                "the compaction finished after fewer disk operations than expected"
            );
            return;
        }
    }
}

#[test]
fn rename_of_a_compacted_file_is_durable_before_the_file_is_used() {
    for seed in 0..by_tier(2, 12) {
        let (mut node, mut directory, store) = start_node_with_free_pages();
        store.compact();
        assert_eq!(wait_for_compaction(&store).unwrap().error, "");
        // The only further write is the stop mark of a clean shutdown, which goes to the new files.
        let incarnation = directory.incarnation();
        directory.record_clean_shutdown(store.close().unwrap()).unwrap();
        drop((store, directory));
        node.disk = node.disk.simulate_power_loss(&mut Rng::new(seed));
        let (directory, store) = node.open().unwrap();
        assert_eq!(directory.incarnation(), incarnation);
        node.assert_has_acked_writes(&store);
    }
}

/// Returns the allocated bytes of each file, except the log segments. A background thread recycles and
/// truncates those after a checkpoint has completed.
fn measure_files_outside_the_log(disk: &SimDisk) -> BTreeMap<String, u64> {
    let mut names = disk.list().unwrap();
    names.retain(|name| !name.starts_with("log-") && !name.starts_with("spare-"));
    names.into_iter().map(|name| (name.clone(), disk.allocated_bytes(&name).unwrap())).collect()
}

#[test]
fn compaction_on_a_full_disk_aborts_without_stopping_the_store() {
    let (mut node, _directory, store) = start_node_with_free_pages();
    let before = measure_files_outside_the_log(&node.disk);
    node.disk.set_capacity(node.disk.used_bytes() + 8192);
    store.compact();
    let compaction = wait_for_compaction(&store).unwrap();
    assert!(
        compaction.error.contains("not enough disk space to copy store/shard-0"),
        "{compaction:?}"
    );
    // The disk can also fill up while the copy is in progress.
    for errno in [ENOSPC, EDQUOT] {
        node.disk.clear_faults();
        node.disk.fail_writes(".new", 3, errno);
        store.compact();
        let compaction = wait_for_compaction(&store).unwrap();
        assert!(compaction.error.contains("no space left"), "{compaction:?}");
    }
    node.disk.clear_faults();
    let after = measure_files_outside_the_log(&node.disk);
    assert_eq!(after, before, "the aborted copy must be removed");
    node.put_keys(&store, 5);
    node.assert_has_acked_writes(&store);
    store.compact();
    assert_eq!(wait_for_compaction(&store).unwrap().error, "");
    node.assert_has_acked_writes(&store);
}

#[test]
fn io_error_during_compaction_stops_the_store_without_data_loss() {
    type InjectFault = fn(&SimDisk, u64);
    let faults: [InjectFault; 3] = [
        |disk, skip| disk.fail_writes(".new", skip, EIO),
        |disk, skip| disk.fail_syncs(".new", skip, EIO),
        |disk, _| disk.fail_reads("shard-"),
    ];
    for (inject, skip) in
        faults.into_iter().flat_map(|inject| (0..by_tier(1, 6)).map(move |skip| (inject, skip)))
    {
        let (mut node, directory, store) = start_node_with_free_pages();
        inject(&node.disk, skip);
        store.compact();
        // The store stops regardless of which thread hits the error first.
        let ended = wait_for_compaction(&store).map(|compaction| compaction.error);
        assert!(ended.is_none_or(|error| error == "the node was stopped"));
        check_rejects_all_operations(&store, &make_key(0)).unwrap();
        drop((store, directory));
        node.disk.clear_faults();
        node.disk = node.disk.simulate_power_loss(&mut Rng::new(skip));
        let (_directory, store) = node.open().unwrap();
        node.assert_has_acked_writes(&store);
    }
}
