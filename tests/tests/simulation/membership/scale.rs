//! Tests a cluster that is large enough for brief heartbeats, deferred invitations and paced
//! anti-entropy. The tests assert on byte counts, because virtual time hides CPU cost.

use crate::simulation::Simulation;
use crate::simulation::harness::clients::start_loads;
use proto::v1::{Change, GetClusterRequest, NodeState, change};
use std::time::Duration;
use tests::check::assert_consistent;
use tests::rng::choose_test_seed;
use tests::{eventually, select_size, time};

#[test(slow)]
fn large_cluster_is_quiet_and_survives_failures_and_growth() {
    let (nodes, seed) = (select_size(30, 100), choose_test_seed());
    let mut simulation = Simulation::start(nodes, seed, &[]);
    time::sleep(Duration::from_secs(nodes as u64)); // the first anti-entropy rounds
    let before = simulation.network.peer_bytes();
    time::sleep(Duration::from_secs(10));
    let idle = (simulation.network.peer_bytes() - before) / 10 / nodes as u64;
    eprintln!("idle traffic: {idle} bytes per node per second");
    assert!(idle < 12_000, "{idle} bytes per node per second");

    let loads = start_loads(&simulation, seed, 8);
    simulation.crash(3);
    simulation.isolate(&[7]);
    let mut admin = simulation.client(0).admin();
    let failed_at = time::now();
    eventually("both failures to be detected", || {
        let view = simulation.block_on(admin.get_cluster(GetClusterRequest::default()));
        let nodes = view.unwrap().into_inner().nodes;
        let down = nodes.iter().filter(|node| node.state() == NodeState::Down);
        down.map(|node| &node.name[..]).eq(["n4", "n8"]).then_some(())
    });
    assert!(time::now() - failed_at < Duration::from_secs(15), "{:?}", time::now() - failed_at);
    simulation.network.heal();
    simulation.restart(3);
    simulation.wait_until_healed();
    simulation.wait_until_settled();

    let (member, before) = (simulation.start_blank_node(), simulation.network.peer_bytes());
    simulation.apply(vec![Change { change: Some(change::Change::Add(member)) }], &[]).unwrap();
    simulation.wait_until_settled();
    let join = (simulation.network.peer_bytes() - before) / nodes as u64;
    eprintln!("join traffic: {join} bytes per node");
    assert!(join < 500_000, "{join} bytes per node");
    loads
        .into_iter()
        .for_each(|load| assert_consistent(&load.stop_and_read_all(3), simulation.dir()));
}
