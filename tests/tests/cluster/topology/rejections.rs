//! Tests for plan validation, plan warnings and idempotent retries of apply requests.

use proto::client::Client;
use proto::error::detail;
use proto::v1::{ErrorCode, OpState};
use serde_json::Value;
use tests::eventually;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::scenario::configure_fast_repair;
use tests::topology::{
    apply_changes, assert_all_present, assert_exit_code, extract_error_code, fetch_layout_view,
    format_test_key, get, get_node_weight, has_member, make_add_change, make_cancel_change,
    make_drop_keyspace_change, make_quorum_change, make_remove_change, make_weight_change,
    make_zone_spread_change, parse_json_output, put_all, request_plan, try_apply_plan,
    try_apply_plan_with_op_id, try_request_plan, wait_until_op_done, wait_until_settled,
};

#[test(slow)]
fn active_layout_limit_rejects_changes_but_allows_removals() {
    let mut cluster = Cluster::start_with(4, configure_fast_repair);
    // The partitions of this keyspace cannot move while one of their replicas is down.
    run_ok(cluster.kvctl(&["keyspaces", "create", "all", "--w", "3"]));
    wait_until_settled(&cluster, "the keyspace", |layout| layout.keyspaces.len() == 2);
    let client = cluster.client(0);
    put_all(&cluster, &client, "default", 30, "v");
    cluster.nodes[3].kill();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    let mut ops = Vec::new();
    let refused = loop {
        assert!(ops.len() < 20, "the number of active layouts is not limited");
        let planned = vec![make_weight_change("n1", ops.len() as u32 % 2 + 2)];
        let planned = request_plan(&cluster, &client, planned);
        match try_apply_plan(&cluster, &client, &planned, &[]) {
            Ok(op) => ops.push(op),
            Err(refused) => break refused,
        }
    };
    assert_eq!(ops.len(), 15, "the limit is 16 layouts, including the original");
    assert_eq!(extract_error_code(&refused), ErrorCode::PlanRefused, "{refused}");
    let reported = detail(&refused).unwrap();
    let reported = format!("{}; {}; {}", reported.what, reported.why, reported.advice);
    assert!(reported.contains("kvctl ops list"), "{reported}");
    let set = ["nodes", "set", "n1", "--weight", "9", "--yes", "--timeout", "30s"];
    let set = run(cluster.kvctl_via(0, &set));
    assert_exit_code(&set, 8);
    assert!(
        to_string_lossy(&set.stderr).contains("kvctl ops list"),
        "{}",
        to_string_lossy(&set.stderr)
    );
    // The operation list shows which node the operations are waiting for.
    let listed = parse_json_output(&run_ok(cluster.kvctl_via(0, &["ops", "list", "-o", "json"])));
    let open = listed["data"].as_array().unwrap().iter().filter(|op| op["ended_at"].is_null());
    let waits_for_n4 = |op: &Value| {
        let unheard = op["unheard"].as_array().unwrap();
        let stuck = op["stuck"].as_array().unwrap();
        unheard.iter().any(|it| it == "n4") || stuck.iter().any(|it| it["from"] == "n4")
    };
    assert!(open.clone().count() > 0 && open.clone().any(waits_for_n4), "{listed:#}");
    // A removal is still accepted, so that the operator can resolve the situation.
    let removal = request_plan(&cluster, &client, vec![make_remove_change("n3", false)]);
    let removal = try_apply_plan(&cluster, &client, &removal, &[]).unwrap();
    assert_all_keys_readable_via_client(&cluster, &client, 30);
    // n3 keeps the copies for which n4 is its successor, so the removal completes once n4 is back.
    cluster.nodes[3].start();
    ops.push(removal);
    for op in &ops {
        wait_until_op_done(&cluster, &client, &op.id);
    }
    let mut left = cluster.take_node("n3");
    assert_eq!(left.wait_for_exit().code(), Some(0), "{}", left.log());
    wait_until_settled(&cluster, "three nodes", |layout| !has_member(layout, "n3"));
    assert_all_present(&cluster, "default", 30, "v", 3);
}

fn assert_all_keys_readable_via_client(cluster: &Cluster, client: &Client, count: usize) {
    for i in 0..count {
        let found = get(cluster, client, "default", &format_test_key(i), None).unwrap();
        assert_eq!(found, [format!("v-{i}").into_bytes()], "{}", format_test_key(i));
    }
}

