//! Tests that a cluster stays manageable and serves requests while one member is down.

use crate::simulation::harness::clients::start_loads;
use crate::simulation::{Simulation, ip_of, make_keyspace};
use proto::v1::replica_answer::Verdict;
use proto::v1::{
    GetManyRequest, GetPartitionsRequest, GetRequest, Keyspace, Mode, OpState, OpsRequest,
    PutManyRequest, PutRequest,
};
use std::time::Duration;
use tests::check::assert_consistent;
use tests::eventually;
use tests::rng::choose_test_seed;
use tests::topology::{make_drop_keyspace_change, make_quorum_change};

const DOWN: usize = 4;

fn start_with_a_node_down() -> Simulation {
    let mut simulation = Simulation::start(5, choose_test_seed(), &[]);
    simulation.crash(DOWN);
    simulation.wait_until_connected();
    simulation
}

#[test(slow)]
fn a_hundred_keyspaces_and_a_quorum_change_succeed_while_a_node_is_down() {
    let mut simulation = start_with_a_node_down();
    let loads = start_loads(&simulation, choose_test_seed(), 20);
    for number in 0..100 {
        simulation
            .create_keyspace(number % DOWN, make_keyspace(&format!("k{number}"), Mode::Strict));
    }
    simulation.apply(vec![make_drop_keyspace_change("k0")], &["data-loss"]).unwrap();
    simulation.apply(vec![make_quorum_change("k1", 3, 3, 1)], &[]).unwrap();
    let put = PutRequest { keyspace: "k99".into(), key: "key".into(), ..Default::default() };
    simulation.block_on(simulation.client(1).kv().put(put)).unwrap();
    simulation.restart(DOWN);
    simulation.wait_until_settled();
    simulation.wait_until_healed();
    loads
        .into_iter()
        .for_each(|load| assert_consistent(&load.stop_and_read_all(3), simulation.dir()));
}

#[test(slow)]
fn pending_operation_and_exhausted_limit_name_the_awaited_node() {
    let simulation = start_with_a_node_down();
    simulation.create_keyspaces([
        make_keyspace("new", Mode::Strict),
        Keyspace { r: 1, w: 3, ..make_keyspace("all", Mode::Strict) },
    ]);
    simulation.apply(vec![make_drop_keyspace_change("all")], &["data-loss"]).unwrap();
    let mut admin = simulation.client(0).admin();
    let stall = eventually("the stall to be reported", || {
        let ops = simulation.block_on(admin.ops(OpsRequest::default())).unwrap().into_inner().ops;
        ops[0].stuck.first().cloned()
    });
    assert_eq!((&stall.node[..], &stall.step[..]), ("n5", "acknowledge"));
    assert!(stall.why.contains("could still serve the old data of keyspace all"), "{stall:?}");
    let change =
        |number: u32| simulation.apply(vec![make_quorum_change("new", 3, 2 + number % 2, 2)], &[]);
    (1..24).for_each(|number| _ = change(number).unwrap());
    let warnings = simulation.plan_warnings(make_quorum_change("new", 3, 2, 2));
    assert!(warnings[0].starts_with("this plan cannot be applied yet"), "{warnings:?}");
    let rejected = proto::error::detail(&change(24).unwrap_err()).unwrap();
    assert!(rejected.why.contains("waiting for n5"), "{rejected:?}");
    assert!(rejected.advice.contains("kvctl nodes remove n5 --dead"), "{rejected:?}");
}

#[test]
fn plan_names_the_down_node_and_predicts_failing_requests() {
    let simulation = start_with_a_node_down();
    simulation.create_keyspace(0, make_keyspace("new", Mode::Strict));
    assert_eq!(simulation.plan_warnings(make_quorum_change("new", 3, 1, 2)), [""; 0]);
    for (r, w, requests) in [(3, 1, "reads"), (2, 3, "writes")] {
        let warnings = eventually("both warnings", || {
            Some(simulation.plan_warnings(make_quorum_change("new", 3, r, w))).filter(|it| {
                it.iter().any(|it| it.starts_with(&format!("{requests} would fail in")))
            })
        });
        assert!(
            w == 1 || warnings[0].starts_with("n5 is down, so this operation stays pending"),
            "{warnings:?}"
        );
    }
}

