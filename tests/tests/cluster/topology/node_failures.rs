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
    assert_eq!(plan.forces, [""; 0], "other nodes have all of its acknowledged writes: {:?}", plan.warnings);
    let removed = try_apply(&scenario.cluster, &client, &plan, &[]).unwrap();
    throttle(&scenario.cluster, &client, 0);
    for op in [&removed, &added] {
        wait_until_done(&scenario.cluster, &client, &op.id);
    }
    wait_until_settled(&scenario.cluster, "three nodes", |layout| layout.members.len() == 3);
    dead.try_start(); // the node may exit during startup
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
    assert_eq!(plan.forces, [""; 0], "other nodes have all of its acknowledged writes: {:?}", plan.warnings);
    let removed = try_apply(&scenario.cluster, &client, &plan, &[]).unwrap();
    throttle(&scenario.cluster, &client, 0);
    for op in [&removed, &added] {
        wait_until_done(&scenario.cluster, &client, &op.id);
    }
    let three = |layout: &LayoutView| layout.members.len() == 3 && !has_member(layout, "n1");
    wait_until_settled(&scenario.cluster, "n4 instead of n1", three);
    scenario.pass(50);
    all_answered(&scenario.end());
}

/// A node fails permanently while it is leaving, and is removed a second time as a dead node.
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

/// There are no requests while the node leaves, so nothing delays its exit.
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

/// With `--w 1`, a write may exist on a single node. Transfers must still include it, and a plan
/// that removes that node must warn about losing it.
#[test(long)]
fn what_one_node_alone_acknowledged_is_found_after_a_join_and_named_in_a_plan() {
    const KEYS: usize = 200;
    // Anti-entropy is off, so only transfers can copy data.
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
    eventually("all hints to be dropped", || {
        let list = ["hints", "list", "--node", "n2", "-o", "json"];
        let hints = json(&ok(cluster.kvctl_via(1, &list)));
        hints["data"].as_array()?.iter().all(|hint| hint["keys"] == "0").then_some(())
    });
    cluster.nodes[0].start();
    cluster.wait_until_up(1, &["n1", "n2"]);

    // If n2 failed now, all of this data would be lost.
    cluster.nodes[1].kill();
    let client = cluster.client(0);
    let replaced = || vec![replace("n2", &cluster.nodes[2], true)];
    let lossy = eventually("n2 to be down", || try_plan(&cluster, &client, replaced()).ok());
    assert_eq!(lossy.forces, ["data-loss"], "{:?}", lossy.warnings);
    let of_both = lossy.losses.iter().find(|loss| loss.keyspace == "both").unwrap();
    assert_eq!((of_both.partitions, of_both.thin), (0, 256), "{:?}", lossy.warnings);
    let said = lossy.warnings.join("; ");
    assert!(said.contains("n1") && said.contains("writes stored only on n2 will be lost"), "{said}");
    cluster.nodes[1].start();
    cluster.wait_until_up(0, &["n1", "n2"]);

    let added = change(&cluster, &client, vec![add(&cluster.nodes[2], "", 0)]);
    wait_until_done(&cluster, &client, &added.id);
    all_found(&cluster, KEYS);

    // After anti-entropy has run, removing n2 loses nothing.
    ok(cluster.kvctl(&["repair", "start"]));
    eventually("n1 to be reported as in sync", || {
        let hints = json(&ok(cluster.kvctl(&["hints", "list", "-o", "json"])));
        hints["data"].as_array()?.is_empty().then_some(())
    });
    cluster.nodes[1].kill();
    let removed = || vec![remove("n2", true)];
    let plan = eventually("n2 to be down", || try_plan(&cluster, &client, removed()).ok());
    assert_eq!(plan.forces, [""; 0], "{:?}", plan.warnings);
}

/// Asserts that every key in the keyspace `both` can be read, rotating through the nodes.
fn all_found(cluster: &Cluster, count: usize) {
    let clients: Vec<Client> = (0..cluster.nodes.len()).map(|via| cluster.client(via)).collect();
    let is_missed = |i: &usize| {
        let found = get(cluster, &clients[i % clients.len()], "both", &key(*i), Some(2)).unwrap();
        found != [b"v".to_vec()]
    };
    let missed: Vec<usize> = (0..count).filter(is_missed).collect();
    assert!(missed.is_empty(), "{} of {count} keys are missing although R + W > N", missed.len());
}

/// Kills a source replica during rebalancing and restarts it later.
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
    // With R = N, gets of the dead node's keys fail while it is down. Successful responses must
    // still be correct.
    an_owner_is_killed_and_comes_back(3, (2, 2, 1));
}

/// With W = N, a dead replica delays the change but has no other effect on it.
#[test(long)]
fn three_one_three_while_an_owner_is_killed() {
    an_owner_is_killed_and_comes_back(3, (3, 1, 3));
}
