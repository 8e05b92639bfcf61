//! Tests rebalancing under load while a cluster with a fallback limit switches between a full mesh
//! and sparse connections.

use tests::process::{Cluster, run_ok};
use tests::scenario::{Scenario, assert_no_failed_requests, configure_fast_repair};
use tests::topology::{
    apply_changes, make_add_change, make_remove_change, wait_until_protocol_level_active,
    wait_until_settled, wait_until_transfer_percent,
};

#[test(long)]
#[ignore = "slow; .ci/release runs this test"]
fn cluster_grows_beyond_a_full_mesh_and_shrinks_again_under_load() {
    let cluster = Cluster::start_with(9, configure_fast_repair);
    wait_until_protocol_level_active(&cluster);
    let settings = ["cluster", "set", "--full-mesh-max", "9", "--fallbacks-max", "2", "--yes"];
    run_ok(cluster.kvctl(&settings));
    let mut scenario = Scenario::from_cluster(cluster, |options| options);
    let client = scenario.cluster.client(0);

    let cluster = &mut scenario.cluster;
    let new = cluster.start_spare_node();
    let op = apply_changes(cluster, &client, vec![make_add_change(&cluster.nodes[new], "", 0)]);
    // A sparse node keeps the progress of other nodes in memory, and must fetch it after a crash.
    wait_until_transfer_percent(cluster, &client, &op.id, 1);
    cluster.nodes[1].kill();
    cluster.nodes[1].start();
    wait_until_settled(cluster, "ten members", |layout| layout.members.len() == 10);

    apply_changes(cluster, &client, vec![make_remove_change("n5", false)]);
    let mut leaving = cluster.take_node("n5");
    wait_until_settled(cluster, "nine members", |layout| layout.members.len() == 9);
    assert_eq!(leaving.wait_for_exit().code(), Some(0), "{}", leaving.log());
    assert_no_failed_requests(&scenario.finish());
}
