//! Tests for adding, removing, replacing and reweighting nodes under load.

use proto::client::Client;
use proto::v1::{GetClusterRequest, GetLayoutRequest, LayoutView, OpState, OpsAction};
use tests::load::LoadOptions;
use tests::net;
use tests::process::{Cluster, reserve_address, run, run_ok};
use tests::scenario::{Scenario, assert_no_failed_requests, configure_fast_repair};
use tests::topology::{
    apply_changes, control_transfers, fetch_op_status, make_add_change, make_quorum_change,
    make_remove_change, make_replace_change, make_weight_change, request_plan,
    set_transfer_rate_limit, try_apply_plan, wait_until_op_done, wait_until_transfer_percent,
};
use tests::{eventually, select_size};

#[test(slow)]
fn cluster_grows_from_three_to_five_nodes_in_one_plan() {
    let mut scenario = Scenario::start(3);
    let (a, b) = (scenario.cluster.start_spare_node(), scenario.cluster.start_spare_node());
    let client = scenario.cluster.client(0);
    let changes = [a, b].map(|at| make_add_change(&scenario.cluster.nodes[at], "", 0));
    let op = apply_changes(&scenario.cluster, &client, changes.to_vec());
    let op = wait_until_op_done(&scenario.cluster, &client, &op.id);
    assert!(op.copies_total > 0 && op.copies_done == op.copies_total, "{op:#?}");
    scenario.run_operations(200);
    assert_no_failed_requests(&scenario.finish());
}

#[test(long)]
#[ignore = "slow; .ci/release runs this test"]
fn cluster_shrinks_from_five_to_three_and_removed_nodes_exit() {
    let mut scenario = Scenario::start(5);
    let client = scenario.cluster.client(0);
    // Clients keep trying both nodes and then retry on the next one. The two must not be adjacent,
    // because a single retry has to succeed.
    let changes = vec![make_remove_change("n3", false), make_remove_change("n5", false)];
    let op = apply_changes(&scenario.cluster, &client, changes);
    wait_until_op_done(&scenario.cluster, &client, &op.id);
    for name in ["n3", "n5"] {
        let mut left = scenario.cluster.take_node(name);
        assert_eq!(left.wait_for_exit().code(), Some(0), "{}", left.log());
    }
    scenario.run_operations(200);
    assert_no_failed_requests(&scenario.finish());
}

#[test(long)]
fn dead_node_can_be_replaced_under_load() {
    let mut scenario = Scenario::start(3);
    let victim = scenario.cluster.nodes[2].name.clone();
    scenario.cluster.nodes[2].kill();
    scenario.cluster.wait_until_up(0, &["n1", "n2"]);
    let new = scenario.cluster.start_spare_node();
    let client = scenario.cluster.client(0);
    let node_change = make_replace_change(&victim, &scenario.cluster.nodes[new], true);
    let op = apply_changes(&scenario.cluster, &client, vec![node_change]);
    wait_until_op_done(&scenario.cluster, &client, &op.id);
    // If the replaced node restarts with its old directory, it learns that it was removed and
    // exits.
    let mut returned = scenario.cluster.take_node("n3");
    assert_eq!(returned.run_until_exit().code(), Some(0), "{}", returned.log());
    assert!(returned.log().contains("was removed from cluster"), "{}", returned.log());
    scenario.run_operations(200);
    assert_no_failed_requests(&scenario.finish());
}

/// Starts a scenario in which rebalancing is slow enough to interrupt, by loading data and
/// throttling transfers.
fn start_throttled_scenario(nodes: usize) -> Scenario {
    let scenario = Scenario::start_with(nodes, |options| LoadOptions {
        keys: select_size(160, 400),
        value_bytes: 2000,
        ..options
    });
    scenario.run_operations_fast(select_size(600, 1500));
    let client = scenario.cluster.client(0);
    set_transfer_rate_limit(&scenario.cluster, &client, throttled_transfer_rate());
    scenario
}

/// Returns a throttled per-node transfer rate, in bytes per second. At this rate, transferring a
/// few hundred keys takes about ten seconds.
fn throttled_transfer_rate() -> u64 {
    select_size(128, 256) * 1024
}

