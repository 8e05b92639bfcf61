//! Tests of I/O errors during log writes, checkpoints and reads.

use crate::answers::{refuses_everything, wait};
use crate::node::Node;
use crate::simdisk::{EIO, Rng, SimDisk};
use kvd_storage::StoreError;

#[test]
fn an_error_on_a_sync_of_the_log_stops_the_store_and_loses_nothing() {
    for skip in 0..6 {
        Node::stops_and_loses_nothing(|disk| disk.fail_syncs("log-", skip, EIO), 300, "os error 5");
    }
}

#[test]
fn an_error_on_a_write_of_the_log_stops_the_store_and_loses_nothing() {
    for skip in 0..6 {
        Node::stops_and_loses_nothing(
            |disk| disk.fail_writes("log-", skip, EIO),
            300,
            "os error 5",
        );
    }
}

#[test]
fn an_error_in_a_checkpoint_stops_the_store_and_loses_nothing() {
    for skip in 0..6 {
        let fail_writes = |disk: &SimDisk| disk.fail_writes("shard-", skip, EIO);
        Node::stops_and_loses_nothing(fail_writes, 3_000, "os error 5");
        let fail_syncs = |disk: &SimDisk| disk.fail_syncs("shard-", skip, EIO);
        Node::stops_and_loses_nothing(fail_syncs, 3_000, "os error 5");
    }
}

#[test]
fn a_disk_that_fills_up_in_a_checkpoint_stops_the_store_and_loses_nothing() {
    for pages in [0, 1, 10, 40] {
        let fill = |disk: &SimDisk| disk.capacity(disk.used_bytes() + pages * 4096);
        Node::stops_and_loses_nothing(fill, 3_000, "os error 28");
    }
}

#[test]
fn an_error_on_a_read_stops_the_store() {
    let mut node = Node::new();
    let (directory, store) = node.open().unwrap();
    node.put_all_of(&store, 500); // more than the pages that an open table holds in memory
    wait(store.checkpoint()).unwrap().unwrap();
    drop((store, directory));
    node.disk = node.disk.power_loss(&mut Rng::new(3));
    let (directory, store) = node.open().unwrap();
    node.disk.fail_reads("shard-");
    let errors: Vec<StoreError> =
        node.acked.keys().filter_map(|key| store.read(key).err()).collect();
    assert!(!errors.is_empty());
    assert!(errors.iter().all(|error| matches!(error, StoreError::Stopped(_))), "{errors:?}");
    refuses_everything(&store, node.acked.keys().next().unwrap()).unwrap();
    drop((store, directory));
    node.disk.hurt_no_more();
    node.disk = node.disk.restart();
    let (_directory, store) = node.open().unwrap();
    node.has_all_acked(&store);
}
