//! Tests the changes that are forced without a majority.

use crate::simulation::harness::admin::wrap;
use crate::simulation::{Simulation, make_keyspace};
use proto::v1::change::Change as Kind;
use proto::v1::{
    Conflicts, Keyspace, Mode, OpState, OpsAction, OpsRequest, RedisDatabase, SetKeyspace, SetNode,
};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::topology::{make_quorum_change, make_weight_change};
use tests::{eventually, time};

const MINORITY: usize = 4;

fn start_split() -> Simulation {
    let simulation = Simulation::start(5, choose_test_seed(), &["--repair-every", "60s"]);
    simulation.create_keyspaces([make_keyspace("strict", Mode::Strict)]);
    simulation.split(&[3, MINORITY]);
    simulation
}

fn force(simulation: &Simulation, change: Kind) -> String {
    let op =
        simulation.apply_via(MINORITY, vec![wrap(change)], &["minority", "data-loss"]).unwrap();
    assert!(op.provisional);
    op.id
}

fn write_keys(simulation: &Simulation, keyspace: &str) -> Result<Vec<String>, tonic::Status> {
    let keys = (0..30).map(|number| format!("key{number}"));
    keys.map(|key| simulation.put(MINORITY, keyspace, &key, None).map(|()| key)).collect()
}

fn make_sloppy() -> Kind {
    Kind::SetKeyspace(SetKeyspace {
        name: "strict".into(),
        mode: Some(Mode::Sloppy.into()),
        ..Default::default()
    })
}

#[test]
fn mode_and_new_keyspace_take_effect_at_once_and_keep_their_writes() {
    let mut simulation = start_split();
    write_keys(&simulation, "strict").unwrap_err();
    let ops = [
        force(&simulation, make_sloppy()),
        force(&simulation, Kind::CreateKeyspace(make_keyspace("new", Mode::Sloppy))),
    ];
    simulation.crash(MINORITY);
    simulation.restart(MINORITY);
    let keys = eventually("writes to succeed", || write_keys(&simulation, "strict").ok());
    write_keys(&simulation, "new").unwrap();
    simulation.apply(vec![make_weight_change("n1", 3)], &[]).unwrap();
    simulation.network.heal();
    ops.iter().for_each(|op| _ = simulation.wait_for_op(0, op, OpState::Done));
    for keyspace in ["strict", "new"] {
        simulation.wait_for_copies(keyspace, &keys);
        assert!(keys.iter().all(|key| simulation.exists(0, keyspace, key, Some(3)).unwrap()));
    }
}

#[test]
fn linearizable_keyspace_serves_nothing_and_loses_to_that_of_the_majority() {
    let simulation = start_split();
    let locks = make_keyspace("locks", Mode::Linearizable);
    let op = force(&simulation, Kind::CreateKeyspace(locks.clone()));
    simulation.create_keyspace(0, locks);
    assert!((0..30).all(|key| simulation.put(MINORITY, "locks", &key.to_string(), None).is_err()));
    simulation.network.heal();
    let reason = simulation.wait_for_op(0, &op, OpState::Cancelled).cancel_reason;
    assert!(reason.contains("already exists"), "{reason}");
}

#[test]
fn conflicting_keyspace_is_kept_under_another_name() {
    let simulation = start_split();
    let keyspace = make_keyspace("new", Mode::Sloppy);
    let op = force(
        &simulation,
        Kind::CreateKeyspace(Keyspace { conflicts: Conflicts::Newest.into(), ..keyspace.clone() }),
    );
    let keys = write_keys(&simulation, "new").unwrap();
    simulation.create_keyspace(0, keyspace);
    simulation.network.heal();
    let reason = simulation.wait_for_op(0, &op, OpState::Cancelled).cancel_reason;
    simulation.wait_for_copies(reason.rsplit(' ').next().unwrap(), &keys);
    assert!(keys.iter().all(|key| !simulation.exists(0, "new", key, Some(3)).unwrap()));
}

#[test]
fn truncation_is_cancelled_if_the_majority_has_truncated_too() {
    let simulation = start_split();
    let op = force(&simulation, Kind::TruncateKeyspace("default".into()));
    simulation.apply(vec![wrap(Kind::TruncateKeyspace("default".into()))], &["data-loss"]).unwrap();
    simulation.put(0, "default", "later", None).unwrap();
    simulation.network.heal();
    simulation.wait_for_op(0, &op, OpState::Cancelled);
    assert!(simulation.exists(0, "default", "later", Some(3)).unwrap());
}

