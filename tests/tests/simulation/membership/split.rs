//! Tests whether a node may rejoin after both sides of a forced recovery have created a keyspace.

use crate::simulation::harness::admin::wrap;
use crate::simulation::{Simulation, make_keyspace};
use kvd_core::key::Key;
use proto::v1::change::Change as Kind;
use proto::v1::{Mode, SetKeyspace};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::topology::{make_drop_keyspace_change, make_remove_change};
use tests::{eventually, time};

const N3: usize = 2;
const FORCES: [&str; 3] = ["minority", "data-loss", "second-majority"];

/// Runs `abandoned` while n1 is down. Then removes n2 through n1 while n3 is down, runs `recovered`,
/// and restarts n3.
fn split(abandoned: impl FnOnce(&Simulation), recovered: impl FnOnce(&Simulation)) -> Simulation {
    let mut simulation = Simulation::start(3, choose_test_seed(), &[]);
    simulation.create_keyspaces([make_keyspace("common", Mode::Strict)]);
    simulation.wait_until_level_is_active();
    simulation.crash(0);
    simulation.wait_until_connected();
    abandoned(&simulation);
    (1..3).for_each(|index| simulation.crash(index));
    simulation.restart(0);
    let spare = wrap(Kind::Add(simulation.start_blank_node()));
    time::sleep(Duration::from_secs(10));
    simulation.apply(vec![make_remove_change("n2", true), spare], &FORCES).unwrap();
    time::sleep(Duration::from_secs(30));
    recovered(&simulation);
    simulation.restart(N3);
    simulation
}

fn create_and_fill(simulation: &Simulation, mode: Mode) {
    simulation.create_keyspace(N3, make_keyspace("new", mode));
    eventually("a put", || simulation.put(N3, "new", "old", None).ok());
}

fn truncate(simulation: &Simulation, via: usize, name: &str) {
    let truncate = vec![wrap(Kind::TruncateKeyspace(name.into()))];
    simulation.apply_via(via, truncate, &["data-loss"]).unwrap();
}

fn assert_n3_stays_out(simulation: &Simulation, keyspace: &str, reason: &str) {
    let n3 = simulation.node(N3);
    let id = n3.cluster().unwrap().keyspace(keyspace).unwrap().id();
    let key = Key::new(id, "old".into()).unwrap();
    time::sleep(Duration::from_secs(60));
    assert_eq!(n3.cluster().unwrap().layout.recovered_at(), 0, "n3 has rejoined");
    assert!(n3.store.read(&key).unwrap().is_some());
    assert_eq!(simulation.count_copies(&key), 1);
    let verdict = format!("{:?}", simulation.view(N3).verdict);
    assert!(verdict.contains(reason), "{verdict}");
}

fn check_recreated(abandoned: Mode, recovered: Mode) {
    let simulation = split(
        |simulation| create_and_fill(simulation, abandoned),
        |simulation| simulation.create_keyspace(0, make_keyspace("new", recovered)),
    );
    assert_n3_stays_out(&simulation, "new", "its side has created keyspace new");
    assert!(!simulation.exists(0, "new", "old", None).unwrap());
}

#[test]
fn abandoned_keys_stay_out_of_a_linearizable_keyspace() {
    check_recreated(Mode::Linearizable, Mode::Linearizable);
}

#[test]
fn abandoned_keys_stay_out_of_a_strict_keyspace() {
    check_recreated(Mode::Sloppy, Mode::Strict);
}

#[test]
fn abandoned_strict_keys_stay_out_of_a_sloppy_keyspace() {
    check_recreated(Mode::Strict, Mode::Sloppy);
}

#[test]
fn abandoned_keys_stay_out_before_the_keyspace_is_created_again() {
    let simulation = split(|simulation| create_and_fill(simulation, Mode::Linearizable), |_| ());
    assert_n3_stays_out(&simulation, "new", "its side has created keyspace new");
}

#[test]
fn abandoned_keys_are_not_purged_with_a_keyspace_of_the_same_name() {
    let simulation = split(
        |simulation| create_and_fill(simulation, Mode::Sloppy),
        |simulation| {
            simulation.create_keyspace(0, make_keyspace("new", Mode::Sloppy));
            simulation.apply(vec![make_drop_keyspace_change("new")], &["data-loss"]).unwrap();
        },
    );
    assert_n3_stays_out(&simulation, "new", "its side has created keyspace new");
}

#[test]
fn abandoned_keys_stay_out_of_a_keyspace_that_both_sides_truncated() {
    let simulation = split(
        |simulation| {
            truncate(simulation, N3, "common");
            eventually("a put", || simulation.put(N3, "common", "old", None).ok());
        },
        |simulation| truncate(simulation, 0, "common"),
    );
    assert_n3_stays_out(&simulation, "common", "its side has moved or deleted data");
}

#[test]
fn abandoned_hints_keep_a_node_out() {
    let simulation = split(
        |simulation| {
            simulation.create_keyspace(N3, make_keyspace("new", Mode::Strict));
            simulation.put(N3, "common", "old", None).unwrap();
            let (n2, n3) = (simulation.node(1), simulation.node(N3));
            let [source, key] = ["common", "new"].map(|name| {
                let id = n3.cluster().unwrap().keyspace(name).unwrap().id();
                Key::new(id, "old".into()).unwrap()
            });
            let object = n3.store.read(&source).unwrap().unwrap();
            simulation.block_on(n3.store.store_hint(n2.uid, key, object, 0)).unwrap().unwrap();
        },
        |_| (),
    );
    time::sleep(Duration::from_secs(60));
    assert_eq!(simulation.node(N3).cluster().unwrap().layout.recovered_at(), 0);
}

#[test]
fn node_rejoins_if_its_new_keyspaces_are_empty_or_sloppy() {
    let create_empty = |simulation: &Simulation, via| {
        simulation.create_keyspace(via, make_keyspace("empty", Mode::Linearizable));
    };
    let simulation = split(
        |simulation| {
            create_empty(simulation, N3);
            create_and_fill(simulation, Mode::Sloppy);
            simulation.put(N3, "common", "old", None).unwrap();
            let set = SetKeyspace { name: "common".into(), r: Some(1), ..Default::default() };
            simulation.apply_via(N3, vec![wrap(Kind::SetKeyspace(set))], &FORCES).unwrap();
        },
        |simulation| {
            create_empty(simulation, 0);
            simulation.create_keyspace(0, make_keyspace("new", Mode::Sloppy));
        },
    );
    simulation.wait_until_connected();
    for keyspace in ["common", "new"] {
        assert!(eventually("a get", || simulation.exists(0, keyspace, "old", Some(3)).ok()));
    }
}
