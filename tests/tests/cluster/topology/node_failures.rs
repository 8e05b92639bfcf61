//! Temporary and permanent node failures during rebalancing.

use proto::client::Client;
use proto::v1::LayoutView;
use tests::eventually;
use tests::process::{Cluster, ok, run};
use tests::scenario::{Ended, prepare};
use tests::topology::{
    add, all_answered, change, exits, get, has_member, json, key, plan, put, remove, replace, slow,
    throttle, try_apply, try_plan, wait_until_done, wait_until_percent, wait_until_settled,
};

#[test(long)]
fn a_joiner_that_dies_for_good_is_removed() {
    let mut scenario = slow(3, (3, 2, 2));
    let new = scenario.cluster.more();
    let client = scenario.cluster.client(0);
    let change_it = add(&scenario.cluster.nodes[new], "", 0);
    let added = change(&scenario.cluster, &client, vec![change_it]);
    wait_until_percent(&scenario.cluster, &client, &added.id, 25);
    scenario.cluster.nodes[new].kill();
    let mut dead = scenario.cluster.forget("n4");
    scenario.cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    let plan = plan(&scenario.cluster, &client, vec![remove("n4", true)]);
    assert_eq!(plan.forces, [""; 0], "W others have all it acknowledged: {:?}", plan.warnings);
    let removed = try_apply(&scenario.cluster, &client, &plan, &[]).unwrap();
    throttle(&scenario.cluster, &client, 0);
    for op in [&removed, &added] {
        wait_until_done(&scenario.cluster, &client, &op.id);
    }
    wait_until_settled(&scenario.cluster, "three nodes", |layout| layout.members.len() == 3);
    dead.try_start(); // it may have ended by then
    assert_eq!(dead.wait_for_end().code(), Some(0), "{}", dead.log());
    scenario.pass(50);
    all_answered(&scenario.end());
}

#[test(long)]
fn an_old_owner_that_dies_for_good_is_removed() {
    let mut scenario = slow(3, (3, 2, 2));
    let new = scenario.cluster.more();
    let change_it = add(&scenario.cluster.nodes[new], "", 0);
    let added = change(&scenario.cluster, &scenario.cluster.client(1), vec![change_it]);
    let client = scenario.cluster.client(1);
    wait_until_percent(&scenario.cluster, &client, &added.id, 25);
    scenario.cluster.nodes[0].kill();
    drop(scenario.cluster.forget("n1"));
    scenario.cluster.wait_until_up(0, &["n2", "n3", "n4"]);
    let plan = plan(&scenario.cluster, &client, vec![remove("n1", true)]);
    assert_eq!(plan.forces, [""; 0], "W others have all it acknowledged: {:?}", plan.warnings);
    let removed = try_apply(&scenario.cluster, &client, &plan, &[]).unwrap();
    throttle(&scenario.cluster, &client, 0);
    for op in [&removed, &added] {
        wait_until_done(&scenario.cluster, &client, &op.id);
    }
    let three = |layout: &LayoutView| layout.members.len() == 3 && !has_member(layout, "n1");
    wait_until_settled(&scenario.cluster, "n4 in the place of n1", three);
    scenario.pass(50);
    all_answered(&scenario.end());
}

/// A node that is leaving dies for good on its way: removed a second time, as dead.
#[test(long)]
fn a_leaver_that_dies_for_good_is_removed() {
    let mut scenario = slow(4, (3, 2, 2));
    let client = scenario.cluster.client(0);
    let leaving = change(&scenario.cluster, &client, vec![remove("n4", false)]);
    wait_until_percent(&scenario.cluster, &client, &leaving.id, 25);
    scenario.cluster.nodes[3].kill();
    drop(scenario.cluster.forget("n4"));
    eventually("n4 to be down", || {
        let plan = try_plan(&scenario.cluster, &client, vec![remove("n4", true)]).ok()?;
        try_apply(&scenario.cluster, &client, &plan, &[]).ok()
    });
    throttle(&scenario.cluster, &client, 0);
    wait_until_done(&scenario.cluster, &client, &leaving.id);
    wait_until_settled(&scenario.cluster, "three nodes", |layout| layout.members.len() == 3);
    scenario.pass(50);
    all_answered(&scenario.end());
}

/// Nobody asks for anything while it leaves, so nothing delays its end.
#[test(long)]
fn who_leaves_an_idle_cluster_has_told_the_others_that_it_has() {
    let mut cluster = Cluster::start_with(5, prepare);
    for name in ["n5", "n4"] {
        let leave = ["nodes", "remove", name, "--yes", "--timeout", "60s", "-o", "json"];
        exits(&run(cluster.kvctl_via(0, &leave)), 0);
        let left = ["nodes", "wait", name, "--for", "left", "--timeout", "60s"];
        exits(&run(cluster.kvctl_via(0, &left)), 0);
        assert_eq!(cluster.forget(name).wait_for_end().code(), Some(0));
    }
    wait_until_settled(&cluster, "three nodes", |layout| layout.members.len() == 3);
}

