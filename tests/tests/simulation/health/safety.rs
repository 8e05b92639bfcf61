//! Tests the safety report of a node that has an incomplete view of the cluster.

use crate::simulation::Simulation;
use proto::v1::{GetSafetyRequest, NodeState, SafetyReply};
use std::time::Duration;
use tests::eventually;
use tests::rng::choose_test_seed;
use tests::topology::make_quorum_change;

fn fetch_report(simulation: &Simulation, via: usize, stop: Vec<String>) -> SafetyReply {
    let request = GetSafetyRequest { stop, ..Default::default() };
    simulation.block_on(simulation.client(via).admin().get_safety(request)).unwrap().into_inner()
}

/// Returns whether the node at index `via` permits stopping n2. Both forms of the request must agree.
fn may_stop_n2(simulation: &Simulation, via: usize) -> bool {
    let fetch = |stop| fetch_report(simulation, via, stop);
    let listed = fetch(Vec::new()).nodes.into_iter().find(|it| it.node == "n2").unwrap();
    let is_safe = fetch(vec!["n2".into()]).together.unwrap().safe;
    assert_eq!(listed.safe || listed.down, is_safe, "at node {via}: {listed:?}");
    is_safe
}

fn get_state(simulation: &Simulation, via: usize, name: &str) -> NodeState {
    simulation.view(via).nodes.iter().find(|node| node.name == name).unwrap().state()
}

fn wait_until_down(simulation: &Simulation, via: usize, names: &[&str]) {
    eventually("the nodes to be marked down", || {
        names.iter().all(|name| get_state(simulation, via, name) == NodeState::Down).then_some(())
    });
}

#[test]
fn isolated_node_does_not_report_its_peers_as_safe_to_stop() {
    let mut simulation = Simulation::start(3, choose_test_seed(), &[]);
    simulation.crash(0);
    simulation.isolate(&[0]);
    simulation.restart(0);
    assert_eq!(get_state(&simulation, 0, "n2"), NodeState::Unknown);
    assert!(!may_stop_n2(&simulation, 0));
    wait_until_down(&simulation, 0, &["n2", "n3"]);
    assert!(!may_stop_n2(&simulation, 0));
}

#[test(long)]
fn node_in_an_unreachable_region_is_not_safe_to_stop() {
    for is_sparse in [false, true] {
        let (regions, round_trip) = (Simulation::SPARSE_REGIONS, Duration::from_millis(60));
        let simulation =
            Simulation::start_in_regions(&regions, round_trip, choose_test_seed(), &[]);
        if is_sparse {
            simulation.make_sparse();
        }
        simulation.isolate(&[0, 1, 2]);
        wait_until_down(&simulation, 3, &["n1", "n2", "n3"]);
        assert!(!may_stop_n2(&simulation, 3), "sparse: {is_sparse}");
        wait_until_down(&simulation, 0, &["n4", "n5", "n6", "n7", "n8", "n9", "n10", "n11"]);
        assert!(may_stop_n2(&simulation, 0), "sparse: {is_sparse}");
    }
}

#[test]
fn majority_permits_stopping_an_unreachable_node_only_if_no_quorum_needs_it() {
    let simulation = Simulation::start(5, choose_test_seed(), &[]);
    simulation.isolate(&[1]);
    wait_until_down(&simulation, 0, &["n2"]);
    assert!(may_stop_n2(&simulation, 0));
    simulation.isolate(&[2]);
    wait_until_down(&simulation, 0, &["n3"]);
    assert!(!may_stop_n2(&simulation, 0));
}

#[test]
fn unreachable_node_is_not_safe_to_stop_if_another_unreachable_node_may_need_it() {
    // Two replicas can meet both quorums, only R, or only the quorum of a request that overrides R.
    for (r, w) in [(2, 2), (2, 3), (3, 3)] {
        let mut simulation = Simulation::start(5, choose_test_seed(), &[]);
        simulation.apply(vec![make_quorum_change("default", 5, r, w)], &[]).unwrap();
        simulation.wait_until_settled();
        simulation.isolate(&[1]);
        wait_until_down(&simulation, 0, &["n2"]);
        assert!(may_stop_n2(&simulation, 0), "R={r} W={w}");
        simulation.isolate(&[1, 2]);
        wait_until_down(&simulation, 0, &["n3"]);
        assert!(!may_stop_n2(&simulation, 0), "R={r} W={w}");
        let is_safe = |stop: &[&str]| {
            let stop = stop.iter().map(|name| name.to_string()).collect();
            fetch_report(&simulation, 0, stop).together.unwrap().safe
        };
        assert_eq!((is_safe(&["n4"]), is_safe(&["n2", "n3"])), (w == 2, true), "R={r} W={w}");

        simulation.crash(2);
        simulation.network.heal();
        simulation.isolate(&[1]);
        eventually("the crashed node to refuse connections", || {
            wait_until_down(&simulation, 0, &["n2", "n3"]);
            let is_listed_down = fetch_report(&simulation, 0, Vec::new()).nodes[1].down;
            let is_safe = fetch_report(&simulation, 0, vec!["n2".into()]).together.unwrap().safe;
            (is_listed_down && is_safe).then_some(())
        });
    }
}

#[test(long)]
fn every_node_of_a_sparse_cluster_verifies_that_a_named_node_has_stopped() {
    let (regions, round_trip) = (Simulation::SPARSE_REGIONS, Duration::from_millis(60));
    let mut simulation =
        Simulation::start_in_regions(&regions, round_trip, choose_test_seed(), &[]);
    simulation.make_sparse();
    (0..3).for_each(|index| simulation.crash(index));
    let is_safe = |via| fetch_report(&simulation, via, vec!["n2".into()]).together.unwrap().safe;
    for via in 3..regions.len() {
        wait_until_down(&simulation, via, &["n1", "n2", "n3"]);
        assert!(is_safe(via), "at node {via}");
    }
    // An earlier refusal proves nothing, because n2 could have started behind the network partition.
    simulation.isolate(&[0, 1, 2]);
    assert!(!(3..regions.len()).any(is_safe));
}
