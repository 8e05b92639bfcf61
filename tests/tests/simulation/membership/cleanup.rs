//! Tests that a node drops the copies that it no longer owns.

use crate::simulation::Simulation;
use proto::v1::{Change, PutRequest, change};
use tests::eventually;
use tests::rng::choose_test_seed;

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
