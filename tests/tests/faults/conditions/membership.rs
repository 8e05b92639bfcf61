//! Conditions of nodes that are down, drained, removed or duplicated.

use super::observer::observe;
use super::{ALL_THREE, kvctl};
use kvd_conditions::Kind;
use std::fs;
use std::time::Duration;
use tests::faults::Mount;
use tests::process::{Cluster, Node, run, to_string_lossy};
use tests::topology::{
    assert_exit_code, make_remove_change, put_all, request_plan, try_apply_plan, wait_until_all_up,
};
use tests::{assert_throughout, eventually};

fn kill(cluster: &mut Cluster, nodes: std::ops::Range<usize>) {
    wait_until_all_up(cluster);
    cluster.nodes[nodes].iter_mut().for_each(Node::kill);
}

#[test(needs(PROMTOOL))]
fn nodes_go_down_one_by_one() {
    let mut cluster = Cluster::start(3);
    kill(&mut cluster, 2..3);
    let down = observe(&cluster, 0).expect(Kind::NodeDown, "n3", "degraded", &[]);
    assert_eq!(down["remedy"]["action"], "inspect");
    observe(&cluster, 0).expect(Kind::NoSpareReplica, "default", "degraded", &[]);
    let check =
        |cluster: &Cluster, args: &[&str]| run(cluster.kvctl_via(0, &[&["check"], args].concat()));
    assert_exit_code(&check(&cluster, &["--ignore", "NODE_DOWN"]), 0);
    assert_exit_code(&check(&cluster, &["--ignore", "HOT_KEY"]), 11);
    for invalid in [
        &["--ignore", "NODE_DWN"][..],
        &["--ignore", "NODE_STATE_UNKNOWN"],
        &["--ignore", "NODE_DOWN", "--require", "no-ops"],
    ] {
        assert_exit_code(&check(&cluster, invalid), 2);
    }

    cluster.nodes[1].kill();
    cluster.wait_until_up(0, &["n1"]);
    observe(&cluster, 0).expect(Kind::NoMajority, "", "critical", &[]);
    let failing = observe(&cluster, 0).expect(Kind::QuorumUnavailable, "default", "critical", &[]);
    assert_eq!(failing["remedy"]["action"], "remove_dead");
    assert_eq!(failing["remedy"]["targets"], serde_json::json!(["n2", "n3"]));
    assert!(
        failing["remedy"]["command"]
            .as_str()
            .unwrap()
            .ends_with("nodes remove n2 n3 --dead --dry-run")
    );
    assert_exit_code(&check(&cluster, &["--ignore", "NODE_DOWN"]), 11);

    // Two conditions and a long remedy must leave space for the charts.
    let frame = observe(&cluster, 0).run_kvtop(&["--size", "80x24"]);
    assert!(frame.contains("QUORUM_UNAVAILABLE") && frame.contains("─ Requests ─"), "{frame}");
}

#[test]
fn starting_node_says_that_it_lacks_evidence() {
    let mut cluster = Cluster::start(3);
    kill(&mut cluster, 0..3);
    cluster.nodes[0].start();
    let mut levels = Vec::new();
    eventually("n1 to declare its peers down", || {
        let status = observe(&cluster, 0).json(&["status"]).unwrap();
        let nodes = status["nodes"].as_array().unwrap();
        let is_known = nodes.iter().all(|node| node["state"] != "unknown");
        let verdict = &status["verdict"];
        assert_eq!(verdict["next"].as_str().unwrap().contains("--dead"), is_known, "{verdict}");
        if nodes[1..].iter().all(|node| node["state"] == "unknown") {
            assert_eq!(verdict["level"], "unknown", "{verdict}");
        }
        levels.push(verdict["level"].clone());
        is_known.then_some(())
    });
    assert_eq!(levels.last().unwrap(), "critical");
}

#[test(needs(PROMTOOL))]
fn two_of_five_nodes_are_down() {
    let mut cluster = Cluster::start(5);
    kill(&mut cluster, 3..5);
    observe(&cluster, 0).expect(Kind::FallbacksInUse, "default", "degraded", &[]);
}

#[test(needs(PROMTOOL))]
fn node_is_drained_held_and_reserved() {
    let cluster = Cluster::start(3);
    kvctl(&cluster, 0, "nodes drain n2 --yes");
    let drained = observe(&cluster, 1).expect(Kind::NodeDrained, "n2", "degraded", &["n2"]);
    assert_eq!(drained["remedy"]["action"], "undrain");
    kvctl(&cluster, 0, "nodes undrain n2 --yes");

    kvctl(&cluster, 0, "nodes hold n3 --for 1h --yes");
    observe(&cluster, 0).expect(Kind::NodeHeld, "n3", "ok", ALL_THREE);

    let reservation =
        proto::v1::RestartReservation { id: "1".into(), description: "n1 by ann".into() };
    let request = proto::v1::ReserveRestartRequest {
        action: proto::v1::ReservationAction::Acquire.into(),
        reservation: Some(reservation),
        nodes: vec!["n1".into()],
    };
    cluster.block_on(cluster.client(0).admin().reserve_restart(request)).unwrap();
    observe(&cluster, 0).expect(Kind::RestartReserved, "", "ok", ALL_THREE);
}

