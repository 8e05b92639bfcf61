//! Tests that linearizable values expire on time.

use crate::simulation::{Simulation, make_keyspace, name_of};
use proto::v1::{
    AddRequest, Change, GetRequest, Keyspace, Mode, OnlyIf, PutRequest, ScanRequest, change,
};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::topology::make_remove_change;
use tests::{eventually, time};

/// With the first replica down, the other replicas start their background expiry a second late.
#[test]
fn requests_delete_an_expired_value() {
    let mut simulation = Simulation::start(4, choose_test_seed(), &[]);
    simulation.create_keyspace(0, make_keyspace("locks", Mode::Linearizable));
    simulation.wait_until_settled();
    let nodes = simulation.preference_list("locks", "k");
    simulation.crash(nodes[0]);
    simulation.wait_until_connected();
    let acquire = PutRequest {
        keyspace: "locks".into(),
        key: "k".into(),
        ttl_ms: Some(2000),
        only_if: OnlyIf::Absent.into(),
        ..Default::default()
    };
    let get = GetRequest { keyspace: "locks".into(), key: "k".into(), ..Default::default() };
    let scan = ScanRequest { keyspace: "locks".into(), ..Default::default() };
    for &node in &nodes[1..] {
        let client = simulation.client(node);
        let lock = || simulation.block_on(client.kv().put(acquire.clone()));
        let read = || simulation.block_on(client.kv().get(get.clone())).unwrap().into_inner();
        lock().unwrap();
        time::sleep(Duration::from_millis(1500));
        assert_eq!(read().siblings.len(), 1);
        lock().unwrap_err();
        time::sleep(Duration::from_millis(600));
        lock().unwrap();
        time::sleep(Duration::from_millis(2100));
        assert_eq!(read().siblings, []);
        lock().unwrap();
        let partition = simulation.running_nodes()[0]
            .cluster()
            .unwrap()
            .layout
            .partition_of(proto::token::Token::of(b"k"));
        time::sleep(Duration::from_millis(2100));
        let scan = ScanRequest { partition: Some(partition), ..scan.clone() };
        assert_eq!(simulation.block_on(client.kv().scan(scan)).unwrap().into_inner().items, []);
    }
}

const HOUR_MS: i64 = 3_600_000;

const TTL: Duration = Duration::from_secs(60);

/// A small value, a value that is stored in the value log, and a counter.
const VALUES: [(&str, usize); 3] = [("small", 1), ("large", 8192), ("counter", 1)];

/// Writes values with a TTL, runs `disturb` after a third of the TTL, and checks when they expire.
/// The last node is down during the writes if `n` allows it.
fn check_expiry(n: u32, disturb: impl FnOnce(&mut Simulation)) {
    let mut simulation = Simulation::start(3, choose_test_seed(), &[]);
    let majority = n / 2 + 1;
    let keyspace = make_keyspace("locks", Mode::Linearizable);
    simulation.create_keyspaces([Keyspace { n, r: majority, w: majority, ..keyspace }]);
    if n == 3 {
        simulation.crash(2);
    }
    simulation.wait_until_connected();
    let (mut kv, sent) = (simulation.client(0).kv(), time::now());
    for (key, length) in VALUES {
        let put = PutRequest {
            keyspace: "locks".into(),
            key: key.into(),
            value: "1".repeat(length).into(),
            ttl_ms: Some(TTL.as_millis() as u64),
            ..Default::default()
        };
        simulation.block_on(kv.put(put)).unwrap();
    }
    time::sleep(TTL / 3);
    let add =
        AddRequest { keyspace: "locks".into(), key: "counter".into(), by: 1, ..Default::default() };
    simulation.block_on(kv.add(add)).unwrap();
    disturb(&mut simulation);
    let mut kv = simulation.client(simulation.machines.len() - 1).kv();
    for (after, count) in [(TTL - Duration::from_millis(500), 1), (TTL + Duration::from_secs(4), 0)]
    {
        time::sleep(sent + after - time::now());
        for (key, _) in VALUES {
            let get =
                GetRequest { keyspace: "locks".into(), key: key.into(), ..Default::default() };
            let found = simulation.block_on(kv.get(get)).unwrap().into_inner().siblings;
            assert_eq!(found.len(), count, "{key} after {:?}", time::now() - sent);
        }
    }
}

#[test]
fn crashes_do_not_renew_a_ttl() {
    check_expiry(2, |simulation| {
        for _ in 0..2 {
            (0..3).for_each(|node| simulation.crash(node));
            (0..3).for_each(|node| simulation.restart(node));
            time::sleep(TTL / 6);
        }
    });
}

#[test]
fn one_wrong_clock_does_not_shorten_a_ttl() {
    for (node, offset_ms) in (0..3).flat_map(|node| [(node, HOUR_MS), (node, -HOUR_MS)]) {
        check_expiry(2, |simulation| {
            simulation.machines[node].set_clock_offset(offset_ms);
            simulation.crash(node);
            simulation.restart(node);
        });
    }
}

