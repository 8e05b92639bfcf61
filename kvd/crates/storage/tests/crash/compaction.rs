//! Tests of compaction with crashes, I/O errors and a full disk.

use crate::answers::{compacted, refuses_everything, wait};
use crate::node::{Node, key};
use crate::simdisk::{EDQUOT, EIO, ENOSPC, Rng, SimDisk};
use kvd_storage::disk::Disk;
use kvd_storage::identity::Directory;
use kvd_storage::{Compaction, Store};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

/// Returns a node whose shards contain many free pages, with its directory and store.
fn node_to_compact() -> (Node, Directory, Store) {
    let mut node = Node::new();
    let (directory, store) = node.open().unwrap();
    for fact in [vec![1; 1 << 20], Vec::new()] {
        let puts = (0..60).map(|name| node.put(&store, name, 100)).collect();
        assert!(node.settle(puts));
        // Use a node metadata entry to grow the shard, because large records stay in the log.
        wait(store.put_fact("large", fact)).unwrap().unwrap();
        wait(store.checkpoint()).unwrap().unwrap();
    }
    (node, directory, store)
}

#[test]
fn a_compaction_gives_back_what_is_free_while_writes_go_on() {
    let (mut node, mut directory, store) = node_to_compact();
    store.compact();
    for round in 0..40 {
        let puts = (0..20).map(|i| node.put(&store, round + i, 100)).collect();
        assert!(node.settle(puts));
        node.has_all_acked(&store);
    }
    let compaction = compacted(&store).unwrap();
    assert_eq!((compaction.error.as_str(), compaction.files_done), ("", Compaction::FILES));
    assert!(compaction.bytes_after < compaction.bytes_before / 2, "{compaction:?}");
    node.has_all_acked(&store);
    let life = directory.incarnation();
    directory.stopped_cleanly(store.close().unwrap()).unwrap();
    drop((store, directory));
    node.disk = node.disk.power_loss(&mut Rng::new(4));
    let (directory, store) = node.open().unwrap();
    assert_eq!(directory.incarnation(), life, "each new file must receive the stop mark");
    node.has_all_acked(&store);
}

#[test]
fn reads_go_on_while_files_are_replaced() {
    let mut node = Node::new();
    let (_directory, store) = node.open().unwrap();
    node.put_all_of(&store, 20);
    wait(store.checkpoint()).unwrap().unwrap();
    let over = AtomicBool::new(false);
    let read_on = || {
        while !over.load(Ordering::Relaxed) {
            node.has_all_acked(&store);
        }
    };
    thread::scope(|scope| {
        let readers = [scope.spawn(read_on), scope.spawn(read_on)];
        for _ in 0..10 {
            store.compact();
            assert_eq!(compacted(&store).unwrap().error, "");
        }
        over.store(true, Ordering::Relaxed);
        readers.into_iter().for_each(|reader| reader.join().unwrap());
    });
}

#[test]
fn power_lost_at_any_moment_of_a_compaction_loses_nothing() {
    for (moment, killed) in (0..).step_by(3).zip([false, true].into_iter().cycle()) {
        let (mut node, directory, store) = node_to_compact();
        node.disk.crash_after(moment);
        store.compact();
        let ended = compacted(&store).is_some_and(|compaction| compaction.error.is_empty());
        drop((store, directory));
        node.disk = match killed {
            true => node.disk.restart(),
            false => node.disk.power_loss(&mut Rng::new(moment)),
        };
        let (_directory, store) = node.open().unwrap();
        node.has_all_acked(&store);
        let names = node.disk.list().unwrap();
        assert!(!names.iter().any(|name| name.ends_with(".new")), "{names:?}");
        if ended {
            assert!(moment > 100, "a compaction should need more disk operations");
            return;
        }
    }
}

#[test]
fn a_new_file_has_its_name_for_good_before_it_is_used() {
    for seed in 0..12 {
        let (mut node, mut directory, store) = node_to_compact();
        store.compact();
        assert_eq!(compacted(&store).unwrap().error, "");
        // The only further write is the stop mark of a clean shutdown, which goes to the new files.
        let life = directory.incarnation();
        directory.stopped_cleanly(store.close().unwrap()).unwrap();
        drop((store, directory));
        node.disk = node.disk.power_loss(&mut Rng::new(seed));
        let (directory, store) = node.open().unwrap();
        assert_eq!(directory.incarnation(), life);
        node.has_all_acked(&store);
    }
}

#[test]
fn a_compaction_that_finds_no_room_is_given_up_in_words_and_the_store_goes_on() {
    let (mut node, _directory, store) = node_to_compact();
    let before = node.disk.used_bytes();
    node.disk.capacity(before + 8192);
    store.compact();
    let compaction = compacted(&store).unwrap();
    assert!(compaction.error.contains("not enough disk space to copy store/shard-0"), "{compaction:?}");
    // The disk can also fill up while the copy is in progress.
    for errno in [ENOSPC, EDQUOT] {
        node.disk.hurt_no_more();
        node.disk.fail_writes(".new", 3, errno);
        store.compact();
        let compaction = compacted(&store).unwrap();
        assert!(compaction.error.contains("no space left"), "{compaction:?}");
    }
    node.disk.hurt_no_more();
    assert_eq!(node.disk.used_bytes(), before, "the aborted copy must be removed");
    node.put_all_of(&store, 5);
    node.has_all_acked(&store);
    store.compact();
    assert_eq!(compacted(&store).unwrap().error, "");
    node.has_all_acked(&store);
}

#[test]
fn an_error_in_a_compaction_stops_the_store_and_loses_nothing() {
    type Hurt = fn(&SimDisk, u64);
    let hurts: [Hurt; 3] = [
        |disk, skip| disk.fail_writes(".new", skip, EIO),
        |disk, skip| disk.fail_syncs(".new", skip, EIO),
        |disk, _| disk.fail_reads("shard-"),
    ];
    for (hurt, skip) in hurts.into_iter().flat_map(|hurt| (0..6).map(move |skip| (hurt, skip))) {
        let (mut node, directory, store) = node_to_compact();
        hurt(&node.disk, skip);
        store.compact();
        // The store stops regardless of which thread hits the error first.
        let ended = compacted(&store).map(|compaction| compaction.error);
        assert!(ended.is_none_or(|error| error == "the node was stopped"));
        refuses_everything(&store, &key(0)).unwrap();
        drop((store, directory));
        node.disk.hurt_no_more();
        node.disk = node.disk.power_loss(&mut Rng::new(skip));
        let (_directory, store) = node.open().unwrap();
        node.has_all_acked(&store);
    }
}
