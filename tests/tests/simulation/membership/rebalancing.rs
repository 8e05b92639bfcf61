//! Tests that a cluster under load converges after topology changes and faults.

use crate::simulation::harness::admin::{replace_n3, wrap};
use crate::simulation::{Simulation, make_keyspace};
use proto::v1::change::Change::Add;
use proto::v1::{Keyspace, Mode};
use std::collections::BTreeMap;
use tests::cluster::TestCluster;
use tests::eventually;
use tests::load::LoadOptions;
use tests::rng::choose_test_seed;
use tests::scenario::{
    FAST_REPAIR_FLAGS, Quorum, Scenario, assert_no_failed_requests, start_throttled_load,
};
use tests::topology::{
    apply_changes, assert_all_present, fetch_layout_view, list_partition_replicas,
    make_quorum_change, make_remove_change, make_weight_change, put_all, request_plan,
    set_transfer_rate_limit, try_apply_plan, try_request_plan, wait_until_op_done,
    wait_until_settled, wait_until_transfer_percent,
};

fn start(nodes: usize) -> Simulation {
    Simulation::start(nodes, choose_test_seed(), &FAST_REPAIR_FLAGS)
}

fn start_scenario(nodes: usize) -> Scenario<Simulation> {
    Scenario::from_cluster(start(nodes), |options| options)
}

#[test(slow)]
fn join_survives_killing_the_new_node_at_every_stage() {
    let mut scenario = start_throttled_load(start(3), Quorum::DEFAULT);
    let new = scenario.cluster.start_blank_node();
    let client = scenario.cluster.client(0);
    let op = apply_changes(&scenario.cluster, &client, vec![wrap(Add(new))]);
    for percent in [0, 25, 50, 75, 100] {
        wait_until_transfer_percent(&scenario.cluster, &client, &op.id, percent);
        scenario.cluster.crash(3);
        scenario.run_operations(50);
        scenario.cluster.restart(3);
    }
    wait_until_op_done(&scenario.cluster, &client, &op.id);
    scenario.run_operations(100);
    assert_no_failed_requests(&scenario.finish());
}

/// Replacing a live node drains it. Clients that still send requests to the drained node succeed by
/// retrying on another node.
#[test]
fn live_node_exits_after_being_replaced() {
    let mut scenario = start_scenario(4);
    let new = scenario.cluster.start_blank_node();
    let client = scenario.cluster.client(0);
    let node_change = replace_n3(new);
    let op = apply_changes(&scenario.cluster, &client, vec![node_change]);
    wait_until_op_done(&scenario.cluster, &client, &op.id);
    scenario.cluster.wait_for_clean_exit(2);
    scenario.run_operations(200);
    assert_no_failed_requests(&scenario.finish());
}

#[test]
fn quorums_can_be_changed_under_load() {
    change_quorums_under_load(start_scenario(3), &[(3, 1), (2, 2)]);
}

/// With R = 1 and W = 3, reads are not monotonic while a put is in flight. The put reaches the
/// replicas at different times, so one get may miss a value that an earlier get has returned.
#[test]
fn read_quorum_is_lowered_to_one_and_restored_under_load() {
    let scenario = Scenario::from_cluster(start(3), |options| LoadOptions {
        has_minority_reads: true,
        ..options
    });
    change_quorums_under_load(scenario, &[(1, 3), (2, 2)]);
}

fn change_quorums_under_load(scenario: Scenario<Simulation>, quorums: &[(u32, u32)]) {
    let client = scenario.cluster.client(0);
    for &(r, w) in quorums {
        let op =
            apply_changes(&scenario.cluster, &client, vec![make_quorum_change("strict", 3, r, w)]);
        scenario.run_operations(50);
        wait_until_op_done(&scenario.cluster, &client, &op.id);
        scenario.run_operations(100);
    }
    assert_no_failed_requests(&scenario.finish());
}

#[test(slow)]
fn permanently_failed_joining_node_can_be_removed() {
    let mut scenario = start_throttled_load(start(3), Quorum::DEFAULT);
    let new = scenario.cluster.start_blank_node();
    let client = scenario.cluster.client(0);
    let node_change = wrap(Add(new));
    let added = apply_changes(&scenario.cluster, &client, vec![node_change]);
    wait_until_transfer_percent(&scenario.cluster, &client, &added.id, 25);
    scenario.cluster.crash(3);
    scenario.cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    let plan = request_plan(&scenario.cluster, &client, vec![make_remove_change("n4", true)]);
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
    wait_until_settled(&scenario.cluster, "three nodes", |layout| layout.members.len() == 3);
    scenario.cluster.restart(3);
    scenario.cluster.wait_for_clean_exit(3);
    scenario.run_operations(50);
    assert_no_failed_requests(&scenario.finish());
}

