//! Tests of I/O errors during log writes, checkpoints and reads.

use crate::completions::{check_rejects_all_operations, wait_for_result};
use crate::node::Node;
use crate::simdisk::{EIO, SimDisk};
use kvd_storage::StoreError;
use test_support::rng::Rng;
use test_support::tier::by_tier;

#[test]
fn log_sync_error_stops_the_store_without_data_loss() {
    for skip in 0..by_tier(2, 6) {
        Node::assert_stops_without_data_loss(
            |disk| disk.fail_syncs("log-", skip, EIO),
            300,
            "os error 5",
        );
    }
}

#[test]
fn log_write_error_stops_the_store_without_data_loss() {
    for skip in 0..by_tier(2, 6) {
        Node::assert_stops_without_data_loss(
            |disk| disk.fail_writes("log-", skip, EIO),
            300,
            "os error 5",
        );
    }
}

#[test]
fn checkpoint_error_stops_the_store_without_data_loss() {
    for skip in 0..by_tier(2, 6) {
        let fail_writes = |disk: &SimDisk| disk.fail_writes("shard-", skip, EIO);
        Node::assert_stops_without_data_loss(fail_writes, 3_000, "os error 5");
        let fail_syncs = |disk: &SimDisk| disk.fail_syncs("shard-", skip, EIO);
        Node::assert_stops_without_data_loss(fail_syncs, 3_000, "os error 5");
    }
}

#[test]
fn full_disk_during_a_checkpoint_stops_the_store_without_data_loss() {
    for pages in [0, 1, 10, 40] {
        let fill = |disk: &SimDisk| disk.set_capacity(disk.used_bytes() + pages * 4096);
        Node::assert_stops_without_data_loss(fill, 3_000, "os error 28");
    }
}

#[test]
fn read_error_stops_the_store() {
    let mut node = Node::new();
    let (directory, store) = node.open().unwrap();
    node.put_keys(&store, 500); // more than the pages that an open table holds in memory
    wait_for_result(store.checkpoint()).unwrap().unwrap();
    drop((store, directory));
    node.disk = node.disk.simulate_power_loss(&mut Rng::new(3));
    let (directory, store) = node.open().unwrap();
    node.disk.fail_reads("shard-");
    let errors: Vec<StoreError> =
        node.acked.keys().filter_map(|key| store.read(key).err()).collect();
    assert!(!errors.is_empty());
    assert!(errors.iter().all(|error| matches!(error, StoreError::Stopped(_))), "{errors:?}");
    check_rejects_all_operations(&store, node.acked.keys().next().unwrap()).unwrap();
    drop((store, directory));
    node.disk.clear_faults();
    node.disk = node.disk.restart();
    let (_directory, store) = node.open().unwrap();
    node.assert_has_acked_writes(&store);
}
