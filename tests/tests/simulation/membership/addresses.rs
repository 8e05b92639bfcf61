//! Tests that nodes find each other after their addresses have been reassigned.

use crate::simulation::{Simulation, address_of, name_of};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::time;

/// Restarts each node `i` at the address of machine `targets[i]`.
fn reassign(simulation: &mut Simulation, targets: &[usize]) {
    let keys = simulation.fill("default");
    time::sleep(Duration::from_secs(2));
    (0..targets.len()).for_each(|index| simulation.crash(index));
    for (index, target) in targets.iter().enumerate() {
        simulation.machines[index].address = address_of(*target);
        simulation.restart(index);
    }
    simulation.wait_for_all_nodes("the layout to list the new addresses", |node, _| {
        let layout = node.cluster().unwrap().layout.clone();
        (0..).zip(targets).all(|(index, target)| {
            layout.member_named(&name_of(index)).unwrap().address == address_of(*target).to_string()
        })
    });
    simulation.wait_until_connected();
    assert!(keys.iter().all(|key| simulation.exists(targets[0], "default", key, Some(3)).unwrap()));
}

#[test]
fn all_addresses_rotate() {
    reassign(&mut Simulation::start(5, choose_test_seed(), &[]), &[1, 2, 3, 4, 0]);
}

#[test]
fn only_one_known_address_has_a_member() {
    reassign(&mut Simulation::start(3, choose_test_seed(), &[]), &[1, 7, 8]);
}

#[test(long)]
fn all_addresses_of_a_sparse_cluster_rotate() {
    let mut simulation = Simulation::start(12, choose_test_seed(), &[]);
    simulation.make_sparse();
    reassign(&mut simulation, &Vec::from_iter((1..12).chain([0])));
}