#[test]
fn invalid_plans_are_rejected_and_repeated_applies_are_idempotent() {
    let cluster = Cluster::start_with(3, configure_fast_repair);
    let client = cluster.client(0);
    let refused =
        |changes| extract_error_code(&try_request_plan(&cluster, &client, changes).unwrap_err());
    assert_eq!(
        refused(vec![make_remove_change("n3", false)]),
        ErrorCode::PlanRefused,
        "fewer nodes than N"
    );
    assert_eq!(
        refused(vec![make_quorum_change("default", 4, 2, 2)]),
        ErrorCode::PlanRefused,
        "N exceeds the node count"
    );
    assert_eq!(
        refused(vec![make_quorum_change("default", 3, 4, 2)]),
        ErrorCode::ArgumentInvalid,
        "R exceeds N"
    );
    assert_eq!(refused(vec![make_remove_change("n9", false)]), ErrorCode::NodeUnknown);
    assert_eq!(refused(vec![make_weight_change("n9", 2)]), ErrorCode::NodeUnknown);
    assert_eq!(refused(vec![make_drop_keyspace_change("none")]), ErrorCode::KeyspaceUnknown);
    assert_eq!(
        refused(vec![make_remove_change("n3", true)]),
        ErrorCode::PlanRefused,
        "the node is up"
    );
    assert_eq!(refused(Vec::new()), ErrorCode::ArgumentInvalid);
    let taken = make_add_change(&cluster.nodes[1], "", 0);
    assert_eq!(refused(vec![taken]), ErrorCode::ClusterExists, "the node is already a member");
    // The same errors through kvctl, as exit codes.
    for (args, exit) in [
        (&["nodes", "remove", "n3"][..], 8),
        (&["nodes", "remove", "n9"], 3),
        (&["nodes", "set", "n9", "--weight", "2"], 3),
        (&["quorum", "set", "--n", "4"], 8),
        (&["quorum", "set", "--r", "4"], 2),
        (&["nodes", "remove", "n3", "--dead"], 8),
        (&["keyspaces", "delete", "none"], 3),
        (&["ops", "wait", "op-00000000"], 3),
    ] {
        let output = run(cluster.kvctl(&[args, &["--yes"]].concat()));
        assert_eq!(
            output.status.code(),
            Some(exit),
            "{args:?}: {}",
            to_string_lossy(&output.stderr)
        );
    }
    let before = fetch_layout_view(&cluster, &client).unwrap();
    assert_eq!(before.members.len(), 3);

    // After an intervening change, the plan is rejected as stale and nothing is applied.
    let dir = cluster.dir().to_owned();
    let file = dir.join("plan.json");
    let file = file.to_str().unwrap();
    let topology = dir.join("topology.toml");
    let nodes = cluster.nodes.iter().map(|node| {
        let weight = if node.name == "n1" { 4 } else { 1 };
        format!(
            "[[nodes]]\nname = {:?}\naddress = {:?}\nweight = {weight}\n",
            node.name, node.address
        )
    });
    std::fs::write(&topology, nodes.collect::<String>()).unwrap();
    run_ok(cluster.kvctl(&["plan", "create", "-f", topology.to_str().unwrap(), "--out", file]));
    let shown = request_plan(&cluster, &client, vec![make_weight_change("n1", 3)]);
    let done = apply_changes(&cluster, &client, vec![make_weight_change("n2", 2)]);
    let stale = try_apply_plan(&cluster, &client, &shown, &[]).unwrap_err();
    assert_eq!(extract_error_code(&stale), ErrorCode::PlanStale, "{stale}");
    let apply = run(cluster.kvctl(&["plan", "apply", file, "--yes"]));
    assert_exit_code(&apply, 4);
    let stderr = to_string_lossy(&apply.stderr);
    assert!(
        stderr.contains("PLAN_STALE") && stderr.contains("n2 weight: was 1; now 2"),
        "the error must name the difference: {stderr}"
    );
    wait_until_op_done(&cluster, &client, &done.id);
    let same = wait_until_settled(&cluster, "only n2 reweighted", |layout| {
        get_node_weight(layout, "n2") == 2
    });
    assert_eq!(get_node_weight(&same, "n1"), 1);

    // Repeating a request through any node, during or after the operation, does not create a second
    // one.
    let planned = request_plan(&cluster, &client, vec![make_weight_change("n1", 3)]);
    let first = try_apply_plan_with_op_id("once", &cluster, &client, &planned, &[]).unwrap();
    let again =
        try_apply_plan_with_op_id("once", &cluster, &cluster.client(2), &planned, &[]).unwrap();
    assert_eq!(first.id, again.id);
    wait_until_op_done(&cluster, &client, "once");
    let two = cluster.client(1);
    eventually("n2 to report the operation as done", || {
        let later = try_apply_plan_with_op_id("once", &cluster, &two, &planned, &[]).unwrap();
        assert_eq!(later.id, first.id);
        (later.state() == OpState::Done).then_some(())
    });
    let once = wait_until_settled(&cluster, "n1 reweighted too", |layout| {
        get_node_weight(layout, "n1") == 3
    });
    assert_eq!(
        once.layout.as_ref().unwrap().depth,
        same.layout.as_ref().unwrap().depth + 1,
        "exactly one layout must be added"
    );
    let over = try_request_plan(&cluster, &client, vec![make_cancel_change(&done)]).unwrap_err();
    assert_eq!(
        extract_error_code(&over),
        ErrorCode::PlanRefused,
        "a finished operation cannot be cancelled: {over}"
    );
}

