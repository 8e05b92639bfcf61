//! Tests of background work on a node that is shutting down.

use crate::simulation::Simulation;
use proto::v1::{Change, change};
use std::time::Duration;
use tests::rng::choose_test_seed;

/// Virtual time advances only when every task is idle, so a busy loop makes this test hang.
#[test]
fn stopping_node_does_not_spin_on_its_pending_transfers() {
    let mut simulation = Simulation::start(3, choose_test_seed(), &[]);
    let change = Some(change::Change::Add(simulation.start_blank_node()));
    simulation.apply(vec![Change { change }], &[]).unwrap();
    let joining = simulation.node(3);
    joining.admission.stop();
    tests::time::sleep(Duration::from_secs(10));
    assert!(!joining.cluster().unwrap().history.transitions().sync_tasks(joining.uid).is_empty());
}
