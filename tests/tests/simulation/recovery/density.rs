//! Tests that nodes return disk space and report what they cannot collect.

use crate::simulation::{Simulation, make_keyspace};
use proto::v1::change::Change as ChangeKind;
use proto::v1::{
    Change, ClusterSettings, Keyspace, Mode, PutManyRequest, PutRequest, RepairRequest,
};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::{eventually, time};

const KEYSPACE: &str = "data";

fn load(simulation: &Simulation, keys: u32, ttl_ms: Option<u64>) {
    for first in (0..keys).step_by(250) {
        let put = |number: u32| PutRequest {
            keyspace: KEYSPACE.into(),
            key: number.to_string().into(),
            value: vec![b'x'; 100].into(),
            ttl_ms,
            ..Default::default()
        };
        let puts = (first..keys.min(first + 250)).map(put).collect();
        let batch = PutManyRequest { puts, timeout_ms: 0 };
        simulation.block_on(simulation.client(0).kv().put_many(batch)).unwrap();
    }
}

#[test(slow)]
fn truncation_returns_disk_space_without_an_operator() {
    const KEYS: u32 = 30_000;
    let simulation = Simulation::start(1, choose_test_seed(), &[]);
    simulation
        .create_keyspace(0, Keyspace { n: 1, r: 1, w: 1, ..make_keyspace(KEYSPACE, Mode::Sloppy) });
    simulation.wait_until_level_is_active();
    load(&simulation, KEYS, None);
    time::sleep(Duration::from_secs(120));
    let full = simulation.node(0).store.stats();
    assert_eq!(full.keys, u64::from(KEYS));
    let truncation = Change { change: Some(ChangeKind::TruncateKeyspace(KEYSPACE.into())) };
    simulation.apply(vec![truncation], &["data-loss"]).unwrap();
    time::sleep(Duration::from_secs(180));
    let empty = simulation.node(0).store.stats();
    assert_eq!((empty.keys, empty.runs, empty.reclaimable_bytes), (0, 0, 0));
    assert!(empty.data_bytes < full.data_bytes / 2, "{full:?} became {empty:?}");
}

#[test(slow)]
fn wiped_node_fetches_its_keys_while_its_source_sends_none() {
    const KEYS: u32 = 30_000; // enough for bulk copies, with sparse ranges between them
    let mut simulation = Simulation::start(2, choose_test_seed(), &["--repair-every", "1h"]);
    simulation
        .create_keyspace(0, Keyspace { n: 2, r: 1, w: 2, ..make_keyspace(KEYSPACE, Mode::Strict) });
    simulation.wait_until_level_is_active();
    time::sleep(Duration::from_secs(10)); // the first round must not overlap the load
    load(&simulation, KEYS, None);
    simulation.crash(1);
    simulation.machines[1].storage.disk = Default::default();
    simulation.restart(1);
    assert!(!simulation.node(1).read_eligibility.is_eligible());
    time::sleep(Duration::from_secs(120));
    assert!(simulation.node(1).read_eligibility.is_eligible());
    assert_eq!(simulation.node(1).store.stats().keys, u64::from(KEYS));
    let request = RepairRequest { start: false, node: "n1".into() };
    let reply = simulation.block_on(simulation.client(0).admin().repair(request)).unwrap();
    let pair = &reply.get_ref().nodes[0].pairs[0];
    assert!(pair.rounds >= 2 && pair.repaired == 0, "{pair:?}");
}

#[test]
fn status_shows_the_backlog_that_waits_for_a_node() {
    let mut simulation = Simulation::start(3, choose_test_seed(), &["--gc-after", "5s"]);
    simulation.create_keyspace(0, make_keyspace(KEYSPACE, Mode::Sloppy));
    simulation.wait_until_settled();
    load(&simulation, 20, Some(10_000));
    simulation.crash(2);
    time::sleep(Duration::from_secs(120));
    let blocked = simulation.expect_condition(kvd_conditions::Kind::CollectionBlocked, 0, "n3");
    assert_eq!(blocked.impact, "the affected nodes store 40 deleted or expired records");
    assert_eq!(blocked.remedy.unwrap().command, "kvctl nodes remove n3 --dead --dry-run");
    simulation.restart(2);
    time::sleep(Duration::from_secs(120));
    eventually("the backlog to end", || {
        simulation.node(0).status.backlog().is_none().then_some(())
    });
    assert!(!simulation.view(0).verdict.unwrap().headline.contains("collection"));
}

#[test(slow)]
fn expired_sessions_are_collected_unless_the_absent_node_held_them() {
    const KEYS: u32 = 100;
    const ABSENT: usize = 4;
    for out_after_ms in [0, 10_000] {
        // A Paxos round may reach only a majority, and collection then waits for anti-entropy.
        let flags = ["--gc-after", "5s", "--repair-every", "30s"];
        let mut simulation = Simulation::start(5, choose_test_seed(), &flags);
        simulation.wait_until_level_is_active();
        simulation
            .configure(ClusterSettings { out_after_ms: Some(out_after_ms), ..Default::default() });
        simulation.create_keyspace(0, make_keyspace(KEYSPACE, Mode::Linearizable));
        simulation.wait_until_settled();
        let keys = || (0..KEYS).map(|number| number.to_string());
        let is_held =
            |key: &String| simulation.preference_list(KEYSPACE, key)[..3].contains(&ABSENT);
        let held = Vec::from_iter(keys().filter(is_held));
        assert!((30..90).contains(&held.len()));
        load(&simulation, KEYS, Some(60_000));
        simulation.crash(ABSENT);
        let list_stored = |simulation: &Simulation| {
            let is_stored =
                |key: &String| simulation.count_copies(&simulation.stored_key(KEYSPACE, key)) > 0;
            Vec::from_iter(keys().filter(is_stored))
        };
        time::sleep(Duration::from_secs(150));
        assert_eq!(
            simulation.view(0).nodes[ABSENT].outage.iter().any(|it| it.out),
            out_after_ms > 0
        );
        assert_eq!(list_stored(&simulation), held);
        simulation.restart(ABSENT);
        time::sleep(Duration::from_secs(120));
        eventually("the collection to finish", || {
            list_stored(&simulation).is_empty().then_some(())
        });
    }
}