/// Impossible or ambiguous changes must be rejected at planning time, before any data is
/// transferred.
#[test]
fn plans_are_validated_before_any_data_is_transferred() {
    let mut cluster = Cluster::start_with(3, configure_fast_repair);
    let client = cluster.client(0);
    let nowhere =
        try_request_plan(&cluster, &client, vec![make_zone_spread_change(3)]).unwrap_err();
    assert_eq!(
        extract_error_code(&nowhere),
        ErrorCode::PlanRefused,
        "all nodes are in one zone: {nowhere}"
    );
    let new = cluster.start_spare_node();
    let added = request_plan(&cluster, &client, vec![make_add_change(&cluster.nodes[new], "", 0)]);
    let shown = added.nodes.iter().find(|it| it.node == cluster.nodes[new].name).unwrap();
    assert!(shown.disk_ratio_after > 0.0, "the plan must query the new node's disk: {shown:?}");

    let heavier = request_plan(&cluster, &client, vec![make_weight_change("n1", 2)]);
    let mine = try_apply_plan_with_op_id("mine", &cluster, &client, &heavier, &[]).unwrap();
    wait_until_op_done(&cluster, &client, &mine.id);
    let other = request_plan(&cluster, &client, vec![make_weight_change("n2", 2)]);
    let taken = try_apply_plan_with_op_id("mine", &cluster, &client, &other, &[]).unwrap_err();
    assert_eq!(
        extract_error_code(&taken),
        ErrorCode::PlanRefused,
        "the operation ID is already in use: {taken}"
    );
    let again = try_apply_plan_with_op_id("mine", &cluster, &client, &heavier, &[]).unwrap();
    assert_eq!(again.id, mine.id);

    run_ok(cluster.kvctl(&["keyspaces", "create", "logs"]));
    let ops = to_string_lossy(&run_ok(cluster.kvctl(&["ops", "list"])));
    assert!(
        ops.contains("keyspace logs"),
        "creating a keyspace must be listed as an operation: {ops}"
    );
}

/// The same apply request is sent to one node twice, and the second request arrives while the first
/// is still in flight.
#[test]
fn concurrent_duplicate_applies_create_one_operation() {
    let cluster = Cluster::start_with(3, configure_fast_repair);
    let client = cluster.client(0);
    for round in 2..6 {
        let planned = request_plan(&cluster, &client, vec![make_weight_change("n1", round)]);
        let ask = || proto::v1::ApplyPlanRequest {
            changes: planned.changes.clone(),
            digest: planned.digest.clone(),
            op_id: format!("twice-{round}"),
            ..Default::default()
        };
        let (one, other) = (client.clone(), client.clone());
        let (first, second) = cluster.block_on(async {
            futures_util::future::join(
                one.admin().apply_plan(ask()),
                other.admin().apply_plan(ask()),
            )
            .await
        });
        let (first, second) = (first.unwrap().into_inner(), second.unwrap().into_inner());
        assert_eq!(first.id, second.id);
        wait_until_op_done(&cluster, &client, &first.id);
    }
}
