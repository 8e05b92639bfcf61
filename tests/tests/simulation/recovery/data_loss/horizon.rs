//! Tests that the collection horizon covers every version that a replica has collected or retired.

use super::{GRACE, N1, N2, N3, N4, N5, assert_deleted_everywhere, start};
use crate::simulation::harness::admin::wrap;
use crate::simulation::{Simulation, make_keyspace, name_of, parse_regions};
use kvd_core::version::object::RETIREMENT_THRESHOLD;
use proto::v1::{
    AddRequest, Conflicts, GetRequest, Keyspace, Mode, PutRequest, ReplaceNode, Scope, change,
};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::{eventually, time};

/// The times of the collected versions are in the future once the clocks have been corrected.
#[test]
fn restored_node_is_screened_after_all_clocks_were_ahead() {
    let mut simulation = start(3);
    let mut newest = make_keyspace("newest", Mode::Strict);
    newest.set_conflicts(Conflicts::Newest);
    simulation.create_keyspaces([newest]);
    let set_clocks = |simulation: &mut Simulation, offset_ms| {
        simulation.machines.iter_mut().for_each(|machine| machine.set_clock_offset(offset_ms));
        time::sleep(GRACE);
    };
    set_clocks(&mut simulation, 86_400_000);
    let keyspaces = ["strict", "newest", "locks"];
    for keyspace in keyspaces {
        simulation.put(N1, keyspace, "deleted", Some(3)).unwrap();
    }
    let snapshot = simulation.take_snapshot(N2);
    keyspaces.iter().for_each(|keyspace| simulation.delete_and_collect(keyspace, "deleted"));
    set_clocks(&mut simulation, 0);

    simulation.restore(N2, snapshot);
    simulation.restart(N2);
    simulation.wait_until_recovered(N2);
    keyspaces.iter().for_each(|keyspace| assert_deleted_everywhere(&simulation, keyspace));
    // Collection continues, although the ballots stay in the future.
    for keyspace in keyspaces {
        simulation.put(N1, keyspace, "later", Some(3)).unwrap();
        simulation.delete_and_collect(keyspace, "later");
    }
}

/// n3 is wiped after the collection, and is the only intact replica when n2 is restored.
#[test]
fn recovered_node_inherits_the_collection_horizon() {
    let mut simulation = start(3);
    simulation.put(N1, "strict", "deleted", Some(3)).unwrap();
    let snapshot = simulation.take_snapshot(N2);
    simulation.delete_and_collect("strict", "deleted");
    simulation.set_flag("--gc-after", "1h".into());
    simulation.wipe(N3);
    simulation.restart(N3);
    simulation.wait_until_recovered(N3);
    time::sleep(GRACE);

    simulation.wipe(N1);
    simulation.restore(N2, snapshot);
    [N1, N2].into_iter().for_each(|index| simulation.restart(index));
    [N1, N2].into_iter().for_each(|index| simulation.wait_until_recovered(index));
    assert_deleted_everywhere(&simulation, "strict");
}

/// Both intact replicas joined after the collection, and the snapshot does not list them as members.
#[test]
fn new_replica_inherits_the_collection_horizon() {
    let mut simulation = start(3);
    simulation.put(N1, "strict", "deleted", Some(3)).unwrap();
    let snapshot = simulation.take_snapshot(N2);
    simulation.delete_and_collect("strict", "deleted");
    simulation.set_flag("--gc-after", "1h".into());
    for old in [N3, N1] {
        let with = Some(simulation.start_blank_node());
        let replace = ReplaceNode { node: name_of(old), with, dead: false };
        simulation.apply_via(N2, vec![wrap(change::Change::Replace(replace))], &[]).unwrap();
        eventually("the replaced node to exit", || {
            simulation.machines[old].running().is_none().then_some(())
        });
        simulation.crash(old);
    }
    time::sleep(GRACE);

    simulation.restore(N2, snapshot);
    simulation.restart(N2);
    simulation.wait_until_recovered(N2);
    for index in [N2, N4, N5] {
        assert!(!simulation.stores_value(index, "strict", "deleted"), "on {}", name_of(index));
    }
}

