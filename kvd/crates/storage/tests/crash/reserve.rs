//! Tests of how the store uses its reserved disk space when another process fills the disk.

use crate::completions::wait_for_result;
use crate::node::Node;
use crate::simdisk::{Allocation, Operation, SimDisk};
use kvd_runtime::clock;
use kvd_storage::disk::{Disk, Preallocation};
use kvd_storage::reserve::{FAILED_CHECKS_MIN, FILE_NAME, START_FILE_NAME};
use std::collections::BTreeSet;
use std::ops::Range;
use std::thread;
use std::time::Duration;
use test_support::rng::Rng;

/// The capacity of the simulated disk, in bytes.
const SMALL_DISK: u64 = 400 << 20;
const RESERVE: u64 = 32 << 20;

fn read_reserve(node: &Node) -> Vec<u8> {
    [FILE_NAME, START_FILE_NAME].map(|name| node.disk.file_contents(name)).concat()
}

#[test]
fn reserve_allows_writes_and_a_clean_shutdown_on_a_full_disk() {
    for preallocation in [Preallocation::Full, Preallocation::Minimal] {
        assert_store_keeps_running_on_a_full_disk(preallocation, SimDisk::set_capacity);
        // A quota is not reflected in the reported free space.
        assert_store_keeps_running_on_a_full_disk(preallocation, SimDisk::set_quota);
    }
}

fn assert_store_keeps_running_on_a_full_disk(
    preallocation: Preallocation,
    limit: fn(&SimDisk, u64),
) {
    let mut node = Node::new();
    node.disk.set_preallocation(preallocation);
    node.disk.set_capacity(SMALL_DISK);
    let (mut directory, store) = node.open().unwrap();
    assert!(store.restore_reserve().unwrap());
    assert_eq!(read_reserve(&node).len() as u64, RESERVE);
    node.put_keys(&store, 20);
    // Another process uses all the free space.
    limit(&node.disk, node.disk.used_bytes());
    assert!(store.restore_reserve().unwrap(), "the reserve is not needed yet");
    for round in 0..20 {
        let puts = (0..20).map(|i| node.put(&store, round + i, 3_000)).collect();
        assert!(node.wait_for_puts(puts), "{:?}", store.subscribe_to_stop().borrow());
    }
    assert!(!store.restore_reserve().unwrap(), "the released reserve must not be recreated yet");
    assert_eq!(store.reserve_problem(), None);
    node.assert_has_acked_writes(&store);
    let incarnation = directory.incarnation();
    directory.record_clean_shutdown(store.close().expect("the shutdown should be clean")).unwrap();
    drop((store, directory));
    node.disk = node.disk.simulate_power_loss(&mut Rng::new(9));

    let (directory, store) = node.open().unwrap();
    assert_eq!(directory.incarnation(), incarnation);
    assert!(!store.restore_reserve().unwrap());
    limit(&node.disk, SMALL_DISK);
    assert!(store.restore_reserve().unwrap(), "space is available again");
    assert_eq!(read_reserve(&node).len() as u64, RESERVE);
    node.assert_has_acked_writes(&store);
}

#[test]
fn dead_bytes_are_reclaimed_on_a_full_disk() {
    let mut node = Node::new();
    let disk = node.disk.clone();
    disk.set_capacity(SMALL_DISK);
    let (_directory, store) = node.open().unwrap();
    assert!(store.restore_reserve().unwrap());
    // Every eighth value stays live, so that no segment becomes empty without relocation.
    let mut write = |names: Range<u32>| {
        for name in names {
            let put = node.put(&store, if name % 8 == 0 { 100 + name } else { name % 8 }, 100_000);
            assert!(node.wait_for_puts(vec![put]), "{:?}", store.subscribe_to_stop().borrow());
        }
    };
    write(0..80);
    disk.set_capacity(disk.used_bytes());
    store.set_full(true);
    write(80..160);
    let logs = || -> u64 {
        let names = disk.list().unwrap().into_iter().filter(|name| name.starts_with("log-"));
        names.map(|name| disk.len(&name).unwrap_or(0)).sum()
    };
    let until = clock::now() + Duration::from_secs(60);
    while logs() > 6 << 20 {
        assert!(
            clock::now() < until,
            "timed out waiting for garbage collection: the log still uses {} bytes for 3 MB of \
             values",
            logs()
        );
        assert_eq!(*store.subscribe_to_stop().borrow(), None);
        thread::yield_now();
    }
    node.assert_has_acked_writes(&store);
}

