//! Tests for topology changes during network partitions and coordinator crashes.

use proto::client::Client;
use proto::v1::{ErrorCode, OpState, Plan};
use std::time::Duration;
use tests::process::{Cluster, run};
use tests::scenario::configure_fast_repair;
use tests::topology::{
    apply_changes, assert_all_present, assert_exit_code, extract_error_code, fetch_op_status,
    get_node_weight, has_member, make_add_change, make_quorum_change, make_weight_change, put_all,
    request_plan, try_apply_plan, try_apply_plan_with_op_id, try_request_plan, wait_until_all_up,
    wait_until_op_done, wait_until_settled,
};
use tests::{eventually, net};

/// A node applies a change while it is partitioned from the cluster, and crashes before it can
/// propagate the change.
#[test(needs(NETWORK))]
fn change_known_only_to_a_crashed_node_takes_effect_after_its_restart() {
    net::with_private_network(|net| {
        let mut cluster = net.start_cluster_with(4, configure_fast_repair);
        put_all(&cluster, &cluster.client(0), "default", 30, "v");
        let (one, alone) = (cluster.client(0), cluster.client(3));
        let kept = request_plan(&cluster, &alone, vec![make_weight_change("n1", 3)]);
        net.split(&[3], &[0, 1, 2]);
        let kept =
            try_apply_plan_with_op_id("kept", &cluster, &alone, &kept, &["minority"]).unwrap();
        cluster.nodes[3].kill();
        cluster.wait_until_up(0, &["n1", "n2", "n3"]);
        assert!(
            fetch_op_status(&cluster, &one, "kept").is_none(),
            "no other node may know the operation"
        );
        assert_exit_code(
            &run(cluster.kvctl_via(0, &["ops", "wait", "kept", "--timeout", "30s"])),
            3,
        );
        let other = apply_changes(&cluster, &one, vec![make_weight_change("n2", 2)]);
        // Heal only now, because the kernel keeps retransmitting data that a dead process had sent.
        net.heal();
        cluster.nodes[3].start();
        wait_until_settled(&cluster, "both changes", |layout| {
            (get_node_weight(layout, "n1"), get_node_weight(layout, "n2")) == (3, 2)
        });
        for (via, id) in [(0, "kept"), (3, &kept.id), (3, &other.id), (1, &other.id)] {
            let wait = ["ops", "wait", id, "--timeout", "60s"];
            assert_exit_code(&run(cluster.kvctl_via(via, &wait)), 0);
        }
        assert_all_present(&cluster, "default", 30, "v", 3);
    });
}

/// The coordinator is killed at various points while it applies a change. In every case the change
/// is either persisted in full or not at all, and the other nodes eventually agree with the
/// coordinator.
#[test(long)]
fn change_is_atomic_when_its_coordinator_is_killed() {
    let mut cluster = Cluster::start_with(4, configure_fast_repair);
    let mut made = 0;
    for (round, delay_ms) in [1, 4, 8, 15, 30, 60].into_iter().enumerate() {
        let (weight_now, name) = (round as u32 + 2, format!("ci-{round}"));
        let alone = cluster.client(3);
        let planned = eventually("a plan", || {
            try_request_plan(&cluster, &alone, vec![make_weight_change("n1", weight_now)]).ok()
        });
        let address = cluster.nodes[3].address.clone();
        let asking = {
            let (planned, name) = (planned.clone(), name.clone());
            std::thread::spawn(move || try_apply_via_address(&address, &name, &planned))
        };
        // The delay varies the moment of the crash. It does not synchronize anything.
        std::thread::sleep(Duration::from_millis(delay_ms));
        cluster.nodes[3].kill();
        let answered = asking.join().unwrap();
        cluster.nodes[3].start();
        wait_until_all_up(&cluster);
        let after = wait_until_settled(&cluster, "or without the change", |_| true);
        let is_made = get_node_weight(&after, "n1") == weight_now;
        assert!(is_made || !answered, "an acknowledged change was lost: {name}");
        made += u32::from(is_made);
        for via in 0..4 {
            let waited = run(cluster.kvctl_via(via, &["ops", "wait", &name, "--timeout", "60s"]));
            assert_exit_code(&waited, if is_made { 0 } else { 3 });
        }
    }
    eprintln!("{made} of 6 changes were applied");
}

/// Applies a plan through the node at `address`, using a dedicated async runtime. Returns whether
/// the node acknowledged the plan.
fn try_apply_via_address(address: &str, op_id: &str, plan: &Plan) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let connect_timeout = Duration::from_secs(10);
        let Ok(client) = Client::connect(&[address.to_owned()], connect_timeout).await else {
            return false;
        };
        let ask = proto::v1::ApplyPlanRequest {
            changes: plan.changes.clone(),
            digest: plan.digest.clone(),
            op_id: op_id.to_owned(),
            ..Default::default()
        };
        client.admin().apply_plan(ask).await.is_ok()
    })
}

/// Each side of a network partition applies its own topology change plan, and the two plans partly
/// conflict. The cluster must converge after the partition heals.
#[test(needs(NETWORK))]
fn conflicting_changes_across_a_partition_converge() {
    net::with_private_network(|net| {
        let mut cluster = net.start_cluster_with(4, configure_fast_repair);
        put_all(&cluster, &cluster.client(0), "default", 30, "v");
        let new = cluster.start_spare_node();
        let (here, there) = (cluster.client(0), cluster.client(3));
        net.split(&[0, 1, 2], &[3]);
        cluster.wait_until_up(3, &["n4"]);
        cluster.wait_until_up(0, &["n1", "n2", "n3"]);
        let joins = make_add_change(&cluster.nodes[new], "", 0);
        let ours = request_plan(&cluster, &here, vec![make_weight_change("n1", 5), joins]);
        let theirs = request_plan(&cluster, &there, vec![make_weight_change("n1", 3)]);
        let ours = try_apply_plan(&cluster, &here, &ours, &[]).unwrap();
        let refused = try_apply_plan(&cluster, &there, &theirs, &[]).unwrap_err();
        assert_eq!(extract_error_code(&refused), ErrorCode::PlanRefused, "{refused}");
        let conflicting = try_apply_plan(&cluster, &there, &theirs, &["minority"]).unwrap();
        let theirs = request_plan(&cluster, &there, vec![make_quorum_change("default", 3, 3, 1)]);
        let theirs = try_apply_plan(&cluster, &there, &theirs, &["minority"]).unwrap();
        net.heal();
        for (op, other_side) in [(&ours, &there), (&theirs, &here)] {
            eventually("the other side to learn of the operation", || {
                tests::topology::fetch_op_status(&cluster, other_side, &op.id)
            });
        }
        for op in [&ours, &theirs] {
            wait_until_op_done(&cluster, &here, &op.id);
        }
        let conflicting = fetch_op_status(&cluster, &here, &conflicting.id).unwrap();
        assert_eq!(conflicting.state(), OpState::Cancelled);
        wait_until_settled(&cluster, "all non-conflicting changes", |layout| {
            let default = layout.keyspaces.iter().find(|it| it.name == "default").unwrap();
            get_node_weight(layout, "n1") == 5
                && has_member(layout, "n5")
                && (default.r, default.w) == (3, 1)
        });
        wait_until_all_up(&cluster);
        assert_all_present(&cluster, "default", 30, "v", 3);
    });
}