#[test(slow)]
fn operation_can_be_paused_and_cancelled() {
    let mut scenario = start_throttled_scenario(3);
    let new = scenario.cluster.start_spare_node();
    let client = scenario.cluster.client(0);
    set_transfer_rate_limit(&scenario.cluster, &client, throttled_transfer_rate() / 8);
    let node_change = make_add_change(&scenario.cluster.nodes[new], "", 0);
    let added = apply_changes(&scenario.cluster, &client, vec![node_change]);
    wait_until_transfer_percent(&scenario.cluster, &client, &added.id, 1);
    control_transfers(&scenario.cluster, &client, OpsAction::Pause);
    let paused = fetch_op_status(&scenario.cluster, &client, &added.id).unwrap();
    assert_eq!(paused.state(), OpState::Paused);
    scenario.run_operations(200);
    let later = fetch_op_status(&scenario.cluster, &client, &added.id).unwrap();
    assert!(later.copies_done < later.copies_total, "{later:#?}");
    control_transfers(&scenario.cluster, &client, OpsAction::Resume);
    // Every transfer that completes makes the cancellation's plan stale, and kvctl then plans again.
    let cancel = ["ops", "cancel", &added.id, "--op-id", "back", "--yes", "--no-wait"];
    run_ok(scenario.cluster.kvctl_via(0, &cancel));
    set_transfer_rate_limit(&scenario.cluster, &client, 0);
    wait_until_op_done(&scenario.cluster, &client, "back");
    let cancelled = fetch_op_status(&scenario.cluster, &client, &added.id).unwrap();
    assert_eq!(cancelled.state(), OpState::Cancelled);
    assert!((1..added.bytes_total).contains(&cancelled.bytes_done), "{cancelled:#?}");
    // Only the copies that the new node had received may need to move back.
    let back = fetch_op_status(&scenario.cluster, &client, "back").unwrap();
    assert!(back.copies_done <= cancelled.copies_done, "{back:#?}\n{cancelled:#?}");
    let mut gone = scenario.cluster.take_node("n4");
    assert_eq!(gone.wait_for_exit().code(), Some(0), "{}", gone.log());
    scenario.run_operations(100);
    assert_no_failed_requests(&scenario.finish());
}

#[test]
fn plan_warns_at_the_disk_threshold_of_the_joining_node() {
    let mut cluster = Cluster::start(3);
    let new = cluster.start_spare_node();
    cluster.nodes[new].stop();
    cluster.nodes[new].env.push(("KVD_DISK_WARN_PERCENT", "1".into())); // any disk exceeds this
    cluster.nodes[new].start();
    let node = format!("n4={}", cluster.nodes[new].address);
    let plan = run_ok(cluster.kvctl_via(0, &["nodes", "add", &node, "--dry-run", "-o", "json"]));
    let plan = String::from_utf8(plan).unwrap();
    assert!(plan.contains("full (threshold 1%)"), "{plan}");
}

/// A node that restarts with a new address rejoins without operator action. It connects to its
/// peers at their unchanged addresses, and the peers learn the new address from those connections.
#[test(long)]
fn peers_learn_the_new_address_of_a_restarted_node() {
    let mut cluster = Cluster::start(3);
    let address = |cluster: &Cluster, via: usize| {
        let client = cluster.client(via);
        let view = cluster.block_on(async { client.admin().get_layout(GetLayoutRequest {}).await });
        let members = view.map(|view| view.into_inner().members).unwrap_or_default();
        members.into_iter().find(|member| member.name == "n2").map(|member| member.address)
    };
    for _ in 0..2 {
        // The node persists its address once it has served there.
        let before = cluster.nodes[1].address.clone();
        eventually("n2's address to be known", || (address(&cluster, 0)? == before).then_some(()));
        cluster.wait_until_up(0, &["n1", "n2", "n3"]);
        assert_eq!(cluster.nodes[1].stop().code(), Some(0));
        cluster.nodes[1].address = reserve_address();
        cluster.nodes[1].start();
        let moved = cluster.nodes[1].address.clone();
        for via in 0..3 {
            eventually("n2's new address", || (address(&cluster, via)? == moved).then_some(()));
        }
        cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    }
    eventually("the cluster to be healthy", || {
        let checked = run(cluster.kvctl_via(0, &["check"]));
        checked.status.success().then_some(())
    });
}

