//! Tests for requests to drained nodes and to nodes that have just joined.

use proto::v1::{DeleteRequest, ErrorCode, OpsAction};
use tests::eventually;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::scenario::configure_fast_repair;
use tests::topology::{
    apply_changes, assert_exit_code, control_transfers, extract_error_code, fetch_op_status,
    format_test_key, get, make_add_change, parse_json_output, put, put_all, wait_until_all_up,
    wait_until_op_done,
};

#[test]
fn drained_node_rejects_requests_but_remains_a_replica() {
    let mut cluster = Cluster::start_with(5, configure_fast_repair);
    put_all(&cluster, &cluster.client(0), "default", 40, "v");
    let unasked = run(cluster.kvctl(&["nodes", "drain", "n2"]));
    assert_exit_code(&unasked, 9);
    assert_exit_code(&run(cluster.kvctl(&["nodes", "drain", "n9", "--yes"])), 3);
    let drained = run_ok(cluster.kvctl(&["nodes", "drain", "n2", "--wait", "--yes", "-o", "json"]));
    let drained = parse_json_output(&drained);
    assert_eq!(
        (&drained["data"]["draining"], &drained["data"]["requests"]),
        (&true.into(), &0.into())
    );
    let client = cluster.client(1);
    let refused = get(&cluster, &client, "default", &format_test_key(0), None).unwrap_err();
    assert_eq!(extract_error_code(&refused), ErrorCode::Draining, "{refused}");
    let refused =
        put(&cluster, &client, "default", &format_test_key(0), b"v-0".to_vec(), None).unwrap_err();
    assert_eq!(extract_error_code(&refused), ErrorCode::Draining, "{refused}");
    // A command sent to the drained node either fails over or reports that the node is draining.
    let got = run(cluster.kvctl_via(1, &["get", &format_test_key(0)]));
    assert!([Some(0), Some(6)].contains(&got.status.code()), "{}", to_string_lossy(&got.stderr));
    // The node remains a replica: every key can be written at W = 3, wherever its replicas are.
    for via in [0, 2, 3, 4] {
        for i in 0..40 {
            let value = format!("v{via}-{i}").into_bytes();
            put(&cluster, &cluster.client(via), "default", &format_test_key(i), value, Some(3))
                .unwrap();
        }
    }
    // With a second node drained, each key still has at least one undrained replica out of three.
    run_ok(cluster.kvctl(&["nodes", "drain", "n3", "--wait", "--yes"]));
    let one = cluster.client(0);
    for i in 0..40 {
        let value = format!("last-{i}").into_bytes();
        put(&cluster, &one, "default", &format_test_key(i), value, Some(3)).unwrap();
        assert!(!get(&cluster, &one, "default", &format_test_key(i), Some(3)).unwrap().is_empty());
    }
    eventually("both nodes to be listed as draining", || {
        let listed = parse_json_output(&run_ok(cluster.kvctl(&["nodes", "list", "-o", "json"])));
        let draining = listed["data"].as_array()?.iter().filter(|it| it["draining"] == true);
        (draining.count() == 2).then_some(())
    });
    // With all nodes drained, no request is served and the health status is critical.
    let wait_for_health = |level: &str, impact: &str| {
        eventually(&format!("the health status to be {level}: {impact}"), || {
            let status = parse_json_output(&run_ok(cluster.kvctl(&["status", "-o", "json"])));
            let verdict = &status["data"]["verdict"];
            let has_level = verdict["level"] == level;
            (has_level && verdict["impact"].as_str()?.starts_with(impact)).then_some(())
        });
    };
    wait_for_health("degraded", "reads ok, writes ok");
    for name in ["n1", "n4", "n5"] {
        run_ok(cluster.kvctl(&["nodes", "drain", name, "--yes"]));
    }
    assert_exit_code(&run(cluster.kvctl(&["get", &format_test_key(0)])), 6);
    wait_for_health("critical", "All reads and writes of default fail");
    for name in ["n1", "n2", "n3", "n4", "n5"] {
        run_ok(cluster.kvctl(&["nodes", "undrain", name, "--yes"]));
    }
    wait_for_health("ok", "reads ok, writes ok");
    for via in 1..3 {
        let client = cluster.client(via);
        eventually("the node to accept requests again", || {
            get(&cluster, &client, "default", &format_test_key(0), None).ok()
        });
    }
    // Restart a node, which is the usual reason for draining.
    assert!(cluster.nodes[4].stop().success());
    assert_exit_code(&run(cluster.kvctl_via(0, &["nodes", "drain", "n5", "--yes"])), 6);
    cluster.nodes[4].start();
    let client = cluster.client(4);
    eventually("the node to accept requests", || {
        get(&cluster, &client, "default", &format_test_key(0), None).ok()
    });
}

/// A delete without a causal context must remove the existing values even if a joining node has no
/// data yet. Latency-based routing alone would choose that node as the coordinator, because a node
/// with no latency samples appears fastest.
#[test]
fn delete_without_a_context_removes_existing_values_during_a_join() {
    let mut cluster = Cluster::start_with(4, configure_fast_repair);
    run_ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict"]));
    let (client, keys) = (cluster.client(0), 80);
    put_all(&cluster, &client, "strict", keys, "v");
    control_transfers(&cluster, &client, OpsAction::Pause);
    let fifth = cluster.start_spare_node();
    let added =
        apply_changes(&cluster, &client, vec![make_add_change(&cluster.nodes[fifth], "", 0)]);
    wait_until_all_up(&cluster);
    for i in 0..keys {
        let client = cluster.client(i % cluster.nodes.len());
        let ask = DeleteRequest {
            keyspace: "strict".into(),
            key: format_test_key(i).into(),
            ..Default::default()
        };
        cluster.block_on(async { client.kv().delete(ask).await }).unwrap();
        let left = get(&cluster, &client, "strict", &format_test_key(i), None).unwrap();
        assert!(
            left.is_empty(),
            "{} was deleted but has {} values",
            format_test_key(i),
            left.len()
        );
    }
    assert_eq!(
        fetch_op_status(&cluster, &client, &added.id).unwrap().copies_done,
        0,
        "no data may have been transferred yet"
    );
    control_transfers(&cluster, &client, OpsAction::Resume);
    wait_until_op_done(&cluster, &client, &added.id);
}