/// With `--w 1` a write may be on one node alone. It counts like any other: a copy that has not got it
/// is none, and a plan that takes this node away says so.
#[test(long)]
fn what_one_node_alone_acknowledged_is_found_after_a_join_and_named_in_a_plan() {
    const KEYS: usize = 200;
    // Nothing but the moves brings anybody what it lacks.
    let mut cluster = Cluster::blank_with(3, |node| {
        node.env.push(("KVD_REPAIR_EVERY", "off".into()));
    });
    let members = cluster.nodes[..2].iter().map(|node| format!("{}={}", node.name, node.address));
    let members: Vec<String> = members.collect();
    ok(cluster.kvctl(&["cluster", "init", "--name", "test", "--yes"]).args_of(&members));
    let two_of_two = ["--n", "2", "--r", "2", "--w", "2"];
    let create = ["keyspaces", "create", "both", "--mode", "strict"];
    ok(cluster.kvctl_via(0, &[&create[..], &two_of_two].concat()));
    cluster.nodes[0].kill();
    let client = cluster.client(1);
    for i in 0..KEYS {
        put(&cluster, &client, "both", (&key(i), b"v".to_vec()), Some(1)).unwrap();
    }
    ok(cluster.kvctl_via(1, &["hints", "drop", "--for", "n1", "--node", "n2", "--yes"]));
    eventually("no hint to be left", || {
        let list = ["hints", "list", "--node", "n2", "-o", "json"];
        let hints = json(&ok(cluster.kvctl_via(1, &list)));
        hints["data"].as_array()?.iter().all(|hint| hint["keys"] == "0").then_some(())
    });
    cluster.nodes[0].start();
    cluster.wait_until_up(1, &["n1", "n2"]);

    // Were it to die now, all of it would go with it.
    cluster.nodes[1].kill();
    let client = cluster.client(0);
    let replaced = || vec![replace("n2", &cluster.nodes[2], true)];
    let lossy = eventually("n2 to be away", || try_plan(&cluster, &client, replaced()).ok());
    assert_eq!(lossy.forces, ["data-loss"], "{:?}", lossy.warnings);
    let of_both = lossy.losses.iter().find(|loss| loss.keyspace == "both").unwrap();
    assert_eq!((of_both.partitions, of_both.thin), (0, 256), "{:?}", lossy.warnings);
    let said = lossy.warnings.join("; ");
    assert!(said.contains("n1") && said.contains("what only n2 has is lost"), "{said}");
    cluster.nodes[1].start();
    cluster.wait_until_up(0, &["n1", "n2"]);

    let added = change(&cluster, &client, vec![add(&cluster.nodes[2], "", 0)]);
    wait_until_done(&cluster, &client, &added.id);
    all_found(&cluster, KEYS);

    // Once all have compared, nothing goes with it.
    ok(cluster.kvctl(&["repair", "start"]));
    eventually("n1 to be known to lack nothing", || {
        let hints = json(&ok(cluster.kvctl(&["hints", "list", "-o", "json"])));
        hints["data"].as_array()?.is_empty().then_some(())
    });
    cluster.nodes[1].kill();
    let removed = || vec![remove("n2", true)];
    let plan = eventually("n2 to be away", || try_plan(&cluster, &client, removed()).ok());
    assert_eq!(plan.forces, [""; 0], "{:?}", plan.warnings);
}

/// Of the keyspace `both`, whichever node is asked.
fn all_found(cluster: &Cluster, count: usize) {
    let clients: Vec<Client> = (0..cluster.nodes.len()).map(|via| cluster.client(via)).collect();
    let is_missed = |i: &usize| {
        let found = get(cluster, &clients[i % clients.len()], "both", &key(*i), Some(2)).unwrap();
        found != [b"v".to_vec()]
    };
    let missed: Vec<usize> = (0..count).filter(is_missed).collect();
    assert!(missed.is_empty(), "R+W>N, and {} of {count} are not found", missed.len());
}

/// An owner is killed while copies move, and comes back.
fn an_owner_is_killed_and_comes_back(nodes: usize, quorum: (u32, u32, u32)) -> Ended {
    let mut scenario = slow(nodes, quorum);
    let new = scenario.cluster.more();
    let change_it = add(&scenario.cluster.nodes[new], "", 0);
    let client = scenario.cluster.client(1);
    let added = change(&scenario.cluster, &client, vec![change_it]);
    wait_until_percent(&scenario.cluster, &client, &added.id, 25);
    scenario.cluster.nodes[0].kill();
    scenario.pass(100);
    throttle(&scenario.cluster, &client, 0);
    scenario.pass(100);
    scenario.cluster.nodes[0].start();
    wait_until_done(&scenario.cluster, &client, &added.id);
    scenario.pass(50);
    scenario.end()
}

#[test(long)]
fn five_three_three_while_an_owner_is_killed() {
    all_answered(&an_owner_is_killed_and_comes_back(5, (5, 3, 3)));
}

#[test(long)]
fn two_two_one_while_an_owner_is_killed() {
    // R = N: gets of what the dead one holds fail while it is dead. What is answered is right.
    an_owner_is_killed_and_comes_back(3, (2, 2, 1));
}

/// W = N: a dead owner holds the change up, and nothing else.
#[test(long)]
fn three_one_three_while_an_owner_is_killed() {
    an_owner_is_killed_and_comes_back(3, (3, 1, 3));
}
