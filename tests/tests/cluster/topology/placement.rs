//! Tests for replica placement: zones and address changes.

use tests::process::{Cluster, reserve_address, run, run_ok};
use tests::scenario::configure_fast_repair;
use tests::topology::{
    apply_changes, assert_all_present, assert_exit_code, fetch_layout_view, format_test_key,
    list_partition_replicas, make_remove_change, make_zone_change, min_zones_per_partition, put,
    put_all, request_plan, try_apply_plan, wait_until_all_up, wait_until_op_done,
    wait_until_settled,
};

#[test(slow)]
fn replica_placement_follows_zone_changes() {
    let cluster = Cluster::start_blank_with(6, configure_fast_repair);
    let members = cluster.nodes.iter().map(|node| format!("{}={}", node.name, node.address));
    let members: Vec<String> = members.collect();
    let init = ["cluster", "init", "--name", "test", "--yes", "--zone", "a,b,c,a,b,c"];
    run_ok(cluster.kvctl(&init).with_args(&members));
    let client = cluster.client(0);
    put_all(&cluster, &client, "default", 40, "v");
    let first = fetch_layout_view(&cluster, &client).unwrap();
    assert_eq!((first.spread, min_zones_per_partition(&first, 3)), (3, 3));

    // n6 moves from zone c to zone a. n3 is then the only node in c, and gets a copy of every
    // partition.
    let planned = request_plan(&cluster, &client, vec![make_zone_change("n6", "a")]);
    assert!(planned.zones_distinct && planned.copies_moved > 0, "{planned:#?}");
    let moved = try_apply_plan(&cluster, &client, &planned, &[]).unwrap();
    wait_until_op_done(&cluster, &client, &moved.id);
    let rezoned = wait_until_settled(&cluster, "n6 in zone a", |layout| {
        layout.members.iter().any(|it| it.name == "n6" && it.zone == "a")
    });
    assert_eq!(min_zones_per_partition(&rezoned, 3), 3);
    assert!(list_partition_replicas(&rezoned, 3).iter().all(|row| row.contains(&"n3")));
    assert_all_present(&cluster, "default", 40, "v", 3);
    for i in 0..40 {
        let copy = cluster.read_copy(1, "n3", format_test_key(i).as_bytes());
        assert!(!copy.clock.is_empty(), "n3 is missing {}", format_test_key(i));
    }

    // Removing or moving zone c's last node makes the replicas span fewer zones than configured.
    let [removal, rezoning] = [make_remove_change("n3", false), make_zone_change("n3", "b")]
        .map(|change| request_plan(&cluster, &client, vec![change]));
    for planned in [&removal, &rezoning] {
        assert_eq!(planned.forces, ["zone-spread"]);
    }
    try_apply_plan(&cluster, &client, &rezoning, &["zone-spread"]).unwrap();
    let two = wait_until_settled(&cluster, "no zone c", |layout| {
        layout.members.iter().all(|it| it.zone != "c")
    });
    assert_eq!(min_zones_per_partition(&two, 3), 2);
    assert_all_present(&cluster, "default", 40, "v", 3);
}

#[test]
fn node_address_can_be_changed() {
    let mut cluster = Cluster::start_with(3, configure_fast_repair);
    put_all(&cluster, &cluster.client(0), "default", 40, "v");
    assert!(cluster.nodes[2].stop().success());
    cluster.wait_until_up(0, &["n1", "n2"]);
    cluster.nodes[2].address = reserve_address();
    let address = cluster.nodes[2].address.clone();
    cluster.nodes[2].start();
    let client = cluster.client(0);
    put_all(&cluster, &client, "default", 40, "w");
    let set = ["nodes", "set", "n3", "--address", &address, "--yes", "--timeout", "60s"];
    let mut output = run(cluster.kvctl_via(0, &set));
    // n3 also registers its new address automatically, which can make the plan stale.
    if output.status.code() == Some(4) {
        output = run(cluster.kvctl_via(0, &set));
    }
    assert_exit_code(&output, 0);
    let settled = wait_until_settled(&cluster, "n3 at its new address", |layout| {
        layout.members.iter().any(|it| it.name == "n3" && it.address == address)
    });
    assert_eq!(settled.members.len(), 3);
    wait_until_all_up(&cluster);
    for via in 0..3 {
        let value = b"w".to_vec();
        put(&cluster, &cluster.client(via), "default", "all", value, Some(3)).unwrap();
    }
    // The new address also survives a restart of the other nodes.
    for at in 0..2 {
        cluster.nodes[at].kill();
        cluster.nodes[at].start();
        wait_until_all_up(&cluster);
    }
    put(&cluster, &cluster.client(1), "default", "all", b"w".to_vec(), Some(3)).unwrap();
    run_ok(cluster.kvctl(&["check", "--wait", "--timeout", "60s"]));
}

#[test]
fn replicas_span_the_zones_that_a_cluster_gains_and_keep_them() {
    let cluster = Cluster::start_with(6, configure_fast_repair);
    let client = cluster.client(0);
    let zones = ["a", "a", "b", "b", "c", "c"];
    let changes =
        cluster.nodes.iter().zip(zones).map(|(node, zone)| make_zone_change(&node.name, zone));
    apply_changes(&cluster, &client, changes.collect());
    let layout = wait_until_settled(&cluster, "the zones", |layout| {
        layout.members.iter().any(|member| member.zone == "c")
    });
    assert_eq!(min_zones_per_partition(&layout, 3), 3);

    let removals = ["n5", "n6"].map(|node| make_remove_change(node, false));
    let plan = request_plan(&cluster, &client, removals.into());
    assert_eq!(plan.forces, ["zone-spread"]);
    assert!(try_apply_plan(&cluster, &client, &plan, &[]).is_err());
    try_apply_plan(&cluster, &client, &plan, &["zone-spread"]).unwrap();
}
