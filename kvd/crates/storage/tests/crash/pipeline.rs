//! Tests of the write pipeline, which pause the log thread in the sync of one commit group while the
//! writer builds the next one.

use crate::completions::wait_for_result;
use crate::node::{Node, make_key};
use crate::simdisk::{BreakpointHandle, EIO, Operation};
use kvd_core::version::object::{Object, Outline};
use kvd_storage::{Completion, Store, StoreError};
use test_support::rng::Rng;
use tokio::sync::oneshot::error::TryRecvError;

/// Returns three concurrent copies of key 0, each written by a different node.
fn make_concurrent_copies() -> [Object; 3] {
    [0, 100, 200].map(|requests| {
        let mut peer = Node { requests, ..Node::new() };
        let (_directory, store) = peer.open().unwrap();
        peer.put_keys(&store, 1);
        store.read(&make_key(0)).unwrap().unwrap().with_local_actor(None)
    })
}

/// Merges `copy` into keys 0 and 1, and pauses before that commit group is synced.
fn merge_and_pause(
    node: &Node,
    store: &Store,
    copy: &Object,
) -> (BreakpointHandle, Completion<()>) {
    let syncing = node.disk.set_breakpoint("kvd-log", Operation::Sync);
    let synced = store.merge_all(vec![(make_key(0), copy.clone()), (make_key(1), copy.clone())]);
    syncing.wait();
    (syncing, synced)
}

/// Waits until the writer has applied all earlier jobs, by submitting one that changes nothing.
fn wait_until_applied(store: &Store) {
    let (merged, _) = store.merge_outline(make_key(9), Outline::from_object(&Object::default()));
    assert_eq!(wait_for_result(merged).unwrap(), Ok(false));
}

fn count_siblings(store: &Store, name: u32) -> usize {
    store.read(&make_key(name)).unwrap().map_or(0, |object| object.siblings().len())
}

#[test]
fn unsynced_group_is_visible_to_later_writes_but_not_to_reads() {
    let (node, [first, second, third]) = (Node::new(), make_concurrent_copies());
    let (_directory, store) = node.open().unwrap();
    wait_for_result(store.merge(make_key(0), first)).unwrap().unwrap();

    let (syncing, earlier) = merge_and_pause(&node, &store, &second);
    let mut completions = [earlier, store.merge(make_key(0), third)];
    wait_until_applied(&store);
    assert_eq!([0, 1].map(|name| count_siblings(&store, name)), [1, 0]);
    assert!(completions.iter_mut().all(|synced| synced.try_recv() == Err(TryRecvError::Empty)));

    drop(syncing);
    completions.into_iter().for_each(|synced| wait_for_result(synced).unwrap().unwrap());
    assert_eq!([0, 1].map(|name| count_siblings(&store, name)), [3, 1]);
}

#[test]
fn failed_sync_fails_the_next_group_even_if_it_has_no_entries() {
    for repeats_the_copy in [true, false] {
        let (mut node, [first, second, _]) = (Node::new(), make_concurrent_copies());
        let (directory, store) = node.open().unwrap();
        let (syncing, earlier) = merge_and_pause(&node, &store, &first);
        let later = store.merge(make_key(0), if repeats_the_copy { first } else { second });
        wait_until_applied(&store);

        node.disk.fail_syncs("log-", 0, EIO);
        drop(syncing);
        for synced in [earlier, later] {
            assert!(matches!(wait_for_result(synced).unwrap(), Err(StoreError::Stopped(_))));
        }

        drop((store, directory));
        node.disk.clear_faults();
        node.disk = node.disk.simulate_power_loss(&mut Rng::new(1));
        let (_directory, store) = node.open().unwrap();
        assert!(count_siblings(&store, 0) < 2, "the later group was appended after a failed sync");
    }
}

#[test]
fn checkpoint_does_not_release_the_segment_of_an_unpublished_group() {
    let (mut node, [first, second, _]) = (Node::new(), make_concurrent_copies());
    let (directory, store) = node.open().unwrap();
    let (syncing, earlier) = merge_and_pause(&node, &store, &first);
    let checkpoint = store.checkpoint();
    let later = store.merge_all((0..4).map(|name| (make_key(name), second.clone())).collect());
    wait_until_applied(&store);

    // The checkpoint's group is synced while yet another group is open.
    let next_sync = node.disk.set_breakpoint("kvd-log", Operation::Sync);
    drop(syncing);
    next_sync.wait();
    let last = store.merge_all((2..6).map(|name| (make_key(name), first.clone())).collect());
    wait_until_applied(&store);
    drop(next_sync);
    for done in [earlier, checkpoint, later, last] {
        wait_for_result(done).unwrap().unwrap();
    }

    drop((store, directory));
    node.disk = node.disk.simulate_power_loss(&mut Rng::new(1));
    let (_directory, store) = node.open().unwrap();
    assert_eq!([0, 1, 2, 3, 4, 5].map(|name| count_siblings(&store, name)), [2, 2, 2, 2, 1, 1]);
}