/// The snapshot has a value whose clock entry has since been retired, and a shard that has been folded.
#[test]
fn restored_node_is_screened_after_an_actor_retirement() {
    let mut simulation = start(3);
    let write = |simulation: &Simulation, round: usize| {
        let (mut kv, keyspace) = (simulation.client(N1).kv(), String::from("strict"));
        let put = PutRequest {
            keyspace: keyspace.clone(),
            key: "value".into(),
            value: round.to_string().into(),
            w: Some(3),
            replace: true,
            ..Default::default()
        };
        simulation.block_on(kv.put(put)).unwrap();
        let add = AddRequest { keyspace, key: "counter".into(), by: 1, ..Default::default() };
        simulation.block_on(kv.add(add)).unwrap();
    };
    write(&simulation, 1);
    simulation.wait_for_copies("strict", &["counter".into()]);
    let snapshot = simulation.take_snapshot(N2);
    // Each crash gives n1 a new actor.
    let rounds = RETIREMENT_THRESHOLD + 1;
    for round in 2..=rounds {
        simulation.reboot(N1);
        simulation.wait_until_healed();
        write(&simulation, round);
    }
    let keys = ["value", "counter"];
    let needs_retirement = |index, key| {
        let copy = simulation.node(index).store.read(&simulation.stored_key("strict", key));
        copy.unwrap().unwrap().needs_retirement()
    };
    assert!(keys.iter().all(|key| needs_retirement(N1, key)));
    eventually("the old actors to be retired", || {
        let is_pending = |key| [N1, N2, N3].into_iter().any(|index| needs_retirement(index, key));
        (!keys.into_iter().any(is_pending)).then_some(())
    });

    simulation.set_flag("--gc-after", "1h".into());
    simulation.restore(N2, snapshot);
    simulation.restart(N2);
    simulation.wait_until_recovered(N2);
    for key in keys {
        let get = GetRequest {
            keyspace: "strict".into(),
            key: key.into(),
            r: Some(3),
            ..Default::default()
        };
        let reply = simulation.block_on(simulation.client(N2).kv().get(get)).unwrap().into_inner();
        let values = Vec::from_iter(reply.siblings.into_iter().map(|sibling| sibling.value));
        assert_eq!(values, [rounds.to_string()], "{key}");
    }
}

/// All replicas in one region are restored, so only a remote replica can serve as the reference.
#[test]
fn restored_region_is_screened_against_a_remote_replica() {
    let (regions, round_trip) = (["us", "eu", "eu"], Duration::from_millis(80));
    let flags = ["--gc-after", "2s", "--repair-every", "off"];
    let mut simulation =
        Simulation::start_in_regions(&regions, round_trip, choose_test_seed(), &flags);
    simulation.create_keyspaces([Keyspace {
        n: 0,
        r: 1,
        w: 1,
        regions: parse_regions("us=1,eu=2"),
        scope: Scope::Regional.into(),
        ..make_keyspace("regional", Mode::Sloppy)
    }]);
    simulation.wait_until_level_is_active();
    let keys = ["deleted", "kept"].map(String::from);
    keys.iter().for_each(|key| simulation.put(N2, "regional", key, None).unwrap());
    simulation.wait_for_copies("regional", &keys);
    let snapshots = [N2, N3].map(|index| (index, simulation.take_snapshot(index)));
    simulation.delete_and_collect("regional", "deleted");

    snapshots.into_iter().for_each(|(index, snapshot)| simulation.restore(index, snapshot));
    [N2, N3].into_iter().for_each(|index| simulation.restart(index));
    [N2, N3].into_iter().for_each(|index| simulation.wait_until_recovered(index));
    assert_deleted_everywhere(&simulation, "regional");
    assert!([N2, N3].iter().all(|index| simulation.stores_value(*index, "regional", "kept")));
}
