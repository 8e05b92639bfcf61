//! Compares the reports for operators with what really happens in the cluster.

use crate::simulation::harness::admin::wrap;
use crate::simulation::{Simulation, make_keyspace, name_of, parse_regions};
use proto::v1::change::Change;
use proto::v1::{
    GetSafetyRequest, Keyspace, Level, MakePlanRequest, Mode, NodeState, Op, OpState, OpsAction,
    OpsRequest, PutManyRequest, PutRequest,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tests::rng::{Rng, choose_test_seed};
use tests::topology::make_remove_change;
use tests::{eventually, time};

/// The keyspaces that have data, each with its number of keys and its value size.
const DATA: [(&str, usize, usize); 2] = [("large", 1000, 8000), ("small", 2000, 500)];

/// Starts three nodes with five keyspaces, three of them empty, and slow transfers.
fn start_with_data() -> Simulation {
    let simulation = Simulation::start(3, choose_test_seed(), &[]);
    simulation.create_keyspaces(
        ["large", "small", "a", "z"].map(|name| make_keyspace(name, Mode::Strict)),
    );
    for (keyspace, keys, size) in DATA {
        let puts = Vec::from_iter((0..keys).map(|key| PutRequest {
            keyspace: keyspace.into(),
            key: key.to_string().into(),
            value: vec![7; size].into(),
            w: Some(3),
            ..Default::default()
        }));
        for puts in puts.chunks(50) {
            simulation
                .block_on(
                    simulation
                        .client(0)
                        .call(PutManyRequest { puts: puts.to_vec(), timeout_ms: 0 }, None),
                )
                .unwrap();
        }
    }
    simulation.wait_until_settled();
    let throttle = OpsRequest {
        passive: true,
        action: OpsAction::Throttle.into(),
        bytes_per_second: Some(100_000),
        op: String::new(),
    };
    simulation.block_on(simulation.client(0).call(throttle, None)).unwrap();
    simulation
}

/// Returns the size of the records in a node's store.
fn stored_bytes(simulation: &Simulation, index: usize) -> f64 {
    let keys = DATA.iter().flat_map(|(keyspace, keys, _)| {
        (0..*keys).map(|key| simulation.stored_key(keyspace, &key.to_string()))
    });
    keys.filter_map(|key| {
        Some(
            (simulation.node(index).store.read(&key).unwrap()?.encoded_len() + key.bytes().len())
                as f64,
        )
    })
    .sum()
}

fn wait_for(simulation: &Simulation, id: &str, condition: impl Fn(&Op) -> bool) -> Op {
    eventually("the operation to advance", || {
        simulation.list_ops(0).into_iter().find(|op| op.id == id && condition(op))
    })
}

#[track_caller]
fn assert_close(reported: f64, actual: f64, tolerance: f64) {
    assert!((reported / actual - 1.0).abs() <= tolerance, "reported {reported}, actual {actual}");
}

#[test]
#[ignore = "slow; .ci/release runs this test"]
fn plan_progress_and_eta_match_the_bytes_that_move() {
    let mut simulation = start_with_data();
    let changes = vec![wrap(Change::Add(simulation.start_blank_node()))];
    let plan = simulation
        .block_on(
            simulation
                .client(0)
                .call(MakePlanRequest { changes: changes.clone(), bytes_per_second: None }, None),
        )
        .unwrap();
    let id = simulation.apply(changes, &[]).unwrap();
    let samples = [0.25, 0.5, 0.75].map(|ratio| {
        (
            wait_for(&simulation, &id, |op| op.progress_ratio() >= ratio),
            stored_bytes(&simulation, 3),
            time::now(),
        )
    });
    let done = simulation.wait_for_op(0, &id, OpState::Done);
    let total = stored_bytes(&simulation, 3);
    assert_close(plan.bytes_moved as f64, total, 0.15);
    assert_close(done.bytes_done as f64, total, 0.15);
    assert_eq!(done.copies_done, plan.keyspace_copies_moved);
    for (op, stored, _) in &samples {
        assert_eq!(op.copies_total, plan.keyspace_copies_moved);
        assert_close(op.bytes_done as f64, *stored, 0.1);
        assert_close(op.bytes_total as f64, total, 0.15);
        assert!((op.progress_ratio() - stored / total).abs() < 0.1, "{stored} of {total}: {op:?}");
    }
    for (op, _, at) in &samples[..2] {
        assert_close(op.eta_ms as f64, (time::now() - *at).as_millis() as f64, 0.3);
    }
}

#[test(slow)]
fn failed_join_stops_advancing_and_is_not_listed_as_done() {
    let mut simulation = start_with_data();
    let [first, second] = [(); 2].map(|()| vec![wrap(Change::Add(simulation.start_blank_node()))]);
    let id = simulation.apply(first, &[]).unwrap();
    let alive = wait_for(&simulation, &id, |op| op.progress_ratio() >= 0.3);
    simulation.crash(3);
    let mut stalled = wait_for(&simulation, &id, |op| op.stuck.iter().any(|it| it.node == "n4"));
    // An existing replica can also be waiting to compare its own copy with the dead node.
    stalled.stuck.retain(|it| it.node == "n4");
    assert!(
        (stalled.progress_ratio() - alive.progress_ratio()).abs() < 0.02
            && stalled.bytes_done >= alive.bytes_done,
        "{stalled:?}"
    );
    assert_eq!(
        (stalled.eta_ms, proto::op::stuck_count(&stalled)),
        (0, stalled.copies_total - stalled.copies_done),
        "{stalled:?}"
    );
    assert_eq!(
        simulation.view(0).verdict.unwrap().next,
        "start or reconnect n4; if the loss is permanent, preview the removal: \
         kvctl nodes remove n4 --dead --dry-run"
    );
    let next = simulation.apply_via(0, second, &[]).unwrap();
    assert!(next.bytes_done < alive.bytes_done / 4, "{next:?}");
    simulation.apply(vec![make_remove_change("n4", true)], &["data-loss"]).unwrap();
    let unlimited = OpsRequest { action: OpsAction::Throttle.into(), ..Default::default() };
    simulation.block_on(simulation.client(0).call(unlimited, None)).unwrap();
    simulation.wait_until_settled();
    assert_eq!(
        simulation.wait_for_op(1, &id, OpState::Cancelled).failure,
        "n4 was removed before the transfer was complete"
    );
    assert_eq!(simulation.wait_for_op(1, &next.id, OpState::Done).failure, "");
}

fn start_sparse() -> Simulation {
    let simulation = Simulation::start_in_regions(
        &Simulation::SPARSE_REGIONS,
        Duration::from_millis(20),
        choose_test_seed(),
        &[],
    );
    let keyspace = |name, mode, regions| Keyspace {
        n: 0,
        regions: parse_regions(regions),
        ..make_keyspace(name, mode)
    };
    simulation.create_keyspaces([
        keyspace("strict", Mode::Strict, "ap=3,us=3,eu=3"),
        keyspace("locks", Mode::Linearizable, "eu=3"),
    ]);
    simulation.make_sparse();
    simulation
}

fn crash_and_detect(simulation: &mut Simulation, index: usize) {
    let uid = simulation.node(index).uid;
    simulation.crash(index);
    eventually("the crash to be detected", || {
        let is_down = simulation
            .view(0)
            .nodes
            .iter()
            .any(|it| it.name == name_of(index) && it.state() == NodeState::Down);
        (is_down
            && simulation.running_nodes().iter().all(|it| !it.cluster().unwrap().is_usable(uid)))
        .then_some(())
    });
}

#[test(slow)]
fn health_summary_names_the_regions_and_keyspaces_in_which_requests_fail() {
    let mut simulation = start_sparse();
    let (mut rng, mut victims) = (Rng::new(choose_test_seed()), vec![1, 2, 4, 5, 7, 8, 9]);
    for _ in 0..4 {
        crash_and_detect(&mut simulation, victims.swap_remove(rng.below(victims.len())));
        let (view, mut failing) = (simulation.view(0), BTreeSet::new());
        for (region, via) in view.regions.iter().zip([0, 6, 3]) {
            for keyspace in ["default", "strict", "locks"] {
                let mut keys = (0..60).map(|key| format!("{via}-{key}"));
                let fails = keys.any(|key| {
                    simulation.put(via, keyspace, &key, None).is_err()
                        || simulation.exists(via, keyspace, &key, None).is_err()
                });
                assert_eq!(
                    region.failing_keyspaces.iter().any(|it| it == keyspace),
                    fails,
                    "{keyspace} in {}: {:?}",
                    region.name,
                    view.verdict
                );
                failing.extend(fails.then_some(region.name.as_str()));
            }
        }
        let verdict = view.verdict.as_ref().unwrap();
        assert_eq!(verdict.level() == Level::Critical, !failing.is_empty());
        let sentences = || verdict.impact.split(['.', ';']);
        let is_in = |sentence: &str, region| sentence.split([' ', ',']).any(|word| word == region);
        for region in ["ap", "eu", "us"] {
            let is_named = |word| sentences().any(|it| it.contains(word) && is_in(it, region));
            assert!(!(is_named(" unaffected") && failing.contains(region)), "{}", verdict.impact);
            assert_eq!(
                is_named(" fail in ") || is_named(" affect clients in "),
                failing.contains(region),
                "{}",
                verdict.impact
            );
        }
    }
}

#[test]
fn lag_matches_the_writes_that_are_missing() {
    const DOWN: usize = 8;
    let mut simulation = start_sparse();
    crash_and_detect(&mut simulation, DOWN);
    let (mut missing, mut first_at_ms) = (Vec::new(), None);
    for key in (0..60).map(|key| key.to_string()) {
        if simulation.preference_list("strict", &key)[..9].contains(&DOWN) {
            first_at_ms.get_or_insert(time::now_ms());
            missing.push(simulation.stored_key("strict", &key));
        }
        simulation.put(6, "strict", &key, None).unwrap();
    }
    let lagging = |simulation: &Simulation| {
        Vec::from_iter(
            simulation
                .view(0)
                .nodes
                .into_iter()
                .filter_map(|it| Some((it.name, it.lag.filter(|lag| lag.since_ms > 0)?))),
        )
    };
    let (name, lag) = eventually("every missing write to be reported", || {
        let mut nodes = lagging(&simulation);
        nodes.pop().filter(|(_, lag)| nodes.is_empty() && lag.keys == missing.len() as u64)
    });
    assert_eq!(name, name_of(DOWN));
    assert!(lag.since_ms.abs_diff(first_at_ms.unwrap()) < 1000, "{lag:?}");
    simulation.restart(DOWN);
    eventually("the lag to clear", || lagging(&simulation).is_empty().then_some(()));
    assert!(missing.iter().all(|key| simulation.node(DOWN).store.read(key).unwrap().is_some()));
}

/// n1 learns through n2 that n3 is up, but not that its disk is full.
#[test]
fn restarted_node_does_not_report_ok_before_every_member_has_reported() {
    let mut simulation = Simulation::start(3, choose_test_seed(), &[]);
    simulation.crash(0);
    simulation.machines[2].storage.disk.set_full(true);
    eventually("n2 to report the full disk", || {
        let _ = simulation.put(2, "default", "key", None);
        simulation.view(1).verdict.unwrap().headline.contains("disk is full").then_some(())
    });
    simulation.cut_one_way(&[0], &[2]);
    simulation.cut_one_way(&[2], &[0]);
    simulation.restart(0);
    tests::assert_throughout(Duration::from_secs(15), || {
        let verdict = simulation.view(0).verdict.unwrap();
        assert_ne!(verdict.level(), Level::Ok, "{verdict:?}");
    });
}

/// Restarts `nodes` together, and checks that n1 does not report `OK` afterward.
fn assert_not_ok_after_restart(simulation: &mut Simulation, nodes: &[usize]) {
    nodes.iter().for_each(|node| simulation.crash(*node));
    nodes.iter().for_each(|node| simulation.restart(*node));
    tests::assert_throughout(Duration::from_secs(15), || {
        let verdict = simulation.view(0).verdict.unwrap();
        assert_ne!(verdict.level(), Level::Ok, "after restarting {nodes:?}: {verdict:?}");
    });
}

#[test(slow)]
fn restarted_node_does_not_report_ok_while_a_joining_member_is_down() {
    let mut simulation = Simulation::start(12, choose_test_seed(), &[]);
    simulation.make_sparse();
    let member = simulation.start_blank_node();
    simulation.apply(vec![wrap(Change::Add(member))], &[]).unwrap();
    simulation.crash(12);
    time::sleep(Duration::from_secs(20));

    assert_not_ok_after_restart(&mut simulation, &[0]);
    assert_not_ok_after_restart(&mut simulation, &Vec::from_iter(0..12));
}

/// n1 receives no heartbeats from the member, and its suspicion timeout starts again after a restart.
#[test(slow)]
fn restarted_node_does_not_report_ok_while_a_member_that_is_not_its_neighbor_is_down() {
    const NODES: usize = 24;
    let regions = Vec::from_iter(["ap", "eu", "us"].into_iter().cycle().take(NODES));
    let round_trip = Duration::from_millis(20);
    let mut simulation =
        Simulation::start_in_regions(&regions, round_trip, choose_test_seed(), &[]);
    simulation.make_sparse();
    let neighbors = Arc::clone(&simulation.node(0).cluster().unwrap().neighbors);
    let down = (1..NODES).find(|node| !neighbors.contains(&simulation.node(*node).uid)).unwrap();
    simulation.crash(down);
    time::sleep(Duration::from_secs(20));

    assert_not_ok_after_restart(&mut simulation, &[0]);
    let running = Vec::from_iter((0..NODES).filter(|node| *node != down));
    assert_not_ok_after_restart(&mut simulation, &running);
}

/// A node extends its timeouts after a pause, so it is slow to detect the hung member.
#[test(slow)]
fn resumed_node_does_not_report_ok_while_a_linked_member_that_is_not_its_neighbor_hangs() {
    const NODES: usize = 24;
    let regions = Vec::from_iter(["ap", "eu", "us"].into_iter().cycle().take(NODES));
    let round_trip = Duration::from_millis(20);
    let simulation = Simulation::start_in_regions(&regions, round_trip, choose_test_seed(), &[]);
    simulation.make_sparse();
    time::sleep(Duration::from_secs(10));
    let find_linked_member = |observer: usize| {
        let cluster = simulation.node(observer).cluster().unwrap();
        let is_linked =
            |uid| !cluster.neighbors.contains(&uid) && cluster.peers[&uid].is_connected();
        (0..NODES).find(|node| *node != observer && is_linked(simulation.node(*node).uid))
    };
    let pairs = (0..NODES).filter_map(|observer| Some((observer, find_linked_member(observer)?)));
    let pairs = Vec::from_iter(pairs.take(6));
    assert!(!pairs.is_empty());
    let process = |index: usize| simulation.machines[index].running().unwrap().process.clone();

    for (observer, hung) in pairs {
        // The member's last message waits in the observer's socket, so the link appears to work.
        process(hung).pause();
        let cluster = simulation.node(observer).cluster().unwrap();
        cluster.peers[&simulation.node(hung).uid].heartbeat_due.notify_one();
        time::sleep(Duration::from_millis(100));
        process(observer).pause();
        process(hung).resume();
        time::sleep(Duration::from_millis(100));
        process(hung).pause();
        time::sleep(Duration::from_secs(20));

        process(observer).resume();
        tests::assert_throughout(Duration::from_secs(10), || {
            let verdict = simulation.view(observer).verdict.unwrap();
            assert_ne!(verdict.level(), Level::Ok, "{verdict:?}");
        });

        process(hung).resume();
        eventually("the cluster to recover", || {
            (simulation.view(observer).verdict.unwrap().level() == Level::Ok).then_some(())
        });
    }
}

/// The last heartbeats of the other nodes wait in n1's sockets until it resumes.
#[test]
fn node_that_resumes_does_not_mistake_old_heartbeats_for_new_ones() {
    let simulation = Simulation::start(3, choose_test_seed(), &["--repair-every", "5s"]);
    let process = |index: usize| simulation.machines[index].running().unwrap().process.clone();
    time::sleep(Duration::from_secs(10));
    process(0).pause();
    time::sleep(Duration::from_secs(2));
    (1..3).for_each(|index| process(index).pause());
    let paused_at_ms = time::now_ms();
    time::sleep(Duration::from_secs(20));

    process(0).resume();
    let view = simulation.view(0);
    assert_ne!(view.verdict.unwrap().level(), Level::Ok);
    for node in &view.nodes[1..] {
        assert!(node.stats_at_ms <= paused_at_ms, "{} has new statistics", node.name);
        assert!(node.lag.as_ref().unwrap().checked_at_ms <= paused_at_ms);
    }
}

/// In a sparse cluster, a starting node assumes that all members are up.
#[test]
fn restarted_node_does_not_report_nodes_as_safe_to_stop_before_it_knows_of_failures() {
    let mut simulation = Simulation::start(10, choose_test_seed(), &[]);
    simulation.create_keyspaces([make_keyspace("strict", Mode::Strict)]);
    simulation.make_sparse();
    let list_safe = |simulation: &Simulation, via: usize| {
        let request = GetSafetyRequest::default();
        let reply = simulation.block_on(simulation.client(via).admin().get_safety(request));
        let safe = reply.unwrap().into_inner().nodes.into_iter().filter(|node| node.safe);
        BTreeSet::from_iter(safe.map(|node| node.node))
    };
    simulation.crash(9);
    time::sleep(Duration::from_secs(15));
    let expected = list_safe(&simulation, 1);

    simulation.crash(0);
    simulation.restart(0);
    tests::assert_throughout(Duration::from_secs(15), || {
        let mut safe = list_safe(&simulation, 0);
        safe.remove("n10"); // it has stopped already
        assert!(safe.is_subset(&expected), "{safe:?} is not within {expected:?}");
    });
}
