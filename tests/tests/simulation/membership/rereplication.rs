//! Tests automatic re-replication.

use crate::simulation::harness::admin::wrap;
use crate::simulation::{Simulation, make_keyspace, name_of, parse_regions};
use kvd::simulation::Node;
use proto::v1::change::Change as Kind;
use proto::v1::{ClusterSettings, HoldNode, Mode, OpState, Outage, Scope};
use std::sync::Arc;
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::topology::make_weight_change;
use tests::{eventually, time};

const VICTIM: usize = 4;

fn start() -> Simulation {
    let simulation = Simulation::start(5, choose_test_seed(), &["--repair-every", "60s"]);
    simulation.configure(ClusterSettings { out_after_ms: Some(10_000), ..Default::default() });
    simulation
}

fn wait_for_outage(simulation: &Simulation, is_expected: impl Fn(&Outage) -> bool) -> Outage {
    eventually("the expected outage state", || {
        Some(simulation.view(0).nodes.swap_remove(VICTIM).outage.unwrap_or_default())
            .filter(&is_expected)
    })
}

fn assert_is_blocked(simulation: &Simulation, guard: &str) {
    time::sleep(Duration::from_secs(60));
    assert!(!wait_for_outage(simulation, |it| it.blocked_by.contains(guard)).out);
    assert!(simulation.view(0).verdict.unwrap().headline.contains(guard));
}

#[test(long)]
fn redundancy_is_restored_and_the_node_gets_its_share_and_its_writes_back() {
    let mut simulation = start();
    let mut keys = simulation.fill("default");
    simulation.split(&[VICTIM]);
    let exclusive = Vec::from_iter((0..20).map(|number| format!("exclusive{number}")));
    exclusive.iter().for_each(|key| simulation.put(VICTIM, "default", key, Some(1)).unwrap());
    simulation.crash(VICTIM);
    simulation.network.heal();
    let killed = time::now();
    wait_for_outage(&simulation, |it| it.due_in_ms > Some(0));
    simulation.wait_for_copies("default", &keys);
    assert!(time::now() - killed < Duration::from_secs(45));
    simulation.wait_until_settled();

    simulation.restart(VICTIM);
    wait_for_outage(&simulation, |it| !it.out);
    simulation.wait_until_settled();
    keys.extend(exclusive);
    simulation.wait_for_copies("default", &keys);
    assert!(simulation.view(0).nodes[VICTIM].share_ratio > 0.19);

    // A relapse doubles the delay.
    simulation.crash(VICTIM);
    wait_for_outage(&simulation, |it| it.out);
    simulation.restart(VICTIM);
    assert!(wait_for_outage(&simulation, |it| it.due_in_ms.is_some()).due_in_ms > Some(15_000));
}

/// A region's only replica of a partition cannot move while its node is down.
#[test]
fn node_that_is_out_gets_the_hints_for_the_partitions_that_it_kept() {
    let (regions, flags) = (["eu", "eu", "eu", "us", "us", "us", "us"], ["--repair-every", "off"]);
    let mut simulation =
        Simulation::start_in_regions(&regions, Duration::ZERO, choose_test_seed(), &flags);
    let mut keyspace = make_keyspace("global", Mode::Strict);
    (keyspace.n, keyspace.regions) = (0, parse_regions("eu=2,us=1"));
    keyspace.set_scope(Scope::Global);
    simulation.create_keyspaces([keyspace]);
    let mut keys = (0..).map(|number| format!("key{number}"));
    let is_replica =
        |key: &String| simulation.preference_list("global", key)[..3].contains(&VICTIM);
    let key = keys.find(is_replica).unwrap();

    simulation.crash_until_out(VICTIM);
    assert!(simulation.preference_list("global", &key)[..3].contains(&VICTIM));
    simulation.put(0, "global", &key, None).unwrap();
    time::sleep(Duration::from_secs(30));
    let count_hints =
        |node: &Arc<Node>| node.store.hint_totals().values().map(|it| it.keys).sum::<u64>();
    assert_eq!(simulation.running_nodes().iter().map(count_hints).sum::<u64>(), 1);

    simulation.restart(VICTIM);
    simulation.wait_until_healed();
    assert_eq!(simulation.count_copies(&simulation.stored_key("global", &key)), 3);
}

