//! Dropping and recreating keyspaces.

use proto::v1::ErrorCode;
use tests::eventually;
use tests::process::{Cluster, ok};
use tests::scenario::prepare;
use tests::topology::{
    SLOWLY, add, all_there, change, code, drop_keyspace, get, key, op, plan, put, put_all, records,
    remove, throttle, try_apply, wait_until_done, wait_until_percent, wait_until_settled,
};

#[test]
fn a_keyspace_is_dropped_while_its_partitions_move() {
    let mut cluster = Cluster::start_with(3, prepare);
    ok(cluster.kvctl(&["keyspaces", "create", "doomed"]));
    let client = cluster.client(0);
    put_all(&cluster, &client, "default", 40, "v");
    let long = "x".repeat(2000);
    put_all(&cluster, &client, "doomed", 300, &long);
    throttle(&cluster, &client, SLOWLY);
    let new = cluster.more();
    let joins = add(&cluster.nodes[new], "", 0);
    let added = change(&cluster, &client, vec![joins]);
    wait_until_percent(&cluster, &client, &added.id, 10);
    let wanted = plan(&cluster, &cluster.client(1), vec![drop_keyspace("doomed")]);
    let unforced = try_apply(&cluster, &client, &wanted, &[]).unwrap_err();
    assert_eq!(code(&unforced), ErrorCode::PlanRefused, "{unforced}");
    let under_way = op(&cluster, &client, &added.id).unwrap();
    let dropped = try_apply(&cluster, &client, &wanted, &["data-loss"]).unwrap();
    throttle(&cluster, &client, 0);
    for op in [&added, &dropped] {
        wait_until_done(&cluster, &client, &op.id);
    }
    eprintln!("dropped at {} of {}", under_way.copies_done, under_way.copies_total);
    wait_until_settled(&cluster, "one keyspace", |layout| {
        layout.keyspaces.len() == 1 && layout.members.len() == 4
    });
    all_there(&cluster, "default", 40, "v", 3);
    for via in 0..4 {
        let gone = get(&cluster, &cluster.client(via), "doomed", &key(1), None).unwrap_err();
        assert_eq!(code(&gone), ErrorCode::KeyspaceUnknown, "{gone}");
    }
    let mut last = None;
    eventually("the dropped keyspace to be removed from every disk", || {
        let records = records(&cluster, &client)?;
        let gone = records.values().sum::<u64>() == 40 * 3;
        if last.as_ref() != Some(&records) {
            eprintln!("{records:?}");
            last = Some(records);
        }
        gone.then_some(())
    });
}

/// The leaving node still stores data of the dropped keyspace, which must not prevent it from
/// leaving.
#[test]
fn a_node_leaves_while_a_keyspace_is_dropped() {
    let mut cluster = Cluster::start_with(4, prepare);
    ok(cluster.kvctl(&["keyspaces", "create", "doomed"]));
    let client = cluster.client(0);
    put_all(&cluster, &client, "default", 40, "v");
    put_all(&cluster, &client, "doomed", 40, "v");
    let wanted = plan(&cluster, &client, vec![drop_keyspace("doomed"), remove("n4", false)]);
    let op = try_apply(&cluster, &client, &wanted, &["data-loss"]).unwrap();
    wait_until_done(&cluster, &client, &op.id);
    let mut left = cluster.forget("n4");
    assert_eq!(left.wait_for_end().code(), Some(0), "{}", left.log());
    all_there(&cluster, "default", 40, "v", 3);
}

/// Dropping a keyspace needs no transfers, so the layout settles immediately.
#[test]
fn a_keyspace_dropped_in_an_idle_cluster_is_gone_from_every_disk() {
    let cluster = Cluster::start_with(3, prepare);
    let client = cluster.client(0);
    for round in 0..6 {
        let name = format!("doomed-{round}");
        ok(cluster.kvctl(&["keyspaces", "create", &name]));
        put_all(&cluster, &client, &name, 20, "v");
        wait_until_settled(&cluster, "the new keyspace", |layout| layout.keyspaces.len() == 2);
        ok(cluster.kvctl(&["keyspaces", "delete", &name, "--yes", "--force=data-loss"]));
        eventually(&format!("{name} to be removed from every disk"), || {
            (records(&cluster, &client)?.values().sum::<u64>() == 0).then_some(())
        });
    }
}

/// A reused name refers to a different keyspace.
#[test]
fn a_keyspace_made_anew_is_empty() {
    let cluster = Cluster::start_with(3, prepare);
    let client = cluster.client(0);
    for round in 0..3 {
        ok(cluster.kvctl(&["keyspaces", "create", "again"]));
        for i in 0..40 {
            let found = get(&cluster, &client, "again", &key(i), Some(3)).unwrap();
            assert!(found.is_empty(), "round {round}: {} from the dropped keyspace is visible", key(i));
        }
        put_all(&cluster, &client, "again", 40, "v");
        ok(cluster.kvctl(&["keyspaces", "delete", "again", "--yes", "--force=data-loss"]));
    }
}

/// Writes to the new keyspace must not be mistaken for leftovers of the dropped one.
#[test]
fn a_keyspace_made_anew_keeps_what_is_put() {
    // Disable anti-entropy, so that it cannot restore data that a node wrongly deleted.
    let cluster = Cluster::start_with(3, |node| node.env.push(("KVD_REPAIR_EVERY", "off".into())));
    let client = cluster.client(0);
    ok(cluster.kvctl(&["keyspaces", "create", "again"]));
    for round in 0..12 {
        let drop_it = plan(&cluster, &client, vec![drop_keyspace("again")]);
        try_apply(&cluster, &client, &drop_it, &["data-loss"]).unwrap();
        ok(cluster.kvctl(&["keyspaces", "create", "again"]));
        let new = |i: usize| format!("round-{round}-{i}");
        for i in 0..30 {
            let value = b"v".to_vec();
            put(&cluster, &client, "again", (&new(i), value), Some(3)).unwrap();
        }
        wait_until_settled(&cluster, "the recreated keyspace", |layout| layout.keyspaces.len() == 2);
        for (i, on) in (0..30).flat_map(|i| ["n1", "n2", "n3"].map(|on| (i, on))) {
            let copy = cluster.copy_in("again", 0, on, new(i).as_bytes());
            assert!(!copy.clock.is_empty(), "{on} has lost {}, which it acknowledged", new(i));
        }
    }
}
