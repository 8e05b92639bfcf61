//! Tests of deletes that have neither a context nor `replace`, at a replica that missed a write.

use crate::simulation::{Simulation, ip_of, make_keyspace};
use proto::v1::{DeleteRequest, ErrorCode, Keyspace, Mode, Outcome};
use proto::window;
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::{eventually, time};
use tonic::{Request, Status};

const KEY: &str = "key";
const KEYSPACES: [(&str, Mode); 2] = [("sloppy", Mode::Sloppy), ("strict", Mode::Strict)];

/// The replica that misses a put because its disk is full, and then coordinates the delete.
const STALE: usize = 0;

fn start(w: u32) -> Simulation {
    let simulation = Simulation::start(3, choose_test_seed(), &[]);
    let make = |(name, mode)| Keyspace { w, ..make_keyspace(name, mode) };
    simulation.create_keyspaces(KEYSPACES.map(make));
    simulation
}

fn put_while_disk_is_full(simulation: &Simulation) {
    simulation.machines[STALE].storage.disk.set_full(true);
    eventually("the full disk to be reported", || {
        let is_reported = |via| simulation.view(via).verdict.unwrap().headline.contains("is full");
        (0..3).all(is_reported).then_some(())
    });

    for (keyspace, _) in KEYSPACES {
        let before = count_stored_values(simulation, STALE, keyspace);
        simulation.put(1, keyspace, KEY, Some(2)).unwrap();
        assert_eq!(count_stored_values(simulation, STALE, keyspace), before);
    }
}

fn delete(simulation: &Simulation, keyspace: &str, w: Option<u32>) -> Result<(), Status> {
    let delete =
        DeleteRequest { keyspace: keyspace.into(), key: KEY.into(), w, ..Default::default() };
    simulation.block_on(simulation.client(STALE).kv().delete(delete)).map(drop)
}

fn count_stored_values(simulation: &Simulation, index: usize, keyspace: &str) -> usize {
    let copy = simulation.node(index).store.read(&simulation.stored_key(keyspace, KEY)).unwrap();
    copy.map_or(0, |copy| copy.live_values(time::now_ms()).len())
}

fn assert_delete_removes_all_values(simulation: &Simulation) {
    for (keyspace, _) in KEYSPACES {
        delete(simulation, keyspace, Some(3)).unwrap();
        let values = [0, 1, 2].map(|index| count_stored_values(simulation, index, keyspace));
        assert_eq!(values, [0, 0, 0], "{keyspace}");
    }
}

#[test]
fn delete_removes_a_key_that_its_coordinator_lacks() {
    let simulation = start(2);
    put_while_disk_is_full(&simulation);
    assert_delete_removes_all_values(&simulation);
}

#[test]
fn delete_removes_a_value_that_is_newer_than_its_coordinators_copy() {
    let simulation = start(2);
    for (keyspace, _) in KEYSPACES {
        simulation.put(1, keyspace, KEY, Some(3)).unwrap();
    }
    put_while_disk_is_full(&simulation);
    assert_delete_removes_all_values(&simulation);
}

#[test]
fn delete_fails_if_it_finds_no_value_and_no_read_quorum() {
    let simulation = start(1);
    put_while_disk_is_full(&simulation);
    simulation.isolate(&[STALE]);

    for (keyspace, _) in KEYSPACES {
        let status = delete(&simulation, keyspace, None).unwrap_err();
        let detail = proto::error::detail(&status).unwrap();
        assert_eq!(
            (detail.code(), detail.outcome()),
            (ErrorCode::QuorumUnmet, Outcome::NotApplied)
        );
    }
}

#[test]
fn sloppy_delete_without_a_read_quorum_reads_every_reachable_replica() {
    for replace in [false, true] {
        let mut simulation = Simulation::start(3, choose_test_seed(), &["--repair-every", "off"]);
        simulation.create_keyspaces([Keyspace { r: 3, ..make_keyspace("r3", Mode::Sloppy) }]);
        simulation.put(2, "r3", KEY, Some(3)).unwrap();

        // The hint for the second value is on a node that stays down.
        simulation.crash(STALE);
        simulation.put(2, "r3", KEY, None).unwrap();
        simulation.crash(2);
        simulation.restart(STALE);
        simulation.wait_until_connected();
        simulation.network.delay(ip_of(1), ip_of(STALE), Duration::from_millis(100));
        assert_eq!([STALE, 1].map(|index| count_stored_values(&simulation, index, "r3")), [1, 2]);

        let delete =
            DeleteRequest { keyspace: "r3".into(), key: KEY.into(), replace, ..Default::default() };
        simulation.block_on(simulation.client(STALE).kv().delete(delete)).unwrap();
        assert_eq!(count_stored_values(&simulation, 1, "r3"), 0, "replace: {replace}");
    }
}

#[test]
fn delete_with_a_lower_w_succeeds_without_a_read_quorum() {
    let simulation = start(2);
    for (keyspace, _) in KEYSPACES {
        simulation.put(1, keyspace, KEY, Some(3)).unwrap();
    }
    simulation.isolate(&[STALE]);

    for (keyspace, _) in KEYSPACES {
        delete(&simulation, keyspace, Some(1)).unwrap();
        assert_eq!(count_stored_values(&simulation, STALE, keyspace), 0, "{keyspace}");
    }
}

#[test]
fn delete_is_not_applied_if_its_window_ends_during_the_read() {
    let simulation = start(2);
    simulation.put(1, "strict", KEY, Some(3)).unwrap();
    for peer in [1, 2] {
        simulation.network.delay(ip_of(peer), ip_of(STALE), Duration::from_millis(400));
    }

    let delete = DeleteRequest { keyspace: "strict".into(), key: KEY.into(), ..Default::default() };
    let mut request = Request::new(delete);
    request.metadata_mut().insert(window::NOT_AFTER_HEADER, (time::now_ms() + 200).into());
    let status = simulation.block_on(simulation.client(STALE).kv().delete(request)).unwrap_err();

    assert!(window::is_expired(&proto::error::detail(&status).unwrap()), "{status:?}");
    assert_eq!(count_stored_values(&simulation, STALE, "strict"), 1);
}
