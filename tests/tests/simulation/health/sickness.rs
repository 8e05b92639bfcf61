//! Tests the diagnosis of sick nodes and links.

use crate::simulation::harness::network::CLIENT;
use crate::simulation::{Simulation, ip_of, make_keyspace};
use kvd::simulation::{Process, now_ms};
use kvd_core::paxos::{AcceptorRequest, Ballot};
use proto::v1::{ClusterSettings, GetSafetyRequest, Mode, NodeState, Sickness};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::{eventually, time};

fn process_of(simulation: &Simulation, index: usize) -> Process {
    simulation.machines[index].running().unwrap().process.clone()
}

fn list_sicknesses(simulation: &Simulation, via: usize) -> Vec<Sickness> {
    simulation.view(via).nodes.iter().map(|node| node.sickness()).collect()
}

/// Repeats `period` for 20 seconds, and asserts that n3, and nothing else, is blamed from then on.
fn assert_blames_only_n3(simulation: &Simulation, sickness: Sickness, period: impl Fn()) {
    let started = time::now();
    while time::now() - started < Duration::from_secs(40) {
        period();
        if time::now() - started > Duration::from_secs(20) {
            let mut found = list_sicknesses(simulation, 0);
            assert_eq!(found.remove(2), sickness);
            assert_eq!(found, [Sickness::Unspecified; 4]);
            assert!(!simulation.view(0).verdict.unwrap().headline.contains("link"));
        }
    }
}

#[test]
fn stalling_process_and_flapping_network_are_told_apart() {
    let simulation = Simulation::start(5, choose_test_seed(), &[]);
    let sleep = |ms| time::sleep(Duration::from_millis(ms));
    assert_blames_only_n3(&simulation, Sickness::Process, || {
        process_of(&simulation, 2).pause();
        sleep(500);
        process_of(&simulation, 2).resume();
        sleep(500);
    });
    eventually("n3 to recover", || {
        (list_sicknesses(&simulation, 0) == [Sickness::Unspecified; 5]).then_some(())
    });
    assert_blames_only_n3(&simulation, Sickness::Network, || {
        simulation.isolate(&[2]);
        sleep(1500);
        simulation.network.heal();
        sleep(3500);
    });
}

#[test]
fn rejected_ballot_is_retried_while_another_replica_has_a_hung_disk() {
    let simulation = Simulation::start(3, choose_test_seed(), &[]);
    simulation.create_keyspaces([make_keyspace("locks", Mode::Linearizable)]);
    let replicas = simulation.preference_list("locks", "k");
    let competing =
        AcceptorRequest::Promise(Ballot::new_above(Ballot::default(), now_ms() + 60_000, 1));
    let key = simulation.stored_key("locks", "k");
    let (_, synced) = simulation.node(replicas[1]).store.apply_paxos_request(key, competing);
    simulation.block_on(synced).unwrap().unwrap();
    process_of(&simulation, replicas[2]).set_disk_hung(true);
    simulation.put(replicas[0], "locks", "k", None).unwrap();
}

#[test(long)]
fn hung_disk_is_marked_out_unless_most_disks_stall() {
    let simulation = Simulation::start(5, choose_test_seed(), &[]);
    simulation.configure(ClusterSettings { out_after_ms: Some(10_000), ..Default::default() });
    let keys = simulation.fill("default");
    (1..4).for_each(|index| process_of(&simulation, index).set_disk_hung(true));
    time::sleep(Duration::from_secs(60));
    assert_eq!(list_sicknesses(&simulation, 0)[1..4], [Sickness::StalledDisk; 3]);
    assert!(simulation.view(0).nodes.iter().all(|node| node.state() == NodeState::Up));
    let impact = || simulation.view(0).verdict.unwrap().impact;
    assert!(impact().starts_with("reads ok, writes ok; fallbacks are in use"), "{}", impact());
    for via in [0, 2] {
        keys.iter().for_each(|key| simulation.put(via, "default", key, None).unwrap());
    }
    process_of(&simulation, 4).set_disk_hung(true);
    eventually("failing writes", || {
        let impact = impact();
        (impact.contains(" writes of ") && impact.contains("; reads ok")).then_some(())
    });

    for index in [1, 3, 4] {
        process_of(&simulation, index).set_disk_hung(false);
    }
    let is_out = || simulation.view(0).nodes.swap_remove(2).outage.is_some_and(|it| it.out);
    eventually("n3 to be marked out", || is_out().then_some(()));
    eventually("n3 to be replaced", || simulation.view(0).ops.is_empty().then_some(()));
    process_of(&simulation, 2).set_disk_hung(false);
    eventually("n3 to be marked in", || (!is_out()).then_some(()));
    simulation.wait_until_settled();
    simulation.wait_for_copies("default", &keys);
}