#[test]
fn checkpoint_completes_if_the_disk_fills_after_its_space_check() {
    // Many new keys are flushed to the tables, and a single key to a sorted run.
    for (stored_keys, flushed_keys) in [(0, 64), (64, 1)] {
        let mut node = Node::new();
        node.disk.set_capacity(SMALL_DISK);
        let (_directory, store) = node.open().unwrap();
        node.put_keys(&store, stored_keys);
        wait_for_result(store.checkpoint()).unwrap().unwrap();
        let writing = node.disk.set_breakpoint("kvd-checkpoint", Operation::Write);
        node.put_keys(&store, flushed_keys);
        let done = store.checkpoint();
        writing.wait();
        node.disk.set_capacity(node.disk.used_bytes());
        writing.resume();
        assert_eq!(wait_for_result(done).unwrap(), Ok(()), "{flushed_keys} keys");
        assert!(!store.restore_reserve().unwrap(), "the checkpoint should have needed the reserve");
        node.assert_has_acked_writes(&store);
    }
}

#[test]
fn startup_releases_an_existing_reserve_if_needed() {
    let mut node = Node::new();
    node.disk.set_capacity(SMALL_DISK);
    let (directory, store) = node.open().unwrap();
    node.put_keys(&store, 64);
    drop((store, directory)); // leaves unflushed writes in the log
    node.disk.set_capacity(node.disk.used_bytes());
    node.disk = node.disk.restart();
    let (_directory, store) = node.open().unwrap();
    node.assert_has_acked_writes(&store);
    assert!(!store.restore_reserve().unwrap());
}

#[test]
fn store_starts_after_another_process_has_taken_the_released_reserve() {
    for limit in [SimDisk::set_capacity, SimDisk::set_quota] {
        let mut node = Node::new();
        node.disk.set_preallocation(Preallocation::Minimal); // leaves no spare segment to delete
        node.disk.set_capacity(SMALL_DISK);
        let (directory, store) = node.open().unwrap();
        limit(&node.disk, node.disk.used_bytes());
        node.put_keys(&store, 64);
        wait_for_result(store.checkpoint()).unwrap().unwrap();
        assert!(!store.restore_reserve().unwrap());
        node.disk = node.disk.restart();
        drop((store, directory));
        limit(&node.disk, node.disk.used_bytes());
        let (_directory, store) = node.open().unwrap();
        node.assert_has_acked_writes(&store);
        node.put_keys(&store, 64);
        assert!(store.close().is_some(), "{:?}", store.subscribe_to_stop().borrow());
    }
}

#[test]
fn idle_store_stops_cleanly_with_an_exhausted_quota() {
    let node = Node::new();
    node.disk.set_capacity(SMALL_DISK);
    let (_directory, store) = node.open().unwrap();
    assert!(store.restore_reserve().unwrap());
    node.disk.set_quota(node.disk.used_bytes());
    assert!(store.close().is_some(), "{:?}", store.subscribe_to_stop().borrow());
}

#[test]
fn quota_reached_during_a_log_write_is_detected_before_the_checkpoint() {
    let mut node = Node::new();
    node.disk.set_capacity(SMALL_DISK);
    let (_directory, store) = node.open().unwrap();
    assert!(store.restore_reserve().unwrap());
    // Block the checkpoint thread until a log write is in progress.
    let compacting = node.disk.set_breakpoint("kvd-checkpoint", Operation::QuerySpace);
    store.compact();
    compacting.wait();
    let puts = (0..20).map(|name| node.put(&store, name, 3_000)).collect();
    assert!(node.wait_for_puts(puts));
    let done = store.checkpoint();
    (0..2).for_each(|_| node.put_keys(&store, 1)); // the second put follows the freeze
    let log = node.disk.set_breakpoint("kvd-writer", Operation::Sync);
    let put = node.put(&store, 0, 300);
    log.wait();
    let checkpoint = node.disk.set_breakpoint("kvd-checkpoint", Operation::QuerySpace);
    compacting.resume();
    checkpoint.wait();
    node.disk.set_quota(node.disk.used_bytes()); // another process uses all the space
    checkpoint.resume();
    log.resume();
    assert_eq!(wait_for_result(done).unwrap(), Ok(()));
    assert!(node.wait_for_puts(vec![put]));
    node.assert_has_acked_writes(&store);
}