/// A node fails permanently during its graceful removal. The operator then removes it again, this
/// time as a dead node.
#[test]
fn permanently_failed_leaving_node_can_be_removed() {
    let mut scenario = start_throttled_load(start(4), Quorum::DEFAULT);
    let client = scenario.cluster.client(0);
    let leaving = apply_changes(&scenario.cluster, &client, vec![make_remove_change("n4", false)]);
    wait_until_transfer_percent(&scenario.cluster, &client, &leaving.id, 25);
    scenario.cluster.crash(3);
    eventually("n4 to be down", || {
        let plan =
            try_request_plan(&scenario.cluster, &client, vec![make_remove_change("n4", true)])
                .ok()?;
        try_apply_plan(&scenario.cluster, &client, &plan, &[]).ok()
    });
    set_transfer_rate_limit(&scenario.cluster, &client, 0);
    wait_until_op_done(&scenario.cluster, &client, &leaving.id);
    wait_until_settled(&scenario.cluster, "three nodes", |layout| layout.members.len() == 3);
    scenario.run_operations(50);
    assert_no_failed_requests(&scenario.finish());
}

/// With N = 1, growing the cluster to five nodes is enough to trigger a partition split.
#[test]
fn partitions_are_split_under_load() {
    let mut scenario = start_throttled_load(start(4), Quorum { n: 1, r: 1, w: 1 });
    let client = scenario.cluster.client(0);
    assert_eq!(fetch_layout_view(&scenario.cluster, &client).unwrap().partition_bits, 8);
    let new = scenario.cluster.start_blank_node();
    let joins = wrap(Add(new));
    let planned = request_plan(&scenario.cluster, &client, vec![joins]);
    assert_eq!((planned.partition_bits_before, planned.partition_bits_after), (8, 9));
    let added = try_apply_plan(&scenario.cluster, &client, &planned, &[]).unwrap();
    // A node that is down during the split returns to a ring with more partitions than its own.
    wait_until_transfer_percent(&scenario.cluster, &client, &added.id, 25);
    scenario.cluster.stop(1);
    scenario.cluster.restart(1);
    set_transfer_rate_limit(&scenario.cluster, &client, 0);
    wait_until_op_done(&scenario.cluster, &client, &added.id);
    let finer = wait_until_settled(&scenario.cluster, "512 partitions", |layout| {
        layout.partition_bits == 9 && layout.members.len() == 5
    });
    let mut copies: BTreeMap<&str, usize> = BTreeMap::new();
    list_partition_replicas(&finer, 1)
        .into_iter()
        .flatten()
        .for_each(|name| *copies.entry(name).or_default() += 1);
    assert!(copies.values().all(|count| count.abs_diff(512 / 5) <= 3), "{copies:?}");
    scenario.run_operations(50);
    scenario.finish();
}

/// A dead node prevents pending layout transitions from completing. Removing the dead node must be
/// allowed even when the maximum number of active layouts has been reached, because the removal
/// unblocks those transitions.
#[test]
fn dead_node_can_be_removed_at_the_active_layout_limit() {
    let mut cluster = start(4);
    cluster.create_keyspace(0, Keyspace { w: 3, ..make_keyspace("all", Mode::Sloppy) });
    wait_until_settled(&cluster, "the keyspace", |layout| layout.keyspaces.len() == 2);
    let client = cluster.client(0);
    put_all(&cluster, &client, "default", 30, "v");
    cluster.crash(3);
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    let mut ops = Vec::new();
    for step in 0..15 {
        ops.push(apply_changes(&cluster, &client, vec![make_weight_change("n2", step % 2 + 2)]));
    }
    ops.push(apply_changes(&cluster, &client, vec![make_remove_change("n4", true)]));
    for op in &ops {
        wait_until_op_done(&cluster, &client, &op.id);
    }
    wait_until_settled(&cluster, "three nodes", |layout| layout.members.len() == 3);
    assert_all_present(&cluster, "default", 30, "v", 3);
}

#[test]
fn cluster_converges_after_all_nodes_crash() {
    let mut scenario = start_scenario(3);
    scenario.run_operations(300);
    (0..3).for_each(|node| scenario.cluster.crash(node));
    (0..3).for_each(|node| scenario.cluster.restart(node));
    scenario.run_operations(300);
    scenario.finish();
}

#[test(slow)]
fn cluster_converges_after_a_partition_bridged_by_one_node() {
    let scenario = start_scenario(5);
    scenario.cluster.cut_one_way(&[0, 1], &[3, 4]);
    scenario.cluster.cut_one_way(&[3, 4], &[0, 1]);
    scenario.run_operations(800);
    scenario.cluster.network.heal();
    scenario.run_operations(200);
    scenario.finish();
}