/// Starts a cluster with a linearizable keyspace on all of its nodes.
fn start_with_keyspace(nodes: usize) -> Simulation {
    let simulation = Simulation::start(nodes, choose_test_seed(), &[]);
    let (n, majority) = (nodes as u32, nodes as u32 / 2 + 1);
    let keyspace = make_keyspace("locks", Mode::Linearizable);
    simulation.create_keyspaces([Keyspace { n, r: majority, w: majority, ..keyspace }]);
    simulation.wait_until_level_is_active();
    simulation
}

fn put_token(simulation: &Simulation, key: &'static str) {
    let put = PutRequest {
        keyspace: "locks".into(),
        key: key.into(),
        value: "1".into(),
        ttl_ms: Some(TTL.as_millis() as u64),
        ..Default::default()
    };
    simulation.block_on(simulation.client(0).kv().put(put)).unwrap();
}

fn has_token(simulation: &Simulation, key: &'static str) -> bool {
    let get = GetRequest { keyspace: "locks".into(), key: key.into(), ..Default::default() };
    let found = simulation.block_on(simulation.client(0).kv().get(get)).unwrap();
    !found.into_inner().siblings.is_empty()
}

#[test]
fn downtime_counts_once_a_value_is_overdue() {
    for nodes in [3, 5] {
        let mut simulation = start_with_keyspace(nodes);
        let keys = ["read", "incremented", "listed"];
        keys.into_iter().for_each(|key| put_token(&simulation, key));
        let (keyspace, key) = ("locks".into(), "incremented".into());
        let add = AddRequest { keyspace, key, by: 1, ..Default::default() };
        simulation.block_on(simulation.client(0).kv().add(add.clone())).unwrap();
        (0..nodes).for_each(|node| simulation.crash(node));
        time::sleep(TTL + Duration::from_secs(10));
        (0..nodes).for_each(|node| simulation.restart(node));

        assert!(!has_token(&simulation, "read"));
        let mut kv = simulation.client(1).kv();
        assert_eq!(simulation.block_on(kv.add(add)).unwrap().into_inner().number, 1);
        let scan =
            ScanRequest { keyspace: "locks".into(), prefix: "listed".into(), ..Default::default() };
        assert_eq!(simulation.block_on(kv.scan(scan)).unwrap().into_inner().items, []);
    }
}

#[test]
fn two_clocks_cannot_end_a_lease() {
    let mut simulation = start_with_keyspace(2);
    put_token(&simulation, "lock");
    simulation.machines.iter_mut().for_each(|machine| machine.set_clock_offset(HOUR_MS));
    time::sleep(TTL / 2);
    assert!(has_token(&simulation, "lock"));
}

/// The two running nodes disagree about the time of the write, so no majority confirms it.
#[test]
fn lease_with_an_unconfirmed_start_lasts_its_whole_ttl() {
    let mut simulation = start_with_keyspace(3);
    (0..3).for_each(|node| simulation.crash(node));
    for (node, offset_ms) in [(0, -HOUR_MS), (1, -2 * HOUR_MS)] {
        simulation.machines[node].set_clock_offset(offset_ms);
        simulation.restart(node);
    }
    simulation.wait_until_connected();
    put_token(&simulation, "lock");
    simulation.machines.iter_mut().for_each(|machine| machine.set_clock_offset(0));
    simulation.restart(2);
    time::sleep(TTL / 2);
    assert!(has_token(&simulation, "lock"));
}

#[test]
fn moving_every_replica_does_not_renew_a_ttl() {
    check_expiry(1, |simulation| {
        let add = |member| Change { change: Some(change::Change::Add(member)) };
        let mut changes = Vec::from([(); 3].map(|()| add(simulation.start_blank_node())));
        changes.extend((0..3).map(|node| make_remove_change(&name_of(node), false)));
        simulation.apply(changes, &[]).unwrap();
        eventually("the old nodes to drop their copies", || {
            (0..3).all(|node| simulation.node(node).store.stats().keys == 0).then_some(())
        });
        (3..6).for_each(|node| simulation.crash(node));
        (3..6).for_each(|node| simulation.restart(node));
    });
}

/// The other replicas lose time, so only the repaired replica can expire the values on time.
#[test]
fn repair_does_not_renew_a_ttl() {
    check_expiry(3, |simulation| {
        simulation.restart(2);
        for (key, _) in VALUES {
            let key = simulation.stored_key("locks", key);
            eventually("a repair", || (simulation.count_copies(&key) == 3).then_some(()));
        }
        (0..3).for_each(|node| simulation.crash(node));
        simulation.restart(2);
        time::sleep(TTL / 6);
        simulation.restart(0);
    });
}