#[test]
fn reserve_is_recreated_during_concurrent_writes() {
    for writer in ["kvd-writer", "kvd-checkpoint"] {
        let mut node = Node::new();
        node.disk.set_capacity(SMALL_DISK);
        let (_directory, store) = node.open().unwrap();
        assert!(store.restore_reserve().unwrap());
        node.put_keys(&store, 20);
        node.disk.set_quota(node.disk.used_bytes());
        wait_for_result(store.checkpoint()).unwrap().unwrap();
        assert!(
            !store.restore_reserve().unwrap(),
            "the checkpoint should have released the reserve"
        );
        node.disk.set_quota(SMALL_DISK);
        let writing = node.disk.set_breakpoint(writer, Operation::Sync);
        let put = node.put(&store, 0, 300);
        let done = store.checkpoint();
        writing.wait();
        let space_query = node.disk.set_breakpoint("tend", Operation::QuerySpace);
        thread::scope(|scope| {
            let tend = thread::Builder::new().name("tend".into());
            let tended = tend.spawn_scoped(scope, || store.restore_reserve()).unwrap();
            space_query.wait();
            space_query.resume();
            if writer == "kvd-checkpoint" {
                node.put_keys(&store, 5); // writes must not wait for a slow checkpoint
            }
            writing.resume();
            assert_eq!(tended.join().unwrap(), Ok(true), "while {writer} was writing");
        });
        assert_eq!(wait_for_result(done).unwrap(), Ok(()));
        assert!(node.wait_for_puts(vec![put]));
        node.assert_has_acked_writes(&store);
    }
}

#[test]
fn reserve_works_where_preallocation_reserves_nothing() {
    let mut node = Node::new();
    node.disk.set_allocation(Allocation::Sparse);
    node.disk.set_capacity(SMALL_DISK);
    let (_directory, store) = node.open().unwrap();
    (0..FAILED_CHECKS_MIN).for_each(|_| assert!(store.restore_reserve().unwrap()));
    let reserve = read_reserve(&node);
    let distinct_pages = BTreeSet::from_iter(reserve.chunks(4096));
    assert_eq!(distinct_pages.len() as u64, RESERVE / 4096);

    node.disk.set_capacity(node.disk.used_bytes());
    node.put_keys(&store, 64);
    assert!(store.close().is_some(), "{:?}", store.subscribe_to_stop().borrow());
    assert_eq!(store.reserve_problem(), None);
}

#[test]
fn reserve_that_occupies_no_space_is_reported_and_replaced_by_free_space() {
    let mut node = Node::new();
    node.disk.set_allocation(Allocation::Unaccounted);
    node.disk.set_capacity(SMALL_DISK);
    let (_directory, store) = node.open().unwrap();
    assert_eq!(store.reserve_problem(), None, "the block count may be delayed");
    (0..FAILED_CHECKS_MIN).for_each(|_| assert!(store.restore_reserve().unwrap()));
    assert_eq!(store.reserve_problem().unwrap(), "has no working disk reserve");

    // A working reserve would be kept with this much free space.
    node.put_keys(&store, 1);
    node.disk.set_capacity(node.disk.used_bytes() + RESERVE * 7 / 4);
    node.put_keys(&store, 1);
    assert!(!store.restore_reserve().unwrap());

    node.disk.set_allocation(Allocation::Real);
    node.disk.set_capacity(SMALL_DISK);
    assert!(store.restore_reserve().unwrap());
    assert_eq!(store.reserve_problem(), None);
}

#[test]
fn release_that_frees_nothing_is_reported_until_the_space_appears() {
    let mut node = Node::new();
    node.disk.set_preallocation(Preallocation::Minimal); // no spare segment is being written
    node.disk.set_capacity(SMALL_DISK);
    let (_directory, store) = node.open().unwrap();
    node.disk.set_snapshot(true);
    node.disk.set_capacity(node.disk.used_bytes() + RESERVE / 2);
    node.put_keys(&store, 1);
    assert!(!store.restore_reserve().unwrap());
    assert_eq!(store.reserve_problem(), None, "the file system may free the space later");
    (0..FAILED_CHECKS_MIN).for_each(|_| assert!(!store.restore_reserve().unwrap()));
    assert_eq!(store.reserve_problem().unwrap(), "has no working disk reserve");

    node.disk.set_snapshot(false);
    assert!(!store.restore_reserve().unwrap());
    assert_eq!(store.reserve_problem(), None);
}
