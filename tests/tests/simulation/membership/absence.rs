//! Tests that operations complete without absent nodes, and that those nodes catch up.

use crate::simulation::harness::admin::wrap;
use crate::simulation::{Simulation, make_keyspace, name_of};
use proto::v1::change::Change as Kind;
use proto::v1::{ClusterSettings, Keyspace, Mode, OpState};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::topology::{make_remove_change, make_weight_change};
use tests::{eventually, time};

const DOWN: usize = 4;

#[test(long)]
fn join_and_removal_complete_with_a_node_down() {
    let mut simulation = Simulation::start(5, choose_test_seed(), &[]);
    let one = Keyspace { r: 1, w: 1, ..make_keyspace("one", Mode::Strict) };
    simulation.create_keyspaces([one, make_keyspace("locks", Mode::Linearizable)]);
    let filled = ["default", "one", "locks"].map(|keyspace| (keyspace, simulation.fill(keyspace)));
    simulation.crash(DOWN);
    simulation.wait_until_connected();
    for change in [wrap(Kind::Add(simulation.start_blank_node())), make_remove_change("n2", false)]
    {
        let warnings = simulation.plan_warnings(change.clone());
        assert!(warnings.iter().all(|it| !it.contains("stays pending")), "{warnings:?}");
        let took = simulation.complete(change);
        assert!(took < Duration::from_secs(30), "{took:?}");
    }
    simulation.restart(DOWN);
    eventually("the deferred moves", || {
        let nodes = simulation.view(0).nodes;
        nodes.iter().all(|it| (it.share_ratio / it.fair_ratio - 1.0).abs() < 0.03).then_some(())
    });
    for (keyspace, keys) in filled {
        assert!(keys.iter().all(|key| simulation.exists(DOWN, keyspace, key, None).unwrap()));
        simulation.wait_for_copies(keyspace, &keys);
    }
}

#[test(slow)]
fn forty_changes_complete_and_truncated_data_is_reclaimed() {
    let mut simulation = Simulation::start(5, choose_test_seed(), &[]);
    let keys =
        Vec::from_iter(simulation.fill("default").iter().map(|it| simulation.stored_key("", it)));
    simulation.crash(DOWN);
    simulation.wait_until_connected();
    for round in 0..20 {
        simulation.complete(make_weight_change("n1", 2 - round % 2));
        simulation.complete(wrap(Kind::TruncateKeyspace("default".into())));
    }
    let is_reclaimed = |simulation: &Simulation| {
        keys.iter().all(|key| simulation.count_copies(key) == 0).then_some(())
    };
    eventually("the live nodes to reclaim the data", || is_reclaimed(&simulation));
    simulation.restart(DOWN);
    eventually("the returning node to reclaim the data", || is_reclaimed(&simulation));
}

#[test(long)]
fn node_returns_after_all_of_its_peers_were_replaced() {
    let mut simulation = Simulation::start(3, choose_test_seed(), &[]);
    let keys = simulation.fill("default");
    simulation.crash(2);
    simulation.wait_until_connected();
    for (old, via) in [(1, 0), (0, 3)] {
        let with = Some(simulation.start_blank_node());
        let replace =
            Kind::Replace(proto::v1::ReplaceNode { node: name_of(old), with, dead: false });
        let op = simulation.apply_via(via, vec![wrap(replace)], &[]).unwrap();
        simulation.wait_for_op(via, &op.id, OpState::Done);
    }
    eventually("the old nodes to exit", || (simulation.running_nodes().len() == 2).then_some(()));
    simulation.restart(2);
    simulation.wait_until_connected();
    assert!(keys.iter().all(|key| simulation.exists(2, "default", key, Some(3)).unwrap()));
}

