//! Tests that a node with a full disk pauses incoming copies, and does not block the other nodes.

use crate::simulation::harness::admin::wrap;
use crate::simulation::{Simulation, make_keyspace, name_of, parse_regions};
use proto::v1::change::Change as Kind;
use proto::v1::{DeleteRequest, Keyspace, Mode, OpState, OpsAction, RepairRequest};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::topology::{control_transfers, make_remove_change};
use tests::{eventually, time};

/// The node whose disk fills up.
const FULL: usize = 0;

/// Several anti-entropy intervals.
const REPAIR_TIME: Duration = Duration::from_secs(90);

fn start(nodes: usize) -> Simulation {
    Simulation::start(nodes, choose_test_seed(), &["--repair-every", "20s"])
}

fn fill_disk(simulation: &Simulation) {
    simulation.machines[FULL].storage.disk.set_full(true);
    eventually("the full disk to be reported", || {
        let is_reported = |via| simulation.view(via).verdict.unwrap().headline.contains("is full");
        (0..3).all(is_reported).then_some(())
    });
}

/// Writes keys that the full node misses.
fn put_new_keys(simulation: &Simulation, keyspace: &str) -> Vec<String> {
    let keys = Vec::from_iter((0..20).map(|number| format!("new{number}")));
    keys.iter().for_each(|key| simulation.put(1, keyspace, key, None).unwrap());
    keys
}

/// Returns the number of `keys` for which node `index` stores a value.
fn count_values(simulation: &Simulation, index: usize, keyspace: &str, keys: &[String]) -> usize {
    let read = |key: &String| {
        simulation.node(index).store.read(&simulation.stored_key(keyspace, key)).unwrap()
    };
    keys.iter().filter_map(read).filter(|copy| copy.has_value(time::now_ms())).count()
}

#[test]
fn transfers_pause_until_space_is_freed() {
    let mut simulation = start(4);
    let keys = simulation.fill("default");
    let before = count_values(&simulation, FULL, "default", &keys);
    control_transfers(&simulation, &simulation.client(1), OpsAction::Pause);
    simulation.crash(3);
    let removal = || simulation.apply(vec![make_remove_change("n4", true)], &["data-loss"]).ok();
    let op = eventually("n4 to be removed", removal);
    fill_disk(&simulation);
    control_transfers(&simulation, &simulation.client(1), OpsAction::Resume);
    time::sleep(REPAIR_TIME);
    assert_eq!(count_values(&simulation, FULL, "default", &keys), before);
    let stalls = simulation.wait_for_op(1, &op, OpState::Running).stuck;
    assert!(stalls.iter().any(|it| it.node == "n1" && it.why.contains("disk")), "{stalls:?}");
    assert!(keys.iter().all(|key| simulation.exists(FULL, "default", key, None).unwrap()));

    simulation.machines[FULL].storage.disk.set_full(false);
    simulation.wait_for_op(1, &op, OpState::Done);
    simulation.wait_for_copies("default", &keys);
}

#[test]
fn hints_and_repairs_deliver_only_deletes() {
    let simulation = start(3);
    let old = simulation.fill("default");
    fill_disk(&simulation);
    let new = put_new_keys(&simulation, "default");
    simulation.split(&[FULL]);
    for key in &old {
        let delete = DeleteRequest { key: key.clone().into(), ..Default::default() };
        simulation.block_on(simulation.client(1).kv().delete(delete)).unwrap();
    }
    simulation.network.heal();
    simulation.wait_until_connected();
    for via in [FULL, 1] {
        assert!(new.iter().all(|key| simulation.exists(via, "default", key, Some(3)).unwrap()));
    }
    time::sleep(REPAIR_TIME);
    assert_eq!(count_values(&simulation, FULL, "default", &old), 0);
    assert_eq!(count_values(&simulation, FULL, "default", &new), 0);
    let repair = simulation.block_on(simulation.client(1).admin().repair(RepairRequest::default()));
    for view in repair.unwrap().into_inner().nodes {
        for pair in view.pairs.iter().filter(|pair| view.node == "n1" || pair.peer == "n1") {
            assert!(pair.error.contains("disk"), "{}: {pair:?}", view.node);
        }
    }

    simulation.machines[FULL].storage.disk.set_full(false);
    simulation.wait_for_copies("default", &new);
}

#[test]
fn reads_prefer_replicas_with_free_space() {
    let simulation = start(3);
    fill_disk(&simulation);
    let keys = put_new_keys(&simulation, "default");
    assert_eq!(count_values(&simulation, FULL, "default", &keys), 0);
    for via in 0..3 {
        assert!(keys.iter().all(|key| simulation.exists(via, "default", key, Some(1)).unwrap()));
    }
}

