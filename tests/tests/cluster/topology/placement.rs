//! Tests for replica placement: partition splits, zones and address changes.

use std::collections::BTreeMap;
use tests::process::{Cluster, free_address, run, run_ok};
use tests::scenario::configure_fast_repair;
use tests::topology::{
    add, apply_changes, assert_all_present, assert_exit_code, fewest_zones, key, layout,
    partition_replicas, plan, put, put_all, remove, rezone, start_throttled_scenario, throttle,
    try_apply, wait_until_all_up, wait_until_done, wait_until_percent, wait_until_settled,
};

/// With N = 1, growing the cluster to five nodes is enough to trigger a partition split.
#[test(long)]
fn partitions_are_split_under_load() {
    let mut scenario = start_throttled_scenario(4, (1, 1, 1));
    let client = scenario.cluster.client(0);
    assert_eq!(layout(&scenario.cluster, &client).unwrap().partition_bits, 8);
    let new = scenario.cluster.start_spare_node();
    let joins = add(&scenario.cluster.nodes[new], "", 0);
    let planned = plan(&scenario.cluster, &client, vec![joins]);
    assert_eq!((planned.partition_bits_before, planned.partition_bits_after), (8, 9));
    let added = try_apply(&scenario.cluster, &client, &planned, &[]).unwrap();
    // A node that is down during the split returns to a ring with more partitions than its own.
    wait_until_percent(&scenario.cluster, &client, &added.id, 25);
    assert!(scenario.cluster.nodes[1].stop().success());
    scenario.cluster.nodes[1].start();
    throttle(&scenario.cluster, &client, 0);
    wait_until_done(&scenario.cluster, &client, &added.id);
    let finer = wait_until_settled(&scenario.cluster, "512 partitions", |layout| {
        layout.partition_bits == 9 && layout.members.len() == 5
    });
    let mut copies: BTreeMap<&str, usize> = BTreeMap::new();
    partition_replicas(&finer, 1)
        .into_iter()
        .flatten()
        .for_each(|name| *copies.entry(name).or_default() += 1);
    assert!(copies.values().all(|count| count.abs_diff(512 / 5) <= 3), "{copies:?}");
    scenario.run_operations(50);
    scenario.finish();
}

#[test]
fn replica_placement_follows_zone_changes() {
    let cluster = Cluster::blank_with(6, configure_fast_repair);
    let members = cluster.nodes.iter().map(|node| format!("{}={}", node.name, node.address));
    let members: Vec<String> = members.collect();
    let init = ["cluster", "init", "--name", "test", "--yes", "--zone", "a,b,c,a,b,c"];
    run_ok(cluster.kvctl(&init).with_args(&members));
    let client = cluster.client(0);
    put_all(&cluster, &client, "default", 40, "v");
    let first = layout(&cluster, &client).unwrap();
    assert_eq!((first.spread, fewest_zones(&first, 3)), (3, 3));

    // n6 moves from zone c to zone a. n3 is then the only node in c, and gets a copy of every
    // partition.
    let planned = plan(&cluster, &client, vec![rezone("n6", "a")]);
    assert!(planned.zones_distinct && planned.copies_moved > 0, "{planned:#?}");
    let moved = try_apply(&cluster, &client, &planned, &[]).unwrap();
    wait_until_done(&cluster, &client, &moved.id);
    let rezoned = wait_until_settled(&cluster, "n6 in zone a", |layout| {
        layout.members.iter().any(|it| it.name == "n6" && it.zone == "a")
    });
    assert_eq!(fewest_zones(&rezoned, 3), 3);
    assert!(partition_replicas(&rezoned, 3).iter().all(|row| row.contains(&"n3")));
    assert_all_present(&cluster, "default", 40, "v", 3);
    for i in 0..40 {
        let copy = cluster.read_copy(1, "n3", key(i).as_bytes());
        assert!(!copy.clock.is_empty(), "n3 is missing {}", key(i));
    }

    // Whether zone c's last node is removed or moved, the plan warns that replicas will span fewer
    // zones than configured.
    for one_zone_less in [remove("n3", false), rezone("n3", "b")] {
        let planned = plan(&cluster, &client, vec![one_zone_less]);
        assert!(planned.warnings.iter().any(|it| it.contains("zones")), "{:?}", planned.warnings);
    }
    apply_changes(&cluster, &client, vec![rezone("n3", "b")]);
    let two = wait_until_settled(&cluster, "no zone c", |layout| {
        layout.members.iter().all(|it| it.zone != "c")
    });
    assert_eq!(fewest_zones(&two, 3), 2);
    assert_all_present(&cluster, "default", 40, "v", 3);
}

#[test]
fn node_address_can_be_changed() {
    let mut cluster = Cluster::start_with(3, configure_fast_repair);
    put_all(&cluster, &cluster.client(0), "default", 40, "v");
    assert!(cluster.nodes[2].stop().success());
    cluster.wait_until_up(0, &["n1", "n2"]);
    cluster.nodes[2].address = free_address();
    let address = cluster.nodes[2].address.clone();
    cluster.nodes[2].start();
    let client = cluster.client(0);
    put_all(&cluster, &client, "default", 40, "w");
    let set = ["nodes", "set", "n3", "--address", &address, "--yes", "--timeout", "60s"];
    assert_exit_code(&run(cluster.kvctl_via(0, &set)), 0);
    let settled = wait_until_settled(&cluster, "n3 at its new address", |layout| {
        layout.members.iter().any(|it| it.name == "n3" && it.address == address)
    });
    assert_eq!(settled.members.len(), 3);
    wait_until_all_up(&cluster);
    for via in 0..3 {
        let value = b"w".to_vec();
        put(&cluster, &cluster.client(via), "default", ("all", value), Some(3)).unwrap();
    }
    // The new address also survives a restart of the other nodes.
    for at in 0..2 {
        cluster.nodes[at].kill();
        cluster.nodes[at].start();
        wait_until_all_up(&cluster);
    }
    put(&cluster, &cluster.client(1), "default", ("all", b"w".to_vec()), Some(3)).unwrap();
    run_ok(cluster.kvctl(&["check", "--wait", "--timeout", "60s"]));
}