#[test(long)]
fn join_completes_while_another_region_is_cut_off() {
    let regions = ["eu", "eu", "eu", "eu", "us", "us", "us"];
    let mut simulation =
        Simulation::start_in_regions(&regions, Duration::from_millis(80), choose_test_seed(), &[]);
    simulation.configure(ClusterSettings { fallbacks_max: Some(1), ..Default::default() });
    let member = simulation.start_blank_node_in("eu");
    simulation.split(&[4, 5, 6]);
    let keys = simulation.fill("default");
    let took = simulation.complete(wrap(Kind::Add(member)));
    assert!(took < Duration::from_secs(45), "{took:?}");
    simulation.wait_for_copies("default", &keys);
    simulation.put(4, "default", "remote", None).unwrap();
    let warnings =
        simulation.plan_warnings(wrap(Kind::TruncateKeyspace("default".into()))).join("; ");
    assert!(
        warnings.contains("stays pending") && warnings.contains("will be discarded"),
        "{warnings}"
    );
    simulation.network.heal();
    let remote = simulation.stored_key("default", "remote");
    eventually("the remote write to arrive", || {
        (simulation.count_copies(&remote) == 6).then_some(())
    });
}

#[test]
fn blocked_truncation_does_not_delay_later_operations() {
    let mut simulation = Simulation::start(5, choose_test_seed(), &[]);
    simulation.create_keyspaces([Keyspace { r: 1, w: 3, ..make_keyspace("all", Mode::Strict) }]);
    simulation.crash(DOWN);
    simulation.wait_until_connected();
    let blocked =
        simulation.apply(vec![wrap(Kind::TruncateKeyspace("all".into()))], &["data-loss"]).unwrap();
    simulation.complete(wrap(Kind::CreateKeyspace(make_keyspace("new", Mode::Strict))));
    simulation.wait_for_op(0, &blocked, OpState::Running);
}

#[test(long)]
fn undecided_value_cannot_replace_a_later_one_after_its_partition_has_moved_twice() {
    let mut simulation = Simulation::start(6, choose_test_seed(), &[]);
    simulation.create_keyspaces([make_keyspace("locks", Mode::Linearizable)]);
    let is_suitable = |key: &String| {
        let replicas = simulation.preference_list("locks", key);
        replicas[0] == DOWN && !replicas[..3].contains(&0)
    };
    let key = (0..).map(|number| format!("key{number}")).find(is_suitable).unwrap();
    let (stored, replicas) =
        (simulation.stored_key("locks", &key), simulation.preference_list("locks", &key));
    // The ballot is a day ahead, and only the proposer accepts its value.
    simulation.machines.iter_mut().for_each(|it| it.set_clock_offset(86_400_000));
    time::sleep(Duration::from_secs(30));
    replicas[1..3].iter().for_each(|it| {
        simulation.network.delay(
            crate::simulation::ip_of(*it),
            crate::simulation::ip_of(DOWN),
            Duration::from_millis(300),
        )
    });
    let put = proto::v1::PutRequest {
        keyspace: "locks".into(),
        key: key.clone().into(),
        value: "undecided".into(),
        ..Default::default()
    };
    let mut kv = simulation.client(DOWN).kv();
    let request = tokio::spawn(async move { kv.put(put).await });
    time::sleep(Duration::from_millis(200));
    simulation.cut_one_way(&[DOWN], &replicas[1..3]);
    simulation.block_on(request).unwrap().unwrap_err();
    assert!(simulation.node(DOWN).store.read(&stored).unwrap().unwrap().has_value(0));
    simulation.machines.iter_mut().for_each(|it| it.set_clock_offset(0));
    simulation.crash_until_out(DOWN);
    replicas[1..3]
        .iter()
        .for_each(|it| _ = simulation.complete(make_remove_change(&name_of(*it), false)));
    assert!(!simulation.exists(0, "locks", &key, None).unwrap());
    simulation.put(0, "locks", &key, None).unwrap();

    simulation.network.heal();
    simulation.restart(DOWN);
    eventually("the stale copy to be dropped", || {
        simulation.node(DOWN).store.read(&stored).unwrap().is_none().then_some(())
    });
    let get = proto::v1::GetRequest {
        keyspace: "locks".into(),
        key: key.into(),
        r: Some(3),
        ..Default::default()
    };
    assert_eq!(
        simulation.block_on(simulation.client(0).kv().get(get)).unwrap().get_ref().siblings[0]
            .value,
        "value"
    );
}