#[test]
fn stalls_belong_to_the_operations_that_wait_and_count_each_partition_once() {
    let simulation = start_with_a_node_down();
    simulation.create_keyspace(0, make_keyspace("new", Mode::Strict));
    for r in [1, 3, 2] {
        simulation.apply(vec![make_quorum_change("new", 3, r, 3)], &[]).unwrap();
    }
    let mut admin = simulation.client(0).admin();
    let ops = eventually("the stall to be reported", || {
        let ops = simulation.block_on(admin.ops(OpsRequest::default())).unwrap().into_inner().ops;
        (!ops[0].stuck.is_empty()).then_some(ops)
    });
    let partitions = simulation.running_nodes()[0].cluster().unwrap().layout.partitions();
    assert!(ops[0].stuck.iter().all(|stall| stall.more < partitions), "{:?}", ops[0].stuck);
    let creation = ops.last().unwrap();
    assert_eq!((creation.state(), &creation.stuck[..]), (OpState::Done, &[][..]));
}

#[test]
fn partition_lag_is_a_lower_bound() {
    let simulation = start_with_a_node_down();
    let request = GetPartitionsRequest::default();
    let reply = simulation.block_on(simulation.client(0).admin().get_partitions(request));
    let replicas = reply.unwrap().into_inner().partitions.into_iter().flat_map(|it| it.replicas);
    let live: Vec<_> = replicas.filter(|replica| replica.node != "n5").collect();
    assert!(!live.is_empty() && live.iter().all(|it| !it.known && it.lacks_only_reports));
}

#[test]
fn batches_cost_no_more_traffic_while_changes_are_pending() {
    let mut simulation = Simulation::start(5, choose_test_seed(), &[]);
    simulation.create_keyspace(0, make_keyspace("old", Mode::Strict));
    simulation.wait_until_settled();
    simulation.crash(DOWN);
    simulation.wait_until_connected();
    let measure = |keyspace: &str| {
        let (mut kv, keyspace) = (simulation.client(0).kv(), keyspace.to_owned());
        let keys: Vec<_> = (0..500).map(|number| format!("key{number}").into()).collect();
        let put = |key| PutRequest { keyspace: keyspace.clone(), key, ..Default::default() };
        let puts =
            PutManyRequest { puts: keys.iter().cloned().map(put).collect(), ..Default::default() };
        let before = simulation.network.peer_bytes();
        simulation.block_on(kv.put_many(puts)).unwrap();
        simulation
            .block_on(kv.get_many(GetManyRequest { keyspace, keys, ..Default::default() }))
            .unwrap();
        simulation.network.peer_bytes() - before
    };
    let settled = measure("old");
    simulation.create_keyspace(0, make_keyspace("new", Mode::Strict));
    // Requests that overtake the new layout are retried, which is not the cost being measured.
    eventually("the live nodes to exchange the layout", || {
        let nodes = simulation.running_nodes();
        let digests = Vec::from_iter(nodes.iter().map(|node| node.cluster().unwrap().digest));
        digests.iter().all(|digest| *digest == digests[0]).then_some(())
    });
    let pending = measure("new");
    assert!(pending < settled * 6 / 5, "{pending} bytes, compared with {settled}");
}

#[test]
fn sloppy_get_waits_for_a_slow_replica_but_survives_a_hung_one() {
    let simulation = start_with_a_node_down();
    let mut keys = (0..).map(|number| format!("k{number}"));
    let key = keys.find(|key| simulation.preference_list("", key)[2] == DOWN).unwrap();
    let nodes = simulation.preference_list("", &key);
    let (via, slow, slow_name) = (nodes[0], nodes[1], format!("n{}", nodes[1] + 1));
    let mut kv = simulation.client(via).kv();
    let put = PutRequest { key: key.clone().into(), w: Some(3), ..Default::default() };
    simulation.block_on(kv.put(put)).unwrap();
    let mut includes_slow_replica = |timeout_ms| {
        let get =
            GetRequest { key: key.clone().into(), timeout_ms, explain: true, ..Default::default() };
        let reply = simulation.block_on(kv.get(get)).unwrap().into_inner();
        assert_eq!(reply.siblings.len(), 1);
        reply.replicas.iter().any(|it| it.node == slow_name && it.verdict() == Verdict::Match)
    };
    simulation.network.delay(ip_of(slow), ip_of(via), Duration::from_millis(300));
    assert!(includes_slow_replica(4_000));
    simulation.isolate(&[slow]);
    assert!(!includes_slow_replica(600));
}
