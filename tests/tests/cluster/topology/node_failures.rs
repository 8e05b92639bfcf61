//! Tests for temporary and permanent node failures during rebalancing.

use proto::client::Client;
use proto::v1::LayoutView;
use tests::eventually;
use tests::process::{Cluster, run, run_ok};
use tests::scenario::{
    Quorum, assert_no_failed_requests, configure_fast_repair, start_throttled_scenario,
};
use tests::topology::{
    apply_changes, assert_exit_code, format_test_key, get, has_member, make_add_change,
    make_remove_change, make_replace_change, parse_json_output, put, request_plan,
    set_transfer_rate_limit, try_apply_plan, try_request_plan, wait_until_op_done,
    wait_until_settled, wait_until_transfer_percent,
};

#[test(long)]
#[ignore = "slow; .ci/release runs this test"]
fn permanently_failed_source_replica_can_be_removed() {
    let mut scenario = start_throttled_scenario(3, Quorum::DEFAULT);
    let new = scenario.cluster.start_spare_node();
    let node_change = make_add_change(&scenario.cluster.nodes[new], "", 0);
    let added = apply_changes(&scenario.cluster, &scenario.cluster.client(1), vec![node_change]);
    let client = scenario.cluster.client(1);
    wait_until_transfer_percent(&scenario.cluster, &client, &added.id, 25);
    scenario.cluster.nodes[0].kill();
    drop(scenario.cluster.take_node("n1"));
    scenario.cluster.wait_until_up(0, &["n2", "n3", "n4"]);
    let plan = request_plan(&scenario.cluster, &client, vec![make_remove_change("n1", true)]);
    assert_eq!(
        plan.forces, [""; 0],
        "removal must not require force, because other nodes have all acknowledged writes: {:?}",
        plan.warnings
    );
    let removed = try_apply_plan(&scenario.cluster, &client, &plan, &[]).unwrap();
    set_transfer_rate_limit(&scenario.cluster, &client, 0);
    for op in [&removed, &added] {
        wait_until_op_done(&scenario.cluster, &client, &op.id);
    }
    let three = |layout: &LayoutView| layout.members.len() == 3 && !has_member(layout, "n1");
    wait_until_settled(&scenario.cluster, "n4 instead of n1", three);
    scenario.run_operations(50);
    assert_no_failed_requests(&scenario.finish());
}

/// A leaving node must notify its peers before it shuts down. The test uses an idle cluster, where
/// no in-flight requests delay the node's exit.
#[test(long)]
fn node_leaving_an_idle_cluster_notifies_peers_before_it_exits() {
    let mut cluster = Cluster::start_with(5, configure_fast_repair);
    for name in ["n5", "n4"] {
        let leave = ["nodes", "remove", name, "--yes", "--timeout", "60s", "-o", "json"];
        assert_exit_code(&run(cluster.kvctl_via(0, &leave)), 0);
        let left = ["nodes", "wait", name, "--for", "left", "--timeout", "60s"];
        assert_exit_code(&run(cluster.kvctl_via(0, &left)), 0);
        assert_eq!(cluster.take_node(name).wait_for_exit().code(), Some(0));
    }
    wait_until_settled(&cluster, "three nodes", |layout| layout.members.len() == 3);
}