#[test]
fn hold_delays_the_change_until_it_expires() {
    let mut simulation = start();
    simulation.complete(wrap(Kind::Hold(HoldNode {
        node: name_of(VICTIM),
        until_ms: time::now_ms() + 70_000,
    })));
    simulation.crash(VICTIM);
    assert_is_blocked(&simulation, "maintenance hold");
    wait_for_outage(&simulation, |it| it.out);
}

#[test]
fn correlated_failure_moves_nothing() {
    let mut simulation = start();
    [3, VICTIM].into_iter().for_each(|node| simulation.crash(node));
    assert_is_blocked(&simulation, "2 of 5 nodes");
}

#[test]
fn lack_of_disk_space_delays_the_change() {
    let mut simulation = start();
    simulation.fill("default");
    simulation.machines[1].storage.disk.set_full(true);
    simulation.crash(VICTIM);
    assert_is_blocked(&simulation, "n2");
    simulation.machines[1].storage.disk.set_full(false);
    wait_for_outage(&simulation, |it| it.out);
}

#[test]
fn node_that_one_neighbor_reaches_is_not_marked_out() {
    let simulation = start();
    simulation.cut_one_way(&[VICTIM], &[0, 1, 2]);
    time::sleep(Duration::from_secs(60));
    assert_eq!(simulation.node(0).cluster().unwrap().layout.awaited_members().count(), 0);
}

#[test]
fn operation_completes_when_a_receiving_node_dies_and_is_marked_out() {
    let mut simulation = start();
    let keys = simulation.fill("default");
    let op = simulation.apply(vec![make_weight_change("n5", 3)], &[]).unwrap();
    simulation.crash(VICTIM);
    simulation.wait_for_op(0, &op, OpState::Done);
    simulation.wait_for_copies("default", &keys);
}

#[test(slow)]
fn new_cluster_rebuilds_the_copies_of_a_dead_node_after_30_minutes() {
    let mut simulation = Simulation::start(5, choose_test_seed(), &[]);
    let keys = simulation.fill("default");
    simulation.crash(VICTIM);
    for (minutes, is_out) in [(29, false), (2, true)] {
        time::sleep(Duration::from_mins(minutes));
        let outage = simulation.view(0).nodes.swap_remove(VICTIM).outage;
        assert_eq!(outage.is_some_and(|outage| outage.out), is_out);
    }
    simulation.wait_for_copies("default", &keys);
}

#[test]
fn long_outage_suggests_the_setting() {
    let mut simulation = Simulation::start(3, choose_test_seed(), &[]);
    simulation.configure(ClusterSettings { out_after_ms: Some(0), ..Default::default() });
    simulation.crash(2);
    for is_suggested in [false, true] {
        time::sleep(Duration::from_secs(16 * 60));
        assert_eq!(
            simulation.view(0).verdict.unwrap().headline.contains("--out-after"),
            is_suggested
        );
    }
}

#[test]
fn removal_of_an_out_node_requires_accepting_data_loss() {
    let mut simulation = Simulation::start(5, choose_test_seed(), &[]);
    simulation.crash_until_out(VICTIM);
    let removal = tests::topology::make_remove_change(&name_of(VICTIM), true);
    let refused = simulation.apply(vec![removal.clone()], &[]).unwrap_err();
    assert!(refused.message().contains("will be lost"), "{refused}");
    simulation.complete(removal);
}

#[test]
fn reason_for_not_marking_nodes_out_is_reported_once() {
    let mut simulation = Simulation::start(7, choose_test_seed(), &[]);
    simulation.configure(ClusterSettings { out_after_ms: Some(10_000), ..Default::default() });
    (4..7).for_each(|index| simulation.crash(index));
    time::sleep(Duration::from_secs(30));
    let headline = simulation.view(0).verdict.unwrap().headline;
    assert_eq!(headline.matches("will not be marked out").count(), 1, "{headline}");
    assert!(headline.contains("the same applies to"), "{headline}");
}
