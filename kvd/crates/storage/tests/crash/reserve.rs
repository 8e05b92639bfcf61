//! Tests of the disk reserve on a disk that another process fills.

use crate::answers::wait;
use crate::node::Node;
use crate::simdisk::{Operation, Rng, SimDisk};
use kvd_runtime::clock;
use kvd_storage::disk::Disk;
use std::ops::Range;
use std::thread;
use std::time::Duration;

/// The capacity of the simulated disk and the size of the reserve on it, in bytes.
const SMALL_DISK: u64 = 400 << 20;
const RESERVE: u64 = 32 << 20;

#[test]
fn with_the_reserve_a_store_on_a_full_disk_goes_on_and_stops_cleanly() {
    goes_on_with_the_reserve(SimDisk::capacity);
    // A quota is not reflected in the reported free space.
    goes_on_with_the_reserve(SimDisk::quota);
}

fn goes_on_with_the_reserve(limit: fn(&SimDisk, u64)) {
    let mut node = Node::new();
    node.disk.capacity(SMALL_DISK);
    let (mut directory, store) = node.open().unwrap();
    assert!(store.tend_reserve().unwrap());
    assert_eq!(node.disk.bytes_of("reserve").len() as u64, RESERVE);
    node.put_all_of(&store, 20);
    // Another process uses all the free space.
    limit(&node.disk, node.disk.used_bytes());
    assert!(store.tend_reserve().unwrap(), "the reserve is not needed yet");
    for round in 0..20 {
        let puts = (0..20).map(|i| node.put(&store, round + i, 3_000)).collect();
        assert!(node.settle(puts), "{:?}", store.stopped().borrow());
    }
    assert!(!store.tend_reserve().unwrap(), "the released reserve must not be recreated yet");
    node.has_all_acked(&store);
    let life = directory.incarnation();
    directory.stopped_cleanly(store.close().expect("the shutdown should be clean")).unwrap();
    drop((store, directory));
    node.disk = node.disk.power_loss(&mut Rng::new(9));

    let (directory, store) = node.open().unwrap();
    assert_eq!(directory.incarnation(), life);
    assert!(!store.tend_reserve().unwrap());
    limit(&node.disk, SMALL_DISK);
    assert!(store.tend_reserve().unwrap(), "space is available again");
    assert_eq!(node.disk.bytes_of("reserve").len() as u64, RESERVE);
    node.has_all_acked(&store);
}

#[test]
fn gaps_are_closed_on_a_disk_that_somebody_else_fills() {
    let mut node = Node::new();
    let disk = node.disk.clone();
    disk.capacity(SMALL_DISK);
    let (_directory, store) = node.open().unwrap();
    assert!(store.tend_reserve().unwrap());
    // Every eighth value stays live, so that no segment becomes empty without relocation.
    let mut write = |names: Range<u32>| {
        for name in names {
            let put = node.put(&store, if name % 8 == 0 { 100 + name } else { name % 8 }, 100_000);
            assert!(node.settle(vec![put]), "{:?}", store.stopped().borrow());
        }
    };
    write(0..80);
    disk.capacity(disk.used_bytes());
    store.set_full(true);
    write(80..160);
    let logs = || -> u64 {
        let names = disk.list().unwrap().into_iter().filter(|name| name.starts_with("log-"));
        names.map(|name| disk.len(&name).unwrap_or(0)).sum()
    };
    let until = clock::now() + Duration::from_secs(60);
    while logs() > 6 << 20 {
        assert!(clock::now() < until, "{} bytes of log for 3 MB of values", logs());
        assert_eq!(*store.stopped().borrow(), None);
        thread::yield_now();
    }
    node.has_all_acked(&store);
}

#[test]
fn a_reserve_found_at_the_start_is_used_if_the_start_needs_it() {
    let mut node = Node::new();
    node.disk.capacity(SMALL_DISK);
    let (directory, store) = node.open().unwrap();
    node.put_all_of(&store, 64);
    drop((store, directory)); // leaves unflushed writes in the log
    node.disk.capacity(node.disk.used_bytes());
    node.disk = node.disk.restart();
    let (_directory, store) = node.open().unwrap();
    node.has_all_acked(&store);
    assert!(!store.tend_reserve().unwrap());
}

#[test]
fn an_idle_store_stops_cleanly_though_a_quota_leaves_nothing() {
    let node = Node::new();
    node.disk.capacity(SMALL_DISK);
    let (_directory, store) = node.open().unwrap();
    assert!(store.tend_reserve().unwrap());
    node.disk.quota(node.disk.used_bytes());
    assert!(store.close().is_some(), "{:?}", store.stopped().borrow());
}

#[test]
fn a_quota_met_while_the_log_is_written_is_found_before_a_checkpoint_needs_it() {
    let mut node = Node::new();
    node.disk.capacity(SMALL_DISK);
    let (_directory, store) = node.open().unwrap();
    assert!(store.tend_reserve().unwrap());
    // Block the checkpoint thread until a log write is in progress.
    let compacting = node.disk.hold("kvd-checkpoint", Operation::Look);
    store.compact();
    compacting.wait();
    let puts = (0..20).map(|name| node.put(&store, name, 3_000)).collect();
    assert!(node.settle(puts));
    let done = store.checkpoint();
    (0..2).for_each(|_| node.put_all_of(&store, 1)); // the second put follows the freeze
    let log = node.disk.hold("kvd-writer", Operation::Sync);
    let put = node.put(&store, 0, 300);
    log.wait();
    let checkpoint = node.disk.hold("kvd-checkpoint", Operation::Look);
    compacting.go_on();
    checkpoint.wait();
    node.disk.quota(node.disk.used_bytes()); // another process uses all the space
    checkpoint.go_on();
    log.go_on();
    assert_eq!(wait(done).unwrap(), Ok(()));
    assert!(node.settle(vec![put]));
    node.has_all_acked(&store);
}

#[test]
fn the_reserve_is_made_again_though_writes_go_on() {
    for writer in ["kvd-writer", "kvd-checkpoint"] {
        let mut node = Node::new();
        node.disk.capacity(SMALL_DISK);
        let (_directory, store) = node.open().unwrap();
        assert!(store.tend_reserve().unwrap());
        node.put_all_of(&store, 20);
        node.disk.quota(node.disk.used_bytes());
        wait(store.checkpoint()).unwrap().unwrap();
        assert!(!store.tend_reserve().unwrap(), "the checkpoint should have released the reserve");
        node.disk.quota(SMALL_DISK);
        let writing = node.disk.hold(writer, Operation::Sync);
        let put = node.put(&store, 0, 300);
        let done = store.checkpoint();
        writing.wait();
        let look = node.disk.hold("tend", Operation::Look);
        thread::scope(|scope| {
            let tend = thread::Builder::new().name("tend".into());
            let tended = tend.spawn_scoped(scope, || store.tend_reserve()).unwrap();
            look.wait();
            look.go_on();
            if writer == "kvd-checkpoint" {
                node.put_all_of(&store, 5); // writes must not wait for a slow checkpoint
            }
            writing.go_on();
            assert_eq!(tended.join().unwrap(), Ok(true), "while {writer} was writing");
        });
        assert_eq!(wait(done).unwrap(), Ok(()));
        assert!(node.settle(vec![put]));
        node.has_all_acked(&store);
    }
}