/// With `--w 1`, a write may exist on only one node. Rebalancing must still transfer that write,
/// and a plan that removes the node must warn about data loss.
#[test(long)]
fn single_replica_writes_survive_a_join_and_are_reported_in_plans() {
    const KEYS: usize = 200;
    // Anti-entropy is off, so only transfers can copy data.
    let mut cluster = Cluster::start_blank_with(3, |node| {
        node.env.push(("KVD_REPAIR_EVERY", "off".into()));
    });
    let members = cluster.nodes[..2].iter().map(|node| format!("{}={}", node.name, node.address));
    let members: Vec<String> = members.collect();
    run_ok(
        cluster
            .kvctl(&["cluster", "init", "--name", "test", "--n", "2", "--yes"])
            .with_args(&members),
    );
    let two_of_two = ["--n", "2", "--r", "2", "--w", "2"];
    let create = ["keyspaces", "create", "both", "--mode", "strict"];
    run_ok(cluster.kvctl_via(0, &[&create[..], &two_of_two].concat()));
    cluster.nodes[0].kill();
    let client = cluster.client(1);
    for i in 0..KEYS {
        put(&cluster, &client, "both", &format_test_key(i), b"v".to_vec(), Some(1)).unwrap();
    }
    run_ok(cluster.kvctl_via(
        1,
        &["hints", "drop", "--for", "n1", "--node", "n2", "--yes", "--force=data-loss"],
    ));
    eventually("all hints to be dropped", || {
        let list = ["hints", "list", "--node", "n2", "-o", "json"];
        let hints = parse_json_output(&run_ok(cluster.kvctl_via(1, &list)));
        hints["data"].as_array()?.iter().all(|hint| hint["keys"] == "0").then_some(())
    });
    cluster.nodes[0].start();
    cluster.wait_until_up(1, &["n1", "n2"]);

    // If n2 failed now, all of this data would be lost.
    cluster.nodes[1].kill();
    let client = cluster.client(0);
    let replaced = || vec![make_replace_change("n2", &cluster.nodes[2], true)];
    let lossy =
        eventually("n2 to be down", || try_request_plan(&cluster, &client, replaced()).ok());
    assert_eq!(lossy.forces, ["data-loss"], "{:?}", lossy.warnings);
    let of_both = lossy.losses.iter().find(|loss| loss.keyspace == "both").unwrap();
    assert_eq!((of_both.partitions, of_both.thin), (0, 256), "{:?}", lossy.warnings);
    let warnings = lossy.warnings.join("; ");
    assert!(
        warnings.contains("n1") && warnings.contains("writes stored only on n2 will be lost"),
        "{warnings}"
    );
    // Until n2 is declared down, it is still reported as up although it has no link.
    cluster.wait_until_up(0, &["n1"]);
    cluster.nodes[1].start();
    cluster.wait_until_up(0, &["n1", "n2"]);

    let added = apply_changes(&cluster, &client, vec![make_add_change(&cluster.nodes[2], "", 0)]);
    wait_until_op_done(&cluster, &client, &added.id);
    assert_all_keys_readable(&cluster, KEYS);

    // After anti-entropy has run, removing n2 loses nothing.
    run_ok(cluster.kvctl(&["repair", "start"]));
    eventually("n1 to be reported as in sync", || {
        let hints = parse_json_output(&run_ok(cluster.kvctl(&["hints", "list", "-o", "json"])));
        hints["data"].as_array()?.is_empty().then_some(())
    });
    cluster.nodes[1].kill();
    let removed = || vec![make_remove_change("n2", true)];
    let plan = eventually("n2 to be down", || try_request_plan(&cluster, &client, removed()).ok());
    assert_eq!(plan.forces, [""; 0], "{:?}", plan.warnings);
}

/// Asserts that the first `count` keys in the keyspace named `both` are readable. Requests are sent
/// to the nodes round-robin.
fn assert_all_keys_readable(cluster: &Cluster, count: usize) {
    let clients: Vec<Client> = (0..cluster.nodes.len()).map(|via| cluster.client(via)).collect();
    let is_missed = |i: &usize| {
        let found =
            get(cluster, &clients[i % clients.len()], "both", &format_test_key(*i), Some(2))
                .unwrap();
        found != [b"v".to_vec()]
    };
    let missed: Vec<usize> = (0..count).filter(is_missed).collect();
    assert!(missed.is_empty(), "{} of {count} keys are missing although R + W > N", missed.len());
}

/// Adds a node, then kills and restarts one of the transfer's source replicas during rebalancing.
/// With R = N, gets of that replica's keys fail while it is down, but the others must be correct.
#[test(long)]
#[ignore = "slow; .ci/release runs this test"]
fn join_survives_a_replica_crash_with_n2_r2_w1() {
    let mut scenario = start_throttled_scenario(3, Quorum { n: 2, r: 2, w: 1 });
    let new = scenario.cluster.start_spare_node();
    let node_change = make_add_change(&scenario.cluster.nodes[new], "", 0);
    let client = scenario.cluster.client(1);
    let added = apply_changes(&scenario.cluster, &client, vec![node_change]);
    wait_until_transfer_percent(&scenario.cluster, &client, &added.id, 25);
    scenario.cluster.nodes[0].kill();
    scenario.run_operations(100);
    set_transfer_rate_limit(&scenario.cluster, &client, 0);
    scenario.run_operations(100);
    scenario.cluster.nodes[0].start();
    wait_until_op_done(&scenario.cluster, &client, &added.id);
    scenario.run_operations(50);
    scenario.finish();
}