#[test(long, needs(NETWORK))]
#[ignore = "slow; .ci/release runs this test"]
fn plans_applied_on_both_sides_of_a_partition_both_take_effect() {
    net::with_private_network(|net| {
        let scenario =
            Scenario::from_cluster(net.start_cluster_with(5, configure_fast_repair), |options| {
                options
            });
        let cluster = &scenario.cluster;
        let (here, there) = (cluster.client(0), cluster.client(4));
        net.split(&[0, 1, 2], &[3, 4]);
        cluster.wait_until_up(4, &["n4", "n5"]);
        cluster.wait_until_up(0, &["n1", "n2", "n3"]);
        let ours = request_plan(cluster, &here, vec![make_weight_change("n1", 3)]);
        // The new quorums apply immediately on the minority side, so they must overlap those of the
        // majority (R=2, W=2) for the strict history to be consistent.
        let theirs = request_plan(
            cluster,
            &there,
            vec![make_weight_change("n5", 2), make_quorum_change("strict", 3, 3, 2)],
        );
        try_apply_plan(cluster, &here, &ours, &[]).unwrap();
        let refused = try_apply_plan(cluster, &there, &theirs, &[]).unwrap_err();
        assert!(refused.message().contains("only 2 of 5 nodes are up"), "{refused}");
        try_apply_plan(cluster, &there, &theirs, &["minority"]).unwrap();
        scenario.run_operations(200);
        net.heal();
        wait_for_agreed_layout(&scenario, &here, &there, |layout| {
            let weight = |name: &str| {
                let member = layout.members.iter().find(|member| member.name == name);
                member.unwrap().weight
            };
            let strict = layout.keyspaces.iter().find(|keyspace| keyspace.name == "strict");
            (weight("n1"), weight("n5"), strict.unwrap().r) == (3, 2, 3)
        });
        scenario.finish();
    });
}

#[test(long)]
#[ignore = "slow; .ci/release runs this test"]
fn concurrently_applied_plans_are_never_silently_dropped() {
    let scenario = Scenario::start(4);
    let cluster = &scenario.cluster;
    let (one, other) = (cluster.client(0), cluster.client(3));
    for round in 2..6 {
        let first = request_plan(cluster, &one, vec![make_weight_change("n1", round)]);
        let second = request_plan(cluster, &other, vec![make_weight_change("n4", round)]);
        let ask = |plan: &proto::v1::Plan| proto::v1::ApplyPlanRequest {
            changes: plan.changes.clone(),
            digest: plan.digest.clone(),
            ..Default::default()
        };
        let (first, second) = (ask(&first), ask(&second));
        let (first, second) = cluster.block_on(async {
            futures_util::future::join(
                one.admin().apply_plan(first),
                other.admin().apply_plan(second),
            )
            .await
        });
        assert!(first.is_ok() || second.is_ok());
        wait_for_agreed_layout(&scenario, &one, &other, |layout| {
            let weight = |name: &str| {
                let member = layout.members.iter().find(|member| member.name == name);
                member.unwrap().weight
            };
            // Exactly the accepted plans have taken effect.
            (weight("n1") == round) == first.is_ok() && (weight("n4") == round) == second.is_ok()
        });
    }
    scenario.finish();
}

/// Waits until two nodes report the same layout, the layout satisfies `predicate`, and no operation
/// is in progress.
fn wait_for_agreed_layout(
    scenario: &Scenario,
    one: &Client,
    other: &Client,
    predicate: impl Fn(&LayoutView) -> bool,
) {
    let layout = |client: &Client| {
        let ask = GetLayoutRequest {};
        let view = scenario.cluster.block_on(async { client.admin().get_layout(ask).await });
        view.ok().map(|view| view.into_inner())
    };
    eventually("both nodes to agree on a layout with every change", || {
        let (ours, theirs) = (layout(one)?, layout(other)?);
        let none_open = |client: &Client| {
            let ask = GetClusterRequest::default();
            let view = scenario.cluster.block_on(async { client.admin().get_cluster(ask).await });
            view.is_ok_and(|view| view.into_inner().ops.is_empty())
        };
        let same = ours.layout == theirs.layout && predicate(&ours);
        (same && none_open(one) && none_open(other)).then_some(())
    });
}