#[test]
fn requests_store_no_values_in_the_reserve() {
    let simulation = start(3);
    let modes = [("strict", Mode::Strict), ("linearizable", Mode::Linearizable)];
    simulation.create_keyspaces(modes.map(|(name, mode)| make_keyspace(name, mode)));
    fill_disk(&simulation);
    simulation.machines[FULL].storage.disk.exhaust();
    eventually("the reserve to be released", || {
        let store = &simulation.node(FULL).store;
        simulation.block_on(store.put_node_metadata("probe", vec![1])).unwrap().unwrap();
        (!store.restore_reserve().unwrap()).then_some(())
    });
    for (keyspace, _) in modes {
        let keys = put_new_keys(&simulation, keyspace);
        for via in 0..3 {
            assert!(keys.iter().all(|key| simulation.exists(via, keyspace, key, None).unwrap()));
        }
        time::sleep(REPAIR_TIME);
        assert_eq!(count_values(&simulation, FULL, keyspace, &keys), 0, "{keyspace}");
    }
}

#[test]
fn full_node_hands_off_its_partitions() {
    let mut simulation = start(3);
    simulation.create_keyspaces([make_keyspace("linearizable", Mode::Linearizable)]);
    let old = simulation.fill("default");
    fill_disk(&simulation);
    let new = put_new_keys(&simulation, "default");
    put_new_keys(&simulation, "linearizable");
    let add = wrap(Kind::Add(simulation.start_blank_node()));
    let op = simulation.apply(vec![add, make_remove_change(&name_of(FULL), false)], &[]).unwrap();
    eventually("the full node to leave", || {
        let is_done = |it: &proto::v1::Op| it.id == op && it.state() == OpState::Done;
        simulation.list_ops(1).iter().any(is_done).then_some(())
    });
    assert_eq!(count_values(&simulation, 3, "default", &old), old.len());
    assert_eq!(count_values(&simulation, 3, "default", &new), new.len());
    assert_eq!(count_values(&simulation, 3, "linearizable", &new), new.len());
}

#[test]
fn full_node_that_lost_data_can_be_removed() {
    let mut simulation = start(3);
    // With R=3 and W=1, a new replica needs every old replica as a source.
    simulation.create_keyspaces([Keyspace { r: 3, w: 1, ..make_keyspace("w1", Mode::Strict) }]);
    let keys = simulation.fill("w1");
    simulation.wait_for_copies("w1", &keys);
    simulation.crash(FULL);
    simulation.machines[FULL].storage.disk = Default::default();
    simulation.restart(FULL);
    fill_disk(&simulation);
    time::sleep(REPAIR_TIME);
    assert!(!simulation.node(FULL).read_eligibility.is_eligible());
    let add = wrap(Kind::Add(simulation.start_blank_node()));
    let changes = vec![add, make_remove_change(&name_of(FULL), false)];
    let op = simulation.apply_via(1, changes, &[]).unwrap().id;
    simulation.wait_for_op(1, &op, OpState::Done);
    assert_eq!(count_values(&simulation, 3, "w1", &keys), keys.len());
}

/// The only replica in a region cannot hand off its partitions until it has recovered them from another
/// region, which requires free space.
#[test(slow)]
fn status_explains_how_to_complete_the_removal_of_a_full_node_that_cannot_recover() {
    let (regions, flags) = (["eu", "eu", "eu", "eu", "us", "us", "us"], ["--repair-every", "20s"]);
    let mut simulation =
        Simulation::start_in_regions(&regions, Duration::ZERO, choose_test_seed(), &flags);
    let regions = parse_regions("eu=1,us=2");
    simulation.create_keyspaces([Keyspace {
        n: 0,
        regions,
        ..make_keyspace("thin", Mode::Strict)
    }]);
    let keys = simulation.fill("thin");
    simulation.wait_for_copies("thin", &keys);
    let keys = Vec::from_iter(keys.iter().map(|key| simulation.stored_key("thin", key)));

    simulation.crash(FULL);
    simulation.machines[FULL].storage.disk = Default::default();
    simulation.machines[FULL].storage.disk.set_full(true);
    simulation.restart(FULL);
    fill_disk(&simulation);

    simulation.apply_via(1, vec![make_remove_change("n1", false)], &[]).unwrap();
    time::sleep(2 * REPAIR_TIME);
    let verdict = simulation.view(1).verdict.unwrap();
    assert!(verdict.headline.contains("is stalled"), "{verdict:?}");
    assert!(
        verdict.next.contains("stop it and preview its removal: kvctl nodes remove n1 --dead"),
        "{verdict:?}"
    );

    simulation.crash(FULL);
    eventually("n1 to be down", || {
        simulation.view(1).verdict.unwrap().headline.contains("n1 down").then_some(())
    });
    simulation.apply_via(1, vec![make_remove_change("n1", true)], &["data-loss"]).unwrap();
    eventually("the removal to complete", || simulation.view(1).ops.is_empty().then_some(()));
    eventually("every key to have three copies", || {
        keys.iter().all(|key| simulation.count_copies(key) == 3).then_some(())
    });
}

#[test]
fn wiped_node_recovers_although_a_full_replica_lacks_its_keys() {
    let mut simulation = start(3);
    fill_disk(&simulation);
    let keys = put_new_keys(&simulation, "default");
    simulation.crash(2);
    simulation.machines[2].storage.disk = Default::default();
    simulation.restart(2);
    eventually("n3 to count toward read quorums", || {
        let has_keys = count_values(&simulation, 2, "default", &keys) == keys.len();
        (has_keys && simulation.node(2).read_eligibility.is_eligible()).then_some(())
    });
    assert_eq!(count_values(&simulation, FULL, "default", &keys), 0);
}
