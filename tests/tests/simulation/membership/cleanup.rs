//! Tests that a node drops the copies that it no longer owns.

use crate::simulation::Simulation;
use proto::v1::{Change, PutRequest, change};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::{eventually, time};

#[test]
fn restored_node_drops_moved_copies_that_it_recovers_from_its_wal() {
    let mut simulation = Simulation::start(3, choose_test_seed(), &["--repair-every", "off"]);
    let keys = Vec::from_iter(
        (0..400).map(|number| simulation.stored_key("default", &format!("k{number}"))),
    );
    let mut kv = simulation.client(0).kv();
    for (number, key) in keys.iter().enumerate() {
        // The last keys are few enough to be flushed to a sorted run, which the Merkle tree omits.
        if number == keys.len() - 24 {
            simulation.block_on(simulation.node(1).store.checkpoint()).unwrap().unwrap();
        }
        let put = PutRequest { key: key.bytes().clone(), w: Some(3), ..Default::default() };
        simulation.block_on(kv.put(put)).unwrap();
    }
    let snapshot = simulation.machines[1].storage.snapshot();
    let change = Some(change::Change::Add(simulation.start_blank_node()));
    simulation.apply(vec![Change { change }], &[]).unwrap();
    simulation.wait_until_settled();
    simulation.crash(1);
    simulation.machines[1].storage = snapshot;
    simulation.restart(1);
    eventually("the moved copies to be dropped", || {
        keys.iter().all(|key| simulation.count_copies(key) == 3).then_some(())
    });
}

#[test]
fn copy_that_arrives_at_a_non_replica_is_dropped_before_the_periodic_sweep() {
    let simulation = Simulation::start(4, choose_test_seed(), &["--repair-every", "off"]);
    let key = simulation.stored_key("default", "k");
    let put = PutRequest { key: key.bytes().clone(), w: Some(3), ..Default::default() };
    simulation.block_on(simulation.client(0).kv().put(put)).unwrap();
    let nodes = simulation.running_nodes();
    let copy = nodes.iter().find_map(|node| node.store.read(&key).unwrap()).unwrap();
    let outsider = nodes.iter().find(|node| node.store.read(&key).unwrap().is_none()).unwrap();
    // The sweep at startup may remove the first copy, but not the second.
    for _ in 0..2 {
        simulation.block_on(outsider.store.merge(key.clone(), copy.clone())).unwrap().unwrap();
        eventually("the stray copy to be dropped", || {
            (simulation.count_copies(&key) == 3).then_some(())
        });
    }
}

#[test]
fn only_copy_at_a_non_replica_is_kept_until_the_replicas_have_it() {
    let mut simulation = Simulation::start(4, choose_test_seed(), &["--repair-every", "off"]);
    let key = simulation.stored_key("default", "k");
    let read = |simulation: &Simulation, index| simulation.node(index).store.read(&key).unwrap();

    // Create a valid record, and then return the whole cluster to a state without it.
    let snapshots = Vec::from_iter(simulation.machines.iter().map(|node| node.storage.snapshot()));
    let put = PutRequest { key: key.bytes().clone(), w: Some(3), ..Default::default() };
    simulation.block_on(simulation.client(0).kv().put(put)).unwrap();
    let copy = (0..4).find_map(|index| read(&simulation, index)).unwrap();
    let outsider = (0..4).find(|index| read(&simulation, *index).is_none()).unwrap();
    (0..4).for_each(|index| simulation.crash(index));
    for (index, snapshot) in snapshots.into_iter().enumerate() {
        simulation.machines[index].storage = snapshot;
        simulation.restart(index);
    }
    simulation.wait_until_connected();
    assert_eq!(simulation.count_copies(&key), 0);

    simulation.split(&[outsider]);
    simulation.block_on(simulation.node(outsider).store.merge(key.clone(), copy)).unwrap().unwrap();
    time::sleep(Duration::from_secs(60));
    assert!(read(&simulation, outsider).is_some(), "the only copy was dropped");

    simulation.network.heal();
    eventually("the copy to be dropped", || read(&simulation, outsider).is_none().then_some(()));
    assert!(simulation.count_copies(&key) >= 2, "a write quorum must have the record");
}
