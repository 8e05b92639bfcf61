//! Tests that the status reports a node that keeps crashing, but not ordinary restarts.

use crate::simulation::Simulation;
use proto::v1::{Level, Verdict};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::{eventually, time};

const VICTIM: usize = 1;

/// Restarts the victim after `stop` has stopped it, and returns every node's status two seconds later.
fn restart(simulation: &mut Simulation, stop: fn(&mut Simulation, usize)) -> Vec<Verdict> {
    stop(simulation, VICTIM);
    simulation.restart(VICTIM);
    time::sleep(Duration::from_secs(2));
    (0..simulation.machines.len()).map(|via| simulation.view(via).verdict.unwrap()).collect()
}

fn assert_loop_is_reported(mut simulation: Simulation) {
    (0..4).for_each(|_| drop(restart(&mut simulation, Simulation::crash)));
    for _ in 0..5 {
        for verdict in restart(&mut simulation, Simulation::crash) {
            assert_eq!(verdict.level(), Level::Degraded, "{verdict:?}");
            assert!(verdict.headline.contains("n2 keeps crashing"), "{verdict:?}");
            assert!(verdict.next.contains("log on n2"), "{verdict:?}");
        }
    }
    eventually("the report to clear", || {
        (simulation.view(0).verdict.unwrap().level() == Level::Ok).then_some(())
    });
}

#[test]
fn crash_loop_degrades_the_status_on_every_node() {
    assert_loop_is_reported(Simulation::start(3, choose_test_seed(), &[]));
}

#[test(long)]
fn crash_loop_is_reported_in_a_sparse_cluster() {
    let regions = Simulation::SPARSE_REGIONS;
    let simulation =
        Simulation::start_in_regions(&regions, Duration::ZERO, choose_test_seed(), &[]);
    simulation.make_sparse();
    assert_loop_is_reported(simulation);
}

#[test]
fn single_crashes_and_clean_restarts_leave_the_status_ok() {
    let mut simulation = Simulation::start(3, choose_test_seed(), &[]);
    let (crash, stop) = (Simulation::crash as fn(&mut Simulation, usize), Simulation::stop);
    for step in [crash, stop, stop, stop, stop, crash, stop, crash] {
        for verdict in restart(&mut simulation, step) {
            assert_eq!(verdict.level(), Level::Ok, "{verdict:?}");
        }
    }
}