#[test(needs(PROMTOOL))]
fn peers_of_a_node_in_a_crash_loop_are_not_safe_to_stop() {
    let mut cluster = Cluster::start(3);
    // A loop ends after twice the longest interval between its crashes, so one interval must be long.
    for uptime in [0, 15, 0] {
        cluster.nodes[1].kill();
        cluster.nodes[1].start();
        assert_throughout(Duration::from_secs(uptime), || {
            assert!(cluster.nodes[1].exit_status().is_none())
        });
    }
    observe(&cluster, 0).expect(Kind::CrashLoop, "n2", "degraded", &["n2"]);
    let plan = observe(&cluster, 0).json(&["nodes", "restart", "--all", "--dry-run"]).unwrap();
    let states =
        plan.as_array().unwrap().iter().map(|it| format!("{} {}", it["node"], it["state"]));
    assert_eq!(String::from_iter(states), r#""n2" "ready""n1" "blocked""n3" "blocked""#);
}

#[test(needs(PROMTOOL))]
fn copy_of_a_running_node_starts() {
    let cluster = Cluster::start(3);
    wait_until_all_up(&cluster);
    tests::snapshots::copy_node(&cluster, 1).run_until_exit();
    let reporter = eventually("a node to report the copy", || {
        let status = observe(&cluster, 0).json(&["status"]).ok()?;
        status["conditions"][0]["subjects"][0].as_str().map(str::to_owned)
    });
    observe(&cluster, 0).expect(Kind::DuplicateNode, &reporter, "degraded", ALL_THREE);
}

#[test(needs(PROMTOOL))]
fn node_has_no_cluster() {
    observe(&Cluster::start_blank(1), 0).expect_without_cluster(Kind::NodeBlank, "unknown");

    let mut cluster = Cluster::start(3);
    kill(&mut cluster, 2..3);
    fs::remove_dir_all(&cluster.nodes[2].data_dir).unwrap();
    cluster.nodes[2].start();
    observe(&cluster, 2).expect_without_cluster(Kind::NodeEmpty, "critical");
    let status = to_string_lossy(&run(cluster.kvctl_via(2, &["status"])).stderr);
    assert!(status.contains("nodes replace n3 --dead"), "{status}");
}

#[test(needs(PROMTOOL))]
fn region_is_unreachable() {
    let mut cluster = Cluster::start_in_regions(&["eu", "us"], |_| {});
    kill(&mut cluster, 1..2);
    observe(&cluster, 0).expect(Kind::RegionUnreachable, "us", "degraded", &[]);
}

#[test(slow, needs(PROMTOOL, TMPFS))]
fn node_is_marked_out_until_a_guard_applies() {
    // Re-replication is refused if the disk is nearly full, which the host's disk may be.
    let disk = Mount::tmpfs(4096);
    let mut cluster = Cluster::start_with(5, |node| node.data_dir = disk.path().join(&node.name));
    kill(&mut cluster, 4..5);
    observe(&cluster, 0).expect(Kind::RereplicationPending, "n5", "degraded", &[]);
    kvctl(&cluster, 0, "cluster set --out-after 10s --yes");
    observe(&cluster, 0).expect(Kind::NodeOut, "n5", "degraded", &["n1", "n2", "n3", "n4"]);
    cluster.nodes[3].kill();
    observe(&cluster, 0).expect(Kind::RereplicationBlocked, "n4", "degraded", &[]);
}

#[test(long, needs(PROMTOOL))]
fn operation_waits_for_a_node_that_is_down() {
    let mut cluster = Cluster::start(4);
    put_all(&cluster, &cluster.client(0), "default", 50, "v");
    // n4 cannot finish leaving while a node that takes over its partitions is down.
    kill(&mut cluster, 2..3);
    cluster.wait_until_up(0, &["n1", "n2", "n4"]);
    let client = cluster.client(0);
    let plan = request_plan(&cluster, &client, vec![make_remove_change("n4", false)]);
    try_apply_plan(&cluster, &client, &plan, &[]).unwrap();
    let stall = observe(&cluster, 0).expect(Kind::OperationStalled, "", "degraded", &[]);
    assert_eq!(stall["remedy"]["targets"], serde_json::json!(["n3"]));
}

#[test(long, needs(PROMTOOL))]
fn node_returns_after_a_forced_removal() {
    let mut cluster = Cluster::start(5);
    kill(&mut cluster, 2..5);
    cluster.wait_until_up(0, &["n1", "n2"]);
    kvctl(&cluster, 0, "nodes remove n3 n4 n5 --dead --force=data-loss,minority --yes");
    cluster.nodes[2].start();
    let removed = observe(&cluster, 2).expect(Kind::NodeRemoved, "n3", "critical", &[]);
    assert_eq!(removed["remedy"]["action"], "stop");
    let status = observe(&cluster, 2).json(&["status"]).unwrap();
    assert!(!status["conditions"].to_string().contains("--dead"), "{status:#}");
}

#[test(long, needs(PROMTOOL))]
fn recovery_conflicts_with_a_change_on_the_other_side() {
    let mut cluster = Cluster::start(3);
    kill(&mut cluster, 0..1);
    cluster.wait_until_up(2, &["n2", "n3"]);
    kvctl(&cluster, 2, "keyspaces create new --mode strict");
    kvctl(&cluster, 2, "put -k new k v");
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    cluster.nodes[0].start();
    eventually("n1 to remove n2", || {
        let remove =
            ["nodes", "remove", "n2", "--dead", "--force=data-loss,minority", "--yes", "--no-wait"];
        run(cluster.kvctl_via(0, &remove)).status.success().then_some(())
    });
    cluster.nodes[2].start();
    let split = observe(&cluster, 2).expect(Kind::ClusterSplit, "n1", "critical", &[]);
    assert_eq!(split["remedy"]["action"], "abandon_side");
}