#[test]
fn truncation_is_applied_only_if_its_requester_keeps_polling() {
    let simulation = start_split();
    let poll = |op: &str, passive| {
        let request = OpsRequest { op: op.into(), passive, ..Default::default() };
        let reply = simulation.block_on(simulation.client(MINORITY).admin().ops(request));
        reply.unwrap().into_inner().ops[0].state()
    };
    let [abandoned, awaited] =
        ["default", "strict"].map(|name| force(&simulation, Kind::TruncateKeyspace(name.into())));
    simulation.put(0, "default", "later", Some(1)).unwrap();
    simulation.network.heal();
    eventually("the awaited truncation", || {
        poll(&abandoned, true);
        (poll(&awaited, false) == OpState::Done).then_some(())
    });
    time::sleep(Duration::from_secs(15));
    tests::assert_throughout(Duration::from_secs(5), || {
        assert_eq!(poll(&abandoned, false), OpState::Running);
    });
    simulation.apply(vec![wrap(Kind::Cancel(abandoned.clone()))], &[]).unwrap();
    eventually("the cancellation", || {
        simulation.node(0).cluster().unwrap().history.undecided().changes.is_empty().then_some(())
    });
    assert!(simulation.exists(0, "default", "later", Some(3)).unwrap());
}

#[test]
fn only_a_change_to_the_same_setting_conflicts() {
    let simulation = start_split();
    let force = |change: proto::v1::Change| force(&simulation, change.change.unwrap());
    let conflicting = force(make_weight_change("n1", 2));
    let kept = [3, 1].map(|r| force(make_quorum_change("strict", 3, r, 2)));
    simulation.apply(vec![make_weight_change("n1", 3)], &[]).unwrap();
    simulation.network.heal();
    let reason = simulation.wait_for_op(0, &conflicting, OpState::Cancelled).cancel_reason;
    assert!(reason.contains("a later operation changed node n1"), "{reason}");
    kept.iter().for_each(|op| _ = simulation.wait_for_op(0, op, OpState::Done));
    let cluster = simulation.node(0).cluster().unwrap();
    assert_eq!(cluster.layout.member_named("n1").unwrap().weight, 3);
    assert_eq!(cluster.keyspace("strict").unwrap().r, 1);
}

#[test]
fn later_change_with_the_same_effect_is_no_conflict() {
    let simulation = start_split();
    let change = make_weight_change("n1", 2);
    let op = force(&simulation, change.change.clone().unwrap());
    simulation.apply(vec![change], &[]).unwrap();
    simulation.network.heal();
    simulation.wait_for_op(0, &op, OpState::Done);
}

#[test]
fn change_can_be_cancelled_on_its_own_side() {
    let simulation = start_split();
    let op = force(&simulation, make_sloppy());
    let pause =
        OpsRequest { op: op.clone(), action: OpsAction::Pause.into(), ..Default::default() };
    simulation.block_on(simulation.client(MINORITY).admin().ops(pause)).unwrap_err();
    let cancellation = force(&simulation, Kind::Cancel(op.clone()));
    write_keys(&simulation, "strict").unwrap_err();
    simulation.network.heal();
    simulation.wait_for_op(0, &cancellation, OpState::Done);
    simulation.wait_for_op(0, &op, OpState::Cancelled);
    let mode = simulation.node(0).cluster().unwrap().keyspace("strict").unwrap().mode;
    assert_eq!(mode, kvd_core::placement::layout::Mode::Strict);
}

#[test]
fn wrong_address_can_be_cancelled_or_corrected() {
    let simulation = start_split();
    let (right, wrong) = (
        crate::simulation::address_of(3).to_string(),
        crate::simulation::address_of(9).to_string(),
    );
    let set = |address: &str| {
        force(
            &simulation,
            Kind::Set(SetNode {
                node: "n4".into(),
                address: Some(address.into()),
                ..Default::default()
            }),
        )
    };
    let read = |via: usize| {
        simulation.node(via).cluster().unwrap().peers[&simulation.node(3).uid].address.clone()
    };
    let op = set(&wrong);
    assert_eq!(read(MINORITY), wrong);
    force(&simulation, Kind::Cancel(op));
    assert_eq!(read(MINORITY), right);
    set(&wrong);
    let correction = set(&right);
    assert_eq!(read(MINORITY), right);
    simulation.network.heal();
    simulation.wait_for_op(0, &correction, OpState::Done);
    assert_eq!(read(0), right);
}

#[test]
fn changes_to_a_renamed_keyspace_are_cancelled_without_delay() {
    let simulation = start_split();
    let keyspace =
        Keyspace { conflicts: Conflicts::Newest.into(), ..make_keyspace("new", Mode::Sloppy) };
    force(&simulation, Kind::CreateKeyspace(keyspace.clone()));
    let mapping = |number| RedisDatabase { number, keyspace: "new".into(), ..Default::default() };
    let ops = [1, 2, 3].map(|number| force(&simulation, Kind::MapRedisDatabase(mapping(number))));
    simulation.create_keyspace(0, keyspace);
    simulation.network.heal();
    simulation.wait_until_connected();
    let healed = time::now();
    ops.iter().for_each(|op| _ = simulation.wait_for_op(0, op, OpState::Cancelled));
    assert!((time::now() - healed).as_secs() < 20);
    assert_eq!(simulation.node(0).cluster().unwrap().layout.redis_databases().count(), 0);
}