#[test(long)]
fn sparse_cluster_knows_a_hung_disk_everywhere_and_distance_is_no_sickness() {
    let (regions, round_trip) = (Simulation::SPARSE_REGIONS, Duration::from_millis(300));
    let simulation = Simulation::start_in_regions(&regions, round_trip, choose_test_seed(), &[]);
    simulation.make_sparse();
    for is_hung in [true, false] {
        process_of(&simulation, 0).set_disk_hung(is_hung);
        let mut expected = [Sickness::Unspecified; 11];
        expected[0] = if is_hung { Sickness::HungDisk } else { Sickness::Unspecified };
        for via in 1..regions.len() {
            eventually("the diagnosis to spread", || {
                let is_down = simulation.view(via).nodes[0].state() == NodeState::Down;
                (list_sicknesses(&simulation, via) == expected && is_down == is_hung).then_some(())
            });
        }
    }
}

#[test(slow)]
fn sparse_cluster_finds_a_cut_link_between_distant_co_replicas() {
    let (regions, round_trip) = (Simulation::SPARSE_REGIONS, Duration::from_millis(60));
    let simulation = Simulation::start_in_regions(&regions, round_trip, choose_test_seed(), &[]);
    simulation.make_sparse();
    // n1, n2 and n3 form a region, and the queried node needs no link to most of them.
    simulation.cut_one_way(&[0], &[2]);
    simulation.cut_one_way(&[2], &[0]);
    time::sleep(Duration::from_secs(600));
    for via in 3..regions.len() {
        let all = GetSafetyRequest::default();
        let all = simulation.block_on(simulation.client(via).admin().get_safety(all)).unwrap();
        let listed = |name| all.get_ref().nodes.iter().find(|it| it.node == name).unwrap().safe;
        assert_eq!(["n2", "n1", "n3"].map(listed), [false, true, true], "listed at node {via}");
        let is_safe = |name: &str| {
            let request = GetSafetyRequest { stop: vec![name.into()], ..Default::default() };
            let reply = simulation.block_on(simulation.client(via).admin().get_safety(request));
            reply.unwrap().into_inner().together.unwrap().safe
        };
        assert_eq!(["n2", "n1", "n3"].map(is_safe), [false, true, true], "at node {via}");
    }
}

#[test]
fn library_hedges_slow_gets_within_its_budget() {
    let simulation = Simulation::start(3, choose_test_seed(), &[]);
    let client = simulation.block_on(kvd_client::Client::connect(simulation.addresses())).unwrap();
    let (keyspace, delay) = (client.keyspace("default"), Duration::from_millis(500));
    let is_fast = |_: &u32| {
        let started = time::now();
        simulation.block_on(keyspace.get("k")).unwrap();
        time::now() - started < delay
    };
    assert_eq!((0..200).filter(is_fast).count(), 200);
    simulation.network.delay(CLIENT, ip_of(simulation.preference_list("default", "k")[0]), delay);
    let hedged = (0..20).filter(is_fast).count();
    assert!((8..=11).contains(&hedged), "{hedged} gets were hedged");
}
