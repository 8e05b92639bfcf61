//! Tests that cluster changes have one order.

use crate::simulation::harness::admin::{plan_and_apply, wrap};
use crate::simulation::{Simulation, ip_of, make_keyspace, name_of, parse_regions};
use proto::v1::change::Change as Kind;
use proto::v1::{ConfigureKeyspace, ErrorCode, Keyspace, Mode, Outcome};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::topology::{extract_error_code, make_remove_change};
use tests::{eventually, time};

fn race(regions: &[&str], round_trip: Duration) {
    let simulation = Simulation::start_in_regions(regions, round_trip, choose_test_seed(), &[]);
    let configure = |set| {
        vec![wrap(Kind::ConfigureKeyspace(ConfigureKeyspace { name: "default".into(), ..set }))]
    };
    for round in 1..=100_u32 {
        let ttl = configure(ConfigureKeyspace {
            ttl_ms: Some(u64::from(round) * 1000),
            ..Default::default()
        });
        let limit =
            configure(ConfigureKeyspace { value_bytes_max: Some(round), ..Default::default() });
        let (ttl, limit) = (
            plan_and_apply(simulation.client(0), ttl, &[]),
            plan_and_apply(simulation.client(1), limit, &[]),
        );
        let outcomes = <[_; 2]>::from(simulation.block_on(async { tokio::join!(ttl, limit) }));
        simulation.wait_until_settled();
        assert!(outcomes.iter().any(Result::is_ok), "{outcomes:?}");
        for node in simulation.running_nodes() {
            let keyspace = node.cluster().unwrap().keyspace("").unwrap().clone();
            let applied =
                [keyspace.ttl_ms == u64::from(round) * 1000, keyspace.value_bytes_max == round];
            assert_eq!(applied, outcomes.each_ref().map(Result::is_ok), "{outcomes:?}");
        }
    }
}

#[test(long)]
fn racing_changes_are_applied_or_refused() {
    race(&[""; 5], Duration::ZERO);
}

#[test(slow)]
fn racing_changes_are_applied_or_refused_across_regions() {
    race(&["eu", "us"].repeat(3), Duration::from_millis(80));
}

#[test]
fn linearizable_keyspace_is_created_once_by_two_regions() {
    let simulation = Simulation::start_in_regions(
        &["eu", "us"].repeat(3),
        Duration::from_millis(80),
        choose_test_seed(),
        &[],
    );
    let create = |via, regions| {
        let keyspace = Keyspace {
            n: 0,
            regions: parse_regions(regions),
            ..make_keyspace("locks", Mode::Linearizable)
        };
        let mut admin = simulation.client(via).admin();
        async move {
            admin
                .create_keyspace(proto::v1::CreateKeyspaceRequest { keyspace: Some(keyspace) })
                .await
        }
    };
    let (eu, us) = (create(0, "eu=3"), create(1, "us=3"));
    let (eu, us) = simulation.block_on(async { tokio::join!(eu, us) });
    assert_eq!(extract_error_code(&eu.err().xor(us.err()).unwrap()), ErrorCode::KeyspaceExists);
}

#[test]
fn proposer_that_missed_a_join_cannot_use_the_previous_voters() {
    let mut simulation = Simulation::start(3, choose_test_seed(), &[]);
    let join = vec![wrap(Kind::Add(simulation.start_blank_node()))];
    (0..2).for_each(|from| {
        simulation.network.delay(ip_of(from), ip_of(2), Duration::from_millis(300))
    });
    let joining = tokio::spawn(plan_and_apply(simulation.client(0), join, &[]));
    let count_members = |index| simulation.node(index).cluster().unwrap().layout.members().len();
    eventually("the join to be decided", || ([0, 1].map(count_members) == [4, 4]).then_some(()));
    assert_eq!(count_members(2), 3);
    simulation.create_keyspace(2, make_keyspace("new", Mode::Strict));
    simulation.block_on(joining).unwrap().unwrap();
    simulation.wait_for_all_nodes("both changes", |node, _| {
        node.cluster().is_ok_and(|it| it.layout.members().len() == 4 && it.keyspace("new").is_ok())
    });
}

#[test]
fn abandoned_truncation_does_not_take_effect_later() {
    let mut simulation = Simulation::start(3, choose_test_seed(), &[]);
    let keys = simulation.fill("default");
    // The promises are in flight when the proposer is cut off, so only the proposer accepts.
    (0..2).for_each(|voter| {
        simulation.network.delay(ip_of(voter), ip_of(2), Duration::from_millis(300))
    });
    let truncate = vec![wrap(Kind::TruncateKeyspace("default".into()))];
    let request = tokio::spawn(plan_and_apply(simulation.client(2), truncate, &["data-loss"]));
    eventually("a promise", || simulation.node(0).store.node_metadata("votes").unwrap());
    simulation.cut_one_way(&[2], &[0, 1]);
    let status = simulation.block_on(request).unwrap().unwrap_err();
    assert_eq!(proto::error::detail(&status).unwrap().outcome(), Outcome::Unknown, "{status}");
    simulation.crash(2);
    time::sleep(Duration::from_secs(60));

    simulation.network.heal();
    simulation.crash(1);
    simulation.restart(2);
    simulation.wait_until_connected();
    time::sleep(Duration::from_secs(30));
    assert!(simulation.exists(0, "default", &keys[0], None).unwrap());
}

#[test]
fn both_sides_of_a_forced_recovery_keep_their_data_and_report_the_conflict() {
    let simulation = Simulation::start(5, choose_test_seed(), &[]);
    let keys = simulation.fill("default");
    simulation.split(&[3, 4]);
    simulation
        .apply_via(4, vec![make_remove_change("n3", true)], &["minority", "data-loss"])
        .unwrap();
    simulation.create_keyspace(0, make_keyspace("majority", Mode::Strict));
    simulation.network.heal();
    for (via, other) in [(0, 4), (4, 0)] {
        eventually("the conflict to be reported", || {
            let nodes = simulation.view(via).nodes;
            nodes
                .iter()
                .any(|it| it.name == name_of(other) && it.why.contains("split into two"))
                .then_some(())
        });
    }
    time::sleep(Duration::from_secs(30));
    assert_eq!(simulation.running_nodes().len(), 5);
    assert!(simulation.node(4).cluster().unwrap().keyspace("majority").is_err());
    assert!(keys.iter().all(|key| simulation.count_copies(&simulation.stored_key("", key)) >= 3));
}

#[test]
fn nodes_removed_by_a_recovery_report_it_and_reject_writes() {
    let mut simulation = Simulation::start(6, choose_test_seed(), &[]);
    (2..6).for_each(|index| simulation.crash(index));
    simulation.wait_until_connected();
    let mut changes = vec![tests::topology::make_quorum_change("default", 2, 2, 2)];
    changes.extend((2..6).map(|index| make_remove_change(&name_of(index), true)));
    simulation.apply(changes, &["minority", "data-loss"]).unwrap();
    simulation.wait_until_settled();
    (2..4).for_each(|index| simulation.restart(index));
    time::sleep(Duration::from_secs(30));
    assert!(simulation.view(2).verdict.unwrap().headline.contains("removed this node"));
    assert!(simulation.node(2).rejoin.check().is_err());
    let rejection = simulation.put(2, "default", "key", Some(1)).unwrap_err();
    assert!(rejection.message().contains("rejects writes"), "{rejection}");
}
