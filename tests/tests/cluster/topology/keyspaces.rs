//! Tests for dropping and recreating keyspaces.

use proto::v1::ErrorCode;
use tests::eventually;
use tests::process::{Cluster, run_ok};
use tests::scenario::configure_fast_repair;
use tests::topology::{
    SLOW_TRANSFER_RATE, apply_changes, assert_all_present, extract_error_code, fetch_op_status,
    fetch_record_counts, format_test_key, get, make_add_change, make_drop_keyspace_change,
    make_remove_change, put, put_all, request_plan, set_transfer_rate_limit, try_apply_plan,
    wait_until_op_done, wait_until_settled, wait_until_transfer_percent,
};

#[test(slow)]
fn keyspace_can_be_dropped_during_rebalancing() {
    let mut cluster = Cluster::start_with(3, configure_fast_repair);
    run_ok(cluster.kvctl(&["keyspaces", "create", "doomed"]));
    let client = cluster.client(0);
    put_all(&cluster, &client, "default", 40, "v");
    let long = "x".repeat(2000);
    put_all(&cluster, &client, "doomed", 300, &long);
    set_transfer_rate_limit(&cluster, &client, SLOW_TRANSFER_RATE);
    let new = cluster.start_spare_node();
    let joins = make_add_change(&cluster.nodes[new], "", 0);
    let added = apply_changes(&cluster, &client, vec![joins]);
    wait_until_transfer_percent(&cluster, &client, &added.id, 10);
    let planned =
        request_plan(&cluster, &cluster.client(1), vec![make_drop_keyspace_change("doomed")]);
    let unforced = try_apply_plan(&cluster, &client, &planned, &[]).unwrap_err();
    assert_eq!(extract_error_code(&unforced), ErrorCode::PlanRefused, "{unforced}");
    let in_progress = fetch_op_status(&cluster, &client, &added.id).unwrap();
    let dropped = try_apply_plan(&cluster, &client, &planned, &["data-loss"]).unwrap();
    set_transfer_rate_limit(&cluster, &client, 0);
    for op in [&added, &dropped] {
        wait_until_op_done(&cluster, &client, &op.id);
    }
    eprintln!("dropped at {} of {}", in_progress.copies_done, in_progress.copies_total);
    wait_until_settled(&cluster, "one keyspace", |layout| {
        layout.keyspaces.len() == 1 && layout.members.len() == 4
    });
    assert_all_present(&cluster, "default", 40, "v", 3);
    for via in 0..4 {
        let gone =
            get(&cluster, &cluster.client(via), "doomed", &format_test_key(1), None).unwrap_err();
        assert_eq!(extract_error_code(&gone), ErrorCode::KeyspaceUnknown, "{gone}");
    }
    let mut last = None;
    eventually("the dropped keyspace to be removed from every disk", || {
        let records = fetch_record_counts(&cluster, &client)?;
        let gone = records.values().sum::<u64>() == 40 * 3;
        if last.as_ref() != Some(&records) {
            eprintln!("{records:?}");
            last = Some(records);
        }
        gone.then_some(())
    });
}

/// A node that is leaving the cluster still stores data from a dropped keyspace. The leftover data
/// must not block the node's removal.
#[test]
fn node_can_leave_while_a_keyspace_is_dropped() {
    let mut cluster = Cluster::start_with(4, configure_fast_repair);
    run_ok(cluster.kvctl(&["keyspaces", "create", "doomed"]));
    let client = cluster.client(0);
    put_all(&cluster, &client, "default", 40, "v");
    put_all(&cluster, &client, "doomed", 40, "v");
    let planned = request_plan(
        &cluster,
        &client,
        vec![make_drop_keyspace_change("doomed"), make_remove_change("n4", false)],
    );
    let op = try_apply_plan(&cluster, &client, &planned, &["data-loss"]).unwrap();
    wait_until_op_done(&cluster, &client, &op.id);
    let mut left = cluster.take_node("n4");
    assert_eq!(left.wait_for_exit().code(), Some(0), "{}", left.log());
    assert_all_present(&cluster, "default", 40, "v", 3);
}

/// Dropping a keyspace requires no data transfers, so the layout transition completes immediately.
#[test]
fn dropped_keyspace_is_removed_from_every_disk() {
    let cluster = Cluster::start_with(3, configure_fast_repair);
    let client = cluster.client(0);
    for round in 0..6 {
        let name = format!("doomed-{round}");
        run_ok(cluster.kvctl(&["keyspaces", "create", &name]));
        put_all(&cluster, &client, &name, 20, "v");
        wait_until_settled(&cluster, "the new keyspace", |layout| layout.keyspaces.len() == 2);
        run_ok(cluster.kvctl(&["keyspaces", "delete", &name, "--yes", "--force=data-loss"]));
        eventually(&format!("{name} to be removed from every disk"), || {
            (fetch_record_counts(&cluster, &client)?.values().sum::<u64>() == 0).then_some(())
        });
    }
}

/// A keyspace that reuses the name of a dropped keyspace must not inherit its data.
#[test]
fn recreated_keyspace_is_empty() {
    let cluster = Cluster::start_with(3, configure_fast_repair);
    let client = cluster.client(0);
    for round in 0..3 {
        run_ok(cluster.kvctl(&["keyspaces", "create", "again"]));
        for i in 0..40 {
            let found = get(&cluster, &client, "again", &format_test_key(i), Some(3)).unwrap();
            assert!(
                found.is_empty(),
                "round {round}: {} from the dropped keyspace is visible",
                format_test_key(i)
            );
        }
        put_all(&cluster, &client, "again", 40, "v");
        run_ok(cluster.kvctl(&["keyspaces", "delete", "again", "--yes", "--force=data-loss"]));
    }
}

/// The cleanup of a dropped keyspace must not delete writes to a new keyspace with the same name.
#[test(slow)]
fn recreated_keyspace_keeps_new_writes() {
    // Disable anti-entropy, so that it cannot restore data that a node wrongly deleted.
    let cluster = Cluster::start_with(3, |node| node.env.push(("KVD_REPAIR_EVERY", "off".into())));
    let client = cluster.client(0);
    run_ok(cluster.kvctl(&["keyspaces", "create", "again"]));
    for round in 0..12 {
        let drop_it = request_plan(&cluster, &client, vec![make_drop_keyspace_change("again")]);
        try_apply_plan(&cluster, &client, &drop_it, &["data-loss"]).unwrap();
        run_ok(cluster.kvctl(&["keyspaces", "create", "again"]));
        let new = |i: usize| format!("round-{round}-{i}");
        for i in 0..30 {
            let value = b"v".to_vec();
            put(&cluster, &client, "again", &new(i), value, Some(3)).unwrap();
        }
        wait_until_settled(&cluster, "the recreated keyspace", |layout| {
            layout.keyspaces.len() == 2
        });
        for (i, on) in (0..30).flat_map(|i| ["n1", "n2", "n3"].map(|on| (i, on))) {
            let copy = cluster.read_copy_in("again", 0, on, new(i).as_bytes());
            assert!(!copy.clock.is_empty(), "{on} has lost {}, which it acknowledged", new(i));
        }
    }
}
